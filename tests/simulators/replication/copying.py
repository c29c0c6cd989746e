"""Simulates copying a bucket to a new replica (a learner), in pieces and during writes."""

from __future__ import annotations

from typing import Any, Protocol

import msgspec

from p2pkv.protocol.replica_messages import SyncSession
from p2pkv.replication import Copy
from p2pkv.types import Member
from simulators.replication import plan as measures
from simulators.replication.audit import Audited, Auditor, InvariantViolation
from simulators.replication.objects import SimObjects
from simulators.replication.world import World

ROUNDS_MAX = 3
"""The limit on catch-up rounds, which resend the objects that changed during the transfer.

After that, the learner joins the ack set, and all remaining changes are sent in one final piece.
"""


class SnapshotPiece(msgspec.Struct, frozen=True):
    """One message of a snapshot. In ``items``, None marks a deleted key.

    Only the final piece has a ``base``: the log sequence number as of which the snapshot is
    complete.
    """

    sender: Member
    to: Member
    bucket: Any
    session: SyncSession
    index: int
    items: dict[bytes, Any]
    base: int | None
    revision: int
    """The etcd revision of the primary's bucket record when the snapshot started."""


class SimProcess(Audited, Protocol):
    """The node process interface that a snapshot's sender and receiver use."""

    world: World
    auditor: Auditor
    copiers: dict[int, SimCopier]
    students: dict[int, Student]

    @property
    def objects(self) -> SimObjects: ...

    def send(self, to: Member, what: str, *arguments: Any) -> None: ...


class SimCopier:
    """Sends a bucket's snapshot from the primary to a learner (a new replica)."""

    def __init__(self, life: SimProcess, copy: Copy) -> None:
        self.life = life
        self.bucket = copy.bucket
        self.to = copy.to
        self.session = copy.session
        self._revision = life.replicas.by_bucket[copy.bucket].revision
        self._index = -1
        self._rounds = 0
        self._tries = 0
        self._sent_ns = 0
        self._piece: SnapshotPiece | None = None
        life.objects.store.take_changes(copy.bucket, watch=True)
        self._keys = sorted(life.objects.content(copy.bucket))
        life.world.note(life.me, "copies", copy.bucket, "to", copy.to, copy.session)
        self._next()

    def _over(self) -> bool:
        replica = self.life.replicas.get(self.bucket)
        return replica is None or replica.copying is None or replica.copying.session != self.session

    def _end(self) -> None:
        if self.life.copiers.get(self.bucket) is self:
            del self.life.copiers[self.bucket]
            self.life.objects.store.take_changes(self.bucket, watch=False)
            self.life.replicas.copy_failed(self.bucket, self.session, self.life.now)

    def _next(self) -> None:
        """Sends the next piece."""
        objects = self.life.objects
        base: int | None = None
        if not self._keys:
            self._keys = sorted(set(objects.store.take_changes(self.bucket, watch=True) or ()))
            self._rounds += 1
            if self._index >= 0 and (len(self._keys) < 2 or self._rounds > ROUNDS_MAX):
                base = self.life.replicas.copy_cut(self.bucket, self.session, self.life.now)
                if base is None:
                    self._end()
                    return
        count = len(self._keys) if base is not None else 1
        keys, self._keys = self._keys[:count], self._keys[count:]
        store = objects.content(self.bucket)
        self._index += 1
        self._tries = 0
        self._piece = SnapshotPiece(
            self.life.me,
            self.to,
            self.bucket,
            self.session,
            self._index,
            {key: store.get(key) for key in keys},
            base,
            self._revision,
        )
        self._send()

    def _send(self) -> None:
        assert self._piece is not None
        self._tries += 1
        self._sent_ns = self.life.now
        self.life.send(self.to, "take_piece", self._piece)

    def acknowledged(self, index: int) -> None:
        if self._over():
            self._end()
        elif index == self._index and self._piece is not None:
            if self._piece.base is None:
                self._next()
            else:
                del self.life.copiers[self.bucket]
                self.life.objects.store.take_changes(self.bucket, watch=False)
                self.life.replicas.copy_done(self.bucket, self.session, self.life.now)

    def tick(self, now: int) -> None:
        if self._over():
            self._end()
        elif now - self._sent_ns > measures.PIECE_TIMEOUT_NS:
            if self._tries < measures.PIECE_TRIES_MAX:
                self._send()
            else:
                self._end()


class Student:
    """Receives a bucket's snapshot on a learner (a new replica)."""

    def __init__(self, life: SimProcess, piece: SnapshotPiece, before: Student | None) -> None:
        if before and before.session > piece.session:
            raise InvariantViolation(f"learning: {life.me} goes back to {piece.session} (I11)")
        if life.replicas.by_bucket[piece.bucket].revision < piece.revision:
            raise InvariantViolation(f"learning: {life.me} may yet hear that it is out (I11)")
        self.life = life
        self.bucket = piece.bucket
        self.session: SyncSession = piece.session
        self._next = 0
        self._last_seen_ns = life.now
        self._complete = False

    def take(self, piece: SnapshotPiece) -> None:
        """Applies and acknowledges the next piece. A duplicate is only acknowledged again."""
        self._last_seen_ns = self.life.now
        if piece.index > self._next:
            return
        if piece.index == self._next and not self._complete and not self._put(piece):
            return
        self.life.send(
            piece.sender, "take_piece_ack", self.bucket, piece.sender, self.session, piece.index
        )

    def _put(self, piece: SnapshotPiece) -> bool:
        self.life.objects.learn(self.bucket, piece.items, self.life.now)
        self._next += 1
        if piece.base is not None:
            life = self.life
            if not life.replicas.learned(self.bucket, self.session, piece.base, life.now):
                return False
            self._complete = True
            life.auditor.compare(life, self.bucket)
        return True

    def tick(self, now: int) -> None:
        late = now - self._last_seen_ns > measures.PIECE_TIMEOUT_NS * measures.PIECE_TRIES_MAX * 2
        if late and not self._complete:
            del self.life.students[self.bucket]
            self.life.replicas.stop_learning(self.bucket, self.session, now)
