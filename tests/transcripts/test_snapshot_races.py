"""Races between a copy, its primary and the bucket's record, message by message."""

from __future__ import annotations

import pytest
from replicated import BUCKET, Cluster, Node, session

from p2pkv.protocol.replica_messages import NewEpochAck
from p2pkv.replication import Copy


@pytest.fixture
def cluster() -> Cluster:
    """Node a is primary and alone; b ought to have a copy."""
    cluster = Cluster("abc")
    cluster.start("a", assigned="ab")
    return cluster


def begin(cluster: Cluster) -> tuple[Node, Node, Copy]:
    a = cluster["a"]
    cluster.now += 10**9
    a.replicas.tick(cluster.now)
    return a, cluster["b"], a.copy()


def test_nothing_is_committed_between_the_cutover_and_its_acknowledgement(cluster: Cluster) -> None:
    a, b, copy = begin(cluster)
    base = cluster.begin_copy(copy, a, b)
    a.write("k")
    cluster.tick("a")
    assert a.objects.applied == []
    assert b.replicas.learned(BUCKET, copy.session, base, cluster.now)
    a.replicas.copy_done(BUCKET, copy.session, cluster.now)
    cluster.replicate(a)
    assert a.objects.applied == ["k"]


def test_a_duplicate_last_chunk_is_acknowledged_and_changes_nothing(cluster: Cluster) -> None:
    a, b, copy = begin(cluster)
    base = cluster.begin_copy(copy, a, b)
    assert b.replicas.learned(BUCKET, copy.session, base, cluster.now)
    a.replicas.copy_done(BUCKET, copy.session, cluster.now)
    a.write("k")
    cluster.replicate(a)
    assert b.replicas.learned(BUCKET, copy.session, base, cluster.now)
    assert b.replica.log.last == base + 1
    cluster.validate()


def test_a_stale_epoch_ack_does_not_confirm_an_in_flight_snapshot() -> None:
    cluster = Cluster("ab")
    a, b = cluster.start("a", "b"), cluster["b"]
    cluster.set_record(epoch=2)
    for node in cluster:
        node.learns_record()
    cluster.drain_control_messages()
    late = NewEpochAck(BUCKET, 2, b.replica.log.last, b.replica.session)
    cluster.set_record(in_sync=(a.me,))
    for node in cluster:
        node.learns_record()
    _, _, copy = begin(cluster)
    cluster.begin_copy(copy, a, b)
    a.replica.take_new_epoch_ack(b.me, late, cluster.now)
    assert not a.replica.followers[b.me].confirmed


def test_a_snapshot_waits_until_the_learner_knows_of_its_removal() -> None:
    cluster = Cluster("ab")
    a, b = cluster.start("a", "b"), cluster["b"]
    cluster.set_record(in_sync=(a.me,))
    a.learns_record()
    _, _, copy = begin(cluster)
    assert not b.replicas.may_learn(BUCKET, copy.session, a.me)
    b.learns_record()
    assert b.replicas.may_learn(BUCKET, copy.session, a.me)


def test_a_snapshot_waits_until_the_learner_has_the_primarys_record(cluster: Cluster) -> None:
    a, b, first = begin(cluster)
    a.replicas.copy_failed(BUCKET, first.session, cluster.now)
    a.learns_record(cluster.set_record())
    _, _, copy = begin(cluster)
    assert not b.replicas.may_learn(BUCKET, copy.session, a.me)
    b.learns_record()
    assert b.replicas.may_learn(BUCKET, copy.session, a.me)


def test_a_complete_snapshot_is_kept_when_the_learner_is_unassigned(cluster: Cluster) -> None:
    """Its primary may have missed that, and count it."""
    a, b, copy = begin(cluster)
    base = cluster.begin_copy(copy, a, b)
    assert b.replicas.learned(BUCKET, copy.session, base, cluster.now)
    cluster.set_record(assigned=("a", "c"))
    b.learns_record()
    assert b.replica.synced


