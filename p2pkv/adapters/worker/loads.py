"""Loads blocks from the store into a worker's KV cache, on background threads.

There are two thread pools. One is for loads whose values are all in a local node's memory, and the
other for loads that need the network or a disk. The engine's thread chooses the pool by looking up
a few blocks in the shared index, which never blocks. If that sample has missed a slow block, the
local pool passes the load on before it copies anything.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from p2pkv.adapters import logs
from p2pkv.adapters.blocks.plans import LOG, StepPlan, Transfer
from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.cache.job_pool import FULL, Job
from p2pkv.adapters.failure_log import FailureLog
from p2pkv.adapters.placement.relay import RankRelay
from p2pkv.adapters.placement.relay_buffers import PART_BYTES, RelayBuffers
from p2pkv.adapters.reasons import NotLoaded
from p2pkv.adapters.worker.batches import (
    Batcher,
    BlockBatch,
    Buffers,
    LoadPart,
    WorkerKeys,
)
from p2pkv.adapters.worker.fetching import fetch_all
from p2pkv.adapters.worker.local_copies import copy_local
from p2pkv.adapters.worker.options import WorkerOptions
from p2pkv.adapters.worker.relayed_loads import Window, load_windows, windows_of
from p2pkv.adapters.worker.saves import QueuedSave, Saver
from p2pkv.adapters.worker.shards import same_ranks
from p2pkv.adapters.worker.swaps import run_swap
from p2pkv.adapters.worker.whole_loads import WholeLoad
from p2pkv.client_access import ClientAccess

log = logs.logger(LOG)

LATE = "it was queued for as long as recomputing its blocks would take"
SAMPLED_RUNS = 8
"""The engine's thread looks up one block in at most this many runs of a load."""


class EarlierWork:
    """The engine's GPU work that may still use the target blocks of a step's loads. Thread-safe."""

    def __init__(self, marker: Any) -> None:
        self._marker, self._lock = marker, threading.Lock()
        self.ready_at = time.perf_counter()
        """When the loads were queued, plus the wait for this work, which counts toward neither
        their time nor their deadlines. It is infinite during that wait."""

    def wait(self, batcher: Batcher) -> None:
        with self._lock:
            if self._marker is None:
                return
            queued_s, self.ready_at = time.perf_counter() - self.ready_at, math.inf
            try:
                batcher.largest.wait_for(self._marker)
                self._marker = None
            finally:
                self.ready_at = time.perf_counter() - queued_s


@dataclass(eq=False)
class QueuedLoad:
    """A queued or running load. Times are ``perf_counter`` values."""

    keys: WorkerKeys
    transfer: Transfer
    after: EarlierWork
    local_share: float
    """The fraction of its values in a local node's memory. It is estimated from a sample until a
    thread takes the load."""
    parts: list[LoadPart] = field(default_factory=list)
    uploads: ExitStack = field(default_factory=ExitStack)
    """Closing this waits for the copies that the load has started."""
    failure: NotLoaded | None = None
    """The reason for the load's first failure."""
    reads_local_disk: bool = False
    write_back: QueuedSave | None = None
    """Set for a swap."""

    @property
    def is_slow(self) -> bool:
        return self.local_share < 1

    @property
    def deadline(self) -> float | None:
        return self.after.ready_at + self.transfer.within_s if self.transfer.within_s else None

    @property
    def is_late(self) -> bool:
        within_s = self.transfer.within_s or math.inf
        return time.perf_counter() >= self.after.ready_at + within_s

    @property
    def left_s(self) -> float | None:
        """Returns the seconds until the deadline, but never 0, which the client rejects."""
        if not (within_s := self.transfer.within_s):
            return None
        return max(0.001, self.after.ready_at + within_s - time.perf_counter())


