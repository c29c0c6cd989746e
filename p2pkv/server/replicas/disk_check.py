"""Estimates how many of the values on a primary's disk its backups lack, and has them repaired.

Anti-entropy's digests omit these values, because each disk admits and evicts at its own pace. The
disk's index has no keys either, so a complete comparison would read every block. The primary
therefore reads the keys of a few blocks of each bucket in turn, and offers them to the backups.
If one of these is missing on a backup whose disk has room, the whole bucket is compared, and
``disk_repair.py`` sends what the backup lacks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from itertools import islice
from random import Random

from p2pkv import clock
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Reply, Request
from p2pkv.protocol.wire import Kind
from p2pkv.server.replicas.anti_entropy import RESEND_KEYS, RESPONSE_TIMEOUT_NS, RequestCarrier
from p2pkv.server.replicas.backup_check import COMMIT_BEACONS
from p2pkv.server.replicas.disk_repair import DiskRepair
from p2pkv.server.replicas.snapshots import kept_of
from p2pkv.store.digests import MissingCopies
from p2pkv.store.store import Store
from p2pkv.store.tier import Tier
from p2pkv.types import Member

SAMPLE_CHAINS = 8
"""A bucket's sample is this many of its hash chains, which have one or two blocks each."""
ROUND_BLOCKS = 64
"""A round ends after about this many blocks, each of which costs one small read."""


class DiskCheck:
    """``backups`` returns the in-sync backups of each bucket that this node serves."""

    def __init__(
        self,
        store: Store,
        driver: RequestCarrier,
        backups: Callable[[], Mapping[int, Sequence[Member]]],
        repair: DiskRepair,
        beacon_s: float,
        random: Random,
    ) -> None:
        self.repair = repair
        self._store = store
        self._driver = driver
        self._backups = backups
        self._commit_s = COMMIT_BEACONS * beacon_s
        self._random = random
        self._missing = MissingCopies()
        self._unchecked: list[int] = []
        self._refusing: set[Member] = set()
        """The backups that get no repair until all buckets have been sampled once more."""

    @property
    def missing(self) -> int:
        """The estimated number of missing copies, as of each bucket's last sample."""
        if self._missing.counted:
            self._missing.retain(self._backups())
        return self._missing.total

    async def run(self, every_s: float, pause: Callable[[float], Awaitable[None]]) -> None:
        """Runs one round after another, until cancelled."""
        while every_s and (tier := self._store.tier):
            await pause(every_s)
            await self.check_some(tier)

    async def check_some(self, tier: Tier) -> None:
        """Samples the next buckets, and then repairs them one by one."""
        backups, blocks, checks = self._backups(), 0, {}
        if not self._unchecked:
            self._unchecked = self._random.sample(list(backups), len(backups))
            self._refusing.clear()
        async with asyncio.TaskGroup() as group:
            while self._unchecked and blocks < ROUND_BLOCKS:
                bucket = self._unchecked.pop()
                count = tier.disk.count(bucket)
                if count and bucket in backups:
                    blocks += min(count, SAMPLE_CHAINS)
                    checks[bucket] = group.create_task(self._check(tier, bucket, backups[bucket]))
                else:
                    self._missing.set(bucket, {})
        for bucket, check in checks.items():
            for member in check.result():
                if member not in self._refusing and not await self._repair(tier, bucket, member):
                    self._refusing.add(member)

    async def _repair(self, tier: Tier, bucket: int, member: Member) -> bool:
        """Sends the member each block of the bucket that it lacks. False if it takes no more."""
        if not await self.repair.has_room(tier, bucket, member):
            return False
        listing = tier.disk.blocks([bucket], clock.monotonic())
        while page := await asyncio.wrap_future(
            tier.threads.submit(lambda: list(islice(listing, RESEND_KEYS)))
        ):
            lacking = await self._ask(bucket, member, {block.key: block.stamp for block in page})
            if lacking is None:
                return False
            blocks = [block for block in page if block.key in lacking]
            if not await self.repair.repair(tier, bucket, member, blocks):
                return False
        return True

    async def _check(self, tier: Tier, bucket: int, members: Sequence[Member]) -> list[Member]:
        """Estimates what each member lacks of a bucket, and returns those that lack anything."""
        chains = max(1, tier.disk.chains(bucket))
        first = self._random.randrange(0, chains, SAMPLE_CHAINS)
        sample = range(first, min(first + SAMPLE_CHAINS, chains))
        listing = partial(tier.disk.blocks_in_chains, bucket, sample, clock.monotonic())
        blocks = await asyncio.wrap_future(tier.threads.submit(listing))
        if not blocks:
            return []
        stamps, counts = {block.key: block.stamp for block in blocks}, {}
        for member in members:
            if lacking := await self._ask(bucket, member, stamps):
                # A backup applies a write only when it learns of the commit.
                await asyncio.sleep(self._commit_s)
                lacking = await self._ask(bucket, member, lacking)
            if lacking is None:
                return []
            counts[member] = -(-len(lacking) * tier.disk.count(bucket) // len(stamps))
        self._missing.set(bucket, counts)
        return [member for member, count in counts.items() if count]

    async def _ask(
        self, bucket: int, member: Member, stamps: dict[bytes, int]
    ) -> dict[bytes, int] | None:
        """Returns the writes that only this node still has, or None if ``member`` is silent."""
        offer = wire.Offer(bucket, stamps)
        deadline_ns = clock.monotonic() + RESPONSE_TIMEOUT_NS
        [reply] = await self._driver.exchange((Request(member, Kind.OFFER, offer),), deadline_ns)
        if not isinstance(reply, Reply) or reply.kind != Kind.STATUSES:
            return None
        keys = list(stamps.keys() - kept_of(offer, reply))
        here = self._store.presence([bucket] * len(keys), keys, clock.monotonic())
        return {k: p.stamp for k, p in zip(keys, here, strict=True) if p and p.stamp == stamps[k]}
