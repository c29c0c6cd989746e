"""Faults at every write and sync: a block may be lost, but none that is void comes back."""

from __future__ import annotations

from random import Random
from typing import get_args

import pytest
from simulators.memory_device import Fault, MemoryDevice

from p2pkv.protocol.replica_messages import WRITE_ONCE
from p2pkv.store.disk.blocks import Block, WriteOutcome
from p2pkv.store.disk.reshaping import RingLayout

BUCKETS, SECOND, WALL = 3, 10**9, 18 * 10**17
KEYS = [(bucket, b"%c%d" % (c, n)) for bucket in range(BUCKETS) for c in b"ab" for n in range(2)]


def value_of(stamp):
    return stamp.to_bytes(4, "little") * (stamp * 337 % 700)


class Life:
    """Random calls, and what was acknowledged: stamps by (bucket, key), notes by bucket."""

    def __init__(self, seed):
        self.rng = Random(seed)
        self.device = MemoryDevice(Random(seed), segments=4, segment_bytes=12 << 10)
        self.told, self.tried, self.limits = {}, {}, {}
        self.stamp = self.now = self.found = 0

    def run(self, calls, power_cut=None):
        """From an opening to a crash."""
        self.disk = self.device.open(BUCKETS, self.now, WALL + self.now, **self.limits)
        if not self.device.killed:
            self.told = self.tried = self.check()
        for _ in range(calls):
            if self.device.killed:
                break
            self.tried = dict(self.told)
            self.call()
            self.disk.settle()
            if not self.device.killed:
                self.told = self.tried
        if not self.device.killed:
            self.check()
        if self.rng.random() < 0.2:
            self.disk.close()
        if power_cut is None:
            self.device.kill()
        else:
            self.rng.choice([self.device.power_cut, self.device.lose_cache])(power_cut)
        self.disk.close()

    def call(self):
        self.stamp += 1
        bucket, key = name = self.rng.choice(KEYS)
        kinds = {"put": 8, "again": 4, "void": 2, "range": 1, "drop": 0.4, "note": 1, "work": 4}
        match self.rng.choices(list(kinds), list(kinds.values()))[0]:
            case "put" | "again" as kind:
                stamp = self.told.get(name, self.stamp) if kind == "again" else self.stamp
                self.tried[name], value = stamp, value_of(stamp)
                flags = WRITE_ONCE * (stamp % 2)
                self.disk.write(Block(key, bucket, stamp, len(value), flags), value, self.now)
            case "void":
                self.forget([name])
                self.disk.invalidate(bucket, key)
            case "range":
                self.forget((bucket, other) for _, other in KEYS if other[0] == key[0])
                self.disk.invalidate_range(bucket, key[:1])
            case "drop":
                self.forget([bucket, *((bucket, other) for _, other in KEYS)])
                self.disk.drop(bucket)
            case "note":
                self.tried[bucket] = b"%d" % self.stamp
                self.disk.set_note(bucket, self.tried[bucket])
            case "work":
                self.now += self.rng.choice([0, 40]) * SECOND
                self.disk.work(self.now) if self.rng.random() < 0.7 else self.disk.flush()

    def forget(self, names):
        for name in names:
            self.tried.pop(name, None)

    def check(self):
        seen = {b: note for b in range(BUCKETS) if (note := self.disk.note(b).rstrip(b"\0"))}
        for name in KEYS:
            if block := self.disk.find(*name, self.now):
                seen[name], target = block.stamp, bytearray(block.size)
                assert self.disk.read([block], [target]) != [None]
                assert target == value_of(block.stamp)
                self.found += 1
        for name, what in seen.items():
            assert what in (self.told.get(name), self.tried.get(name)), name
        return seen


@pytest.mark.long_unless("*-0.5", "kill-None")
@pytest.mark.parametrize("power_cut", [None, 0, 0.5])
@pytest.mark.parametrize("fault", get_args(Fault))
def test_a_fault_at_any_write_or_sync_restores_no_invalidated_block(fault, power_cut):
    def live(step):
        life = Life(f"{fault} {power_cut}")
        life.device.fail(step, fault)
        for calls in (25, 10, 0):
            life.run(calls, power_cut)
        return life

    unharmed = live(10**9)
    assert unharmed.found
    assert unharmed.device.steps > 50
    for step in range(unharmed.device.steps):
        live(step)


@pytest.mark.long_unless("kill-0.5")
@pytest.mark.parametrize(("fault", "power_cut"), [("kill", None), ("kill", 0.5), ("eio", 0)])
def test_a_fault_while_segments_from_before_an_added_drive_are_overwritten(fault, power_cut):
    def live(step):
        life = Life(fault)
        life.limits = RingLayout((96, 0, 32, 64)).options()
        for keys in KEYS[::2], KEYS[1::2]:
            disk = life.device.open(BUCKETS, 0, WALL, **life.limits)
            for bucket, key in keys:
                life.told[bucket, key] = life.stamp = 25
                disk.write(Block(key, bucket, 25, len(value_of(25))), value_of(25), 0)
            disk.close()
        life.limits = RingLayout((1, 32, 33, 0), 1, (3, 5)).options()
        life.device.fail(step, fault)
        for calls in (8, 15, 8, 0):
            life.run(calls, power_cut)
        return life

    unharmed = live(10**9)
    assert unharmed.found > len(KEYS)
    for step in range(unharmed.device.steps):
        live(step)


@pytest.mark.parametrize("blocks", [1, 12], ids=["in a segment", "at its footer"])
def test_a_full_drive_during_a_sync_loses_no_block(blocks):
    device = MemoryDevice(Random(0), segment_bytes=12 << 10)
    disk, values = device.open(1, 0, WALL), {}

    def put(count):
        for stamp in range(len(values) + 1, len(values) + 1 + count):
            value = values[b"%d" % stamp] = bytes([stamp]) * 1000
            assert (
                disk.write(Block(b"%d" % stamp, 0, stamp, len(value)), value, 0)
                is WriteOutcome.BEGUN
            )

    def content():
        found = list(disk.blocks(None, 0))
        targets = [bytearray(block.size) for block in found]
        assert None not in disk.read(found, targets)
        return {block.key: target for block, target in zip(found, targets, strict=True)}

    put(12)
    disk.work(SECOND)
    device.full_at_sync = True
    put(blocks)
    for second in range(2, 30):
        disk.work(second * SECOND)
    assert (disk.metrics().error, disk.metrics().full) == (0, True)
    assert content() == values
    device.full_at_sync = False
    disk.work(30 * SECOND)
    assert not disk.metrics().full
    device.power_cut(kept=0)
    disk.close()
    disk = device.open(1, 0, WALL + 31 * SECOND)
    assert content() == values
    disk.close()


@pytest.mark.parametrize("seed", range(2))
def test_repeated_crashes_restore_no_invalidated_block(seed):
    life = Life(seed)
    for _ in range(400):
        fault = life.rng.choice(["kill"] * 10 + list(get_args(Fault)))
        life.device.fail(life.rng.randrange(60), fault)
        life.device.full = life.rng.random() < 0.1
        life.device.full_at_sync = life.rng.random() < 0.1
        life.limits = {"index_bytes_max": life.rng.choice([0, 0, 6 * 48])}
        life.run(life.rng.randrange(30), life.rng.choice([None, None, 0, 0.5]))
    assert life.found > 400
