"""Counts the values that a primary's backups lack, so that a drain can report their loss.

Replicas evict independently, and promoting a backup sends no snapshot. The check must precede the
handover, because afterwards a lost value cannot be distinguished from one that a client deleted.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from itertools import islice

from p2pkv import clock
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Reply, Request
from p2pkv.protocol.wire import Kind
from p2pkv.server.replicas.anti_entropy import RESEND_KEYS, RESPONSE_TIMEOUT_NS, RequestCarrier
from p2pkv.server.replicas.snapshots import kept_of
from p2pkv.store.store import Store
from p2pkv.types import Member

COMMIT_BEACONS = 3
"""A backup learns of a commit within this many beacon intervals."""


class BackupCheck:
    """Offers each value to the backups. ``backups`` returns the in-sync backups of each bucket."""

    def __init__(
        self,
        store: Store,
        driver: RequestCarrier,
        backups: Callable[[], Mapping[int, Sequence[Member]]],
        beacon_s: float,
    ) -> None:
        self._store = store
        self._driver = driver
        self._backups = backups
        self._commit_s = COMMIT_BEACONS * beacon_s
        self.responses = 0
        self.reset()

    def reset(self) -> None:
        self.on_disk: Counter[tuple[int, Member]] = Counter()
        """For each bucket and backup, the number of this node's disk blocks that it lacks."""
        self.in_memory: Counter[tuple[int, Member]] = Counter()
        """The same for the values that this node has only in memory."""
        self.is_complete = not self._backups()
        """False if the check has yet to run or has timed out, or a backup has not responded."""
        self.checked: set[tuple[int, Member]] = set()
        """The buckets and backups whose counts are final."""
        self._silent: set[Member] = set()
        self._has_run = False

    async def run(self, limit_s: float) -> None:
        """Checks as many buckets as ``limit_s`` allows, unless it has run since ``reset``."""
        if self._has_run:
            return
        self._has_run = self.is_complete = True
        backups = self._backups()
        try:
            async with asyncio.timeout(limit_s), asyncio.TaskGroup() as group:
                for bucket, members in backups.items():
                    await self._check(bucket, members, group)
        except TimeoutError:
            self.is_complete = False
        else:
            pairs = ((bucket, m) for bucket, members in backups.items() for m in members)
            self.checked = {pair for pair in pairs if pair[1] not in self._silent}

    async def _check(
        self, bucket: int, members: Sequence[Member], group: asyncio.TaskGroup
    ) -> None:
        async for stamps, counts in self._pages(bucket):
            if self._silent.issuperset(members):
                return
            for member in members:
                if lacking := await self._lacking(bucket, member, stamps):
                    group.create_task(self._confirm(bucket, member, lacking, counts))

    async def _pages(
        self, bucket: int
    ) -> AsyncIterator[tuple[dict[bytes, int], Counter[tuple[int, Member]]]]:
        """Yields the bucket's keys with their stamps, and the counter to which they belong."""
        store, tier, after = self._store, self._store.tier, b""
        if tier and tier.disk.count(bucket):
            listing = tier.disk.blocks([bucket], clock.monotonic())
            while blocks := await asyncio.wrap_future(
                tier.threads.submit(lambda: list(islice(listing, RESEND_KEYS)))
            ):
                yield {block.key: block.stamp for block in blocks}, self.on_disk
        while True:
            for _ in store.sorting(bucket):
                await asyncio.sleep(0)
            page = store.objects(bucket, clock.monotonic(), after=after, limit=RESEND_KEYS)
            if not page:
                return
            unwritten = (o for o in page if not (tier and tier.disk.find(bucket, o.key, 0)))
            yield {item.key: item.stamp for item in unwritten}, self.in_memory
            after = page[-1].key
            await asyncio.sleep(0)

    async def _confirm(
        self,
        bucket: int,
        member: Member,
        stamps: dict[bytes, int],
        counts: Counter[tuple[int, Member]],
    ) -> None:
        """Counts the values that are still missing once the backup has applied recent writes."""
        await asyncio.sleep(self._commit_s)
        lacking = await self._lacking(bucket, member, stamps)
        counts[bucket, member] += len(lacking)

    async def _lacking(
        self, bucket: int, member: Member, stamps: dict[bytes, int]
    ) -> dict[bytes, int]:
        """Returns the values that ``member`` lacks, and that this node still has."""
        if not stamps or member in self._silent:
            return {}
        offer = wire.Offer(bucket, stamps)
        request = Request(member, Kind.OFFER, offer)
        [reply] = await self._driver.exchange((request,), clock.monotonic() + RESPONSE_TIMEOUT_NS)
        if not isinstance(reply, Reply) or reply.kind != Kind.STATUSES:
            self._silent.add(member)
            self.is_complete = False
            return {}
        self.responses += 1
        keys = list(stamps.keys() - kept_of(offer, reply))
        found = self._store.presence([bucket] * len(keys), keys, clock.monotonic())
        rows = zip(keys, found, strict=True)
        return {key: here.stamp for key, here in rows if here and here.stamp == stamps[key]}
