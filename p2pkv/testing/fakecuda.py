"""A GPU that is not there: its memory is the host's, and its copies happen when they must.

What is put on a stream is only noted. It is carried out when somebody waits for it, so that a
program that reads or reuses memory too early finds the old bytes in it. What CUDA would not do, or
do by a detour, is refused: copies from or to memory that is neither pinned nor registered, or that
goes beyond one registration; and memory that is unmapped before its registration has ended.
"""

from __future__ import annotations

import bisect
import ctypes
import mmap
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np

from p2pkv.errors import DeviceError
from p2pkv.protocol.buffers import address_of
from p2pkv.tensors.cuda import Runs


class _Thread(threading.local):
    device = 0
    """The current GPU, which is the first on a new thread."""


class FakeCuda:
    """A ``cuda.GpuDriver``. ``log`` has what was asked for, in order.

    ``registers``: whether it lets host memory be registered.
    """

    def __init__(self, registers: bool = True) -> None:
        self.log: list[str] = []
        self.contexts: set[int] = set()
        """The GPUs on which a real driver would have made a context."""
        self.thread = _Thread()
        self.pinned_bytes = 0
        self.launches = 0
        """The calls that have started copies. Each is one call of a driver that takes batches."""
        self.copied_bytes = 0
        self.registers = registers
        self.faults: list[str] = []
        """What was done to registered memory that must not be."""
        self.before_copies: Callable[[], None] | None = None
        """Called once, before the next copy is carried out: what happens while a GPU copies."""
        self._registered: dict[int, int] = {}
        """End of each registration, by where it begins."""
        self._pinned: list[tuple[int, int]] = []
        self._kept: list[bytearray] = []
        self._protected: list[tuple[FakeArray, mmap.mmap]] = []
        self._plain = False
        self._copying: list[tuple[int, int]] = []
        """Begin and end of host memory that copies are under way from or to."""
        self._lock = threading.RLock()
        """Held to replace ``_devices``, and to do a stream's work, which must stay in order."""
        self._streams: dict[int, deque[Callable[[], object]]] = {}
        self._devices: dict[int, tuple[int, int]] = {}

    def array(self, data: Any, device: int = 0, stream: int | None = None) -> FakeArray:
        """Returns an array on the GPU with these contents and strides."""
        array = FakeArray(self, np.asarray(data), stream)
        self.has(array, device)
        return array

    def protected(self, data: Any, device: int = 0, stream: int | None = None) -> FakeArray:
        """Works like ``array``, but at an address at which the processor faults, as on a GPU."""
        array = FakeArray(self, np.asarray(data), stream)
        reserved = mmap.mmap(-1, array.nbytes, prot=mmap.PROT_READ)
        address = address_of(memoryview(reserved))
        size = ctypes.c_size_t(array.nbytes)
        if ctypes.CDLL(None).mprotect(ctypes.c_void_p(address), size, 0):
            raise DeviceError("mprotect failed")
        array.shift, array.address = address - array.address, address
        self._protected.append((array, reserved))
        self.has(array, device)
        return array

    def _backing(self, address: int) -> int:
        """Returns where the bytes of an address on a GPU really are."""
        for array, _ in self._protected:
            if 0 <= address - array.address < array.nbytes:
                return address - array.shift
        return address

    def has(self, array: FakeArray, device: int = 0) -> None:
        """Declares the memory of an array to be a GPU's."""
        begin, end = array.address, array.address + array.nbytes
        with self._lock:  # what lay there before has been freed, and may have been another GPU's
            others = {b: e for b, e in self._devices.items() if b >= end or e[1] <= begin}
            self._devices = others | {begin: (device, end)}

    @property
    def registered_bytes(self) -> int:
        return sum(end - begin for begin, end in self._registered.items())

    @contextmanager
    def plain_memory(self) -> Iterator[None]:
        """Copies from and to any memory of the host are allowed meanwhile."""
        self._plain = True
        try:
            yield
        finally:
            self._plain = False

    def put_on(self, stream: int, work: Callable[[], object]) -> None:
        """Queues work on a stream, after what is on it already."""
        self._streams.setdefault(stream, deque()).append(work)

    def device_of(self, address: int) -> int:
        for begin, (device, end) in self._devices.items():
            if begin <= address < end:
                return device
        raise DeviceError(f"cuPointerGetAttribute: {address:#x} is not on a GPU")

    @contextmanager
    def on(self, device: int) -> Iterator[None]:
        self.contexts.add(device)
        before, self.thread.device = self.thread.device, device
        try:
            yield
        finally:
            self.thread.device = before

    def pinned(self, size: int, device: int) -> memoryview:
        self.contexts.add(device)
        self.log.append(f"pinned {size}")
        self.pinned_bytes += size
        memory = bytearray(size)
        self._kept.append(memory)  # so that nothing else ever lies where it is
        view = memoryview(memory)
        bisect.insort(self._pinned, (address_of(view), size))
        return view

    def gather(self, device: int, runs: Runs, stream: int) -> None:
        self.launches += 1
        for host, address, size in np.asarray(runs).tolist():
            self._check(device, host, address, size)
            self.log.append(f"to_host {size} on {stream}")
            self._copy(stream, (host, host + size), host, self._backing(address))

    def scatter(self, device: int, runs: Runs, stream: int) -> None:
        self.launches += 1
        for host, address, size in np.asarray(runs).tolist():
            self._check(device, host, address, size)
            self.log.append(f"to_device {size} on {stream}")
            self._copy(stream, (host, host + size), self._backing(address), host)

    def _copy(self, stream: int, place: tuple[int, int], target: int, source: int) -> None:
        def move() -> None:
            happens, self.before_copies = self.before_copies, None
            if happens is not None:
                happens()
            ctypes.memmove(target, source, place[1] - place[0])
            self._copying.remove(place)

        self._copying.append(place)
        self.copied_bytes += place[1] - place[0]
        self.put_on(stream, move)

    def mark(self, device: int, stream: int) -> Callable[[], None]:
        self.contexts.add(device)
        queue = self._streams.setdefault(stream, deque())
        done: list[bool] = []
        queue.append(lambda: done.append(True))

        def wait() -> None:
            self.log.append(f"wait for {stream}")
            with self._lock:
                while not done:
                    queue.popleft()()

        return wait

    def register_host(self, view: memoryview, device: int) -> Callable[[], None]:
        self.contexts.add(device)
        begin, size = address_of(view), len(view)
        self.log.append(f"register {size}")
        if not self.registers:
            raise DeviceError("cuMemHostRegister_v2: operation not supported (CUDA error 801)")
        if any(begin < e and b < begin + size for b, e in self._registered.items()):
            raise DeviceError("cuMemHostRegister_v2: part of it is registered (CUDA error 712)")
        self._registered[begin] = begin + size

        def end() -> None:
            self.log.append(f"unregister {size}")
            del self._registered[begin]
            if any(begin < e and b < begin + size for b, e in self._copying):
                self.faults.append("memory was unregistered while it was copied")
            if not _is_mapped(begin, size):
                self.faults.append("memory was unmapped before its registration ended")

        return end

    def _check(self, device: int, host: int, address: int, size: int) -> None:
        self.contexts.add(device)
        if size and self.device_of(address) != device:
            raise DeviceError(f"{address:#x} is not on GPU {device}")
        registered = list(self._registered.items())
        if self._plain or any(b <= host and host + size <= e for b, e in registered):
            return
        near = bisect.bisect_right(self._pinned, (host, 1 << 62)) - 1
        if near < 0 or host + size > sum(self._pinned[near]):
            raise DeviceError(f"{size} bytes at {host:#x} are neither pinned nor registered")


