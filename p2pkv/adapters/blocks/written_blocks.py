"""Remembers which blocks were written back recently. Does no I/O.

Under exclusive caching, a lookup does not find the blocks that only the engine's cache has. If it
evicts them while the request waits, the store has them by then, and the lookup must be repeated.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from itertools import islice


class WrittenBlocks:
    """The names of the last ``blocks_max`` blocks that were written back, or a few more."""

    def __init__(self, blocks_max: int) -> None:
        self.count = 0
        """The number of calls of ``add``. Other threads may read it."""
        self._blocks_max, self._blocks = blocks_max, 0
        self._batches: deque[frozenset[bytes]] = deque()

    def add(self, names: Iterable[bytes]) -> None:
        self._batches.appendleft(frozenset(names))
        self._blocks += len(self._batches[0])
        self.count += 1
        while self._blocks - len(self._batches[-1]) >= self._blocks_max:
            self._blocks -= len(self._batches.pop())

    def has_any(self, names: Sequence[bytes], since: int) -> bool:
        """Returns False if none of the blocks was added after ``count`` had the value ``since``."""
        newer = self.count - since
        if newer > len(self._batches):
            return True
        return not all(batch.isdisjoint(names) for batch in islice(self._batches, newer))
