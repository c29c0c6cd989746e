"""All replicas of a node: what they tell each other, when, and what is done about silence."""

from __future__ import annotations

import msgspec
import pytest
from replicated import BEACON_NS, BUCKET, LEASE_NS, SLOW_NS, Cluster

from p2pkv.clock import MILLISECOND_NS
from p2pkv.protocol.replica_messages import ControlMessage, Op, OpKind
from p2pkv.protocol.wire import Status
from p2pkv.replication import Role

TICK_NS = BEACON_NS // 5


@pytest.fixture
def pair() -> Cluster:
    """Node a is primary, b in sync."""
    cluster = Cluster("ab")
    cluster.start("a", "b")
    return cluster


# -- messages


def test_an_idle_primary_sends_beacons_only_to_renew_its_leases(pair: Cluster) -> None:
    replicas = pair["a"].replicas
    pair.tick()
    pair.now += 3 * BEACON_NS
    replicas.tick(pair.now, idle=True)
    assert replicas.calm
    assert not replicas.control_messages
    assert replicas.late(pair.now, 2 * BEACON_NS) == {pair["b"].me}
    replicas.renew_leases()
    replicas.tick(pair.now, idle=True)
    assert replicas.unanswered == {pair["b"].me}
    pair.drain_control_messages("ab")
    assert not replicas.unanswered
    assert replicas.serve_until(BUCKET) == pair.now + LEASE_NS


def test_a_node_keeps_nothing_of_the_buckets_of_others() -> None:
    cluster = Cluster("abc")
    cluster.start("a", "b")
    assert not cluster["c"].replicas.by_bucket


def test_every_message_survives_its_encoding() -> None:
    op = Op(int(OpKind.UNPIN), b"k", checksum=(1 << 64) - 1)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(op), type=Op) == op
    with pytest.raises(msgspec.ValidationError):
        msgspec.msgpack.decode(msgspec.msgpack.encode(Op(len(OpKind), b"k")), type=Op)


def test_a_control_message_for_another_boot_is_ignored(pair: Cluster) -> None:
    a, b = pair["a"], pair["b"]
    a.replicas.tick(pair.now + BEACON_NS)
    [control_message] = pair.control_messages(a)
    other = msgspec.structs.replace(
        control_message, to=msgspec.structs.replace(control_message.to, boot=9)
    )
    b.replicas.take_control_message(other, pair.now)
    assert not pair.control_messages(b)


def test_a_commit_notice_is_resent_until_a_beacon_is_acknowledged(pair: Cluster) -> None:
    a, b = pair["a"], pair["b"]
    a.write("k")
    pair.replicate(a)
    pair.tick("a")  # the talk with the commit is lost
    assert a.objects.applied == ["k"]
    assert b.objects.applied == []
    pair.tick()
    assert b.objects.applied == ["k"]
    pair.tick("a")
    a.replicas.tick(pair.now + 2 * BEACON_NS)
    assert all(not t.commits for t in pair.control_messages(a)), "it goes on telling what is known"


def test_an_undelivered_batch_is_resent(pair: Cluster) -> None:
    a, b = pair["a"], pair["b"]
    a.write("k")
    [lost] = a.batches()
    assert not a.batches()
    a.replicas.logs.not_delivered(lost.to)
    pair.replicate(a)
    assert a.objects.applied == ["k"]
    assert b.replica.log.last == 1


# -- who is gone


def test_a_message_from_a_member_clears_its_suspicion(pair: Cluster) -> None:
    a, b = pair["a"], pair["b"]
    a.replicas.suspect(b.me)
    a.replicas.take_control_message(ControlMessage(b.me, a.me), pair.now)
    assert not a.replicas.dead


def test_the_suspicion_of_a_member_without_shared_buckets_expires() -> None:
    cluster = Cluster("ab")
    a = cluster["a"]
    a.replicas.suspect(cluster["b"].me)
    a.replicas.suspect(a.me)
    a.replicas.tick(cluster.now)
    assert a.replicas.dead
    a.replicas.tick(cluster.now + SLOW_NS + 1)
    assert not a.replicas.dead


