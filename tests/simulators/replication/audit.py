"""Checks the replication invariants at every step of a simulation, with a view of all nodes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

from p2pkv.cluster.metadata.records import BucketRecord, Versioned, copies
from p2pkv.protocol.replica_messages import OpKind
from p2pkv.replication import Replica
from p2pkv.server.replicas.local_replicas import Replicas
from p2pkv.store.replication_log import LogEntry, Traced
from p2pkv.types import BucketId, Member
from simulators.replication.etcd_model import EtcdModel
from simulators.replication.objects import Content, SimObjects, changed


class Audited(Protocol):
    """The interface through which the auditor inspects a simulated node process."""

    me: Member
    replicas: Replicas

    @property
    def objects(self) -> SimObjects: ...

    @property
    def now(self) -> int: ...

    def left_ns(self, until: int) -> float: ...

    def may_read(self, bucket: int) -> bool: ...

    def has_quorum_lease(self, bucket: int) -> bool: ...


class InvariantViolation(Exception):
    """An invariant was violated. The first word of the message names it."""


class CommitHistory:
    """The reference log for one generation of a bucket, against which replicas are checked.

    ``states[n]`` is the bucket's expected content after the first ``n`` committed ``operations``.
    """

    __slots__ = ("operations", "states")

    def __init__(self) -> None:
        self.operations: list[LogEntry] = []
        self.states: list[Content] = [{}]


class Auditor:
    """Checks the invariants across all nodes of a schedule, and raises InvariantViolation."""

    def __init__(self, etcd: EtcdModel, disks: bool = False) -> None:
        self._disks = disks
        self.etcd = etcd
        self.lives: dict[Member, Audited] = {}
        """The members whose process exists, paused or not."""
        self.histories: dict[tuple[int, int], CommitHistory] = {}
        self.committed = 0
        self.evicted: set[int] = set()
        """The values that some node has evicted. Only these may be missing from a replica."""
        self._booted: set[Member] = set()
        self._primary_terms: dict[tuple[int, int], Member] = {}
        etcd.on_record.append(self.recorded)

    def _history(self, bucket: int, generation: int) -> CommitHistory:
        key = (bucket, generation)
        found = self.histories.get(key)
        if found is None:
            found = self.histories[key] = CommitHistory()
            earlier = [g for b, g in self.histories if b == bucket and g < generation]
            if self._disks and earlier:
                found.states[0] = self.histories[bucket, max(earlier)].states[-1]
        return found

    # -- committing

    def stepped(self, life: Audited, generations: Mapping[int, int]) -> None:
        """Checks the entries that a node committed in its last step against the reference log.

        ``generations`` holds the generation of each of the node's buckets before that step.
        """
        traced, life.objects.traced = life.objects.traced, []
        for event in traced:
            if event.committed and not self._is_carried_over(life, generations, event):
                self._applied(life, generations[event.bucket], event)
        for bucket in {event.bucket for event in traced}:
            if life.replicas.by_bucket[bucket].synced:
                self.compare(life, bucket)

    def _is_carried_over(
        self, life: Audited, generations: Mapping[int, int], event: Traced
    ) -> bool:
        """Returns True if a backup committed the entry only as part of resetting the bucket."""
        generation = life.replicas.by_bucket[event.bucket].generation
        return not event.as_primary and generation not in (0, generations[event.bucket])

    def _applied(self, life: Audited, generation: int, event: Traced) -> None:
        bucket, entry, seq = event.bucket, event.entry, event.entry.seq
        record = self.in_force(bucket)
        history = self._history(bucket, generation)
        if seq <= len(history.operations):
            if history.operations[seq - 1] != entry:
                raise InvariantViolation(
                    f"divergence: {life.me} has {entry} in bucket {bucket}, "
                    f"committed was {history.operations[seq - 1]}"
                )
            return
        if not event.as_primary:
            raise InvariantViolation(
                f"early-commit: {life.me} is not primary of {bucket} and commits {seq}"
            )
        if seq != len(history.operations) + 1:
            raise InvariantViolation(f"gap: {life.me} commits {seq} of bucket {bucket} first")
        gone = history.states[-1].get(entry.op.key) if entry.op.kind == OpKind.EVICT else None
        if gone and gone[0] not in self.evicted and not self._disks:
            raise InvariantViolation(
                f"eviction: {life.me} takes {gone} from all, which nobody gave up"
            )
        history.operations.append(entry)
        history.states.append(changed(history.states[-1], entry.op))
        self.committed += 1
        self._members_have(bucket, record)

    def compare(self, life: Audited, bucket: int) -> None:
        """Checks a synced replica's objects against the expected state at its log position."""
        replica = life.replicas.by_bucket[bucket]
        states, seq = self._history(bucket, replica.generation).states, replica.log.applied
        if seq >= len(states):
            raise InvariantViolation(f"early-commit: {life.me} learned {seq} of {bucket}")
        if replica.primary_epoch and not (replica.active or replica.log.is_ready):
            return  # The store may not have dropped the values of an earlier generation yet.
        content = life.objects.content(bucket)
        if content != states[seq] and not self._is_part(content, states[seq]):
            raise InvariantViolation(
                f"content: {life.me} has {content} of bucket {bucket} after {seq}, "
                f"not {states[seq]}"
            )

    def _is_part(self, content: Content, whole: Content) -> bool:
        if self._disks:
            # Also accept a TTL that the reference state lacks: a dormant (retained but not yet
            # served) write-once value keeps its TTL even if it is put again without one.
            return all(whole.get(key) in (held, (held[0], False)) for key, held in content.items())
        lacking = {whole[key][0] for key in whole.keys() - content.keys()}
        return content.items() <= whole.items() and lacking <= self.evicted

    # -- membership

    def booted(self, life: Audited) -> None:
        """Registers a new process, and checks that its boot number was never used before (I10).

        The check is skipped after etcd was emptied, because only the boot numbers of running nodes
        can then be recovered.
        """
        if life.me in self._booted and (self.etcd.backed_up or not self.etcd.data):
            raise InvariantViolation(f"reborn: there was a {life.me} before (I10)")
        self._booted.add(life.me)
        self.lives[life.me] = life

    def recorded(self, bucket: BucketId, old: Versioned | None, new: Versioned) -> None:
        record = new.record
        if old is not None:
            before = old.record
            if record.epoch < before.epoch or (
                record.epoch == before.epoch
                and (record.primary != before.primary or record.generation != before.generation)
            ):
                raise InvariantViolation(f"epoch: {before} became {record}")
        if record.primary not in record.in_sync:
            raise InvariantViolation(f"record: the primary is not in sync in {record}")
        self._members_have(bucket, record)
        self._members_agree(bucket, record)

    def _members_agree(self, bucket: int, record: BucketRecord) -> None:
        """Checks that the logs of all in-sync and eligible members agree wherever they overlap."""
        prepared: dict[int, LogEntry] = {}
        for member in self.lives.keys() & copies(record):
            replica = self.lives[member].replicas.get(bucket)
            if not replica:
                continue
            for entry in replica.log.entries():
                if prepared.setdefault(entry.seq, entry) != entry:
                    raise InvariantViolation(
                        f"suffix: {member} has {entry}, another {prepared[entry.seq]}"
                    )

    def in_force(self, bucket: int) -> BucketRecord:
        """Returns a bucket's newest record, even if neither etcd nor any live node still has it."""
        place, etcd = BucketId(bucket), self.etcd
        newest = etcd.in_force.get(place) or etcd.read(place)
        assert newest is not None, f"bucket {bucket} has no record"
        return newest.record

    def dropped(self, life: Audited, bucket: int) -> None:
        if BucketId(bucket) in self.etcd.in_force:
            self._members_have(bucket, self.in_force(bucket))

    def _members_have(self, bucket: int, record: BucketRecord) -> None:
        """Checks that every live in-sync or eligible member has all committed log entries."""
        history = self._history(bucket, record.generation)
        if history.operations:
            for member in (*record.in_sync, *record.eligible):
                life = self.lives.get(member)
                if life is not None:
                    replica = life.replicas.by_bucket.get(bucket)
                    lack = _lack(replica, record.generation, history)
                    if lack:
                        raise InvariantViolation(
                            f"in-sync: {member} is named by {record} and {lack} of bucket {bucket}"
                        )

    # -- serving

    def check(self, life: Audited) -> None:
        """Checks for split brain: one primary per epoch, and no conflicting read leases."""
        life.replicas.validate()
        for bucket, replica in life.replicas.by_bucket.items():
            self._check_quorum_leases(replica)
            if replica.primary_epoch:
                owner = self._primary_terms.setdefault((bucket, replica.primary_epoch), life.me)
                if owner != life.me:
                    raise InvariantViolation(
                        f"two-primaries: {owner} and {life.me}, "
                        f"epoch {replica.primary_epoch} of {bucket}"
                    )
                if life.may_read(bucket):
                    self.may_read(life, bucket)

    def _check_quorum_leases(self, replica: Replica) -> None:
        """Checks that this replica honours the quorum read leases under which other nodes read.

        If the reader's record lists this replica, it must still consider itself bound by the lease.
        If it is the active primary, it must wait for the reader to acknowledge each write.
        """
        bucket, me = replica.bucket, replica.me
        for life in self.lives.values():
            if life.me == me or not life.has_quorum_lease(bucket):
                continue
            record = life.replicas.by_bucket[bucket].record
            assert record is not None
            if me in copies(record) and not replica.quorum_leased:
                raise InvariantViolation(f"promise: {me} is free while {life.me} reads {bucket}")
            waits = replica.primary_epoch == record.epoch and life.me in replica.followers
            if replica.active and replica.primary_epoch >= record.epoch and not waits:
                raise InvariantViolation(f"promise: {me} serves {bucket} without {life.me}")

    def check_memory(self, life: Audited) -> None:
        """Checks for leaks when a process exits: only puts still in its logs may be staged."""
        life.objects.store.validate()
        stats, logs = life.objects.store.stats(), [r.log for r in life.replicas.by_bucket.values()]
        puts = sum(entry.op.size > 0 for log in logs for entry in log.entries())
        if stats.allocated != puts or stats.retiring:
            raise InvariantViolation(f"staged: {life.me} has {stats} for {puts} puts in its logs")

    def may_read(self, life: Audited, bucket: int) -> None:
        """Checks that no other node could serve the read that this node is about to serve."""
        replica = life.replicas.by_bucket[bucket]
        record = self.in_force(bucket)
        if record.generation != replica.generation:
            raise InvariantViolation(f"two-readers: {life.me} serves a past generation of {bucket}")
        for other in self.lives.values():
            if other is not life and other.may_read(bucket):
                raise InvariantViolation(
                    f"two-readers: {life.me} and {other.me} of bucket {bucket}"
                )


def _lack(replica: Replica | None, generation: int, history: CommitHistory) -> str:
    """Describes which committed entries the replica lacks, or returns "" if it has them all."""
    if replica is None or replica.generation != generation or not replica.synced:
        return f"has nothing ({replica and (replica.generation, replica.synced)})"
    count = len(history.operations)
    entries = replica.log.entries()
    if (last := entries[-1].seq if entries else replica.log.last) < count:
        return f"lacks {last + 1} to {count}"
    for entry in entries:
        if entry.seq <= count and entry != history.operations[entry.seq - 1]:
            return f"has {entry}, not {history.operations[entry.seq - 1]}"
    return ""
