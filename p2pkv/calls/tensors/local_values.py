"""Batched GPU reads of many equally sized values from the local nodes' memory.

The values are looked up in one call and described by numpy arrays, since creating a Python object
for each value would take longer than its DMA. The node may evict a value during the copy. As in the
seqlock protocol of ``transport/shared_memory.py``, a copy is therefore valid only if the header
that the node keeps before the value is unchanged afterwards.
"""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from typing import Any, NamedTuple

from p2pkv._native.index import acquire_fence
from p2pkv.calls.tensors import arrays, cuda, gpu_arena
from p2pkv.calls.tensors.cuda import Runs, Stream
from p2pkv.calls.tensors.device_calls import StepClient
from p2pkv.protocol.arena_layout import HEADER_BYTES, MAGIC, ObjectState

NODE, OFFSET, KEY_HASH, SIZE, VERSION = range(5)
"""The columns of ``Reader.place_rows``. The last three match words 1 to 3 of a value's header."""
STATE_WORD = 5


class ValueCopies(NamedTuple):
    """Planned copies that pack values consecutively, with GPU addresses relative to 0."""

    runs: Runs
    firsts: Any
    """The index in ``runs`` of each value's first copy, followed by the number of copies."""
    size: int

    def start(self, first: int, end: int, target: int, stream: Stream) -> None:
        """Starts copying the values ``first`` to ``end - 1`` to the GPU address ``target``.

        If it raises DeviceError, some copies may already be in flight.
        """
        runs = self.runs[self.firsts[first] : self.firsts[end]].copy()
        runs[:, 1] += target - first * self.size
        cuda.driver().scatter(stream[0], runs, stream[1])


class LocalValues:
    """Locates a batch of values in the local nodes' shared indexes, and marks them as used.

    The nodes' memory stays mapped for the lifetime of this object.
    """

    def __init__(self, client: StepClient, keys: Sequence[bytes], size: int) -> None:
        np, ops = arrays.numpy(), client._ops
        self._memories: list[Any] = []
        if (published := ops.router.published) is None or ops.verifies_all:
            rows = np.full((len(keys), 5), -1, np.int64)
        else:
            self._memories, packed = published.place_rows(ops.stored_keys(keys))
            rows = np.frombuffer(packed, np.int64).reshape(-1, 5)
        self._arenas, self._rows = list(map(gpu_arena.of, self._memories)), rows
        self._size = size
        # A missing value has node -1, which selects the trailing 0 and so is never reachable.
        ends = np.array([*(arena.reachable for arena in self._arenas), 0])
        starts = np.array([*(arena.address for arena in self._arenas), 0])
        self.reached = (rows[:, SIZE] == size) & (rows[:, OFFSET] + size <= ends[rows[:, NODE]])
        """Says for each value whether it has the expected size, and is in registered memory."""
        self._addresses = starts[rows[:, NODE]] + rows[:, OFFSET]

    def copies(self, values: Any) -> ValueCopies:
        """Plans the copies of the values at these indices, all of which must be ``reached``."""
        np = arrays.numpy()
        runs = np.empty((len(values), 3), np.int64)
        runs[:, 0], runs[:, 2] = self._addresses[values], self._size
        runs[:, 1] = np.arange(len(values)) * self._size
        starts = [arena.starts for arena in self._arenas]
        every = starts[0] if len(starts) == 1 else np.sort(np.concatenate(starts))
        return ValueCopies(*gpu_arena.cut_at(every, runs), self._size)

    def unchanged(self, values: Any) -> Any:
        """Returns for each of these values whether the copy that has just finished is valid."""
        np = arrays.numpy()
        acquire_fence()
        right = np.empty(len(values), bool)
        for node, own in self._by_node(values):
            # Read the headers through the registered mapping, which is prefaulted.
            memory, rows = self._arenas[node], self._rows[values[own]]
            mapped = (ctypes.c_char * memory.size).from_address(memory.address)
            headers = np.frombuffer(mapped, np.int64, memory.size // HEADER_BYTES * 8).reshape(
                -1, 8
            )
            words = headers[rows[:, OFFSET] // HEADER_BYTES - 1]
            right[own] = (
                (words[:, 0] == MAGIC)
                & (words[:, 1:4] == rows[:, KEY_HASH:]).all(axis=1)
                & (words[:, STATE_WORD] & 0xFFFFFFFF == ObjectState.COMMITTED)
            )
        return right

    def _by_node(self, values: Any) -> list[tuple[int, Any]]:
        """Groups ``values`` by node. Returns (node, mask or slice into ``values``) pairs."""
        if len(self._arenas) == 1:
            return [(0, slice(None))]
        nodes = self._rows[values, NODE]
        return [(node, nodes == node) for node in set(nodes.tolist())]
