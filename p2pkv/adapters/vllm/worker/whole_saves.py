"""Saves many blocks from a GPU to a local node with a single allocation and a single commit.

An ordinary save makes one put per staging buffer. This module instead allocates node memory for a
*slice*: consecutive batches that can all be copied to the same node by DMA. The batches alternate
between two GPU staging buffers (*mirrors*), so that one batch is gathered while the other crosses
the bus. A slice that is cancelled or slow commits the batches copied so far, and frees the rest of
its allocation. Unless the save was cancelled, ordinary puts then store the remaining blocks.
The timeout applies only to the node, so a kernel that waits for a busy GPU does not fail a slice.

The node does not reuse an allocation until the client commits it, aborts it or disconnects, even
after its deadline. All three happen only after the last DMA, so a late DMA cannot corrupt another
value.

With backups, a slice is also limited to what the previous one's rate stores in an eighth of
``transfer_timeout_s``, since its commit waits for them.

This code has run only on a mock GPU.

A mirrored save allocates the node's memory for up to 1 GiB at a time. With the default buffers,
that needs nodes of at least 8 GiB. Otherwise it takes one put per buffer.
"""

from __future__ import annotations

import math
import time
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from itertools import accumulate, chain, cycle, groupby, pairwise
from typing import Any

from p2pkv import clock
from p2pkv.adapters.cache.cache import Cache, store_slice
from p2pkv.adapters.vllm.worker.batches import BlockBatch, Buffers
from p2pkv.calls.tensors import arrays, cuda, gpu_arena
from p2pkv.client_access import ClientAccess
from p2pkv.errors import OutOfMemory
from p2pkv.transport.shared_memory import SharedArena

SLICE_BATCHES_MAX = 16
"""The maximum number of batches in a slice, which is 1 GiB by default."""
SLICE_KEYS_MAX = 4096
"""The maximum number of keys in a slice. More would delay the node's other requests."""
SLICE_PARTS = 64
"""A slice takes at most 1/SLICE_PARTS of the node's memory, or of the tenant's quota. Uncommitted
slices cannot be evicted, and eight ranks with two threads each thus hold at most a quarter."""