class Loader:
    """Runs a worker's loads.

    Every load is reported as finished, even after an error, but only after its last copy.
    """

    def __init__(
        self,
        cache: Cache,
        batcher: Batcher,
        buffers: Buffers,
        saver: Saver,
        options: WorkerOptions,
        tally: Tally,
        rank: int,
    ) -> None:
        self._cache, self._options, self._tally = cache, options, tally
        self._batcher, self._groups, self._buffers = batcher, batcher.groups, buffers
        self._saver, self._failure_log = saver, FailureLog(log)
        self._lock = threading.Lock()
        self._registered, self._rank = batcher.registered, rank
        self._relay_buffers = RelayBuffers(cache.client)
        self._hosts: Sequence[str] = ()
        self._queued: set[QueuedLoad] = set()
        """The loads waiting for a thread. The thread that removes a load must report its result."""
        self._finished: dict[str, Sequence[int]] = {}
        self._timings: list[tuple[int, int, float, int | None]] = []

    def start(self, keys: WorkerKeys, plan: StepPlan, marker: Any) -> None:
        """Queues a step's loads. They begin once the CUDA event ``marker``, if any, has
        completed."""
        if self._cache.host.label:  # A new node's label is known only from its stats.
            self._cache.survey_soon()
        self._hosts = plan.hosts
        after = EarlierWork(marker)
        for transfer in plan.loads:
            sample = self._batcher.sample(keys, transfer.runs, SAMPLED_RUNS)
            load = QueuedLoad(keys, transfer, after, self._local_share(sample))
            if transfer.swap:
                load.write_back = self._saver.queue_for_swap(keys, transfer.swap.write_back)
            self._queue(load)

    def take_finished(self) -> dict[str, Sequence[int]]:
        """Returns the requests whose load has finished since the last call, each with the blocks
        that were not loaded."""
        if self._queued:
            self._drop_late_loads()
        if not self._finished:
            return {}
        with self._lock:
            finished, self._finished = self._finished, {}
        return finished

    def forget_failed_blocks(self) -> None:
        """Clears the failed blocks from pending load reports, since those blocks get new owners."""
        with self._lock:
            self._finished = dict.fromkeys(self._finished, ())

    def take_timings(self) -> list[tuple[int, int, float, int | None]]:
        """Returns the entries for ``SavesDone.loads`` since the last call."""
        if not self._timings:
            return []
        with self._lock:
            timings, self._timings = self._timings, []
        return timings

    # -- the queues

    def _queue(self, load: QueuedLoad) -> None:
        with self._lock:
            self._queued.add(load)
        job = Job(partial(self._run, load), partial(self._drop, load))
        if not self._cache.load_pool.pool_for(is_local=not load.is_slow).submit(job):
            job.drop(FULL)

    def _local_share(self, keys: Sequence[bytes]) -> float:
        are_local = self._cache.host.has_in_memory(keys)
        return are_local.count(True) / len(are_local) if are_local else 1.0

    def _dequeue(self, load: QueuedLoad) -> bool:
        """Returns False if another thread has begun or dropped the load."""
        with self._lock:
            was_queued = load in self._queued
            self._queued.discard(load)
        return was_queued

    def _drop_late_loads(self) -> None:
        """Drops queued loads past their deadline, since the threads may be busy for much longer."""
        with self._lock:
            late = [load for load in self._queued if load.is_late]
        for load in late:
            self._drop(load, LATE)

    def _drop(self, load: QueuedLoad, why: str) -> None:
        if self._dequeue(load):
            self._tally.add(load_seconds=max(0.0, time.perf_counter() - load.after.ready_at))
            self._failure_log.report_dropped("load", why)
            self._report(load, 0, NotLoaded.LATE if why == LATE else NotLoaded.QUEUE_FULL)

    def _run(self, load: QueuedLoad) -> None:
        if load.is_late:
            self._drop(load, LATE)
        if not self._dequeue(load):
            return
        loaded, is_in_wrong_pool, seemed_local = 0, False, not load.is_slow
        try:
            self._locate(load)
            is_in_wrong_pool = seemed_local and load.is_slow
            if not is_in_wrong_pool:
                with self._batcher.beside_engine():
                    load.after.wait(self._batcher)
                    loaded = self._load(load)
        finally:
            if is_in_wrong_pool:
                self._queue(load)
            else:
                reason = NotLoaded.LATE if load.is_late else load.failure or NotLoaded.ERROR
                self._report(load, loaded, reason)

    def _locate(self, load: QueuedLoad) -> None:
        """Builds a load's keys, and replaces its estimated ``local_share`` by the exact one."""
        parts = self._batcher.by_part(load.keys, load.transfer.runs, loads=True)
        load.parts = load.parts or [LoadPart(*part) for part in parts]
        if load.write_back:  # The scheduler has checked that a swap reads only local memory.
            return
        keys: list[bytes] = []
        for part in load.parts:
            keys += part.keys
        load.local_share = self._local_share(keys)
        load.reads_local_disk = load.is_slow and load.local_share < sum(
            self._cache.host.has(keys)
        ) / len(keys)

    def _report(self, load: QueuedLoad, loaded: int, reason: NotLoaded) -> None:
        transfer = load.transfer
        if load.write_back:
            self._saver.drop(load.write_back, "the load into its blocks could not begin")
        if failed := self._batcher.blocks(transfer.runs)[loaded:]:
            self._tally.skip(reason, len(failed))
            self._tally.add(load_failed_blocks=len(failed))
        with self._lock:
            self._finished[transfer.request] = failed

    # -- one load

    def _load(self, load: QueuedLoad) -> int:
        """Runs one load, and returns the number of leading blocks that were loaded."""
        if load.write_back:
            return self._swap(load, load.write_back)
        begin, done, size, came, has_gap = time.perf_counter(), 0, 0, 0, False
        with load.uploads:
            for whole in load.parts:
                memory, part = self._groups[whole.group], whole
                # Load a later part only for the blocks whose earlier parts were loaded.
                if memory.part_of is not None:
                    part, done = whole.some(range(came), memory.pages.shards), done - came
                elif has_gap:
                    break
                if not part.blocks:
                    break
                if relay := self._relay(part, load.transfer):
                    came = self._load_relayed(part, relay, load)
                else:
                    came = self._load_part(part, load)
                done, size = done + came, size + came * memory.pages.block_bytes
                has_gap = came < len(whole.blocks)
        self._count(load, begin, done, size)
        return done

    def _swap(self, load: QueuedLoad, write_back: QueuedSave) -> int:
        def load_slice(part: LoadPart) -> int:
            with load.uploads:
                return self._load_part(part, load)

        (whole,) = load.parts
        done, seconds = run_swap(self._saver, write_back, load.transfer, whole, load_slice)
        size = done * self._groups[whole.group].pages.block_bytes
        self._count(load, time.perf_counter() - seconds, done, size)
        return done

    def _count(self, load: QueuedLoad, begin: float, blocks: int, size: int) -> None:
        """Updates the load metrics, and records the transfer time, without queueing, from which the
        scheduler estimates the load speed."""
        end, length = time.perf_counter(), load.transfer.length
        seconds, with_queue_s = end - begin, end - load.after.ready_at
        self._tally.add(loaded_blocks=blocks, loaded_bytes=size, load_seconds=with_queue_s)
        requested_bytes = sum(
            len(p.blocks) * self._groups[p.group].pages.block_bytes for p in load.parts
        )
        if size < requested_bytes:
            if not load.is_late and seconds < self._cache.config.transfer_timeout_s:
                return  # A value was missing, so the time says nothing of the whole load.
            # A load that timed out after a long queue wait must not count as fast.
            seconds = min(seconds * requested_bytes / max(1, size), with_queue_s)
        local = None if load.reads_local_disk else int(length * load.local_share)
        with self._lock:
            self._timings.append((length, requested_bytes, seconds, local))

    def _relay(self, part: LoadPart, load: Transfer) -> RankRelay | None:
        """Returns a ``RankRelay`` if several ranks of this host need the same remote blocks, and
        should each fetch a share of them."""
        replicas, wait_s = self._groups[part.group].replicas, self._options.relay_wait_s
        if replicas == 1 or not (wait_s and self._hosts):
            return None
        ranks = same_ranks(self._rank, replicas, self._hosts)
        if ranks.number == 1 or all(self._cache.host.has(part.keys)):
            return None
        name = f"{load.job}/{load.request}"
        relay = RankRelay(self._cache, self._relay_buffers, name, ranks, wait_s)
        return relay if relay.works else None

    def _load_relayed(self, part: LoadPart, relay: RankRelay, load: QueuedLoad) -> int:
        """Works like ``_load_part``, but shares the fetching with this host's other ranks.

        Ranks with replicated data hold exactly one shard per block.
        """
        cache, size = self._cache, self._groups[part.group].pages.block_bytes

        def fetch(window: Window) -> list[int]:
            return relay.copy_part(part.some(window, 1).keys, size, load.left_s)

        def load_window(window: Window, remote: list[int]) -> int:
            some = part.some(window, 1)
            sources = relay.await_parts(some.keys, remote, load.left_s)
            copies = some._replace(keys=sources, origins=some.keys)
            with self._batcher.beside_engine():
                return self._load_part(copies, load)

        nodes = [place and place.member for place in cache.client.locate(part.keys)]
        windows = windows_of(nodes, relay.ranks.number * max(1, PART_BYTES // size))
        return load_windows(windows, fetch, load_window, cache.config.load_batches)

    def _load_part(self, part: LoadPart, load: QueuedLoad) -> int:
        """Returns the number of leading blocks that were loaded."""
        if self._registered.has_mirrors(self._groups[part.group].pages):
            return self._load_to_gpu(part, load)
        if (
            self._registered.is_direct(part.group)
            and ClientAccess(self._cache.client).copies_from_index
        ):
            return self._load_to_cpu(part, load)
        return self._load_batches(part, load)

    def _load_to_cpu(self, part: LoadPart, load: QueuedLoad) -> int:
        """Copies the local blocks, and fetches the rest in batches."""
        pages, tables = self._groups[part.group].pages, self._registered.tables[part.group]
        others = copy_local(self._cache, part, tables)
        self._count_whole(part, len(part.blocks) - len(others))
        if not others:
            return len(part.blocks)
        # Blocks that failed validation are retried too: the node may only have moved the value, or
        # a relayed copy may have expired.
        end = 0
        try:
            came = self._load_batches(part.some(others, pages.shards), load)
            end = others[came] if came < len(others) else len(part.blocks)
        finally:
            if end < len(part.blocks):  # See ``_load_directly``. Some batches may not have begun.
                pages.clear(part.blocks[end:])
        return end

    def _load_to_gpu(self, part: LoadPart, load: QueuedLoad) -> int:
        """Queues copies of the blocks in registered memory, and fetches the rest in batches."""
        pages: Any = self._groups[part.group].pages
        whole = WholeLoad(ClientAccess(self._cache.client), pages, part, self._buffers)
        end = whole.run(load.deadline)
        self._count_whole(part, whole.loaded)
        # Blocks that failed validation are retried too: the node may only have moved the value, or
        # a relayed copy may have expired.
        others = [at for at in whole.others if at < end]
        if not load.is_late:
            others += range(end, len(part.blocks))
            end = len(part.blocks)
        came = self._load_batches(part.some(others, pages.shards), load)
        return others[came] if came < len(others) else end

    def _count_whole(self, part: LoadPart, blocks: int) -> None:
        """Updates the cluster's metrics for blocks that have not passed through ``Cache.load``."""
        if not blocks:
            return
        pages = self._groups[part.group].pages
        size = local = blocks * pages.block_bytes
        if part.origins:
            local = size * sum(self._cache.host.has(part.origins)) // len(part.origins)
        keys = blocks * pages.shards
        self._cache.usage.add_counts(
            {"loaded_keys": keys, "loaded_bytes": size, "local_bytes": local}
        )

    def _load_batches(self, part: LoadPart, load: QueuedLoad) -> int:
        """Fetches a part in concurrent batches. Returns the number of leading blocks loaded."""
        if not part.blocks:
            return 0
        cache, batches = self._cache, list(self._batcher.batches(*part, loads=True))
        came = [0] * len(batches)

        def fetch(number: int) -> bool:
            batch = batches[number]
            with self._batcher.beside_engine():
                if batch.places is None:
                    came[number] = self._load_by_buffer(batch, load)
                else:
                    came[number] = self._load_directly(batch, batch.places, load)
            return came[number] == len(batch.blocks)

        places = cache.client.locate([batch.keys[len(batch.keys) // 2] for batch in batches])
        nodes = [place and place.member for place in places]
        fetch_all(fetch, nodes, cache.fetch_pool, cache.config.load_batches)
        done = 0
        for batch, blocks in zip(batches, came, strict=True):
            done += blocks
            if blocks < len(batch.blocks):
                break
        return done

    def _load_directly(self, batch: BlockBatch, places: list[Any], load: QueuedLoad) -> int:
        """Loads a batch directly into the KV cache, and returns the number of leading blocks
        loaded.

        The remaining blocks are zeroed. A value evicted during the read leaves arbitrary bytes, and
        some attention kernels propagate a NaN even from beyond a sequence's last token.
        """
        came = 0
        try:
            came = self._fetch(batch, places, load)
        finally:
            if came < len(batch.blocks):
                batch.pages.clear(batch.blocks[came:])
        return came

    def _load_by_buffer(self, batch: BlockBatch, load: QueuedLoad) -> int:
        """Loads a batch through a staging buffer, and returns the number of leading blocks loaded.

        The copy into the KV cache is asynchronous. Closing ``load.uploads`` waits for it.
        """
        buffer = self._buffers.take(is_slow=load.is_slow)
        try:
            self._batcher.choose_way(batch, buffer)
            if came := self._fetch(batch, batch.rows(buffer), load, buffer.stream):
                load.uploads.callback(buffer.wait)
                batch.pages.scatter(buffer, batch.blocks[:came])
            return came
        finally:
            self._buffers.give_back(buffer, is_slow=load.is_slow)

    def _fetch(
        self, batch: BlockBatch, targets: list[Any], load: QueuedLoad, stream: Any = None
    ) -> int:
        """Returns the number of leading blocks that were loaded in full."""
        if load.is_slow and load.is_late:  # Do not make a node send data that nobody waits for.
            self._failure_log.report_dropped("load", LATE)
            return 0
        size = batch.pages.block_bytes // batch.pages.shards
        sizes = [size] * len(targets)
        outcomes = self._cache.load(
            batch.keys,
            targets,
            within=load.left_s,
            size=size * len(targets),
            stream=stream,
            origins=batch.origins,
            times=False,
        )
        if outcomes == sizes:
            return len(batch.blocks)
        if batch.origins and batch.origins != batch.keys:  # A copy was evicted, or has expired.
            return self._fetch(batch._replace(keys=list(batch.origins)), targets, load, stream)
        self._failure_log.report_loads(outcomes, sizes)
        whole = next(i for i, outcome in enumerate(outcomes) if outcome != size)
        load.failure = load.failure or NotLoaded.of(outcomes[whole])
        return whole // batch.pages.shards
