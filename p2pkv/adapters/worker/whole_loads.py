"""Loads blocks from the local nodes' CUDA-registered memory onto a GPU, and keeps the bus busy.

The ordinary load path copies one batch into a GPU staging buffer (a *mirror*), waits for the
copies, and validates them before a kernel scatters them into the KV cache. This module instead
queues the kernel behind the copies, and passes on to the next mirror. A *slice* has one batch for
each mirror. While the GPU works on one slice, the thread validates the slice before it, and locates
the one after it. It holds a mirror only to queue a batch, so a shorter load soon gets its turn.
"""

from __future__ import annotations

import time
from collections import deque
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any

from p2pkv.adapters.worker.batches import Buffers, LoadPart
from p2pkv.adapters.worker.pages import TorchPages
from p2pkv.client_access import ClientAccess, LocalValues, arrays, cuda


@dataclass
class _Slice:
    first: int
    """The index of its first block in the load."""
    values: LocalValues
    copied: Any
    """The indices of the blocks that it copies, counted from ``first``."""
    markers: list[Any] = field(default_factory=list)


class WholeLoad:
    """Loads one group's local blocks onto the GPU."""

    def __init__(
        self, access: ClientAccess, pages: TorchPages, part: LoadPart, buffers: Buffers
    ) -> None:
        self._access, self._pages, self._part, self._buffers = access, pages, part, buffers
        self._rows = min(buffers.size // pages.block_bytes, pages.rows_max)
        self._value_bytes = pages.block_bytes // pages.shards
        self._in_flight = deque[_Slice]()
        self._end = len(part.blocks)
        self.others: list[int] = []
        """The indices of the blocks outside registered memory, which the caller must fetch."""
        self.loaded = 0
        """The number of blocks that were copied and passed validation."""

    def run(self, deadline: float | None) -> int:
        """Copies the blocks that are in registered memory.

        Returns the index of the first of them that was not loaded, or the total block count if all
        were. No copy is in flight when it returns. ``deadline`` is a ``perf_counter`` value.
        """
        length = self._rows * self._buffers.count
        try:
            for first in range(0, self._end, length):
                if first and deadline is not None and time.perf_counter() > deadline:
                    self._end = min(self._end, first)
                if first >= self._end:
                    break
                self._start(first, first + length)
                if len(self._in_flight) > 1:
                    self._finish(self._in_flight.popleft())
        finally:
            with ExitStack() as rest:  # An error in one slice must not skip the wait for another.
                for each in self._in_flight:
                    rest.callback(self._finish, each)
        return self._end

    def _start(self, first: int, end: int) -> None:
        shards = self._pages.shards
        keys = self._part.keys[first * shards : end * shards]
        values = self._access.local_values(keys, self._value_bytes)
        is_reached = values.reached.reshape(-1, shards).all(axis=1)
        self.others += ((~is_reached).nonzero()[0] + first).tolist()
        own = _Slice(first, values, is_reached.nonzero()[0])
        self._in_flight.append(own)
        for start in range(0, len(own.copied), self._rows):
            self._start_batch(own, own.copied[start : start + self._rows])

    def _start_batch(self, own: _Slice, places: Any) -> None:
        pages, values = self._pages, self._values_of(places)
        mirror: Any = self._buffers.take()
        try:
            mirror.is_mirrored = True
            targets = mirror.address + arrays.numpy().arange(len(values)) * self._value_bytes
            runs = own.values.runs(values, targets)
            with pages.copying(mirror):
                cuda.driver().scatter(pages.device.index, runs, mirror.stream.cuda_stream)
                pages.launch_scatter(mirror, self._blocks_at(own.first + places))
        finally:
            own.markers.append(mirror.copied)
            self._buffers.give_back(mirror)

    def _finish(self, own: _Slice) -> None:
        """Waits for a slice, and zeroes the blocks that the node has changed during their copy.

        They may hold arbitrary bytes, and some attention kernels propagate a NaN even from beyond a
        sequence's last token.
        """
        if not len(changed := own.copied):
            return
        try:
            for marker in own.markers:
                self._pages.wait_for(marker)
            are_right = own.values.unchanged(self._values_of(own.copied))
            changed = own.copied[~are_right.reshape(len(own.copied), -1).all(axis=1)]
        finally:
            self.loaded += len(own.copied) - len(changed)
            if len(changed):
                self._end = min(self._end, own.first + int(changed[0]))
                stream = self._buffers.on_gpu[0].stream
                self._pages.clear(self._blocks_at(own.first + changed), stream)

    def _blocks_at(self, places: Any) -> list[int]:
        return list(map(self._part.blocks.__getitem__, places.tolist()))

    def _values_of(self, places: Any) -> Any:
        """Returns the indices of these blocks' values, which are ordered by block and by shard."""
        shards = self._pages.shards
        return (places[:, None] * shards + arrays.numpy().arange(shards)).ravel()
