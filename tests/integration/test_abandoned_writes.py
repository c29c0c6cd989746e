"""Writes that their callers gave up while their node was paused: later ones stay."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest
from clusters import Cluster
from support import RawPeer, client_of

from p2pkv import P2PKVError
from p2pkv.etcd_server import EtcdCluster
from p2pkv.protocol import versions, wire
from p2pkv.protocol.wire import Kind, PutOptions

WRITES: dict[str, Callable[[Any, str], Any]] = {
    "put": lambda kv, key: kv.put(key, b"old", timeout=0.15),
    "large put": lambda kv, key: kv.put(key, b"old" * 50_000, timeout=0.15),
    "larger put": lambda kv, key: kv.put(key, b"old" * 1_000_000, timeout=0.15),
    "batch put": lambda kv, key: kv.batch_put({key: b"old", "other": b"1"}, timeout=0.15),
    "delete": lambda kv, key: kv.delete(key, timeout=0.15),
    "delete range": lambda kv, key: kv.delete_range(key, timeout=0.15),
    "expire": lambda kv, key: kv.expire(key, 0.001, timeout=0.15),
}


@pytest.fixture(scope="module")
def cluster(etcd: EtcdCluster) -> Iterator[Cluster]:
    with Cluster(1, etcd=etcd) as cluster:
        yield cluster


@pytest.mark.long_unless("Client-auto", "AsyncClient-tcp", "Client-zmq")
@pytest.mark.parametrize(
    ("kind", "path"),
    [
        ("Client", "auto"),
        ("Client", "zmq"),
        ("AsyncClient", "tcp"),
        ("Client", "tcp"),
        ("AsyncClient", "auto"),
        ("AsyncClient", "zmq"),
    ],
)
def test_an_abandoned_write_does_not_undo_a_later_write(
    cluster: Cluster, kind: str, path: str
) -> None:
    """Each kind of write, by several threads or tasks at once; the first on a new connection."""
    node, given_up = cluster["n0"], 0
    for round_ in range(2):
        with client_of(kind, cluster, path=path) as kv, ThreadPoolExecutor(4) as threads:
            kv.exists("k")
            for name, write in WRITES.items():
                key = f"{kind} {path} {round_} {name}"
                if round_:
                    kv.put(key, b"first" * 1000)
                node.pause()
                calls = [threads.submit(write, kv, key) for _ in range(4)]
                given_up += sum(isinstance(call.exception(), P2PKVError) for call in calls)
                timer = threading.Timer(0.3, node.resume)
                timer.start()
                copies = 0
                while not copies:
                    with suppress(P2PKVError):
                        copies = kv.put(key, b"new", timeout=0.2)
                timer.join()
                with cluster.client(path="zmq") as reader:
                    for _ in range(20):  # what waited has been read meanwhile
                        assert reader.get(key) == b"new", name
                        reader.stats()
    assert given_up == 2 * 4 * len(WRITES)


def test_a_put_queued_on_a_sessions_earlier_connection_does_not_undo_a_later_put(
    cluster: Cluster,
) -> None:
    """ZeroMQ gives that connection another id, of which no session must begin."""
    node, hello = cluster["n0"], wire.Hello(cluster.name)
    put = wire.Put([b"twice"], [3], PutOptions())
    session = b"C" + bytes(range(1, 16))
    with RawPeer(cluster.endpoint("n0"), cluster.name, session) as first:
        node.pause()
        first.send(wire.encode(Kind.HELLO, 0, 0, hello, versions.HELLO_FLAGS))
        first.send(wire.encode(Kind.PUT, 1, 0, put), b"old")
        threading.Event().wait(0.2)
    with RawPeer(cluster.endpoint("n0"), cluster.name, session, hello=False) as second:
        second.send(wire.encode(Kind.HELLO, 0, 0, hello, versions.HELLO_FLAGS))
        second.send(wire.encode(Kind.PUT, 1, 0, put), b"old")
        threading.Event().wait(0.2)
        node.resume()
        with cluster.client() as kv:
            head, _ = second.receive()
            while head.kind != Kind.STATUSES:
                head, _ = second.receive()
            kv.put("twice", b"new")
            for _ in range(20):
                assert kv.get("twice") == b"new"
                kv.stats()
