"""Snapshot transfer: copies a bucket that is in use to a new replica (a *learner*). Does no I/O.

As in pre-copy live migration, the primary sends all objects, and then those that changed in the
meantime, until little remains or it has made ``PASSES_MAX`` passes. Then comes the cutover (the
*cut*), after which no write commits without the learner's acknowledgement. So the remaining objects
bring the learner to the bucket's exact state as of one log position (``base``), and all later
writes arrive as ordinary replication messages (PREPAREs).

    primary                                 learner
      | SNAPSHOT(nonce, seq 0..)  ------------> |  stores, serves nothing
      | <------------------------ SNAPSHOT_ACK  |
      |  (cut: the learner must acknowledge)    |
      | SNAPSHOT(last, base) -----------------> |  takes PREPAREs from base + 1 on
      | <------------------------ SNAPSHOT_ACK  |
      |  etcd: the learner is in sync, or the next primary

``nonce`` identifies an attempt, and increases with each attempt by a primary. A learner that sees a
higher nonce starts over, and rejects the SNAPSHOT messages (*pieces*) of older attempts. Within an
attempt, pieces are applied exactly once, in ``seq`` order: a duplicate is acknowledged again, and a
gap aborts the attempt.

A piece's values are sent from the primary's memory, and large ones are received straight into the
learner's. Small ones are copied natively, a piece at a time (``store/pieces.py``).

While the learner has an RDMA connection to the primary, a piece is a LOCATED_SNAPSHOT, whose values
the learner pulls by RDMA. If that fails, the same keys are sent again with their bytes.

A restarted learner may have *dormant* values, which survived the restart but are not yet validated
(``store/recovery.py``). The primary first *offers* each value to such a learner, that is, checks
whether the learner already has that version, and sends only the values it missed. The bucket's
tombstones (records of deleted and replaced keys) are sent after the cut.

A learner with a disk responds DEFERRED while its disk is behind, and the primary repeats the piece
(``snapshot_writer.py``).

A learner without a disk receives some values only into its free memory: those on the primary's
disk, and unread blocks that leave their host. Values as large as one that did not fit are not sent.

A learner with a disk also receives the values on the primary's disk (*blocks*), unless a drain's
deadline leaves no time for them. They are also skipped for a backup whose disk is full and that
adds a copy instead of replacing one, as in the rebuild after a node's death. That backup's disk
evicts in write order, so second copies of old blocks would evict newer blocks of the buckets that
it serves. Such a backup receives the values that the primary has in memory, and any other block
when that block is next read. For the same reason, a returning learner with a full disk is not sent
the blocks that it has evicted.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from itertools import groupby, islice
from typing import TYPE_CHECKING, Any, cast

import msgspec
from msgspec.structs import replace

from p2pkv.clock import MILLISECOND_NS, SECOND_NS, Clock
from p2pkv.protocol import wire
from p2pkv.protocol.replica_messages import (
    COPIED,
    HARD_PIN,
    IF_FREE,
    MAY_WAIT,
    PIN_FOLLOWS,
    SOFT_PIN_SHIFT,
)
from p2pkv.protocol.requests import Effect, Exchange, Pause, Reply, Request, RequestResult
from p2pkv.protocol.tenants import slot_of
from p2pkv.protocol.wire import Entry, Kind, Snapshot, Status
from p2pkv.replication import Copy, Replica
from p2pkv.server.replicas.key_pages import KeySet, PagedList
from p2pkv.store.backlog import NO_BUCKET
from p2pkv.store.disk.blocks import Block, Disk
from p2pkv.store.objects import CLIENT_PIN, COLD, DECIDED, NO_EVICTION, Object, RemovalReason
from p2pkv.store.pieces import BucketPieces, HeldPiece
from p2pkv.store.store import ALL, Store
from p2pkv.types import Member

if TYPE_CHECKING:
    from p2pkv.server.replicas.pulling_peers import PullingPeers

PIECE_BYTES = 2 << 20
GROWN_PIECE_BYTES = 8 << 20
"""Pieces from memory grow to this size, since each message costs both event loops CPU time."""
GROWN_PIECE_NS = 100 * MILLISECOND_NS
"""They grow only while such a piece takes less than this, so that progress stays visible."""
PIECE_KEYS = 1024
"""A piece or an offer with this many keys takes the event loop about ten milliseconds."""
NATIVE_PIECE_KEYS = 4096
"""The same if no value needs work in Python, because there are no disks and no dormant values."""
PASSES_MAX = 8
"""The most pre-copy passes over changed keys. The cutover follows, however much is left."""
REST_BYTES = 4 << 20
"""The cutover starts when at most this many bytes are left, which delays commits only briefly."""
ACK_TIMEOUT_NS = 5 * SECOND_NS
ENTRY_BYTES = 64
"""The bytes that each key counts as, in addition to its value."""
UNLOGGED = 1 << 63
"""The stamps of writes without a log have this bit; see ``_native/store/put.c``."""
PULLED_BYTES_PER_S_MIN = 16 << 20
"""The minimum rate of an RDMA pull. Its timeout is ``ACK_TIMEOUT_NS`` plus size over this rate."""
DEFERRED_PAUSE_NS = 20 * MILLISECOND_NS
DEFERRED_MAX_NS = 90 * SECOND_NS
"""How long a piece may wait for the learner's disk. A hung or full drive is noticed sooner."""


