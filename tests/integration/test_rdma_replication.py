"""Nodes that cannot map each other's memory pull their copies by UCX.

UCX runs over its TCP emulation, unless the machine has an adapter.
"""

from __future__ import annotations

import random
import signal
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

import pytest
from clusters import Cluster
from keyside import NEW, key_file
from seeds import new_seed
from support import LoopThread, embedded_node, figure
from test_large_copies import OWN_MEMORY, _why_not

from p2pkv import Client, ConfigError, Node
from p2pkv.config import KiB, MiB
from p2pkv.etcd_server import EtcdCluster
from p2pkv.protocol.wire import HotLease
from p2pkv.server.replicas.hot_leasing import Holder
from p2pkv.transport.rdma import ucx_library
from p2pkv.types import Member

WHY_NOT = _why_not() or ucx_library.doctor({"TLS": "tcp"}).why_not
pytestmark = pytest.mark.skipif(bool(WHY_NOT), reason=WHY_NOT or "none")

BY_RDMA, BY_TCP = "replicated_by_rdma_bytes_total", "replicated_by_tcp_bytes_total"
LIMITS = {"message_bytes_max": MiB}
SETTINGS: dict[str, Any] = {
    "ucx": "on",
    "replication_factor": 2,
    "bucket_count": 16,
    "memory_limit_bytes": 24 * MiB,
    "rebuild_delay_s": 0.1,
    "checksums": "always",
    "limits": LIMITS,
}


@pytest.fixture(autouse=True)
def over_tcp(monkeypatch: pytest.MonkeyPatch) -> None:
    if not ucx_library.rdma_devices():
        monkeypatch.setenv("UCX_TLS", "tcp")
        monkeypatch.setenv("UCX_NET_DEVICES", "lo")


def client(cluster: Cluster) -> Client:
    return cluster.client(path="tcp", timeout=60.0, limits=LIMITS)


def figure_of(kv: Client, node: str, name: str) -> float:
    return next(s.figures[name] for s in kv.stats().values() if s.member.node == node)


def member_of(kv: Client, node: str) -> Member:
    return next(s.member for s in kv.stats().values() if s.member.node == node)


def wait_placed(cluster: Cluster, *names: str) -> None:
    """Waits until these nodes have their shares, and all copies of all buckets."""

    def placed() -> bool:
        records = [found.record for found in cluster.view().buckets.values()]
        return all({m.node for m in r.in_sync} == set(r.assigned) <= set(names) for r in records)

    cluster.wait_settled(names)
    cluster.wait(placed, "the copies lie where the plan wants them")
    cluster.wait_copied()


def wait_pulling(cluster: Cluster, kv: Client, streams: int) -> None:
    cluster.wait(lambda: figure(kv, "backups_pulling_by_rdma") == streams, "the routes are up")


def test_backups_and_learners_pull_the_right_values(etcd: EtcdCluster) -> None:
    chance = random.Random(new_seed())
    with Cluster(0, etcd=etcd, **SETTINGS) as cluster:
        for name in "abc":
            cluster.add_node(name, wait=False, prefix=OWN_MEMORY)
        wait_placed(cluster, *"abc")
        with client(cluster) as kv:
            wait_pulling(cluster, kv, 6)
            values: dict[str, bytes] = {}
            for _ in range(8):
                sizes = chance.choices([0, 1, 3 * KiB, 100 * KiB, 500 * KiB + 1], k=64)
                batch = {f"k{chance.randrange(1000)}": chance.randbytes(size) for size in sizes}
                kv.batch_put(batch)
                values |= batch
            assert figure(kv, "objects_evicted_total") > 0
            assert figure(kv, BY_RDMA) > 0
            kv.delete_range("k1")
            values = {key: value for key, value in values.items() if not key.startswith("k1")}

            cluster["a"].kill()
            cluster["a"].expire()
            wait_placed(cluster, *"bc")
            found = dict(zip(values, kv.batch_get(list(values)), strict=True))
            kept = {key: value for key, value in found.items() if value is not None}
            assert len(kept) > 50
            assert all(values[key] == value for key, value in kept.items())
            assert figure(kv, "buckets_copied_bytes_total") > 0
            assert figure(kv, BY_TCP) == figure(kv, "corrupt_arrivals_total") == 0


