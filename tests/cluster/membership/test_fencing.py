from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pkv.clock import SECOND_NS
from p2pkv.cluster.membership import fencing
from p2pkv.cluster.membership.fencing import Fencing, Heartbeat, MemberReport
from p2pkv.config import local
from p2pkv.errors import ConfigError, InvalidArgument, ProtocolError
from p2pkv.types import BootId, Member, NodeId, Revision

NEVER = -(1 << 62)
CONFIG = local()


def member(name: str, boot: int = 1) -> Member:
    return Member(NodeId(name), BootId(boot))


A, B, C, D = (member(name) for name in "abcd")


def s(seconds: float) -> int:
    return round(seconds * SECOND_NS)


def contacts(me: Member, *others: Member, **config: Any) -> Fencing:
    result = Fencing(local(**config), me)
    result.register([me, *others], Revision(1))
    return result


ASK = Heartbeat(B, 1, 1, (MemberReport(B),), asks=True)


def say(who: Fencing, now: int, contact: int) -> Heartbeat:
    """The heartbeat for its first peer: of its own accord, or because it is asked."""
    to = min(who.peers())
    ask = Heartbeat(to, 1, 1, (), asks=True)
    beat = who.beat(now, contact).get(to) or who.answer(ask, now, contact)
    assert beat is not None
    return beat


def exchange(now: float, **contact: tuple[Fencing, float]) -> None:
    """Those that ask send a heartbeat at ``now``, and the others hear and answer at once."""
    beats = {name: c.beat(s(now), s(at)) for name, (c, at) in contact.items()}
    for name, due in beats.items():
        for other, (c, at) in contact.items():
            if other == name:
                continue
            c.note_revision(contact[name][0].me, contact[name][0].reported_revision(s(now)))
            if (beat := due.get(c.me)) and c.heard(beat, s(now) + 1):
                answer = c.answer(beat, s(now) + 1, s(at))
                if answer is not None:
                    contact[name][0].heard(answer, s(now) + 2)


# -- configuration


@pytest.mark.parametrize(
    ("changes", "field"),
    [
        ({"peer_contact_s": 1.0}, "peer_contact_s"),
        ({"peer_contact_s": 9.0}, "peer_contact_s"),
        ({"fence_after_s": 19.0}, "reset_after_s"),
    ],
)
def test_timeouts_without_a_safety_margin_are_rejected(
    changes: dict[str, float], field: str
) -> None:
    with pytest.raises(ConfigError, match=f"^{field} = "):
        Fencing(local(**changes), A)


# -- registration


def test_heartbeats_go_to_the_registered_members_and_to_those_that_left_lately() -> None:
    a = contacts(A, B, C)
    a.register([A, B, D], Revision(2))
    assert a.peers() == {B, C, D}


def test_a_restarted_node_replaces_its_previous_boot() -> None:
    a = contacts(A, B)
    a.register([A, member("b", 2)], Revision(2))
    assert a.peers() == {member("b", 2)}


def test_an_older_revision_is_refused_and_changes_nothing() -> None:
    a = contacts(A, B)
    with pytest.raises(InvalidArgument, match="revision = 0"):
        a.register([A], Revision(0))
    assert say(a, s(1), s(1)).revision == 1


def test_too_many_members_are_refused() -> None:
    a = contacts(A)
    crowd = [member(f"n{i}") for i in range(fencing.MEMBERS_MAX)]
    with pytest.raises(InvalidArgument, match=str(fencing.MEMBERS_MAX)):
        a.register([A, *crowd], Revision(2))
    assert a.peers() == set()
    a.register([A, *crowd[1:]], Revision(2))
    assert a.peers() == set(crowd[1:])


def test_the_number_of_remembered_departed_members_is_bounded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(fencing, "DEPARTED_MAX", 2)
    gone = [member(f"n{i}") for i in range(4)]
    a = contacts(A, *gone)
    for i in range(4):
        a.register([A, *gone[i + 1 :]], Revision(2 + i))
    for now in (100, 119):
        a.beat(s(now), s(now))
        assert a.peers() == set(gone), "none left long enough ago"
    a.beat(s(120), s(120))
    assert a.peers() == set(gone[2:])


def test_a_node_counts_majorities_in_the_last_set_that_it_was_in() -> None:
    a = contacts(A, B)
    a.register([B, C], Revision(2))
    assert say(a, s(1), s(1)).revision == 1
    a.register([A, B, C], Revision(3))
    assert say(a, s(2), s(2)).revision == 3


# -- heartbeats


