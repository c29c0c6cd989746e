"""Estimates when an engine's GPU will have finished the steps that were sent to it. Does no I/O.

That is the earliest time at which a recall's write-back can begin, whether or not steps overlap:
only the next plan can carry it, and its copy waits for all earlier steps.
"""

from __future__ import annotations

from collections import deque

STEPS_MAX = 64
"""No engine has more steps in flight."""


class QueuedWork:
    """Only the scheduler's thread reports steps, and any thread may ask. Times are in
    nanoseconds."""

    def __init__(self) -> None:
        self._steps: deque[int] = deque(maxlen=STEPS_MAX)
        """The durations of the latest steps, newest first."""
        self._idle_at = 0

    def planned(self, step_ns: int, unreturned: int, now: int) -> None:
        """Notes a step of this estimated duration, which follows ``unreturned`` earlier ones.

        All steps before those have ended, so errors of the estimates do not add up.
        """
        ahead = sum(self._steps[at] for at in range(min(unreturned, len(self._steps))))
        self._idle_at = now + min(ahead, self.left_ns(now)) + step_ns
        self._steps.appendleft(step_ns)

    def left_ns(self, now: int) -> int:
        return max(0, self._idle_at - now)
