"""Remembers which blocks an engine has computed, to tell evicted blocks from new ones.

A block's hash covers all tokens before it. So a later prompt that has a remembered hash has been
seen up to there, and a sample of the hashes is enough. Does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

NAMES_MAX = 1 << 16
"""At least this many of the latest hashes are remembered, and at most twice as many."""
EVERY = 16
"""Where a prompt leaves an earlier one, fewer than this many hashes may wrongly seem new."""


class RecentNames:
    """A set that forgets its older half when it is full."""

    def __init__(self) -> None:
        self._new, self._old = set[bytes](), set[bytes]()

    def add(self, names: Iterable[bytes]) -> None:
        self._new.update(names)
        if len(self._new) >= NAMES_MAX:
            self._new, self._old = set(), self._new

    def remove(self, names: Sequence[bytes]) -> None:
        for generation in filter(None, (self._new, self._old)):
            generation.difference_update(names)

    def among(self, names: Sequence[bytes]) -> set[bytes]:
        return self._new.intersection(names) | self._old.intersection(names)


class ComputedBlocks:
    """Positions count a request's ``hashes``."""

    def __init__(self) -> None:
        self.forget()

    def forget(self) -> None:
        self._computed = RecentNames()
        self.unsaved = RecentNames()
        """The blocks whose saves were skipped or have failed."""

    def add(self, hashes: Sequence[bytes], start: int, prompt: int) -> None:
        """Notes that a request has computed its ``hashes`` from ``start`` on."""
        self._computed.add(hashes[start::EVERY])
        # A chat template may change the prompt's last block, and drop the output.
        self._computed.add((*hashes[max(start, prompt - 2) : prompt], *hashes[-1:]))

    def seen(self, hashes: Sequence[bytes], start: int) -> int:
        """Returns how far a prompt is known to have been computed, but at least ``start``."""
        if not (known := self._computed.among(hashes[start:])):
            return start
        return next(end for end in range(len(hashes), start, -1) if hashes[end - 1] in known)
