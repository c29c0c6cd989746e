"""Foresees what SGLang's GPU will evict, so that it can be saved again first. Pure.

SGLang tells a storage nothing of its evictions. But it evicts the nodes of its tree about in the
order in which requests have released them, and each prompt from its end. A node that a waiting
request has matched stays longer. A wrong forecast costs a needless save or a miss.

All ranks must save the same nodes, so nothing here depends on the time or on the store.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable, Iterable, Sequence
from typing import NamedTuple

AHEAD = 0.15
"""This fraction of the GPU's pool is saved ahead of its evictions, as under vLLM."""


class _Node(NamedTuple):
    tokens: int
    is_owed: bool
    """True if the store may have been told that the node's pages are redundant."""


class EvictionForecast:
    """The GPU's pool has so many ``tokens``."""

    def __init__(self, tokens: int) -> None:
        self._pool = tokens
        self._nodes: OrderedDict[Hashable, _Node] = OrderedDict()
        """The released nodes that were not due yet, from the one that is evicted first."""
        self._tokens = 0
        self._probation = 1
        """So many tokens must still become due while running requests leave room. A new engine
        thus fills its pool first, and one that was crowded turns it over once."""

    @property
    def keeps_up(self) -> bool:
        """Returns True if pages may be redundant, since they stay long enough for a late save."""
        return self._probation <= 0

    def held(self, nodes: Iterable[Hashable]) -> bool:
        """Notes that a running request holds these nodes. Returns True if they are owed a save."""
        taken = [self._nodes.pop(node) for node in nodes if node in self._nodes]
        self._tokens -= sum(node.tokens for node in taken)
        return self.keeps_up or any(node.is_owed for node in taken)

    def released(self, path: Sequence[tuple[Hashable, int]], *, is_owed: bool) -> None:
        """Notes the end of a request. ``path`` has its nodes from the root on, and their tokens."""
        is_owed |= self.held(node for node, _ in path)
        for node, tokens in reversed(path):
            self._nodes[node] = _Node(tokens, is_owed)
            self._tokens += tokens

    def take_due(self, unheld: int, wanted: int) -> list[Hashable]:
        """Returns the nodes that are to be saved now.

        ``unheld`` tokens of the pool are free or can be evicted, and the next requests lack
        ``wanted`` ones.
        """
        ahead, due = int(AHEAD * self._pool), []
        while self._nodes and unheld - self._tokens < ahead + wanted:
            name, node = self._nodes.popitem(last=False)
            self._tokens -= node.tokens
            self._probation -= node.tokens
            if node.is_owed:
                due.append(name)
        if unheld < ahead:
            self._probation = self._pool
        return due
