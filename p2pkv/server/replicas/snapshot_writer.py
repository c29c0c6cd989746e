"""Stores the pieces of one snapshot in a learner's memory, and on its disk. No network, no clock.

Each value first gets free memory, if there is any. What happens to the others depends on the disk:

- If the disk has room, they go straight to it, so that they evict nothing. Only those that need
  memory evict, such as pinned values, and their victims are written to the disk.
- If the disk is full, that applies only to the blocks from the primary's disk.
- Otherwise they evict values, unless they are marked IF_FREE.

A data connection receives large values straight into the memory that they get (``Placed``). The
others arrive in a buffer, from which one native call copies them.

All values are written to the disk, regardless of its admission policy and daily write budget. A
piece is DEFERRED until the disk has accepted them, so the primary sends no faster than it writes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from p2pkv.clock import MILLISECOND_NS, SECOND_NS
from p2pkv.errors import ProtocolError
from p2pkv.protocol import payloads, wire
from p2pkv.protocol.arena_layout import ObjectState
from p2pkv.protocol.checksums import checksums_of
from p2pkv.protocol.replica_messages import (
    BATCH,
    HARD_PIN,
    IF_FREE,
    MAY_WAIT,
    PIN_FOLLOWS,
    SOFT_PIN,
    SOFT_PIN_SHIFT,
    SOFTENED,
    WRITE_ONCE,
    SyncSession,
)
from p2pkv.protocol.wire import Entry, Snapshot, Status
from p2pkv.server.replicas.snapshots import allocate, holding
from p2pkv.store.disk.blocks import Block, Disk, WriteOutcome
from p2pkv.store.objects import COLD, Object
from p2pkv.store.pieces import BucketPieces
from p2pkv.types import BucketId, Member

if TYPE_CHECKING:
    from p2pkv.store.store import Store

DISK_WAIT_NS = 2 * SECOND_NS
"""How long a piece waits for the disk before it gets a response, well below the sender's timeout.

A piece without MAY_WAIT then gives up the writes that are left.
"""
DISK_TURN_NS = SECOND_NS
"""A piece that has waited this long gets the disk for as long. Otherwise the node's own backlog of
writes would take every buffer that becomes free, and the move would never end."""
BUFFERED_BYTES_MAX = 128 << 20
"""Values that arrive in parts, and go straight to the disk, take at most this much heap memory."""
HUGE_PARTS = 256
"""A value under 1/HUGE_PARTS of the memory finds free memory between a few unfinished values."""
PLACED_BYTES_MIN = 128 << 10
"""Below this mean size, copying a piece's values costs less than finding memory for each first."""

Fill = Callable[[list[int]], list[int]]
"""Gives memory to these rows of a piece by eviction, and returns those that got none."""
Value = memoryview | bytes | bytearray


class _Unwritten(NamedTuple):
    entry: Entry
    expires_at: int
    value: Value | None
    """None if it has to be read from the store."""
    is_needed: bool
    """True if the value counts as dropped unless it is written."""
    in_memory: bool


