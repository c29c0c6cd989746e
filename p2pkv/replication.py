"""One bucket's replica on one node: roles, epochs, the log, promotion, catching up. Pure.

Primary-backup with the configuration in etcd, after W. Lin et al., "PacificA: Replication in
log-based distributed storage systems" (MSR-TR-2008-25) and L. Lamport, D. Malkhi, L. Zhou,
"Vertical Paxos and primary-backup replication" (PODC 2009). ``docs/design.md`` has the invariants
I1 to I16 that the comments name.

A replica is told what happened (a record from etcd, a message, the time) by method calls, and
appends what is to be done to ``out``: values, carried out in order by whoever owns it. It holds
neither objects nor sockets: operations and staged values are opaque to it.

``Replica`` has five sections: what the record in etcd makes of it, its part as a follower, its part
as primary, whom a primary waits for, and promotion.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from enum import Enum
from typing import Any

import msgspec

from p2pkv.clock import MILLISECOND_NS, SECOND_NS, seconds
from p2pkv.config import NodeConfig, default
from p2pkv.membership.read_leases import Leases
from p2pkv.placement.links import ALL_WELL, Verdict, Verdicts, goes_on_without
from p2pkv.placement.records import BucketChange, BucketRecord, Versioned
from p2pkv.protocol.replica_messages import (
    LOG_ENTRIES_MAX,
    NONCE_BITS,
    NewEpoch,
    NewEpochAck,
    Prepare,
    PrepareAck,
    SteppedDown,
    SyncSession,
)
from p2pkv.types import BucketId, Epoch, Member, NodeId, Revision

HEAD_START_STEPS = 2
"""A primary that may live is so much earlier to do without a silent backup than that to take over:
enough for a tick, and a transaction of etcd."""
_FOR_EVER = 1 << 62


class Timing(msgspec.Struct, frozen=True, kw_only=True):
    """When a replica loses patience. Safety depends on none of these."""

    resend_ns: int = 300 * MILLISECOND_NS
    """What was sent and is not acknowledged for so long is sent again."""
    slow_ns: int = seconds(default(NodeConfig, "slow_s"))
    """A member that grants nothing, or acknowledges nothing, for so long leaves the ack set."""
    promote_step_ns: int = 100 * MILLISECOND_NS
    """The second of several backups waits so much longer than the first."""
    copy_ns: int = 10 * SECOND_NS
    """A copy that was complete and does not catch up for so long is given up."""


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """What is the same for all buckets of a node."""

    me: Member
    min_in_sync: int = default(NodeConfig, "min_in_sync")
    timing: Timing = Timing()


class Role(Enum):
    """What a replica is to its bucket."""

    ABSENT = "absent"
    LEARNER = "learner"
    BACKUP = "backup"
    RECONCILING = "reconciling"
    """Primary, not sure yet that all others know and have its log."""
    GRACE = "grace"
    """Primary, while an older one may still be serving on what we granted."""
    ACTIVE = "active"
    STALLED = "stalled"
    """Primary without a grant of every other member: it cannot answer reads."""
    HANDING = "handing"
    """Primary on its way to somebody else: clients ask again in a moment."""


class Entry(msgspec.Struct, eq=False):
    """An operation in the log."""

    seq: int
    origin: int
    """The epoch in which it was first proposed; with ``seq`` it names the operation for ever."""
    op: Any
    staged: Any
    """What this node keeps for it: the value of a put."""
    ticket: Any = None
    """Who waits for it."""

    def __repr__(self) -> str:
        return f"Entry({self.seq}, epoch {self.origin}, {self.op})"


# -- what a replica wants done: all that goes out of it


class Tell(msgspec.Struct, frozen=True, gc=False):
    """Send a small message. It may get lost."""

    to: Member
    message: NewEpoch | NewEpochAck | SteppedDown


class Apply(msgspec.Struct, frozen=True, gc=False):
    """Operations are committed: carry them out in their order, and answer who waits for them."""

    bucket: BucketId
    entries: list[Entry]


class Discard(msgspec.Struct, frozen=True, gc=False):
    """An operation that was prepared will never be committed from here: free what is staged."""

    bucket: BucketId
    entry: Entry


class Abandon(msgspec.Struct, frozen=True, gc=False):
    """We are no longer primary: who waits for this operation is told that its outcome is unknown.

    The operation stays in the log (invariant I13); whoever carries this out takes its ticket.
    """

    bucket: BucketId
    entry: Entry


class Open(msgspec.Struct, frozen=True, gc=False):
    """Hold the bucket, empty."""

    bucket: BucketId


class Drop(msgspec.Struct, frozen=True, gc=False):
    """Let go of the bucket's objects."""

    bucket: BucketId
    lost: bool
    """Whether they were a live copy that others decided about without us."""


