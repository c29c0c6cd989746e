"""Checks that a simulated primary's view of other nodes (its *beliefs*) matches their state.

For example, a primary may overestimate its read lease, or what a follower has acknowledged. Clients
would notice such an error only after several further rare events, so these checks inspect the
nodes' state directly.
"""

from __future__ import annotations

from p2pkv.cluster.links.partitions import Verdicts
from p2pkv.cluster.membership.read_leases import ReadLeases
from p2pkv.cluster.metadata.records import copies
from p2pkv.replication import Copying, Replica
from p2pkv.store.replication_log import Progress
from p2pkv.types import Member
from simulators.replication import plan as measures
from simulators.replication.audit import Audited, Auditor, InvariantViolation

_granted_ns = ReadLeases.granted_ns
"""The original method, saved so that a mutant (injected bug) cannot also change these checks."""


class Beliefs:
    """Compares what one primary believes with the other nodes, and raises InvariantViolation."""

    def __init__(self, life: Audited, auditor: Auditor) -> None:
        self._life = life
        self.auditor = auditor
        self.released: set[tuple[int, int]] = set()
        """The (bucket, epoch) pairs in which this node may serve as primary under I8.

        Either the previous primary has reported stepping down, or the read leases that this node
        had granted were already verified to have expired.
        """

    def check(self, verdicts: Verdicts) -> None:
        """Runs all comparisons. Call it right after a tick."""
        for replica in self._life.replicas.by_bucket.values():
            if replica.primary_epoch:
                self._check_grace(replica)
                self.check_leases(replica)
                if replica.copying:
                    self._check_learner(replica, replica.copying)
                if replica.log:
                    for member in replica.followers:
                        progress = replica.log.progress(member)
                        self.check_acked(replica, member, progress)
                        if member not in verdicts and self._is_stuck(replica, progress):
                            raise InvariantViolation(
                                f"stuck: {replica.me} still waits for {member} (I14)"
                            )

    def _check_grace(self, replica: Replica) -> None:
        bucket, leases = replica.bucket, replica.leases
        if replica.active and (bucket, replica.primary_epoch) not in self.released:
            self.released.add((bucket, replica.primary_epoch))
            if self._life.now <= _granted_ns(leases, bucket) + leases.grace_ns:
                raise InvariantViolation(
                    f"grace: {replica.me} serves {bucket} while its grants last (I8)"
                )

    def check_leases(self, replica: Replica) -> None:
        life, bucket, until = self._life, replica.bucket, replica.serve_until()
        if (
            until <= life.now
            or (record := self.auditor.in_force(bucket)).epoch != replica.primary_epoch
        ):
            return
        for member in copies(record):
            if (other := self.auditor.lives.get(member, life)) is not life:
                leases = other.replicas.leases
                if life.left_ns(until) > other.left_ns(
                    _granted_ns(leases, bucket) + leases.grace_ns
                ):
                    raise InvariantViolation(
                        f"lease: {life.me} has more of {bucket} than {member} gave (I7)"
                    )

    def _check_learner(self, replica: Replica, copy: Copying) -> None:
        """Checks that a learner in the ack set uses the session of its current snapshot (I11)."""
        follower, record = replica.followers.get(copy.member), replica.record
        if not follower or not record or replica.proposing or copy.member in copies(record):
            return
        if not copy.session.nonce or follower.session not in (None, copy.session):
            raise InvariantViolation(
                f"uncopied: {copy.member} follows {replica.me} as {follower} (I11)"
            )

    def check_acked(self, replica: Replica, member: Member, progress: Progress) -> None:
        other, session = self.auditor.lives.get(member), replica.followers[member].session
        copy = other.replicas.get(replica.bucket) if other else None
        if copy and copy.synced and copy.session == session and copy.log.last < progress.acked:
            raise InvariantViolation(
                f"acked: {member} lacks {progress.acked} of {replica.bucket} (I11)"
            )

    def _is_stuck(self, replica: Replica, progress: Progress) -> bool:
        overdue = self._life.now > max(progress.at_ns + 2 * measures.SLOW_NS, replica.patient_ns)
        held_up = replica.proposing or replica.quorum_leased or replica.provisional
        return overdue and progress.acked < progress.tried and not held_up
