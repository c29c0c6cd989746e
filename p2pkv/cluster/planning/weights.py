"""Derives the weights by which the planner divides the buckets among the nodes. Does no I/O.

Each *automatic* node, whose operator has set no weight, gets a weight that is proportional to its
capacity. The result depends only on the set of nodes, including restarting ones, and not on the
order in which they started.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from math import fsum
from statistics import median

from msgspec.structs import replace

from p2pkv.cluster.metadata.records import NodeRecord, NodeSize, Restart, View
from p2pkv.ring import NodeSpec, target_copies
from p2pkv.types import NodeId

SMALL = 0.5
"""An automatic node is *small* if its weight is below this fraction of the average. Its share is
rounded down to whole buckets, since it would otherwise be the first to evict."""
BUCKETS_MIN = 0.6
"""A small node whose share is below this many buckets gets none. One bucket of a half-full cluster
would fill it, or nearly."""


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
    if not view.meta:
        return found
    sizes = {
        node: NodeSize(record.weight, max(1, record.capacity_bytes), sizing)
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
    takes_none = isinstance(record, NodeRecord) and (record.draining or record.is_too_old)
    return 0.0 if takes_none else record.weight


def _derived(sizes: Mapping[NodeId, NodeSize]) -> dict[NodeId, float]:
    """Returns the weights of the automatic nodes: their capacity, up to the largest memory.

    No weight depends on the number of nodes, so a join does not fill the fullest node further.
    Nodes whose disks exceed the largest memory have equal weights, and so shed no terabytes.
    """
    largest = max((size.memory for size in sizes.values()), default=1)
    counted = {node: min(size.capacity, largest) for node, size in sizes.items()}
    automatic = [node for node, size in sizes.items() if size.sizing.is_automatic]
    unit: float = largest
    if automatic and (explicit := sizes.keys() - automatic):
        unit = _unit(
            sum(counted[node] for node in explicit),
            [sizes[node].published for node in explicit],
            [counted[node] for node in automatic],
        )
    return {node: counted[node] / unit for node in automatic}


def _unit(size: int, weights: list[float], examples: list[float]) -> float:
    """Returns the bytes for which weight 1 stands, given the nodes with explicit ``weights``.

    Weight 3 may say that a node has three times the usual size, or that a node of the usual size
    should take three times as much. So the unit is between these nodes' ``size`` per weight, at
    which all nodes fill evenly, and their average size. The automatic nodes show what is usual:
    ``examples`` has their sizes. The one that fills the nodes most evenly counts, so a further node
    can only make the fill more even. Small nodes count only if there are no others, since they must
    not change the others' ratios.
    """
    even = size / fsum(weights)
    usual = [example for example in examples if example >= SMALL * even] or [max(examples)]
    units = (median((even, example, size / len(weights))) for example in usual)
    return min(units, key=lambda unit: abs(unit - even))


def _too_small(nodes: Mapping[NodeId, NodeSpec], bucket_count: int, copies: int) -> list[NodeId]:
    """Returns the small nodes that cannot hold one bucket."""
    if not (small := [node for node, spec in nodes.items() if spec.rounds_down]):
        return []
    targets = target_copies(nodes, bucket_count, copies)
    found = [node for node in small if targets.get(node, 0) < BUCKETS_MIN]
    # A host or zone that separates the copies has one of every bucket. Nodes with less than that
    # between them can therefore be left out without weakening the separation.
    return found if fsum(targets.get(node, 0) for node in found) < bucket_count / 2 else []