def test_a_heartbeat_survives_the_wire() -> None:
    a, b = contacts(A, B), contacts(B, A)
    exchange(1, a=(a, 0.5), b=(b, 0.7))
    beat = say(a, s(1.5), s(0.5))
    assert fencing.decode(fencing.encode(beat)) == beat


def test_a_heartbeat_of_more_reports_than_members_is_refused_by_the_decoder() -> None:
    report = MemberReport(A)
    beat = Heartbeat(A, 1, 1, (report,) * (fencing.MEMBERS_MAX + 2))
    with pytest.raises(ProtocolError, match=r"heartbeat: .*length"):
        fencing.decode(fencing.encode(beat))


@pytest.mark.parametrize(
    "frame",
    [
        b"",
        b"\xff",
        msgspec.msgpack.encode([["a", 1], -1, 1, []]),
        msgspec.msgpack.encode([["a", 1], 1 << 63, 1, []]),
    ],
)
def test_a_malformed_heartbeat_is_rejected(frame: bytes) -> None:
    with pytest.raises(ProtocolError, match="heartbeat: "):
        fencing.decode(frame)


def test_unknown_fields_of_a_heartbeat_are_skipped() -> None:
    frame = msgspec.msgpack.encode([["a", 1], 1, 1, [[["a", 1], 0, 0, 0, "more"]], True, "more"])
    assert fencing.decode(frame) == Heartbeat(A, 1, 1, (MemberReport(A, 0, 0, 0),), True)


def test_a_heartbeat_reports_own_and_relayed_etcd_contacts_as_ages() -> None:
    a, b = contacts(A, B), contacts(B, A)
    a.heard(say(b, s(7), s(5)), s(100))
    beat = say(a, s(103.0006), s(102))
    assert beat.reports == (
        MemberReport(A, contact_name=s(102), contact_age_ms=1000),
        MemberReport(B, contact_name=s(5), contact_age_ms=5000, heard_sent_ns=s(7)),
    )


def test_a_node_without_etcd_contact_sends_an_empty_report() -> None:
    assert say(contacts(A, B), s(1), NEVER).reports[0] == MemberReport(A)


def test_heartbeats_sent_in_the_same_instant_have_rising_times() -> None:
    a = contacts(A, B)
    assert say(a, s(1), s(1)).sent_ns < say(a, s(1), s(1)).sent_ns


@pytest.mark.parametrize(
    "sender", [A, C, member("b", 0)], ids=["oneself", "a stranger", "a former life"]
)
def test_a_heartbeat_from_self_an_unknown_node_or_an_earlier_boot_is_ignored(
    sender: Member,
) -> None:
    a = contacts(A, B)
    assert not a.heard(Heartbeat(sender, s(1), 1, (MemberReport(sender, 5, 5),)), s(1))
    assert say(a, s(1), s(1)).reports[1:] == (MemberReport(B),)


def test_an_overtaken_or_repeated_heartbeat_is_ignored() -> None:
    a, b = contacts(A, B), contacts(B, A)
    first, second = say(b, s(1), s(1)), say(b, s(2), s(2))
    assert a.heard(second, s(2))
    assert not a.heard(first, s(9))
    assert not a.heard(second, s(9))
    assert say(a, s(9), s(9)).reports[1] == MemberReport(B, s(2), 7000, s(2))


def test_a_heartbeat_from_a_new_boot_is_accepted_before_its_registration_is_known() -> None:
    a = contacts(A, B)
    restarted = contacts(member("b", 2), A)
    assert a.heard(say(restarted, s(1), s(1)), s(1))
    assert a.peers() == {member("b", 2)}


# -- asking


def test_a_node_with_etcd_contact_sends_heartbeats_only_as_responses() -> None:
    a, b = contacts(A, B), contacts(B, A)
    assert not a.beat(s(100), s(98))
    answer = a.answer(ASK, s(100), s(99))
    assert answer is not None
    assert not answer.asks
    assert b.heard(answer, s(100))
    assert b.answer(answer, s(100), s(100)) is None, "an answer wants none"


def test_a_node_polls_its_peers_from_half_of_peer_contact_s_until_it_is_fenced() -> None:
    a = contacts(A, B, C)
    assert not a.beat(s(102.4), s(100))
    for now in (102.5, 110):
        beat = a.beat(s(now), s(100))
        assert beat.keys() == {B, C}
        assert beat[B].asks
    assert not a.beat(s(110) + 1, s(100))
    assert not contacts(A, B, etcd_loss="fence").beat(s(105), s(100))


