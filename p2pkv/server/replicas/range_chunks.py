"""Ensures that a chunked ``delete_range`` terminates, by choosing a bucket's last chunk.

Clients that keep writing into the key range could otherwise prolong the call forever. So once the
chunks have deleted as many keys as the bucket had at the start, the next chunk deletes all
remaining keys. That chunk is no larger than the number of keys written in the meantime.

Does no I/O.
"""

from __future__ import annotations

from typing import Final

from p2pkv.clock import SECOND_NS

GIVEN_UP_NS: Final = 10 * SECOND_NS
"""A call that has taken no chunk for this long is forgotten."""


class RangeChunks:
    """Tracks the ``delete_range`` calls that are in progress, by bucket and prefix."""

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
