"""Stages GPU values through pinned host memory, in pipelined groups.

This is the fallback for values that ``direct_copies.py`` cannot copy directly.

A put sends one group while it copies the next from the GPU. A get copies one group to the GPU while
it fetches the next. A group consists of the values that fit into one staging buffer (a *stage*), or
of a single larger value. A get of tensors whose sizes are not known in advance uses groups of
``GROUP_KEYS`` values instead.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Sequence
from itertools import accumulate
from typing import Any

from p2pkv.calls.operations.arguments import check_value_size
from p2pkv.calls.operations.registered_memory import RdmaRegistration, RegisterForRdma
from p2pkv.calls.tensors import arrays, cuda
from p2pkv.calls.tensors.arrays import HOST, TensorMemory
from p2pkv.calls.tensors.device_buffers import DeviceBuffers, start_copies
from p2pkv.calls.tensors.header import TensorHeader, decode
from p2pkv.config import Limits
from p2pkv.errors import DeviceError, P2PKVError, TensorMismatch
from p2pkv.protocol.buffers import address_of
from p2pkv.protocol.scatter_gather import Parts

STAGE_BYTES = 32 << 20
STAGES_KEPT = 4
"""The process keeps this many free staging buffers for reuse, unless ``keep_stages`` raises it."""

GROUP_KEYS = 16
"""This many tensors are fetched together if their sizes are not known in advance."""

DEVICE_RUNS_MAX = 256
"""A GPU tensor with more contiguous ranges than this is first made contiguous by torch or cupy."""

_stages: list[memoryview] = []
_kept = STAGES_KEPT
_registrations: dict[int, tuple[memoryview, dict[RegisterForRdma, RdmaRegistration]]] = {}
"""The RDMA registrations of staging buffers, by buffer id. They avoid a bounce buffer.

Each entry keeps its buffer alive, since a registration must never outlive its memory.
"""
_lock = threading.Lock()


def _take_stage(device: int, register: RegisterForRdma | None) -> memoryview:
    with _lock:
        unused = _stages.pop() if _stages else None
    stage = unused or cuda.driver().pinned(STAGE_BYTES, device)
    if register is not None:
        _, made = _registrations.setdefault(id(stage), (stage, {}))
        if register not in made:
            made[register] = register(address_of(stage), len(stage), "host", True)
    return stage


def _give_back(stages: Sequence[memoryview], kept: int | None = None) -> None:
    kept = _kept if kept is None else kept
    with _lock:
        _stages.extend(stages)
        _stages[:], surplus = _stages[:kept], _stages[kept:]
    _drop(surplus)


def _drop(stages: Sequence[memoryview]) -> None:
    """Closes staging buffers' RDMA registrations, so that they can be garbage-collected."""
    for stage in stages:
        if id(stage) in _registrations:
            for registration in _registrations.pop(id(stage))[1].values():
                registration.close()


def prepare_stages(device: int, register: RegisterForRdma | None) -> None:
    """Preallocates the pool of staging buffers, so that the first calls are not delayed."""
    _give_back([_take_stage(device, register) for _ in range(STAGES_KEPT)])


def keep_stages(calls: int) -> None:
    """Keeps the buffers of this many concurrent calls, since freeing one may wait for kernels."""
    global _kept
    _kept = max(_kept, 2 * calls)


def forget_stages() -> None:
    """Frees the pinned memory of the unused stages, and undoes ``keep_stages``."""
    global _kept
    _kept = STAGES_KEPT
    _give_back((), kept=0)


def groups(sizes: Sequence[int], keys_max: int, bytes_max: int) -> list[slice]:
    """Cuts the items into groups of at most ``keys_max`` items and ``bytes_max`` bytes.

    A larger item forms a group alone.
    """
    result: list[slice] = []
    first, total = 0, 0
    for i, size in enumerate(sizes):
        if i > first and (total + size > bytes_max or i - first == keys_max):
            result.append(slice(first, i))
            first, total = i, 0
        total += size
    if len(sizes) > first:
        result.append(slice(first, len(sizes)))
    return result


def outgoing(
    tensor: Any, limits: Limits
) -> tuple[memoryview, TensorMemory] | list[memoryview] | TensorMemory:
    """Prepares a tensor for a put. Raises InvalidArgument if it cannot be stored.

    Returns (header, memory) for a GPU tensor. For a host tensor, it returns a list of buffers that
    starts with the header, or the memory itself if that is too scattered to be sent in place.
    """
    memory = arrays.memory_of(tensor)
    # Check the size first, so that an oversized tensor is not copied in vain.
    check_value_size(memory.layout.nbytes, limits)
    if memory.device == HOST:
        runs = arrays.host_runs(memory)
        return memory if runs is None else [memoryview(memory.header.encode()), *runs]
    memory = _with_few_runs(tensor, memory)
    return memoryview(memory.header.encode()), memory


