"""Tenants' shares of a disk: on files in memory without threads, and on real files with them."""

import struct
from contextlib import closing
from itertools import count
from random import Random

import pytest
from simulators.memory_device import MARKS, MemoryDevice
from storeside import Keyed
from xxhash import xxh3_64_intdigest

from p2pkv import clock
from p2pkv.protocol.tenants import Tenant, Tenants, prefix_of
from p2pkv.store.arena import Arena
from p2pkv.store.disk.blocks import Block, WriteOutcome
from p2pkv.store.disk.folders import open_disk
from p2pkv.store.recovery import Lineage
from p2pkv.store.store import Store
from p2pkv.store.tier import TierOptions
from p2pkv.testing.waiting import wait_for

KIB, MIB = 1 << 10, 1 << 20
WALL = 18 * 10**17
SEGMENTS, SEGMENT_BYTES = 32, 32 * KIB
DISK_BYTES = SEGMENTS * SEGMENT_BYTES
A, B = prefix_of(1, b"aaaaa"), prefix_of(2, b"bbbbb")


def value_of(key, size):
    return (key * size)[:size]


class Rig:
    def __init__(self, **options):
        self.device = MemoryDevice(Random(0), SEGMENTS, SEGMENT_BYTES)
        self.numbers, self.sizes, self.options = count(), {}, options
        self.open()

    def open(self):
        self.disk = self.device.open(2, 0, WALL, **self.options)
        self.disk.hold(0, True)

    def close(self):
        self.disk.close()

    def put(self, prefix, blocks, size=3000, bucket=0):
        keys = [b"%s%d" % (prefix, next(self.numbers)) for _ in range(blocks)]
        for key in keys:
            self.sizes[key] = size
            for _ in range(2):
                outcome = self.disk.write(Block(key, bucket, 1, size), value_of(key, size), 0)
                if outcome is not WriteOutcome.BUSY:
                    break
                self.disk.work(0)
            assert outcome is WriteOutcome.BEGUN
        self.disk.work(0)
        return keys

    def kept(self, keys, bucket=0):
        """Returns the keys that have blocks, whose values must be right."""
        blocks = [block for key in keys if (block := self.disk.find(bucket, key, 0))]
        values = [bytearray(block.size) for block in blocks]
        assert None not in self.disk.read(blocks, values)
        assert values == [value_of(block.key, self.sizes[block.key]) for block in blocks]
        return [block.key for block in blocks]


@pytest.fixture
def rig():
    with closing(Rig()) as made:
        yield made


@pytest.mark.parametrize("flooder", [B, b""])
@pytest.mark.parametrize(("blocks", "size"), [(1000, 10_000), (8000, 1)])
def test_a_write_flood_evicts_no_guaranteed_block(rig, flooder, blocks, size):
    rig.disk.set_share(1, 0.25, 1)
    ours = rig.put(A, 70)
    flood = rig.put(flooder, blocks, size)
    assert rig.kept(ours) == ours
    assert rig.kept(flood[:10]) == []
    assert rig.kept(flood[-30:]) == flood[-30:]


def test_a_write_flood_that_fills_the_index_evicts_no_guaranteed_block():
    with closing(Rig(index_bytes_max=48 * 1000)) as rig:
        rig.disk.set_share(1, 0.25, 1)
        ours = rig.put(A, 70)
        assert rig.kept(rig.put(B, 8000, 1)[:10]) == []
        assert rig.kept(ours) == ours


@pytest.mark.parametrize("has_tenants", [False, True])
def test_moved_blocks_fill_the_gaps_of_a_departed_bucket(rig, has_tenants):
    if has_tenants:
        rig.disk.set_share(1, 0, 1)
    rig.disk.hold(1, True)
    ours = []
    for _ in range(95):
        ours += rig.put(b"", 1)
        rig.put(b"", 1, bucket=1)
    capacity, full, _ = rig.disk.space()
    rig.disk.hold(1, False)
    assert rig.disk.space()[1] < 0.7 * full < 0.7 * capacity
    for _ in range(85):
        rig.disk.keep_blocks(0)
        ours += rig.put(b"", 1)
    assert rig.kept(ours) == ours
    for _ in range(400):  # Without gaps, the oldest blocks go.
        rig.disk.keep_blocks(0)
        newest = rig.put(b"", 1)
    assert (rig.kept(ours), rig.kept(newest)) == ([], newest)
    assert rig.disk.metrics().rewritten <= len(ours)


