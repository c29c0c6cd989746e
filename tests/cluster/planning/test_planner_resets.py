"""The planner holds up no bucket whose copies are gone, and resets none too soon."""

from __future__ import annotations

import pytest
from test_planner import AT_ONCE, Cluster, cluster
from test_planner_restarts import with_two_copies

from p2pkv.clock import SECOND_NS
from p2pkv.cluster.metadata.provisional import Provisional
from p2pkv.cluster.metadata.records import EtcdHistory, Versioned, holders
from p2pkv.cluster.planning.planner import Planner, PlannerLimits
from p2pkv.types import Member

PATIENT = PlannerLimits(settle_s=0, rebuild_delay_s=600)


def lose_data(world: Cluster) -> None:
    """etcd is emptied, and the nodes write all records back."""
    base = world.view.revision + 100
    world.view.history = EtcdHistory(mark="m", base=base, since=base + 1, provisional=True)
    world.view.revision = base + 1
    for bucket in world.view.buckets:
        world.put(bucket)


def nodes_of(world: Cluster) -> set[str]:
    return {member.node for member in holders(world.view)}


def unserved(world: Cluster) -> list[int]:
    return [b for b in range(16) if world.live.isdisjoint(world.record(b).in_sync)]


@pytest.mark.parametrize("elected_anew", [False, True])
def test_the_buckets_of_a_node_that_died_when_etcd_lost_its_data_are_reset(
    elected_anew: bool,
) -> None:
    world, _ = cluster("a", "b", "c")
    world.kill("c")
    lose_data(world)
    provisional = Provisional()
    planner = Planner(AT_ONCE, provisional=provisional)
    for seconds in (0, 19):
        world.now = seconds * SECOND_NS
        world.step(planner)
        assert nodes_of(world) == {"a", "b", "c"}
    world.now = 20 * SECOND_NS
    world.step(Planner(AT_ONCE, provisional=provisional) if elected_anew else planner)
    assert nodes_of(world) == {"a", "b"}


def test_after_etcd_lost_its_data_newcomers_do_not_outvote_a_majority_that_is_cut_off() -> None:
    world, planner = cluster("a", "b", "c")
    world.kill("b")
    world.kill("c")
    planner.provisional.follow(world.view, world.now)
    lose_data(world)
    for name in "def":
        world.start(name)
    for seconds in (0, 100):
        world.now = seconds * SECOND_NS
        world.step(planner)
    assert {"b", "c"} <= nodes_of(world)


def test_a_ratified_record_is_not_reset_merely_because_its_holder_is_absent() -> None:
    world, planner = cluster("a", "b", "c")
    lose_data(world)
    for bucket in range(16):
        world.put(bucket, epoch=world.view.history.base + 1)
    world.step(planner)
    world.now = 100 * SECOND_NS
    world.kill("c")
    world.step(planner)
    assert "c" in nodes_of(world)


def test_unrestored_bucket_records_are_recreated_after_reset_after_s() -> None:
    world, _ = cluster("a")
    lose_data(world)
    world.view.buckets.clear()
    planner = Planner(PlannerLimits(settle_s=0, reset_after_s=4))
    world.step(planner)
    world.now = 5 * SECOND_NS
    assert len(world.step(planner)) == 16


def test_a_bucket_that_has_lost_both_copies_does_not_wait_for_a_rebuild() -> None:
    world, _ = with_two_copies("abcd")
    for member in world.record(0).in_sync:
        world.kill(member.node)
        world.lost.add(member)
    world.step(Planner(PATIENT))
    assert unserved(world) == []


def test_a_bucket_whose_replicas_all_restarted_is_reset_without_the_rebuild_delay() -> None:
    world, _ = with_two_copies("abcd")
    restarted = world.record(0).assigned
    world.kill(next(name for name in "abcd" if name not in restarted))
    for name in restarted:
        world.start(name)
    planner = Planner(PATIENT)
    world.step(planner)
    world.now = 20 * SECOND_NS
    world.step(planner)
    assert 0 not in unserved(world)


def test_an_election_does_not_prolong_the_wait_of_a_bucket_without_copies() -> None:
    world, _ = with_two_copies("abcd")
    restarted = world.record(0).assigned
    world.kill(next(name for name in "abcd" if name not in restarted))
    for name in restarted:
        world.start(name)
    provisional = Provisional()
    provisional.follow(world.view, 0)
    for seconds in (19, 20):
        world.now = seconds * SECOND_NS
        world.step(Planner(PATIENT, provisional=provisional))
        assert (0 in unserved(world)) == (seconds < 20)


def test_only_earlier_members_fall_back_to_the_former_voters_after_etcd_loses_data() -> None:
    world, planner = cluster("a", "b", "c")
    provisional = planner.provisional
    assert provisional.former_voters(Member("c", 1)) is None
    lose_data(world)
    provisional.follow(world.view, world.now)
    world.start("d")
    provisional.follow(world.view, world.now)
    assert provisional.former_voters(Member("c", 1)) == set("abc")
    assert provisional.former_voters(Member("d", 1)) is None


def test_a_record_that_is_newer_than_the_watch_is_not_reset() -> None:
    """A reset has failed at its guard, since the holder is back and has written its records."""
    world, planner = cluster("a", "b")
    world.kill("b")
    world.lost.add(Member("b", 1))
    for bucket, found in world.view.buckets.items():
        world.view.buckets[bucket] = Versioned(found.record, world.view.revision + 1)
    assert planner.step(world.view, world.live, world.lost, world.now) == []
