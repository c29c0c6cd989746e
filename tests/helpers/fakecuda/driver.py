"""Runs p2pkv's real ``CudaDriver`` on the mock ``libcuda``, and provides GPU arrays for tests."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np

from fakecuda.library import FakeLibcuda
from fakecuda.memory import AddressRange, unreadable, zeros
from p2pkv.calls.tensors.cuda import CudaDriver
from p2pkv.protocol.buffers import address_of


class FakeCuda(CudaDriver):
    """The real ``CudaDriver`` on a mock libcuda. ``log`` records the library calls in order.

    With ``registers=False``, registering host memory fails. With a ``seed``, each stream runs its
    work in the background after random delays. Without one, work runs only when it is waited for.
    """

    def __init__(self, registers: bool = True, seed: int | None = None) -> None:
        self.library = library = FakeLibcuda(seed)
        library.registers = registers
        self.log, self.faults = library.log, library.faults
        self.contexts, self.thread = library.contexts, library.thread
        self._kept: list[Any] = []
        super().__init__(library.functions)

    def array(self, data: Any, device: int = 0, stream: int | None = None) -> FakeArray:
        """Wraps ``data`` as a GPU array at its host address, which emulated RDMA can access."""
        array = FakeArray(self, np.asarray(data), stream)
        self.has(array, device)
        return array

    def protected(self, data: Any, device: int = 0, stream: int | None = None) -> FakeArray:
        """Like ``array``, but CPU access to the address segfaults, as with real GPU memory."""
        array = FakeArray(self, np.asarray(data), stream)
        reserved, address = unreadable(array.nbytes)
        array.shift, array.address = address - array.address, address
        self._kept.append((array, reserved))
        self.has(array, device)
        return array

    def allocate(self, size: int, device: int, *, readable: bool = False) -> int:
        """Allocates zeroed GPU memory that is never freed, and returns its address."""
        self._kept.append(data := np.frombuffer(zeros(size), np.uint8))
        return (self.array if readable else self.protected)(data, device).address

    def has(self, array: FakeArray, device: int = 0) -> None:
        """Adds the array's address range to the mock's allocations on GPU ``device``."""
        end = array.address + array.nbytes
        self.library.allocations.add(AddressRange(array.address, end, device, array.shift))

    @property
    def registered_bytes(self) -> int:
        return self.library.registered_bytes

    @property
    def page_locked_bytes(self) -> int:
        """The pinned memory that has not been freed."""
        return self.library.page_locked.size

    @contextmanager
    def plain_memory(self, view: memoryview) -> Iterator[None]:
        """Temporarily allows copies to and from the pageable memory ``view``.

        The mock normally rejects such copies, because CUDA would perform them by a slow path.
        """
        own = AddressRange(address_of(view), address_of(view) + len(view))
        self.library.page_locked.add(own)
        try:
            yield
        finally:
            self.library.page_locked.remove(own)

    @contextmanager
    def capturing(self) -> Iterator[None]:
        """Simulates a CUDA graph capture in progress, as during vLLM's startup."""
        self.library.is_capturing = True
        try:
            yield
        finally:
            self.library.is_capturing = False

    def put_on(self, stream: int, work: Callable[[], object]) -> None:
        """Queues work on a stream, after what is on it already."""
        self.library.enqueue(stream, work)

    def drain(self) -> None:
        """Waits for all streams."""
        for stream in list(self.library.streams.values()):
            stream.mark()()


class FakeArray:
    """Presents a numpy array as a GPU array, through ``__cuda_array_interface__``."""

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
        """The reported device address minus the address of the backing numpy array."""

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


def register_as_host(client: Any) -> None:
    """Makes a client register GPU buffers for RDMA as host memory, which backs the mock GPU."""
    memory = client._ops.memory
    register = memory.rdma_register
    memory.rdma_register = lambda address, length, _, writable: register(
        address, length, "host", writable
    )
