"""A block's expiry changes without the block, and no failure brings an earlier expiry back."""

import errno
import math
import zipfile
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from seeds import new_seed
from simulators.memory_device import MARKS
from test_crash_consistency import (
    LARGE,
    MINUTE,
    SEGMENTS,
    WALL,
    Drive,
    acknowledge,
    begin_rewrite,
    drop_bucket,
    overwrite_segment,
    write,
    write_durably,
)
from test_disk_folders import VALUES, content, fill, opened

from p2pkv import clock
from p2pkv.protocol.replica_messages import HARD_PIN, WRITE_ONCE
from p2pkv.store.disk import folders, reshaping
from p2pkv.store.disk.blocks import Block, WriteOutcome

HOUR = 60 * MINUTE
HEADER_BYTES = 56
"""This is all that release 0.11 writes of the header."""


@pytest.fixture
def drive():
    return Drive()


@pytest.fixture
def paths(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    return [tmp_path / "a", tmp_path / "b"]


def expiries(drive):
    with drive.opened() as disk:
        return {block.key: block.expires_at for block in disk.blocks(None, 0)}


def table_at(disk):
    return -(-reshaping.marks_bytes(disk.shape) // 4096) * 4096


@pytest.mark.parametrize("flags", [0, WRITE_ONCE])
@pytest.mark.parametrize("ends", [(HOUR, MINUTE), (MINUTE, HOUR), (MINUTE, 0)], ids=str)
def test_an_acknowledged_expiry_survives_a_power_cut_and_costs_no_block(drive, ends, flags):
    with drive.opened() as disk:
        write_durably(disk, b"k", b"other", flags=flags)
        before = disk.metrics()
        for end in ends:
            assert disk.set_expiry(0, b"k", end, 0)
        acknowledge(disk, b"k")
        after = disk.metrics()
        drive.power_cut(kept=0)
    assert (after.written_bytes, after.reads) == (before.written_bytes, before.reads)
    for _ in range(2):
        assert expiries(drive) == {b"k": ends[-1], b"other": 0}


@pytest.mark.parametrize(("end", "waits"), [(HOUR, False), (0, False), (MINUTE, True)])
def test_only_an_earlier_expiry_waits_for_a_sync(drive, end, waits):
    with drive.opened() as disk:
        write_durably(disk, b"k")
        disk.set_expiry(0, b"k", 2 * MINUTE, 0)
        acknowledge(disk, b"k")
        assert disk.set_expiry(0, b"k", end, 0)
        assert bool(disk.needed_sync(0, b"k")) == waits
        disk.work(0)  # A node does this once a second.
        drive.power_cut(kept=0)
    assert expiries(drive) == {b"k": end}


def test_a_missing_or_expired_block_gets_no_new_expiry(drive):
    with drive.opened() as disk:
        write_durably(disk, b"k")
        assert not disk.set_expiry(0, b"none", HOUR, 0)
        assert disk.set_expiry(0, b"k", MINUTE, 0)
        assert not disk.set_expiry(0, b"k", HOUR, 2 * MINUTE)


def delete(drive, disk):
    disk.invalidate(0, b"k")


def delete_range(drive, disk):
    disk.invalidate_range(0, b"k")
    disk.settle()


@pytest.mark.parametrize("flags", [0, WRITE_ONCE])
@pytest.mark.parametrize("remove", [delete, delete_range, drop_bucket, overwrite_segment])
def test_an_amendment_restores_no_invalidated_block(drive, remove, flags):
    with drive.opened() as disk:
        write_durably(disk, b"k", size=LARGE, flags=flags)
        disk.set_expiry(0, b"k", HOUR, 0)
        disk.settle()
        remove(drive, disk)
        acknowledge(disk, b"k")
        drive.power_cut(kept=0)
    for _ in range(2):  # The first start forgets the bucket's floor and its range tombstones.
        assert b"k" not in drive.recovered()


def test_both_copies_of_a_block_that_is_being_rewritten_get_the_new_expiry():
    drive = Drive(SEGMENTS)
    with drive.opened() as disk:
        begin_rewrite(disk)
        disk.set_expiry(0, b"k", MINUTE, 0)
        acknowledge(disk, b"k")
        drive.power_cut(kept=0)
    assert expiries(drive)[b"k"] == MINUTE


@pytest.mark.parametrize("damage", ["flipped", "zeroed", "cut off", "release 0.11"])
def test_a_lost_amendment_costs_its_block_instead_of_restoring_the_old_expiry(drive, damage):
    with drive.opened() as disk:
        write_durably(disk, b"k", b"other")
        disk.set_expiry(0, b"k", MINUTE, 0)
        at = table_at(disk)
    marks = drive.files[MARKS]
    if damage == "flipped":
        marks[at + 20] ^= 1
    elif damage == "zeroed":
        marks[at:] = bytes(len(marks) - at)
    elif damage == "cut off":
        del marks[at:]
    else:  # It writes a newer header, and may have deleted the key.
        rest = marks[HEADER_BYTES:]
        with closing(drive.open(1, MINUTE // 2, WALL + MINUTE // 2)):
            pass
        marks[HEADER_BYTES:] = rest
    for _ in range(2):
        with closing(drive.open(1, MINUTE // 2, WALL + MINUTE // 2)) as disk:
            assert [block.key for block in disk.blocks(None, 0)] == [b"other"]


def test_a_full_drive_costs_only_the_block_whose_expiry_changes():
    class FullDrive(Drive):
        end = 1 << 30

        def _write(self, file, source, length, at):
            if file == MARKS and at >= self.end:
                return -errno.ENOSPC
            return super()._write(file, source, length, at)

    drive = FullDrive()
    with drive.opened() as disk:
        write_durably(disk, b"k", b"other")
        drive.end = table_at(disk)
        assert not disk.set_expiry(0, b"k", MINUTE, 0)
        assert not disk.metrics().error
    assert drive.recovered() == {b"other"}


def test_the_table_does_not_grow_with_renewals_or_with_evicted_blocks(drive):
    with drive.opened() as disk:
        for number in range(1000):
            write(disk, key := b"%d" % number, size=1000)
            for end in MINUTE, HOUR:
                assert disk.set_expiry(0, key, end, 0)
            disk.work(0)
        assert len(drive.files[MARKS]) == table_at(disk) + 4096


def crash_while_expiries_change(rng, drive, allowed):
    """Returns after a crash. ``allowed`` has each key's possible stamps and expiries."""
    with drive.opened() as disk:
        found = {b.key: (b.stamp, b.expires_at) for b in disk.blocks(None, 0)}
        assert all(state in allowed[key] for key, state in found.items())
        for key in allowed:
            allowed[key] = [found.get(key)]
        drive.fail(rng.randrange(300), "kill")
        while not drive.killed:
            key, dice = b"%d" % rng.randrange(40), rng.random()
            old, end = disk.find(0, key, 0), rng.randrange(100) * MINUTE
            if dice < 0.3:  # A write of the same stamp rewrites an old block.
                fresh = Block(key, 0, rng.getrandbits(60), 1500, rng.choice([0, WRITE_ONCE]), end)
                block = old if old and dice < 0.15 else fresh
                if block is fresh:
                    disk.invalidate(0, key)
                outcome = disk.write(block, bytes(1500), 0)
                is_stored = outcome in (WriteOutcome.BEGUN, WriteOutcome.PRESENT)
                state = (block.stamp, block.expires_at) if is_stored else None
            elif dice < 0.4:
                disk.invalidate(0, key)
                state = None
            elif dice < 0.8 and old:
                state = (old.stamp, end) if disk.set_expiry(0, key, end, 0) else None
            else:
                disk.work(0)
                continue
            acknowledge(disk, key)
            # A power cut may undo a later expiry, which is acknowledged without a sync.
            is_later = dice >= 0.4 and 0 < old.expires_at < (end or math.inf)
            is_same = dice >= 0.4 and old.expires_at == end
            may_be_undone = drive.killed or is_later or is_same
            allowed[key] = [*allowed.get(key, ()), state] if may_be_undone else [state]
        if rng.random() < 0.7:
            drive.power_cut(kept=rng.choice([0, 0.5, 0.9]))
    return len(found)


@pytest.mark.parametrize("drives", [15, pytest.param(300, marks=pytest.mark.long)])
def test_random_crashes_bring_back_no_earlier_expiry(drives):
    checked = 0
    for _ in range(drives):
        print("seed", seed := new_seed())
        rng, drive, allowed = Random(seed), Drive(), {}
        checked += sum(crash_while_expiries_change(rng, drive, allowed) for _ in range(8))
    assert checked > 15 * drives


@pytest.mark.parametrize("limit", [3 << 20, 8 << 20])
def test_amendments_survive_a_new_limit(paths, limit):
    fill(paths)
    with opened(paths) as disk:
        disk.set_expiry(0, b"30", clock.monotonic() + HOUR, 0)
    with opened(paths, limit) as disk:
        assert content(disk) == VALUES
        assert 0 < disk.find(0, b"30", 0).expires_at - clock.monotonic() <= HOUR


def test_the_sample_with_amendments_is_still_readable(paths, monkeypatch):
    """Never make the sample anew. A killed process left it."""
    with zipfile.ZipFile(Path(__file__).with_name("amendments_1.zip")) as sample:
        sample.extractall(paths[0].parent)
    monkeypatch.setattr(folders, "BOOT_ID", paths[0].parent / "boot_id")
    with opened(paths, 512 << 10) as disk:
        kept = b"untouched", b"extended", b"persistent", b"pinned", b"unpinned"
        assert content(disk) == {key: key * 100 for key in kept}
        blocks = list(disk.blocks(None, 0))
        assert [block.key for block in blocks if block.expires_at] == [b"extended"]
        assert [block.key for block in blocks if block.flags & HARD_PIN] == [b"pinned"]
