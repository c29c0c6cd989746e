"""Reads and writes values directly in a local node's shared memory.

A node lets clients on its host map its memory (the *arena*). A client finds the *locations* of
values in the node's shared index, or in the response to a get, and copies the values itself. The
header before each value changes before the value's memory is reused, so checking the header after
the copy shows whether the copy is valid (the reader's side of a seqlock). A put through shared
memory allocates space, fills it, and commits. The node need not be alive while bytes are copied.

To verify that it is on the node's host, the client checks that the arena's file contains a random
value (the *proof*) that the node sent.

The node does not reuse an allocation's memory, even after the allocation has expired, until the
client commits or aborts it, or the kernel closes the connection. So even a client that resumes
after an hour in the middle of a copy corrupts nothing.

The mapping is read-only until the process first puts a value through it or registers it with a GPU.
So a process that only reads into host memory, such as a backup's node, cannot damage a value by
accident. Once writable, the mapping stays so, because changing the protection around each put makes
the copy take 1.5 to 1.9 times as long.
"""

from __future__ import annotations

import logging
import os
import pwd
import stat
import struct
import weakref
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache, partial
from typing import Any, Protocol

import msgspec
from xxhash import xxh3_64_intdigest

from p2pkv import _native, clock
from p2pkv._native.index import Map, acquire_fence
from p2pkv._native.library import lib
from p2pkv._native.mappings import FileMapping
from p2pkv.errors import ProtocolError
from p2pkv.host import BOOT_ID, mapping_locks
from p2pkv.host.forks import after_fork, leave_memory
from p2pkv.host.interrupts import raise_if_interrupt
from p2pkv.protocol import payloads, wire
from p2pkv.protocol.arena_layout import HEADER, HEADER_BYTES, MAGIC, ObjectState
from p2pkv.protocol.buffers import OFF_GIL_MIN, copy
from p2pkv.protocol.checksums import checksums_of
from p2pkv.protocol.requests import Reply, Request
from p2pkv.protocol.scatter_gather import Parts, fill, flat, sizes_of
from p2pkv.protocol.wire import Kind, Status
from p2pkv.transport.persistent_mapping import PersistentMapping, read_behind
from p2pkv.transport.stream import inline_sizes, is_here

log = logging.getLogger("p2pkv.client")

RDMA_VALUE_MIN: int = lib.P2PKV_PUT_METHOD_RDMA_VALUE_MIN
SHARED_PUT_MIN: int = lib.P2PKV_PUT_METHOD_ALLOC_MIN
"""Puts of fewer bytes go over the connection, which takes one round trip instead of two."""

ON_THIS_HOST = "the node is on this host"

PROOF_BYTES_MIN = 16


class NodeMemory(Protocol):
    """Node memory that a client accesses directly, through shared memory or RDMA."""

    def holds(self, offset: int, size: int) -> bool: ...


class MemoryWithHeaders(NodeMemory, Protocol):
    """A node's memory in which the headers of values can be checked."""

    def unchanged(self, key: bytes, offset: int, size: int, version: int) -> bool: ...


