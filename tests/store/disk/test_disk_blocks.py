"""What a disk keeps and what it lets go, on files in memory."""

from __future__ import annotations

import errno
from random import Random

import pytest
from simulators.memory_device import MARKS, SEGMENTS, MemoryDevice
from xxhash import xxh3_64_intdigest

from p2pkv.errors import InvalidArgument
from p2pkv.protocol.tenants import prefix_of
from p2pkv.store.disk import upkeep
from p2pkv.store.disk.blocks import Block, WriteOutcome
from p2pkv.store.tier import BLOCK_OVERHEAD_BYTES

SECOND, WALL = 10**9, 18 * 10**17


class Rig:
    def __init__(self):
        self.device = MemoryDevice(Random(0))
        self.disk = self.device.open(2, 0, WALL)

    def reopen(self, now=0, wall=WALL, **budgets):
        self.disk.close()
        self.disk = self.device.open(2, now, wall, **budgets)

    def put(self, key, bucket=0, stamp=1, size=100, now=0, **more):
        return self.disk.write(Block(key, bucket, stamp, size, **more), key.ljust(size)[:size], now)

    def keys(self, now=0):
        """All that can be listed, found and read; these must agree."""
        blocks = list(self.disk.blocks(None, now))
        assert {*blocks} == {*self.disk.blocks([0], now), *self.disk.blocks([1], now)}
        assert blocks == [self.disk.find(b.bucket, b.key, now) for b in blocks]
        values = [bytearray(b.size) for b in blocks]
        assert self.disk.read(blocks, values) == [xxh3_64_intdigest(v) for v in values]
        assert values == [b.key.ljust(b.size)[: b.size] for b in blocks]
        return [b.key for b in blocks]


@pytest.fixture
def rig():
    made = Rig()
    yield made
    made.disk.close()


@pytest.mark.parametrize("size", [0, 1, 64, 4096, (28 << 10) - 1088])
def test_a_block_is_read_from_the_buffer_and_after_a_restart(rig, size):
    key = b"k" * 1024
    assert rig.put(key, 1, 2**64 - 1, size, flags=0xFFFF) is WriteOutcome.BEGUN
    for _ in range(2):
        assert rig.keys() == [key]
        assert rig.disk.find(1, key, 0) == Block(key, 1, 2**64 - 1, size, 0xFFFF, 0, 1 << 16)
        rig.reopen()


def test_a_rejected_write_invalidates_the_old_value(rig):
    rig.put(b"a")
    assert rig.put(b"a") is WriteOutcome.PRESENT
    assert rig.put(b"a", stamp=2, size=28 << 10) is WriteOutcome.TOO_LARGE
    assert rig.keys() == []


def test_a_value_corrupted_in_memory_is_not_written(rig):
    rig.disk.write(Block(b"a", 0, 1, 1), b"x", 0, xxh3_64_intdigest(b"y"))
    assert (rig.keys(), rig.disk.metrics().corrupt) == ([], 1)


def test_wrong_arguments_do_not_reach_c(rig):
    for call in (
        lambda: rig.disk.drop(2),
        lambda: rig.disk.find(-1, b"a", 0),
        lambda: rig.disk.set_note(0, bytes(65)),
        lambda: rig.disk.read([Block(b"a", 0, 1, 2)], [bytearray(1)]),
    ):
        with pytest.raises(InvalidArgument):
            call()


def test_a_read_checks_the_whole_key(rig):
    rig.put(b"a")
    other = Block(b"b", 0, 1, 100, position=rig.disk.find(0, b"a", 0).position)
    assert rig.disk.read([other], [bytearray(100)]) == [None]


def test_an_unfinished_segment_and_its_invalidations_survive_a_kill(rig):
    for key in (b"a", b"b", b"c", b"d"):
        rig.put(key)
        rig.disk.invalidate(0, b"b")  # while its write is under way
        rig.disk.flush()
    rig.disk.invalidate(0, b"c")
    rig.device.kill()
    rig.reopen()
    assert rig.keys() == [b"a", b"d"]


@pytest.mark.parametrize(("quiet_s", "left"), [(1, [b"c"]), (31, [b"b", b"c"])])
def test_a_power_cut_drops_only_buckets_with_recent_invalidations(rig, quiet_s, left):
    rig.put(b"a"), rig.put(b"b"), rig.put(b"c", 1)
    rig.disk.invalidate(0, b"a")
    rig.disk.work(quiet_s * SECOND)
    rig.device.power_cut(kept=0)
    rig.reopen()
    assert (rig.keys(), rig.disk.metrics().dirty_dropped) == (left, 2 - len(left))


