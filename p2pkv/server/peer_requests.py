"""Operations from the primaries of buckets that this node has a copy of."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import compress, islice

from p2pkv.errors import ProtocolError
from p2pkv.protocol import wire
from p2pkv.protocol.replica_messages import OpKind
from p2pkv.protocol.responses import Response
from p2pkv.protocol.wire import Checksums, Fault, Kind
from p2pkv.replicas.state_machine import Journal
from p2pkv.server.admission import Admission
from p2pkv.server.answers import Frames, Handler
from p2pkv.server.arrival_checksums import Arrivals
from p2pkv.server.peer_memory import Neighbours
from p2pkv.server.sessions import Session
from p2pkv.store.objects import Object
from p2pkv.store.store import Store


class Receiving:
    """Receives values, from messages or from a neighbour's memory, and acknowledges."""

    def __init__(self, admission: Admission, arrivals: Arrivals, journal: Journal) -> None:
        self._admission = admission
        self._arrivals = arrivals
        self._journal = journal
        self._store: Store = journal.store
        self.neighbours = Neighbours(journal.store.arena)

    @property
    def handlers(self) -> Mapping[Kind, Handler]:
        """What primaries ask of copies."""
        return {Kind.REPLICATE: self._replicate, Kind.STAGE: self._stage}

    def _stage(self, session: Session, body: wire.Stage, frames: Frames, now: int) -> Response:
        return Kind.STAGED, self._journal.oversized.take(body, session.member, frames, now), ()

    def _replicate(
        self, session: Session, body: wire.Replicate, frames: Frames, now: int
    ) -> Response:
        if body.offsets and not frames:
            return self._pull(session, body, now)
        arriving = Arriving(self, session, body, now)
        sizes = [len(view) for view in arriving.views]
        try:
            values = wire.gathered(frames, sizes)
        except ProtocolError:
            arriving.abort()
            raise
        for view, value in zip(arriving.views, values, strict=True):
            at = 0
            for part in value if isinstance(value, tuple) else (value,):
                view[at : at + len(part)] = part
                at += len(part)
        try:
            return arriving.finish(now)
        except Exception:
            arriving.abort()
            raise

    def _pull(self, session: Session, body: wire.Replicate, now: int) -> Response:
        """Operations whose values lie in the memory of their sender: nothing has yet to come."""
        if any(_inline_sizes(body)):
            raise ProtocolError("the payload is missing")
        staged = self.stage(session, body, now)
        try:
            return self.finish(session, body, staged, now)
        except Exception:
            self._store.abort_batch([item for item in staged if item is not None])
            raise

    def stage(self, session: Session, body: wire.Replicate, now: int) -> Sequence[Object | None]:
        """Room for the value of each operation, where it has one and there is room.

        There is none for those that will not be taken: nothing here makes way for them.
        """
        member, prepares = session.member, body.prepares
        if member is None:
            raise ProtocolError("only nodes replicate")
        if body.staged:
            return [self._journal.oversized.claim(member, prepares)]
        follows = self._journal.replicas.follows
        taken = [prepare for prepare in prepares if follows(member, prepare)]
        ops = [op for prepare in taken for op in prepare.ops]
        if len(ops) == len(taken):
            buckets = [prepare.bucket for prepare in taken]
        else:
            buckets = [prepare.bucket for prepare in taken for _ in prepare.ops]
        staged = self._journal.stage(buckets, ops, now)
        if len(taken) == len(prepares):
            return staged
        rest = iter(staged)
        return [
            next(rest) if follows(member, prepare) else None
            for prepare in prepares
            for _ in prepare.ops
        ]

    def finish(
        self, session: Session, body: wire.Replicate, staged: Sequence[Object | None], now: int
    ) -> Response:
        """All bytes are there, or in the memory of the sender: into the logs with it."""
        member, journal, prepares = session.member, self._journal, body.prepares
        assert member is not None
        elsewhere = _elsewhere(body, staged)
        if elsewhere[0] and not self.neighbours.pull(member, body.source, *elsewhere):
            self._store.abort_batch([item for item in staged if item is not None])
            return self._admission.refuse(
                Fault.NOT_READY, "values in another memory cannot be read"
            )
        corrupt = self._arrivals.corrupt_among(staged, Checksums.SENT)
        if corrupt:
            staged = [None if item in corrupt else item for item in staged]
        self._store.seal_batch(filter(None, staged))
        rest = iter(staged)
        values = [list(islice(rest, len(prepare.ops))) for prepare in prepares]
        if None in staged:
            follows = journal.replicas.follows
            taken = [i for i, prepare in enumerate(prepares) if follows(member, prepare)]
            journal.give_up_unstaged([prepares[i] for i in taken], [values[i] for i in taken])
        acks = journal.replicas.take_prepares(member, prepares, values, now)
        journal.wake()
        return Kind.REPLICATED, wire.Replicated(journal.tell_no_room(acks)), ()

    def begin(self, session: Session, body: wire.Replicate, size: int, now: int) -> Arriving | None:
        """Operations whose values have yet to come: where they go in the arena."""
        try:
            if session.member is None or sum(_inline_sizes(body)) != size:
                return None
        except ProtocolError:
            return None
        return Arriving(self, session, body, now)


