"""The automatic weights that a planner of release 0.10 derives. Does no I/O.

They apply while a node runs that release (``weights.py``), since buckets would otherwise move back
and forth whenever the planner changes. Delete this module with the support for such clusters.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from math import fsum
from statistics import median

from p2pkv.placement.records import NodeSize
from p2pkv.types import NodeId


def derived(sizes: Mapping[NodeId, NodeSize]) -> dict[NodeId, float]:
    """Returns the weights of the automatic nodes."""
    automatic = {node: size for node, size in sizes.items() if size.sizing.is_automatic}
    explicit = [size for node, size in sizes.items() if node not in automatic]
    total = _total_weight(list(automatic.values()), explicit)
    disks = {node: size for node, size in automatic.items() if size.sizing.disk_bytes}
    others = {node: size for node, size in automatic.items() if node not in disks}
    of_disks = total * _fraction_of_disks(disks.values(), automatic.values()) if disks else 0.0
    weights = _divided(of_disks, {node: size.published for node, size in disks.items()})
    return weights | _divided(total - of_disks, {n: size.memory for n, size in others.items()})


def _total_weight(automatic: list[NodeSize], explicit: list[NodeSize]) -> float:
    """Returns the automatic nodes' combined weight, which is normally 1 for each.

    The Mooncake shim publishes its size in GiB, and operators may have chosen explicit weights to
    match. So neither group's share grows beyond both its published share and its capacity's.
    """
    if not explicit:
        return len(automatic)
    per_byte = fsum(s.published for s in explicit) / sum(s.capacity for s in explicit)
    by_capacity = per_byte * sum(s.capacity for s in automatic)
    return median((len(automatic), fsum(s.published for s in automatic), by_capacity))


def _fraction_of_disks(disks: Iterable[NodeSize], automatic: Iterable[NodeSize]) -> float:
    """Returns the fraction of the automatic nodes' buckets that those with a disk divide.

    It follows their memory too. But they keep their published share as far as their disks justify
    it, because a bucket that leaves a disk does not fit into another node's memory.
    """
    published, memory, capacity = (
        fsum(part) / fsum(whole)
        for part, whole in zip(_columns(disks), _columns(automatic), strict=True)
    )
    return max(memory, min(published, capacity))


def _columns(sizes: Iterable[NodeSize]) -> Iterable[tuple[float, ...]]:
    return zip(*((size.published, size.memory, size.capacity) for size in sizes), strict=True)


def _divided(total: float, parts: Mapping[NodeId, float]) -> dict[NodeId, float]:
    whole = fsum(parts.values())
    return {node: total * part / whole for node, part in parts.items()}