def test_an_encrypted_cluster_uses_a_trusted_fabric_but_only_for_trusted_tenants(etcd, tmp_path):
    guarded = {"key_file": key_file(tmp_path / "key", NEW), "encrypt": True, "rdma_trusted": True}
    with Cluster(0, etcd=etcd, **SETTINGS, **guarded) as cluster:
        for name in "ab":
            cluster.add_node(name, wait=False, prefix=OWN_MEMORY)
        wait_placed(cluster, *"ab")
        admin = client(cluster)

        def reads_and_writes_by_ucx(kv: Client) -> bool:
            values = {f"k{n}": random.randbytes(300 * KiB) for n in range(8)}
            held = figure(admin, "ucx_values_held_total")
            kv.batch_put(values)
            assert kv.batch_get(list(values)) == list(values.values())
            allocated = figure(admin, "ucx_values_allocated_total")
            return allocated > 0 and figure(admin, "ucx_values_held_total") > held

        def tenant(name: str, trusted: bool) -> Client:
            file = str(cluster.add_tenant(name, trusted=trusted))
            return cluster.client(key_file=file, path="ucx", timeout=60.0, limits=LIMITS)

        with admin, tenant("plain", False) as plain, tenant("trusted", True) as trusted:
            wait_pulling(cluster, admin, 2)
            with pytest.raises(ConfigError, match="a tenant must be trusted"):
                plain.put("k", b"v")
            cluster.wait(lambda: reads_and_writes_by_ucx(trusted), "the tenant has a route")
            assert figure(admin, BY_RDMA) > figure(admin, BY_TCP) == 0


@contextmanager
def stalled(node: Node, loop: LoopThread) -> Iterator[None]:
    """Keeps the node from answering emulated reads, while its sockets go on."""
    assert node._fabric is not None
    engines = set(node._fabric._clients.values())

    async def stall() -> None:
        for engine in engines:
            loop.loop.remove_reader(engine._fd)

    async def resume() -> None:
        for engine in engines:
            loop.loop.add_reader(engine._fd, engine._progress)
            engine._progress_soon()

    loop.run(stall())
    try:
        yield
    finally:
        loop.run(resume())


async def hot_copy(node: Node, primary: Member, key: str, size: int) -> bytes:
    """Has the node fetch a value as it does for a hot-copy lease, and returns its copy."""
    with closing(Holder(node._store)) as holder:
        await node._hot_holder._fetch(primary, holder, [HotLease(key.encode(), 1, size, 0, 1)])
        return bytes(node._store.value(holder.copies[key.encode()]))


@pytest.mark.long
@pytest.mark.timed
@pytest.mark.skipif(bool(ucx_library.rdma_devices()), reason="an adapter needs no event loop")
def test_replication_falls_back_to_tcp_when_rdma_reads_are_unavailable(etcd: EtcdCluster) -> None:
    chance = random.Random(new_seed())
    with Cluster(0, etcd=etcd, slow_s=8.0, **SETTINGS) as cluster:
        cluster.add_node("b", wait=False, prefix=OWN_MEMORY)
        with embedded_node(cluster, "a") as (node, loop), client(cluster) as kv:
            wait_placed(cluster, "a", "b")
            key, hot = cluster.key_of("a"), cluster.key_of("b")
            values = {hot: chance.randbytes(20 * KiB)}
            kv.batch_put(values)

            def is_pulled() -> bool:
                before, values[key] = figure_of(kv, "b", BY_RDMA), chance.randbytes(3 * MiB)
                assert kv.put(key, values[key]) == 2
                return figure_of(kv, "b", BY_RDMA) - before == 3 * MiB

            cluster.wait(is_pulled, "a value of three messages is pulled")
            cluster.wait(lambda: node._pulls.route_to(member_of(kv, "b")), "a has a route to b")
            before = figure_of(kv, "a", BY_RDMA)
            assert loop.run(hot_copy(node, member_of(kv, "b"), hot, 20 * KiB)) == values[hot]
            assert figure_of(kv, "a", BY_RDMA) - before == 20 * KiB

            sent = figure_of(kv, "b", BY_TCP)
            with stalled(node, loop):
                assert kv.put(key, bytes(100 * KiB)) == 2
            assert figure_of(kv, "b", BY_TCP) - sent == 100 * KiB
            cluster.wait(is_pulled, "values are pulled again")

            cluster.add_node("plain", wait=False, prefix=OWN_MEMORY, ucx="off")
            wait_placed(cluster, "a", "b", "plain")
            values |= {f"k{i}": chance.randbytes(20 * KiB) for i in range(100)}
            assert kv.batch_put(values) == [2] * len(values)
            assert figure_of(kv, "plain", BY_TCP) > figure_of(kv, "plain", BY_RDMA) == 0

            sent = figure_of(kv, "b", BY_TCP)
            with stalled(node, loop):
                cluster["plain"].send(signal.SIGINT)
                cluster["plain"].wait()
                wait_placed(cluster, "a", "b")
            assert figure_of(kv, "b", BY_TCP) > sent
        cluster.wait_settled(["b"])
        with client(cluster) as kv:
            assert kv.batch_get(list(values)) == list(values.values())
