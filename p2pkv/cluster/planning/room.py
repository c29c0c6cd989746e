"""Decides where buckets fit, from the nodes' usage reports (``usage.py``). Does no I/O.

The plan divides the buckets by number, but a hash tag or an engine's blocks can make one bucket a
thousand times larger than the next. So the plan consults a ``ReportedRoom``:

- A copy that *must* move, because its node leaves, goes where it fits. The largest go first.
- An *optional* move, for a join or for load balancing, is made only if the bucket fits. In a full
  cluster nothing would ever move, so there only the hard pins must fit.
- Load balancing may also fill a full node that ``evicts`` anyway. Otherwise it would stop after
  its first moves, since they free memory on the busy node, and the cluster is no longer full.
- A backup becomes the primary only if it has the whole bucket, and is not evicting.

Planned moves reserve room on their target. They free none on their source, since all moves run
concurrently. A *level* is the used fraction of a limit, which is ``USABLE`` of the capacity.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Set
from typing import NamedTuple

from p2pkv.cluster.metadata.records import BucketRecord, View
from p2pkv.cluster.planning.usage import (
    MEMORY,
    PINS,
    UNKNOWN,
    USABLE,
    VALUES,
    Resource,
    ResourceUsage,
    of_empty,
)
from p2pkv.protocol.wire import UsageReport
from p2pkv.ring import Room
from p2pkv.types import Member, NodeId

OPTIONAL_FILL_MAX = 7 / 8
"""An optional move fills a node only up to this part of its capacity. The rest is for the writes
since its report."""
FULL_FILL = 0.9
"""A node is full above this part of its capacity."""
ROOMY_LEVEL, FULL_LEVEL = OPTIONAL_FILL_MAX / USABLE, FULL_FILL / USABLE
FREE_MIN = 0.01
"""A cluster is full if its nodes together lack less than this part of their limits to be full."""
LARGE = 2
"""A bucket is *large* if it has over this many times the average size."""
SIMILAR = 1 / 16
"""Two levels, or two replicas' sizes, count as equal if they differ by less than this."""

_MEMORY, _PINS, _VALUES = Resource(MEMORY), Resource(PINS), Resource(VALUES)
_NO_USAGE = ResourceUsage({}, {}, {})
_Amounts = dict[Resource, int]


class Shortfall(NamedTuple):
    """The bytes that do not fit. Hard pins come first, so that they decide a comparison."""

    pinned_bytes: int = 0
    value_bytes: int = 0


