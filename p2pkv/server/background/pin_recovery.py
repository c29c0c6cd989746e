"""Loads hard-pinned values that are only on disk, when this node begins to serve their bucket.

That happens after a crash or a reboot. A pin protects a value only in memory: the disk would evict
the block in its turn, and the quota would not count it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from itertools import dropwhile

from p2pkv.clock import monotonic
from p2pkv.store.disk.blocks import Block
from p2pkv.store.store import Store
from p2pkv.store.tier import Tier

PAGE_BLOCKS = 1024
"""This many blocks are looked up in one step of the event loop."""


class PinRecovery:
    """``is_served`` returns True for a bucket of which this node is the active primary."""

    def __init__(self, store: Store, tier: Tier, is_served: Callable[[int], bool]) -> None:
        self._store = store
        self._tier = tier
        self._is_served = is_served
        self._due: set[int] = set()
        self._any_due = asyncio.Event()
        tier.recover_pins = self._request

    def _request(self, bucket: int) -> None:
        self._due.add(bucket)
        self._any_due.set()

    async def run(self) -> None:
        """Recovers the pins of one bucket after another, until cancelled."""
        while await self._any_due.wait():
            self._any_due.clear()
            while self._due:
                await self._recover(self._due.pop())

    async def _recover(self, bucket: int) -> None:
        listing = partial(self._tier.disk.pinned_blocks, bucket, monotonic())
        blocks = await asyncio.wrap_future(self._tier.threads.submit(listing))
        for at in range(0, len(blocks), PAGE_BLOCKS):
            left = self._only_on_disk(bucket, blocks[at : at + PAGE_BLOCKS])
            while left and self._is_served(bucket):
                await self._load_first(bucket, left)
                # The first block is skipped in any case, since it may have found no memory.
                remaining = {block.key for block in self._only_on_disk(bucket, left)}
                left = list(dropwhile(lambda b: b.key not in remaining, left[1:]))  # noqa: B023
            await asyncio.sleep(0)

    def _only_on_disk(self, bucket: int, blocks: list[Block]) -> list[Block]:
        found = self._store.presence([bucket] * len(blocks), [b.key for b in blocks], monotonic())
        return [
            block for block, there in zip(blocks, found, strict=True) if there and there.on_disk
        ]

    async def _load_first(self, bucket: int, blocks: list[Block]) -> None:
        """Loads as many of the first blocks as one load takes."""
        done = asyncio.Event()
        sizes = {(bucket, block.key): block.size for block in blocks}
        self._tier.loads.ask(sizes, lambda _no_memory: done.set(), monotonic())
        await done.wait()
