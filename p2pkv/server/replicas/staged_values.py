"""Replicates a value larger than a message: sends it in pieces, and then its log entry.

    primary                                       backup
      | STAGE(bucket, epoch, seq, start 0)  ------> |  allocates the value
      | <--------------------------- STAGED(filled) |
      | STAGE(start filled) + bytes ------------> |  appends to what it has
      | <--------------------------- STAGED(filled) |
      | REPLICATE(staged) ------------------------> |  prepares the operation

A value is identified by the epoch and sequence number of its operation. Each response reports how
many bytes have arrived, so a primary that lost a response or its connection resumes from that
offset. A staged value is not part of the log: nothing is committed or acknowledged until the backup
has *prepared* the operation, that is, appended it to its log. The backup frees the value when it no
longer follows that epoch, when another value of the bucket is staged, when nothing has arrived for
``IDLE_NS``, or to stay within ``VALUES_MAX``.

Nothing is staged on a backup while it pulls values from the primary's memory, by RDMA or on the
same host. This module uses no network and no clock.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from p2pkv.clock import SECOND_NS, Clock
from p2pkv.errors import ProtocolError
from p2pkv.protocol import wire
from p2pkv.protocol.arena_layout import ObjectState
from p2pkv.protocol.replica_messages import SOFT_PIN_SHIFT, OpKind, Prepare
from p2pkv.protocol.requests import Exchange, Operation, Reply, Request, RequestResult
from p2pkv.protocol.wire import Kind, Status
from p2pkv.replication import Replica
from p2pkv.server.replicas.snapshots import allocate
from p2pkv.store.objects import Object
from p2pkv.store.store import Store
from p2pkv.types import Member

WAVE = 2
"""The number of pieces of a value that are in flight together (a *wave*)."""
PIECES_PER_MESSAGE = 4
"""The largest piece is the size limit of a message divided by this."""
PIECE_MIN = 256 << 10
"""The size of the first pieces. They grow only on a fast link, so that progress stays visible."""
WAVE_SILENCE_NS = 5 * SECOND_NS
"""A wave is aborted when no byte has moved for this long."""
WAVE_NS = SECOND_NS // 4
"""Pieces grow after a wave that took less than this, and shrink after one that took four times as
long.
"""
VALUES_MAX = 8
"""The most values that one primary may stage concurrently. At the limit, a new value replaces the
value that has been idle longest.
"""
IDLE_NS = 30 * SECOND_NS


def send_staged(
    to: Member,
    prepare: Prepare,
    value: memoryview,
    piece_bytes: int,
    still: Callable[[int], bool],
    clock: Clock,
) -> Operation[bool]:
    """Stages the value of ``prepare``, which is one PUT, at ``to``.

    Returns True if the operation may be prepared: the value is there, or ``to`` has no memory for
    it and continues without it. Returns False if staging has to be retried later. ``still(filled)``
    is called after each advance, and returns False to stop.
    """
    # The first piece is empty. It makes the backup allocate the value, and report the offset from
    # which to resume.
    filled, pieces = 0, [(0, 0)]
    size = min(PIECE_MIN, piece_bytes)
    while True:
        requests = [_request(to, prepare, value, at, n) for at, n in pieces]
        began = clock()
        responses = yield Exchange.between_nodes(requests, began, WAVE_SILENCE_NS)
        took = clock() - began
        staged = [_staged(response) for response in responses]
        if any(s is not None and s.status == Status.OUT_OF_MEMORY for s in staged):
            return True
        reached = max((s.filled for s in staged if s is not None and not s.status), default=-1)
        is_query = pieces == [(0, 0)]
        if not (reached > filled or (is_query and reached == 0)) or not still(reached):
            return False
        filled = reached
        if filled >= len(value):
            return True
        if took < WAVE_NS:
            size = min(4 * size, piece_bytes)
        elif took > 4 * WAVE_NS:
            size = min(max(size // 4, PIECE_MIN), piece_bytes)
        starts = range(filled, min(len(value), filled + WAVE * size), size)
        pieces = [(at, min(size, len(value) - at)) for at in starts]


def _request(to: Member, prepare: Prepare, value: memoryview, at: int, length: int) -> Request:
    body = wire.Stage(prepare.bucket, prepare.epoch, prepare.first, prepare.ops[0], at)
    return Request(to, Kind.STAGE, body, [value[at : at + length]] if length else [])


def _staged(response: RequestResult) -> wire.Staged | None:
    known = isinstance(response, Reply) and response.kind == Kind.STAGED
    return response.body if known else None  # type: ignore[union-attr]


class _Value:
    """A value that is being staged. ``item`` is None if there was no memory for it."""

    __slots__ = ("epoch", "filled", "item", "sender", "seq", "touched_ns")

    def __init__(self, sender: Member, epoch: int, seq: int, item: Object | None) -> None:
        self.sender = sender
        self.epoch = epoch
        self.seq = seq
        self.item = item
        self.filled = 0
        self.touched_ns = 0

    def is_of(self, sender: Member, epoch: int, seq: int) -> bool:
        return (self.epoch, self.seq, self.sender) == (epoch, seq, sender)


class Oversized:
    """Holds the values that primaries are staging on this backup, at most one per bucket."""

    def __init__(self, store: Store, replica_of: Callable[[int], Replica | None]) -> None:
        self._store = store
        self._replica_of = replica_of
        self._values: dict[int, _Value] = {}
        self.staged_bytes = 0
        """The total size of all pieces that were accepted."""

    def __len__(self) -> int:
        return len(self._values)

    def take(
        self, body: wire.Stage, sender: Member | None, frames: Sequence[wire.Buffer], now: int
    ) -> wire.Staged:
        """Stores one piece from a primary, and reports how many bytes of the value are here.

        Raises ProtocolError if the piece does not fit its operation.
        """
        op, length = body.op, sum(memoryview(frame).nbytes for frame in frames)
        if op.kind != OpKind.PUT or body.start + length > op.size:
            raise ProtocolError(f"bytes {body.start} to {body.start + length} of {op}")
        if sender is None or not self._expected(sender, body.bucket, body.epoch, body.seq):
            return wire.Staged(Status.CONFLICT)
        if (value := self._value_of(body, sender)) is None:
            if body.start:
                # A response with nothing filled makes the primary begin again.
                return wire.Staged(Status.OK)
            value = self._begin(body, sender, now)
        value.touched_ns = now
        if value.item is None:
            return wire.Staged(Status.OUT_OF_MEMORY)
        if value.item.size != op.size:
            raise ProtocolError(f"operation {body.seq} had {value.item.size} bytes before")
        if body.start <= value.filled:
            at = value.item.offset + body.start
            for frame in frames:
                self._store.write(at, frame)
                at += memoryview(frame).nbytes
            self.staged_bytes += length
            self._store.note_progress([value.item], now)
            value.filled = max(value.filled, body.start + length)
        return wire.Staged(Status.OK, value.filled)

    def continued_by(self, body: wire.Stage, sender: Member | None) -> Object | None:
        """Returns the staged object if ``body`` starts at its fill offset, and otherwise None.

        If the piece stalls and is retried on another connection, both connections write the same
        bytes, which is harmless.
        """
        value = self._value_of(body, sender) if sender else None
        return value.item if value and body.start == value.filled else None

    def begins(self, body: wire.Stage, sender: Member | None) -> bool:
        """Returns True if ``take`` would allocate a value for this piece."""
        if sender is None or body.start or self._value_of(body, sender):
            return False
        return self._expected(sender, body.bucket, body.epoch, body.seq)

    def _value_of(self, body: wire.Stage, sender: Member) -> _Value | None:
        value = self._values.get(body.bucket)
        if value is None or self._is_gone(value) or not value.is_of(sender, body.epoch, body.seq):
            return None
        return value

    def claim(self, sender: Member | None, prepares: Sequence[Prepare]) -> Object | None:
        """Returns the staged value of the one PUT in ``prepares``, or None if it did not fit.

        The caller owns the object from here on. Raises ProtocolError if the value is not here in
        full.
        """
        kinds = [[op.kind for op in prepare.ops] for prepare in prepares]
        if sender is None or kinds != [[OpKind.PUT]]:
            raise ProtocolError("a staged value must be prepared alone, and by its primary")
        prepare = prepares[0]
        value = self._values.get(prepare.bucket)
        if (
            value is None
            or self._is_gone(value)
            or not value.is_of(sender, prepare.epoch, prepare.first)
        ):
            raise ProtocolError(f"operation {prepare.first} was not staged here")
        size = prepare.ops[0].size
        if value.item is not None and not value.filled == value.item.size == size:
            raise ProtocolError(f"{value.filled} of {size} bytes were staged here")
        if value.item is not None and value.item.key != prepare.ops[0].key:
            raise ProtocolError(f"operation {prepare.first} was staged for another key")
        del self._values[prepare.bucket]
        return value.item

    def reap(self, now: int) -> None:
        """Frees the staged values that will not be prepared any more."""
        for bucket, value in list(self._values.items()):
            idle = now - value.touched_ns > IDLE_NS
            if (
                idle
                or self._is_gone(value)
                or not self._expected(value.sender, bucket, value.epoch, value.seq)
            ):
                self._forget(bucket)

    def _is_gone(self, value: _Value) -> bool:
        """Returns True if the store took the value's memory back, as when it drops the bucket."""
        return (
            value.item is not None and self._store.state_of(value.item) is not ObjectState.ALLOCATED
        )

    def _expected(self, sender: Member, bucket: int, epoch: int, seq: int) -> bool:
        replica = self._replica_of(bucket)
        return replica is not None and replica.may_stage(sender, epoch, seq)

    def _begin(self, body: wire.Stage, sender: Member, now: int) -> _Value:
        self._forget(body.bucket)
        of_sender = [b for b, v in self._values.items() if v.sender == sender]
        if len(of_sender) >= VALUES_MAX:
            self._forget(min(of_sender, key=lambda b: self._values[b].touched_ns))
        op = body.op
        soft_pin_s = int.from_bytes(op.extra[:4], "little")
        entry = wire.Entry(op.key, op.size, op.ttl_ms, op.flags | soft_pin_s << SOFT_PIN_SHIFT)
        [item] = allocate(self._store, body.bucket, [entry], now)
        value = self._values[body.bucket] = _Value(sender, body.epoch, body.seq, item)
        return value

    def _forget(self, bucket: int) -> None:
        value = self._values.pop(bucket, None)
        if value is not None and value.item is not None:
            self._store.abort_batch([value.item])
