"""Digests of buckets, notes, differences, books: what comparing copies rests on."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from nodeside import MIB, A, B, C, make_store
from replicating import Cluster, Node, keys_in, plant

from p2pkv.server.replicas.state_machine import RequestOutcome
from p2pkv.store.arena import Arena
from p2pkv.store.digests import (
    NOTES_MAX,
    SLICE_OBJECTS,
    ComparisonSchedule,
    Difference,
    DigestNote,
    MissingCopies,
    Notes,
    Slice,
    difference,
    key_hash,
    mark,
    pack,
    slices,
    slices_to_compare,
    unpack,
)
from p2pkv.store.objects import RemovalReason
from p2pkv.store.store import Store

KEYS = [b"k%d" % i for i in range(6)]
NUMBERS = st.integers(0, (1 << 64) - 1)
STAMPS = st.dictionaries(NUMBERS, NUMBERS, max_size=50)


@pytest.fixture
def store() -> Iterator[Store]:
    with Arena.create(MIB, "digests") as arena:
        yield make_store(arena, [1])


def digest_of(store: Store) -> int:
    summary = store.summary(1)
    assert summary is not None
    return summary.digest


# -- stamps and digests


STEPS = st.lists(
    st.tuples(
        st.sampled_from(
            ["put", "ttl", "delete", "expire", "last", "range", "restamp", "corrupt", "reap"]
        ),
        st.sampled_from(KEYS),
        st.integers(1, 99),
    ),
    max_size=40,
)


@settings(max_examples=50, deadline=None)
@given(STEPS)
def test_the_digest_matches_the_contents_after_any_sequence_of_operations(
    steps: list[tuple[str, bytes, int]],
) -> None:
    with Arena.create(64 << 10, "digests") as arena:
        store = make_store(arena, [1])
        for now, (act, key, number) in enumerate(steps, 1):
            item = store.find(1, key, now)
            match act:
                case "put":
                    plant(store, 1, key, b"v" * 9000, number)
                case "ttl":
                    plant(store, 1, key, b"v", ttl_ms=number)
                case "delete":
                    store.delete_batch([1], [key], now)
                case "expire":
                    store.expire_batch([1], [key], number, now)
                case "last":
                    store.expire_batch([1], [key], 0, now)
                case "range":
                    store.delete_range(1, b"k", now, last=key)
                case "restamp" if item is not None:
                    store.restamp(item, number)
                case "corrupt" if item is not None:
                    store.remove_batch([item], RemovalReason.CORRUPT)
                case "reap":
                    store.reap(now + number)
            marks = [mark(o.key, o.stamp) for o in store.objects(1, 0) if not o.expires_at]
            assert digest_of(store) == sum(marks) % (1 << 64)


def test_two_stores_with_the_same_writes_have_the_same_digest_in_whatever_order() -> None:
    with Arena.create(MIB, "d1") as first, Arena.create(MIB, "d2") as second:
        stores = make_store(first, [1]), make_store(second, [1])
        for store, keys in zip(stores, (KEYS, KEYS[::-1]), strict=True):
            for key in keys:
                plant(store, 1, key, b"v", key_hash(key))
        assert digest_of(stores[0]) == digest_of(stores[1]) > 0
        stores[0].delete_batch([1] * 6, KEYS, 2)
        assert digest_of(stores[0]) == 0


def test_another_write_of_the_same_key_changes_the_digest(store: Store) -> None:
    plant(store, 1, b"k", b"v")
    before = digest_of(store)
    plant(store, 1, b"k", b"v")
    assert digest_of(store) != before


def test_values_with_a_ttl_are_omitted_from_the_digest(store: Store) -> None:
    plant(store, 1, b"k", b"v", ttl_ms=5)
    assert digest_of(store) == 0
    store.expire_batch([1], [b"k"], 0, 1)
    assert digest_of(store) > 0


# -- slices and notes


@pytest.fixture
def primary() -> Iterator[Node]:
    with ExitStack() as stack, Cluster(stack) as cluster:
        yield cluster.start(A, B)


def compare(node: Node, part: Slice) -> None:
    node.journal.compare(0, part, RequestOutcome(1, lambda done: None))


def noted(node: Node) -> DigestNote:
    node.cluster.replicate()
    note = node.journal.notes.last(0)
    assert note is not None
    return note


@pytest.mark.parametrize("objects", [0, SLICE_OBJECTS, SLICE_OBJECTS + 1, 1 << 20])
def test_slices_take_in_every_key_once_with_its_stamp(primary: Node, objects: int) -> None:
    parts = list(slices(objects))
    assert objects <= len(parts) * SLICE_OBJECTS
    assert len(parts) <= max(1, 2 * objects // SLICE_OBJECTS + 1)
    keys, seen = keys_in(0, 50), []
    primary.put(*keys)
    primary.put(*keys_in(0, 5, "passing"), ttl_ms=60_000)
    primary.cluster.replicate()
    primary.store.sort(0, 25)
    for part in parts:
        compare(primary, part)
        stamps = noted(primary).stamps or {}
        assert all(hash_ >> 64 - part.bits == part.number for hash_ in stamps)
        seen += stamps.items()
    assert sorted(seen) == sorted((key_hash(k), 1 << 40 | seq) for seq, k in enumerate(keys, 1))


def test_a_key_with_an_unreplicated_eviction_is_excluded_from_the_difference(primary: Node) -> None:
    [key] = keys_in(0, 1)
    primary.put(key)
    primary.cluster.replicate()
    compare(primary, Slice(0, 0))
    primary.evict(key)
    assert difference(noted(primary), {key_hash(key): 3, 7: 3}) == Difference([], [], [7])


@given(STAMPS)
def test_stamps_survive_packing_and_unpacking(stamps: dict[int, int]) -> None:
    assert unpack(pack(stamps)) == stamps


@pytest.mark.parametrize("data", [b"x", b"12345678", b"x" * 17])
def test_packed_stamps_of_an_invalid_length_are_rejected(data: bytes) -> None:
    with pytest.raises(ValueError, match=r"pairs|length"):
        unpack(data)


def test_the_latest_digest_is_kept_for_a_bounded_number_of_buckets() -> None:
    notes = Notes()
    for bucket in range(NOTES_MAX + 3):
        notes.add(bucket, DigestNote(bucket, 0, 0, None))
    assert len(notes) == NOTES_MAX
    assert notes.at(2, 2) is None
    notes.add(5, DigestNote(99, 0, 0, None))
    assert notes.at(5, 5) is None
    assert notes.at(5, 99) is notes.last(5) is not None


# -- differences


@given(STAMPS, STAMPS, st.sets(NUMBERS))
def test_applying_a_difference_makes_the_replicas_equal(
    ours: dict[int, int], theirs: dict[int, int], more: set[int]
) -> None:
    theirs |= {h: ours[h] for h in more & ours.keys()}
    found = difference(DigestNote(1, len(ours), 0, ours), theirs)
    mended = {h: s for h, s in theirs.items() if h not in found.extra}
    mended |= {h: ours[h] for h in (*found.missing, *found.stale)}
    assert mended == ours
    assert all(theirs[h] != ours[h] for h in found.stale)


# -- books


def test_missing_copies_are_counted_by_bucket_and_member() -> None:
    missing = MissingCopies()
    missing.add(1, B, 2)
    missing.add(1, B, 3)
    missing.add(2, C, 1)
    assert (missing.total, set(missing.members(1)), missing.buckets(C)) == (6, {B}, [2])
    missing.set(1, {B: 1, C: 0})
    assert (missing.total, set(missing.members(1))) == (2, {B})
    missing.set(1, {})
    assert missing.total == 1
    missing.retain({2: (B,)})
    assert (missing.total, list(missing.members(2))) == (0, [])


def test_buckets_are_compared_round_robin_interleaved_with_suspect_ones() -> None:
    turns, buckets = ComparisonSchedule(suspects_between=1), {3: (A,), 5: (A,), 9: (A,)}
    first = [turns.next(buckets) for _ in range(6)]  # a bucket that is new is in doubt
    assert sorted(b for b in first[0::2] if b is not None) == [3, 5, 9]
    assert first[1::2] == [3, 5, 9]
    turns.doubt(9)
    assert [turns.next(buckets) for _ in range(4)] == [9, 3, None, 5]


def test_a_bucket_whose_backup_changed_is_compared_early() -> None:
    turns = ComparisonSchedule(suspects_between=9)
    while turns.next({1: (B,), 2: (B,)}) is not None:
        pass
    assert turns.next({1: (B,), 2: (C,)}) == 2
    assert turns.next({1: (B,), 2: (C,)}) is None


def test_a_bucket_that_is_no_longer_owned_is_not_compared() -> None:
    turns = ComparisonSchedule(suspects_between=1)
    turns.doubt(7)
    assert [turns.next({}), turns.next({})] == [None, None]


def test_a_large_bucket_is_compared_incrementally_but_known_losses_immediately() -> None:
    turns = [slices_to_compare(1 << 20, turn, ()) for turn in range(256)]
    assert [part for turn in turns for part in turn] == [Slice(14, n) for n in range(1 << 14)]
    assert Slice(14, 1 << 13) in slices_to_compare(1 << 20, 0, [1 << 63])


def test_a_narrow_slice_of_a_large_bucket_is_found_by_its_hashes() -> None:
    with ExitStack() as stack, Cluster(stack, sizes={A: 16 << 20}) as cluster:
        primary, keys = cluster.start(A, B), [b"%d" % i for i in range(70_000)]
        store = primary.store
        store.commit_batch(store.allocate_batch([0] * len(keys), keys, [0] * len(keys), 1), 1)
        assert store.summary(0).objects > 1 << 16
        for number in (key_hash(key) >> 48 for key in keys[:5]):
            compare(primary, Slice(16, number))
            found = store.with_hashes(0, noted(primary).stamps, 1)
            assert {o.key for o in found} == {k for k in keys if key_hash(k) >> 48 == number}