class Failed(Exception):
    """The attempt failed, and the primary continues without the learner."""


class NotYet(Failed):
    """The learner has not seen the newest record yet, or its store still prepares the bucket."""


class Rejected(Failed):
    """The learner could not store a hard-pinned value, and the bucket can stay where it is."""


class CutOver(msgspec.Struct, frozen=True):
    """Tells the driver to add the learner to the ack set, so that nothing commits without it.

    The driver returns the last committed sequence number, or None if the snapshot was abandoned.
    """


class Wait(msgspec.Struct, frozen=True):
    """Tells the driver to run a blocking disk call, and to return its result."""

    call: Callable[[], object]


AbilitiesOf = Callable[[Member], wire.Abilities | None]
"""Returns the abilities in a member's WELCOME, or None if that has not come yet."""
HasTime = Callable[[float, int], bool]
"""Given the transfer rate and the current time, returns False if disk blocks must be skipped."""
Steps = Generator[Effect | CutOver | Wait, Any, None]


class OutgoingSnapshot:
    """One attempt to copy a bucket; ``run`` is the generator that does it."""

    def __init__(
        self,
        store: Store,
        replica: Replica,
        copy: Copy,
        bytes_per_s: int,
        piece_bytes: int = PIECE_BYTES,
        piece_keys: int = PIECE_KEYS,
        has_disk: Callable[[Member], bool] = lambda _: False,
        pulling: PullingPeers | None = None,
        abilities: AbilitiesOf = lambda _: wire.Abilities(),
        has_time_for_disk: HasTime = lambda _rate, _now: True,
        is_optional: Callable[[], bool] = lambda: False,
        grown_piece_bytes: int = 0,
        native_piece_keys: int = 0,
    ) -> None:
        self._is_optional = is_optional
        """Returns True if the copy replaces one that could stay."""
        self._disk = store.tier.disk if store.tier and not store.tier.off else None
        self._too_large: dict[int, int] = {}
        """By tenant slot, the smallest value for which a learner without a disk had no memory."""
        self.bucket, self.target, self.session = copy.bucket, copy.to, copy.session
        self._replica = replica
        self.sent_bytes = 0
        self.dropped = 0
        """The number of values that the learner had no space for, or that were given up."""
        self.unread_blocks = 0
        """The number of IF_FREE values from memory that did not fit, which ``dropped`` omits."""
        self._store = store
        self._pieces = BucketPieces(store, copy.bucket)
        self._base = 0
        self._rate = bytes_per_s
        self._piece_bytes = self._next_bytes = piece_bytes
        self._grown_bytes = max(piece_bytes, grown_piece_bytes)
        self._piece_keys = piece_keys
        self._native_keys = max(piece_keys, native_piece_keys)
        self._ahead = piece_keys
        """How many keys are looked up for a piece: not many more than the last piece held."""
        self._seq = 0
        self._dirty: dict[bytes, None] = {}
        self._has_disk = has_disk
        self._pulling = pulling
        self._abilities = abilities
        self._has_time_for_disk = has_time_for_disk
        self._sending_ns = 0
        """The time that ``sent_bytes`` have taken, without the disk's reads."""
        self._sent_keys = KeySet()
        """The keys that were sent or offered. They are only recorded if this node has a disk."""
        self._lacking = PagedList(list[Block])
        """The blocks on disk that were offered, and that the learner does not have."""
        self._has_listed_disk = False
        self._is_late = False
        """True once a drain's deadline has left no time for disk blocks."""
        self._range_deleted = False
        """True if a range delete may have removed sent keys from the disk without listing them."""

    def run(self, clock: Clock) -> Steps:
        """Yields the effects that copy the bucket. Raises Failed if the copy stays incomplete."""
        try:
            self._take_changes()
            # Start with an empty piece. The exchange reveals the learner's abilities, and opens the
            # attempt, so that the learner accepts offers.
            if self._store.tier or self._may_offer():
                yield from self._piece([], [], clock, False)
            if not (self._store.tier or self._learner_writes() or self._has_dormant()):
                self._piece_keys = self._native_keys
            yield from self._scan(clock)
            if disk := self._disk:
                yield from self._send_pinned_blocks(clock, disk)
            if disk and self._has_time(clock()):
                scan = self._scan_disk if self._has_disk(self.target) else self._fill_memory
                yield from scan(clock, disk)
            yield from self._passes(clock)
            base = yield CutOver()
            if base is None:
                raise Failed("the copy was cancelled")
            self._base = base
            yield from self._send_tombstones(clock)
            self._take_changes()
            yield from self._send_range_deletions(clock)
            yield from self._send(clock, list(self._dirty), throttled=False, last=True)
            tier = None if self._has_listed_disk else self._store.tier
            if tier and (held := tier.disk.count(self.bucket)):
                for i, keys in enumerate(self._sent_keys.pages):
                    if i:
                        yield Pause(0)
                    held -= sum(bool(tier.disk.find(self.bucket, key, 0)) for key in keys)
                self.dropped += max(0, held)
        finally:
            self._store.backlog.add(NO_BUCKET, self._sent_keys.free())
            self._store.backlog.add(NO_BUCKET, self._lacking.free())
            copying = self._replica.copying
            if copying is None or copying.taken_back or copying.session == self.session:
                self._store.take_changes(self.bucket, watch=False)

    def clearing(self, now: int) -> Exchange:
        """Returns an empty first piece, which makes the learner drop an earlier partial copy."""
        request = Request(self.target, Kind.SNAPSHOT, self._body([], False))
        return Exchange.between_nodes((request,), now, ACK_TIMEOUT_NS)

    def check_cleared(self, responses: Sequence[RequestResult]) -> None:
        """Raises Failed unless the learner has accepted the piece of ``clearing``."""
        self._check(responses[0], [])

    def _take_changes(self) -> None:
        """Adds the keys that changed since the last call to those that have to be sent.

        The store reports each change only once, so an attempt that was abandoned must not consume
        them, and raises Failed instead.
        """
        copying = self._replica.copying
        if copying is None or copying.session != self.session:
            raise Failed("the copy was cancelled")
        keys = self._store.take_changes(self.bucket, watch=True)
        if keys is None:
            raise Failed("too many keys changed during the copy")
        self._range_deleted |= b"" in keys
        self._dirty.update(dict.fromkeys(filter(None, keys)))

    def _send_range_deletions(self, clock: Clock) -> Steps:
        """Sends deletions for the already transferred keys that a range delete has removed."""
        if not self._range_deleted:
            return
        self._range_deleted = False
        for keys in self._sent_keys.pages:
            found = self._store.presence([self.bucket] * len(keys), keys, 0)
            gone = [key for key, there in zip(keys, found, strict=True) if not there]
            yield from self._send(clock, gone, throttled=False)
            # After the cut, the learner must not seem stuck while it waits for this pass.
            self._replica.note_arrival(self.target, clock())
            yield Pause(0)

    def _scan(self, clock: Clock) -> Steps:
        """Sends the bucket's objects page by page. A short page joins the changed keys instead."""
        self._take_changes()
        for page in self._pieces.pages(self._piece_keys):
            keys = yield from self._offer(clock, page)
            if len(page) == self._piece_keys:
                yield from self._send(clock, keys, throttled=True)
            elif page:
                self._dirty.update(dict.fromkeys(keys))
            else:
                yield Pause(0)
            self._take_changes()  # An abandoned attempt must not take the next one's pages.

    def _passes(self, clock: Clock) -> Steps:
        """Runs the pre-copy passes: sends changed keys until at most ``REST_BYTES`` are left.

        It then sleeps for as long as the remainder would take at the rate limit. The remainder,
        which for a small bucket is everything, is sent after the cutover, when throttling would
        delay commits. A learner's disk may delay them too, so such a learner always gets a pass.
        """
        for done in range(PASSES_MAX):
            yield from self._send_range_deletions(clock)
            left = self._left_bytes()
            if left > REST_BYTES or (left and not done and self._learner_writes()):
                yield from self._send(clock, list(self._dirty), throttled=True)
                continue
            rest_ns = left * SECOND_NS // self._rate
            if rest_ns >= MILLISECOND_NS:
                yield Pause(rest_ns)
            if self._left_bytes() <= REST_BYTES and not self._range_deleted:
                return

    def _left_bytes(self) -> int:
        """Returns how many bytes are left to send. The result is exact up to ``REST_BYTES``."""
        self._take_changes()
        left = ENTRY_BYTES * len(self._dirty)
        if left > REST_BYTES:
            return left
        found = self._store.presence([self.bucket] * len(self._dirty), list(self._dirty), 0)
        return left + sum(item.size for item in found if item)

    def _send(
        self, clock: Clock, keys: Sequence[bytes], throttled: bool, last: bool = False
    ) -> Steps:
        """Sends the objects of these keys, each as it is when its piece is built."""
        if self._store.tier:
            self._sent_keys.update(keys)
        at, disk = 0, self._disk
        # The last piece completes the copy, so nothing can follow it, not even a check of the pins.
        may_end = last and not disk and not (self._is_optional() and self._has_pins())
        while at < len(keys):
            left = len(keys) - at if may_end else 0
            ahead = keys[at : at + self._ahead]
            entries = yield from self._send_located(clock, ahead, throttled, left)
            if not entries:
                entries = yield from self._send_bytes(clock, ahead, throttled, left)
            if not entries:
                yield from self._send_large(clock, keys[at], throttled)
                at += 1
                continue
            if len(entries) == left:
                return
            at += len(entries)
            if disk:
                absent = [e.key for e in entries if e.size < 0 and not e.flags & IF_FREE]
                yield from self._send_stored(clock, disk, absent, throttled)
        if last:
            yield from self._piece([], [], clock, False, last=True)

    def _has_pins(self) -> bool:
        return bool(self._store.stats().hard_pinned_bytes)

    def _holding(
        self, keys: Sequence[bytes], now: int, *, located: bool = False
    ) -> AbstractContextManager[HeldPiece]:
        """Holds the values of as many of the first keys as fit into a piece."""
        return self._pieces.holding(
            keys,
            now,
            self._next_bytes,
            located=located,
            demotes=self._demotes(),
            too_large=self._too_large,
        )

    def _demotes(self) -> bool:
        """Returns True if blocks get a lower priority, because their bucket is leaving this node.

        That is unnecessary if the learner has a disk, which keeps the values evicted from memory.
        """
        record = self._replica.record
        leaves = record is not None and record.primary.node not in record.assigned
        return leaves and not self._has_disk(self.target)

    def _note_taken(self, keys: Sequence[bytes], count: int) -> None:
        """Notes that a piece has the current values of the first ``count`` keys."""
        self._ahead = min(4 * count + 4, self._piece_keys)
        if self._dirty:
            for key in keys[:count]:
                self._dirty.pop(key, None)

    def _send_bytes(
        self, clock: Clock, keys: Sequence[bytes], throttled: bool, left: int
    ) -> Generator[Effect | CutOver | Wait, Any, list[Entry]]:
        """Sends one piece, with as many of ``keys`` as fit, and returns its entries.

        The piece is marked as the snapshot's last if it has ``left`` entries.
        """
        with self._holding(keys, began := clock()) as piece:
            self._note_taken(keys, len(entries := piece.entries))
            if not entries:
                return []
            payload = self._pieces.payload(piece)
            response = yield from self._transmit(entries, payload, clock, len(entries) == left)
        yield from self._end_piece(response, entries, piece.size, began, clock, throttled)
        if throttled and self._demotes():
            yield from self._note_if_full(clock, entries)
        return entries

    def _note_if_full(self, clock: Clock, entries: list[Entry]) -> Steps:
        """Asks whether the last IF_FREE value has found memory, to send no more in vain."""
        for entry in reversed(entries):
            if entry.flags & IF_FREE and entry.size > 0:
                yield from self._unfitted(clock, [entry])
                return

    def _send_located(
        self, clock: Clock, keys: Sequence[bytes], throttled: bool, left: int
    ) -> Generator[Effect | CutOver | Wait, Any, list[Entry]]:
        """Has the learner pull one piece, with as many of ``keys`` as fit, by RDMA.

        Works like ``_send_bytes``, and returns no entries if the caller must use that instead.
        """
        pulling, began = self._pulling, clock()
        if pulling is None or not pulling.can_pull(self.target, began):
            return []
        with self._holding(keys, began, located=True) as held:
            entries, size = held.entries, held.size
            self._note_taken(keys, len(entries))

            def request(piece: Snapshot) -> Request:
                body = wire.LocatedSnapshot(piece, held.offsets, held.versions)
                return Request(self.target, Kind.LOCATED_SNAPSHOT, body)

            timeout_ns = pull_timeout_ns(size) + ACK_TIMEOUT_NS
            body = self._body(entries, len(entries) == left)
            response = yield from self._deliver(body, request, clock, timeout_ns)
        stalled = (status := _status_of(response)) == Status.STALLED
        if stalled or status is None:
            pulling.note_failure(self.target)
        if stalled:
            return []
        yield from self._end_piece(response, entries, size, began, clock, throttled)
        return entries

    def _send_large(self, clock: Clock, key: bytes, throttled: bool) -> Steps:
        """Sends a value that exceeds the piece size, split over several pieces.

        If the value is removed or replaced meanwhile, the learner is told that it is gone.
        """
        self._dirty.pop(key, None)
        with self._holding([key], clock(), located=True) as held:
            [offset], dropped = held.offsets, self.dropped
            value = self._store.arena.view[offset : offset + held.size]
            start = 0
            while start < held.size:
                with self._holding([key], clock(), located=True) as current:
                    [whole] = current.entries
                if current.versions != held.versions:
                    break
                part = value[start : start + self._next_bytes]
                entry = replace(whole, start=start, piece=len(part))
                yield from self._piece([entry], [part], clock, throttled)
                start += len(part)
                if self.dropped > dropped:  # The learner would skip the other parts.
                    return
                if start == held.size:
                    if throttled:
                        yield from self._note_if_full(clock, [entry])
                    return
        yield from self._piece([Entry(key, -1)], [], clock, throttled)

    # -- to a learner that has restarted

    def _has_dormant(self) -> bool:
        abilities = self._abilities(self.target)
        return bool(abilities and abilities.dormant)

    def _may_offer(self) -> bool:
        """Returns True if there may be values to offer to this learner, or tombstones to send."""
        unknown, summary = self._abilities(self.target) is None, self._store.summary(self.bucket)
        if summary and summary.objects and (unknown or self._has_dormant()):
            return True
        return bool(self._store.tombstones(self.bucket))

    def _offer(self, clock: Clock, keys: list[bytes]) -> Generator[Effect, Any, list[bytes]]:
        """Returns the keys to send, omitting values that a restarted learner still has."""
        if not (keys and self._seq and self._has_dormant()):
            return keys
        if self._store.tier:
            self._sent_keys.update(keys)
        with self._pieces.holding(keys, now := clock(), ALL, located=True) as piece:
            entries = piece.entries
        kept = yield from self._kept(entries, now)
        return [key for key in keys if key not in kept]

    def _kept(self, entries: list[Entry], now: int) -> Generator[Effect, Any, set[bytes]]:
        """Offers values to a restarted learner, and returns the keys of those that it has."""
        offer = wire.OfferValues(self.bucket, self.session, self._seq, entries)
        request = Request(self.target, Kind.OFFER_VALUES, offer)
        [response] = yield Exchange.between_nodes((request,), now, ACK_TIMEOUT_NS)
        self._take_changes()
        return _accepted([entry.key for entry in entries], response)

    def _send_tombstones(self, clock: Clock) -> Steps:
        """Sends the bucket's tombstones after the cutover. A failure is safe, and is ignored.

        The learner's record of deleted and replaced keys then only covers less history.
        """
        found = self._store.tombstones(self.bucket)
        if found:
            body = wire.TombstonesAtCut(
                self.bucket, self.session, self._seq, found.since, found.bits
            )
            request = Request(self.target, Kind.TOMBSTONES, body)
            yield Exchange.between_nodes((request,), clock(), ACK_TIMEOUT_NS)

    # -- from this node's disk

    def _has_time(self, now: int) -> bool:
        """Returns False if a drain's limit leaves no time for disk blocks at this copy's speed."""
        rate: float = self._rate
        if self.sent_bytes >= self._piece_bytes:
            rate = self.sent_bytes * SECOND_NS / max(1, self._sending_ns)
        return self._has_time_for_disk(rate, now)

    def _send_pinned_blocks(self, clock: Clock, disk: Disk) -> Steps:
        """Sends the hard-pinned values that are only on disk, however short of room or time."""
        blocks = yield Wait(partial(disk.pinned_blocks, self.bucket, clock()))
        keys = [b.key for b in blocks if b.key not in self._dirty and self._sent_keys.add(b.key)]
        for at in range(0, len(keys), self._piece_keys):
            yield from self._send_stored(clock, disk, keys[at : at + self._piece_keys], True)

    def _scan_disk(self, clock: Clock, disk: Disk) -> Steps:
        """Sends the disk blocks that were not sent from memory, and that the learner lacks."""
        listing, lacking = disk.blocks([self.bucket], clock()), self._lacking
        is_full = has_kept = False
        newest_kept, has_time = 0, True
        while page := (yield Wait(partial(list, islice(listing, self._piece_keys)))):
            if not (has_time := self._has_time(clock())):
                break
            page = [b for b in page if b.key not in self._dirty and self._sent_keys.add(b.key)]
            if not page:
                continue
            stamps = {block.key: block.stamp for block in page if not block.expires_at}
            offer = wire.Offer(self.bucket, stamps, self.session)
            request = Request(self.target, Kind.OFFER, offer)
            [response] = yield Exchange.between_nodes((request,), clock(), ACK_TIMEOUT_NS)
            self._take_changes()
            kept = kept_of(offer, response)
            is_full |= _is_disk_full(offer, response)
            has_kept |= bool(kept)
            for block in page:
                if block.key not in kept:
                    lacking.append(block)
                elif block.stamp < UNLOGGED:
                    newest_kept = max(newest_kept, block.stamp)
        self._has_listed_disk, self._is_late = has_time, not has_time
        spares_disk = is_full and self._replaces_no_copy()
        if spares_disk and not has_kept and not self._is_assigned_primary():
            return
        for page in lacking:
            if spares_disk and has_kept:
                page = _written_after(newest_kept, page)
            yield from self._send_blocks(clock, disk, page)
            yield Pause(0)

    def _fill_memory(self, clock: Clock, disk: Disk) -> Steps:
        """Sends disk blocks to a learner without a disk, until none of a page fits any more."""
        listing = disk.blocks([self.bucket], clock())
        while page := (yield Wait(partial(list, islice(listing, self._piece_keys)))):
            page = [b for b in page if b.key not in self._dirty and self._sent_keys.add(b.key)]
            # A restarted learner may have them in memory, and then no room for a second copy.
            if page and self._has_dormant():
                now = clock()
                entries = [
                    Entry(b.key, b.size, ttl_ms_until(b.expires_at, now), b.flags, stamp=b.stamp)
                    for b in page
                ]
                kept = yield from self._kept(entries, now)
                page = [block for block in page if block.key not in kept]
            before = self.dropped
            yield from self._send_blocks(clock, disk, page)
            if page and self.dropped - before >= len(page):
                return
        self._has_listed_disk = True

    def _send_blocks(self, clock: Clock, disk: Disk, page: list[Block]) -> Steps:
        for piece in in_pieces(iter(page), self._piece_bytes):
            self._is_late = self._is_late or not self._has_time(clock())
            if self._is_late:
                self.dropped += len(piece)
            else:
                yield from self._send_stored(clock, disk, [b.key for b in piece], True)

    def _replaces_no_copy(self) -> bool:
        record = self._replica.record
        return record is not None and all(m.node in record.assigned for m in record.in_sync)

    def _is_assigned_primary(self) -> bool:
        record = self._replica.record
        return record is not None and record.assigned[0] == self.target.node

    def _send_stored(self, clock: Clock, disk: Disk, keys: list[bytes], throttled: bool) -> Steps:
        """Sends disk blocks without loading them into the store.

        A block that changes while it is read is sent again later.
        """
        found = filter(None, (disk.find(self.bucket, key, clock()) for key in keys))
        flags = COLD if self._has_disk(self.target) else COLD | IF_FREE
        for blocks in in_pieces(filter(self._may_fit, found), self._piece_bytes):
            values = [bytearray(block.size) for block in blocks]
            sums = yield Wait(partial(disk.read, blocks, values))
            entries, payload, now = [], list[wire.Buffer](), clock()
            for block, value, checksum in zip(blocks, values, sums, strict=True):
                # The read failed, perhaps only because the block was rewritten.
                if checksum is None:
                    self._dirty[block.key] = None
                elif not 0 < block.expires_at <= now:
                    how = 0 if block.flags & HARD_PIN else flags
                    facts = ttl_ms_until(block.expires_at, now), block.flags | how, checksum
                    entries.append(Entry(block.key, block.size, *facts, stamp=block.stamp))
                    payload += [value] if value else []
            unread_blocks = self.unread_blocks
            if not entries or entries[0].size <= self._piece_bytes:
                yield from self._piece(entries, payload, clock, throttled)
            else:
                for start in range(0, entries[0].size, self._piece_bytes):
                    part = memoryview(payload[0])[start : start + self._piece_bytes]
                    ttl = ttl_ms_until(blocks[0].expires_at, clock())
                    entry = replace(entries[0], ttl_ms=ttl, start=start, piece=len(part))
                    yield from self._piece([entry], [part], clock, throttled)
            self.unread_blocks = unread_blocks  # Blocks from the disk count as dropped instead.
            if optional := [entry for entry in entries if entry.flags & IF_FREE]:
                unfitted = yield from self._unfitted(clock, optional)
                self.dropped += unfitted

    def _may_fit(self, block: Block) -> bool:
        """Returns False, and counts the block as dropped, if it is too large to be read."""
        too_large = self._too_large.get(slot_of(block.key), block.size + 1)
        fits = block.size < too_large or bool(block.flags & HARD_PIN)
        self.dropped += not fits
        return fits

    def _unfitted(self, clock: Clock, entries: list[Entry]) -> Generator[Effect, Any, int]:
        """Asks how many IF_FREE values did not fit, and notes their sizes."""
        offer = wire.Offer(self.bucket, {entry.key: entry.stamp for entry in entries})
        kept = kept_of(offer, (yield from self._ask(Kind.OFFER, offer, clock)))
        lacking = [entry for entry in entries if entry.key not in kept]
        # A value that is gone here as well, or is about to be, may have expired there.
        soon = clock() + MILLISECOND_NS
        found = self._store.presence([self.bucket] * len(lacking), [e.key for e in lacking], soon)
        unfitted = [e for e, there in zip(lacking, found, strict=True) if there or not e.ttl_ms]
        for entry in unfitted:
            slot = slot_of(entry.key)
            self._too_large[slot] = min(entry.size, self._too_large.get(slot, entry.size))
        return len(unfitted)

    # -- one message

    def _piece(
        self,
        entries: list[Entry],
        payload: Sequence[wire.Buffer],
        clock: Clock,
        throttled: bool,
        last: bool = False,
    ) -> Steps:
        began, size = clock(), sum(map(len, payload))
        response = yield from self._transmit(entries, payload, clock, last)
        yield from self._end_piece(response, entries, size, began, clock, throttled)

    def _transmit(
        self, entries: list[Entry], payload: Sequence[wire.Buffer], clock: Clock, last: bool
    ) -> Generator[Effect, Any, RequestResult]:
        def request(piece: Snapshot) -> Request:
            return Request(self.target, Kind.SNAPSHOT, piece, payload)

        return self._deliver(self._body(entries, last), request, clock, ACK_TIMEOUT_NS)

    def _learner_writes(self) -> bool:
        """Returns True if the learner has a disk, even if this node's own has failed."""
        abilities = self._abilities(self.target)
        return self._has_disk(self.target) or bool(abilities and abilities.disk)

    def _deliver(
        self, body: Snapshot, request: Callable[[Snapshot], Request], clock: Clock, timeout_ns: int
    ) -> Generator[Effect, Any, RequestResult]:
        """Sends a piece, and repeats it while the learner waits for its disk or for memory."""
        until = clock() + DEFERRED_MAX_NS
        while True:
            piece, now = body, clock()
            if body.entries and now < until and self._has_time(now):
                first = replace(body.entries[0], flags=body.entries[0].flags | MAY_WAIT)
                piece = replace(body, entries=[first, *body.entries[1:]])
            [response] = yield Exchange.between_nodes((request(piece),), now, timeout_ns)
            if _status_of(response) != Status.DEFERRED or now > until + timeout_ns:
                return cast("RequestResult", response)
            self._take_changes()
            yield Pause(DEFERRED_PAUSE_NS)

    def _ask(self, kind: Kind, body: Any, clock: Clock) -> Generator[Effect, Any, Reply]:
        """Returns the learner's statuses for an offer. Raises Failed if there are none."""
        request = Request(self.target, kind, body)
        [response] = yield Exchange.between_nodes((request,), clock(), ACK_TIMEOUT_NS)
        if not (isinstance(response, Reply) and response.kind == Kind.STATUSES):
            raise Failed(f"{self.target} did not respond to an offer")
        self._take_changes()
        return response

    def _check_pins(self, clock: Clock, entries: list[Entry]) -> Steps:
        """Raises Rejected if the learner lacks a hard-pinned value of the last piece."""
        pinned = [entry for entry in entries if entry.flags & HARD_PIN]
        if not (pinned and self._is_optional()):
            return
        offer = wire.OfferValues(self.bucket, self.session, self._seq, pinned)
        response = yield from self._ask(Kind.OFFER_VALUES, offer, clock)
        if len(response.body.statuses) < len(pinned):
            raise Failed(f"{self.target} has abandoned the copy")
        kept = _accepted((entry.key for entry in pinned), response)
        lacking = [entry.key for entry in pinned if entry.key not in kept]
        if any(self._store.presence([self.bucket] * len(lacking), lacking, clock())):
            raise Rejected(f"{self.target} has no room for a hard-pinned value")

    def _body(self, entries: list[Entry], last: bool) -> Snapshot:
        epoch, nonce = self.session.epoch, self.session.nonce
        return Snapshot(self.bucket, epoch, nonce, self._seq, entries, last, self._base)

    def _end_piece(
        self,
        response: RequestResult,
        entries: list[Entry],
        size: int,
        began: int,
        clock: Clock,
        throttled: bool,
    ) -> Steps:
        """Takes the response to a piece with ``size`` bytes of values, and keeps the rate limit."""
        dropped = self._check(response, entries)
        self._take_changes()
        self._seq += 1
        self.dropped += dropped
        self.unread_blocks += cast("Reply", response).body.unfitted
        if self._too_large:
            self.unread_blocks += sum(e.size < 0 and bool(e.flags & IF_FREE) for e in entries)
        if dropped:
            yield from self._check_pins(clock, entries)
        self.sent_bytes += size
        rest = began + size * SECOND_NS // self._rate - (now := clock())
        self._sending_ns += (took_ns := now - began + max(0, rest))
        if size:
            is_fast = took_ns * self._grown_bytes < size * GROWN_PIECE_NS
            self._next_bytes = self._grown_bytes if is_fast else self._piece_bytes
        if throttled and rest > 0:
            yield Pause(rest)

    def _check(self, response: object, entries: Sequence[Entry]) -> int:
        """Returns how many of a piece's values the learner dropped. Raises Failed if it refused."""
        if not isinstance(response, Reply):
            raise Failed(
                f"{self.target} is not responding: {getattr(response, 'reason', response)}"
            )
        if response.kind != Kind.SNAPSHOT_ACK:
            raise Failed(
                f"{self.target} refused: {getattr(response.body, 'message', response.kind)}"
            )
        ack: wire.SnapshotAck = response.body
        if ack.status in (Status.MOVING, Status.NOT_PRIMARY) and self._seq == 0:
            raise NotYet(f"{self.target} has not seen the assignment yet")
        if ack.status == Status.CORRUPT:
            with holding(self._store, self.bucket, [e.key for e in entries], 0) as sent:
                dropped = self._store.corrupt_among(filter(None, sent))
                self._store.remove_batch(dropped, RemovalReason.CORRUPT)
            raise Failed(f"a value arrived corrupt; {len(dropped)} were corrupt here")
        if ack.status or ack.nonce != self.session.nonce or ack.seq != self._seq:
            status = next((s.name for s in Status if s == ack.status), ack.status)
            raise Failed(f"{self.target} returned status {status} for piece {self._seq}")
        return ack.dropped


