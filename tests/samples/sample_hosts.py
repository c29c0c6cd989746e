"""The hosts of a sample, which any release can run. Use them only in isolation.

The samples have fixed paths and addresses, since keys, certificates and settings name them.
"""

import json
import os
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from p2pkv.commands.hosts.settings import read_variables
from p2pkv.etcd_server import find_etcd
from p2pkv.host import BOOT_ID
from p2pkv.host.processes import start_time
from p2pkv.testing import isolation
from p2pkv.testing.waiting import wait_for

RELEASES = {
    "0.1": "85b5e13",
    "0.2": "3227a73",
    "0.3": "d369b30",
    "0.4": "8dee293",
    "0.5": "e05b62b",
    "0.6": "025fb6c",
    "0.7": "70d3014",
    "0.8": "f564a51",
    "0.9": "7c77141",
    "0.10": "c5c8e3a",
    "0.11": "159706a",
    "0.12": "a719390",
}
DISKS, TENANTS, INIT, TAKE_OVER = "0.2", "0.3", "0.5", "0.6"
"""The first release with each feature. Keys and kept memory came with tenants."""
SHM = Path("/dev/shm")
ROOT = SHM / "sample"
PLAIN_ETCD = "http://127.0.0.1:2379"
PATIENCE_S = 120


def has(release, feature):
    return list(RELEASES).index(release) >= list(RELEASES).index(feature)


def archive_of(release):
    return Path(__file__).with_name(f"{release}.tar.xz")


def prepare():
    """Gives this namespace the boot id of all samples, since a reboot voids kept memory."""
    assert isolation.inside()
    (SHM / "boot_id").write_text("00000000-0000-4000-8000-000000000001\n")
    subprocess.run(["mount", "--bind", SHM / "boot_id", BOOT_ID], check=True)
    (SHM / "etcd").symlink_to(find_etcd())


def is_listening(address, port):
    with socket.socket() as probe:
        return not probe.connect_ex((address, port))


class SampleHost:
    """A host with a node that is run by ``package``, which is a folder with a release of p2pkv."""

    def __init__(self, number, package):
        self.name, self.address = f"host{number}", f"127.0.0.{number + 1}"
        self.folder = ROOT / self.name
        self.seed = f"tcp://{self.address}:7400"
        self.settings = self.folder / "p2pkv.env"
        self.key = self.folder / "key"
        self.environ = {n: text for n, text in os.environ.items() if not n.startswith("P2PKV_")}
        self.environ |= {
            "PYTHONPATH": str(package),
            "P2PKV_DIRECTORY": str(self.folder),
            "P2PKV_ETCD": str(SHM / "etcd"),
            "XDG_STATE_HOME": str(self.folder / "state"),
        }
        self._node = None

    @property
    def variables(self):
        return read_variables(self.settings) if self.settings.exists() else {}

    @property
    def is_installed(self):
        return (self.folder / "installed.json").exists()

    def configure(self, **settings):
        """Changes the node's settings, as an operator does with an editor."""
        self.folder.mkdir(parents=True, exist_ok=True)
        names = {f"P2PKV_{name.upper()}": value for name, value in settings.items()}
        lines = self.settings.read_text().splitlines() if self.settings.exists() else []
        lines = [line for line in lines if line.partition("=")[0] not in names]
        lines += [f"{name}={value}" for name, value in names.items()]
        self.settings.write_text("".join(f"{line}\n" for line in lines))

    def run(self, *arguments, program=("-m", "p2pkv.cli"), **variables):
        """Runs a command, and returns its output."""
        command = [sys.executable, "-P", *program, *map(str, arguments)]
        environ = self.environ | variables
        done = subprocess.run(command, env=environ, capture_output=True, text=True)
        assert not done.returncode, f"{command}: {done.stdout}{done.stderr}"
        return done.stdout

    def administer(self, *arguments):
        return self.run(*arguments, **self.variables)

    def start(self):
        """Starts what the host runs. On an installed host, this is also the way to upgrade it."""
        if self.is_installed:
            self.run("init")
            return
        command = [sys.executable, "-P", "-m", "p2pkv.cli", "node", "--json"]
        log = SHM / f"{self.name}.log"
        with log.open("w") as out:
            environ = self.environ | self.variables
            self._node = subprocess.Popen(command, env=environ, stdout=out, stderr=out)

        def is_ready():
            assert self._node.poll() is None, log.read_text()
            return '"ready"' in log.read_text()

        wait_for(is_ready, f"{self.name} starts", PATIENCE_S)

    def send(self, number, name="p2pkv"):
        """Signals a process, and returns a function that says whether it has ended."""
        if self._node is not None and name == "p2pkv":
            self._node.send_signal(number)
            return lambda: self._node.poll() is not None
        with suppress(FileNotFoundError, ProcessLookupError):
            noted = json.loads((self.folder / f"state/p2pkv-background/{name}.json").read_text())
            os.kill(noted["pid"], number)
            return lambda: start_time(noted["pid"]) is None
        return lambda: True


def stop(hosts, name="p2pkv"):
    """Stops the nodes without a drain, or with ``name`` their etcd."""
    for has_ended in [host.send(signal.SIGINT, name) for host in hosts]:
        wait_for(has_ended, f"{name} ends", PATIENCE_S)


def start_plain_etcd():
    command = [SHM / "etcd", f"--data-dir={ROOT}/etcd"]
    etcd = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    wait_for(lambda: is_listening("127.0.0.1", 2379), "etcd starts", PATIENCE_S)
    return etcd
