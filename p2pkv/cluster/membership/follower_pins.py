"""Tracks whether a bucket's follower has the primary's hard-pinned values. Does no I/O.

``server/replicas/pin_check.py`` makes the checks. ``replication.py`` hands a bucket over only to a
follower that has them all, unless it must leave.
"""

from __future__ import annotations

import msgspec


class FollowerPins(msgspec.Struct, gc=False):
    lacking: int = 0
    """The number of hard-pinned values that the follower lacks, or has with a softer pin."""
    checked_ns: int | None = None
    has_responded: bool = False
    """Whether the follower has responded to the last check."""

    def note(self, lacking: int | None, now: int) -> bool:
        """Takes a check's result, or None for no response.

        Returns True if the follower has begun or ceased to lack values.
        """
        lacked = self.lacking
        self.checked_ns, self.has_responded = now, lacking is not None
        self.lacking = lacked if lacking is None else lacking
        return bool(lacked) != bool(self.lacking)

    def is_checked_since(self, since_ns: int) -> bool:
        return self.checked_ns is not None and self.checked_ns >= since_ns
