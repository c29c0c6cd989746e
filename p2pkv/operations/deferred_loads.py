"""Lookups that leave it to their caller which values come up from disk.

A hit ends at its first gap, which may lie in another message or on another node. So only the caller
knows what is worth loading, once it has all answers. A hit in memory needs no second message.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

LEFT_ON_DISK: ContextVar[set[bytes] | None] = ContextVar("left_on_disk", default=None)
"""Holds the set that ``deferred_loads`` yields, or None outside of it."""


@contextmanager
def deferred_loads() -> Iterator[set[bytes]]:
    """Makes this thread's ``batch_exists(prefetch=True)`` load nothing. The yielded set gets the
    keys that it would have loaded. A node of version 0.5 loads them anyway, and reports none."""
    on_disk: set[bytes] = set()
    token = LEFT_ON_DISK.set(on_disk)
    try:
        yield on_disk
    finally:
        LEFT_ON_DISK.reset(token)
