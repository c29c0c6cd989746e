"""Resolves partial network partitions, in which two nodes reach etcd but not each other.

A node that gets no response from a peer writes a challenge to etcd (``LinkReport``), and the peer
acknowledges it there. A link is *broken* if either end reports it. Nodes are *ranked* by their
number of broken links, fewest first, and then by whether clients on other hosts still reach them.

**The rule.** A bucket's *members* are its in-sync replicas, including the primary. If the link
between the primary and another member is broken, the higher-ranked node continues to serve the
bucket without the other. The primary wins a tie. A node that does not acknowledge the challenge in
etcd is handled by the ordinary timeouts: it is dead, paused, disconnected from etcd, or runs a
version that does not support challenges.

*Safety.* The rule only determines which node proposes a change, and when. Each proposal shrinks the
in-sync set or promotes a backup, by compare-and-swap on the bucket's record in etcd. Both are safe
at any time: writes still need a removed member's acknowledgement until etcd has confirmed the
change (invariant I3 in docs/design.md), and a new primary waits for the read leases it granted to
expire (I8). So no invariant depends on a report, however stale or wrong (I16).

*The best-connected copy stays.* A member that responds in etcd is removed only by a member of at
least its rank, and the proposer stays in sync. So while the reports are unchanged, the highest rank
among the responding in-sync members never falls. In a cluster of n >= 3 nodes, a node that reaches
none of its peers has n - 1 broken links, and a node that reaches any peer has fewer. So the
isolated node never removes the connected node from a record, and its death loses no bucket that the
connected node had.

*Liveness.* Both ends compute the ranks from the same reports in etcd. Once these reports are
stable, exactly one end of each broken link continues, and it needs only etcd to do so. If it dies
or loses etcd first, it fails the next challenge, and the other end continues. Each step removes a
member, and no member is added over a broken link. So after fewer steps than there are copies, the
primary reaches all in-sync members. While the two ends see different reports, both may propose, and
only one compare-and-swap succeeds.

Unlike safety, keeping the best-connected copy depends on timing: a node that reaches etcd must
respond in time, and all links broken by one failure must be reported before the rule is applied.
``link_monitor.py`` defines these timeouts. In a large cluster, a node probes all its links only
after several have failed, and then round robin. So when a node first applies the rule, it may have
probed only its links to the peers that share a bucket with it, and to a few fixed neighbours.

Does no I/O.
"""

from __future__ import annotations

from collections.abc import Mapping, Set
from enum import Enum
from types import MappingProxyType

from p2pkv.cluster.metadata.records import LinkReport, View
from p2pkv.types import Member, NodeId


class LinkVerdict(Enum):
    """This node's verdict on a peer whose link is not known to work."""

    OPEN = "open"
    """It is too early to say."""
    SILENT = "silent"
    """The peer does not respond in etcd either."""
    WEAKER = "weaker"
    EQUAL = "equal"
    STRONGER = "stronger"


Verdicts = Mapping[Member, LinkVerdict]
ALL_WELL: Verdicts = MappingProxyType({})


def goes_on_without(verdict: LinkVerdict | None, *, primary: bool, overdue: bool) -> bool:
    """Returns True if this node should remove the peer from a bucket, or take over from it.

    ``primary`` is True if this node is the primary. ``overdue`` is True if the replica's ordinary
    timeout for the peer has expired.
    """
    if verdict is None or verdict is LinkVerdict.SILENT:
        return overdue
    return verdict is LinkVerdict.WEAKER or (primary and verdict is LinkVerdict.EQUAL)


class Links:
    """The broken links between the registered nodes, as one view has them."""

    def __init__(self, view: View) -> None:
        members = {Member(node, record.boot) for node, record in view.nodes.items()}
        self._count = len(members)
        self.reports: dict[NodeId, LinkReport] = {
            node: report
            for node, report in view.links.items()
            if Member(node, report.boot) in members
        }
        self._apart: dict[NodeId, set[NodeId]] = {}
        for node, report in self.reports.items():
            for other, _ in report.unheard:
                if other in members and other.node != node:
                    self._apart.setdefault(node, set()).add(other.node)
                    self._apart.setdefault(other.node, set()).add(node)

    @property
    def broken(self) -> list[tuple[NodeId, NodeId]]:
        """Returns each broken link once, in the order of the names."""
        return sorted((a, b) for a, others in self._apart.items() for b in others if a < b)

    def apart_from(self, node: NodeId) -> Set[NodeId]:
        """Returns the nodes that this node does not reach, or that do not reach it."""
        return self._apart.get(node, frozenset())

    def is_cut_off(self, node: NodeId) -> bool:
        """Returns True if the node is partitioned from more than half of all nodes."""
        return 2 * len(self.apart_from(node)) > self._count

    def compare(self, me: NodeId, peer: NodeId) -> LinkVerdict:
        """Returns how the peer ranks relative to ``me``."""
        ours, theirs = self._rank(me), self._rank(peer)
        if theirs == ours:
            return LinkVerdict.EQUAL
        return LinkVerdict.WEAKER if theirs < ours else LinkVerdict.STRONGER

    def _rank(self, node: NodeId) -> tuple[int, bool]:
        report = self.reports.get(node)
        return -len(self.apart_from(node)), report is not None and report.clients
