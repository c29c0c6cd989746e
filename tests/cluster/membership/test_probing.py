from __future__ import annotations

import random

import pytest

from p2pkv.cluster.membership import probing
from p2pkv.cluster.membership.members import Roster
from p2pkv.cluster.membership.messages import MemberStatus, Rumor
from p2pkv.cluster.membership.probing import PendingPing, Probing, Relay
from p2pkv.config import SwimConfig
from p2pkv.types import BootId, Member, NodeId

ME, *OTHERS = (Member(NodeId(name), BootId(1)) for name in ("me", "a", "b", "c", "d"))


@pytest.fixture
def roster() -> Roster:
    roster = Roster(SwimConfig().resolved(), ME)
    roster.register(dict.fromkeys(OTHERS, "tcp://x:1"), 0)
    return roster


def declare_dead(roster: Roster, member: Member) -> None:
    roster.hear(Rumor(member, MemberStatus.DEAD, 0), 0)


def test_each_member_comes_once_in_a_round_in_another_order_each_time(roster: Roster) -> None:
    probing = Probing(roster, random.Random(1))
    orders = set()
    for _ in range(20):
        found = [probing.next_target() for _ in OTHERS]
        members = tuple(entry.member for entry in found if entry is not None)
        assert set(members) == set(OTHERS)
        orders.add(members)
    assert len(orders) > 5


def test_members_that_die_during_a_probe_round_are_skipped(roster: Roster) -> None:
    probing = Probing(roster, random.Random(1))
    first = probing.next_target()
    assert first is not None
    rest = set(OTHERS) - {first.member}
    gone = sorted(rest)[0]
    declare_dead(roster, gone)
    found = [probing.next_target() for _ in range(2)]
    assert {entry.member for entry in found if entry is not None} == rest - {gone}


def test_without_others_there_is_no_target(roster: Roster) -> None:
    probing = Probing(roster, random.Random(1))
    for member in OTHERS:
        declare_dead(roster, member)
    assert probing.next_target() is None


def test_probes_and_relays_are_due_at_their_times() -> None:
    in_flight = Probing(Roster(SwimConfig().resolved(), ME), random.Random(1))
    assert in_flight.next_due_ns() is None
    a, b = OTHERS[:2]
    probe = PendingPing(a, indirect_ns=50, ends_ns=100)
    seq = in_flight.begin(probe)
    relay_seq = in_flight.relay(Relay(b, 9, 70))
    assert in_flight.is_probed(a)
    assert not in_flight.is_probed(b)
    assert in_flight.next_due_ns() == 50
    assert in_flight.due(49) == ([], [])
    assert in_flight.due(50) == ([(seq, probe)], [])
    probe.indirect_ns = None
    probes, relays = in_flight.due(70)
    assert probes == []
    assert [(s, relay.asker, relay.seq) for s, relay in relays] == [(relay_seq, b, 9)]
    assert in_flight.due(100)[0] == [(seq, probe)]
    in_flight.abandon()
    assert in_flight.next_due_ns() is None


def test_the_number_of_relayed_probes_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(probing, "RELAYS_MAX", 2)
    in_flight = Probing(Roster(SwimConfig().resolved(), ME), random.Random(1))
    numbers = [in_flight.relay(Relay(OTHERS[0], i, 70)) for i in range(3)]
    assert numbers == [1, 2, None]
