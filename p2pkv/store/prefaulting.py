"""Preallocates (prefaults) the pages of a node's memory.

A page of shared memory is charged to the process that touches it first, and that process is killed
by SIGBUS if no page is left. So the node allocates the pages itself, with calls that return an
error instead. A thread does this in steps from the start of the memory, and stays ahead of use.
With the setting ``prefault``, or with RDMA, the node instead allocates all pages at startup.

Huge pages make mapping the memory fifty times faster. A mount option would give them to other
programs too, so the node requests them with MADV_COLLAPSE (Linux 6.1), which affects only its own
file. It does so if ``tune_memory`` (the default) or ``huge_pages`` is set.
"""

from __future__ import annotations

import ctypes
import errno
import logging
import mmap
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, Final

from p2pkv._native.mappings import HUGE_PAGE_BYTES
from p2pkv.host.free_memory import headroom

log = logging.getLogger(__name__)

STEP_BYTES: Final = 4 << 20
"""Pages are allocated in steps of this size. A caller that waits for memory waits for at least one
step, which takes a few milliseconds."""
AHEAD_DIVISOR: Final = 4
"""The thread stays ahead of use by 1/AHEAD_DIVISOR of the memory."""
AHEAD_MAX: Final = 256 << 20
"""The thread stays ahead of use by at most this many bytes."""
SOON_BYTES: Final = 64 << 20
"""A request may block for up to this many missing bytes, which take tens of milliseconds."""
WAIT_MAX_S: Final = 2.0
"""No caller waits longer than this for memory, since the host may be busy reclaiming some."""
RETRY_S: Final = 1.0
"""After an allocation has failed, the next attempt waits this long."""
SMALL_PAGES_BYTES: Final = 64 << 20
"""How many bytes use small pages after a huge page allocation fails, since failures are slow."""
POPULATE_BYTES: Final = 16 << 20
"""Pages are mapped in steps of this size, since the process's mmap lock is held meanwhile."""

PREFAULT_PART_BYTES: Final = 256 << 20
PREFAULT_THREADS_MAX: Final = 8
_ZEROS: Final = bytes(1 << 20)
_UNSUPPORTED: Final = {errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL, errno.EPERM}
# The mmap module lacks these constants, and its madvise does not release the GIL.
_MADV_POPULATE_WRITE = 23
_MADV_COLLAPSE = 25
_madvise: Any = ctypes.CDLL(None, use_errno=True).madvise
_madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
_PUNCH_HOLE = 3  # FALLOC_FL_PUNCH_HOLE and FALLOC_FL_KEEP_SIZE, which the os module lacks.
_fallocate: Any = ctypes.CDLL(None, use_errno=True).fallocate
_fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)


