"""Predicts which pages SGLang will evict from the GPU next, so they can be saved in time.

Under exclusive caching, the store may have dropped pages that the GPU still has. ``write_backs.py``
uses this prediction to save them again (a *write-back*) before the GPU evicts them too.

SGLang does not report evictions to a storage backend. However, it evicts radix tree nodes roughly
in the order in which requests released them, and each prompt tail first. A match by a waiting
request counts as a release. A wrong prediction costs an unnecessary save or a miss.

All ranks must save the same tree nodes, so nothing here depends on the time or on one rank's view
of the store.

Does no I/O.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable, Iterable, Sequence
from itertools import accumulate
from typing import NamedTuple

MARGIN = 0.1
"""Write-backs run ahead of the next requests' needs by this fraction of the GPU's pool.

These pages take memory in both caches. But a request that hits in SGLang's own cache starts without
notice. It may lock pages that were written back, so that the next
ones are evicted instead.
"""


class _Node(NamedTuple):
    tokens: int
    is_owed: bool
    """True if the node is dirty: its pages may have been marked as redundant in the store."""
    needs_nothing: bool = False
    """True if it was written back or is held, and only takes its place in the order."""


class Due(NamedTuple):
    """A tree node that must be written back."""

    tokens: int
    position: int
    """The tokens of all nodes that have left the forecast's front before it."""


class EvictionForecast:
    """Models the eviction order of radix tree nodes in a GPU pool of ``tokens`` tokens."""

    def __init__(self, tokens: int) -> None:
        self._pool = tokens
        self._nodes: OrderedDict[Hashable, _Node] = OrderedDict()
        """The released tree nodes not yet due for a write-back, in predicted eviction order."""
        self._tokens = self._position = 0
        self.is_exclusive = False
        """True while any rank uses exclusive caching. The ranks vote on it."""

    def held(self, nodes: Iterable[Hashable]) -> bool:
        """Removes tree nodes that a running request has locked from the eviction order. Returns
        True if they will need a write-back after their release."""
        taken = [self._nodes.pop(node) for node in nodes if node in self._nodes]
        self._tokens -= sum(node.tokens for node in taken)
        return self.is_exclusive or any(node.is_owed for node in taken)

    def released(self, path: Sequence[tuple[Hashable, int]], *, is_owed: bool) -> None:
        """Appends a finished request's tree nodes to the eviction order, tail first.

        ``path`` has (node, token count) pairs from the root on. ``is_owed`` marks them as dirty.
        """
        is_owed |= self.held(node for node, _ in path)
        for node, tokens in reversed(path):
            self._nodes[node] = _Node(tokens, is_owed)
            self._tokens += tokens

    def matched(self, path: Sequence[tuple[Hashable, int]]) -> None:
        """Moves the tree nodes that a waiting request has matched to the end of the order. Others
        are then evicted in place of those that were written back."""
        for name, tokens in reversed(path):
            if name not in self._nodes:
                self._nodes[name] = _Node(tokens, is_owed=False, needs_nothing=True)
                self._tokens += tokens
            self._nodes.move_to_end(name)

    def take_due(self, unheld: int, wanted: int) -> dict[Hashable, Due]:
        """Returns the tree nodes that are close to eviction, and must be written back now.

        ``unheld`` is the number of free or evictable tokens in the GPU pool, and ``wanted`` the
        number that the next requests will allocate. In a saturated engine, tree nodes are thus due
        as soon as they are released.
        """
        ahead, due = int(MARGIN * self._pool), {}
        while self._nodes and unheld - self._tokens < ahead + wanted:
            name, node = self._nodes.popitem(last=False)
            self._tokens -= node.tokens
            if node.is_owed or (self.is_exclusive and not node.needs_nothing):
                due[name] = Due(node.tokens, self._position)
            self._position += node.tokens
        return due

    def tokens_before(self, due: Due, unheld: int) -> int:
        """Returns how many tokens SGLang can at least allocate before it evicts this node."""
        return unheld - self._tokens - (self._position - due.position)

    def take_newest(self, tokens: float) -> list[Hashable]:
        """Empties the forecast for a final write-back. If any tree node is dirty, returns the
        newest nodes that fit into ``tokens``, oldest first."""
        nodes, self._nodes, self._tokens = self._nodes, OrderedDict(), 0
        if not any(node.is_owed for node in nodes.values()):
            return []
        totals = accumulate(node.tokens for node in reversed(nodes.values()))
        newest = [name for name, n in zip(reversed(nodes), totals, strict=True) if n <= tokens]
        return newest[::-1]
