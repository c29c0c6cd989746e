"""Nodes that join and leave while the cluster is used: no call fails, no key is lost."""

from __future__ import annotations

import asyncio
import signal
import threading
from contextlib import AsyncExitStack, ExitStack
from typing import Any

import pytest
from clusters import Cluster
from seeds import new_seed
from support import Traffic, client_of, embedded_node, figure

from p2pkv import Client
from p2pkv.etcd_server import EtcdCluster
from p2pkv.store.objects import extent_bytes
from p2pkv.testing.waiting import wait_for


def test_a_client_that_was_idle_during_a_drain_writes_to_the_new_primaries(
    etcd: EtcdCluster,
) -> None:
    ways = [("Client", "auto"), ("Client", "tcp"), ("Client", "zmq"), ("AsyncClient", "auto")]
    with Cluster(2, etcd=etcd) as cluster, ExitStack() as stack:
        clients = [stack.enter_context(client_of(kind, cluster, path=path)) for kind, path in ways]
        keys = [cluster.key_of("n1", i) for i in range(3)]
        for kv in clients:
            assert [kv.put(key, b"1" * 3000) for key in keys] == [1] * 3
        assert cluster["n1"].terminate() == 0
        for kv in clients:
            assert kv.put(keys[0], b"2" * 3000) == 1
            assert kv.batch_put(dict.fromkeys(keys, b"3")) == [1] * 3


@pytest.mark.long_unless("tcp")
@pytest.mark.parametrize("path", ["auto", "tcp", "zmq"])
def test_writes_of_an_event_loop_that_was_blocked_while_a_node_left_succeed(
    etcd: EtcdCluster, path: str
) -> None:
    """The loop has not yet seen that the node closed its connections when the writes begin."""

    async def write_after_the_exit() -> None:
        async with AsyncExitStack() as stack:
            clients = [
                await stack.enter_async_context(cluster.async_client(path=path)) for _ in keys
            ]
            for kv in clients:
                for key in keys * 10:  # The data connection opens in the background.
                    assert await kv.put(key, b"1" * 3000) == 1
            assert cluster["n1"].terminate() == 0
            results = await asyncio.gather(
                clients[0].put(keys[0], b"2" * 3000),
                clients[1].batch_put({keys[1]: b"3", other: b"3"}),
                clients[2].delete(keys[2]),
            )
            assert results == [1, [1, 1], True]

    with Cluster(2, etcd=etcd) as cluster:
        keys, other = [cluster.key_of("n1", i) for i in range(3)], cluster.key_of("n0")
        asyncio.run(write_after_the_exit())


def test_nodes_come_and_go_under_traffic(etcd: EtcdCluster) -> None:
    """Each node is replaced by another one; then the first ones come back."""
    seed = new_seed()
    with Cluster(2, etcd=etcd) as cluster, Traffic(cluster, seed) as traffic:
        for name in ("n0", "n1"):
            new = cluster.add_node()
            traffic.go_on(30)
            assert cluster.owned(new.name) >= 17
            with cluster.client() as kv:
                assert figure(kv, "buckets_copied_total") >= 17
            assert cluster[name].terminate() == 0
            assert (cluster[name].drained, cluster[name].arenas) == (True, [])
            traffic.go_on(30)
        for name in ("n0", "n1"):
            cluster[name].start()
        cluster.wait_settled()
        traffic.go_on(30)


@pytest.mark.long
def test_two_nodes_leave_concurrently_under_traffic(etcd: EtcdCluster) -> None:
    seed = new_seed()
    with Cluster(4, etcd=etcd) as cluster, Traffic(cluster, seed) as traffic:
        for name in ("n0", "n3"):
            cluster[name].send(signal.SIGTERM)
        for name in ("n0", "n3"):
            assert cluster[name].wait() == 0
        traffic.go_on()
        cluster.wait_settled(["n1", "n2"])


def test_the_last_node_ends_on_sigterm_although_nobody_takes_its_buckets(etcd: EtcdCluster) -> None:
    with Cluster(1, etcd=etcd) as cluster:
        assert cluster["n0"].terminate() == 0
        assert not cluster["n0"].drained


