"""Two copies of each bucket: what survives the death of nodes, and what callers notice of it."""

from __future__ import annotations

import asyncio
import random
import threading
import time
import traceback
from collections.abc import Iterator
from functools import partial
from typing import Any, Self

import pytest
from clusters import LONG_S, SOON_EXPIRY, SOON_FENCE, SOON_SLOW, Cluster
from seeds import new_seed
from support import PAUSE_S, RawPeer, Traffic, client_of, figure

from p2pkv import NotEnoughReplicas, P2PKVError, ring
from p2pkv.etcd_server import EtcdCluster
from p2pkv.protocol import wire
from p2pkv.protocol.wire import Kind
from p2pkv.testing.etcd import survives_kills
from p2pkv.testing.waiting import wait_for

COPIES: dict[str, Any] = {"replication_factor": 2, "rebuild_delay_s": 0.5}
COUNTS = range(1, 4)
"""What a put may answer while copies go from one node to another: for a moment there are three."""


def copied(etcd: EtcdCluster | None, nodes: int = 3, **config: Any) -> Cluster:
    return Cluster(nodes, etcd=etcd, **{**COPIES, **config})


class Writer(threading.Thread):
    """Writes keys of its own, over and over, and reads them back.

    A write whose outcome is unknown may be there or not. Everything else that a read shows must be
    what was acknowledged last. It ends at the first answer that is wrong, and keeps it.
    """

    def __init__(self, kv: Any, name: str, keys: list[str], seed: int, **options: Any) -> None:
        super().__init__(name=name, daemon=True)
        self.possible: dict[str, set[bytes | None]] = {key: {None} for key in keys}
        self.acks = 0
        self.unknown = 0
        self.failure = ""
        self._kv = kv
        self._keys = keys
        self._options = options
        self._random = random.Random(f"{name}/{seed}")
        self._stopped = threading.Event()

    def run(self) -> None:
        try:
            while not self._stopped.is_set():
                self._write(self._random.choice(self._keys))
                self._read(self._random.choice(self._keys))
                time.sleep(PAUSE_S)
        except Exception:
            self.failure = traceback.format_exc()

    def _write(self, key: str) -> None:
        value = b"%s=%d;" % (key.encode(), self.acks + self.unknown)
        value *= self._random.choice((1, 50, 2000))
        try:
            self._kv.put(key, value, **self._options)
        except P2PKVError as e:
            if not e.may_have_taken_effect:
                raise
            self.unknown += 1
            self.possible[key].add(value)
        else:
            self.acks += 1
            self.possible[key] = {value}

    def _read(self, key: str) -> None:
        value = self._kv.get(key)
        assert value in self.possible[key], f"{key} is {value!r:.60}"
        self.possible[key] = {value}

    def check(self) -> None:
        """Raises AssertionError if an answer was wrong, or a key is not what it should be."""
        assert not self.failure, self.failure
        for key in self._keys:
            self._read(key)

    def goes_on(self) -> None:
        """Waits until a write that is begun after this call has been acknowledged."""
        wanted = self.acks + 2
        wait_for(lambda: self.failure or self.acks >= wanted, "a write is acknowledged")
        assert not self.failure, self.failure

    def stop(self) -> None:
        self._stopped.set()
        self.join(60)
        assert not self.is_alive()

    def __enter__(self) -> Self:
        self.start()
        wait_for(lambda: self.failure or self.acks > 20, "it writes")
        return self

    def __exit__(self, *reason: object) -> None:
        self.stop()


# -- copies


@pytest.fixture(scope="module")
def shared(etcd: EtcdCluster) -> Iterator[Cluster]:
    with copied(etcd) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared: Cluster) -> Cluster:
    """An empty cluster, for the tests that leave its nodes alone."""
    with shared.client() as kv:
        kv.delete_range("")
    return shared


def test_put_returns_the_number_of_copies_and_both_replicas_apply_writes(cluster: Cluster) -> None:
    with cluster.client() as kv:
        assert kv.put("a", b"1") == 2
        assert kv.put("large", bytes(3 << 20)) == 2
        assert kv.batch_put({f"k{i}": b"%d" % i for i in range(100)}) == [2] * 100
        assert kv.put("a", b"2", min_replicas=2) == 2
        wait_for(lambda: figure(kv, "objects") == 2 * 102, "the copies are applied")
        assert kv.delete("a")
        wait_for(lambda: figure(kv, "objects") == 2 * 101, "deletes are applied, too")


