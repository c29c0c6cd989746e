"""The batches in which a worker moves blocks, with their keys and their staging buffers."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Sequence
from queue import SimpleQueue
from typing import Any, NamedTuple

from p2pkv.adapters.cache import Cache
from p2pkv.adapters.keys import BlockKeys, Fingerprint, of_run
from p2pkv.adapters.vllm.metadata import Run
from p2pkv.adapters.vllm.worker.finite_check import FiniteCheck
from p2pkv.adapters.vllm.worker.pages import Pages, StagingBuffer


class GroupMemory(NamedTuple):
    """What a worker holds of one group of layers."""

    pages: Pages
    first_shard: int
    writer: bool = True
    """False if another worker has the same bytes, and saves them."""
    replicas: int = 1
    """So many consecutive ranks hold the same bytes."""
    check: FiniteCheck | None = None
    """None if the group's format shows no NaNs."""


class LoadPart(NamedTuple):
    """Blocks of one group that a load may fetch in any order."""

    group: int
    blocks: list[int]
    keys: list[bytes]
    """The keys of each block's shards, side by side."""
    origins: Sequence[bytes] = ()
    """The blocks' own keys, if ``keys`` may name copies that a relay has made."""

    def some(self, places: Sequence[int], shards: int) -> LoadPart:
        """Returns the part that has only the blocks at these places."""
        if len(places) == len(self.blocks):
            return self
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
    """The keys of each block's shards, side by side."""
    places: list[Any] | None
    """The engine's memory for each key, or None if the batch goes through a buffer."""
    is_mirrored: bool = False
    """True if the client gets the buffer's mirror, and not its host memory."""
    origins: Sequence[bytes] = ()
    """The blocks' own keys, if ``keys`` may name copies that a relay has made."""

    def rows(self, buffer: StagingBuffer) -> list[Any]:
        """Returns the memory for each key in a staging buffer, or in its mirror."""
        size = self.pages.block_bytes // self.pages.shards
        if buffer.is_mirrored:
            start = buffer.on_device.data_ptr()
            return [(start + i * size, size) for i in range(len(self.keys))]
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
        ranks = list(map(self._keys, shards))
        return of_run(ranks, run.first, run.hashes, run.home) if ranks else []

    def _keys(self, shard: int) -> BlockKeys:
        if shard not in self._of_shard:
            self._of_shard[shard] = BlockKeys(self.fingerprint, shard, self._blocks_per_run)
        return self._of_shard[shard]


class Buffers:
    """Registered staging buffers, which are taken in turn.

    A thread that holds one never waits for another, so they are enough for any number of threads.
    Whoever has waited longest gets the next, so that a long load cannot keep a short one out.
    Those of a GPU are allocated at once, because later the engine may have left no free memory.
    Others are allocated when they are first needed, since a CPU stages few blocks.
    """

    def __init__(self, cache: Cache, pages: Pages, count: int, rows: int) -> None:
        self._client, self._pages, self._rows = cache.client, pages, rows
        self.on_gpu = [self._allocate() for _ in range(count) if pages.on_gpu]
        self._lock = threading.Lock()
        self._free: deque[StagingBuffer | None] = deque(self.on_gpu)
        self._free += [None] * (count - len(self.on_gpu))
        self._waiting: deque[SimpleQueue[StagingBuffer | None]] = deque()

    def _allocate(self) -> StagingBuffer:
        buffer = self._pages.staging(self._rows)
        self._client.register_buffer(buffer.view)
        return buffer

    def take(self) -> StagingBuffer:
        """Waits for a buffer whose last copy has ended."""
        turn: SimpleQueue[StagingBuffer | None] = SimpleQueue()
        with self._lock:
            if self._free:
                turn.put(self._free.popleft())
            else:
                self._waiting.append(turn)
        return self._ready(turn.get())

    def take_if_free(self) -> StagingBuffer | None:
        with self._lock:
            if not self._free:
                return None
            buffer = self._free.popleft()
        return self._ready(buffer)

    def _ready(self, buffer: StagingBuffer | None) -> StagingBuffer:
        try:
            buffer = buffer or self._allocate()
            buffer.wait()
        except BaseException:
            self.give_back(buffer)
            raise
        return buffer

    def give_back(self, buffer: StagingBuffer | None) -> None:
        with self._lock:
            if self._waiting:
                self._waiting.popleft().put(buffer)
            elif self.on_gpu:  # Its copies may still run, so it is the last to be taken.
                self._free.append(buffer)
            else:
                self._free.appendleft(buffer)
