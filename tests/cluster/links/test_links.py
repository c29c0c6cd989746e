"""Who gives way: the rule over all small networks, its times, and where copies go meanwhile."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import combinations, permutations

import pytest
from msgspec.structs import replace
from replicated import Cluster, member

from p2pkv.clock import MILLISECOND_NS, SECOND_NS
from p2pkv.cluster.links.link_monitor import (
    NEIGHBOURS,
    OTHERS_PER_INTERVAL,
    LinkMonitor,
    LinkTimeouts,
)
from p2pkv.cluster.links.partition_avoidance import PartitionAvoidance
from p2pkv.cluster.links.partitions import Links, LinkVerdict, goes_on_without
from p2pkv.cluster.metadata.records import BucketRecord, LinkReport, NodeRecord, View
from p2pkv.protocol.replica_messages import Grant
from p2pkv.types import BootId, BucketId, Epoch, NodeId

A, B, C, D = NODES = tuple(map(NodeId, "abcd"))
Pair = tuple[NodeId, NodeId]
BOOT = member("a").boot


def view_of(names: Iterable[str], broken: Iterable[Pair] = ()) -> View:
    view = View(nodes={NodeId(n): NodeRecord(boot=BOOT, control=()) for n in names})
    for one, other in broken:
        before = view.links.get(one, LinkReport(boot=BOOT))
        view.links[one] = replace(before, unheard=(*before.unheard, (member(other), 1)))
    return view


def networks() -> Iterator[tuple[Pair, ...]]:
    """All sets of broken links between four nodes."""
    pairs = list(combinations(NODES, 2))
    return (broken for count in range(7) for broken in combinations(pairs, count))


# -- the rule


def test_exactly_one_end_of_a_broken_link_serves_and_never_the_worse_connected() -> None:
    for broken in networks():
        links = Links(view_of(NODES, broken))
        assert links.broken == list(broken)
        for primary, backup in (ends for pair in broken for ends in permutations(pair)):
            shrinks = goes_on_without(links.compare(primary, backup), primary=True, overdue=True)
            takes = goes_on_without(links.compare(backup, primary), primary=False, overdue=True)
            assert shrinks != takes
            assert takes == (sum(backup in p for p in broken) < sum(primary in p for p in broken))


def test_link_reports_from_or_about_other_boots_are_ignored() -> None:
    view = view_of("abc", [(A, B), (C, A), (C, D), (B, B)])
    view.nodes[A] = NodeRecord(boot=BootId(BOOT + 1), control=())
    assert not Links(view).broken


# -- its times


class Ears:
    """Nodes that probe each other. ``a`` is primary and ``b`` its backup."""

    def __init__(self, names: str = "abc") -> None:
        self.cluster = Cluster(names)
        self.cluster.start("a", "b")
        self.view = view_of(names)
        self.together = names
        self.with_etcd = names
        self.with_clients = ""
        self.of = {name: self._link_monitor(name) for name in names}
        self.run(1.5)

    def _link_monitor(self, name: str) -> LinkMonitor:
        return LinkMonitor(
            self.cluster[name].replicas,
            LinkTimeouts.within(2 * SECOND_NS, 125 * MILLISECOND_NS),
            lambda: self.cluster.now if name in self.with_clients else 0,
            self.cluster.now,
        )

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds * 40)):
            self.cluster.now += 25 * MILLISECOND_NS
            for name, link_monitor in self.of.items():
                self._tick(name, link_monitor)
            self.cluster.drain_control_messages(self.together)

    def _tick(self, name: str, link_monitor: LinkMonitor) -> None:
        replicas, now = self.cluster[name].replicas, self.cluster.now
        for peer in link_monitor.tick(now):
            if name in self.together and peer.node in self.together:
                link_monitor.take_pong(peer)
        replicas.tick(now, True, link_monitor.verdicts)
        if name not in self.together:
            replicas.drain_control_messages()
        if name in self.with_etcd:
            if link_monitor.is_report_due():
                self.view.links.pop(NodeId(name), None)
                if link_monitor.report is not None:
                    self.view.links[NodeId(name)] = link_monitor.report
            link_monitor.adopt(self.view)

    @property
    def proposers(self) -> str:
        return "".join(name for name in self.of if self.cluster[name].replicas.proposals)


def test_etcd_has_reports_only_while_links_fail() -> None:
    ears = Ears()
    assert not ears.view.links
    ears.together = "ab"
    ears.run(1.5)
    assert Links(ears.view).broken == [(A, C), (B, C)]
    ears.view.links.clear()  # with the sessions
    ears.run(0.5)
    assert Links(ears.view).is_cut_off(C)
    ears.together = "abc"
    ears.run(0.5)
    assert not ears.view.links


@pytest.mark.parametrize("refused", [False, True])
@pytest.mark.parametrize(("together", "winner"), [("bc", "b"), ("ac", "a")])
def test_an_isolated_node_yields_to_its_better_connected_peer(
    together: str, winner: str, refused: bool
) -> None:
    ears = Ears()
    ears.together = together
    if refused:
        ears.cluster["a"].replicas.suspect(member("b"))
        ears.cluster["b"].replicas.suspect(member("a"))
    for seconds in (2.3, 10):
        ears.run(seconds)
        assert ears.proposers == winner


@pytest.mark.parametrize(("clients", "winner"), [("", "a"), ("ab", "a"), ("b", "b")])
def test_of_two_partitioned_nodes_the_one_with_clients_wins_else_the_primary(
    clients: str, winner: str
) -> None:
    ears = Ears("ab")
    ears.together, ears.with_clients = "", clients
    ears.run(5)
    assert ears.proposers == winner


def test_a_node_that_yielded_proceeds_when_its_peer_stops_responding() -> None:
    ears = Ears()
    ears.together = "bc"
    ears.run(1.5)
    del ears.of["b"]
    ears.run(4)
    assert ears.proposers == "a"


def test_an_isolated_node_delays_its_proposal_if_its_peers_write_no_link_reports() -> None:
    ears = Ears()
    ears.together, ears.with_etcd = "bc", "a"
    ears.run(2.6)
    assert ears.of["a"].verdicts[member("b")] is LinkVerdict.OPEN
    ears.run(0.6)
    assert ears.proposers == "a"


def test_a_killed_backup_is_removed_after_its_response_timeout() -> None:
    ears = Ears()
    ears.together = "ac"
    del ears.of["b"]
    ears.cluster["a"].replicas.suspect(member("b"))
    ears.run(0.25)
    assert not ears.proposers
    ears.run(0.15)
    assert ears.proposers == "a"


def test_an_isolated_primary_does_not_remove_a_backup_whose_link_report_is_late() -> None:
    """Its own links may be the broken ones, and it would be left with the only copy."""
    ears = Ears()
    ears.together, ears.with_etcd = "bc", "ac"
    ears.cluster["a"].replicas.suspect(member("b"))
    ears.run(0.7)
    assert not ears.proposers
    ears.with_etcd = "abc"
    ears.run(3)
    assert ears.proposers == "b"


@pytest.fixture
def crowd(monkeypatch: pytest.MonkeyPatch) -> Ears:
    monkeypatch.setattr("p2pkv.cluster.links.link_monitor.NEIGHBOURS", 2)
    monkeypatch.setattr("p2pkv.cluster.links.link_monitor.BROKEN_FOR_ALL", 2)
    return Ears("abcdefgh")


@pytest.mark.parametrize(("dead", "partners"), [("b", "a"), ("a", "b"), ("h", "")])
def test_only_neighbours_and_partners_report_a_death(crowd: Ears, dead: str, partners: str) -> None:
    del crowd.of[dead]
    crowd.together = crowd.together.replace(dead, "")
    for name in crowd.of:
        crowd.cluster[name].replicas.suspect(member(dead))
    crowd.run(2)
    assert len(crowd.view.links.keys() - set(partners)) in (1, 2)
    assert crowd.proposers == partners


def test_a_node_that_misses_its_neighbours_finds_that_it_is_cut_off(crowd: Ears) -> None:
    crowd.together = "bcdefgh"
    crowd.run(3)
    assert Links(crowd.view).is_cut_off(A)
    assert crowd.proposers == "b"
    crowd.together += "a"
    crowd.run(1)
    assert not crowd.view.links


def test_a_large_cluster_is_probed_at_a_bounded_rate_before_during_and_after_a_stall() -> None:
    replicas, now = Cluster("a")["a"].replicas, 0
    timeouts = LinkTimeouts.within(2 * SECOND_NS, 125 * MILLISECOND_NS)
    monitor = LinkMonitor(replicas, timeouts, lambda: 0, now)
    monitor.adopt(view_of(["a", *(f"n{i}" for i in range(300))]))
    for answering in True, False, True:
        for _ in range(200):
            now += timeouts.probe_ns // 2
            probed = monitor.tick(now)
            # An unanswered probe is sent three times before its link is reported.
            assert len(probed) <= NEIGHBOURS + 3 * OTHERS_PER_INTERVAL
            for peer in probed if answering else ():
                monitor.take_pong(peer)
                replicas.leases.take_grant(peer, Grant(now))
        assert not monitor.untried
        assert len(monitor.report.unheard if monitor.report else ()) == (0 if answering else 300)


def test_a_primary_that_resumes_isolated_does_not_remove_its_backup() -> None:
    ears = Ears()
    ears.cluster.now += 60 * SECOND_NS
    ears.together = "bc"
    ears.run(5)
    assert ears.proposers == "b"


def test_a_pong_alone_does_not_show_that_a_newcomer_is_reached() -> None:
    ears = Ears()
    ears.view.nodes[D] = NodeRecord(boot=BOOT, control=())
    for _ in range(10):
        ears.run(0.025)
        ears.of["a"].take_pong(member("d"))
    assert ears.of["a"].untried == {D}


# -- detours


def record_on(in_sync: tuple[NodeId, ...], assigned: tuple[NodeId, ...]) -> BucketRecord:
    members = tuple(map(member, in_sync))
    return BucketRecord(
        epoch=Epoch(1), generation=1, primary=members[0], in_sync=members, assigned=assigned
    )


def detours_of(view: View, after_ns: int) -> PartitionAvoidance:
    avoidance = PartitionAvoidance(delay_ns=10)
    avoidance.adopt(view, 0)
    avoidance.adopt(view, after_ns)
    return avoidance


@pytest.mark.parametrize(("after_ns", "wanted"), [(9, (A, B)), (10, (A, D))])
def test_a_replica_behind_a_broken_link_moves_to_another_host_after_a_delay(
    after_ns: int, wanted: Pair
) -> None:
    view = view_of(NODES, [(B, A)])
    view.nodes[A] = view.nodes[C] = NodeRecord(boot=BOOT, control=(), host="one")
    avoidance, record = detours_of(view, after_ns), record_on((A,), (A, B))
    assert {avoidance.around(BucketId(b), record, (A, B), NODES) for b in range(16)} == {wanted}


def test_no_bucket_starts_on_a_node_that_is_cut_off() -> None:
    avoidance = detours_of(view_of("abc", [(A, C), (B, C)]), 0)
    assert avoidance.around(BucketId(0), None, (C, A), (A, B, C)) == (A, B)


@pytest.mark.parametrize("copies", [1, 2, 3])
def test_partition_avoidance_converges_with_all_replicas_and_crosses_no_broken_link(
    copies: int,
) -> None:
    for broken in networks():
        avoidance = detours_of(view_of(NODES, broken), 10)
        for planned in permutations(NODES, copies):
            way = [NODES[:copies]]
            for _ in range(5):
                here = way[-1]
                way.append(avoidance.around(BucketId(0), record_on(here, here), planned, NODES))
                crossed = set(combinations(sorted({here[0], *way[-1]}), 2)).intersection(broken)
                assert way[-1] == here or not crossed
                assert len(way[-1]) == copies
            assert way[-1] == way[-2]
