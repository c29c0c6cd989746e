"""When a ``delete_range`` takes its last turn in a bucket. Pure.

Writers into the range could keep the turns going for ever. So once these have deleted as many keys
as the bucket had at the first, the next takes all: no more than was written meanwhile.
"""

from __future__ import annotations

from typing import Final

from p2pkv.clock import SECOND_NS

GIVEN_UP_NS: Final = 10 * SECOND_NS
"""A call that has taken no turn for so long is forgotten."""


class RangeChunks:
    """The calls that are under way, by bucket and prefix."""

    def __init__(self) -> None:
        self._calls: dict[tuple[int, bytes], tuple[int, int]] = {}
        """How many keys their turns may still delete, and when the last was."""

    def take(self, bucket: int, prefix: bytes, objects: int, now: int) -> int:
        """Keys that are left to this call's turns; ``objects``: what the bucket has now."""
        self._calls = {k: v for k, v in self._calls.items() if now - v[1] < GIVEN_UP_NS}
        return self._calls.pop((bucket, prefix), (objects, now))[0]

    def go_on(self, bucket: int, prefix: bytes, left: int, now: int) -> None:
        """The turn did not finish the bucket."""
        self._calls[bucket, prefix] = left, now
