"""One bucket's replica: what it takes, what it passes over, what it asks for."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

import msgspec
import pytest
from replicated import BEACON_NS, BUCKET, LEASE_NS, SLOW_NS, Cluster, Node, member

from p2pkv.cluster.links.partitions import LinkVerdict
from p2pkv.cluster.metadata.histories import following
from p2pkv.cluster.metadata.provisional import RESET_AFTER_NS
from p2pkv.cluster.metadata.records import BucketChange, NodeRecord, Versioned, View
from p2pkv.config import local
from p2pkv.protocol.replica_messages import (
    LOG_ENTRIES_MAX,
    Beacon,
    CommitNotice,
    ControlMessage,
    Grant,
    NewEpoch,
    NewEpochAck,
    PrepareAck,
    SteppedDown,
    SyncSession,
)
from p2pkv.protocol.tenants import MAGIC
from p2pkv.protocol.wire import Status
from p2pkv.replication import HEAD_START_STEPS, Role, Settings
from p2pkv.store.recovery import Succession
from p2pkv.store.replication_log import Log


@pytest.fixture
def pair() -> Cluster:
    """Node a is primary, b in sync."""
    cluster = Cluster("ab")
    cluster.start("a", "b")
    return cluster


@pytest.fixture
def alone() -> Cluster:
    """Node a is primary and has the only copy."""
    cluster = Cluster("ab")
    cluster.start("a")
    return cluster


def publish(cluster: Cluster, **fields: Any) -> None:
    cluster.set_record(**fields)
    for node in cluster:
        node.learns_record()


# -- alone


def test_a_bucket_without_backups_needs_no_lease_and_commits_immediately(alone: Cluster) -> None:
    a = alone["a"]
    assert a.replicas.serve_until(BUCKET) > alone.now + 10**18
    a.write("k")
    assert a.told == {"k": (Status.OK, 1)}
    assert BUCKET not in a.replicas.shared


def test_a_new_generation_empties_the_bucket(alone: Cluster) -> None:
    a = alone["a"]
    a.write("k")
    alone.set_record(epoch=2, generation=2)
    a.learns_record()
    assert (a.replicas.lost_buckets, a.objects.content(BUCKET)) == (1, {})
    assert a.replica.active


def test_a_primary_without_the_data_that_others_have_does_not_lead(pair: Cluster) -> None:
    b = pair["b"]
    c = Node(pair, "c", 1)
    pair.set_record(epoch=2, primary=c.me, in_sync=(c.me, b.me))
    c.learns_record()
    assert c.replica.role is Role.ABSENT
    assert not c.replica.primary_epoch


def test_older_and_missing_records_are_ignored(alone: Cluster) -> None:
    a, before = alone["a"], alone.etcd
    alone.set_record(epoch=2)
    a.learns_record()
    a.learns_record(before)
    a.replicas.adopt({BUCKET: None}, alone.now)
    assert a.replica.primary_epoch == 2


def test_a_primary_stays_active_with_an_empty_assignment(pair: Cluster) -> None:
    a = pair["a"]
    pair.set_record(assigned=())
    a.learns_record()
    pair.tick()
    assert a.replica.active


# -- the log


def test_no_batch_is_sent_to_an_unknown_or_up_to_date_member(pair: Cluster) -> None:
    a, b = pair["a"].replicas.logs, pair["b"]
    assert a.next_batch(member("x"), pair.now) is None
    assert a.next_batch(b.me, pair.now) is None
    a.not_delivered(member("x"))


def test_an_unacknowledged_batch_is_resent_after_a_timeout(pair: Cluster) -> None:
    a, b = pair["a"], pair["b"]
    a.write("k")
    assert len(a.batches()) == 1
    for _ in range(4):
        pair.tick()
    pair.replicate(a)
    assert b.replica.log.last == 1


@pytest.mark.parametrize("field", ["epoch", "session"])
def test_an_ack_from_another_epoch_or_session_is_ignored(pair: Cluster, field: str) -> None:
    a, b = pair["a"], pair["b"]
    a.write("k")
    [batch] = a.batches()
    [ack] = b.takes(batch, a)
    other: Any = 7 if field == "epoch" else SyncSession(1, 99)
    a.acknowledged([msgspec.structs.replace(ack, **{field: other})], b)
    assert a.objects.applied == []
    a.acknowledged([ack, PrepareAck(BUCKET + 1, 1, 5, SyncSession(1))], b)
    a.acknowledged([ack], b)
    assert a.objects.applied == ["k"]


def test_a_backup_rejects_entries_after_a_gap_in_the_log(pair: Cluster) -> None:
    a, b = pair["a"], pair["b"]
    a.write("k1")
    a.batches()
    a.write("k2")
    [batch] = a.batches()
    [ack] = b.takes(batch, a)
    assert ack.last == 0
    assert b.objects.allocated == 0


def test_a_lost_batch_is_resent_while_writes_continue(pair: Cluster) -> None:
    a = pair["a"]
    a.write("lost")
    a.batches()
    for n in range(4):
        pair.tick()
        a.write(f"k{n}")
        pair.replicate(a)
    assert len(a.told) == 5


def test_min_in_sync_defaults_to_that_of_a_node() -> None:
    assert Settings(me=member("a")).min_in_sync == local().min_in_sync


def test_writes_are_refused_below_min_in_sync() -> None:
    cluster = Cluster("ab", min_in_sync=2)
    a = cluster.start("a", assigned="ab")
    assert not a.replica.log.writable
    a.write("k")
    assert (a.told, a.objects.allocated) == ({"k": (Status.NOT_ENOUGH_REPLICAS, 0)}, 0)


# -- a new epoch, on the side of a backup


def offer(cluster: Cluster, to: Node, **changes: Any) -> list[NewEpochAck]:
    """A NEW_EPOCH by node a, in epoch 2, and what it is answered."""
    fields: dict[str, Any] = {"bucket": BUCKET, "epoch": 2, "base": 0, "origins": []}
    message = NewEpoch(**{**fields, **changes})
    sender = cluster["a"].me
    to.replicas.take_control_message(
        ControlMessage(sender, to.me, new_epochs=[message]), cluster.now
    )
    control_messages = cluster.control_messages(to)
    return [ack for control_message in control_messages for ack in control_message.new_epoch_acks]


def test_a_new_epoch_is_confirmed_once_its_record_is_known(pair: Cluster) -> None:
    b = pair["b"]
    assert offer(pair, b) == []
    pair.set_record(epoch=2)
    b.learns_record()
    assert len(offer(pair, b)) == 1
    assert len(offer(pair, b)) == 1, "asked again, it answers again"
    assert offer(pair, b, epoch=1) == []


def test_a_backup_that_lacks_committed_entries_does_not_confirm_a_new_epoch(pair: Cluster) -> None:
    b = pair["b"]
    pair.set_record(epoch=2)
    b.learns_record()
    assert offer(pair, b, base=5) == []


def test_an_out_of_sync_member_does_not_confirm_a_new_epoch(pair: Cluster) -> None:
    c = Node(pair, "c", 1)
    pair.set_record(epoch=2)
    c.learns_record()
    assert offer(pair, c) == []


def test_a_new_epoch_keeps_only_entries_with_the_same_sequence_number_and_origin(
    pair: Cluster,
) -> None:
    a, b = pair["a"], pair["b"]
    for key in ("k1", "k2", "k3"):
        a.write(key)
    [batch] = a.batches()
    b.takes(batch, a)
    pair.set_record(epoch=2)
    b.learns_record()
    [ack] = offer(pair, b, base=1, origins=[1, 9])
    assert ack.last == 2
    assert (b.objects.applied, b.objects.discarded) == (["k1"], ["k3"])


def test_a_new_epoch_keeps_the_entries_that_a_backup_has_applied(pair: Cluster) -> None:
    a, b = pair["a"], pair["b"]
    a.write("k1")
    pair.replicate(a)
    pair.tick()
    assert b.replica.log.applied == 1
    pair.set_record(epoch=2)
    b.learns_record()
    [ack] = offer(pair, b, base=0, origins=[1])
    assert ack.last == 1


# -- a new epoch, on the side of the primary


def test_an_epoch_ack_from_an_unknown_member_or_an_old_epoch_is_ignored(pair: Cluster) -> None:
    a = pair["a"]
    pair.set_record(epoch=2)
    a.learns_record()
    for sender, epoch in [(member("x"), 2), (pair["b"].me, 1)]:
        a.replicas.take_control_message(
            ControlMessage(
                sender, a.me, new_epoch_acks=[NewEpochAck(BUCKET, epoch, 0, SyncSession(epoch))]
            ),
            pair.now,
        )
    assert a.replica.role is Role.RECONCILING
    assert a.replicas.copy_cut(BUCKET, SyncSession(2, 1), pair.now) is None


def test_a_step_down_notice_may_arrive_before_the_new_record(pair: Cluster) -> None:
    a, b = pair["a"], pair["b"]
    b.replica.take_stepped_down(a.me, SteppedDown(BUCKET, 1), pair.now)
    b.replica.take_stepped_down(a.me, SteppedDown(BUCKET, 0), pair.now)
    pair.set_record(epoch=2, primary=b.me, in_sync=(b.me,))
    b.learns_record()
    assert b.replica.active


@pytest.mark.parametrize("epoch", [0, 1, 2, (1 << 62) - 1])
def test_control_messages_from_a_node_that_is_not_the_primary_change_nothing(
    pair: Cluster, epoch: int
) -> None:
    """Neither that of a stranger, nor that of a backup; nor one of the primary to another epoch."""
    a, b = pair["a"], pair["b"]
    for node, senders in ((a, (member("x"), b.me)), (b, (member("x"), b.me))):
        for sender in senders:
            claims = Beacon(1, {BUCKET: epoch, BUCKET + 1: epoch})
            offer = NewEpoch(BUCKET, epoch, 0, [])
            commit = CommitNotice(BUCKET, epoch, 1 << 61)
            gone = SteppedDown(BUCKET, epoch)
            node.replicas.take_control_message(
                ControlMessage(sender, node.me, claims, None, [commit], [offer], [], [gone]),
                pair.now,
            )
            (grant,) = (
                m for m in node.replicas.control_messages.pop(sender) if isinstance(m, Grant)
            )
            assert grant.refused == [BUCKET, BUCKET + 1]
    assert set(a.replicas.by_bucket) == set(b.replicas.by_bucket) == {BUCKET}
    for _ in range(2 * LEASE_NS // BEACON_NS):
        pair.tick()
        assert a.serves


def test_a_new_primary_gets_a_lease_only_once_its_record_is_known(pair: Cluster) -> None:
    a, b = pair["a"], pair["b"]
    pair.set_record(epoch=2, primary=b.me)
    claim = ControlMessage(b.me, a.me, Beacon(1, {BUCKET: 2}))
    for refused in ([BUCKET], []):
        a.replicas.take_control_message(claim, pair.now)
        assert a.replicas.control_messages.pop(b.me)[-1] == Grant(1, refused)
        a.learns_record()


def test_a_primary_with_an_outdated_epoch_proposes_and_sends_nothing(pair: Cluster) -> None:
    a = pair["a"]
    a.replica.record = msgspec.structs.replace(pair.etcd.record, epoch=2)  # type: ignore[union-attr]
    a.replica.tick(pair.now, [pair["b"].me])
    assert not a.replicas.proposals
    assert not a.replica.out


# -- the ack set


def test_a_snapshot_to_a_suspected_learner_is_aborted() -> None:
    cluster = Cluster("ab")
    a, b = cluster.start("a", assigned="ab"), cluster["b"]
    cluster.now += BEACON_NS
    a.replicas.tick(cluster.now)
    copy = a.copy()
    a.replicas.suspect(b.me)
    a.replicas.tick(cluster.now + 1)
    assert a.replica.copying is None
    a.replicas.copy_done(BUCKET, copy.session, cluster.now)
    a.replicas.copy_failed(BUCKET, copy.session, cluster.now)
    assert not a.replica.followers


def test_a_learner_that_acknowledges_nothing_holds_up_writes_for_a_while_only() -> None:
    cluster = Cluster("ab")
    a = cluster.start("a", assigned="ab")
    cluster.now += BEACON_NS
    a.replicas.tick(cluster.now)
    cluster.begin_copy(a.copy(), a, cluster["b"])
    a.write("k")
    for _ in range(3 * SLOW_NS // BEACON_NS):
        cluster.tick("a")
        if a.objects.applied:
            break
    assert a.objects.applied == ["k"]


def test_a_backup_that_makes_no_progress_is_removed(pair: Cluster) -> None:
    a = pair["a"]
    a.write("k")
    for _ in range(2 * SLOW_NS // BEACON_NS + 2):
        a.batches()  # they are lost, though talks arrive
        pair.tick()
    assert a.proposal().record.in_sync == (a.me,)


def test_an_unassigned_backup_is_removed_when_the_assigned_ones_are_in_sync() -> None:
    cluster = Cluster("abc")
    a = cluster.start("a", "b", "c")
    cluster.set_record(assigned=("a", "b"))
    for node in cluster:
        node.learns_record()
    cluster.tick()
    assert cluster.decide(a).record.in_sync == (a.me, cluster["b"].me)
    cluster["c"].learns_record()
    assert cluster["c"].has_dropped


def test_a_handover_waits_for_uncommitted_writes(pair: Cluster) -> None:
    a = pair["a"]
    a.write("k")
    pair.set_record(assigned=("b", "a"))
    a.learns_record()
    pair.tick()
    assert a.replica.role is Role.HANDING
    assert not a.replicas.proposals
    pair.replicate(a)
    pair.tick()
    assert a.proposal().record.primary == pair["b"].me


@pytest.mark.parametrize("arrives", [True, False])
def test_a_hand_over_waits_for_the_last_piece_of_a_new_backup(arrives: bool) -> None:
    """The successor would otherwise have the only copy, and nobody could take over from it."""
    cluster = Cluster("abc")
    a, b, c = cluster.start("a", "b"), cluster["b"], cluster["c"]
    cluster.set_record(assigned=("b", "c"))
    for node in cluster:
        node.learns_record()
    cluster.tick()
    copy = a.copy()
    base = cluster.begin_copy(copy, a, c)
    cluster.tick()
    assert not a.replicas.proposals
    assert a.serves
    if arrives:
        assert c.replicas.learned(BUCKET, copy.session, base, cluster.now)
        a.replicas.copy_done(BUCKET, copy.session, cluster.now)
        cluster.tick()
        cluster.decide(a)
    else:
        a.replicas.copy_failed(BUCKET, copy.session, cluster.now)
        cluster.make_copy(a, c)
    assert cluster.etcd is not None
    assert (cluster.etcd.record.primary, cluster.etcd.record.in_sync) == (b.me, (b.me, c.me))


def test_a_handover_that_loses_the_compare_and_swap_is_cancelled(pair: Cluster) -> None:
    a = pair["a"]
    pair.set_record(assigned=("b", "a"))
    a.learns_record()
    pair.tick()
    pair.set_record(assigned=("a", "b"))
    pair.decide(a)
    assert a.replica.active
    assert a.replica.handing is None


@pytest.mark.parametrize("key", [b"k", MAGIC + b"k"], ids=["plain", "tenant"])
@pytest.mark.parametrize("assigned", ["ba", "abc"], ids=["handover", "new backup"])
def test_a_handover_or_a_new_backup_waits_for_hot_copy_leases(assigned: str, key: bytes) -> None:
    cluster = Cluster("abc")
    a, c = cluster.start("a", "b"), cluster["c"]
    end = cluster.now + 4 * BEACON_NS
    assert a.replicas.hot_leases.grant(BUCKET, key, end, cluster.now)
    publish(cluster, assigned=tuple(assigned))
    cluster.tick()
    if "c" in assigned:
        copy = a.copy()
        c.replicas.learned(BUCKET, copy.session, cluster.begin_copy(copy, a, c), cluster.now)
        a.replicas.copy_done(BUCKET, copy.session, cluster.now)
    while a.replicas.hot_leases.prune(cluster.now):
        assert not a.replicas.proposals
        cluster.tick()
    assert a.replicas.proposals


def test_without_etcd_nothing_is_handed_over(pair: Cluster) -> None:
    a = pair["a"]
    pair.set_record(assigned=("b", "a"))
    a.learns_record()
    a.replicas.tick(pair.now + BEACON_NS, etcd_responds=False)
    assert a.serves


def test_a_silent_backup_is_removed_after_its_timeout(pair: Cluster) -> None:
    a = pair["a"].replica
    a.tick(pair.now + SLOW_NS, ())
    assert not a.proposing
    a.tick(pair.now + SLOW_NS + 1, ())
    assert a.proposing.record.in_sync == (a.me,)


@pytest.mark.parametrize("progress", ["arrival", "staged", "repeated"])
def test_a_slow_backup_stays_in_sync_while_new_bytes_reach_it(pair: Cluster, progress: str) -> None:
    a, b = pair["a"], pair["b"]
    a.write("k")
    for filled in range(2 * SLOW_NS // BEACON_NS + 2):
        a.batches()
        if progress == "arrival":
            a.replica.note_arrival(b.me, pair.now)
        else:
            assert a.replica.note_staged(b.me, 1, filled if progress == "staged" else 1, pair.now)
        pair.tick()
    assert bool(a.replicas.proposals) == (progress == "repeated")


def test_a_value_is_staged_only_for_a_pending_write_of_the_current_primary(pair: Cluster) -> None:
    a, b = pair["a"], pair["b"]
    a.write("k")
    pair.replicate(a)
    assert not a.replica.note_staged(b.me, 1, 1, pair.now)
    assert not a.replica.note_staged(member("x"), 2, 1, pair.now)
    numbers = 1, 2, 1 + LOG_ENTRIES_MAX, 2 + LOG_ENTRIES_MAX
    assert [b.replica.may_stage(a.me, 1, n) for n in numbers] == [False, True, True, False]
    assert not b.replica.may_stage(a.me, 2, 2)
    assert not b.replica.may_stage(member("x"), 1, 2)


def test_only_the_reported_followers_are_marked_as_lacking_values(pair: Cluster) -> None:
    a, b = pair["a"].replica, pair["b"]
    for lacking in [b.me], []:
        a.note_lacking(lacking, pair.now)
        assert a.followers[b.me].lacking == bool(lacking)


@pytest.mark.parametrize("cause", ["dead successor", "quorum lease"])
def test_a_primary_serves_again_if_its_handover_cannot_finish(pair: Cluster, cause: str) -> None:
    a = pair["a"].replica
    pair["a"].write("k")
    publish(pair, assigned=("b", "a"))
    a.tick(pair.now, ())
    assert a.serve_until() == 0
    a.quorum_leased = cause == "quorum lease"
    a.tick(pair.now, [pair["b"].me])
    assert a.serve_until() > pair.now
    assert bool(a.proposing) == (cause == "dead successor")


def test_a_learner_is_neither_a_copy_nor_needed_for_reads() -> None:
    cluster = Cluster("abc")
    a, b, c = cluster.start("a", "b"), cluster["b"], cluster["c"]
    assert (a.replica.restless, a.replica.awaits_learner()) == (False, False)
    publish(cluster, assigned=("a", "b", "c"))
    assert (a.replica.restless, a.replica.awaits_learner()) == (True, True)
    assert (b.replica.restless, b.replica.awaits_learner()) == (False, False)
    assert not a.replica.awaits_learner({c.me: LinkVerdict.SILENT})
    assert not a.replica.start_copy(cluster.now, {c.me: LinkVerdict.SILENT})
    cluster.tick()
    copy = a.copy()
    c.replicas.learned(BUCKET, copy.session, cluster.begin_copy(copy, a, c), cluster.now)
    assert a.replica.awaits_learner()
    assert (a.replica.copies, a.replica.candidates()) == (2, [b.me])
    assert [node.replica.role for node in cluster] == [Role.ACTIVE, Role.BACKUP, Role.LEARNER]
    a.replicas.copy_done(BUCKET, copy.session, cluster.now)
    cluster.tick()
    cluster.tick()
    a.replicas.copy_failed(BUCKET, copy.session, cluster.now)
    assert a.replica.candidates() == [b.me, c.me], "etcd may have accepted the proposal"
    cluster.decide(a)
    assert a.replica.copies == 3


def test_a_member_is_needed_until_it_has_left_or_serves_alone(pair: Cluster) -> None:
    a, b = pair["a"].replica, pair["b"].replica
    assert (a.is_needed, b.is_needed) == (True, True)
    publish(pair, epoch=2, primary=b.me, in_sync=(b.me,), assigned=("b",))
    assert (a.is_needed, b.is_needed) == (False, True)
    pair.tick(by_ns=2 * LEASE_NS)
    assert not b.is_needed


def test_both_sides_of_a_snapshot_ignore_other_sessions(alone: Cluster) -> None:
    publish(alone, assigned=("a", "b"))
    alone.tick()
    a, b, now = alone["a"].replica, alone["b"].replica, alone.now
    session = alone["a"].copy().session
    other = SyncSession(session.epoch, session.nonce + 1)
    assert (a.learning, b.learning) == (None, None)
    assert not b.may_learn(1, SyncSession(2, session.nonce), a.me)
    b.begin_learning(session, now)
    assert (b.may_learn(1, session, a.me), b.may_learn(1, other, a.me)) == (False, True)
    assert a.copy_cut(other, now) is None
    assert not b.learned(other, 0, now)
    a.copy_failed(other, now)
    b.stop_learning(other, now)
    assert (a.copying.session, b.learning) == (session, session)
    b.stop_learning(session, now)
    assert not b.learned(session, 0, now)


def test_a_proposed_member_stays_in_the_ack_set_after_an_older_proposals_outcome() -> None:
    cluster = Cluster("ab", min_in_sync=2)
    a, b = cluster.start("a", "b"), cluster["b"]
    publish(cluster, in_sync=(a.me,), eligible=(b.me,))
    for _ in range(3):
        cluster.tick()
    assert b.me in a.proposal().record.in_sync
    current = cluster.set_record(eligible=())
    a.replica.decided(BucketChange(BUCKET, 1, current.record), current, cluster.now)
    assert b.me in a.replica.followers


@pytest.mark.parametrize("min_in_sync", [2, 3])
@pytest.mark.parametrize("assigned", ["ab", "ba"])
def test_eligibility_ends_with_a_handover_or_enough_in_sync_members(assigned, min_in_sync) -> None:
    cluster = Cluster("abc", min_in_sync)
    a, b, c = cluster.start("a", "b", "c"), cluster["b"], cluster["c"]
    publish(cluster, in_sync=(a.me,), eligible=(b.me, c.me), assigned=tuple(assigned))
    for _ in range(3):
        cluster.tick()
    record = a.proposal().record
    assert record.in_sync == tuple(map(member, assigned))
    assert record.eligible == ((c.me,) if (assigned, min_in_sync) == ("ab", 3) else ())


@pytest.mark.parametrize("state", ["reconciling", "closed", "proposing"])
def test_no_snapshot_starts_unless_the_primary_serves_and_has_no_proposal(state: str) -> None:
    cluster = Cluster("abc")
    a = cluster.start("a", "b").replica
    publish(cluster, assigned=("a", "b", "c"), epoch=2 if state == "reconciling" else 1)
    if state == "closed":
        a.close(cluster.now)
    elif state == "proposing":
        a.tick(cluster.now, [cluster["b"].me])
    assert not a.start_copy(cluster.now)


def test_no_handover_starts_while_a_failed_backup_awaits_its_link_verdict(pair: Cluster) -> None:
    a, b = pair["a"].replica, pair["b"]
    publish(pair, assigned=("b", "a"))
    a.tick(pair.now, [b.me], True, {b.me: LinkVerdict.OPEN})
    assert (a.role, a.proposing) == (Role.ACTIVE, None)


def test_a_new_primary_does_not_hand_over_during_its_grace_period(pair: Cluster) -> None:
    """Its step-down notice would let the successor serve while an older primary has a lease."""
    b = pair["b"].replica
    publish(pair, epoch=2, primary=b.me)
    for _ in range(3):
        pair.tick()
    assert (b.role, b.proposing) == (Role.GRACE, None)


# -- planned restarts


@pytest.mark.parametrize(("name", "restless"), [("a", True), ("b", True), ("x", False)])
def test_a_primary_needs_ticks_only_for_restarts_of_its_members(pair, name, restless) -> None:
    pair["a"].replicas.follow_restarts({name: member(name)})
    assert pair["a"].replica.restless == restless


@pytest.mark.parametrize("assigned", ["acb", "ac"])
def test_a_restarting_primary_keeps_to_the_first_assigned_successor(assigned: str) -> None:
    cluster = Cluster("abc")
    a = cluster.start("a", "b", "c")
    a.write("k")
    a.replicas.follow_restarts({"a": a.me})
    for order in assigned, "abc":
        publish(cluster, assigned=tuple(order))
        cluster.tick()
        assert a.replica.handing == member("c")


def spy_on(method: str):
    """These stores have no disk or kept memory, in which the calls would show."""
    return patch.object(Log, method, autospec=True, side_effect=getattr(Log, method))


@pytest.mark.parametrize("restarts", [True, False])
def test_a_successor_keeps_tombstones_only_for_a_restarting_primary(pair, restarts) -> None:
    a, b = pair["a"], pair["b"]
    b.replicas.follow_restarts({"a": a.me} if restarts else {})
    with spy_on("begin_tombstones") as begin:
        publish(pair, epoch=2, primary=b.me)
    assert [call.args for call in begin.call_args_list] == [(b.replica.log, 2)] * restarts


def test_a_stopping_replica_records_the_epoch_for_which_its_values_are_valid(pair: Cluster) -> None:
    b = pair["b"].replica
    with spy_on("expect_succession") as expect:
        for node in pair:
            node.replica.bequeath(pair.now)
    expect.assert_called_once_with(b.log, Succession(b.me.boot, 2, 1))
    publish(pair, epoch=2, primary=b.me)
    with spy_on("note_epoch") as note:
        b.bequeath(pair.now)
    note.assert_called_once_with(b.log, 2)


# -- taking over


def test_only_an_in_sync_backup_may_be_promoted(pair: Cluster) -> None:
    late = pair.now + 10 * SLOW_NS
    a, b = pair["a"], pair["b"]
    assert b.replica.may_promote(late, ())
    assert not a.replica.may_promote(late, ())
    pair.set_record(in_sync=(a.me,))
    b.learns_record()
    assert not b.replica.may_promote(late, ())


def test_a_failover_below_min_in_sync_leaves_the_old_primary_eligible() -> None:
    cluster = Cluster("ab", min_in_sync=2)
    a, b = cluster.start("a", "b"), cluster["b"]
    b.replicas.suspect(a.me)
    for _ in range(LEASE_NS // BEACON_NS + 3):
        b.replicas.suspect(a.me)
        cluster.tick("b")
    record = b.proposal().record
    assert (record.in_sync, record.eligible) == ((b.me,), (a.me,))


def test_a_removed_backup_drops_its_bucket_and_prepared_entries(pair: Cluster) -> None:
    a, b = pair["a"], pair["b"]
    a.write("k")
    [batch] = a.batches()
    b.takes(batch, a)
    pair.set_record(in_sync=(a.me,))
    b.learns_record()
    assert (b.objects.discarded, b.has_dropped) == (["k"], True)
    assert not b.replica.out


@pytest.mark.parametrize("dead", [True, False])
@pytest.mark.parametrize(("assigned", "order"), [("abc", "bc"), ("acb", "cb"), ("ac", "cb")])
def test_backups_take_over_in_the_assigned_order_after_their_timeout(assigned, order, dead) -> None:
    cluster = Cluster("abc")
    a = cluster.start("a", "b", "c")
    publish(cluster, assigned=tuple(assigned))
    for rank, name in enumerate(order):
        backup = cluster[name].replica
        step_ns = backup.timing.promote_step_ns
        wait_ns = backup.leases.grace_ns if dead else SLOW_NS + HEAD_START_STEPS * step_ns
        due = cluster.now + wait_ns + rank * step_ns
        verdicts = [backup.may_promote(now, [a.me] * dead) for now in (cluster.now, due, due + 1)]
        assert verdicts == [False, False, True]


@pytest.mark.parametrize(
    ("verdict", "removes", "promotes"),
    [
        (LinkVerdict.WEAKER, True, True),
        (LinkVerdict.EQUAL, True, False),
        (LinkVerdict.STRONGER, False, False),
    ],
)
def test_a_link_verdict_decides_which_replica_continues(pair, verdict, removes, promotes) -> None:
    a, b = pair["a"].replica, pair["b"].replica
    assert b.may_promote(pair.now, (), {a.me: verdict}) == promotes
    a.tick(pair.now, (), True, {b.me: verdict})
    assert bool(a.proposing) == removes


# -- records that were restored after etcd lost data


@pytest.mark.parametrize("epoch", [2, 3])
def test_no_member_is_replaced_soon_after_a_jump_in_the_epoch(pair: Cluster, epoch: int) -> None:
    a, b = pair["a"].replica, pair["b"].replica
    publish(pair, epoch=epoch)
    for now, may in (pair.now + SLOW_NS - 1, epoch == 2), (pair.now + SLOW_NS, True):
        a.tick(now, [b.me])
        assert bool(a.proposing) == b.may_promote(now, [a.me]) == may


@pytest.mark.parametrize("listed_again", [False, True])
def test_a_copy_that_a_restored_record_omits_is_kept_for_a_while(pair, listed_again) -> None:
    a, b = pair["a"], pair["b"]
    replica, end = b.replica, pair.now + b.replica.timing.copy_ns
    publish(pair, epoch=3, in_sync=(a.me,))
    pair.now += 1
    publish(pair, epoch=4, in_sync=(a.me, b.me) if listed_again else (a.me,))
    replica.drop_spared(end)
    assert not b.has_dropped
    replica.drop_spared(end + 1)
    b.replicas.tick(end + 1)
    assert b.has_dropped != listed_again


def test_an_eligible_member_counts_until_etcd_confirms_its_removal() -> None:
    cluster = Cluster("ab", min_in_sync=2)
    a, b = cluster.start("a", "b"), cluster["b"]
    publish(cluster, in_sync=(a.me,), eligible=(b.me,))
    unconfirmed = msgspec.structs.replace(cluster.etcd.record, eligible=())
    a.learns_record(Versioned(unconfirmed, cluster.etcd.mod_revision))
    assert a.replica.candidates() == [b.me]
    publish(cluster, eligible=())
    assert a.replica.candidates() == []


@pytest.mark.parametrize("written_back", [False, True])
def test_a_provisional_record_changes_only_after_it_is_written_back(pair, written_back) -> None:
    a, b = pair["a"].replica, pair["b"].replica
    view = View(nodes={node.me.node: NodeRecord(boot=1, control=()) for node in pair})
    view.history = msgspec.structs.replace(following(view, "lost"), base=pair.revision)
    for node in pair:
        node.replicas.follow_history(view, pair.now, False)
    if written_back:
        publish(pair)
    a.tick(pair.now, ())
    assert bool(a.proposing) == b.may_promote(pair.now + RESET_AFTER_NS, ()) == written_back


def test_a_replica_whose_first_record_is_provisional_does_not_serve() -> None:
    cluster = Cluster("a")
    a, view = cluster["a"], View()
    view.history = msgspec.structs.replace(following(view, "lost"), base=cluster.revision)
    a.replicas.follow_history(view, cluster.now, False)
    publish(cluster, primary=a.me, in_sync=(a.me,), assigned=("a",))
    assert a.replica.provisional
    assert not a.serves


# -- checking


def test_validate_detects_an_in_sync_member_missing_from_the_ack_set(pair: Cluster) -> None:
    a = pair["a"].replica
    a.followers.clear()
    with pytest.raises(AssertionError, match="I3"):
        a.validate()
