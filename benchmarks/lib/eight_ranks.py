"""An engine without a model that saves as Llama 3 70B does on eight GPUs.

It has the real scheduler of vLLM's connector, and a real worker and client for each rank. The
number of values, their keys and the sizes of batches are the real ones. Only a value is smaller.
"""

from __future__ import annotations

import logging
import time
from collections import defaultdict
from collections.abc import Sequence
from itertools import compress
from typing import Any

import numpy as np
from modelless import PATIENT, TIMEOUT_S, ArrayPages, Request, scheduler_for

from p2pkv import Client, clock
from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.keys import BlockKeys, of_run
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.worker.worker import ConnectorWorker

RANKS, BLOCK_TOKENS = 8, 16
VALUE_BYTES, REAL_VALUE_BYTES = 512, 640 << 10
STAGING_BYTES = (512 << 20) * VALUE_BYTES // REAL_VALUE_BYTES


class RankPages(ArrayPages):
    """One rank's memory. Requests have blocks of their own, but take turns in the same rows."""

    def __init__(self, blocks: int, rank: int) -> None:
        super().__init__(blocks, VALUE_BYTES)
        self.mark = np.uint64(rank << 32)

    def gather(self, blocks: Sequence[int], into: Any) -> None:
        super().gather(np.mod(blocks, len(self.rows)), into)

    def scatter(self, source: Any, blocks: Sequence[int]) -> None:
        super().scatter(source, np.mod(blocks, len(self.rows)))


class EightRanks:
    """Serves requests of fewer than ``blocks`` blocks. Each call waits for its loads and saves."""

    def __init__(self, blocks: int, **options: Any) -> None:
        given = {"cache": PATIENT, "connect_timeout_s": TIMEOUT_S, "staging_bytes": STAGING_BYTES}
        read = Options.read(given | options)
        self.wrong = 0
        self._blocks, self._requests = blocks, 0
        self._caches = [read.open(logging.getLogger("modelless")) for _ in range(RANKS + 1)]
        self._scheduler = scheduler_for(
            self._caches[RANKS], read, RANKS, 1 << 40, block_tokens=BLOCK_TOKENS, workers=RANKS
        )
        self._pages = [RankPages(blocks, rank) for rank in range(RANKS)]
        self._workers = [
            ConnectorWorker(self._caches[rank], pages, rank, read, Tally(), rank=rank)
            for rank, pages in enumerate(self._pages)
        ]
        fingerprint = self._scheduler.plan({}, self._tables).fingerprint
        self._shards = [BlockKeys(fingerprint, rank) for rank in range(RANKS)]
        self._places: dict[bytes, tuple[tuple[bytes, int], ...]] = {}
        """The run and the home in which each block was saved, for each time that it was."""

    def _tables(self, request_id: str) -> list[range]:
        first = int(request_id) * self._blocks
        return [range(first, first + self._blocks)]

    def admit(self, names: Sequence[bytes], tokens: int) -> Request:
        """Looks up and loads a prompt. The request's computed tokens are those that were loaded."""
        self._requests += 1
        request = Request(str(self._requests), names[: tokens // BLOCK_TOKENS], tokens, tokens)
        scheduler, tables, began = (
            self._scheduler,
            self._tables(request.request_id),
            clock.monotonic(),
        )
        scheduler.queued(request, (), began)
        while (found := scheduler.matched(request, 0, clock.monotonic())) is None:
            if clock.monotonic() - began > clock.seconds(TIMEOUT_S):
                raise TimeoutError("a lookup has not ended")
            self.step()
            time.sleep(0.001)
        scheduler.allocated(request, tables, found)
        if found:
            request.num_computed_tokens = BLOCK_TOKENS * self._load(request, found // BLOCK_TOKENS)
            scheduler.allocated(request, tables, 0)
        return request

    def _load(self, request: Request, blocks: int) -> int:
        """Returns how many leading blocks all ranks have got, and checks their bytes."""
        name = request.request_id
        for pages in self._pages:
            pages.rows[:blocks] = 0
        self.step()
        failed = {block for worker in self._workers for block in worker.take_finished()[name]}
        self._scheduler.transfers_ended(failed, {})
        self._scheduler.loads_ended([name])
        loaded = min(failed) % self._blocks if failed else blocks
        right = self._pages[0].content(request.block_hashes[:loaded])
        for pages in self._pages:
            self.wrong += int((pages.rows[:loaded] != right + pages.mark).any(axis=1).sum())
        return loaded

    def compute(self, request: Request, names: Sequence[bytes], tokens: int) -> None:
        """Computes a request up to so many tokens, which may be those of its answer."""
        if tokens > request.num_tokens:
            request.num_tokens, request.block_hashes = tokens, names[: tokens // BLOCK_TOKENS]
        self.step({request.request_id: tokens - request.num_computed_tokens})
        request.num_computed_tokens = tokens

    def finish(self, request: Request) -> None:
        self._scheduler.finishing(request, self._tables(request.request_id))
        self._scheduler.finished(request)
        self.step()

    def step(self, scheduled: dict[str, int] | None = None) -> None:
        plan = self._scheduler.plan(scheduled or {}, self._tables)
        for run in (run for save in plan.saves for run in save.runs):
            rows, content = np.mod(run.blocks, self._blocks), self._pages[0].content(run.hashes)
            for pages in self._pages:
                pages.rows[rows] = content + pages.mark
            place = ((run.first, run.home),)
            self._places |= {name: self._places.get(name, ()) + place for name in run.hashes}
        for worker in self._workers:
            worker.start_loads(plan)
            worker.start_saves(plan)
        for worker in self._workers:
            if not worker.settle(2 * TIMEOUT_S):
                raise TimeoutError("a load or a save has not ended")
            if done := worker.take_saved():
                self._scheduler.transfers_ended((), done.counts, done.failed)

    def stored(self, kv: Client, names: Sequence[bytes]) -> set[bytes]:
        """Returns the blocks of which the store has all shards. Unlike a lookup, it reads none."""
        by_place, whole = defaultdict(list), set[bytes]()
        for name in names:
            for place in set(self._places.get(name, ())):
                by_place[place].append(name)
        for (first, home), blocks in by_place.items():
            there = kv.batch_exists(of_run(self._shards, first, blocks, home))
            whole.update(compress(blocks, np.reshape(there, (-1, RANKS)).all(axis=1)))
        return whole

    def close(self) -> None:
        for part in (*self._workers, *self._caches):
            part.close()
