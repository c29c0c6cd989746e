"""Receives from primaries the replicated writes that the native threads do not handle.

These are mainly a connection's first writes, writes sent by ZeroMQ, and very large values.

A primary on the same host sends the locations of all but small values instead of their bytes. It
holds references to these values until it gets the response. If the primary has abandoned the
request in the meantime, a value may have been freed, which the receiver detects from the header
that precedes the value in the primary's memory. For values pulled by RDMA, this module only
allocates memory, since the event loop must not block on the network.
"""

from __future__ import annotations

from collections.abc import Mapping

from p2pkv.errors import ProtocolError
from p2pkv.protocol import wire
from p2pkv.protocol.replica_messages import HARD_PIN
from p2pkv.protocol.responses import Response
from p2pkv.protocol.wire import Checksums, Fault, Kind
from p2pkv.server.replicas.state_machine import Journal
from p2pkv.server.requests.admission import Admission
from p2pkv.server.requests.arrival_checksums import Arrivals
from p2pkv.server.requests.responses import Frames, Handler
from p2pkv.server.requests.sessions import Session
from p2pkv.store.objects import extent_bytes
from p2pkv.store.replication_log import Arrival
from p2pkv.transport.shared_memory import SharedArena
from p2pkv.types import Member


class ReplicatedWriteReceiver:
    """Receives replicated values from messages or shared memory, and acknowledges them."""

    def __init__(self, admission: Admission, arrivals: Arrivals, journal: Journal) -> None:
        self._admission = admission
        self._arrivals = arrivals
        self._journal = journal

    @property
    def handlers(self) -> Mapping[Kind, Handler]:
        """The handlers of the requests that primaries send to their backups."""
        return {Kind.REPLICATE: self._replicate, Kind.STAGE: self._stage}

    def put_to_allocate(self, session: Session, body: wire.Stage, now: int) -> wire.Put | None:
        """Returns the put that a STAGE would allocate, if it would."""
        if not self._journal.oversized.begins(body, session.member):
            return None
        options = wire.PutOptions(hard_pin=bool(body.op.flags & HARD_PIN))
        return wire.Put([body.op.key], [body.op.size], options)

    def _stage(self, session: Session, body: wire.Stage, frames: Frames, now: int) -> Response:
        return Kind.STAGED, self._journal.oversized.take(body, session.member, frames, now), ()

    def _replicate(
        self, session: Session, body: wire.Replicate, frames: Frames, now: int
    ) -> Response:
        if session.member is None:
            raise ProtocolError("only nodes replicate")
        size = sum(memoryview(frame).nbytes for frame in frames)
        arrival = self.allocate(session.member, body, size, now)
        try:
            arrival.fill(frames)
            if body.source and body.offsets:
                memory = SharedArena.open(*body.source)
                if memory is None or not arrival.pull(memory.view):
                    why = "this node cannot read values from a peer's memory"
                    return self._admission.refuse(Fault.NOT_READY, why)
            if self._arrivals.policy >= Checksums.SENT:
                self._arrivals.corrupt_total += arrival.verify()
            return Kind.REPLICATED, arrival.accept(), ()
        finally:
            arrival.abort()

    def allocate(self, member: Member, body: wire.Replicate, size: int, now: int) -> Arrival:
        """Allocates memory for the values of a REPLICATE with ``size`` bytes of payload.

        Returns the ``Arrival`` that receives them. Raises ProtocolError.
        """
        journal, store = self._journal, self._journal.store
        if body.staged:
            return self._claim(member, body, size, now)
        for_us = (p for p in body.prepares if journal.replicas.follows(member, p.bucket, p.epoch))
        needed, backed = sum(extent_bytes(op.size) for p in for_us for op in p.ops), 0
        while True:  # Retry, since native threads may consume the newly allocated pages.
            store.take_pages(needed)
            arrival = Arrival(journal.logs, member, body, size, now)
            if not arrival.stalled or backed == (backed := store.stats().backed_bytes):
                return arrival
            arrival.abort()

    def _claim(self, member: Member, body: wire.Replicate, size: int, now: int) -> Arrival:
        journal, store = self._journal, self._journal.store
        staged = journal.oversized.claim(member, body.prepares)
        try:
            return Arrival(journal.logs, member, body, size, now, staged.ref if staged else 0)
        except ProtocolError:
            store.abort_batch([staged] if staged else [])
            raise
