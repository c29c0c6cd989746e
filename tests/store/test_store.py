"""The store's calls, case by case. Eviction has a file of its own, and so has the model."""

import os

import pytest
from storeside import KIB, MIB, PAGE, S, named, value_of
from xxhash import xxh3_64_intdigest

from p2pkv.errors import ConfigError
from p2pkv.protocol.arena_layout import ObjectState, read_header
from p2pkv.protocol.replica_messages import HARD_PIN, WRITE_ONCE
from p2pkv.protocol.wire import Status
from p2pkv.store.arena import Arena
from p2pkv.store.objects import DECIDED, IF_ABSENT, METADATA_BYTES, KeyAges, RemovalReason
from p2pkv.store.pins import PINS_SLACK, KeyPins
from p2pkv.store.store import TIDY_STEPS, Store

OK, MISS, EXISTS, CONFLICT = Status.OK, Status.MISS, Status.EXISTS, Status.CONFLICT


class TestPutting:
    @pytest.mark.parametrize("size", [0, 1, 64, 65, 64 * KIB - 64])
    def test_a_value_comes_back_as_it_was_put(self, kv, size):
        assert kv.put(b"key", size=size) == [OK]
        assert kv.get(b"key") == value_of(b"key", size)

    def test_the_old_value_is_served_until_the_commit_which_frees_it(self, kv):
        kv.put(b"k", value=b"old")
        made = kv.allocate(b"k", value=b"new")
        assert kv.get(b"k") == b"old"
        kv.commit(made)
        assert (kv.get(b"k"), kv.stats.used_bytes) == (b"new", 128)

    def test_the_later_of_two_commits_stays(self, kv):
        first, second = kv.allocate(b"k", value=b"1"), kv.allocate(b"k", value=b"2")
        assert kv.commit(second + first) == [OK, OK]
        assert kv.get(b"k") == b"1"

    def test_a_batch_is_allocated_contiguously_and_aligned(self, kv):
        assert [o.offset for o in kv.allocate(b"a", b"b", b"c", size=65)] == [64, 256, 448]

    def test_a_header_stands_before_the_value_until_its_memory_is_freed(self, kv):
        [item] = kv.allocate(b"k")
        assert read_header(kv.arena.view, item.offset) is None
        item.stamp, item.checksum = 77, 2**64 - 1
        kv.store.seal_batch([item])
        header = read_header(kv.arena.view, item.offset)
        assert header[1:] == (xxh3_64_intdigest(b"k"), PAGE, item.version, item.checksum, 1, 1)
        kv.commit([item])
        assert read_header(kv.arena.view, item.offset) == header
        assert [(o.stamp, o.checksum) for o in kv.find(b"k")] == [(77, item.checksum)]
        kv.delete(b"k")
        assert read_header(kv.arena.view, item.offset) is None

    def test_a_committed_or_aborted_allocation_cannot_be_finished_again(self, kv):
        a, b = kv.allocate(b"a", b"b")
        kv.commit([a])
        assert kv.store.abort_batch([a, b, b]) == 1
        kv.allocate(b"in the place of b")
        assert kv.commit([a, b]) == [CONFLICT, CONFLICT]
        assert kv.missing([b"a", b"b"]) == [b"b"]

    def test_a_refused_key_does_not_hinder_the_others(self, make):
        store = make(value_bytes_max=100).store
        rows = [
            (9, b"k", 1),
            (0, b"", 1),
            (0, bytes(1025), 1),
            (0, b"k", 101),
            (0, b"k", 2**64 - 1),
        ]
        *refused, made = store.allocate_batch(*zip(*rows, (0, bytes(1024), 100), strict=True), S)
        assert refused == [Status.NOT_PRIMARY, *[Status.INVALID] * 2, *[Status.TOO_LARGE] * 2]
        assert made.key == bytes(1024)

    def test_a_value_larger_than_the_arena_is_too_large(self, kv):
        assert kv.put(b"k", size=64 * KIB - 63) == [Status.TOO_LARGE]

    @pytest.mark.parametrize(("keys", "sizes"), [([b"k"], [-1]), (["k"], [1]), ([b"k"], [1, 2])])
    def test_arguments_that_make_no_sense_raise(self, kv, keys, sizes):
        with pytest.raises(ValueError, match=r"must be bytes|zip"):
            kv.store.allocate_batch([0], keys, sizes, S)
        assert kv.stats.allocated == 0

    @pytest.mark.parametrize("meanwhile", [False, True])
    @pytest.mark.parametrize(
        ("old", "new", "told", "stays"),
        [
            (0, IF_ABSENT, EXISTS, True),
            (0, WRITE_ONCE, OK, False),
            (WRITE_ONCE, 0, EXISTS, True),
            (WRITE_ONCE, WRITE_ONCE, OK, True),
            (WRITE_ONCE, WRITE_ONCE | IF_ABSENT, EXISTS, True),
            (WRITE_ONCE, IF_ABSENT | DECIDED, OK, False),
        ],
    )
    def test_conditions_hold_at_allocation_and_commit(self, kv, old, new, told, stays, meanwhile):
        early = kv.allocate(b"k", value=b"new", flags=new) if meanwhile else None
        kv.put(b"k", value=b"old", flags=old)
        assert kv.commit(early or kv.allocate(b"k", value=b"new", flags=new)) == [told]
        assert (kv.get(b"k"), kv.stats.used_bytes) == (b"old" if stays else b"new", 128)

    def test_a_replicated_put_overrides_all_conditions(self, kv):
        [item] = kv.allocate(b"k", value=b"new", flags=IF_ABSENT)
        kv.put(b"k", value=b"old", flags=WRITE_ONCE)
        item.stamp = 5
        assert (kv.commit([item]), kv.get(b"k")) == ([OK], b"new")


