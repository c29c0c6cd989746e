"""Reads the shared-memory indexes of the local nodes, without sending a request.

The index is a node's hash table of keys (``_native/index.h``). The node sends its location when it
lets a client map its memory. The client sends an ordinary request to the key's node if the index
cannot resolve the key, or is temporarily unusable.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import Any, Final
from weakref import WeakSet

from p2pkv._native.index import Reader
from p2pkv.calls.operations.routing import THERE, ValuePlace
from p2pkv.config import ClientConfig
from p2pkv.host.forks import after_fork
from p2pkv.protocol.checksums import READING
from p2pkv.protocol.requests import Peer
from p2pkv.protocol.wire import Checksums
from p2pkv.transport.shared_memory import SharedArena

ANY_BYTES: Final = 1 << 62


_all: WeakSet[LocalIndexes] = WeakSet()


def _forget_all() -> None:
    """Drops all readers in a forked process, where the parent's mappings are empty."""
    for published in _all:
        published.reader = None


after_fork(_forget_all)


class LocalIndexes:
    """The indexes that a client has mapped. Thread-safe."""

    __slots__ = ("__weakref__", "_arenas", "_closed", "_lock", "_options", "bytes_max", "reader")

    def __init__(self, config: ClientConfig, bytes_max: int = ANY_BYTES) -> None:
        """One call copies at most ``bytes_max`` bytes through the indexes. The remaining values are
        requested from their nodes."""
        self._options = config.read == "any", READING.get(config.checksums) == Checksums.ALL
        self.bytes_max = bytes_max
        # Reentrant, because Python 3.14 can leave a lock held after a signal handler raises
        # (CPython bug 148874).
        self._lock = threading.RLock()
        self._closed = False
        self._arenas: dict[Peer, SharedArena] = {}
        self.reader: Reader | None = None
        """This is None while no index is mapped."""
        _all.add(self)

    def add(self, peer: Peer, arena: SharedArena) -> None:
        """Starts reading this node's index, and drops those of nodes that have exited."""
        with self._lock:
            if not self._closed:
                self._arenas[peer] = arena
                self._look()

    def prune(self) -> None:
        """Drops the indexes of nodes that have exited."""
        with self._lock:
            if not all(arena.index and arena.index.alive for arena in self._arenas.values()):
                self._look()

    def _look(self) -> None:
        self._arenas = {
            peer: arena
            for peer, arena in self._arenas.items()
            if arena.index is not None and arena.index.alive
        }
        maps = [arena.index for arena in self._arenas.values() if arena.index is not None]
        self.reader = Reader(maps, *self._options) if maps else None

    def close(self) -> None:
        """Drops all indexes for good, even if a call that is still connecting adds one later."""
        with self._lock:
            self._closed = True
            self._arenas = {}
            self.reader = None

    def __len__(self) -> int:
        return len(self._arenas)

    def in_memory(self, keys: list[bytes]) -> list[bool]:
        """Returns whether each key is in a local index, without affecting lookup metrics or
        eviction order."""
        if (reader := self.reader) is None:
            return [False] * len(keys)
        return list(map(THERE.__eq__, reader.peek(keys)))

    def blocks(
        self, spans: Sequence[tuple[Sequence[bytes], Sequence[bytes]]], marks: bool
    ) -> bytes:
        """See ``Reader.blocks``."""
        return (self.reader or Reader([])).blocks(spans, marks)

    def places(self, keys: list[bytes]) -> list[ValuePlace | None]:
        """Returns where each value is stored, or None for a key whose owner must be queried."""
        with self._lock:
            reader, arenas = self.reader, list(self._arenas.values())
        if reader is None:
            return [None] * len(keys)
        new = tuple.__new__  # The constructor of a named tuple would be a Python call for each key.
        return [at and new(ValuePlace, (arenas[at[0]], *at[1:])) for at in reader.places(keys)]

    def place_rows(self, keys: list[bytes]) -> tuple[list[SharedArena], bytes]:
        """Returns the memory of each map, and the rows of ``Reader.place_rows``."""
        with self._lock:
            reader, arenas = self.reader, list(self._arenas.values())
        return (arenas, reader.place_rows(keys)) if reader else ([], Reader([]).place_rows(keys))

    def copy(self, keys: list[bytes], targets: list[Any], pools: Any, threads: int) -> list[Any]:
        """Copies local values into targets. Returns each size, or None for a value that was not
        copied."""
        if (reader := self.reader) is None:
            return [None] * len(keys)
        return reader.get(keys, self.bytes_max, targets, None, pools, threads)[0]

    def memories(self) -> list[SharedArena]:
        with self._lock:
            return list(self._arenas.values())

    def memory_of(self, peer: Peer) -> SharedArena | None:
        """Returns the memory of a node whose index is being read, and otherwise None."""
        arena = self._arenas.get(peer)
        return arena if arena is not None and arena.index and arena.index.alive else None
