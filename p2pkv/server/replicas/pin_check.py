"""Finds the hard-pinned values that a primary's followers lack, and replicates them again.

Anti-entropy's digests cover neither pins nor values with a time to live, and its repairs use only
free memory. So the primary asks its followers for the version and the pins of each hard-pinned
value. It does so with FETCH. A value with a pin from ``pin()`` only has to be in the follower's
memory, since such pins are sent through the log after each snapshot and repair.

A bucket is checked when it gets a new primary or follower, when a backup reports dropped copies,
when anti-entropy compares it, and before a handover. ``replication.py`` acts on the result.

A backup that lacks a hard-pinned value, or has softened its pin, makes the bucket under-replicated.
Until it has all pins, the primary does not hand the bucket over to it, unless the primary has to
leave and no other backup lacks fewer.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from random import Random
from typing import NamedTuple

from p2pkv import clock
from p2pkv.protocol import wire
from p2pkv.protocol.replica_messages import HARD_PIN, SOFT_PIN
from p2pkv.protocol.requests import Reply, Request
from p2pkv.protocol.wire import Kind
from p2pkv.server.replicas.anti_entropy import RESEND_KEYS, RESPONSE_TIMEOUT_NS, RequestCarrier
from p2pkv.server.replicas.backup_check import COMMIT_BEACONS
from p2pkv.server.replicas.state_machine import Journal
from p2pkv.store.digests import key_hash
from p2pkv.store.objects import CLIENT_PIN, Object
from p2pkv.types import Member

HANDOVERS_MAX = 32
"""This many buckets are checked at a time for handovers, which do not wait for other checks."""
PAGE_PAUSE_S = 0.02
"""The other checks take this long for each page of values, so that they cost little CPU time."""
ROUND_PAUSE_S = 1.0
LACKING_MAX = 4096
"""The check of a follower ends when it lacks this many values of the bucket."""
BACKOFF_MAX_NS = 60 * clock.SECOND_NS


class _Lack(NamedTuple):
    item: Object
    is_softened: bool
    """The follower has the value but no room for its pin, so sending it again would not help."""


class _Repair(NamedTuple):
    values: int
    backoff_ns: int
    next_ns: int


class PinCheck:
    """Checks the buckets that the replicas name. ``write_again`` replicates values again."""

    def __init__(
        self,
        journal: Journal,
        driver: RequestCarrier,
        write_again: Callable[[Iterable[Object]], set[int]],
        beacon_s: float,
        random: Random,
        now: Callable[[], int] = clock.monotonic,
    ) -> None:
        self._journal = journal
        self._store = journal.store
        self._replicas = journal.replicas
        self._driver = driver
        self._write_again = write_again
        self._commit_s = COMMIT_BEACONS * beacon_s
        self._random = random
        self._now = now
        self._due: set[int] = set()
        self._any_due = asyncio.Event()
        self._handovers: asyncio.Queue[int] = asyncio.Queue()
        self._handing: set[int] = set()
        """The buckets that are in ``_handovers``, or are being checked for a handover."""
        self._repairs: dict[int, _Repair] = {}
        self._replicas.check_pins = self._request

    def _request(self, bucket: int, for_handover: bool) -> None:
        if not for_handover:
            self._due.add(bucket)
            self._any_due.set()
        elif bucket not in self._handing:
            self._handing.add(bucket)
            self._handovers.put_nowait(bucket)

    async def run(self) -> None:
        """Checks buckets until cancelled."""
        async with asyncio.TaskGroup() as group:
            for _ in range(HANDOVERS_MAX):
                group.create_task(self._check_for_handovers())
            while await self._any_due.wait():
                self._any_due.clear()
                await self._check_due()
                await asyncio.sleep(ROUND_PAUSE_S)

    async def _check_for_handovers(self) -> None:
        while True:
            bucket = await self._handovers.get()
            await self.check(bucket, for_handover=True)
            self._handing.remove(bucket)

    async def _check_due(self) -> None:
        async with asyncio.TaskGroup() as group:
            for bucket in sorted(self._due):
                self._due.remove(bucket)
                group.create_task(self.check(bucket))
                summary = self._store.summary(bucket)
                pages = 1 + (summary.objects // RESEND_KEYS if summary else 0)
                await asyncio.sleep(pages * PAGE_PAUSE_S)

    async def check(self, bucket: int, *, for_handover: bool = False) -> None:
        """Tells the bucket's replica what each follower lacks, and repairs some of that."""
        replica = self._replicas.by_bucket[bucket]
        followers = {m: f for m, f in replica.followers.items() if f.confirmed}
        found = await self._compare(bucket, list(followers))
        if any(found.values()):
            # A follower applies a write only when it learns of the commit.
            await asyncio.sleep(self._commit_s)
            for member, lacks in found.items():
                found[member] = lacks and await self._confirm(bucket, member, lacks)
        now = self._now()
        for member, follower in followers.items():
            # A member that has left and returned meanwhile has another copy.
            if replica.followers.get(member) is follower:
                lacks = found[member]
                replica.note_pins(member, None if lacks is None else len(lacks), now)
        self._replicas.settle(now)
        lacking = (lack for lacks in found.values() for lack in lacks or ())
        self._repair(bucket, {x.item.key: x.item for x in lacking if not x.is_softened}.values())
        if any(lacks != [] for lacks in found.values()):
            self._request(bucket, False)
        elif found and not for_handover:
            # A follower may have got a value only after its ``pin()``, which no response shows.
            self._journal.copied(bucket)

    async def _compare(
        self, bucket: int, members: Sequence[Member]
    ) -> dict[Member, list[_Lack] | None]:
        """Returns what each member seems to lack, or None for one that has not responded."""
        found: dict[Member, list[_Lack] | None] = {member: [] for member in members}
        async for page in self._pages(bucket):
            asked = {m: x for m, x in found.items() if x is not None and len(x) < LACKING_MAX}
            if not asked:
                break
            for member, so_far in asked.items():
                lacks = await self._ask(bucket, member, page)
                found[member] = None if lacks is None else so_far + lacks
        return found

    async def _pages(self, bucket: int) -> AsyncIterator[list[Object]]:
        after = b""
        while self._store.hard_pins(bucket):
            for _ in self._store.sorting(bucket):
                await asyncio.sleep(0)
            page, after = self._store.hard_pinned(bucket, self._now(), after, RESEND_KEYS)
            if not after:
                return
            yield page
            await asyncio.sleep(0)

    async def _confirm(
        self, bucket: int, member: Member, suspected: Sequence[_Lack]
    ) -> list[_Lack] | None:
        """Returns the values that ``member`` still lacks, and that are unchanged on this node."""
        confirmed: list[_Lack] = []
        for at in range(0, len(suspected), RESEND_KEYS):
            items = [lack.item for lack in suspected[at : at + RESEND_KEYS]]
            if (lacks := await self._ask(bucket, member, items)) is None:
                return None
            keys = [lack.item.key for lack in lacks]
            here = self._store.find_batch([bucket] * len(keys), keys, self._now())
            confirmed += (
                lack
                for lack, item in zip(lacks, here, strict=True)
                if item and item.stamp == lack.item.stamp and item.flags & (HARD_PIN | CLIENT_PIN)
            )
        return confirmed

    async def _ask(
        self, bucket: int, member: Member, items: Sequence[Object]
    ) -> list[_Lack] | None:
        """Returns the values that ``member`` does not have hard-pinned, or None if it is silent."""
        if not items:
            return []
        request = Request(member, Kind.FETCH, wire.Fetch(bucket, [key_hash(o.key) for o in items]))
        [reply] = await self._driver.exchange((request,), self._now() + RESPONSE_TIMEOUT_NS)
        if not isinstance(reply, Reply) or reply.kind != Kind.FETCHED:
            return None
        flags = {(entry.key, entry.stamp): entry.flags for entry in reply.body.entries}
        rows = ((item, flags.get((item.key, item.stamp))) for item in items)
        return [
            _Lack(item, bool(pins and pins & SOFT_PIN))
            for item, pins in rows
            if pins is None or item.flags & HARD_PIN & ~pins
        ]

    def _repair(self, bucket: int, missing: Iterable[Object]) -> None:
        """Replicates values again, with a growing backoff while that does not reduce their number.

        The followers evict unpinned values for them.
        """
        items, now, last = list(missing), self._now(), self._repairs.get(bucket)
        if not items:
            self._repairs.pop(bucket, None)
            return
        backoff_ns = clock.SECOND_NS
        if last and len(items) >= last.values:
            if now < last.next_ns:
                return
            backoff_ns = min(2 * last.backoff_ns, BACKOFF_MAX_NS)
        next_ns = now + self._random.randint(backoff_ns // 2, backoff_ns)
        self._repairs[bucket] = _Repair(len(items), backoff_ns, next_ns)
        if self._write_again(items):
            self._journal.copied(bucket)  # Rewritten objects do not inherit pins from ``pin()``.
