"""Hosts on one machine: their links fail as they are told to, and the machine notices nothing."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest

from p2pkv.errors import ConfigError
from p2pkv.host.processes import start_time
from p2pkv.testing import isolation
from p2pkv.testing.namespaces import Namespaces
from p2pkv.testing.waiting import wait_for

SCRIPT = Path(__file__).parents[2] / "scripts" / "failover.py"
SERVE = """
import socket
server = socket.create_server(("", 7000))
print(flush=True)
while True:
    with server.accept()[0] as connection:
        connection.sendall(bytes(100_000))
"""
FETCH = """
import socket, sys
try:
    connection = socket.create_connection((sys.argv[1], 7000), float(sys.argv[2]))
    print(len(connection.makefile("rb").read()))
except OSError as e:
    print(type(e).__name__)
"""
needs_root = pytest.mark.skipif(bool(isolation.why_not()), reason=isolation.why_not())


def said(*command: str) -> str:
    return subprocess.check_output(command, text=True).strip()


@pytest.mark.isolated
def test_links_fail_and_heal_and_memory_is_not_shared() -> None:
    with Namespaces() as network:
        a, b, _ = map(network.add, "abc")
        serve = [*network.prefix("b"), sys.executable, "-c", SERVE]
        server = subprocess.Popen(serve, stdout=subprocess.PIPE)
        assert server.stdout.readline()

        def fetch(host: str, timeout_s: float = 30) -> str:
            return said(*network.prefix(host), sys.executable, "-c", FETCH, b, str(timeout_s))

        for link in (a, b), (b, a):
            network.cut(*link)
            assert (fetch("a", 0.3), fetch("c")) == ("TimeoutError", "100000")
            network.heal()
        network.reset([(a, b)])
        assert (fetch("a"), fetch("c")) == ("ConnectionRefusedError", "100000")
        network.heal()

        network.slow("b", 800_000)
        began = time.monotonic()
        assert fetch("a") == "100000"
        assert time.monotonic() - began > 0.8
        network.heal()
        assert "tbf" not in said(*network.prefix("b"), "tc", "qdisc")

        said(*network.prefix("a"), "touch", "/dev/shm/mine")
        seen = ["mine" in said(*network.prefix(host), "ls", "/dev/shm") for host in "ab"]
        assert seen == [True, False]


@needs_root
def test_simulated_hosts_are_refused_outside_the_harness_network_namespace() -> None:
    program = f"from {Namespaces.__module__} import Namespaces; Namespaces().__enter__()"
    done = subprocess.run(
        ["unshare", "--net", sys.executable, "-c", program],
        capture_output=True,
        text=True,
        check=False,
    )
    assert f"{ConfigError.__name__}: hosts are not made on the machine's own" in done.stderr


def test_the_harness_says_that_hosts_need_root() -> None:
    if os.geteuid() == 0 and subprocess.call(["unshare", "--user", "true"]):
        pytest.skip("root cannot become nobody here")
    nobody = ["unshare", "--user"] if os.geteuid() == 0 else []
    done = subprocess.run(
        [*nobody, sys.executable, SCRIPT, "--hosts=3"], capture_output=True, text=True, check=False
    )
    assert done.returncode == 2
    assert "hosts = 3: network namespaces need root" in done.stderr


@needs_root
@pytest.mark.long
def test_an_isolated_node_fails_over_without_data_loss() -> None:
    options = "--hosts=5 --rounds=3 --longest=6 --seconds=1 --rate=200 --rate-min=1 --json"
    # A block whose commit its backup has not heard of waits for the failover, however slow that is.
    options += " --timeout=10"
    done = subprocess.run(
        [sys.executable, SCRIPT, *options.split()], stdout=subprocess.PIPE, check=False
    )
    report = json.loads(done.stdout)
    assert done.returncode == 0, "\n".join(report["reasons"] + report["findings"])
    assert report["faults"] == {"isolate": 1, "isolate_kill": 1, "reset_kill": 1}
    assert all(event["first_ack_s"] for event in report["events"])


def descendants(pid: int) -> list[int]:
    parents = {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            parents[int(stat.parent.name)] = int(stat.read_text().rpartition(")")[2].split()[1])
    found = [pid]
    for known in found:
        found.extend(child for child, parent in parents.items() if parent == known)
    return found[1:]


@needs_root
def test_a_killed_harness_leaves_nothing_behind(tmp_path: Path) -> None:
    def network() -> list[str]:
        return [said("ip", "-4", "-brief", what) for what in ("link", "route", "rule", "netns")]

    before = network()
    with subprocess.Popen(
        [sys.executable, SCRIPT, "--hosts=2", "--faults=isolate=1", "--processes=1", "--seconds=1"],
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, "TMPDIR": str(tmp_path)},
    ) as harness:
        try:
            assert any(line.startswith("isolate for") for line in harness.stderr)
            assert network() == before
            processes = descendants(harness.pid)
        finally:
            harness.kill()
    assert len(processes) > 8
    wait_for(lambda: not any(map(start_time, processes)), "all its processes end")
    assert not list(tmp_path.iterdir())
