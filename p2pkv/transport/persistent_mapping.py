"""A second mapping of a node's memory, which stays registered with a GPU across warm restarts.

An engine's ordinary mapping (``SharedArena``) holds a lock that keeps a restarted node from reusing
the memory that the node's earlier process handed to clients (``host/mapping_locks.py``). This
mapping opens the file separately, so it holds no such lock, and can stay open without blocking that
reuse. In return, only code that also holds a ``SharedArena`` may access this mapping.
"""

from __future__ import annotations

import os

from p2pkv._native.mappings import FileMapping
from p2pkv.host.forks import leave_memory
from p2pkv.protocol.arena_layout import BEHIND


class PersistentMapping:
    """Maps the file of ``fd`` for reading and writing. Raises OSError."""

    closed = False

    def __init__(self, fd: int, size: int, pages_id: bytes) -> None:
        with open(f"/proc/self/fd/{fd}", "r+b", buffering=0) as file:
            self._mapping = mapping = FileMapping(file.fileno(), size)
        self._fd = mapping.fd
        self.path = f"/proc/self/fd/{self._fd}"
        """A path that stays valid although the file is renamed at each node restart."""
        status = os.fstat(self._fd)
        self.file = status.st_dev, status.st_ino
        self.size, self._pages_id = size, pages_id
        mapping.use_huge_pages()
        self.view, self.address = mapping.view(), mapping.address
        leave_memory(self)

    def taken(self) -> int:
        """Returns how many leading bytes of the arena are backed by physical pages. Returns 0 if
        the page id has changed, since the node may then have freed pages."""
        _, taken, pages_id = read_behind(self._fd, self.size)
        return taken if pages_id == self._pages_id else 0

    def is_kept(self) -> bool:
        """Returns True while a running node uses these pages, or they are kept for a warm
        restart."""
        return self._mapping.has_name() and self.taken() > 0


def read_behind(fd: int, size: int) -> tuple[bytes, int, bytes]:
    """Reads the arena file's footer (``BEHIND``). Fields that an older node's file lacks read as
    zeros."""
    return BEHIND.unpack(os.pread(fd, BEHIND.size, size).ljust(BEHIND.size, b"\0"))
