"""Receives a bucket's snapshot on a new replica (a *learner*). No network, no clock.

``server/replicas/snapshots.py`` describes the protocol, and implements the primary's side.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence

from p2pkv.clock import SECOND_NS
from p2pkv.protocol import wire
from p2pkv.protocol.replica_messages import HARD_PIN, PIN_FOLLOWS, SOFT_PIN, SyncSession
from p2pkv.protocol.wire import Status
from p2pkv.server.replicas.local_replicas import Replicas
from p2pkv.server.replicas.snapshot_writer import Incoming, Placed
from p2pkv.store.objects import CLIENT_PIN, Object, Presence, Tombstones
from p2pkv.store.store import Store
from p2pkv.types import BucketId, Member

EARLY_PIN_NS = 10 * SECOND_NS
"""How long after its snapshot a value stays pinned, if the pin that was to follow does not come.
The time starts again while the bucket has yet to change its primary."""


class SnapshotReceiver:
    """Stores the pieces of snapshots, and follows each attempt from its first piece to its last.

    If ``check`` is set, values are compared with their checksums as they arrive. ``pins_of``
    returns the owner and key of each pin from ``pin()`` in a bucket.
    """

    def __init__(
        self,
        store: Store,
        replicas: Replicas,
        check: bool = False,
        pins_of: Callable[[int], Iterable[tuple[bytes, bytes]]] = lambda _: (),
    ) -> None:
        self._pins_of = pins_of
        self._awaiting_pins: deque[tuple[int, Incoming]] = deque()
        self.in_flight: dict[int, Incoming] = {}
        self.corrupt_arrivals = 0
        """The number of pieces that arrived with a wrong checksum."""
        self.rdma_bytes = self.tcp_bytes = 0
        """The bytes of values that were pulled by RDMA, and those that came in messages."""
        self._store = store
        self._replicas = replicas
        self._check = check

    def take(
        self,
        body: wire.Snapshot,
        sender: Member | None,
        frames: Sequence[wire.Buffer],
        now: int,
        pulled: Sequence[Object | None] | None = None,
    ) -> wire.SnapshotAck:
        """Stores one piece of a snapshot and returns its acknowledgement.

        The values are in ``frames``, or else have been ``pulled`` into the objects of ``allocate``.
        Raises ProtocolError if the piece is malformed.
        """
        dropped, unfitted, status = 0, 0, Status.CONFLICT
        if (learned := self._attempt_of(body, sender, now)) is not None:
            before = learned.dropped, learned.unfitted
            status = learned.take(body, frames, now, pulled)
            dropped, unfitted = learned.dropped - before[0], learned.unfitted - before[1]
            self.corrupt_arrivals += status is Status.CORRUPT
            if status is not Status.DEFERRED:
                self.tcp_bytes += sum(memoryview(frame).nbytes for frame in frames)
            self.rdma_bytes += sum(item.size for item in pulled or () if item)
            if body.last and not status and not self._complete(learned, body.base, now):
                status = Status.CONFLICT
        elif sender is not None and body.seq == 0:
            status = self._why_not(body, SyncSession(body.epoch, body.nonce), sender)
        return wire.SnapshotAck(body.bucket, body.nonce, body.seq, status, dropped, unfitted)

    def place(self, body: wire.Snapshot, sender: Member, size: int, now: int) -> Placed | None:
        """Returns the buffers for a piece's payload, if some of it goes straight into the arena."""
        learned = self._attempt_of(body, sender, now)
        if learned is None or not learned.expects(body.seq) or learned.is_writing:
            return None
        return learned.place(body.entries, size, now)

    def allocate(
        self, body: wire.Snapshot, sender: Member, now: int
    ) -> list[Object | None] | wire.SnapshotAck:
        """Allocates the objects into which the caller pulls a piece's values by RDMA.

        For a duplicate, deferred or rejected piece, it returns the acknowledgement instead. The
        caller must abort the objects that ``take`` does not commit.
        """
        learned = self._attempt_of(body, sender, now)
        if learned is None or not learned.expects(body.seq) or learned.is_writing:
            return self.take(body, sender, (), now)
        made = learned.allocate(body.entries, now)
        if made is None:
            return wire.SnapshotAck(body.bucket, body.nonce, body.seq, Status.DEFERRED)
        return made

    def _attempt_of(self, body: wire.Snapshot, sender: Member | None, now: int) -> Incoming | None:
        """Returns the valid attempt that a piece belongs to or begins, or None."""
        session, learned = SyncSession(body.epoch, body.nonce), self.in_flight.get(body.bucket)
        if learned is None or learned.session != session or learned.source != sender:
            learned = self._begin(body, sender, session, now) if body.seq == 0 else None
        if learned is not None and not learned.complete and body.bucket in self._store.backlog:
            return None
        return learned if learned is not None and self._still(learned) else None

    def take_offer(self, body: wire.Offer, sender: Member, now: int) -> wire.Statuses:
        """Reports which of the offered key versions this node already has, as OK or MISS for each.

        During a snapshot, unverified disk blocks with a matching write stamp become valid again,
        and an extra OUT_OF_MEMORY status is appended if the node's capacity is used up.
        """
        learned, tier = self.in_flight.get(body.bucket), self._store.tier
        is_learning = (
            learned is not None
            and (learned.session, learned.source) == (body.session, sender)
            and self._still(learned)
        )
        if tier and is_learning:
            for key, stamp in body.stamps.items():
                tier.confirm(body.bucket, key, stamp)
        found = self._store.presence([body.bucket] * len(body.stamps), list(body.stamps), now)
        rows = zip(
            self._lasting(found) if is_learning else found, body.stamps.values(), strict=True
        )
        statuses = [Status.OK if p and p.stamp == s else Status.MISS for p, s in rows]
        if body.session and self._is_full():
            statuses.append(Status.OUT_OF_MEMORY)
        return wire.Statuses(bytes(statuses))

    def take_values_offer(self, body: wire.OfferValues, sender: Member, now: int) -> wire.Statuses:
        """Revalidates values from before a restart that match the primary's versions.

        Returns OK for each offered value that the primary need not send, and MISS for the others.
        """
        if not self._expects(body, sender):
            return wire.Statuses(b"")
        store, bucket = self._store, body.bucket
        offered = [entry for entry in body.entries if entry.size >= 0]
        for entry in offered:
            if store.tier and not entry.ttl_ms:
                store.tier.confirm(bucket, entry.key, entry.stamp, entry.flags)
        if store.dormant:
            store.dormant.confirm(bucket, offered, now)
        found = store.presence([bucket] * len(body.entries), [e.key for e in body.entries], now)
        rows = zip(self._lasting(found), body.entries, strict=True)
        return wire.Statuses(bytes(Status.OK if _is_kept(*row) else Status.MISS for row in rows))

    def _is_full(self) -> bool:
        tier = self._store.tier
        if tier is None or not tier.disk.evicting or tier.has_room:
            return False
        stats = self._store.stats()
        return self._has_large_disk() or stats.free_bytes < stats.size_bytes // 16

    def _has_large_disk(self) -> bool:
        tier = self._store.tier
        shape = tier.disk.shape if tier else None
        return shape is not None and shape.segments * shape.segment_bytes > self._store.arena.size

    def _lasting(self, found: list[Presence | None]) -> list[Presence | None]:
        """Omits the values that are only on a disk which is smaller than the memory.

        That disk would overwrite them while the memory still has room, so they are sent again.
        """
        if self._has_large_disk():
            return found
        return [None if value and value.on_disk else value for value in found]

    def take_tombstones(self, body: wire.TombstonesAtCut, sender: Member) -> wire.Statuses:
        if not self._expects(body, sender):
            return wire.Statuses(bytes([Status.CONFLICT]))
        self._store.set_tombstones(body.bucket, Tombstones(body.since, body.bits))
        return wire.Statuses(bytes([Status.OK]))

    def _expects(self, body: wire.OfferValues | wire.TombstonesAtCut, sender: Member) -> bool:
        """Returns False for a late message, which would undo what a later piece has done."""
        learned = self.in_flight.get(body.bucket)
        return (
            learned is not None
            and (learned.session, learned.source) == (body.session, sender)
            and learned.expects(body.seq)
            and self._still(learned)
        )

    def _begin(
        self, body: wire.Snapshot, sender: Member | None, session: SyncSession, now: int
    ) -> Incoming | None:
        bucket = BucketId(body.bucket)
        if sender is None or not self._replicas.may_learn(bucket, session, sender):
            return None
        if bucket in self._store.backlog:
            return None  # Each further attempt would only add jobs.
        self._forget(bucket, now)
        self._replicas.begin_learning(bucket, session, now)
        learned = self.in_flight[bucket] = Incoming(
            self._store, bucket, sender, session, self._check, self.in_flight.values
        )
        return learned

    def _still(self, learned: Incoming) -> bool:
        """Returns True if the replica is still learning from this attempt."""
        replica = self._replicas.get(learned.bucket)
        return replica is not None and replica.learning == learned.session

    def _why_not(self, body: wire.Snapshot, session: SyncSession, sender: Member) -> Status:
        """Returns the status with which a first piece is rejected.

        It is NOT_PRIMARY if this node has not yet seen the record that makes ``sender`` the
        primary, MOVING while the store prepares the bucket, and otherwise CONFLICT.
        """
        replica = self._replicas.get(body.bucket)
        record = replica.record if replica else None
        if record is None or record.epoch < session.epoch or record.primary != sender:
            return Status.NOT_PRIMARY
        return Status.MOVING if body.bucket in self._store.backlog else Status.CONFLICT

    def _complete(self, learned: Incoming, base: int, now: int) -> bool:
        """Notifies the replica that all objects are here. Returns False if it rejects the copy.

        A repeat of the last piece gets the same response.
        """
        replica = self._replicas.get(learned.bucket)
        if replica is not None and replica.session == learned.session:
            return True
        return self._replicas.learned(learned.bucket, learned.session, base, now)

    def _forget(self, bucket: int, now: int) -> None:
        old = self.in_flight.pop(bucket, None)
        if old is not None:
            old.give_up_large()
            if old.pinned_early:
                self._awaiting_pins.append((now + EARLY_PIN_NS, old))

    def reap(self, now: int) -> None:
        """Forgets the attempts that are complete or no longer valid."""
        for bucket, learned in list(self.in_flight.items()):
            if learned.complete or not self._still(learned):
                self._forget(bucket, now)
        while self._awaiting_pins and self._awaiting_pins[0][0] <= now:
            _, ended = self._awaiting_pins.popleft()
            if self._is_still_moving(ended):
                self._awaiting_pins.append((now + EARLY_PIN_NS, ended))
            else:
                self._release_early_pins(ended)

    def _is_still_moving(self, ended: Incoming) -> bool:
        """Returns True before the handover, for which the primary first sends all its pins."""
        replica = self._replicas.get(ended.bucket)
        record = replica.record if replica and self._still(ended) else None
        return record is not None and record.assigned[:1] != (record.primary.node,)

    def _release_early_pins(self, ended: Incoming) -> None:
        """Unpins the values whose pins have ended before they could follow."""
        keys = ended.pinned_early.difference(key for _, key in self._pins_of(ended.bucket))
        for later in *self.in_flight.values(), *(each for _, each in self._awaiting_pins):
            if later.bucket == ended.bucket:
                keys -= later.pinned_early
        for item in filter(None, self._store.find_batch([ended.bucket] * len(keys), [*keys], 0)):
            if item.flags & CLIENT_PIN:
                self._store.repin(item, remove=CLIENT_PIN)


def _is_kept(found: Presence | None, offered: wire.Entry) -> bool:
    """Returns True if the offered value need not be sent. A pinned one must be in memory."""
    if found is None or found.stamp != offered.stamp:
        return False
    return not (found.on_disk and offered.flags & (HARD_PIN | SOFT_PIN | PIN_FOLLOWS))