class TestReservations:
    def test_each_value_consumes_the_start_of_the_reservation_even_if_rejected(self, make):
        kv = make(MIB)
        kv.put(b"b", flags=WRITE_ONCE)
        room = kv.store.reserve(4 * KIB, 16 * KIB, S)
        start = room.start
        a, b, c = kv.allocate(b"a", b"b", b"c", within=room)
        assert (a.offset, b, c.offset) == (start + 64, EXISTS, start + 8 * KIB + 64)
        assert kv.stats.reserved_bytes == room.size == 4 * KIB
        assert kv.allocate(b"d", size=PAGE + 1, within=room) == [Status.INVALID]
        assert kv.allocate(b"b", b"d", within=room) == [EXISTS, Status.INVALID]
        assert kv.stats.reserved_bytes == room.size == 0

    def test_reservations_are_limited_to_a_fraction_of_the_memory(self, kv):
        assert kv.store.reserve(4 * KIB + 1, 0, S).size == 0
        rooms = [kv.store.reserve(KIB, MIB, S) for _ in range(3)]
        assert [room.size for room in rooms] == [4 * KIB, 4 * KIB, 0]
        for room in rooms * 2:
            kv.store.unreserve(room)
        assert kv.stats.used_bytes == 0


LEAVING = {
    "delete": lambda kv: kv.delete(b"k"),
    "overwrite": lambda kv: kv.put(b"k", value=b"other"),
    "expiry": lambda kv: kv.store.reap(9 * S),
    "range": lambda kv: kv.store.delete_range(0, b"", S),
    "bucket": lambda kv: (kv.store.drop_bucket(0), kv.store.open_bucket(0)),
}


class TestHolds:
    @pytest.mark.parametrize("how", LEAVING)
    def test_held_bytes_stay_whatever_happens_to_the_object(self, kv, how):
        kv.put(b"k", ttl_ms=5000, flags=HARD_PIN)
        [item] = kv.find(b"k", hold=True)
        LEAVING[how](kv)
        assert (kv.store.state_of(item), kv.stats.hard_pinned_bytes) == (ObjectState.RETIRING, 0)
        again = kv.store.acquire_batch([item])
        kv.store.release_batch([item])
        kv.fill(named(range(40), "other"))
        assert kv.store.value(item) == value_of(b"k", PAGE)
        kv.store.release_batch(again)
        assert (kv.store.state_of(item), kv.store.acquire_batch([item])) == (
            ObjectState.GONE,
            [None],
        )

    def test_an_abort_while_the_bytes_still_come_in_keeps_the_extent(self, kv):
        made = kv.allocate(b"k", hold=True)
        kv.store.abort_batch(made)
        assert kv.stats.retiring_bytes == 4 * KIB
        kv.store.release_batch(made)
        assert kv.stats.used_bytes == 0

    def test_releasing_what_is_not_held_raises_after_the_others_are_released(self, kv):
        kv.put(b"a", b"b")
        items = kv.find(b"a") + kv.find(b"b", hold=True)
        kv.delete(b"b")
        with pytest.raises(ValueError, match="not held"):
            kv.store.release_batch(items)
        assert kv.stats.retiring == 0


