"""A per-host cache of weight file digests, shared by all ranks and by engines that start later.

Each version of a file has one entry, which a process locks while it hashes that file. Later engines
hash a file again if its timestamps are in whole seconds, as in container images, since those may
not identify its version. The entries are in a directory private to the user, since a forged entry
would give an engine the blocks of other weights. Failures are not raised: without a usable
directory, each rank hashes the files itself.
"""

from __future__ import annotations

import fcntl
import os
import stat
import struct
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import xxhash

from p2pkv import clock
from p2pkv.host import BOOT_ID, SHM_DIRECTORY

FORMAT = 1
"""The entry format version. Increment it whenever the way files are hashed changes."""
DIGEST_BYTES = 16
ENTRIES_MAX = 4096
"""The oldest entries beyond this number are removed. Most take one page of memory."""
HEARTBEAT_NS = clock.SECOND_NS // 2
"""While hashing makes progress, the lock holder updates its entry's mtime at this interval."""
FINE_TICK_NS = 20 * clock.MILLISECOND_NS
"""The coarsest resolution of Linux file timestamps."""
COARSE_TICK_NS = 2 * clock.SECOND_NS
"""The coarsest timestamp resolution of file systems that store whole seconds."""
WRITTEN_AT = struct.Struct("<q")
"""The first field of an entry: the wall-clock time at which it was written. The digests follow, and
then a checksum over the entry's name, the time and the digests.
"""

_imported_ns = time.time_ns()


class FileStamp(NamedTuple):
    """Uniquely identifies one version of a file on a running host."""

    device: int
    inode: int
    size: int
    mtime_ns: int
    ctime_ns: int

    @classmethod
    def of(cls, file: Path | int) -> FileStamp:
        """Returns the stamp of a path or file descriptor. Raises OSError."""
        found = os.stat(file)
        return cls(found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns)

    @property
    def is_coarse(self) -> bool:
        """Returns True if the ctime is in whole seconds, and so may be synthetic.

        Container images and mounted object stores have such timestamps. A later mount can then
        contain different weights with an identical stamp.
        """
        return self.ctime_ns % clock.SECOND_NS == 0

    def unsettled_ns(self, now_ns: int) -> int:
        """Returns how long to wait until any further write is sure to change the file's ctime."""
        tick = COARSE_TICK_NS if self.is_coarse else FINE_TICK_NS
        return max(0, min(tick, self.ctime_ns + tick - now_ns))


class DigestEntry:
    """The open cache entry of one weight file.

    If ``fd`` is None, caching is unavailable: locking always succeeds, and reads find nothing.
    """

    def __init__(self, name: str, stamp: FileStamp, fd: int | None) -> None:
        self._name, self._stamp, self._fd = name, stamp, fd
        self._next_heartbeat_ns = 0

    def try_lock(self) -> bool:
        """Locks the entry, or returns False if another process holds the lock.

        The kernel releases the lock if its holder dies.
        """
        try:
            if self._fd is not None:
                fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            return not isinstance(error, BlockingIOError)
        return True

    def beat(self) -> None:
        """Sends a heartbeat, which shows waiters that the lock holder is making progress."""
        if self._fd is not None and (now := clock.monotonic()) >= self._next_heartbeat_ns:
            self._next_heartbeat_ns = now + HEARTBEAT_NS
            with suppress(OSError):
                os.utime(self._fd)

    def last_beat(self) -> int:
        """Returns a number that changes with each heartbeat."""
        with suppress(OSError):
            if self._fd is not None:
                return os.fstat(self._fd).st_mtime_ns
        return 0

    def read(self, tensors: int) -> list[str] | None:
        """Returns the digests of a file with this many tensors, or None unless all are intact."""
        size, data = WRITTEN_AT.size + tensors * DIGEST_BYTES, b""
        with suppress(OSError):
            if self._fd is not None:
                data = os.pread(self._fd, size + DIGEST_BYTES, 0)
        if data[size:] != self._checksum(data[:size]):
            return None
        if self._stamp.is_coarse and WRITTEN_AT.unpack_from(data)[0] < _imported_ns:
            return None  # Only the ranks that start together are sure to see the same mount.
        starts = range(WRITTEN_AT.size, size, DIGEST_BYTES)
        return [data[at : at + DIGEST_BYTES].hex() for at in starts]

    def write(self, digests: Sequence[str]) -> None:
        """Stores the digests. A write that is torn or does not fit fails the checksum later."""
        data = WRITTEN_AT.pack(time.time_ns()) + bytes.fromhex("".join(digests))
        with suppress(OSError):
            if self._fd is not None:
                os.ftruncate(self._fd, os.pwrite(self._fd, data + self._checksum(data), 0))

    def _checksum(self, data: bytes) -> bytes:
        return xxhash.xxh3_128_digest(self._name.encode() + data)


@contextmanager
def entry_of(file_name: str, stamp: FileStamp) -> Iterator[DigestEntry]:
    """Opens the entry of a file, and releases its lock afterwards."""
    name, fd = "", None
    with suppress(OSError), _folder() as folder:
        key = FORMAT, BOOT_ID.read_text(), file_name, *stamp  # Device numbers may change at boot.
        name = xxhash.xxh3_128_hexdigest(ascii(key).encode())
        flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK
        fd = os.open(name, flags, 0o600, dir_fd=folder)
    try:
        yield DigestEntry(name, stamp, fd)
    finally:
        if fd is not None:
            with suppress(OSError):  # A child that was forked meanwhile would keep the lock.
                fcntl.flock(fd, fcntl.LOCK_UN)
            os.close(fd)


def prune() -> None:
    """Removes the oldest entries beyond ``ENTRIES_MAX``."""
    with suppress(OSError), _folder() as folder:
        names = os.listdir(folder)
        if len(names) > ENTRIES_MAX:
            names.sort(key=lambda name: os.lstat(name, dir_fd=folder).st_mtime_ns)
            for name in names[:-ENTRIES_MAX]:
                os.unlink(name, dir_fd=folder)


def folders() -> Iterator[Path]:
    """Yields the candidate cache directories in order of preference. Raises OSError.

    ``/dev/shm`` is preferred because it is local to one host, unlike a home directory, and the pods
    of a host often share it.
    """
    name = f".p2pkv.weights.{os.geteuid()}"
    yield Path(SHM_DIRECTORY, name)
    yield Path(tempfile.gettempdir(), name)


@contextmanager
def _folder() -> Iterator[int]:
    """Opens the first folder that is writable and this user's alone. Raises OSError."""
    for path in folders():
        with ExitStack() as opened:
            try:
                path.mkdir(0o700, exist_ok=True)
                fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
            except OSError:
                continue
            opened.callback(os.close, fd)
            found = os.fstat(fd)
            is_private = (found.st_uid, stat.S_IMODE(found.st_mode)) == (os.geteuid(), 0o700)
            if is_private and os.access(path, os.W_OK):
                yield fd
                return
    raise FileNotFoundError("there is no directory for the cache of weight digests")