def _status_of(response: RequestResult) -> int | None:
    """Returns the status of a piece's acknowledgement, or None if the response is none."""
    if isinstance(response, Reply) and response.kind == Kind.SNAPSHOT_ACK:
        return int(response.body.status)
    return None


def pull_timeout_ns(size: int) -> int:
    """Returns how long a learner may take to pull a piece with this many bytes."""
    return ACK_TIMEOUT_NS + size * SECOND_NS // PULLED_BYTES_PER_S_MIN


def in_pieces(blocks: Iterator[Block], most: int) -> Iterator[list[Block]]:
    """Yields runs of blocks of at most ``most`` bytes. A larger block is a run of its own."""
    run: list[Block] = []
    free_bytes = most
    for block in blocks:
        if run and block.size > free_bytes:
            yield run
            run, free_bytes = [], most
        run.append(block)
        free_bytes -= block.size
    if run:
        yield run


def kept_of(offer: wire.Offer, response: object) -> set[bytes]:
    """Returns the offered keys whose writes the other node says it has."""
    return _accepted(offer.stamps, response)


def _accepted(keys: Iterable[bytes], response: object) -> set[bytes]:
    if not isinstance(response, Reply) or response.kind != Kind.STATUSES:
        return set()
    rows = zip(keys, response.body.statuses, strict=False)
    return {key for key, status in rows if not status}


