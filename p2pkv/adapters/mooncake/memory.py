"""Registers and allocates the buffers that callers of the Mooncake API refer to by address."""

from __future__ import annotations

import ctypes
import mmap
import threading
from bisect import bisect_right
from collections.abc import Callable, Sequence
from numbers import Integral
from typing import Any

from p2pkv.adapters.mooncake.gpu_memory import GpuMemory
from p2pkv.client import Client
from p2pkv.client_access import PieceTable, RegisteredMemory, check_mapped, cuda, is_place
from p2pkv.errors import InvalidArgument
from p2pkv.protocol.buffers import address_of

Memory = memoryview | list[Any] | tuple[int, PieceTable]
"""A value's memory as the client takes it: views of host memory, and addresses on GPUs."""


class CallerMemory(RegisteredMemory):
    """Registered memory, with Mooncake's more permissive rules.

    A value may span adjacent buffers, since programs register large pools in chunks. Blocks of the
    store's own pool are always registered, and programs may register them again.
    """

    def __init__(self) -> None:
        super().__init__()
        self._own: tuple[range, ...] = ()
        self._gpu: GpuMemory | None = None
        self.gpu_registered_bytes_max: int | None = None

    def register_address(self, address: int, size: int, client: Client) -> None:
        """Registers host or GPU memory, whichever is at this address. Raises P2PKVError."""
        if not _is_unreadable(address, size):
            self.register(address, size)
        elif cuda.is_initialized():
            with self._lock:
                self._gpu = self._gpu or GpuMemory(client, self.gpu_registered_bytes_max)
            self._gpu.register(int(address), int(size))
        else:
            raise InvalidArgument(
                f"{size} bytes at {address:#x}: neither readable host memory nor memory of an "
                "NVIDIA GPU; with other GPUs, use p2pkv's own connector for your engine"
            )

    def close_registrations(self) -> None:
        super().close_registrations()
        if self._gpu:
            self._gpu.close()

    def register_own(self, address: int, size: int) -> None:
        """Permanently registers a block of the store's pool. Not thread-safe."""
        super().register(address, size)
        self._own += (range(address, address + size),)

    def _is_own(self, address: Any, size: Any) -> bool:
        place = address, size
        return is_place(place) and any(
            block.start <= address < address + size <= block.stop for block in self._own
        )

    def register(self, memory: Any, length: int | None = None) -> int:
        return int(memory) if self._is_own(memory, length) else super().register(memory, length)

    def unregister(self, memory: Any) -> None:
        if self._gpu and isinstance(memory, Integral) and self._gpu.buffer_at(int(memory)):
            self._gpu.unregister(int(memory))
        elif not self._is_own(memory, 1):
            super().unregister(memory)

    def at(self, address: int, length: int) -> memoryview | list[Any]:
        """Returns the host or GPU memory at an address. Raises InvalidArgument."""
        if self._gpu and (pieces := self._gpu.pieces(int(address), int(length))):
            return pieces
        return self.view(address, length)

    def at_each(self, addresses: Sequence[int], lengths: Sequence[int]) -> Memory:
        """Returns the memory of a value that has several ranges. Raises InvalidArgument."""
        if len(addresses) != len(lengths):
            raise InvalidArgument(f"{len(addresses)} addresses for {len(lengths)} sizes")
        if self._gpu and len(addresses) and (table := self._gpu.table(addresses, lengths)):
            return 0, table
        places = list(zip(addresses, lengths, strict=True))
        if views := self.views(places, False):
            return list(views)
        parts: list[Any] = []
        for place in places:
            found = self.at(*place)
            parts += found if isinstance(found, list) else [found]
        return parts

    def read(
        self, ranges: Sequence[memoryview | list[Any]], use: Callable[[int, memoryview], None]
    ) -> None:
        """Calls ``use`` with the index and the bytes of each result of ``at``. Raises P2PKVError.

        The bytes are valid only during that call. GPU ranges are copied in batches.
        """
        on_gpu = []
        for i, memory in enumerate(ranges):
            if isinstance(memory, memoryview):
                use(i, memory)
            else:
                on_gpu.append(i)
        if self._gpu and on_gpu:
            self._gpu.read([ranges[i] for i in on_gpu], lambda n, data: use(on_gpu[n], data))

    def view(self, address: int, length: int) -> memoryview:
        """Returns the memory at an address. Raises InvalidArgument unless it is all registered."""
        try:
            return super().view(address, length)
        except InvalidArgument:
            if length > 0 and (joined := self._across(int(address), int(length))):
                return joined
            raise

    def in_buffer(self, pointer: int, offset: int, length: int) -> Memory:
        """Returns the memory at an offset from a pointer, within the buffer that the pointer is in.

        Raises InvalidArgument for a range outside that buffer, even if its neighbour is registered.
        """
        if min(offset, length) < 0:
            raise InvalidArgument(f"{length} bytes at offset {offset}: must not be negative")
        if self._gpu and len(self._gpu.pieces(int(pointer), int(offset) + int(length))) == 1:
            return [(int(pointer) + int(offset), int(length))]
        return super().view(int(pointer), int(offset) + int(length))[offset:]

    def _across(self, address: int, length: int) -> memoryview | None:
        """Returns a view across adjacent registered buffers, or None if the range has a gap."""
        _, views, starts = self.pools
        reached, readonly = address, False
        for i in range(max(0, bisect_right(starts, address) - 1), len(starts)):
            if not starts[i] <= reached < starts[i] + len(views[i]):
                break
            reached, readonly = starts[i] + len(views[i]), readonly or views[i].readonly
            if reached >= address + length:
                view = memoryview((ctypes.c_ubyte * length).from_address(address)).cast("B")
                return view.toreadonly() if readonly else view
        return None


def _is_unreadable(address: Any, size: Any) -> bool:
    """Returns True for memory that the CPU cannot read, such as a GPU's."""
    try:
        if is_place((address, size)) and min(address, size) > 0:
            check_mapped(int(address), int(size))
    except InvalidArgument:
        return True
    return False


class BufferHandle(bytearray):
    """A value that was fetched: a buffer, with its address and its size."""

    def ptr(self) -> int:
        """Returns the buffer's address, which is valid as long as the handle lives."""
        return address_of(memoryview(self)) if self else 0

    def size(self) -> int:
        return len(self)


class MooncakeHostMemAllocator:
    """Allocates page-aligned memory, which callers refer to by address."""

    def __init__(self) -> None:
        self._blocks: dict[int, mmap.mmap] = {}
        self._lock = threading.Lock()

    def alloc(self, size: int) -> int:
        """Returns the address of ``size`` new bytes, all zero, or 0 if there is no memory."""
        try:
            block = mmap.mmap(-1, size)
        except (OSError, ValueError, OverflowError):
            return 0
        address = ctypes.addressof(ctypes.c_char.from_buffer(block))
        with self._lock:
            self._blocks[address] = block
        return address

    def free(self, ptr: int) -> None:
        """Frees memory, which must no longer be registered.

        An address that did not come from ``alloc`` is ignored.
        """
        with self._lock:
            block = self._blocks.pop(ptr, None)
        if block is not None:
            block.close()