class Arriving:
    """Operations from a primary whose values are arriving; as Filling of ``writes``."""

    __slots__ = ("_body", "_items", "_receiving", "_session", "_staged", "views")

    def __init__(
        self, receiving: Receiving, session: Session, body: wire.Replicate, now: int
    ) -> None:
        sizes = _inline_sizes(body)
        if sum(sizes) > receiving._admission.limits.message_bytes_max:
            raise ProtocolError("values over message_bytes_max")
        self._receiving = receiving
        self._session = session
        self._body = body
        self._staged = receiving.stage(session, body, now)
        self._items = [item for item in self._staged if item is not None]
        receiving._store.hold_batch(self._items)
        arena = receiving._store.arena.view
        ops = [op for prepare in body.prepares for op in prepare.ops]
        puts = [
            (op, item) for op, item in zip(ops, self._staged, strict=True) if op.kind == OpKind.PUT
        ]
        offsets = body.offsets or [0] * len(puts)
        self.views = [
            memoryview(bytearray(op.size))
            if item is None
            else arena[item.offset : item.offset + item.size]
            for (op, item), offset in zip(puts, offsets, strict=True)
            if not (offset or body.staged)
        ]

    def finish(self, now: int) -> Response:
        """All bytes are there, or in the memory of the sender. To be aborted if this raises."""
        self.views = []
        response = self._receiving.finish(self._session, self._body, self._staged, now)
        self._receiving._store.release_batch(self._items)
        return response

    def abort(self) -> None:
        """They will not come."""
        self.views = []
        self._receiving._store.abort_batch(self._items)
        self._receiving._store.release_batch(self._items)


def _elsewhere(
    body: wire.Replicate, staged: Sequence[Object | None]
) -> tuple[Sequence[Object], Sequence[int], Sequence[int]]:
    """The objects whose values lie in the sender's memory; where, and which versions."""
    offsets, versions = body.offsets, body.versions
    if not offsets:
        return (), (), ()
    if len(staged) > len(offsets):
        ops = [op for prepare in body.prepares for op in prepare.ops]
        staged = [item for op, item in zip(ops, staged, strict=True) if op.kind == OpKind.PUT]
    items = [item for item, at in zip(staged, offsets, strict=True) if at and item is not None]
    if len(items) < len(offsets):
        here = [bool(at) and i is not None for i, at in zip(staged, offsets, strict=True)]
        offsets, versions = list(compress(offsets, here)), list(compress(versions, here))
    return items, offsets, versions


def _inline_sizes(body: wire.Replicate) -> list[int]:
    """Sizes of the values in the payload. Raises ProtocolError for a message that cannot be."""
    for prepare in body.prepares:
        if prepare.origins and len(prepare.origins) != len(prepare.ops):
            counts = f"{len(prepare.origins)} origins for {len(prepare.ops)} operations"
            raise ProtocolError(f"bucket {prepare.bucket}: {counts}")
    if body.staged:
        if body.offsets or body.versions:
            raise ProtocolError("what was staged lies nowhere else")
        return []
    sizes = [op.size for p in body.prepares for op in p.ops if op.kind == OpKind.PUT]
    if not body.offsets:
        return sizes
    if not len(body.offsets) == len(body.versions) == len(sizes) or body.source is None:
        raise ProtocolError(f"{len(body.offsets)} places for {len(sizes)} values")
    return [size for size, offset in zip(sizes, body.offsets, strict=True) if not offset]
