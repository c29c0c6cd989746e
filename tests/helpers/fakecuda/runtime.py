"""The functions of CUDA's runtime API that cupy calls, on top of the mock driver."""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from ctypes import c_int, c_uint64
from functools import partial
from itertools import count

from fakecuda.driver import FakeCuda
from fakecuda.library import DEVICES, NON_BLOCKING
from p2pkv.protocol.buffers import address_of

VERSION = 12090
NOT_READY = 600
_UNREGISTERED, _PINNED, _ON_DEVICE = range(3)
_event_handles = count(1)
"""Event handles are unique across mocks, because a cupy event may outlive the mock that made it."""


def _set_int(place: int, value: int) -> None:
    c_int.from_address(place).value = value


def _set_pointer(place: int, value: int) -> None:
    c_uint64.from_address(place).value = value


class FakeRuntime:
    """``functions`` maps C names to callables, which return an error number or None."""

    def __init__(self, gpu: FakeCuda) -> None:
        self.gpu, self._library = gpu, gpu.library
        self._pinned: list[memoryview] = []
        self._pending_events: dict[int, Callable[[], None]] = {}
        self.functions: dict[str, Callable[..., int | None]] = {
            "cudaDriverGetVersion": lambda place: _set_int(place, VERSION),
            "cudaGetDeviceCount": lambda place: _set_int(place, DEVICES),
            "cudaGetDevice": lambda place: _set_int(place, gpu.thread.device),
            "cudaSetDevice": self._set_device,
            "cudaDeviceGetAttribute": lambda place, attribute, device: _set_int(place, 0),
            "cudaDeviceSynchronize": gpu.drain,
            "cudaMalloc": self._malloc,
            "cudaHostAlloc": self._host_alloc,
            "cudaPointerGetAttributes": self._pointer_attributes,
            "cudaMemcpyAsync": self._memcpy,
            "cudaMemsetAsync": self._memset,
            "cudaStreamCreate": self._stream_create,
            "cudaStreamCreateWithFlags": self._stream_create,
            "cudaStreamCreateWithPriority": self._stream_create,
            "cudaStreamIsCapturing": lambda stream, place: _set_int(place, 0),
            "cudaStreamSynchronize": self._synchronize,
            "cudaStreamWaitEvent": self._stream_wait,
            "cudaEventCreateWithFlags": lambda place, _: _set_pointer(place, next(_event_handles)),
            "cudaEventRecord": self._event_record,
            "cudaEventQuery": lambda event: NOT_READY if event in self._pending_events else None,
            "cudaEventSynchronize": lambda event: self._waiter(event)(),
        }
        for name in "cudaFree", "cudaFreeHost", "cudaStreamDestroy", "cudaEventDestroy":
            self.functions[name] = lambda handle: None

    def host_address(self, address: int) -> int:
        """Returns the host address that backs a GPU address, or a host address unchanged."""
        allocation = self._library.allocations.holding(address)
        return address - allocation.shift if allocation else address

    def enqueue(self, stream: int, work: Callable[[], object]) -> None:
        """Queues work on the current GPU."""
        self.gpu.contexts.add(self.gpu.thread.device)
        self.gpu.put_on(stream, work)

    def _set_device(self, device: int) -> None:
        self.gpu.thread.device = device
        self.gpu.contexts.add(device)  # Since CUDA 12, selecting a GPU creates a context there.

    # -- memory

    def _malloc(self, place: int, size: int) -> None:
        self.gpu.contexts.add(self.gpu.thread.device)
        _set_pointer(place, self.gpu.allocate(size, self.gpu.thread.device))

    def _host_alloc(self, place: int, size: int, flags: int) -> None:
        self._pinned.append(memory := self.gpu.pinned(size, self.gpu.thread.device))
        _set_pointer(place, address_of(memory))

    def _memory_type(self, address: int) -> int:
        if self._library.allocations.holding(address):
            return _ON_DEVICE
        return _PINNED if self._library.page_locked.holding(address) else _UNREGISTERED

    def _pointer_attributes(self, place: int, address: int) -> None:
        allocation = self._library.allocations.holding(address)
        _set_int(place, self._memory_type(address))
        _set_int(place + 4, allocation.device if allocation else 0)
        _set_pointer(place + 8, address)

    def _memcpy(self, target: int, source: int, size: int, kind: int, stream: int) -> None:
        ends = self.host_address(target), self.host_address(source)
        self.enqueue(stream, partial(ctypes.memmove, *ends, size))
        if _UNREGISTERED in (self._memory_type(target), self._memory_type(source)):
            self._synchronize(stream)

    def _memset(self, target: int, byte: int, size: int, stream: int) -> None:
        self.enqueue(stream, partial(ctypes.memset, self.host_address(target), byte, size))

    # -- streams and events

    def _stream_create(self, place: int, flags: int = 0, priority: int = 0) -> None:
        blocking = not flags & NON_BLOCKING
        _set_pointer(place, self._library.new_stream(self.gpu.thread.device, blocking=blocking))

    def _synchronize(self, stream: int) -> None:
        self._library.mark(stream)()

    def _stream_wait(self, stream: int, event: int, flags: int) -> None:
        self.enqueue(stream, self._waiter(event))

    def _event_record(self, event: int, stream: int) -> None:
        self.enqueue(stream, lambda: self._pending_events.pop(event, None))
        self._pending_events[event] = self._library.mark(stream)

    def _waiter(self, event: int) -> Callable[[], None]:
        return self._pending_events.get(event, lambda: None)
