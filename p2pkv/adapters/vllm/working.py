"""The half in each worker: moves blocks between the engine's memory and the store.

Loads and saves have threads of their own, each with a buffer through which the blocks go piece by
piece. Every load that was planned is reported as finished, and every save as done, whatever comes
between: the engine holds memory until then.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import groupby
from queue import SimpleQueue
from typing import Any, NamedTuple

from p2pkv.adapters import logs
from p2pkv.adapters.cache import Cache, backlog_limits
from p2pkv.adapters.keys import BlockKeys, Fingerprint
from p2pkv.adapters.notices import Notices
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.vllm.pages import Pages, StagingBuffer
from p2pkv.adapters.vllm.plans import LOG, Run, SavesDone, StepPlan, Transfer
from p2pkv.adapters.vllm.tally import Tally
from p2pkv.adapters.workers import Job, Workers
from p2pkv.errors import P2PKVError

log = logs.logger(LOG)


class GroupMemory(NamedTuple):
    """What a worker holds of one group of layers."""

    pages: Pages
    first_shard: int
    writer: bool = True
    """False if another worker has the same bytes, and saves them."""


class BlockChunk(NamedTuple):
    """The blocks of one group that fit into a buffer together."""

    memory: GroupMemory
    blocks: list[int]
    keys: list[bytes]
    """The keys of each block's shards, side by side."""

    def values(self, buffer: StagingBuffer) -> list[memoryview]:
        size = self.memory.pages.block_bytes // self.memory.pages.shards
        return [buffer.view[i * size : (i + 1) * size] for i in range(len(self.keys))]


class WorkerKeys:
    """The keys of one fingerprint. Any thread may ask."""

    def __init__(self, fingerprint: Fingerprint, blocks_per_run: int) -> None:
        self.fingerprint = fingerprint
        self._blocks_per_run = blocks_per_run
        self._of_shard: dict[int, BlockKeys] = {}

    def of(self, run: Run, memory: GroupMemory) -> list[bytes]:
        """Returns the keys of this worker's shards of a run, those of a block side by side."""
        first = run.first_shard + memory.first_shard
        shards = range(first, first + memory.pages.shards)
        keys = [self._keys(shard).of_group(run.first, run.hashes) for shard in shards]
        return [key for block in zip(*keys, strict=True) for key in block]

    def _keys(self, shard: int) -> BlockKeys:
        if shard not in self._of_shard:
            self._of_shard[shard] = BlockKeys(self.fingerprint, shard, self._blocks_per_run)
        return self._of_shard[shard]


