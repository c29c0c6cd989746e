"""The connector's worker, which moves blocks between the engine's memory and the store.

Loads and saves run on the cache's threads. A GPU loads what lies on its host in ``whole_loads``,
and a CPU in ``local_copies``. The rest moves in batches. A direct batch names a CPU's pages to the
client. Any other goes through a buffer, and a GPU copies one buffer while the client is busy with
the next. The client is given the buffer's mirror on the GPU where it reaches that directly, and
otherwise its host memory.

Every load that was planned is reported as finished, and every save as done, whatever comes between:
the engine holds memory until then. No copy of theirs is under way after that report.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Generator, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, nullcontext
from itertools import accumulate, compress, groupby, product, zip_longest
from operator import attrgetter
from typing import Any

from p2pkv.adapters import logs
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.cache.job_pool import Job
from p2pkv.adapters.notices import Notices
from p2pkv.adapters.placement.relay import RankRelay
from p2pkv.adapters.placement.relay_buffers import PART_BYTES, RelayBuffers
from p2pkv.adapters.vllm.metadata import LOG, Run, SavesDone, StepPlan, Transfer
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.vllm.tally import Tally
from p2pkv.adapters.vllm.worker.batches import (
    BlockBatch,
    Buffers,
    GroupMemory,
    LoadPart,
    WorkerKeys,
)
from p2pkv.adapters.vllm.worker.fetching import fetch_all
from p2pkv.adapters.vllm.worker.finite_check import FiniteCheck
from p2pkv.adapters.vllm.worker.local_copies import are_readable, copy_local
from p2pkv.adapters.vllm.worker.pages import STAGED_BYTES, Pages, StagingBuffer
from p2pkv.adapters.vllm.worker.registered_pages import RegisteredPages
from p2pkv.adapters.vllm.worker.relayed_loads import Window, load_windows, windows_of
from p2pkv.adapters.vllm.worker.shards import same_ranks
from p2pkv.adapters.vllm.worker.whole_loads import WholeLoad
from p2pkv.errors import P2PKVError
from p2pkv.tensors import cuda
from p2pkv.tensors.local_values import LocalValues

log = logs.logger(LOG)

JOB_BYTES = 0
"""A job counts for no bytes in its queue, since the engine's memory bounds what can wait."""


