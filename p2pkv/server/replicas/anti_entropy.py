"""Anti-entropy: slowly and continuously compares a bucket's replicas, and repairs differences.

Replication keeps the copies identical, except for objects that a replica dropped for lack of memory
and bytes that were corrupted in memory. The comparison does not read the values, so it finds a
corrupt object only after a checksum verification has removed that copy. It would also find
differences caused by bugs in p2pkv.

If a backup lacks an object or has a different version, the primary rewrites the object through the
log, provided that all backups have free memory for it. If the primary lacks an object, it restores
the same version from a backup in two cases: its own copy was corrupt, or it dropped the object
while it was a backup and now has memory for it. In any other case, or if no backup's copy is
usable, all replicas drop the object. Every repair goes through the log, so it is ordered with
client writes and needs no special rules.

Anti-entropy uses only free memory for a copy, except when the primary restores an object that was
corrupt. ``server/background/recency_sync.py`` makes backups evict for values that are in use, and
``pin_check.py`` for hard-pinned values.

The replicas compare *notes*: digests of their keys and versions, taken at the same log position
(``store/digests.py``). A note covers only the objects in memory that have no expiry. A node that
has the same version on disk does not count as lacking the object. ``disk_check.py`` covers the
values on disk.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence, Set
from random import Random
from typing import Any, NamedTuple, Protocol

from p2pkv import clock
from p2pkv.config import NodeConfig
from p2pkv.errors import ProtocolError
from p2pkv.protocol import wire
from p2pkv.protocol.arena_layout import ObjectState
from p2pkv.protocol.replica_messages import WRITE_ONCE
from p2pkv.protocol.requests import Exchange, Reply, Request
from p2pkv.protocol.responses import Response
from p2pkv.protocol.tenants import slot_of
from p2pkv.protocol.wire import Kind, Status
from p2pkv.server.replicas.local_replicas import Replicas
from p2pkv.server.replicas.snapshots import allocate, entry_of, holding, kept_of
from p2pkv.server.replicas.state_machine import Journal, RequestOutcome
from p2pkv.store.digests import (
    SUSPECTS_BETWEEN,
    Difference,
    DigestNote,
    MissingCopies,
    Slice,
    difference,
    key_hash,
    pack,
    slices_to_compare,
    unpack,
)
from p2pkv.store.objects import METADATA_BYTES, Object, RemovalReason, extent_bytes
from p2pkv.store.store import ALL
from p2pkv.types import BucketId, Member

log = logging.getLogger("p2pkv.comparing")

RESPONSE_TIMEOUT_NS = 2 * clock.SECOND_NS
ASKED_MAX = 16
"""How often a member's digest is requested before the comparison continues without it."""
RESEND_KEYS = 256
RESEND_BYTES = 16 << 20
"""The most bytes that are rewritten in one batch. The last value may exceed the limit."""
FETCH_KEYS = 64
SPARE_DIVISOR = 32
"""The arena size divided by this is reserved for client writes, and not used for repairs."""


class ComparedCopies(NamedTuple):
    """The digests of one comparison: this node's, and those of the members that have responded."""

    note: DigestNote
    answers: dict[Member, wire.Compared]
    stamps: dict[Member, dict[int, int]]
    """For each member, the write stamps by key hash. Filled only when a slice is compared."""
    primary_epoch: int
    """The epoch in which this node, as primary, requested the digests."""


class RequestCarrier(Protocol):
    """Sends requests to other nodes and returns their responses, as ``AsyncDriver`` does."""

    async def exchange(self, requests: Sequence[Request], deadline_ns: int) -> Sequence[Any]: ...

    async def carry_out(self, exchange: Exchange) -> Sequence[Any]: ...


