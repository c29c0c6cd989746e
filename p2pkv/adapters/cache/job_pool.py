"""A thread pool with a bounded queue, which runs an adapter's background work.

Submitting a job never blocks the engine: a full queue rejects the job. ``JoinedJobs`` coalesces all
waiting items into one job, so that they share one message to the store.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Generic, NamedTuple, TypeVar

from p2pkv import clock
from p2pkv.adapters import logs
from p2pkv.adapters.cache.backlog import Backlog, BacklogLimits

log = logs.logger(__name__)

T = TypeVar("T")

FULL = "the queue was full"


class Job(NamedTuple):
    """A piece of work. If it was accepted, exactly one of ``run`` and ``drop`` is called, once."""

    run: Callable[[], None]
    drop: Callable[[str], None]
    """Called instead of ``run``, with the reason why the job was dropped."""


class JobPool:
    """Runs jobs in FIFO order. The threads start when the first job is submitted.

    ``submit`` is thread-safe and never blocks.
    """

    def __init__(self, name: str, threads: int, limits: BacklogLimits) -> None:
        self._name = name
        self._count, self.jobs_max = threads, limits.jobs_max
        self._threads: list[threading.Thread] = []
        self._backlog: Backlog[Job] = Backlog(limits)
        lock = threading.RLock()
        self._changed = threading.Condition(lock)
        self._emptied = threading.Condition(lock)
        """Only ``idle`` waits for this, so that a finished job does not wake the workers."""
        self._closed = False

    def submit(self, job: Job, size: int = 0) -> bool:
        """Queues a job, or returns False if the backlog is full.

        ``size`` is the memory that the job keeps alive, and counts against the backlog's byte
        limit. Jobs on the engine's KV blocks can omit it, since the engine's cache size bounds
        them.
        """
        with self._changed:
            taken = self._backlog.offer(job, size, clock.monotonic())
            if taken and not self._threads:
                self._start()
            self._changed.notify()
        return taken

    def _start(self) -> None:
        for i in range(self._count):
            thread = threading.Thread(target=self._work, name=f"{self._name}-{i}", daemon=True)
            self._threads.append(thread)
            thread.start()

    def _work(self) -> None:
        while True:
            with self._changed:
                while not self._backlog and not self._closed:
                    self._changed.wait()
                if self._closed:
                    return
                dropped = self._backlog.expire(clock.monotonic())
                entry = self._backlog.take()
            for job in dropped:
                _guarded(job.drop, "it timed out in the queue")
            if entry is not None:
                _guarded(entry.job.run)
            with self._changed:
                if entry is not None:
                    self._backlog.done(entry)
                self._emptied.notify_all()

    def idle(self, timeout_s: float) -> bool:
        """Waits until no job is queued or running. Returns False if the time ran out first."""
        with self._changed:
            return self._emptied.wait_for(lambda: not self._backlog.jobs, timeout_s)

    def figures(self) -> dict[str, int]:
        """Returns the backlog's metrics by name."""
        with self._changed:
            backlog = self._backlog
            return {
                "queued": len(backlog),
                "queued_bytes": backlog.bytes,
                "dropped_full_total": backlog.dropped_full_total,
                "dropped_old_total": backlog.dropped_old_total,
                "done_total": backlog.done_total,
            }

    def close(self, timeout_s: float) -> bool:
        """Drops the queued jobs and lets the running ones finish. Returns True if they did in
        time."""
        deadline = time.monotonic() + timeout_s
        with self._changed:
            self._closed = True
            left = self._backlog.close()
            self._changed.notify_all()
            self._emptied.notify_all()
        for job in left:
            _guarded(job.drop, "the cache was closed")
        for thread in self._threads:
            if thread is not threading.current_thread():
                thread.join(max(0.0, deadline - time.monotonic()))
        return not any(thread.is_alive() for thread in self._threads)


class StorePool(JobPool):
    """The threads that save blocks, and one more for deletes, which may wait for a node's drive."""

    def __init__(self, threads: int, limits: BacklogLimits) -> None:
        super().__init__("p2pkv-stores", threads, limits)
        self.deletes = JobPool("p2pkv-deletes", 1, limits)

    def idle(self, timeout_s: float) -> bool:
        deadline = time.monotonic() + timeout_s
        return super().idle(timeout_s) and self.deletes.idle(max(0.0, deadline - time.monotonic()))

    def close(self, timeout_s: float) -> bool:
        deadline = time.monotonic() + timeout_s
        closed = super().close(timeout_s)
        return self.deletes.close(max(0.0, deadline - time.monotonic())) and closed


class JoinedJobs(Generic[T]):
    """Coalesces all waiting items into one job, so that they share one message.

    Thread-safe. The pool's ``jobs_max`` also limits the number of waiting items.
    """

    def __init__(
        self, pool: JobPool, run: Callable[[list[T]], None], drop: Callable[[list[T], str], None]
    ) -> None:
        self._pool, self._drop = pool, drop
        self._job = Job(lambda: run(self._take()), lambda why: drop(self._take(), why))
        self._lock = threading.Lock()
        self._waiting: list[T] = []

    def submit(self, item: T) -> None:
        with self._lock:
            ahead = len(self._waiting)
            if ahead < self._pool.jobs_max:
                self._waiting.append(item)
        if ahead >= self._pool.jobs_max:
            self._drop([item], FULL)
        elif not ahead and not self._pool.submit(self._job):
            self._job.drop(FULL)

    def _take(self) -> list[T]:
        with self._lock:
            waiting, self._waiting = self._waiting, []
        return waiting


def _guarded(function: Callable[..., None], *arguments: str) -> None:
    """Calls the function and logs its failure, which must not stop the thread."""
    try:
        function(*arguments)
    except Exception:
        log.exception("a background cache job failed")
