"""Keeps a node from blocking on a stderr whose reader has stalled.

A line is written by the thread that logs it, so it survives a crash right afterwards. Only while
stderr is full are lines queued for a background thread. A full queue drops its oldest lines, since
the newest ones explain an exit.

At an exit or a crash, the node waits up to 2 s for the reader. An embedded node logs through its
program's handlers instead.
"""

from __future__ import annotations

import atexit
import faulthandler
import io
import os
import select
import stat
import sys
import threading
import time
from collections import deque
from contextlib import suppress
from queue import SimpleQueue
from typing import Any

from p2pkv._native.library import lib

QUEUED_MAX = 4096
"""The maximum number of queued writes. A log record is one write, even with a traceback."""
EXIT_WAIT_S = 2.0
_STDERR = 2


class NonBlockingWriter(io.RawIOBase):
    """Writes to a descriptor without waiting for it.

    ``write`` never waits for a lock either, because finalizers and signal handlers may reenter it.
    """

    name = "<stderr>"

    def __init__(self, descriptor: int) -> None:
        self.dropped_lines = 0
        self._descriptor = descriptor
        self._queued: deque[bytes] = deque()
        self._unfinished = b""
        """The rest of the current write. It is outside the queue, so that no line is cut short."""
        self._sending = threading.Lock()
        self._wakeups: SimpleQueue[None] = SimpleQueue()
        threading.Thread(target=self._run, name="p2pkv-stderr", daemon=True).start()

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        self._queued.append(bytes(data))
        if self._sending.acquire(blocking=False):
            try:
                self._send()
            finally:
                self._sending.release()
        if len(self._queued) > QUEUED_MAX:
            with suppress(IndexError):  # Another thread has emptied the queue.
                self._drop(self._queued.popleft())
        if self._has_backlog() and self._wakeups.empty():
            self._wakeups.put(None)
        return len(data)

    def drain(self, timeout_s: float) -> None:
        """Writes the queued lines, and gives up after the timeout."""
        deadline = time.monotonic() + timeout_s
        while (left_s := deadline - time.monotonic()) > 0 and self._sending.acquire(timeout=left_s):
            try:
                self._send()
                if not self._has_backlog():
                    return
            finally:
                self._sending.release()
            self._is_ready(left_s)

    def _run(self) -> None:
        while True:
            self._wakeups.get()
            while self._has_backlog():
                self._is_ready(None)
                with self._sending:
                    self._send()

    def _send(self) -> None:
        """Writes as much as the descriptor accepts now. The caller holds ``_sending``."""
        while self._has_backlog() and self._is_ready(0):
            data = self._unfinished = self._unfinished or self._queued.popleft()
            try:
                # Even in blocking mode, a descriptor that is ready has room for PIPE_BUF bytes.
                self._unfinished = data[os.write(self._descriptor, data[: select.PIPE_BUF]) :]
            except BlockingIOError:
                return
            except OSError:  # The reader has exited.
                self._unfinished = b""
                self._drop(data)

    def _has_backlog(self) -> bool:
        return bool(self._queued or self._unfinished)

    def _is_ready(self, timeout_s: float | None) -> bool:
        return bool(select.select([], [self._descriptor], [], timeout_s)[1])

    def _drop(self, data: bytes) -> None:
        lines = data.count(b"\n")
        self.dropped_lines += lines


def make_non_blocking() -> None:
    """Replaces ``sys.stderr``, unless it is a regular file or has been replaced already."""
    original = sys.__stderr__
    if original is None or sys.stderr is not original:
        return
    descriptor = original.fileno()
    mode = os.fstat(descriptor).st_mode
    if stat.S_ISFIFO(mode) or original.isatty():
        _reopen_non_blocking(descriptor)
    elif not stat.S_ISSOCK(mode):
        return
    writer = NonBlockingWriter(descriptor)
    atexit.register(writer.drain, EXIT_WAIT_S)
    stream = io.TextIOWrapper(writer, original.encoding, original.errors, line_buffering=True)
    sys.stderr = stream
    with suppress(OSError):
        if sys.stdout and os.path.sameopenfile(sys.stdout.fileno(), descriptor):  # as with 2>&1
            sys.stdout.flush()
            sys.stdout = stream


def _reopen_non_blocking(descriptor: int) -> None:
    """Keeps native libraries and ``faulthandler`` from blocking too, if permissions allow it.

    Setting O_NONBLOCK on the inherited descriptor would affect all processes that share it.
    """
    with suppress(OSError):
        own = os.open(f"/proc/self/fd/{descriptor}", os.O_WRONLY | os.O_NONBLOCK | os.O_NOCTTY)
        os.dup2(own, descriptor)
        os.close(own)


def report_crashes() -> None:
    """Prints a traceback if native code crashes, and exits even if that blocks.

    It can block on a socket, which cannot be reopened in non-blocking mode.
    """
    faulthandler.enable(file=_STDERR)
    lib.p2pkv_crash_set_timeout(int(EXIT_WAIT_S))


def dropped_lines() -> int:
    """Returns how many lines this process has dropped."""
    writer = getattr(sys.stderr, "buffer", None)
    return writer.dropped_lines if isinstance(writer, NonBlockingWriter) else 0
