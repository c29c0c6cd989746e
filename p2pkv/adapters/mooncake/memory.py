"""Memory of the caller's, by address."""

from __future__ import annotations

import ctypes
import mmap
import threading

from p2pkv.operations.registered_memory import check_mapped
from p2pkv.protocol.buffers import address_of


class BufferHandle(bytearray):
    """A value that was fetched: a buffer, with its address and its size."""

    def ptr(self) -> int:
        """Returns the buffer's address, which is valid as long as the handle lives."""
        return address_of(memoryview(self)) if self else 0

    def size(self) -> int:
        return len(self)


class MooncakeHostMemAllocator:
    """Page-aligned memory by address."""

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

        An address that was not given out is ignored.
        """
        with self._lock:
            block = self._blocks.pop(ptr, None)
        if block is not None:
            block.close()


__all__ = ["BufferHandle", "MooncakeHostMemAllocator", "check_mapped"]