class TestPins:
    def test_hard_pins_are_accepted_as_far_as_their_quota_goes(self, kv):
        assert kv.put(*named(range(5)), flags=HARD_PIN) == [OK] * 4 + [Status.QUOTA]
        kv.put(b"plain")
        assert KeyPins(kv.store).pin(b"me", *kv.find(b"plain"), S) == Status.QUOTA
        assert kv.store.repin(*kv.find(b"k0"), remove=HARD_PIN) == OK
        assert kv.store.repin(*kv.find(b"plain"), add=HARD_PIN) == OK

    def test_an_object_is_pinned_until_the_last_pin_has_ended(self, kv):
        kv.put(b"k")
        pins = KeyPins(kv.store)
        for owner, until in [(b"a", 2 * S), (b"b", 4 * S), (b"b", 3 * S), (b"c", 9 * S)]:
            pins.pin(owner, *kv.find(b"k"), until)
        pins.unpin(b"c", b"k")
        pins.reap(3 * S)
        assert (len(pins), kv.stats.hard_pinned) == (1, 1)
        pins.reap(4 * S)
        assert (len(pins), kv.stats.hard_pinned) == (0, 0)

    def test_pins_leave_with_their_objects(self, kv):
        pins = KeyPins(kv.store)
        for key in named(range(3 * PINS_SLACK)):
            kv.put(key, size=1)
            assert pins.pin(b"me", *kv.find(key), 9 * S) == OK
            kv.put(key, size=1)
        assert kv.stats.hard_pinned == 0
        assert len(pins) <= PINS_SLACK + 2


class TestExpiry:
    def test_the_time_to_live_counts_from_the_commit(self, kv):
        made = kv.allocate(b"k", ttl_ms=1000, flags=WRITE_ONCE)
        kv.now = 5 * S
        kv.commit(made)
        assert kv.store.find(0, b"k", 6 * S - 1)
        kv.now = 6 * S
        assert kv.get(b"k") is None
        assert kv.delete(b"k") == kv.store.expire_batch([0], [b"k"], S, kv.now) == [MISS]
        assert kv.store.objects(0, kv.now) == []
        assert kv.put(b"k", flags=IF_ABSENT) == [OK]
        assert kv.stats.counters.lost[RemovalReason.EXPIRED] == 1

    def test_expired_values_are_reaped_in_bounded_steps(self, make):
        kv = make(MIB)
        kv.put(*named(range(TIDY_STEPS + 5)), size=0, ttl_ms=1000)
        assert kv.store.reap(3 * S, kept_ns=2 * S) == 0
        assert [kv.store.reap(3 * S) for _ in range(3)] == [TIDY_STEPS, 5, 0]