def test_a_polling_node_sends_no_separate_heartbeat_response() -> None:
    a = contacts(A, B)
    assert a.answer(ASK, s(105), s(100)) is None


def test_a_node_polls_its_peers_while_it_checks_an_owner_without_a_session() -> None:
    a = contacts(A, B, C)
    assert a.lost(s(100), {A, B, C}) == set()
    assert not a.beat(s(100), s(100))
    a.register([A, B], Revision(2))
    assert a.lost(s(101), {C}) == set()
    for now in (101, 103):
        assert a.beat(s(now), s(now))
    assert not a.beat(s(103) + 1, s(103))


def test_a_reported_membership_revision_applies_to_one_boot_and_never_decreases() -> None:
    def reset_with(*told: tuple[Member, int]) -> set[Member]:
        def tell(nodes: dict[str, Fencing]) -> None:
            nodes["a"].register([A, B], Revision(9), gap=True)
            nodes["a"].register([A, B, C], Revision(10))
            for who, revision in told:
                nodes["a"].note_revision(who, Revision(revision))
            nodes["a"].register([A, B], Revision(11))
            nodes["b"].register([A, B], Revision(11))

        a = cluster(130, then={101.0: tell})
        return a.lost(s(130), {C})

    assert reset_with((C, 10)) == {C}
    assert reset_with((C, 10), (C, 3)) == {C}
    assert reset_with((C, 8)) == set()
    assert reset_with((member("c", 2), 10), (D, 10)) == set()


def test_unchanged_membership_is_reported_with_the_newest_revision() -> None:
    a = contacts(A, B)
    a.unchanged(Revision(7))
    a.unchanged(Revision(6))
    assert a.reported_revision(s(1)) == 7
    a.register([B], Revision(8))
    a.unchanged(Revision(9))
    assert a.reported_revision(s(1)) == 7, "not of a set that it is not in"


def test_a_node_reports_the_old_membership_revision_while_that_majority_vouches_for_it() -> None:
    a, _ = outage(130)
    a.register([A, B, C, D], Revision(5))
    assert a.reported_revision(s(139)) == 1
    assert a.reported_revision(s(141)) == 5


def test_the_reported_revision_advances_only_with_a_newer_vouching() -> None:
    a, _ = outage(130)
    a.unchanged(Revision(5))
    a.beat(s(131), s(100))
    assert a.reported_revision(s(131)) == 1


def test_of_two_ages_of_one_contact_the_greater_counts() -> None:
    a = contacts(A, B, C)
    a.heard(Heartbeat(B, 1, 1, (MemberReport(B), MemberReport(C, s(50), 4000))), s(1))
    a.heard(Heartbeat(B, 2, 1, (MemberReport(B), MemberReport(C, s(50), 3000))), s(1))
    assert say(a, s(1), s(1)).reports[2].contact_age_ms == 4000
    a.heard(Heartbeat(B, 3, 1, (MemberReport(B), MemberReport(C, s(50), 5000))), s(1))
    assert say(a, s(1), s(1)).reports[2].contact_age_ms == 5000


def test_a_newer_contact_replaces_an_older_one_and_not_the_other_way_round() -> None:
    a = contacts(A, B, C)
    a.heard(Heartbeat(B, 1, 1, (MemberReport(B), MemberReport(C, s(50), 4000))), s(1))
    a.heard(Heartbeat(B, 2, 1, (MemberReport(B), MemberReport(C, s(51), 100))), s(1))
    a.heard(Heartbeat(B, 3, 1, (MemberReport(B), MemberReport(C, s(49), 9000))), s(1))
    assert say(a, s(1), s(1)).reports[2] == MemberReport(C, s(51), 100)


def test_reports_on_unknown_nodes_and_other_boots_are_not_relayed() -> None:
    a = contacts(A, B, C)
    reports = (MemberReport(B), MemberReport(D, 5, 5), MemberReport(member("c", 2), 5, 5))
    a.heard(Heartbeat(B, 1, 1, reports), s(1))
    assert say(a, s(1), s(1)).reports[1:] == (MemberReport(B, heard_sent_ns=1),)


@given(
    hops=st.lists(st.tuples(st.integers(0, 3 * SECOND_NS), st.integers(0, SECOND_NS)), max_size=9)
)
def test_a_relayed_contact_never_seems_older_than_it_is(hops: list[tuple[int, int]]) -> None:
    nodes = [contacts(A, B, C), contacts(B, A, C)]
    c = contacts(C, A, B)
    now = s(100)
    nodes[0].heard(say(c, now, now), now)
    for i, (wait, flight) in enumerate(hops):
        now += wait
        beat = say(nodes[i % 2], now, NEVER)
        now += flight
        nodes[(i + 1) % 2].heard(beat, now)
    newest = say(nodes[len(hops) % 2], now, NEVER)
    report = next(r for r in newest.reports if r.member == C)
    assert report.contact_age_ms * 1_000_000 <= newest.sent_ns - s(100)


