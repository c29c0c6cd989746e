"""Checks and compacts a disk tier offline, while no node uses it."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from itertools import groupby, islice
from typing import Final

from p2pkv.store.disk.blocks import Block, Disk, WriteOutcome

AHEAD: Final = 3
"""Compaction reads this many segments ahead, because its writes overwrite the oldest ones."""


def check(disk: Disk, now: int) -> None:
    """Reads every block, which invalidates and counts those that are corrupt."""
    for _ in _segments(disk, now):
        pass


def compact(disk: Disk, now: int) -> None:
    """Rewrites the valid blocks contiguously, in their original order, and frees the rest."""
    segments = _segments(disk, now)
    held = deque(islice(segments, AHEAD))
    while held:
        for block, value in held.popleft():
            disk.invalidate(block.bucket, block.key)
            while disk.write(block, value, now) is WriteOutcome.BUSY:
                disk.flush()
        held.extend(islice(segments, 1))
    disk.flush()
    disk.trim()


def _segments(disk: Disk, now: int) -> Iterator[list[tuple[Block, bytearray]]]:
    """Yields the intact blocks and values of each segment that existed at the start, oldest
    first."""
    present = islice(disk.blocks(None, now), sum(1 for _ in disk.blocks(None, now)))
    for _, group in groupby(present, lambda block: block.segment):
        blocks = list(group)
        values = [bytearray(block.size) for block in blocks]
        read = zip(blocks, values, disk.read(blocks, values), strict=True)
        yield [(block, value) for block, value, checksum in read if checksum is not None]
