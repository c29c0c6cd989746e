"""Runs a drain for the node's own program, and finds out whether it has displaced values.

As in ``p2pkv drain``, evictions are a failure unless the other nodes were full already. A shutdown
skips this, since it would only take time.
"""

from __future__ import annotations

import asyncio
import logging
import time
from contextlib import suppress

from p2pkv.cluster.planning.displacement import Displacement
from p2pkv.server.lifecycle.draining import CHECK_MAX_S, CHECK_SHARE, Draining
from p2pkv.server.lifecycle.parts import NodeParts

log = logging.getLogger("p2pkv.node")


class CheckedDrain:
    def __init__(self, parts: NodeParts, draining: Draining) -> None:
        self._parts = parts
        self._draining = draining
        self._displacement: Displacement | None = None
        """Counts from the first call, until the drain has ended or is undone."""
        self._displaced = 0

    async def drain(self, limit_s: float) -> bool:
        """Returns True if the other nodes have taken all values in time, and have kept theirs.

        The counts are within ``limit_s`` too. Nodes that respond too late count as not evicting.
        """
        deadline, left_behind = time.monotonic() + limit_s, self._parts.left_behind
        if not left_behind.is_counting:
            self._displacement, self._displaced = None, 0
            with suppress(TimeoutError):
                async with asyncio.timeout(min(CHECK_MAX_S, CHECK_SHARE * limit_s)):
                    self._displacement = await self._begin()
        if not await self._draining.drain(max(0.0, deadline - time.monotonic())):
            return False
        if displacement := self._displacement:
            self._displacement, self._displaced = None, left_behind.unread_blocks
            with suppress(TimeoutError):
                async with asyncio.timeout(deadline - time.monotonic()):
                    responses = await self._parts.poll(displacement.endpoints)
                    self._displaced += displacement.evicted(responses)
            if self._displaced:
                log.warning("the other nodes lacked room, and evicted %d values", self._displaced)
        return not self._displaced

    async def _begin(self) -> Displacement | None:
        """Returns None if no eviction would fail the drain."""
        view, metrics = self._parts.cluster_view, self._parts.stats().figures
        if not (metrics["objects"] or metrics.get("disk_blocks")):
            return None
        forecast = await self._parts.planner.forecast_drain()
        if forecast is None or forecast.is_full:
            return None
        displacement = Displacement(view.view, view.me.node, forecast)
        displacement.begin(await self._parts.poll(displacement.endpoints))
        return displacement
