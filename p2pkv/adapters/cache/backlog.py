"""A bounded job queue that sheds load instead of blocking. Does no I/O.

A cache that cannot keep up must not tie up the engine's memory. A job that does not fit is
therefore rejected immediately, and a job that has waited too long is dropped. Both are counted.
"""

from __future__ import annotations

from collections import deque
from typing import Generic, NamedTuple, TypeVar

T = TypeVar("T")


class BacklogLimits(NamedTuple):
    """The limits on queued and running jobs together."""

    jobs_max: int
    bytes_max: int
    age_max_ns: int
    """A job that has waited longer than this is dropped."""


class BacklogEntry(NamedTuple, Generic[T]):
    job: T
    size: int
    since: int
    """The time at which the job was queued."""


class Backlog(Generic[T]):
    """A first-in, first-out queue of jobs. ``now`` is in monotonic nanoseconds."""

    def __init__(self, limits: BacklogLimits) -> None:
        self._limits = limits
        self._waiting: deque[BacklogEntry[T]] = deque()
        self._open = True
        self.jobs = 0
        """The number of jobs that are queued or running."""
        self.bytes = 0
        self.dropped_full_total = 0
        self.dropped_old_total = 0
        self.done_total = 0

    def __len__(self) -> int:
        """Returns the number of queued jobs."""
        return len(self._waiting)

    def offer(self, job: T, size: int, now: int) -> bool:
        """Queues the job, or returns False if the backlog is full or closed.

        A single job may be larger than ``bytes_max`` if no other job is queued or running.
        """
        limits = self._limits
        is_full = self.jobs and self.bytes + size > limits.bytes_max
        if not self._open or is_full or self.jobs >= limits.jobs_max:
            self.dropped_full_total += 1
            return False
        self._waiting.append(BacklogEntry(job, size, now))
        self.jobs += 1
        self.bytes += size
        return True

    def expire(self, now: int) -> list[T]:
        """Removes the jobs that have waited too long, and returns them."""
        dropped: list[T] = []
        oldest = now - self._limits.age_max_ns
        while self._waiting and self._waiting[0].since < oldest:
            dropped.append(self._remove().job)
        self.dropped_old_total += len(dropped)
        return dropped

    def _remove(self) -> BacklogEntry[T]:
        entry = self._waiting.popleft()
        self._release(entry)
        return entry

    def _release(self, entry: BacklogEntry[T]) -> None:
        self.jobs -= 1
        self.bytes -= entry.size

    def take(self) -> BacklogEntry[T] | None:
        """Returns the next job to run, or None. Call ``done`` when it has run."""
        return self._waiting.popleft() if self._waiting else None

    def done(self, entry: BacklogEntry[T]) -> None:
        self._release(entry)
        self.done_total += 1

    def close(self) -> list[T]:
        """Rejects all further jobs, and returns those that were still queued."""
        self._open = False
        left = [entry.job for entry in self._waiting]
        for entry in self._waiting:
            self._release(entry)
        self._waiting.clear()
        self.dropped_full_total += len(left)
        return left
