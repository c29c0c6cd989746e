"""The pages of a node's memory, taken by the node before anybody uses them.

A page of shared memory is taken by who touches it first: it is charged to him, and where there is
none left he is ended (SIGBUS). So the node takes them itself, by calls that fail instead: from the
start of the memory on, in steps, on a thread that stays ahead of use.
"""

from __future__ import annotations

import ctypes
import errno
import logging
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from p2pkv.host.free_memory import headroom

log = logging.getLogger(__name__)

STEP_BYTES: Final = 4 << 20
"""Who waits for memory waits for so much at least: a few milliseconds."""
AHEAD_SHARE: Final = 4
"""One part of the memory in so many is taken ahead of use,"""
AHEAD_MAX: Final = 256 << 20
"""and no more than that."""
SOON_BYTES: Final = 64 << 20
"""To take so much is a matter of some ten milliseconds."""
WAIT_MAX_S: Final = 2.0
"""Nobody waits longer for memory: the host may be busy making some free."""
RETRY_S: Final = 1.0
"""From one attempt to the next where there was none."""

PREFAULT_PART_BYTES: Final = 256 << 20
PREFAULT_THREADS_MAX: Final = 8
_ZEROS: Final = bytes(1 << 20)
_UNSUPPORTED: Final = {errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL, errno.EPERM}
_MADV_POPULATE_WRITE = 23  # not in the mmap module, whose madvise keeps the GIL, too
_madvise: Any = ctypes.CDLL(None, use_errno=True).madvise
_madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)


class Reserve:
    """``size`` bytes from the start of a file, mapped at ``address``, as far as they are taken.

    ``huge_pages``: the mapping asks for them. To be closed before the file and the mapping are.
    """

    def __init__(self, fd: int, address: int, size: int, huge_pages: bool = False) -> None:
        self.size = size
        self.taken = 0
        """Bytes from the start whose pages are there. Only rises."""
        self.short = False
        """Whether there was no more memory when it was tried last, or not in time."""
        self._told = False
        self._fd = fd
        self._address = address
        self._huge_pages = huge_pages
        self._ahead = min(AHEAD_MAX, max(STEP_BYTES, size // AHEAD_SHARE))
        self._mapped = 0
        """So many bytes are mapped, too: whoever writes there from this process has no page faults,
        and the memory is seen to be its own."""
        self._wanted = 0
        """How far the thread goes,"""
        self._needed = 0
        """and how far somebody waits for it."""
        self._changed = threading.Condition()
        self._running = False
        self._closed = False
        self._retry_at = 0.0

    def begin(self, told: bool = False) -> None:
        """Take the first step, and have more taken. Raises OSError if there is no memory for it.

        ``told``: the log says already that there may be less than ``size``.
        """
        self._told = told
        self._take()
        self.reach(0)

    def take_all(self) -> None:
        """Take everything, on several threads, as zeroing is what takes the time. Raises OSError if
        there is not as much."""
        _check_headroom(self.size)
        starts = range(0, self.size, PREFAULT_PART_BYTES)
        threads = min(PREFAULT_THREADS_MAX, os.cpu_count() or 1)

        def take(start: int) -> int:
            return populate(self._address + start, min(PREFAULT_PART_BYTES, self.size - start))

        with ThreadPoolExecutor(threads, thread_name_prefix="p2pkv-prefault") as pool:
            if any(list(pool.map(take, starts))):  # an older kernel, or there is no room: this says
                _allocate(self._fd, 0, self.size)
        self.taken = self._mapped = self.size

    def reach(self, end: int) -> bool:
        """Whether the pages up to ``end`` are there. Waits for them as long as they come, and has
        more taken ahead of use."""
        if self.taken < min(self.size, end + self._ahead // 2):
            with self._changed:
                self._ask(end)
                until = time.monotonic() + WAIT_MAX_S
                while end > self.taken and self._running and time.monotonic() < until:
                    self._needed = max(self._needed, end)
                    self._changed.wait(until - time.monotonic())
                self.short = self.short or end > self.taken  # or he would wait again at once
        return end <= self.taken

    def awaits(self, end: int) -> bool:
        """Whether the pages up to ``end`` are being taken, and so many that nobody should stand
        still for them."""
        if self.short or min(end, self.size) <= self.taken + SOON_BYTES:
            return False
        with self._changed:
            self._ask(end)
            if self._running:
                self._needed = max(self._needed, end)
            return self._running

    def retry(self) -> None:
        """Look on the thread whether there is memory again, if that was not done just now."""
        with self._changed:
            self._ask(self.taken + STEP_BYTES - self._ahead)

    def close(self) -> None:
        """Take nothing from here on. Waits for the step that is under way."""
        with self._changed:
            self._closed = True
            self._changed.wait_for(lambda: not self._running, WAIT_MAX_S)

    def _ask(self, end: int) -> None:
        """Have the thread take what is ahead of ``end``, unless there was no memory just now."""
        self._wanted = max(self._wanted, min(self.size, end + self._ahead))
        if self._running or self._closed or time.monotonic() < self._retry_at:
            return
        self._running = True
        try:
            threading.Thread(target=self._run, name="p2pkv-reserve", daemon=True).start()
        except RuntimeError as e:  # as many threads as this process may have
            self._stop(e)

    def _run(self) -> None:
        try:
            while self._step():
                pass
        except (OSError, MemoryError) as e:
            with self._changed:
                self._stop(e)

    def _step(self) -> bool:
        """Take some pages, or map some that are taken; False: there is nothing to do."""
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
        """The thread ends, or did not begin; ``why``: there was no memory."""
        self._running = False
        if why is not None:
            self.short = True
            self._wanted = self._needed = 0
            self._retry_at = time.monotonic() + RETRY_S
            self._tell(why)
        self._changed.notify_all()

    def _tell(self, why: Exception) -> None:
        if not self._told:
            self._told = True
            log.warning(
                "memory_limit_bytes = %d: only %d bytes could be taken so far (%s); the node goes "
                "on with those, evicts sooner, and tries again now and then",
                self.size, self.taken, why,
            )  # fmt: skip

    def _take(self) -> None:
        """Take the next step. Raises OSError if there is no memory for it."""
        start = self.taken
        size = min(STEP_BYTES, self.size - start)
        _check_headroom(size)
        # Only a mapping that asks for huge pages gets them, so there they are taken through it.
        if not self._huge_pages or populate(self._address + start, size):
            _allocate(self._fd, start, size)
        with self._changed:
            self.taken = start + size
            self.short = False
            self._changed.notify_all()


def allocate(fd: int, start: int, size: int) -> None:
    """Take pages of a file, whose bytes there are zero. Raises OSError if there is no room."""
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


def populate(address: int, size: int) -> int:
    """Map pages, taking those that are not there; the error number if that cannot be, else 0."""
    while _madvise(address, size, _MADV_POPULATE_WRITE):
        error = ctypes.get_errno()
        if error != errno.EINTR:
            return error
    return 0


def _check_headroom(size: int) -> None:
    left = headroom()
    if left < size:
        raise OSError(errno.ENOMEM, f"the host or a memory cgroup leaves {left:.0f} bytes")
