"""CUDA driver bindings for stream-ordered copies between host and GPU.

This module calls the driver API (``libcuda``) through ctypes, so it works with torch, cupy and
other frameworks without depending on any of them. Streams are the integer handles that frameworks
expose: 0 and 1 are the legacy default stream, and 2 is the per-thread default stream.

Every call that needs a CUDA context specifies its GPU, so that no context is created on another GPU
by accident. A context costs hundreds of MiB of a GPU's memory, and the other GPUs of a host belong
to other processes.
"""

from __future__ import annotations

import ctypes
from array import array
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from itertools import chain, repeat
from typing import Any, Protocol

from p2pkv.errors import ConfigError, DeviceError
from p2pkv.host.cuda_state import DRIVER_LIBRARY, is_cuda_initialized
from p2pkv.protocol.buffers import address_of

LEGACY_STREAM = 1
PER_THREAD_STREAM = 2
_NON_BLOCKING = 1
_DEVICE_ORDINAL = 9
_PORTABLE = 1
_MAPPED = 2
_BLOCKING_SYNC = 1
"""Without this flag a thread that waits for an event spins on its core."""
_DISABLE_TIMING = 2
_IN_STREAM_ORDER = (1, 0, 0, 0, 0, 0)
"""A ``CUmemcpyAttributes`` by which sources are read in the stream's order, with no flags."""
_NOT_SUPPORTED = 801
_USES_HOST_ADDRESSES = 91
"""The device attribute CAN_USE_HOST_POINTER_FOR_REGISTERED_MEM. If a GPU lacks it, as under WSL 2,
``cuMemcpyBatchAsync`` leaves the CUDA context unusable.
"""
_RELAXED_CAPTURE = 2
_QUICK = frozenset(
    ("cuCtxPushCurrent_v2", "cuCtxPopCurrent_v2", "cuThreadExchangeStreamCaptureMode")
)
"""These calls only change the state of their thread."""
_BATCH_MIN = 4
"""The minimum number of copies for which ``cuMemcpyBatchAsync`` is used."""
_BATCH_MAX = 8192
"""The maximum number of copies in one ``cuMemcpyBatchAsync``. Driver 580.159 is reported to
crash at 51,828 (vllm-project/vllm#49276), whereas vLLM's benchmarks have run with 10,000.
"""


Run = tuple[int, int, int]
"""One copy: its address in host memory, its address on the GPU, and its bytes."""

Runs = Any
"""Several copies: a sequence of ``Run``, or a numpy array of int64 with one in each row."""

Stream = tuple[int, int]
"""A GPU index, and the handle of a CUDA stream on that GPU."""


class GpuDriver(Protocol):
    """GPU copies and allocations. Every call raises DeviceError if the driver fails."""

    def device_of(self, address: int) -> int:
        """Returns the number of the GPU that holds this address."""
        ...

    def on(self, device: int) -> AbstractContextManager[None]:
        """Temporarily makes this GPU current. Exiting creates no context on another GPU."""
        ...

    def pinned(self, size: int, device: int) -> memoryview:
        """Allocates pinned host memory that all GPUs can access, in the context of ``device``.

        The memory is freed when its last view is garbage-collected.
        """
        ...

    def gather(self, device: int, runs: Runs, stream: int) -> None:
        """Starts copying from a GPU, after all work already queued on the stream.

        The host memory must stay valid until the copy is done, even if an error is raised.
        """
        ...

    def scatter(self, device: int, runs: Runs, stream: int) -> None:
        """Starts copying to a GPU, before any later work on the stream. See ``gather``."""
        ...

    def copy_stream(self, device: int, to_device: bool) -> int:
        """Returns a stream for copies in one direction, which synchronizes with no other stream."""
        ...

    def mark(self, device: int, stream: int) -> Callable[[], None]:
        """Records an event on the stream. Returns a function that waits for it; call that once."""
        ...

    def register_host(self, view: memoryview, device: int) -> Callable[[], None]:
        """Registers host memory for all GPUs, and returns the function that unregisters it.

        Call that function before the memory is unmapped. A single copy must not cross the boundary
        of the registered range. The registration uses the CUDA context of ``device``.
        """
        ...

    def hold(self, size: int, device: int) -> Callable[[], None]:
        """Allocates GPU memory outside any framework, and returns the function that frees it."""
        ...

    def beside_captures(self) -> AbstractContextManager[None]:
        """Puts this thread into CUDA's relaxed stream capture mode.

        The thread can then allocate, register and synchronize while another thread captures a CUDA
        graph. Otherwise these calls would fail, and invalidate the capture.
        """
        ...


