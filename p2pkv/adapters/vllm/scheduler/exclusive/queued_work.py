"""Estimates when an engine's GPU will have finished the steps that were sent to it. Does no I/O.

That is the earliest time at which a recall's write-back can begin, whether or not steps overlap:
only the next plan can carry it, and its copy waits for all earlier steps.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from itertools import islice

STEPS_MAX = 64
"""No engine has more steps in flight."""


class QueuedWork:
    """Estimates the time that the GPU needs for its queued steps, in nanoseconds.

    Only the scheduler's thread may record steps. Any thread may read the estimate.

    A step is expected to take as long per token as the last one of a similar size. The cost model's
    median of whole prefills would follow a change of the load only many steps later.
    """

    def __init__(self) -> None:
        self._steps: deque[int] = deque(maxlen=STEPS_MAX)
        """The tokens of the latest steps, newest first."""
        self._token_ns: dict[int, float] = {}
        """The latest time per token, by the bit length of a step's tokens."""
        self._last: tuple[Mapping[str, int], int, int] = {}, 0, 0
        self._idle_at = 0

    def planned(
        self, scheduled: Mapping[str, int], unreturned: int, usual_token_ns: float, now: int
    ) -> None:
        """Notes a step with these tokens of each request, after ``unreturned`` earlier steps.

        All steps before those have ended, so errors of the estimates do not add up.
        ``usual_token_ns`` applies to sizes that no step has had.
        """
        self._time_returned(scheduled, unreturned, now)
        self._steps.appendleft(sum(scheduled.values()))
        own, *earlier = (
            int(tokens * self._token_ns.get(tokens.bit_length(), usual_token_ns))
            for tokens in islice(self._steps, unreturned + 1)
        )
        self._idle_at = now + sum(earlier) + own

    def _time_returned(self, scheduled: Mapping[str, int], unreturned: int, now: int) -> None:
        """If the engine was busy since its last plan, the one step that has returned meanwhile has
        taken that long."""
        (before, unreturned_before, then), self._last = self._last, (scheduled, unreturned, now)
        was_busy = unreturned > 0 or not before.keys().isdisjoint(scheduled)
        is_one = unreturned == unreturned_before < len(self._steps)
        if was_busy and is_one and (tokens := self._steps[unreturned]):
            self._token_ns[tokens.bit_length()] = (now - then) / tokens

    def left_ns(self, now: int) -> int:
        return max(0, self._idle_at - now)
