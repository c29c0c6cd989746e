"""What a node knows of the records, and what it tells clients of them."""

from __future__ import annotations

import random

import msgspec
import pytest
from nodeside import MIB, A, B, C

from p2pkv.calls.operations.routing import RoutingTable
from p2pkv.cluster.metadata.cluster_view import ClusterView, News
from p2pkv.cluster.metadata.records import BucketRecord, Delta, Meta, NodeRecord, Versioned, View
from p2pkv.protocol import wire
from p2pkv.types import BootId, BucketId, Epoch, Member, NodeId, Revision

K = BucketId(0)


def record(primary: Member, *backups: Member, epoch: int = 1, generation: int = 0) -> BucketRecord:
    return BucketRecord(
        epoch=Epoch(epoch),
        generation=generation,
        primary=primary,
        in_sync=(primary, *backups),
        assigned=tuple(m.node for m in (primary, *backups)),
    )


def at(revision: int, new: BucketRecord) -> Versioned:
    return Versioned(new, Revision(revision))


def node(member: Member) -> NodeRecord:
    return NodeRecord(boot=member.boot, control=(f"tcp://{member}:1",))


class Host:
    """The view of node B in a cluster with four buckets, and what it told."""

    def __init__(self, buckets: dict[BucketId, Versioned] | None = None) -> None:
        view = View(
            revision=Revision(10),
            meta=Meta(bucket_count=4, hash_scheme="x", cluster_id="f"),
            nodes={m.node: node(m) for m in (A, B)},
            buckets=buckets or {},
        )
        self.changes = 0
        self.news: list[News] = []
        self.cluster_view = ClusterView(
            B, view, "f", on_news=self.news.append, on_change=self._changed
        )

    def _changed(self) -> None:
        self.changes += 1

    def delta(
        self,
        revision: int,
        buckets: dict[BucketId, Versioned | None] | None = None,
        nodes: dict[NodeId, NodeRecord | None] | None = None,
    ) -> None:
        self.cluster_view.take_delta(
            Delta(revision=Revision(revision), buckets=buckets or {}, nodes=nodes or {})
        )


@pytest.fixture
def owner() -> Host:
    """B owns the bucket."""
    return Host({K: at(9, record(B))})


# -- news


def test_the_initial_view_is_published_to_subscribers(owner: Host) -> None:
    owner.cluster_view.begin()
    assert (owner.news, owner.changes) == ([{K: at(9, record(B))}], 1)


def test_a_watch_event_is_applied_and_published(owner: Host) -> None:
    new = at(11, record(A, epoch=2))
    owner.delta(11, {K: new})
    assert (owner.news, owner.changes) == ([{K: new}], 1)
    assert (owner.cluster_view.revision, owner.cluster_view.owned) == (11, 0)


def test_a_stale_watch_event_does_not_undo_the_nodes_own_transaction(
    owner: Host,
) -> None:
    ours = at(20, record(A, epoch=2))
    owner.cluster_view.take_records([(K, ours)])
    owner.delta(15, {K: at(15, record(B, A))})
    assert owner.cluster_view.view.buckets[K] == ours
    assert owner.news == [{K: ours}, {K: ours}]
    assert owner.cluster_view.table().revision == 15


def test_the_nodes_own_transaction_advances_the_revision_before_the_watch_does(owner: Host) -> None:
    """Else who deletes after a backup has left would go on reading from that."""
    view, told = owner.cluster_view, []
    view._on_news = lambda _: told.append(view.revision)
    view.take_records([(K, at(20, record(B)))])
    assert view.table().revision == 10, "it lacks what came between"
    owner.delta(15)
    owner.delta(25)
    assert told == [20, 20, 25]


def test_a_transaction_result_older_than_the_view_is_ignored(
    owner: Host,
) -> None:
    owner.delta(20, {K: at(20, record(B, epoch=3))})
    owner.cluster_view.take_records([(K, at(15, record(A, epoch=2))), (K, None)])
    assert owner.cluster_view.view.buckets[K].mod_revision == 20
    assert (len(owner.news), owner.changes) == (1, 1)


@pytest.mark.parametrize("seed", range(20))
def test_the_newest_record_wins_in_any_order_of_updates(
    seed: int,
) -> None:
    print("seed", seed)
    rand = random.Random(seed)
    history = [at(9, record(A))]
    for revision in range(11, 30):
        old = history[-1].record
        primary = rand.choice([A, B, C])
        history.append(at(revision, record(primary, epoch=old.epoch + (primary != old.primary))))
    host = Host({K: history[0]})
    # The watch tells in order, with gaps; results of transactions come at any time, and again.
    newest = watched = 0
    for _ in range(80):
        if rand.random() < 0.5:
            i = rand.randrange(min(newest + 3, len(history)))
            host.cluster_view.take_records([(K, history[i])])
        else:
            i = watched = rand.randrange(watched, len(history)) if rand.random() < 0.3 else watched
            host.delta(int(history[i].mod_revision), {K: history[i]})
        newest = max(newest, i)
        assert host.cluster_view.view.buckets[K] == history[newest]
        told = [v.mod_revision for news in host.news for v in news.values() if v is not None]
        assert told == sorted(told)