class PageReserve:
    """Allocates the pages of the first ``size`` bytes of a file that is mapped at ``address``.

    Set ``huge_pages`` if page faults in the mapping yield huge pages, or ``collapses`` if huge
    pages must be requested with MADV_COLLAPSE. The first ``taken`` bytes already have pages. Close
    the reserve before the file and the mapping.
    """

    def __init__(
        self,
        fd: int,
        address: int,
        size: int,
        huge_pages: bool = False,
        taken: int = 0,
        collapses: bool = False,
    ) -> None:
        self.size = size
        self.taken = taken
        """The length of the file's prefix that is backed by pages. It never decreases."""
        self.short = False
        """True if the last page allocation failed or timed out."""
        self._warned = False
        self._fd = fd
        self._address = address
        self._huge_pages = huge_pages
        self._collapses = collapses
        self._small = range(0)
        """No huge pages are sought for these offsets."""
        self._ahead = min(AHEAD_MAX, max(STEP_BYTES, size // AHEAD_DIVISOR))
        self._mapped = 0
        """The length of the prefix that is also in this process's page tables.

        Writes there cause no page faults, and the pages count towards the process's RSS.
        """
        self._wanted = 0
        """The thread allocates pages up to this offset."""
        self._needed = 0
        """A caller waits for the pages up to this offset."""
        self._changed = threading.Condition()
        self._running = False
        self._closed = False
        self._retry_at = 0.0

    def begin(self, warned: bool = False) -> None:
        """Allocates the first step, and starts the thread. Raises OSError if there is no memory.

        Set ``warned`` if a memory shortage has already been logged, to avoid a second warning.
        """
        self._warned = warned
        if self.taken:
            with self._changed:
                self._request_allocation(0)  # The thread maps the pages that are there.
        else:
            self._take()
            self.reach(0)

    def take_all(self) -> None:
        """Allocates all pages, on several threads because zeroing them is what takes the time.

        Nobody may use the reserve meanwhile. Raises OSError if there is not enough memory; the
        reserve then goes on in steps, as before.
        """
        with self._changed:
            self._wanted = 0
            self._changed.wait_for(lambda: not self._running)
        _check_headroom(self.size - self.taken)
        starts = range(0, self.size, PREFAULT_PART_BYTES)
        threads = min(PREFAULT_THREADS_MAX, os.cpu_count() or 1)

        def take(start: int) -> int:
            end = min(start + PREFAULT_PART_BYTES, self.size)
            self._make_huge(max(start, self.taken), end)
            return populate(self._address + start, end - start)

        with ThreadPoolExecutor(threads, thread_name_prefix="p2pkv-prefault") as pool:
            # Either the kernel is too old, or memory is short. In the second case fallocate raises.
            if any(list(pool.map(take, starts))):
                _allocate(self._fd, self.taken, self.size - self.taken)
        self.taken = self._mapped = self.size

    def reach(self, end: int) -> bool:
        """Waits for the pages up to offset ``end``, and lets the thread allocate further ahead.

        Returns True once they are allocated, and False on failure or after ``WAIT_MAX_S``.
        """
        if self.taken < min(self.size, end + self._ahead // 2):
            with self._changed:
                self._request_allocation(end)
                until = time.monotonic() + WAIT_MAX_S
                while end > self.taken and self._running and time.monotonic() < until:
                    self._needed = max(self._needed, end)
                    self._changed.wait(until - time.monotonic())
                # A timeout counts as a shortage, or the caller would wait again immediately.
                self.short = self.short or end > self.taken
        return end <= self.taken

    def awaits(self, end: int) -> bool:
        """Returns True if the caller should retry later rather than block for pages up to ``end``.

        That is the case if more than ``SOON_BYTES`` are missing and the thread is allocating them.
        """
        if self.short or min(end, self.size) <= self.taken + SOON_BYTES:
            return False
        with self._changed:
            self._request_allocation(end)
            if self._running:
                self._needed = max(self._needed, end)
            return self._running

    def retry(self) -> None:
        """Lets the thread try to get memory again, unless an attempt has just failed."""
        with self._changed:
            self._request_allocation(self.taken + STEP_BYTES - self._ahead)

    def close(self) -> None:
        """Stops allocating, and waits for the step in progress."""
        with self._changed:
            self._closed = True
            self._changed.wait_for(lambda: not self._running, WAIT_MAX_S)

    def _request_allocation(self, end: int) -> None:
        """Lets the thread allocate ahead of ``end``, unless an attempt has just failed."""
        self._wanted = max(self._wanted, min(self.size, end + self._ahead))
        if self._running or self._closed or time.monotonic() < self._retry_at:
            return
        self._running = True
        try:
            threading.Thread(target=self._run, name="p2pkv-reserve", daemon=True).start()
        except RuntimeError as e:  # The process has reached its limit of threads.
            self._stop(e)

    def _run(self) -> None:
        try:
            while self._step():
                pass
        except (OSError, MemoryError) as e:
            with self._changed:
                self._stop(e)

    def _step(self) -> bool:
        """Allocates some pages, or maps allocated ones. Returns False if there is nothing to do."""
        with self._changed:
            waited_for = self.taken < min(self.size, self._needed)
            if self._closed or (not waited_for and self._mapped == self.taken >= self._wanted):
                self._stop()
                return False
        if waited_for or self._mapped == self.taken:
            self._take()
        else:
            size = min(STEP_BYTES, self.taken - self._mapped)
            populate(self._address + self._mapped, size)
            self._mapped += size
        return True

    def _stop(self, why: Exception | None = None) -> None:
        """Records that the thread has ended or could not start. ``why`` is the error, if any."""
        self._running = False
        if why is not None:
            self.short = True
            self._wanted = self._needed = 0
            self._retry_at = time.monotonic() + RETRY_S
            self._warn(why)
        self._changed.notify_all()

    def _warn(self, why: Exception) -> None:
        if not self._warned:
            self._warned = True
            log.warning(
                "memory_limit_bytes = %d: only %d bytes could be allocated so far (%s); the node "
                "evicts sooner, and retries periodically. Free memory, or lower memory_limit_bytes",
                self.size,
                self.taken,
                why,
            )

    def _take(self) -> None:
        """Allocates the pages of the next step. Raises OSError if there is no memory for them."""
        start = self.taken
        size = min(STEP_BYTES - start % STEP_BYTES, self.size - start)
        _check_headroom(size)
        self._make_huge(start, start + size)
        # Only a mapping that requests huge pages gets them, so they are allocated through the
        # mapping.
        if not self._huge_pages or populate(self._address + start, size):
            _allocate(self._fd, start, size)
        with self._changed:
            self.taken = start + size
            self.short = False
            self._changed.notify_all()

    def _make_huge(self, start: int, end: int) -> None:
        """Gives huge pages to a range that nobody uses yet, as far as the host has them."""
        is_wanted = self._collapses and start not in self._small
        if is_wanted and not collapse(self._fd, self._address, start, end):
            self._small = range(end, end + SMALL_PAGES_BYTES)


def collapse(fd: int, address: int, start: int, end: int) -> bool:
    """Allocates the huge pages that are within a range of a file, which is mapped at ``address``.

    Returns False if the kernel did not give them all. The contents stay as they are.
    """
    first = start + -start % HUGE_PAGE_BYTES
    offsets = range(first, end - HUGE_PAGE_BYTES + 1, HUGE_PAGE_BYTES)
    try:
        # MADV_COLLAPSE needs one small page in each huge page's range, and allocates on that page's
        # NUMA node. Interleaving depends on the file offset, so the small page is picked at random:
        # a fixed position would always select the same NUMA node.
        for offset, page in zip(offsets, os.urandom(len(offsets)), strict=True):
            os.posix_fallocate(fd, offset + page * mmap.PAGESIZE, mmap.PAGESIZE)
    except OSError:
        return False
    return not _madvise(address + first, len(offsets) * HUGE_PAGE_BYTES, _MADV_COLLAPSE)


def allocate(fd: int, start: int, size: int) -> None:
    """Allocates pages for a range of a file that is all zero. Raises OSError if there is no
    space."""
    _check_headroom(size)
    _allocate(fd, start, size)


def _allocate(fd: int, start: int, size: int) -> None:
    try:
        os.posix_fallocate(fd, start, size)
    except OSError as e:
        if e.errno not in _UNSUPPORTED:
            raise
        end = start + size
        while start < end:
            start += os.pwrite(fd, _ZEROS[: end - start], start)


def free(fd: int, start: int, size: int) -> None:
    """Frees the pages of a range of a file, which then reads as zeros, if the file system can."""
    _fallocate(fd, _PUNCH_HOLE, start, size)


def backed(fd: int, start: int, size: int) -> int:
    """Returns how many bytes of a range of a file are in pages that were written."""
    total, end = 0, start + size
    with suppress(OSError):  # No data follows.
        while (start := os.lseek(fd, start, os.SEEK_DATA)) < end:
            hole = min(end, os.lseek(fd, start, os.SEEK_HOLE))
            total, start = total + hole - start, hole
    return total


def populate(address: int, size: int) -> int:
    """Maps pages, and allocates those that are missing. Returns 0, or the errno of a failure."""
    for at in range(0, size, POPULATE_BYTES):
        while _madvise(address + at, min(POPULATE_BYTES, size - at), _MADV_POPULATE_WRITE):
            error = ctypes.get_errno()
            if error != errno.EINTR:
                return error
    return 0


def _check_headroom(size: int) -> None:
    left = headroom()
    if left < size:
        raise OSError(
            errno.ENOMEM, f"the host or a memory cgroup has only {left:.0f} bytes available"
        )
