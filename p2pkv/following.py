"""A replica's part as a follower: the log, epochs, and how it comes by the bucket's data. Pure.

The log has the operations behind ``applied``, which are prepared and not committed. What is
committed is applied to the objects at once and leaves the log.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from p2pkv.instructions import Apply, Changed, Discard, Drop, Entry, Instruction, Open, Tell
from p2pkv.placement.records import BucketRecord
from p2pkv.protocol.replica_messages import (
    LOG_ENTRIES_MAX,
    NewEpoch,
    NewEpochAck,
    Prepare,
    PrepareAck,
    Session,
)
from p2pkv.types import BucketId, Member, Revision


class Following:
    """See the module. A primary has the same log, and takes nothing of others (``tenure``)."""

    def __init__(self, bucket: BucketId, me: Member, out: list[Instruction]) -> None:
        self.bucket = bucket
        self.me = me
        self.out = out
        self.record: BucketRecord | None = None
        self.revision = Revision(0)
        self.epoch_seen = 0
        """The highest epoch that etcd told us of; what is below is refused (invariant I2)."""
        self.generation = 0
        """Of the data here; 0: there is none."""
        self.synced = 0
        """The epoch of which our log is a prefix of the primary's; 0: it is nobody's."""
        self.session = Session(0)
        self.applied = 0
        self.last = 0
        self.log: dict[int, Entry] = {}
        self.tenure = 0
        """The epoch in which we are primary; 0: we are not."""
        self._copy_floor = Session(0)
        """Copies up to this one are over (invariant I11)."""

    def _counted(self, member: Member) -> bool:
        record = self.record
        return record is not None and (member in record.in_sync or member in record.eligible)

    def _named(self, record: BucketRecord) -> bool:
        return self.me in record.in_sync or self.me in record.eligible

    def is_led_by(self, sender: Member, epoch: int) -> bool:
        """Whether ``sender`` is the primary of ``epoch``, and no later one has begun.

        Only etcd's word counts. A message may overtake the record that allows it: then it is of no
        use yet, and its sender says it again.
        """
        record = self.record
        return record is not None and (
            record.epoch == epoch >= self.epoch_seen and record.primary == sender
        )

    def in_step(self, sender: Member, epoch: int) -> bool:
        """Whether our log is a prefix of the sender's, who is the primary."""
        return self.synced == epoch and not self.tenure and self.is_led_by(sender, epoch)

    def _void(self, lost: bool) -> None:
        """The data here is nobody's any more."""
        for entry in self.log.values():
            self.out.append(Discard(self.bucket, entry))
        self.log = {}
        self.synced = self.generation = self.applied = self.last = 0
        self._copy_floor = max(self._copy_floor, self.session)
        self.out.append(Drop(self.bucket, lost))

    # -- operations

    def take_prepare(
        self, sender: Member, message: Prepare, staged: Sequence[Any]
    ) -> PrepareAck | None:
        """Stage operations that follow on ours. What is of no use is discarded.

        None: it is not from the primary, or we are not in step with that.
        """
        epoch, seq, ops = message.epoch, message.first, message.ops
        origins = message.origins or [epoch] * len(ops)
        taken = self.in_step(sender, epoch)
        for op, origin, value in zip(ops, origins, staged, strict=True):
            entry = Entry(seq, origin, op, value)
            if taken and seq == self.last + 1:
                self.log[seq] = entry
                self.last = seq
            else:
                self.out.append(Discard(self.bucket, entry))
            seq += 1
        if not taken:
            return None
        if message.commit > self.applied:
            self._commit_to(message.commit)
        return PrepareAck(self.bucket, epoch, self.last, self.session)

    def may_stage(self, sender: Member, epoch: int, seq: int) -> bool:
        """Whether the operation may still be prepared here, in that epoch."""
        return self.in_step(sender, epoch) and self.last < seq <= self.last + LOG_ENTRIES_MAX

    def take_commit(self, sender: Member, epoch: int, commit: int) -> None:
        if self.in_step(sender, epoch):
            self._commit_to(commit)

    def _commit_to(self, end: int) -> None:
        log, end = self.log, min(end, self.last)
        if end > self.applied:
            committed = [log.pop(seq) for seq in range(self.applied + 1, end + 1)]
            self.applied = end
            self.out.append(Apply(self.bucket, committed))

    # -- a new primary

    def take_new_epoch(self, sender: Member, message: NewEpoch) -> None:
        """Keep what the new primary has too; the rest of its log comes with PREPAREs."""
        if not (self.synced and self.is_led_by(sender, message.epoch) and self._counted(self.me)):
            return
        if self.synced != message.epoch:
            if message.base > self.last:
                return
            self._commit_to(message.base)
            self._keep_common(message)
            self.synced = message.epoch
            self.session = Session(message.epoch)
        ack = NewEpochAck(self.bucket, message.epoch, self.last, self.session)
        self.out.append(Tell(sender, ack))

    def _keep_common(self, message: NewEpoch) -> None:
        """Of our suffix keep what is the new primary's too; the rest was never committed."""
        end = max(self.applied, message.base)
        for seq, origin in enumerate(message.origins, message.base + 1):
            if seq <= end:
                continue
            entry = self.log.get(seq)
            if entry is None or entry.origin != origin:
                break
            end = seq
        for seq in range(end + 1, self.last + 1):
            self.out.append(Discard(self.bucket, self.log.pop(seq)))
        self.last = end

    # -- learning

    def may_learn(self, epoch: int, session: Session, sender: Member) -> bool:
        """Whether a copy by the primary of ``epoch`` may begin here (invariant I11).

        Not before we know the record that the primary goes by: it may be that we are out, which
        would void the copy when we hear of it.
        """
        return (
            epoch == session.epoch
            and self.is_led_by(sender, epoch)
            and not self._counted(self.me)
            and self.revision >= session.revision
            and session > self._copy_floor
            and session > self.session
        )

    def begin_learning(self, session: Session) -> None:
        """Whatever was here goes; the objects come now."""
        if self.generation:
            self._void(lost=False)
        assert self.record is not None
        self.out.append(Open(self.bucket))
        self.generation = self.record.generation
        self._copy_floor = session

    def learned(self, session: Session, base: int) -> bool:
        """All objects as of ``base`` are here: from now on PREPAREs are taken.

        Asked again for the same copy, it answers the same and changes nothing.
        """
        if self.synced == session.epoch and self.session == session:
            return True
        record = self.record
        if (
            record is None
            or session != self._copy_floor
            or record.epoch != session.epoch
            or self.epoch_seen != session.epoch
            or record.generation != self.generation
            or self.synced
        ):
            return False
        self.session = session
        self.synced = session.epoch
        self.applied = self.last = base
        self.out.append(Changed(self.bucket))
        return True

    @property
    def learning(self) -> Session | None:
        """The copy that is on its way here, or has come; None if the data is void."""
        return self._copy_floor if self.generation and not self.tenure else None

    def stop_learning(self, session: Session) -> None:
        """The copy will not be completed."""
        if self.learning == session and not self.synced:
            self._void(lost=False)
