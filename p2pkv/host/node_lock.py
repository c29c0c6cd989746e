"""Ensures that only one process on a host runs with a given node id in a given cluster.

When a node id registers with a higher boot number, the cluster takes that as proof that the node's
previous process has exited, and so may immediately reset (recreate) the buckets of which that
process was the only replica. That is safe only if the older process is really gone, and not merely
paused. The node therefore holds a file lock in /dev/shm while it runs. The kernel releases the lock
when the process exits, but not when it is paused. An operator who starts a node id on another host,
or in a container with another /dev/shm, must make sure that the old process is gone.

The lock also proves a node's death to other nodes on the host (``cluster/membership/fencing.py``).
For that, a node creates a *boot record*: a hard link to its lock file, named after the file and the
boot number. Unlike an inode number, a link cannot come to refer to another file.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

from p2pkv.errors import ConfigError
from p2pkv.host import SHM_DIRECTORY
from p2pkv.host.forks import after_fork, leave_file

DIRECTORY = Path(SHM_DIRECTORY)
LOOK_S = 0.02
"""The delay before retrying a lock, which outlasts another process's check for stale files."""
RECORD_KEPT_S = 7 * 86400
"""A boot record that no node of its cluster has used is removed this long after its node died."""


class NodeIdInUse(ConfigError):
    """A live process of this host has the node id."""


class HostLock:
    """A lock that is held from ``acquire`` until ``release`` or the end of the process.

    The file is locked with both ``flock`` and ``fcntl``. Other p2pkv versions check the ``flock``
    lock, but forked children inherit it, so it can outlive the node. The ``fcntl`` lock is released
    when the process itself exits. It is also released when the process closes any descriptor of the
    file, so this module never reopens a file that it has locked. On NFS and SMB the two kinds of
    lock conflict, so the ``fcntl`` lock alone serves both purposes.
    """

    def __init__(self, path: Path, fd: int) -> None:
        self.path = path
        self._pid = os.getpid()
        self._boot: int | None = None
        """The boot in this node's boot record, or None if it is to have no record."""
        self._hold(fd)
        leave_file(self)

    def _hold(self, fd: int) -> None:
        self._fd = fd
        _held.add(_identity(os.fstat(fd)))
        os.ftruncate(fd, 0)
        # The file system may be full. The lock needs no space.
        with contextlib.suppress(OSError):
            os.pwrite(fd, f"{self._pid}{_BY_PROCESS}".encode(), 0)

    @classmethod
    def acquire(cls, cluster: str, node: str, directory: Path = DIRECTORY) -> HostLock:
        """Takes the lock of a node. ``cluster`` is the cluster id.

        It also removes the lock files that killed nodes left behind. Raises NodeIdInUse if a live
        process holds the lock, ConfigError if this user may not open the file, and PermissionError
        if it may not create one.
        """
        path = _path(directory, cluster, node)
        with _guard:
            remove_stale_locks(directory)
            # The holder may only be checking for stale files.
            if (fd := _open_locked(path)) is None:
                time.sleep(LOOK_S)
                fd = _open_locked(path)
            if fd is None:
                raise NodeIdInUse(
                    f"node_id = {node!r}: must be unique, and process {_holder(path)} on this host "
                    "has it; give this node another node_id or stop that process"
                )
            return cls(path, fd)

    def restore(self) -> None:
        """Recreates the lock file if it was removed, since an unlinked file excludes nobody."""
        with _guard, contextlib.suppress(OSError, ConfigError):
            if not _is_at(self.path, self._fd) and (fd := _open_locked(self.path)) is not None:
                boot = self._boot
                self.release()
                self._hold(fd)
                self._boot = boot
            os.utime(self._fd)  # For RECORD_KEPT_S.
            self.record_boot(self._boot)

    def record_boot(self, boot: int | None) -> None:
        """Creates this node's boot record if possible, or removes it if ``boot`` is None."""
        with _guard, contextlib.suppress(OSError):
            former, self._boot = self._boot, boot
            if former not in (None, boot):
                Path(f"{self.path}.{former}").unlink(missing_ok=True)
            if boot is not None:
                # Link the descriptor, since another file may have replaced ours at its path.
                _link(self._fd, Path(f"{self.path}.{boot}"))

    def recorded_boots(self) -> list[tuple[str, int]]:
        """Returns the node id and the boot in each boot record of this cluster on this host."""
        names = (_RECORD.fullmatch(name) for name in os.listdir(self.path.parent))
        return [(n["node"], int(n["boot"])) for n in names if n and n["cluster"] == self._cluster]

    def has_ended(self, node: str, boot: int) -> bool:
        """Returns True if it is certain that the process of this boot has ended.

        That takes locking the very file that the boot record links to, while that file is still at
        its path. A node gives up a removed file, and another user could forge both files.
        """
        path = _path(self.path.parent, self._cluster, node)
        with _guard, contextlib.suppress(OSError):
            if _held_here(path):
                return False
            fd = os.open(path, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW)
            try:
                status = os.fstat(fd)
                is_recorded = os.path.samestat(status, os.lstat(f"{path}.{boot}"))
                is_trusted = is_recorded and status.st_uid == os.geteuid()
                return is_trusted and _lock(fd) == _OURS and _is_at(path, fd)
            finally:
                os.close(fd)
        return False

    def remove_record(self, node: str, boot: int) -> None:
        """Removes the boot record of a process that has ended, and then its lock file."""
        Path(f"{_path(self.path.parent, self._cluster, node)}.{boot}").unlink(missing_ok=True)
        remove_stale_locks(self.path.parent)

    @property
    def _cluster(self) -> str:
        return self.path.name.split(".")[2]

    def release(self) -> None:
        """Unlinks the file, then unlocks it, so no process locks a file about to be deleted."""
        if self._fd < 0:
            return
        with _guard:
            if self._pid == os.getpid():
                self.record_boot(None)
                _held.discard(_identity(os.fstat(self._fd)))
                if _is_at(self.path, self._fd):
                    with contextlib.suppress(OSError):  # its file system may be read-only by now
                        self.path.unlink()
            os.close(self._fd)
            self._fd = -1

    def __del__(self) -> None:
        if not sys.is_finalizing():  # At exit, the kernel releases the lock.
            self.release()


