"""Copies that differ are found, counted and mended; those that may differ are not taken for it."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from typing import Any, cast

import msgspec
import pytest
from nodeside import KIB, LIMITS, MIB, A, B, C
from replicating import Cluster, Node, keys_in, plant

from p2pkv.config import NodeConfig
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Exchange, Lost, Reply, Request
from p2pkv.protocol.tenants import Tenant, Tenants, prefix_of
from p2pkv.protocol.wire import Kind
from p2pkv.ring import bucket_of
from p2pkv.server.replicas import state_machine
from p2pkv.server.replicas.anti_entropy import AntiEntropy
from p2pkv.server.requests import replica_requests
from p2pkv.store.digests import key_hash
from p2pkv.store.objects import Object, RemovalReason
from p2pkv.types import BucketId, Member

KEYS = keys_in(0, 40)
K, L, M = KEYS[:3]
BUCKET = BucketId(0)
VALUE = b"v" * 200


class Peers:
    """Carries requests to the other nodes, and lets time pass for the cluster."""

    def __init__(self, cluster: Cluster, me: Member) -> None:
        self.cluster = cluster
        self.me = me
        self.lost: set[Kind] = set()

    async def exchange(self, requests: Sequence[Request], deadline_ns: int) -> Sequence[Any]:
        return [self._carry(request) for request in requests]

    async def carry_out(self, exchange: Exchange) -> Sequence[Any]:
        return await self.exchange(exchange.requests, exchange.deadline_ns)

    def _carry(self, request: Request) -> Reply | Lost:
        cluster = self.cluster
        assert isinstance(request.to, Member)
        if request.kind in self.lost or not cluster.connected(self.me, request.to):
            return Lost("cut off")
        node, link = cluster.nodes[request.to], cluster._links[request.to, self.me]
        response = node.ask(request.kind, request.body, [], link)
        assert isinstance(response, tuple)
        kind, body, payload = response
        body = wire.decode(wire.encode(Kind(kind), 1, 1, body), 1 << 25).body
        return Reply(kind, body, [bytes(part) for part in payload])


class Compared(Cluster):
    """A cluster whose nodes compare when a test says so."""

    def __init__(self, stack: ExitStack, **options: Any) -> None:
        super().__init__(stack, **options)
        self.peers = {me: Peers(self, me) for me in self.members}
        config = NodeConfig(cluster="c", node_id="a", beacon_s=0.004, limits=LIMITS)
        self.disks: set[Member] = set()
        self.sides = {
            me: AntiEntropy(
                config,
                node.journal,
                self.peers[me],
                random.Random(1),
                lambda: self.now,
                self.disks.__contains__,
            )
            for me, node in self.nodes.items()
        }
        for me, node in self.nodes.items():
            node.handlers.answer_also(replica_requests.handlers(node.learning, self.sides[me]))

    def compare(self, primary: Member = A, rounds: int = 1) -> AntiEntropy:
        """The primary compares the bucket, and everything that comes of it happens."""
        asyncio.run(self._compare(self.sides[primary], rounds))
        return self.sides[primary]

    async def _compare(self, side: AntiEntropy, rounds: int) -> None:
        for _ in range(rounds):
            members = side.in_step()[BUCKET]
            task = asyncio.create_task(side.compare(BUCKET, members))
            while not task.done():
                await asyncio.sleep(0)
                self.tick()
            await task
            self.tick()

    def report_dropped(self) -> None:
        for side in self.sides.values():
            asyncio.run(side.report_dropped())


@pytest.fixture
def cluster() -> Iterator[Compared]:
    """Bucket 0 is A's with copies on B and C; all have 40 objects."""
    with ExitStack() as stack, Compared(stack) as cluster:
        cluster.start(A, B, C)
        fill(cluster, cluster[A])
        yield cluster


def fill(cluster: Cluster, node: Node) -> None:
    for key in KEYS:
        node.put(key, value=VALUE)
        cluster.replicate()
    cluster.settle()


def lose(node: Node, *keys: bytes) -> None:
    """Objects are gone from a copy, and nobody knows why."""
    node.store.delete_batch([0] * len(keys), keys, 1)


def item_of(node: Node, key: bytes) -> Object:
    item = node.store.find(BUCKET, key, 0)
    assert item is not None
    return item


def give_checksum(node: Node, key: bytes) -> None:
    item = item_of(node, key)
    item.checksum = wire_sum(VALUE)
    node.store.seal_batch([item])


