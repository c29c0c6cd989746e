"""Chooses the waiting requests that are looked up in the background after a step.

A request whose lookup is outdated at its turn loses a step, and vLLM then walks its whole queue. So
the lookups of those that are next in line are repeated in time. All others are looked up once,
unless that was done at their arrival. It marks their blocks as used, and brings them up from disk.
"""

from __future__ import annotations

from collections import OrderedDict
from itertools import islice

from p2pkv.adapters.vllm.scheduler.lookups import LOOKUPS_MAX, Lookups
from p2pkv.adapters.vllm.scheduler.matching import Matcher
from p2pkv.adapters.vllm.scheduler.tracking import Tracked

NEXT_IN_LINE = 4
"""So many requests count as next in line."""


class WaitingRequests:
    """Takes the order of arrival for that of vLLM's queue. Another order only costs lookups."""

    def __init__(self, lookups: Lookups, matcher: Matcher) -> None:
        self._lookups, self._matcher = lookups, matcher
        self._queue: OrderedDict[Tracked, None] = OrderedDict()
        self._new: OrderedDict[Tracked, None] = OrderedDict()

    @property
    def is_short(self) -> bool:
        """Returns True if a new request is looked up at once. Any thread may ask."""
        return len(self._queue) < LOOKUPS_MAX and self._lookups.keeps_up

    def add(self, tracked: Tracked) -> None:
        self._queue[tracked] = None
        if tracked.lookups.blocks is None:
            self._new[tracked] = None

    def remove(self, tracked: Tracked) -> None:
        """Forgets a request that has got its blocks, or has ended."""
        self._queue.pop(tracked, None)
        self._new.pop(tracked, None)

    def end_step(self, now: int, blocked: Tracked | None) -> None:
        """The request at which vLLM has stopped for lack of blocks is next in line in any case."""
        for tracked in filter(None, (blocked, *islice(self._queue, NEXT_IN_LINE))):
            self._lookups.renew(tracked.lookups, now)
        while self._new and self._lookups.has_room:
            self._matcher.look_ahead(self._new.popitem(last=False)[0], now)
        self._lookups.end_step()
