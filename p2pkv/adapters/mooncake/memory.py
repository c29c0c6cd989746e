"""Registers and allocates the buffers that callers of the Mooncake API refer to by address."""

from __future__ import annotations

import ctypes
import mmap
import threading
from bisect import bisect_right
from typing import Any

from p2pkv.errors import InvalidArgument
from p2pkv.operations.registered_memory import RegisteredMemory, check_mapped, is_place
from p2pkv.protocol.buffers import address_of


class CallerMemory(RegisteredMemory):
    """Registered memory, with Mooncake's more permissive rules.

    A value may span adjacent buffers, since programs register large pools in chunks. Blocks of the
    store's own pool are always registered, and programs may register them again.
    """

    def __init__(self) -> None:
        super().__init__()
        self._own: tuple[range, ...] = ()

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
        if not self._is_own(memory, 1):
            super().unregister(memory)

    def view(self, address: int, length: int) -> memoryview:
        """Returns the memory at an address. Raises InvalidArgument unless it is all registered."""
        try:
            return super().view(address, length)
        except InvalidArgument:
            if length > 0 and (joined := self._across(int(address), int(length))):
                return joined
            raise

    def view_in_buffer(self, pointer: int, offset: int, length: int) -> memoryview:
        """Returns the memory at an offset from a pointer, within the buffer that the pointer is in.

        Raises InvalidArgument for a range outside that buffer, even if its neighbour is registered.
        """
        if min(offset, length) < 0:
            raise InvalidArgument(f"{length} bytes at offset {offset}: must not be negative")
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


__all__ = ["BufferHandle", "CallerMemory", "MooncakeHostMemAllocator", "check_mapped"]