class Propose(msgspec.Struct, frozen=True, gc=False):
    """Change the record; then ``decided``, once the outcome is definite (invariant I12)."""

    change: BucketChange


class Copy(msgspec.Struct, frozen=True, gc=False):
    """Send all objects to a learner; then ``copy_cut``, or ``copy_failed``."""

    bucket: BucketId
    to: Member
    session: SyncSession


class Changed(msgspec.Struct, frozen=True, gc=False):
    """Role, followers or who may be served have changed."""

    bucket: BucketId


Instruction = Tell | Apply | Discard | Abandon | Open | Drop | Propose | Copy | Changed


# -- the replica


class Follower:
    """Another member of the ack set, as the primary knows it."""

    __slots__ = (
        "acked",
        "confirmed",
        "progress_ns",
        "sent",
        "sent_ns",
        "session",
        "since_ns",
        "staged",
        "tried",
    )

    def __init__(self, acked: int, session: SyncSession | None, now: int) -> None:
        self.acked = acked
        self.sent = acked
        self.tried = acked
        """Up to where it was ever sent, whether or not that has to be sent again."""
        self.session = session
        """Of its acknowledgements; None until it has confirmed our epoch."""
        self.confirmed = session is not None
        self.progress_ns = now
        self.sent_ns = now
        self.since_ns = now
        self.staged = (0, 0)
        """Of the last value that went in pieces: its operation, and the bytes that got there."""


class Copying:
    """A member that is being sent the bucket's objects, or was eligible and is ``taken_back``."""

    __slots__ = ("cut", "member", "session", "taken_back")

    def __init__(self, member: Member, session: SyncSession, taken_back: bool = False) -> None:
        self.member = member
        self.session = session
        self.taken_back = taken_back
        self.cut = taken_back
        """All objects are on their way, and it is a follower."""


