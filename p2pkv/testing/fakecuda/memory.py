"""Keeps track of the memory that the stand-in's GPUs have, and of the host's that they reach."""

from __future__ import annotations

import ctypes
import mmap
import threading
from bisect import bisect_right
from typing import NamedTuple

from p2pkv.protocol.buffers import address_of

_MAP_NORESERVE = 0x4000
_libc = ctypes.CDLL(None, use_errno=True)


class AddressRange(NamedTuple):
    begin: int
    end: int
    device: int = 0
    shift: int = 0
    """The bytes of an address in the range really lie this much lower."""


class AddressRanges:
    """Ranges that do not overlap. Any thread may use them."""

    def __init__(self) -> None:
        self.all: list[AddressRange] = []
        self._lock = threading.RLock()

    def add(self, new: AddressRange) -> None:
        """Adds a range in place of those that it overlaps, whose memory has been freed."""
        with self._lock:
            others = [old for old in self.all if old.begin >= new.end or old.end <= new.begin]
            self.all = sorted([*others, new])

    def remove(self, old: AddressRange) -> None:
        with self._lock:
            self.all = [each for each in self.all if each != old]

    def holding(self, address: int, size: int = 1) -> AddressRange | None:
        """Returns the one range that has all these bytes, or None."""
        ranges = self.all
        after = bisect_right(ranges, (address + 1,))
        return ranges[after - 1] if after and address + size <= ranges[after - 1].end else None


def zeros(size: int) -> mmap.mmap:
    """Returns memory that takes no page before it is written."""
    return mmap.mmap(-1, max(1, size), flags=mmap.MAP_PRIVATE | _MAP_NORESERVE)


def unreadable(size: int) -> tuple[mmap.mmap, int]:
    """Returns a mapping at which the processor faults, and its address."""
    reserved = zeros(size)
    address = address_of(memoryview(reserved))
    if _libc.mprotect(ctypes.c_void_p(address), ctypes.c_size_t(len(reserved)), 0):
        raise OSError(ctypes.get_errno(), "mprotect failed")
    return reserved, address


def is_mapped(begin: int, size: int) -> bool:
    residence = (ctypes.c_ubyte * -(-size // mmap.PAGESIZE))()
    return not _libc.mincore(ctypes.c_void_p(begin), ctypes.c_size_t(size), residence)
