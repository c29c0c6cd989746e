"""Builds a node's usage report, from which the planner learns where buckets fit. Does no I/O.

A report has amounts of *resources*. Each bucket needs some of every resource, since it may move to
any kind of node. A node limits only those that decide whether it evicts: either its memory and
index, or its disk. A tenant's part of a resource is a resource too, named like ``memory/3``.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple

from p2pkv.cluster.metadata.records import NodeRecord, Restart
from p2pkv.protocol.wire import UsageReport
from p2pkv.store.disk.folders import SEGMENT_MAX, SPARE
from p2pkv.store.objects import METADATA_BYTES, ShareLimits
from p2pkv.store.tier import BLOCK_OVERHEAD_BYTES, DiskUsage
from p2pkv.types import NodeId

if TYPE_CHECKING:
    from p2pkv.store.store import Store

MEMORY, METADATA, DISK, VALUES, PINS = "memory", "metadata", "disk", "values", "pins"
"""The kinds of resources."""
USABLE = 15 / 16
"""A node that is fuller than this may evict to find contiguous space."""
HEADER_BYTES, KEY_BYTES = 128, 64
"""What a value on disk would take in memory besides its bytes, at most and for a usual key."""
UNKNOWN = UsageReport({MEMORY: 0, PINS: 0}, {}, {})
"""Stands for the report of a node that has not responded or was not asked. It has no room."""


class Resource(NamedTuple):
    kind: str
    tenant: int | None = None
    """The slot of the tenant whose part this is, or None for the node as a whole."""

    @property
    def name(self) -> str:
        """The name in a report."""
        return self.kind if self.tenant is None else f"{self.kind}/{self.tenant}"


@lru_cache(maxsize=1024)
def _resource(name: str) -> Resource:
    kind, _, slot = name.partition("/")
    return Resource(kind, int(slot)) if slot.isdecimal() else Resource(name)


class ResourceUsage(NamedTuple):
    """A report, with resources instead of their names."""

    limits: Mapping[Resource, int]
    used: Mapping[Resource, int]
    buckets: Mapping[Resource, Mapping[int, int]]

    @classmethod
    def of(cls, report: UsageReport) -> ResourceUsage:
        return cls(
            {_resource(name): limit for name, limit in report.limits.items()},
            {_resource(name): used for name, used in report.used.items()},
            {_resource(name): amounts for name, amounts in report.buckets.items()},
        )


_Amounts = defaultdict[Resource, Counter[int]]


def report_of(store: Store, rejected: Iterable[tuple[int, NodeId]] = ()) -> UsageReport:
    """Returns the report of a node. The time is linear in its number of buckets."""
    disk = store.tier.usage() if store.tier else DiskUsage(0, 0, {})
    stats, shares = store.stats(), store.share_limits()
    buckets = _bucket_amounts(store, disk, 1 + max(share.slot for share in shares))
    # The store grows to the size of its arena while the pages are allocated.
    memory, growth = store.arena.size, store.arena.size / stats.size_bytes
    used = Counter({resource.name: amounts.total() for resource, amounts in buckets.items()})
    used[DISK] = max(used[DISK], disk.used_bytes)
    # Reservations and unfinished puts take memory too.
    used[MEMORY] += max(0, stats.used_bytes - stats.evictable_bytes - stats.hard_pinned_bytes)
    free_disk, free_memory = disk.capacity_bytes - used[DISK], memory - used[MEMORY]
    uses_disk = (free_disk, disk.capacity_bytes) > (max(0, free_memory), memory)
    whole = _disk_limits(disk, disk.capacity_bytes) if uses_disk else _memory_limits(store, 1)
    limits = whole | {PINS: int(growth * stats.hard_pin_limit_bytes)}
    for share in shares:
        own = _tenant_limits(store, share, disk if uses_disk else None)
        own = {} if own == whole else own
        if len(shares) > 1:
            own[PINS] = int(growth * share.pinned_max_bytes)
        limits |= {Resource(kind, share.slot).name: limit for kind, limit in own.items()}
    listed = {resource.name: dict(+amounts) for resource, amounts in buckets.items()}
    # A bucket whose values are still being recovered after a restart has no known size yet.
    sizes = buckets[Resource(MEMORY)].items()
    listed[MEMORY] = {bucket: size for bucket, size in sizes if bucket not in store.backlog}
    return UsageReport(limits, {name: used[name] for name in limits}, listed, tuple(rejected))


def _memory_limits(store: Store, part: float) -> dict[str, int]:
    sizes = {MEMORY: store.arena.size, METADATA: store.metadata_limit_bytes}
    return {kind: int(USABLE * part * size) for kind, size in sizes.items()}


def _disk_limits(disk: DiskUsage, size: int) -> dict[str, int]:
    return {DISK: int(USABLE * size), VALUES: int(USABLE * size / max(1, disk.block_bytes_min))}


def _tenant_limits(store: Store, share: ShareLimits, disk: DiskUsage | None) -> dict[str, int]:
    """Returns a tenant's limits by kind. Pass the ``disk`` if that is what limits the node."""
    memory_bytes = share.memory_max_bytes
    if disk and (disk_bytes := disk.shares.get(share.slot, disk.capacity_bytes)):
        # A value that the disk takes gets only free memory when it moves.
        _, memory_bytes = store.memory_for(share.slot)
        if disk_bytes > memory_bytes:
            return _disk_limits(disk, min(disk_bytes, disk.capacity_bytes))
    return _memory_limits(store, min(1, memory_bytes / store.stats().size_bytes))


