"""What a backend adds to SGLang's metrics: its transfers, and the pages that were not finite."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

from p2pkv import clock

TRANSFERS_MAX = 4096
"""At most this many transfers are kept while nobody asks."""

Transfer = tuple[int, float]
"""Pages, and GiB a second."""


@cache
def _nonfinite_metric() -> Any:
    """SGLang's server publishes the counters of all its processes. Each may be made only once."""
    from prometheus_client import Counter

    text = "Pages that were not saved because they hold NaNs or infinities, or follow such a page."
    return Counter("sglang:p2pkv_nonfinite_pages_total", text, ["tp_rank", "pp_rank"])


class SGLangCounters:
    """Any thread may use it. ``config`` is SGLang's HiCacheStorageConfig."""

    def __init__(self, config: Any) -> None:
        self._nonfinite = 0
        self._metric = None
        if config.enable_storage_metrics:
            self._metric = _nonfinite_metric().labels(config.tp_rank, config.pp_rank)
        self._lock = threading.Lock()
        self._read: deque[Transfer] = deque(maxlen=TRANSFERS_MAX)
        self._written: deque[Transfer] = deque(maxlen=TRANSFERS_MAX)

    @contextmanager
    def _timed(self, kept: deque[Transfer]) -> Iterator[Callable[[int, int], None]]:
        begin = clock.monotonic()

        def count(pages: int, size: int) -> None:
            seconds = max(1, clock.monotonic() - begin) / clock.SECOND_NS
            with self._lock:
                kept.append((pages, size / (1 << 30) / seconds))

        yield count

    def reading(self) -> Any:
        """Returns a context that times a read.

        Call its value with the pages and bytes at the end.
        """
        return self._timed(self._read)

    def writing(self) -> Any:
        return self._timed(self._written)

    def count_nonfinite(self, pages: int) -> None:
        with self._lock:
            self._nonfinite += pages
        if self._metric is not None:
            self._metric.inc(pages)

    def figures(self) -> dict[str, int]:
        return {"nonfinite_pages_total": self._nonfinite}

    def take(self, metrics: Any) -> Any:
        """Moves the transfers so far into SGLang's StorageMetrics, and returns those."""
        with self._lock:
            read, written = list(self._read), list(self._written)
            self._read.clear()
            self._written.clear()
        metrics.prefetch_pgs += [pages for pages, _ in read]
        metrics.prefetch_bandwidth += [rate for _, rate in read]
        metrics.backup_pgs += [pages for pages, _ in written]
        metrics.backup_bandwidth += [rate for _, rate in written]
        return metrics


__all__ = ["SGLangCounters"]
