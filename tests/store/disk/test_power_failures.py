"""A power failure brings no deleted or replaced value back, and keeps the other durable blocks.

Requests go through a node's handlers and store, so they wait for exactly the syncs that a node
waits for. The simulated drive then loses any of the sectors that were not synced.
"""

from __future__ import annotations

import struct
from contextlib import closing
from itertools import count
from random import Random

import pytest
from nodeside import KIB, Host, S, answered
from seeds import new_seed
from simulators.memory_device import MARKS, MemoryDevice
from xxhash import xxh3_64_intdigest

from p2pkv.protocol import wire
from p2pkv.protocol.replica_messages import WRITE_ONCE
from p2pkv.protocol.tenants import prefix_of
from p2pkv.protocol.wire import Kind, PutOptions
from p2pkv.store.arena import Arena
from p2pkv.store.disk.blocks import Block
from p2pkv.store.recovery import Lineage
from p2pkv.store.tier import TierOptions

WALL = 18 * 10**17
BUSY = prefix_of(1, bytes(5))
"""The key prefix of a tenant that is at its maximum share of the disk."""
MIX = {
    "save": 30,
    "put": 10,
    "delete": 8,
    "expire": 2,
    "range": 1,
    "rewrite": 2,
    "work": 2,
    "flush": 2,
}
BUCKETS = range(Host.BUCKETS)


class Drive(MemoryDevice):
    """A drive on which a fault never tears a write within a sector."""

    def _step(self, file):
        super()._step(file)


def value_of(disk, block):
    value = bytearray(block.size)
    assert disk.read([block], [value]) != [None]
    return bytes(value)


class Traffic:
    """Random requests to one node, and the values that its disk may hold after each."""

    def __init__(self, rng, device, disk, arena):
        self.rng, self.device, self.disk = rng, device, disk
        tier = TierOptions(disk, lambda: Lineage("", 0), threaded=False)
        self.host = Host(arena, bucket_count=Host.BUCKETS, tier=tier)
        disk.set_share(1, 0, 0.05)
        self.values = {}
        """The acknowledged value of each key, or None."""
        self.in_doubt = {}
        """The changes of the request that the power failure has interrupted."""
        self.write_once = set()
        self.durable = []

    def step(self):
        rng, host = self.rng, self.host
        host.now += S // 100
        key = rng.choice([b"", BUSY]) + b"%03d" % rng.randrange(250)
        (kind,) = rng.choices(list(MIX), list(MIX.values()))
        changes = getattr(self, kind)(key) or {}
        (self.in_doubt if self.device.killed else self.values).update(changes)
        host.store.tier.write(host.now)

    def ask(self, kind, body, frames=()):
        """Returns True if the request has succeeded."""
        return not self.host.statuses(kind, body, frames)

    def save(self, key):
        value = (key in self.write_once and self.values[key]) or self.rng.randbytes(200)
        options = PutOptions(write_once=True, ttl_ms=self.rng.choice([0, 0, 0, 500]))
        assert self.ask(Kind.PUT, wire.Put([key], [200], options), [value])
        self.write_once.add(key)
        return {key: value}

    def put(self, key):
        value = self.rng.randbytes(200)
        if not self.ask(Kind.PUT, wire.Put([key], [200], wire.PLAIN), [value]):
            return {}
        self.write_once.discard(key)
        return {key: value}

    def delete(self, key):
        self.ask(Kind.DELETE, wire.Delete([key]))
        return {key: None}

    def expire(self, key):
        return {key: None} if self.ask(Kind.EXPIRE, wire.Expire([key], 1)) else {}

    def range(self, key):
        key, left = key.removeprefix(BUSY), [*BUCKETS]
        while left:
            response = self.host.ask(Kind.DELETE_RANGE, wire.DeleteRange(left, key[:-1], 8))
            del left[: answered(response, Kind.DELETED).finished]
        return {other: None for other in self.values if other[:-1] == key[:-1]}

    def rewrite(self, _):
        """Uses the oldest block, which makes the disk write it again."""
        if block := next(self.disk.blocks(None, self.host.now), None):
            self.disk.write(block, value_of(self.disk, block), self.host.now)

    def work(self, _):
        self.disk.work(self.host.now)
        if not self.device.killed:
            self.durable = list(self.disk.blocks(None, self.host.now))

    def flush(self, _):
        self.disk.flush()