# -- what follows


def test_primary_and_replica_buckets_are_counted() -> None:
    host = Host(
        {
            BucketId(0): at(9, record(B, A)),
            BucketId(1): at(9, record(A, B)),
            BucketId(2): at(9, record(A, C)),
        }
    )
    assert (host.cluster_view.owned, host.cluster_view.held) == (1, 2)


def test_affirmations_rewrite_the_unchanged_records_of_all_local_replicas() -> None:
    mine, shared, other = K, BucketId(1), BucketId(2)
    host = Host(
        {
            mine: at(9, record(B, A)),
            shared: at(10, record(A, B)),
            other: at(11, record(A)),
        }
    )
    changes = host.cluster_view.affirmations()
    assert [(c.bucket, c.expected, c.record) for c in changes] == [
        (
            b,
            host.cluster_view.view.buckets[b].mod_revision,
            host.cluster_view.view.buckets[b].record,
        )
        for b in (mine, shared)
    ]
    host.delta(12, {mine: at(12, record(A, epoch=2)), shared: at(12, record(A, epoch=2))})
    assert host.cluster_view.affirmations() == []


def test_member_of_returns_the_currently_registered_boot(owner: Host) -> None:
    again = Member(NodeId("a"), BootId(7))
    assert owner.cluster_view.member_of(A.node) == A
    owner.delta(11, nodes={again.node: node(again)})
    assert owner.cluster_view.member_of(A.node) == again
    owner.delta(12, nodes={again.node: None})
    assert owner.cluster_view.member_of(A.node) is None


# -- what others are told


def test_the_table_names_owners_with_their_addresses() -> None:
    host = Host({BucketId(0): at(9, record(A)), BucketId(3): at(9, record(B, generation=4))})
    table = RoutingTable(host.cluster_view.table())
    assert [table.owner(b) for b in range(4)] == [A, None, None, B]
    assert table.generations == [0, 0, 0, 4]
    assert table.endpoints == {A: ("tcp://a@1:1",), B: ("tcp://b@1:1",)}
    assert (table.revision, table.cluster_id, table.backups) == (10, "f", [])
    assert host.cluster_view.table() is host.cluster_view.table()


def test_the_table_names_the_backups_in_sync_and_not_the_eligible() -> None:
    lost = msgspec.structs.replace(record(B, A), eligible=(C,))
    host = Host({BucketId(0): at(9, lost), BucketId(1): at(9, record(A))})
    table = RoutingTable(host.cluster_view.table())
    assert [[table.members[i] for i in some] for some in table.backups] == [[A], [], [], []]


def test_an_owner_that_left_keeps_its_last_address_while_it_owns(owner: Host) -> None:
    owner.delta(11, {K: at(11, record(A, epoch=2))})
    owner.delta(12, nodes={A.node: None})
    table = RoutingTable(owner.cluster_view.table())
    assert (table.owner(K), table.endpoints[A]) == (A, ("tcp://a@1:1",))
    assert owner.cluster_view.address_of(A) == node(A)
    owner.delta(13, {K: at(13, record(B, epoch=3))})
    assert A not in RoutingTable(owner.cluster_view.table()).endpoints
    assert owner.cluster_view.address_of(A) is None


def test_an_owner_whose_address_was_never_known_has_none() -> None:
    host = Host({K: at(9, record(C)), BucketId(9): at(9, record(A))})
    table = RoutingTable(host.cluster_view.table())
    assert (table.owner(K), table.endpoints[C]) == (C, ())
    assert wire.decode(wire.encode(wire.Kind.TABLE, 1, 1, host.cluster_view.table()), MIB).body


def test_a_change_makes_a_new_table(owner: Host) -> None:
    before = owner.cluster_view.table()
    owner.cluster_view.take_records([(K, at(11, record(A, epoch=2)))])
    assert owner.cluster_view.table() != before


def test_only_the_latest_boot_known_to_etcd_counts_as_newest() -> None:
    host = Host()
    cluster_view = host.cluster_view
    assert cluster_view.is_newest(A)
    assert not cluster_view.is_newest(C), "a stranger"
    again = Member(A.node, BootId(2))
    assert not cluster_view.is_newest(again), "its record has yet to come"
    host.delta(11, nodes={A.node: node(again)})
    assert cluster_view.is_newest(again)
    assert not cluster_view.is_newest(A)
    host.delta(12, nodes={A.node: None})
    assert cluster_view.is_newest(again), "it is not registered, and may live"
