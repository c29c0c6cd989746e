"""What goes, and what moves, when memory is full."""

import random

import pytest
from nodeside import Host
from storeside import KIB, MIB, PAGE, S, named

from p2pkv.adapters.keys import HOME_MAX, OVERFLOW_HOME_MIN, placed_tag
from p2pkv.protocol.replica_messages import BATCH, HARD_PIN, SOFT_PIN, WRITE_ONCE
from p2pkv.protocol.tenants import prefix_of
from p2pkv.protocol.wire import PutOptions, Status
from p2pkv.store.arena import Arena
from p2pkv.store.objects import METADATA_BYTES, OomCause, RemovalReason
from p2pkv.store.store import TIDY_STEPS

OK, FULL = Status.OK, Status.OUT_OF_MEMORY
KEYS = named(range(16))
TWO_PAGES = PAGE + 4 * KIB


def evicted(kv):
    return kv.stats.counters.lost[RemovalReason.EVICTED]


class TestOrder:
    def test_the_oldest_that_was_not_read_goes_first_across_buckets(self, make):
        kv = make(buckets=4)
        kv.fill(KEYS)
        assert kv.missing(KEYS) == [], "and looking is no use"
        kv.get(b"k0")
        kv.put(b"a", b"b")
        assert kv.missing(KEYS) == [b"k1", b"k2"]

    @pytest.mark.parametrize("read", [False, True])
    def test_a_batch_is_evicted_tail_first(self, kv, read):
        kv.put(*KEYS)
        kv.find(*KEYS, use=read)
        kv.put(b"a", b"b")
        assert kv.missing(KEYS) == KEYS[-2:]

    def test_a_read_right_after_the_write_does_not_protect_from_later_eviction(self, kv):
        kv.fill(KEYS)
        kv.now += S
        kv.get(b"k1")
        kv.now += 10 * S
        kv.get(b"k0")
        kv.now += 60 * S
        kv.put(b"a")
        assert kv.missing(KEYS) == [b"k1"]

    def test_the_batch_pool_uses_free_memory_and_keeps_a_tenth_under_pressure(self, kv):
        job = named(range(100), "job")
        kv.fill(KEYS[:4])
        kv.fill(job, flags=BATCH)
        assert kv.missing(KEYS[:4] + job[-12:]) == []
        kv.fill(KEYS[4:])
        assert kv.missing(KEYS + job[-2:]) == [b"k0", b"job98"]

    def test_a_value_leaves_the_batch_pool_when_another_puts_it_too(self, kv):
        kv.put(b"both", flags=BATCH | WRITE_ONCE)
        kv.put(b"both", flags=WRITE_ONCE)
        assert kv.stats.batch_bytes == 0

    def test_a_costly_value_survives_one_more_eviction_scan(self):
        def put(keys, cost_us):
            for key in keys:
                host.put({key: bytes(PAGE)}, PutOptions(cost_us=cost_us))

        with Arena.create(64 * KIB, prefault=True) as arena:
            host = Host(arena)  # Only a client's request can give a cost.
            put([b"usual"], 100)
            put([b"dear"], 300)
            put(KEYS, 100)
            assert host.find(b"usual") is None
            assert host.find(b"dear") is not None
            put(named(range(16), "later"), 0)
            assert host.find(b"dear") is None
            host.store.validate()
            host.store.close()

    def test_soft_pins_go_last_and_hard_pins_never(self, kv):
        kv.put(b"hard", flags=HARD_PIN)
        kv.put(b"soft", flags=SOFT_PIN)
        kv.fill(named(range(40)))
        assert kv.missing([b"hard", b"soft"]) == []
        kv.fill(KEYS, flags=SOFT_PIN)
        assert kv.missing([b"hard", b"soft"]) == [b"soft"]

    def test_eviction_skips_held_values(self, kv):
        kv.fill(KEYS)
        kv.find(b"k0", hold=True)
        kv.put(b"a")
        assert kv.missing(KEYS) == [b"k1"]

    def test_expired_values_are_freed_before_any_is_evicted(self, kv):
        kv.fill(KEYS[:8])
        kv.put(*named(range(512), "timed"), size=0, ttl_ms=1)
        kv.now += S
        assert (kv.put(b"large", size=32 * KIB - 64), evicted(kv)) == ([OK], 0)

    def test_a_long_eviction_scan_finds_the_only_unread_value(self, make):
        kv, keys = make(MIB), named(range(2 * TIDY_STEPS))
        kv.put(*keys[::-1], size=0)
        kv.find(*keys[:-1], use=True)
        kv.store.reap(kv.now)
        kv.put(b"new", size=0)
        assert kv.missing(keys) == keys[-1:]


