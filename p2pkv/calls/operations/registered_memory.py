"""Tracks registered memory pools, so that calls can refer to buffers by address.

Engines pass pointers into their own pools. Once a pool is registered, an ``(address, length)`` pair
inside it can be used as a buffer. A pair outside every pool is rejected, so a stray pointer causes
an error instead of a crash.

GPU pools are tracked separately and have no memoryviews, because the CPU cannot access them.
"""

from __future__ import annotations

import ctypes
import threading
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable
from numbers import Integral
from pathlib import Path
from struct import Struct
from typing import Any, Final, NamedTuple, Protocol, TypeGuard

from p2pkv._native.library import builtin
from p2pkv.errors import InvalidArgument
from p2pkv.protocol.buffers import address_of, bytes_of

ADDRESS_MAX = (1 << 64) - 1
MAPS = Path("/proc/self/maps")

_POOL: Final = Struct("@NNN")
"""The layout of ``p2pkv_pool`` in ``_native/python_arguments.h``."""
_views_at: Final = builtin("p2pkv_py_views_at")


def is_place(value: Any) -> TypeGuard[tuple[int, int]]:
    """Returns true for an ``(address, length)``, which is a tuple of two whole numbers."""
    if value.__class__ is not tuple or len(value) != 2:
        return False
    address, length = value
    if address.__class__ is int and length.__class__ is int:
        return True
    return isinstance(address, Integral) and isinstance(length, Integral)


class Pools(NamedTuple):
    """The pools at one moment, sorted by address. Holding this object keeps their buffers alive.

    Native code reads the first two fields by their positions.
    """

    table: bytes
    views: tuple[memoryview, ...]
    starts: tuple[int, ...]

    @classmethod
    def of(cls, starts: tuple[int, ...], views: tuple[memoryview, ...]) -> Pools:
        pools = zip(starts, views, strict=True)
        table = b"".join(_POOL.pack(start, len(view), not view.readonly) for start, view in pools)
        return cls(table, views, starts)


class DevicePool(NamedTuple):
    """A pool in the memory of a GPU."""

    address: int
    size: int
    device: int
    writable: bool
    keep: Any
    """Keeps the registered tensor alive. It is None if a raw address was registered."""


class RdmaRegistration(Protocol):
    """Memory that RDMA NICs may reach, once it is ``ready`` and until it is closed."""

    error: str
    """The reason why RDMA registration failed, or ""."""

    @property
    def ready(self) -> bool: ...

    def wait(self) -> None: ...

    def close(self) -> None: ...


RegisterForRdma = Callable[[int, int, str, bool], RdmaRegistration]
"""Registers memory, given its address, length and device, and whether it may be written."""


