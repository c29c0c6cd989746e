"""Values larger than a message take the same transports as smaller ones."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
from clusters import Cluster
from fakecuda import FakeCuda
from keyside import NEW, key_file
from support import client_of

from p2pkv import Client
from p2pkv.calls.drivers.data_connection import DataConnection
from p2pkv.calls.tensors import cuda, gpu_arena, staging
from p2pkv.errors import TooLarge
from p2pkv.etcd_server import EtcdCluster
from p2pkv.protocol.requests import Request
from p2pkv.protocol.wire import Kind
from p2pkv.transport.rdma.ucx_library import doctor

MIB = 1 << 20
LIMITS = {"message_bytes_max": MIB}
MEMORY = 32 * MIB
SIZE = 9 * MIB + 1
"""This is over a quarter of a node, from which on a batch of smaller values takes the socket."""
HAS_UCX = doctor({"TLS": "tcp"}).usable
UCX = pytest.param("ucx", marks=pytest.mark.skipif(not HAS_UCX, reason="needs UCX"))
both_clients = pytest.mark.parametrize("kind", ["Client", "AsyncClient"])


@pytest.fixture(scope="module")
def cluster(etcd: EtcdCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    key = key_file(tmp_path_factory.mktemp("keys") / "key", NEW)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("UCX_TLS", "tcp")
        patch.setenv("UCX_NET_DEVICES", "lo")
        with Cluster(
            2,
            etcd=etcd,
            limits=LIMITS,
            memory_limit_bytes=MEMORY,
            replication_factor=2,
            bucket_count=4,
            checksums="always",
            key_file=str(key),
            ucx="on" if HAS_UCX else "off",
        ) as cluster:
            cluster.wait_copied()
            yield cluster


@pytest.fixture(scope="module")
def other(cluster: Cluster) -> Iterator[Client]:
    with cluster.client(path="tcp", checksums="always") as kv:
        yield kv


def metric(kv: Client, name: str) -> float:
    return sum(stats.figures.get(name, 0) for stats in kv.stats().values())


@pytest.mark.long_unless("*-Client", "tcp-Async*")
@both_clients
@pytest.mark.parametrize("path", ["auto", UCX, "tcp"])
def test_a_clients_first_large_put_is_chunked_only_over_tcp(
    cluster: Cluster, other: Client, kind: str, path: str
) -> None:
    value, pieces = os.urandom(SIZE), metric(other, "requests_write_total")
    with client_of(kind, cluster, path=path, checksums="always") as kv:
        assert kv.put_from("large", [value[:7], value[7:]]) == 2
        assert kv.put("large", bytes(SIZE), if_absent=True) == 0
        assert (metric(other, "requests_write_total") > pieces) == (path == "tcp")
        are_right = kv.get("large") == value == other.get("large")
        assert are_right
        with pytest.raises(TooLarge):
            kv.put("large", bytes(MEMORY + 1))
    cluster.wait(lambda: metric(other, "allocations") == 0, "the backup has committed too")


@both_clients
@pytest.mark.parametrize("is_refused", [False, True], ids=["direct", "unregistered"])
def test_a_gpu_copies_a_large_tensor_straight_into_the_node(
    cluster: Cluster, other: Client, kind: str, is_refused: bool
) -> None:
    data, pieces = np.frombuffer(os.urandom(SIZE), np.uint8), metric(other, "requests_write_total")
    with cuda.using(gpu := FakeCuda()), client_of(kind, cluster, checksums="remote") as kv:
        try:
            if is_refused:
                gpu_arena.register_only_ahead()
            kv.put("large", bytes(SIZE))  # This maps the node's memory.
            assert kv.put_tensor("large", gpu.protected(data)) == 2
            assert any(line.startswith("register") for line in gpu.log) != is_refused
            out = kv.get_tensor("large", out=gpu.protected(np.zeros_like(data)))
        finally:
            gpu_arena.forget()
            staging.forget_stages()
    assert np.array_equal(out.host, data)
    assert np.array_equal(other.get_tensor("large"), data)
    assert (metric(other, "requests_write_total"), gpu.faults) == (pieces, [])


@both_clients
@pytest.mark.parametrize("has_run", [False, True])
def test_a_put_whose_commit_is_lost_runs_exactly_once(
    cluster: Cluster, other: Client, monkeypatch: pytest.MonkeyPatch, kind: str, has_run: bool
) -> None:
    transmit, value, lost = DataConnection._transmit, os.urandom(SIZE), []

    def losing(connection: DataConnection, message: Request, at_once: bool) -> None:
        if message.kind != Kind.COMMIT or lost:
            transmit(connection, message, at_once)
            return
        lost.append(message)
        if has_run:
            transmit(connection, message, True)
            cluster.wait(lambda: other.exists("large"), "the commit has run")
        connection.lose("the test cuts the connection")

    other.delete("large")
    monkeypatch.setattr(DataConnection, "_transmit", losing)
    with client_of(kind, cluster) as kv:
        assert kv.put("large", value, if_absent=True) == 2
    is_right = other.get("large") == value
    assert (is_right, lost[0].body.filled) == (True, True)
    cluster.wait(lambda: metric(other, "allocations") == 0, "no allocation is left")


STOPS_MIDWAY = """
import sys
from p2pkv import Client
from p2pkv.calls.drivers.data_connection import DataConnection
from p2pkv.transport.shared_memory import SharedArena

