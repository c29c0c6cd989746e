"""Reads and writes kept memory, the file that preserves a node's values for a warm restart.

The file is the node's shared memory (its *arena*) followed by a list of its values, the *inventory*
(``p2pkv/_native/store/README.md``). A clean shutdown with ``on_stop = keep`` renames the arena to
its kept-memory name, and the next process renames it back before changing any value. A crashed
process's memory is therefore never reused.
"""

from __future__ import annotations

import errno
import fcntl
import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from struct import Struct
from typing import Annotated, Final, NamedTuple

import msgspec
from xxhash import xxh3_64

from p2pkv.host import SHM_DIRECTORY
from p2pkv.types import BUCKETS_MAX

FORMAT_VERSION: Final = 1
MAGIC: Final = b"p2pkvmem"
TRAILER: Final = Struct("<QQQQ8s")
"""The lengths of description and inventory, their common checksum, the version, and MAGIC."""
ABANDONED_AFTER_S: Final = 3600
FOREIGN_BYTES_MIN: Final = 1 << 30
"""Abandoned kept memory of another cluster is reported only if it is at least this large."""
_PREFIX, _SUFFIX = "p2pkv-", ".kept"

Number = Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]


class Unusable(Exception):
    """The file cannot be adopted. The message completes "... is freed, because"."""


class LentPart(msgspec.Struct, frozen=True, array_like=True):
    """A region that clients of the node's earlier ``boots`` may access (``stale_mappings``)."""

    start: Number
    length: Number
    boots: frozenset[Number]


