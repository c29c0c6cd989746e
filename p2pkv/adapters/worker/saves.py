"""Saves blocks from a worker's KV cache to the store, on background threads."""

from __future__ import annotations

import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence, Set
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain, pairwise
from typing import Any

from p2pkv.adapters import logs
from p2pkv.adapters.blocks.plans import LOG, Run, SavesDone, Transfer
from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.cache.job_pool import Job
from p2pkv.adapters.failure_log import FailureLog
from p2pkv.adapters.reasons import NotSaved
from p2pkv.adapters.worker.batches import (
    Batcher,
    BlockBatch,
    Buffers,
    WorkerKeys,
)
from p2pkv.adapters.worker.options import WorkerOptions
from p2pkv.adapters.worker.touching import SaveToucher
from p2pkv.client_access import TIMEOUT_MIN_S
from p2pkv.errors import P2PKVError
from p2pkv.host.thread_pool import ThreadPool, map_ahead

log = logs.logger(LOG)

BEHIND_PART = 0.25
"""The worker reports a backlog if a save is not done after this fraction of
``transfer_timeout_s``."""
ENGINE_WAIT_MIN_S = 0.01
"""Only a longer wait for a CUDA event counts as waiting for the engine. The GIL can cause shorter
ones."""
JOINED_BLOCKS_MAX = 64
"""Small saves of one step are coalesced into one copy and one put, up to this many blocks."""
CANCELLED = "saves cannot keep up with the engine, or an earlier save of the request failed"


@dataclass(eq=False)
class QueuedSave:
    """A queued or running save. Times are ``perf_counter`` values."""

    keys: WorkerKeys
    transfer: Transfer
    blocks: int
    marker: Any
    """The blocks are complete after this CUDA event. It is None once that has been waited for."""
    ready_at: float
    is_write_back: bool
    next_of_step: QueuedSave | None = None
    is_taken: bool = False
    """True once a thread has begun to run or to drop it."""
    is_cancelled: bool = False
    failures: dict[int, NotSaved] = field(default_factory=dict)
    """The reason for each block id that was not stored. Coalesced saves share this dict."""
    deadline: float = math.inf

    @property
    def left_s(self) -> float:
        return self.deadline - time.perf_counter()