def _with_few_runs(tensor: Any, memory: TensorMemory) -> TensorMemory:
    if scattered(memory):
        torch, cupy = sys.modules.get("torch"), sys.modules.get("cupy")
        if torch is not None and isinstance(tensor, torch.Tensor):
            return arrays.memory_of(tensor.contiguous())
        if cupy is not None and isinstance(tensor, cupy.ndarray):
            with arrays.cupy_on(memory.device):
                return arrays.memory_of(cupy.ascontiguousarray(tensor))
    return memory


class Uploads:
    """Copies a put's GPU values to pinned memory, one group at a time, with double buffering.

    Call ``next`` until it returns None, or call ``abandon`` after an error.
    """

    def __init__(
        self, buffers: DeviceBuffers, items: list[int], register: RegisterForRdma | None
    ) -> None:
        self._buffers, self._register = buffers, register
        sizes = [0 if i in buffers.on_host else buffers.sizes[i] for i in items]
        self._groups = [items[part] for part in groups(sizes, len(sizes), STAGE_BYTES)]
        self._stages: list[memoryview] = []
        self._at = 0
        self._copies = cuda.DeviceCopies()
        self._values: list[Parts] = []
        """The values of the group that is being copied."""

    def next(self) -> tuple[list[int], list[Parts]] | None:
        """Returns the next group's value indices and host buffers, or None after the last.

        The previous group's put must have finished, because this call reuses its staging buffer.
        """
        if self._at == len(self._groups):
            _give_back(self._stages)
            self._stages = []
            return None
        if self._at == 0:
            self._begin(0)
        self._copies.wait()
        group = self._groups[self._at], self._values
        self._at += 1
        if self._at < len(self._groups):
            self._begin(self._at)
        return group

    def abandon(self) -> None:
        """Cleans up after an error, and waits for the GPU copies in flight.

        The staging buffers are not reused, since the failed put may still be sending from them.
        """
        stages, self._stages = self._stages, []
        _drop(stages)
        self._copies.wait()

    def _begin(self, group: int) -> None:
        buffers, items = self._buffers, self._groups[group]
        values = buffers.on_host
        if staged := [i for i in items if i not in values]:
            sizes = [buffers.sizes[i] for i in staged]
            *starts, size = accumulate(sizes, initial=0)
            stage = self._stage(group, size, buffers.device)
            address = address_of(stage)
            runs = buffers.runs(staged, [address + at for at in starts], sizes)
            self._copies.kept.append(stage)
            start_copies(runs, False, self._copies)
            self._copies.mark()
            rows = zip(staged, starts, sizes, strict=True)
            values = {i: stage[at : at + n] for i, at, n in rows}
        self._values = [values[i] if i in values else buffers.on_host[i] for i in items]

    def _stage(self, group: int, size: int, device: int) -> memoryview:
        if size > STAGE_BYTES:
            return cuda.driver().pinned(size, device)
        while len(self._stages) <= group % 2:
            self._stages.append(_take_stage(device, self._register))
        return self._stages[group % 2]