def test_moved_values_keep_their_bytes_ttl_pins_and_write_once_flag(etcd: EtcdCluster) -> None:
    with Cluster(1, etcd=etcd) as cluster, cluster.client() as kv:
        kv.put("plain", b"plain")
        kv.put("empty", b"")
        kv.put("once", b"first", write_once=True)
        kv.put("timed", b"timed", ttl=600)
        kv.put("short", b"short", ttl=4)
        kv.put("hard", b"hard", hard_pin=True)
        kv.pin(["plain"], ttl=600)
        large = bytes(range(256)) * (20 << 12)
        kv.put("large", large)
        cluster.add_node()
        assert cluster["n0"].terminate() == 0
        assert kv.batch_get(["plain", "empty", "once", "timed", "hard"]) == [
            b"plain",
            b"",
            b"first",
            b"timed",
            b"hard",
        ]
        assert kv.get("large") == large
        kv.put("once", b"second", write_once=True)
        assert kv.get("once") == b"first"
        assert figure(kv, "hard_pinned_bytes") == 2 * extent_bytes(5)
        assert figure(kv, "pins") == 1
        wait_for(lambda: not kv.exists("short"), "the ttl goes on at the new owner")
        assert kv.exists("timed")


def test_a_value_is_read_to_its_end_while_its_bucket_moves(etcd: EtcdCluster) -> None:
    """Larger than a message, so that it goes in pieces."""
    value = bytes(range(256)) * (66 << 12)
    with (
        Cluster(1, etcd=etcd, memory_limit_bytes=256 << 20) as cluster,
        cluster.client(timeout=20) as kv,
    ):
        kv.put("large", value)
        reads, wrong, stop = [0], [0], threading.Event()

        def read() -> None:
            buffer = bytearray(len(value))
            while not stop.is_set():
                wrong[0] += kv.get_into("large", buffer) != len(value) or buffer != value
                reads[0] += 1

        reader = threading.Thread(target=read)
        reader.start()
        wait_for(lambda: reads[0], "the value is being read")
        cluster.add_node()
        assert cluster["n0"].terminate() == 0
        seen = reads[0]
        wait_for(lambda: reads[0] > seen + 1 or not reader.is_alive(), "it is read on")
        stop.set()
        reader.join(30)
        assert wrong == [0]
        assert reads[0] > seen


@pytest.mark.parametrize("kind", ["Client", pytest.param("AsyncClient", marks=pytest.mark.long)])
@pytest.mark.slow
def test_a_scan_during_rebalancing_returns_each_stable_key_exactly_once(
    etcd: EtcdCluster, kind: str
) -> None:
    """Other keys come and go meanwhile, and may or may not be seen."""
    seed = new_seed()
    with Cluster(1, etcd=etcd, move_bytes_per_s=4 << 20) as cluster, client_of(kind, cluster) as kv:
        there = {f"there/{i}".encode(): b"%d" % i * 100 for i in range(3000)}
        kv.batch_put(there)
        scans: list[list[tuple[bytes, bytes]]] = []
        moved: list[Any] = []

        def move() -> None:
            try:
                cluster.add_node()
                cluster.add_node()
                moved.append(cluster["n0"].terminate())
            except Exception as e:
                moved.append(e)

        mover = threading.Thread(target=move)
        with Traffic(cluster, seed):
            mover.start()
            while mover.is_alive() or len(scans) < 3:
                scans.append(list(kv.scan("there/", page=100, timeout=20)))
            mover.join()
        assert moved == [0]
        for found in scans:
            assert len(found) == len(there)
            assert dict(found) == there
        assert figure(kv, "buckets_copied_total") > 0


def test_an_embedded_node_joins_serves_and_drains(etcd: EtcdCluster) -> None:
    with Cluster(1, etcd=etcd) as cluster, cluster.client() as kv:
        values = {f"k{i}": b"%d" % i for i in range(500)}
        kv.batch_put(values)
        with embedded_node(cluster, "inside") as (node, loop):
            cluster.wait_settled(["n0", "inside"])
            assert loop.run(node.client().batch_get(list(values))) == list(values.values())
            assert kv.batch_get(list(values)) == list(values.values())
            assert loop.run(node.drain()) is True
            assert cluster.owned("inside") == 0
        assert kv.batch_get(list(values)) == list(values.values())


def test_a_node_of_weight_zero_gets_nothing_and_serves_clients(etcd: EtcdCluster) -> None:
    with Cluster(1, etcd=etcd) as cluster, cluster.client() as kv:
        kv.put("a", b"1")
        cluster.add_node("light", wait=False, weight=0.0)
        endpoint = cluster.wait(
            lambda: cluster.endpoint("light") if "light" in cluster.view().nodes else "",
            "it is there",
        )
        with Client(seeds=endpoint, cluster=cluster.name) as seeded:
            assert seeded.get("a") == b"1"
        assert cluster.owned("light") == 0