class SharedArena:
    """The mapping of a node's memory.

    A process has one for each node, shared by all its clients.
    """

    closed = False
    """Always False, so that ``host.forks`` drops the mapping in a forked child. That is safe
    because applications never get pointers into it."""

    def __init__(self, mapping: FileMapping, path: str, proof: bytes = b"") -> None:
        self._fd = fd = mapping.fd
        found, _, pages_id = read_behind(fd, mapping.size)
        self.pages_id = pages_id if found == proof and any(pages_id) else b""
        """Identifies the arena's physical pages. If it is unchanged after a node restart, so are
        the pages. It is empty if the node provides no id."""
        self.path = path
        self.owner = os.fstat(fd).st_uid
        self.view = mapping.view()
        self.size = mapping.size
        self._mapping = mapping
        self.region = _native.Region(mapping.buffer)
        """The mapping as native code takes it."""
        self.index: Map | None = None
        """The index that the node publishes."""
        self.index_error = ""
        """The cause and the remedy, if ``map_index`` has failed."""
        self.address = mapping.address
        leave_memory(self)

    @classmethod
    def open(cls, path: str, size: int, proof: bytes, key_file: str = "") -> SharedArena | None:
        """Maps the file if it holds the node's proof and its owner is trusted, or returns None."""
        try:
            fd = os.open(path, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)
        except (OSError, ValueError) as e:
            raise_if_interrupt(e)
            return None
        try:
            status = os.fstat(fd)
            ours = stat.S_ISREG(status.st_mode) and _is_trusted(status.st_uid, key_file)
            if not ours or len(proof) < PROOF_BYTES_MIN or os.pread(fd, len(proof), size) != proof:
                return None
            file = (cls, status.st_dev, status.st_ino, proof)
            arena = _mapped.get(file) or cls(_map_whole(fd, size), path, proof)
            return _mapped.setdefault(file, arena)
        except (OSError, ValueError, OverflowError) as e:
            raise_if_interrupt(e)
            return None
        finally:
            os.close(fd)

    def hold(self, boot: int) -> bool:
        """Takes the file lock that marks this process as a client of the node's boot number
        ``boot``. Returns False on failure.

        While the mapping exists, a restarted node does not reuse memory which that boot handed to
        clients (``store/stale_mappings.py``).
        """
        try:
            mapping_locks.hold(self._fd, boot)
        except (OSError, struct.error) as e:
            raise_if_interrupt(e)
            return False
        return True

    def allow_writes(self) -> None:
        """Makes the mapping writable. Raises OSError."""
        self._mapping.allow_writes()

    def map_read_only(self) -> memoryview:
        """Returns a second, read-only mapping, for the views that programs get. Raises OSError."""
        return _map_whole(self._fd, self.size).view().toreadonly()

    def map_lasting(self) -> PersistentMapping:
        """Returns a mapping that stays valid across node restarts while ``pages_id`` is unchanged.
        Raises OSError."""
        return PersistentMapping(self._fd, self.size, self.pages_id)

    def map_index(self, offset: int, size: int, ahead_ns: int | None) -> None:
        """Sets ``index``, or ``index_error``; without an index every read needs a request.

        ``ahead_ns`` is how far the node's clock is ahead of this process's, or None if that is
        unknown.
        """
        if ahead_ns is None:
            self.index_error = (
                "it is in another time namespace, and the offset between the clocks is unknown: "
                "let both read /proc/self/timens_offsets, or run both in one time namespace"
            )
            return
        try:
            index = FileMapping(self._fd, size, offset)
            self.index = Map(index.buffer, self._mapping.buffer, ahead_ns)
        except (OSError, OverflowError) as e:
            raise_if_interrupt(e)
            self.index_error = f"it cannot be mapped ({e}): see `ulimit -v` and `ulimit -n`"
        except ValueError as e:
            raise_if_interrupt(e)
            self.index_error = f"it cannot be read ({e}): run one version of p2pkv on this host"

    @property
    def taken(self) -> Callable[[], int]:
        """Returns a function that reports how many leading bytes of the arena are backed by
        physical pages.

        The function does not keep this object alive.
        """
        return partial(_taken, self._mapping)

    @property
    def is_kept(self) -> Callable[[], bool]:
        """Returns a function that reports whether the arena's file is still linked, in which case
        unmapping would not free its memory.

        The function does not keep this object alive.
        """
        return self._mapping.has_name

    def holds(self, offset: int, size: int) -> bool:
        return HEADER_BYTES <= offset <= len(self.view) - size

    def read(self, offsets: Sequence[int], targets: Sequence[Parts], summed: bool) -> list[int]:
        """Copies values from the arena without the GIL. Returns their checksums if ``summed``."""
        sizes = sizes_of(targets)
        return _copy(flat(targets), self.region.pieces(offsets, sizes), sizes, summed)

    def load(self, offset: int, size: int) -> bytes:
        """Returns a copy of a value as bytes.

        A large value is read with ``pread``, which releases the GIL.
        """
        if size < OFF_GIL_MIN:
            return bytes(self.view[offset : offset + size])
        value = os.pread(self._fd, size, offset)
        return value if len(value) == size else bytes(self.view[offset : offset + size])

    def write(
        self, offsets: Sequence[int], sizes: Sequence[int], pieces: Sequence[Any], summed: bool
    ) -> list[int]:
        """Copies the values in ``pieces`` into the arena. Returns their checksums if ``summed``."""
        self.allow_writes()
        return _copy(self.region.pieces(offsets, sizes), pieces, sizes, summed)

    def sums(self, offsets: Sequence[int], sizes: Sequence[int]) -> list[int]:
        """Returns the checksums of the values at these offsets."""
        return checksums_of([self.view[a : a + n] for a, n in zip(offsets, sizes, strict=True)])

    def headers(self, offsets: Sequence[int]) -> bytes:
        """Returns the headers of these values, as they are after the copy that was just made."""
        acquire_fence()
        return b"".join([self.view[offset - HEADER_BYTES : offset] for offset in offsets])

    def unchanged(self, key: bytes, offset: int, size: int, version: int) -> bool:
        """Returns True if the memory held this value throughout the copy that was just made."""
        acquire_fence()
        return is_value(self.view, offset, key, size, version)


