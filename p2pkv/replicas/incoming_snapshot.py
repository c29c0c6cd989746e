"""Stores the pieces of one snapshot in a learner's memory, and on its disk. No network, no clock.

Each value first gets free memory, if there is any. What happens to the others depends on the disk:

- If the disk has room, they go straight to it, so that they evict nothing. Only those that need
  memory evict, such as pinned values, and their victims are written to the disk.
- If the disk is full, that applies only to the blocks from the primary's disk.
- Otherwise they evict values, unless they are marked IF_FREE.

All values are written to the disk, regardless of its admission policy and daily write budget. A
piece is DEFERRED until the disk has accepted them, so the primary sends no faster than it writes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext
from typing import TYPE_CHECKING, NamedTuple

from p2pkv.clock import MILLISECOND_NS, SECOND_NS
from p2pkv.disk.blocks import Block, Disk, WriteOutcome
from p2pkv.errors import ProtocolError
from p2pkv.protocol import payloads, wire
from p2pkv.protocol.arena_layout import ObjectState
from p2pkv.protocol.checksums import checksums_of
from p2pkv.protocol.replica_messages import (
    BATCH,
    HARD_PIN,
    IF_FREE,
    MAY_WAIT,
    SOFT_PIN,
    WRITE_ONCE,
    SyncSession,
)
from p2pkv.protocol.wire import Entry, Snapshot, Status
from p2pkv.replicas.snapshots import allocate, holding
from p2pkv.store.objects import COLD, Object
from p2pkv.types import BucketId, Member

if TYPE_CHECKING:
    from p2pkv.store.store import Store

DISK_WAIT_NS = 2 * SECOND_NS
"""How long a piece waits for the disk before it gets a response, well below the sender's timeout.

