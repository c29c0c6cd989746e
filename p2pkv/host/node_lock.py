"""One process per node id and host.

A newer boot of a node proves that its older life is over, so that its buckets may start again at
once. That holds only if the older process is really gone, not merely paused: hence a lock that the
kernel gives back when a process ends, and only then. Who starts a node id on another host has to
make sure of it himself.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

from p2pkv.errors import ConfigError
from p2pkv.host import SHM_DIRECTORY
from p2pkv.host.forks import leave_file

DIRECTORY = Path(SHM_DIRECTORY)
LOOK_S = 0.02
"""Longer than anybody has a file who only looks whether it is stale."""


class NodeIdInUse(ConfigError):
    """A live process of this host has the node id."""


class HostLock:
    """Held from ``acquire`` to ``release``, or to the end of the process.

    The file is locked twice. ``flock`` is what other versions look at, but a child that the process
    has forked keeps it. That of ``fcntl`` ends with the process itself, and also when that closes
    the file, however often it was opened: so this module opens none that is held here.
    On NFS and SMB the two locks exclude each other, and that of ``fcntl`` does for both.
    """

    def __init__(self, path: Path, fd: int) -> None:
        self.path = path
        self._fd = fd
        self._pid = os.getpid()
        _held.add(_identity(os.fstat(fd)))
        leave_file(self)

    @classmethod
    def acquire(cls, cluster: str, node: str, directory: Path = DIRECTORY) -> HostLock:
        """Take the lock of a node of the cluster with this fingerprint.

        Also removes the files that killed nodes left. Raises NodeIdInUse if a live process has it,
        ConfigError if the file is not ours to open.
        """
        path = directory / f".p2pkv.{cluster}.{node}.lock"
        with _guard:
            _remove_stale(directory)
            if (fd := _open_locked(path)) is None:  # perhaps one that is looking for stale files
                time.sleep(LOOK_S)
                fd = _open_locked(path)
            if fd is None:
                raise NodeIdInUse(
                    f"node_id = {node!r}: must be unique, and process {_holder(path)} on this host "
                    "has it; give this node another node_id or stop that process"
                )
            os.ftruncate(fd, 0)
            with contextlib.suppress(OSError):  # no room for it: the lock itself takes none
                os.pwrite(fd, f"{os.getpid()}{_BY_PROCESS}".encode(), 0)
            return cls(path, fd)

    def release(self) -> None:
        """Give it back; the file goes first, so that nobody locks one that is about to go."""
        if self._fd < 0:
            return
        with _guard:
            if self._pid == os.getpid():
                _held.discard(_identity(os.fstat(self._fd)))
                if _is_at(self.path, self._fd):
                    with contextlib.suppress(OSError):  # its file system may be read-only by now
                        self.path.unlink()
            os.close(self._fd)
            self._fd = -1

    def __del__(self) -> None:
        if not sys.is_finalizing():  # else the kernel gives it back
            self.release()


_BY_PROCESS = " (fcntl)"
"""Stands in the file, behind the process, if that has both locks."""
_OURS, _ORPHANED, _TAKEN = range(3)

_guard = threading.RLock()
_held: set[tuple[int, int]] = set()
"""Files, by device and inode."""


def _begin_anew() -> None:
    """A forked process holds none of its parent's."""
    global _guard
    _guard = threading.RLock()
    _held.clear()


os.register_at_fork(after_in_child=_begin_anew)


def _open_locked(path: Path) -> int | None:
    """The file, which now is ours; None if a live process has it. Raises ConfigError."""
    while not _held_here(path):
        try:
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except PermissionError as e:
            raise ConfigError(
                f"{e}: this node was run by another user; run it as that one, remove the file if "
                "no such node runs, or give another node_id"
            ) from None
        state, there = _lock(fd), _is_at(path, fd)
        if state == _OURS and there:
            return fd
        if state == _ORPHANED and there:
            path.unlink()
        os.close(fd)  # the file has gone, or its holder removed it between our open and our lock
        if state == _TAKEN:
            break
    return None


def _lock(fd: int) -> int:
    """_OURS: both locks; _ORPHANED: only children of a process that has ended have the file."""
    if not _takes(fcntl.flock, fd):
        try:
            by_process = os.pread(fd, 32, 0).endswith(_BY_PROCESS.encode())
        except PermissionError:  # SMB lets nobody read a locked file
            return _TAKEN
        return _ORPHANED if by_process and _takes(fcntl.lockf, fd) else _TAKEN
    if _takes(fcntl.lockf, fd):
        return _OURS
    fcntl.flock(fd, fcntl.LOCK_UN)  # on a network file system it is our own that is in the way
    if not _takes(fcntl.lockf, fd):
        return _TAKEN
    _takes(fcntl.flock, fd)
    return _OURS


def _takes(lock: Callable[[int, int], object], fd: int) -> bool:
    """Returns False if the lock is taken. Raises OSError if the file system has no locks."""
    try:
        lock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except (BlockingIOError, PermissionError):
        return False
    return True


def _holder(path: Path) -> str:
    if _held_here(path):
        return str(os.getpid())
    try:
        return path.read_text(errors="replace").removesuffix(_BY_PROCESS) or "unknown"
    except OSError:
        return "unknown"


def _remove_stale(directory: Path) -> None:
    """Removes lock files that no process holds, as far as permissions allow."""
    for path in directory.glob(".p2pkv.*.lock"):
        with contextlib.suppress(OSError):
            if _held_here(path):
                continue
            fd = os.open(path, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW)
            try:
                if _lock(fd) != _TAKEN and _is_at(path, fd):
                    path.unlink()
            finally:
                os.close(fd)


def _held_here(path: Path) -> bool:
    try:
        fd = os.open(path, os.O_PATH | os.O_CLOEXEC)  # which ends no lock when it is closed
    except FileNotFoundError:
        return False
    try:
        return _identity(os.fstat(fd)) in _held
    finally:
        os.close(fd)


def _identity(status: os.stat_result) -> tuple[int, int]:
    return status.st_dev, status.st_ino


def _is_at(path: Path, fd: int) -> bool:
    try:
        return os.path.samestat(path.stat(), os.fstat(fd))
    except FileNotFoundError:
        return False