class RegisteredMemory:
    """The pools of one client, by address. Thread-safe."""

    def __init__(self) -> None:
        self.pools = Pools.of((), ())
        """Each change replaces this object, so readers need no lock."""
        self.device_pools: tuple[DevicePool, ...] = ()
        """The pools on GPUs, sorted by address. Each change replaces the tuple."""
        self.rdma_register: RegisterForRdma | None = None
        """The client's driver sets this where RDMA may be used."""
        self.registrations: dict[int, RdmaRegistration] = {}
        """The RDMA registration of each pool, by the pool's address."""
        self._lock = threading.RLock()
        """Reentrant, because a finalizer may interrupt a change to unregister another pool."""

    def register(self, memory: Any, length: int | None = None) -> int:
        """Registers a buffer, or ``length`` bytes at an address. Returns the address.

        A buffer is kept alive, and cannot be resized, until it is unregistered. Raises
        InvalidArgument if the memory is empty, is not contiguous host memory, or overlaps a pool.
        """
        view = _view_at(memory, length) if isinstance(memory, Integral) else _view(memory, length)
        address = address_of(view)
        with self._lock:
            self._check_free(address, len(view))
            self._set_pool(address, view)
        self._register_for_rdma(address, len(view), "host", not view.readonly)
        return address

    def register_device(self, pool: DevicePool) -> int:
        """Registers memory of a GPU, and returns its address. Raises InvalidArgument."""
        with self._lock:
            self._check_free(pool.address, pool.size)
            self._set_device_pool(pool.address, pool)
        self._register_for_rdma(pool.address, pool.size, "cuda", pool.writable)
        return pool.address

    def _register_for_rdma(self, address: int, size: int, device: str, writable: bool) -> None:
        """Registers a pool for RDMA, if RDMA is enabled. The registration is recorded before
        waiting for it, so that an interrupt during the wait cannot leak it."""
        if (register := self.rdma_register) is None:
            return
        registration = self.registrations[address] = register(address, size, device, writable)
        if self.rdma_register is None:  # Another thread has closed the client meanwhile.
            self.close_registrations()
        registration.wait()

    def _check_free(self, address: int, size: int) -> None:
        """Raises InvalidArgument if the memory overlaps a pool."""
        _, views, starts = self.pools
        i = bisect_right(starts, address)
        near = [(starts[n], len(views[n])) for n in (i - 1, i) if 0 <= n < len(starts)]
        for other, other_size in (*near, *(pool[:2] for pool in self.device_pools)):
            if address < other + other_size and other < address + size:
                raise _overlap(address, size, other, other_size)

    def unregister(self, memory: Any) -> None:
        """Releases a pool, which is given as it was registered or by its address.

        Raises InvalidArgument if it is not registered.
        """
        address = int(memory) if isinstance(memory, Integral) else address_of(_view(memory, None))
        with self._lock:
            if (registration := self.registrations.pop(address, None)) is not None:
                registration.close()
            if any(pool.address == address for pool in self.device_pools):
                self._set_device_pool(address)
            elif address in self.pools.starts:
                self._set_pool(address)
            else:
                raise InvalidArgument(f"address {address:#x}: no registered buffer begins there")

    def _set_pool(self, address: int, *view: memoryview) -> None:
        """Adds the host pool at an address, or without ``view`` removes it.

        It starts over if a finalizer has changed the pools meanwhile.
        """
        before = None
        while self.pools is not before:
            _, views, starts = before = self.pools
            i, j = bisect_left(starts, address), bisect_right(starts, address)
            start = (address,) if view else ()
            after = Pools.of(starts[:i] + start + starts[j:], views[:i] + view + views[j:])
        self.pools = after

    def _set_device_pool(self, address: int, *pool: DevicePool) -> None:
        """Works like ``_set_pool`` for the memory of a GPU."""
        before = None
        while self.device_pools is not before:
            before = self.device_pools
            after = tuple(sorted([*pool, *(each for each in before if each.address != address)]))
        self.device_pools = after

    def rdma_device_pools(self) -> list[DevicePool]:
        """Returns the pools on GPUs that RDMA NICs reach at the moment."""
        found = self.registrations.get
        return [pool for pool in self.device_pools if (one := found(pool.address)) and one.ready]

    def register_like(self, other: RegisteredMemory) -> None:
        """Registers all host pools, present and future, for the RDMA of ``other``'s client."""
        self.rdma_register = other.rdma_register
        for start, view in zip(self.pools.starts, self.pools.views, strict=True):
            self._register_for_rdma(start, len(view), "host", not view.readonly)

    def close_registrations(self) -> None:
        """Permanently unregisters all pools from the NICs, since their owner may now free them.

        If a registration outlived its memory and the address were reused, RDMA would write values
        to the old physical pages instead of the new buffer.
        """
        self.rdma_register = None
        for address in list(self.registrations):
            if (registration := self.registrations.pop(address, None)) is not None:
                registration.close()

    def views(self, places: Any, writable: bool) -> tuple[memoryview, ...] | None:
        """Returns the memory at each (address, length) of a list or tuple, in one native call.

        Returns None if any item is something else, is in no pool, or is not writable as required.
        """
        views: list[memoryview] | None = _views_at(self.pools, places, writable)
        return None if views is None else tuple(views)

    def view(self, address: int, length: int) -> memoryview:
        """Returns the memory at an address. Raises InvalidArgument unless one pool has it all."""
        _, views, starts = self.pools
        i = bisect_right(starts, address) - 1
        if i >= 0 and length >= 0:
            start, pool = address - starts[i], views[i]
            if start + length <= len(pool):
                return pool[start : start + length]
        raise InvalidArgument(
            f"{length} bytes at address {address:#x}: not within a registered buffer; pass the "
            "pool to register_buffer first"
        )


def _view_at(address: Any, length: int | None) -> memoryview:
    if not isinstance(length, Integral) or length < 1:
        raise InvalidArgument(f"length = {length!r}: must be 1 or more bytes with an address")
    if not 0 < address <= ADDRESS_MAX - length:
        raise InvalidArgument(f"address = {address:#x}: not a valid address for {length} bytes")
    writable = check_mapped(int(address), int(length))
    view = memoryview((ctypes.c_ubyte * int(length)).from_address(int(address))).cast("B")
    return view if writable else view.toreadonly()


def check_mapped(address: int, size: int, maps: str | None = None) -> bool:
    """Returns whether this process may write to the memory at an address.

    Raises InvalidArgument if it cannot read all of that memory, so that a stray pointer is an error
    instead of a crash. The addresses that a GPU's driver reserves for device memory cannot be read.
    """
    end, at, writable = address + size, address, True
    for line in (MAPS.read_text() if maps is None else maps).splitlines():
        span, mode = line.split(None, 2)[:2]
        low, _, high = span.partition("-")
        if int(high, 16) <= at or not mode.startswith("r"):
            continue
        if int(low, 16) > at:
            break
        at, writable = int(high, 16), writable and mode[1] == "w"
        if at >= end:
            return writable
    raise InvalidArgument(
        f"{size} bytes at {address:#x}: not all of it is readable memory of this process (GPU "
        "memory cannot be registered as host memory)"
    )


def are_mapped(views: Iterable[memoryview]) -> bool:
    """Returns True if this process can read all these buffers. It is slow."""
    maps = MAPS.read_text()
    try:
        for view in filter(len, views):
            check_mapped(address_of(view), len(view), maps)
    except InvalidArgument:
        return False
    return True


def _view(buffer: Any, length: int | None) -> memoryview:
    view = bytes_of(buffer, "buffer")
    if not view.nbytes:
        raise InvalidArgument("buffer: is empty")
    if length is not None and length != view.nbytes:
        raise InvalidArgument(f"length = {length}: the buffer has {view.nbytes} bytes")
    return view


def _overlap(address: int, size: int, other: int, other_size: int) -> InvalidArgument:
    return InvalidArgument(
        f"{size} bytes at {address:#x} overlap the registered {other_size} bytes at {other:#x}"
    )
