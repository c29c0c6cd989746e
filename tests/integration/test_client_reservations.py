"""Room ahead of puts, with real processes: clients that are killed or stopped as they fill it."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator

import pytest
from clusters import Cluster
from support import figure

from p2pkv import Client
from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.waiting import wait_for

KIB, MIB = 1 << 10, 1 << 20

WRITER = """
import sys
from p2pkv import Client
from p2pkv.transport.shared_memory import SharedArena

endpoint, cluster = sys.argv[1:]
with Client([endpoint], cluster=cluster, timeout=60.0) as kv:
    for i in range(4):
        kv.put("before", bytes([i]) * (1 << 20))
    write = SharedArena.write

    def in_two_steps(arena, offsets, sizes, pieces, summed):
        write(arena, offsets, [1000], [pieces[0][:1000]], summed)
        print("half", flush=True)
        sys.stdin.readline()
        return write(arena, offsets, sizes, pieces, summed)

    SharedArena.write = in_two_steps
    # A direct call would not stop in the middle. It leaves a subclass of list to an operation.
    kv.put_from("mine", type("Parts", (list,), {})([b"m" * (1 << 20)]))
    print("whole", flush=True)
"""


@pytest.fixture(scope="module")
def cluster(etcd: EtcdCluster) -> Iterator[Cluster]:
    with Cluster(1, etcd=etcd) as cluster:
        yield cluster


@pytest.fixture
def kv(cluster: Cluster) -> Iterator[Client]:
    with cluster.client() as client:
        yield client
        client.delete_range(b"")


@pytest.fixture
def writer(cluster: Cluster, etcd: EtcdCluster) -> Iterator[subprocess.Popen[str]]:
    """A client that stands in the middle of its copy until a line comes."""
    process = subprocess.Popen(
        [sys.executable, "-c", WRITER, etcd.endpoints[0], cluster.name],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert process.stdout is not None
    assert process.stdout.readline() == "half\n"
    yield process
    process.kill()
    process.communicate()


def test_a_client_killed_while_filling_its_reservation_leaks_no_memory(
    kv: Client, writer: subprocess.Popen[str]
) -> None:
    assert figure(kv, "memory_rooms_bytes") >= MIB
    writer.send_signal(signal.SIGKILL)
    wait_for(lambda: not figure(kv, "memory_rooms_bytes"), "the room to be free")
    assert kv.get("mine") is None
    assert kv.get("before") == bytes([3]) * MIB
    kv.delete_range(b"")
    assert figure(kv, "memory_used_bytes") == 0


def test_a_client_paused_while_filling_its_reservation_corrupts_nothing_and_finishes(
    kv: Client, writer: subprocess.Popen[str]
) -> None:
    os.kill(writer.pid, signal.SIGSTOP)
    others = {f"o{i}": bytes([i]) * MIB for i in range(100)}
    for key, value in others.items():  # more than the node's memory
        kv.put(key, value)
    os.kill(writer.pid, signal.SIGCONT)
    assert writer.stdin is not None
    assert writer.stdout is not None
    writer.stdin.write("go on\n")
    writer.stdin.flush()
    assert writer.stdout.readline() == "whole\n"
    assert kv.get("mine") == b"m" * MIB
    found = {key: kv.get(key) for key in others}
    there = {key: value for key, value in found.items() if value is not None}
    assert len(there) > 40
    assert there == {key: others[key] for key in there}