@given(
    st.lists(
        st.tuples(
            st.sampled_from("cdefg"), st.integers(1, 2), st.integers(0, 3), st.integers(0, 9)
        ),
        min_size=10,
    )
)
def test_a_short_heartbeat_relays_as_recent_a_contact_as_a_full_one(news) -> None:
    def youngest_ms(beat: Heartbeat, reader: str) -> int | None:
        others = (r for r in beat.reports if r.contact_name and r.member.node != reader)
        return min((report.contact_age_ms for report in others), default=None)

    nodes = Fencing(CONFIG, A), Fencing(CONFIG, A)
    nodes[1]._relayed = lambda: list(nodes[1]._peers)
    for node in nodes:
        node.register(map(member, "abcdefg"), Revision(1))
    for now, (name, boot, contact, age_s) in enumerate(news, 100):
        report = MemberReport(member(name, boot), contact, 1000 * age_s)
        for node in nodes:
            node.heard(Heartbeat(report.member, now, 1, (report,)), s(now))
        short, full = (say(node, s(now), NEVER) for node in nodes)
        assert len(short.reports) <= 4
        for reader in "bcdefg":
            assert youngest_ms(short, reader) == youngest_ms(full, reader)


@pytest.mark.parametrize(("heartbeat_s", "per_beat"), [(0.5, 400), (1.25, 1000)])
def test_many_peers_are_polled_round_robin_if_the_heartbeat_interval_allows(
    heartbeat_s: float, per_beat: int
) -> None:
    a = contacts(A, *(member(f"n{i}") for i in range(1000)), heartbeat_s=heartbeat_s)
    beats = [a.beat(s(104 + i * heartbeat_s), s(100)) for i in range(3)]
    assert set(map(len, beats)) == {per_beat}
    assert set().union(*beats) == a.peers()


def test_many_peers_are_polled_more_slowly_only_while_they_vouch() -> None:
    a = contacts(A, *(member(f"n{i}") for i in range(1000)))
    a.beat(s(106), s(100))
    for peer in a.peers():
        a.heard(Heartbeat(peer, 1, 1, (MemberReport(A, heard_sent_ns=s(106)),)), s(106))
    assert [len(a.beat(s(now), s(100))) for now in (107, 112)] == [200, 400]


def test_the_known_revision_advances_without_a_membership_change() -> None:
    a = contacts(A, B)
    for revision in 7, 6:
        a.unchanged(Revision(revision))
    with pytest.raises(InvalidArgument):
        a.register([A], Revision(6))
    a.register([A], Revision(7))


def test_contacts_are_still_relayed_after_a_departed_member_is_pruned(monkeypatch) -> None:
    monkeypatch.setattr(fencing, "DEPARTED_MAX", 0)
    a = contacts(A, B, C, D)
    a.heard(Heartbeat(C, 1, 1, (MemberReport(C, 1), MemberReport(D, 1))), s(99))
    a.register([A, B, C], Revision(2))
    for now, reported in (100, {A, B, C, D}), (120, {A, B, C}):
        assert {report.member for report in say(a, s(now), s(now)).reports} == reported


def test_a_heartbeat_keeps_its_wire_format() -> None:
    frame = fencing.encode(Heartbeat(A, 2, 3, (MemberReport(B),)))
    assert msgspec.msgpack.decode(frame) == [["a", 1], 2, 3, [[["b", 1], 0, 0, 0]], False]
    assert fencing.HEARTBEAT == b"h"


# -- the Self-fence rule


def test_a_node_serves_for_ten_seconds_after_its_last_contact() -> None:
    a = contacts(A, B, C)
    assert a.may_serve(s(110), s(100))
    assert not a.may_serve(s(110) + 1, s(100))


def outage(until: float, **config: Any) -> tuple[Fencing, Fencing]:
    """Two of three nodes go on exchanging heartbeats after everybody's last contact at 100 s."""
    a, b = contacts(A, B, C, **config), contacts(B, A, C, **config)
    now = 100.0
    while now <= until:
        exchange(now, a=(a, 100), b=(b, 100))
        now += 0.5
    return a, b


