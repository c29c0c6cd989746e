"""Decides when a node that other nodes reach, but clients do not, gives its buckets back. Pure.

Clients call no node that owns nothing, so a node that joins gets its part on trust. A client that
cannot connect to it then tells a node that it does reach (UNREACHED), which passes that on.

**The rule.** A node is *hidden* while a client has lately said so, and no client has ever asked it
for a key. It then publishes a weight that leaves it about one bucket. That bucket keeps clients of
every version trying. Once one gets through, this boot of the node is never hidden again.

Silence hides nobody, and no client can take buckets from a node that another one has used. Only a
weight changes, which planners of every version follow by ordinary moves (I16).
"""

from __future__ import annotations

from p2pkv.clock import SECOND_NS
from p2pkv.placement.records import View
from p2pkv.types import NodeId

REPORT_LASTS_NS = 300 * SECOND_NS
"""How long a client's report counts. It is long because few calls go to the remaining bucket, and
each new attempt moves a whole part of buckets.
"""
BUCKETS_KEPT = 1.5
"""The part of a hidden node, in buckets. The planner never rounds this one down to 0."""


def is_hidden(reported_ns: int | None, now: int, *, used: bool) -> bool:
    """Returns True if the node is hidden.

    ``reported_ns`` is when a client last said that it cannot connect. ``used`` is True if any
    client has asked the node for a key.
    """
    return not used and reported_ns is not None and now - reported_ns < REPORT_LASTS_NS


def hidden_weight(view: View, node: NodeId, weight: float) -> float:
    """Returns the weight that a hidden node publishes in place of ``weight``."""
    others = sum(r.weight for n, r in view.nodes.items() if n != node and not r.draining)
    rest = (view.meta.bucket_count if view.meta else 0) - BUCKETS_KEPT
    return min(weight, others * BUCKETS_KEPT / rest) if others and rest > 0 else weight
