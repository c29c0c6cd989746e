from __future__ import annotations

import itertools
import random
from typing import Any

import msgspec
import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule
from seeds import amount

from p2pkv.clock import SECOND_NS
from p2pkv.cluster.metadata.records import (
    BucketChange,
    BucketRecord,
    EtcdHistory,
    Meta,
    NodeRecord,
    Versioned,
    View,
    copies,
    holders,
    registered,
)
from p2pkv.cluster.planning import planner
from p2pkv.cluster.planning.planner import Planner, PlannerLimits
from p2pkv.errors import InvalidArgument
from p2pkv.types import BootId, BucketId, Epoch, Member, NodeId, Revision

AT_ONCE = PlannerLimits(settle_s=0, rebuild_delay_s=0, moves_in_flight=4, moves_per_node=2)


def owners_of(view: View) -> list[Member | None]:
    """By bucket: its primary, or None if it has no record. Empty if there is no cluster yet."""
    count = view.meta.bucket_count if view.meta else 0
    records = map(view.buckets.get, map(BucketId, range(count)))
    return [versioned.record.primary if versioned else None for versioned in records]


class Cluster:
    """A View that changes are applied to, and who is alive."""

    def __init__(self, bucket_count: int = 16, copies: int = 1) -> None:
        meta = Meta(
            bucket_count=bucket_count, hash_scheme="x", replication_factor=copies, cluster_id="f"
        )
        self.view = View(meta=meta)
        self.live: set[Member] = set()
        self.lost: set[Member] = set()
        self.now = 0

    def start(self, name: str, **fields: Any) -> Member:
        """The node's next life."""
        node = NodeId(name)
        boot = BootId(self.view.boots.get(node, 0) + 1)
        self.view.boots[node] = boot
        self.view.nodes[node] = NodeRecord(boot=boot, control=(), **fields)
        self.kill_process(name)
        member = Member(node, boot)
        self.live.add(member)
        return member

    def kill_process(self, name: str) -> None:
        self.live = {m for m in self.live if m.node != name}

    def kill(self, name: str) -> None:
        """Its session is over too."""
        self.kill_process(name)
        del self.view.nodes[NodeId(name)]

    def set(self, name: str, **fields: Any) -> None:
        record = self.view.nodes[NodeId(name)]
        self.view.nodes[NodeId(name)] = msgspec.structs.replace(record, **fields)

    def step(self, planner: Planner) -> list[BucketChange]:
        """One step, whose changes are carried out."""
        changes = planner.step(self.view, self.live, self.lost, self.now)
        planner.validate()
        assert len({change.bucket for change in changes}) == len(changes)
        for change in changes:
            self.apply(change)
        return changes

    def apply(self, change: BucketChange) -> None:
        old = self.view.buckets.get(change.bucket)
        assert change.expected == (old.mod_revision if old else 0)
        self.view.revision = Revision(self.view.revision + 1)
        self.view.buckets[change.bucket] = Versioned(change.record, self.view.revision)

    def record(self, bucket: int) -> BucketRecord:
        return self.view.buckets[BucketId(bucket)].record

    def put(self, bucket: int, **fields: Any) -> None:
        versioned = self.view.buckets[BucketId(bucket)]
        record = msgspec.structs.replace(versioned.record, **fields)
        self.apply(BucketChange(BucketId(bucket), versioned.mod_revision, record))

    def moving(self) -> list[int]:
        """Buckets that live owners are moving."""
        return [
            b
            for b, v in sorted(self.view.buckets.items())
            if v.record.primary in self.live and v.record.assigned[0] != v.record.primary.node
        ]

    def hand_over(self, bucket: int) -> None:
        """What the owner does when the target has the data."""
        record = self.record(bucket)
        node = record.assigned[0]
        target = Member(node, self.view.nodes[node].boot)
        epoch = Epoch(record.epoch + 1)
        self.put(bucket, epoch=epoch, primary=target, in_sync=(target,))

    def settle(self, planner: Planner) -> int:
        """Steps and hand-overs until nothing is left to do; how many buckets were handed over."""
        moves = 0
        for _ in range(1000):
            changes = self.step(planner)
            for bucket in self.moving():
                self.hand_over(bucket)
                moves += 1
            if not changes and not self.moving():
                return moves
        raise AssertionError("the planner does not come to rest")

    def counts(self) -> dict[str, int]:
        owners = owners_of(self.view)
        names = {m.node for m in owners if m}
        return {name: sum(m is not None and m.node == name for m in owners) for name in names}