def test_a_majority_without_etcd_contact_keeps_its_nodes_unfenced() -> None:
    a, b = outage(130)
    assert a.may_serve(s(139), s(100))
    assert b.may_serve(s(139), s(100))
    assert not a.may_serve(s(140), s(100))


def test_etcd_loss_fence_fences_a_node_despite_a_majority() -> None:
    a, _ = outage(130, etcd_loss="fence")
    assert not a.may_serve(s(111), s(100))


def test_a_minority_does_not_vouch() -> None:
    a, b = contacts(A, B, C, D), contacts(B, A, C, D)
    for now in range(100, 131):
        exchange(now, a=(a, 100), b=(b, 100))
    assert not a.may_serve(s(111), s(100))


def test_a_single_node_vouches_for_itself() -> None:
    a = contacts(A)
    for now in range(100, 131):
        a.beat(s(now), s(100))
    assert a.may_serve(s(131), s(100))


def test_a_majority_that_responds_after_the_fencing_deadline_does_not_vouch() -> None:
    a, b = outage(100)
    exchange(111, a=(a, 100), b=(b, 100))
    exchange(112, a=(a, 100), b=(b, 100))
    assert not a.may_serve(s(112), s(100))


@pytest.mark.parametrize(
    ("etcd_loss", "now", "serves"),
    [("serve", s(110), True), ("serve", s(110) + 1, False), ("fence", s(109), False)],
)
def test_responses_to_a_poll_for_a_reset_do_not_unfence_a_node(etcd_loss, now, serves) -> None:
    a = contacts(A, B, etcd_loss=etcd_loss)
    a.lost(now, {C})
    sent_ns = a.beat(now, s(100))[B].sent_ns
    a.heard(Heartbeat(B, 1, 1, (MemberReport(A, heard_sent_ns=sent_ns),)), now)
    assert a.may_serve(s(111), s(100)) == serves


def test_a_peer_that_relays_a_recent_etcd_contact_does_not_vouch() -> None:
    a, b = contacts(A, B, C), contacts(B, A, C)
    for now in range(100, 131):
        b.heard(Heartbeat(C, s(now), 1, (MemberReport(C, s(now), 0),)), s(now))
        exchange(now, a=(a, 100), b=(b, 100))
    assert not a.may_serve(s(111), s(100))


def test_one_reachable_peer_with_etcd_contact_fences_a_node_despite_a_majority() -> None:
    a, b = contacts(A, B, C), contacts(B, A, C)
    for now in range(100, 131):
        a.heard(Heartbeat(C, s(now), 1, (MemberReport(C, s(now), 0),)), s(now))
        exchange(now, a=(a, 100), b=(b, 100))
    assert not a.may_serve(s(111), s(100))


def test_vouching_counts_from_the_send_time_of_the_echoed_heartbeat() -> None:
    a = contacts(A, B)
    sent = say(a, s(100), s(100)).sent_ns
    for now in (106, 108):
        a.beat(s(now), s(100))
    a.heard(
        Heartbeat(B, 1, 1, (MemberReport(B), MemberReport(A, heard_sent_ns=sent + s(6)))), s(109)
    )
    assert a.may_serve(s(116), s(100))
    assert not a.may_serve(s(116.1), s(100))


def test_a_response_to_a_heartbeat_that_was_never_sent_is_ignored() -> None:
    a = contacts(A, B)
    a.beat(s(106), s(100))
    a.heard(Heartbeat(B, 1, 1, (MemberReport(B), MemberReport(A, heard_sent_ns=s(107)))), s(109))
    assert not a.may_serve(s(111), s(100))


def test_pruned_departed_members_do_not_vouch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fencing, "DEPARTED_MAX", 0)
    a = contacts(A, B)
    a.register([], Revision(2))
    a.beat(s(70), s(100))
    a.beat(s(100), s(100))
    assert a.peers() == set()
    a.beat(s(106), s(100))
    assert not a.may_serve(s(111), s(100))


def test_vouching_begins_when_the_own_contact_is_no_longer_recent() -> None:
    a = contacts(A)
    a.beat(s(105) - 1, s(100))
    assert a.serves_until(s(100)) == s(110)
    a.beat(s(105), s(100))
    assert a.serves_until(s(100)) == s(115)


@pytest.mark.parametrize(("age_ms", "vouches"), [(4999, False), (5000, True)])
def test_a_peer_vouches_once_its_contact_is_no_longer_recent(age_ms: int, vouches: bool) -> None:
    a = contacts(A, B)
    a.beat(s(106), s(100))
    reports = MemberReport(B, 1, age_ms), MemberReport(A, heard_sent_ns=s(106))
    a.heard(Heartbeat(B, 1, 1, reports), s(106))
    assert a.may_serve(s(111), s(100)) == vouches