def _written_after(newest_kept: int, lacking: Sequence[Block]) -> list[Block]:
    """Returns the blocks that a returning learner may have missed, as opposed to evicted.

    These are the blocks with a stamp above ``newest_kept``, the newest that the learner still has.
    Stamps of logged writes increase over time, and stamps of unreplicated writes are higher than
    all of them. Blocks with a time to live are always included, since they were not offered.
    """
    return [block for block in lacking if block.stamp > newest_kept or block.expires_at]


def _is_disk_full(offer: wire.Offer, response: object) -> bool:
    """Returns whether the learner says that it would have to evict blocks for those offered."""
    if not isinstance(response, Reply) or response.kind != Kind.STATUSES:
        return False
    return Status.OUT_OF_MEMORY in response.body.statuses[len(offer.stamps) :]


def ttl_ms_until(expires_at: int, now: int) -> int:
    return max(1, (expires_at - now) // MILLISECOND_NS) if expires_at else 0


@contextmanager
def holding(
    store: Store, bucket: int, keys: Sequence[bytes], now: int
) -> Iterator[list[Object | None]]:
    """Yields the object of each key, or None, with a reference that keeps its bytes in place."""
    items = store.find_batch([bucket] * len(keys), keys, now, hold=True)
    try:
        yield items
    finally:
        store.release_batch(filter(None, items))


def entry_of(key: bytes, item: Object | None, now: int) -> Entry:
    """Returns an object's entry for a repair, or a deletion entry if it is None or has expired."""
    if item is None or 0 < item.expires_at <= now:
        return Entry(key, -1)
    ttl = ttl_ms_until(item.expires_at, now)
    flags = item.flags & COPIED | item.soft_pin_s << SOFT_PIN_SHIFT
    return Entry(key, item.size, ttl, flags, item.checksum, stamp=item.stamp)


def allocate(
    store: Store, bucket: int, entries: Sequence[Entry], now: int, *, evict: bool = True
) -> list[Object | None]:
    """Allocates an object for each entry of ``entry_of``, with None where memory is lacking."""
    made: list[Object | Status] = []
    for (flags, ttl_ms), group in groupby(entries, lambda entry: (entry.flags, entry.ttl_ms)):
        keys, sizes = zip(*[(entry.key, entry.size) for entry in group], strict=True)
        pin = CLIENT_PIN if flags & PIN_FOLLOWS else 0
        made += store.allocate_batch(
            [bucket] * len(keys),
            keys,
            sizes,
            now,
            flags=flags & (COPIED | COLD) | pin | DECIDED | (0 if evict else NO_EVICTION),
            ttl_ms=ttl_ms,
            soft_pin_s=flags >> SOFT_PIN_SHIFT,
        )
    for entry, item in zip(entries, made, strict=True):
        if isinstance(item, Object):
            item.stamp, item.checksum = entry.stamp, entry.checksum
    return [item if isinstance(item, Object) else None for item in made]