class Saver:
    """Runs a worker's saves.

    Every save is reported as finished, even after an error, but only after its last copy.
    """

    def __init__(
        self, cache: Cache, batcher: Batcher, buffers: Buffers, options: WorkerOptions, tally: Tally
    ) -> None:
        self._cache, self._options, self._tally = cache, options, tally
        self._batcher, self._groups, self._buffers = batcher, batcher.groups, buffers
        # The scheduler requests disk admission for whole prompts.
        cache.client.offers_prompts = True
        self._toucher = SaveToucher(cache, batcher)
        self._threads = ThreadPool(buffers.count, "p2pkv-puts")
        self._failure_log = FailureLog(log)
        self._lock = threading.Lock()
        self._saved = SavesDone({})
        self._in_flight: dict[int, QueuedSave] = {}
        self._behind_s = cache.config.transfer_timeout_s * BEHIND_PART
        self._caught_up_at = 0.0
        """When the last wait for the engine's GPU work ended. Later saves count their delay from
        then at the earliest, so that a slow step does not look like a save backlog."""
        self._quick_blocks = 0
        """How many blocks can be stored in half of the backlog threshold, at the last save's
        rate."""

    def start(self, keys: WorkerKeys, saves: Sequence[Transfer]) -> None:
        """Queues the saves of a step, which begin after the work that the engine has queued."""
        marker = self._batcher.largest.now()
        queued = [self._own_part(keys, planned, marker) for planned in saves]
        for save, following in pairwise(s for s in queued if not s.is_write_back):
            save.next_of_step = following
        with self._lock:
            self._in_flight |= {save.transfer.job: save for save in queued}
        for save in queued:
            self._submit(save)

    def _own_part(self, keys: WorkerKeys, planned: Transfer, marker: Any) -> QueuedSave:
        runs = [run for run in planned.runs if self._batcher.saved_parts[run.group]]
        blocks = len(self._batcher.blocks(runs))
        own = planned._replace(runs=runs)
        return QueuedSave(keys, own, blocks, marker, time.perf_counter(), planned.is_write_back)

    def write_back_now(self, keys: WorkerKeys, planned: Transfer, timeout_s: float) -> bool:
        """Runs a write-back on this thread, and returns True if it has succeeded."""
        save, stored = self._own_part(keys, planned, self._batcher.largest.now()), set[int]()
        save.deadline = save.ready_at + timeout_s
        if save.blocks and self._toucher.has_newer(keys, planned, timeout_s):
            with self._batcher.beside_engine():
                self._wait_for_engine(save)
                self._write_back(save, stored)
        return not _has_failed(save, _reasons(save, set(save.transfer.blocks) - stored))

    def queue_for_swap(self, keys: WorkerKeys, planned: Transfer) -> QueuedSave:
        """Returns a write-back that the caller must pass to ``writing_back`` or to ``drop``."""
        return self._own_part(keys, planned, None)

    @contextmanager
    def writing_back(self, save: QueuedSave) -> Iterator[Callable[[Set[int]], None]]:
        """Yields a function that writes some of a swap's blocks back. The caller has waited for
        the engine's earlier work."""
        stored, save.is_taken = set[int](), True
        try:
            with self._write_back_in_parts(save, stored) as write:
                yield write
        finally:
            self._save_ended(save, _reasons(save, set(save.transfer.blocks) - stored))

    def mark_redundant(self, save: QueuedSave, runs: Sequence[Run]) -> None:
        """Makes room for a swap's write-back by letting the store evict these ``runs``."""
        assert save.transfer.recency is not None
        self._toucher.mark_redundant(save.keys, runs, save.transfer.recency.engine)

    def close(self) -> None:
        self._threads.shutdown(wait=False)

    def cancel(self, jobs: Sequence[int]) -> None:
        """Cancels these saves immediately if they are queued, and otherwise after their current
        batch."""
        for job in jobs:
            if save := self._in_flight.get(job):
                save.is_cancelled = True
                self.drop(save, CANCELLED)

    def take_done(self) -> SavesDone | None:
        """Returns the saves that have finished since the last call, or None if there are none and
        no backlog."""
        with self._lock:
            for oldest in self._in_flight.values():
                if not oldest.is_write_back:
                    self._saved.is_behind |= self._is_backlogged(oldest)
                    break
            if not (self._saved.counts or self._saved.is_behind):
                return None
            saved, self._saved = self._saved, SavesDone({})
        return saved

    def _is_backlogged(self, save: QueuedSave) -> bool:
        return save.marker is None and time.perf_counter() - save.ready_at > self._behind_s

    def _submit(self, save: QueuedSave) -> None:
        job = Job(partial(self._run, save), partial(self.drop, save))
        if not save.blocks:
            if self._take(save):
                self._save_ended(save, ())
        elif not self._cache.store_pool.submit(job):
            job.drop("the queue was full")

    def _take(self, save: QueuedSave) -> bool:
        """Returns False if another thread has begun or dropped the save."""
        with self._lock:
            was_taken, save.is_taken = save.is_taken, True
        return not was_taken

    def _run(self, first: QueuedSave) -> None:
        if not self._take(first):
            return
        saves = self._with_following(first)
        stored: set[int] = set()
        try:
            with self._batcher.beside_engine():
                self._wait_for_engine(first)
                if first.is_write_back:
                    self._write_back(first, stored)
                else:
                    self._save(saves, stored)
        finally:
            for save in saves:
                blocks = self._batcher.blocks(save.transfer.runs)
                self._save_ended(save, _reasons(save, {*blocks} - stored))

    def _with_following(self, first: QueuedSave) -> list[QueuedSave]:
        """Returns ``first`` and the following saves of its step that can be coalesced into one
        put."""
        saves, blocks = [first], first.blocks
        named: set[bytes | int] = set()
        # Coalesced saves can only be cancelled together, so fewer are coalesced when saves are
        # slow.
        most = min(JOINED_BLOCKS_MAX, self._quick_blocks)
        while (save := saves[-1].next_of_step) and (blocks := blocks + save.blocks) <= most:
            named |= _names_and_blocks(saves[-1])
            if not (named.isdisjoint(_names_and_blocks(save)) and self._take(save)):
                break
            save.failures = first.failures
            saves.append(save)
        return saves

    def _wait_for_engine(self, save: QueuedSave) -> None:
        if save.marker is not None:
            begin = time.perf_counter()
            self._batcher.largest.wait_for(save.marker)
            if (now := time.perf_counter()) - begin > ENGINE_WAIT_MIN_S:
                self._caught_up_at = now
            save.ready_at, save.marker = max(save.ready_at, self._caught_up_at), None

    def drop(self, save: QueuedSave, why: str) -> None:
        """Reports a save as failed, unless it has begun."""
        if not self._take(save):
            return
        self._failure_log.report_dropped("save", why)
        # This may run on the engine's thread, so it builds few keys.
        for run in save.transfer.runs:
            first = run._replace(hashes=run.hashes[:1])
            for _, _, sample in self._batcher.by_part(save.keys, [first], loads=False):
                self._cache.usage.count(sample, dropped=len(sample) * len(run.hashes))
        reason = NotSaved.TOO_SLOW if why == CANCELLED else NotSaved.QUEUE_FULL
        self._save_ended(save, [reason] * save.blocks)

    def _write_back(self, save: QueuedSave, stored: set[int]) -> None:
        with self._write_back_in_parts(save, stored) as write:
            write(set(save.transfer.blocks))

    @contextmanager
    def _write_back_in_parts(
        self, save: QueuedSave, stored: set[int]
    ) -> Iterator[Callable[[Set[int]], None]]:
        """Yields a function that stores the missing ones among some blocks. At the end, it updates
        the recency of all blocks."""
        whole = save.transfer
        runs = self._toucher.lacking(save.keys, whole, save.left_s)
        lacking = whole._replace(runs=runs, recency=None)
        stored |= set(whole.blocks).difference(lacking.blocks)

        def write(blocks: Set[int]) -> None:
            if some := lacking.runs_with(blocks):
                present, save.transfer = len(stored), lacking._replace(runs=some)
                try:
                    self._save([save], stored)
                finally:
                    save.transfer = whole
                self._tally.add(late_saved_blocks=len(stored) - present)

        yield write
        # ``lacking`` moved only this rank's shards in the eviction order. Put all ranks' shards
        # together again, or a flush would insert its next batch between them.
        self._toucher.after_puts(save.keys, [whole], stored, save.left_s)

    def _save(self, saves: Sequence[QueuedSave], stored: set[int]) -> None:
        """Runs coalesced saves, and adds the ids of the blocks that were stored to ``stored``."""
        begin, saved, size = time.perf_counter(), 0, 0
        batches: list[BlockBatch] = []
        runs = _runs_of(saves)
        for number, blocks, names in self._batcher.by_part(saves[0].keys, runs, loads=False):
            good = self._leading_finite(number, blocks)
            if good < len(blocks) and len(parts := _separately(saves)) > 1:
                for save in parts:  # A NaN must affect only its own request.
                    self._save([save], stored)
                return
            if bad := len(blocks) - good:
                self._failure_log.report_nonfinite(bad)
                self._tally.add(nonfinite_blocks=bad)
                saves[0].failures.update(dict.fromkeys(blocks[good:], NotSaved.NONFINITE))
            if good:
                names = names[: good * self._groups[number].pages.shards]
                batches += self._batcher.batches(number, blocks[:good], names, loads=False)
        keys, transfers, untouched = saves[0].keys, [s.transfer for s in saves], set[int]()
        parts_left = self._several_parts(runs)
        with closing(self._puts(saves, batches)) as puts:
            for (pages, blocks, *_), outcomes in puts:
                failures = self._failures(blocks, pages.shards, outcomes)
                saves[0].failures.update(failures)
                taken = set(blocks).difference(failures)
                size += len(taken) * pages.block_bytes
                if parts_left:
                    parts_left.subtract(taken)
                    taken = {block for block in taken if parts_left[block] <= 0}
                stored |= taken
                saved += len(taken)
                untouched |= taken
                if len(untouched) >= self._toucher.long_blocks(transfers[0]):
                    self._toucher.after_puts(keys, transfers, untouched)
                    untouched = set()
        self._toucher.after_puts(keys, transfers, untouched)
        seconds = time.perf_counter() - begin
        self._tally.add(saved_blocks=saved, saved_bytes=size, save_seconds=seconds)
        self._quick_blocks = int(saved / seconds * self._behind_s / 2)

    def _failures(self, blocks: list[int], shards: int, outcomes: list[Any]) -> dict[int, NotSaved]:
        """Logs a put's errors, and returns the reason for each block that was not stored."""
        if set(map(type, outcomes)) == {int} and all(outcomes):  # The usual put needs no loop.
            return {}
        self._failure_log.report_outcomes("save", outcomes)
        return {
            blocks[i // shards]: NotSaved.of(outcome)
            for i, outcome in enumerate(outcomes)
            if isinstance(outcome, P2PKVError) or not outcome
        }

    def _puts(
        self, saves: Sequence[QueuedSave], batches: list[BlockBatch]
    ) -> Generator[tuple[BlockBatch, list[Any]]]:
        """Stores batches until cancellation or timeout. Yields each with its outcomes, in order.

        From a GPU, several batches are in flight, so that one crosses the bus while the others are
        gathered, allocated and committed. None is in flight once the generator is closed.
        """
        put = partial(self._put, saves)
        at_once = self._buffers.count if self._batcher.largest.on_gpu and len(batches) > 1 else 1
        with closing(map_ahead(put, batches, self._threads, at_once)) as puts:
            for batch, outcomes in zip(batches, puts, strict=False):
                if outcomes is not None:
                    yield batch, outcomes

    def _put(self, saves: Sequence[QueuedSave], batch: BlockBatch) -> list[Any] | None:
        """Stores one batch. Returns None instead if the save was cancelled or has timed out."""
        first, cost_s = saves[0], saves[0].transfer.cost_s
        if first.left_s <= 0 or all(save.is_cancelled for save in saves):
            self._failure_log.report_dropped("save", CANCELLED)
            return None
        with self._batcher.beside_engine(), self._values_of(batch) as (values, stream):
            return self._cache.store(
                batch.keys,
                values,
                ttl=self._options.ttl_s,
                size=len(batch.blocks) * batch.pages.block_bytes,
                write_once=True,
                cost=cost_s and cost_s / batch.pages.shards,
                stream=stream,
                timeout=max(TIMEOUT_MIN_S, first.left_s),
            )

    @contextmanager
    def _values_of(self, batch: BlockBatch) -> Iterator[tuple[list[Any], Any]]:
        """Yields the memory of a batch's values, and the CUDA stream for copies from there."""
        if batch.places is not None:
            yield batch.places, None
            return
        buffer = self._buffers.take()
        try:
            self._batcher.choose_way(batch, buffer)
            try:
                batch.pages.gather(batch.blocks, buffer)
            finally:  # The put's timeout is for the node, and not for a kernel on a busy GPU.
                buffer.wait()
            yield batch.rows(buffer), buffer.stream
        finally:
            self._buffers.give_back(buffer)

    def _several_parts(self, runs: Sequence[Run]) -> Counter[int]:
        """Returns the number of parts for each block of which this worker saves more than one."""
        counts: Counter[int] = Counter()
        for run in runs:
            if (parts := len(self._batcher.saved_parts[run.group])) > 1:
                counts.update(dict.fromkeys(run.blocks, parts))
        return counts

    def _leading_finite(self, number: int, blocks: list[int]) -> int:
        """Returns how many of a group's blocks come before the first with a NaN or an infinity."""
        if (check := self._groups[number].check) is None:
            return len(blocks)
        if not self._groups[number].pages.on_gpu and check.is_in_place:
            return check.leading(blocks, None)
        buffer = self._buffers.take()
        try:
            good = check.leading(blocks, buffer)
        except BaseException:
            self._buffers.give_back(buffer)
            buffer.wait()  # The engine may reuse the blocks once this save has finished.
            raise
        self._buffers.give_back(buffer)
        return good

    def _save_ended(self, save: QueuedSave, failed: Sequence[NotSaved]) -> None:
        """Records a save as finished. ``failed`` has the reason for each block that was not
        stored."""
        job = save.transfer.job
        for reason in set(failed):
            self._tally.skip(reason, failed.count(reason))
            self._tally.add(save_failed_blocks=failed.count(reason))
        with self._lock:
            self._in_flight.pop(job, None)
            self._saved.is_behind |= not save.is_write_back and self._is_backlogged(save)
            self._saved.counts[job] += 1
            if _has_failed(save, failed):
                self._saved.failed.add(job)


def _reasons(save: QueuedSave, unstored: Iterable[int]) -> list[NotSaved]:
    otherwise = NotSaved.TOO_SLOW if save.is_cancelled else NotSaved.ERROR
    return [save.failures.get(block, otherwise) for block in unstored]


def _has_failed(save: QueuedSave, reasons: Sequence[NotSaved]) -> bool:
    """A NaN does not fail a write-back, since that would turn exclusive caching off."""
    return any(not (save.is_write_back and reason is NotSaved.NONFINITE) for reason in reasons)


def _names_and_blocks(save: QueuedSave) -> set[bytes | int]:
    """Returns a save's hashes and block ids. Saves that share any, as those of identical prompts
    may, must not be coalesced into one put."""
    names = [name for run in save.transfer.runs for name in run.hashes]
    return {*names, *save.transfer.blocks}


def _separately(saves: Sequence[QueuedSave]) -> Sequence[QueuedSave]:
    """Splits a write-back into its runs, since they may be of different conversations."""
    if not (save := saves[0]).is_write_back:
        return saves
    return [replace(save, transfer=save.transfer._replace(runs=[r])) for r in save.transfer.runs]


def _runs_of(saves: Sequence[QueuedSave]) -> list[Run]:
    """Returns the runs of all saves, ordered by layer group."""
    by_group: dict[int, list[Run]] = {}
    for save in saves:
        for run in save.transfer.runs:
            by_group.setdefault(run.group, []).append(run)
    return list(chain.from_iterable(by_group.values()))
