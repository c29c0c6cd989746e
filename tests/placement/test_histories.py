"""What nodes make of an etcd whose data were replaced by older ones."""

from __future__ import annotations

import itertools

import msgspec
import pytest
from nodeside import A, B, C

from p2pkv.commands.hosts.taking_over import _absent
from p2pkv.placement.cluster_view import ClusterView
from p2pkv.placement.histories import (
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
from p2pkv.placement.provisional import Provisional
from p2pkv.placement.records import (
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
def test_what_never_happens_by_itself_tells_that_data_were_replaced(found: View) -> None:
    assert not continues(KNOWN, found)


def test_changes_nodes_that_left_and_new_ones_are_no_sign_of_it() -> None:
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


def test_a_declared_history_counts_from_above_all_that_was_seen() -> None:
    history = following(KNOWN, "m")
    assert history.base == 50 + MARGIN
    assert not is_ahead(KNOWN, view(history.base + 5, history=history))
    seen_more = view(history.base + 1)
    assert is_ahead(seen_more, view(history.base + 5, history=history))
    assert following(seen_more, "n").base > seen_more.revision


# -- whose memory wins


def test_the_newest_memory_wins_whoever_comes_first() -> None:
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


def test_what_the_backup_brought_back_counts_for_nobody_who_remembers() -> None:
    history = declared(view(1000), raw=20)
    remembered = at(700, record(A, epoch=5))
    old = at(history.base + 15, record(C, epoch=4))
    assert not counts(old, history)
    assert not replaces(old, remembered, history)


def test_a_bucket_starts_anew_above_every_memory_of_it() -> None:
    history = declared(view(1000), raw=20)
    old = at(history.base + 15, record(C, epoch=4))
    anew = at(history.since + 9, record(A, epoch=next_epoch(old, history), generation=2))
    assert replaces(anew, at(999, record(B, epoch=77)), history)
    stale = at(history.since + 5, record(C, epoch=950))  # written back from an older memory
    anew = at(history.since + 9, record(A, epoch=next_epoch(stale, history), generation=2))
    assert replaces(anew, at(999, record(B, epoch=77)), history)
    assert next_epoch(at(7, record(C, epoch=3)), EtcdHistory()) == 4


def test_of_a_backup_only_what_is_newer_than_our_knowledge_is_taken() -> None:
    known = view(50, buckets={K: at(40, record(A, epoch=3)), L: at(10, record(A))})
    truth, later = at(45, record(B, epoch=2)), at(60, record(C, epoch=2))
    found = view(61, buckets={K: at(30, record(A, epoch=2)), L: truth})
    assert brought_back(known, found, 48) == {L: truth}
    assert brought_back(known, view(61, buckets={L: later}), 48) == {}
    found.history = EtcdHistory(mark="another")
    assert brought_back(known, found, 48) == {}


def test_what_was_written_in_ignorance_of_a_lost_history_ranks_as_before_it() -> None:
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


def test_each_node_writes_its_own_buckets_back_first_and_skips_what_others_have_written() -> None:
    before = view(1000, buckets={K: at(700, record(A)), L: at(800, record(B))})
    a, b, history = Node(A, before), Node(B, before), declared(before, raw=5)
    etcd = view(history.since, history=history)
    a.reads(etcd), b.reads(etcd)
    assert (a.cluster_view.lost_buckets(), b.cluster_view.lost_buckets()) == ([K, L], [L, K])
    assert a.cluster_view.affirmations() == []
    write(etcd, *b.cluster_view.memories([L]))
    a.reads(etcd)
    assert [change.bucket for change in a.cluster_view.memories([K, L])] == [K]


def test_nodes_write_back_what_etcd_lost_and_agree_on_the_newest() -> None:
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


def test_a_member_stays_in_sync_whose_joining_etcd_did_not_confirm_before_it_lost_its_data() -> (
    None
):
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


def test_a_newcomer_writes_nothing_back_and_takes_what_others_do() -> None:
    restored = view(20, buckets={K: at(12, record(A, epoch=4))})
    newcomer = Node(C, restored)
    history = declared(view(1000), raw=21)
    etcd = view(history.since, history=history, buckets={K: at(history.base + 12, record(A))})
    newcomer.reads(etcd, newcomer=True)
    assert not newcomer.changes()
    back = at(history.since + 1, record(B, epoch=30))
    newcomer.cluster_view.take_records([(K, back)])
    assert newcomer.cluster_view.view.buckets[K] == back


def test_a_cluster_that_lost_its_place_writes_nothing_back() -> None:
    node = Node(A, view(50, buckets={K: at(40, record(A))}))
    history = declared(view(1000), raw=5)
    etcd = view(history.since, history=history)
    etcd.meta = Meta(bucket_count=2, hash_scheme="x", cluster_id="another")
    node.reads(etcd)
    assert node.cluster_view.is_refounded
    assert not node.changes()


def test_a_leap_of_the_revisions_repeats_no_stamp() -> None:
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
