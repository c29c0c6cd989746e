"""Which nodes do not answer a client, since when, and how long an answer usually takes. Pure.

One call's waiting spares the next ones theirs. All of it is a hint: it decides who is asked first
and when a call stops trying, never what an answer means.
"""

from __future__ import annotations

from typing import NamedTuple

from p2pkv.clock import MILLISECOND_NS, SECOND_NS

FAILOVER_NS = 4 * SECOND_NS
"""Within so long the buckets of a node that the cluster has lost, too, have other owners."""
FORGET_NS = 6 * SECOND_NS
"""Nothing is known of a node that was not tried for so long."""
REST_FACTOR = 10
REST_MAX_NS = 3 * SECOND_NS
"""A node that fails again is left alone REST_FACTOR times as long as that took, up to this."""

USUAL_FACTOR = 4
USUAL_MIN_NS = 250 * MILLISECOND_NS
"""More than TCP takes to send one lost packet again."""
USUAL_KEPT_NS = 60 * SECOND_NS


class Absence(NamedTuple):
    """Attempts at a node that failed, one after the other."""

    reason: str
    tried_ns: int
    """When the last one ended."""
    rest_ns: int
    unconnected_ns: int | None
    """Since when no connection has come about; None: one did."""

    def rests(self, now: int) -> bool:
        """Whether it is too early for another attempt."""
        return now < self.tried_ns + self.rest_ns

    def awaits_failover(self, now: int) -> bool:
        """Whether no connection comes about, and the cluster may be about to find the same."""
        return self.unconnected_ns is not None and now - self.unconnected_ns < FAILOVER_NS

    def outlasts(self, timeout_ns: int, now: int) -> bool:
        """Whether a call would have waited in vain, had it begun when the node was lost."""
        since = self.unconnected_ns
        return since is not None and now - since >= max(timeout_ns, FAILOVER_NS)


class Absences(dict[str, Absence]):
    """By endpoint. Whatever is done here is made of single steps on a dict, for any thread."""

    def of(self, endpoint: str, now: int) -> Absence | None:
        absence = self.get(endpoint)
        return absence if absence and now - absence.tried_ns < FORGET_NS else None

    def note(self, endpoint: str, reason: str, unconnected: bool, began: int, now: int) -> None:
        """An attempt has failed."""
        former = self.of(endpoint, began)
        since = began if former is None or former.unconnected_ns is None else former.unconnected_ns
        rest = min((now - began) * (REST_FACTOR if former else 1), REST_MAX_NS)
        self[endpoint] = Absence(reason, now, rest, since if unconnected else None)

    def prune(self, now: int) -> None:
        for endpoint in list(self):
            if self.of(endpoint, now) is None:
                self.pop(endpoint, None)


class Usual:
    """The time of answers to reads: the longest of late, since their sizes differ."""

    def __init__(self) -> None:
        self._longest_ns = 0
        self._seen_ns = 0

    def note(self, began: int, now: int) -> None:
        if now - began > self._longest_ns or now - self._seen_ns > USUAL_KEPT_NS:
            self._longest_ns, self._seen_ns = now - began, now

    def overdue_ns(self, most_ns: int) -> int:
        """After so long an answer is overdue; ``most_ns`` while none was seen."""
        if not self._longest_ns:
            return most_ns
        return min(max(USUAL_FACTOR * self._longest_ns, USUAL_MIN_NS), most_ns)
