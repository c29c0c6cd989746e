"""What nodes make of an etcd whose data were replaced by older ones."""

from __future__ import annotations

import itertools

import msgspec
import pytest
from nodeside import A, B, C

from p2pkv.cluster.metadata.cluster_view import ClusterView
from p2pkv.cluster.metadata.histories import (
    MARGIN,
    brought_back,
    continues,
    counts,
    following,
    is_ahead,
    is_undone,
    next_epoch,
    recalled,
    replaces,
    written_back,
)
from p2pkv.cluster.metadata.provisional import Provisional
from p2pkv.cluster.metadata.records import (
    BucketChange,
    BucketRecord,
    Delta,
    EtcdHistory,
    Meta,
    NodeRecord,
    Versioned,
    View,
    apply,
    difference,
)
from p2pkv.commands.hosts.taking_over import _absent
from p2pkv.types import BootId, BucketId, Epoch, Member, Revision

K, L = BucketId(0), BucketId(1)
META = Meta(bucket_count=2, hash_scheme="x", cluster_id="f")


def record(primary: Member, *backups: Member, epoch: int = 1, generation: int = 1) -> BucketRecord:
    return BucketRecord(
        epoch=Epoch(epoch),
        generation=generation,
        primary=primary,
        in_sync=(primary, *backups),
        assigned=tuple(m.node for m in (primary, *backups)),
    )


def at(revision: int, new: BucketRecord) -> Versioned:
    return Versioned(new, Revision(revision))


def view(revision: int, **fields: object) -> View:
    return View(revision=Revision(revision), meta=META, **fields)  # type: ignore[arg-type]


def declared(known: View, raw: int, mark: str = "m") -> EtcdHistory:
    """The history that one who has seen ``known`` declares at a revision of etcd's."""
    history = following(known, mark)
    return msgspec.structs.replace(history, since=Revision(history.base + raw))


# -- whether etcd goes on from what was seen


KNOWN = view(50, buckets={K: at(40, record(A, epoch=3))}, boots={A.node: BootId(2)})


@pytest.mark.parametrize(
    "found",
    [
        view(49, buckets=KNOWN.buckets, boots=KNOWN.boots),
        view(60, buckets={K: at(30, record(A, epoch=2))}, boots=KNOWN.boots),
        view(60, buckets={}, boots=KNOWN.boots),
        view(60, buckets=KNOWN.buckets, boots={A.node: BootId(1)}),
        view(60, buckets=KNOWN.buckets),
        View(revision=Revision(60), buckets=KNOWN.buckets, boots=KNOWN.boots),
        view(60, buckets=KNOWN.buckets, boots=KNOWN.boots, history=EtcdHistory(mark="x")),
    ],
    ids=["revision", "record", "no record", "boot", "no boot", "no meta", "declared"],
)
def test_regressed_or_missing_metadata_reveals_an_etcd_rollback(found: View) -> None:
    assert not continues(KNOWN, found)


def test_ordinary_changes_are_not_mistaken_for_an_etcd_rollback() -> None:
    later = view(
        60,
        buckets={K: at(55, record(B, epoch=4)), L: at(56, record(B))},
        boots={A.node: BootId(3), B.node: BootId(1)},
    )
    assert continues(KNOWN, KNOWN)
    assert continues(KNOWN, later)
    assert not is_undone(Delta(revision=Revision(1), nodes={A.node: None}, planner=None))
    assert is_undone(Delta(revision=Revision(1), buckets={K: None}))
    assert is_undone(Delta(revision=Revision(1), boots={A.node: None}))
    assert is_undone(Delta(revision=Revision(1), meta=None))


def test_a_new_history_starts_above_every_observed_revision() -> None:
    history = following(KNOWN, "m")
    assert history.base == 50 + MARGIN
    assert not is_ahead(KNOWN, view(history.base + 5, history=history))
    seen_more = view(history.base + 1)
    assert is_ahead(seen_more, view(history.base + 5, history=history))
    assert following(seen_more, "n").base > seen_more.revision


# -- whose memory wins


def test_the_newest_local_record_wins_in_any_restore_order() -> None:
    """A was superseded by B while it was cut off; both take themselves for the primary."""
    history = declared(view(1000), raw=20)
    of_a, of_b = at(700, record(A, B, epoch=5)), at(900, record(B, epoch=6))
    for first, second in itertools.permutations([of_a, of_b]):
        stands = at(history.since + 1, written_back(first))
        assert replaces(stands, first, history)
        if replaces(stands, second, history):
            assert first is of_b
        else:
            stands = at(history.since + 2, written_back(second))
            assert replaces(stands, first, history)
        assert stands.record.primary == B
        assert stands.record.epoch > 6


def test_a_record_from_an_etcd_snapshot_does_not_replace_a_local_record() -> None:
    history = declared(view(1000), raw=20)
    remembered = at(700, record(A, epoch=5))
    old = at(history.base + 15, record(C, epoch=4))
    assert not counts(old, history)
    assert not replaces(old, remembered, history)