def test_reads_go_on_after_a_put_that_was_cancelled(cluster: Cluster) -> None:
    async def cancel(path: str) -> None:
        async with cluster.async_client(path=path) as kv:
            await kv.put("k", bytes(9000))
            for i in range(12):
                put = asyncio.create_task(kv.put("k", bytes(9000)))
                for _ in range(i // 2):
                    await asyncio.sleep(0)
                put.cancel()
                assert await kv.batch_get(["k"]) == [bytes(9000)]

    for path in ("zmq", "tcp"):
        asyncio.run(cancel(path))


def test_min_replicas_above_the_replication_factor_rejects_the_put(cluster: Cluster) -> None:
    with cluster.client() as kv:
        with pytest.raises(NotEnoughReplicas):
            kv.put("a", b"1", min_replicas=3)
        assert kv.get("a") is None


def test_values_and_batches_larger_than_a_message_are_copied(etcd: EtcdCluster) -> None:
    limits = {"message_bytes_max": 1 << 20}
    values = {f"k{i}": b"%d" % i * (100 << 10) for i in range(30)} | {"large": bytes(5 << 20)}
    with (
        copied(etcd, 2, limits=limits) as cluster,
        client_of("Client", cluster, limits=limits, timeout_s=30.0) as kv,
    ):
        assert kv.batch_put(values) == [2] * 31
        wait_for(lambda: figure(kv, "objects") == 2 * 31, "the copies are applied")
        cluster["n1"].kill()
        cluster.wait(lambda: cluster.owned("n0") == 64, "n0 has taken over")
        assert kv.batch_get(list(values)) == list(values.values())


# -- nodes that die


def test_acknowledged_writes_survive_a_killed_primary(etcd: EtcdCluster) -> None:
    seed = new_seed()
    with copied(etcd) as cluster, cluster.client(timeout=30.0) as kv:
        hit = [cluster.key_of("n1", i) for i in range(40)]
        others = [cluster.key_of("n0", i) for i in range(20)]
        with Writer(kv, "hit", hit, seed) as one, Writer(kv, "others", others, seed) as other:
            cluster["n1"].kill()
            one.goes_on()
            other.goes_on()
            cluster["n1"].expire()
            cluster.wait_copied()
        one.check()
        other.check()
        assert one.unknown + other.unknown <= 4
        assert figure(kv, "buckets_taken_away_total") == 0
        assert kv.put(hit[0], b"again") == 2


def test_writes_continue_with_one_copy_after_the_backup_is_killed(etcd: EtcdCluster) -> None:
    """With two nodes nobody is there to take its place."""
    seed = new_seed()
    with copied(etcd, 2) as cluster, cluster.client(timeout=30.0) as kv:
        keys = [cluster.key_of("n0", i) for i in range(40)]
        with Writer(kv, "writer", keys, seed) as writer:
            cluster["n1"].kill()
            writer.goes_on()
        writer.check()
        assert writer.unknown == 0
        assert kv.put(keys[0], b"alone") == 1
        cluster["n1"].start()
        cluster.wait_copied()
        assert kv.put(keys[0], b"both") == 2
        cluster["n0"].kill()
        assert kv.get(keys[0], timeout=30.0) == b"both"


def test_a_repeated_write_once_put_returns_the_number_of_copies_at_any_size(
    cluster: Cluster,
) -> None:
    small_messages = {"message_bytes_max": 1 << 20}
    for limits in ({}, small_messages):
        with cluster.client(limits=limits) as kv:
            for size in (10, 100 << 10, 8 << 20):
                put = partial(kv.put, f"once/{size}", bytes(size), write_once=True)
                assert [put(), put(), put()] == [2, 2, 2]
                with pytest.raises(NotEnoughReplicas):
                    put(min_replicas=3)


def test_write_once_reads_never_fail_during_a_failover(
    etcd: EtcdCluster,
) -> None:
    with copied(etcd) as cluster, cluster.client() as kv:
        values = {cluster.key_of("n1", i): b"%d" % i * 100 for i in range(40)}
        assert kv.batch_put(values, write_once=True) == [2] * 40
        wait_for(lambda: figure(kv, "objects") == 80, "the copies are applied")
        cluster["n1"].kill()
        promoted = False
        while not promoted:
            for key, value in values.items():
                assert kv.get(key) == value
            assert kv.batch_get(list(values)) == list(values.values())
            promoted = "n1" not in {v.record.primary.node for v in cluster.view().buckets.values()}


@pytest.mark.long
@pytest.mark.slow
def test_rolling_kills_and_restarts_lose_no_acknowledged_write(etcd: EtcdCluster) -> None:
    """Each time both copies are there again before the next one dies."""
    seed = new_seed()
    with copied(etcd) as cluster, cluster.client(timeout=30.0) as kv:
        keys = [f"key-{i}" for i in range(100)]
        with Writer(kv, "writer", keys, seed) as writer:
            for name in ("n0", "n1", "n2"):
                cluster[name].kill()
                writer.goes_on()
                cluster[name].start()
                cluster.wait_copied()
        writer.check()


# -- nodes that leave


@pytest.mark.long
def test_a_node_is_drained_under_traffic_and_no_request_fails(etcd: EtcdCluster) -> None:
    seed = new_seed()
    with copied(etcd) as cluster, Traffic(cluster, seed, copies=COUNTS) as traffic:
        assert cluster["n1"].terminate() == 0
        assert cluster["n1"].drained
        traffic.go_on()
        cluster.wait_copied()
        traffic.go_on(30)


@pytest.mark.long
def test_all_nodes_are_restarted_one_after_the_other_and_no_request_fails(
    etcd: EtcdCluster,
) -> None:
    seed = new_seed()
    with copied(etcd) as cluster, Traffic(cluster, seed, copies=COUNTS) as traffic:
        for name in ("n0", "n1", "n2"):
            assert cluster[name].terminate() == 0
            assert cluster[name].drained
            cluster[name].start()
            cluster.wait_settled()
            traffic.go_on(20)
        cluster.wait_copied()


# -- etcd is away


@pytest.mark.long
@pytest.mark.timed
@pytest.mark.skipif(not survives_kills(), reason="this etcd loses data when it is killed")
def test_etcd_is_killed_under_load_and_no_operation_fails() -> None:
    seed = new_seed()
    with (
        copied(None, **SOON_FENCE, **SOON_EXPIRY) as cluster,
        Traffic(cluster, seed, copies=COUNTS) as traffic,
    ):
        cluster.etcd.members[0].kill()
        end = time.monotonic() + 4.0
        while time.monotonic() < end:
            traffic.go_on(20)
        cluster.etcd.members[0].restart()
        cluster.wait_settled()
        traffic.go_on()
        cluster.wait_copied()


@pytest.mark.timed
def test_reads_go_on_when_a_node_dies_without_etcd_and_writes_once_it_is_back() -> None:
    with copied(None, **SOON_FENCE | {"fence_after_s": LONG_S}) as cluster, cluster.client() as kv:
        keys = [f"k{i}".encode() for i in range(64)]
        kv.batch_put([(key, key) for key in keys])
        records = cluster.view().buckets
        in_sync = {key: records[ring.bucket_of(key, len(records))].record.in_sync for key in keys}
        endpoints = {name: cluster.endpoint(name) for name in ("n1", "n2")}
        cluster.etcd.members[0].pause()
        for name, endpoint in endpoints.items():
            held = [key for key in keys if name in {member.node for member in in_sync[key]}]
            get = wire.Get(held, any_copy=True)
            with RawPeer(endpoint, cluster.name) as peer:
                cluster.wait(
                    lambda peer=peer, get=get: not any(peer.ask(Kind.GET, get).body.statuses),
                    f"{name} has the promises",
                )
        cluster["n0"].kill()
        cluster.wait(lambda: cluster["n1"].said("n0@1 is down: it refuses"), "n0 is missed")
        assert kv.batch_get(keys, timeout=30) == keys
        assert all(kv.batch_exists(keys, timeout=30))
        cluster.etcd.members[0].resume()
        kv.batch_put([(key, b"new") for key in keys], timeout=30)
        assert kv.batch_get(keys, timeout=30) == [b"new"] * len(keys)


# -- nodes that are paused


@pytest.mark.timed
def test_a_primary_that_was_paused_serves_nothing_stale_when_it_wakes(etcd: EtcdCluster) -> None:
    seed = new_seed()
    with copied(etcd, **SOON_SLOW) as cluster, cluster.client(timeout=30.0) as kv:
        other, *keys = [cluster.key_of("n1", i) for i in range(21)]
        kv.put(other, b"stale")
        with Writer(kv, "writer", keys, seed) as writer:
            cluster["n1"].pause()
            cluster["n1"].expire()  # Until then the writer waits for its answer.
            writer.goes_on()
            # Its own clients, with connections from before, go on asking it.
            with cluster.client(timeout=30.0) as late:
                late.put(other, b"of another client")
                cluster["n1"].resume()
                for client in [late, kv] * 50:
                    assert client.get(other) == b"of another client"
            cluster.wait_copied()
        writer.check()


@pytest.mark.timed
def test_wait_copied_includes_nodes_that_were_added_later(etcd: EtcdCluster) -> None:
    with copied(etcd, 0, bucket_count=8, **SOON_SLOW) as cluster:
        cluster.add_node(wait=False)
        backup = cluster.add_node(wait=False)
        cluster.wait_copied()
        cluster.wait_settled()  # If n1 came first, n0 may still be the primary of nothing.
        backup.pause()
        with cluster.client(timeout=60) as kv:
            key = cluster.key_of("n0")
            cluster.wait(lambda: kv.put(key, b"alone") == 1, "n1 is out of sync")
            with pytest.raises(TimeoutError, match=r"buckets lack a copy, such as .* in sync n0@1"):
                cluster.wait_copied(timeout_s=0.2)
            backup.resume()
            cluster.wait_copied()
            assert kv.put(key, b"both") == 2


# -- min_in_sync


def test_below_min_in_sync_writes_are_refused_and_reads_go_on_once_the_copy_is_back(
    etcd: EtcdCluster,
) -> None:
    with copied(etcd, 2, min_in_sync=2) as cluster, cluster.client() as kv:
        key = cluster.key_of("n0")
        assert kv.put(key, b"1") == 2
        cluster["n1"].kill()

        def refused() -> bool:
            try:
                copies = kv.put(key, b"2", timeout=1.0)
            except NotEnoughReplicas:
                return True
            except P2PKVError:
                return False
            raise AssertionError(f"acknowledged with {copies} copies")

        wait_for(refused, "writes are refused")
        cluster["n1"].start()
        cluster.wait(lambda: kv.get(key, timeout=1.0) in (b"1", b"2"), "it is read again")
        cluster.wait_copied()
        assert kv.put(key, b"3") == 2
        assert kv.get(key) == b"3"
