"""One schedule for each step of the proof in ``disk/private.h`` that random faults rarely reach."""

from contextlib import closing, contextmanager
from itertools import count
from random import Random

import pytest
from simulators.memory_device import MARKS, SECTOR, WITNESS, MemoryDevice
from xxhash import xxh3_64_intdigest

from p2pkv.protocol.replica_messages import WRITE_ONCE
from p2pkv.protocol.tenants import prefix_of
from p2pkv.store.disk.blocks import Block

MINUTE, WALL = 60 * 10**9, 18 * 10**17
LARGE = 6000
"""A segment holds only one value of this size."""
TENANT = prefix_of(1, bytes(5))


class Drive(MemoryDevice):
    def __init__(self, segments=8):
        super().__init__(Random(0), segments, 12 << 10)
        self.during_sync = []
        """Each is called as one sync of the marks file returns, which does not cover its writes."""
        self.crashes = None

    def opened(self, **options):
        return closing(self.open(1, 0, WALL, **options))

    def recovered(self, **options):
        with self.opened(**options) as disk:
            return keys_of(disk)

    @contextmanager
    def reordering(self):
        """Collects a copy of the drive for each write to the marks file or the witness file. In
        that copy, the power has failed, and of the unsynced sectors only this one has survived."""
        self.crashes = []
        yield self.crashes
        assert self.crashes
        self.crashes = None

    def _write(self, file, source, length, at):
        result = super()._write(file, source, length, at)
        if self.crashes is not None and file in (MARKS, WITNESS):
            self.crashes.append(copy := Drive(self._size[0]))
            for number, content in self.files.items():
                copy.files[number] = content[:]
                copy._earlier[number] = dict(self._earlier.get(number, {}))
            del copy._earlier[file][at - at % SECTOR]
            copy.lose_cache(kept=0)
        return result

    def _sync(self, file):
        result = super()._sync(file)
        if file == MARKS and self.during_sync:
            self.during_sync.pop()()
        return result


@pytest.fixture
def drive():
    return Drive()


def keys_of(disk):
    return {block.key for block in disk.blocks(None, 0)}


def write(disk, *keys, flags=WRITE_ONCE, size=100, stamp=1):
    for key in keys:
        disk.write(Block(key, 0, stamp, size, flags), bytes(size), 0)


def write_durably(disk, *keys, **how):
    for key in keys:
        write(disk, key, **how)
        disk.work(0)
        assert disk.find(0, key, 0)


def acknowledge(disk, key):
    """Waits as a node does before it responds to a write of the key."""
    disk.await_sync(disk.needed_sync(0, key))


# -- which sync a write waits for


def replace(drive, disk):
    write(disk, b"k", stamp=2)


def drop_bucket(drive, disk):
    disk.drop(0)


def delete_before_a_colliding_key(drive, disk):
    disk.invalidate(0, b"k")
    disk.invalidate(0, COLLIDING)


def delete_during_a_sync(drive, disk):
    drive.during_sync.append(lambda: disk.invalidate(0, b"k"))
    disk.invalidate(0, b"other")
    disk.settle()


def fail_disk(drive, disk, fault="broken"):
    drive.fail(0, fault)
    disk.invalidate(0, b"other")
    assert disk.metrics().error


def overwrite_segment(drive, disk):
    for number in range(20):
        if disk.find(0, b"k", 0):
            write(disk, b"%d" % number, size=LARGE)
            disk.flush()


COLLIDING = next(
    key
    for key in map(b"%d".__mod__, count())
    if (xxh3_64_intdigest(key) ^ xxh3_64_intdigest(b"k")) & 0xFFFF == 0
)


@pytest.mark.parametrize(
    "remove",
    [
        replace,
        drop_bucket,
        delete_before_a_colliding_key,
        delete_during_a_sync,
        fail_disk,
        overwrite_segment,
    ],
)
def test_a_power_cut_after_an_acknowledged_write_does_not_restore_the_old_block(drive, remove):
    with drive.opened() as disk:
        write_durably(disk, b"k", COLLIDING, b"other", size=LARGE)
        remove(drive, disk)
        acknowledge(disk, b"k")
        drive.power_cut(kept=0)
    assert b"k" not in drive.recovered()


