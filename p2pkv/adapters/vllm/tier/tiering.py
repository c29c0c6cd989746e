"""Copies chunks between vLLM's CPU offloading memory and the store."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Sequence
from itertools import compress
from typing import Any, NamedTuple

from p2pkv.adapters import finite, logs
from p2pkv.adapters.blocks.plans import LOG
from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.cache.job_pool import Job
from p2pkv.adapters.cache.outcomes import attempt
from p2pkv.adapters.failure_log import FailureLog
from p2pkv.adapters.keys import BlockKeys
from p2pkv.adapters.vllm.tier.lookups import TierLookups
from p2pkv.errors import InvalidArgument


class EndedJob(NamedTuple):
    """A finished job that has yet to be reported to vLLM."""

    job: int
    good: list[bytes]
    """Chunks that were loaded, or stored."""
    whole: bool
    """True if the job has succeeded for all its chunks."""
    seconds: float
    size: int
    """The total bytes of the ``good`` chunks."""


class Tiering:
    """Runs the tier's loads and saves. Call it from vLLM's scheduler thread. Only ``drain``
    blocks."""

    def __init__(
        self,
        cache: Cache,
        memory: memoryview,
        keys: BlockKeys,
        ttl_s: float | None = None,
        dtype: Any = None,
    ) -> None:
        """``memory`` is vLLM's CPU offloading buffer, with one chunk per row.

        If ``dtype`` is given, rows with NaNs or infinities of that dtype are not stored. Raises
        InvalidArgument if the memory is not writable and contiguous.
        """
        if memory.ndim != 2 or not memory.c_contiguous or memory.readonly:
            raise InvalidArgument("memory: must be writable, contiguous, and have two dimensions")
        self._cache = cache
        self._failure_log = FailureLog(logs.logger(LOG))
        self._memory = memory.cast("B")
        self._row_bytes = memory.nbytes // memory.shape[0] if memory.shape else 0
        self._keys = keys
        self._ttl_s = ttl_s
        self._dtype = dtype
        self._tally = Tally()
        cache.usage.add_source(self._tally.take_usage)
        self.lookups = TierLookups(cache, self.keys_of)
        self._lock = threading.Condition()
        self._running = 0
        self._ended: list[EndedJob] = []

    def move_to(self, keys: BlockKeys) -> None:
        """Chunks have these keys from now on. What is known of them so far is forgotten."""
        self._keys = keys
        self.lookups = TierLookups(self._cache, self.keys_of)

    @property
    def keys(self) -> BlockKeys:
        return self._keys

    def keys_of(self, chunks: Iterable[bytes]) -> list[bytes]:
        """Returns each chunk's key. Each has its own hash tag, since its prompt is unknown."""
        keys: list[bytes] = []
        for chunk in chunks:
            keys += self._keys.of_group(chunk, [chunk])
        return keys

    def store(self, job: int, chunks: Sequence[bytes], rows: Sequence[int]) -> None:
        """Copies rows of memory to the store. vLLM leaves them alone until the job has finished."""
        keys, values = self.keys_of(chunks), [self._row(row) for row in rows]

        def submit(done: Callable[[list[Any]], None]) -> bool:
            def run() -> None:
                outcomes: list[Any] = [None] * len(keys)
                try:
                    outcomes = attempt(keys, lambda: self._store_finite(keys, values))
                finally:
                    done(outcomes)

            def drop(why: str) -> None:
                self._failure_log.report_dropped("save", why)
                self._cache.usage.count(keys, dropped=len(keys))
                done([None] * len(keys))

            if not self._cache.store_pool.submit(Job(run, drop), len(keys) * self._row_bytes):
                drop("the queue was full")
            return True

        self._start(job, list(chunks), submit, self._stored)

    def _store_finite(self, keys: list[bytes], values: list[memoryview]) -> list[Any]:
        """Stores the rows without NaNs or infinities. Returns each put's outcome, or None if
        skipped.

        The whole row is scanned, since the tier does not know where its last layer is.
        """
        good = [self._is_finite(value) for value in values]
        if bad := good.count(False):
            self._failure_log.report_nonfinite(bad)
            self._tally.add(tier_nonfinite_blocks=bad)
        keys, values = list(compress(keys, good)), list(compress(values, good))
        outcomes = iter(self._cache.store(keys, values, write_once=True, ttl=self._ttl_s))
        return [next(outcomes) if is_good else None for is_good in good]

    def _is_finite(self, row: memoryview) -> bool:
        if self._dtype is None:
            return True
        import torch

        numbers = torch.frombuffer(row, dtype=torch.uint8).unsqueeze(0)
        return bool(finite.finite_rows(numbers, self._dtype))

    def take_nonfinite(self) -> int:
        """Returns how many chunks were not stored for their NaNs, since the last call."""
        return int(self._tally.take().get("tier_nonfinite_blocks", 0))

    def _stored(self, outcomes: list[Any]) -> list[bool]:
        self._failure_log.report_outcomes("save", outcomes)
        return [isinstance(outcome, int) for outcome in outcomes]

    def load(self, job: int, chunks: Sequence[bytes], rows: Sequence[int]) -> None:
        """Copies chunks into rows of memory. Chunks that were not loaded in full are misses."""

        def submit(done: Callable[[list[Any]], None]) -> bool:
            targets = [self._row(row) for row in rows]
            return self._cache.submit_load(self.keys_of(chunks), targets, done, may_decline=True)

        self._start(job, list(chunks), submit, self._loaded)

    def _loaded(self, outcomes: list[Any]) -> list[bool]:
        self._failure_log.report_loads(outcomes, [self._row_bytes] * len(outcomes))
        return [outcome == self._row_bytes for outcome in outcomes]

    def _row(self, index: int) -> memoryview:
        return self._memory[index * self._row_bytes : (index + 1) * self._row_bytes]

    def _start(
        self,
        job: int,
        chunks: list[bytes],
        submit: Callable[[Callable[[list[Any]], None]], bool],
        judge: Callable[[list[Any]], list[bool]],
    ) -> None:
        begin = time.perf_counter()

        def end(good: list[bytes]) -> None:
            size = len(good) * self._row_bytes
            ended = EndedJob(job, good, good == chunks, time.perf_counter() - begin, size)
            with self._lock:
                self._ended.append(ended)
                self._running -= 1
                self._lock.notify_all()

        with self._lock:
            self._running += 1
        if not submit(lambda outcomes: end(list(compress(chunks, judge(outcomes))))):
            end([])

    def take_ended(self) -> list[EndedJob]:
        """Jobs that have finished since the last call."""
        with self._lock:
            ended, self._ended = self._ended, []
        return ended

    @property
    def busy(self) -> bool:
        with self._lock:
            return bool(self._running or self._ended)

    def drain(self) -> None:
        """Waits until no job touches the memory. Each job has a deadline, so this ends."""
        with self._lock:
            self._lock.wait_for(lambda: not self._running)