def test_a_node_may_be_lost_only_if_it_is_fenced_and_a_reset_could_be_due() -> None:
    isolated, (vouched_for, _) = contacts(A, B, C), outage(130)
    assert not isolated.may_be_lost(s(111), s(100))
    assert isolated.may_be_lost(s(119.5), s(100)), "another node's clock may be faster"
    assert not vouched_for.may_be_lost(s(130), s(100))


# -- the Reset rule


Action = Callable[[dict[str, Fencing]], None]


def cluster(
    until: float, quiet: Collection[str] = (), then: Mapping[float, Action] | None = None
) -> Fencing:
    """A's contacts at ``until``: A, B and C exchange heartbeats and have contact each second, until
    C dies at 100.5 s. Those that are ``quiet`` send nothing; ``then`` happens at its time."""
    nodes = {"a": contacts(A, B, C), "b": contacts(B, A, C), "c": contacts(C, A, B)}
    now, gone = 90.0, False
    while now <= until:
        if now >= 100.5 and not gone:
            gone = True
            del nodes["c"]
            for node in nodes.values():
                node.register([A, B], Revision(2))
        if then and now in then:
            then[now](nodes)
        nodes["a"].lost(s(now), {A, B, C})
        exchange(now, **{n: (node, int(now)) for n, node in nodes.items() if n not in quiet})
        now += 0.5
    return nodes["a"]


def test_a_member_is_lost_when_its_session_was_gone_for_twenty_seconds() -> None:
    a = cluster(125)
    assert a.lost(s(120.4), {A, B, C}) == set()
    assert a.lost(s(120.5) + 2, {A, B, C}) == {C}


def test_a_member_that_left_since_the_last_heartbeat_is_not_lost_yet() -> None:
    def b_leaves(nodes: dict[str, Fencing]) -> None:
        nodes["a"].register([A], Revision(3))

    assert cluster(125, then={125.0: b_leaves}).lost(s(125), {B}) == set()
    a = cluster(125)
    a.register([A], Revision(3))
    assert a.lost(s(160), {B}) == set()


def test_only_owners_are_lost() -> None:
    assert cluster(125).lost(s(125), {A, B}) == set()


def test_a_member_that_was_never_heard_or_never_registered_is_not_lost() -> None:
    a = cluster(125, quiet=["c"])
    assert a.lost(s(125), {C, D}) == set()


def test_another_boot_of_a_lost_node_is_not_declared_lost() -> None:
    assert cluster(125).lost(s(125), {member("c", 2)}) == set()


def test_no_member_is_lost_until_a_majority_acknowledges_our_etcd_contact() -> None:
    a = cluster(125, quiet=["b"])
    assert a.lost(s(125), {C}) == set()


def test_nobody_is_lost_after_our_contact_ended() -> None:
    assert cluster(125).lost(s(131), {C}) == set()


def test_a_gap_in_etcd_contact_restarts_the_reset_timer() -> None:
    nodes = {"a": contacts(A, B, C), "b": contacts(B, A, C), "c": contacts(C, A, B)}
    exchange(90, **{name: (node, 90) for name, node in nodes.items()})
    for name in "ab":
        nodes[name].register([A, B], Revision(2))
    del nodes["c"]
    for half_seconds in range(182, 266):
        now = half_seconds / 2
        contact = 105 if 105 <= now < 112 else now
        nodes["a"].lost(s(now), {C})
        exchange(now, **{name: (node, contact) for name, node in nodes.items()})
    assert nodes["a"].lost(s(132), {C}) == set()
    assert nodes["a"].lost(s(132) + 2, {C}) == {C}


def test_one_of_two_decides_alone_after_twenty_seconds_of_unbroken_contact() -> None:
    """During a gap it may have vouched for the other."""
    a, b = contacts(A, B), contacts(B, A)
    a.note_revision(B, b.reported_revision(s(90)))
    a.register([A], Revision(2))
    lost_at = []
    for now in range(91, 135):
        a.beat(s(now), s(105 if 105 <= now < 112 else now))
        if a.lost(s(now), {B}):
            lost_at.append(now)
    assert lost_at == [132, 133, 134]


def test_a_member_that_left_before_a_revision_gap_is_not_declared_lost() -> None:
    def read_anew(nodes: dict[str, Fencing]) -> None:
        nodes["a"].register([A, B], Revision(9), gap=True)

    assert cluster(150, then={110.0: read_anew}).lost(s(150), {C}) == set()


