"""Separate thread pools for loads, so that local loads never queue behind network or disk I/O."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable

from p2pkv.adapters.cache.backlog import BacklogLimits
from p2pkv.adapters.cache.job_pool import JobPool


class LoadPool(JobPool):
    """The thread pool for network and disk loads.

    It also owns the pools for local loads, and for loads that are known to read a disk.
    """

    def __init__(self, threads: int, limits: BacklogLimits) -> None:
        super().__init__("p2pkv-loads", threads, limits)
        self._local = JobPool("p2pkv-local-loads", threads, limits)
        # Concurrent loads would share the disk, and could all miss their deadlines.
        self._from_disk = JobPool("p2pkv-disk-loads", 1, limits)

    def pool_for(self, *, is_local: bool, on_disk: bool = False) -> JobPool:
        """Returns the pool of a load. It is local if all its values are in this host's memory."""
        if on_disk:
            return self._from_disk
        return self._local if is_local else self

    def idle(self, timeout_s: float) -> bool:
        # The local pool comes first, since it may pass a load on to the other.
        return _all_within(timeout_s, self._local.idle, super().idle, self._from_disk.idle)

    def close(self, timeout_s: float) -> bool:
        return _all_within(timeout_s, super().close, self._local.close, self._from_disk.close)

    def figures(self) -> dict[str, int]:
        metrics = Counter(super().figures())
        metrics.update(self._local.figures())
        metrics.update(self._from_disk.figures())
        return dict(metrics)


def _all_within(timeout_s: float, *waits: Callable[[float], bool]) -> bool:
    """Calls each wait function with the remaining timeout. Returns True if none timed out."""
    end = time.monotonic() + timeout_s
    ended = [wait(max(0.0, end - time.monotonic())) for wait in waits]
    return all(ended)
