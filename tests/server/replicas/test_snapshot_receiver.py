"""Whose copies a node takes, and which of them count."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest
from nodeside import MIB, A, B, C
from replicating import Cluster, Node

from p2pkv.protocol.checksums import checksums_of
from p2pkv.protocol.wire import Entry, Snapshot, Status
from p2pkv.replication import Role
from p2pkv.server.replicas.snapshot_receiver import SnapshotReceiver
from p2pkv.store.objects import Object
from p2pkv.types import BucketId, Member

K = BucketId(0)
OK, CONFLICT, NOT_PRIMARY = Status.OK, Status.CONFLICT, Status.NOT_PRIMARY


class Learner:
    """Node B, to which A is to copy bucket 0. Pieces come from the test."""

    def __init__(self, stack: ExitStack) -> None:
        self.cluster = stack.enter_context(Cluster(stack))
        self.cluster.start(A)
        self.plan(A, B)
        self.node: Node = self.cluster[B]
        self.learning = self.node.learning

    def plan(self, *assigned: Member, **fields: Any) -> None:
        self.cluster.write(K, assigned=tuple(m.node for m in assigned), **fields)

    @property
    def revision(self) -> int:
        return int(self.cluster.records[K].mod_revision)

    def takes(
        self,
        *entries: Entry,
        nonce: int = 1,
        seq: int = 0,
        last: bool = False,
        source: Member | None = A,
        epoch: int = 1,
        bucket: int = K,
        base: int = 0,
        revision: int = 0,
    ) -> Status:
        """``nonce``: counted by the primary; the record that it knows is part of it, too."""
        number = ((revision or self.revision) << 20) + nonce
        body = Snapshot(bucket, epoch, number, seq, list(entries), last, base)
        values = [b"v" * (e.piece if e.piece >= 0 else max(0, e.size)) for e in entries]
        ack = self.learning.take(body, source, [v for v in values if v], self.cluster.now)
        assert (ack.bucket, ack.nonce, ack.seq) == (bucket, number, seq)
        self.node.store.validate()
        return Status(ack.status)

    @property
    def role(self) -> Role:
        replica = self.node.replicas.by_bucket.get(K)
        return Role.ABSENT if replica is None else replica.role

    @property
    def keys(self) -> set[bytes]:
        return self.node.keys(K)


@pytest.fixture
def learner() -> Iterator[Learner]:
    with ExitStack() as stack:
        yield Learner(stack)


def test_a_complete_copy_is_a_learner_and_serves_when_the_record_says_so(learner: Learner) -> None:
    assert learner.takes(Entry(b"k", 1), last=True, base=7) is OK
    assert learner.role is Role.LEARNER
    assert learner.node.replicas.by_bucket[K].log.applied == 7
    assert learner.node.get(b"k") == [NOT_PRIMARY]
    learner.plan(B, A, primary=B, in_sync=(B,), epoch=2)
    learner.cluster.run_until(lambda: K in learner.node.replicas.served)
    assert learner.keys == {b"k"}


def test_an_incomplete_snapshot_is_never_served(learner: Learner) -> None:
    learner.takes(Entry(b"k", 1))
    assert learner.role is Role.ABSENT
    learner.plan(B, A, primary=B, in_sync=(B, A), epoch=2)
    assert K not in learner.node.replicas.served


@pytest.mark.parametrize(
    ("assigned", "fields"),
    [
        ((A, C), {}),
        ((C, B), {"primary": C, "in_sync": (C,), "epoch": 2}),
        ((A, B), {"epoch": 2, "generation": 2}),
        ((A, B), {"epoch": 2}),
    ],
    ids=["planned elsewhere", "another primary", "started anew", "a later epoch"],
)
def test_an_in_flight_snapshot_is_dropped_when_a_new_record_makes_it_obsolete(
    learner: Learner, assigned: tuple[Member, ...], fields: dict[str, Any]
) -> None:
    learner.takes(Entry(b"large", 9, start=0, piece=3))
    revision = learner.revision
    learner.plan(*assigned, **fields)
    assert learner.takes(seq=1, last=True, revision=revision) is CONFLICT
    learner.learning.reap(learner.cluster.now)
    assert not learner.learning.in_flight
    assert K not in learner.node.store.buckets
    assert learner.node.store.stats().used_bytes == 0


def test_a_snapshot_continues_while_its_primary_and_learner_stay_assigned(learner: Learner) -> None:
    revision = learner.revision
    learner.takes(Entry(b"k", 1))
    learner.plan(A, B, C)
    assert learner.takes(Entry(b"l", 1), seq=1, last=True, revision=revision) is OK
    assert learner.keys == {b"k", b"l"}


def test_only_the_current_primary_may_send_a_snapshot(learner: Learner) -> None:
    assert learner.takes(source=None) is CONFLICT
    assert learner.takes(source=C) is NOT_PRIMARY
    assert learner.takes(epoch=2) is NOT_PRIMARY
    assert learner.takes(bucket=3) is NOT_PRIMARY
    assert not learner.learning.in_flight
    assert learner.takes() is OK


def test_a_snapshot_is_rejected_until_the_learner_has_the_primarys_record(learner: Learner) -> None:
    """That record may say that we are out: a copy made before it would be void."""
    assert learner.takes(revision=learner.revision + 1) is not OK
    learner.plan(A, B)
    assert learner.takes() is OK


def test_an_in_sync_backup_rejects_a_snapshot(learner: Learner) -> None:
    learner.cluster.settle()
    assert learner.role is Role.BACKUP
    assert learner.takes() is CONFLICT
    assert learner.role is Role.BACKUP


def test_an_attempt_begins_with_its_first_piece(learner: Learner) -> None:
    assert learner.takes(seq=1) is CONFLICT
    assert K not in learner.node.store.buckets
    assert learner.takes(Entry(b"k", 1)) is OK


def test_a_new_attempt_starts_over_and_an_older_one_has_no_effect(learner: Learner) -> None:
    assert learner.takes(Entry(b"old", 1), nonce=1) is OK
    assert learner.takes(Entry(b"new", 1), nonce=2) is OK
    assert learner.takes(Entry(b"old", 1), nonce=1) is CONFLICT
    assert learner.takes(seq=1, nonce=1, last=True) is CONFLICT
    assert learner.takes(seq=1, nonce=2, last=True) is OK
    assert learner.keys == {b"new"}


def test_an_attempt_that_was_forgotten_does_not_come_back(learner: Learner) -> None:
    learner.takes(Entry(b"k", 1), nonce=5)
    learner.learning._forget(K, learner.cluster.now)
    assert learner.takes(Entry(b"k", 1), nonce=5) is CONFLICT
    assert learner.takes(Entry(b"k", 1), nonce=6) is OK


def test_a_duplicate_last_chunk_is_acknowledged_again(learner: Learner) -> None:
    for _ in range(2):
        assert learner.takes(Entry(b"k", 1), last=True, base=3) is OK
    learner.learning.reap(learner.cluster.now)
    assert learner.role is Role.LEARNER
    assert learner.keys == {b"k"}


def test_the_ack_reports_values_dropped_for_lack_of_memory_once(learner: Learner) -> None:
    body = Snapshot(K, 1, (learner.revision << 20) + 1, 0, [Entry(b"k", 2 * MIB)])
    value = [bytes(2 * MIB)]
    ack = learner.learning.take(body, A, value, 1)
    assert (ack.status, ack.dropped) == (OK, 1)
    again = learner.learning.take(body, A, value, 1)
    assert (again.status, again.dropped) == (OK, 0)


def test_a_value_with_a_wrong_checksum_is_rejected_and_counted(
    learner: Learner,
) -> None:
    learner.learning = SnapshotReceiver(learner.node.store, learner.node.replicas, check=True)
    [good] = checksums_of([memoryview(b"v")])
    assert learner.takes(Entry(b"k", 1, checksum=good ^ 1)) is Status.CORRUPT
    assert learner.learning.corrupt_arrivals == 1
    assert learner.takes(Entry(b"k", 1, checksum=good)) is OK


def test_a_held_value_stays_readable_after_its_snapshot_is_discarded(learner: Learner) -> None:
    learner.takes(Entry(b"k", 1), last=True)
    store = learner.node.store
    [item] = store.find_batch([K], [b"k"], 1, hold=True)
    learner.plan(A, C, epoch=2)
    assert K not in store.buckets
    assert isinstance(item, Object)
    assert bytes(store.value(item)) == b"v"
    store.release_batch([item])
    assert store.stats().used_bytes == 0
