"""The near cache: a client-side cache of write-once values and byte ranges. Thread-safe, no I/O.

A write-once value cannot change, but it can be removed. A cached copy is served for ``age_max_ns``
(the setting ``near_cache_s``), counted from the start of the get that fetched it. This bounds its
staleness after the value expires or another client deletes it. This client's own writes drop their
keys from the cache before they return, and also prevent in-flight gets from caching the old value.

Each path of a write does that in one place: ``NearCache.after`` for operations in Python,
``calls/drivers/fast_path.py`` for native calls, and ``calls/drivers/coalescing.py`` for coalesced
ones.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import TypeVar

from p2pkv.protocol.requests import Operation

T = TypeVar("T")
Span = tuple[int, int]
"""The first byte and the length of a range. A length of -1 means up to the end."""
WHOLE: Span = (0, -1)
ENTRY_BYTES = 768
"""The most memory that Python takes for an entry besides its key and value."""


class NearCache:
    """An LRU cache of values and byte ranges. A range hits if exactly that range, or the whole
    value, is cached."""

    def __init__(self, bytes_max: int, age_max_ns: int) -> None:
        self.bytes = 0
        self.bytes_max = bytes_max
        self._age_max = age_max_ns
        self._entries: OrderedDict[tuple[bytes, Span], tuple[bytes, int]] = OrderedDict()
        self._spans: dict[bytes, set[Span]] = {}
        self._fetches: dict[int, set[bytes]] = {}
        # It is reentrant, since the garbage collector may finalize a write at any moment.
        self._lock = threading.RLock()

    def get(self, key: bytes, span: Span, now: int) -> bytes | None:
        with self._lock:
            if (value := self._unexpired(key, span, now)) is not None:
                return value
            if (value := self._unexpired(key, WHOLE, now)) is None:
                return None
        start, length = span
        end = len(value) if length < 0 else start + length
        return value[start:end] if start <= end <= len(value) else None

    @contextmanager
    def fetching(self, keys: Iterable[bytes]) -> Iterator[set[bytes]]:
        """A context manager for an in-flight get. Yields the set of its keys that may still be
        cached.

        This client's concurrent writes remove their keys from the set. Pass the set to ``put``, so
        that it skips stale values.
        """
        fetch = set(keys)
        self._fetches[id(fetch)] = fetch
        try:
            yield fetch
        finally:
            del self._fetches[id(fetch)]

    def put(
        self, fetch: set[bytes], key: bytes, span: Span, value: bytes | memoryview, asked_ns: int
    ) -> None:
        with self._lock:
            if key not in fetch or _size(key, value) > self.bytes_max:
                return
            self._drop(key, span)
            self._entries[key, span] = bytes(value), asked_ns
            self._spans.setdefault(key, set()).add(span)
            self.bytes += _size(key, value)
            while self.bytes > self.bytes_max:
                self._drop(*next(iter(self._entries)))

    def after(self, write: Operation[T], keys: Sequence[bytes] | None) -> Operation[T]:
        """Runs the write, and then discards its keys regardless of the outcome."""
        try:
            return (yield from write)
        finally:
            self.discard(keys)

    def discard(self, keys: Sequence[bytes] | None) -> None:
        """Drops these keys, or all for None, and keeps gets in flight from caching them."""
        with self._lock:
            for fetch in list(self._fetches.values()):
                fetch.difference_update(fetch if keys is None else keys)
            for key in list(self._spans) if keys is None else keys:
                for span in list(self._spans.get(key, ())):
                    self._drop(key, span)

    def _unexpired(self, key: bytes, span: Span, now: int) -> bytes | None:
        entry = self._entries.get((key, span))
        if entry is None or now - entry[1] > self._age_max:
            return None
        self._entries.move_to_end((key, span))
        return entry[0]

    def _drop(self, key: bytes, span: Span) -> None:
        if (entry := self._entries.pop((key, span), None)) is not None:
            self.bytes -= _size(key, entry[0])
            self._spans[key].remove(span)
            if not self._spans[key]:
                del self._spans[key]


def _size(key: bytes, value: bytes | memoryview) -> int:
    return len(key) + len(value) + ENTRY_BYTES
