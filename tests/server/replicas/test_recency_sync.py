"""Backups keep the values that are used at their primary, and get back those that they lack."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from typing import Any

import pytest
from nodeside import KIB, MIB, A, B
from replicating import keys_in
from test_anti_entropy import Compared, lose

from p2pkv import ring
from p2pkv.clock import SECOND_NS
from p2pkv.protocol import wire
from p2pkv.protocol.tenants import Tenant, Tenants, prefix_of
from p2pkv.protocol.wire import Kind
from p2pkv.server.background.recency_sync import IN_USE_NS, RecencySync
from p2pkv.server.replicas.hot_leasing import HotLeaseGranter

VALUE = b"v" * 3000
FITTING = 64 * KIB // 3072
"""So many values the backup has room for."""
USED = keys_in(0, 6, "used")
K = USED[0]


class Told(Compared):
    """A serves bucket 0, and has much more memory than its backup B."""

    def __init__(self, stack: ExitStack) -> None:
        super().__init__(stack, sizes={A: MIB, B: 64 * KIB})
        self.used = {
            me: RecencySync(node.journal, self.sides[me], self.peers[me], lambda: self.now)
            for me, node in self.nodes.items()
        }
        for me, node in self.nodes.items():
            node.handlers.answer_also(self.used[me].handlers)

    def write_values(self, keys: Sequence[bytes], **options: Any) -> None:
        for key in keys:
            self[A].put(key, value=VALUE, **options)
            self.replicate()
        self.settle()

    def next_second(self) -> None:
        for _ in range(50):
            self.tick(SECOND_NS // 50)

    def read(self, *keys: bytes) -> None:
        """Reads them in a second in which they were not read yet."""
        self.next_second()
        assert self[A].get(*keys) == [VALUE] * len(keys)

    def sweep(self, times: int = 1) -> None:
        for _ in range(times):
            asyncio.run(self.used[A].sweep())
            self.settle()

    @property
    def lacking(self) -> float:
        return self.used[A].metrics()["copies_in_use_missing"]


@pytest.fixture
def cluster() -> Iterator[Told]:
    with ExitStack() as stack, Told(stack) as cluster:
        cluster.start(A, B)
        yield cluster


def test_a_backup_keeps_values_read_at_the_primary_under_eviction_pressure(cluster: Told) -> None:
    cluster.write_values(USED)
    others = keys_in(0, 5 * FITTING, "once")
    for at in range(0, len(others), 5):
        cluster.read(*USED)
        cluster.sweep()
        cluster.write_values(others[at : at + 5])
    assert cluster[B].keys() >= set(USED)
    assert others[0] not in cluster[B].content()
    assert cluster.sides[A].resent_total == 0


def test_a_backup_keeps_values_that_are_read_only_from_hot_copies(cluster: Told) -> None:
    """A holder serves a copy only while it renews the loan, and the primary sees nothing else."""
    buckets = cluster[A].store.bucket_count  # A lender finds a key's bucket by this count.
    keys = [key for key in keys_in(0, 99, "hot") if not ring.bucket_of(key, buckets)][:6]
    cluster.write_values(keys, write_once=True)
    hot, lender = keys[:3], HotLeaseGranter(cluster[A].replicas)
    lender.mark(hot, cluster.now)
    others = keys_in(0, 5 * FITTING, "once")
    for at in range(0, len(others), 5):
        cluster.next_second()
        hot_leases = lender.grant(hot, cluster.now + SECOND_NS, cluster.now)
        assert sum(hot_lease.lease_ns > 0 for hot_lease in hot_leases) == len(hot)
        cluster.sweep()
        cluster.write_values(others[at : at + 5])
    assert cluster[B].keys().intersection(keys) == set(hot)
    assert cluster.sides[A].resent_total == 0


@pytest.mark.parametrize("ttl_ms", [0, 600_000])
def test_a_copy_that_was_evicted_comes_back_in_place_of_a_colder_one(
    cluster: Told, ttl_ms: int
) -> None:
    cluster.write_values(USED, ttl_ms=ttl_ms)
    cluster.write_values(keys_in(0, FITTING, "once"))
    assert cluster[B].keys().isdisjoint(USED)
    cluster.read(*USED)
    cluster.sweep(3)
    assert cluster[B].keys() >= set(USED)
    assert (cluster.sides[A].resent_total, cluster.lacking) == (len(USED), 0)


def test_a_backup_full_of_values_in_use_is_left_alone_and_the_rest_is_counted(
    cluster: Told,
) -> None:
    keys = keys_in(0, FITTING + 9)
    cluster.write_values(keys)
    cluster.read(*keys)
    cluster.sweep(3)
    assert (cluster.sides[A].resent_total, cluster.lacking) == (0, 9)
    cluster[A].delete(*keys[:4])
    cluster.settle()
    cluster.sweep()
    assert cluster.lacking == 5
    cluster.now += IN_USE_NS
    asyncio.run(cluster.used[A].sweep())
    assert cluster.lacking == 0


def test_a_read_is_reported_once_even_if_eviction_cleared_its_reference_bit(cluster: Told) -> None:
    cluster.write_values(USED)
    cluster.read(K)
    cluster[A].evict(USED[1])
    cluster.sweep(3)
    assert cluster.used[A].told_total == 1


def test_a_recency_update_is_resent_if_the_message_was_lost(cluster: Told) -> None:
    cluster.write_values(USED)
    lose(cluster[B], K)
    cluster.read(K)
    cluster.peers[A].lost = {Kind.USED}
    cluster.sweep()
    assert K not in cluster[B].content()
    cluster.peers[A].lost = set()
    cluster.sweep()
    assert K in cluster[B].content()


def test_a_value_that_the_backup_has_yet_to_commit_is_not_sent_twice(cluster: Told) -> None:
    cluster[A].put(K, value=VALUE)
    cluster.replicate()
    assert cluster[A].get(K) == [VALUE]
    assert K not in cluster[B].content()
    cluster.sweep(2)
    assert (cluster.sides[A].resent_total, cluster.used[A].told_total) == (0, 2)


def test_a_resent_value_stays_pinned(cluster: Told) -> None:
    cluster.write_values([K])
    cluster[A].ask(Kind.PIN, wire.Pin([K], 600_000))
    cluster.settle()
    lose(cluster[B], K)
    cluster.read(K)
    cluster.sweep()
    cluster[B].evict(K)
    assert K in cluster[B].content()


def test_recency_updates_are_rejected_from_clients_and_get_moving_for_unknown_buckets(
    cluster: Told,
) -> None:
    body = wire.Used([(3, K), (60_000, K)])
    refused: Any = cluster[B].ask(Kind.USED, body)
    assert refused[0] == Kind.ERROR
    answer: Any = cluster[B].ask(Kind.USED, body, [], cluster._links[B, A])
    assert list(answer[1].statuses) == [wire.Status.MOVING] * 2


def test_a_tenants_values_in_use_do_not_displace_each_other_in_its_full_share(
    cluster: Told,
) -> None:
    prefix, buckets = prefix_of(1, b"12345"), cluster[A].store.bucket_count
    keys = [prefix + b"%d" % number for number in range(2000)]
    keys = [key for key in keys if not ring.bucket_of(key, buckets)][:8]
    for most, resent in (0.25, 0), (0.5, 3):
        team = Tenant(name="team", prefix=prefix, memory_max=most)
        cluster[B].store.set_tenants(Tenants(present=(team,)))
        if not resent:
            cluster.write_values(keys)
        cluster.read(*keys)
        cluster.sweep(3)
        assert (cluster.sides[A].resent_total, len(cluster[B].keys())) == (resent, 5 + resent)
