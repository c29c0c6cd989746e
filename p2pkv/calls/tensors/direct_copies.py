"""Direct copies between GPUs and node memory: DMA for local nodes, RDMA for remote nodes.

A put allocates on the node, copies into the allocation, waits for the copies, and commits. A get
looks up the value in the node's index or requests its location, copies it, waits, and then checks
that the version in the value's header is unchanged, which proves that the node did not reuse the
value's memory meanwhile. This is the seqlock protocol of ``transport/shared_memory.py``. Values
that cannot be copied directly go through pinned host memory (``staging.py``).

A DMA is queued on the caller's stream. A NIC is unaware of streams, so the thread waits for the
stream before it posts an RDMA transfer. If a put fails, the DMA copies that it started finish
before the allocation is released. Until then the node does not reuse it, even after its deadline.
An RDMA write may still be in flight then, so the node delays the
reuse of that memory (``server/requests/quarantine.py``).
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate, compress
from operator import add
from typing import Any

from p2pkv._native.library import lib
from p2pkv.calls.operations.routing import ValuePlace
from p2pkv.calls.tensors import cuda, gpu_arena
from p2pkv.calls.tensors.cuda import Runs, Stream
from p2pkv.calls.tensors.device_buffers import ON_HOST, DeviceBuffers, start_copies
from p2pkv.protocol.arena_layout import HEADER_BYTES
from p2pkv.protocol.buffers import address_of
from p2pkv.transport.rdma import routes
from p2pkv.transport.rdma.remote_memory import RemoteArena
from p2pkv.transport.rdma.routes import Route
from p2pkv.transport.shared_memory import SHARED_PUT_MIN, SharedArena, are_values


def _rdma_pieces(runs: dict[Stream, Runs]) -> dict[bool, bytes]:
    """Packs copies, whose bases are offsets in a node's memory, into RDMA scatter-gather lists.

    The result's key True has the GPU pieces, and False the host pieces. They are separate because
    GPU pieces must never pass through a bounce buffer.
    """
    pieces: dict[bool, bytes] = {}
    for stream, some in runs.items():
        on_gpu = stream != ON_HOST
        pieces[on_gpu] = pieces.get(on_gpu, b"") + some[:, [1, 0, 2]].tobytes()
    return pieces


# --- putting


class DeviceValues:
    """The ``Source`` of a put, which writes selected GPU values into a node's allocations.

    ``by_rdma`` has a flag per value of ``buffers``: whether its GPU memory is registered for RDMA.
    """

    def __init__(
        self,
        buffers: DeviceBuffers,
        items: Sequence[int],
        by_rdma: Sequence[bool],
    ) -> None:
        self._buffers = buffers
        self._items = items
        self._by_rdma = by_rdma
        self.sizes = [buffers.sizes[i] for i in items]

    def part(self, items: Sequence[int]) -> DeviceValues:
        some = [self._items[i] for i in items]
        return DeviceValues(self._buffers, some, self._by_rdma)

    def staged(self) -> list[memoryview]:
        """Returns copies of the values in pinned memory."""
        *starts, size = accumulate(self.sizes, initial=0)
        with self._copying() as copies:
            stage = cuda.driver().pinned(size, self._buffers.device)
            address = address_of(stage)
            runs = self._buffers.runs(self._items, [address + at for at in starts], self.sizes)
            start_copies(runs, False, copies)
        return [stage[at : at + n] for at, n in zip(starts, self.sizes, strict=True)]

    def write(
        self, memory: SharedArena | RemoteArena, made: Sequence[int], offsets: Sequence[int]
    ) -> None:
        items, sizes = [self._items[i] for i in made], [self.sizes[i] for i in made]
        if isinstance(memory, RemoteArena):
            if all(self._by_rdma[item] for item in items):
                self._write_remotely(memory, self._buffers.runs(items, offsets, sizes))
            else:  # The key's bucket has moved to another host since the put began.
                values = self.staged()
                memory.write(offsets, sizes, [values[i] for i in made])
            return
        reached = gpu_arena.of(memory)
        if not reached.reach(zip(offsets, sizes, strict=True), self._buffers.device):
            values = self.staged()
            memory.write(offsets, sizes, [values[i] for i in made], False)
            return
        runs = self._buffers.runs(items, [reached.address + at for at in offsets], sizes)
        with self._copying() as copies:
            start_copies(runs, False, copies, reached.cut)

    def _write_remotely(self, memory: RemoteArena, runs: dict[Stream, Runs]) -> None:
        with self._copying() as earlier:
            for stream in runs.keys() - {ON_HOST}:
                earlier.on(stream)
        for on_gpu, pieces in _rdma_pieces(runs).items():
            memory.limits.direct_only = on_gpu
            memory.route.move(True, pieces, memory.limits)

    @contextmanager
    def _copying(self) -> Iterator[cuda.DeviceCopies]:
        """Yields a tracker for copies, and waits for them on exit, even after an exception."""
        copies = cuda.DeviceCopies()
        try:
            yield copies
        finally:
            copies.wait()


def is_usable(memory: SharedArena | Route) -> bool:
    """Returns False for a local node's memory that GPUs cannot access in full."""
    return isinstance(memory, Route) or gpu_arena.of(memory).reachable == memory.size