class Buffers:
    """A pool with one staging buffer for each thread, so that one is always free."""

    def __init__(self, pages: Pages, count: int, bytes_each: int) -> None:
        rows = max(1, bytes_each // pages.block_bytes)
        self._free: SimpleQueue[StagingBuffer] = SimpleQueue()
        for _ in range(count):
            self._free.put(pages.staging(rows))

    @contextmanager
    def lent(self) -> Iterator[StagingBuffer]:
        buffer = self._free.get()
        try:
            yield buffer
        finally:
            self._free.put(buffer)


class Working:
    """Any thread may ask it; plans come from one."""

    def __init__(
        self,
        cache: Cache,
        pages: Pages,
        first_shard: int,
        options: Options,
        tally: Tally,
        *,
        writer: bool = True,
        more_groups: Sequence[GroupMemory] = (),
    ) -> None:
        """Sets up the worker's half.

        ``pages``, ``first_shard`` and ``writer`` are the GroupMemory of vLLM's first group of
        layers, which for many models is the only one.
        """
        self._cache = cache
        self._notices = Notices(log)
        self._groups = [GroupMemory(pages, first_shard, writer), *more_groups]
        self._largest = max((group.pages for group in self._groups), key=lambda p: p.block_bytes)
        self._options = options
        self._tally = tally
        self._keys: WorkerKeys | None = None
        self._lock = threading.Lock()
        self._finished: dict[str, Sequence[int]] = {}
        self._saved = SavesDone({})
        threads = cache.config.threads
        # Engine memory bounds what waits, so jobs are given no size.
        limits = backlog_limits(cache.config)
        self._loads = Workers("p2pkv-vllm-loads", threads, limits)
        self._saves = Workers("p2pkv-vllm-saves", threads, limits)
        each = options.staging_bytes // (2 * threads)
        self._load_buffers = Buffers(self._largest, threads, each)
        writes = any(group.writer for group in self._groups)
        self._save_buffers = Buffers(self._largest, threads if writes else 0, each)

    # -- a step

    def start_loads(self, plan: StepPlan) -> None:
        """Starts the planned loads on other threads."""
        if plan.loads:
            keys, now = self._keys_for(plan), self._largest.now()
            for load in plan.loads:
                self._start_load(keys, load, now)

    def start_saves(self, plan: StepPlan) -> None:
        """Starts the planned saves, whose blocks are complete."""
        if plan.saves:
            keys, now = self._keys_for(plan), self._largest.now()
            for save in plan.saves:
                self._start_save(keys, save, now)

    def _keys_for(self, plan: StepPlan) -> WorkerKeys:
        if self._keys is None or plan.fingerprint != self._keys.fingerprint:
            assert plan.fingerprint is not None
            self._keys = WorkerKeys(plan.fingerprint, self._options.blocks_per_group)
            self._cache.usage.count_as(plan.fingerprint, tokens=self._groups[0].writer)
        return self._keys

    def _pieces(
        self, keys: WorkerKeys, runs: Sequence[Run], buffer: StagingBuffer
    ) -> Iterator[BlockChunk]:
        for number, of_group in groupby(runs, lambda run: run.group):
            memory, own = self._groups[number], list(of_group)
            if not (shards := memory.pages.shards):
                continue
            blocks = [block for run in own for block in run.blocks]
            names = [key for run in own for key in keys.of(run, memory)]
            rows = buffer.view.nbytes // memory.pages.block_bytes
            for low in range(0, len(blocks), rows):
                high = low + rows
                yield BlockChunk(memory, blocks[low:high], names[low * shards : high * shards])

    def _blocks(self, runs: Sequence[Run]) -> list[int]:
        """Returns those of which this worker holds something."""
        return [b for run in runs if self._groups[run.group].pages.shards for b in run.blocks]

    # -- loads

    def _start_load(self, keys: WorkerKeys, load: Transfer, now: Any) -> None:
        blocks = self._blocks(load.runs)

        def run() -> None:
            loaded = 0
            try:
                loaded = self._load(keys, load, now)
            finally:
                self._load_ended(load.request, blocks[loaded:])

        def drop(why: str) -> None:
            self._notices.tell_dropped("load", why)
            self._load_ended(load.request, blocks)

        if not self._loads.submit(Job(run, drop), 0):
            drop("too many were waiting")

    def _load(self, keys: WorkerKeys, load: Transfer, now: Any) -> int:
        """Runs one load, and returns how many blocks came without a gap."""
        begin, done, size = time.perf_counter(), 0, 0
        with self._load_buffers.lent() as buffer:
            for piece in self._pieces(keys, load.runs, buffer):
                pages, values = piece.memory.pages, piece.values(buffer)
                left = load.within_s and max(0.001, begin + load.within_s - time.perf_counter())
                outcomes = self._cache.load(piece.keys, values, within=left)
                came = self._came(outcomes, values[0].nbytes) // pages.shards
                if came:
                    pages.scatter(buffer, piece.blocks[:came], now)
                done, size = done + came, size + came * pages.block_bytes
                if came < len(piece.blocks):
                    break
        seconds = time.perf_counter() - begin
        self._tally.add(loaded_blocks=done, loaded_bytes=size, load_seconds=seconds)
        asked = sum(len(r.blocks) * self._groups[r.group].pages.block_bytes for r in load.runs)
        with self._lock:
            self._saved.loads.append((load.length, asked, seconds))
        return done

    def _came(self, outcomes: Sequence[Any], size: int) -> int:
        """Returns how many values came whole before the first that did not."""
        self._notices.tell_loads(outcomes, [size] * len(outcomes))
        return next((i for i, outcome in enumerate(outcomes) if outcome != size), len(outcomes))

    def _load_ended(self, request: str, failed: Sequence[int]) -> None:
        self._tally.add(load_failed_blocks=len(failed))
        with self._lock:
            self._finished[request] = failed

    # -- saves

    def _start_save(self, keys: WorkerKeys, save: Transfer, now: Any) -> None:
        save = save._replace(runs=[run for run in save.runs if self._groups[run.group].writer])
        blocks = len(self._blocks(save.runs))
        if not blocks:
            self._save_ended(save.job, 0)
            return

        def run() -> None:
            failed = blocks
            try:
                failed = self._save(keys, save, now)
            finally:
                self._save_ended(save.job, failed)

        def drop(why: str) -> None:
            self._notices.tell_dropped("save", why)
            names = [key for run in save.runs for key in keys.of(run, self._groups[run.group])]
            self._cache.usage.count(names, dropped=len(names))
            self._save_ended(save.job, blocks)

        if not self._saves.submit(Job(run, drop), 0):
            drop("too many were waiting")

    def _save(self, keys: WorkerKeys, save: Transfer, now: Any) -> int:
        """Runs one save, and returns how many blocks were not stored."""
        begin, saved, size, failed = time.perf_counter(), 0, 0, 0
        with self._save_buffers.lent() as buffer:
            for piece in self._pieces(keys, save.runs, buffer):
                pages = piece.memory.pages
                pages.gather(piece.blocks, buffer, now)
                outcomes = self._cache.store(
                    piece.keys, piece.values(buffer), ttl=self._options.ttl_s, write_once=True,
                    cost=save.cost_s and save.cost_s / pages.shards,
                )  # fmt: skip
                self._notices.tell_outcomes("save", outcomes)
                bad = (i for i, o in enumerate(outcomes) if isinstance(o, P2PKVError) or not o)
                lost = len({i // pages.shards for i in bad})
                stored = len(piece.blocks) - lost
                saved, failed = saved + stored, failed + lost
                size += stored * pages.block_bytes
        seconds = time.perf_counter() - begin
        self._tally.add(saved_blocks=saved, saved_bytes=size, save_seconds=seconds)
        return failed

    def _save_ended(self, job: int, failed: int) -> None:
        self._tally.add(save_failed_blocks=failed)
        with self._lock:
            self._saved.counts[job] += 1
            if failed:
                self._saved.failed.add(job)

    # -- what became of it

    def take_finished(self) -> dict[str, Sequence[int]]:
        """Returns the requests whose load has ended since the last call, each with the blocks that
        were not loaded."""
        with self._lock:
            finished, self._finished = self._finished, {}
        return finished

    def take_saved(self) -> SavesDone | None:
        """Saves that are done with."""
        with self._lock:
            saved, self._saved = self._saved, SavesDone({})
        return saved if saved.counts or saved.loads else None

    # -- life

    def flush(self, timeout_s: float) -> bool:
        """Waits until no save is under way. Returns False if the time ran out first."""
        return self._saves.idle(timeout_s)

    def settle(self, timeout_s: float) -> bool:
        """Waits until nothing touches the engine's memory.

        Returns False if the time ran out first.
        """
        end = time.monotonic() + timeout_s
        return self._loads.idle(timeout_s) and self._saves.idle(max(0.0, end - time.monotonic()))

    def close(self, timeout_s: float) -> None:
        """Gives the saves ``timeout_s`` to end, and drops what is left."""
        end = time.monotonic() + timeout_s
        self.flush(timeout_s)
        for workers in (self._loads, self._saves):
            workers.close(max(0.0, end - time.monotonic()))