def cluster(*names: str, bucket_count: int = 16) -> tuple[Cluster, Planner]:
    """A cluster at rest."""
    result, plan = Cluster(bucket_count), Planner(AT_ONCE)
    for name in names:
        result.start(name)
    result.settle(plan)
    return result, plan


# -- limits


@pytest.mark.parametrize(
    ("field", "value"), [("moves_in_flight", 0), ("moves_per_node", 0), ("settle_s", -1)]
)
def test_a_limit_that_makes_no_sense_is_refused(field: str, value: int) -> None:
    with pytest.raises(InvalidArgument, match=f"{field} = {value}"):
        PlannerLimits(**{field: value})  # type: ignore[arg-type]


# -- the table


def test_registered_returns_the_members_in_the_view() -> None:
    c, _ = cluster("a", bucket_count=4)
    a = Member(NodeId("a"), BootId(1))
    assert registered(c.view) == {a}


def test_holders_are_all_members_that_may_have_data() -> None:
    c, _ = cluster("a", bucket_count=1)
    a, b, d = (Member(NodeId(name), BootId(1)) for name in "abd")
    c.put(0, in_sync=(a, b), eligible=(d,))
    assert holders(c.view) == {a, b, d}


# -- creating buckets


def test_nothing_is_proposed_before_there_is_a_cluster() -> None:
    assert Planner().step(View(), set(), set(), 0) == []


def test_all_buckets_are_made_on_the_planned_nodes() -> None:
    c, plan = Cluster(16), Planner(AT_ONCE)
    a, b = c.start("a"), c.start("b")
    changes = c.step(plan)
    assert [change.expected for change in changes] == [0] * 16
    assert c.counts() == {"a": 8, "b": 8}
    for bucket in range(16):
        record = c.record(bucket)
        assert record.primary in (a, b)
        assert (record.epoch, record.generation) == (1, 1)
        assert record.in_sync == (record.primary,)
        assert record.assigned == (record.primary.node,) == plan.target[bucket]
    assert c.step(plan) == []


def test_the_first_plan_waits_for_more_nodes_to_come() -> None:
    c, plan = Cluster(), Planner(PlannerLimits(settle_s=0.5))
    c.start("a")
    assert c.step(plan) == []
    assert plan.pending
    c.start("b")
    c.now = SECOND_NS // 2
    assert len(c.step(plan)) == 16
    assert not plan.pending
    assert c.counts() == {"a": 8, "b": 8}


def test_the_plan_waits_while_nodes_keep_joining_but_not_for_ever() -> None:
    c, plan = Cluster(), Planner(PlannerLimits(settle_s=1))
    for name in "abc":
        c.start(name)
    for second in range(planner.RUSH_SETTLES_MAX + 1):
        c.start(f"n{second}")
        c.now = second * SECOND_NS
        assert bool(c.step(plan)) == (second == planner.RUSH_SETTLES_MAX)


def test_a_node_that_joins_and_leaves_within_settle_s_changes_no_plan() -> None:
    c, plan = Cluster(), Planner(PlannerLimits(settle_s=0.5))
    c.start("a")
    c.step(plan)
    c.now += SECOND_NS
    c.step(plan)
    target = list(plan.target)
    c.start("b")
    c.step(plan)
    c.kill("b")
    c.step(plan)
    assert not plan.pending
    assert plan.target == target


def test_no_bucket_is_created_on_an_unresponsive_draining_or_zero_weight_node() -> None:
    c, plan = Cluster(), Planner(AT_ONCE)
    c.start("deaf")
    c.kill_process("deaf")
    c.start("drains", draining=True)
    c.start("light", weight=0.0)
    assert c.step(plan) == []
    c.start("a")
    c.step(plan)
    assert c.counts() == {"a": 16}