def direct_puts(
    buffers: DeviceBuffers, keys: Sequence[bytes], memories: Sequence[Any]
) -> list[int]:
    """Returns the indices of the values that can go straight into their primaries' memory.

    ``memories`` has each value's shared memory mapping, RDMA route or None. If a key occurs twice,
    no value is put directly: the last value must win, and mixing paths could reorder the puts.
    """
    if not any(memories) or len(set(keys)) < len(keys):
        return []
    chosen = [
        i
        for i, (size, memory) in enumerate(zip(buffers.sizes, memories, strict=True))
        if memory is not None and size and i not in buffers.on_host
    ]
    totals: dict[Any, int] = {}
    for i in chosen:
        totals[memories[i]] = totals.get(memories[i], 0) + buffers.sizes[i]
    usable = {m for m, n in totals.items() if n >= SHARED_PUT_MIN and is_usable(m)}
    return [i for i in chosen if memories[i] in usable]


# --- getting


Wanted = tuple[int, ValuePlace, int, int]
"""One read, as (value index, location in the node's memory, offset in the value, length)."""


class _Reads:
    """The reads from one node's memory."""

    def __init__(self, buffers: DeviceBuffers, wanted: Sequence[Wanted]) -> None:
        self._buffers = buffers
        self._items, places, starts, self._sizes = zip(*wanted, strict=True)
        _, self.offsets, self._totals, self._versions = zip(*places, strict=True)
        self._starts = list(map(add, self.offsets, starts))
        self.headers: bytes | bytearray = b""
        """The headers of the values, as they were after the copies."""

    def start_dma(self, memory: SharedArena, copies: cuda.DeviceCopies) -> bool:
        """Starts DMA from a local node. Returns False if CUDA has not registered the ranges."""
        buffers, reached = self._buffers, gpu_arena.of(memory)
        if not reached.reach(zip(self._starts, self._sizes, strict=True), buffers.device):
            return False
        bases = [reached.address + start for start in self._starts]
        start_copies(buffers.runs(self._items, bases, self._sizes), True, copies, reached.cut)
        return True

    def rdma_pieces(self) -> dict[bool, bytes]:
        """Returns the scatter-gather lists for reading the values by RDMA."""
        return _rdma_pieces(self._buffers.runs(self._items, self._starts, self._sizes))

    def header_pieces(self) -> array[int]:
        """Returns the scatter-gather list for reading the value headers into ``headers``."""
        size = HEADER_BYTES * len(self.offsets)
        self.headers = bytearray(size)
        start = address_of(memoryview(self.headers))
        places = zip(range(start, start + size, HEADER_BYTES), self.offsets, strict=True)
        return array("Q", [n for to, at in places for n in (to, at - HEADER_BYTES, HEADER_BYTES)])

    def unchanged(self, keys: Sequence[bytes]) -> Iterator[int]:
        """Returns the indices of the values whose ``headers`` prove that the copy is not torn."""
        values = zip([keys[i] for i in self._items], self._totals, self._versions, strict=True)
        return compress(self._items, are_values(self.headers, values))


def fetch(
    buffers: DeviceBuffers, keys: Sequence[bytes], wanted: Sequence[Wanted], deadline_ns: int
) -> list[int]:
    """Copies values from node memory. Returns the indices of the values copied intact.

    No copy is still in flight when this returns or raises DeviceError.
    """
    by_memory: dict[Any, list[Wanted]] = {}
    for one in wanted:
        by_memory.setdefault(one[1].memory, []).append(one)
    reads = {memory: _Reads(buffers, some) for memory, some in by_memory.items()}
    far = [memory for memory in reads if isinstance(memory, Route)]
    remote = {route: reads.pop(route) for route in far}
    earlier, copies, done = cuda.DeviceCopies(), cuda.DeviceCopies(), []
    try:
        if remote:  # Record the event before queuing the DMA, so that RDMA overlaps with it.
            for stream in set(buffers.streams) - {ON_HOST}:
                earlier.on(stream)
            earlier.mark()
        reads = {memory: some for memory, some in reads.items() if some.start_dma(memory, copies)}
        if remote:
            earlier.wait()
            done = _read_remotely(remote, deadline_ns)
    finally:  # The node's memory must stay mapped until the copies have ended.
        copies.wait()
    for memory, some in reads.items():
        some.headers = memory.headers(some.offsets)
    return [item for some in (*reads.values(), *done) for item in some.unchanged(keys)]


def _read_remotely(reads: dict[Route, _Reads], deadline_ns: int) -> list[_Reads]:
    """Reads from all nodes concurrently, and then the headers. Returns the reads that succeeded."""
    retained = [route for route in reads if route.try_retain()]
    try:
        pieces = {route: reads[route].rdma_pieces() for route in retained}
        failed: set[Route] = set()
        for on_gpu in (True, False):
            if some := {route: of[on_gpu] for route, of in pieces.items() if on_gpu in of}:
                limits = routes.limits(deadline_ns, direct_only=on_gpu)
                statuses = routes.move_all(lib.P2PKV_RDMA_READ, some, limits)
                failed.update(filter(statuses.get, statuses))
        headers = {route: reads[route].header_pieces() for route in retained if route not in failed}
        statuses = routes.move_all(lib.P2PKV_RDMA_READ_HEADERS, headers, routes.limits(deadline_ns))
        return [reads[route] for route, status in statuses.items() if not status]
    finally:
        for route in retained:
            route.close()
