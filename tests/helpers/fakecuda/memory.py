"""Tracks the mock GPUs' device memory, and the host memory that they can access."""

from __future__ import annotations

import ctypes
import mmap
import threading
from bisect import bisect_left, bisect_right
from operator import attrgetter
from pathlib import Path
from typing import NamedTuple

from p2pkv.protocol.buffers import address_of

_MAP_NORESERVE = 0x4000
_libc = ctypes.CDLL(None, use_errno=True)


class AddressRange(NamedTuple):
    begin: int
    end: int
    device: int = 0
    shift: int = 0
    """Subtract this from an address in the range to get the address of its backing memory."""


class AddressRanges:
    """Non-overlapping address ranges. Thread-safe."""

    def __init__(self) -> None:
        self.all: list[AddressRange] = []
        """The ranges, sorted by address. The list is copy-on-write, so readers need no lock."""
        self.size = 0
        self._lock = threading.RLock()

    def add(self, new: AddressRange) -> None:
        """Adds a range. Existing ranges that overlap it must have been freed, and are removed."""
        self._replace(new, [new])

    def remove(self, old: AddressRange) -> None:
        self._replace(old, [])

    def _replace(self, old: AddressRange, new: list[AddressRange]) -> None:
        with self._lock:
            ranges = self.all.copy()
            place = _overlapping(ranges, old.begin, old.end)
            self.size -= sum(each.end - each.begin for each in ranges[place])
            self.size += sum(each.end - each.begin for each in new)
            ranges[place] = new
            self.all = ranges

    def overlap(self, address: int, size: int) -> bool:
        """Returns True if some range has any of these bytes."""
        place = _overlapping(self.all, address, address + size)
        return bool(place.start < place.stop)

    def holding(self, address: int, size: int = 1) -> AddressRange | None:
        """Returns the one range that has all these bytes, or None."""
        ranges = self.all
        after = bisect_right(ranges, (address + 1,))
        return ranges[after - 1] if after and address + size <= ranges[after - 1].end else None


def _overlapping(ranges: list[AddressRange], begin: int, end: int) -> slice:
    first = bisect_right(ranges, begin, key=attrgetter("end"))
    return slice(first, max(first, bisect_left(ranges, end, key=attrgetter("begin"))))


def zeros(size: int) -> mmap.mmap:
    """Returns a zero-filled mapping that uses no physical memory until it is written."""
    return mmap.mmap(-1, max(1, size), flags=mmap.MAP_PRIVATE | _MAP_NORESERVE)


def unreadable(size: int) -> tuple[mmap.mmap, int]:
    """Returns a PROT_NONE mapping, which segfaults on any CPU access, and its address."""
    reserved = zeros(size)
    address = address_of(memoryview(reserved))
    if _libc.mprotect(ctypes.c_void_p(address), ctypes.c_size_t(len(reserved)), 0):
        raise OSError(ctypes.get_errno(), "mprotect failed")
    return reserved, address


def is_writable(begin: int, size: int) -> bool:
    """Returns True if all these bytes are mapped, and may be written."""
    for line in Path("/proc/self/maps").read_text(errors="replace").splitlines():
        addresses, permissions = line.split(maxsplit=2)[:2]
        low, high = (int(digits, 16) for digits in addresses.split("-"))
        if low <= begin < high and "w" in permissions:
            begin, size = high, begin + size - high
            if size <= 0:
                return True
    return False


def is_mapped(begin: int, size: int) -> bool:
    residence = (ctypes.c_ubyte * -(-size // mmap.PAGESIZE))()
    return not _libc.mincore(ctypes.c_void_p(begin), ctypes.c_size_t(size), residence)
