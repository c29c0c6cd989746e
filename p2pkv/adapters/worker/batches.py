"""Divides a worker's transfers into batches, builds their keys, and pools the staging buffers."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cache as memoized
from functools import partial
from itertools import groupby, product
from operator import attrgetter
from queue import SimpleQueue
from typing import Any, NamedTuple

from p2pkv.adapters.blocks.plans import Run
from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.keys import BlockKeys, Fingerprint, of_run
from p2pkv.adapters.worker.finite_check import FiniteCheck
from p2pkv.adapters.worker.pages import STAGED_BYTES, Pages, StagingBuffer
from p2pkv.adapters.worker.registered_pages import RegisteredPages
from p2pkv.client_access import cuda


class GroupMemory(NamedTuple):
    """One worker's KV cache memory for a layer group, or for one *part* of the group.

    A group is split into parts if its layers are replicated on different numbers of ranks, as draft
    and target layers may be. Each part of a block is a separate value, and a hit needs all of them.
    """

    pages: Pages
    first_shard: int
    writer: bool = True
    """False if another worker has the same bytes, and saves them."""
    replicas: int = 1
    """This many consecutive ranks hold the same bytes."""
    check: FiniteCheck | None = None
    """The NaN check for saves, or None if NaNs cannot be detected in the group's format."""
    part_of: int | None = None
    """The group number if this is a second or later part. Such parts are listed after all
    groups."""


class LoadPart(NamedTuple):
    """Blocks of one group that a load may fetch in any order."""

    group: int
    """The index of their GroupMemory."""
    blocks: list[int]
    keys: list[bytes]
    """The keys, ordered by block and then by shard."""
    origins: Sequence[bytes] = ()
    """The original keys, if ``keys`` may refer to temporary local copies (see
    ``relayed_loads``)."""

    def some(self, places: Sequence[int], shards: int) -> LoadPart:
        """Returns a part with only the blocks at these indices."""
        if len(places) == len(self.blocks):
            return self
        if type(places) is range and not self.origins:
            keys = self.keys[places.start * shards : places.stop * shards]
            return LoadPart(self.group, self.blocks[places.start : places.stop], keys)
        values: list[int] = []
        for at in places:
            values += range(at * shards, (at + 1) * shards)
        origins = [self.origins[at] for at in values] if self.origins else ()
        blocks = [self.blocks[at] for at in places]
        return LoadPart(self.group, blocks, [self.keys[at] for at in values], origins)


class BlockBatch(NamedTuple):
    """The blocks of one group that one call of the client moves."""

    pages: Pages
    blocks: list[int]
    keys: list[bytes]
    """The keys, ordered by block and then by shard."""
    places: list[Any] | None
    """The engine's memory for each key, or None if the batch goes through a buffer."""
    is_mirrored: bool = False
    """True if the client accesses the staging buffer's GPU memory instead of its host memory."""
    origins: Sequence[bytes] = ()
    """The original keys, if ``keys`` may refer to temporary local copies (see
    ``relayed_loads``)."""

    def rows(self, buffer: StagingBuffer) -> list[Any]:
        """Returns the memory for each key in a staging buffer, or in its mirror."""
        size = self.pages.block_bytes // self.pages.shards
        if buffer.is_mirrored:
            start = buffer.on_device.data_ptr()
            return [(start + i * size, size) for i in range(len(self.keys))]
        return [buffer.view[i * size : (i + 1) * size] for i in range(len(self.keys))]


class WorkerKeys:
    """The keys of one fingerprint. Thread-safe."""

    def __init__(self, fingerprint: Fingerprint, blocks_per_run: int) -> None:
        self.fingerprint = fingerprint
        self._keys = memoized(partial(BlockKeys, fingerprint, blocks_per_group=blocks_per_run))

    def of(self, run: Run, memory: GroupMemory) -> list[bytes]:
        """Returns the keys of this worker's shards of a run, ordered by block."""
        ranks = self.held(run, memory)
        return of_run(ranks, run.first, run.hashes, run.home) if ranks else []

    def held(self, run: Run, memory: GroupMemory) -> list[BlockKeys]:
        """Returns the key builder for each of this worker's shards of a run."""
        first = run.first_shard + memory.first_shard
        return self.of_shards(range(first, first + memory.pages.shards))

    def of_shards(self, shards: Iterable[int]) -> list[BlockKeys]:
        return list(map(self._keys, shards))


