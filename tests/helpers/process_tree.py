"""Finds, measures, adopts and kills the descendants of a process."""

from __future__ import annotations

import ctypes
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

_PR_SET_PDEATHSIG, _PR_SET_CHILD_SUBREAPER = 1, 36
_SYS_PIDFD_OPEN = 434
_libc = ctypes.CDLL(None, use_errno=True)
_prctl = _libc.prctl


def pidfd_open(pid: int) -> int:
    """Replaces ``os.pidfd_open``, which is missing from Pythons built for old kernels (conda's)."""
    if (fd := _libc.syscall(_SYS_PIDFD_OPEN, pid, 0)) < 0:
        raise OSError(ctypes.get_errno(), f"pidfd_open({pid}) failed")
    return fd


def children(pid: int) -> list[int]:
    found = []
    with suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            with suppress(OSError), open(f"/proc/{pid}/task/{thread}/children", "rb", 0) as file:
                found += map(int, file.read().split())
    return found


def cpu_seconds(pid: int) -> float:
    """Returns the CPU time of a process and of all its descendants, running or reaped."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    except OSError:
        return 0
    ticks = sum(map(int, fields[11:15]))  # These are utime, stime, cutime and cstime of proc(5).
    return ticks / os.sysconf("SC_CLK_TCK") + sum(map(cpu_seconds, children(pid)))


@contextmanager
def adopting_orphans() -> Iterator[None]:
    """Meanwhile, a descendant whose parent exits becomes a child of this process."""
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)
    try:
        yield
    finally:
        _prctl(_PR_SET_CHILD_SUBREAPER, 0)


def die_with_parent() -> None:
    _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def kill_descendants() -> None:
    """Kills one generation after the other. Call it within ``adopting_orphans``."""
    while pids := children(os.getpid()):
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        os.wait()