class CudaDriver:
    """Calls this machine's NVIDIA driver. The constructor raises ConfigError if there is none.

    ``library`` is the name of the driver's library, or a library that is loaded already.
    """

    def __init__(self, library: Any = DRIVER_LIBRARY) -> None:
        try:
            self._cuda = ctypes.CDLL(library) if isinstance(library, str) else library
        except OSError as e:
            raise ConfigError(f"a tensor on a GPU needs NVIDIA's driver: {e}") from None
        self._quick = ctypes.PyDLL(library) if isinstance(library, str) else library
        """Calls through this keep the GIL, which another thread could otherwise hold for long."""
        self._contexts: dict[int, int] = {}
        self._beside_legacy: dict[int, int] = {}
        """Per GPU, the stream that replaces the legacy default stream for batched copies."""
        self._copy_streams: dict[tuple[int, bool], int] = {}
        self._uses_host_addresses: dict[int, bool] = {}
        self.batches = hasattr(self._cuda, "cuMemcpyBatchAsync")
        """True if the driver starts many copies in one call, as it does since CUDA 12.8."""
        for name in ("cuMemcpyDtoHAsync_v2", "cuMemcpyHtoDAsync_v2"):
            getattr(self._cuda, name).argtypes = [ctypes.c_uint64] * 3 + [ctypes.c_void_p]
        self._call("cuInit", ctypes.c_uint(0))

    def device_of(self, address: int) -> int:
        number = ctypes.c_int()
        self._call(
            "cuPointerGetAttribute", ctypes.byref(number), _DEVICE_ORDINAL, ctypes.c_uint64(address)
        )
        return number.value

    def pinned(self, size: int, device: int) -> memoryview:
        place = ctypes.c_void_p()
        with self.beside_captures(), self.on(device):
            self._call("cuMemHostAlloc", ctypes.byref(place), ctypes.c_size_t(size), _PORTABLE)
        block: Any = (ctypes.c_char * size).from_address(place.value or 0)
        block.keep = _Owned(lambda: self._free(place, device))
        return memoryview(block).cast("B")

    def _free(self, place: ctypes.c_void_p, device: int) -> None:
        # The driver may be gone at exit.
        with suppress(DeviceError), self.beside_captures(), self.on(device):
            self._call("cuMemFreeHost", place)

    def gather(self, device: int, runs: Runs, stream: int) -> None:
        host, gpu, sizes = _columns(runs)
        self._copy("cuMemcpyDtoHAsync_v2", device, (host, gpu, sizes), stream)

    def scatter(self, device: int, runs: Runs, stream: int) -> None:
        host, gpu, sizes = _columns(runs)
        self._copy("cuMemcpyHtoDAsync_v2", device, (gpu, host, sizes), stream)

    def _copy(self, name: str, device: int, columns: tuple[array[int], ...], stream: int) -> None:
        """Starts the copies whose (targets, sources, sizes) are in ``columns``.

        Uses ``cuMemcpyBatchAsync`` if possible, and otherwise calls the driver function ``name``
        once per copy.
        """
        with self.on(device):
            if self.batches and len(columns[0]) >= _BATCH_MIN and self._takes_batches(device):
                error = self._start_batches(device, columns, stream)
                if error != _NOT_SUPPORTED:
                    self._check("cuMemcpyBatchAsync", error)
                    return
                self.batches = False
            # There may be a copy for each page, so the loop stays in C. It ends at the first error.
            errors = map(getattr(self._cuda, name), *columns, repeat(stream))
            self._check(name, next(filter(None, errors), 0))

    def _takes_batches(self, device: int) -> bool:
        if device not in self._uses_host_addresses:
            number, value = ctypes.c_int(), ctypes.c_int()
            self._call("cuDeviceGet", ctypes.byref(number), device)
            self._call("cuDeviceGetAttribute", ctypes.byref(value), _USES_HOST_ADDRESSES, number)
            self._uses_host_addresses[device] = bool(value.value)
        return self._uses_host_addresses[device]

    def _start_batches(self, device: int, columns: tuple[array[int], ...], stream: int) -> int:
        """Calls ``cuMemcpyBatchAsync`` with CUDA 12.8's signature, which later drivers accept.

        All batches go to one stream, which runs them in order. Returns the first error, or 0.
        """
        if stream <= LEGACY_STREAM:
            stream = self._stream_beside_legacy(device)
            self._order_blocking_streams()
        size, copies = ctypes.c_size_t, len(columns[0])
        for first in range(0, copies, _BATCH_MAX):
            error: int = self._cuda.cuMemcpyBatchAsync(
                *[ctypes.c_void_p(c.buffer_info()[0] + first * c.itemsize) for c in columns],
                size(min(copies - first, _BATCH_MAX)),
                (ctypes.c_uint * 6)(*_IN_STREAM_ORDER),
                ctypes.byref(size(0)),
                size(1),
                ctypes.byref(size()),
                ctypes.c_void_p(stream),
            )
            if error:
                return error
        return 0

    def _stream_beside_legacy(self, device: int) -> int:
        """Returns a substitute for the legacy default stream, for batched copies.

        ``cuMemcpyBatchAsync`` rejects the legacy default stream. The substitute is a blocking
        stream (created without flags): it waits for earlier work on the legacy stream, and later
        work on the legacy stream waits for it.
        """
        if device not in self._beside_legacy:
            self._beside_legacy[device] = self._new_stream(0)
        return self._beside_legacy[device]

    def _order_blocking_streams(self) -> None:
        """Makes later work on any blocking stream wait for earlier work on all of them.

        Blocking streams, which include the per-thread default streams, are ordered with each other
        only through an operation on the legacy stream. Recording an event is the cheapest.
        """
        self._call("cuEventDestroy_v2", self._record(LEGACY_STREAM))

    def _record(self, stream: int) -> ctypes.c_void_p:
        event = ctypes.c_void_p()
        self._call("cuEventCreate", ctypes.byref(event), _BLOCKING_SYNC | _DISABLE_TIMING)
        self._call("cuEventRecord", event, ctypes.c_void_p(stream))
        return event

    def copy_stream(self, device: int, to_device: bool) -> int:
        if (device, to_device) not in self._copy_streams:
            with self.beside_captures(), self.on(device):
                self._copy_streams.setdefault((device, to_device), self._new_stream(_NON_BLOCKING))
        return self._copy_streams[device, to_device]

    def _new_stream(self, flags: int) -> int:
        stream = ctypes.c_void_p()
        self._call("cuStreamCreate", ctypes.byref(stream), ctypes.c_uint(flags))
        return stream.value or 0

    def mark(self, device: int, stream: int) -> Callable[[], None]:
        with self.on(device):
            event = self._record(stream)

        def wait() -> None:
            with self.beside_captures(), self.on(device):
                self._call("cuEventSynchronize", event)
                self._call("cuEventDestroy_v2", event)

        return wait

    def register_host(self, view: memoryview, device: int) -> Callable[[], None]:
        place = ctypes.c_void_p(address_of(view))
        with self.beside_captures(), self.on(device):
            size = ctypes.c_size_t(len(view))
            self._call("cuMemHostRegister_v2", place, size, ctypes.c_uint(_PORTABLE | _MAPPED))

        def end() -> None:
            with self.beside_captures(), self.on(device):
                self._call("cuMemHostUnregister", place)

        return end

    def hold(self, size: int, device: int) -> Callable[[], None]:
        place = ctypes.c_uint64()
        with self.beside_captures(), self.on(device):
            self._call("cuMemAlloc_v2", ctypes.byref(place), ctypes.c_size_t(size))

        def free() -> None:
            with self.beside_captures(), self.on(device):
                self._call("cuMemFree_v2", place)

        return free

    @contextmanager
    def beside_captures(self) -> Iterator[None]:
        mode = ctypes.c_int(_RELAXED_CAPTURE)
        self._call("cuThreadExchangeStreamCaptureMode", ctypes.byref(mode))
        try:
            yield
        finally:
            self._call("cuThreadExchangeStreamCaptureMode", ctypes.byref(mode))

    @contextmanager
    def on(self, device: int) -> Iterator[None]:
        """Makes the GPU's primary context current, which the frameworks use too."""
        self._call("cuCtxPushCurrent_v2", ctypes.c_void_p(self._context(device)))
        try:
            yield
        finally:
            self._call("cuCtxPopCurrent_v2", ctypes.byref(ctypes.c_void_p()))

    def _context(self, device: int) -> int:
        """Returns the GPU's primary context.

        This takes no lock, because finalizers also call it and could deadlock. A race only retains
        the context twice, which is harmless.
        """
        if device not in self._contexts:
            number, context = ctypes.c_int(), ctypes.c_void_p()
            self._call("cuDeviceGet", ctypes.byref(number), device)
            self._call("cuDevicePrimaryCtxRetain", ctypes.byref(context), number)
            self._contexts[device] = context.value or 0
        return self._contexts[device]

    def _call(self, name: str, *arguments: Any) -> None:
        if error := getattr(self._quick if name in _QUICK else self._cuda, name)(*arguments):
            self._check(name, error)

    def _check(self, name: str, error: int) -> None:
        if error:
            text = ctypes.c_char_p()
            self._cuda.cuGetErrorString(error, ctypes.byref(text))
            message = (text.value or b"unknown error").decode()
            raise DeviceError(f"{name}: {message} (CUDA error {error})")