class TestBuckets:
    def test_the_same_key_in_two_buckets_is_two_objects(self, make):
        kv = make(buckets=2)
        kv.commit(kv.store.allocate_batch([0, 1], [b"k", b"k"], [1, 2], S))
        assert [o.size for o in kv.store.find_batch([0, 1], [b"k", b"k"], S)] == [1, 2]

    def test_dropping_frees_everything_and_aborts_allocations(self, kv):
        kv.put(b"a", b"b")
        made = kv.allocate(b"c")
        with pytest.raises(ValueError, match="open already"):
            kv.store.open_bucket(0)
        assert (kv.store.drop_bucket(0), kv.stats.used_bytes, kv.store.summary(0)) == (2, 0, None)
        kv.store.open_bucket(0)
        assert kv.commit(made) == [CONFLICT]

    def test_a_range_is_deleted_in_steps(self, make):
        kv = make(MIB)
        kv.put(*named(range(150)), b"j", b"l", size=1)
        assert not kv.store.sort(0, 70)
        steps = [kv.store.delete_range(0, b"k", S, limit=50) for _ in range(3)]
        assert steps == [(50, True), (50, True), (50, False)]
        assert [o.key for o in kv.store.objects(0, S)] == [b"j", b"l"]

    def test_a_watched_bucket_records_every_changed_key(self, kv):
        kv.fill(named(range(16)))
        assert kv.store.take_changes(0, watch=True) == []
        kv.put(b"k1")  # evicts k0
        kv.delete(b"k2")
        kv.store.expire_batch([0], [b"k3"], S, S)
        kv.store.repin(*kv.find(b"k4"), add=HARD_PIN)
        kv.store.restamp(*kv.find(b"k5"), 9)
        assert kv.store.take_changes(0, watch=False) == named(range(6))
        kv.delete(b"k6")
        assert kv.store.take_changes(0, watch=False) == []

    def test_lost_values_are_reported_only_if_the_bucket_has_backups(self, kv):
        kv.fill(named(range(17)))
        kv.store.remove_batch(kv.find(b"k5"), RemovalReason.CORRUPT)
        kv.store.remove_batch(kv.find(b"k6"), RemovalReason.EVICTED)
        kv.store.set_alone(0, True)
        kv.fill(named(range(20, 40)))
        told = [(loss.key, loss.reason) for loss in kv.store.take_losses()]
        assert told == [(b"k0", RemovalReason.EVICTED), (b"k5", RemovalReason.CORRUPT)]

    def test_the_digest_is_that_of_released_nodes_for_keys_of_all_lengths(self, make):
        kv = make(MIB)
        made = kv.allocate(*[value_of(b"abc", n) for n in range(1, 1025)], size=0)
        for item in made:
            item.stamp = xxh3_64_intdigest(item.key)
        kv.commit(made)
        digest = sum(xxh3_64_intdigest(item.key, item.stamp) for item in made)
        assert kv.store.summary(0).digest == digest % 2**64


class TestLife:
    def test_the_statistics_match_the_operations(self, kv):
        kv.put(b"a", b"b", b"c", size=100)
        kv.delete(b"b")
        kv.find(b"a", b"b", b"x", use=True)
        stats, counters = kv.stats, kv.stats.counters
        assert (stats.objects, stats.value_bytes, stats.used_bytes) == (2, 200, 384)
        assert (stats.holes, stats.largest_free_bytes) == (2, 64 * KIB - 576)
        assert stats.metadata_bytes == 2 * (METADATA_BYTES + 1)
        assert (counters.hits, counters.misses, counters.puts, counters.put_bytes) == (1, 2, 3, 300)
        assert counters.lost_bytes[RemovalReason.DELETED] == 100

    def test_key_history_reports_write_read_and_removal_ages_and_the_reason(self, kv):
        assert kv.store.history(0, b"k", S) is None
        kv.put(b"k", ttl_ms=9000)
        assert kv.store.history(0, b"k", 3 * S) == KeyAges(written_s=2)
        kv.store.find_batch([0], [b"k"], 4 * S, use=True)
        assert kv.store.history(0, b"k", 5 * S) == KeyAges(written_s=4, read_s=1)
        kv.store.reap(10 * S)
        assert kv.store.history(0, b"k", 12 * S) == KeyAges(11, None, 2, RemovalReason.EXPIRED)
        assert kv.stats.counters.ages[RemovalReason.EXPIRED][:6] == [0, 0, 0, 0, 1, 0]

    def test_a_limit_that_holds_no_object_is_refused(self):
        with Arena.create(MIB) as arena, pytest.raises(ConfigError, match="at least 1152"):
            Store(arena, bucket_count=1, metadata_limit_bytes=1000)

    def test_the_audit_finds_a_header_that_a_client_has_overwritten(self, kv):
        kv.put(b"k")
        kv.arena.view[:64] = b"\xff" * 64
        with pytest.raises(AssertionError, match="header"):
            kv.store.validate()
        assert kv.delete(b"k") == [OK], "sizes are never taken from there"

    @pytest.mark.processes
    @pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
    def test_a_forked_process_changes_nothing(self, kv):
        kv.put(b"k")
        if not (child := os.fork()):
            try:
                kv.delete(b"k")
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        assert kv.missing([b"k"]) == []


@pytest.mark.parametrize(("prefix", "is_empty"), [(b"a/", False), (b"b/", True)])
def test_pruning_sorts_no_bucket_that_a_scan_evidently_has_to_visit(kv, prefix, is_empty):
    kv.put(b"a/1", b"a/2")
    _, empty, _ = kv.store.prune(0, prefix, kv.now, for_deletion=False)
    assert (bool(empty & 1), kv.store.unsorted(0)) == (is_empty, 0 if is_empty else 2)
