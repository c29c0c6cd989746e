"""Comparing this node's buckets with their copies, all the time and slowly, and mending them.

By the protocol copies do not differ, but for what a member gave up for want of room, and bytes
that memory did not keep. Comparing finds these, and would find mistakes of ours.

What a copy lacks, or has another write of, is written again through the log, if all copies have
room for it. What the primary lacks is put back if the copy is of the same write that was corrupt
here, or that this node gave up when it was a backup and now has room for; if no copy is of use,
all give it up. Everything goes through the log, so it takes its place among the writes of clients,
and needs no rules of its own.

Comparing evicts nothing for a copy. For values in use ``server/used_values.py`` does.

Notes are of the memory. A node that has the same write on its disk does not lack it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from random import Random
from typing import Any, NamedTuple, Protocol

from p2pkv import clock
from p2pkv.config import NodeConfig
from p2pkv.errors import ProtocolError
from p2pkv.protocol import wire
from p2pkv.protocol.arena_layout import ObjectState
from p2pkv.protocol.requests import Exchange, Reply, Request
from p2pkv.protocol.responses import Response
from p2pkv.protocol.wire import Kind, Status
from p2pkv.replicas.local_replicas import Replicas
from p2pkv.replicas.snapshots import allocate, entry_of, holding, kept_of
from p2pkv.replicas.state_machine import Journal, RequestOutcome
from p2pkv.store.digests import (
    DOUBTS,
    Difference,
    DigestNote,
    MissingCopies,
    Slice,
    difference,
    key_hash,
    pack,
    slices,
    unpack,
)
from p2pkv.store.objects import METADATA_BYTES, Object, RemovalReason, extent_bytes
from p2pkv.types import BucketId, Member

log = logging.getLogger("p2pkv.comparing")

ANSWER_TIMEOUT_NS = 2 * clock.SECOND_NS
ASKED_MAX = 16
"""How often a copy is asked for a note before it is left for another time."""
RESEND_KEYS = 256
RESEND_BYTES = 16 << 20
"""Written again at once, unless one value is more."""
FETCH_KEYS = 64
SPARE_SHARE = 32
"""One part in so many of the arena is no room: it is left for writes of clients."""


class ComparedCopies(NamedTuple):
    """What one note says, here and at the members that have answered."""

    note: DigestNote
    answers: dict[Member, wire.Compared]
    stamps: dict[Member, dict[int, int]]
    """Of a slice."""
    tenure: int
    """In which this node asked for the note."""


class RequestCarrier(Protocol):
    """Who carries requests to other nodes, as ``AsyncDriver`` does."""

    async def exchange(self, requests: Sequence[Request], deadline_ns: int) -> Sequence[Any]: ...

    async def carry_out(self, exchange: Exchange) -> Sequence[Any]: ...


class AntiEntropy:
    """See the module. Both sides of it: what a primary does, and what its backups answer."""

    def __init__(
        self,
        config: NodeConfig,
        journal: Journal,
        driver: RequestCarrier,
        random: Random,
        now: Callable[[], int] = clock.monotonic,
        has_disk: Callable[[Member], bool] = lambda _: False,
    ) -> None:
        self._has_disk = has_disk
        self._now = now
        self._config = config
        self._journal = journal
        self._store = journal.store
        self._replicas: Replicas = journal.replicas
        self._driver = driver
        self._random = random
        self._turns = journal.turns
        self._missing = MissingCopies()
        self.compared_total = 0
        self.differing_total = 0
        self.stale_total = 0
        self.extra_total = 0
        self.resent_total = 0
        self.resent_bytes_total = 0
        self.restored_total = 0

    @property
    def missing(self) -> int:
        """Copies that members in sync of this node's buckets are known to lack."""
        self._missing.retain(self.in_step())
        return self._missing.total

    @property
    def found_missing(self) -> int:
        """Copies that those members lacked when each bucket was last compared."""
        self._missing.retain(self.in_step())
        return self._missing.found

    def _tell_lacking(self, bucket: int) -> None:
        self._replicas.by_bucket[bucket].note_lacking(self._missing.members(bucket), self._now())

    # -- as primary: when

    async def run(self, dawdle: Callable[[float], Awaitable[None]] = asyncio.sleep) -> None:
        """Compare one bucket after the other until cancelled. ``dawdle`` may sleep longer."""
        every = self._config.compare_every_s / (DOUBTS + 1)
        while every:
            urgent = self._missing.total or (self._turns.in_doubt and self._store.stats().objects)
            pause = asyncio.sleep if urgent else dawdle
            await pause(self._random.uniform(0.9 * every, 1.1 * every))
            await self.tell_dropped()
            in_step = self.in_step()
            self._missing.retain(in_step)
            bucket = self._turns.next(in_step)
            if bucket is not None:
                await self.compare(BucketId(bucket), in_step[bucket])

    def in_step(self) -> dict[int, tuple[Member, ...]]:
        """Our buckets, with the other members in sync."""
        replicas = self._replicas
        found: dict[int, tuple[Member, ...]] = {}
        for bucket in replicas.shared & replicas.served:
            replica = replicas.by_bucket[bucket]
            in_sync = replica.record.in_sync if replica.record else ()
            members = tuple(m for m in in_sync if m in replica.followers)
            if members and len(members) + 1 >= replica.min_in_sync:
                found[bucket] = members
        return found

    # -- comparing

    async def compare(self, bucket: BucketId, members: Sequence[Member]) -> None:
        copies = await self._noted(bucket, None, members)
        if copies is None:
            return
        self.compared_total += 1
        note = copies.note
        differing = [m for m, answer in copies.answers.items() if answer.digest != note.digest]
        if differing:
            self.differing_total += not (self._store.tier or all(map(self._has_disk, differing)))
            resent = self.resent_total
            await self._look_closer(bucket, note.objects, members)
            if self.resent_total > resent:  # pins do not pass to the objects that copies got anew
                self._journal.copied(bucket)
        elif len(copies.answers) == len(members):
            self._missing.set(bucket, {})
            self._tell_lacking(bucket)
        for member, answer in copies.answers.items():
            if answer.room:
                for other in self._missing.buckets(member)[:DOUBTS]:
                    self._turns.doubt(other)

    async def _noted(
        self, bucket: BucketId, part: Slice | None, members: Sequence[Member]
    ) -> ComparedCopies | None:
        """The notes of all copies as of one operation; None if this node made none."""
        tenure = self._replicas.by_bucket[bucket].tenure
        outcome = RequestOutcome(1, lambda done: done.statuses[0])
        self._journal.compare(bucket, part, outcome)
        outcome.close()
        status = await _told(outcome)
        note = self._journal.notes.last(bucket)
        if status is not Status.OK or note is None:
            return None
        copies = ComparedCopies(note, {}, {}, tenure)
        waiting = list(members)
        for _ in range(ASKED_MAX):
            waiting = await self._ask(bucket, copies, waiting)
            if not waiting:
                break
            await asyncio.sleep(self._config.beacon_s / 4)
        return copies

    async def _ask(
        self, bucket: int, copies: ComparedCopies, members: Sequence[Member]
    ) -> list[Member]:
        """Take the answers of those who have come so far; who has not."""
        body = wire.Compare(bucket, copies.note.position)
        requests = [Request(m, Kind.COMPARE, body) for m in members]
        replies = await self._driver.exchange(requests, self._now() + ANSWER_TIMEOUT_NS)
        later: list[Member] = []
        for member, reply in zip(members, replies, strict=True):
            if not isinstance(reply, Reply) or reply.kind != Kind.COMPARED:
                continue
            if reply.body.status:
                later.append(member)
                continue
            try:
                stamps = unpack(b"".join(bytes(frame) for frame in reply.frames))
            except ValueError as e:
                log.warning("bucket %d: %s answers nonsense: %s", bucket, member, e)
                continue
            copies.answers[member] = reply.body
            copies.stamps[member] = stamps
        return later

    async def _look_closer(self, bucket: BucketId, objects: int, members: Sequence[Member]) -> None:
        """Find which objects differ, slice by slice, and mend them."""
        missing = dict.fromkeys(members, 0)
        for part in slices(objects):
            copies = await self._noted(bucket, part, members)
            if copies is None or len(copies.answers) < len(members):
                return
            wanted: set[int] = set()
            for member in members:
                await self._add_stored(bucket, member, copies.note, copies.stamps[member])
                found = difference(copies.note, copies.stamps[member])
                missing[member] += len(found.missing)
                wanted.update(found.missing, found.stale)
                self._report(bucket, member, found, copies.stamps[member])
            await self._mend_extra(bucket, copies)
            if wanted:
                self._resend(bucket, wanted, copies)
        self._missing.set(bucket, missing)
        self._tell_lacking(bucket)

    async def _add_stored(
        self, bucket: int, member: Member, note: DigestNote, stamps: dict[int, int]
    ) -> None:
        """Add to a member's stamps those of our objects that it has on disk alone."""
        found = difference(note, stamps)
        if not (found.missing and note.stamps and self._has_disk(member)):
            return
        missing = {hash_: note.stamps[hash_] for hash_ in found.missing}
        stamps.update(missing)  # also what has left our memory since, and cannot be asked for
        items = [
            o for o in self._store.objects(bucket, 0) if missing.get(key_hash(o.key)) == o.stamp
        ]
        for at in range(0, len(items), RESEND_KEYS):
            offer = wire.Offer(bucket, {o.key: o.stamp for o in items[at : at + RESEND_KEYS]})
            request = Request(member, Kind.OFFER, offer)
            [reply] = await self._driver.exchange((request,), self._now() + ANSWER_TIMEOUT_NS)
            for key in offer.stamps.keys() - kept_of(offer, reply):
                del stamps[key_hash(key)]

    def _report(
        self, bucket: int, member: Member, found: Difference, stamps: Mapping[int, int]
    ) -> None:
        extra = [h for h in found.extra if not self._has_lost(bucket, h, stamps[h])]
        if self._store.tier or self._has_disk(member):
            extra = []  # they are on a disk, or were: nobody is told what goes there or comes back
        self.stale_total += len(found.stale)
        self.extra_total += len(extra)
        if found.stale or extra:
            log.error(
                "bucket %d: the copy of %s has another write of %d objects, and %d that are not "
                "here; they are mended",
                bucket, member, len(found.stale), len(extra),
            )  # fmt: skip

    # -- mending

    def _resend(self, bucket: int, hashes: set[int], copies: ComparedCopies) -> None:
        """Write these objects again, as far as all copies have free memory."""
        answers = copies.answers.values()
        room = min(answer.room for answer in answers)
        largest = min(answer.largest for answer in answers)
        fitting: list[Object] = []
        for item in self._store.objects(bucket, self._now()):
            if key_hash(item.key) in hashes and item.extent_bytes <= min(room, largest):
                fitting.append(item)
                room -= item.extent_bytes
        self.write_again(fitting)

    def write_again(self, items: Iterable[Object]) -> set[int]:
        """Writes the first of these objects to all copies again, and returns their buckets."""
        buckets: set[int] = set()
        sent = total = 0
        for item in items:
            if sent == RESEND_KEYS or total >= RESEND_BYTES:
                break
            if self._is_whole(item) and self._journal.repair(item.bucket, item.key, item):
                sent, total = sent + 1, total + item.size
                buckets.add(item.bucket)
                self._turns.doubt(item.bucket)
        self.resent_total += sent
        self.resent_bytes_total += total
        return buckets

    def _is_whole(self, item: Object) -> bool:
        """What is written again replaces every copy, also the good ones of a corrupt value."""
        with holding(self._store, item.bucket, [item.key], 0) as held:
            corrupt = self._store.corrupt_among(filter(None, held))
            self._store.remove_batch(corrupt, RemovalReason.CORRUPT)
        return not corrupt

    async def _mend_extra(self, bucket: int, copies: ComparedCopies) -> None:
        """Objects that only other copies have. Giving one up takes it from all of them, so each
        is tried first."""
        extra = {m: difference(copies.note, stamps).extra for m, stamps in copies.stamps.items()}
        kept: set[int] = set()
        for member, hashes in extra.items():
            for hash_ in hashes:
                stamp = copies.stamps[member][hash_]
                wanted = hash_ not in kept and self._has_lost(bucket, hash_, stamp)
                if wanted and await self._restore(bucket, member, hash_, stamp, copies.tenure):
                    kept.add(hash_)
        for member, hashes in extra.items():
            if useless := [h for h in hashes if h not in kept][:FETCH_KEYS]:
                fetched, _ = await self._fetch(bucket, member, useless, values=False)
                for entry in fetched:
                    self._journal.repair(bucket, entry.key, None)

    def _has_lost(self, bucket: int, hash_: int, stamp: int) -> bool:
        """Whether that write was corrupt here, or this node gave it up as a backup."""
        given_up = self._journal.given_up.get((bucket, hash_)) == stamp
        return given_up or self._corrupt_sum(bucket, hash_, stamp) is not None

    def _corrupt_sum(self, bucket: int, hash_: int, stamp: int) -> int | None:
        """The checksum of that write (0: not known), if it was corrupt here."""
        was = self._journal.corrupt.get((bucket, hash_))
        return was[1] if was and was[0] == stamp else None

    async def _restore(
        self, bucket: int, member: Member, hash_: int, stamp: int, tenure: int
    ) -> bool:
        """Take back from a copy what this node has lost. False: that copy is of no use. True: it
        is back, or may come at a later turn.

        What was corrupt is not taken without a checksum; what was given up, only if there is room.
        """
        entries, value = await self._fetch(bucket, member, [hash_], values=True)
        if len(entries) != 1 or entries[0].stamp != stamp:
            return True
        entry, checksum = entries[0], self._corrupt_sum(bucket, hash_, stamp)
        expected = checksum or entry.checksum
        if checksum is None and extent_bytes(entry.size) > min(self._room()):
            return False
        if checksum is not None and not expected:
            return False
        [item] = allocate(self._store, bucket, [entry], self._now())
        if item is None:
            return False
        item.checksum = expected
        self._store.acquire_batch([item])  # the bucket may leave while the rest is fetched
        try:
            there = await self._take_rest(item, member, hash_, stamp, value)
            self._store.seal_batch([item])
            whole = there and not self._store.corrupt_among([item])
            # The log knows what was written since the note only if this node has led throughout.
            led = self._replicas.by_bucket[bucket].tenure == tenure
            if whole and led and self._journal.repair(bucket, item.key, item):
                self._journal.given_up.pop((bucket, hash_), None)
                self._journal.corrupt.pop((bucket, hash_), None)
                self.restored_total += 1
            else:
                self._store.abort_batch([item])
            return whole or not there
        finally:
            self._store.release_batch([item])

    async def _take_rest(
        self, item: Object, member: Member, hash_: int, stamp: int, value: bytes
    ) -> bool:
        """Fill the object with ``value`` and what follows it. Whether all of it is there."""
        at = 0
        while self._store.state_of(item) is ObjectState.ALLOCATED and len(value) <= item.size - at:
            self._store.write(item.offset + at, memoryview(value))
            at += len(value)
            if at == item.size:
                return True
            entries, value = await self._fetch(item.bucket, member, [hash_], values=True, start=at)
            if len(entries) != 1 or entries[0].stamp != stamp or not value:
                return False
        return False

    async def _fetch(
        self, bucket: int, member: Member, hashes: Sequence[int], values: bool, start: int = 0
    ) -> tuple[list[wire.Entry], bytes]:
        request = Request(member, Kind.FETCH, wire.Fetch(bucket, list(hashes), values, start))
        exchange = Exchange.between_nodes((request,), self._now(), ANSWER_TIMEOUT_NS)
        [reply] = await self._driver.carry_out(exchange)
        if not isinstance(reply, Reply) or reply.kind != Kind.FETCHED:
            return [], b""
        return reply.body.entries, b"".join(bytes(frame) for frame in reply.frames)

    # -- as backup

    async def tell_dropped(self) -> None:
        """Tell each primary what this node gave up. Comparing finds what gets lost of this."""
        dropped, self._journal.dropped = self._journal.dropped, {}
        told: dict[Member, dict[int, int]] = {}
        for bucket, count in dropped.items():
            replica = self._replicas.get(bucket)
            if replica is not None and replica.record is not None and not replica.tenure:
                told.setdefault(replica.record.primary, {})[bucket] = count
        requests = [Request(m, Kind.DROPPED, wire.DroppedCopies(d)) for m, d in told.items()]
        if requests:
            await self._driver.exchange(requests, self._now() + ANSWER_TIMEOUT_NS)

    def on_dropped(self, member: Member, body: wire.DroppedCopies) -> Response:
        """A backup tells how many copies it has given up."""
        in_step = self.in_step()
        for bucket, count in body.copies.items():
            if member in in_step.get(bucket, ()):
                self._missing.add(bucket, member, count)
                self._tell_lacking(bucket)
                self._turns.doubt(bucket)
        return Kind.PONG, wire.Empty(), ()

    def on_compare(self, body: wire.Compare) -> Response:
        """A primary asks what this copy held at a point of the log."""
        note = self._journal.notes.at(body.bucket, body.position)
        if note is None:
            return Kind.COMPARED, wire.Compared(Status.MOVING), ()
        room, largest = self._room()
        answer = wire.Compared(Status.OK, note.objects, note.digest, room, largest)
        return Kind.COMPARED, answer, (pack(note.stamps),) if note.stamps else ()

    def _room(self) -> tuple[int, int]:
        """Bytes that can be stored without evicting anything, and of the largest free extent."""
        store, space = self._store, self._store.stats()
        spare = store.metadata_limit_bytes // SPARE_SHARE + RESEND_KEYS * METADATA_BYTES
        if space.metadata_bytes + spare > store.metadata_limit_bytes:
            return 0, 0
        return max(0, space.free_bytes - space.size_bytes // SPARE_SHARE), space.largest_free_bytes

    def on_fetch(self, body: wire.Fetch, now: int) -> Response:
        """A primary asks for objects that it lacks. Raises ProtocolError."""
        wanted, bound = set(body.hashes), self._config.limits.message_bytes_max
        if body.start and len(wanted) != 1:
            raise ProtocolError(f"a part of {len(wanted)} values")
        keys = [o.key for o in self._store.objects(body.bucket, now) if key_hash(o.key) in wanted]
        entries: list[wire.Entry] = []
        values: list[bytes] = []
        with holding(self._store, body.bucket, keys, now) as found:
            for item in filter(None, found):
                if body.values and item.size > bound and len(wanted) > 1:
                    continue
                entries.append(entry_of(item.key, item, now))
                if body.values:
                    values.append(bytes(self._store.value(item)[body.start : body.start + bound]))
                    bound -= len(values[-1])
        return Kind.FETCHED, wire.Fetched(entries), [v for v in values if v]


async def _told(outcome: RequestOutcome) -> Status:
    """What became of an operation; STALLED if that is not known in time."""
    told: asyncio.Future[int] = asyncio.get_running_loop().create_future()

    def tell(status: Any) -> None:
        if not told.done():
            told.set_result(status)

    outcome.then(tell)
    try:
        async with asyncio.timeout(ANSWER_TIMEOUT_NS / 1e9):
            return Status(await told)
    except TimeoutError:
        return Status.STALLED