class KeptPin(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A pin from ``pin()``, and the time that it had left when the inventory was created."""

    bucket: Annotated[int, msgspec.Meta(ge=0, lt=BUCKETS_MAX)]
    key: bytes
    owner: bytes
    ttl_ns: Number


class Description(msgspec.Struct, frozen=True, kw_only=True):
    """The JSON metadata of a kept-memory file. A later version may add fields."""

    cluster_id: str = msgspec.field(name="fingerprint")
    memory_bytes: Number
    """The size of the arena."""
    backed_bytes: Number
    """The number of leading bytes that are backed by pages."""
    values: Number
    value_bytes: Number
    version: Number
    restarts: Number
    """The number of warm restarts that have reused this file."""
    receipt: Number
    stopped_at: float
    """A Unix time, for display only."""
    host_boot: int | None
    clock: str
    clock_offset_ns: int | None
    clock_ns: Number
    """When the inventory was created, on the monotonic clock named by ``clock``."""
    notes: dict[Annotated[int, msgspec.Meta(ge=0, lt=BUCKETS_MAX)], bytes]
    lent: list[LentPart]
    etcd: tuple[str, ...] = ()
    """The addresses of the cluster's etcd. Release 0.8 and earlier do not record them."""
    pins: tuple[KeptPin, ...] = ()


class KeptFile(NamedTuple):
    """A file with kept memory, as its name describes it."""

    path: Path
    cluster: str
    node_id: str


def path_of(cluster: str, node_id: str, directory: str | Path = SHM_DIRECTORY) -> Path:
    """Returns a node's kept-memory path, which no release's stale-arena cleanup matches."""
    return Path(directory, f"{_PREFIX}{node_id}@{cluster}{_SUFFIX}")


def path_for_this_user(cluster: str, node_id: str) -> Path:
    """Returns the fallback kept-memory path, for when another file has the usual one."""
    return path_of(f"{cluster}@{os.geteuid()}", node_id)


def paths_of(cluster: str, node_id: str, cluster_id: str) -> tuple[Path, ...]:
    """Returns the paths at which a node may keep its memory. It uses the first that is free.

    Another Unix user, or another cluster of the same name, may occupy all but the last.
    """
    unique = f"{cluster}@{os.geteuid()}@{xxh3_64(cluster_id.encode()).hexdigest()}"
    return path_of(cluster, node_id), path_for_this_user(cluster, node_id), path_of(unique, node_id)


def find_all(directory: str | Path = SHM_DIRECTORY) -> Iterator[KeptFile]:
    """Yields the kept memory of all nodes of this host."""
    for path in sorted(Path(directory).glob(f"{_PREFIX}*@*{_SUFFIX}")):
        node_id, cluster, *_ = path.name[len(_PREFIX) : -len(_SUFFIX)].split("@")
        yield KeptFile(path, cluster, node_id)


def stranded_bytes(
    cluster: str, node_id: str, now: float, directory: str | Path = SHM_DIRECTORY
) -> int:
    """Returns the size of the abandoned kept memory on this running node's host.

    It counts files with this node's id that another Unix user has left, and files older than
    ``ABANDONED_AFTER_S``. ``now`` is the Unix time.
    """
    total = 0
    for file in find_all(directory):
        with suppress(OSError):
            status = file.path.lstat()
            taken, is_old = 512 * status.st_blocks, now - status.st_mtime > ABANDONED_AFTER_S
            if file.cluster == cluster:
                is_of_former_user = file.node_id == node_id and status.st_uid != os.geteuid()
                total += taken if is_old or is_of_former_user else 0
            elif is_old and taken >= FOREIGN_BYTES_MIN:
                total += taken
    return total


def open_locked(path: Path) -> int:
    """Opens the file and takes the lock of an arena. Raises OSError or Unusable."""
    fd = os.open(path, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        status = os.fstat(fd)
        if not stat.S_ISREG(status.st_mode) or status.st_uid != os.geteuid():
            raise Unusable("it is not a file owned by this user")
        if status.st_mode & 0o077 or status.st_nlink != 1:
            raise Unusable("other users may have written to it")
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BaseException:
        os.close(fd)
        raise
    return fd


def _checksum(text: bytes, rows: bytes | msgspec.Raw) -> int:
    checksum = xxh3_64(text)
    checksum.update(memoryview(rows))
    return checksum.intdigest()


def append(fd: int, description: Description, rows: bytes | msgspec.Raw) -> None:
    """Writes description and inventory after the end of the file. Raises OSError."""
    text = msgspec.json.encode(description)
    trailer = TRAILER.pack(len(text), len(rows), _checksum(text, rows), FORMAT_VERSION, MAGIC)
    at = os.fstat(fd).st_size
    for part in memoryview(text), memoryview(rows), memoryview(trailer):
        while part:
            written = os.pwrite(fd, part, at)
            at, part = at + written, part[written:]


class Contents(NamedTuple):
    description: Description
    rows: bytes
    start: int
    """Description and inventory begin at this offset of the file."""


def describe(path: Path) -> Description | None:
    """Returns a file's unverified description, or None if it is unreadable. Takes no lock."""
    with suppress(Unusable, OSError):
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)
        try:
            return read(fd, with_rows=False).description
        finally:
            os.close(fd)
    return None


def read(fd: int, *, with_rows: bool = True) -> Contents:
    """Returns what ``append`` has written, verified only ``with_rows``. Raises Unusable."""
    status = os.fstat(fd)
    end = status.st_size - TRAILER.size
    if end < 0 or not (trailer := os.pread(fd, TRAILER.size, end)).endswith(MAGIC):
        raise Unusable("it has no inventory")
    text_bytes, row_bytes, checksum, version, _ = TRAILER.unpack(trailer)
    if version != FORMAT_VERSION:
        raise Unusable(f"it has format {version}, and this version of p2pkv reads {FORMAT_VERSION}")
    start = end - text_bytes - row_bytes
    # The file is sparse, so its size alone would allow a huge read.
    if start < 0 or text_bytes + row_bytes > 512 * status.st_blocks:
        raise Unusable("its inventory is damaged")
    with open(fd, "rb", closefd=False) as file:
        file.seek(start)
        text, rows = file.read(text_bytes), file.read(row_bytes if with_rows else 0)
    if with_rows and _checksum(text, rows) != checksum:
        raise Unusable("its inventory is damaged")
    try:
        description = msgspec.json.decode(text, type=Description)
    except (msgspec.DecodeError, RecursionError) as e:
        raise Unusable(f"its description is malformed: {e}") from None
    if not description.backed_bytes <= description.memory_bytes <= start:
        raise Unusable("it is shorter than its description says")
    return Contents(description, rows, start)


def free(path: Path) -> None:
    """Removes kept memory. Raises OSError if that is not allowed, or a node is adopting it."""
    fd = None
    try:
        with suppress(Unusable):
            fd = open_locked(path)
    except OSError as e:
        if e.errno != errno.ELOOP:  # A symbolic link is just removed.
            raise
    try:
        path.unlink()
    finally:
        if fd is not None:
            os.close(fd)
