"""Who may serve reads, and until when."""

from __future__ import annotations

import pytest

from p2pkv.clock import MILLISECOND_NS, SECOND_NS
from p2pkv.cluster.membership.read_leases import BEACONS_MAX, RATE_ERROR, ReadLeases, grace_ns
from p2pkv.protocol.replica_messages import Beacon, Grant
from p2pkv.types import BootId, Member, NodeId

LEASE_NS = 500 * MILLISECOND_NS
NOW = 100 * SECOND_NS
PEER = Member(NodeId("peer"), BootId(1))
OTHER = Member(NodeId("other"), BootId(1))


@pytest.fixture
def leases() -> ReadLeases:
    return ReadLeases(LEASE_NS)


def yes(bucket: int, epoch: int) -> bool:
    return True


# -- held


def test_a_grant_counts_from_the_sending_of_the_beacon(leases: ReadLeases) -> None:
    beacon = leases.beacon(PEER, {1: 4}, NOW)
    assert leases.take_grant(PEER, Grant(beacon.sent_ns))
    assert leases.held_until(PEER, 1, 4) == NOW + LEASE_NS
    assert leases.last_seen_ns(PEER) == NOW


@pytest.mark.parametrize(("bucket", "epoch"), [(1, 3), (1, 5), (2, 4)])
def test_a_grant_covers_only_the_bucket_and_epoch_in_the_beacon(
    leases: ReadLeases, bucket: int, epoch: int
) -> None:
    leases.take_grant(PEER, Grant(leases.beacon(PEER, {1: 4}, NOW).sent_ns))
    assert leases.held_until(PEER, bucket, epoch) < 0


def test_a_refused_bucket_gets_no_read_lease(leases: ReadLeases) -> None:
    beacon = leases.beacon(PEER, {1: 4, 2: 4}, NOW)
    leases.take_grant(PEER, Grant(beacon.sent_ns, [2]))
    assert leases.held_until(PEER, 1, 4) > NOW
    assert leases.held_until(PEER, 2, 4) < 0


def test_duplicate_and_out_of_order_grants_are_ignored(leases: ReadLeases) -> None:
    first = leases.beacon(PEER, {1: 4}, NOW)
    second = leases.beacon(PEER, {1: 4}, NOW + 1)
    assert leases.take_grant(PEER, Grant(second.sent_ns))
    assert not leases.take_grant(PEER, Grant(second.sent_ns))
    assert not leases.take_grant(PEER, Grant(first.sent_ns))
    assert leases.held_until(PEER, 1, 4) == NOW + 1 + LEASE_NS


def test_an_unsolicited_grant_is_ignored(leases: ReadLeases) -> None:
    assert not leases.take_grant(PEER, Grant(NOW))
    leases.beacon(PEER, {1: 4}, NOW)
    assert not leases.take_grant(PEER, Grant(NOW + 1))
    assert not leases.take_grant(OTHER, Grant(NOW))
    assert leases.last_seen_ns(OTHER) < 0


def test_only_the_last_beacons_are_remembered(leases: ReadLeases) -> None:
    for i in range(BEACONS_MAX + 1):
        leases.beacon(PEER, {1: 4}, NOW + i)
    assert not leases.take_grant(PEER, Grant(NOW))
    assert leases.take_grant(PEER, Grant(NOW + 1))


def test_simultaneous_beacons_get_distinct_timestamps_that_are_not_in_the_future(
    leases: ReadLeases,
) -> None:
    first = leases.beacon(PEER, {1: 4}, NOW)
    second = leases.beacon(PEER, {2: 4}, NOW)
    assert second.sent_ns < first.sent_ns == NOW
    leases.take_grant(PEER, Grant(second.sent_ns))
    assert leases.held_until(PEER, 1, 4) < 0
    assert leases.held_until(PEER, 2, 4) == pytest.approx(NOW + LEASE_NS)


def test_all_claims_are_held_only_if_the_last_grant_refused_none(leases: ReadLeases) -> None:
    claims = {1: 4, 2: 4}
    assert leases.all_held_until(PEER, claims) == 0
    beacon = leases.beacon(PEER, claims, NOW)
    assert leases.held_until(PEER, 1, 4) < 0
    leases.take_grant(PEER, Grant(beacon.sent_ns))
    assert leases.all_held_until(PEER, claims) == NOW + LEASE_NS
    assert leases.all_held_until(PEER, {1: 5, 2: 4}) == 0
    assert leases.take_grant(PEER, Grant(leases.beacon(PEER, claims, NOW + 1).sent_ns, [2]))
    assert leases.all_held_until(PEER, claims) == 0