def for_any_thread(stream: int) -> int:
    """Returns a handle with which a worker thread can order its copies after this stream's work.

    The per-thread default stream would be a different stream there, so the legacy default stream
    replaces it, which synchronizes with all per-thread streams.
    """
    return LEGACY_STREAM if stream == PER_THREAD_STREAM else stream


def runs_of(hosts: Any, addresses: Any, size: int) -> Runs:
    """Returns copies of ``size`` bytes each, between these two numpy arrays of addresses."""
    runs = hosts.repeat(3).reshape(-1, 3)
    runs[:, 1], runs[:, 2] = addresses, size
    return runs


def _columns(runs: Runs) -> tuple[array[int], array[int], array[int]]:
    """Returns the host addresses, the addresses on the GPU and the sizes of the copies."""
    numbers = array("q", runs.tobytes() if hasattr(runs, "tobytes") else chain.from_iterable(runs))
    return numbers[0::3], numbers[1::3], numbers[2::3]


class _Owned:
    """Calls ``end`` when the last reference to it goes."""

    def __init__(self, end: Callable[[], None]) -> None:
        self._end = end

    def __del__(self) -> None:
        self._end()


class DeviceCopies:
    """Tracks copies that may be in flight. Always ``wait`` before their memory is released."""

    def __init__(self) -> None:
        self.kept: list[Any] = []
        """References that keep the copies' memory alive until ``wait``."""
        self._streams: set[Stream] = set()
        self._waits: list[Callable[[], None]] = []

    def on(self, stream: Stream) -> None:
        """Adds a stream for ``wait`` to wait on.

        Call this before starting copies, since a driver call that fails may have started some.
        """
        self._streams.add(stream)

    def mark(self) -> None:
        """Records an event on each added stream, so that ``wait`` ignores work queued later."""
        while self._streams:
            self._waits.append(_marked(*self._streams.pop()))

    def wait(self) -> None:
        """Waits until all copies are done, even if one stream fails. Raises DeviceError."""
        self.mark()
        failed: DeviceError | None = None
        while self._waits:
            try:
                self._waits.pop(0)()
            except DeviceError as e:
                failed = e
        self.kept.clear()
        if failed is not None:
            raise failed


def _marked(device: int, stream: int) -> Callable[[], None]:
    try:
        return driver().mark(device, stream)
    except DeviceError as e:
        failure = e

    def wait() -> None:
        raise failure

    return wait


_driver: GpuDriver | None = None


def driver() -> GpuDriver:
    """Returns the driver in use. Raises ConfigError if there is none."""
    global _driver
    if _driver is None:
        _driver = CudaDriver()
    return _driver


def is_initialized() -> bool:
    """Returns True if this process uses CUDA. Neither loads nor initializes the driver."""
    return _driver is not None or is_cuda_initialized()


@contextmanager
def beside_captures() -> Iterator[None]:
    """Puts this thread into relaxed capture mode, also for calls made through torch or cupy.

    See ``GpuDriver.beside_captures``. Does nothing without a CUDA driver.
    """
    with ExitStack() as stack:
        with suppress(ConfigError, DeviceError):
            stack.enter_context(driver().beside_captures())
        yield


@contextmanager
def using(other: GpuDriver) -> Iterator[None]:
    """Uses another driver for a while, as tests do."""
    global _driver
    before, _driver = _driver, other
    try:
        yield
    finally:
        _driver = before
