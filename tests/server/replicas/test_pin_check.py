"""A follower that lacks hard-pinned values is found, counted, repaired, and not made primary."""

import asyncio
import random
from contextlib import ExitStack

import pytest
from nodeside import KIB, MIB, A, B, C, S
from replicating import keys_in
from test_anti_entropy import Compared

from p2pkv.protocol.replica_messages import HARD_PIN
from p2pkv.protocol.wire import Kind
from p2pkv.server.replicas.pin_check import PinCheck
from p2pkv.server.replicas.state_machine import RequestOutcome
from p2pkv.store.objects import RemovalReason

KEYS = keys_in(0, 14)
VALUE = bytes(4 * KIB - 64)
SMALL = 64 * KIB
"""Holds 16 values, 12 of them hard-pinned."""


class Checked(Compared):
    """A cluster that carries out each requested check at the end of a tick."""

    def __init__(self, stack, **options):
        super().__init__(stack, **options)
        self.requested = set()
        self.checks = {}
        for me, node in self.nodes.items():
            how = self.peers[me], self.sides[me].write_again, 0, random.Random(1), lambda: self.now
            self.checks[me] = PinCheck(node.journal, *how)
            node.replicas.check_pins = lambda bucket, _, me=me: self.requested.add((me, bucket))

    def run(self, ticks=8):
        for _ in range(ticks):
            self.tick()
            self.tick()
            self.report_dropped()
            requested, self.requested = self.requested, set()
            for me, bucket in requested:
                asyncio.run(self.checks[me].check(bucket))
                if self.checks[me]._due:
                    self.checks[me]._due.clear()
                    self.requested.add((me, bucket))

    def pin(self, keys, **options):
        for key in keys:
            self[A].put(key, value=VALUE, hard_pin=True, **options)
            self.tick()

    def pinned(self, member):
        return {key for key, (_, _, pin, *_) in self[member].content().items() if pin == HARD_PIN}

    @property
    def primary(self):
        return self.records[0].record.primary


@pytest.fixture
def cluster():
    with ExitStack() as stack, Checked(stack, arena_bytes=MIB, sizes={B: SMALL}) as cluster:
        yield cluster


def test_a_learner_keeps_pins_beyond_its_quota_and_takes_over(cluster):
    cluster.start(A)
    cluster.pin(KEYS[:12])
    cluster.write(0, assigned=("b", "a"))
    cluster.run()
    assert (cluster.primary, cluster.pinned(B)) == (B, set(KEYS[:12]))


@pytest.mark.parametrize("ttl_ms", [0, 3_600_000])
def test_a_backup_with_softened_pins_is_no_copy_until_values_are_deleted(cluster, ttl_ms):
    replicas = cluster.start(A, B).replicas
    cluster.pin(KEYS, ttl_ms=ttl_ms)
    cluster.run()
    assert cluster[B].keys() == set(KEYS)
    assert replicas.lacking_pins() == [(0, "b")]
    assert (replicas.lacking(2), replicas.lacking_only_pins(2)) == (1, 1)
    assert cluster.sides[A].resent_total == 0
    cluster[A].delete(*KEYS[:2])
    cluster.run(1)
    cluster[B].journal.reap(cluster.now)
    cluster.run()
    assert (replicas.lacking_pins(), replicas.lacking(2)) == ([], 0)
    assert cluster.pinned(B) == set(KEYS[2:])


@pytest.mark.parametrize("ttl_ms", [0, 3_600_000])
def test_a_full_backup_evicts_for_a_hard_pinned_value_that_it_lost(cluster, ttl_ms):
    a, b = cluster.start(A, B), cluster[B]
    cluster.pin(KEYS[:4], ttl_ms=ttl_ms)
    cluster.tick()
    b.store.remove_batch([b.store.find(0, KEYS[0], cluster.now)], RemovalReason.CORRUPT)
    for key in keys_in(0, 20, "filler"):
        a.put(key, value=VALUE)
        cluster.tick()
    assert cluster.pinned(B) == set(KEYS[1:4])
    cluster.run()
    assert (cluster.pinned(B), a.replicas.lacking_pins()) == (set(KEYS[:4]), [])


