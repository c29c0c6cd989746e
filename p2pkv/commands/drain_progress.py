"""Estimates and formats the progress of a drain, which moves all data off a node. Does no I/O.

The node does not report its progress. The estimate uses the bytes that the node stores at the start
and its remaining buckets in the cluster metadata, so it works with nodes of any version.
"""

from __future__ import annotations

import math

from p2pkv.server.monitoring.formatting import duration, size

FIRST_LINE_S = 1.0
"""The delay before the first progress line, so that a short drain prints nothing."""
LINE_INTERVAL_MAX_S = 60.0
"""The interval between progress lines doubles up to this, so a long drain cannot flood a log."""


class DrainProgress:
    """Tracks the drain of a node that starts with ``value_bytes`` in ``buckets`` buckets.

    The estimate assumes equally large buckets. It uses the rate ``bytes_per_s`` until the first
    bucket has moved, and the observed rate afterwards. ``limit_s`` is the time after which the
    drain drops the remaining values.
    """

    def __init__(
        self, buckets: int, value_bytes: float, bytes_per_s: float, limit_s: float = math.inf
    ) -> None:
        self._buckets, self._value_bytes, self._limit_s = buckets, value_bytes, limit_s
        self._total_s = value_bytes / bytes_per_s
        self._moved = 0
        self._next_line_s = FIRST_LINE_S

    def line(self, held: int, elapsed_s: float) -> str:
        """Records how many buckets the node still holds. Returns a line if one is due, or ""."""
        self._buckets = max(self._buckets, held)
        if self._buckets - held > self._moved:
            self._moved = self._buckets - held
            self._total_s = elapsed_s * self._buckets / self._moved
        if not held or elapsed_s < self._next_line_s:
            return ""
        self._next_line_s = elapsed_s + min(elapsed_s, LINE_INTERVAL_MAX_S)
        text = f"{self._buckets - held} of {self._buckets} buckets have moved"
        if self._value_bytes:
            text += f", and the others hold about {size(self._value_bytes * held / self._buckets)}"
        if elapsed_s < self._total_s <= self._limit_s:
            return f"{text}; about {duration(self._total_s - elapsed_s)} left"
        if self._limit_s < math.inf:
            return (
                f"{text}; the rest will be dropped in {duration(max(0, self._limit_s - elapsed_s))}"
            )
        return f"{text}; the time left is unknown"
