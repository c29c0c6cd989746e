"""Runs whole-bucket operations incrementally, across event loop iterations. Does no I/O.

A bucket may have millions of values, so opening or dropping it can take seconds. Each such *job* is
a generator. Before each step, it yields the number of values that the step will process. A bucket's
jobs run in FIFO order. While a bucket has a job, the node starts neither to serve it as primary nor
to receive a new copy of it.

A job that raises an exception leaves its bucket partly changed. No job completes after that, and
the node stops.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Generator, Iterator
from typing import Final

Job = Generator[int, None, None]
Counting = Generator[int, None, int]
"""A sub-generator of a job, which returns the number of values that it changed."""

NO_BUCKET: Final = -1
"""The pseudo bucket number for jobs that block no bucket."""
STEP_VALUES: Final = 2048
"""One step visits about this many values, which takes a few milliseconds."""


def steps_of(values: int) -> Iterator[int]:
    """Yields the sizes of the steps that visit this many values."""
    return (min(STEP_VALUES, left) for left in range(values, 0, -STEP_VALUES))


class BucketBacklog:
    """Runs jobs within a budget of ``values_max`` values per event loop iteration."""

    def __init__(self) -> None:
        self.call_soon: Callable[[Callable[[], None]], object] | None = None
        """Schedules a callback for the next loop iteration. If None, jobs run synchronously."""
        self.values_max = STEP_VALUES
        self.on_failure: Callable[[], object] = lambda: None
        self._failure: Exception | None = None
        self._jobs: OrderedDict[int, deque[Job]] = OrderedDict()
        self._passed = 0
        """The values processed in this loop iteration. If nonzero, ``_go_on`` is scheduled."""

    def __contains__(self, bucket: int) -> bool:
        return bucket in self._jobs

    def __len__(self) -> int:
        return len(self._jobs)

    def add(self, bucket: int, job: Job) -> None:
        jobs = self._jobs.setdefault(bucket, deque())
        jobs.append(self._throttled(job))
        if len(jobs) == 1:
            self._advance(bucket)

    def prioritize(self, bucket: int) -> None:
        """Lets the bucket's jobs run before those of all others."""
        if bucket in self._jobs:
            self._jobs.move_to_end(bucket, last=False)

    def check(self) -> None:
        """Raises the exception of the job that has failed, if any."""
        if self._failure:
            raise self._failure

    def finish(self) -> None:
        """Completes all jobs now, and makes later jobs synchronous. Raises if a job has failed."""
        self.check()
        self.call_soon = None
        self._go_on()

    def abandon(self) -> None:
        """Forgets all jobs, which leaves the disk as a crash would."""
        self._jobs.clear()

    def _throttled(self, job: Job) -> Job:
        """Wraps a job so that it yields only when this loop iteration's budget is used up."""
        for values in job:
            while values and self.call_soon and self._passed >= self.values_max:
                yield values
            if values and self.call_soon:
                if not self._passed:
                    self.call_soon(self._go_on)
                self._passed += values

    def _advance(self, bucket: int) -> bool:
        """Runs the bucket's jobs as far as allowed. Returns True if all have ended."""
        jobs = self._jobs[bucket]
        while jobs:
            try:
                if self._failure or next(jobs[0], 0):
                    return False
            except Exception as failure:
                self._failure = failure
                self.on_failure()
                raise
            jobs.popleft()
        del self._jobs[bucket]
        return True

    def _go_on(self) -> None:
        self._passed = 0
        while self._jobs and self._advance(next(iter(self._jobs))):
            pass