def test_no_bucket_is_created_on_a_node_that_died_after_planning() -> None:
    c, plan = Cluster(), Planner(PlannerLimits(settle_s=0.5))
    c.start("a")
    plan.step(c.view, c.live, c.lost, 0)
    plan.step(c.view, c.live, c.lost, SECOND_NS)
    c.kill("a")
    c.now = SECOND_NS
    assert c.step(plan) == []


# -- moving buckets


def test_a_joining_node_gets_an_equal_share_of_the_buckets() -> None:
    c, plan = cluster("a", "b", bucket_count=96)
    c.start("c")
    assert c.settle(plan) == pytest.approx(32, abs=3)
    assert c.counts()["c"] == pytest.approx(32, abs=3)


def test_a_move_changes_only_the_assigned_field() -> None:
    c, plan = cluster("a")
    before = {b: v.record for b, v in c.view.buckets.items()}
    c.start("b")
    for change in c.step(plan):
        assert change.record.assigned == ("b",)
        assert msgspec.structs.replace(change.record, assigned=("a",)) == before[change.bucket]


def test_few_buckets_move_at_a_time_per_source_and_target() -> None:
    c, plan = cluster("a", "b", bucket_count=64)
    c.start("c")
    c.step(plan)
    assert len(c.moving()) == 2
    assert c.step(plan) == []
    c.hand_over(c.moving()[0])
    assert len(c.step(plan)) == 1


def test_few_buckets_move_at_a_time_in_the_cluster() -> None:
    c, plan = cluster("a", "b", "c", bucket_count=64)
    for name in "def":
        c.start(name)
    c.step(plan)
    assert len(c.moving()) == AT_ONCE.moves_in_flight


def test_a_new_planner_goes_on_where_the_last_one_stopped() -> None:
    c, plan = cluster("a", "b", bucket_count=96)
    c.start("c")
    moves = 0
    for _ in range(8):
        c.step(plan)
        for bucket in c.moving()[:1]:
            c.hand_over(bucket)
            moves += 1
    assert moves + c.settle(Planner(AT_ONCE)) == pytest.approx(32, abs=4)


def test_a_draining_node_hands_over_all_its_buckets() -> None:
    c, plan = cluster("a", "b", "c")
    c.set("a", draining=True)
    c.settle(plan)
    assert c.counts() == {"b": 8, "c": 8}


def test_the_planner_waits_for_the_metadata_restore_after_etcd_loses_data() -> None:
    c, plan = Cluster(bucket_count=4), Planner(AT_ONCE)
    c.start("a")
    c.settle(plan)
    c.view.history = EtcdHistory(mark="m", base=1000, since=Revision(1000))
    c.view.revision = Revision(1000)
    c.kill("a")
    c.start("a")  # its buckets could start again at once
    c.put(0)
    for second in (0, 10, 20):
        c.now = second * SECOND_NS
        assert not c.step(plan)
    c.now += 1
    changes = c.step(plan)
    assert {change.bucket for change in changes} == {0, 1, 2, 3}
    assert all(change.record.generation == 2 for change in changes)
    whole = Planner(AT_ONCE)
    assert not whole.step(c.view, c.live, c.lost, c.now)  # somebody may know a newer record
    c.start("b")
    c.now += 2 * SECOND_NS + 1
    assert c.step(whole)


def test_a_provisional_record_is_reset_only_when_its_unknown_successors_are_fenced() -> None:
    c, plan = Cluster(bucket_count=1), Planner(AT_ONCE)
    c.start("a")
    c.settle(plan)
    c.view.history = EtcdHistory(mark="m", base=1000, since=Revision(1000), provisional=True)
    c.view.revision = Revision(1000)
    c.put(0, epoch=Epoch(7))
    c.start("a")
    for second in (0, 3, 19):
        c.now = second * SECOND_NS
        assert not c.step(plan)
        assert not plan.at_rest
    c.now = 20 * SECOND_NS
    assert c.step(plan)
    assert (c.record(0).epoch, c.record(0).generation) == (1001, 1001)


def test_the_last_node_keeps_its_buckets_although_it_drains() -> None:
    c, plan = cluster("a")
    c.set("a", draining=True)
    assert c.settle(plan) == 0
    assert c.counts() == {"a": 16}


