"""Mocks of the ``libcuda`` functions that p2pkv calls.

They are called as C functions, so an argument of the wrong width is corrupted just as it would be
in the real driver.
"""

from __future__ import annotations

import ctypes
import mmap
import threading
from collections.abc import Callable, Sequence
from ctypes import c_int, c_uint64
from itertools import count
from random import Random
from types import SimpleNamespace
from typing import Any

from fakecuda.costs import GpuCosts
from fakecuda.memory import AddressRange, AddressRanges, is_mapped, is_writable, zeros
from fakecuda.streams import FakeStream
from p2pkv.protocol.buffers import address_of

DEVICES = 8
INVALID_VALUE, OUT_OF_MEMORY, INVALID_DEVICE, INVALID_CONTEXT = 1, 2, 101, 201
INVALID_HANDLE, ILLEGAL_ADDRESS, ALREADY_REGISTERED, NOT_SUPPORTED = 400, 700, 712, 801
CAPTURE_UNSUPPORTED, UNKNOWN = 900, 999
LEGACY, PER_THREAD = 1, 2
NON_BLOCKING = 1
_FIRST_HANDLE = 1 << 40
"""Handles exceed 32 bits, so a handle that is passed as an ``int`` is rejected."""
_DEVICE_ORDINAL, _USES_HOST_ADDRESSES, _DMA_BUF_SUPPORTED = 9, 91, 124
_RELAXED_CAPTURE = 2
BYTES_PER_TABLE_BYTE = 512
BATCH_COPIES_MAX = 10_000
"""The largest batch that vLLM is known to make. Larger ones may crash a real driver."""


class _Refusal(Exception):
    """Makes a mock call fail. Its arguments are the CUDA error code and the error message."""


def _require(condition: object, error: int, reason: str) -> None:
    if not condition:
        raise _Refusal(error, reason)


def _numbers(address: int, number: int = 1, kind: Any = c_uint64) -> Any:
    return (kind * number).from_address(address)


class _Thread(threading.local):
    def __init__(self) -> None:
        self.device = 0
        """The thread's current GPU. A new thread starts with GPU 0."""
        self.pushed: list[int] = []
        self.capture_mode = 0
        self.stream = 0
        """The handle behind this thread's per-thread default stream, once it has been used."""
        self.reason = ctypes.create_string_buffer(256)


