"""Decides when the requests of SGLang's queue are looked up. Pure.

SGLang would look a request up when it arrives. In a long queue, that answer is outdated at the
request's turn, and the pages that were loaded for it crowd out those of the requests before it. So
only the first requests are looked up, as many as SGLang's host pool can load for, and no request
that needs a lookup is admitted before it.

All ranks must look up the same requests in the same step. So a decision follows from the queue and
the engine's own cache alone, and never from the time or from what a rank has found in the store.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol


class Waiting(Protocol):
    """A request in the queue."""

    @property
    def is_looked_up(self) -> bool: ...

    @property
    def lacking(self) -> int:
        """Returns how many of its tokens the engine lacked at the last match, or else all."""

    def match_once(self) -> None:
        """Matches it with the engine's own cache, unless that was done before."""

    def look_up(self) -> None:
        """Matches it, and begins its lookup."""


def look_up_first(queue: Sequence[Waiting], room: int) -> None:
    """Looks up requests in the order of the queue, while the tokens that they lack fit the room.

    A request that has nothing before it needs no room, so that neither its length nor requests that
    a policy has put behind it hold it up. But once the room is overdrawn, all others wait. Then the
    engine can admit only requests that were looked up, and that frees the room.
    """
    taken, before = taken_by(queue), 0
    for request in queue:
        if not request.is_looked_up:
            if taken > room or (before and not _fits(request, room - before)):
                return
            request.look_up()
            taken += request.lacking
        before += request.lacking


def taken_by(queue: Sequence[Waiting]) -> int:
    """Returns the room that the requests take which are looked up."""
    return sum(request.lacking for request in queue if request.is_looked_up)


def _fits(request: Waiting, room: int) -> bool:
    if request.lacking > room:  # A match takes time, so the whole length is tried first.
        request.match_once()
    return request.lacking <= room
