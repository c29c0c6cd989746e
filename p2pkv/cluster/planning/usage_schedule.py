"""Decides when the planner needs the nodes' usage reports, and passes them on. Does no I/O.

The usage is requested before each plan, while buckets move, and to retry moves that lacked room. A
cluster at rest is never asked.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Set

from p2pkv.clock import MILLISECOND_NS, SECOND_NS
from p2pkv.protocol.wire import UsageReport
from p2pkv.types import Member, NodeId

AGE_MAX_NS, AGE_PER_NODE_NS = 5 * SECOND_NS, 20 * MILLISECOND_NS
"""Reports are outdated after the first time, or after the second per node if that is more."""
RETRY_MAX_NS = 300 * SECOND_NS
"""Moves that lacked room are planned again, at intervals that double up to this."""


class UsageSchedule:
    """If ``is_served``, the planner's driver calls ``take`` whenever the usage ``is_wanted``."""

    def __init__(self, is_served: bool) -> None:
        self.is_wanted = False
        self.misses_member = False
        """True if a member was not surveyed, such as one that is back from a restart. No move
        starts then."""
        self._is_served = is_served
        self._reports: Mapping[NodeId, UsageReport] | None = None
        self._surveyed: Set[Member] = frozenset()
        self._taken_ns = self._planned_ns = 0
        self._retry_ns: int | None = None

    def request(self) -> bool:
        """Asks for new reports. Returns False if none will come."""
        self.is_wanted = self._is_served
        return self.is_wanted

    def take(self, reports: Mapping[NodeId, UsageReport], surveyed: Set[Member], now: int) -> None:
        """Keeps reports for the next step. ``surveyed`` were registered at their request."""
        self._reports, self._surveyed, self._taken_ns = reports, surveyed, now
        self.is_wanted = False

    def pop(self) -> Mapping[NodeId, UsageReport] | None:
        """Returns the reports that have arrived since the last call, if any."""
        reports, self._reports = self._reports, None
        return reports

    def is_recent(self, now: int) -> bool:
        age_max_ns = max(AGE_MAX_NS, AGE_PER_NODE_NS * len(self._surveyed))
        return bool(self._surveyed) and now - self._taken_ns < age_max_ns

    def note_members(self, members: Iterable[Member]) -> None:
        self.misses_member = self._is_served and not self._surveyed >= set(members)
        if self.misses_member and self.lacks_room:
            self._retry_ns = 0  # The moves may have waited for this node's restart.

    def note_plan(self, now: int, *, lacks_room: bool, is_retry: bool) -> None:
        last_ns = (self._retry_ns or 0) if is_retry else 0
        self._planned_ns = now
        self._retry_ns = min(RETRY_MAX_NS, max(AGE_MAX_NS, 2 * last_ns)) if lacks_room else None

    @property
    def lacks_room(self) -> bool:
        """True if the nodes miss their shares, because some buckets do not fit elsewhere."""
        return self._retry_ns is not None

    def is_retry_due(self, now: int) -> bool:
        return self._retry_ns is not None and now - self._planned_ns >= self._retry_ns
