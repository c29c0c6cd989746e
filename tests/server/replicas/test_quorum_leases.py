"""Reads while etcd is away, with real stores and handlers. The simulator's ``--outages`` has the
races."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from unittest.mock import patch

import msgspec
import pytest
from msgspec.structs import replace
from nodeside import A, B, C, answered
from replicating import AWAY_NS, BEACON_NS, BUCKETS, TERM_NS, Cluster, keys_in
from xxhash import xxh3_64_intdigest

from p2pkv.cluster.metadata.records import BucketChange, Meta, NodeRecord, View
from p2pkv.errors import ProtocolError
from p2pkv.protocol import wire
from p2pkv.protocol.replica_messages import ControlMessage, decode_lease_message, encode
from p2pkv.protocol.wire import Kind, Status
from p2pkv.server.replicas.quorum_leases import WITNESSES_PER_TERM, QuorumLeases
from p2pkv.types import BootId, Member

K, L, ABSENT = keys_in(0, 3)
REFUSED, STALLED = Status.NOT_PRIMARY, Status.STALLED


class Outage:
    """Bucket 0 is A's with a copy on B, and etcd has just gone."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        cluster.start(A, B).put(K, L, value=b"1")
        cluster.settle()
        self.view = View(
            meta=Meta(
                bucket_count=BUCKETS,
                hash_scheme="",
                replication_factor=2,
                min_in_sync=1,
                cluster_id="",
            ),
            nodes={m.node: NodeRecord(boot=m.boot, control=()) for m in cluster.members},
        )
        self.with_etcd: set[Member] = set()
        self.silent: set[Member] = set()
        for node in cluster.nodes.values():
            node.contact_ns = cluster.now

    def wait(self, duration_ns: int) -> None:
        """What is proposed stays unanswered."""
        cluster = self.cluster
        for _ in range(duration_ns // BEACON_NS):
            cluster.now += BEACON_NS
            for member in self.with_etcd:
                cluster[member].contact_ns = cluster.now
            speaking = [node for node in cluster.nodes.values() if node.me not in self.silent]
            words = [
                w for node in speaking for w in node.quorum_leases.tick(self.view, cluster.now)
            ]
            for lease_message in words:
                if (
                    cluster.connected(lease_message.sender, lease_message.to)
                    and lease_message.to not in self.silent
                ):
                    words += cluster[lease_message.to].quorum_leases.take(
                        lease_message, self.view, cluster.now
                    )
            for node in cluster.nodes.values():
                node.replicas.tick(cluster.now)
            cluster.drain_control_messages()

    def lose(self, *members: Member) -> None:
        """Once the promises are given."""
        self.wait(AWAY_NS + TERM_NS // 2)
        self.cluster.cut_off.update(members)
        self.wait(5 * TERM_NS)


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with ExitStack() as stack, Cluster(stack) as cluster:
        yield cluster


@pytest.fixture
def outage(cluster: Cluster) -> Outage:
    return Outage(cluster)


def test_a_backup_serves_only_keys_without_uncommitted_writes(
    cluster: Cluster, outage: Outage
) -> None:
    outage.wait(AWAY_NS + TERM_NS // 2)
    put = cluster[A].put(L, value=b"2")
    cluster.replicate()
    assert put.copies == [2]
    cluster.cut_off.add(A)
    outage.wait(5 * TERM_NS)
    assert cluster[B].get(K, L, ABSENT, any_copy=True) == [b"1", REFUSED, REFUSED]
    assert cluster[B].get(K) == [REFUSED]


def test_a_primary_under_a_quorum_lease_serves_reads_and_rejects_writes(
    cluster: Cluster, outage: Outage
) -> None:
    outage.lose(B)
    assert cluster[A].get(K, ABSENT) == [b"1", Status.MISS]
    opened = answered(cluster[A].ask(Kind.OPEN, wire.Open([K])), Kind.OPENED)
    assert opened.sizes == [1]
    assert cluster[A].put(K).statuses == [STALLED]


def test_a_bucket_stays_readable_while_its_handover_is_unconfirmed(
    cluster: Cluster, outage: Outage
) -> None:
    cluster.write(0, assigned=(C.node, B.node))
    cluster.run_until(lambda: cluster[A].replicas.by_bucket[0].followers.get(C))
    outage.lose(B)
    proposed = cluster[A].replicas.proposed(0)
    assert proposed is not None
    assert proposed.in_sync == (C, B)
    assert cluster[A].get(K, ABSENT, any_copy=True) == [b"1", Status.MOVING]


def test_reads_end_without_a_majority(cluster: Cluster, outage: Outage) -> None:
    outage.lose(A, C)
    assert cluster[B].get(K, any_copy=True) == [REFUSED]
    cluster.cut_off.remove(C)
    outage.wait(TERM_NS)
    assert cluster[B].get(K, any_copy=True) == [b"1"]


def test_a_fenced_node_serves_no_reads_under_a_quorum_lease(
    cluster: Cluster, outage: Outage
) -> None:
    outage.lose(A)
    cluster[B].fenced = True
    assert cluster[B].get(K, any_copy=True) == [REFUSED]


def test_no_quorum_lease_forms_if_one_node_sends_no_lease_messages(
    cluster: Cluster, outage: Outage
) -> None:
    outage.silent.add(C)
    outage.lose(A)
    assert cluster[B].get(K, any_copy=True) == [REFUSED]
    assert cluster[B].replicas.proposals


def test_no_quorum_lease_forms_while_one_node_reaches_etcd(
    cluster: Cluster, outage: Outage
) -> None:
    outage.with_etcd.add(C)
    outage.lose(A)
    assert cluster[B].replicas.proposals


def test_quorum_leases_end_immediately_when_all_nodes_reach_etcd_again(
    cluster: Cluster, outage: Outage
) -> None:
    outage.lose()
    assert all(node.quorum_leases.bound for node in cluster.nodes.values())
    outage.with_etcd.update(cluster.members)
    outage.wait(BEACON_NS)
    assert not any(node.quorum_leases.bound for node in cluster.nodes.values())


def test_a_backup_takes_over_one_lease_period_after_etcd_returns(
    cluster: Cluster, outage: Outage
) -> None:
    outage.lose(A)
    outage.with_etcd.add(B)
    outage.wait(TERM_NS)
    assert not cluster[B].replicas.proposals
    outage.wait(TERM_NS // 4)
    assert cluster[B].replicas.proposals


def test_a_sole_survivor_takes_over_only_after_a_missing_node_is_forgotten(
    cluster: Cluster, outage: Outage, caplog: pytest.LogCaptureFixture
) -> None:
    outage.lose(A, C)
    outage.with_etcd.add(B)
    outage.wait(5 * TERM_NS)
    assert not cluster[B].replicas.proposals
    assert caplog.text.count("p2pkv forget") == 1
    assert f"{A.node}, {C.node}" in caplog.text
    outage.view.boots[C.node] = BootId(C.boot + 1)
    outage.wait(2 * TERM_NS)
    assert cluster[B].replicas.proposals


def test_a_malformed_lease_message_is_rejected() -> None:
    with pytest.raises(ProtocolError):
        decode_lease_message(encode(ControlMessage(A, B)))


def test_lease_messages_and_reads_do_not_scan_all_nodes(outage: Outage) -> None:
    view, leases = outage.view, outage.cluster[A].quorum_leases
    view.nodes.update((f"w{i}", NodeRecord(boot=BootId(1), control=())) for i in range(497))
    now = outage.cluster.now + 2 * AWAY_NS
    promised = {0: outage.cluster[A].replicas.by_bucket[0].revision}
    with patch.object(leases, "_lease_message_of", wraps=leases._lease_message_of) as looks:
        for sent in leases.tick(view, now):
            answer = replace(sent, sender=sent.to, to=A, echo_ns=now, records=promised)
            leases.take(answer, view, now)
        leases.tick(view, now)
        assert all(leases.covers(0, now) for _ in view.nodes)
    assert looks.call_count < 20 * len(view.nodes)
    assert leases.covers(0, now + 2 * TERM_NS - 1)
    assert not leases.covers(0, now + 2 * TERM_NS)


@pytest.mark.parametrize("nodes", [250, 1000])
def test_lease_messages_per_second_are_bounded(outage: Outage, nodes: int) -> None:
    view, leases = outage.view, outage.cluster[A].quorum_leases
    view.nodes.update((f"w{i}", NodeRecord(boot=BootId(1), control=())) for i in range(nodes - 3))
    start = outage.cluster.now + 2 * AWAY_NS
    sent = sum(len(leases.tick(view, now)) for now in range(start, start + TERM_NS, BEACON_NS))
    assert 990 < sent < 1000


def test_a_longer_lease_period_is_honored_after_the_cluster_shrinks(
    cluster: Cluster, outage: Outage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pkv.server.replicas.quorum_leases.WITNESSES_PER_TERM", 1)
    outage.lose(A)
    assert cluster[B].get(K, any_copy=True) == [b"1"]
    outage.with_etcd.add(B)
    del outage.view.nodes[A.node]
    outage.wait(3 * TERM_NS)
    assert not cluster[B].replicas.proposals
    outage.wait(TERM_NS // 4)
    assert cluster[B].replicas.proposals


# -- one node, message by message


class Exchange:
    """A has lost etcd and has sent its first lease messages. The test responds for the others."""

    def __init__(self, outage: Outage, more_witnesses: int = 0) -> None:
        self.view, node = outage.view, outage.cluster[A]
        self.view.nodes |= {f"w{i}": self.view.nodes[A.node] for i in range(more_witnesses)}
        self.replica = node.replicas.by_bucket[0]
        self.now, self.fenced_ns = node.contact_ns + AWAY_NS + 1, 1 << 62
        self.leases = QuorumLeases(
            node.replicas, lambda: node.contact_ns, lambda t: t < self.fenced_ns, AWAY_NS, TERM_NS
        )
        self.sent = {message.to: message for message in self.leases.tick(self.view, self.now)}

    def respond(self, *senders: Member, **changes):
        """Returns A's messages after the last response, by receiver."""
        fields = {"to": A, "echo_ns": self.now, "records": {0: self.replica.revision}} | changes
        for sender in senders or self.sent:
            message = replace(self.sent[sender], sender=sender, **fields)
            due = self.leases.take(message, self.view, self.now)
        return {message.to: message for message in due}

    def covers(self, after_ns: int = 0) -> bool:
        return self.leases.covers(0, self.now + after_ns)


def test_misaddressed_and_overtaken_lease_messages_are_ignored(outage: Outage) -> None:
    a = Exchange(outage)
    a.respond(to=Member(A.node, BootId(A.boot + 1)))
    assert not a.leases.bound
    a.respond()
    a.respond(B, sent_ns=a.now - 1, records={})
    assert a.covers()
    assert not a.leases.covers(1, a.now)


@pytest.mark.parametrize(
    "change", [{"records": {}}, {"records": {0: 1}}, {"circle": 0}, {"round": 1}], ids=str
)
def test_a_lease_needs_the_same_promise_from_each_replica(outage: Outage, change) -> None:
    a = Exchange(outage)
    a.respond()
    a.respond(B, **change)
    assert not a.covers()


def test_no_promise_is_made_among_nodes_with_different_witnesses(outage: Outage) -> None:
    a = Exchange(outage)
    outage.view.nodes[C.node] = NodeRecord(boot=C.boot + 1, control=())
    other = Exchange(outage)
    other.respond(circle=a.sent[B].circle)
    assert not other.leases.bound


@pytest.mark.parametrize(("witnesses", "terms"), [(3, 1), (2 * WITNESSES_PER_TERM, 2)])
def test_the_hash_of_the_witnesses_keeps_its_format(outage: Outage, witnesses, terms) -> None:
    """Nodes of different releases must compute the same hash."""
    sent = Exchange(outage, witnesses - 3).sent
    hashed = msgspec.msgpack.encode([terms * TERM_NS, sorted([A, *sent])])
    assert sent[B].circle == xxh3_64_intdigest(hashed)


def test_no_promise_is_made_on_an_expired_message(outage: Outage) -> None:
    a = Exchange(outage)
    a.respond(B)
    a.now += TERM_NS
    a.respond(C)
    assert not a.leases.bound


@pytest.mark.parametrize("reason", ["one copy", "two nodes", "replaced"])
def test_a_node_that_does_not_qualify_sends_no_lease_messages(outage: Outage, reason: str) -> None:
    if reason == "one copy":
        outage.view.meta = replace(outage.view.meta, replication_factor=1)
    elif reason == "two nodes":
        del outage.view.nodes[C.node]
    else:
        outage.view.nodes[A.node] = NodeRecord(boot=A.boot + 1, control=())
    assert not Exchange(outage).sent


def test_a_lease_ends_with_fencing_or_an_etcd_contact_before_the_next_tick(outage: Outage) -> None:
    a = Exchange(outage)
    a.respond()
    a.fenced_ns = a.now + 1
    assert (a.covers(), a.covers(1)) == (True, False)
    outage.cluster[A].contact_ns = a.now
    assert not a.covers()


def test_a_node_with_etcd_responds_on_request_and_promises_nothing(outage: Outage) -> None:
    a = Exchange(outage)
    assert (a.sent[B].echo_ns, a.sent[B].asks) == (0, True)
    outage.cluster[A].contact_ns = a.now
    assert a.respond(B, sent_ns=5, round=3) == {
        B: replace(a.sent[B], echo_ns=5, round=3, asks=False, circle=0, records={})
    }
    assert not a.respond(B, asks=False)


@pytest.mark.parametrize(("witnesses", "needed"), [(3, 1), (4, 2), (5, 2), (6, 3)])
def test_a_lease_lasts_one_term_from_a_majoritys_echo(outage: Outage, witnesses, needed) -> None:
    a = Exchange(outage, witnesses - 3)
    a.respond(echo_ns=0)
    for count, member in enumerate(a.sent, 1):
        a.respond(member, echo_ns=a.now - count)
        assert a.covers() == a.covers(TERM_NS - needed - 1) == (count >= needed)
        assert not a.covers(TERM_NS - needed)


@pytest.mark.parametrize(("witnesses", "released"), [(4, True), (5, False)])
def test_a_release_needs_half_of_the_witnesses(outage: Outage, witnesses, released) -> None:
    a = Exchange(outage, witnesses - 3)
    a.view.boots |= {member.node: member.boot for member in a.sent}
    a.respond()
    withdrawn = a.respond(C, round=1)[B]
    assert (withdrawn.round, withdrawn.circle, withdrawn.records) == (1, 0, {})
    a.leases.tick(a.view, a.now + TERM_NS + 1)
    assert a.leases.bound, "a holder's clock may be slower"
    a.leases.tick(a.view, a.now + 2 * TERM_NS)
    assert a.leases.bound == a.replica.quorum_leased == (not released)


@pytest.mark.parametrize(
    ("proposed", "promised"),
    [
        ({"in_sync": (A,)}, False),
        ({"in_sync": (A, B, C)}, False),
        ({"in_sync": (A,), "epoch": 2}, True),
    ],
    ids=["removes the backup", "adds an unassigned member", "starts an epoch"],
)
def test_no_lease_is_granted_that_a_pending_proposal_could_break(outage, proposed, promised):
    a = Exchange(outage)
    a.replica.proposing = BucketChange(0, a.replica.revision, replace(a.replica.record, **proposed))
    assert bool(a.respond()[B].records) == promised


def test_a_primary_that_does_not_serve_yet_grants_no_lease(outage: Outage) -> None:
    outage.cluster.write(0, epoch=2)
    a = Exchange(outage)
    assert not a.respond()[B].records
    assert not a.covers()
