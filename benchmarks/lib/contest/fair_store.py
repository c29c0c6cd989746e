"""The store of the arm ``fair``, which keeps the hashes of blocks and none of their bytes.

It has the blocks that the engines have evicted, and knows those in their caches. So an engine also
finds what another one holds, and no block needs room in two places. ``fair`` has its connector.
"""

from __future__ import annotations

import multiprocessing
import secrets
import threading
from collections import OrderedDict, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from functools import cache
from itertools import takewhile
from multiprocessing.managers import BaseManager
from typing import Any, NamedTuple


class Change(NamedTuple):
    """An engine has cached or reused a block, or else has evicted it."""

    block: bytes
    is_cached: bool


class FairStore:
    """Holds ``capacity`` blocks, and evicts the least recently used. It is thread-safe."""

    def __init__(self, capacity: int) -> None:
        self._capacity, self._lock = capacity, threading.Lock()
        self._stored: OrderedDict[bytes, None] = OrderedDict()
        self._owners: dict[bytes, str] = {}
        """The engine that last used each cached block. Any other engine's copy is redundant."""
        self._taken: defaultdict[str, list[bytes]] = defaultdict(list)
        """The blocks that others have taken over from each engine since its last update."""

    def find(self, blocks: Sequence[bytes]) -> int:
        """Returns the length of the prefix that the store and the engines have together."""
        with self._lock:
            return len(list(takewhile(lambda b: b in self._stored or b in self._owners, blocks)))

    def touch(self, blocks: Sequence[bytes]) -> None:
        """Marks a prompt as used. Its end will be evicted before its start."""
        with self._lock:
            for block in reversed(blocks):
                if block in self._stored:
                    self._stored.move_to_end(block)

    def update(self, engine: str, changes: Iterable[Change]) -> list[bytes]:
        """Returns the engine's blocks that have become redundant, which it should evict first.

        The store evicts only after all changes, so a load makes room for what it has displaced.
        """
        with self._lock:
            for block, is_cached in changes:
                owner = self._owners.get(block, engine)
                if is_cached:
                    self._stored.pop(block, None)
                    self._owners[block] = engine
                    if owner != engine:
                        self._taken[owner].append(block)
                elif owner == engine:
                    self._owners.pop(block, None)
                    self._stored[block] = None
            while len(self._stored) > self._capacity:
                self._stored.popitem(last=False)
            return [b for b in self._taken.pop(engine, ()) if self._owners.get(b) != engine]


@cache
def _shared_store(capacity: int) -> FairStore:
    return FairStore(capacity)


class _Server(BaseManager):
    """Gives all its clients the same store."""


_Server.register("store", _shared_store)


def start_server(stack: ExitStack) -> dict[str, Any]:
    """Starts a process through which engines share a store. Returns their options for it."""
    key = secrets.token_hex()
    # The benchmark has threads, so it must not fork.
    server = _Server(authkey=key.encode(), ctx=multiprocessing.get_context("spawn"))
    return {"address": stack.enter_context(server).address, "key": key}


def open_store(options: Mapping[str, Any]) -> FairStore:
    """Takes the connector's options. Without those of a server, the store is the caller's own."""
    if "address" not in options:
        return FairStore(options["blocks"])
    server: Any = _Server(options["address"], options["key"].encode())
    server.connect()
    store: FairStore = server.store(options["blocks"])
    return store
