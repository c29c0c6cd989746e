"""Reads from local nodes' shared-memory indexes, without sending requests. See index.h."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from struct import Struct
from typing import TYPE_CHECKING, Any, Final

from p2pkv._native.library import array_of, builtin, ffi, lib

if TYPE_CHECKING:
    from typing_extensions import Buffer

STREAMING_MIN: Final = 16 << 20
"""Reads of at least this many bytes use non-temporal stores, which bypass the CPU caches. Smaller
reads are faster with ordinary stores, by up to 10 % between 2 and 8 MiB, because their destination
buffers are still cached from the previous call."""

_MAP, _OPTIONS, _SPAN = Struct("@NNQq"), Struct("@II"), Struct("@II")
_blocks = builtin("p2pkv_py_blocks")
_exists = builtin("p2pkv_py_exists")
_get = builtin("p2pkv_py_get")
_places = builtin("p2pkv_py_places")
_place_rows = builtin("p2pkv_py_place_rows")

acquire_fence = builtin("p2pkv_py_acquire_fence")
"""A memory barrier for use between copying a value and checking its header, so that the CPU cannot
read the header first. It does not release the GIL."""


class Map:
    """Holds a reader's mapping of one node's index and arena."""

    __slots__ = ("_arena", "_index", "arena_bytes", "packed")

    def __init__(self, index: Buffer, arena: Buffer, ahead_ns: int = 0) -> None:
        """Attaches to the index. Raises ValueError if it is not an index with our layout.

        The node's clock is ``ahead_ns`` ahead of this process's.
        """
        self._index, self._arena = array_of(index), array_of(arena)
        at = int(ffi.cast("uintptr_t", self._index))
        if not lib.p2pkv_index_attach(at, len(self._index)):
            raise ValueError("not an index, or one of another layout")
        base = int(ffi.cast("uintptr_t", self._arena))
        self.arena_bytes = len(self._arena)
        self.packed = _MAP.pack(at, base, self.arena_bytes, ahead_ns)

    @property
    def alive(self) -> bool:
        """Returns True if the node is running and publishes this index."""
        return bool(lib.p2pkv_index_alive(int(ffi.cast("uintptr_t", self._index))))


class Reader:
    """Reads through the indexes of several local nodes. It is immutable and thread-safe.

    Keys may be str (UTF-8) or bytes. Each method reports the keys that it could not resolve, which
    the caller must request from their primaries. That happens if no local node serves the key, if
    the lookup cannot be trusted (for example, the entry has expired or keeps changing), or if the
    key or its destination buffer is invalid."""

    __slots__ = ("_packed", "maps")

    def __init__(self, maps: Sequence[Map], hot: bool = True, verifies: bool = False) -> None:
        """With ``hot``, hot copies are read too. With ``verifies``, checksums are verified."""
        self.maps = tuple(maps)
        self._packed = b"".join(m.packed + _OPTIONS.pack(hot, verifies) for m in self.maps)

    def exists(self, keys: list[Any]) -> bytes:
        """Returns a byte for each key: 0 if absent, 1 if present, 2 to query its primary."""
        result: bytes = _exists(self._packed, keys)
        return result

    def peek(self, keys: list[Any]) -> bytes:
        """Works like ``exists``, but does not show in the nodes' metrics."""
        result: bytes = _exists(self._packed, keys, None)
        return result

    def blocks(
        self, spans: Iterable[tuple[Sequence[bytes], Sequence[bytes]]], marks: bool
    ) -> bytes:
        """Looks up KV blocks without building their keys in Python.

        A span has a key prefix for each shard, which includes the hash tag, and block hashes. A key
        is a prefix followed by a hash in hex. Returns a byte for each block, as ``exists`` does for
        its first shard that is not present, or 3 if only a disk can have that shard. With
        ``marks``, the values found count as used.
        """
        sizes, parts = [], list[bytes]()
        for prefixes, hashes in spans:
            sizes.append(_SPAN.pack(len(prefixes), len(hashes)))
            parts += prefixes
            parts += hashes
        result: bytes = _blocks(self._packed, b"".join(sizes), parts, marks)
        return result

    def places(self, keys: list[Any]) -> list[tuple[int, int, int, int] | None]:
        """Locates values in shared memory, for a caller that copies them itself.

        Returns (index into ``maps``, arena offset, size, version) for each key, or None if the
        value was not found and the key's primary must be queried. Each value found counts as read,
        for eviction and metrics. Values are not pinned, so a copy is valid only if the value's
        header still has this version afterwards."""
        result: list[tuple[int, int, int, int] | None] = _places(self._packed, keys)
        return result

    def place_rows(self, keys: list[Any]) -> bytes:
        """Works like ``places``, and returns five 64-bit numbers for each key: the map's number or
        -1, the offset, the key's hash, the size and the version."""
        result: bytes = _place_rows(self._packed, keys)
        return result

    def get(
        self,
        keys: list[Any],
        bytes_max: int = 1 << 62,
        targets: list[Any] | Callable[[int], memoryview] | None = None,
        ranges: list[Any] | None = None,
        pools: Any = None,
        threads: int = 1,
        streaming_min: int = STREAMING_MIN,
    ) -> tuple[list[Any], list[int]]:
        """Returns a result for each key, and the positions of the keys that need a request.

        A result is the value as bytes or, with ``targets``, the number of bytes that were copied to
        the key's target. It is None for a miss. At most ``bytes_max`` bytes are copied in all.

        A target is a writable buffer, an (address, length) in ``pools``, or a list or tuple of
        those. It may have been written to even if the primary must be queried. ``ranges`` has an
        (offset, length) for each key. If ``targets`` is a function, it allocates the memory for
        each value, which is then the result.
        """
        result: tuple[list[Any], list[int]] = _get(
            self._packed, keys, targets, ranges, pools, bytes_max, threads, streaming_min
        )
        return result