def cut_power(seed):
    """Returns how many live and durable write-once blocks there were, and how many survived."""
    rng = Random(seed)
    device = Drive(rng)
    with closing(device.open(Host.BUCKETS, 0, WALL)) as disk, Arena.create(16 * KIB) as arena:
        traffic = Traffic(rng, device, disk, arena)
        with closing(traffic.host.store):
            device.fail(rng.randrange(1500), "kill")
            while not device.killed:
                traffic.step()
            now = traffic.host.now + S // 100
            live = {old: disk.find(old.bucket, old.key, now) for old in traffic.durable}
            expected = [
                old
                for old, new in live.items()
                if old.flags & WRITE_ONCE and new and new.stamp == old.stamp
            ]
        device.power_cut(kept=rng.choice([0, 0.5, 0.9]))
    with closing(device.open(Host.BUCKETS, now, WALL + now)) as disk:
        for block in disk.blocks(None, now):
            allowed = traffic.values.get(block.key), traffic.in_doubt.get(block.key)
            assert value_of(disk, block) in allowed, f"{block.key} has returned with seed {seed}"
        # Without its note, the node would drop the bucket's blocks.
        noted = {bucket for bucket in BUCKETS if any(disk.note(bucket))}
        lost = [b for b in expected if not (b.bucket in noted and disk.find(b.bucket, b.key, now))]
    # A block that is rewritten at the last moment can be evicted before its new copy is durable.
    assert all(live[block].position > block.position for block in lost), f"seed {seed}"
    return len(expected), len(expected) - len(lost)


@pytest.mark.parametrize("cuts", [40, pytest.param(500, marks=pytest.mark.long)])
def test_power_failures_restore_no_stale_value_and_keep_almost_all_durable_blocks(cuts):
    durable, kept = map(sum, zip(*(cut_power(new_seed()) for _ in range(cuts)), strict=True))
    print(f"{kept} of {durable} blocks have survived")
    assert durable > 20 * cuts
    assert kept >= 0.99 * durable


# -- single races, on the disk alone


def opened(device):
    return closing(device.open(1, 0, WALL))


def write(disk, *keys, flags=WRITE_ONCE, size=100):
    for key in keys:
        disk.write(Block(key, 0, 1, size, flags), bytes(size), 0)


def after_each_cut(prepare, change):
    """Cuts the power at each write and sync of ``change``, and after it.

    Yields whether it had finished, and the keys and the note that are left.
    """
    for step in count():
        for seed in range(12):
            device = Drive(Random(seed))
            with opened(device) as disk:
                prepare(disk)
                device.fail(step, "kill")
                change(disk)
                finished = not device.killed
                device.power_cut()
            device.fail(-1, "kill")
            with opened(device) as disk:
                keys = {block.key for block in disk.blocks(None, 0)}
                yield finished, keys, disk.note(0).rstrip(b"\0")
        if finished:
            return


def test_bucket_metadata_is_never_durable_before_earlier_invalidations():
    def prepare(disk):
        write(disk, b"stale", b"good")
        disk.work(0)

    def change(disk):
        disk.invalidate(0, b"stale")
        disk.set_note(0, b"current")
        disk.settle()

    for finished, keys, note in after_each_cut(prepare, change):
        assert not (note and b"stale" in keys)
        assert not finished or (keys, note) == ({b"good"}, b"current")


def test_a_deleted_range_stays_deleted_while_it_is_swept():
    def prepare(disk):
        write(disk, b"gone", b"kept")
        disk.work(0)
        disk.invalidate_range(0, b"g")
        disk.settle()

    for _, keys, _ in after_each_cut(prepare, lambda disk: disk.work(0)):
        assert keys == {b"kept"}


@pytest.mark.parametrize("deletes", [False, True])
def test_a_block_that_is_being_rewritten_survives_unless_it_is_deleted(deletes):
    def prepare(disk):
        write(disk, b"used", *(b"%d" % n for n in range(6)), size=20_000)
        disk.work(0)

    def change(disk):
        write(disk, b"used", size=20_000)
        assert disk.metrics().rewritten
        if deletes:
            disk.invalidate(0, b"used")
            disk.settle()
        else:
            disk.close()

    for finished, keys, _ in after_each_cut(prepare, change):
        assert (b"used" in keys) != deletes or (deletes and not finished)


def test_a_quota_eviction_costs_no_other_value_even_if_it_is_not_write_once():
    def prepare(disk):
        write(disk, b"other", *(BUSY + b"%d" % n for n in range(4)), flags=0)
        disk.work(0)

    def change(disk):
        disk.set_share(1, 0, 1e-6)
        disk.work(0)
        assert disk.metrics().evicted

    assert all(b"other" in keys for _, keys, _ in after_each_cut(prepare, change))


def test_a_bucket_that_an_earlier_release_left_dirty_is_dropped():
    """Release 0.8 did not sync the invalidations of such a bucket, even of write-once values."""
    device = Drive(Random(0))
    with opened(device) as disk:
        write(disk, b"deleted")
    marks = device.files[MARKS]
    (salt,) = struct.unpack_from("<Q", marks, 16)
    struct.pack_into("<I", marks, 4096 + 16, 1)
    struct.pack_into("<Q", marks, 4096, xxh3_64_intdigest(marks[4096 + 8 : 4096 + 88], salt))
    device.power_cut()
    with opened(device) as disk:
        assert (disk.count(0), disk.losses().unsynced) == (0, 1)
