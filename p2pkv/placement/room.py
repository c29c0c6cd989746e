"""Decides where buckets fit, from the nodes' usage reports (``usage.py``). Does no I/O.

The plan divides the buckets by number, but a hash tag or an engine's blocks can make one bucket a
thousand times larger than the next. So the plan consults a ``ReportedRoom``:

- A copy that *must* move, because its node leaves, goes where it fits. The largest go first.
- An *optional* move, for a join or for load balancing, is made only if the bucket fits. In a full
  cluster nothing would ever move, so there only the hard pins must fit.
- A backup becomes the primary only if it has the whole bucket, and is not evicting.

Planned moves reserve room on their target. They free none on their source, since all moves run
concurrently.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Set
from typing import NamedTuple

from p2pkv.placement.records import BucketRecord, View
from p2pkv.placement.usage import MEMORY, PINS, UNKNOWN, USABLE, VALUES, of_empty
from p2pkv.protocol.wire import UsageReport
from p2pkv.ring import Room
from p2pkv.types import Member, NodeId

ROOMY = 14 / 15
"""An optional move fills a node only up to this part of its limit, which is 7/8 of its capacity.
The rest is for the writes since its report."""
FULL, FREE_MIN = 0.96, 0.01
"""A node is full above the first part of its limit, which is 90 % of its capacity. A cluster is
full if its nodes together lack less than the second part for that."""
LARGE = 2
"""A bucket is *large* if it has over this many times the average size."""
SIMILAR = 1 / 16
"""Two fill levels, or two replicas' sizes, count as equal if they differ by less than this."""

_NO_REPORT = UsageReport({}, {}, {})


class Shortfall(NamedTuple):
    """The bytes that do not fit. Hard pins come first, so that they decide a comparison."""

    pinned_bytes: int = 0
    value_bytes: int = 0


def _is_pins(resource: str) -> bool:
    return resource.startswith(PINS)


def _tenant(resource: str) -> str:
    return resource.partition("/")[2]


