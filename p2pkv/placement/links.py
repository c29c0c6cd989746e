"""Who gives way when two nodes reach etcd and do not reach each other. Pure.

A node that gets no answer from another says so in etcd (``LinkReport``), and the other answers
there. A link is *broken* if either end says so. Nodes *rank* by their broken links, fewest first,
and then by whether clients of other hosts still reach them.

**The rule.** Where the link between a primary and a member in sync is broken, the one of higher
rank goes on without the other; of equals, the primary. Who does not answer in etcd is judged by its
silence alone: it is dead, paused, without etcd, or of a version that does not know the question.

*Safe.* The rule only says who proposes, and when. Each proposal is a shrink or a promotion under
the guard of the record, and those may come at any time: who is left out acknowledges until etcd has
confirmed (I3), and a new primary waits for its grants to lapse (I8). So no invariant rests on a
report, however old or wrong (I16).

*The best copy stays.* A member that answers is left out only by one of at least its rank, and who
proposes stays in sync. So while the reports stand, the highest rank among the answering members in
sync never falls. A node that reaches none of n - 1 >= 2 others has n - 1 broken links; one that
reaches anybody has fewer. So the first never takes the second off a record, and its death costs no
bucket that the second had.

*Live.* Both ends compute the ranks from the same keys, so once these stand still exactly one end of
each broken link goes on, and needs only etcd for it. Should it die or lose etcd first, it fails the
next question, and the other end goes on. Each step takes a member out, and none comes in over a
broken link: after fewer steps than there are copies the primary reaches all that are in sync. While
the ends see different reports both may propose, and the guard lets one through.

The second claim needs what the first does not: that a node with etcd answers in time, and that the
links of one fault are reported before the rule is applied. ``link_monitor`` has those times. In
a large cluster a node probes all its links only once several have failed, and then in turn, so the
first verdict may rest on those to its partners and neighbours.
"""

from __future__ import annotations

from collections.abc import Mapping, Set
from enum import Enum
from types import MappingProxyType

from p2pkv.placement.records import LinkReport, View
from p2pkv.types import Member, NodeId


class LinkVerdict(Enum):
    """What a peer is to this node, if all is not well with their link."""

    OPEN = "open"
    """It is too early to say."""
    SILENT = "silent"
    """The peer does not answer in etcd either."""
    WEAKER = "weaker"
    EQUAL = "equal"
    STRONGER = "stronger"


Verdicts = Mapping[Member, LinkVerdict]
ALL_WELL: Verdicts = MappingProxyType({})


def goes_on_without(verdict: LinkVerdict | None, *, primary: bool, overdue: bool) -> bool:
    """Returns True if this node goes on without the peer, by the module's rule.

    ``overdue`` says that the replica itself has waited long enough for the peer.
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
        """Returns True if the node is apart from more than half of all nodes."""
        return 2 * len(self.apart_from(node)) > self._count

    def compare(self, me: NodeId, peer: NodeId) -> LinkVerdict:
        """Returns how the peer ranks beside ``me``."""
        ours, theirs = self._rank(me), self._rank(peer)
        if theirs == ours:
            return LinkVerdict.EQUAL
        return LinkVerdict.WEAKER if theirs < ours else LinkVerdict.STRONGER

    def _rank(self, node: NodeId) -> tuple[int, bool]:
        report = self.reports.get(node)
        return -len(self.apart_from(node)), report is not None and report.clients