def test_a_duplicate_grant_does_not_cover_a_new_beacon_with_the_same_timestamp(
    leases: ReadLeases,
) -> None:
    grant = Grant(leases.beacon(PEER, {1: 4}, NOW).sent_ns)
    leases.take_grant(PEER, grant)
    leases.beacon(PEER, {2: 4}, NOW)
    assert not leases.take_grant(PEER, grant)
    assert leases.held_until(PEER, 2, 4) < 0


# -- given


def test_a_granted_lease_expires_after_a_grace_period_that_covers_clock_drift(
    leases: ReadLeases,
) -> None:
    leases.take_beacon(PEER, ReadLeases(LEASE_NS).beacon(OTHER, {1: 4}, 7), yes, NOW)
    grace = grace_ns(LEASE_NS)
    assert grace * (1 - RATE_ERROR) >= LEASE_NS * (1 + RATE_ERROR)
    assert not leases.lapsed(1, NOW + grace)
    assert leases.lapsed(1, NOW + grace + 1)
    assert leases.lapsed(2, NOW)


def test_an_unrenewed_lease_keeps_the_time_of_its_last_grant(leases: ReadLeases) -> None:
    theirs = ReadLeases(LEASE_NS)
    leases.take_beacon(PEER, theirs.beacon(OTHER, {1: 4, 2: 4}, 7), yes, NOW)
    leases.take_beacon(PEER, theirs.beacon(OTHER, {2: 4}, 8), yes, NOW + 100)
    assert (leases.granted_ns(1), leases.granted_ns(2)) == (NOW, NOW + 100)


def test_refusing_a_renewal_does_not_revoke_the_earlier_grant(leases: ReadLeases) -> None:
    theirs = ReadLeases(LEASE_NS)
    leases.take_beacon(PEER, theirs.beacon(OTHER, {1: 4}, 7), yes, NOW)
    grant = leases.take_beacon(PEER, theirs.beacon(OTHER, {1: 4}, 8), lambda b, e: False, NOW + 9)
    assert grant.refused == [1]
    assert leases.granted_ns(1) == NOW


def test_forgetting_a_peer_does_not_revoke_its_lease(leases: ReadLeases) -> None:
    leases.take_beacon(PEER, ReadLeases(LEASE_NS).beacon(OTHER, {1: 4}, 7), yes, NOW)
    leases.forget(PEER)
    leases.forget(OTHER)
    assert leases.granted_ns(1) == NOW


def test_the_grace_period_is_no_longer_than_clock_drift_requires() -> None:
    assert grace_ns(LEASE_NS) * (1 - RATE_ERROR) == pytest.approx(LEASE_NS * (1 + RATE_ERROR))


def test_a_grant_echoes_its_beacon_and_covers_only_the_accepted_claims(leases: ReadLeases) -> None:
    grant = leases.take_beacon(PEER, Beacon(7, {1: 4, 2: 4}), lambda *claim: claim == (1, 4), NOW)
    assert grant == Grant(7, [2])
    assert leases.granted_to(PEER, NOW + leases.grace_ns) == {1: 4}
    assert leases.granted_to(PEER, NOW + leases.grace_ns + 1) == {}
    assert leases.granted_to(OTHER, NOW) == {}


def test_a_lease_is_extended_only_for_the_same_sender_and_claims(leases: ReadLeases) -> None:
    leases.take_beacon(PEER, Beacon(7, {1: 4}), yes, NOW)
    assert leases.extend(PEER, Beacon(8, {1: 4}), NOW + 1) == Grant(8)
    for sender, claims in (OTHER, {1: 4}), (PEER, {1: 5}), (PEER, {1: 4, 2: 4}):
        assert leases.extend(sender, Beacon(9, claims), NOW + 2) is None
    assert leases.granted_ns(1) == NOW + 1


@pytest.mark.parametrize("order", [(PEER, OTHER), (OTHER, PEER)])
def test_the_latest_grant_counts_in_any_order_of_forgetting(leases: ReadLeases, order) -> None:
    for now, member in enumerate((PEER, OTHER), NOW):
        leases.take_beacon(member, Beacon(7, {1: 4}), yes, now)
        leases.beacon(member, {2: 4}, now)
    for member in order:
        assert member in leases.members
        leases.forget(member)
        assert member not in leases.members
        assert leases.granted_ns(1) == NOW + 1