class Replica:
    """See the module. ``member_of`` tells the registered life of a node, if it seems to live."""

    def __init__(
        self,
        bucket: BucketId,
        settings: Settings,
        leases: Leases,
        member_of: Callable[[NodeId], Member | None],
        out: list[Instruction],
    ) -> None:
        self.bucket = bucket
        self.me = settings.me
        self.min_in_sync = settings.min_in_sync
        self.timing = settings.timing
        self.leases = leases
        self._member_of = member_of
        self.out = out
        self.record: BucketRecord | None = None
        self.revision = Revision(0)
        self.epoch_seen = 0
        """The highest epoch that etcd told us of; what is below is refused (invariant I2)."""
        self.generation = 0
        """Of the data here; 0: there is none."""
        self.synced = 0
        """The epoch of which our log is a prefix of the primary's; 0: it is nobody's."""
        self.session = SyncSession(0)
        self.applied = 0
        self.last = 0
        self.log: dict[int, Entry] = {}
        self.tenure = 0
        """The epoch in which we are primary; 0: we are not."""
        self._copy_floor = SyncSession(0)
        """Copies up to this one are over (invariant I11)."""
        self._adopted_ns = 0
        self._spared: tuple[int, SyncSession] | None = None
        """Since when we keep a copy that the record does not name, and which one that is."""

        # As primary:
        self.active = False
        self.followers: dict[Member, Follower] = {}
        self.handing: Member | None = None
        """Who is to be primary next, once all is committed."""
        self.copying: Copying | None = None
        self.proposing: BucketChange | None = None
        """What etcd has not answered yet."""
        self._reconcile_to = 0
        self._released = 0
        """The epoch whose primary told us that it serves no more."""
        self._predecessor: Member | None = None
        """The primary of the epoch before that of the record, if we know."""
        self._offered_ns = 0
        self._nonce = 0
        self.patient_ns = 0
        """Until then nobody is left behind, as the record may have been written back to an etcd
        that lost it, and others may know a newer one."""

    @property
    def role(self) -> Role:
        if self.tenure:
            if self.handing is not None:
                return Role.HANDING
            if self.active:
                return Role.ACTIVE
            return Role.RECONCILING if self._unconfirmed() else Role.GRACE
        if not self.synced:
            return Role.ABSENT
        return Role.BACKUP if self._counted(self.me) else Role.LEARNER

    # == The record

    def adopt(self, new: Versioned | None, now: int) -> None:
        """What stands in etcd; older news are passed over."""
        if new is None or new.mod_revision < self.revision:
            return
        if new.mod_revision == self.revision and new.record == self.record:
            return  # else etcd has lost it, and we remember what we had proposed, too
        before, record = self.record, new.record
        self.record, self.revision = record, new.mod_revision
        if before is None or before.epoch != record.epoch:
            self._adopted_ns = now
            known = before is not None and before.epoch + 1 == record.epoch
            self._predecessor = before.primary if before is not None and known else None
        if before is not None and record.epoch > before.epoch + 1:
            self.patient_ns = now + self.timing.slow_ns
        self.epoch_seen = max(self.epoch_seen, record.epoch)
        if record.generation != self.generation and self.generation:
            self._void(lost=True)
        if record.primary == self.me:
            self._lead(record, now)
        else:
            self._follow(before, record, now)
        self.out.append(Changed(self.bucket))

    def _lead(self, record: BucketRecord, now: int) -> None:
        if self.tenure == record.epoch:
            if self.proposing is None:
                self._drop_shrunk(record)
            self.advance(now)
            return
        if not self.synced:
            if record.in_sync != (self.me,) or self.generation:
                return  # an in-sync member without data cannot be: it is out by its progress
            self._start_empty(record)
        self._begin_tenure(record, now)

    def _follow(self, before: BucketRecord | None, record: BucketRecord, now: int) -> None:
        resigned = self.tenure if self.handing == record.primary else 0
        self._end_tenure()
        spared, self._spared = self._spared, None
        if resigned and record.epoch == resigned + 1:
            self.out.append(Tell(record.primary, SteppedDown(self.bucket, Epoch(resigned))))
        if not self.generation or self._named(record):
            return
        left = before is not None and self._named(before)
        over = record.epoch != (self.synced or self._copy_floor.epoch)
        # A copy that is complete may count already for the primary, whoever else is wanted now.
        unwanted = not self.synced and self.me.node not in record.assigned
        leapt = before is not None and record.epoch > before.epoch + 1
        if self.synced and (leapt or spared):
            # Maybe written back to an etcd that lost it, by one who had not heard that we count.
            self._spared = spared or (now, self.session)
        elif left or over or unwanted:
            self._void(lost=False)

    def drop_spared(self, now: int) -> None:
        """Let go of a copy that no record has named for some time."""
        if self._spared is None or now - self._spared[0] <= self.timing.copy_ns:
            return
        spared, self._spared = self._spared[1], None
        if self.synced and self.session == spared and not self._counted(self.me):
            self._void(lost=False)

    def decided(self, change: BucketChange, current: Versioned | None, now: int) -> None:
        """What became of a proposal is known: ``current`` is what stands in etcd after it."""
        if self.proposing is change:
            self.proposing = None
            if current is not None and current.record != change.record:
                self._hand_to(None)
        self.adopt(current, now)
        if self.tenure and self.proposing is None and not self.inferior:
            assert self.record is not None
            self._drop_shrunk(self.record)
            self.advance(now)

    # == As a follower
    # The log has the operations behind ``applied``, which are prepared and not committed. What is
    # committed is applied to the objects at once and leaves the log. A primary has the same log,
    # and takes nothing of others (``tenure``).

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
        self._end_tenure()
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
            self.session = SyncSession(message.epoch)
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

    def may_learn(self, epoch: int, session: SyncSession, sender: Member) -> bool:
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

    def begin_learning(self, session: SyncSession) -> None:
        """Whatever was here goes; the objects come now."""
        if self.generation:
            self._void(lost=False)
        assert self.record is not None
        self.out.append(Open(self.bucket))
        self.generation = self.record.generation
        self._copy_floor = session

    def learned(self, session: SyncSession, base: int) -> bool:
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
    def learning(self) -> SyncSession | None:
        """The copy that is on its way here, or has come; None if the data is void."""
        return self._copy_floor if self.generation and not self.tenure else None

    def stop_learning(self, session: SyncSession) -> None:
        """The copy will not be completed."""
        if self.learning == session and not self.synced:
            self._void(lost=False)

    # == As primary
    # It brings the followers into step with its epoch, sends them the log, commits what all of them
    # have, and knows what may be served: with which grants, and when what an older primary was
    # granted has lapsed.

    # -- what may be served

    @property
    def serving(self) -> bool:
        """Primary, active, and not on the way out. Reads need grants as well: ``serve_until``."""
        return (
            self.active
            and self.handing is None
            and 0 < self.tenure == self.epoch_seen
            and not self.inferior
        )

    @property
    def inferior(self) -> bool:
        """Whether etcd names another epoch than the one that we serve in."""
        return self.record is None or self.record.epoch != self.tenure

    def serve_until(self) -> int:
        """Until when this node may answer reads as primary (invariant I7); monotonic ns.

        Without followers there is nobody whose grant would be needed.
        """
        if not self.serving:
            return 0
        held, bucket, tenure = self.leases.held_until, self.bucket, self.tenure
        return min((held(m, bucket, tenure) for m in self.rivals()), default=_FOR_EVER)

    def rivals(self) -> list[Member]:
        """Who might be promoted: those in sync or eligible, or proposed to be.

        A learner is none yet, so that its joining interrupts no reads.
        """
        assert self.record is not None
        rivals = [m for m in self.followers if not self._is_learner(m)]
        eligible = self.record.eligible
        return rivals + [m for m in eligible if m not in self.followers] if eligible else rivals

    def _is_learner(self, member: Member) -> bool:
        assert self.record is not None
        if self.copying is None or self.copying.member != member or self._counted(member):
            return False
        return self.proposing is None or member not in self.proposing.record.in_sync

    @property
    def copies(self) -> int:
        """How many members in sync have each committed operation, this one included."""
        assert self.record is not None
        in_sync, copies = self.record.in_sync, 1
        for member in self.followers:
            if member in in_sync:
                copies += 1
        return copies

    @property
    def writable(self) -> bool:
        """Whether writes may be accepted: also what ``min_in_sync`` asks for (invariant I15)."""
        return self.serving and (self.min_in_sync <= 1 or self.copies >= self.min_in_sync)

    # -- writing

    def submit(self, op: Any, staged: Any, ticket: Any) -> Entry:
        """Append an operation. To be called only while ``writable``."""
        self.last += 1
        entry = self.log[self.last] = Entry(self.last, self.tenure, op, staged, ticket)
        return entry

    @property
    def alone(self) -> bool:
        """Whether what is written is committed at once, because nobody else must have it."""
        return not self.followers and not self.log

    def note_written(self, count: int) -> None:
        """Operations were carried out here without the log, while ``alone``."""
        self.applied += count
        self.last += count

    def unsent(self, to: Member, now: int, limit: int, bytes_max: int) -> list[Entry]:
        """Entries that ``to`` has not been sent yet; they count as sent.

        At most ``limit``, and not many more than ``bytes_max`` of values, but at least one.
        """
        follower = self.followers.get(to)
        if follower is None or not follower.confirmed:
            return []
        last, log = self.last, self.log
        first = max(follower.sent, self.applied) + 1
        if last < first:
            return []
        if follower.tried <= follower.acked:
            follower.progress_ns = now  # it had everything; only now it has something to do
        entries = [log[first]]
        size = entries[0].op.size
        while first < last and size < bytes_max and len(entries) < limit:
            first += 1
            entry = log[first]
            entries.append(entry)
            size += entry.op.size
        follower.sent, follower.sent_ns = first, now
        if first > follower.tried:
            follower.tried = first
        return entries

    def not_delivered(self, to: Member) -> None:
        """What ``to`` was sent and has not acknowledged is to be sent again."""
        follower = self.followers.get(to)
        if follower is not None:
            follower.sent = follower.acked

    def note_staged(self, to: Member, entry: Entry, filled: int, now: int) -> bool:
        """``to`` has so many bytes of a value that goes in pieces. Whether it is to go on."""
        follower = self.followers.get(to)
        if follower is None or self.log.get(entry.seq) is not entry:
            return False
        if (entry.seq, filled) > follower.staged:
            follower.staged = entry.seq, filled
            follower.progress_ns = now
        return True

    def note_arrival(self, to: Member, now: int) -> None:
        """More of what ``to`` was sent has reached it (invariant I14)."""
        follower = self.followers.get(to)
        if follower is not None:
            follower.progress_ns = now

    def take_prepare_ack(self, sender: Member, ack: PrepareAck, now: int) -> None:
        follower = self.followers.get(sender)
        if ack.epoch != self.tenure or follower is None or follower.session != ack.session:
            return
        self._acknowledge(follower, ack.last, now)

    def _acknowledge(self, follower: Follower, last: int, now: int) -> None:
        if last > self.last:
            last = self.last
        if last > follower.acked:
            follower.acked = last
            if last > follower.sent:
                follower.sent = last
            follower.progress_ns = now
        self.advance(now)

    def _resend(self, now: int) -> None:
        unconfirmed = any(not f.confirmed for f in self.followers.values())
        if unconfirmed and now - self._offered_ns >= self.timing.resend_ns // 4:
            self._offer_epoch(now)
        for follower in self.followers.values():
            late = now - follower.sent_ns >= self.timing.resend_ns
            if follower.confirmed and late and follower.acked < follower.sent:
                follower.sent = follower.acked

    def advance(self, now: int) -> None:
        """Commit what every member of the ack set has (invariant I4)."""
        if not self.tenure:
            return
        end = self.last
        for follower in self.followers.values():
            if not follower.confirmed:
                return
            if follower.acked < end:
                end = follower.acked
        if end > self.applied and not (self.record and self.record.eligible and self._bound):
            self._commit_to(end)
        if not self.active:
            self._activate(now)

    @property
    def _bound(self) -> bool:
        """Nothing may be committed that an eligible member does not have (invariant I15)."""
        record = self.record
        return (
            record is not None and bool(record.eligible) and len(record.in_sync) < self.min_in_sync
        )

    def _activate(self, now: int) -> None:
        """Serve, once everything of before is committed and nobody else can be serving."""
        if self.applied < self._reconcile_to:
            return
        released = self._released and self._released == self.tenure - 1
        if released or self.leases.lapsed(self.bucket, now):
            self.active = True
            self.out.append(Changed(self.bucket))

    # -- a new primary brings the others into step

    def _begin_tenure(self, record: BucketRecord, now: int) -> None:
        self._end_tenure(resumed=True)
        self.tenure = self.synced = record.epoch
        self.session = SyncSession(record.epoch)
        self._reconcile_to = self.last
        self.followers = {m: Follower(0, None, now) for m in record.in_sync if m != self.me}
        self._offer_epoch(now)
        self.advance(now)

    def _start_empty(self, record: BucketRecord) -> None:
        self.out.append(Open(self.bucket))
        self.generation = record.generation

    def _end_tenure(self, resumed: bool = False) -> None:
        """``resumed``: another one follows at once, in which the log is committed, so that who
        waits for it need not be told that its outcome is unknown."""
        if not self.tenure:
            return
        self.tenure = 0
        self.active = False
        self.followers = {}
        self.handing = self.copying = self.proposing = None
        for entry in self.log.values():
            if entry.ticket is not None and not resumed:
                self.out.append(Abandon(self.bucket, entry))
        self.out.append(Changed(self.bucket))

    def _offer_epoch(self, now: int) -> None:
        self._offered_ns = now
        origins = [self.log[s].origin for s in range(self.applied + 1, self._reconcile_to + 1)]
        message = NewEpoch(self.bucket, self.tenure, self.applied, origins)
        for member, follower in self.followers.items():
            if not (follower.confirmed or self._copied(member)):
                self.out.append(Tell(member, message))

    def _unconfirmed(self) -> bool:
        return self.applied < self._reconcile_to or any(
            not f.confirmed for f in self.followers.values()
        )

    def _copied(self, member: Member) -> bool:
        """Whether it comes into step by a copy instead."""
        copying = self.copying
        return copying is not None and copying.member == member and copying.session.nonce > 0

    def take_new_epoch_ack(self, sender: Member, ack: NewEpochAck, now: int) -> None:
        follower = self.followers.get(sender)
        if follower is None or ack.epoch != self.tenure or follower.confirmed:
            return
        if self._copied(sender):
            return  # of before it had to be copied anew
        follower.confirmed = True
        follower.session = ack.session
        follower.acked = follower.sent = min(ack.last, self.last)
        follower.progress_ns = now
        self.out.append(Changed(self.bucket))
        self.advance(now)

    def take_stepped_down(self, sender: Member, message: SteppedDown, now: int) -> None:
        """The primary before us serves no more: what we granted it need not lapse first.

        It says so once, maybe before the record comes that makes us primary.
        """
        epoch, record = message.epoch, self.record
        follows = record is not None and record.epoch == epoch + 1 and sender == self._predecessor
        if follows or self.is_led_by(sender, epoch):
            self._released = epoch
            if self.tenure:
                self.advance(now)

    # == Whom a primary waits for
    # What it decides on, it proposes to etcd; it counts from when etcd has confirmed it. Members
    # that are not in sync yet are copied to first, or taken back.

    @property
    def restless(self) -> bool:
        """Whether ``tick`` has something to wait for."""
        if not self.tenure:
            return False
        if not self.active or self.log or self.copying or self.handing or self.proposing:
            return True
        record = self.record
        assert record is not None
        present = {self.me.node, *(m.node for m in self.followers)}
        return present != set(record.assigned) or self.me.node not in record.assigned[:1]

    def tick(
        self,
        now: int,
        dead: Collection[Member],
        etcd_answers: bool = True,
        verdicts: Verdicts = ALL_WELL,
    ) -> None:
        """Time has passed. ``dead`` are those that are thought to be gone; without etcd nothing
        is handed over."""
        if not self.tenure or self.inferior:
            return
        self._resend(now)
        self.advance(now)
        if self.proposing is None and now >= self.patient_ns:
            self._reconfigure(now, dead, etcd_answers, verdicts)

    # -- bringing in

    def wanted(self) -> list[Member]:
        """The members that ought to have a copy and are registered; the wanted primary first."""
        assert self.record is not None
        members = map(self._member_of, self.record.assigned)
        return [m for m in members if m is not None]

    def missing(self, verdicts: Verdicts = ALL_WELL) -> Member | None:
        """Who should get a copy next, of those that are not known to be out of reach."""
        if self.record is None:
            return None
        present = {self.me, *self.followers}
        absent = (m for m in self.wanted() if m not in present)
        return next((m for m in absent if verdicts.get(m) in (None, Verdict.OPEN)), None)

    def start_copy(self, now: int, verdicts: Verdicts = ALL_WELL) -> bool:
        """Begin to bring a missing member into step, if this may be."""
        member = self.missing(verdicts)
        if member is None or self.copying is not None or not self.serving or self.proposing:
            return False
        assert self.record is not None
        if member in self.record.eligible:
            self._take_back(member, now)
            return False
        self._nonce = (self._nonce + 1) % (1 << NONCE_BITS)
        nonce = (self.revision << NONCE_BITS) + self._nonce
        self.copying = Copying(member, SyncSession(self.tenure, nonce))
        self.out.append(Copy(self.bucket, member, self.copying.session))
        return True

    def _take_back(self, member: Member, now: int) -> None:
        """An eligible member has everything: it need only confirm the epoch."""
        self.copying = Copying(member, SyncSession(self.tenure), taken_back=True)
        self.followers[member] = Follower(0, None, now)
        self._offer_epoch(now)
        self.out.append(Changed(self.bucket))

    def copy_cut(self, session: SyncSession, now: int) -> int | None:
        """The rest of the objects leaves now: the learner's acknowledgement counts from here.

        Returns the sequence number that the objects are as of. None: it is not wanted any more.
        """
        copying = self.copying
        if copying is None or copying.session != session or not self.active:
            return None
        copying.cut = True
        self.followers[copying.member] = Follower(self.applied, None, now)
        self.out.append(Changed(self.bucket))
        return self.applied

    def copy_done(self, session: SyncSession, now: int) -> None:
        """The learner has got everything."""
        copying = self.copying
        follower = self.followers.get(copying.member) if copying else None
        if copying is None or copying.session != session or follower is None:
            return
        follower.confirmed = True
        follower.session = session
        follower.progress_ns = now
        self.out.append(Changed(self.bucket))
        self.advance(now)

    def copy_failed(self, session: SyncSession) -> None:
        """The learner has not got everything."""
        copying = self.copying
        if copying is None or copying.session != session:
            return
        proposing = self.proposing
        if proposing is None or copying.member not in proposing.record.in_sync:
            self._give_up_copy()

    def _give_up_copy(self) -> None:
        assert self.copying is not None
        assert self.record is not None
        member = self.copying.member
        self.copying = None
        if member not in self.record.in_sync:
            self.followers.pop(member, None)
        if self.handing == member:
            self.handing = None
        self.out.append(Changed(self.bucket))

    # -- leaving behind

    def _reconfigure(
        self, now: int, dead: Collection[Member], etcd_answers: bool, verdicts: Verdicts
    ) -> None:
        record = self.record
        assert record is not None
        failed = {
            m
            for m, f in self.followers.items()
            if m in dead or self._silent(m, f, now) or self._stuck(f, now)
        }
        copying = self.copying
        if copying is not None and (copying.member in failed or copying.member in dead):
            self._give_up_copy()
        out_of_sync = {
            m
            for m in self.followers
            if m in record.in_sync
            and goes_on_without(verdicts.get(m), primary=True, overdue=m in failed)
        }
        if out_of_sync:
            self._hand_to(None)
            self._propose_shrunk(record, out_of_sync)
        elif self.log and self._bound:
            self._propose(msgspec.structs.replace(record, eligible=()))
        elif self.active and failed.isdisjoint(record.in_sync):
            self._improve(record, now, etcd_answers)

    def _silent(self, member: Member, follower: Follower, now: int) -> bool:
        """It grants nothing: it is gone, cut off, or may not (it is fenced)."""
        leases = self.leases
        granted_ns = leases.held_until(member, self.bucket, self.tenure) - leases.lease_ns
        return now - max(granted_ns, follower.since_ns) > self.timing.slow_ns

    def _stuck(self, follower: Follower, now: int) -> bool:
        """It does not get on with what it was sent. What still waits to be sent, because it is
        busy with other buckets, says nothing about it."""
        behind = not follower.confirmed or follower.acked < follower.tried
        return behind and now - follower.progress_ns > 2 * self.timing.slow_ns

    def _propose_shrunk(self, record: BucketRecord, gone: Collection[Member]) -> None:
        """Etcd confirms first, then they need not acknowledge (invariants I3, I14, I15)."""
        in_sync = tuple(m for m in record.in_sync if m not in gone)
        eligible: tuple[Member, ...] = ()
        if len(in_sync) < self.min_in_sync:
            eligible = tuple(dict.fromkeys((*record.eligible, *sorted(gone))))
        self._propose(msgspec.structs.replace(record, in_sync=in_sync, eligible=eligible))

    def _propose(self, record: BucketRecord) -> None:
        self.proposing = BucketChange(self.bucket, self.revision, record)
        self.out.append(Propose(self.proposing))

    def _drop_shrunk(self, record: BucketRecord) -> None:
        """Members that etcd confirmed to be out need not acknowledge any more (invariant I3)."""
        copying = self.copying.member if self.copying else None
        for member in [m for m in self.followers if m not in record.in_sync and m != copying]:
            del self.followers[member]
        if copying in record.in_sync:
            self.copying = None
        elif self.copying and self.copying.taken_back and not self._counted(self.copying.member):
            self._give_up_copy()  # it is named no more, and may have dropped what it had

    # -- towards what the planner wants

    def _improve(self, record: BucketRecord, now: int, etcd_answers: bool) -> None:
        """One step towards where the planner wants the bucket."""
        ready = [m for m, f in self.followers.items() if f.confirmed and f.acked >= self.applied]
        waits = self.missing() is not None
        target = None if waits or not etcd_answers else self._successor(record, ready, now)
        self._hand_to(target)
        if target is not None:
            self._hand_over(record, target, ready)
            return
        new = [m for m in ready if m not in record.in_sync and self._grants(m, now)]
        if new:
            in_sync = (*record.in_sync, *new)
            eligible = record.eligible if len(in_sync) < self.min_in_sync else ()
            eligible = tuple(m for m in eligible if m not in in_sync)
            self._propose(msgspec.structs.replace(record, in_sync=in_sync, eligible=eligible))
            return
        surplus = {m for m in record.in_sync if m.node not in record.assigned and m != self.me}
        if surplus and not waits and self._all_there(record):
            self._propose_shrunk(record, surplus)

    def _grants(self, member: Member, now: int) -> bool:
        """Whether reads would not have to wait for it if it were in sync."""
        return self.leases.held_until(member, self.bucket, self.tenure) > now

    def _all_there(self, record: BucketRecord) -> bool:
        nodes = {m.node for m in record.in_sync}
        return nodes.issuperset(record.assigned)

    def _successor(self, record: BucketRecord, ready: list[Member], now: int) -> Member | None:
        """Who is to be primary, if it has everything and was heard of just now."""
        first = record.assigned[:1]
        heirs = (m for m in ready if m.node in first)
        return next((m for m in heirs if m == self.handing or self._grants(m, now)), None)

    def _hand_to(self, target: Member | None) -> None:
        if self.handing != target:
            self.handing = target
            self.out.append(Changed(self.bucket))

    def _hand_over(self, record: BucketRecord, target: Member, ready: list[Member]) -> None:
        """Once everything is committed, and everybody who stays has it, change the record."""
        stay = [m for m in ready if m != target and m.node in record.assigned]
        if self.applied < self.last or self.followers[target].acked < self.last:
            return
        self._propose(
            msgspec.structs.replace(
                record,
                epoch=Epoch(record.epoch + 1),
                primary=target,
                in_sync=(target, *stay, *((self.me,) if self.me.node in record.assigned else ())),
                eligible=(),
            )
        )

    # == Promotion

    def may_promote(
        self, now: int, dead: Collection[Member], verdicts: Verdicts = ALL_WELL
    ) -> bool:
        """Whether to try to take over from the primary."""
        record = self.record
        if record is None or self.tenure or self.proposing is not None or not self.synced:
            return False
        if now < self.patient_ns:
            return False
        if record.primary == self.me or not self._named(record):
            return False
        if record.generation != self.generation:
            return False
        overdue = self._is_overdue(record, now, dead)
        return goes_on_without(verdicts.get(record.primary), primary=False, overdue=overdue)

    def _is_overdue(self, record: BucketRecord, now: int, dead: Collection[Member]) -> bool:
        """The primary's silence counts; that it is thought to be gone only shortens the waiting."""
        heard_ns = self.leases.granted_ns(self.bucket)
        if now - heard_ns <= self.leases.grace_ns:
            return False  # whatever else is to be waited for
        steps, wait = self._rank(record), self.leases.grace_ns
        if record.primary not in dead:
            # Cut off from each other, both would go on alone; it may have what we had no room for.
            steps += HEAD_START_STEPS
            wait = max(wait, self.timing.slow_ns)
            heard_ns = max(heard_ns, self._adopted_ns)
        return now - heard_ns > wait + steps * self.timing.promote_step_ns

    def _rank(self, record: BucketRecord) -> int:
        backups = [m for m in (*record.in_sync, *record.eligible) if m != record.primary]
        order = {node: i for i, node in enumerate(record.assigned)}
        backups.sort(key=lambda m: (order.get(m.node, len(order)), m))
        return backups.index(self.me)

    def promote(self) -> None:
        """Propose ourselves as the next primary (invariant I6: only one in sync, of this boot)."""
        record = self.record
        assert record is not None
        others = [m for m in record.in_sync if m not in (record.primary, self.me)]
        eligible = [m for m in record.eligible if m != self.me]
        in_sync = (self.me, *others)
        if len(in_sync) < self.min_in_sync:
            eligible.append(record.primary)
        else:
            eligible = []
        self._propose(
            msgspec.structs.replace(
                record,
                epoch=Epoch(record.epoch + 1),
                primary=self.me,
                in_sync=in_sync,
                eligible=tuple(dict.fromkeys(eligible)),
            )
        )

    # -- checking

    @property
    def _name(self) -> str:
        return f"bucket {self.bucket} on {self.me}"

    def validate(self) -> None:
        """Raises AssertionError, with what is wrong, if the state contradicts itself."""
        assert self.applied <= self.last, f"{self._name}: applied {self.applied} of {self.last}"
        assert set(self.log) == set(range(self.applied + 1, self.last + 1)), f"{self._name}: log"
        assert self.synced <= self.epoch_seen, f"{self._name}: in step with an unseen epoch"
        if self.tenure:
            assert self.synced == self.tenure, f"{self._name}: primary without a log"
            assert self.me not in self.followers, f"{self._name}: follows itself"
            record = self.record
            if record is not None and record.epoch == self.tenure:
                missing = set(record.in_sync) - set(self.followers) - {self.me}
                assert not missing, f"{self._name}: {missing} in sync but not in the ack set (I3)"
        else:
            assert not self.active, f"{self._name}: active without being primary"
            assert not self.followers, f"{self._name}: followers without being primary"
