"""The planner while nodes have stopped in order to come back."""

from __future__ import annotations

import pytest
from test_planner import AT_ONCE, Cluster, cluster

from p2pkv.clock import SECOND_NS
from p2pkv.cluster.metadata.load_reports import Factor
from p2pkv.cluster.metadata.records import LinkReport, Restart
from p2pkv.cluster.planning.balancer import Balancer
from p2pkv.cluster.planning.planner import Planner, PlannerLimits
from p2pkv.types import Member


def announce(world: Cluster, name: str) -> Member:
    member = Member(name, world.view.boots[name])
    world.view.restarts[name] = Restart(boot=member.boot)
    return member


def stop(world: Cluster, name: str) -> list[int]:
    """Stops a node for so long that the Reset rule gives it up, and returns its buckets."""
    member = announce(world, name)
    world.kill(name)
    world.lost.add(member)
    world.now += 300 * SECOND_NS
    return [b for b, v in world.view.buckets.items() if v.record.primary == member]


def with_two_copies(names: str) -> tuple[Cluster, Planner]:
    world, planner = Cluster(copies=2), Planner(PlannerLimits(settle_s=0, rebuild_delay_s=0))
    for name in names:
        world.start(name)
    world.step(planner)
    for bucket in range(16):
        world.put(bucket, in_sync=tuple(Member(n, 1) for n in world.record(bucket).assigned))
    return world, planner


def leave_to_backups(world: Cluster, name: str) -> list[int]:
    shared = [b for b in range(16) if name in world.record(b).assigned]
    for bucket in shared:
        [other] = (m for m in world.record(bucket).in_sync if m.node != name)
        world.put(bucket, primary=other, in_sync=(other,))
    return shared


@pytest.mark.parametrize("elected_anew", [False, True])
def test_unreplicated_buckets_wait_for_their_restarting_node_and_return_in_the_next_epoch(
    elected_anew,
):
    world, planner = cluster("a", "b", "c")
    buckets = stop(world, "c")
    assert world.step(Planner(AT_ONCE) if elected_anew else planner) == []
    back = world.start("c")
    planner = Planner() if elected_anew else planner  # No time passes for its settle_s.
    changes = planner.step(world.view, world.live, world.lost, world.now, untried={"c"})
    assert sorted(change.bucket for change in changes) == buckets
    for change in changes:
        assert change.record.primary == back
        assert change.record.epoch == world.record(change.bucket).epoch + 1


@pytest.mark.parametrize("how", ["expired", "forgotten"])
def test_buckets_are_reassigned_when_a_restart_expires_or_the_node_is_forgotten(how):
    world, planner = cluster("a", "b", "c")
    stop(world, "c")
    world.step(planner)
    if how == "expired":
        world.view.restarts.clear()
    else:
        world.view.boots["c"] += 1
    world.settle(planner)
    assert world.counts() == {"a": 8, "b": 8}


def test_buckets_wait_for_a_node_that_stops_again_before_it_got_them():
    world, planner = cluster("a", "b")
    stop(world, "b")
    world.start("b")
    announce(world, "b")
    assert world.step(planner) == []


@pytest.mark.parametrize("how", ["dies", "drains"])
def test_running_nodes_absorb_other_buckets_while_a_restarting_node_keeps_its_own(how):
    world, planner = cluster("a", "b", "c", bucket_count=32)
    kept = len(stop(world, "c"))
    if how == "dies":
        world.kill("b")
        world.lost.add(Member("b", 1))
    else:
        world.set("b", draining=True)
    world.settle(planner)
    assert world.counts() == {"a": 32 - kept, "c": kept}
    world.start("c")
    world.settle(planner)
    assert min(world.counts().values()) >= 14


def test_a_move_is_cancelled_when_its_target_announces_a_restart():
    world, planner = cluster("a")
    world.start("b")
    assert world.step(planner)
    announce(world, "b")
    world.step(planner)
    assert {world.record(bucket).assigned for bucket in range(16)} == {("a",)}


def test_replicas_of_a_restarting_node_are_rebuilt_only_after_the_restart_timeout():
    world, planner = with_two_copies("abc")
    shared = leave_to_backups(world, "c")
    silent = ((announce(world, "c"), 1),)
    world.view.links |= {node: LinkReport(boot=1, unheard=silent) for node in "ab"}
    assert world.step(planner) == []
    stop(world, "c")
    assert world.step(planner) == []
    assert not planner.at_rest
    world.view.restarts.clear()
    changes = world.step(planner)
    assert changes
    assert {change.bucket for change in changes} <= set(shared)


def test_a_restarting_node_stays_assigned_while_the_other_replica_drains():
    world, planner = with_two_copies("abcd")
    shared = [b for b in leave_to_backups(world, "d") if "a" in world.record(b).assigned]
    stop(world, "d")
    world.set("a", draining=True)
    world.step(planner)
    assert shared
    for bucket in shared:
        assert set(world.record(bucket).assigned) in ({"b", "d"}, {"c", "d"})


def test_the_balancer_keeps_the_factors_of_an_absent_node():
    world, _ = cluster("a", "b")
    stop(world, "b")
    assert Balancer({"b": Factor(1.0, 2, 3)}).factors_for(world.view) == {"b": (2, 3)}


def test_a_restarting_backup_does_not_hold_up_the_reset_of_its_lost_primary():
    world, planner = with_two_copies("ab")
    orphans = [b for b in range(16) if world.record(b).primary.node == "a"]
    stop(world, "b")
    world.kill("a")
    back = world.start("a")
    world.step(planner)
    assert orphans
    assert {world.record(bucket).primary for bucket in orphans} == {back}


def test_the_plan_adopts_buckets_that_a_rejoining_node_reclaims_after_planning():
    world, planner = cluster("a", "b")
    world.start("c")
    planner.step(world.view, world.live, world.lost, world.now)  # No move has begun yet.
    planned = [b for b in range(16) if planner.target[b] == ("c",)]
    others = [[b for b in range(16) if planner.target[b] == (name,)] for name in "ab"]
    reclaimed = sorted(others[0][:3] + others[1][:2])
    for bucket in reclaimed:
        world.put(bucket, assigned=("c",))
    assert planned
    assert world.step(planner) == []
    assert [b for b in range(16) if planner.target[b] == ("c",)] == reclaimed