class TestRefusals:
    def test_a_batch_takes_what_fits_and_never_evicts_what_is_allocated(self, kv):
        assert kv.put(*named(range(18))) == [OK] * 16 + [Status.STALLED] * 2

    @pytest.mark.parametrize("pinned", [False, True])
    def test_a_refused_put_evicts_nothing_and_leaves_the_old_value(self, kv, pinned):
        kv.fill(KEYS)
        walls = kv.find(*KEYS[3::4], hold=True)
        for wall in walls:
            kv.store.repin(wall, add=HARD_PIN * pinned)
        assert kv.put(b"k0", b"k1", size=13 * KIB) == [FULL, FULL]
        assert kv.missing(KEYS) == []
        kv.store.release_batch(walls[:1])
        assert kv.put(b"k0", size=13 * KIB) == [OK]

    def test_a_value_that_does_not_fit_beside_the_pins_evicts_nothing(self, kv):
        kv.fill(KEYS)
        pins = kv.find(*KEYS[3::4])
        for pin in pins:
            kv.store.repin(pin, add=HARD_PIN)
        assert (kv.put(b"large", size=49 * KIB), evicted(kv)) == ([FULL], 0)
        kv.store.repin(pins[0], remove=HARD_PIN)
        assert kv.put(b"large", size=49 * KIB) == [OK]

    def test_a_put_stalls_on_recent_allocations_and_fails_on_stuck_ones(self, kv):
        kv.allocate(*KEYS)
        assert kv.put(b"more") == [Status.STALLED]
        kv.now += 2 * S
        assert kv.put(b"more") == [FULL]

    def test_a_put_waits_for_allocations_as_long_as_they_make_progress(self, kv):
        made = kv.allocate(*KEYS)
        for _ in range(5):
            kv.now += S
            kv.store.note_progress(made, kv.now)
            assert kv.put(b"more") == [Status.STALLED]
        moved, kv.now = kv.now, kv.now + 2 * S
        assert kv.put(b"more") == [FULL]
        kv.store.note_progress(made, moved)
        assert kv.put(b"more") == [FULL], "old progress does not count"

    def test_values_that_wait_for_other_copies_make_a_put_wait(self, kv):
        kv.store.seal_batch(kv.allocate(*KEYS))
        assert kv.put(b"a") == [Status.STALLED]


class TestMetadata:
    @pytest.fixture
    def kv(self, make):
        return make(metadata_limit_bytes=4 * (METADATA_BYTES + 2), key_bytes_max=300)

    def test_the_metadata_limit_frees_expired_and_then_the_oldest_values(self, kv):
        kv.fill(KEYS[:3])
        kv.put(b"k3", ttl_ms=1)
        kv.now += S
        kv.put(b"k4", b"k5")
        assert kv.missing(KEYS[:6]) == [b"k0", b"k3"]

    def test_a_key_that_exceeds_the_metadata_limit_evicts_nothing(self, kv):
        kv.put(*KEYS[:3], flags=HARD_PIN)
        kv.put(b"k3", size=50 * KIB)
        assert kv.put(b"longer") == [FULL]
        assert evicted(kv) == 0

    def test_metadata_of_allocated_and_retiring_objects_counts_toward_the_limit(self, kv):
        kv.store.abort_batch(kv.allocate(b"k9", hold=True))
        assert kv.put(*KEYS[:4]) == [OK, OK, OK, FULL]

    @pytest.mark.parametrize(("key", "size"), [(b"long" * 70, 1), (b"k9", 60 * KIB)])
    def test_a_rejected_put_evicts_nothing_for_metadata(self, kv, key, size):
        kv.fill(KEYS[:3], flags=HARD_PIN)
        kv.put(b"k3")
        assert (kv.put(key, size=size), evicted(kv)) == ([FULL], 0)


