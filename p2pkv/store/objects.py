"""What the store tells of itself: objects, reservations, figures. Pure.

They are copies of one moment, with their fields in the order of ``_native/store/python.c``.
"""

from __future__ import annotations

from enum import Flag, IntEnum
from typing import Final

import msgspec

from p2pkv.protocol.arena_layout import GRANULE, HEADER_BYTES
from p2pkv.protocol.replica_messages import WRITE_ONCE

METADATA_BYTES: Final = 128
"""What an object is charged beside its key and its extent."""

CLIENT_PIN, IF_ABSENT, DECIDED, COLD = 8, 16, 32, 256
"""Flags beside those that are replicated; ``_native/store/store.h`` explains them."""


def extent_bytes(size: int) -> int:
    """Bytes of the arena that a value of ``size`` bytes takes, header included."""
    return (size + HEADER_BYTES + GRANULE - 1) & -GRANULE


class Obstacle(Flag):
    """What keeps a put from finding room. Only the last three come together."""

    FULL_INDEX = 1
    """The metadata limit is reached, and too few keys can be evicted."""
    SMALL_MEMORY = 2
    """The value is larger than the memory that the host has given."""
    PINNED_BYTES = 4
    """Hard pins leave fewer bytes than the value has."""
    SCATTERED_PINS = 8
    """Hard pins leave enough bytes, but joining these would move too many."""
    HELD_VALUE = 16
    UNFINISHED_WRITE = 32
    RESERVATION = 64


class RemovalReason(IntEnum):
    """Why an object left."""

    EVICTED = 0
    EXPIRED = 1
    DELETED = 2
    OVERWRITTEN = 3
    DROPPED = 4
    """Its bucket was dropped."""
    CORRUPT = 5
    """Its bytes were no longer those of its checksum."""


class Object(msgspec.Struct, array_like=True, eq=False, gc=False):
    """One value. ``offset`` and ``version`` stay true while it is allocated or held."""

    key: bytes
    bucket: int
    ref: int
    """Its name in the store, which no other object gets."""
    offset: int
    size: int
    version: int
    """What the header before the value says as long as it lies there."""
    flags: int
    ttl_ms: int
    """Until the commit; 0: for ever."""
    expires_at: int
    """From the commit on, in monotonic nanoseconds; 0: never."""
    stamp: int
    """Names the write, the same on all copies. Set it before the commit if a log has decided."""
    checksum: int
    """XXH3 of the value; 0: none. Set it before it is sealed or committed."""

    @property
    def extent_bytes(self) -> int:
        return extent_bytes(self.size)

    @property
    def write_once(self) -> bool:
        return bool(self.flags & WRITE_ONCE)


class Presence(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A key's value, wherever it lies."""

    size: int
    stamp: int
    on_disk: int
    """And not in memory."""


class Reservation(msgspec.Struct, array_like=True, gc=False):
    """Memory that a client fills from its start with values that are not named yet."""

    ref: int = 0
    start: int = 0
    size: int = 0
    """Bytes that are left; 0: it is used up, or there was none."""


class Summary(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The committed objects of a bucket."""

    objects: int
    value_bytes: int
    digest: int
    """The sum of ``digests.mark`` of those that do not expire, in 64 bits."""


class Carried(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """What a bucket has cost the node for a while. Readers in shared memory cost it nothing."""

    size: int
    """Bytes that a move would copy now."""
    reads: int = 0
    read_bytes: int = 0
    puts: int = 0
    put_bytes: int = 0
    evicted_bytes: int = 0
    """By which ``size`` fell for want of room."""


class Loss(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """An object that nobody wanted to go."""

    bucket: int
    key: bytes
    stamp: int
    checksum: int
    reason: RemovalReason


class KeyAges(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """How many seconds ago what happened to a key."""

    written_s: int
    read_s: int | None = None
    """None: not since eviction last passed it. It starts again from 0 after 18 hours."""
    left_s: int | None = None
    reason: RemovalReason | None = None


class Counters(msgspec.Struct, frozen=True):
    """What happened since the start."""

    hits: int
    misses: int
    puts: int
    put_bytes: int
    aborts: int
    moved_bytes: int
    """Of values that were moved to join free memory."""
    refused_memory: int
    refused_quota: int
    refused_size: int
    lost: list[int]
    """Committed objects that left, by Reason."""
    lost_bytes: list[int]
    age_sums: list[int]
    """Their ages together, in whole seconds."""
    ages: list[list[int]]
    """How many of them were below 1, 2, 4, ... seconds old; the last also has all older ones."""


class TierCounts(msgspec.Struct, frozen=True):
    """Values between memory and disk, since the start."""

    queued: int
    taken: int
    """Of those that were queued to be written."""
    over_budget: int
    """Whether the next one waits for the budget."""
    skipped: int
    """Evicted before the disk took them."""
    loaded: int
    loaded_bytes: int
    moves_queued: int
    """Values that came with their bucket. They have a queue of their own."""
    moves_taken: int


class ReaderCounts(msgspec.Struct, frozen=True):
    """What clients on this host found in the index, without asking the node."""

    calls: int
    bytes: int
    hits: int
    misses: int
    present: int
    """Keys that were seen to be there, and not read."""
    absent: int
    torn: int
    """Values that changed while they were copied."""


class StoreStats(msgspec.Struct, frozen=True):
    """The store at one moment. Bytes are those of extents unless they are called value bytes."""

    buckets: int
    objects: int
    allocated: int
    """Objects that are not committed yet."""
    value_bytes: int
    evictable_bytes: int
    hole_bytes: int
    holes: int
    retiring: int
    """Objects that have left and are still held."""
    retiring_bytes: int
    reserved_bytes: int
    hard_pinned: int
    hard_pinned_bytes: int
    metadata_bytes: int
    timed: int
    """Objects that will expire."""
    batch_bytes: int
    size_bytes: int
    """Less than the arena while the host gives no more memory."""
    backed_bytes: int
    """Of those, what has its pages already."""
    hard_pin_quota_bytes: int
    large_hole_bytes: int
    index_entries: int
    counters: Counters
    readers: ReaderCounts

    @property
    def used_bytes(self) -> int:
        return self.backed_bytes - self.hole_bytes

    @property
    def free_bytes(self) -> int:
        return self.size_bytes - self.used_bytes

    @property
    def largest_free_bytes(self) -> int:
        """About what a single value could get without anything being moved."""
        return self.large_hole_bytes + self.size_bytes - self.backed_bytes

    @property
    def fragmentation(self) -> float:
        """Share of the free bytes outside the largest free extent."""
        return 1 - self.largest_free_bytes / self.free_bytes if self.free_bytes else 0.0
