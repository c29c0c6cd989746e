"""Chooses the waiting requests that are looked up in the background after a step. Pure.

A request that has no fresh lookup at its turn loses a step, and vLLM then walks its whole queue. So
those that are next in line are kept fresh. All others are looked up once when they arrive, which
marks their blocks as used and brings them up from disk.
"""

from __future__ import annotations

from collections import OrderedDict
from itertools import islice

from p2pkv.adapters.vllm.scheduler.lookups import LOOKUPS_MAX, Lookups
from p2pkv.adapters.vllm.scheduler.matching import Matcher
from p2pkv.adapters.vllm.scheduler.tracking import Tracked

NEXT_MIN = 4
"""At least so many requests count as next in line, or as many as the last step has admitted."""
MOVING_STEPS = 8
"""They are kept fresh for so many steps after an admission. A queue that stands costs less."""


class WaitingRequests:
    """Takes the order of arrival for that of vLLM's queue. Another order only costs lookups."""

    def __init__(self, lookups: Lookups, matcher: Matcher) -> None:
        self._lookups, self._matcher = lookups, matcher
        self._queue: OrderedDict[Tracked, None] = OrderedDict()
        self._new: OrderedDict[Tracked, None] = OrderedDict()
        self._moving_steps = 0
        self.blocked: Tracked | None = None
        """vLLM has learnt this request's hit in this step, and has no blocks for it."""
        self._passed_over: Tracked | None = None
        """The first request that was told "later" and still waits. If its lookup expired while the
        batch is full, others would overtake it again and again."""

    def add(self, tracked: Tracked) -> None:
        self._queue[tracked] = self._new[tracked] = None

    def had_turn(self, tracked: Tracked, *, is_deferred: bool) -> None:
        self.blocked = None if is_deferred else tracked
        if is_deferred and self._passed_over is None and tracked.lookups.at_turn:
            self._passed_over = tracked

    def remove(self, tracked: Tracked) -> None:
        """Forgets a request that has got its blocks, or has ended."""
        self._queue.pop(tracked, None)
        self._new.pop(tracked, None)
        if self.blocked is tracked:
            self.blocked = None
        if self._passed_over is tracked:
            self._passed_over = None

    def end_step(self, admitted: int, now: int) -> None:
        """Begins the lookups that are due after a step that has ``admitted`` so many requests."""
        lookups = self._lookups
        for tracked in filter(None, (self.blocked, self._passed_over)):
            lookups.renew(tracked.lookups, now)
        self.blocked = None
        self._moving_steps = MOVING_STEPS if admitted else max(0, self._moving_steps - 1)
        if self._moving_steps:
            for tracked in islice(self._queue, min(max(NEXT_MIN, admitted), LOOKUPS_MAX)):
                if lookups.may_look_ahead:
                    lookups.renew(tracked.lookups, now)
        while self._new and lookups.may_look_ahead:
            self._matcher.look_ahead(self._new.popitem(last=False)[0], now)
        lookups.end_step()
