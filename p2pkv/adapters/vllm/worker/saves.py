"""Runs a worker's saves on the cache's threads."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Generator, Sequence
from contextlib import closing
from itertools import zip_longest
from typing import Any

from p2pkv.adapters import logs
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.cache.job_pool import Job
from p2pkv.adapters.notices import Notices
from p2pkv.adapters.vllm.metadata import LOG, SavesDone, Transfer
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.vllm.tally import Tally
from p2pkv.adapters.vllm.worker.batches import (
    JOB_BYTES,
    Batcher,
    BlockBatch,
    Buffers,
    WorkerKeys,
)
from p2pkv.adapters.vllm.worker.pages import StagingBuffer
from p2pkv.errors import P2PKVError

log = logs.logger(LOG)


class Saver:
    """Reports every save as done, whatever comes between, and only after its last copy."""

    def __init__(
        self, cache: Cache, batcher: Batcher, buffers: Buffers, options: Options, tally: Tally
    ) -> None:
        self._cache, self._options, self._tally = cache, options, tally
        self._batcher, self._groups, self._buffers = batcher, batcher.groups, buffers
        self._notices = Notices(log)
        self._lock = threading.Lock()
        self._saved = SavesDone({})

    def start(self, keys: WorkerKeys, saves: Sequence[Transfer]) -> None:
        """Queues the saves of a step, which begin behind the work that the engine has queued."""
        now = self._batcher.largest.now()
        for save in saves:
            self._start_save(keys, save, now)

    def take_done(self) -> SavesDone:
        """Returns the saves that have ended since the last call."""
        with self._lock:
            saved, self._saved = self._saved, SavesDone({})
        return saved

    def _start_save(self, keys: WorkerKeys, save: Transfer, now: Any) -> None:
        save = save._replace(runs=[run for run in save.runs if self._groups[run.group].writer])
        blocks = len(self._batcher.blocks(save.runs))
        if not blocks:
            self._save_ended(save.job, 0)
            return

        def run() -> None:
            failed = blocks
            try:
                with self._batcher.beside_engine():
                    failed = self._save(keys, save, now)
            finally:
                self._save_ended(save.job, failed)

        def drop(why: str) -> None:
            self._notices.tell_dropped("save", why)
            names: list[bytes] = []
            for each in save.runs:
                names += keys.of(each, self._groups[each.group])
            self._cache.usage.count(names, dropped=len(names))
            self._save_ended(save.job, blocks)

        if not self._cache.store_pool.submit(Job(run, drop), JOB_BYTES):
            drop("too many were waiting")

    def _save(self, keys: WorkerKeys, save: Transfer, now: Any) -> int:
        """Runs one save, and returns how many blocks were not stored."""
        if now is not None:
            self._batcher.largest.wait_for(now)
        begin, saved, size, failed = time.perf_counter(), 0, 0, 0
        batches: list[BlockBatch] = []
        for number, blocks, names in self._batcher.by_group(keys, save.runs):
            good = self._leading_finite(number, blocks)
            failed += len(blocks) - good
            names = names[: good * self._groups[number].pages.shards]
            batches += (
                self._batcher.batches(number, blocks[:good], names, loads=False) if good else ()
            )
        with closing(self._with_values(batches)) as ready:
            for (pages, blocks, names, *_), values, stream in ready:
                outcomes = self._cache.store(
                    names,
                    values,
                    ttl=self._options.ttl_s,
                    write_once=True,
                    cost=save.cost_s and save.cost_s / pages.shards,
                    stream=stream,
                )
                self._notices.tell_outcomes("save", outcomes)
                bad = (i for i, o in enumerate(outcomes) if isinstance(o, P2PKVError) or not o)
                lost = len({i // pages.shards for i in bad})
                stored = len(blocks) - lost
                saved, failed = saved + stored, failed + lost
                size += stored * pages.block_bytes
        seconds = time.perf_counter() - begin
        self._tally.add(saved_blocks=saved, saved_bytes=size, save_seconds=seconds)
        return failed

    def _leading_finite(self, number: int, blocks: list[int]) -> int:
        """Returns how many of a group's blocks come before the first with a NaN or an infinity."""
        if (check := self._groups[number].check) is None:
            return len(blocks)
        buffer = self._buffers.take()
        try:
            good = check.leading(blocks, buffer)
        except BaseException:
            self._buffers.give_back(buffer)
            buffer.wait()  # The engine may reuse the blocks once this save has ended.
            raise
        self._buffers.give_back(buffer)
        if bad := len(blocks) - good:
            self._notices.tell_nonfinite(bad)
            self._tally.add(nonfinite_blocks=bad)
        return good

    def _with_values(
        self, batches: Sequence[BlockBatch]
    ) -> Generator[tuple[BlockBatch, list[Any], Any]]:
        """Yields each batch with its stream and its values, which last until the next is due.

        Meanwhile a GPU gathers the next staged batch, if a second buffer is free.
        """
        for batch in batches:
            if batch.places is not None:
                yield batch, batch.places, None
        buffers, staged = self._buffers, [batch for batch in batches if batch.places is None]
        held: deque[StagingBuffer] = deque()
        try:
            for batch, following in zip_longest(staged, staged[1:]):
                if not held:
                    held.append(buffers.take())
                    self._gather(batch, held[0])
                if following and following.pages.on_gpu and (second := buffers.take_if_free()):
                    held.append(second)
                    self._gather(following, second)
                held[0].wait()
                yield batch, batch.rows(held[0]), held[0].stream
                buffers.give_back(held.popleft())
        finally:
            for buffer in held:
                buffers.give_back(buffer)
            for buffer in held:
                buffer.wait()

    def _gather(self, batch: BlockBatch, buffer: StagingBuffer) -> None:
        self._batcher.choose_way(batch, buffer)
        batch.pages.gather(batch.blocks, buffer)

    def _save_ended(self, job: int, failed: int) -> None:
        self._tally.add(save_failed_blocks=failed)
        with self._lock:
            self._saved.counts[job] += 1
            if failed:
                self._saved.failed.add(job)