def _is_trusted(owner: int, key_file: str) -> bool:
    """Returns True if this process may map a file that belongs to the user ``owner``.

    The owner could truncate the file, which would kill readers of the mapping with SIGBUS. So a
    process trusts only its own user. A root process, such as an engine in a container, also trusts
    the owner of its key file.
    """
    if owner == os.geteuid():
        return True
    try:
        return os.geteuid() == 0 and os.stat(os.path.expanduser(key_file)).st_uid == owner
    except OSError as e:
        raise_if_interrupt(e)
        return False


def is_value(view: memoryview, offset: int, key: bytes, size: int, version: int) -> bool:
    """Returns True if the header before ``offset`` is that of this value."""
    return are_values(view[offset - HEADER_BYTES : offset], [(key, size, version)])[0]


def are_values(headers: wire.Buffer, values: Iterable[tuple[bytes, int, int]]) -> list[bool]:
    """Returns, for each packed header, whether it is committed and matches the corresponding (key,
    size, version)."""
    # The iterator must not hold an export of a memoryview (see ``array_of``), so it gets a copy.
    committed, rows = ObjectState.COMMITTED, HEADER.iter_unpack(bytes(headers))
    return [
        found[:4] == (MAGIC, xxh3_64_intdigest(key), size, version) and found[5] == committed
        for found, (key, size, version) in zip(rows, values, strict=True)
    ]


def _copy(targets: Any, sources: Any, sizes: Sequence[int], summed: bool) -> list[int]:
    if summed:
        return _native.copy_checksums(targets, sources, sizes)
    _native.copy(targets, sources)
    return []


def _map_whole(fd: int, size: int) -> FileMapping:
    mapping = FileMapping(fd, size, writable=False)
    mapping.use_huge_pages()
    return mapping


def host_id() -> int | None:
    """Returns a number that names this boot of the host in all its containers, if available."""
    try:
        return xxh3_64_intdigest(BOOT_ID.read_bytes()) >> 1
    except OSError as e:
        raise_if_interrupt(e)
        return None


def mapped(welcome: wire.Welcome, key_file: str = "") -> SharedArena | None:
    """Maps a node's memory and its index, as far as possible. Returns None for another host's."""
    arena = SharedArena.open(*welcome.arena, key_file) if welcome.arena else None
    if arena is None or not arena.hold(welcome.member.boot):
        return None
    if arena.index is None and welcome.index is not None:
        offset, size, clock_name = welcome.index
        offset_ns = welcome.abilities.clock_offset_ns
        ahead_ns = clock.ahead_ns(clock_name, offset_ns if isinstance(offset_ns, int) else None)
        arena.map_index(offset, size, ahead_ns)
    return arena


def arena_of(welcome: wire.Welcome, key_file: str = "") -> SharedArena | None:
    """Works like ``mapped``, and logs why memory of this host could not be mapped."""
    arena = mapped(welcome, key_file)
    if arena is None and (why := why_not_mapped(welcome, key_file)):
        _warn_once(f"values of p2pkv node {welcome.member} take a slower path than shm: {why}")
    elif arena is not None and arena.index is None and arena.index_error:
        _warn_once(
            f"the index of p2pkv node {welcome.member} is not used, so each local get needs a "
            f"request: {arena.index_error}"
        )
    return arena


@lru_cache(256)
def _warn_once(text: str) -> None:
    log.warning("%s", text)


def is_on_this_host(welcome: wire.Welcome) -> bool:
    """Returns True if the node runs on this host.

    Host ids are compared if both are known. The IP address is only a fallback, because containers
    on one host have different addresses.
    """
    there, here = welcome.abilities.host, host_id()
    if isinstance(there, int) and here is not None:
        return there == here
    return bool(welcome.data) and is_here(welcome.data[0])


def why_not_mapped(welcome: wire.Welcome, key_file: str = "") -> str:
    """Returns why a node's memory could not be mapped and what to do, or "" for another host's."""
    if not welcome.arena or not is_on_this_host(welcome):
        return ""
    path = welcome.arena[0]
    but = f"{ON_THIS_HOST}, but its file {path}"
    try:
        owner = os.lstat(path).st_uid
    except FileNotFoundError:
        return (
            f"{but} is gone, or in another /dev/shm: restart the node, with RemoveIPC=no in "
            "logind.conf; give containers one /dev/shm (--ipc=host)"
        )
    except (OSError, ValueError) as e:
        raise_if_interrupt(e)
        return f"{but} cannot be accessed: {e}"
    if not _is_trusted(owner, key_file):
        remedy = "run both as one user"
        if os.geteuid() == 0 and key_file:
            remedy += f", or let {_user(owner)} own the key file"
        return f"{but} belongs to {_user(owner)}, not {_user(os.geteuid())}: {remedy}"
    if owner != os.geteuid() and not os.access(path, os.R_OK | os.W_OK):
        return f"{but} is not accessible to root: give the container the capability DAC_OVERRIDE"
    return f"{but} cannot be mapped, or was replaced: check its mode, `ulimit -v` and `ulimit -n`"


