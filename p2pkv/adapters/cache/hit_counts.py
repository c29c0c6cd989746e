"""Counts each block of a request once as a hit or a miss. Does no I/O.

An engine's scheduler may look up a waiting request's blocks at every step. Only the first result
reflects the hit rate, so repeated lookups of the same blocks by the same request are not counted.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable

from p2pkv.clock import SECOND_NS

REPORT_NS = 60 * SECOND_NS


class HitCounter:
    """Counts each block of a request once, as hit or miss.

    It remembers ``requests_max`` requests.
    """

    def __init__(self, requests_max: int) -> None:
        self._requests_max = requests_max
        self._counted: OrderedDict[Hashable, int] = OrderedDict()
        self.hits_total = 0
        self.misses_total = 0
        self.unavailable_total = 0
        """The misses due to skipped or unresponsive nodes. ``misses_total`` includes them."""
        self._reported = (0, 0, 0)
        """The three totals at the last report."""
        self._report_at = 0

    def resolved(
        self, request: Hashable, hits: int, misses: int, unavailable: int = 0
    ) -> tuple[int, int]:
        """Counts a lookup result for a request's first ``hits + misses`` blocks, hits first.

        Blocks already counted for this ``request`` are skipped. If ``request`` is None, all blocks
        are counted. Returns the numbers of newly counted hits and misses.
        """
        seen = self._seen(request, hits + misses) if request is not None else 0
        new_hits = max(0, hits - seen)
        new_misses = max(0, hits + misses - max(seen, hits))
        self.hits_total += new_hits
        self.misses_total += new_misses
        self.unavailable_total += min(unavailable, new_misses)
        return new_hits, new_misses

    def _seen(self, request: Hashable, total: int) -> int:
        seen = self._counted.pop(request, 0)
        self._counted[request] = max(seen, total)
        if len(self._counted) > self._requests_max:
            self._counted.popitem(last=False)
        return seen

    def finished(self, request: Hashable) -> None:
        """Forgets a request that will do no more lookups."""
        self._counted.pop(request, None)

    def report(self, now: int) -> str:
        """Returns a log line with the hit counts since the previous line, or "" if none is due.

        A line is due at the first lookup, at the first hit, and then once a minute.
        """
        first_hit = self.hits_total and not self._reported[0]
        if now < self._report_at and not first_hit:
            return ""
        totals = (self.hits_total, self.misses_total, self.unavailable_total)
        hits, misses, unavailable = (a - b for a, b in zip(totals, self._reported, strict=True))
        if not hits + misses:
            return ""
        self._reported, self._report_at = totals, now + REPORT_NS
        text = f"found {hits} of {hits + misses} blocks"
        if unavailable:
            why = "a node was unavailable or the lookup did not finish"
            return f"{text}; {unavailable} missed because {why}"
        return text if hits else f"{text}: the cluster responded, but has no matching prefix"