class Downloads:
    """Provides double-buffered pinned memory for a get, and tracks its copies to the GPU.

    For each of ``groups``, call ``begin``, fetch the values into buffers from ``make``, and start
    their GPU copies. Finally call ``finish``, or ``abandon`` after an error.
    """

    def __init__(
        self, sizes: Sequence[int], keys_max: int, device: int, register: RegisterForRdma | None
    ) -> None:
        self._device, self._register = device, register
        self.groups = groups(sizes, keys_max, STAGE_BYTES)
        self._stages: list[memoryview] = []
        self._copies, self._copies_before = cuda.DeviceCopies(), cuda.DeviceCopies()
        """The copies of this group, and those of the one before."""
        self._group = -1
        self._used = 0
        self._refusal: DeviceError | None = None
        """A failure to allocate pinned memory in ``make``, which is raised later."""

    def begin(self) -> None:
        """Starts the next group, after waiting for earlier copies from its staging buffer."""
        self._group += 1
        self._copies, self._copies_before = self._copies_before, self._copies
        self._copies.wait()
        self._used = 0
        if len(self._stages) < 2:
            self._stages.append(_take_stage(self._device, self._register))

    def make(self, size: int) -> memoryview:
        """Returns pinned memory for one value."""
        stage, at = self._stages[self._group % 2], self._used
        if at + size > len(stage):
            return self._page_locked(size)
        self._used = at + -(-size // 64) * 64
        return stage[at : at + size]

    def _page_locked(self, size: int) -> memoryview:
        """Allocates pinned memory, or returns pageable memory and defers the error to ``land``.

        This may run while a response is being received, where an exception would be mistaken for a
        node failure.
        """
        if self._refusal is None:
            try:
                return cuda.driver().pinned(size, self._device)
            except DeviceError as e:
                self._refusal = e
        return arrays.fresh_bytes(size)

    def finish(self) -> None:
        """Waits until all tensors have arrived."""
        self._wait()
        _give_back(self._stages)
        self._stages = []

    def abandon(self) -> None:
        """Cleans up after an error, and waits for the GPU copies in flight.

        The staging buffers are not reused, since the failed get may still be writing to them.
        """
        stages, self._stages = self._stages, []
        _drop(stages)
        self._wait()

    def _wait(self) -> None:
        try:
            self._copies_before.wait()
        finally:
            self._copies.wait()


class BufferDownloads(Downloads):
    """Moves the ``items`` of a get to their buffers. No value has more than ``size_max`` bytes."""

    def __init__(
        self,
        buffers: DeviceBuffers,
        items: list[int],
        size_max: int,
        register: RegisterForRdma | None,
    ) -> None:
        self._buffers, self._items = buffers, items
        self._sizes = [
            0 if i in buffers.on_host else min(buffers.sizes[i], size_max) for i in items
        ]
        super().__init__(
            [-(-size // 64) * 64 for size in self._sizes], len(items), buffers.device, register
        )

    def targets(self, part: slice) -> list[Parts]:
        """Begins a group, and returns where its values are to be fetched to. Raises DeviceError."""
        self.begin()
        rows, on_host = (
            zip(self._items[part], self._sizes[part], strict=True),
            self._buffers.on_host,
        )
        targets = [on_host[i] if i in on_host else self.make(size) for i, size in rows]
        if self._refusal is not None:
            raise self._refusal
        return targets

    def land(self, items: Sequence[int], targets: Sequence[Any], sizes: Sequence[Any]) -> None:
        """Starts copying fetched values to the GPU. Skips misses and errors in ``sizes``."""
        fetched = [
            (i, address_of(target), size)
            for i, target, size in zip(items, targets, sizes, strict=True)
            if isinstance(size, int) and size and i not in self._buffers.on_host
        ]
        if fetched:
            self._copies.kept += targets
            start_copies(self._buffers.runs(*zip(*fetched, strict=True)), True, self._copies)
            self._copies.mark()


class TensorDownloads(Downloads):
    """Moves the values of a get to ``outs``, or to tensors that ``framework`` makes on a GPU."""

    def __init__(
        self,
        count: int,
        outs: Sequence[Any] | None,
        framework: str,
        device: int,
        register: RegisterForRdma | None,
    ) -> None:
        self._outs = outs
        self._targets = None if outs is None else [arrays.memory_of(o, writing=True) for o in outs]
        self._framework = framework
        sizes = [m.layout.nbytes + 64 for m in self._targets] if self._targets else [0] * count
        super().__init__(sizes, count if self._targets else GROUP_KEYS, device, register)

    def land(self, part: slice, names: Sequence[str], values: Sequence[Any]) -> list[Any]:
        """Starts copying the group's values to their GPU. Returns each tensor, None or error."""
        if self._refusal is not None:
            raise self._refusal
        results: list[Any] = []
        for i, name, value in zip(range(part.start, part.stop), names, values, strict=True):
            if not isinstance(value, memoryview):
                results.append(value)
                continue
            try:
                results.append(self._land_one(i, name, value))
            except P2PKVError as e:
                results.append(e)
        self._copies.mark()
        return results

    def _land_one(self, i: int, name: str, value: memoryview) -> Any:
        header = decode(value, len(value), name)
        data = value[len(value) - header.layout.nbytes :]
        if self._targets is None or self._outs is None:
            return self._made(self._framework, header, data)
        out, memory = self._outs[i], self._targets[i]
        check_same(name, header, memory)
        if not memory.layout.nbytes:
            return out
        if memory.header == header and not scattered(memory):
            self._copy(memory, data)
            return out
        # ``out`` is scattered or has a different layout, so load into a temporary GPU tensor and
        # let the framework copy from it.
        framework = arrays.framework_of(out)
        between = self._made(framework, header, data)
        self._copies.on((memory.device, memory.stream))
        if framework == "torch":
            out.copy_(between)
        else:
            with arrays.cupy_on(memory.device):
                out[...] = between
        return out

    def _made(self, framework: str, header: TensorHeader, data: memoryview) -> Any:
        tensor = arrays.device_array(framework, header, self._device)
        if header.layout.nbytes:
            self._copy(arrays.memory_of(tensor), data)
        return tensor

    def _copy(self, memory: TensorMemory, data: memoryview) -> None:
        self._copies.kept.append(data)
        self._copies.on((memory.device, memory.stream))
        (length, starts), address = memory.layout.runs(), address_of(data)
        runs = [(address + i * length, memory.address + at, length) for i, at in enumerate(starts)]
        cuda.driver().scatter(memory.device, runs, memory.stream)


def check_same(name: str, header: TensorHeader, memory: TensorMemory) -> None:
    """Raises TensorMismatch unless the stored tensor has this dtype and shape."""
    if header.dtype != memory.dtype or header.shape != memory.layout.shape:
        wanted = f"{memory.dtype}{list(memory.layout.shape)}"
        raise TensorMismatch(f"{name}: is a tensor {header}, out is {wanted}")


def scattered(memory: TensorMemory) -> bool:
    """Returns True if the tensor has negative strides, or too many ranges to copy separately."""
    return memory.layout.reversed or memory.layout.run_count > DEVICE_RUNS_MAX
