"""Moves buckets off a node that is reachable by other nodes but not by clients. Does no I/O.

Clients request no keys from a node without buckets, so a joining node receives its buckets before
its reachability is known. A client that cannot connect to it sends an UNREACHED report to a
reachable node, which forwards the report to the joining node.

**The rule.** A node is *hidden* if a client has reported it unreachable within ``REPORT_LASTS_NS``,
and no client has requested a key from it since it started. A hidden node publishes a reduced weight
that leaves it about one bucket, so that clients of every version keep trying to connect. Once a
client's request for a key arrives, the node is not hidden again until it restarts.

A lack of traffic alone never hides a node, and one client cannot take buckets from a node that
another client has used. Only the weight changes, and planners of every version respond to that with
ordinary bucket moves, so no safety rule depends on the reports (invariant I16 in docs/design.md).
"""

from __future__ import annotations

from msgspec.structs import replace

from p2pkv.clock import SECOND_NS
from p2pkv.cluster.metadata.records import NodeSizing, View
from p2pkv.cluster.planning.weights import specs
from p2pkv.types import NodeId

REPORT_LASTS_NS = 300 * SECOND_NS
"""How long a client's report keeps a node hidden. It is long because few calls go to the node's
remaining bucket, so reports are rare, and each expiry moves a full share of buckets back.
"""
BUCKETS_KEPT = 1.5
"""The target number of buckets of a hidden node. The planner never rounds it down to 0."""
_TINY = 1e-9


def is_hidden(reported_ns: int | None, now: int, *, used: bool) -> bool:
    """Returns True if the node is hidden.

    ``reported_ns`` is when a client last said that it cannot connect. ``used`` is True if any
    client has requested a key from the node.
    """
    return not used and reported_ns is not None and now - reported_ns < REPORT_LASTS_NS


def hidden_weight(view: View, node: NodeId, weight: float) -> float:
    """Returns the weight that a hidden node publishes in place of ``weight``."""
    records = {n: r for n, r in view.nodes.items() if n != node and not r.draining}
    # The others' automatic weights depend on the size of a node with an explicit weight.
    nodes = dict(records)
    if own := view.nodes.get(node):
        nodes[node] = replace(own, weight=_TINY, sizing=NodeSizing(is_automatic=False))
    derived = sum(
        spec.weight for spec in specs(replace(view, nodes=view.nodes | nodes), nodes).values()
    )
    others = min(derived, sum(record.weight for record in records.values()))  # Either may apply.
    rest = (view.meta.bucket_count if view.meta else 0) - BUCKETS_KEPT
    return min(weight, others * BUCKETS_KEPT / rest) if others and rest > 0 else weight