def test_a_member_that_registers_again_is_not_lost() -> None:
    def back(nodes: dict[str, Fencing]) -> None:
        nodes["a"].register([A, B, C], Revision(3))

    assert cluster(125, then={110.0: back}).lost(s(125), {C}) == set()


def test_members_that_joined_since_do_not_count_for_the_majority() -> None:
    """Of A, B and C, that C counts, only A is left; that D joined does not help."""

    def b_leaves_and_d_joins(nodes: dict[str, Fencing]) -> None:
        nodes["d"] = contacts(D, A)
        nodes["a"].register([A, D], Revision(3))
        del nodes["b"]

    assert cluster(150, then={102.0: b_leaves_and_d_joins}).lost(s(150), {C}) == set()


def test_the_maximum_contact_age_is_relayed_without_overflow() -> None:
    """Ages grow on their way, and the oldest must still be a number that others take."""
    me = contacts(A, B, C)
    oldest = MemberReport(C, 1, (1 << 63) - 1)
    me.heard(Heartbeat(B, 1, (1 << 63) - 1, (oldest,), asks=True), s(1))
    answer = me.answer(Heartbeat(B, 2, 0, (), asks=True), s(100), s(99))
    assert answer is not None
    assert fencing.decode(fencing.encode(answer)) == answer
    assert {r.contact_age_ms for r in answer.reports if r.member == C} == {(1 << 63) - 1}


@pytest.mark.parametrize(("reported", "lost"), [(1, set()), (2, {B})])
def test_departed_members_count_until_the_owner_reports_their_departure(reported, lost) -> None:
    a = contacts(A, B, C)
    a.register([A, B], Revision(2))
    a.note_revision(B, Revision(reported))
    a.register([A], Revision(3))
    for now in range(100, 125):
        a.beat(s(now), s(now))
    assert a.lost(s(125), {B}) == lost


@pytest.mark.parametrize(("ahead_s", "lost"), [(0, {C}), (1, set()), (-4.99, set())])
def test_a_report_of_a_future_or_almost_outdated_contact_is_no_proof(ahead_s, lost) -> None:
    a = contacts(A, B)
    a.lost(s(100), {C})
    a.note_voters(C, voters("abc"), s(100), s(100))
    for now in range(100, 126):
        a.beat(s(now), s(now))
        a.heard(Heartbeat(B, now, 1, (MemberReport(A, s(now + ahead_s)),)), s(now))
    assert a.lost(s(125), {C}) == lost


# -- voters


def voters(names: str) -> frozenset[NodeId]:
    return frozenset(NodeId(name) for name in names)


def record(who: Fencing, names: str, now: float) -> None:
    who.propose_voters(voters(names))
    who.confirm_voters(voters(names), s(now))


def serves_through_an_outage(a: Fencing, contact: float = 100) -> bool:
    """A and B lose etcd, and vouch for each other."""
    b = contacts(B, A)
    for half_seconds in range(202, 260):
        exchange(half_seconds / 2, a=(a, contact), b=(b, contact))
    return a.may_serve(s(130), s(contact))


@pytest.mark.parametrize(
    ("names", "serves"),
    [("ab", True), ("abc", True), ("abcd", False), ("b", True), ("bc", False), ("", False)],
)
def test_a_node_needs_a_majority_of_its_voters_though_some_have_left(names: str, serves: bool):
    a = contacts(A, B)
    record(a, names, 90)
    assert serves_through_an_outage(a) == serves


@pytest.mark.parametrize(("contact", "serves"), [(100, False), (100.9, True)])
def test_former_voters_count_until_a_contact_after_their_record_was_replaced(contact, serves):
    a = contacts(A, B)
    record(a, "abcd", 90)
    record(a, "ab", 100.5)
    assert serves_through_an_outage(a, contact) == serves


@pytest.mark.parametrize(("recorded", "proposed"), [("ab", "abcd"), ("abcd", "ab")])
def test_old_and_proposed_voters_both_count_while_the_etcd_write_is_unconfirmed(
    recorded: str, proposed: str
):
    a = contacts(A, B)
    record(a, recorded, 90)
    a.propose_voters(voters(proposed))
    assert not serves_through_an_outage(a)


@pytest.mark.parametrize(("founders", "serves"), [("abc", True), ("abcd", False)])
def test_a_node_needs_a_majority_of_a_take_overs_founders(founders: str, serves: bool):
    a = contacts(A, B)
    a.count_founders(list(founders))
    assert serves_through_an_outage(a) == serves


