"""Copies the blocks that a backup lacks from the primary's disk straight to the backup's.

A repair through the log would need memory on both nodes, and so evict other values. A backup takes
blocks only within its write budget, and while its disk evicts nothing for them.

The blocks are ordered with client writes by a log position. The primary reads its commit index, and
then checks that each block is still current. The backup writes them only if its log ends at that
position, both before and afterwards. Any later operation thus finds the block, and invalidates it.

Hard-pinned values belong in memory, and are left to ``pin_check.py``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial

from p2pkv import clock
from p2pkv.config import NodeConfig
from p2pkv.protocol import payloads, wire
from p2pkv.protocol.replica_messages import BATCH, HARD_PIN, WRITE_ONCE
from p2pkv.protocol.requests import Exchange, Reply, Request
from p2pkv.protocol.wire import Entry, Kind, Status
from p2pkv.server.replicas.anti_entropy import RESPONSE_TIMEOUT_NS, RequestCarrier
from p2pkv.server.replicas.local_replicas import Replicas
from p2pkv.server.replicas.snapshots import DEFERRED_PAUSE_NS, in_pieces, ttl_ms_until
from p2pkv.store.disk.blocks import Block, WriteOutcome
from p2pkv.store.store import Store
from p2pkv.store.tier import Tier
from p2pkv.types import Member

PIECE_BYTES = 1 << 20
"""This is the least that a node accepts in one message. A larger block is sent alone."""
SENT_MAX = 8
"""How often a piece is sent to a backup whose disk is busy, or whose log has moved on."""


class DiskRepair:
    """Both sides of a repair. ``can_take`` returns True for a member that accepts BLOCKS."""

    def __init__(
        self,
        config: NodeConfig,
        store: Store,
        replicas: Replicas,
        driver: RequestCarrier,
        can_take: Callable[[Member], bool],
    ) -> None:
        self.repaired_total = 0
        """The number of blocks that this node has got back as a backup."""
        self._config = config
        self._store = store
        self._replicas = replicas
        self._driver = driver
        self._can_take = can_take

    # -- as primary

    async def has_room(self, tier: Tier, bucket: int, member: Member) -> bool:
        return self._can_take(member) and await self._send(tier, bucket, member, []) == Status.OK

    async def repair(self, tier: Tier, bucket: int, member: Member, lacking: list[Block]) -> bool:
        """Sends the blocks at the rate of a move. Returns False if the member takes no more."""
        most = self._config.limits.message_bytes_max
        wanted = (b for b in lacking if b.size <= most and not b.flags & HARD_PIN)
        for blocks in in_pieces(wanted, PIECE_BYTES):
            values = [bytearray(block.size) for block in blocks]
            sums = await asyncio.wrap_future(
                tier.threads.submit(partial(tier.disk.read, blocks, values))
            )
            rows = zip(blocks, values, sums, strict=True)
            read = [(block, value, sum_) for block, value, sum_ in rows if sum_ is not None]
            for _ in range(SENT_MAX):
                if (status := await self._send(tier, bucket, member, read)) != Status.DEFERRED:
                    break
                await asyncio.sleep(DEFERRED_PAUSE_NS / clock.SECOND_NS)
            if status != Status.OK:
                return False
            await asyncio.sleep(sum(map(len, values)) / self._config.move_bytes_per_s)
        return True

    async def _send(
        self, tier: Tier, bucket: int, member: Member, read: list[tuple[Block, bytearray, int]]
    ) -> int:
        """Sends those of the blocks, with their values and checksums, that are still current."""
        if bucket not in self._replicas.served:
            return Status.NOT_PRIMARY
        replica, now = self._replicas.by_bucket[bucket], clock.monotonic()
        position, entries, payload = replica.log.applied, [], []
        for was, value, checksum in read:
            block = tier.disk.find(bucket, was.key, now)
            if block and block.stamp == was.stamp and not block.flags & HARD_PIN:
                facts = ttl_ms_until(block.expires_at, now), block.flags, checksum
                entries.append(Entry(block.key, len(value), *facts, stamp=block.stamp))
                payload += [value] if value else []
        body = wire.Blocks(bucket, replica.primary_epoch, position, entries)
        request = Request(member, Kind.BLOCKS, body, payload)
        exchange = Exchange.between_nodes((request,), now, RESPONSE_TIMEOUT_NS)
        [reply] = await self._driver.carry_out(exchange)
        is_answer = isinstance(reply, Reply) and reply.kind == Kind.STATUSES and reply.body.statuses
        return int(reply.body.statuses[0]) if is_answer else Status.STALLED

    # -- as backup

    def take(
        self, body: wire.Blocks, sender: Member, frames: Sequence[wire.Buffer], now: int
    ) -> Status:
        """Writes the blocks that this node lacks. Raises ProtocolError if they are malformed."""
        values = payloads.packed(frames, [max(0, entry.size) for entry in body.entries])
        replica, tier = self._replicas.get(body.bucket), self._store.tier
        if replica is None or not replica.in_step(sender, body.epoch):
            return Status.NOT_PRIMARY
        if tier is None or not _has_room(tier):
            return Status.OUT_OF_MEMORY
        if not body.entries:
            return Status.OK
        log = replica.log
        if log.last != body.position or not log.is_ready or tier.disk.is_busy(now):
            return Status.DEFERRED
        replica.take_commit(sender, body.epoch, body.position, now)
        self._replicas.settle(now)
        keys = [entry.key for entry in body.entries]
        found = self._store.presence([body.bucket] * len(keys), keys, now)
        written = [
            entry.key
            for entry, value, there in zip(body.entries, values, found, strict=True)
            if not there and self._write(tier, body.bucket, entry, value, now)
        ]
        # Native threads append to the log, and may have applied an operation before the write.
        if not log.applied == log.last == body.position:
            for key in written:
                tier.disk.invalidate(body.bucket, key)
            return Status.DEFERRED
        self.repaired_total += len(written)
        return Status.OK if written or all(found) else Status.OUT_OF_MEMORY

    def _write(self, tier: Tier, bucket: int, entry: Entry, value: memoryview, now: int) -> bool:
        fits = 0 <= entry.size <= self._store.value_bytes_max and _has_room(tier)
        if not fits or tier.exceeds_share(entry.key, entry.size):
            return False
        expires_at = entry.ttl_ms and now + entry.ttl_ms * clock.MILLISECOND_NS
        flags = entry.flags & (WRITE_ONCE | BATCH)
        block = Block(entry.key, bucket, entry.stamp, entry.size, flags, expires_at)
        return tier.disk.write(block, value, now, entry.checksum) is WriteOutcome.BEGUN


def _has_room(tier: Tier) -> bool:
    return tier.has_room and not tier.disk.evicting