class TestMoving:
    @pytest.mark.parametrize("flags", [0, HARD_PIN])
    def test_holes_are_joined_before_anything_is_evicted(self, make, flags):
        kv = make(hard_pin_quota=1)
        kv.fill(KEYS, flags=flags)
        kv.delete(*KEYS[::2])
        assert kv.put(b"large", size=24 * KIB) == [OK]
        assert kv.missing(KEYS[1::2]) == []

    def test_compaction_never_moves_held_allocated_or_reserved_memory(self, kv):
        walls = [lambda: kv.store.reserve(4 * KIB, 0, S)] * 2 + [lambda: kv.allocate(b"a")] * 3
        walls += [lambda: kv.put(b"h", hold=True)] * 3
        for key, wall in zip(KEYS, walls, strict=False):
            kv.put(key)
            wall()
        kv.delete(*KEYS)
        assert kv.put(b"large", size=TWO_PAGES) == [Status.STALLED]
        assert kv.stats.counters.moved_bytes == 0

    @pytest.mark.parametrize(
        ("obstacle", "wall"),
        [
            (OomCause.HELD_VALUE, lambda kv, key: kv.put(key, hold=True)),
            (OomCause.UNFINISHED_WRITE, lambda kv, key: kv.allocate(key)),
            (OomCause.PINNED_BYTES, lambda kv, key: kv.put(key, flags=HARD_PIN)),
            (OomCause(0), lambda kv, key: kv.put(key)),
        ],
    )
    def test_the_out_of_memory_cause_is_reported(self, make, obstacle, wall):
        kv = make(hard_pin_quota=1)
        for key in KEYS:
            wall(kv, key)
        assert kv.store.obstacles(TWO_PAGES, 5, kv.now) == obstacle
        assert kv.store.obstacles(1 << 61, 5, kv.now) == OomCause.SMALL_MEMORY

    def test_only_causes_that_block_the_allocation_are_reported(self, kv):
        kv.put(b"held", hold=True)
        kv.store.reserve(4 * KIB, 0, S)
        free = kv.stats.free_bytes
        assert kv.store.obstacles(free - 64, 5, kv.now) == OomCause(0)
        assert kv.store.obstacles(free, 5, kv.now) == OomCause.RESERVATION
        both = OomCause.RESERVATION | OomCause.HELD_VALUE
        assert kv.store.obstacles(free + 4 * KIB, 5, kv.now) == both

    def test_a_large_value_evicts_the_oldest_values_even_if_not_adjacent(self, kv):
        kv.fill(KEYS)
        kv.find(*KEYS[1::2], use=True)
        assert kv.put(b"large", size=TWO_PAGES) == [OK]
        assert kv.missing(KEYS) == [b"k0", b"k2"]

    def test_pins_between_the_oldest_values_move_aside(self, kv):
        kv.fill(KEYS)
        for pin in kv.find(*KEYS[1:8:2]):
            kv.store.repin(pin, add=HARD_PIN)
        assert kv.put(b"large", size=3 * PAGE) == [OK]
        assert kv.missing(KEYS) == [b"k0", b"k2", b"k4"]

    @pytest.mark.long_unless("[0-4]")
    @pytest.mark.parametrize("seed", range(20))
    def test_all_unpinned_memory_is_usable_for_one_value(self, make, seed):
        kv, chance, pins = make(MIB), random.Random(seed), {}
        for n in range(400):
            key, size = b"%d" % n, chance.choice([64, 900, 5 * KIB, 20 * KIB, 300 * KIB])
            pinned = size < KIB
            assert kv.put(key, size=size, flags=HARD_PIN * pinned) == [OK]
            kv.find(*chance.sample(named(range(400), ""), 100), use=True)
            if pinned:
                pins[key] = kv.get(key)
        assert kv.put(b"rest", size=MIB - kv.stats.hard_pinned_bytes - 64) == [OK]
        assert {key: kv.get(key) for key in pins} == pins

    def test_a_large_value_finds_the_only_region_without_held_values(self, make):
        kv, keys = make(MIB), named(range(8192))
        kv.put(*keys[::-1], size=64)
        kv.find(*keys[:7000:10], hold=True)
        assert kv.put(b"large", size=100 * KIB) == [OK]
        assert kv.missing(keys[:7000:10]) == []
        assert len(kv.missing(keys)) < 1200

    def test_values_that_are_evicted_out_of_order_are_counted(self, make):
        kv, old = make(MIB), named(range(252))
        kv.fill(old)
        kv.fill([b"a", b"b"], size=TWO_PAGES)
        kv.find(*old[1::2], hold=True)
        assert kv.put(b"large", size=4 * PAGE) == [OK]
        assert kv.missing([b"a", b"b"]) == [b"a", b"b"]
        assert kv.stats.counters.out_of_order_evictions == 2

    def test_the_rest_of_a_hole_merges_with_the_next_victim(self, kv):
        kv.put(*KEYS[:15])
        kv.put(b"recent")
        kv.fill(named(range(10), "new"), size=6 * KIB - 64)
        assert kv.missing([b"recent"]) == []
        assert (kv.stats.free_bytes, kv.stats.counters.moved_bytes) == (0, 0)

    @pytest.mark.parametrize("batch", [1, 16])
    def test_memory_stays_usable_when_half_is_freed_and_larger_values_follow(self, make, batch):
        kv, size = make(8 * MIB), 4 * KIB
        for cycle in range(10):
            keys = named(range(8 * MIB // size), f"{cycle}/")
            for start in range(0, len(keys), batch):
                kv.put(*keys[start : start + batch], size=size)
            assert kv.stats.value_bytes > 0.92 * 8 * MIB
            live = [item.key for item in kv.store.objects(0, S)]
            kv.delete(*random.Random(cycle).sample(live, len(live) // 2))
            size = size * 3 // 2


class TestReservations:
    def test_a_reservation_evicts_the_oldest_value_only_if_allowed(self, kv):
        kv.fill(KEYS)
        assert kv.store.reserve(4 * KIB, 0, S, evict=False).size == 0
        assert kv.store.reserve(4 * KIB, 0, S).size == 4 * KIB
        assert kv.missing(KEYS) == [b"k0"]

    @pytest.mark.parametrize("flags", [0, SOFT_PIN])
    def test_a_reservation_does_not_evict_a_value_that_was_just_put(self, kv, flags):
        kv.fill(KEYS[:15], flags=flags)
        kv.find(*KEYS, use=True)
        kv.put(b"new")
        assert (kv.store.reserve(4 * KIB, 0, S).size, evicted(kv)) == (0, 0)


class TestDirectory:
    """The entries by which engines find blocks on other nodes."""

    @pytest.mark.parametrize("tenant", [b"", prefix_of(1, b"12345")], ids=["cluster", "tenant"])
    def test_entries_outlast_many_rounds_of_blocks(self, make, tenant):
        kv, entries = make(MIB), [tenant + key for key in named(range(40), "kv-directory:")]
        kv.fill([*entries, tenant + b"as small"], size=30)
        kv.fill([tenant + key for key in named(range(20 * 256))])
        assert kv.missing([*entries, tenant + b"as small"]) == [tenant + b"as small"]

    def test_unread_entries_above_their_allowance_are_evicted_after_one_scan(self, make):
        kv, entries = make(MIB), named(range(400), "kv-directory:")
        kv.fill(entries, size=30)
        kv.fill(named(range(250)))
        assert kv.missing(entries) == []
        kv.get(entries[0])
        kv.fill(named(range(250, 750)))
        left = sorted(set(entries) - set(kv.missing(entries)), key=entries.index)
        assert left == [entries[0], *entries[1 - len(left) :]]
        assert MIB / 200 < 128 * len(left) <= MIB / 100

    def test_entries_do_not_crowd_other_keys_out_of_the_index(self, make):
        kv = make(MIB, metadata_limit_bytes=100 * METADATA_BYTES)
        kv.fill(KEYS)
        kv.fill(named(range(1000), "kv-directory:"), size=30)
        assert kv.missing(KEYS) == []

    def test_blocks_from_other_hosts_are_counted(self, kv):
        homes = [1, 999, OVERFLOW_HOME_MIN - 1, OVERFLOW_HOME_MIN, HOME_MAX]
        kv.fill([b"kv:{%s}0.ab" % placed_tag(b"f.0", home) for home in homes], size=100)
        kv.fill([b"{@host}", b"{12345@host}", b"{a.12345}"], size=100)
        assert kv.store.accounts([0])[0].overflow_bytes_total == 200
