"""Rare orders of events, in which one check upholds an invariant of ``docs/design.md``."""

import pytest
from msgspec.structs import replace
from replicated import BUCKET, LEASE_NS, Cluster, member

from p2pkv.cluster.metadata.records import EtcdHistory, Versioned, View
from p2pkv.protocol.replica_messages import NewEpoch, SyncSession


def started(names, min_in_sync=1):
    cluster = Cluster(names, min_in_sync)
    cluster.start(*names)
    return cluster, *cluster


def with_learner():
    """Node b has all of a's snapshot, and is not in sync yet."""
    cluster = Cluster("ab")
    a, b = cluster.start("a", assigned="ab"), cluster["b"]
    copy = a.copy()
    b.replicas.learned(BUCKET, copy.session, cluster.begin_copy(copy, a, b), cluster.now)
    a.replicas.copy_done(BUCKET, copy.session, cluster.now)
    return cluster, a, b, copy.session


@pytest.mark.parametrize(("sender", "epoch"), [("c", 1), ("a", 0)])
def test_a_commit_notice_of_another_primary_or_epoch_commits_nothing(sender, epoch):
    cluster, a, b, _ = started("abc")
    a.write("k")
    cluster.replicate(a, to="b")
    b.replica.take_commit(member(sender), epoch, 1, cluster.now)
    assert (b.replica.log.last, b.replica.log.applied) == (1, 0)


def test_a_prepare_from_an_earlier_epoch_of_the_same_primary_is_ignored():
    cluster, a, b = started("ab")
    a.write("k")
    [delayed] = a.batches()
    cluster.set_record(epoch=3)
    for node in cluster:
        node.learns_record()
    cluster.drain_control_messages()
    assert b.replica.synced == 3
    assert b.takes(delayed, a) == []


def test_a_later_record_with_a_lower_epoch_gives_its_primary_no_authority():
    cluster, a, b = started("ab")
    b.learns_record(cluster.set_record(epoch=3))
    assert b.replica.is_led_by(a.me, 3)
    b.learns_record(cluster.set_record(epoch=2))
    assert not b.replica.is_led_by(a.me, 2)


def test_a_learner_that_is_proposed_as_in_sync_stays_in_the_ack_set_if_its_copy_fails():
    cluster, a, b, session = with_learner()
    cluster.tick(), cluster.tick()
    assert b.me in a.proposal().record.in_sync
    a.replicas.copy_failed(BUCKET, session, cluster.now)
    a.write("k")
    assert not a.told


def test_a_replica_that_the_record_does_not_list_confirms_no_epoch():
    cluster, a, b, _ = with_learner()
    b.replica.take_new_epoch(a.me, NewEpoch(BUCKET, 1, 0, []), cluster.now)
    b.replicas.settle(cluster.now)
    assert not any(message.new_epoch_acks for message in cluster.control_messages(b))


def test_reads_need_a_learners_lease_as_soon_as_it_is_proposed_as_in_sync():
    cluster, a, b, _ = with_learner()
    cluster.tick()
    assert a.serves
    cluster.tick("a")
    assert b.me in a.proposal().record.in_sync
    cluster.now += LEASE_NS
    assert not a.serves


def test_a_deposed_primary_that_never_served_does_not_shorten_its_successors_wait():
    cluster, a, b, c = started("abc")
    for epoch, primary in (2, b), (3, c):
        cluster.set_record(epoch=epoch, primary=primary.me, in_sync=(b.me, c.me))
        b.learns_record(), c.learns_record()
        cluster.drain_control_messages("bc")
    assert a.serves
    assert not c.replica.active


def test_a_new_primary_does_not_start_serving_during_a_quorum_read_lease():
    cluster, _, b = started("ab")
    b.replica.quorum_leased = True
    b.learns_record(cluster.set_record(epoch=2, primary=b.me, in_sync=(b.me,)))
    cluster.tick("b", 2 * LEASE_NS)
    assert not b.serves
    b.replica.quorum_leased = False
    cluster.tick("b")
    assert b.serves


@pytest.mark.parametrize("is_leased", [False, True])
def test_a_dead_backup_is_removed_only_outside_a_quorum_read_lease(is_leased):
    cluster, a, b = started("ab")
    a.replica.quorum_leased = is_leased
    a.replicas.suspect(b.me)
    cluster.tick("a")
    assert bool(a.replicas.proposals) != is_leased


def test_a_superseded_snapshot_cannot_complete():
    cluster = Cluster("ab")
    a, b = cluster.start("a", assigned="ab"), cluster["b"]
    first = a.copy().session
    for session in first, SyncSession(first.epoch, first.nonce + 1):
        b.replicas.begin_learning(BUCKET, session, cluster.now)
    assert not b.replicas.learned(BUCKET, first, 0, cluster.now)


def test_a_member_stays_eligible_if_etcd_loses_the_proposal_that_drops_it():
    cluster, a, b = started("ab", min_in_sync=2)
    a.write("k")
    a.replicas.suspect(b.me)
    cluster.tick("a")
    assert cluster.decide(a).record.eligible == (b.me,)
    history = EtcdHistory(mark="new", base=1000, provisional=True)
    a.replicas.follow_history(View(history=history), cluster.now, may_be_lost=False)
    cached = Versioned(replace(cluster.etcd.record, eligible=()), cluster.etcd.mod_revision)
    written_back = Versioned(replace(cached.record, epoch=cached.mod_revision), 1002)
    for record in cached, written_back:
        a.learns_record(record)
        assert (a.replica.grantors, a.objects.applied) == ([b.me], [])
