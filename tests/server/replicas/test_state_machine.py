"""Writes of buckets with copies: decided by the primary, told when all have them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any
from unittest.mock import patch

import pytest
from nodeside import KIB, MIB, MS, A, B, C, S
from replicating import BEACON_NS, LOG, Cluster, Node, keys_in

from p2pkv.protocol import wire
from p2pkv.protocol.replica_messages import HARD_PIN, SOFT_PIN
from p2pkv.protocol.wire import Kind, Status
from p2pkv.replication import Copy, Role
from p2pkv.server.replicas.snapshot_receiver import EARLY_PIN_NS
from p2pkv.store.objects import CLIENT_PIN, RemovalReason

K, L, M = keys_in(0, 3)
[ALONE] = keys_in(1, 1)
OK, MISS, EXISTS = Status.OK, Status.MISS, Status.EXISTS


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """Bucket 0 is A's with a copy on B, bucket 1 is A's alone."""
    with ExitStack() as stack, Cluster(stack) as cluster:
        cluster.start(A, B)
        cluster.start(A, buckets=[1])
        yield cluster


@pytest.fixture
def a(cluster: Cluster) -> Node:
    return cluster[A]


@pytest.fixture
def b(cluster: Cluster) -> Node:
    return cluster[B]


# -- when a write is told, and what is read meanwhile


def test_a_put_is_acknowledged_and_readable_once_the_backup_has_it(
    cluster: Cluster, a: Node, b: Node
) -> None:
    put = a.put(K, value=b"1")
    assert put.pending
    assert a.get(K) == [MISS]
    cluster.replicate()
    assert (put.statuses, put.copies) == ([], [2])
    assert a.get(K) == [b"1"]
    cluster.tick()
    assert b.content()[K][0] == b"1"


def test_a_put_without_backups_is_acknowledged_immediately(a: Node) -> None:
    put = a.put(ALONE)
    assert (put.statuses, put.copies) == ([], [])
    assert a.get(ALONE) == [b"v"]


def test_a_batch_over_replicated_and_unreplicated_buckets_waits_for_all_its_keys(
    cluster: Cluster, a: Node
) -> None:
    put = a.put(K, ALONE, L)
    assert put.pending
    assert a.get(K, ALONE, L) == [MISS, b"v", MISS]
    cluster.replicate()
    assert (put.statuses, put.copies) == ([], [2, 1, 2])
    both = a.delete(ALONE, K, M)
    cluster.replicate()
    assert both.statuses == [OK, OK, MISS]


def test_an_overwrite_shows_the_old_value_until_it_is_committed(cluster: Cluster, a: Node) -> None:
    a.put(K, value=b"old")
    cluster.replicate()
    a.put(K, value=b"new")
    assert a.get(K) == [b"old"]
    cluster.replicate()
    assert a.get(K) == [b"new"]


def test_a_retry_of_a_pending_write_waits_for_the_same_response(cluster: Cluster, a: Node) -> None:
    body = wire.Put([K], [1], wire.PutOptions(if_absent=True))
    first = a.ask(Kind.PUT, body, [b"1"], request=77)
    assert a.ask(Kind.PUT, body, [b"1"], request=77) is first
    cluster.replicate()
    kind, statuses, _ = a.ask(Kind.PUT, body, [b"1"], request=77)  # type: ignore[misc]
    assert (kind, statuses.statuses) == (Kind.STATUSES, b"")
    assert a.replicas.by_bucket[0].log.last == 1


# -- decided by what is prepared, too


def test_only_the_first_of_two_in_flight_conditional_puts_is_stored(
    cluster: Cluster, a: Node
) -> None:
    first, second = a.put(K, value=b"1", if_absent=True), a.put(K, value=b"2", if_absent=True)
    assert second.pending, "what it was decided by is not committed"
    cluster.replicate()
    assert (first.statuses, second.statuses) == ([], [EXISTS])
    assert a.get(K) == [b"1"]


def test_a_conditional_put_after_an_in_flight_delete_is_stored(
    cluster: Cluster, a: Node, b: Node
) -> None:
    a.put(K, value=b"old")
    cluster.replicate()
    deleted = a.delete(K)
    put = a.put(K, value=b"new", write_once=True)
    cluster.replicate()
    assert deleted.statuses == []
    assert put.statuses == []
    cluster.tick()
    assert a.get(K) == [b"new"]
    assert b.content()[K][0] == b"new"


def test_a_write_once_value_is_never_overwritten(cluster: Cluster, a: Node, b: Node) -> None:
    first = a.put(K, value=b"1", write_once=True)
    during = a.put(K, value=b"2")
    assert during.pending
    cluster.replicate()
    after = a.put(K, value=b"3")
    same = a.put(K, value=b"4", write_once=True)
    assert not after.pending
    assert first.statuses == same.statuses == []
    assert during.statuses == after.statuses == [Status.EXISTS]
    assert first.copies == same.copies == [2]
    assert a.get(K) == [b"1"]
    cluster.tick()
    assert b.content()[K][0] == b"1"
    assert a.store.stats().allocated == b.store.stats().allocated == 0


def test_a_value_stays_write_once_while_its_ttl_changes(cluster: Cluster, a: Node, b: Node) -> None:
    a.put(K, value=b"1", write_once=True)
    a.expire(K, ttl_ms=60_000)
    a.expire(K, ttl_ms=90_000)
    second = a.put(K, value=b"2")
    cluster.replicate()
    cluster.tick()
    assert second.statuses == [Status.EXISTS]
    assert a.get(K) == [b"1"]
    assert b.content()[K][0] == b"1"


def test_a_batch_reports_the_copies_of_an_existing_write_once_value(
    cluster: Cluster, a: Node
) -> None:
    a.put(K, write_once=True)
    cluster.replicate()
    put = a.put(K, L, write_once=True)
    cluster.replicate()
    assert put.copies == [2, 2]


def test_the_status_of_a_delete_reflects_earlier_in_flight_writes(
    cluster: Cluster, a: Node
) -> None:
    put, first, second = a.put(K), a.delete(K), a.delete(K)
    cluster.replicate()
    assert put.statuses == []
    assert first.statuses == []
    assert second.statuses == [MISS]


def test_a_delete_of_a_key_evicted_on_the_primary_reaches_the_backup(
    cluster: Cluster, a: Node, b: Node
) -> None:
    a.put(K)
    cluster.replicate()
    cluster.tick()
    a.store.delete_batch([0], [K], 1)  # the primary died before it could tell
    deleted = a.delete(K)
    cluster.replicate()
    cluster.tick()
    assert deleted.statuses == [MISS]
    assert b.keys() == set()


def test_expire_applies_to_an_in_flight_put_and_misses_an_absent_key(
    cluster: Cluster, a: Node, b: Node
) -> None:
    a.put(K)
    there, missing = a.expire(K, ttl_ms=1000), a.expire(L, ttl_ms=1000)
    assert missing.statuses == [MISS]
    assert there.pending
    cluster.replicate()
    cluster.tick()
    assert there.statuses == []
    expires = a.content()[K][1]
    assert 0 < expires <= b.content()[K][1] <= expires + S // 4
    cluster.now += 2 * S
    assert b.keys() == set()


def test_a_ttl_extension_applies_on_a_backup_that_learns_of_the_commit_late(
    cluster: Cluster, a: Node, b: Node
) -> None:
    a.put(K, ttl_ms=200)
    cluster.replicate()
    cluster.tick()
    cluster.now += 10 * MS
    prolonged = a.expire(K, ttl_ms=60_000)
    cluster.replicate()
    assert prolonged.statuses == []
    cluster.cut_off = {B}  # the word that it is committed comes late
    cluster.now += 400 * MS
    for node in (a, b):
        node.journal.reap(cluster.now)
    assert b.keys() == set(), "it is seen by nobody"
    cluster.cut_off = set()
    cluster.tick()
    assert a.keys() == b.keys() == {K}
    assert abs(a.content()[K][1] - b.content()[K][1]) < S
    cluster.now += 64 * S
    for node in (a, b):
        node.journal.reap(cluster.now)
        assert node.store.stats().objects == 0


@pytest.mark.parametrize("reaped", [False, True])
def test_a_time_to_live_that_ends_before_it_is_prolonged_is_a_miss_for_all_copies(
    cluster: Cluster, a: Node, b: Node, reaped: bool
) -> None:
    a.put(K, ttl_ms=200)
    cluster.replicate()
    cluster.tick()
    prolonged = a.expire(K, ttl_ms=60_000)
    cluster.now += 210 * MS
    if reaped:
        a.journal.reap(cluster.now)
    cluster.replicate()
    assert prolonged.statuses == [MISS]
    cluster.tick()
    cluster.tick()
    assert a.keys() == b.keys() == set()


def test_a_miss_caused_by_an_in_flight_delete_is_returned_after_that_commits(
    cluster: Cluster, a: Node
) -> None:
    a.put(K)
    cluster.replicate()
    a.delete(K)
    expired = a.expire(K, ttl_ms=1000)
    assert expired.pending
    cluster.replicate()
    assert expired.statuses == [MISS]


# -- ranges


def delete_range(node: Node, prefix: bytes, limit: int = 100, buckets: tuple[int, ...] = (0,)):  # type: ignore[no-untyped-def]
    from replicating import Writing

    return Writing(node.ask(Kind.DELETE_RANGE, wire.DeleteRange(list(buckets), prefix, limit)))


def test_a_range_delete_includes_in_flight_puts_but_not_later_ones(
    cluster: Cluster, a: Node, b: Node
) -> None:
    there, coming, later = keys_in(0, 3, "range")
    a.put(there)
    cluster.replicate()
    a.put(coming)
    deleted = delete_range(a, b"range")
    put = a.put(later, if_absent=True)
    again = a.put(there, value=b"2")
    cluster.replicate()
    cluster.tick()
    assert deleted.answer.count == 2
    assert (put.statuses, again.statuses) == ([], [])
    assert a.get(there) == [b"2"]
    assert a.keys() == b.keys() == {there, later}


def test_a_range_delete_stops_at_its_limit_on_all_replicas(
    cluster: Cluster, a: Node, b: Node
) -> None:
    for key in keys_in(0, 6, "range"):
        a.put(key)
    cluster.replicate()
    deleted = delete_range(a, b"range", limit=4)
    assert deleted.pending
    cluster.replicate()
    cluster.tick()
    assert (deleted.answer.count, deleted.answer.finished) == (4, 0)
    assert a.keys() == b.keys()
    assert len(a.keys()) == 2


@pytest.mark.parametrize("scanned", [False, True])
def test_a_paged_range_delete_counts_each_key_once_and_removes_backup_only_keys(
    cluster: Cluster, a: Node, b: Node, scanned: bool
) -> None:
    others, (evicted, *keys) = keys_in(0, 300, "other"), keys_in(0, 11, "range")
    for key in (*others[:150], evicted, *keys, *others[150:]):
        a.put(key)
        cluster.replicate()
    cluster.tick()
    a.store.remove_batch([a.store.find(0, evicted, 0)], RemovalReason.DROPPED)
    if scanned:
        a.ask(Kind.SCAN, wire.Scan([0], b"", b"", 1))
    at_once = [delete_range(a, b"range", limit=4) for _ in range(3)]
    cluster.replicate()
    cluster.tick()
    assert [(d.answer.count, d.answer.finished) for d in at_once] == [(4, 0), (4, 0), (2, 1)]
    assert a.keys() == b.keys() == set(others)


@pytest.mark.parametrize("sent", [False, True])
def test_a_range_delete_continues_after_a_failover(
    cluster: Cluster, a: Node, b: Node, sent: bool
) -> None:
    """One turn is answered, and the next is under way as the primary is lost."""
    keys, other = keys_in(0, 10, "range"), keys_in(0, 1, "other")[0]
    for key in (*keys, other):
        a.put(key, value=b"kept")
    cluster.replicate()
    first = delete_range(a, b"range", limit=4)
    cluster.replicate()
    assert first.answer.count == 4
    left = a.keys()
    delete_range(a, b"range", limit=4)
    if sent:
        cluster.replicate()
    cluster.cut_off = {A}
    cluster.run_until(lambda: b.get(other) == [b"kept"])
    assert b.keys() == (a.keys() if sent else left)
    rest = delete_range(b, b"range")
    assert (rest.answer.count, rest.answer.finished) == (2 if sent else 6, 1)
    assert b.keys() == {other}


@pytest.mark.parametrize("bucket", [0, 1])
def test_a_range_delete_finishes_despite_continuous_writes(
    cluster: Cluster, a: Node, bucket: int
) -> None:
    finished = []
    for _ in range(4):
        for key in keys_in(bucket, 10, "range"):
            a.put(key)
        cluster.replicate()
        deleted = delete_range(a, b"range", limit=4, buckets=(bucket,))
        cluster.replicate()
        finished.append((deleted.answer.count, deleted.answer.finished))
    assert finished == [(4, 0), (4, 0), (4, 0), (10, 1)]


def test_a_range_delete_is_indeterminate_if_one_bucket_is_lost_in_flight(
    cluster: Cluster, a: Node
) -> None:
    """Though the other one was done, and later."""
    cluster.start(A, C, buckets=[2])
    deleted = delete_range(a, b"k", buckets=(0, 2))
    cluster.write(0, primary=B, epoch=2, in_sync=(B,))
    assert deleted.pending
    cluster.replicate()
    assert deleted.answer.status == Status.INDETERMINATE


# -- pins and evictions


def test_pins_are_made_on_the_copies_as_well(cluster: Cluster, a: Node, b: Node) -> None:
    a.put(K)
    cluster.replicate()
    pinned = a.ask(Kind.PIN, wire.Pin([K, L], 5000))
    cluster.replicate()
    cluster.tick()
    assert list(pinned.response[1].statuses) == [OK, MISS]  # type: ignore[index, union-attr]
    assert len(b.sessions.pins) == 1
    a.ask(Kind.UNPIN, wire.Unpin([K]))
    cluster.replicate()
    cluster.tick()
    assert len(b.sessions.pins) == 0


@pytest.mark.parametrize("pins", [False, True])
def test_a_pin_or_unpin_behind_an_uncommitted_put_has_the_same_effect_on_all_copies(
    cluster: Cluster, a: Node, b: Node, pins: bool
) -> None:
    a.put(K)
    cluster.settle()
    a.put(K, hard_pin=not pins)
    a.ask(Kind.UNPIN, wire.Unpin([K]))
    if pins:
        a.ask(Kind.PIN, wire.Pin([K], 60_000))
    cluster.settle()
    cluster.tick()
    assert [node.store.stats().hard_pinned for node in (a, b)] == [pins, pins]


@pytest.mark.parametrize("log_is_full", [False, True])
def test_a_bucket_moves_with_more_pins_than_its_log_takes(log_is_full: bool) -> None:
    keys = keys_in(0, 30)
    with ExitStack() as stack, Cluster(stack, log=LOG._replace(in_flight_max=4)) as cluster:
        a, b = cluster.start(A), cluster[B]
        a.put(*keys)
        a.ask(Kind.PIN, wire.Pin(keys, 60_000))
        a.ask(Kind.PIN, wire.Pin(keys[:2], 90_000), session=a.session(b"other"))

        def copy_and_write(node: Node, copy: Copy, drive: Any = cluster.drive) -> None:
            drive(node, copy)
            if log_is_full:
                node.put(*keys_in(0, 4, "more"))

        cluster.drive = copy_and_write
        cluster.write(0, assigned=(B.node,))
        cluster.run_until(lambda: B in a.replicas.by_bucket[0].followers)
        cluster.replicate()
        a.sessions.pins.unpin(a.client.owner, keys[10])
        cluster.run_until(lambda: a.journal.reap(cluster.now) or 0 in b.replicas.served)
        assert len(b.sessions.pins) == 31
        assert not b.sessions.pins.end_of(a.client.owner, keys[10])


def test_a_stalled_move_keeps_its_pins_and_their_values(cluster: Cluster, a: Node, b: Node) -> None:
    keys = keys_in(1, 3)
    a.put(*keys)
    a.ask(Kind.PIN, wire.Pin(keys, 600_000))
    cluster.write(1, assigned=(B.node,))
    with patch.object(a.journal, "_submit", refuse):
        for _ in range(3 * EARLY_PIN_NS // BEACON_NS):
            cluster.tick()
            a.journal.reap(cluster.now)
    assert 1 in a.replicas.served
    assert [item.flags & CLIENT_PIN for item in b.store.objects(1, cluster.now)] == [CLIENT_PIN] * 3
    cluster.run_until(lambda: a.journal.reap(cluster.now) or 1 in b.replicas.served)
    assert len(b.sessions.pins) == len(keys)


def refuse(op: Any, rows: Any, at: list[int], outcome: Any, now: int) -> None:
    for i in at:
        outcome.set(i, Status.STALLED)


def test_pins_do_not_hold_up_a_bucket_with_too_few_nodes_to_accept_writes() -> None:
    with ExitStack() as stack, Cluster(stack, min_in_sync=3) as cluster:
        a, keys = cluster.start(A, B, C), keys_in(0, 3)
        a.put(*keys)
        cluster.replicate()
        a.ask(Kind.PIN, wire.Pin(keys, 600_000))
        cluster.write(0, assigned=(A.node, B.node))
        cluster.settle()
        a.journal.copied(0)
        cluster.write(0, assigned=(B.node,))
        cluster.run_until(lambda: a.journal.reap(cluster.now) or 0 in cluster[B].replicas.served)


@pytest.mark.parametrize("way", ["log", "pieces", "snapshot"])
def test_a_soft_pin_outlasts_a_write_and_ends_on_each_copy(way: str) -> None:
    with ExitStack() as stack, Cluster(stack, arena_bytes=16 * MIB) as cluster:
        a = cluster.start(A) if way == "snapshot" else cluster.start(A, B)
        a.put(K, soft_pin=True, soft_pin_s=100)
        a.put(L, soft_pin=True)
        cluster.settle()
        value = bytes(LOG.message_bytes_max + 1 if way == "pieces" else 1)
        a.put(K, value=value, kept_pins=SOFT_PIN)
        if way == "snapshot":
            cluster.write(0, assigned=(A.node, B.node))
        cluster.run_until(lambda: cluster[B].content().get(K, [None])[0] == value)
        for seconds, pin in [(90, SOFT_PIN), (110, 0)]:
            for node in (a, cluster[B]):
                node.store.reap(cluster.now + seconds * S)
                assert [node.content()[key][2] for key in (K, L)] == [pin, SOFT_PIN]


def test_pinned_values_are_replaced_while_the_quota_is_used_up(
    cluster: Cluster, a: Node, b: Node
) -> None:
    size = a.store.stats().hard_pin_quota_bytes // 2 - KIB
    a.put(K, L, value=b"1" * size, hard_pin=True)
    cluster.settle()
    assert a.put(K, value=bytes(size + 4 * KIB), kept_pins=HARD_PIN).statuses == [Status.QUOTA]
    a.put(K, L, value=b"2" * size, kept_pins=HARD_PIN)
    cluster.settle()
    cluster.tick()
    for node in (a, b):
        assert [(v[:1], pin) for v, _, pin, *_ in node.content().values()] == [(b"2", HARD_PIN)] * 2


def test_options_and_checksums_reach_the_copies(cluster: Cluster, a: Node, b: Node) -> None:
    body = wire.Put(
        [K], [1], wire.PutOptions(soft_pin=True, write_once=True, ttl_ms=5000), checksums=[77]
    )
    a.ask(Kind.PUT, body, [b"1"])
    cluster.replicate()
    cluster.tick()
    value, expires, *rest = b.content()[K]
    assert (value, rest) == (b"1", [SOFT_PIN, True, 77])
    assert expires > cluster.now


def test_evictions_on_the_primary_are_replicated_to_backups(
    cluster: Cluster, a: Node, b: Node
) -> None:
    a.put(K, L)
    cluster.replicate()
    cluster.tick()
    a.evict(K)
    assert a.keys() == {L}
    cluster.tick()
    cluster.tick()
    assert b.keys() == {L}
    assert b.journal.copies_dropped == 0
    assert not b.journal.given_up


def test_a_replicated_eviction_frees_backup_memory_for_the_put_that_caused_it(
    cluster: Cluster, a: Node, b: Node
) -> None:
    """Both are full: without that the copy would lose something else, and be compared for it."""
    keys = keys_in(0, 60, "full")
    for key in keys:
        a.put(key, value=bytes(64 * KIB))
        cluster.replicate()
    cluster.settle()
    assert len(a.keys()) < len(keys)
    assert b.keys() == a.keys()
    assert b.journal.copies_dropped == 0


def test_a_key_rewritten_before_its_eviction_is_replicated_is_kept(
    cluster: Cluster, a: Node, b: Node
) -> None:
    a.put(K, value=b"1")
    cluster.replicate()
    a.evict(K)
    a.put(K, value=b"2")
    cluster.tick()
    cluster.tick()
    assert a.get(K) == [b"2"]
    assert b.content()[K][0] == b"2"


def test_a_backup_without_memory_drops_the_value_and_does_not_count_as_a_copy() -> None:
    sizes = {A: MIB, B: 32 * KIB}
    with ExitStack() as stack, Cluster(stack, sizes=sizes) as cluster:
        a = cluster.start(A, B)
        put = a.put(K, value=bytes(100 * KIB))
        small = a.put(L, value=b"1")
        cluster.replicate()
        cluster.tick()
        assert put.copies == [], "one: what found no room is no copy"
        assert small.copies == [2]
        assert cluster[B].keys() == {L}
        assert cluster[B].journal.copies_dropped == 1


def test_a_backup_without_memory_for_an_overwrite_drops_the_old_value() -> None:
    sizes = {A: MIB, B: 32 * KIB}
    with ExitStack() as stack, Cluster(stack, sizes=sizes) as cluster:
        a = cluster.start(A, B)
        a.put(K, value=b"old")
        cluster.replicate()
        a.put(K, value=bytes(100 * KIB))
        cluster.replicate()
        cluster.tick()
        assert cluster[B].keys() == set()


# -- when copies or the primary are lost


def test_an_in_flight_write_reports_one_copy_when_the_backup_is_lost(
    cluster: Cluster, a: Node
) -> None:
    put = a.put(K)
    cluster.cut_off = {B}
    cluster.run_until(lambda: not put.pending)
    assert (put.statuses, put.copies) == ([], [])
    assert cluster.records[0].record.in_sync == (A,)
    assert a.get(K) == [b"v"]
    assert not a.put(L).pending, "alone, it is written at once"


def test_a_write_of_a_primary_that_was_replaced_is_indeterminate(
    cluster: Cluster, a: Node, b: Node
) -> None:
    put, deleted = a.put(K), a.delete(L)
    cluster.cut_off = {A}
    cluster.run_until(lambda: 0 in b.replicas.served)
    assert put.pending
    cluster.cut_off = set()
    cluster.tell()
    assert put.statuses == deleted.statuses == [Status.INDETERMINATE]
    assert a.get(K) == [Status.NOT_PRIMARY]
    assert a.put(K).statuses == [Status.NOT_PRIMARY]
    cluster.write(0, assigned=(B.node, A.node))
    cluster.settle()
    assert a.keys() == b.keys()
    assert a.store.stats().allocated == 0


def test_a_promoted_backup_commits_its_prepared_entries(cluster: Cluster, a: Node, b: Node) -> None:
    """The acknowledgement was lost, so nobody was told."""
    put = a.put(K)
    send = cluster.send

    def lost(*arguments: object) -> None:
        send(*arguments)  # type: ignore[arg-type]

    cluster.send = lost  # type: ignore[method-assign]
    cluster.replicate()
    cluster.send = send  # type: ignore[method-assign]
    assert put.pending
    cluster.cut_off = {A}
    cluster.run_until(lambda: 0 in b.replicas.served)
    assert b.get(K) == [b"v"]


def test_new_writes_get_moving_during_a_handover(cluster: Cluster, a: Node) -> None:
    put = a.put(K)
    cluster.write(0, assigned=(B.node, A.node))
    a.replicas.tick(cluster.now + 1)
    assert a.replicas.by_bucket[0].role is Role.HANDING
    assert a.put(L).statuses == [Status.MOVING]
    cluster.settle()
    assert put.statuses == []
    assert cluster[B].get(K, L) == [b"v", MISS]


# -- how many copies are asked for


def test_min_replicas_is_refused_where_there_are_fewer_copies(cluster: Cluster, a: Node) -> None:
    refused = a.put(K, min_replicas=3)
    assert refused.statuses == [Status.NOT_ENOUGH_REPLICAS]
    enough = a.put(K, min_replicas=2)
    cluster.replicate()
    assert (enough.statuses, enough.copies) == ([], [2])
    assert a.store.stats().allocated == 0


def test_a_put_that_falls_below_min_replicas_in_flight_is_stored_but_reports_an_error(
    cluster: Cluster, a: Node
) -> None:
    put = a.put(K, min_replicas=2)
    cluster.cut_off = {B}
    cluster.run_until(lambda: not put.pending)
    assert put.statuses == [Status.NOT_ENOUGH_REPLICAS]
    assert a.get(K) == [b"v"]


def test_new_and_in_flight_writes_report_not_enough_replicas_below_min_in_sync() -> None:
    with ExitStack() as stack, Cluster(stack, min_in_sync=2) as cluster:
        a = cluster.start(A, B)
        put = a.put(K, value=b"1")
        cluster.replicate()
        cluster.cut_off = {B}
        in_flight = a.put(K, value=b"2")
        deleted = a.delete(K)
        cluster.run_until(lambda: not in_flight.pending)
        assert put.copies == [2]
        assert in_flight.statuses == deleted.statuses == [Status.NOT_ENOUGH_REPLICAS]
        refused = a.put(L)
        assert refused.statuses == [Status.NOT_ENOUGH_REPLICAS]
        assert a.delete(L).statuses == [Status.NOT_ENOUGH_REPLICAS]
        cluster.cut_off = set()
        cluster.settle()
        again = a.put(L)
        cluster.replicate()
        assert again.copies == [2]


def test_a_full_log_stalls_writes_and_defers_the_replication_of_evictions() -> None:
    with ExitStack() as stack, Cluster(stack, log=LOG._replace(in_flight_max=3)) as cluster:
        a, old = cluster.start(A, B), keys_in(0, 10, "old")
        for key in old:
            a.put(key)
            cluster.replicate()
        assert a.put(K, L, M).pending
        assert a.delete(K).statuses == [Status.STALLED]
        a.evict(*old)
        cluster.replicate()
        assert len(a.replicas.by_bucket[0].log) == 3
        cluster.settle()
        assert cluster[B].keys() == {K, L, M}


# -- memory


def test_nothing_stays_allocated_on_either_side(cluster: Cluster, a: Node, b: Node) -> None:
    for i in range(30):
        a.put(K, L, value=b"%d" % i * (i % 7 * 300), if_absent=i % 3 == 0)
        if i % 4 == 0:
            a.delete(L)
        if i % 5 == 0:
            cluster.replicate()
    cluster.settle()
    assert a.content() == b.content()
    assert a.store.stats().allocated == b.store.stats().allocated == 0
    assert cluster.now > 100 * S + MS


# -- a put without room


def test_a_put_stalls_while_in_flight_writes_hold_the_memory_it_needs(
    cluster: Cluster, a: Node
) -> None:
    size = a.store.arena.size
    first = a.put(K, value=bytes(size * 5 // 8))
    assert a.put(ALONE, value=bytes(size // 2)).statuses == [Status.STALLED]
    cluster.replicate()
    assert first.statuses == []
    assert a.put(ALONE, value=bytes(size // 2)).statuses == []
    assert a.get(K) == [MISS]


@pytest.mark.parametrize("kind", [Kind.PUT, Kind.ALLOC])
def test_a_put_that_asks_for_more_copies_than_there_are_evicts_nothing(
    cluster: Cluster, a: Node, kind: Kind
) -> None:
    third = a.store.arena.size // 3
    for key in (ALONE, K):
        a.put(key, value=bytes(third))
        cluster.replicate()
    options = wire.PutOptions(min_replicas=3)
    if kind == Kind.PUT:
        answer = a.ask(kind, wire.Put([L], [2 * third], options), [bytes(2 * third)])
    else:
        answer = a.ask(kind, wire.Alloc([L], [2 * third], options))
    assert answer[1].statuses == bytes([Status.NOT_ENOUGH_REPLICAS])
    assert [len(value) for value in a.get(ALONE, K)] == [third] * 2