@pytest.mark.parametrize("lost", ["a", "b"])
def test_an_invalidation_lost_by_the_file_system_restores_no_block(rig, lost):
    """The host stays up. Each void is in another word, and only one of the two is lost."""
    for key in (b"a", *(b"%d" % n for n in range(40)), b"b"):
        rig.put(key)
    rig.put(b"quiet", 1)
    rig.reopen()
    marks = rig.device.files[MARKS]
    assert rig.disk.invalidate(0, b"0")
    for key in "ab":
        before = bytes(marks)
        rig.disk.invalidate(0, key.encode())
        rig.disk.settle()
        if key == lost:
            undone = {at: byte for at, byte in enumerate(before) if marks[at] != byte}
    rig.device.kill()
    for at, byte in undone.items():
        marks[at] = byte
    rig.reopen()
    assert (rig.keys(), rig.disk.losses().unsynced) == ([b"quiet"], 40)


def test_a_bucket_is_clean_only_when_its_invalidations_are_synced(rig):
    for attempt in range(90):
        rig.put(b"a"), rig.put(b"b")
        rig.reopen()
        for key in (b"a", b"b"):
            assert rig.disk.invalidate(0, key)
            rig.disk.settle()
        rig.device.fail(attempt // 30, "kill")
        rig.disk.work(31 * SECOND)
        rig.device.power_cut()
        rig.reopen()
        assert rig.keys() == []


def test_only_a_buckets_first_invalidation_syncs_and_an_absent_key_costs_no_io(rig):
    rig.put(b"a"), rig.put(b"b")
    steps = []
    for key in (b"x", b"a", b"b"):
        before = rig.device.steps
        rig.disk.invalidate(0, key)
        rig.disk.settle()
        steps.append(rig.device.steps - before)
    assert steps == [0, 3, 1]


def test_the_oldest_blocks_are_evicted_unless_they_are_in_use(rig):
    rig.put(b"used")
    for n in range(60):
        rig.put(b"%d" % n, size=20_000)
        rig.disk.flush()
        assert rig.disk.find(0, b"used", 0)
        rig.put(b"used")
    assert set(rig.keys()) == {b"used", *(b"%d" % n for n in range(52, 60))}
    assert rig.disk.metrics().rewritten == 9


def test_a_write_returns_busy_while_the_buffers_are_full(rig):
    answers = [rig.put(b"%d" % n, size=20_000) for n in range(17)]
    assert answers == [WriteOutcome.BEGUN] * 16 + [WriteOutcome.BUSY]
    rig.disk.flush()
    assert rig.put(b"more") is WriteOutcome.BEGUN


def test_a_range_mark_covers_what_was_there_up_to_its_key_and_stamp(rig):
    for key in (b"a", b"p", b"p1", b"p2", b"p20", b"q"):
        rig.put(key)
    rig.put(b"p0", stamp=9)
    rig.disk.invalidate_range(0, b"p", b"p2", stamp=8)
    assert rig.disk.find(0, b"p2", 0) is None
    assert rig.put(b"p1") is WriteOutcome.BEGUN
    for i in range(300):  # more than a page, unless they are swept
        rig.disk.invalidate_range(0, b"z%d" % i)
        rig.disk.work(0)
    assert rig.disk.count(0) == 5
    assert rig.keys() == [b"a", b"p20", b"q", b"p0", b"p1"]
    assert [block.key for block in rig.disk.blocks([0], 0, b"p", b"p1")] == [b"p0", b"p1"]


def test_too_many_range_marks_empty_their_bucket_alone(rig):
    rig.put(b"a"), rig.put(b"b", 1)
    for n in range(256):
        rig.disk.invalidate_range(0, b"%1024d" % n)
    assert rig.keys() == [b"b"]


def test_too_many_range_marks_of_a_tenant_cost_only_its_own_blocks(rig):
    flooder, other = prefix_of(1, bytes(5)), prefix_of(2, bytes(5))
    rig.put(b"a"), rig.put(flooder + b"a"), rig.put(other + b"a")
    for n in range(300):
        rig.disk.invalidate_range(0, flooder + b"%1000d" % n)
    rig.disk.invalidate_range(0, other + b"z")
    assert rig.keys() == [b"a", other + b"a"]


@pytest.mark.parametrize(("swept", "left"), [(True, [b"a", b"b"]), (False, [b"b"])])
def test_range_marks_beyond_a_page_cost_other_blocks_only_at_a_crash(rig, swept, left):
    rig.put(b"a"), rig.put(b"b", 1), rig.put(b"z" * 1024)
    rig.disk.flush()
    for letter in b"vwxyz":
        rig.disk.invalidate_range(0, bytes([letter]) * 1024)
    assert rig.disk.find(0, b"a", 0)
    assert not rig.disk.find(0, b"z" * 1024, 0)
    if swept:
        rig.disk.work(0)
    rig.device.kill()
    rig.reopen()
    assert rig.keys() == left


def test_a_graceful_stop_applies_range_marks_beyond_a_page(rig):
    rig.put(b"a"), rig.put(b"z" * 1024)
    for letter in b"vwxyz":
        rig.disk.invalidate_range(0, bytes([letter]) * 1024)
    rig.reopen()
    assert rig.keys() == [b"a"]


def test_the_same_range_again_takes_no_other_mark(rig):
    rig.put(b"a")
    for i in range(8):
        rig.put(b"z" * 1000 + b"%d" % i)
        rig.disk.invalidate_range(0, b"z" * 1000)
    rig.reopen()
    assert rig.keys() == [b"a"]


def test_an_unverified_bucket_keeps_only_confirmed_and_new_blocks(rig):
    rig.put(b"a"), rig.put(b"b"), rig.put(b"c", expires_at=SECOND), rig.put(b"e", 1)
    rig.disk.set_note(1, b"note")
    rig.disk.mark_unverified(0), rig.disk.mark_unverified(1)
    rig.put(b"d")
    assert (rig.keys(), rig.disk.count(0)) == ([b"d"], 1)
    told = [(b"a", 1), (b"b", 2), (b"c", 1), (b"x", 1)]
    assert [rig.disk.confirm(0, *one) for one in told] == [True, False, False, False]
    rig.disk.drop_unverified(0), rig.disk.drop_unverified(1)
    rig.reopen()
    assert (rig.keys(), rig.disk.note(1)[:5]) == ([b"a", b"d"], b"note\0")


def test_ttls_follow_the_wall_clock_across_a_restart(rig):
    rig.put(b"a", expires_at=10 * SECOND)
    rig.reopen(now=500 * SECOND, wall=WALL + 4 * SECOND)
    assert rig.keys(506 * SECOND - 1) == [b"a"]
    assert rig.keys(506 * SECOND) == []


def test_a_backward_clock_jump_permanently_invalidates_blocks_with_a_ttl(rig):
    rig.put(b"a", expires_at=10 * SECOND), rig.put(b"b")
    for wall in (WALL - 1, WALL):
        rig.reopen(wall=wall)
        assert rig.keys() == [b"b"]


@pytest.mark.parametrize(("budget", "period_s"), [("bytes_per_s", 1), ("bytes_per_day", 86400)])
def test_writes_keep_their_budget(rig, budget, period_s):
    def written(now):
        puts = [rig.put(b"%d %d" % (now, n), size=10_000, now=now) for n in range(20)]
        return puts.count(WriteOutcome.BEGUN)

    rig.reopen(**{budget: 100_000})
    assert [written(0), written(period_s * SECOND // 2)] == [10, 5]
    rig.reopen(wall=WALL + period_s * SECOND // 2, **{budget: 100_000})
    assert bool(written(0)) == (budget == "bytes_per_s")


def test_moved_blocks_neither_need_nor_spend_the_daily_budget(rig):
    def written(name, moved):
        blocks = [Block(b"%b%d" % (name, n), 0, 1, 10_000) for n in range(8)]
        answers = [rig.disk.write(block, bytes(10_000), 0, moved=moved) for block in blocks]
        return answers.count(WriteOutcome.BEGUN)

    rig.reopen(bytes_per_day=30_000)
    assert [written(b"a", True), written(b"b", False), written(b"c", True)] == [8, 3, 8]


def test_the_index_limit_permanently_evicts_the_oldest_blocks(rig):
    keys = [b"%d" % n for n in range(6 * 64)]
    for key in keys:
        rig.put(key, size=1)
    rig.reopen()
    rig.reopen(index_bytes_max=4 * 64 * 48)
    assert (rig.keys(), rig.disk.losses().unindexed) == (keys[128:], 128)
    more = [b"more %d" % n for n in range(64 + 1)]
    for key in more:
        rig.put(key, size=1)
    rig.disk.flush()
    left = rig.keys()
    assert left == keys[256:] + more
    rig.device.power_cut(kept=0)
    rig.reopen()
    assert rig.keys() in (left, left[:-1])


def test_a_small_range_is_swept_without_the_footers_of_the_whole_disk(rig):
    for n in range(6 * 64):
        rig.put(b"%200d" % n, 1, size=1)
        if n in (0, 150, 300):
            rig.put(b"%c%d" % (b"ab"[n > 0], n))
    rig.reopen()
    before = rig.disk.metrics().read_bytes
    rig.disk.invalidate_range(0, b"b")
    rig.disk.work(0)
    assert rig.disk.count(0) == 1
    assert rig.disk.metrics().read_bytes - before <= 3 * 2 * 4096
    rig.reopen()
    assert [block.key for block in rig.disk.blocks([0], 0)] == [b"a0"]


def test_reads_are_sorted_and_joined(rig):
    for n in range(3 * 64):
        rig.put(b"%d" % n)
    rig.reopen()
    blocks = Random(0).sample(list(rig.disk.blocks(None, 0)), 100)
    before = rig.disk.metrics().reads
    assert None not in rig.disk.read(blocks, [bytearray(100) for _ in blocks])
    assert rig.disk.metrics().reads - before == 3


def test_an_io_error_disables_the_disk_until_restart_and_is_logged_once(rig, caplog):
    rig.put(b"a")
    rig.reopen()
    rig.put(b"b")
    rig.device.fail(2, "eio")
    rig.disk.flush()
    assert [rig.disk.metrics().error for _ in range(2)] == [errno.EIO] * 2
    assert sum("is off" in line for line in caplog.messages) == 1
    assert (rig.put(b"c"), rig.keys()) == (WriteOutcome.OFF, [])
    rig.reopen()
    assert (rig.put(b"c"), rig.keys()) == (WriteOutcome.BEGUN, [b"c"])


def test_a_drive_that_is_full_for_a_moment_costs_no_block(rig, caplog):
    keys = [b"%d" % n for n in range(6)]
    for key in keys[:4]:
        rig.put(key, size=20_000)
    rig.disk.flush()
    rig.device.full = True
    for key in keys[4:]:
        rig.put(key, size=20_000)
    for second in range(60):
        rig.disk.work(second * SECOND)
    assert (rig.keys(), rig.disk.metrics().full) == (keys, True)
    assert sum("is full" in line for line in caplog.messages) == 1
    rig.device.full = False
    rig.disk.flush()
    assert not rig.disk.metrics().full
    rig.device.kill()
    rig.reopen()
    assert rig.keys() == keys


def test_no_flipped_bit_yields_a_wrong_or_invalidated_block(rig):
    rig.put(b"a", size=3), rig.put(b"b", size=3), rig.put(b"c", 1, size=3)
    rig.disk.invalidate(0, b"a")
    rig.disk.drop(1)
    rig.disk.close()
    files = {file: bytes(rig.device.files[file]) for file in (MARKS, *SEGMENTS)}
    places = [(file, at) for file, held in files.items() for at, byte in enumerate(held) if byte]
    for file, at in places:
        rig.device.files.update({name: bytearray(held) for name, held in files.items()})
        rig.device.files[file][at] ^= 1
        rig.reopen()
        upkeep.check(rig.disk, 0)
        assert rig.keys() in ([], [b"b"])
        rig.disk.close()


@pytest.mark.parametrize("void_each", [2, 10**9])
def test_compacting_a_full_ring_keeps_all_in_order(rig, void_each):
    for n in range(1, 100):
        rig.put(b"%d" % n, size=6000)
        if n % void_each == 0:
            rig.disk.invalidate(0, b"%d" % n)
        if n % 4 == 0:
            rig.disk.flush()
    rig.reopen()
    before = rig.keys()
    upkeep.compact(rig.disk, 0)
    rig.reopen()
    assert rig.keys() == before
    assert len({block.segment for block in rig.disk.blocks(None, 0)}) == -(-len(before) // 4)


@pytest.mark.parametrize("size", [1, 1000, 10_000])
def test_the_reported_space_can_be_written_without_evicting_a_held_bucket(rig, size):
    disk = rig.disk
    disk.hold(1, True)
    for n in range(3):
        rig.put(b"departed %d" % n, 0, size=20_000)
        disk.flush()
    assert disk.space()[1] == 0
    rig.put(b"held", 1)
    capacity, used, least = disk.space()
    segment = disk.shape.segment_bytes
    in_segment = (segment - 4096) // (size + BLOCK_OVERHEAD_BYTES)
    count = (capacity - used) // max(segment // in_segment, least)
    for n in range(3 * count):
        assert n > count or disk.find(1, b"held", 0)
        while rig.put(b"%d" % n, 1, size=size) is WriteOutcome.BUSY:
            disk.flush()
    disk.flush()
    assert not disk.find(1, b"held", 0)
