"""Judges whether conversations stay on one engine. Pure."""

from __future__ import annotations

from collections import deque

TURNS = 200
"""An engine judges by so many of its last requests that went on with an earlier prompt."""
MOVED_MAX = 0.1
"""Conversations count as staying while a smaller fraction of those has come from another engine."""


class Moves:
    def __init__(self) -> None:
        self._moved: deque[bool] = deque(maxlen=TURNS)

    def note(self, *, has_moved: bool) -> None:
        """Notes a request that goes on with an earlier prompt, of this engine or of another."""
        self._moved.append(has_moved)

    @property
    def are_rare(self) -> bool:
        """Returns False until a prompt has returned."""
        return sum(self._moved) < MOVED_MAX * len(self._moved)