def test_an_unresponsive_backup_is_removed_even_without_writes(pair: Cluster) -> None:
    a = pair["a"]
    for _ in range(SLOW_NS // BEACON_NS + 2):
        pair.tick("a")
    assert a.proposal().record.in_sync == (a.me,)


def test_a_backup_that_responds_but_grants_no_lease_is_removed(pair: Cluster) -> None:
    a, b = pair["a"], pair["b"]
    b.fenced = True
    for n in range(SLOW_NS // BEACON_NS + 2):
        if not a.replicas.proposals:
            a.write(f"k{n}")
        pair.replicate(a)
        pair.tick()
    assert a.proposal().record.in_sync == (a.me,)


def test_a_backup_is_not_removed_for_entries_that_were_not_sent_yet(pair: Cluster) -> None:
    """It may be busy with other buckets when one that was quiet is written again."""
    a = pair["a"]
    for _ in range(4 * SLOW_NS // BEACON_NS):
        pair.tick()
    a.write("k")
    pair.tick()
    assert not a.replicas.proposals
    assert a.batches()
    for _ in range(2 * SLOW_NS // BEACON_NS + 2):
        pair.tick()
    assert a.proposal().record.in_sync == (a.me,)


def test_a_node_that_was_fenced_waits_before_it_takes_over(pair: Cluster) -> None:
    b = pair["b"]
    b.fenced = True
    for _ in range(2 * SLOW_NS // BEACON_NS):
        pair.tick("b")
    assert not b.replicas.proposals
    b.fenced = False
    pair.tick("b")
    assert not b.replicas.proposals
    pair.tick("ab")
    assert b.replica.may_promote(pair.now + 2 * SLOW_NS, ())


def test_in_a_partition_the_primary_proposes_before_the_backup(pair: Cluster) -> None:
    first_ns: dict[str, int] = {}
    for _ in range(2 * SLOW_NS // TICK_NS):
        pair.now += TICK_NS
        for node in pair:
            node.replicas.tick(pair.now)
            pair.control_messages(node)  # nothing of it arrives
            if node.replicas.proposals:
                first_ns.setdefault(node.me.node, pair.now)
    assert first_ns["b"] - first_ns["a"] >= 150 * MILLISECOND_NS


def test_forgetting_a_member_clears_its_suspicion_but_not_its_lease(
    pair: Cluster,
) -> None:
    a, b = pair["a"], pair["b"]
    b.replicas.suspect(a.me)
    b.replicas.forget([a.me])
    assert not b.replicas.dead
    assert not b.replicas.leases.lapsed(BUCKET, pair.now)


# -- reads


def test_reads_stop_when_the_lease_from_a_proposed_member_expires() -> None:
    cluster = Cluster("abc")
    a, b = cluster.start("a", "b", assigned="abc"), cluster["b"]
    cluster.tick("")
    a.replicas.tick(cluster.now)
    copy = a.copy()
    c = cluster["c"]
    base = cluster.begin_copy(copy, a, c)
    assert c.replicas.learned(BUCKET, copy.session, base, cluster.now)
    a.replicas.copy_done(BUCKET, copy.session, cluster.now)
    cluster.tick()  # c grants for the first and the last time
    granted = cluster.now
    while not a.replicas.proposals:
        cluster.tick("ab", MILLISECOND_NS)
    cluster.tick("ab")
    cluster.now = granted + LEASE_NS - MILLISECOND_NS
    cluster.tick("ab", 0)
    cluster.carry_out(a.proposal())  # etcd has it; the answer is on its way
    cluster.now = granted + LEASE_NS + MILLISECOND_NS
    assert b.me in a.replica.candidates()
    assert not a.serves


def test_simultaneous_beacons_get_distinct_timestamps(pair: Cluster) -> None:
    leases = pair["a"].replicas.leases
    first = leases.beacon(pair["b"].me, {1: 1}, pair.now)
    second = leases.beacon(pair["b"].me, {1: 1, 2: 1}, pair.now)
    assert second.sent_ns < first.sent_ns


# -- roles


def test_one_of_a_pair_is_primary_and_the_other_its_backup(pair: Cluster) -> None:
    a, b = pair["a"].replicas.by_bucket, pair["b"].replicas.by_bucket
    assert (a[BUCKET].role, b[BUCKET].role) == (Role.ACTIVE, Role.BACKUP)
    assert BUCKET + 1 not in b


# -- asking


def test_the_bucket_status_distinguishes_stalled_not_primary_and_moving(pair: Cluster) -> None:
    a, b = pair["a"].replicas, pair["b"].replicas
    assert a.status(BUCKET, pair.now) == Status.OK
    assert a.status(BUCKET, pair.now + 2 * LEASE_NS) == Status.STALLED
    assert b.status(BUCKET, pair.now) == Status.NOT_PRIMARY
    pair.set_record(assigned=("b", "a"))
    pair["a"].learns_record()
    pair.tick()
    assert a.status(BUCKET, pair.now) == Status.MOVING
    assert a.get(BUCKET) is pair["a"].replica


def test_the_serving_deadline_is_the_lease_expiry_or_without_backups_the_fencing_deadline() -> None:
    alone, pair = Cluster("ab"), Cluster("ab")
    fence_ns = alone.now + 7
    first = alone.start("a").replicas
    assert not first.has_backups(BUCKET)
    assert not first.has_backups(BUCKET + 1)
    assert first.served_until(fence_ns, 8)[BUCKET] == fence_ns
    second = pair.start("a", "b").replicas
    assert second.has_backups(BUCKET)
    assert second.served_until(fence_ns, 8)[BUCKET] == pair.now + LEASE_NS
    assert second.served_until(fence_ns, 8)[0] == 0


def test_silent_lists_overdue_peers_that_are_not_suspected_yet(pair: Cluster) -> None:
    a, b = pair["a"], pair["b"]
    later = pair.now + BEACON_NS
    assert a.replicas.silent(later, BEACON_NS) == []
    assert a.replicas.silent(later + 1, BEACON_NS) == [b.me]
    assert b.replicas.silent(later + 1, BEACON_NS) == [a.me]
    a.replicas.suspect(b.me)
    assert a.replicas.silent(later + 1, BEACON_NS) == []