def find_corrupt(node: Node, *keys: bytes) -> None:
    node.store.remove_batch([item_of(node, key) for key in keys], RemovalReason.CORRUPT)
    node.replicas.settle(node.cluster.now)


def damage(node: Node, key: bytes) -> None:
    node.store.value(item_of(node, key))[3] ^= 1


def same(cluster: Cluster, *members: Member) -> bool:
    """Whether the copies are the same, values and stamps."""
    found = []
    for member in members or cluster.members:
        node = cluster[member]
        objects = node.store.objects(BUCKET, 0)
        found.append({o.key: (bytes(node.store.value(o)), o.stamp) for o in objects})
    return all(one == found[0] for one in found)


def test_identical_replicas_compare_as_equal(cluster: Compared) -> None:
    side = cluster.compare()
    assert (side.compared_total, side.differing_total, side.missing) == (1, 0, 0)
    assert same(cluster)


def test_missing_values_on_a_backup_are_counted_and_repaired(cluster: Compared) -> None:
    lose(cluster[B], K, L)
    assert not same(cluster)
    side = cluster.compare()
    assert (side.differing_total, side.missing, side.resent_total) == (1, 2, 2)
    assert (side.stale_total, side.extra_total) == (0, 0)
    side = cluster.compare()
    assert (side.compared_total, side.differing_total, side.missing) == (2, 1, 0)
    assert same(cluster)
    assert cluster[B].content()[K][0] == VALUE


def test_a_stale_value_on_a_backup_is_replaced(cluster: Compared) -> None:
    b = cluster[B]
    plant(b.store, 0, K, b"an old one", stamp=7)
    side = cluster.compare(rounds=2)
    assert (side.differing_total, side.stale_total, side.missing) == (1, 1, 0)
    assert same(cluster)


@pytest.mark.parametrize("disks", [[], [C]])
def test_a_value_that_only_a_backup_has_is_dropped(cluster: Compared, disks: list[Member]) -> None:
    cluster.disks.update(disks)
    plant(cluster[C].store, 0, b"{k}extra", b"1")
    side = cluster.compare(rounds=2)
    assert side.differing_total == side.extra_total == (0 if disks else 1)
    assert same(cluster)


def test_a_corrupt_value_on_the_primary_is_restored_from_a_backup(cluster: Compared) -> None:
    a = cluster[A]
    for node in cluster.nodes.values():
        give_checksum(node, K)
    damage(a, K)
    find_corrupt(a, K)
    assert K not in a.content()
    side = cluster.compare(rounds=2)
    assert (side.restored_total, side.extra_total) == (1, 0)
    assert a.content()[K][0] == VALUE
    assert same(cluster)


def test_a_value_that_is_corrupt_on_all_replicas_is_dropped(cluster: Compared) -> None:
    for node in cluster.nodes.values():
        give_checksum(node, K)
        damage(node, K)
    find_corrupt(cluster[A], K)
    side = cluster.compare(rounds=2)
    assert side.restored_total == 0
    assert all(K not in node.content() for node in cluster.nodes.values())


@pytest.mark.parametrize("bad", [B, C])
def test_one_good_copy_is_enough(cluster: Compared, bad: Member) -> None:
    for node in cluster.nodes.values():
        give_checksum(node, K)
    damage(cluster[bad], K)
    find_corrupt(cluster[A], K)
    cluster.compare(rounds=2)
    assert cluster[bad].content()[K][0] == VALUE
    assert same(cluster)


def test_a_corrupt_value_on_the_primary_does_not_overwrite_good_copies(cluster: Compared) -> None:
    for node in cluster.nodes.values():
        give_checksum(node, K)
    damage(cluster[A], K)
    lose(cluster[B], K)
    cluster.compare(rounds=2)
    assert cluster[C].content()[K][0] == VALUE
    assert same(cluster)


def test_a_repair_does_not_overwrite_a_newer_put_of_a_corrupt_key(cluster: Compared) -> None:
    a = cluster[A]
    find_corrupt(a, K)
    a.put(K, value=b"newer")
    cluster.settle()
    side = cluster.compare()
    assert (side.restored_total, side.differing_total) == (0, 0)
    assert a.content()[K][0] == b"newer"


LARGE = 3 * LIMITS.message_bytes_max + 5


@pytest.fixture
def roomy() -> Iterator[Compared]:
    """As ``cluster``, with room for values that no message holds."""
    with ExitStack() as stack, Compared(stack, arena_bytes=16 * MIB) as cluster:
        cluster.start(A, B, C)
        yield cluster