class Placed(list[memoryview]):
    """The buffers that receive a piece's payload. The caller must ``end`` it after ``take``.

    ``items`` has the object whose memory receives each entry's bytes. Where it has None, the bytes
    go to ``rest``.
    """

    def __init__(self, store: Store, entries: Sequence[Entry], items: list[Object | None]) -> None:
        self._store, self.items = store, items
        self.is_part = entries[0].piece >= 0
        self.is_committed = False
        rows = list(zip(entries, _sizes(entries), items, strict=True))
        self.rest = memoryview(bytearray(sum(size for _, size, item in rows if not item)))
        at = 0
        for entry, size, item in rows:
            if item:
                start = entry.start if self.is_part else 0
                self.append(store.value(item)[start : start + size])
            else:
                self.append(self.rest[at : at + size])
                at += size
        # The references keep the memory from being reused, also if the bucket is dropped.
        self.held = list(filter(None, items))
        store.acquire_batch(self.held)

    def end(self) -> None:
        """Frees the values that were not committed. The arena's buffers are invalid afterwards."""
        held, self.held = self.held, []
        if held and self._store.address:
            self._store.abort_batch(() if self.is_part or self.is_committed else held)
            self._store.release_batch(held)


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
        self.unfitted = 0
        """The number of IF_FREE values that could not be stored, which ``dropped`` omits."""
        self.is_writing = False
        """True while the next piece has been stored, and only waits for the disk."""
        self.buffered_bytes = 0
        self.pinned_early: set[bytes] = set()
        """The keys that have arrived with PIN_FOLLOWS."""
        self._store = store
        self._pieces = BucketPieces(store, bucket)
        self._placed: Placed | None = None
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

        The values are in ``frames``, which may be those of ``place``, or else have been ``pulled``
        into the objects of ``allocate``.
        Returns DEFERRED if the piece must be repeated, CONFLICT if it is out of order, and CORRUPT
        if a checksum is wrong. Raises ProtocolError if it is malformed.
        """
        if not self.expects(body.seq):
            return Status.OK if body.seq < self._next else Status.CONFLICT
        if self._store.tier:
            self._store.tier.disk.keep_blocks(now)
        if not self.is_writing:
            self.pinned_early.update([e.key for e in body.entries if e.flags & PIN_FOLLOWS])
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

    def place(self, entries: Sequence[Entry], size: int, now: int) -> Placed | None:
        """Finds memory for the next piece, before its payload of ``size`` bytes arrives.

        Returns None if the payload has to be received into an ordinary buffer.
        """
        if not entries or size < PLACED_BYTES_MIN * len(entries) or size != sum(_sizes(entries)):
            return None
        if self._store.tier:
            self._store.tier.disk.keep_blocks(now)
        if all(entry.piece < 0 for entry in entries):
            items = self._allocate(entries, now, needs_memory=False, may_retry=True)
        else:
            items = self._place_part(entries[0], now) if len(entries) == 1 else None
        self._placed = Placed(self._store, entries, items) if items and any(items) else None
        return self._placed

    def allocate(self, entries: Sequence[Entry], now: int) -> list[Object | None] | None:
        """Removes the old values of a piece's keys, and allocates the new ones, for a pull.

        The result has None for a deletion, and for a value that gets no memory. It is None itself
        if the piece must be DEFERRED. Raises ProtocolError if an entry is a part of a value.
        """
        if any(e.piece >= 0 for e in entries):
            raise ProtocolError("a partial value must be sent alone")
        return self._allocate(entries, now, needs_memory=True)

    def _allocate(
        self, entries: Sequence[Entry], now: int, *, needs_memory: bool, may_retry: bool = False
    ) -> list[Object | None] | None:
        store = self._store
        self.give_up_large()
        store.delete_batch([self.bucket] * len(entries), [e.key for e in entries], now)
        made: list[Object | None] = [None] * len(entries)

        def fill(rows: list[int], evict: bool = True) -> list[int]:
            items = allocate(store, self.bucket, [entries[i] for i in rows], now, evict=evict)
            for i, item in zip(rows, items, strict=True):
                made[i] = item
            return [i for i in rows if made[i] is None]

        left = fill([i for i, entry in enumerate(entries) if entry.size >= 0], evict=False)
        # Compaction cannot move uncommitted values, so the others get another try after the commit.
        if may_retry and any(made):
            return made
        if self._evict_for(entries, left, fill, needs_memory, now) is None:
            store.abort_batch(filter(None, made))
            return None
        return made

    def _evict_for(
        self, entries: Sequence[Entry], left: list[int], fill: Fill, needs_memory: bool, now: int
    ) -> list[int] | None:
        """Evicts for those of the rows without free memory that may evict.

        Returns the rows that stay without memory, or None if the piece must be DEFERRED.
        """
        if not left:
            return left
        if self._awaits_other_values(entries, left):
            return None
        tier = self._store.tier
        has_room = bool(tier and tier.has_room)
        evicting = [i for i in left if self._evicts(entries[i], has_room, needs_memory)]
        if not evicting:
            return left
        if tier and has_room and tier.disk.is_busy(now) and self._may_wait(entries, now):
            return None
        with tier.keeping_evicted() if tier and has_room else nullcontext():
            stored = set(evicting).difference(fill(evicting))
        return [i for i in left if i not in stored]

    def _awaits_other_values(self, entries: Sequence[Entry], left: list[int]) -> bool:
        """Returns True if other snapshots' unfinished values may be all that splits the memory."""
        others = (other for other in self._all() if other is not self)
        if not (entries[0].flags & MAY_WAIT and any(other.has_allocation for other in others)):
            return False
        stats = self._store.stats()
        least, most = stats.size_bytes // HUGE_PARTS, stats.free_bytes - stats.size_bytes // 16
        return least < most and any(least < entries[i].size < most for i in left)

    def _evicts(self, entry: Entry, disk_has_room: bool, needs_memory: bool) -> bool:
        """Returns True if a value that has found no free memory evicts others."""
        if entry.flags & IF_FREE:
            return False
        if entry.flags & (HARD_PIN | SOFT_PIN | PIN_FOLLOWS):
            return True
        if needs_memory or not self._disk_takes(entry):
            return disk_has_room or not entry.flags & COLD
        return not (disk_has_room or entry.flags & COLD)

    def _commit(self, allocated: Sequence[Object | None], now: int) -> Status:
        """Commits objects whose bytes have arrived."""
        items = list(filter(None, allocated))
        # Checking one object is enough: allocations are revoked only when the bucket is dropped,
        # which revokes all of them.
        if items and self._store.state_of(items[0]) is not ObjectState.ALLOCATED:
            return Status.CONFLICT
        if self.check and self._store.corrupt_among(items):
            return Status.CORRUPT
        self._store.commit_batch(items, now, copied=True)
        return Status.OK

    def _take_pulled(
        self, entries: Sequence[Entry], pulled: Sequence[Object | None], now: int
    ) -> Status:
        if status := self._commit(pulled, now):
            return status
        for entry, item in zip(entries, pulled, strict=True):
            self._note_stored(entry, item is not None, None, now)
        return Status.OK

    def _take_sent(
        self, entries: Sequence[Entry], frames: Sequence[wire.Buffer], now: int
    ) -> Status:
        if isinstance(frames, Placed):
            is_current = frames is self._placed and (frames.held or frames.is_committed)
            return self._take_placed(entries, frames, now) if is_current else Status.CONFLICT
        if len(entries) == 1 and entries[0].piece >= 0:
            [value] = payloads.packed(frames, [entries[0].piece])
            is_deferred = entries[0].start == 0 and not self._begin_large(entries[0], now)
            return Status.DEFERRED if is_deferred else self._take_part(entries[0], value, now)
        payload = memoryview(frames[0] if len(frames) == 1 else b"".join(frames))
        return self._take_copied(entries, payload, now)

    def _take_placed(self, entries: Sequence[Entry], placed: Placed, now: int) -> Status:
        if placed.is_part:
            is_current = self._large is not None and self._large[1] is placed.items[0]
            return self._take_part(entries[0], None, now) if is_current else Status.CONFLICT
        # The values are committed already if the rest was DEFERRED.
        if not placed.is_committed and (status := self._commit(placed.items, now)):
            return status
        placed.is_committed = True
        if rest := [entry for entry, item in zip(entries, placed.items, strict=True) if not item]:
            if any(entry.size >= 0 for entry in rest):
                # The rest may have to move or evict the others, whose bytes the disk still needs.
                if self._store.tier and placed.held:
                    placed[:] = [memoryview(bytes(value)) for value in placed]
                placed.end()
            # Only a piece's first entry has MAY_WAIT.
            rest[0] = replace(rest[0], flags=rest[0].flags | entries[0].flags & MAY_WAIT)
            if status := self._take_copied(rest, placed.rest, now):
                return status
        for entry, item, value in zip(entries, placed.items, placed, strict=True):
            if item:
                self._note_stored(entry, True, value, now)
        return Status.OK

    def _take_copied(self, entries: Sequence[Entry], payload: memoryview, now: int) -> Status:
        """Copies whole values from a buffer into the memory, and queues them for the disk."""
        if self.check and not _is_whole(entries, payload):
            return Status.CORRUPT
        self.give_up_large()
        left = self._pieces.replace(entries, payload, now)
        fill = partial(self._pieces.put, entries, payload, evict=True, now=now)
        if (lacking := self._evict_for(entries, left, fill, False, now)) is None:
            return Status.DEFERRED
        if self._store.tier is None:
            for i in lacking:
                self._note_stored(entries[i], False, None, now)
            return Status.OK
        without_memory = set(lacking)
        for i, value in enumerate(_values(entries, payload)):
            self._note_stored(entries[i], i not in without_memory, value, now)
        return Status.OK

    def _note_stored(self, entry: Entry, in_memory: bool, value: Value | None, now: int) -> None:
        """Queues a value that has arrived for the disk, or counts it as dropped."""
        if entry.size < 0:
            return
        # An IF_FREE value that did not fit counts as evicted rather than dropped, as in any full
        # cache. A hard-pinned one counts as dropped even if the disk keeps its bytes.
        is_needed = not (in_memory or entry.flags & IF_FREE)
        is_queued = (in_memory or value is not None) and self._disk_takes(entry)
        is_dropped = is_needed and bool(entry.flags & HARD_PIN or not is_queued)
        self._dropping += is_dropped
        self.unfitted += bool(entry.flags & IF_FREE) and not (in_memory or is_queued)
        if is_queued:
            expires_at = entry.ttl_ms and now + entry.ttl_ms * MILLISECOND_NS
            may_be_lost = not (is_dropped or entry.flags & IF_FREE)
            self._unwritten.append(_Unwritten(entry, expires_at, value, may_be_lost, in_memory))

    # -- values that arrive in parts

    def _place_part(self, entry: Entry, now: int) -> list[Object | None] | None:
        if (entry.start == 0 and not self._begin_large(entry, now)) or self._large is None:
            return None
        first, target = self._large
        is_next = (entry.key, entry.size, entry.start) == (first.key, first.size, self._filled)
        if not (isinstance(target, Object) and is_next and entry.start + entry.piece <= first.size):
            return None
        return [target] if self._store.state_of(target) is ObjectState.ALLOCATED else None

    def _take_part(self, entry: Entry, value: memoryview | None, now: int) -> Status:
        """Takes the next part of a large value. ``value`` is None if it is in its place already."""
        if self._large is None or self._large[0].key != entry.key:
            return Status.OK
        first, target = self._large
        end = entry.start + entry.piece
        if entry.start != self._filled or end > first.size or entry.size != first.size:
            raise ProtocolError(f"a piece at {entry.start} of a value of {first.size} bytes")
        if isinstance(target, Object):
            self._store.note_progress([target], now)
            if value is not None:
                self._store.arena.write(target.offset + entry.start, value)
        elif value is not None:
            target[entry.start : end] = value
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
            if self.check and not _is_whole([replace(entry, piece=-1)], memoryview(target)):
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
            if ttl or target.ttl_ms:
                self._store.expire_batch([self.bucket], [entry.key], ttl, now)
            self._note_stored(entry, True, None, now)
        self._large = None
        return Status.OK

    @property
    def has_allocation(self) -> bool:
        is_arriving = self._placed and self._placed.held
        return bool(is_arriving) or (self._large is not None and isinstance(self._large[1], Object))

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
        """Notes that the disk is busy. Returns False if the piece must go on without it."""
        if self._waiting_since is None:
            self._waiting_since = now
        if self._store.tier and now - self._waiting_since >= DISK_TURN_NS:
            self._store.tier.pause_queues(now + DISK_TURN_NS)
        is_repeated = bool(entries and entries[0].flags & MAY_WAIT)
        return is_repeated or now - self._waiting_since < DISK_WAIT_NS

    def _write(self, entries: Sequence[Entry], now: int) -> bool:
        """Writes the piece's values to the disk. Returns False if some have to wait.

        No other write can change their keys meanwhile, since the snapshot is not complete.
        """
        queue, tier = self._unwritten, self._store.tier
        while tier and queue:
            first = queue[0].entry
            # At its tenant's maximum share of the disk, a value without memory costs an older one.
            trims = not queue[0].in_memory and tier.exceeds_share(first.key, first.size)
            outcome = self._write_one(tier.disk, queue[0], now)
            is_busy = outcome in (WriteOutcome.BUSY, WriteOutcome.OVER_BUDGET)
            if is_busy and self._may_wait(entries, now):
                if not self.is_writing:  # The frames are valid only during the request.
                    self._unwritten = deque(map(_owning, queue))
                return False
            entry, expires_at, _, is_needed, _ = queue.popleft()
            if is_needed and outcome is WriteOutcome.BEGUN:
                self._dropping += trims
            elif is_needed and outcome is not WriteOutcome.PRESENT:
                is_gone = self._store.find(self.bucket, entry.key, now) is None
                self._dropping += is_gone and not 0 < expires_at <= now
        return True

    def _write_one(self, disk: Disk, unwritten: _Unwritten, now: int) -> WriteOutcome:
        entry, expires_at, value, *_ = unwritten
        flags = entry.flags & (WRITE_ONCE | BATCH | HARD_PIN)
        flags |= HARD_PIN if entry.flags >> SOFT_PIN_SHIFT == SOFTENED else 0
        block = Block(entry.key, self.bucket, entry.stamp, entry.size, flags, expires_at)
        if value is not None:
            return disk.write(block, value, now, entry.checksum, moved=True)
        with holding(self._store, self.bucket, [entry.key], now) as [item]:
            if item is not None:
                return disk.write(block, self._store.value(item), now, entry.checksum, moved=True)
        return WriteOutcome.PRESENT if disk.find(self.bucket, entry.key, now) else WriteOutcome.OFF


def _sizes(entries: Sequence[Entry]) -> list[int]:
    """Returns each entry's bytes in the payload."""
    return [e.piece if e.piece >= 0 else max(e.size, 0) for e in entries]


def _owning(unwritten: _Unwritten) -> _Unwritten:
    value = unwritten.value
    return unwritten._replace(value=bytes(value)) if isinstance(value, memoryview) else unwritten


def _values(entries: Sequence[Entry], payload: memoryview) -> list[memoryview]:
    return payloads.packed([payload] if payload else [], _sizes(entries))


def _is_whole(entries: Sequence[Entry], payload: memoryview) -> bool:
    """Returns True if all values that have a checksum match it."""
    if not any(entry.checksum for entry in entries):
        return True
    rows = zip(entries, _values(entries, payload), strict=True)
    summed = [(entry, value) for entry, value in rows if entry.checksum and entry.size >= 0]
    return checksums_of([value for _, value in summed]) == [entry.checksum for entry, _ in summed]