class ReportedRoom(Room):
    """The room that the nodes have reported, less what the planned moves need.

    Without any reports, every move is allowed.
    """

    def __init__(self, reports: Mapping[NodeId, UsageReport]) -> None:
        self._reports = reports
        self._amounts: dict[int, dict[str, int]] = defaultdict(dict)
        """The resources that each bucket needs, as reported by its fullest replica."""
        self._used: dict[NodeId, Counter[str]] = defaultdict(Counter)
        self._reserved: dict[NodeId, dict[int, dict[str, int]]] = defaultdict(dict)
        self._records: dict[int, BucketRecord] = {}
        self._unknown: set[int] = set()
        """The buckets of unknown size, because their primary is unresponsive or restarting."""
        self._hidden: set[NodeId] = set()
        """The nodes that clients cannot reach. Their values are of no use where they are."""
        self._full_for: set[str] = set()
        """The tenants for which the cluster is full, and "" if it is full as a whole."""
        self._large_bytes = 0.0
        self.rejected = {pair for report in reports.values() for pair in report.rejected}
        """The buckets and nodes for which a primary has found that the hard pins do not fit."""
        self.has_refused = False
        """True if a move was ruled out, which may be possible later."""

    def load(self, view: View, takers: Collection[NodeId]) -> Iterator[None]:
        """Indexes the reports. It yields wherever the caller may pause it."""
        for node, report in self._reports.items():
            self._used[node].update(report.used)
            for resource, amounts in report.buckets.items():
                for bucket, amount in amounts.items():
                    if amount > self._amounts[bucket].get(resource, 0):
                        self._amounts[bucket][resource] = amount
                yield
        self._full_for = self._find_full(view, takers)
        self._hidden = {n for n, r in view.nodes.items() if r.sizing and r.sizing.is_hidden}
        sized = set[int]().union(*(r.buckets.get(MEMORY, ()) for r in self._reports.values()))
        answered = {
            Member(node, record.boot)
            for node, record in view.nodes.items()
            if self._reports.get(node, UNKNOWN) is not UNKNOWN
        }
        for bucket, found in list(view.buckets.items()):
            record = self._records[bucket] = found.record
            # In its first epoch, a bucket that its primary has not opened yet is empty.
            if record.primary not in answered or (record.epoch > 1 and bucket not in sized):
                self._unknown.add(bucket)
                # A node that is still recovering its values is fuller than it reports.
                limits = self._reports.get(record.primary.node, _NO_REPORT).limits
                self._used[record.primary.node] |= Counter(limits)
            yield
        total = sum(amounts.get(MEMORY, 0) for amounts in self._amounts.values())
        self._large_bytes = LARGE * total / max(1, len(view.buckets))

    def _find_full(self, view: View, takers: Collection[NodeId]) -> set[str]:
        """Returns the tenants for which hardly any node has room, and "" if that is so for all."""
        free, capacity = defaultdict[str, float](float), Counter[str]()
        for node, record in (view.restarts | view.nodes).items():
            if node in takers:
                # A node without a report may be the one that has room.
                report = self._reports.get(node, UNKNOWN)
                fills = _fill_by_tenant(of_empty(record) if report is UNKNOWN else report)
                for tenant, (limit, level) in fills.items():
                    free[tenant] += limit * max(0, FULL - level)
                    capacity[tenant] += limit
        return {tenant for tenant in capacity if free[tenant] < FREE_MIN * capacity[tenant]}

    # -- the plan's moves

    def note(self, bucket: int, before: Collection[NodeId], after: Collection[NodeId]) -> None:
        for node in before:
            if node not in after and bucket in self._reserved[node]:
                self._used[node].subtract(self._reserved[node].pop(bucket))
        for node in after:
            if node not in before and (needed := self._needed(bucket, node)):
                self._reserved[node][bucket] = needed
                self._used[node].update(needed)

    def _needed(self, bucket: int, node: NodeId) -> dict[str, int]:
        """Returns what the bucket needs of the node's limited resources, and has not reserved."""
        if bucket in self._reserved[node]:
            return {}
        report, amounts = self._reports.get(node, _NO_REPORT), self._amounts.get(bucket, {})
        return {
            resource: missing
            for resource in report.limits.keys() & amounts.keys()
            if (missing := amounts[resource] - report.buckets.get(resource, {}).get(bucket, 0)) > 0
        }

    def _levels(self, bucket: int, node: NodeId) -> dict[str, float]:
        """Returns how full the node would be with the bucket, in each resource that it adds to."""
        needed, limits = self._needed(bucket, node), self._reports.get(node, _NO_REPORT).limits
        return {
            resource: (self._used[node][resource] + needed.get(resource, 0))
            / max(1, limits[resource])
            for resource in needed or self._reserved[node].get(bucket, {})
        }

    def _level(self, bucket: int, node: NodeId) -> float:
        return max(self._levels(bucket, node).values(), default=0.0)

    def _matters(self, resource: str) -> bool:
        return _is_pins(resource) or _tenant(resource) not in self._full_for

    # -- what the plan asks

    def size(self, bucket: int) -> tuple[int, int]:
        amounts = self._amounts.get(bucket, {})
        return amounts.get(PINS, 0), amounts.get(MEMORY, 0)

    def best(self, bucket: int, preferred: NodeId, allowed: Iterable[NodeId]) -> NodeId:
        level, is_large = self._level(bucket, preferred), self.size(bucket)[1] > self._large_bytes
        if level <= (SIMILAR if is_large else ROOMY) and (bucket, preferred) not in self.rejected:
            return preferred

        def cost(node: NodeId) -> tuple[Shortfall, float]:
            shortfall = self._shortfall(node, [bucket], self._needed(bucket, node))
            if any(shortfall):
                return shortfall, node != preferred
            if node == preferred and level <= ROOMY:
                return shortfall, level - SIMILAR
            return shortfall, self._level(bucket, node)

        return min((preferred, *filter(self._reports.__contains__, allowed)), key=cost)

    def _shortfall(
        self, node: NodeId, buckets: Collection[int], unreserved: Mapping[str, int]
    ) -> Shortfall:
        """Returns how much of the buckets would be lost even if the node were filled completely.

        ``unreserved`` is what they need besides their reservations.
        """
        incoming, limits = Counter(unreserved), self._reports.get(node, _NO_REPORT).limits
        for bucket in buckets:
            incoming.update(self._reserved[node].get(bucket))
        lost = {True: float(any((b, node) in self.rejected for b in buckets)), False: 0.0}
        for resource, amount in incoming.items():
            is_pins = _is_pins(resource)
            capacity = limits[resource] / (1 if is_pins else USABLE)
            excess = self._used[node][resource] + unreserved.get(resource, 0) - capacity
            lost[is_pins] = max(lost[is_pins], min(1, excess / amount))
        pinned, size = map(sum, zip(*map(self.size, buckets), strict=True))
        return Shortfall(math.ceil(lost[True] * pinned), math.ceil(lost[False] * size))

    def allows(self, bucket: int, node: NodeId) -> bool:
        if self._is_hidden(bucket):
            return self._noted(not self.drops_pins(bucket, node))
        levels = self._levels(bucket, node).items()
        fits = all(level <= ROOMY for resource, level in levels if self._matters(resource))
        is_known = bucket not in self._unknown and (node in self._reports or not self._reports)
        return self._noted(fits and is_known and (bucket, node) not in self.rejected)

    def cost(self, bucket: int, source: NodeId, target: NodeId) -> int:
        size = self.size(bucket)[1]
        is_placed_for_room = size > self._large_bytes and bucket in self._reserved[source]
        return size if is_placed_for_room or self._level(bucket, target) > ROOMY else 0

    def may_lead(self, bucket: int, node: NodeId) -> bool:
        record, amounts = self._records.get(bucket), self._amounts.get(bucket)
        if not amounts or record is None or record.primary.node == node:
            return True
        if record.primary.node in self._hidden:
            return self._noted((bucket, node) not in self.rejected)
        report = self._reports.get(node, _NO_REPORT)
        limited = filter(self._matters, report.limits.keys() & amounts.keys())
        is_short = any(self._used[node][r] > report.limits[r] for r in limited)
        is_backup = any(member.node == node for member in record.in_sync)
        if is_backup and VALUES in report.buckets and self._matters(VALUES):
            values = report.buckets[VALUES].get(bucket, 0)
            is_short |= values < (1 - SIMILAR) * amounts.get(VALUES, 0)
        return self._noted(not is_short and (bucket, node) not in self.rejected)

    def _is_hidden(self, bucket: int) -> bool:
        record = self._records.get(bucket) if self._hidden else None
        return record is not None and not self._hidden.isdisjoint(record.assigned)

    def _noted(self, is_allowed: bool) -> bool:
        self.has_refused |= not is_allowed
        return is_allowed

    # -- checking a plan

    def drops_pins(self, bucket: int, node: NodeId) -> bool:
        """Returns True if the bucket's hard pins do not fit into a node that is to receive it."""
        levels = self._levels(bucket, node).items()
        return (bucket, node) in self.rejected or any(_is_pins(r) and at > 1 for r, at in levels)

    def is_exceeded(self, bucket: int, node: NodeId) -> bool:
        """Returns True if a planned move would lose values that might fit elsewhere."""
        levels = self._levels(bucket, node).items()
        return any(level > 1 for resource, level in levels if self._matters(resource))

    def shortfall(self, buckets: Set[int]) -> Shortfall:
        """Returns how much the planned moves of these buckets lose."""
        incoming = ((node, found.keys() & buckets) for node, found in self._reserved.items())
        parts = [self._shortfall(node, moved, {}) for node, moved in incoming if moved]
        return Shortfall(*map(sum, zip(*parts, strict=True)))


def _fill_by_tenant(report: UsageReport) -> dict[str, tuple[int, float]]:
    """Returns the node's capacity for each tenant, and the level of its scarcest resource.

    The level counts only values, since reservations can take much of a small node.
    """
    found: dict[str, tuple[int, float]] = {}
    for resource, limit in report.limits.items():
        if limit and not _is_pins(resource):
            used = min(report.used.get(resource, 0), sum(report.buckets.get(resource, {}).values()))
            most, level = found.get(_tenant(resource), (0, 0.0))
            found[_tenant(resource)] = max(most, limit), max(level, used / limit)
    return found