def hog(node: Node, size: int) -> Object:
    """Take memory that cannot be evicted."""
    node.store.open_bucket(BucketId(3))
    [item] = node.store.allocate_batch([3], [b"hog"], [size], 1)
    assert isinstance(item, Object)
    return item


TEAM = Tenant(name="team", prefix=prefix_of(1, b"12345"))


def fill_for_team(cluster: Compared) -> None:
    keys = (TEAM.prefix + b"%d" % number for number in range(2000))
    for key in [key for key in keys if bucket_of(key, cluster[A].store.bucket_count) == 0][:10]:
        cluster[A].put(key, value=bytes(100 * KIB))
        cluster.replicate()
    cluster.settle()


def test_no_repair_is_sent_that_would_evict_in_a_tenants_full_share(roomy: Compared) -> None:
    small = msgspec.structs.replace(TEAM, memory_max=0.05)
    roomy[B].store.set_tenants(Tenants(present=(small,)))
    fill_for_team(roomy)
    assert len(roomy[B].content()) == 8
    assert roomy.compare(rounds=2).resent_total == 0
    roomy[B].store.set_tenants(Tenants(present=(TEAM,)))
    assert roomy.compare(rounds=2).resent_total == 2


def test_copies_erase_a_removed_tenant_without_any_repair(roomy: Compared) -> None:
    fill_for_team(roomy)
    for node in roomy.nodes.values():
        node.store.set_tenants(Tenants(removed=(TEAM.prefix,)))
    for member in (B, A, C):
        roomy[member].store.erase()
        side = roomy.compare()
        assert (side.differing_total, side.resent_total, roomy[member].content()) == (0, 0, {})


def take_over(cluster: Compared) -> None:
    """A dies, B becomes primary; C has a copy."""
    cluster.cut_off = {A}
    cluster.run_until(lambda: BUCKET in cluster[B].replicas.served)


@pytest.mark.parametrize("size", [200 * KIB, LARGE])
def test_a_new_primary_restores_a_value_that_it_dropped_for_lack_of_memory(
    roomy: Compared, size: int
) -> None:
    a, b = roomy[A], roomy[B]
    memory = hog(b, 16 * MIB - 600 * KIB if size == LARGE else 15 * MIB + 900 * KIB)
    value = random.Random(size).randbytes(size)
    a.put(K, value=value)
    roomy.settle()
    assert K not in b.content()
    b.store.abort_batch([memory])
    take_over(roomy)
    side = roomy.compare(B, rounds=2)
    assert (side.restored_total, side.extra_total, side.missing) == (1, 0, 0)
    assert b.content()[K][0] == value
    assert same(roomy, B, C)
    assert not b.journal.given_up


def test_a_dropped_value_is_not_restored_without_free_memory(roomy: Compared) -> None:
    b = roomy[B]
    hog(b, 15 * MIB + 900 * KIB)
    roomy[A].put(K, value=bytes(200 * KIB))
    roomy.settle()
    take_over(roomy)
    side = roomy.compare(B, rounds=2)
    assert (side.restored_total, side.extra_total) == (0, 0)
    assert K not in roomy[C].content()


def test_a_new_primary_does_not_restore_a_value_with_a_different_stamp(cluster: Compared) -> None:
    b = cluster[B]
    find_corrupt(b, K)
    (place,) = b.journal.given_up
    b.journal.given_up[place] += 1
    take_over(cluster)
    side = cluster.compare(B, rounds=2)
    assert (side.restored_total, side.extra_total) == (0, 1)
    assert K not in cluster[C].content()


def test_a_value_that_changes_during_its_fetch_is_not_restored(roomy: Compared) -> None:
    b, c = roomy[B], roomy[C]
    roomy[A].put(K, value=bytes(LARGE))
    roomy.settle()
    find_corrupt(b, K)
    take_over(roomy)
    exchange, peers = roomy.peers[B].exchange, roomy.peers[B]

    async def changing(requests: Sequence[Request], deadline_ns: int) -> Sequence[Any]:
        if any(isinstance(r.body, wire.Fetch) and r.body.start for r in requests):
            c.store.restamp(item_of(c, K), item_of(c, K).stamp + 1)
        return await exchange(requests, deadline_ns)

    peers.exchange = changing  # type: ignore[method-assign]
    side = roomy.compare(B)
    assert side.restored_total == 0
    assert not b.store.stats().allocated