_BY_PROCESS = " (fcntl)"
"""The suffix after the pid in a lock file whose owner holds both kinds of lock."""
_OURS, _ORPHANED, _TAKEN = range(3)
_RECORD = re.compile(r"\.p2pkv\.(?P<cluster>[^.]+)\.(?P<node>.+)\.lock\.(?P<boot>[0-9]{1,18})")

_guard = threading.RLock()
_held: set[tuple[int, int]] = set()
"""The device and inode of each lock file that this process holds."""


def _begin_anew() -> None:
    """Resets the state in a forked child, which holds none of its parent's locks."""
    global _guard
    _guard = threading.RLock()
    _held.clear()


after_fork(_begin_anew)


def _path(directory: Path, cluster: str, node: str) -> Path:
    return directory / f".p2pkv.{cluster}.{node}.lock"


def _link(fd: int, path: Path) -> None:
    # Python calls linkat, which can follow the link in /proc, only if it gets a directory.
    os.link(f"/proc/self/fd/{fd}", path, src_dir_fd=fd, follow_symlinks=True)


def _open_locked(path: Path) -> int | None:
    """Opens and locks the file. Returns None if a live process holds it. Raises ConfigError."""
    while not _held_here(path):
        try:
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except PermissionError as e:
            if not os.path.lexists(path):
                raise  # The directory is not writable.
            raise ConfigError(
                f"{e}: this node was run by another user; run it as that one, remove the file if "
                "no such node runs, or give another node_id"
            ) from None
        state, there = _lock(fd), _is_at(path, fd)
        if state == _OURS and there:
            return fd
        if state == _ORPHANED and there:
            path.unlink()
        os.close(fd)  # The file is gone, or its holder removed it between our open and our lock.
        if state == _TAKEN:
            break
    return None


def _lock(fd: int) -> int:
    """Tries to lock the file.

    Returns _OURS if this process now holds it, _ORPHANED if only the children of a process that has
    ended hold it, and _TAKEN otherwise.
    """
    if not _takes(fcntl.flock, fd):
        try:
            by_process = os.pread(fd, 32, 0).endswith(_BY_PROCESS.encode())
        except PermissionError:  # SMB lets nobody read a locked file
            return _TAKEN
        return _ORPHANED if by_process and _takes(fcntl.lockf, fd) else _TAKEN
    if _takes(fcntl.lockf, fd):
        return _OURS
    # On a network file system, our own flock is what blocks the other lock.
    fcntl.flock(fd, fcntl.LOCK_UN)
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


def remove_stale_locks(directory: Path = DIRECTORY, *, keeps_records: bool = True) -> None:
    """Removes lock files that no process holds, as far as permissions allow.

    With ``keeps_records``, a file with a recent boot record stays, as proof of its node's death.
    """
    for path in directory.glob(".p2pkv.*.lock"):
        with _guard, contextlib.suppress(OSError):
            status = path.lstat()
            is_proof = status.st_nlink > 1 and time.time() - status.st_mtime < RECORD_KEPT_S
            if _held_here(path) or (keeps_records and is_proof):
                continue
            fd = os.open(path, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW)
            try:
                if _lock(fd) != _TAKEN and _is_at(path, fd):
                    path.unlink()
            finally:
                os.close(fd)
    for record in directory.glob(".p2pkv.*.lock.*"):
        with contextlib.suppress(OSError):
            if _RECORD.fullmatch(record.name) and record.lstat().st_nlink == 1:
                record.unlink()  # It proves nothing without its lock file.


def _held_here(path: Path) -> bool:
    try:
        # Closing an O_PATH descriptor releases no lock.
        fd = os.open(path, os.O_PATH | os.O_CLOEXEC)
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
