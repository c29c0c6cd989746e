"""Derives the weights by which the planner divides the buckets among the nodes. Does no I/O.

A node's record has its *published* weight, which is all that a planner of release 0.9 reads. Those
weights apply while a registered or restarting node has that release, since it may be elected at any
time. Afterwards, each *automatic* node, whose operator has set no weight, gets a weight that is
proportional to its memory. The result depends only on the set of nodes, including restarting ones,
and not on the order in which they started.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from math import fsum
from statistics import median
from typing import NamedTuple

from msgspec.structs import replace

from p2pkv.placement.records import NodeRecord, NodeSizing, Restart, View
from p2pkv.ring import NodeSpec, target_copies
from p2pkv.types import NodeId

SMALL = 0.5
"""An automatic node is *small* if its weight is below this fraction of the average. Its share is
rounded down to whole buckets, since it would otherwise be the first to evict."""
BUCKETS_MIN = 0.6
"""A small node whose share is below this many buckets gets none. One bucket of a half-full cluster
would fill it, or nearly."""


class _Size(NamedTuple):
    published: float
    memory: int
    sizing: NodeSizing

    @property
    def capacity(self) -> int:
        """A disk also has the values that are in memory, so the two do not add up."""
        return max(self.memory, self.sizing.disk_bytes)


def specs(view: View, present: Container[NodeId] | None = None) -> dict[NodeId, NodeSpec]:
    """Returns the weight and failure domains of each registered or restarting node.

    With ``present``, the other registered nodes are left out.
    """
    records: dict[NodeId, NodeRecord | Restart] = {
        node: record for node, record in view.nodes.items() if present is None or node in present
    }
    restarts = {node: view.restarts[node] for node in view.restarting}
    records |= restarts
    found = {node: NodeSpec(_published(r), r.host, r.zone) for node, r in records.items()}
    if not view.meta or not all(r.sizing for r in (view.nodes | restarts).values()):
        return found
    sizes = {
        node: _Size(record.weight, max(1, record.capacity_bytes), sizing)
        for node, record in records.items()
        if found[node].weight and (sizing := record.sizing)
    }
    derived = _derived(sizes)
    mean = fsum(derived.get(node, found[node].weight) for node in sizes) / max(1, len(sizes))
    for node, weight in derived.items():
        found[node] = replace(found[node], weight=weight, rounds_down=weight < SMALL * mean)
    for node in _too_small(found, view.meta.bucket_count, view.replication_factor):
        found[node] = replace(found[node], weight=0.0)
    return found


def _published(record: NodeRecord | Restart) -> float:
    return 0.0 if isinstance(record, NodeRecord) and record.draining else record.weight


def _derived(sizes: Mapping[NodeId, _Size]) -> dict[NodeId, float]:
    """Returns the weights of the automatic nodes."""
    automatic = {node: size for node, size in sizes.items() if size.sizing.is_automatic}
    explicit = [size for node, size in sizes.items() if node not in automatic]
    total = _total_weight(list(automatic.values()), explicit)
    disks = {node: size for node, size in automatic.items() if size.sizing.disk_bytes}
    others = {node: size for node, size in automatic.items() if node not in disks}
    of_disks = total * _fraction_of_disks(disks.values(), automatic.values()) if disks else 0.0
    weights = _divided(of_disks, {node: size.published for node, size in disks.items()})
    return weights | _divided(total - of_disks, {n: size.memory for n, size in others.items()})


def _total_weight(automatic: list[_Size], explicit: list[_Size]) -> float:
    """Returns the automatic nodes' combined weight, which is normally 1 for each.

    The Mooncake shim publishes its size in GiB, and operators may have chosen explicit weights to
    match. So neither group's share grows beyond both its published share and its capacity's.
    """
    if not explicit:
        return len(automatic)
    per_byte = fsum(s.published for s in explicit) / sum(s.capacity for s in explicit)
    by_capacity = per_byte * sum(s.capacity for s in automatic)
    return median((len(automatic), fsum(s.published for s in automatic), by_capacity))


def _fraction_of_disks(disks: Iterable[_Size], automatic: Iterable[_Size]) -> float:
    """Returns the fraction of the automatic nodes' buckets that those with a disk divide.

    It follows their memory too. But they keep their published share as far as their disks justify
    it, because a bucket that leaves a disk does not fit into another node's memory.
    """
    published, memory, capacity = (
        fsum(part) / fsum(whole)
        for part, whole in zip(_columns(disks), _columns(automatic), strict=True)
    )
    return max(memory, min(published, capacity))


def _columns(sizes: Iterable[_Size]) -> Iterable[tuple[float, ...]]:
    return zip(*((size.published, size.memory, size.capacity) for size in sizes), strict=True)


def _divided(total: float, parts: Mapping[NodeId, float]) -> dict[NodeId, float]:
    whole = fsum(parts.values())
    return {node: total * part / whole for node, part in parts.items()}


def _too_small(nodes: Mapping[NodeId, NodeSpec], bucket_count: int, copies: int) -> list[NodeId]:
    """Returns the small nodes that cannot hold one bucket."""
    if not (small := [node for node, spec in nodes.items() if spec.rounds_down]):
        return []
    targets = target_copies(nodes, bucket_count, copies)
    found = [node for node in small if targets.get(node, 0) < BUCKETS_MIN]
    # A host or zone that separates the copies has one of every bucket. Nodes with less than that
    # between them can therefore be left out without weakening the separation.
    return found if fsum(targets.get(node, 0) for node in found) < bucket_count / 2 else []