def test_a_partial_fetch_of_several_values_is_rejected(cluster: Compared) -> None:
    body = wire.Fetch(BUCKET, [1, 2], True, 5)
    kind, told, _ = cast(
        tuple[Any, Any, Any], cluster[B].ask(Kind.FETCH, body, [], cluster._links[B, A])
    )
    assert kind == Kind.ERROR
    assert "one value, not 2" in told.message


def test_the_record_of_dropped_values_is_bounded(
    cluster: Compared, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(state_machine, "GIVEN_UP_MAX", 2)
    b = cluster[B]
    find_corrupt(b, K, L, M)
    assert list(b.journal.given_up) == [(0, key_hash(L)), (0, key_hash(M))]


def test_a_corrupt_value_on_a_backup_is_reported_and_repaired(cluster: Compared) -> None:
    b = cluster[B]
    find_corrupt(b, K)
    cluster.report_dropped()
    assert cluster.sides[A].missing == 1
    side = cluster.compare(rounds=2)
    assert (side.missing, side.resent_total) == (0, 1)
    assert same(cluster)


def test_in_flight_writes_are_not_reported_as_differences(cluster: Compared) -> None:
    a = cluster[A]
    writing = [a.put(key, value=b"2") for key in KEYS[:9]]
    deleting = a.delete(*KEYS[9:12])
    side = cluster.compare()
    assert not any(w.pending for w in [*writing, deleting])
    assert side.differing_total == 0
    assert same(cluster)


def test_an_unreplicated_eviction_causes_no_repair(cluster: Compared) -> None:
    a = cluster[A]
    a.evict(K, L)
    side = cluster.compare(rounds=2)
    assert (side.extra_total, side.resent_total, side.missing) == (0, 0, 0)
    assert same(cluster)
    assert K not in cluster[B].content()


def test_values_with_a_ttl_are_not_compared(cluster: Compared) -> None:
    a = cluster[A]
    a.put(K, value=b"1", ttl_ms=10_000)
    cluster.settle()
    lose(cluster[B], K)
    assert cluster.compare().differing_total == 0


def test_an_unresponsive_backup_is_repaired_in_a_later_round(cluster: Compared) -> None:
    lose(cluster[B], K)
    cluster.peers[A].lost = {Kind.COMPARE}
    side = cluster.compare()
    assert (side.differing_total, side.resent_total) == (0, 0)
    cluster.peers[A].lost = set()
    assert cluster.compare().resent_total == 1


def test_a_repaired_value_keeps_its_ttl(cluster: Compared) -> None:
    a = cluster[A]
    a.put(K, value=b"1", ttl_ms=60_000)
    cluster.settle()
    before = item_of(a, K).expires_at
    assert a.journal.repair(BUCKET, K, item_of(a, K))
    lose(cluster[B], K)
    cluster.settle()
    assert item_of(a, K).expires_at == before
    assert abs(item_of(cluster[B], K).expires_at - before) < 1_000_000_000


def test_a_repaired_value_stays_pinned_on_all_replicas(cluster: Compared) -> None:
    cluster[A].ask(Kind.PIN, wire.Pin([K], 600_000))
    cluster.settle()
    lose(cluster[B], K)
    cluster.compare(rounds=2)
    for node in cluster.nodes.values():
        node.evict(K)
        assert K in node.content()


def test_a_value_is_not_evicted_while_its_repair_is_in_flight(
    cluster: Compared,
) -> None:
    a = cluster[A]
    assert a.journal.repair(BUCKET, K, item_of(a, K))
    a.evict(K)
    assert K in a.content()
    cluster.replicate()
    a.evict(K)
    cluster.settle()
    assert same(cluster)
    assert all(K not in node.content() for node in cluster.nodes.values())
    assert all(node.store.stats().retiring == 0 for node in cluster.nodes.values())


# -- memory pressure


@pytest.fixture
def tight() -> Iterator[Compared]:
    """B, which has the copies, has room for half of what A has."""
    with ExitStack() as stack, Compared(stack, sizes={B: 64 * KIB, A: MIB}) as cluster:
        cluster.start(A, B)
        yield cluster


def test_values_that_a_backup_drops_are_counted_at_the_primary(tight: Compared) -> None:
    a, b = tight[A], tight[B]
    for key in KEYS:
        a.put(key, value=b"v" * 3000)
        tight.replicate()
    tight.settle()
    lacking = len(a.content().keys() - b.content().keys())
    assert lacking > 5
    tight.report_dropped()
    assert tight.sides[A].missing == lacking
    side = tight.compare()
    assert side.missing == lacking, "comparing finds the same"
    assert side.resent_total == 0, "it would only drive others out"
    assert (side.stale_total, side.extra_total) == (0, 0)


def test_dropped_copies_are_resent_when_the_backup_has_free_memory(tight: Compared) -> None:
    a = tight[A]
    test_values_that_a_backup_drops_are_counted_at_the_primary(tight)
    a.delete(*KEYS[12:])
    tight.settle()
    side = tight.compare(rounds=6)
    assert side.missing == 0
    assert side.resent_total > 0
    assert same(tight, A, B)


def test_a_put_that_does_not_fit_on_the_backup_reports_one_copy(tight: Compared) -> None:
    a = tight[A]
    put = a.put(K, value=b"v" * 3000)
    tight.replicate()
    assert put.copies == [2]
    large = a.put(L, value=b"v" * (100 * KIB))
    tight.replicate()
    assert large.copies in ([], [1]), "empty: one each"
    demanding = a.put(M, value=b"v" * (100 * KIB), min_replicas=2)
    tight.replicate()
    assert demanding.statuses == [wire.Status.NOT_ENOUGH_REPLICAS]


def test_anti_entropy_requests_from_clients_are_rejected(cluster: Compared) -> None:
    for kind, body in [
        (Kind.COMPARE, wire.Compare(0, 1)),
        (Kind.FETCH, wire.Fetch(0, [1])),
        (Kind.DROPPED, wire.DroppedCopies({0: 1})),
    ]:
        response = cluster[A].ask(kind, body)
        assert isinstance(response, tuple)
        assert response[0] == Kind.ERROR


def wire_sum(value: bytes) -> int:
    from p2pkv.protocol.checksums import checksums_of

    return checksums_of([memoryview(value)])[0]


def at_fetch(cluster: Compared, then: Callable[[], Lost | None]) -> None:
    """K is corrupt at A. ``then`` comes between each fetch of it and the answer, or loses that."""
    give_checksum(cluster[A], K)
    find_corrupt(cluster[A], K)
    exchange = cluster.peers[A].exchange

    async def overtaken(requests: Sequence[Request], deadline_ns: int) -> Sequence[Any]:
        replies, body = await exchange(requests, deadline_ns), requests[0].body
        lost = then() if isinstance(body, wire.Fetch) and body.values else None
        return [lost] if lost else replies

    cluster.peers[A].exchange = overtaken  # type: ignore[method-assign]


@pytest.mark.parametrize(
    ("kind", "body", "restored"),
    [
        (Kind.DELETE, wire.Delete([K]), False),
        (Kind.DELETE_RANGE, wire.DeleteRange(buckets=[0], prefix=K, limit=8), False),
        (Kind.DELETE, wire.Delete([L]), True),
    ],
)
def test_a_value_deleted_during_its_fetch_is_not_restored(
    cluster: Compared, kind: Kind, body: wire.Body, restored: bool
) -> None:
    def delete() -> None:
        cluster[A].ask(kind, body, [])
        cluster.replicate()

    at_fetch(cluster, delete)
    cluster.compare()
    assert (cluster[A].store.find(BUCKET, K, 0) is not None) == restored


@pytest.mark.parametrize("trouble", ["no answer", "another range is deleted"])
def test_an_interrupted_restore_is_retried_in_the_next_round(
    cluster: Compared, trouble: str
) -> None:
    def disturb() -> Lost | None:
        if trouble == "no answer":
            return Lost("no answer", deadline=True)
        cluster[A].ask(Kind.DELETE_RANGE, wire.DeleteRange(buckets=[0], prefix=b"other", limit=8))
        cluster.replicate()
        return None

    at_fetch(cluster, disturb)
    assert cluster.compare().restored_total == 0
    del cluster.peers[A].exchange
    side = cluster.compare()
    assert (side.restored_total, side.extra_total) == (1, 0)
    assert cluster[A].content()[K][0] == VALUE


def test_a_value_deleted_by_an_interim_primary_is_not_restored(cluster: Compared) -> None:
    def delete_at_b() -> None:
        cluster.write(0, assigned=(B.node, A.node, C.node))
        cluster.settle()
        cluster[B].delete(K)
        cluster.write(0, assigned=(A.node, B.node, C.node))
        cluster.settle()

    at_fetch(cluster, delete_at_b)
    cluster.compare()
    assert all(K not in node.content() for node in cluster.nodes.values())
