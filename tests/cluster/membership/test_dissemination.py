from __future__ import annotations

from p2pkv.cluster.membership.dissemination import Rumors
from p2pkv.cluster.membership.messages import MemberStatus, Rumor
from p2pkv.types import BootId, Member, NodeId


def rumor(name: str, status: MemberStatus = MemberStatus.ALIVE, incarnation: int = 0) -> Rumor:
    return Rumor(Member(NodeId(name), BootId(1)), status, incarnation)


def test_a_rumor_is_dropped_at_its_retransmit_limit() -> None:
    rumors = Rumors()
    rumors.put(rumor("a"))
    assert [len(rumors.take(5, 3)) for _ in range(5)] == [1, 1, 1, 0, 0]
    assert not rumors


def test_the_least_transmitted_rumors_are_sent_first_up_to_the_requested_count() -> None:
    rumors = Rumors()
    rumors.put(rumor("a"))
    rumors.take(1, 9)
    rumors.put(rumor("b"))
    rumors.put(rumor("c"))
    assert rumors.take(2, 9) == [rumor("b"), rumor("c")]
    assert len(rumors.take(2, 9)) == 2
    assert len(rumors) == 3


def test_a_newer_rumor_of_a_node_takes_the_place_of_the_older() -> None:
    rumors = Rumors()
    rumors.put(rumor("a"))
    rumors.take(1, 2)
    rumors.put(rumor("a", MemberStatus.SUSPECT))
    assert rumors.take(5, 2) == [rumor("a", MemberStatus.SUSPECT)]
    assert rumors.take(5, 2) == [rumor("a", MemberStatus.SUSPECT)]
    assert rumors.take(5, 2) == []


def test_dropping_a_node_removes_its_pending_rumor() -> None:
    rumors = Rumors()
    rumors.put(rumor("a"))
    rumors.drop(NodeId("a"))
    rumors.drop(NodeId("b"))
    assert rumors.take(5, 5) == []