def test_a_reset_record_outranks_every_local_record_of_the_bucket() -> None:
    history = declared(view(1000), raw=20)
    old = at(history.base + 15, record(C, epoch=4))
    anew = at(history.since + 9, record(A, epoch=next_epoch(old, history), generation=2))
    assert replaces(anew, at(999, record(B, epoch=77)), history)
    stale = at(history.since + 5, record(C, epoch=950))  # written back from an older memory
    anew = at(history.since + 9, record(A, epoch=next_epoch(stale, history), generation=2))
    assert replaces(anew, at(999, record(B, epoch=77)), history)
    assert next_epoch(at(7, record(C, epoch=3)), EtcdHistory()) == 4


def test_only_records_newer_than_the_local_view_are_taken_from_an_etcd_snapshot() -> None:
    known = view(50, buckets={K: at(40, record(A, epoch=3)), L: at(10, record(A))})
    truth, later = at(45, record(B, epoch=2)), at(60, record(C, epoch=2))
    found = view(61, buckets={K: at(30, record(A, epoch=2)), L: truth})
    assert brought_back(known, found, 48) == {L: truth}
    assert brought_back(known, view(61, buckets={L: later}), 48) == {}
    found.history = EtcdHistory(mark="another")
    assert brought_back(known, found, 48) == {}


def test_a_record_written_on_a_stale_history_branch_is_ranked_by_its_epoch() -> None:
    slept = view(50)
    branch = declared(slept, raw=20, mark="branch")
    lost = declared(slept, raw=20, mark="lost")
    history = declared(view(lost.since + 100, history=lost), raw=30, mark="now")
    ours = at(branch.since + 60, record(A, epoch=41))
    untouched = at(40, record(A, epoch=3))
    assert recalled(ours, branch, history).mod_revision == 41
    assert recalled(untouched, branch, history) == untouched
    theirs = at(lost.since + 10, record(B, epoch=45))
    assert recalled(theirs, lost, history) == theirs


# -- a node's knowledge


class Node:
    """What one node knows, and an etcd that it reads and writes."""

    def __init__(self, me: Member, known: View) -> None:
        self.proposed: dict[BucketId, BucketRecord] = {}
        copy = msgspec.convert(msgspec.to_builtins(known), View)
        self.cluster_view = ClusterView(me, copy, "f", proposed=self.proposed.get)

    def reads(self, found: View, newcomer: bool = False) -> None:
        delta = difference(self.cluster_view.view, found)
        self.cluster_view.take_delta(msgspec.structs.replace(delta, newcomer=newcomer))

    def changes(self) -> dict[BucketId, BucketChange]:
        return {change.bucket: change for change in self.cluster_view.memories()}


def write(etcd: View, change: BucketChange) -> Versioned:
    current = etcd.buckets.get(change.bucket)
    assert (current.mod_revision if current else 0) == change.expected
    etcd.revision = Revision(etcd.revision + 1)
    stands = etcd.buckets[change.bucket] = Versioned(change.record, etcd.revision)
    return stands


def test_a_node_restores_its_own_buckets_first_and_skips_those_already_restored() -> None:
    before = view(1000, buckets={K: at(700, record(A)), L: at(800, record(B))})
    a, b, history = Node(A, before), Node(B, before), declared(before, raw=5)
    etcd = view(history.since, history=history)
    a.reads(etcd), b.reads(etcd)
    assert (a.cluster_view.lost_buckets(), b.cluster_view.lost_buckets()) == ([K, L], [L, K])
    assert a.cluster_view.affirmations() == []
    write(etcd, *b.cluster_view.memories([L]))
    a.reads(etcd)
    assert [change.bucket for change in a.cluster_view.memories([K, L])] == [K]


def test_nodes_restore_lost_records_and_converge_on_the_newest() -> None:
    before = view(1000, buckets={K: at(700, record(A, B, epoch=5)), L: at(800, record(B, epoch=2))})
    newer = msgspec.convert(msgspec.to_builtins(before), View)
    apply(newer, Delta(revision=Revision(1010), buckets={K: at(1010, record(B, epoch=6))}))
    a, b = Node(A, before), Node(B, newer)
    assert not a.changes()
    history = declared(newer, raw=5)
    etcd = view(history.since, history=history, buckets={K: at(history.base + 3, record(C))})
    a.reads(etcd)
    b.reads(etcd)
    assert a.cluster_view.view.buckets[K].record.epoch == 5  # goes on as it was
    a.cluster_view.take_records([(K, write(etcd, a.changes()[K]))])
    a.cluster_view.take_records([(L, write(etcd, a.changes()[L]))])
    assert not a.changes()
    b.reads(etcd)
    assert b.changes().keys() == {K}  # that of the other bucket was as new
    b.cluster_view.take_records([(K, write(etcd, b.changes()[K]))])
    assert not b.changes()
    a.reads(etcd)
    assert a.cluster_view.view.buckets == b.cluster_view.view.buckets == etcd.buckets
    assert etcd.buckets[K].record.primary == B


