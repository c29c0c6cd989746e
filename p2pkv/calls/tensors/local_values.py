"""Batched GPU reads of many equally sized values from the local nodes' memory.

The values are looked up in one call and described by numpy arrays, since creating a Python object
for each value would take longer than its DMA. The node may evict a value during the copy. As in the
seqlock protocol of ``transport/shared_memory.py``, a copy is therefore valid only if the header
that the node keeps before the value is unchanged afterwards.
"""

from __future__ import annotations

from typing import Any

from p2pkv._native.index import acquire_fence
from p2pkv.calls.operations.client_calls import Operations
from p2pkv.calls.tensors import arrays, cuda, gpu_arena
from p2pkv.calls.tensors.cuda import Runs
from p2pkv.protocol.arena_layout import HEADER_BYTES, MAGIC, ObjectState

NODE, OFFSET, KEY_HASH, SIZE, VERSION = range(5)
"""The columns of ``Reader.place_rows``. The last three match words 1 to 3 of a value's header."""
STATE_WORD = 5
_COMMITTED = int(ObjectState.COMMITTED)


class LocalValues:
    """Locates a batch of values in the local nodes' shared indexes, and marks them as used.

    The nodes' memory stays mapped for the lifetime of this object.
    """

    def __init__(self, ops: Operations, keys: list[bytes], size: int) -> None:
        """The keys must have their tenant's prefix."""
        np = arrays.numpy()
        self._memories: list[Any] = []
        if (published := ops.router.published) is None or ops.verifies_all:
            rows = np.full((len(keys), 5), -1, np.int64)
        else:
            self._memories, packed = published.place_rows(keys)
            rows = np.frombuffer(packed, np.int64).reshape(-1, 5)
        self._arenas, self._rows = list(map(gpu_arena.of, self._memories)), rows
        self._size = size
        # A missing value has node -1, which selects the trailing 0 and so is never reachable.
        ends = np.array([*(arena.reachable for arena in self._arenas), 0])
        starts = np.array([*(arena.address for arena in self._arenas), 0])
        self.reached = (rows[:, SIZE] == size) & (rows[:, OFFSET] + size <= ends[rows[:, NODE]])
        """Says for each value whether it has the expected size, and is in registered memory."""
        self._addresses = starts[rows[:, NODE]] + rows[:, OFFSET]

    # The following methods take the indices of values, all of which must be ``reached``.

    def register(self, values: Any, device: int) -> bool:
        """Returns True if CUDA has registered their memory, which may happen on demand."""
        return all(
            self._arenas[node].reach_all(self._rows[values[own], OFFSET], self._size, device)
            for node, own in self._by_node(values)
        )

    def runs(self, values: Any, targets: Any, start: int = 0) -> Runs:
        """Plans their copies from byte ``start`` on, to an array of GPU addresses."""
        runs = cuda.runs_of(self._addresses[values] + start, targets, self._size - start)
        for arena in self._arenas:
            runs = arena.cut(runs)
        return runs

    def begin_with(self, values: Any, start: bytes) -> Any:
        """Returns for each whether these are its first bytes. ``unchanged`` must confirm that."""
        np = arrays.numpy()
        if not start:
            return True
        found = self._read(values, 0, len(start)).view(np.int64).reshape(len(values), -1)
        return (found == np.frombuffer(start, np.int64)).all(axis=1)

    def unchanged(self, values: Any) -> Any:
        """Returns for each whether the copy that has just finished is valid."""
        acquire_fence()
        headers = self._read(values, -HEADER_BYTES, HEADER_BYTES)
        words = headers.view(arrays.numpy().int64).reshape(len(values), -1)
        return (
            (words[:, 0] == MAGIC)
            & (words[:, 1:4] == self._rows[values, KEY_HASH:]).all(axis=1)
            & (words[:, STATE_WORD] & 0xFFFFFFFF == _COMMITTED)
        )

    def _read(self, values: Any, start: int, size: int) -> Any:
        """Returns ``size`` bytes of each, from its byte ``start``."""
        offsets = self._rows[values, OFFSET] + start
        found = arrays.numpy().empty(len(values), f"V{size}")
        for node, own in self._by_node(values):
            found[own] = self._arenas[node].windows(size)[offsets[own]]
        return found

    def _by_node(self, values: Any) -> list[tuple[int, Any]]:
        """Groups ``values`` by node. Returns (node, mask or slice into ``values``) pairs."""
        if len(self._arenas) == 1:
            return [(0, slice(None))]
        nodes = self._rows[values, NODE]
        return [(node, nodes == node) for node in set(nodes.tolist())]