def test_an_incomplete_snapshot_is_dropped_when_the_learner_is_unassigned(cluster: Cluster) -> None:
    a, b, copy = begin(cluster)
    base = cluster.begin_copy(copy, a, b)
    cluster.set_record(assigned=("a", "c"))
    b.learns_record()
    assert b.has_dropped
    assert not b.replicas.learned(BUCKET, copy.session, base, cluster.now)


def test_a_snapshot_acknowledged_after_its_epoch_has_ended_is_ignored(cluster: Cluster) -> None:
    a, b, copy = begin(cluster)
    base = cluster.begin_copy(copy, a, b)
    assert b.replicas.learned(BUCKET, copy.session, base, cluster.now)
    cluster.set_record(epoch=2)
    a.learns_record()
    a.replicas.copy_done(BUCKET, copy.session, cluster.now)
    assert not a.replica.followers
    b.learns_record()
    assert not b.replica.synced


def test_the_end_of_an_older_copy_does_not_end_a_newer_one(cluster: Cluster) -> None:
    a, b, first = begin(cluster)
    assert b.replicas.may_learn(BUCKET, first.session, a.me)
    b.replicas.begin_learning(BUCKET, first.session, cluster.now)
    a.replicas.copy_failed(BUCKET, first.session, cluster.now)
    _, _, second = begin(cluster)
    base = cluster.begin_copy(second, a, b)
    b.replicas.stop_learning(BUCKET, first.session, cluster.now)
    assert b.replicas.learned(BUCKET, second.session, base, cluster.now)
    assert not b.replicas.may_learn(BUCKET, first.session, a.me)


def test_an_aborted_snapshot_is_dropped(cluster: Cluster) -> None:
    _, b, copy = begin(cluster)
    b.replicas.begin_learning(BUCKET, copy.session, cluster.now)
    b.replicas.stop_learning(BUCKET, copy.session, cluster.now)
    assert b.has_dropped


def test_a_duplicate_prepare_after_a_snapshot_is_stored_once(cluster: Cluster) -> None:
    """What the copy holds already is discarded; what follows on it is taken: it is the same."""
    a, b, copy = begin(cluster)
    base = cluster.begin_copy(copy, a, b)
    b.replicas.learned(BUCKET, copy.session, base, cluster.now)
    a.replicas.copy_done(BUCKET, copy.session, cluster.now)
    a.write("k")
    [batch] = a.batches()
    [first] = b.takes(batch, a)
    [second] = b.takes(batch, a)
    assert (first.last, second.last) == (base + 1, base + 1)
    assert b.objects.allocated == 1


def test_a_copy_by_somebody_else_than_the_primary_is_refused(cluster: Cluster) -> None:
    a, b, copy = begin(cluster)
    assert not b.replicas.may_learn(BUCKET, copy.session, cluster["c"].me)
    assert not b.replicas.may_learn(BUCKET, session(9, copy.session.nonce), a.me)


def test_a_learner_applies_commits_after_ignoring_commit_notices_during_its_snapshot(
    cluster: Cluster,
) -> None:
    a, b, copy = begin(cluster)
    base = cluster.begin_copy(copy, a, b)
    cluster.tick()  # a tells b of commits that b, not in step, passes over
    b.replicas.learned(BUCKET, copy.session, base, cluster.now)
    a.replicas.copy_done(BUCKET, copy.session, cluster.now)
    a.write("k")
    cluster.replicate(a)
    cluster.tick()
    assert b.objects.applied == ["k"]


def test_a_value_that_arrives_while_its_bucket_is_learned_anew_is_not_acknowledged() -> None:
    cluster = Cluster("ab")
    a, b = cluster.start("a", assigned="ab"), cluster["b"]
    _, _, first = begin(cluster)
    assert b.replicas.learned(BUCKET, first.session, cluster.begin_copy(first, a, b), cluster.now)
    a.replicas.copy_done(BUCKET, first.session, cluster.now)
    a.write("k")
    arrival = b.begins(*a.batches(), a)
    second = session(first.session.epoch, first.session.nonce + 1)
    b.replicas.begin_learning(BUCKET, second, cluster.now)
    assert b.replicas.learned(BUCKET, second, 0, cluster.now)
    assert [ack.last for ack in arrival.accept().acks] == [0]
    assert b.objects.store.stats().used_bytes == 0
