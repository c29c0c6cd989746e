"""The fast path for GPU values of one size, each contiguous, whose nodes are on this host.

A lone tensor, a batch of like tensors and the rows of an engine's buffer all have that form. One
array of addresses describes them, so no Python code runs for each value. That would take longer
than its DMA. ``direct_copies.py`` has the protocol, and takes the values that this module leaves.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from operator import add, attrgetter, le, methodcaller
from typing import Any, NamedTuple

from p2pkv.calls.operations.client_calls import Operations
from p2pkv.calls.tensors import arrays, cuda, gpu_arena
from p2pkv.calls.tensors.cuda import Stream
from p2pkv.calls.tensors.device_buffers import ON_HOST, DeviceBuffers
from p2pkv.calls.tensors.direct_copies import DeviceValues
from p2pkv.calls.tensors.local_values import LocalValues
from p2pkv.host.interrupts import raise_if_interrupt
from p2pkv.protocol.buffers import address_of
from p2pkv.transport.shared_memory import SharedArena

_KIND = attrgetter("__class__", "shape", "dtype", "device", "layout", "requires_grad")


class UniformValues(NamedTuple):
    """Each value is ``header``, followed by the ``size`` bytes at its address on the GPU."""

    header: bytes
    size: int
    addresses: Any
    stream: Stream
    keep: Any
    """This keeps their memory alive: the tensors, or else their ``DeviceBuffers``."""

    @property
    def value_bytes(self) -> int:
        return len(self.header) + self.size

    def buffers(self) -> DeviceBuffers:
        """Returns the general form of the values. With a header, only a put may use it."""
        if isinstance(self.keep, DeviceBuffers):
            return self.keep
        np, count, header = arrays.numpy(), len(self.addresses), memoryview(self.header)
        places = np.empty((count, 4), np.int64)
        places[:] = address_of(header), len(header), 0, self.size
        places[:, 2] = self.addresses
        # Tensors may be in separate allocations, so each value counts as one.
        allocations = np.zeros((count, 2), np.int64)
        allocations[:, 1] = np.arange(1, count + 1)
        streams = [ON_HOST, *[self.stream] * count]
        return DeviceBuffers([2] * count, places, allocations.ravel(), streams, self)

    def write(self, first: int, memory: SharedArena, allocations: bytes) -> None:
        """Copies values to a node. ``allocations`` has two int64 for each: its index, counted from
        ``first``, and its offset in the node's memory."""
        np, arena, (device, stream) = arrays.numpy(), gpu_arena.of(memory), self.stream
        items, offsets = np.frombuffer(allocations, np.int64).reshape(-1, 2).T
        if not arena.reach_all(offsets, self.value_bytes, device):
            every = range(first, len(self.addresses))
            source = DeviceValues(self.buffers(), every, [False] * len(self.addresses))
            source.write(memory, items.tolist(), offsets.tolist())
            return
        hosts = offsets + (arena.address + len(self.header))
        runs = cuda.runs_of(hosts, self.addresses[first:][items], self.size)
        copies = cuda.DeviceCopies()
        try:
            copies.on(self.stream)
            cuda.driver().gather(device, arena.cut(runs), stream)
            copies.mark()
            if self.header:
                arena.windows(len(self.header))[offsets] = np.void(self.header)
        finally:
            copies.wait()

    def read(self, ops: Operations, keys: list[bytes]) -> list[int]:
        """Copies the values of these keys from the local nodes. Returns the indices of those that
        are not there, have another size or header, or have changed meanwhile."""
        found = LocalValues(ops, keys, self.value_bytes)
        (device, stream), is_right = self.stream, found.reached.copy()
        (own,) = is_right.nonzero()
        if not (len(own) and found.register(own, device)):
            return list(range(len(is_right)))
        runs = found.runs(own, self.addresses[own], len(self.header))
        copies = cuda.DeviceCopies()
        try:
            copies.on(self.stream)
            cuda.driver().scatter(device, runs, stream)
            copies.mark()
            has_header = found.begin_with(own, self.header)
        finally:
            copies.wait()
        is_right[own] = has_header & found.unchanged(own)
        return [] if is_right.all() else list((~is_right).nonzero()[0].tolist())


def of_buffers(buffers: DeviceBuffers) -> UniformValues | None:
    places = buffers.uniform_places()
    return places and UniformValues(b"", buffers.sizes[0], *places, buffers)


def of_tensors(tensors: Sequence[Any], *, writing: bool = False) -> UniformValues | None:
    """Returns None unless there is one GPU tensor without gaps, or several equal ones of torch.

    Raises InvalidArgument as ``arrays.memory_of`` does, but only for the first tensor.
    """
    if not (tensors and arrays.is_on_gpu(tensors[0])):
        return None
    if len(tensors) > 1 and arrays.framework_of(tensors[0]) != "torch":
        return None
    first = arrays.memory_of(tensors[0], writing=writing)
    layout = first.layout
    if not layout.nbytes or layout.reversed or layout.run_count > 1:
        return None
    addresses = [first.address] if len(tensors) == 1 else _addresses(tensors, writing)
    if not addresses:
        return None
    column, stream = arrays.numpy().array(addresses), (first.device, first.stream)
    return UniformValues(first.header.encode(), layout.nbytes, column, stream, (first, tensors))


def _addresses(tensors: Sequence[Any], writing: bool) -> list[int]:
    """Makes the checks of ``arrays.memory_of`` for all torch tensors at once, given that the first
    has passed them. Returns their addresses, or nothing if one needs a closer look."""
    torch = sys.modules["torch"]

    def each(method: str) -> list[Any]:
        return list(map(methodcaller(method), tensors))

    try:
        if len(set(map(_KIND, tensors))) > 1 or not all(each("is_contiguous")):
            return []
        if any(each("is_conj")) or any(each("is_neg")):
            return []
        addresses, size = each("data_ptr"), tensors[0].nbytes
        storages = each("untyped_storage")
        starts = list(map(methodcaller("data_ptr"), storages))
        ends = map(add, starts, map(methodcaller("nbytes"), storages))
        if not (all(starts) and all(map(le, map(size.__add__, addresses), ends))):
            return []
        if writing:
            torch.autograd.graph.increment_version(tensors)
    except (AttributeError, RuntimeError, TypeError, ValueError) as e:
        raise_if_interrupt(e)
        return []
    return addresses