def test_a_restored_record_includes_an_unconfirmed_in_sync_member() -> None:
    """Others may have heard that C counts; then A must not have written without it."""
    known = view(30, buckets={K: at(28, record(A, epoch=2))})
    a = Node(A, known)
    a.proposed[K] = record(A, C, epoch=2)
    history = declared(view(1000), raw=5)
    etcd = view(history.since, history=history)
    a.reads(etcd)
    change = a.changes()[K]
    assert change.record.in_sync == (A, C)
    assert change.record.epoch == 28
    from_others = at(history.since + 1, written_back(at(28, record(A, epoch=2))))
    a.cluster_view.take_records([(K, from_others)])
    assert a.cluster_view.view.buckets[K].record.in_sync == (A, C)
    assert a.changes()[K].expected == from_others.mod_revision


def test_a_new_node_restores_nothing_and_adopts_the_restored_records() -> None:
    restored = view(20, buckets={K: at(12, record(A, epoch=4))})
    newcomer = Node(C, restored)
    history = declared(view(1000), raw=21)
    etcd = view(history.since, history=history, buckets={K: at(history.base + 12, record(A))})
    newcomer.reads(etcd, newcomer=True)
    assert not newcomer.changes()
    back = at(history.since + 1, record(B, epoch=30))
    newcomer.cluster_view.take_records([(K, back)])
    assert newcomer.cluster_view.view.buckets[K] == back


def test_a_node_restores_nothing_into_an_etcd_with_another_cluster_id() -> None:
    node = Node(A, view(50, buckets={K: at(40, record(A))}))
    history = declared(view(1000), raw=5)
    etcd = view(history.since, history=history)
    etcd.meta = Meta(bucket_count=2, hash_scheme="x", cluster_id="another")
    node.reads(etcd)
    assert node.cluster_view.is_refounded
    assert not node.changes()


def test_a_revision_jump_repeats_no_stamp() -> None:
    known, least = View(revision=Revision(500)), 1 << 34
    base = following(known, "a", least).base
    assert base >= least
    assert (base << 40) % (1 << 64) == following(known, "a").base << 40


# -- voters that hold no bucket


def registered(*members: Member) -> dict:
    return {m.node: NodeRecord(boot=m.boot, control=("tcp://h:1",)) for m in members}


@pytest.mark.parametrize("losses", [1, 2])
def test_a_node_that_starts_after_a_loss_waits_for_voters_without_a_bucket(losses: int) -> None:
    known = view(50, buckets={K: at(40, record(A)), L: at(41, record(B))})
    known.nodes = registered(A, B, C)
    for loss in range(losses):
        history = declared(known, 1, f"m{loss}")
        known = view(history.since, history=history, buckets=known.buckets, nodes=registered(A))
    started = Provisional(reset_after_ns=10)
    started.follow(known, 0)
    assert not started.may_reset(100), "B and C are a majority, and may still serve"
    assert _absent(known) == {B.node, C.node}, "a take-over must forget both"
    known.nodes = registered(A, C)
    started.follow(known, 100)
    assert started.may_reset(110)


def test_voters_without_a_bucket_are_not_carried_beyond_a_finished_recovery() -> None:
    history = declared(view(50, buckets={K: at(40, record(A))}, nodes=registered(A, C)), 1)
    final = at(history.since + 1, record(A, epoch=history.base + 1))
    known = view(history.since + 1, history=history, buckets={K: final, L: final})
    assert history.idle_voters == (C,)
    assert following(known, "n").idle_voters == ()


def test_a_record_from_before_the_declaration_never_replaces_a_cached_one() -> None:
    history = declared(KNOWN, raw=5)
    assert not replaces(at(history.since - 1, record(B, epoch=99)), KNOWN.buckets[K], history)


def test_a_node_writes_back_a_record_of_a_stale_history_branch_with_its_old_epoch() -> None:
    branch, lost = (declared(view(50), raw=20, mark=mark) for mark in ("branch", "lost"))
    ours = at(branch.since + 60, record(A, epoch=41))
    a = Node(A, view(ours.mod_revision, history=branch, buckets={K: ours}))
    history = declared(view(lost.since + 100, history=lost), raw=30, mark="now")
    a.reads(view(history.since, history=history))
    assert a.changes()[K].record.epoch == 41


def test_a_primary_does_not_write_back_over_another_primary_of_the_same_epoch() -> None:
    a, history = Node(A, KNOWN), declared(KNOWN, raw=5)
    theirs = at(history.since + 1, record(B, epoch=KNOWN.buckets[K].mod_revision))
    a.reads(view(theirs.mod_revision, history=history, buckets={K: theirs}))
    assert not a.changes()