class ReportedRoom(Room):
    """The room that the nodes have reported, less what the planned moves need.

    Only ``load`` and ``note`` change it. Without any reports, every move is allowed.
    """

    def __init__(self, reports: Mapping[NodeId, UsageReport]) -> None:
        self._reports = reports
        self._usages: dict[NodeId, ResourceUsage] = {}
        self._amounts: dict[int, _Amounts] = defaultdict(dict)
        """The resources that each bucket needs, as reported by its fullest replica."""
        self._used: dict[NodeId, Counter[Resource]] = defaultdict(Counter)
        self._reserved: dict[NodeId, dict[int, _Amounts]] = defaultdict(dict)
        self._records: dict[int, BucketRecord] = {}
        self._unknown: set[int] = set()
        """The buckets of unknown size, because their primary is unresponsive or restarting."""
        self._hidden: set[NodeId] = set()
        """The nodes that clients cannot reach. Their values are of no use where they are."""
        self._full_for: set[int | None] = set()
        """The tenants for which the cluster is full, and None if it is full as a whole."""
        self._large_bytes = 0.0
        self.rejected = {pair for report in reports.values() for pair in report.rejected}
        """The buckets and nodes for which a primary has found that the hard pins do not fit."""

    def load(self, view: View, takers: Collection[NodeId]) -> Iterator[None]:
        """Indexes the reports. It yields wherever the caller may pause it."""
        for node, report in self._reports.items():
            usage = self._usages[node] = ResourceUsage.of(report)
            self._used[node].update(usage.used)
            for resource, amounts in usage.buckets.items():
                for bucket, amount in amounts.items():
                    if amount > self._amounts[bucket].get(resource, 0):
                        self._amounts[bucket][resource] = amount
                yield
        self._full_for = self._find_full(view, takers)
        self._hidden = {n for n, r in view.nodes.items() if r.sizing and r.sizing.is_hidden}
        sized = set[int]().union(*(u.buckets.get(_MEMORY, ()) for u in self._usages.values()))
        answered = {Member(n, r.boot) for n, r in view.nodes.items() if self._has_answered(n)}
        for bucket, found in list(view.buckets.items()):
            record = self._records[bucket] = found.record
            # In its first epoch, a bucket that its primary has not opened yet is empty.
            if record.primary not in answered or (record.epoch > 1 and bucket not in sized):
                self._unknown.add(bucket)
                # A node that is still recovering its values is fuller than it reports.
                self._used[record.primary.node] |= Counter(self._usage(record.primary.node).limits)
            yield
        total = sum(amounts.get(_MEMORY, 0) for amounts in self._amounts.values())
        self._large_bytes = LARGE * total / max(1, len(view.buckets))

    def _has_answered(self, node: NodeId) -> bool:
        return self._reports.get(node, UNKNOWN) is not UNKNOWN

    def _usage(self, node: NodeId) -> ResourceUsage:
        return self._usages.get(node, _NO_USAGE)

    def _find_full(self, view: View, takers: Collection[NodeId]) -> set[int | None]:
        """Returns the tenants for which hardly any node has room, and None if that is so of all."""
        free, capacity = defaultdict[int | None, float](float), Counter[int | None]()
        for node, record in (view.restarts | view.nodes).items():
            if node in takers:
                # A node without a report may be the one that has room.
                is_known = self._has_answered(node)
                usage = self._usage(node) if is_known else ResourceUsage.of(of_empty(record))
                for tenant, (limit, level) in _fill_by_tenant(usage).items():
                    free[tenant] += limit * max(0, FULL_LEVEL - level)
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

    def _needed(self, bucket: int, node: NodeId) -> _Amounts:
        """Returns what the bucket needs of the node's limited resources, and has not reserved."""
        if bucket in self._reserved[node]:
            return {}
        usage, amounts = self._usage(node), self._amounts.get(bucket, {})
        return {
            resource: missing
            for resource in usage.limits.keys() & amounts.keys()
            if (missing := amounts[resource] - usage.buckets.get(resource, {}).get(bucket, 0)) > 0
        }

    def _levels(self, bucket: int, node: NodeId) -> dict[Resource, float]:
        """Returns how full the node would be with the bucket, in each resource that it adds to."""
        needed, limits = self._needed(bucket, node), self._usage(node).limits
        return {
            resource: (self._used[node][resource] + needed.get(resource, 0))
            / max(1, limits[resource])
            for resource in needed or self._reserved[node].get(bucket, {})
        }

    def _level(self, bucket: int, node: NodeId) -> float:
        return max(self._levels(bucket, node).values(), default=0.0)

    def _must_fit(self, resource: Resource, node: NodeId, evicts: bool) -> bool:
        """Returns False if an optional move may exceed the node's limit of this resource."""
        if resource.kind == PINS:
            return True
        if resource.tenant in self._full_for:
            return False
        # A node also evicts to its disk, or for a tenant's share, while it has room for others.
        return not (evicts and _is_full_for(self._usage(node), resource.tenant))

    def _stays_under(self, most: float, bucket: int, node: NodeId, evicts: bool) -> bool:
        levels = self._levels(bucket, node).items()
        return not any(at > most and self._must_fit(r, node, evicts) for r, at in levels)

    # -- what the plan asks

    def size(self, bucket: int) -> tuple[int, int]:
        amounts = self._amounts.get(bucket, {})
        return amounts.get(_PINS, 0), amounts.get(_MEMORY, 0)

    def best(self, bucket: int, preferred: NodeId, allowed: Iterable[NodeId]) -> NodeId:
        level, is_large = self._level(bucket, preferred), self.size(bucket)[1] > self._large_bytes
        is_roomy = level <= (SIMILAR if is_large else ROOMY_LEVEL)
        if is_roomy and (bucket, preferred) not in self.rejected:
            return preferred

        def cost(node: NodeId) -> tuple[Shortfall, float]:
            shortfall = self._shortfall(node, [bucket], self._needed(bucket, node), 1 / USABLE)
            if any(shortfall):
                return shortfall, node != preferred
            if node == preferred and level <= ROOMY_LEVEL:
                return shortfall, level - SIMILAR
            return shortfall, self._level(bucket, node)

        return min((preferred, *filter(self._reports.__contains__, allowed)), key=cost)

    def _shortfall(
        self, node: NodeId, buckets: Collection[int], unreserved: _Amounts, level_max: float
    ) -> Shortfall:
        """Returns how much of the buckets is lost if the node's memory fills to ``level_max``.

        ``unreserved`` is what they need besides their reservations.
        """
        incoming, limits = Counter(unreserved), self._usage(node).limits
        for bucket in buckets:
            incoming.update(self._reserved[node].get(bucket))
        pins_lost = float(any((bucket, node) in self.rejected for bucket in buckets))
        values_lost = 0.0
        for resource, amount in incoming.items():
            used = self._used[node][resource] + unreserved.get(resource, 0)
            if resource.kind == PINS:
                pins_lost = max(pins_lost, (used - limits[resource]) / amount)
            else:
                # Only the memory as a whole fragments. A tenant's share of it is just a count.
                level = level_max if resource == _MEMORY else 1 / USABLE
                values_lost = max(values_lost, (used - level * limits[resource]) / amount)
        pinned, size = map(sum, zip(*map(self.size, buckets), strict=True))
        return Shortfall(
            math.ceil(min(1, pins_lost) * pinned), math.ceil(min(1, values_lost) * size)
        )

    def allows(self, bucket: int, node: NodeId, evicts: bool = False) -> bool:
        if self._is_hidden(bucket):
            return not self.drops_pins(bucket, node)
        is_known = bucket not in self._unknown and (node in self._reports or not self._reports)
        fits = self._stays_under(ROOMY_LEVEL, bucket, node, evicts)
        return fits and is_known and (bucket, node) not in self.rejected

    def cost(self, bucket: int, source: NodeId, target: NodeId) -> int:
        size = self.size(bucket)[1]
        is_placed_for_room = size > self._large_bytes and bucket in self._reserved[source]
        return size if is_placed_for_room or self._level(bucket, target) > ROOMY_LEVEL else 0

    def may_lead(self, bucket: int, node: NodeId, evicts: bool = False) -> bool:
        record, amounts = self._records.get(bucket), self._amounts.get(bucket)
        if not amounts or record is None or record.primary.node == node:
            return True
        if (bucket, node) in self.rejected:
            return False
        if record.primary.node in self._hidden:
            return True
        usage, used = self._usage(node), self._used[node]
        exceeded = (r for r in usage.limits.keys() & amounts.keys() if used[r] > usage.limits[r])
        if any(self._must_fit(resource, node, evicts) for resource in exceeded):
            return False
        is_backup = self._holds(bucket, node)
        if is_backup and _VALUES in usage.buckets and self._must_fit(_VALUES, node, evicts):
            return usage.buckets[_VALUES].get(bucket, 0) >= (1 - SIMILAR) * amounts.get(_VALUES, 0)
        return True

    def _holds(self, bucket: int, node: NodeId) -> bool:
        record = self._records.get(bucket)
        return record is not None and any(member.node == node for member in record.in_sync)

    def _is_hidden(self, bucket: int) -> bool:
        record = self._records.get(bucket) if self._hidden else None
        return record is not None and not self._hidden.isdisjoint(record.assigned)

    # -- checking a plan

    def drops_pins(self, bucket: int, node: NodeId) -> bool:
        """Returns True if the bucket's hard pins do not fit into a node that is to receive it."""
        levels = self._levels(bucket, node).items()
        return (bucket, node) in self.rejected or any(r.kind == PINS and at > 1 for r, at in levels)

    def is_exceeded(self, bucket: int, node: NodeId, evicts: bool = False) -> bool:
        """Returns True if a planned move would lose values that might fit elsewhere."""
        return not self._stays_under(1, bucket, node, evicts)

    def shortfall(self, buckets: Set[int]) -> Shortfall:
        """Returns how much the planned moves of these buckets lose.

        If they fit only beyond the limit of a node's memory, the excess counts, since
        fragmentation may evict it.
        """
        certain = self.certain_shortfall(buckets)
        return certain if certain.value_bytes else self._total_shortfall(buckets, 1)

    def certain_shortfall(self, buckets: Set[int]) -> Shortfall:
        return self._total_shortfall(buckets, 1 / USABLE)

    def is_full(self, node: NodeId) -> bool:
        """Returns True if the node was full before any planned move, or a tenant's share was."""
        return any(level > FULL_LEVEL for _, level in _fill_by_tenant(self._usage(node)).values())

    def _total_shortfall(self, buckets: Set[int], level_max: float) -> Shortfall:
        reserved = {node: found.keys() & buckets for node, found in self._reserved.items()}
        new = {
            node: {b for b in found if not self._holds(b, node)} for node, found in reserved.items()
        }
        # What a remaining replica lacks is lost only if the bucket gets no new copy.
        copied = set[int]().union(*new.values())
        incoming = ((node, new[node] | (found - copied)) for node, found in reserved.items())
        parts = [self._shortfall(node, moved, {}, level_max) for node, moved in incoming if moved]
        return Shortfall(*map(sum, zip(*parts, strict=True)))


def _is_full_for(usage: ResourceUsage, tenant: int | None) -> bool:
    """Returns True if the node is full as a whole, or in the tenant's share."""
    return any(
        usage.used.get(resource, 0) > FULL_LEVEL * limit
        for resource, limit in usage.limits.items()
        if resource.kind != PINS and resource.tenant in (None, tenant)
    )


def _fill_by_tenant(usage: ResourceUsage) -> dict[int | None, tuple[int, float]]:
    """Returns the node's capacity for each tenant, and the level of its scarcest resource.

    The level counts only values, since reservations can take much of a small node.
    """
    found: dict[int | None, tuple[int, float]] = {}
    for resource, limit in usage.limits.items():
        if limit and resource.kind != PINS:
            used = min(usage.used.get(resource, 0), sum(usage.buckets.get(resource, {}).values()))
            most, level = found.get(resource.tenant, (0, 0.0))
            found[resource.tenant] = max(most, limit), max(level, used / limit)
    return found
