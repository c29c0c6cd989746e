"""Hedges, suspicions and near copies with real nodes."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from clusters import Cluster
from flipping import PROXY, FlippingProxy
from support import KINDS, client_of, figure

from p2pkv import InvalidArgument
from p2pkv.adapters.cache import Cache, CacheConfig, Reason
from p2pkv.calls.drivers.channel import NOTES_EVERY, Channel
from p2pkv.calls.drivers.data_connection import DataConnection
from p2pkv.calls.drivers.in_flight import LATE
from p2pkv.calls.operations import node_health
from p2pkv.calls.operations.routing import Router
from p2pkv.clock import SECOND_NS, monotonic
from p2pkv.etcd_server import EtcdCluster
from p2pkv.protocol.requests import OVERDUE, Lost


@pytest.fixture(scope="module")
def cluster(etcd: EtcdCluster) -> Iterator[Cluster]:
    with Cluster(2, etcd=etcd, replication_factor=2) as cluster:
        yield cluster


@pytest.fixture(params=KINDS)
def kv(request: pytest.FixtureRequest, cluster: Cluster) -> Iterator[Any]:
    with client_of(request.param, cluster, path="tcp", timeout_s=30.0) as kv:
        kv.delete_range("")
        kv.stats()
        yield kv


def router_of(kv: Any) -> Router:
    return getattr(kv, "_client", kv)._ops.router


def gets(kv: Any) -> list[float]:
    return [stats.figures.get("requests_get_total", 0) for _, stats in sorted(kv.stats().items())]


def let_n0_rest(kv: Any) -> None:
    router = router_of(kv)
    router.hedging.asked(10_000)
    router.hedging.rests = {}
    router.hedging.overdue(min(router.table.members), SECOND_NS, monotonic())


def put_and_read_from_backup(kv: Any, cluster: Cluster, key: str, value: bytes) -> None:
    def spares_n0() -> bool:
        let_n0_rest(kv)
        before = gets(kv)[0]
        return kv.get(key) == value and gets(kv)[0] == before

    kv.put(key, value, write_once=True)
    cluster.wait(spares_n0, "the backup alone serves it")


def test_a_hedged_read_uses_the_backup_and_discards_the_late_response(
    kv: Any, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_health.LatencyEstimate, "overdue_ns", lambda *_: 20 * SECOND_NS)
    key, value, target = cluster.key_of("n0"), b"v" * 300_000, bytearray(300_000)
    put_and_read_from_backup(kv, cluster, key, value)
    router_of(kv).hedging.rests = {}
    assert all(kv.exists(key) for _ in range(NOTES_EVERY)), "so that direct calls hear of it"
    cluster["n0"].pause()
    try:
        assert kv.get_into(key, target, timeout=15) == len(value)
        assert (target, router_of(kv).failing_nodes) == (value, {})
        target[:] = bytes(len(value))
    finally:
        cluster["n0"].resume()
    assert kv.delete(key), "whose answer comes behind the late one"
    assert target == bytes(len(value))


def test_a_late_response_still_reports_the_ring_revision(
    kv: Any, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_health.LatencyEstimate, "overdue_ns", lambda *_: 20 * SECOND_NS)
    key, router, heard = cluster.key_of("n0"), router_of(kv), []
    take_late = DataConnection._take_unwanted

    def take_and_look(connection: DataConnection, reply: Any) -> None:
        router.revision_seen = 0
        take_late(connection, reply)
        heard.append(router.revision_seen)

    put_and_read_from_backup(kv, cluster, key, b"v")
    router.hedging.rests = {}
    cluster["n0"].pause()
    try:
        assert kv.get(key) == b"v"
        monkeypatch.setattr(DataConnection, "_take_unwanted", take_and_look)
    finally:
        cluster["n0"].resume()
    assert kv.unpin([key]) == [True]  # Its response comes behind the late one.
    assert any(heard)
    assert kv.delete(key)


@pytest.mark.long_unless("Client")
@pytest.mark.parametrize("kind", KINDS)
def test_gets_go_around_a_node_that_sends_slowly(
    etcd: EtcdCluster, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_health.LatencyEstimate, "overdue_ns", lambda *_: 20 * SECOND_NS)
    monkeypatch.setattr(DataConnection, "silence_ns", lambda *_: 0)
    monkeypatch.setattr("p2pkv.calls.operations.hedging.WATCH_BATCHES", 1)
    monkeypatch.setattr("flipping.CHUNK_BYTES", 4096)
    hedged, give_up = list[object](), Channel.give_up

    def note_hedge(channel: Channel, calls: Any, why: Lost = LATE) -> None:
        hedged.extend(calls if why is OVERDUE else ())
        give_up(channel, calls, why)

    monkeypatch.setattr(Channel, "give_up", note_hedge)
    monkeypatch.setattr(FlippingProxy, "_damaged", lambda _, data, __: time.sleep(0.002) or data)
    with FlippingProxy() as proxy, Cluster(1, etcd=etcd, replication_factor=2) as cluster:
        cluster.add_node(wait=False, advertise=PROXY, insecure=True)
        record = cluster.wait(lambda: cluster.view().nodes.get("n1"), "it is registered")
        for endpoint in (*record.control, *record.data, *record.gossip, *record.replication):
            proxy.serve(int(endpoint.rpartition(":")[2]))
        cluster.wait_settled()
        cluster.wait_copied()
        values = {cluster.key_of(name): name.encode() * 100_000 for name in ("n0", "n1")}
        with client_of(kind, cluster, path="tcp", timeout_s=30.0) as kv:
            kv.batch_put(values, write_once=True)
            router_of(kv).hedging.asked(10_000)

            def spares_n1() -> bool:
                before = gets(kv)[1]
                assert kv.batch_get(list(values)) == list(values.values())
                return gets(kv)[1] == before

            cluster.wait(spares_n1, "n0 alone serves them")
            assert not hedged, "an answer was given up while its bytes arrived"


@pytest.mark.long_unless("Client-delete", "AsyncClient-delete_range")
@pytest.mark.parametrize("delete", ["delete", "delete_range"])
def test_a_backup_serves_nothing_that_was_deleted(kv: Any, cluster: Cluster, delete: str) -> None:
    key = cluster.key_of("n0")
    put_and_read_from_backup(kv, cluster, key, b"old")
    getattr(kv, delete)(key)
    assert kv.get(key) is None


def test_a_value_that_misses_the_within_deadline_is_returned_as_a_miss(
    kv: Any, cluster: Cluster
) -> None:
    key = cluster.key_of("n0")
    kv.put(key, b"v")
    cluster["n0"].pause()
    try:
        assert kv.batch_get([key], within=0.03) == [None]
        assert kv.batch_get_into([key], [bytearray(1)], ranges=[(0, 1)], within=0.03) == [None]
    finally:
        cluster["n0"].resume()
    assert kv.batch_get([key], within=20) == [b"v"]
    with pytest.raises(InvalidArgument, match="within = 0"):
        kv.batch_get([key], within=0)


def test_locate_prefix_returns_the_hit_length_and_the_blocks_per_node(
    kv: Any, cluster: Cluster
) -> None:
    keys = [cluster.key_of(f"n{i % 2}", i) for i in range(5)]
    kv.batch_put(dict.fromkeys(keys[:3] + keys[4:], b"v"), batch=True, cost=0.5)
    blocks, nodes = kv.locate_prefix(keys)
    assert blocks == kv.match_prefix(keys, prefetch=True, within=20) == 3
    assert {name: share.blocks for name, share in nodes.items()} == {"n0": 2, "n1": 1}


@pytest.mark.parametrize("kind", KINDS)
def test_ranges_and_prefetched_values_are_served_from_the_near_cache(
    cluster: Cluster, kind: str
) -> None:
    with client_of(kind, cluster, 1 << 20, path="tcp", read="primary") as kv:
        kv.batch_put({"a": b"abcd", "b": b"efgh"}, write_once=True)
        assert (kv.get_range("a", 1, 2), kv.prefetch(["b", "c"])) == (b"bc", 1)
        before, part, whole = gets(kv), bytearray(2), bytearray(4)
        assert (kv.get_into("a", part, offset=1, length=2), kv.get_into("b", whole)) == (2, 4)
        assert (part, whole, gets(kv)) == (b"bc", b"efgh", before)
        with cluster.client() as other:
            other.delete("a")
        kv.put("a", b"wxyz")
        assert kv.get_range("a", 1, 2) == b"xy"


@pytest.mark.parametrize(("speed", "hits"), [(1, 1), (0, 1), (1 << 60, 0)])
def test_a_cache_declines_hits_that_load_slower_than_recomputing(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, speed: int, hits: int
) -> None:
    monkeypatch.setattr("p2pkv.adapters.cache.cost_model.MARGIN_S", 0)
    config = CacheConfig(lookup_timeout_s=20.0, compute_bytes_per_s=speed)
    with Cache(cluster.client(), config, owned=True) as cache:
        cache.client.put("k", bytes(100))
        for _ in range(3):
            assert cache.match(["k"]) == 1
            cache.load(["k"], [bytearray(100)])
        assert cache.match(["k"]) == hits
        assert cache.why_miss("k").reason == (Reason.PRESENT if hits else Reason.LATE)


def test_a_cache_prefetches_from_disk_and_explains_hits_that_would_be_too_slow(
    etcd: EtcdCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = {"disk_path": [str(tmp_path)], "disk_limit": 256 << 20, "disk_writes_per_day": 0}
    keys, config = [f"k{i}" for i in range(96)], CacheConfig(lookup_timeout_s=20.0)
    with (
        Cluster(1, etcd=etcd, memory_limit_bytes=16 << 20, **disk) as cluster,
        Cache(cluster.client(), config, owned=True) as cache,
    ):
        for at in range(0, len(keys), 4):
            cache.client.batch_put(dict.fromkeys(keys[at : at + 4], bytes(1 << 20)))
            cluster.wait(lambda: not figure(cache.client, "disk_writes_waiting"), "all is written")
        assert cache.match(keys[:1]) == 1
        cluster.wait(lambda: figure(cache.client, "disk_loaded_total"), "it comes up without a get")
        monkeypatch.setattr("p2pkv.adapters.cache.cost_model.CostModel.budget_s", lambda *_: 0.001)
        why = cache.why_miss(keys[cache.match(keys)])
        assert (why.reason, "on disk" in why.text) == (Reason.LATE, True)
        assert "neither memory nor disk" in cache.why_miss("other").text