def test_a_move_whose_target_dies_goes_elsewhere() -> None:
    c, plan = cluster("a")
    c.set("a", draining=True)
    c.start("b")
    c.step(plan)
    moving = c.moving()
    c.kill("b")
    c.start("d")
    c.step(plan)
    assert {c.record(bucket).assigned for bucket in moving} == {("d",)}


def test_a_move_whose_target_dies_is_cancelled_if_there_is_no_other_target() -> None:
    c, plan = cluster("a")
    c.start("b")
    c.step(plan)
    assert c.moving()
    c.kill("b")
    c.step(plan)
    assert c.moving() == []


def test_a_move_whose_target_dies_is_cancelled_if_the_other_targets_are_busy() -> None:
    c, plan = cluster("a", "b", bucket_count=8)
    c.set("a", draining=True)
    c.set("b", draining=True)
    c.start("d")
    c.step(plan)
    assert len(c.moving()) == 2
    c.start("e")
    c.step(plan)
    assert len(c.moving()) == 4
    c.kill("e")
    c.step(plan)
    assert len(c.moving()) == 2
    assert {c.record(bucket).assigned for bucket in c.moving()} == {("d",)}


def test_a_move_goes_on_while_a_new_plan_has_another_target() -> None:
    c, plan = cluster("a")
    c.start("b")
    c.step(plan)
    moving = c.moving()
    c.start("d")
    c.start("e")
    c.set("b", weight=0.01)
    c.step(plan)
    assert {c.record(bucket).assigned for bucket in moving} == {("b",)}


def test_a_move_to_a_node_that_starts_draining_is_cancelled() -> None:
    c, plan = cluster("a")
    c.start("b")
    c.step(plan)
    c.set("b", draining=True)
    c.step(plan)
    assert c.moving() == []


def test_no_move_starts_to_an_unresponsive_node() -> None:
    c, plan = Cluster(), Planner(PlannerLimits(settle_s=0.5))
    c.start("a")
    for c.now in (0, SECOND_NS):
        c.step(plan)
    c.start("b")
    c.now = 2 * SECOND_NS
    c.step(plan)
    c.now = 3 * SECOND_NS
    plan.step(c.view, c.live, c.lost, c.now)
    c.kill_process("b")
    assert c.step(plan) == []


def test_the_moves_of_a_dead_owner_do_not_hold_up_others() -> None:
    c, plan = cluster("a", "b", bucket_count=64)
    c.set("a", draining=True)
    c.set("b", draining=True)
    c.start("c")
    c.step(plan)
    c.kill(c.record(c.moving()[0]).primary.node)
    assert len(c.moving()) < 2
    c.step(plan)
    assert len(c.moving()) == 2


def test_the_order_of_the_backups_is_no_reason_to_change_a_record() -> None:
    c, plan = Cluster(4, copies=3), Planner(AT_ONCE)
    members = [c.start(name) for name in "abc"]
    c.step(plan)
    for bucket in range(4):
        record = c.record(bucket)
        first, *rest = record.assigned
        in_sync = (record.primary, *(m for m in members if m != record.primary))
        c.put(bucket, in_sync=in_sync, assigned=(first, *reversed(rest)))
    assert c.step(plan) == []


def test_a_lost_backup_is_replaced() -> None:
    c, plan = Cluster(1, copies=2), Planner(AT_ONCE)
    members = {name: c.start(name) for name in "abc"}
    c.step(plan)
    record = c.record(0)
    backup = record.assigned[1]
    c.put(0, in_sync=(record.primary, members[backup]))
    c.kill(backup)
    c.put(0, in_sync=(record.primary,))
    c.step(plan)
    (other,) = set("abc") - {record.primary.node, backup}
    assert c.record(0).assigned == (record.primary.node, other)


# -- buckets that are lost


def test_the_buckets_of_a_dead_node_are_left_alone() -> None:
    c, plan = cluster("a", "b")
    c.kill("a")
    assert c.step(plan) == []


