"""Maps a node's shared-memory file, without process stalls that grow with the file's size.

``mmap.mmap`` unmaps everything in one call, in the thread that drops the mapping. If that was the
last reference to a deleted file, such as a dead node's, the thread also frees all of the file's
pages. Together that takes minutes per TiB. This module instead unmaps in small steps on a
background thread. The kernel frees a deleted file after the last step, without holding the
process's mmap lock.

This module also aligns the mappings for huge pages. The kernel does that by itself only if the file
system is mounted with ``huge=``.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any, Final, cast

from p2pkv._native.library import lib
from p2pkv.host.finalizers import run_in_background

HUGE_PAGE_BYTES: Final = mmap.PAGESIZE // 8 * mmap.PAGESIZE
"""A huge page replaces one page table, whose entries have 8 bytes. That makes 2 MiB on x86."""

_MAP_FIXED, _PROT_NONE = 0x10, 0  # The mmap module lacks these.
_MAP_FAILED: Final = ctypes.c_void_p(-1).value
_libc: Final = ctypes.CDLL(None, use_errno=True)
_libc.mmap.restype = ctypes.c_void_p
_libc.mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_long)
_libc.madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)


class _Lifetime:
    """The memory is unmapped when this object is garbage-collected."""


class FileMapping:
    """Maps part of a file, for as long as this object, its ``buffer`` or any view is referenced.

    After the last reference is dropped, ``run`` is called with a function that unmaps the memory.
    By default it runs that function on a background thread. Raises OSError, or ValueError if the
    file is too short."""

    def __init__(
        self,
        fd: int,
        size: int,
        offset: int = 0,
        *,
        writable: bool = True,
        run: Callable[[Callable[[], None]], None] = run_in_background,
    ) -> None:
        if size <= 0 or not 0 <= offset <= os.fstat(fd).st_size - size:
            raise ValueError(f"the file does not have {size} bytes at offset {offset}")
        self.size, self._is_writable = size, writable
        length, lifetime = size + HUGE_PAGE_BYTES, _Lifetime()
        start = _map(None, length, _PROT_NONE, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, -1, 0)
        opened: list[int] = []
        weakref.finalize(lifetime, run, partial(_release, opened, start, length)).atexit = False
        opened.append(os.dup(fd))
        self.fd = opened[0]
        """A duplicate descriptor that is closed just before the unmapping. Its users never close
        it, so their threads never do the slow work of freeing a deleted file's pages."""
        protection = mmap.PROT_READ | (mmap.PROT_WRITE if writable else 0)
        aligned = start + (offset - start) % HUGE_PAGE_BYTES
        self.address = _map(aligned, size, protection, mmap.MAP_SHARED | _MAP_FIXED, fd, offset)
        self.buffer = cast("Any", ctypes.c_ubyte * size).from_address(self.address)
        self.buffer.lifetime = lifetime
        # When the garbage collector frees a cycle, it runs weak reference callbacks before __del__
        # methods, which may still read the memory. This extra reference keeps ``lifetime`` from
        # being collected with such a cycle, so the unmapping comes after them.
        weakref.finalize(self.buffer, id, lifetime).atexit = False

    def view(self) -> memoryview:
        return memoryview(self.buffer).cast("B")

    def use_huge_pages(self) -> None:
        """Advises the kernel to map the file with huge pages, which shrinks the page tables."""
        _libc.madvise(self.address, self.size, mmap.MADV_HUGEPAGE)

    def allow_writes(self) -> None:
        """Makes the mapping writable. Raises OSError."""
        if not self._is_writable:
            if error := lib.p2pkv_allow_writes(self.address, self.size):
                raise OSError(error, "mprotect failed")
            self._is_writable = True

    def has_name(self) -> bool:
        """Returns False once the file is deleted. A warm restart only renames the file."""
        return os.fstat(self.fd).st_nlink > 0


def _map(*arguments: int | None) -> int:
    address: int = _libc.mmap(*arguments)
    if address == _MAP_FAILED:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    return address


def _release(opened: list[int], address: int, size: int) -> None:
    for fd in opened:
        os.close(fd)
    lib.p2pkv_unmap(address, size)
