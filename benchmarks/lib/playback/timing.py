"""An engine's virtual time, and the transfers that wait for it.

The connector's jobs run at fixed points of a step, so the machine's speed does not affect the
results.
"""

from __future__ import annotations

import sys
from collections import deque
from types import SimpleNamespace
from typing import Any, NamedTuple

from lib.playback.scale import REAL_BLOCK_BYTES
from p2pkv import clock
from p2pkv.adapters.cache.job_pool import Job, JobPool

TIMEOUT_S = 600.0
"""No call of a healthy run takes this long, however busy the machine is."""
TRANSFER_STEPS_MIN = 2
"""A load or a save lasts for at least this many steps after the one that starts it."""
ON_VIRTUAL_TIME = (
    "p2pkv.adapters.vllm.connector",
    "p2pkv.adapters.vllm.scheduler.",
    "p2pkv.adapters.placement.placer",
)
"""These modules decide by the age of lookups. The client's deadlines keep the real clock."""


class VirtualTime:
    def __init__(self) -> None:
        self.now_s = 0.0
        self.steps = 0

    def replace_clocks(self) -> None:
        """Makes the scheduler's connector read this time."""
        start = clock.monotonic()
        virtual = SimpleNamespace(**vars(clock))
        virtual.monotonic = lambda: start + clock.seconds(self.now_s)
        for name, module in list(sys.modules.items()):
            if name.startswith(ON_VIRTUAL_TIME) and vars(module).get("clock") is clock:
                module.clock = virtual


class Batch(NamedTuple):
    """The jobs that one step has started, and when they end."""

    due_s: float
    due_step: int
    jobs: list[Job]


class Link:
    """Delays jobs until their blocks would have crossed the GPUs' bus.

    A save thus reads the engine's memory at its very end, and a load writes it at its very end.
    """

    def __init__(self, time: VirtualTime, gb_per_s: float) -> None:
        self._time, self._block_s = time, REAL_BLOCK_BYTES / (gb_per_s * 1e9)
        self._new: list[Job] = []
        self._batches: deque[Batch] = deque()

    def submit(self, job: Job, size: int = 0) -> bool:
        self._new.append(job)
        return True

    @property
    def next_due_s(self) -> float | None:
        return self._batches[0].due_s if self._batches else None

    def start(self, blocks: int) -> None:
        """Queues the jobs of this step, which move so many blocks, behind the earlier ones."""
        if self._new:
            begin_s = max(self._time.now_s, self._batches[-1].due_s if self._batches else 0)
            due_step = self._time.steps + TRANSFER_STEPS_MIN
            self._batches.append(Batch(begin_s + blocks * self._block_s, due_step, self._new))
            self._new = []

    def run_due(self) -> None:
        """Runs the jobs whose time has come on this thread, so that their order never varies."""
        batches, time = self._batches, self._time
        while batches and batches[0].due_s <= time.now_s and batches[0].due_step <= time.steps:
            for job in batches.popleft().jobs:
                job.run()


def pools_in(owner: Any) -> list[JobPool]:
    """Returns an object's pools and their own pools, which differ between releases."""
    own = [pool for pool in vars(owner).values() if isinstance(pool, JobPool)]
    return [*own, *(inner for pool in own for inner in pools_in(pool))]


class Background:
    """Runs the jobs of a cache's pools on the engine's thread, when that settles them.

    Waking a thread for each job would take a fifth of a run. Only the pools whose jobs somebody
    waits for keep their threads.
    """

    def __init__(self, cache: Any) -> None:
        self._threaded = [cache._lookups, cache.fetch_pool]
        self._jobs: deque[Job] = deque()
        for pool in pools_in(cache):
            if pool not in self._threaded:
                pool.submit = self._queue

    def _queue(self, job: Job, size: int = 0) -> bool:
        self._jobs.append(job)
        return True

    def settle(self) -> None:
        """Returns when no job is left, also none that another job has started."""
        while True:
            if not all(pool.idle(TIMEOUT_S) for pool in self._threaded):
                raise TimeoutError("a job of the connector has not ended")
            if not self._jobs:
                return
            while self._jobs:
                self._jobs.popleft().run()