def when_lost(
    running: str, voters_of_x: str | None, then: Mapping[float, Action] | None = None
) -> float | None:
    """The second at which A gives up X. All that run have started at 100 s, and never met X."""
    members = [member(name, 2) for name in running]
    nodes = {m.node: contacts(m, *members) for m in members}
    a, x = nodes["a"], member("x")
    for half_seconds in range(200, 320):
        now = half_seconds / 2
        if then and now in then:
            then[now](nodes)
        if a.lost(s(now), {x}):
            return now
        for owner in a.unread_voters():
            found = None if voters_of_x is None else voters(voters_of_x)
            a.note_voters(owner, found, s(now), s(now))
        exchange(now, **{name: (node, now) for name, node in nodes.items()})
    return None


@pytest.mark.parametrize(
    ("running", "voters_of_x"),
    [("abcd", "abcdx"), ("ab", "abx"), ("a", "ax"), ("ab", "abcx"), ("abc", "bcx"), ("a", "")],
)
def test_after_a_power_cut_half_of_its_voters_can_declare_a_member_lost(
    running: str, voters_of_x: str
):
    assert when_lost(running, voters_of_x) in (120, 120.5)


@pytest.mark.parametrize(
    ("running", "voters_of_x"),
    [("ab", "abcdx"), ("abcd", "ayx"), ("abcd", "x"), ("abcd", None)],
    ids=["a minority", "newcomers", "it was alone", "it has no record"],
)
def test_a_member_for_which_a_majority_may_vouch_is_not_declared_lost(running, voters_of_x):
    assert when_lost(running, voters_of_x) is None


def test_the_reset_timer_restarts_if_the_member_may_have_registered_again() -> None:
    others = [member("a", 2), member("b", 2)]

    def gap(nodes: dict[str, Fencing]) -> None:
        nodes["a"].register(others, Revision(9), gap=True)

    def back_and_gone(nodes: dict[str, Fencing]) -> None:
        nodes["a"].register([*others, member("x")], Revision(8))
        nodes["a"].register(others, Revision(9))

    assert when_lost("ab", "abx", then={110.0: gap}) == 130
    assert when_lost("ab", "abx", then={110.0: back_and_gone}) == 130


def test_the_reset_timer_starts_when_the_voters_response_arrives() -> None:
    """Until they were written, the member may have been vouched for by others."""
    a = contacts(A)
    a.lost(s(100), {B})
    a.note_voters(B, voters(""), s(100), s(115))
    assert a.lost(s(134), {B}) == set()
    assert a.lost(s(135), {B}) == {B}


def test_voters_requested_before_the_member_left_are_read_again() -> None:
    a = contacts(A)
    a.lost(s(100), {B})
    a.note_voters(B, voters(""), s(99), s(101))
    assert a.unread_voters() == [B]


def test_a_member_is_lost_though_more_have_left_than_are_remembered(monkeypatch) -> None:
    monkeypatch.setattr(fencing, "DEPARTED_MAX", 0)

    def crowd_comes_and_goes(nodes: dict[str, Fencing]) -> None:
        others = [member("a", 2), member("b", 2)]
        nodes["a"].register([*others, member("x"), C, D], Revision(2))
        nodes["a"].register(others, Revision(3))

    def x_is_forgotten(nodes: dict[str, Fencing]) -> None:
        nodes["a"].register([member("a", 2), member("b", 2)], Revision(4), gap=True)

    assert when_lost("ab", "abx", {100.0: crowd_comes_and_goes, 101.0: x_is_forgotten}) == 121


def test_a_member_does_not_count_toward_the_half_that_declares_it_lost() -> None:
    a, c = contacts(A, B, C), contacts(C, A, B)
    a.register([A], Revision(2))
    for now in range(100, 130):
        assert not a.lost(s(now), {C})
        for owner in a.unread_voters():
            a.note_voters(owner, voters("abc"), s(now), s(now))
        exchange(now, a=(a, now), c=(c, 90))


def test_a_node_that_knows_of_a_recent_contact_does_not_vouch_for_itself() -> None:
    a = contacts(A, B, C)
    a.heard(Heartbeat(C, 1, 1, (MemberReport(C, 1, 0),)), s(104))
    a.beat(s(107), s(100))
    a.heard(Heartbeat(B, 1, 1, (MemberReport(A, heard_sent_ns=s(107)),)), s(107))
    assert not a.may_serve(s(111), s(100))
    a.beat(s(109.5), s(100))
    assert a.may_serve(s(111), s(100))