class FakeLibcuda:
    """A mock libcuda. Pass its ``functions`` to ``CudaDriver`` in place of the real library.

    With a ``seed``, streams run their work in the background, instead of only when waited for.

    Streams follow CUDA's rule. An operation on the legacy stream waits for all blocking streams,
    and one on a blocking stream waits for the legacy stream. Nothing else orders two streams.
    Per-thread default streams, and streams that are created without flags, are blocking.
    """

    def __init__(self, seed: int | None = None) -> None:
        self.log: list[str] = []
        self.calls = 0
        """The number of driver calls so far."""
        self.faults: list[str] = []
        """API misuse for which CUDA would return no error, collected so that tests can check it."""
        self.contexts: set[int] = set()
        self.costs = GpuCosts()
        self.thread = _Thread()
        self.registers = self.takes_batches = self.has_dma_buf = True
        self.uses_host_addresses = True
        """If False, as under WSL 2, batch copies of registered memory get ILLEGAL_ADDRESS."""
        self.registered_bytes_max = 1 << 62
        self.free_bytes = 80 << 30
        """The free GPU memory. ``cuMemAlloc`` and page tables for registered memory consume it."""
        self.is_capturing = False
        """True during a simulated CUDA graph capture in global capture mode."""
        self.while_registering: Callable[[float], None] | None = None
        """A test hook, called with the modelled duration of each registration or unregistration.

        It runs under the driver's lock, so all launches block until it returns.
        """
        self.lost: set[int] = set()
        """The GPUs on which a kernel has failed. Every call in their contexts fails."""
        self.before_copies: Callable[[], None] | None = None
        """A one-shot test hook that runs just before the next copy moves its data."""
        self.allocations, self.page_locked = AddressRanges(), AddressRanges()
        self.registered = AddressRanges()
        self.unmapped = AddressRanges()
        """Gaps without backing memory, within the address ranges of ``allocations``."""
        self.copying: dict[int, list[tuple[int, int]]] = {}
        """The host addresses and sizes of each call whose copies are in flight."""
        self.events: dict[int, tuple[int, Callable[[], None]]] = {}
        self._held: dict[int, int] = {}
        self.streams: dict[int, FakeStream] = {}
        self._seed, self._order = seed, Random(seed or 0)
        self._handles = count(_FIRST_HANDLE + DEVICES)
        self._blocking: dict[int, int] = {}
        """The blocking streams, each with a number that is higher the later it was last used."""
        self._host_memory: dict[int, mmap.mmap] = {}
        self._lock = threading.RLock()
        self.functions = SimpleNamespace(
            cuInit=self._export("i", lambda flags: _require(not flags, INVALID_VALUE, "flags")),
            cuGetErrorString=self._export("iq", self._error_string),
            cuDeviceGet=self._export("qi", self._device_get),
            cuDeviceGetAttribute=self._export("qii", self._device_attribute),
            cuDevicePrimaryCtxRetain=self._export("qi", self._retain),
            cuCtxPushCurrent_v2=self._export("q", self._push),
            cuCtxPopCurrent_v2=self._export("q", self._pop),
            cuPointerGetAttribute=self._export("qiq", self._pointer_attribute),
            cuThreadExchangeStreamCaptureMode=self._export("q", self._exchange_capture_mode),
            cuMemAlloc_v2=self._export("qq", self._alloc),
            cuMemFree_v2=self._export("q", self._free),
            cuMemHostAlloc=self._export("qqi", self._host_alloc),
            cuMemFreeHost=self._export("q", self._free_host),
            cuMemHostRegister_v2=self._export("qqi", self._register),
            cuMemHostUnregister=self._export("q", self._unregister),
            cuMemcpyHtoDAsync_v2=self._export("qqqq", self._to_device),
            cuMemcpyDtoHAsync_v2=self._export("qqqq", self._to_host),
            cuMemcpyBatchAsync=self._export("q" * 9, self._batch),
            cuStreamCreate=self._export("qi", self._stream_create),
            cuEventCreate=self._export("qi", self._event_create),
            cuEventRecord=self._export("qq", self._event_record),
            cuEventSynchronize=self._export("q", self._event_synchronize),
            cuEventDestroy_v2=self._export("q", self._event_destroy),
        )

    def _export(self, widths: str, function: Callable[..., None]) -> Any:
        """Wraps ``function`` as a C function without ``argtypes``, like a symbol of a ctypes.CDLL.

        ``widths`` has one letter per parameter: ``i`` for an int, and ``q`` for a 64-bit value.
        """

        def call(*arguments: int) -> int:
            self.calls += 1
            try:
                function(*arguments)
            except _Refusal as refusal:
                self.thread.reason.value = refusal.args[1].encode()
                return int(refusal.args[0])
            except Exception as error:  # ctypes would print and then ignore a callback's exception.
                self.faults.append(f"{function.__name__} has raised {error!r}")
                return UNKNOWN
            return 0

        kinds = [c_int if width == "i" else c_uint64 for width in widths]
        return ctypes.cast(ctypes.CFUNCTYPE(c_int, *kinds)(call), ctypes.CFUNCTYPE(c_int))

    def _error_string(self, error: int, text: int) -> None:
        _numbers(text)[0] = ctypes.addressof(self.thread.reason)

    # -- devices and contexts

    def _device_get(self, device: int, ordinal: int) -> None:
        _require(0 <= ordinal < DEVICES, INVALID_DEVICE, "invalid device ordinal")
        _numbers(device, kind=c_int)[0] = ordinal

    def _device_attribute(self, value: int, attribute: int, device: int) -> None:
        known = {
            _DMA_BUF_SUPPORTED: self.has_dma_buf,
            _USES_HOST_ADDRESSES: self.uses_host_addresses,
        }
        _require(attribute in known, INVALID_VALUE, "unknown attribute")
        _numbers(value, kind=c_int)[0] = known[attribute]

    def _retain(self, context: int, device: int) -> None:
        self.contexts.add(device)
        _numbers(context)[0] = _FIRST_HANDLE + device

    def _push(self, context: int) -> None:
        _require(0 <= context - _FIRST_HANDLE < DEVICES, INVALID_CONTEXT, "invalid context")
        self.thread.pushed.append(self.thread.device)
        self.thread.device = context - _FIRST_HANDLE
        self.contexts.add(self.thread.device)

    def _pop(self, context: int) -> None:
        self.thread.device = self.thread.pushed.pop()

    def _current(self) -> int:
        """Returns the current context's GPU. Fails the call if the thread has no usable context."""
        _require(self.thread.pushed, INVALID_CONTEXT, "invalid context")
        _require(self.thread.device not in self.lost, ILLEGAL_ADDRESS, "an illegal address")
        return self.thread.device

    # -- captures

    def _exchange_capture_mode(self, mode: int) -> None:
        given = _numbers(mode, kind=c_int)
        given[0], self.thread.capture_mode = self.thread.capture_mode, given[0]

    def spoils_capture(self) -> bool:
        """Returns True, and records a fault, if the current call would invalidate a graph capture.

        Used by the calls that CUDA forbids during a capture, unless the thread is in relaxed mode.
        """
        invalidates_capture = self.is_capturing and self.thread.capture_mode != _RELAXED_CAPTURE
        if invalidates_capture:
            self.faults.append(f"{threading.current_thread().name} has spoiled a graph's capture")
        return invalidates_capture

    def _outside_captures(self) -> None:
        self._current()
        _require(not self.spoils_capture(), CAPTURE_UNSUPPORTED, "not permitted while capturing")

    # -- memory

    def _alloc(self, place: int, size: int) -> None:
        self._outside_captures()
        self._take(size)
        handle = _numbers(place)[0] = next(self._handles)
        self._held[handle] = size

    def _free(self, handle: int) -> None:
        self._outside_captures()
        _require(handle in self._held, INVALID_VALUE, "no such memory")
        self._take(-self._held.pop(handle))

    def _take(self, size: int) -> None:
        with self._lock:
            _require(size <= self.free_bytes, OUT_OF_MEMORY, "out of memory")
            self.free_bytes -= size

    def _allocation(self, address: int, size: int = 1) -> AddressRange:
        found = self.allocations.holding(address, size)
        if found and not self.unmapped.overlap(address, size):
            return found
        raise _Refusal(INVALID_VALUE, f"{address:#x} is not on a GPU, or overruns its allocation")

    def _pointer_attribute(self, value: int, attribute: int, address: int) -> None:
        _require(attribute == _DEVICE_ORDINAL, INVALID_VALUE, "unknown attribute")
        _numbers(value, kind=c_int)[0] = self._allocation(address).device

    def _host_alloc(self, place: int, size: int, flags: int) -> None:
        self._outside_captures()
        _require(flags == 1, INVALID_VALUE, "the memory must be portable")
        memory = zeros(size)
        begin = _numbers(place)[0] = address_of(memoryview(memory))
        self._host_memory[begin] = memory  # It stays mapped, so its addresses are never reused.
        self.log.append(f"pinned {size}")
        self._reach(self.page_locked, begin, size)

    def _free_host(self, begin: int) -> None:
        self._leave(self.page_locked, begin)
        self._host_memory[begin].madvise(mmap.MADV_DONTNEED)

    @property
    def registered_bytes(self) -> int:
        return self.registered.size

    def _register(self, begin: int, size: int, flags: int) -> None:
        self._outside_captures()
        self.log.append(f"register {size}")
        _require(flags == 3, INVALID_VALUE, "the memory must be portable and mapped")
        _require(self.registers, NOT_SUPPORTED, "operation not supported")
        fits = self.registered_bytes + size <= self.registered_bytes_max
        _require(fits, OUT_OF_MEMORY, "out of memory")
        is_new = not self.registered.overlap(begin, size)
        _require(is_new, ALREADY_REGISTERED, "part of it is registered")
        _require(is_writable(begin, size), INVALID_VALUE, "the memory is read-only, or not mapped")
        self._take(size // BYTES_PER_TABLE_BYTE)
        self._reach(self.registered, begin, size)

    def _unregister(self, begin: int) -> None:
        size = self._leave(self.registered, begin)
        self.log.append(f"unregister {size}")
        self._take(-(size // BYTES_PER_TABLE_BYTE))
        self._hold_lock(size, ends=True)
        if not is_mapped(begin, size):
            self.faults.append("memory was unmapped before its registration ended")

    def _reach(self, ranges: AddressRanges, begin: int, size: int) -> None:
        ranges.add(AddressRange(begin, begin + size))
        self._hold_lock(size, ends=False)

    def _hold_lock(self, size: int, *, ends: bool) -> None:
        with self._lock:
            seconds = self.costs.add_registration(size, ends=ends)
            if self.while_registering is not None:
                self.while_registering(seconds)

    def _leave(self, ranges: AddressRanges, begin: int) -> int:
        """Unregisters host memory from the GPUs, and returns its size."""
        self._outside_captures()
        found = ranges.holding(begin, 0)
        if found is None or found.begin != begin:
            raise _Refusal(INVALID_VALUE, "no such memory")
        ranges.remove(found)
        if any(begin <= at < found.end for some in list(self.copying.values()) for at, _ in some):
            self.faults.append("host memory was given up while it was copied")
        return found.end - begin

    # -- copies and kernels

    def _to_device(self, target: int, source: int, size: int, stream: int) -> None:
        self._copy(True, [source], [target], [size], stream)

    def _to_host(self, target: int, source: int, size: int, stream: int) -> None:
        self._copy(False, [target], [source], [size], stream)

    def _batch(self, *arguments: int) -> None:
        *columns, number, attributes, firsts, attribute_count, _, stream = arguments
        _require(self.takes_batches, NOT_SUPPORTED, "operation not supported")
        _require(stream > LEGACY, INVALID_VALUE, "the legacy stream takes no batch")
        _require(0 < number <= BATCH_COPIES_MAX, INVALID_VALUE, f"a batch of {number} copies")
        given = attribute_count, _numbers(firsts)[0], _numbers(attributes, 6, c_int)[:]
        _require(given == (1, 0, [1, 0, 0, 0, 0, 0]), INVALID_VALUE, "not in the stream's order")
        targets, sources, sizes = (_numbers(column, number)[:] for column in columns)
        if not self.uses_host_addresses and any(map(self.registered.holding, targets + sources)):
            self.lost.add(self._current())
        if self._reaches(targets[0], 1):
            self._copy(False, targets, sources, sizes, stream)
        else:
            self._copy(True, sources, targets, sizes, stream)

    def _reaches(self, host: int, size: int) -> bool:
        return bool(self.registered.holding(host, size) or self.page_locked.holding(host, size))

    def _copy(
        self,
        up: bool,
        hosts: Sequence[int],
        addresses: Sequence[int],
        sizes: Sequence[int],
        stream: int,
    ) -> None:
        device, number, moves = self._current(), self._own_stream(stream), []
        for host, address, size in zip(hosts, addresses, sizes, strict=True):
            allocation = self._allocation(address, size)
            _require(allocation.device == device, INVALID_VALUE, "the memory is another GPU's")
            _require(self._reaches(host, size), INVALID_VALUE, "neither pinned nor registered")
            real = address - allocation.shift
            moves.append((real, host, size) if up else (host, real, size))
        with self._lock:
            self.costs.add_copies(sizes)
        self.log.extend([f"{'to_device' if up else 'to_host'} {n} on {number}" for n in sizes])
        self._order.shuffle(moves)
        self.copying[call := next(self._handles)] = list(zip(hosts, sizes, strict=True))

        def move() -> None:
            happens, self.before_copies = self.before_copies, None
            if happens is not None:
                happens()
            for each in moves:
                ctypes.memmove(*each)
            del self.copying[call]

        self.enqueue(number, move)

    def launch(self, stream: int, size: int, kernel: Callable[[], object]) -> None:
        """Queues a kernel that moves ``size`` bytes within a GPU."""
        with self._lock:
            self.costs.kernels += 1
        self.log.append(f"kernel {size} on {stream}")
        self.enqueue(stream, kernel)

    # -- streams and events

    def stream(self, number: int) -> FakeStream:
        """Returns a stream. A small number above 2 is a non-blocking one that needs no creation."""
        number = self._resolved(number)
        if number not in self.streams:
            delays = None if self._seed is None else Random(f"{self._seed} {len(self.streams)}")
            self.streams.setdefault(number, FakeStream(delays, self.faults))
        return self.streams[number]

    def _resolved(self, number: int) -> int:
        """Returns the stream that a handle means on this thread."""
        if number != PER_THREAD:
            return number or LEGACY
        self.thread.stream = self.thread.stream or self.new_stream(None, blocking=True)
        return self.thread.stream

    def _ordered(self, number: int) -> FakeStream:
        """Returns the stream, after making it wait for what its next operation has to follow."""
        number, earlier = self._resolved(number), []
        if number == LEGACY:
            # The last one runs first, which exposes code that expects an order among them.
            used = self._blocking.copy()
            earlier = sorted(used, key=used.__getitem__, reverse=True)
        elif number in self._blocking:
            self._blocking[number], earlier = next(self._handles), [LEGACY]
        stream = self.stream(number)
        for other in map(self.stream, earlier):
            if not other.is_idle:
                stream.put(other.mark())
        return stream

    def enqueue(self, stream: int, work: Callable[[], object]) -> None:
        self._ordered(stream).put(work)

    def mark(self, stream: int) -> Callable[[], None]:
        """Returns a function that waits for the work that is on a stream now."""
        return self._ordered(stream).mark()

    def new_stream(self, device: int | None, *, blocking: bool = False) -> int:
        """Returns a new stream. Only a blocking one synchronizes with the legacy default stream."""
        self.stream(number := next(self._handles)).device = device
        if blocking:
            self._blocking[number] = number
        return number

    def _own_stream(self, number: int) -> int:
        is_own = self.stream(number).device in (None, self._current())
        _require(is_own, INVALID_HANDLE, "invalid handle")
        return self._resolved(number)

    def _stream_create(self, stream: int, flags: int) -> None:
        _numbers(stream)[0] = self.new_stream(self._current(), blocking=not flags & NON_BLOCKING)

    def _event_create(self, event: int, flags: int) -> None:
        self._current()
        _require(flags == 3, INVALID_VALUE, "an event must let its thread sleep, and take no time")
        handle = _numbers(event)[0] = next(self._handles)
        self.events[handle] = 0, lambda: None

    def _event(self, event: int) -> tuple[int, Callable[[], None]]:
        self._current()
        _require(event in self.events, INVALID_HANDLE, "invalid handle")
        return self.events[event]

    def _event_record(self, event: int, stream: int) -> None:
        self._event(event)
        self.events[event] = (own := self._own_stream(stream)), self.mark(own)

    def _event_synchronize(self, event: int) -> None:
        self._outside_captures()
        stream, wait = self._event(event)
        self.log.append(f"wait for {stream}")
        wait()

    def _event_destroy(self, event: int) -> None:
        self._event(event)
        del self.events[event]