def pin_for_a_minute(cluster, key):
    journal = cluster[A].journal
    journal._pins.pin(b"me", journal.store.find(0, key, cluster.now), cluster.now + 60 * S)
    journal.pin(b"me", 0, key, 60_000, RequestOutcome(1, lambda _: None), 0)


@pytest.mark.parametrize("follower", ["backup", "learner"])
def test_a_full_follower_gets_a_value_that_it_had_evicted_when_the_pin_came(cluster, follower):
    a = cluster.start(A, B) if follower == "backup" else cluster.start(A)
    for key in keys_in(0, 40):
        a.put(key, value=VALUE)
        cluster.tick()
    cluster.run()
    for key in KEYS[:8]:
        pin_for_a_minute(cluster, key)
    if follower == "learner":
        cluster.write(0, assigned=("b", "a"))
    cluster.run()
    assert cluster.primary == (A if follower == "backup" else B)
    assert cluster[B].store.stats().hard_pinned == 8


def test_a_backup_pins_a_value_that_it_gets_between_the_pin_and_the_check(cluster):
    a = cluster.start(A, B)
    for key in keys_in(0, 40):
        a.put(key, value=VALUE)
        cluster.tick()
    cluster.run()
    pin_for_a_minute(cluster, KEYS[0])
    for _ in range(4):
        cluster.tick()
    assert cluster.sides[A].write_again([a.store.find(0, KEYS[0], cluster.now)])
    cluster.run()
    assert cluster[B].store.stats().hard_pinned == 1


def test_repairs_that_do_not_help_back_off(cluster):
    a = cluster.start(A, B)
    a.put(KEYS[0], value=bytes(SMALL), hard_pin=True)
    began = cluster.now
    while cluster.now < began + 30 * S:
        cluster.run(1)
    assert a.replicas.lacking_pins() == [(0, "b")]
    assert 3 <= cluster.sides[A].resent_total <= 6


def test_a_primary_that_may_stay_waits_calmly_until_its_successor_has_all_pins(cluster):
    a = cluster.start(A)
    cluster.pin(KEYS)
    cluster.write(0, assigned=("b", "a"))
    cluster.run(20)
    assert (cluster.primary, a.replicas.lacking_pins()) == (A, [(0, "b")])
    assert a.replicas.calm
    a.delete(*KEYS[12:], *KEYS[:2])
    cluster.run(1)
    cluster[B].journal.reap(cluster.now)
    cluster.run()
    assert (cluster.primary, cluster.pinned(B)) == (B, set(KEYS[2:12]))


def test_a_successor_whose_pins_are_unknown_waits_for_the_check(cluster):
    cluster.start(A)
    cluster.pin(KEYS[:2])
    cluster.peers[A].lost.add(Kind.FETCH)
    cluster.write(0, assigned=("b", "a"))
    cluster.run(20)
    assert cluster.primary == A
    cluster.peers[A].lost.clear()
    cluster.run()
    assert cluster.primary == B


@pytest.mark.parametrize(("assigned", "successor"), [(("b", "c"), C), (("b",), B)])
def test_a_leaving_primary_prefers_a_follower_with_all_pins(cluster, assigned, successor):
    cluster.start(A)
    cluster.pin(KEYS)
    cluster.write(0, assigned=assigned)
    cluster.run(20)
    assert (cluster.primary, cluster[successor].keys()) == (successor, set(KEYS))


def test_a_restarting_primary_prefers_a_follower_with_all_pins(cluster):
    cluster.start(A, B, C)
    cluster.pin(KEYS)
    cluster.run()
    for node in cluster.nodes.values():
        node.replicas.follow_restarts({A.node: A})
    cluster.run(20)
    assert cluster.primary == C