def _user(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"user {uid}"


def _taken(mapping: FileMapping) -> int:
    """Returns how many leading bytes of the arena are backed by physical pages."""
    return read_behind(mapping.fd, mapping.size)[1]


_mapped: weakref.WeakValueDictionary[tuple[type[SharedArena], int, int, bytes], SharedArena] = (
    weakref.WeakValueDictionary()
)
"""The arenas that this process has mapped, keyed by class, device, inode and proof. The proof is
part of the key because a warm restart keeps the file but changes the proof."""

# In a forked child, ``host.forks`` replaces these mappings with empty memory. Clear the cache, or
# the child's puts would never reach the node's arena.
after_fork(_mapped.clear)


def status_of_commit(status: int) -> int:
    """Translates the status of a COMMIT into the status of its put.

    CONFLICT means that the allocation is gone. It becomes the retryable status MOVING, so that the
    put starts again.
    """
    return Status.MOVING if status == Status.CONFLICT else status


class SharedPut:
    """A put whose values the client writes into extents of the node. ``run`` writes them.

    Raises ProtocolError for a malformed response.
    """

    def __init__(self, arena: NodeMemory, request: Request, body: wire.Allocated) -> None:
        put: Any = request.body
        if len(body.ids) != len(put.keys) or len(body.offsets) != len(put.keys):
            raise ProtocolError(f"{len(body.ids)} allocations for {len(put.keys)} keys")
        if body.statuses and len(body.statuses) != len(put.keys):
            raise ProtocolError(f"{len(body.statuses)} statuses for {len(put.keys)} keys")
        self._source = None if request.payload else request.source
        self._payload, self._all_sizes = request.payload, put.sizes
        self.made = [i for i, id in enumerate(body.ids) if id]
        self.offsets = [body.offsets[i] for i in self.made]
        self.ids = [body.ids[i] for i in self.made]
        self.sizes = [put.sizes[i] for i in self.made]
        self.nbytes = sum(self.sizes)
        self._arena = arena
        self._sum = request.seal is not None
        self._checksums = [put.checksums[i] for i in self.made] if put.checksums else []
        self._statuses = bytearray(body.statuses or len(body.ids))
        self._in_place = request.in_place
        self._there = {i: min(n, 255) or 1 for i, n in enumerate(body.offsets) if not body.ids[i]}
        """Maps each item whose value already existed, and so needs no commit, to its replica
        count."""
        if not all(map(arena.holds, self.offsets, self.sizes)):
            raise ProtocolError("an allocation outside of the arena")

    @property
    def pieces(self) -> Sequence[Any]:
        """Returns the pieces of the values that have an allocation."""
        if len(self.made) == len(self._all_sizes):
            return self._payload
        values = payloads.gathered(self._payload, self._all_sizes)
        return flat([values[i] for i in self.made])

    def run(self) -> None:
        assert isinstance(self._arena, SharedArena)
        if self._source is not None:
            self._source.write(self._arena, self.made, self.offsets)
            if self._sum:
                self._checksums = self._arena.sums(self.offsets, self.sizes)
        else:
            sums = self._arena.write(self.offsets, self.sizes, self.pieces, self._sum)
            self._checksums = sums or self._checksums

    def commit(self) -> wire.Commit:
        """Returns the COMMIT that makes the values visible."""
        return wire.Commit(self.ids, True, self._checksums)

    def reply(self, response: Reply | None = None) -> Reply:
        """Returns the reply for the whole put, given the response to its COMMIT if one was sent."""
        statuses = bytearray(self._statuses)
        committed = (response.body.statuses if response else b"") or bytes(len(self.made))
        if len(committed) != len(self.made):
            raise ProtocolError(f"{len(committed)} statuses for {len(self.made)} commits")
        for i, status in zip(self.made, committed, strict=True):
            # An ``in_place`` put keeps its CONFLICT, because its large allocation would expire
            # again on a retry. It falls back to chunks, which renew the allocation.
            statuses[i] = status if self._in_place else status_of_commit(status)
        copies = self._copies(response.body.copies if response else b"")
        body = wire.Statuses(bytes(statuses) if any(statuses) else b"", copies)
        return Reply(Kind.STATUSES, body, (), response.revision if response else 0)

    def _copies(self, committed: bytes) -> bytes:
        """Returns the number of copies of each key, or empty bytes if each has one."""
        if len(committed) not in (0, len(self.made)):
            raise ProtocolError(f"{len(committed)} numbers of copies for {len(self.made)} commits")
        reported = self._there | dict(zip(self.made, committed, strict=False))
        if not committed and max(reported.values(), default=0) <= 1:
            return b""
        return bytes([reported.get(i, 1) for i in range(len(self._statuses))])


class LocatedValues:
    """Completes a get whose response gives arena offsets for some values. ``run`` copies those
    values, and ``reply`` verifies that they did not change during the copy.

    Raises ProtocolError for a malformed response.
    """

    def __init__(self, arena: MemoryWithHeaders, request: Request, reply: Reply) -> None:
        body: wire.Values = reply.body
        asked: Any = request.body
        self._keys: list[bytes] = asked.keys
        starts: Sequence[int] = () if isinstance(asked, wire.Open) else asked.starts
        _check_lists(len(self._keys), body, bool(starts))
        self._arena = arena
        self._response = reply
        self._located = [i for i, offset in enumerate(body.offsets) if offset]
        self._totals = body.totals or body.sizes
        self._places = [body.offsets[i] for i in self._located]
        if starts:
            self._places = [body.offsets[i] + starts[i] for i in self._located]
        self._sizes = [body.sizes[i] for i in self._located]
        self.nbytes = sum(self._sizes)
        if not all(map(arena.holds, self._places, self._sizes)):
            raise ProtocolError("a value outside of the arena")
        sent = payloads.packed(reply.frames, inline_sizes(body))
        self._sum = any([body.checksums[i] for i in self._located] if body.checksums else ())
        self._sums: list[int] = []
        """The checksums of the located values."""
        self._values: list[bytes | None] | None = None
        self._targets: Sequence[Parts] = ()
        if request.sink is None:
            self._values = [bytes(view) for view in sent]
            return
        targets = request.sink(body)
        for target, view in zip(targets, sent, strict=True):
            if len(view):
                fill(target, view, copy)
        self._targets = [targets[i] for i in self._located]

    def run(self) -> None:
        assert isinstance(self._arena, SharedArena)
        if self._values is None:
            self._sums = self._arena.read(self._places, self._targets, self._sum)
            return
        loaded = [self._arena.load(*at) for at in zip(self._places, self._sizes, strict=True)]
        for i, value in zip(self._located, loaded, strict=True):
            self._values[i] = value
        if self._sum:
            self._sums = checksums_of([memoryview(value) for value in loaded])

    def reply(self) -> Reply:
        """Returns the finished reply.

        A value that changed during the copy gets the status DEFERRED, so that it is requested
        again.
        """
        response, body, values = self._response, self._response.body, self._values
        whole = msgspec.structs.replace(
            body, statuses=self._statuses(), starts=[], offsets=[], versions=[]
        )
        frames = [v for v in values if v] if values is not None else ()
        found = dict(zip(self._located, self._sums, strict=True)) if self._sum else {}
        sums = [found.get(i, 0) for i in range(len(self._keys))] if found else ()
        delivered = values is None
        return Reply(
            response.kind, whole, frames, response.revision, values, delivered, sums, self.nbytes
        )

    def changed(self) -> list[int]:
        """Returns the indexes of the values that changed while they were copied."""
        body, keys, unchanged = self._response.body, self._keys, self._arena.unchanged
        return [
            i
            for i in self._located
            if not unchanged(keys[i], body.offsets[i], self._totals[i], body.versions[i])
        ]

    def _statuses(self) -> bytes:
        body, keys, changed = self._response.body, self._keys, self.changed()
        if not changed:
            return bytes(body.statuses)
        statuses = bytearray(body.statuses or bytes(len(keys)))
        for i in changed:
            statuses[i] = Status.DEFERRED
        return bytes(statuses)


def _check_lists(keys: int, body: wire.Values, ranges: bool) -> None:
    for name in ("sizes", "offsets", "versions", "totals", "statuses", "checksums"):
        given = len(getattr(body, name))
        needed = name in ("sizes", "offsets", "versions") or (name == "totals" and ranges)
        if given != keys and (given or needed):
            raise ProtocolError(f"{given} {name} for {keys} keys")
