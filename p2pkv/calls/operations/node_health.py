"""Client-side failure detection: tracks unresponsive nodes and typical response times. Does no I/O.

After one call has waited for a failed node, later calls need not wait again. This state is only a
hint: it decides which node is queried first and when a call stops retrying, but never affects the
meaning of a response.
"""

from __future__ import annotations

from typing import NamedTuple

from p2pkv.clock import MILLISECOND_NS, SECOND_NS

FAILOVER_NS = 4 * SECOND_NS
"""Within this time a failover gives new primaries to the buckets of a dead node."""
FORGET_NS = 6 * SECOND_NS
"""A node's failures are forgotten when it was not tried for this long."""
REST_FACTOR = 10
REST_MAX_NS = 3 * SECOND_NS
"""After a repeated failure, a node is bypassed for REST_FACTOR times the duration of the failed
attempt, but at most REST_MAX_NS."""

USUAL_FACTOR = 4
USUAL_MIN_NS = 250 * MILLISECOND_NS
"""The least time after which a response is overdue. TCP resends a lost packet sooner."""
USUAL_KEPT_NS = 60 * SECOND_NS


class NodeFailure(NamedTuple):
    """Describes a run of failed attempts to reach one node."""

    reason: str
    tried_ns: int
    """The time at which the last attempt ended."""
    rest_ns: int
    unconnected_ns: int | None
    """The time since which connecting has failed, or None if the last attempt did connect."""

    def rests(self, now: int) -> bool:
        """Returns True if it is too early for another attempt."""
        return now < self.tried_ns + self.rest_ns

    def awaits_failover(self, now: int) -> bool:
        """Returns True if connections began to fail less than FAILOVER_NS ago, so a failover may
        still be in progress."""
        return self.unconnected_ns is not None and now - self.unconnected_ns < FAILOVER_NS

    def outlasts(self, timeout_ns: int, now: int) -> bool:
        """Returns True if connecting has failed for longer than both ``timeout_ns`` and a
        failover.
        """
        since = self.unconnected_ns
        return since is not None and now - since >= max(timeout_ns, FAILOVER_NS)


class FailingNodes(dict[str, NodeFailure]):
    """The failing nodes by endpoint. Thread-safe, as each step is a single dict operation."""

    def of(self, endpoint: str, now: int) -> NodeFailure | None:
        failure = self.get(endpoint)
        return failure if failure and now - failure.tried_ns < FORGET_NS else None

    def note(self, endpoint: str, reason: str, unconnected: bool, began: int, now: int) -> None:
        """Records an attempt that began at ``began`` and has failed."""
        former = self.of(endpoint, began)
        since = began if former is None or former.unconnected_ns is None else former.unconnected_ns
        rest = min((now - began) * (REST_FACTOR if former else 1), REST_MAX_NS)
        self[endpoint] = NodeFailure(reason, now, rest, since if unconnected else None)

    def prune(self, now: int) -> None:
        for endpoint in list(self):
            if self.of(endpoint, now) is None:
                self.pop(endpoint, None)


class LatencyEstimate:
    """Estimates normal read latency. It uses the recent maximum, because reads differ in size."""

    def __init__(self) -> None:
        self._longest_ns = 0
        self._seen_ns = 0

    def note(self, began: int, now: int) -> None:
        if now - began > self._longest_ns or now - self._seen_ns > USUAL_KEPT_NS:
            self._longest_ns, self._seen_ns = now - began, now

    def overdue_ns(self, most_ns: int) -> int:
        """Returns the time after which a response is overdue, or ``most_ns`` before the first
        response."""
        if not self._longest_ns:
            return most_ns
        return min(max(USUAL_FACTOR * self._longest_ns, USUAL_MIN_NS), most_ns)
