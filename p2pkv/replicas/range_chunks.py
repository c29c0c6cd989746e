"""Decides when a ``delete_range`` takes its last chunk of a bucket. Pure.

Clients that write into the range could keep the chunks going for ever. So once the chunks have
deleted as many keys as the bucket had at the first one, the next chunk takes all that are left.
That is no more than was written meanwhile.
"""

from __future__ import annotations

from typing import Final

from p2pkv.clock import SECOND_NS

GIVEN_UP_NS: Final = 10 * SECOND_NS
"""A call that has taken no chunk for this long is forgotten."""


class RangeChunks:
    """Tracks the ``delete_range`` calls that are under way, by bucket and prefix."""

    def __init__(self) -> None:
        self._calls: dict[tuple[int, bytes], tuple[int, int]] = {}
        """For each call, how many keys its chunks may still delete, and when the last one ran."""

    def take(self, bucket: int, prefix: bytes, objects: int, now: int) -> int:
        """Returns how many keys this call may still delete in chunks, and forgets the call.

        A new call gets ``objects``, the number of objects that the bucket has now.
        """
        self._calls = {k: v for k, v in self._calls.items() if now - v[1] < GIVEN_UP_NS}
        return self._calls.pop((bucket, prefix), (objects, now))[0]

    def go_on(self, bucket: int, prefix: bytes, left: int, now: int) -> None:
        """Remembers a call whose chunk did not finish the bucket, and the keys ``left`` to it."""
        self._calls[bucket, prefix] = left, now