name, seed, key_file, path, size = sys.argv[1:]
write, transmit = SharedArena.write, DataConnection._transmit

def stop():
    print("midway", flush=True)
    sys.stdin.read()

def write_some(arena, offsets, sizes, pieces, summed):
    write(arena, offsets, [4096], [pieces[0][:4096]], summed)
    stop()

def send_some(connection, message, at_once):
    if message.payload:
        connection._sock.send(connection._protocol.send(message) + message.payload[0][:4096])
        stop()
    transmit(connection, message, at_once)

SharedArena.write, DataConnection._transmit = write_some, send_some
with Client(cluster=name, seeds=[seed], key_file=key_file, path=path, timeout=600) as kv:
    kv.put("large", bytes(int(size)))
"""


@pytest.mark.parametrize("path", ["auto", "tcp"])
def test_a_client_that_dies_midway_delays_nobody_and_leaves_nothing(
    cluster: Cluster, other: Client, path: str
) -> None:
    def used() -> float:
        return metric(other, "memory_used_bytes")

    other.put("large", b"old")
    cluster.wait(lambda: used() < MIB, "the nodes are empty")
    arguments = cluster.name, cluster.endpoint("n0"), cluster["n0"].config.key_file, path, str(SIZE)
    pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", STOPS_MIDWAY, *arguments], **pipes) as writer:
        try:
            assert writer.stdout.readline() == b"midway\n"
            assert used() > SIZE
            assert other.put("{large} neighbour", b"small") == 2
            assert other.batch_get(["large", "{large} neighbour"]) == [b"old", b"small"]
        finally:
            writer.kill()
    cluster.wait(lambda: used() < MIB, "the allocation is freed")
    assert other.get("large") == b"old"


@pytest.mark.parametrize("trusted", [False, True])
def test_only_a_trusted_tenant_writes_into_shared_memory(
    cluster: Cluster, other: Client, trusted: bool
) -> None:
    file = cluster.add_tenant("trusted" if trusted else "plain", trusted=trusted)
    value, pieces = os.urandom(SIZE), metric(other, "requests_write_total")
    with cluster.client(key_file=str(file)) as kv:
        assert kv.put("large", value) == 2
        is_right = kv.get("large") == value
        assert (is_right, kv.delete("large")) == (True, True)
    assert (metric(other, "requests_write_total") == pieces) == trusted