def wrap_with_gaps(rig, every):
    """Wraps the disk around, and lets the bucket depart that has every so-manieth block."""
    rig.disk.hold(1, True)
    for _ in range(600 // every):
        rig.put(b"", every - 1)
        rig.put(b"", 1, bucket=1)
    rig.disk.hold(1, False)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_disk_that_evicts_anyway_does_not_rewrite_its_oldest_blocks_for_a_move(rig, restarts):
    wrap_with_gaps(rig, 4)
    if restarts:
        rig.close()
        rig.open()
    for _ in range(60):
        rig.disk.keep_blocks(0)
        rig.put(b"", 1)
    assert rig.disk.metrics().rewritten == 0


def test_a_disk_that_has_evicted_is_compacted_while_it_is_under_half_full(rig):
    rig.disk.hold(1, True)
    ours = []
    for _ in range(120):
        ours += rig.put(b"", 1)
        rig.put(b"", 4, bucket=1)
    rig.disk.hold(1, False)
    ours = rig.kept(ours)[10:]  # The oldest segments are too close to their eviction.
    for _ in range(60):
        rig.disk.keep_blocks(0)
        rig.put(b"", 1)
    assert rig.kept(ours) == ours


def test_a_compaction_ends_rather_than_lose_a_value_that_leaves_the_memory(rig):
    rig.disk.hold(1, True)
    for _ in range(32):
        rig.put(b"", 4)
        rig.put(b"", 2, bucket=1)
    rig.disk.hold(1, False)
    tier = TierOptions(rig.disk, lambda: Lineage("", 0), threaded=False)
    with Keyed(16 * KIB, tier=tier) as kv:
        keys = [b"new%d" % number for number in range(140)]
        for key in keys:  # Only eviction writes, and the compaction gets no time.
            rig.disk.keep_blocks(0)
            kv.put(key, bytes(3000))
            rig.disk.flush()
        assert kv.store.tier.counts().skipped == 0


def test_a_tenant_borrows_what_is_free_and_keeps_its_newest_blocks(rig):
    rig.disk.set_share(1, 0.25, 1)
    ours = rig.put(A, 240)
    assert rig.kept(ours) == ours
    rig.put(B, 1000)
    kept = rig.kept(ours)
    assert kept == ours[-len(kept) :]
    assert 0.23 * DISK_BYTES < rig.disk.tenant_bytes(1) <= 0.25 * DISK_BYTES


def test_a_tenant_above_its_maximum_share_loses_its_own_oldest_blocks(rig):
    rig.disk.set_share(1, 0, 0.25)
    others, ours = rig.put(B, 20), rig.put(A, 200)
    kept = rig.kept(ours)
    assert kept == ours[-len(kept) :]
    assert 0.23 * DISK_BYTES < len(kept) * SEGMENT_BYTES / 10 <= 0.25 * DISK_BYTES
    assert rig.kept(others) == others


def test_blocks_that_were_there_before_the_shares_count_and_stay_over_a_restart(rig):
    ours = rig.put(A, 70)
    for _ in range(2):
        rig.close()
        rig.open()
        rig.disk.set_share(1, 0.25, 1)
        rig.put(B, 700)
        assert rig.kept(ours) == ours
    rig.disk.drop(0)
    assert rig.disk.tenant_bytes(1) == rig.disk.tenant_bytes(2) == 0


def test_no_invalid_block_is_written_again(rig):
    rig.disk.set_share(1, 0.5, 1)
    deleted, ranged = rig.put(A + b"d", 5), rig.put(A + b"r", 5)
    moved_away, ours = rig.put(A, 5, bucket=1), rig.put(A, 5)
    for key in deleted:
        rig.disk.invalidate(0, key)
    rig.disk.invalidate_range(0, A + b"r")
    rig.put(B, 700)
    assert rig.kept(deleted + ranged + ours) == ours
    assert rig.kept(moved_away, bucket=1) == []


def test_guarantees_that_the_disk_cannot_hold_do_not_stop_it(rig):
    rig.disk.set_share(1, 1, 1)
    rig.put(A, 300)
    newest = rig.put(B, 100)[-1:]
    assert rig.kept(newest) == newest


@pytest.mark.parametrize("seed", range(30))
def test_no_crash_while_blocks_are_written_again_brings_a_deleted_one_back(rig, seed):
    rng = Random(seed)
    rig.disk.set_share(1, 0.5, 1)
    ours = rig.put(A, 60)
    rig.put(B, rng.randrange(200, 400))
    deleted = rng.sample(ours, 20)
    for key in deleted:
        rig.disk.invalidate(0, key)
    rig.disk.settle()
    rig.device.fail(rng.randrange(40), "kill")
    for number in range(100):
        rig.disk.write(Block(B + b"late%d" % number, 0, 1, 3000), bytes(3000), 0)
        rig.disk.work(0)
    rng.choice([rig.device.kill, rig.device.power_cut])()
    rig.close()
    rig.open()
    assert not set(rig.kept(ours)) & set(deleted)


# -- the budgets

BUDGET = 100 * 3200
PERIODS = {"bytes_per_s": clock.SECOND_NS, "bytes_per_day": 86_400 * clock.SECOND_NS}


def spend(rig, prefix, now=0):
    """Writes blocks until a budget refuses one. Returns their number, of about 100 in BUDGET."""
    written = 0
    while True:
        block = Block(b"%s%d" % (prefix, next(rig.numbers)), 0, 1, 3000)
        while (outcome := rig.disk.write(block, bytes(3000), now)) is WriteOutcome.BUSY:
            rig.disk.work(now)
        if outcome is not WriteOutcome.BEGUN:
            return written
        written += 1


@pytest.mark.parametrize("budget", PERIODS)
@pytest.mark.parametrize("flooder", [B, b""])
def test_a_flood_leaves_a_tenant_its_part_of_each_budget(budget, flooder):
    with closing(Rig(**{budget: BUDGET})) as rig:
        rig.disk.set_share(1, 0.6, 1)
        rig.disk.set_share(2, 0.1, 1)
        assert spend(rig, flooder) == pytest.approx(40 if flooder else 30, abs=3)
        assert spend(rig, A) == pytest.approx(60, abs=3)
        later = PERIODS[budget] // 2
        assert spend(rig, flooder, later) == pytest.approx(20, abs=3)
        assert spend(rig, A, later) >= 25  # The padding of all earlier blocks is charged now.


@pytest.mark.parametrize("budget", PERIODS)
def test_others_get_the_whole_rate_while_a_tenant_is_idle(budget):
    with closing(Rig(**{budget: BUDGET})) as rig:
        rig.disk.set_share(1, 0.6, 1)
        spend(rig, B)
        assert spend(rig, B, PERIODS[budget] // 4) == pytest.approx(25, abs=3)


def test_a_restart_neither_refills_a_reserve_nor_stops_the_others():
    with closing(Rig(bytes_per_day=BUDGET)) as rig:
        rig.disk.set_share(1, 0.6, 1)
        spend(rig, A)
        rig.close()
        rig.open()
        rig.disk.set_share(1, 0.6, 1)
        assert spend(rig, A) == 0
        assert spend(rig, B, PERIODS["bytes_per_day"] // 2) == pytest.approx(20, abs=5)


def test_no_value_waits_behind_those_of_a_tenant_without_budget():
    with closing(Rig(bytes_per_day=BUDGET)) as rig:
        tier = TierOptions(rig.disk, lambda: Lineage("", 0), threaded=False)
        with Keyed(MIB, tier=tier) as kv:
            kv.store.set_tenants(Tenants(present=(Tenant(name="a", prefix=A, disk_min=0.6),)))
            ours = [A + b"%d" % number for number in range(50)]
            kv.fill([B + b"%d" % number for number in range(150)] + ours, size=3000)
            while kv.store.tier.write(kv.now):
                rig.disk.work(kv.now)
            assert all(rig.disk.find(0, key, kv.now) for key in ours)
            assert kv.store.tier.counts().over_budget


# -- on real files


def write(disk, key, value, bucket=0):
    block = Block(key, bucket, 1, len(value))
    wait_for(lambda: disk.write(block, value, clock.monotonic()) is not WriteOutcome.BUSY)


def disk_in(folder, limit=4 * MIB, **more):
    return closing(open_disk([str(folder)], limit, cluster="c", node_id="n", buckets=1, **more))


@pytest.mark.parametrize("flood", [280, 600])
def test_a_lower_limit_drops_no_guaranteed_block(tmp_path, flood):
    deleted, *ours = [A + b"%d" % number for number in range(80)]
    with disk_in(tmp_path) as disk:
        disk.hold(0, True)
        disk.set_share(1, 0.5, 1)
        for key in (deleted, *ours):
            write(disk, key, value_of(key, 8000))
        for number in range(flood):
            write(disk, B + b"%d" % number, bytes(10_000))
        disk.invalidate(0, deleted)
    with disk_in(tmp_path, 2 * MIB, guarantees={1: 0.5}) as disk:
        blocks, values = [disk.find(0, key, 0) for key in ours], [bytearray(8000) for _ in ours]
        assert None not in blocks
        disk.read(blocks, values)
        assert values == [value_of(key, 8000) for key in ours]
        assert (disk.find(0, deleted, 0), disk.find(0, B + b"0", 0)) == (None, None)
        assert disk.find(0, B + b"%d" % (flood - 1), 0)


def test_threads_keep_a_guarantee_under_a_flood(tmp_path):
    with disk_in(tmp_path) as disk:
        disk.hold(0, True)
        disk.set_share(1, 0.25, 1)
        ours = [A + b"%d" % number for number in range(80)]
        for key in ours:
            write(disk, key, value_of(key, 8000))
        for number in range(1200):
            write(disk, B + b"%d" % number, bytes(10_000))
        assert disk.find(0, B + b"0", 0) is None

        def is_read(key):  # A read fails if its block is written again just then.
            block, value = disk.find(0, key, 0), bytearray(8000)
            assert block is not None
            return disk.read([block], [value]) != [None] and value == value_of(key, 8000)

        wait_for(lambda: all(map(is_read, ours)), "all blocks are read")


@pytest.mark.parametrize("slot_is_taken", [False, True])
def test_a_restarted_node_erases_the_blocks_of_a_removed_tenant(tmp_path, slot_is_taken):
    marker, heir = b"a secret prompt ", prefix_of(1, b"heirs")
    with disk_in(tmp_path) as disk:
        for number in range(30):
            write(disk, A + b"%d" % number, marker * 300)
            write(disk, B + b"%d" % number, bytes(5000))
        write(disk, heir + b"0", b"of the heir")
        disk.invalidate(0, B + b"3")
    present = [Tenant(name="b", prefix=B), *[Tenant(name="heir", prefix=heir)] * slot_is_taken]
    with disk_in(tmp_path) as disk, Arena.create(64 * KIB) as arena:
        tier = TierOptions(disk, lambda: Lineage("", 0))
        with closing(Store(arena, bucket_count=1, metadata_limit_bytes=MIB, tier=tier)) as store:
            store.set_tenants(Tenants(present=tuple(present), removed=(A,)))
            wait_for(lambda: disk.count(0) == 29 + slot_is_taken, "the blocks are invalid")
            assert not any(disk.find(0, A + b"%d" % number, 0) for number in range(30))
            if not slot_is_taken:
                segments = tmp_path / "p2pkv.segments"
                wait_for(lambda: marker not in segments.read_bytes(), "their bytes are gone")
                assert disk.write(Block(A + b"late", 0, 1, 1), b"x", 0) is WriteOutcome.OFF
            blocks = list(disk.blocks([0], 0))
            assert None not in disk.read(blocks, [bytearray(block.size) for block in blocks])
            assert len(blocks) == 29 + slot_is_taken


def keys_with_one_hash(prefix):
    """Yields keys of 32 bytes that all have the same unseeded XXH3, whatever the prefix.

    XXH3 adds up the folded products of two pairs of words, each xored with a word of its public
    secret. The second pair is chosen to have the product that makes the sum 0.
    """
    secret = 0xBE4BA423396CFEB8, 0x1CAD21F72C81017C, 0xDB979083E96DD4DE, 0x1F67B3B7A4A44072
    for number in range(1 << 16):
        head = prefix + struct.pack("<H", number)
        low, high = struct.unpack("<QQ", head)
        carry, product = divmod((low ^ secret[0]) * (high ^ secret[1]), 1 << 64)
        yield head + struct.pack("<QQ", 1 ^ secret[2], -(carry ^ product) % (1 << 64) ^ secret[3])


def test_a_key_with_the_hashes_of_another_tenants_key_reaches_only_its_own_block(rig):
    (salt,) = struct.unpack_from("<Q", rig.device.files[MARKS], 16)

    def hashes(key):
        return xxh3_64_intdigest(key), xxh3_64_intdigest(key, salt) % (1 << 25)

    of_a = {hashes(key): key for key in keys_with_one_hash(A)}
    forged = next(key for key in keys_with_one_hash(B) if hashes(key) in of_a)
    victim = of_a[hashes(forged)]
    rig.sizes = {victim: 100, forged: 200}
    rig.disk.write(Block(victim, 0, 1, 100), value_of(victim, 100), 0)
    assert rig.disk.find(0, forged, 0) is None
    assert not rig.disk.invalidate(0, forged)
    rig.disk.write(Block(forged, 0, 2, 200), value_of(forged, 200), 0)
    rig.disk.work(0)
    rig.close()
    rig.open()
    assert rig.kept([victim, forged]) == [victim, forged]
