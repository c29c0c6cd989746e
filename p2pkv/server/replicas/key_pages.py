"""Compact containers that hold a snapshot's millions of keys without an object per key.

A Python set of that size blocks the event loop whenever it is resized, freed, or scanned by the
garbage collector.

Does no I/O.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator
from hashlib import blake2b
from typing import Any, Final, Generic, TypeVar

from msgspec import msgpack

from p2pkv.store.backlog import Job

PAGE_ITEMS: Final = 1024
FREED_AT_ONCE: Final = 1024
"""One step of incremental cleanup frees this many hash groups, or an eighth as many pages."""

T = TypeVar("T")


class PagedList(Generic[T]):
    """A list that is read page by page, and whose full pages are compressed."""

    def __init__(self, page_type: type[list[T]]) -> None:
        self._decode: Any = msgpack.Decoder(page_type).decode
        self._full: list[bytes] = []
        self._last: list[T] = []

    def append(self, item: T) -> None:
        self._last.append(item)
        if len(self._last) >= PAGE_ITEMS:
            self._full.append(zlib.compress(msgpack.encode(self._last), 1))
            self._last = []

    def __iter__(self) -> Iterator[list[T]]:
        for page in self._full:
            yield self._decode(zlib.decompress(page))
        yield self._last[:]

    def free(self) -> Job:
        while self._full:
            yield FREED_AT_ONCE
            del self._full[-FREED_AT_ONCE // 8 :]


class KeySet:
    """A set of keys, which are told apart by a hash of 112 bits."""

    def __init__(self) -> None:
        self.pages = PagedList(list[bytes])
        self._hashes: dict[bytes, bytes] = {}
        """Hash groups: maps a two-byte hash prefix to the concatenated remainders of its hashes."""

    def add(self, key: bytes) -> bool:
        """Adds the key, and returns True if it is new."""
        digest = blake2b(key, digest_size=14).digest()
        head, rest = digest[:2], digest[2:]
        if rest in (known := self._hashes.get(head, b"")):
            return False
        self._hashes[head] = known + rest
        self.pages.append(key)
        return True

    def update(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            self.add(key)

    def free(self) -> Job:
        yield from self.pages.free()
        while len(self._hashes) > FREED_AT_ONCE:
            yield FREED_AT_ONCE
            for _ in range(FREED_AT_ONCE):
                self._hashes.popitem()