class AntiEntropy:
    """Both sides of anti-entropy: a primary compares and repairs, and its backups respond."""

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
        self._schedule = journal.schedule
        self._missing = MissingCopies()
        self._turns: dict[int, int] = {}
        """Counts each bucket's slice-by-slice comparisons, to rotate through the slices."""
        self.compared_total = 0
        self.differing_total = 0
        self.stale_total = 0
        self.extra_total = 0
        self.resent_total = 0
        self.resent_bytes_total = 0
        self.restored_total = 0

    @property
    def missing(self) -> int:
        """The number of copies that in-sync members of this node's buckets are known to lack."""
        self._missing.retain(self.in_step(self._missing.counted))
        return self._missing.total

    @property
    def found_missing(self) -> int:
        """The number of copies that in-sync members lacked when each bucket was last compared."""
        self._missing.retain(self.in_step(self._missing.counted))
        return self._missing.found

    def _note_lacking(self, bucket: int) -> None:
        self._replicas.by_bucket[bucket].note_lacking(self._missing.members(bucket), self._now())

    def _check_pins(self, bucket: int) -> None:
        self._replicas.by_bucket[bucket].check_pins()
        self._replicas.settle(self._now())

    # -- as primary: the schedule

    async def run(self, dawdle: Callable[[float], Awaitable[None]] = asyncio.sleep) -> None:
        """Compares one bucket after another until cancelled.

        ``dawdle`` sleeps between two buckets while nothing is urgent, and may sleep longer than
        requested.
        """
        every = self._config.compare_every_s / (SUSPECTS_BETWEEN + 1)
        while every:
            urgent = self._missing.total or (
                self._schedule.in_doubt and self._store.stats().objects
            )
            pause = asyncio.sleep if urgent else dawdle
            await pause(self._random.uniform(0.9 * every, 1.1 * every))
            await self.report_dropped()
            in_step = self.in_step()
            self._missing.retain(in_step)
            bucket = self._schedule.next(in_step)
            if bucket is not None:
                await self.compare(BucketId(bucket), in_step[bucket])

    def in_step(self, among: Set[int] | None = None) -> dict[int, tuple[Member, ...]]:
        """Returns the other in-sync members of each replicated bucket that this node serves.

        Buckets with fewer than ``min_in_sync`` copies are left out, and so are those that are not
        in ``among``, if it is given.
        """
        replicas = self._replicas
        found: dict[int, tuple[Member, ...]] = {}
        for bucket in (
            replicas.shared if among is None else replicas.shared & among
        ) & replicas.served:
            replica = replicas.by_bucket[bucket]
            in_sync = replica.record.in_sync if replica.record else ()
            members = tuple(member for member in in_sync if member in replica.followers)
            if members and len(members) + 1 >= replica.min_in_sync:
                found[bucket] = members
        return found

    # -- comparing

    async def compare(self, bucket: BucketId, members: Sequence[Member]) -> None:
        self._check_pins(bucket)
        copies = await self._noted(bucket, None, members)
        # Each copy erases a removed tenant's values by itself, so they differ until all are done.
        if copies is None or self._store.erasing:
            return
        self.compared_total += 1
        note = copies.note
        differing = [m for m, response in copies.answers.items() if response.digest != note.digest]
        if differing:
            self.differing_total += not (self._store.tier or all(map(self._has_disk, differing)))
            resent = self.resent_total
            await self._look_closer(bucket, note.objects, members)
            # Rewritten objects do not inherit pins on the backups, so the pins are sent again.
            if self.resent_total > resent:
                self._journal.copied(bucket)
        elif len(copies.answers) == len(members):
            self._missing.set(bucket, {})
            self._note_lacking(bucket)
        for member, response in copies.answers.items():
            if response.room:
                for other in self._missing.buckets(member)[:SUSPECTS_BETWEEN]:
                    self._schedule.doubt(other)

    async def _noted(
        self, bucket: BucketId, part: Slice | None, members: Sequence[Member]
    ) -> ComparedCopies | None:
        """Has all replicas compute a digest at one log position, and collects the digests.

        Returns None if this node could not compute its own.
        """
        primary_epoch = self._replicas.by_bucket[bucket].primary_epoch
        outcome = RequestOutcome(1, lambda done: done.statuses[0])
        self._journal.compare(bucket, part, outcome)
        outcome.close()
        status = await _wait_for_status(outcome)
        note = self._journal.notes.last(bucket)
        if status is not Status.OK or note is None:
            return None
        copies = ComparedCopies(note, {}, {}, primary_epoch)
        waiting = list(members)
        for _ in range(ASKED_MAX):
            waiting = await self._query(bucket, copies, waiting)
            if not waiting:
                break
            await asyncio.sleep(self._config.beacon_s / 4)
        return copies

    async def _query(
        self, bucket: int, copies: ComparedCopies, members: Sequence[Member]
    ) -> list[Member]:
        """Adds the members' digests to ``copies``. Returns the members that have none yet."""
        body = wire.Compare(bucket, copies.note.position)
        requests = [Request(m, Kind.COMPARE, body) for m in members]
        replies = await self._driver.exchange(requests, self._now() + RESPONSE_TIMEOUT_NS)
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
                log.warning(
                    "bucket %d: anti-entropy is skipping %s, which sent a malformed response: %s",
                    bucket,
                    member,
                    e,
                )
                continue
            copies.answers[member] = reply.body
            copies.stamps[member] = stamps
        return later

    async def _look_closer(self, bucket: BucketId, objects: int, members: Sequence[Member]) -> None:
        """Finds out which objects differ, slice by slice, and repairs them."""
        missing = dict.fromkeys(members, 0)
        turn = self._turns[bucket] = self._turns.get(bucket, -1) + 1
        lost = (hash_ for of, hash_ in self._journal.corrupt if of == bucket)
        parts = slices_to_compare(objects, turn, lost)
        for part in parts:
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
            await self._repair_extra(bucket, copies)
            if wanted:
                self._resend(bucket, wanted, copies)
        # The counts of a large bucket are estimated from the slices that were compared.
        self._missing.set(
            bucket, {m: (n << parts[0].bits) // len(parts) for m, n in missing.items()}
        )
        self._note_lacking(bucket)

    async def _add_stored(
        self, bucket: int, member: Member, note: DigestNote, stamps: dict[int, int]
    ) -> None:
        """Adds to a member's ``stamps`` those of this node's objects that it has only on disk."""
        found = difference(note, stamps)
        if not (found.missing and note.stamps and self._has_disk(member)):
            return
        missing = {hash_: note.stamps[hash_] for hash_ in found.missing}
        # Assume that the member has them all, until an OFFER request shows otherwise. Objects that
        # have since left this node's memory cannot be checked, and count as present.
        stamps.update(missing)
        here = self._store.with_hashes(bucket, missing, 0)
        items = [o for o in here if missing[key_hash(o.key)] == o.stamp]
        for at in range(0, len(items), RESEND_KEYS):
            offer = wire.Offer(bucket, {o.key: o.stamp for o in items[at : at + RESEND_KEYS]})
            request = Request(member, Kind.OFFER, offer)
            [reply] = await self._driver.exchange((request,), self._now() + RESPONSE_TIMEOUT_NS)
            for key in offer.stamps.keys() - kept_of(offer, reply):
                del stamps[key_hash(key)]

    def _report(
        self, bucket: int, member: Member, found: Difference, stamps: Mapping[int, int]
    ) -> None:
        extra = [h for h in found.extra if not self._has_lost(bucket, h, stamps[h])]
        if self._store.tier or self._has_disk(member):
            # Such objects are or were on a disk, and moves between memory and disk are not
            # replicated.
            extra = []
        self.stale_total += len(found.stale)
        self.extra_total += len(extra)
        if found.stale or extra:
            log.error(
                "bucket %d: the replica on %s has %d values that differ from the primary's, and %d "
                "that the primary lacks; repairing them. Report this as a bug",
                bucket,
                member,
                len(found.stale),
                len(extra),
            )

    # -- repairing

    def _resend(self, bucket: int, hashes: set[int], copies: ComparedCopies) -> None:
        """Replicates the objects with these key hashes again, if they fit on all replicas."""
        responses = copies.answers.values()
        free_bytes = min(response.room for response in responses)
        largest = min(response.largest for response in responses)
        rooms: dict[int, int] = {}
        for response in responses:
            rooms |= {slot: min(n, rooms.get(slot, n)) for slot, n in response.rooms.items()}
        fitting: list[Object] = []
        for item in self._store.with_hashes(bucket, hashes, self._now()):
            slot = slot_of(item.key)
            room = rooms.get(slot, free_bytes)
            if item.extent_bytes <= min(free_bytes, largest, room):
                fitting.append(item)
                free_bytes -= item.extent_bytes
                rooms[slot] = room - item.extent_bytes
        self.write_again(fitting)

    def write_again(self, items: Iterable[Object]) -> set[int]:
        """Replicates objects again, up to the ``RESEND_*`` limits, and returns their buckets."""
        buckets: set[int] = set()
        sent = total = 0
        for item in items:
            if sent == RESEND_KEYS or total >= RESEND_BYTES:
                break
            if self._is_whole(item) and self._journal.repair(item.bucket, item.key, item):
                sent, total = sent + 1, total + item.size
                buckets.add(item.bucket)
                self._schedule.doubt(item.bucket)
        self.resent_total += sent
        self.resent_bytes_total += total
        return buckets

    def _is_whole(self, item: Object) -> bool:
        """Returns True if the value matches its checksum, and otherwise removes it.

        A value that is written again replaces every copy, so a corrupt one would destroy the good
        ones.
        """
        with holding(self._store, item.bucket, [item.key], 0) as held:
            corrupt = self._store.corrupt_among(filter(None, held))
            self._store.remove_batch(corrupt, RemovalReason.CORRUPT)
        return not corrupt

    async def _repair_extra(self, bucket: int, copies: ComparedCopies) -> None:
        """Restores or drops the objects that other copies have and this node lacks.

        Dropping an object removes it from all copies, so each copy is first tried as a source.
        """
        extra = {m: difference(copies.note, stamps).extra for m, stamps in copies.stamps.items()}
        kept: set[int] = set()
        for member, hashes in extra.items():
            for hash_ in hashes:
                stamp = copies.stamps[member][hash_]
                wanted = hash_ not in kept and self._has_lost(bucket, hash_, stamp)
                if wanted and await self._restore(
                    bucket, member, hash_, stamp, copies.primary_epoch
                ):
                    kept.add(hash_)
        for member, hashes in extra.items():
            if useless := [h for h in hashes if h not in kept][:FETCH_KEYS]:
                fetched, _ = await self._fetch(bucket, member, useless, values=False)
                for entry in fetched:
                    self._journal.repair(bucket, entry.key, None)

    def _has_lost(self, bucket: int, hash_: int, stamp: int) -> bool:
        """Returns True if that write was corrupt here, or this node dropped it as a backup."""
        given_up = self._journal.given_up.get((bucket, hash_)) == stamp
        return given_up or self._corrupt_sum(bucket, hash_, stamp) is not None

    def _corrupt_sum(self, bucket: int, hash_: int, stamp: int) -> int | None:
        """Returns the checksum of that write (0 if unknown) if it was corrupt here, else None."""
        was = self._journal.corrupt.get((bucket, hash_))
        return was[1] if was and was[0] == stamp else None

    async def _restore(
        self, bucket: int, member: Member, hash_: int, stamp: int, primary_epoch: int
    ) -> bool:
        """Fetches an object that this node has lost from ``member``, and writes it to the log.

        Returns False if that member's copy is unusable. Returns True if the object is restored, or
        may be restored by a later comparison.

        An object that was corrupt is restored only if a checksum is known. One that was dropped is
        restored only if there is free memory for it.
        """
        entries, value = await self._fetch(bucket, member, [hash_], values=True)
        if len(entries) != 1 or entries[0].stamp != stamp:
            return True
        entry, checksum = entries[0], self._corrupt_sum(bucket, hash_, stamp)
        # The copies of a write-once KV block may be different computations of it.
        expected = (entry.flags & WRITE_ONCE and entry.checksum) or checksum or entry.checksum
        room = self._tenant_rooms().get(slot_of(entry.key), ALL)
        if checksum is None and extent_bytes(entry.size) > min(*self._free_space(), room):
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
            # The log can detect writes since the digest only if this node has remained primary in
            # the same epoch.
            led = self._replicas.by_bucket[bucket].primary_epoch == primary_epoch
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
        """Fills the object with ``value`` and fetches the rest. Returns True if it is complete."""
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
        exchange = Exchange.between_nodes((request,), self._now(), RESPONSE_TIMEOUT_NS)
        [reply] = await self._driver.carry_out(exchange)
        if not isinstance(reply, Reply) or reply.kind != Kind.FETCHED:
            return [], b""
        return reply.body.entries, b"".join(bytes(frame) for frame in reply.frames)

    # -- as backup

    async def report_dropped(self) -> None:
        """Reports to each primary how many copies this node has dropped.

        A report is not repeated: if it is lost, comparing finds the missing copies.
        """
        dropped, self._journal.dropped = self._journal.dropped, {}
        by_primary: dict[Member, dict[int, int]] = {}
        for bucket, count in dropped.items():
            replica = self._replicas.get(bucket)
            if replica is not None and replica.record is not None and not replica.primary_epoch:
                by_primary.setdefault(replica.record.primary, {})[bucket] = count
        requests = [Request(m, Kind.DROPPED, wire.DroppedCopies(d)) for m, d in by_primary.items()]
        if requests:
            await self._driver.exchange(requests, self._now() + RESPONSE_TIMEOUT_NS)

    def on_dropped(self, member: Member, body: wire.DroppedCopies) -> Response:
        """Handles a backup's report of how many copies it has dropped."""
        in_step = self.in_step()
        for bucket, count in body.copies.items():
            if member in in_step.get(bucket, ()):
                self._missing.add(bucket, member, count)
                self._note_lacking(bucket)
                self._check_pins(bucket)
                self._schedule.doubt(bucket)
        return Kind.PONG, wire.Empty(), ()

    def on_compare(self, body: wire.Compare) -> Response:
        """Handles a primary's request for this replica's digest at a log position."""
        note = self._journal.notes.at(body.bucket, body.position)
        if note is None or self._store.erasing:
            return Kind.COMPARED, wire.Compared(Status.MOVING), ()
        fields, rooms = (note.objects, note.digest, *self._free_space()), self._tenant_rooms()
        response = wire.Compared(Status.OK, *fields, rooms)
        return Kind.COMPARED, response, (pack(note.stamps),) if note.stamps else ()

    def _free_space(self) -> tuple[int, int]:
        """Returns how many bytes fit without an eviction, and the largest free extent's size."""
        store, space = self._store, self._store.stats()
        spare = store.metadata_limit_bytes // SPARE_DIVISOR + RESEND_KEYS * METADATA_BYTES
        if space.metadata_bytes + spare > store.metadata_limit_bytes:
            return 0, 0
        free_bytes = max(0, space.free_bytes - space.size_bytes // SPARE_DIVISOR)
        return free_bytes, space.largest_free_bytes

    def _tenant_rooms(self) -> dict[int, int]:
        """Returns the bytes left for repairs under each tenant's memory quota, by tenant slot.

        Tenants without a maximum share are omitted.
        """
        slots = [tenant.slot for tenant in self._store.tenants.present if tenant.memory_max < 1]
        rooms = dict.fromkeys(slots, 0)
        for slot, account in zip(slots, self._store.accounts(slots), strict=True):
            most, keys_most = account.memory_max_bytes, account.metadata_max_bytes
            spare = keys_most // SPARE_DIVISOR + RESEND_KEYS * METADATA_BYTES
            if account.metadata_bytes + spare <= keys_most:
                rooms[slot] = max(0, most - most // SPARE_DIVISOR - account.memory_bytes)
        return rooms

    def on_fetch(self, body: wire.Fetch, now: int) -> Response:
        """Handles a primary's request for objects that it lacks.

        Raises ProtocolError if the request combines a partial value with other values.
        """
        wanted, bound = set(body.hashes), self._config.limits.message_bytes_max
        if body.start and len(wanted) != 1:
            raise ProtocolError(f"a partial fetch must name one value, not {len(wanted)}")
        keys = [o.key for o in self._store.with_hashes(body.bucket, wanted, now)]
        if keys and body.values:
            self._replicas.note_copied(body.bucket, now)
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


async def _wait_for_status(outcome: RequestOutcome) -> Status:
    """Waits for an operation's status. Returns STALLED if it is not known in time."""
    future: asyncio.Future[int] = asyncio.get_running_loop().create_future()

    def resolve(status: Any) -> None:
        if not future.done():
            future.set_result(status)

    outcome.then(resolve)
    try:
        async with asyncio.timeout(RESPONSE_TIMEOUT_NS / 1e9):
            return Status(await future)
    except TimeoutError:
        return Status.STALLED
