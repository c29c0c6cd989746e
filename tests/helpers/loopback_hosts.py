"""Hosts for ``p2pkv init``, ``join`` and ``leave``. Each is a folder and a loopback address."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress

import msgspec
import pytest

from p2pkv import Client
from p2pkv.cluster.etcd.term_files import term_of
from p2pkv.commands.hosts import settings
from p2pkv.config import ClientConfig, NodeConfig, host_files, load
from p2pkv.etcd_server import find_etcd, is_sound
from p2pkv.host.local_state import ProcessIdentity
from p2pkv.testing.waiting import wait_for

PATIENT = {
    "P2PKV_ETCD__SESSION_TTL_S": "60",
    "P2PKV_ETCD__TOTAL_TIMEOUT_S": "60",
    "P2PKV_ETCD__ATTEMPT_TIMEOUT_S": "20",
    "P2PKV_SWIM__SUSPICION_MULT": "60",
    "P2PKV_FENCE_AFTER_S": "200",
    "P2PKV_RESET_AFTER_S": "300",
}
"""With these settings, nothing is given up for being slow on a busy machine."""


class LoopbackHost:
    def __init__(self, parent, number, variables):
        self.folder = parent / f"host{number}"
        self.node_id = f"joined-{os.getpid()}-{number}"
        self.address = f"127.54.{os.getpid() % 250}.{number}"
        self.options = ["--memory=16MiB", f"--address={self.address}"]
        self.ticket = str(self.folder / "ticket")
        self.last_stdout = self.last_stderr = ""
        self.variables = variables | {"P2PKV_UCX": "off", "P2PKV_NODE_ID": self.node_id}

    def run(self, *arguments, code=0, program=("-m", "p2pkv")):
        """Returns what the command prints, or its errors if it fails. None accepts any code."""
        done = subprocess.run(
            [sys.executable, "-P", *program, *arguments],
            env=os.environ | self.variables | {host_files.VARIABLE: str(self.folder)},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
        )
        assert code in (None, done.returncode), done.stderr
        self.last_stdout, self.last_stderr = done.stdout, done.stderr
        return done.stderr if done.returncode else done.stdout

    def files(self):
        """Returns the content of each file, but for those that the running node keeps writing."""
        paths = (p for p in self.folder.iterdir() if not re.search("peers|records", p.name))
        return {path: path.read_bytes() for path in paths if path.is_file()}

    @property
    def config(self):
        return load(NodeConfig, {}, environ=settings.read_variables(self.folder / "p2pkv.env"))

    @property
    def term(self):
        return term_of(self.config.etcd)

    def client(self):
        config = load(ClientConfig, {}, self.folder / "client.toml", {})
        return Client(seeds=config.seeds, key_file=config.key_file, timeout=60)

    def process(self, name="p2pkv"):
        noted = self.folder / f"state/p2pkv-background/{name}.json"
        return msgspec.convert(json.loads(noted.read_text()), ProcessIdentity)

    def send(self, number):
        """Sends a signal to the node, and to etcd if that runs here."""
        for name in ("p2pkv", "p2pkv-etcd"):
            with suppress(FileNotFoundError):
                if self.process(name).alive:
                    os.kill(self.process(name).pid, number)

    def stop_node(self):
        os.kill(self.process().pid, signal.SIGTERM)
        wait_for(lambda: not self.process().alive, "the node's end", timeout_s=120)


@contextmanager
def loopback_hosts(parent, count, variables=PATIENT):
    if not shutil.which("openssl") or not is_sound(find_etcd()):
        pytest.skip("openssl and an etcd that is fit for production are needed")
    made = [LoopbackHost(parent, number + 1, variables) for number in range(count)]
    try:
        yield made
    finally:
        for host in made:
            host.send(signal.SIGKILL)
        for host in made:
            if host.folder.exists():
                host.run("leave", "--force")


def make_cluster(first, *others):
    first.run("init", "--bucket-count=8", *first.options)
    for host in others:
        host.run("join", first.ticket, *host.options)
