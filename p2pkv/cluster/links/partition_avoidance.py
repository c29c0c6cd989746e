"""Places a bucket's copies around a partial network partition between its planned nodes.

The planner's *plan* lists the nodes that should hold each bucket. If two of them cannot reach each
other, the bucket temporarily gets other nodes, a *detour*. The plan itself is unchanged, so buckets
return to their planned nodes when the links recover. Only the primary sends copies. If it cannot
reach the planned primary, it hands the bucket to the first planned node that it does reach, which
may then hand it on. This process terminates, because each further handover goes to a node that is
listed earlier in the bucket's plan.

No new copy is assigned across a broken link, or to a node that is partitioned from more than half
of all nodes. A link between two existing replicas has ``rebuild_delay_s`` to recover before a copy
moves. A planner whose version predates the link reports in etcd (``links/<id>``) creates no
detours.

Does no I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence, Set

from msgspec.structs import replace
from xxhash import xxh3_64_intdigest

from p2pkv.cluster.links.partitions import Links
from p2pkv.cluster.metadata.records import BucketRecord, View
from p2pkv.ring import CHOICES_MAX, sample
from p2pkv.types import BucketId, NodeId


class PartitionAvoidance:
    """Assigns buckets so that they avoid broken links.

    A broken link between two existing replicas has ``delay_ns`` to recover before a copy moves.
    """

    def __init__(self, delay_ns: int) -> None:
        self._delay_ns = delay_ns
        self._view = View()
        self._links = Links(self._view)
        self._broken_ns: dict[frozenset[NodeId], int] = {}
        self._names: list[NodeId] = []
        self._now = 0

    def adopt(self, view: View, now: int) -> None:
        """Notes which links are broken, and since when. Call it before each round of planning.

        Restarting nodes are ignored, since they may be unresponsive while still registered.
        """
        if restarting := view.restarting:
            view = replace(view, nodes={n: r for n, r in view.nodes.items() if n not in restarting})
        self._view, self._links, self._now = view, Links(view), now
        self._names = sorted(view.nodes)
        before = self._broken_ns
        self._broken_ns = {p: before.get(p, now) for p in map(frozenset, self._links.broken)}

    @property
    def ends(self) -> set[NodeId]:
        """The nodes that have a broken link."""
        return set[NodeId]().union(*self._broken_ns)

    def concerned(self, held: Mapping[NodeId, set[int]]) -> set[int]:
        """Returns the buckets that may need a detour, given the buckets ``held`` by each node."""
        across = (held[a] & held[b] for a, b in self._broken_ns if a in held and b in held)
        cut_off = (held[node] for node in self.ends & held.keys() if self._links.is_cut_off(node))
        return set[int]().union(*across, *cut_off)

    def blocks(self, record: BucketRecord, assigned: Sequence[NodeId]) -> bool:
        """Returns True if the primary cannot reach all of the ``assigned`` nodes."""
        return not self._links.apart_from(record.primary.node).isdisjoint(assigned)

    def around(
        self,
        bucket: BucketId,
        record: BucketRecord | None,
        planned: tuple[NodeId, ...],
        takers: Collection[NodeId],
    ) -> tuple[NodeId, ...]:
        """Returns ``planned``, with ``takers`` in place of the nodes that cannot be reached.

        Without a ``record`` the bucket starts empty.
        """
        if not self._broken_ns or not planned:
            return planned
        source = [record.primary.node] if record else []
        holders = _holders(record, len(planned)) if record else set()
        chosen: list[NodeId] = []
        for node in planned:
            if self._fits(node, source + chosen, holders):
                chosen.append(node)
        few = {*source, *holders, *sample(self._names, CHOICES_MAX, bucket)}

        def is_spare(node: NodeId) -> bool:
            free = node in takers and node not in chosen
            return free and self._fits(node, source + chosen, holders)

        while len(chosen) < len(planned):
            spare = list(filter(is_spare, few)) or list(filter(is_spare, takers))
            if not spare:
                break
            chosen.append(min(spare, key=lambda n: self._cost(bucket, n, chosen, source, holders)))
        # A detour must not reduce the number of copies. If an in-sync replica has to be removed,
        # the rule in ``links`` decides which.
        in_sync = dict.fromkeys(source + [m.node for m in record.in_sync] if record else [])
        present = [node for node in in_sync if node in takers][: len(planned)]
        if len(present) > len(chosen):
            return tuple(present)
        return tuple(chosen or source or planned)

    def _fits(self, node: NodeId, others: Sequence[NodeId], holders: Set[NodeId]) -> bool:
        if node not in holders and self._links.is_cut_off(node):
            return False
        for other in others:
            pair = frozenset((node, other))
            since = self._broken_ns.get(pair)
            if since is not None and (self._now - since >= self._delay_ns or not pair <= holders):
                return False
        return True

    def _cost(
        self,
        bucket: BucketId,
        node: NodeId,
        chosen: Sequence[NodeId],
        source: Sequence[NodeId],
        holders: Set[NodeId],
    ) -> tuple[int, ...]:
        """Returns a sort key that prefers another host and zone, then a node with the data."""
        nodes = self._view.nodes
        host, zone = nodes[node].host, nodes[node].zone
        beside = [nodes[n] for n in chosen if n in nodes]
        return (
            sum(other.host == host for other in beside if host),
            sum(other.zone == zone for other in beside if zone),
            node not in source,
            node not in holders,
            xxh3_64_intdigest(node.encode(), bucket),
        )


def _holders(record: BucketRecord, copies: int) -> set[NodeId]:
    """Returns the in-sync nodes, plus the assigned nodes if fewer than ``copies`` are in sync."""
    in_sync = {member.node for member in record.in_sync}
    return in_sync if len(in_sync) >= copies else in_sync.union(record.assigned)
