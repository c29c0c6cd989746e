"""Limits how long a node waits for etcd and for peers when the program that embeds it exits.

The same limits apply when the node's ``with`` block exits. The node's handover of its buckets to
other nodes continues while it makes progress, up to ``drain_timeout_s``. Local work, such as
preserving the memory for a warm restart and flushing the disk, has no limit here.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress

from p2pkv.cluster.metadata.authority import Authority
from p2pkv.errors import P2PKVError

STALL_S = 3.0
"""The handover is aborted after this long without progress. An etcd election takes less."""
BUSY_PEER_S = 15.0
"""Replaces ``STALL_S`` for a peer whose process is alive, since its program may hold the GIL.

It covers a pause of 10 s, after which the peer has to register in etcd again.
"""
ETCD_CALL_S = 2.0
"""The timeout of each etcd call of a stopping node."""
ETCD_TOTAL_S = 3.8
"""The total time that an exiting program may spend on etcd calls that fail."""
ETCD_CALL_MIN_S = 0.1
"""The timeout of an etcd call once ``ETCD_TOTAL_S`` is used up, in case etcd has recovered."""
POLL_S = 0.1
PING_S = 0.25


class EtcdBudget:
    """Timeouts for etcd calls during shutdown. Calling ``limit`` also caps their total."""

    def __init__(self) -> None:
        self._left_s = math.inf

    def limit(self) -> None:
        self._left_s = min(self._left_s, ETCD_TOTAL_S)

    def spend(self, seconds: float) -> None:
        self._left_s -= seconds

    @asynccontextmanager
    async def timeout(self) -> AsyncIterator[None]:
        """Works like ``asyncio.timeout``. Only a call that fails is charged to the budget."""
        began = time.monotonic()
        try:
            async with asyncio.timeout(min(ETCD_CALL_S, max(ETCD_CALL_MIN_S, self._left_s))):
                yield
        except (P2PKVError, TimeoutError):
            self.spend(time.monotonic() - began)
            raise


async def until_stalled(
    progress: Callable[[], object],
    awaits_live_peer: Callable[[], Awaitable[bool]],
    authority: Authority,
    budget: EtcdBudget,
) -> str:
    """Waits until the handover stalls, and returns the reason for the log.

    It has stalled if ``progress()`` is unchanged, or etcd is unresponsive, for ``STALL_S``.
    Snapshots can continue without etcd, but no bucket can change its owner. While
    ``awaits_live_peer()`` is true, ``progress()`` may stay unchanged for ``BUSY_PEER_S``.
    """
    idle_s = silent_s = 0.0
    idle_max_s = STALL_S

    async def ping() -> None:
        nonlocal silent_s
        while True:
            with suppress(P2PKVError):
                await authority.make_contact()
                silent_s = 0.0
            await asyncio.sleep(PING_S)

    async def probe() -> None:
        nonlocal idle_max_s
        while True:
            if idle_s > STALL_S / 4:
                idle_max_s = BUSY_PEER_S if await awaits_live_peer() else STALL_S
            await asyncio.sleep(POLL_S)

    tasks = [asyncio.create_task(ping()), asyncio.create_task(probe())]
    try:
        while idle_s < idle_max_s and silent_s < STALL_S:
            before, began = progress(), time.monotonic()
            await asyncio.sleep(POLL_S)
            # Time in which the program blocked this event loop is not the peers' fault.
            waited_s = min(time.monotonic() - began, 3 * POLL_S)
            idle_s = idle_s + waited_s if progress() == before else 0.0
            silent_s += waited_s
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    budget.spend(silent_s)
    return "etcd is not responding" if silent_s > STALL_S / 2 else "no other node is accepting them"
