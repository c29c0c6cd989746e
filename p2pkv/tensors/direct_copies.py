"""Copies values straight between GPUs and the memory of nodes on this host.

A put has the node allocate, copies there, waits for the GPU, and commits. A get finds the value in
the node's index, copies from there, waits for the GPU, and then checks that the value's header
still has the version that was found. That is the rule of ``shared_memory``, with the GPU's work
between finding and checking. Everything else goes through ``staging``.

Whatever goes wrong in a put, all copies that were started end before the allocation is given back.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate, compress
from operator import add
from typing import Any

from p2pkv.errors import DeviceError
from p2pkv.operations.routing import ValuePlace
from p2pkv.protocol.buffers import address_of
from p2pkv.tensors import cuda, gpu_arena
from p2pkv.tensors.device_buffers import DeviceBuffers, start_copies
from p2pkv.transport.shared_memory import SHARED_PUT_MIN, SharedArena, are_values

# --- putting


class DeviceValues:
    """Some values of a ``DeviceBuffers``, as the ``Source`` of a request."""

    def __init__(
        self,
        buffers: DeviceBuffers,
        items: Sequence[int],
        failures: list[DeviceError] | None = None,
    ) -> None:
        self._buffers = buffers
        self._items = items
        self.sizes = [buffers.sizes[i] for i in items]
        self.failures: list[DeviceError] = [] if failures is None else failures
        """The errors of the GPU's driver. After the first, nothing is tried again."""

    def part(self, items: Sequence[int]) -> DeviceValues:
        if self.failures:
            raise self.failures[0]
        return DeviceValues(self._buffers, [self._items[i] for i in items], self.failures)

    def staged(self) -> list[memoryview]:
        """Returns copies of the values in pinned memory."""
        *starts, size = accumulate(self.sizes, initial=0)
        with self._copying() as copies:
            stage = cuda.driver().pinned(size, self._buffers.device)
            address = address_of(stage)
            runs = self._buffers.runs(self._items, [address + at for at in starts], self.sizes)
            start_copies(runs, False, copies)
        return [stage[at : at + n] for at, n in zip(starts, self.sizes, strict=True)]

    def write(self, memory: SharedArena, made: Sequence[int], offsets: Sequence[int]) -> None:
        reached = gpu_arena.of(memory)
        items, sizes = [self._items[i] for i in made], [self.sizes[i] for i in made]
        if not reached.reach(zip(offsets, sizes, strict=True), self._buffers.device):
            values = self.staged()
            memory.write(offsets, sizes, [values[i] for i in made], False)
            return
        runs = self._buffers.runs(items, [reached.address + at for at in offsets], sizes)
        with self._copying() as copies:
            start_copies(runs, False, copies, reached.cut)

    @contextmanager
    def _copying(self) -> Iterator[cuda.DeviceCopies]:
        """Waits for all copies that were started, whatever happens.

        It records a DeviceError, which the client's driver would take for a lost message and
        repeat.
        """
        copies = cuda.DeviceCopies()
        try:
            try:
                yield copies
            finally:
                copies.wait()
        except DeviceError as e:
            self.failures.append(e)
            raise


def direct_puts(
    buffers: DeviceBuffers, keys: Sequence[bytes], memories: Sequence[Any], bytes_max: int
) -> list[int]:
    """Returns the indices of the values that can go straight into their primaries' memory.

    There are none if a key comes twice, since its last value has to win.
    """
    if not any(memories) or len(set(keys)) < len(keys):
        return []
    chosen = [
        i
        for i, (size, memory) in enumerate(zip(buffers.sizes, memories, strict=True))
        if memory is not None and 0 < size <= bytes_max and i not in buffers.on_host
    ]
    totals: dict[Any, int] = {}
    for i in chosen:
        totals[memories[i]] = totals.get(memories[i], 0) + buffers.sizes[i]
    usable = {m for m, n in totals.items() if n >= SHARED_PUT_MIN and not gpu_arena.of(m).refused}
    return [i for i in chosen if memories[i] in usable]


# --- getting


Wanted = tuple[int, ValuePlace, int, int]
"""An item, the place of its value, and the start and the length of the bytes that it takes."""


class _Reads:
    """The reads from one node's memory."""

    def __init__(self, buffers: DeviceBuffers, wanted: Sequence[Wanted]) -> None:
        self._buffers = buffers
        self._items, places, starts, self._sizes = zip(*wanted, strict=True)
        _, self._offsets, self._totals, self._versions = zip(*places, strict=True)
        self._starts = list(map(add, self._offsets, starts))

    def start_dma(self, memory: SharedArena, copies: cuda.DeviceCopies) -> bool:
        """Starts the copies from a node on this host. Returns False if CUDA does not reach it."""
        buffers, reached = self._buffers, gpu_arena.of(memory)
        if not reached.reach(zip(self._starts, self._sizes, strict=True), buffers.device):
            return False
        bases = [reached.address + start for start in self._starts]
        start_copies(buffers.runs(self._items, bases, self._sizes), True, copies, reached.cut)
        return True

    def unchanged(self, memory: SharedArena, keys: Sequence[bytes]) -> Iterator[int]:
        """Returns the items whose values are still in their places."""
        values = zip(map(keys.__getitem__, self._items), self._totals, self._versions, strict=True)
        return compress(self._items, are_values(memory.headers(self._offsets), values))


def fetch(buffers: DeviceBuffers, keys: Sequence[bytes], wanted: Sequence[Wanted]) -> list[int]:
    """Copies values from their places. Returns the items that have arrived unchanged.

    Nothing is written any more when it returns, or when it raises DeviceError.
    """
    by_memory: dict[Any, list[Wanted]] = {}
    for one in wanted:
        by_memory.setdefault(one[1].memory, []).append(one)
    copies, begun = cuda.DeviceCopies(), {}
    try:
        for memory, some in by_memory.items():
            if (reads := _Reads(buffers, some)).start_dma(memory, copies):
                begun[memory] = reads
    finally:  # The node's memory must stay mapped until the copies have ended.
        copies.wait()
    return [item for memory, reads in begun.items() for item in reads.unchanged(memory, keys)]
