"""Loads blocks from the local nodes' CUDA-registered memory onto a GPU, with few waits.

The ordinary load path copies one batch into a GPU staging buffer (a *mirror*), waits for the
copies, and validates them before a kernel scatters them into the KV cache. The Python overhead per
batch is expected to exceed the copy time, and so would leave the bus idle.

This module instead enqueues several buffers' worth of blocks (a *slice*) without synchronizing.
Each mirror gets interleaved copies and kernels, which its own CUDA stream keeps in order. After the
slice, the values' headers are checked once, to detect values that the node evicted during the copy.
Between slices the mirrors are released, so that a shorter load can take one.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

from p2pkv.adapters.vllm.worker.batches import Buffers
from p2pkv.adapters.vllm.worker.pages import TorchPages, TorchStaging
from p2pkv.calls.tensors import arrays
from p2pkv.calls.tensors.local_values import LocalValues

ROUNDS = 4
"""A slice fills each GPU staging buffer this many times, which is 1.25 GiB in total by default."""


class WholeLoad:
    """Loads one group's local blocks onto the GPU. ``values`` is ordered by block and then by
    shard."""

    def __init__(self, pages: TorchPages, blocks: Sequence[int], values: LocalValues) -> None:
        np = arrays.numpy()
        self._pages, self._values, self._blocks = pages, values, np.array(blocks, np.int64)
        is_reached = values.reached.reshape(-1, pages.shards).all(axis=1)
        self._own = is_reached.nonzero()[0]
        self.others: list[int] = (~is_reached).nonzero()[0].tolist()
        """The indices of the blocks outside registered memory, which the caller must fetch."""
        self.loaded = 0
        """The number of blocks that were copied and passed validation."""

    def run(self, buffers: Buffers, deadline: float | None) -> int:
        """Copies the blocks that are in registered memory.

        Returns the index of the first of them that was not loaded, or the total block count if all
        were. No copy is in flight when it returns. ``deadline`` is a ``perf_counter`` value.
        """
        left = self._own
        while len(left):
            if deadline is not None and self.loaded and time.perf_counter() > deadline:
                return int(left[0])
            with ExitStack() as held:
                mirrors = self._take_mirrors(buffers, len(left), held)
                rows = min(self._rows(mirrors[0]) * ROUNDS, self._pages.rows_max)
                some, left = left[: rows * len(mirrors)], left[rows * len(mirrors) :]
                changed = self._load_slice(some, mirrors)
            self.loaded += len(some) - len(changed)
            if len(changed):
                return int(changed[0])
        return len(self._blocks)

    def _rows(self, mirror: TorchStaging) -> int:
        return mirror.size // self._pages.block_bytes

    def _take_mirrors(self, buffers: Buffers, blocks: int, held: ExitStack) -> list[Any]:
        """Waits for one GPU staging buffer, then takes free ones until the ``blocks`` fit."""
        mirrors: list[Any] = []
        mirror: Any = buffers.take()
        while mirror is not None:
            held.callback(buffers.give_back, mirror)
            mirrors.append(mirror)
            is_enough = len(mirrors) * self._rows(mirror) >= blocks
            mirror = None if is_enough else buffers.take_if_free()
        return mirrors

    def _load_slice(self, places: Any, mirrors: Sequence[TorchStaging]) -> Any:
        """Copies the blocks at these indices, and returns those that the node changed during the
        copy.

        Those blocks are zeroed. They may hold arbitrary bytes, and some attention kernels propagate
        a NaN even from beyond a sequence's last token.
        """
        changed = places
        try:
            self._copy(places, mirrors)
            are_right = self._values.unchanged(self._values_of(places))
            changed = places[~are_right.reshape(len(places), -1).all(axis=1)]
        finally:
            if len(changed):
                self._pages.clear(self._blocks[changed], mirrors[0].stream)
        return changed

    def _copy(self, places: Any, mirrors: Sequence[TorchStaging]) -> None:
        pages, rows, shards = self._pages, self._rows(mirrors[0]), self._pages.shards
        copies = self._values.copies(self._values_of(places))
        each = -(-len(places) // len(mirrors))
        parts = list(zip(mirrors, range(0, len(places), each), strict=False))
        with ExitStack() as waits:
            indexes = []
            for mirror, first in parts:
                waits.callback(mirror.mark_and_wait)
                with pages.on_stream(mirror.stream):
                    blocks = self._blocks[places[first : first + each]]
                    indexes.append(pages.upload(blocks, mirror, 0))
            for done in range(0, each, rows):
                for (mirror, first), index in zip(parts, indexes, strict=True):
                    start, end = first + done, min(first + min(done + rows, each), len(places))
                    if start < end:
                        stream = pages.device.index, mirror.stream.cuda_stream
                        copies.start(start * shards, end * shards, mirror.address, stream)
                        with pages.on_stream(mirror.stream):
                            pages.scatter_rows(mirror, index[done : done + rows], end - start)

    def _values_of(self, places: Any) -> Any:
        if (shards := self._pages.shards) == 1:
            return places
        return (places[:, None] * shards + arrays.numpy().arange(shards)).ravel()