def test_the_buckets_of_a_restarted_node_are_reset() -> None:
    c, plan = cluster("a", "b")
    old = {b: v.record for b, v in c.view.buckets.items() if v.record.primary.node == "a"}
    c.kill("a")
    c.step(plan)
    reborn = c.start("a")
    changes = c.step(plan)
    assert {change.bucket for change in changes} == old.keys()
    for bucket, before in old.items():
        assert c.record(bucket) == BucketRecord(
            epoch=Epoch(before.epoch + 1),
            generation=before.generation + 1,
            primary=reborn,
            in_sync=(reborn,),
            assigned=("a",),
        )


@pytest.mark.parametrize("copies", [1, 2])
def test_a_restarted_primary_gets_its_buckets_back_though_the_plan_is_without_it(
    copies: int,
) -> None:
    c, plan = Cluster(16, copies), Planner(PlannerLimits(settle_s=0.5, rebuild_delay_s=0))
    for name in "abcd":
        c.start(name)
    for c.now in (0, SECOND_NS):
        c.step(plan)
    owned = [b for b, owner in enumerate(owners_of(c.view)) if owner and owner.node == "a"]
    c.kill("a")
    for c.now in (2 * SECOND_NS, 3 * SECOND_NS):
        c.step(plan)
    reborn = c.start("a")
    for c.now in (4 * SECOND_NS, 4 * SECOND_NS + 1, 5 * SECOND_NS):
        c.step(plan)
        records = map(c.record, owned)
        assert {(r.primary, r.epoch, r.assigned[0]) for r in records} == {(reborn, 2, "a")}


def test_the_buckets_of_a_member_declared_lost_go_to_those_that_live() -> None:
    c, plan = cluster("a", "b", "c")
    dead = Member(NodeId("a"), BootId(1))
    c.kill("a")
    c.lost = {dead}
    c.step(plan)
    assert c.counts() == {"b": 8, "c": 8}


def test_a_member_declared_lost_loses_its_buckets_although_gossip_sees_it_alive() -> None:
    """Cut off from etcd alone: it has fenced itself."""
    c, plan = cluster("a", "b")
    del c.view.nodes[NodeId("a")]
    c.lost = {Member(NodeId("a"), BootId(1))}
    c.step(plan)
    assert c.counts() == {"b": 16}


@pytest.mark.parametrize("role", ["in_sync", "eligible"])
def test_a_bucket_is_not_lost_while_one_copy_may_come_back(role: str) -> None:
    c, plan = cluster("a", "b", bucket_count=1)
    owner, other = c.record(0).primary, Member(NodeId("z"), BootId(1))
    members = (owner, other) if role == "in_sync" else (other,)
    c.put(0, **{role: members})
    c.kill(owner.node)
    c.lost = {owner}
    assert c.step(plan) == []
    c.lost = {owner, other}
    assert len(c.step(plan)) == 1


# -- many buckets


