"""Tracks *lent* memory: regions that clients from before a warm restart may still access.

A local client accesses the node's shared memory without contacting the node: it fills memory that
is reserved for its puts, holds zero-copy views, and reads the index. It may continue to do so after
the node has restarted, because it may have been paused during a copy. The new process therefore
does not reuse these regions until the locks in ``host/mapping_locks.py`` prove that no client can
access them.

If a changed ``memory_limit_bytes`` would split such a region, the node uses only the memory below
the region until the next restart. The node starts empty if that would cost more than 1/16 of the
limit, or if more than half of its memory is lent (``server/lifecycle/warm_restart.py``).
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from typing import Final

from p2pkv.host import mapping_locks
from p2pkv.protocol.arena_layout import GRANULE
from p2pkv.store import prefaulting
from p2pkv.store.arena import BEHIND_BYTES
from p2pkv.store.dormant_values import Part
from p2pkv.store.kept_memory import LentPart

FOR_GOOD: Final = 0
"""A boot number that no node has. Memory kept by version 0.3 uses it for parts lent to 0.2 clients.
Those clients take no lock, so the parts stay lent permanently."""
NOBODY: Final = (1 << 62) - 1
"""A boot number that no client locks, so the next ``take_returned`` frees its regions."""


class StaleMappings:
    """Maps each lent region to the node boots whose clients may still access it."""

    def __init__(self, parts: Iterable[LentPart] = ()) -> None:
        self.boots: dict[Part, frozenset[int]] = {(p.start, p.length): p.boots for p in parts}

    def add(self, parts: Iterable[Part], boot: int) -> None:
        for part in parts:
            self.boots[part] = self.boots.get(part, frozenset()) | {boot}

    def take_returned(self, fd: int) -> list[Part]:
        """Forgets the parts that nobody can access any more, and returns them."""
        boots = frozenset().union(*self.boots.values())
        gone = {boot for boot in boots - {FOR_GOOD} if not mapping_locks.is_held(fd, boot)}
        if not gone:
            return []
        left = {part: boots - gone for part, boots in self.boots.items()}
        self.boots = {part: boots for part, boots in left.items() if boots}
        return [part for part, boots in left.items() if not boots]

    def within(self, start: int, end: int) -> list[Part]:
        """Returns in ascending order the parts that overlap a range of the file."""
        return sorted((at, length) for at, length in self.boots if at < end and at + length > start)

    def gaps(self, start: int, end: int) -> Iterator[Part]:
        """Yields the parts of a range of the file that are not lent."""
        for at, length in [*self.within(start, end), (end, 0)]:
            if at > start:
                yield start, at - start
            start = at + length

    def arena_bytes(self, limit: int) -> int:
        """Returns the largest arena size up to ``limit`` that splits no lent region.

        The arena's trailer (``BEHIND_BYTES``) must not overlap a lent region either.
        """
        for at, length in reversed(self.within(0, limit + BEHIND_BYTES)):
            if at + length > limit & -GRANULE:
                limit = (at - BEHIND_BYTES) & -GRANULE
        return limit

    def take_pages(self, fd: int, taken: int, size: int) -> int:
        """Allocates pages from offset ``taken`` to the end of the last lent region below ``size``.

        The store can only set aside memory that is backed by pages. Returns the new page-backed
        size. Raises OSError.
        """
        parts = self.within(taken, size)
        end = max((at + length for at, length in parts), default=taken)
        for gap in self.gaps(taken, end):
            prefaulting.allocate(fd, *gap)
        for part in parts:  # An old index is sparse, and ``allocate`` might zero live data.
            os.posix_fallocate(fd, *part)
        return end

    def listed(self) -> list[LentPart]:
        return [LentPart(*part, boots) for part, boots in sorted(self.boots.items())]