@pytest.mark.parametrize("block", ["mutable", "unverified", "write-once"])
def test_a_write_waits_for_a_quota_eviction_only_if_the_block_may_differ(drive, block):
    key, waits = TENANT + b"k", []
    with drive.opened() as disk:
        write_durably(disk, key, flags=0 if block == "mutable" else WRITE_ONCE)
        if block == "unverified":
            disk.mark_unverified(0)
        disk.set_share(1, 0, 1e-6)
        drive.during_sync.append(lambda: waits.append(disk.needed_sync(0, key) > 0))
        disk.work(0)
        assert disk.metrics().evicted
    assert waits == [block != "write-once"]


@pytest.mark.parametrize(("witness", "fault"), [(WITNESS, "broken"), (-1, "eio")])
def test_a_failure_is_recorded_in_either_file_before_the_call_returns(drive, witness, fault):
    with drive.opened(witness=witness) as disk:
        write_durably(disk, b"k", b"other", size=LARGE)
        fail_disk(drive, disk, fault)
        drive.kill()
    assert not drive.recovered(witness=witness)


# -- changes during a sync


def test_bucket_metadata_set_during_a_sync_is_not_durable_before_earlier_invalidations(drive):
    with drive.opened() as disk:
        write_durably(disk, b"k", b"other")
        drive.during_sync.append(lambda: (disk.invalidate(0, b"k"), disk.set_note(0, b"current")))
        disk.invalidate(0, b"other")
        with drive.reordering() as crashes:
            disk.settle()
    for crashed in crashes:
        with crashed.opened() as disk:
            assert not (any(disk.note(0)) and disk.find(0, b"k", 0))


def test_a_bucket_that_changes_during_its_sync_stays_dirty(drive):
    with drive.opened() as disk:
        write_durably(disk, b"k", b"other", flags=0)
        disk.invalidate(0, b"other")
        disk.settle()
        drive.during_sync.append(lambda: disk.invalidate(0, b"k"))
        with drive.reordering() as crashes:
            disk.work(MINUTE)
    assert not any(crashed.recovered() for crashed in crashes)


def test_a_range_that_is_deleted_again_during_its_sweep_stays_deleted(drive):
    with drive.opened() as disk:
        write_durably(disk, b"k1", b"other")
        disk.invalidate_range(0, b"k")
        drive.during_sync.append(lambda: (write(disk, b"k2"), disk.invalidate_range(0, b"k")))
        disk.work(0)
        assert not drive.during_sync
        assert keys_of(disk) == {b"other"}


# -- blocks that are rewritten to outlive their segment

SEGMENTS = 32
"""With so many, the live bits of the two copies are in different sectors."""


def begin_rewrite(disk):
    write(disk, b"k", b"neighbour")
    write_durably(disk, *(b"%d" % number for number in range(SEGMENTS - 6)), size=LARGE)
    write(disk, b"k")
    assert disk.metrics().rewritten


def test_a_rewritten_block_keeps_its_old_copy_until_the_new_one_is_durable():
    drive = Drive(SEGMENTS)
    with drive.opened() as disk:
        begin_rewrite(disk)
        with drive.reordering() as crashes:
            disk.invalidate(0, b"neighbour")
            disk.close()
    assert all(b"k" in crashed.recovered() for crashed in crashes)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_delete_after_a_rewrite_invalidates_both_copies(restarts):
    drive = Drive(SEGMENTS)
    with drive.opened() as disk:
        begin_rewrite(disk)
        if restarts:
            disk.flush()
            drive.kill()
        else:
            write_durably(disk, b"in the next segment", size=LARGE)
            assert disk.invalidate(0, b"k")
    if restarts:
        with drive.opened() as disk:
            assert disk.invalidate(0, b"k")
    assert b"k" not in drive.recovered()


# -- a second crash, during startup


@pytest.mark.parametrize("remove", [drop_bucket, fail_disk])
def test_a_power_cut_during_startup_restores_no_invalidated_block(drive, remove):
    with drive.opened() as disk:
        write_durably(disk, b"k", b"other")
        remove(drive, disk)
        disk.settle()
        drive.kill()
    with drive.reordering() as crashes:
        assert not drive.recovered()
    assert not any(crashed.recovered() for crashed in crashes)


def test_a_lost_page_cache_is_still_detected_after_a_kill_during_startup():
    for step in count():
        drive = Drive()
        with drive.opened() as disk:
            write_durably(disk, b"a", b"b", b"k", b"other", flags=0, size=LARGE)
            for key in b"other", b"k":
                disk.invalidate(0, key)
                acknowledge(disk, key)
            drive.lose_cache(kept=0)
        drive.fail(step, "kill")
        with drive.opened():
            if not drive.killed:
                break
        assert b"k" not in drive.recovered()
    assert step