def _is_mapped(begin: int, size: int) -> bool:
    libc = ctypes.CDLL(None, use_errno=True)
    pages = -(-size // mmap.PAGESIZE)
    residence = (ctypes.c_ubyte * pages)()
    return not libc.mincore(ctypes.c_void_p(begin), ctypes.c_size_t(size), residence)


class FakeArray:
    """What ``__cuda_array_interface__`` shows of a numpy array."""

    def __init__(self, cuda: FakeCuda, host: Any, stream: int | None) -> None:
        self.cuda = cuda
        self.host = host
        self.stream = stream
        base = host
        while isinstance(base.base, np.ndarray):
            base = base.base
        self.address = int(base.__array_interface__["data"][0])
        self.nbytes = max(1, base.nbytes)
        self.shift = 0
        """The distance from the host's array to the address that is shown."""

    @property
    def __cuda_array_interface__(self) -> dict[str, Any]:
        shown = dict(self.host.__array_interface__)
        shown |= {"strides": self.host.strides, "version": 3, "stream": self.stream}
        return shown | {"data": (shown["data"][0] + self.shift, shown["data"][1])}

    def write_later(self, data: Any) -> None:
        """Queues a write on the array's stream, as a kernel would."""
        self.cuda.put_on(self.stream or 1, lambda: np.copyto(self.host, data))


def synchronize(arrays: Sequence[FakeArray]) -> None:
    """Waits for the streams of these arrays."""
    for array in arrays:
        array.cuda.mark(0, array.stream or 1)()


def pin_as_host(client: Any) -> None:
    """Makes a client pin the stand-in's memory for RDMA as what it is: memory of the host."""
    memory = client._ops.memory
    pin = memory.pinner
    memory.pinner = lambda address, length, _, writable: pin(address, length, "host", writable)
