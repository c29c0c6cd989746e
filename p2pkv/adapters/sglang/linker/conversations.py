"""Tracks the paths of SGLang's radix tree that requests have left. Does no I/O.

A *conversation* is the path of a request, until a later request continues it. It is *dirty* if the
store may lack its pages, and then needs a write-back before SGLang evicts it. All ranks have the
same conversations.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace

from p2pkv.adapters.blocks.request_blocks import RequestBlocks

CHECKPOINTS_KEPT = 3
"""A conversation keeps the windows and states of its output's end, its prompt's end, and the turn
before, from which a regenerated or edited turn continues."""


@dataclass(eq=False)
class Conversation:
    node: int
    """The tree node at its end."""
    hashes: list[bytes]
    anchor: int
    """A later prompt with these many of its pages continues it, whatever became of its output."""
    is_dirty: bool
    blocks: RequestBlocks | None = None
    """Where its pages are stored, or will be. Only the leader knows that."""
    checkpoints: list[int] = field(default_factory=list)
    """The positions whose windows and states are worth keeping, in ascending order."""
    start: int = 0
    """A later conversation has the pages before this position, and will write them back."""

    def up_to(self, node: int, end: int) -> Conversation:
        """Returns the part before position ``end``, at which that tree node ends."""
        hashes, checkpoints = self.hashes[:end], [at for at in self.checkpoints if at <= end]
        return replace(
            self, node=node, hashes=hashes, anchor=min(self.anchor, end), checkpoints=checkpoints
        )

    def common(self, hashes: Sequence[bytes], start: int = 0) -> int:
        """Returns the position at which ``hashes``, which begin at ``start``, leave this path."""
        own, stop = self.hashes, min(len(self.hashes), start + len(hashes))
        return start + bisect_left(
            range(start, stop), True, key=lambda at: own[at] != hashes[at - start]
        )


class Conversations:
    def __init__(self) -> None:
        self._by_node: dict[int, Conversation] = {}
        self._by_anchor: dict[bytes, Conversation] = {}
        self._dirty: set[Conversation] = set()

    @property
    def are_any_dirty(self) -> bool:
        return bool(self._dirty)

    def newest_first(self) -> Iterator[Conversation]:
        return reversed(list(self._by_node.values()))

    def has(self, conversation: Conversation) -> bool:
        return self._by_node.get(conversation.node) is conversation

    def at(self, nodes: Iterable[int]) -> list[Conversation]:
        return [self._by_node[node] for node in nodes if node in self._by_node]

    def add(self, new: Conversation, nodes: Iterable[int]) -> list[int]:
        """Adds a conversation, whose path has these ``nodes``. Returns the positions of the
        checkpoints that it has outdated."""
        earlier = self.at(nodes)
        for old in earlier:
            self.remove(old)
        for name in sorted(self._by_anchor.keys() & new.hashes):
            old = self._by_anchor.pop(name)
            old.start = old.common(new.hashes)
            earlier.append(old)
        ends = set(new.checkpoints)
        for old in earlier:
            ends.update(end for end in old.checkpoints if end <= (old.start or len(old.hashes)))
        ordered = sorted(ends)
        new.checkpoints = ordered[-CHECKPOINTS_KEPT:]
        self._by_node[new.node] = new
        if new.anchor:
            self._by_anchor[new.hashes[new.anchor - 1]] = new
        self.mark(new, is_dirty=new.is_dirty)
        return ordered[:-CHECKPOINTS_KEPT]

    def remove(self, old: Conversation) -> None:
        del self._by_node[old.node]
        self._dirty.discard(old)
        if old.anchor and self._by_anchor.get(name := old.hashes[old.anchor - 1]) is old:
            del self._by_anchor[name]

    def mark(self, conversation: Conversation, *, is_dirty: bool) -> None:
        conversation.is_dirty = is_dirty
        (self._dirty.add if is_dirty else self._dirty.discard)(conversation)

    def holding(self, hashes: Sequence[bytes], start: int) -> tuple[Conversation, int] | None:
        """Returns the newest conversation with the most of these pages, and where they end in
        it."""
        first = list(hashes[:1])
        found = [c for c in self.newest_first() if first and c.hashes[start : start + 1] == first]
        return max(((c, c.common(hashes, start)) for c in found), key=lambda p: p[1], default=None)

    def clear(self) -> None:
        for conversation in self.newest_first():
            self.remove(conversation)