class ConnectorWorker:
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
        registers: bool = True,
        rank: int = 0,
        replicas: int = 1,
        check: FiniteCheck | None = None,
    ) -> None:
        """Sets up the connector's worker.

        ``pages``, ``first_shard``, ``writer``, ``replicas`` and ``check`` are the GroupMemory of
        vLLM's first group of layers, which for many models is the only one. Without ``registers``,
        all blocks are staged.
        """
        self._cache = cache
        self._notices = Notices(log)
        self._groups = [GroupMemory(pages, first_shard, writer, replicas, check), *more_groups]
        self._rank = rank
        self._hosts: Sequence[str] = ()
        self._largest = max((group.pages for group in self._groups), key=lambda p: p.block_bytes)
        self._options = options
        self._tally = tally
        self._keys: WorkerKeys | None = None
        self._lock = threading.Lock()
        self._finished: dict[str, Sequence[int]] = {}
        self._saved = SavesDone({})
        count = max(2, cache.config.threads, cache.config.load_batches)
        rows = max(1, options.staging_bytes // (2 * count) // self._largest.block_bytes)
        self._buffer_bytes = rows * self._largest.block_bytes
        writes = any(group.writer for group in self._groups)
        self._load_buffers = Buffers(cache, self._largest, count, rows)
        self._save_buffers = Buffers(cache, self._largest, count if writes else 0, rows)
        self._relay_buffers = RelayBuffers(cache.client)
        buffers = self._load_buffers.on_gpu + self._save_buffers.on_gpu
        self._registered = RegisteredPages(cache, [g.pages for g in self._groups], buffers, options)
        self._registers = registers
        self._before_loads: Any = None
        """Loads begin behind this marker."""
        self.register_memory()

    # -- a step

    def order_loads(self) -> None:
        """Makes the loads that start from now on wait for the work that the engine has queued."""
        self._before_loads = self._largest.now()

    def start_loads(self, plan: StepPlan) -> None:
        """Starts the planned loads on other threads."""
        if plan.loads:
            if self._cache.host.label:  # Only its stats tell the label of a new node.
                self._cache.survey_soon()
            self._hosts = plan.hosts
            keys = self._keys_for(plan)
            for load in plan.loads:
                self._start_load(keys, load, self._before_loads)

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
            first = next((group for group in self._groups if group.pages.shards), self._groups[0])
            self._cache.usage.count_as(plan.fingerprint, tokens=first.writer)
        return self._keys

    def _by_group(
        self, keys: WorkerKeys, runs: Sequence[Run]
    ) -> Iterator[tuple[int, list[int], list[bytes]]]:
        """Yields the number of each group, with its blocks in these runs and their keys."""
        for number, of_group in groupby(runs, attrgetter("group")):
            memory = self._groups[number]
            if not memory.pages.shards:
                continue
            blocks: list[int] = []
            names: list[bytes] = []
            for run in of_group:
                blocks += run.blocks
                names += keys.of(run, memory)
            yield number, blocks, names

    def _batches(
        self,
        number: int,
        blocks: list[int],
        keys: list[bytes],
        origins: Sequence[bytes] = (),
        *,
        loads: bool,
    ) -> Iterator[BlockBatch]:
        """Yields blocks of one group in batches, in their order."""
        pages, end = self._groups[number].pages, 0
        tables = self._registered.tables[number] if self._registered.is_direct(number) else None
        for is_mirrored, alike in groupby(self._registered.are_mirrored(pages, keys, loads=loads)):
            start, end = end, end + len(list(alike))
            if tables:
                size = STAGED_BYTES
            else:
                size = self._buffer_bytes if is_mirrored else min(self._buffer_bytes, STAGED_BYTES)
            rows = min(max(1, size // pages.block_bytes), pages.rows_max)
            for low in range(start, end, rows):
                high = min(low + rows, end)
                some, values = blocks[low:high], slice(low * pages.shards, high * pages.shards)
                places = list(product(some, tables)) if tables else None
                yield BlockBatch(pages, some, keys[values], places, is_mirrored, origins[values])

    def _choose_way(self, batch: BlockBatch, buffer: StagingBuffer) -> None:
        buffer.is_mirrored = batch.is_mirrored
        if not batch.is_mirrored:
            self._tally.add(staged_bytes=len(batch.blocks) * batch.pages.block_bytes)

    def _beside_engine(self) -> AbstractContextManager[None]:
        """Keeps this thread's waits from spoiling a CUDA graph that the engine captures."""
        return cuda.beside_captures() if self._largest.on_gpu else nullcontext()

    def _blocks(self, runs: Sequence[Run]) -> list[int]:
        """Returns those of which this worker holds something."""
        blocks: list[int] = []
        for run in runs:
            if self._groups[run.group].pages.shards:
                blocks += run.blocks
        return blocks

    # -- loads

    def _start_load(self, keys: WorkerKeys, load: Transfer, now: Any) -> None:
        blocks = self._blocks(load.runs)

        def run() -> None:
            loaded = 0
            try:
                with self._beside_engine():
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
            self._largest.wait_for(now)
        begin, done, size = time.perf_counter(), 0, 0
        deadline = begin + load.within_s if load.within_s else None
        groups = [LoadPart(*group) for group in self._by_group(keys, load.runs)]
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
            self._saved.loads.append((load.length, asked, seconds, local))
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
            with self._beside_engine():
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
        end = whole.run(self._load_buffers, deadline)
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
        cache, batches = self._cache, list(self._batches(*part, loads=True))
        came = [0] * len(batches)

        def fetch(number: int) -> bool:
            batch, left = batches[number], _left(deadline)
            with self._beside_engine():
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
        buffer = self._load_buffers.take()
        try:
            self._choose_way(batch, buffer)
            if came := self._fetch(batch, batch.rows(buffer), within, buffer.stream):
                uploads.callback(buffer.wait)
                batch.pages.scatter(buffer, batch.blocks[:came])
            return came
        finally:
            self._load_buffers.give_back(buffer)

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
                with self._beside_engine():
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
            self._largest.wait_for(now)
        begin, saved, size, failed = time.perf_counter(), 0, 0, 0
        batches: list[BlockBatch] = []
        for number, blocks, names in self._by_group(keys, save.runs):
            good = self._leading_finite(number, blocks)
            failed += len(blocks) - good
            names = names[: good * self._groups[number].pages.shards]
            batches += self._batches(number, blocks[:good], names, loads=False) if good else ()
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
        buffer = self._save_buffers.take()
        try:
            good = check.leading(blocks, buffer)
        except BaseException:
            self._save_buffers.give_back(buffer)
            buffer.wait()  # The engine may reuse the blocks once this save has ended.
            raise
        self._save_buffers.give_back(buffer)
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
        buffers, staged = self._save_buffers, [batch for batch in batches if batch.places is None]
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
        self._choose_way(batch, buffer)
        batch.pages.gather(batch.blocks, buffer)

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

    def forget_failed_blocks(self) -> None:
        """Names no blocks in the reports of the loads so far, since those get other owners."""
        with self._lock:
            self._finished = dict.fromkeys(self._finished, ())

    def take_saved(self) -> SavesDone | None:
        """Saves that are done with."""
        with self._lock:
            saved, self._saved = self._saved, SavesDone({})
        return saved if saved.counts or saved.loads else None

    def count_rdma(self) -> None:
        """Brings the tally's counts of RDMA up to date."""
        self._tally.follow_rdma(self._cache.client.rdma_metrics())
        if refused := self._registered.refused_buffers():
            self._tally.follow_refusals(refused)

    # -- life

    def flush(self, timeout_s: float) -> bool:
        """Waits until no save is under way. Returns False if the time ran out first."""
        return self._cache.store_pool.idle(timeout_s)

    def settle(self, timeout_s: float) -> bool:
        """Waits until nothing touches the engine's memory.

        Returns False if the time ran out first.
        """
        end = time.monotonic() + timeout_s
        return self._cache.load_pool.idle(timeout_s) and self.flush(
            max(0.0, end - time.monotonic())
        )

    def register_memory(self) -> None:
        """Lets blocks take the direct way, at the start and after ``release_memory``."""
        self.order_loads()  # The engine may still be filling new memory with zeros.
        if self._registers:
            self._registered.register()

    def release_memory(self, timeout_s: float) -> bool:
        """Works like ``settle``, and then unregisters the engine's memory.

        A sleeping engine gives its GPU's memory away, and wakes with other memory at the same
        addresses. A registration would keep the old memory, and RDMA would go on writing there.
        """
        settled = self.settle(timeout_s)
        self._registered.release()
        return settled

    def close(self) -> None:
        """Ends the worker's own thread. Those of loads and saves end with the cache."""
        self._registered.stop_registrar()


def _left(deadline: float | None) -> float | None:
    """Returns the seconds until a time of ``perf_counter``. The client refuses 0."""
    return None if deadline is None else max(0.001, deadline - time.perf_counter())