def _bucket_amounts(store: Store, disk: DiskUsage, slots: int) -> _Amounts:
    """Returns the amounts by resource and bucket. Most values in memory are on disk too."""
    found: _Amounts = defaultdict(Counter)
    whole = {kind: found[Resource(kind)] for kind in (MEMORY, METADATA, DISK, VALUES)}
    rows = store.bucket_usage()
    for row in rows:
        whole[MEMORY][row.bucket] += row.memory_bytes
        whole[METADATA][row.bucket] += row.metadata_bytes
        found[Resource(PINS)][row.bucket] += row.pinned_bytes
        found[Resource(PINS, row.slot)][row.bucket] = row.pinned_bytes
    for bucket in store.buckets:
        summary, on_disk = store.summary(bucket), disk.buckets.get(bucket, (0, 0))
        assert summary
        values, value_bytes = max(summary.objects, on_disk[0]), max(summary.value_bytes, on_disk[1])
        whole[DISK][bucket] = _on_disk(values, value_bytes)
        whole[VALUES][bucket] = values
        more = values - summary.objects
        whole[MEMORY][bucket] += value_bytes - summary.value_bytes + more * HEADER_BYTES
        whole[METADATA][bucket] += more * (METADATA_BYTES + KEY_BYTES)
    parts = {
        (row.bucket, row.slot): row.memory_bytes / max(1, whole[MEMORY][row.bucket])
        for row in rows
        if row.slot
    }
    if store.tier and slots > 1:
        for bucket in disk.buckets.keys() & store.buckets:
            charges = store.tier.disk.tenant_bytes_in(bucket, slots)
            least = whole[VALUES][bucket] * disk.block_bytes_min
            total = max(sum(charges), whole[DISK][bucket], least)
            for slot, charged in enumerate(charges):
                if charged:
                    parts[bucket, slot] = max(parts.get((bucket, slot), 0), charged / total)
                    found[Resource(DISK, slot)][bucket] = charged
    for (bucket, slot), part in parts.items():
        for kind, amounts in whole.items():
            own = found[Resource(kind, slot)]
            own[bucket] = max(own[bucket], int(part * amounts[bucket]))
    return found


def _on_disk(values: int, value_bytes: int) -> int:
    """Returns what values of equal size take on a disk, whose segments hold only whole values."""
    each = value_bytes // max(1, values) + BLOCK_OVERHEAD_BYTES
    segment = SEGMENT_MAX + SEGMENT_MAX // SPARE
    return values * (segment // (segment // each) if each <= segment else each)


def of_empty(record: NodeRecord | Restart) -> UsageReport:
    """Returns the report that a node would send if it held nothing."""
    disk_bytes, memory = record.sizing.disk_bytes if record.sizing else 0, record.capacity_bytes
    resource = DISK if disk_bytes > memory else MEMORY
    return UsageReport({resource: int(USABLE * max(disk_bytes, memory)), PINS: memory}, {}, {})