A piece without MAY_WAIT then gives up the writes that are left.
"""
BUFFERED_BYTES_MAX = 128 << 20
"""Values that arrive in parts, and go straight to the disk, take at most this much heap memory."""
HUGE_PARTS = 256
"""A value under 1/HUGE_PARTS of the memory finds free memory between a few unfinished values."""

Value = memoryview | bytes | bytearray


class _Unwritten(NamedTuple):
    entry: Entry
    expires_at: int
    value: Value | None
    """None if it has to be read from the store."""
    is_needed: bool
    """True if the value counts as dropped unless it is written."""


class Incoming:
    """One attempt to receive a bucket from its primary. The bucket is already open in the store.

    ``attempts`` returns all attempts that the node is receiving.
    """

    def __init__(
        self,
        store: Store,
        bucket: BucketId,
        source: Member,
        session: SyncSession,
        check: bool = False,
        attempts: Callable[[], Iterable[Incoming]] = tuple,
    ) -> None:
        self.bucket = bucket
        self.source = source
        self.session = session
        self.check = check
        """If True, values are compared with their checksums as they arrive."""
        self.complete = False
        self.dropped = 0
        """The number of values, in the acknowledged pieces, that could not be stored."""
        self.is_writing = False
        """True while the next piece has been stored, and only waits for the disk."""
        self.buffered_bytes = 0
        self._store = store
        self._all = attempts
        self._next = 0
        self._dropping = 0
        self._waiting_since: int | None = None
        self._unwritten: deque[_Unwritten] = deque()
        self._large: tuple[Entry, Object | bytearray] | None = None
        self._filled = 0

    def take(
        self,
        body: Snapshot,
        frames: Sequence[wire.Buffer],
        now: int,
        pulled: Sequence[Object | None] | None = None,
    ) -> Status:
        """Stores one piece, and returns OK, also if it is a repeat.

        The values are in ``frames``, or else have been ``pulled`` into the objects of ``allocate``.
        Returns DEFERRED if the piece must be repeated, CONFLICT if it is out of order, and CORRUPT
        if a checksum is wrong. Raises ProtocolError if it is malformed.
        """
        if not self.expects(body.seq):
            return Status.OK if body.seq < self._next else Status.CONFLICT
        if self._store.tier:
            self._store.tier.disk.keep_blocks(now)
        if not self.is_writing:
            if pulled is None:
                status = self._take_sent(body.entries, frames, now)
            else:
                status = self._take_pulled(body.entries, pulled, now)
            if status:
                return status
        self.is_writing = not self._write(body.entries, now)
        if self.is_writing:
            return Status.DEFERRED
        self.dropped += self._dropping
        self._next, self._dropping, self._waiting_since = self._next + 1, 0, None
        self.complete = body.last
        if self._large is None:
            self.buffered_bytes = 0
        return Status.OK

    def expects(self, seq: int) -> bool:
        """Returns True if this is the number of the next piece."""
        return seq == self._next and not self.complete

    # -- memory

    def allocate(
        self, entries: Sequence[Entry], now: int, values: Sequence[memoryview] | None = None
    ) -> list[Object | None] | None:
        """Removes the old values of a piece's keys, and allocates the new ones.

        The result has None for a deletion, and for a value that gets no memory. It is None itself
        if the piece must be DEFERRED. Raises ProtocolError if an entry is a part of a value.
        Given the ``values``, it also commits them.
        """
        if any(e.piece >= 0 for e in entries):
            raise ProtocolError("a partial value must be sent alone")
        return self._allocate(entries, now, values is None, values)

    def _allocate(
        self,
        entries: Sequence[Entry],
        now: int,
        needs_memory: bool,
        values: Sequence[memoryview] | None = None,
    ) -> list[Object | None] | None:
        store, tier = self._store, self._store.tier
        self.give_up_large()
        store.delete_batch([self.bucket] * len(entries), [e.key for e in entries], now)
        made: list[Object | None] = [None] * len(entries)

        def fill(rows: list[int], evict: bool) -> list[int]:
            items = allocate(store, self.bucket, [entries[i] for i in rows], now, evict=evict)
            for i, item in zip(rows, items, strict=True):
                made[i] = item
                if item and values:
                    store.write(item.offset, values[i])
            if values:
                store.commit_batch(filter(None, items), now, copied=True)
            return [i for i in rows if made[i] is None]

        tried = [i for i, entry in enumerate(entries) if entry.size >= 0]
        # Compaction cannot move uncommitted values, so the others get another try after a commit.
        while (left := fill(tried, evict=False)) and values and len(left) < len(tried):
            tried = left
        if left and entries[0].piece >= 0 and self._awaits_other_values(entries[0]):
            return None
        has_room = bool(left and tier and tier.has_room)
        if left := [i for i in left if self._evicts(entries[i], has_room, needs_memory)]:
            if tier and has_room and tier.disk.is_busy(now) and self._may_wait(entries, now):
                store.abort_batch(filter(None, made))
                return None
            with tier.keeping_evicted() if tier and has_room else nullcontext():
                fill(left, evict=True)
        return made

    def _awaits_other_values(self, entry: Entry) -> bool:
        """Returns True if other snapshots' unfinished values may be all that splits the memory."""
        if not (entry.flags & MAY_WAIT and any(other.has_allocation for other in self._all())):
            return False
        stats = self._store.stats()
        return (
            stats.size_bytes // HUGE_PARTS < entry.size < stats.free_bytes - stats.size_bytes // 16
        )

    def _evicts(self, entry: Entry, disk_has_room: bool, needs_memory: bool) -> bool:
        """Returns True if a value that has found no free memory evicts others."""
        if entry.flags & IF_FREE:
            return False
        if entry.flags & (HARD_PIN | SOFT_PIN):
            return True
        if needs_memory or not self._disk_takes(entry):
            return disk_has_room or not entry.flags & COLD
        return not (disk_has_room or entry.flags & COLD)

    def _take_pulled(
        self, entries: Sequence[Entry], pulled: Sequence[Object | None], now: int
    ) -> Status:
        items = list(filter(None, pulled))
        # Checking one object is enough: allocations are revoked only when the bucket is dropped,
        # which revokes all of them.
        if items and self._store.state_of(items[0]) is not ObjectState.ALLOCATED:
            return Status.CONFLICT
        if self.check and self._store.corrupt_among(items):
            return Status.CORRUPT
        self._store.commit_batch(items, now, copied=True)
        for entry, item in zip(entries, pulled, strict=True):
            self._note_stored(entry, item is not None, None, now)
        return Status.OK

    def _take_sent(
        self, entries: Sequence[Entry], frames: Sequence[wire.Buffer], now: int
    ) -> Status:
        sizes = [e.piece if e.piece >= 0 else max(e.size, 0) for e in entries]
        values = payloads.packed(frames, sizes)
        if len(entries) == 1 and entries[0].piece >= 0:
            return self._take_part(entries[0], values[0], now)
        if self.check and not _is_whole(entries, values):
            return Status.CORRUPT
        made = self.allocate(entries, now, values)
        if made is None:
            return Status.DEFERRED
        for entry, item, value in zip(entries, made, values, strict=True):
            self._note_stored(entry, item is not None, value, now)
        return Status.OK

    def _note_stored(self, entry: Entry, in_memory: bool, value: Value | None, now: int) -> None:
        """Queues a value that has arrived for the disk, or counts it as dropped."""
        if entry.size < 0:
            return
        # An IF_FREE value that did not fit counts as evicted rather than dropped, so that it does
        # not fail a drain. A hard-pinned one counts as dropped even if the disk keeps its bytes.
        is_needed = not (in_memory or entry.flags & IF_FREE)
        is_queued = (in_memory or value is not None) and self._disk_takes(entry)
        is_dropped = is_needed and bool(entry.flags & HARD_PIN or not is_queued)
        self._dropping += is_dropped
        if is_queued:
            expires_at = entry.ttl_ms and now + entry.ttl_ms * MILLISECOND_NS
            may_be_lost = not (is_dropped or entry.flags & IF_FREE)
            self._unwritten.append(_Unwritten(entry, expires_at, value, may_be_lost))

    # -- values that arrive in parts

    def _take_part(self, entry: Entry, value: memoryview, now: int) -> Status:
        if entry.start == 0 and not self._begin_large(entry, now):
            return Status.DEFERRED
        if self._large is None or self._large[0].key != entry.key:
            return Status.OK
        first, target = self._large
        end = entry.start + len(value)
        if entry.start != self._filled or end > first.size or entry.size != first.size:
            raise ProtocolError(f"a piece at {entry.start} of a value of {first.size} bytes")
        if isinstance(target, bytearray):
            target[entry.start : end] = value
        else:
            self._store.arena.write(target.offset + entry.start, value)
            self._store.note_progress([target], now)
        self._filled = end
        return self._end_large(entry, target, now) if end == first.size else Status.OK

    def _begin_large(self, entry: Entry, now: int) -> bool:
        """Finds a place for a value's parts. Returns False if the piece must be DEFERRED."""
        self.give_up_large()
        buffered = sum(other.buffered_bytes for other in self._all())
        may_buffer = buffered + entry.size <= BUFFERED_BYTES_MAX
        made = self._allocate([entry], now, needs_memory=not may_buffer)
        if made is None:
            return False
        self._filled = 0
        if made[0] is not None:
            self._large = entry, made[0]
        elif may_buffer and self._disk_takes(entry):
            self._large, self.buffered_bytes = (entry, bytearray(entry.size)), entry.size
        else:
            self._note_stored(entry, False, None, now)
        return True

    def _end_large(self, entry: Entry, target: Object | bytearray, now: int) -> Status:
        if isinstance(target, bytearray):
            if self.check and not _is_whole([entry], [memoryview(target)]):
                self.give_up_large()
                return Status.CORRUPT
            self._note_stored(entry, False, target, now)
        else:
            if self.check and self._store.corrupt_among([target]):
                self.give_up_large()
                return Status.CORRUPT
            self._store.commit_batch([target], now, copied=True)
            # This is the time to live that is left at the end of the transfer.
            ttl = entry.ttl_ms * MILLISECOND_NS
            # Skip values without a time to live, since the update would rewrite them to disk.
            if ttl or target.ttl_ms:
                self._store.expire_batch([self.bucket], [entry.key], ttl, now)
            self._note_stored(entry, True, None, now)
        self._large = None
        return Status.OK

    @property
    def has_allocation(self) -> bool:
        return self._large is not None and isinstance(self._large[1], Object)

    def give_up_large(self) -> None:
        if self._large is not None and isinstance(self._large[1], Object):
            self._store.abort_batch([self._large[1]])
        self._large, self.buffered_bytes = None, 0

    # -- the disk

    def _disk_takes(self, entry: Entry) -> bool:
        """Returns True if the disk will accept the value, and it could be loaded from there."""
        tier, fits = self._store.tier, entry.size <= self._store.value_bytes_max
        return bool(tier and fits and tier.disk.takes(entry.key, entry.size))

    def _may_wait(self, entries: Sequence[Entry], now: int) -> bool:
        if self._waiting_since is None:
            self._waiting_since = now
        is_repeated = bool(entries and entries[0].flags & MAY_WAIT)
        return is_repeated or now - self._waiting_since < DISK_WAIT_NS

    def _write(self, entries: Sequence[Entry], now: int) -> bool:
        """Writes the piece's values to the disk. Returns False if some have to wait.

        No other write can change their keys meanwhile, since the snapshot is not complete.
        """
        queue, tier = self._unwritten, self._store.tier
        while tier and queue:
            outcome = self._write_one(tier.disk, queue[0], now)
            is_busy = outcome in (WriteOutcome.BUSY, WriteOutcome.OVER_BUDGET)
            if is_busy and self._may_wait(entries, now):
                if not self.is_writing:  # The frames are valid only during the request.
                    self._unwritten = deque(map(_owning, queue))
                return False
            entry, expires_at, _, is_needed = queue.popleft()
            if is_needed and outcome not in (WriteOutcome.BEGUN, WriteOutcome.PRESENT):
                is_gone = self._store.find(self.bucket, entry.key, now) is None
                self._dropping += is_gone and not 0 < expires_at <= now
        return True

    def _write_one(self, disk: Disk, unwritten: _Unwritten, now: int) -> WriteOutcome:
        entry, expires_at, value, _ = unwritten
        flags = entry.flags & (WRITE_ONCE | BATCH)
        block = Block(entry.key, self.bucket, entry.stamp, entry.size, flags, expires_at)
        if value is not None:
            return disk.write(block, value, now, entry.checksum, moved=True)
        with holding(self._store, self.bucket, [entry.key], now) as [item]:
            if item is not None:
                return disk.write(block, self._store.value(item), now, entry.checksum, moved=True)
        return WriteOutcome.PRESENT if disk.find(self.bucket, entry.key, now) else WriteOutcome.OFF


def _owning(unwritten: _Unwritten) -> _Unwritten:
    value = unwritten.value
    return unwritten._replace(value=bytes(value)) if isinstance(value, memoryview) else unwritten


def _is_whole(entries: Sequence[Entry], values: Sequence[memoryview]) -> bool:
    """Returns True if all values that have a checksum match it."""
    summed = [(e, v) for e, v in zip(entries, values, strict=True) if e.checksum and e.size >= 0]
    return checksums_of([v for _, v in summed]) == [e.checksum for e, _ in summed]