class SliceSaver:
    """Groups batches into slices, and stores those. Thread-safe."""

    def __init__(self, cache: Cache, buffers: Buffers, ttl_s: float | None) -> None:
        self._cache, self._buffers, self._ttl_s = cache, buffers, ttl_s
        self._access = ClientAccess(cache.client)
        self._bytes_per_s = 0.0
        """The rate of the last slice, without the values that the node had already."""

    def split(
        self, batches: list[BlockBatch], blocks_max: int, within_s: float | None
    ) -> Iterator[tuple[bool, list[BlockBatch]]]:
        """Groups the batches in order, and yields (is a slice, batches) for each group.

        With ``within_s``, a slice is sized to take at most that long. A single batch is then a
        slice too, since an ordinary put does not tell how much it has transferred.
        """
        others: list[BlockBatch] = []
        bytes_max = math.inf if within_s is None else within_s * self._bytes_per_s
        for is_local, some in self._runs(batches, blocks_max, bytes_max):
            if not is_local or (len(some) < 2 and within_s is None):
                others += some
                continue
            if others:
                yield False, others
                others = []
            yield True, some
        if others:
            yield False, others

    def _runs(
        self, batches: list[BlockBatch], blocks_max: int, bytes_max: float
    ) -> Iterator[tuple[bool, list[BlockBatch]]]:
        shares = self._cache.survey.choice.sizes.values()
        for (pages, memory), group in groupby(batches, lambda b: (b.pages, self._memory_of(b))):
            alike = list(group)
            size = int(min(min([memory.size, *shares]) / SLICE_PARTS, bytes_max)) if memory else 0
            blocks = min(blocks_max, size // pages.block_bytes, SLICE_KEYS_MAX // pages.shards)
            rows = max(len(batch.blocks) for batch in alike)
            count = max(1, min(SLICE_BATCHES_MAX, blocks // rows))
            for first in range(0, len(alike), count):
                yield memory is not None, alike[first : first + count]

    def _memory_of(self, batch: BlockBatch) -> Any:
        """Returns a local node's shared memory if the whole batch goes there by DMA, or else
        None."""
        memories = set(self._access.memories(batch.keys)) if batch.is_mirrored else set()
        return memories.pop() if len(memories) == 1 else None

    def store(
        self,
        batches: list[BlockBatch],
        cost_s: float | None,
        timeout_s: float,
        is_cancelled: Callable[[], bool],
    ) -> tuple[int, list[Any]]:
        """Stores a slice. Returns the number of leading batches completed, and their keys'
        outcomes.

        No copy is in flight when it returns. ``cost_s`` is the time to recompute one value.
        """
        pages, cache = batches[0].pages, self._cache
        keys = list(chain.from_iterable(batch.keys for batch in batches))
        bounds = list(accumulate((len(batch.keys) for batch in batches), initial=0))
        # A stalled node must not hold the engine's blocks for longer than it would with one batch.
        timeout_s = min(timeout_s, cache.patience(len(batches[0].blocks) * pages.block_bytes))
        with ExitStack() as held:
            mirrors = self._take_mirrors(held)
            began = time.perf_counter()
            stop_at = began + timeout_s / 2  # The node cannot evict an uncommitted slice.

            def must_stop() -> bool:
                return is_cancelled() or time.perf_counter() > stop_at

            def in_final_batches(outcomes: list[Any]) -> int:
                return bounds[bisect_right(bounds, _leading_final(outcomes)) - 1]

            source = _SliceSource(batches, bounds, mirrors, must_stop, range(len(keys)))
            size = pages.block_bytes // pages.shards
            outcomes = store_slice(
                cache, keys, size, source, self._ttl_s, cost_s, timeout_s, in_final_batches
            )
        if source.copied:
            self._bytes_per_s = sum(source.copied) * size / (time.perf_counter() - began)
        return bisect_right(bounds, len(outcomes)) - 1, outcomes

    def _take_mirrors(self, held: ExitStack) -> list[Any]:
        mirrors = []
        for take in (self._buffers.take, self._buffers.take_if_free):
            if (mirror := take()) is not None:
                held.callback(self._buffers.give_back, mirror)
                mirror.is_mirrored = True
                mirrors.append(mirror)
        return mirrors


def _leading_final(outcomes: Sequence[Any]) -> int:
    """Returns the number of leading outcomes that need no retry with a smaller put. Values that
    were not attempted or failed with OutOfMemory need one."""
    kinds = list(map(type, outcomes))
    return min([*kinds, kind].index(kind) for kind in (type(None), OutOfMemory))


@dataclass
class _SliceSource:
    """A put's ``Source``, which copies a slice's values from the GPU directly into node memory."""

    batches: Sequence[BlockBatch]
    bounds: Sequence[int]
    """The position of each batch's first value in the slice, and then the number of values."""
    mirrors: Sequence[Any]
    must_stop: Callable[[], bool]
    positions: Sequence[int]
    copied: list[int] = field(default_factory=list)
    """The number of values that each ``write`` has copied. All parts share this list."""
    untimed_ns: int = 0

    def part(self, items: Sequence[int]) -> _SliceSource:
        if len(items) == len(self.positions):
            return self
        return replace(self, positions=[self.positions[i] for i in items])

    def staged(self) -> Sequence[memoryview]:
        return ()

    def write(self, memory: Any, made: Sequence[int], offsets: Sequence[int]) -> int:
        began = clock.monotonic()
        self.copied.append(self._copy(memory, made, offsets))
        self.untimed_ns += clock.monotonic() - began
        return self.copied[-1]

    def _copy(self, memory: Any, made: Sequence[int], offsets: Sequence[int]) -> int:
        if not isinstance(memory, SharedArena):  # The bucket has moved to another host.
            return 0
        np, arena, pages = arrays.numpy(), gpu_arena.of(memory), self.batches[0].pages
        size, device = pages.block_bytes // pages.shards, pages.device.index
        if max(offsets) + size > arena.covered:
            return 0
        positions = np.array(self.part(made).positions)
        columns = np.array(offsets) + arena.address, positions * size, np.full(len(made), size)
        runs, first_runs = gpu_arena.cut_at(arena.starts, np.column_stack(columns))
        ranges = pairwise(positions.searchsorted(self.bounds).tolist())
        turns = cycle(self.mirrors)
        with ExitStack() as waits:
            for mirror in self.mirrors:
                waits.callback(mirror.mark_and_wait)
            for batch, start, (first, end) in zip(self.batches, self.bounds, ranges, strict=False):
                if first == end:  # The node has this batch already, or has no room for it.
                    continue
                mirror = next(turns)
                mirror.mark_and_wait()
                if self.must_stop():
                    return int(first)
                pages.gather(batch.blocks, mirror)
                own = runs[first_runs[first] : first_runs[end]]
                own[:, 1] += mirror.address - start * size
                cuda.driver().gather(device, own, mirror.stream.cuda_stream)
        return len(made)
