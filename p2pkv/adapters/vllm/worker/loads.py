"""Runs a worker's loads on the cache's threads."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import accumulate, compress
from typing import Any

from p2pkv.adapters import logs
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.cache.job_pool import Job
from p2pkv.adapters.notices import Notices
from p2pkv.adapters.placement.relay import RankRelay
from p2pkv.adapters.placement.relay_buffers import PART_BYTES, RelayBuffers
from p2pkv.adapters.vllm.metadata import LOG, StepPlan, Transfer
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.vllm.tally import Tally
from p2pkv.adapters.vllm.worker.batches import (
    JOB_BYTES,
    Batcher,
    BlockBatch,
    Buffers,
    LoadPart,
    WorkerKeys,
)
from p2pkv.adapters.vllm.worker.fetching import fetch_all
from p2pkv.adapters.vllm.worker.local_copies import are_readable, copy_local
from p2pkv.adapters.vllm.worker.relayed_loads import Window, load_windows, windows_of
from p2pkv.adapters.vllm.worker.shards import same_ranks
from p2pkv.adapters.vllm.worker.whole_loads import WholeLoad
from p2pkv.tensors.local_values import LocalValues

log = logs.logger(LOG)


class Loader:
    """Reports every load as finished, whatever comes between, and only after its last copy."""

    def __init__(
        self,
        cache: Cache,
        batcher: Batcher,
        buffers: Buffers,
        options: Options,
        tally: Tally,
        rank: int,
    ) -> None:
        self._cache, self._options, self._tally = cache, options, tally
        self._batcher, self._groups, self._buffers = batcher, batcher.groups, buffers
        self._notices = Notices(log)
        self._lock = threading.Lock()
        self._registered, self._rank = batcher.registered, rank
        self._relay_buffers = RelayBuffers(cache.client)
        self._hosts: Sequence[str] = ()
        self._finished: dict[str, Sequence[int]] = {}
        self._timings: list[tuple[int, int, float, int]] = []

    def start(self, keys: WorkerKeys, plan: StepPlan, marker: Any) -> None:
        """Queues the loads of a step, which begin behind a ``marker`` in the engine's work."""
        if self._cache.host.label:  # Only its stats tell the label of a new node.
            self._cache.survey_soon()
        self._hosts = plan.hosts
        for load in plan.loads:
            self._start_load(keys, load, marker)

    def take_finished(self) -> dict[str, Sequence[int]]:
        """Returns the requests whose load has ended since the last call, each with the blocks that
        were not loaded."""
        with self._lock:
            finished, self._finished = self._finished, {}
        return finished

    def forget_failed_blocks(self) -> None:
        """Names no blocks in the reports of the loads so far, since those get other owners."""
        with self._lock:
            self._finished = dict.fromkeys(self._finished, ())

    def take_timings(self) -> list[tuple[int, int, float, int]]:
        """Returns the entries for ``SavesDone.loads`` since the last call."""
        with self._lock:
            timings, self._timings = self._timings, []
        return timings

    def _start_load(self, keys: WorkerKeys, load: Transfer, now: Any) -> None:
        blocks = self._batcher.blocks(load.runs)

        def run() -> None:
            loaded = 0
            try:
                with self._batcher.beside_engine():
                    loaded = self._load(keys, load, now)
            finally:
                self._load_ended(load.request, blocks[loaded:])

        def drop(why: str) -> None:
            self._notices.tell_dropped("load", why)
            self._load_ended(load.request, blocks)

        if not self._cache.load_pool.submit(Job(run, drop), JOB_BYTES):
            drop("too many were waiting")

    def _load(self, keys: WorkerKeys, load: Transfer, now: Any) -> int:
        """Runs one load, and returns how many blocks came without a gap."""
        if now is not None:  # This wait is the engine's time, and not the load's.
            self._batcher.largest.wait_for(now)
        begin, done, size = time.perf_counter(), 0, 0
        deadline = begin + load.within_s if load.within_s else None
        groups = [LoadPart(*group) for group in self._batcher.by_group(keys, load.runs)]
        with ExitStack() as uploads:
            for part in groups:
                if relay := self._relay(part, load):
                    came = self._load_relayed(part, relay, deadline, uploads)
                else:
                    came = self._load_part(part, deadline, uploads)
                done, size = done + came, size + came * self._groups[part.group].pages.block_bytes
                if came < len(part.blocks):
                    break
        seconds = time.perf_counter() - begin
        self._tally.add(loaded_blocks=done, loaded_bytes=size, load_seconds=seconds)
        asked = sum(len(r.blocks) * self._groups[r.group].pages.block_bytes for r in load.runs)
        local = self._local_length(load, groups)
        with self._lock:
            self._timings.append((load.length, asked, seconds, local))
        return done

    def _local_length(self, load: Transfer, groups: Sequence[LoadPart]) -> int:
        """Returns how much of a load's length lies on this host, going by one key of each run."""
        heads, lengths = [], []
        for group in groups:
            shards = self._groups[group.group].pages.shards
            own = [len(run.blocks) for run in load.runs if run.group == group.group and run.blocks]
            heads += [group.keys[at * shards] for at in accumulate(own[:-1], initial=0) if own]
            lengths += own
        local = sum(compress(lengths, self._cache.host.has(heads)))
        return load.length * local // max(1, sum(lengths))

    def _relay(self, part: LoadPart, load: Transfer) -> RankRelay | None:
        """Returns a relay if this host's ranks should fetch the part together."""
        replicas, wait_s = self._groups[part.group].replicas, self._options.relay_wait_s
        if replicas == 1 or not (wait_s and self._hosts):
            return None
        ranks = same_ranks(self._rank, replicas, self._hosts)
        if ranks.number == 1 or all(self._cache.host.has(part.keys)):
            return None
        name = f"{load.job}/{load.request}"
        relay = RankRelay(self._cache, self._relay_buffers, name, ranks, wait_s)
        return relay if relay.works else None

    def _load_relayed(
        self, part: LoadPart, relay: RankRelay, deadline: float | None, uploads: ExitStack
    ) -> int:
        """Works like ``_load_part``. Ranks with the same bytes have one shard of each block."""
        cache, size = self._cache, self._groups[part.group].pages.block_bytes

        def fetch(window: Window) -> list[int]:
            return relay.copy_part(part.some(window, 1).keys, size, _left(deadline))

        def load(window: Window, remote: list[int]) -> int:
            some = part.some(window, 1)
            sources = relay.await_parts(some.keys, remote, _left(deadline))
            copies = some._replace(keys=sources, origins=some.keys)
            with self._batcher.beside_engine():
                return self._load_part(copies, deadline, uploads)

        nodes = [place and place.member for place in cache.client.locate(part.keys)]
        windows = windows_of(nodes, relay.ranks.number * max(1, PART_BYTES // size))
        return load_windows(windows, fetch, load, cache.config.load_batches)

    def _load_part(self, part: LoadPart, deadline: float | None, uploads: ExitStack) -> int:
        """Returns how many blocks came without a gap."""
        if self._registered.has_mirrors(self._groups[part.group].pages):
            return self._load_to_gpu(part, deadline, uploads)
        if self._registered.is_direct(part.group) and are_readable(self._cache):
            return self._load_to_cpu(part, deadline, uploads)
        return self._load_batches(part, deadline, uploads)

    def _load_to_cpu(self, part: LoadPart, deadline: float | None, uploads: ExitStack) -> int:
        """Copies what lies on this host, and fetches the rest in batches."""
        pages, tables = self._groups[part.group].pages, self._registered.tables[part.group]
        others = copy_local(self._cache, part, tables)
        self._count_whole(part, len(part.blocks) - len(others))
        # A value that has changed may only have moved, or be a relay's copy that has expired.
        end = 0
        try:
            came = self._load_batches(part.some(others, pages.shards), deadline, uploads)
            end = others[came] if came < len(others) else len(part.blocks)
        finally:
            if end < len(part.blocks):  # See ``_load_directly``. Some batches may not have begun.
                pages.clear(part.blocks[end:])
        return end

    def _load_to_gpu(self, part: LoadPart, deadline: float | None, uploads: ExitStack) -> int:
        """Queues what lies in registered memory, and fetches the rest in batches."""
        pages: Any = self._groups[part.group].pages
        values = LocalValues(self._cache.client, part.keys, pages.block_bytes // pages.shards)
        whole = WholeLoad(pages, part.blocks, values)
        end = whole.run(self._buffers, deadline)
        self._count_whole(part, whole.loaded)
        # A value that has changed may only have moved, or be a relay's copy that has expired.
        others = [at for at in whole.others if at < end]
        if deadline is None or time.perf_counter() < deadline:
            others += range(end, len(part.blocks))
            end = len(part.blocks)
        came = self._load_batches(part.some(others, pages.shards), deadline, uploads)
        return others[came] if came < len(others) else end

    def _count_whole(self, part: LoadPart, blocks: int) -> None:
        """Tells the cluster's metrics of blocks that have not passed through ``Cache.load``."""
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

    def _load_batches(self, part: LoadPart, deadline: float | None, uploads: ExitStack) -> int:
        """Fetches a part in batches, side by side. Returns how many blocks came without a gap."""
        if not part.blocks:
            return 0
        cache, batches = self._cache, list(self._batcher.batches(*part, loads=True))
        came = [0] * len(batches)

        def fetch(number: int) -> bool:
            batch, left = batches[number], _left(deadline)
            with self._batcher.beside_engine():
                if batch.places is None:
                    came[number] = self._load_by_buffer(batch, left, uploads)
                else:
                    came[number] = self._load_directly(batch, batch.places, left)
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

    def _load_directly(self, batch: BlockBatch, places: list[Any], within: float | None) -> int:
        """Loads a batch into its pages, and returns how many blocks came without a gap.

        The other blocks are cleared. A value that was evicted while it was read leaves arbitrary
        bytes, and a NaN behind a sequence's last token spoils the result of some kernels.
        """
        came = 0
        try:
            came = self._fetch(batch, places, within)
        finally:
            if came < len(batch.blocks):
                batch.pages.clear(batch.blocks[came:])
        return came

    def _load_by_buffer(self, batch: BlockBatch, within: float | None, uploads: ExitStack) -> int:
        """Works like ``_load_directly``, but the blocks are there only when ``uploads`` ends."""
        buffer = self._buffers.take()
        try:
            self._batcher.choose_way(batch, buffer)
            if came := self._fetch(batch, batch.rows(buffer), within, buffer.stream):
                uploads.callback(buffer.wait)
                batch.pages.scatter(buffer, batch.blocks[:came])
            return came
        finally:
            self._buffers.give_back(buffer)

    def _fetch(
        self, batch: BlockBatch, targets: list[Any], within: float | None, stream: Any = None
    ) -> int:
        """Returns how many blocks came whole before the first that did not."""
        size = batch.pages.block_bytes // batch.pages.shards
        sizes = [size] * len(targets)
        outcomes = self._cache.load(
            batch.keys,
            targets,
            within=within,
            size=size * len(targets),
            stream=stream,
            origins=batch.origins,
        )
        if outcomes == sizes:
            return len(batch.blocks)
        if batch.origins and batch.origins != batch.keys:  # A copy was evicted, or has expired.
            return self._fetch(batch._replace(keys=list(batch.origins)), targets, within, stream)
        self._notices.tell_loads(outcomes, sizes)
        whole = next(i for i, outcome in enumerate(outcomes) if outcome != size)
        return whole // batch.pages.shards

    def _load_ended(self, request: str, failed: Sequence[int]) -> None:
        self._tally.add(load_failed_blocks=len(failed))
        with self._lock:
            self._finished[request] = failed


def _left(deadline: float | None) -> float | None:
    """Returns the seconds until a time of ``perf_counter``. The client refuses 0."""
    return None if deadline is None else max(0.001, deadline - time.perf_counter())