def test_planning_in_time_slices_gives_the_same_placement() -> None:
    whole, _ = cluster("a", "b", "c", bucket_count=4096)
    ticks = itertools.count(step=planner.SLICE_NS // 100)
    c, plan = Cluster(4096), Planner(AT_ONCE, lambda: next(ticks))
    for name in "abc":
        c.start(name)
    pauses = 0
    while not plan.at_rest:
        changes = plan.step(c.view, c.live, c.lost, 0)
        assert len(changes) <= planner.ROUND_BUCKETS
        for change in changes:
            c.apply(change)
        pauses += plan.busy
    assert pauses > 4096 / 100
    assert owners_of(c.view) == owners_of(whole.view)


def test_planning_work_for_a_join_is_proportional_to_the_moved_buckets() -> None:
    looks = itertools.count()  # the planner looks at the clock after each piece of work
    c, plan = Cluster(4096), Planner(PlannerLimits(settle_s=0), lambda: 0 * next(looks))
    for number in range(127):
        c.start(f"n{number}")
    c.settle(plan)
    before = next(looks)
    c.start("new")
    assert c.settle(plan) == pytest.approx(32, abs=3)
    assert next(looks) - before < 10 * 32


def test_a_requested_placement_is_applied_only_if_it_is_valid() -> None:
    c, plan = cluster("a", "b")
    a, b = NodeId("a"), NodeId("b")
    bucket = min(plan.placement.led[a])
    assert not any(plan.wish(bucket, nodes) for nodes in [(), (a, b), (NodeId("z"),)])
    assert plan.wish(bucket, (b,))
    assert not plan.at_rest
    assert c.settle(plan) == 1
    assert plan.at_rest
    assert c.record(bucket).primary.node == b


# -- validate


@pytest.mark.parametrize(
    ("target", "story"),
    [
        ((("a",),), "misses buckets"),
        ((("a",), ("a", "b")), "bucket 1: .* are not 1"),
        ((("a",), ("z",)), "bucket 1: not all"),
    ],
)
def test_a_broken_plan_is_noticed(target: Any, story: str) -> None:
    _, plan = cluster("a", "b", bucket_count=2)
    plan.placement.table = target
    with pytest.raises(AssertionError, match=story):
        plan.validate()


def test_validate_rejects_a_plan_without_nodes() -> None:
    plan = Planner()
    plan.placement.table = [(NodeId("a"),)]
    with pytest.raises(AssertionError, match="without nodes"):
        plan.validate()


# -- any course of events


class AnyCourse(RuleBasedStateMachine):
    """Nodes come, go, drain and restart; owners hand over; planners are replaced."""

    names = st.sampled_from([*"abcde"])

    @initialize(copies=st.integers(1, 2), seed=st.integers(0, 1 << 16))
    def begin(self, copies: int, seed: int) -> None:
        self.c, self.plan = Cluster(12, copies), Planner(AT_ONCE)
        self.rng = random.Random(seed)
        self.before: dict[BucketId, BucketRecord] = {}
        self.c.start("a")

    @rule(name=names, weight=st.sampled_from([0.0, 1.0, 2.0]))
    def start(self, name: str, weight: float) -> None:
        self.c.start(name, weight=weight)

    @rule(name=names)
    def kill(self, name: str) -> None:
        if NodeId(name) in self.c.view.nodes:
            self.c.kill(name)

    @rule(name=names, draining=st.booleans())
    def drain(self, name: str, draining: bool) -> None:
        if NodeId(name) in self.c.view.nodes:
            self.c.set(name, draining=draining)

    @rule()
    def hand_over(self) -> None:
        moving = [b for b in self.c.moving() if self.c.record(b).assigned[0] in self.c.view.nodes]
        if moving:
            self.c.hand_over(self.rng.choice(moving))

    @rule()
    def elect_another(self) -> None:
        self.plan = Planner(AT_ONCE)

    @rule()
    def declare_lost(self) -> None:
        members = holders(self.c.view) - registered(self.c.view)
        self.c.lost |= {m for m in members if m not in self.c.live}

    @rule()
    def step(self) -> None:
        self.before = {b: v.record for b, v in self.c.view.buckets.items()}
        moving = set(self.c.moving())
        for change in self.c.step(self.plan):
            self._check(change)
        assert len(self.c.moving()) <= max(len(moving), AT_ONCE.moves_in_flight)

    def _check(self, change: BucketChange) -> None:
        before, after = self.before.get(change.bucket), change.record
        if before is None:
            assert (after.epoch, after.generation) == (1, 1)
        elif after.epoch == before.epoch:
            assert msgspec.structs.replace(after, assigned=before.assigned) == before
            assert before.primary in self.c.live
        else:
            assert after.generation == before.generation + 1
            gone = copies(before)
            assert all(m in self.c.lost or self.c.view.boots[m.node] > m.boot for m in gone)

    @precondition(lambda self: hasattr(self, "c"))
    @invariant()
    def every_primary_has_its_bucket_in_sync(self) -> None:
        for versioned in self.c.view.buckets.values():
            assert versioned.record.primary in versioned.record.in_sync

    def teardown(self) -> None:
        """When all is quiet, the living own all buckets whose copies are not in doubt."""
        if not hasattr(self, "c"):
            return
        self.c.view.meta = msgspec.structs.replace(self.c.view.meta, replication_factor=1)  # type: ignore[type-var]
        self.c.start("healthy")
        self.declare_lost()
        self.c.settle(self.plan)
        assert all(owner in self.c.live for owner in owners_of(self.c.view))


TestAnyCourse = AnyCourse.TestCase
TestAnyCourse.settings = settings(
    max_examples=amount(20, 60), stateful_step_count=40, deadline=None
)
