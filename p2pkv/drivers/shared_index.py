"""Reading what nodes on this host publish, without asking them.

A node tells a client, with its memory, where its index lies (see ``_native/index.h``). What that
does not tell, or must not be taken from there at the moment, is left to its owner.
"""

from __future__ import annotations

import os
import threading
from typing import Any, Final
from weakref import WeakSet

from p2pkv._native.index import Reader
from p2pkv.config import ClientConfig
from p2pkv.operations.routing import Known, ValuePlace, unknown
from p2pkv.protocol.checksums import READING
from p2pkv.protocol.requests import Peer
from p2pkv.protocol.wire import Checksums
from p2pkv.transport.shared_memory import SharedArena

ANY_BYTES: Final = 1 << 62


_all: WeakSet[Published] = WeakSet()


def _forget_all() -> None:
    """In a forked process everything is left to the clients' drivers, which say what is wrong."""
    for published in _all:
        published.reader = None


os.register_at_fork(after_in_child=_forget_all)


class Published:
    """The indexes that a client has mapped. For any thread."""

    __slots__ = ("__weakref__", "_arenas", "_closed", "_lock", "_options", "bytes_max", "reader")

    def __init__(self, config: ClientConfig, bytes_max: int = ANY_BYTES) -> None:
        """``bytes_max``: values of more bytes together are left to their owners."""
        self._options = config.read == "any", READING.get(config.checksums) == Checksums.ALL
        self.bytes_max = bytes_max
        self._lock = threading.Lock()
        self._closed = False
        self._arenas: dict[Peer, SharedArena] = {}
        self.reader: Reader | None = None
        """None: there is nothing to look at."""
        _all.add(self)

    def add(self, peer: Peer, arena: SharedArena) -> None:
        """From here on the index of this node is looked at; those that have ended no more."""
        with self._lock:
            if not self._closed:
                self._arenas[peer] = arena
                self._look()

    def prune(self) -> None:
        """Those of nodes that have ended are looked at no more."""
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
        """Everything is left to the driver for good, also if a call is still connecting."""
        with self._lock:
            self._closed = True
            self._arenas = {}
            self.reader = None

    def __len__(self) -> int:
        return len(self._arenas)

    def exists(self, keys: list[Any]) -> bytes:
        """For each key, str or bytes, ABSENT, THERE or ASK. Empty: there is no index."""
        reader = self.reader
        return reader.exists(keys) if reader else b""

    def get(self, keys: list[Any]) -> Known:
        """The values, None for one that is not there."""
        reader = self.reader
        return reader.get(keys, self.bytes_max) if reader else unknown(len(keys))

    def get_into(self, keys: list[Any], targets: list[Any]) -> Known:
        """The size of each value that is now in its target, one buffer for each; None for one that
        is not there."""
        reader = self.reader
        return reader.get_into(keys, targets, self.bytes_max) if reader else unknown(len(keys))

    def places(self, keys: list[bytes]) -> list[ValuePlace | None]:
        """Where the values lie; None: ask."""
        with self._lock:
            reader, arenas = self.reader, list(self._arenas.values())
        if reader is None:
            return [None] * len(keys)
        found = reader.places(keys)
        return [None if at is None else ValuePlace(arenas[at[0]], *at[1:]) for at in found]

    def memory_of(self, peer: Peer) -> SharedArena | None:
        """The memory of this node, if it is looked at."""
        arena = self._arenas.get(peer)
        return arena if arena is not None and arena.index and arena.index.alive else None