class Batcher:
    """Divides the blocks of loads and saves into batches. Thread-safe."""

    def __init__(
        self, groups: Sequence[GroupMemory], registered: RegisteredPages, rows: int, tally: Tally
    ) -> None:
        """``rows`` is a staging buffer's capacity, in blocks of the largest size."""
        self.groups, self.registered, self._tally = groups, registered, tally
        self.largest = largest_pages(groups)
        self.parts: list[list[int]] = [[] for _ in groups]
        """For each layer group, the indices of its parts in ``groups``."""
        for at, memory in enumerate(groups):
            if memory.pages.shards:
                self.parts[at if memory.part_of is None else memory.part_of].append(at)
        self.saved_parts = [[at for at in own if groups[at].writer] for own in self.parts]
        self._buffer_bytes = rows * self.largest.block_bytes

    def by_part(
        self, keys: WorkerKeys, runs: Sequence[Run], *, loads: bool
    ) -> Iterator[tuple[int, list[int], list[bytes]]]:
        """Yields (index in ``groups``, block ids, keys) for each part that this worker
        transfers."""
        for number, alike in groupby(runs, attrgetter("group")):
            of_group = list(alike)
            for at in (self.parts if loads else self.saved_parts)[number]:
                blocks: list[int] = []
                names: list[bytes] = []
                for run in of_group:
                    blocks += run.blocks
                    names += keys.of(run, self.groups[at])
                yield at, blocks, names

    def sample(self, keys: WorkerKeys, runs: Sequence[Run], count: int) -> list[bytes]:
        """Returns this worker's keys of the last block, which a node evicts first, in up to
        ``count`` evenly spaced runs. These include the first run and the last."""
        if len(runs) > count:
            runs = [runs[n * (len(runs) - 1) // (count - 1)] for n in range(count)]
        names: list[bytes] = []
        for run in runs:
            for at in self.parts[run.group]:
                shards = keys.held(run, self.groups[at])
                names += of_run(shards, run.first, run.hashes[-1:], run.home)
        return names

    def batches(
        self,
        number: int,
        blocks: list[int],
        keys: list[bytes],
        origins: Sequence[bytes] = (),
        *,
        loads: bool,
    ) -> Iterator[BlockBatch]:
        """Yields blocks of one group in batches, in their order."""
        pages, end = self.groups[number].pages, 0
        tables = self.registered.tables[number] if self.registered.is_direct(number) else None
        for is_mirrored, alike in groupby(self.registered.are_mirrored(pages, keys, loads=loads)):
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

    def choose_way(self, batch: BlockBatch, buffer: StagingBuffer) -> None:
        buffer.is_mirrored = batch.is_mirrored
        if not batch.is_mirrored:
            self._tally.add(staged_bytes=len(batch.blocks) * batch.pages.block_bytes)

    def beside_engine(self) -> AbstractContextManager[None]:
        """Returns a context in which this thread's CUDA calls cannot invalidate a CUDA graph that
        the engine is capturing."""
        return cuda.beside_captures() if self.largest.on_gpu else nullcontext()

    def blocks(self, runs: Sequence[Run]) -> list[int]:
        """Returns the blocks of which this worker holds a shard."""
        blocks: list[int] = []
        for run in runs:
            if self.groups[run.group].pages.shards:
                blocks += run.blocks
        return blocks


def largest_pages(groups: Sequence[GroupMemory]) -> Pages:
    """Returns the ``Pages`` with the largest block size, which sizes the shared staging buffers."""
    return max((group.pages for group in groups), key=attrgetter("block_bytes"))


class Buffers:
    """A pool of registered staging buffers.

    A thread that holds a buffer never waits for another, so the pool cannot deadlock. Waiters are
    served in FIFO order, so a long load cannot starve a short load. If there are several buffers,
    network and disk transfers never hold all of them. GPU buffers are allocated immediately,
    because the engine may later leave no free memory. CPU buffers are allocated on first use, since
    a CPU stages few blocks.
    """

    def __init__(self, cache: Cache, pages: Pages, count: int, rows: int) -> None:
        self._client, self._pages, self._rows = cache.client, pages, rows
        self.count, self.size = count, rows * pages.block_bytes
        self.on_gpu = [self._allocate() for _ in range(count) if pages.on_gpu]
        self._lock = threading.Lock()
        self._free: deque[StagingBuffer | None] = deque(self.on_gpu)
        self._free += [None] * (count - len(self.on_gpu))
        self._waiting: list[tuple[SimpleQueue[StagingBuffer | None], bool]] = []
        self._slow_left = max(1, count - 1)
        """How many more buffers network and disk transfers may take."""

    def _allocate(self) -> StagingBuffer:
        buffer = self._pages.staging(self._rows)
        self._client.register_buffer(buffer.view)
        return buffer

    def take(self, *, is_slow: bool = False) -> StagingBuffer:
        """Waits for a free buffer with no copy in flight.

        Set ``is_slow`` for a network or disk transfer, and pass the same value to ``give_back``.
        """
        turn: SimpleQueue[StagingBuffer | None] = SimpleQueue()
        with self._lock:
            self._waiting.append((turn, is_slow))
            self._hand_out()
        return self._ready(turn.get(), is_slow)

    def _hand_out(self) -> None:
        for turn, is_slow in list(self._waiting):
            if self._free and (self._slow_left or not is_slow):
                self._waiting.remove((turn, is_slow))
                self._slow_left -= is_slow
                turn.put(self._free.popleft())

    def _ready(self, buffer: StagingBuffer | None, is_slow: bool) -> StagingBuffer:
        try:
            buffer = buffer or self._allocate()
            buffer.wait()
        except BaseException:
            self.give_back(buffer, is_slow=is_slow)
            raise
        return buffer

    def give_back(self, buffer: StagingBuffer | None, *, is_slow: bool = False) -> None:
        with self._lock:
            self._slow_left += is_slow
            if self.on_gpu:  # Reuse it last, since its copies may still be running.
                self._free.append(buffer)
            else:
                self._free.appendleft(buffer)
            self._hand_out()
