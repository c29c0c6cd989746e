"""What a node does with a request. Knows no transport: decoded request in, body and views out.

ZeroMQ, in-process callers and the data connections share it. Everything runs to its end in one call
on the node's event loop, so no handler ever sees another's half-done work.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from p2pkv.clock import seconds
from p2pkv.config import Limits, NodeConfig, default
from p2pkv.errors import ProtocolError
from p2pkv.protocol import wire
from p2pkv.protocol.responses import Deferred, Response
from p2pkv.protocol.wire import Checksums, Fault, Kind
from p2pkv.replicas.state_machine import Journal
from p2pkv.server.admission import Admission
from p2pkv.server.allocations import Allocating
from p2pkv.server.answers import Frames, Handler
from p2pkv.server.arrival_checksums import Arrivals
from p2pkv.server.native_prepares import UsualPrepares
from p2pkv.server.native_puts import UsualPuts
from p2pkv.server.peer_requests import Arriving, Receiving
from p2pkv.server.quarantine import Quarantine
from p2pkv.server.reads import Reading
from p2pkv.server.reservations import Rooms
from p2pkv.server.sessions import Session, Sessions
from p2pkv.server.shared_extents import Sharing
from p2pkv.server.writes import Filling, Writing

BUCKETS_IN_TURN = 256
"""So many buckets one SCAN or DELETE_RANGE goes through before others have their turn. The answer
says how far it came, and its client goes on from there."""


class Handlers:
    """The operations of a node on its store, each kind of request with the part that answers it.

    ``may_serve(now)`` is the self-fence rule, asked at every request. ``extra`` answers the kinds
    that concern the node as a whole. An answer that other nodes have a say in is a ``Deferred``.
    ``arriving`` says which values are compared with their checksums before they are kept.
    ``view_quota_bytes``: what one client may look at in the arena (0: a quarter of it).
    ``quarantine_ns``: how long memory waits that a client on another host may still write to.
    ``one_sided``: whether such clients can write to the arena at all.
    """

    def __init__(
        self,
        journal: Journal,
        sessions: Sessions,
        limits: Limits,
        bucket_count: int,
        may_serve: Callable[[int], bool],
        extra: Mapping[Kind, Handler],
        arriving: Checksums = Checksums.NONE,
        view_quota_bytes: int = 0,
        quarantine_ns: int = seconds(default(NodeConfig, "ucx_quarantine_s")),
        one_sided: bool = True,
    ) -> None:
        store = journal.store
        self._journal = journal
        self.requests: dict[int, int] = {}
        """How many came, by kind."""
        self.admission = Admission(journal.replicas, limits, bucket_count, may_serve)
        self.arrivals = Arrivals(store, arriving)
        self.sharing = Sharing(
            self.admission, store, sessions, Quarantine(store, quarantine_ns), view_quota_bytes
        )
        self.reading = Reading(self.admission, self.sharing, store, sessions)
        self.writing = Writing(self.admission, self.arrivals, journal, sessions)
        self.allocating = Allocating(
            self.admission, self.sharing, self.arrivals, journal, sessions, one_sided
        )
        self.receiving = Receiving(self.admission, self.arrivals, journal)
        self._kinds: dict[int, Handler] = {Kind.PING: lambda *_: (Kind.PONG, wire.Empty(), ())}
        self.rooms = Rooms(self.admission, self.arrivals, self.writing, journal)
        for part in (self.reading, self.writing, self.allocating, self.receiving, self.rooms):
            self.answer_also(part.handlers)
        self.answer_also(extra)

    def answer_also(self, extra: Mapping[Kind, Handler]) -> None:
        """Let others answer these kinds of requests."""
        for kind, handler in extra.items():
            self._kinds[kind] = handler

    def usual_puts(self, revision: Callable[[], int]) -> UsualPuts:
        """What takes puts of data connections without any handler, where it can."""
        return UsualPuts(self._journal, self.rooms, self.admission, revision)

    def usual_prepares(self, revision: Callable[[], int]) -> UsualPrepares:
        """The same for operations of primaries."""
        return UsualPrepares(
            self._journal, self.receiving.neighbours, self.admission.limits, revision
        )

    def handle(
        self, session: Session, kind: int, request: int, body: Any, frames: Frames, now: int
    ) -> Response | Deferred:
        """Answer one request. A repeated write gets the answer of its first time."""
        session.last_seen = now
        handler = self._kinds.get(kind)
        if handler is None:
            return self.refuse(Fault.BAD_REQUEST, f"{Kind(kind).name} is not a request")
        self.count(kind)
        mutating = kind in wire.MUTATING
        if mutating:
            known = session.answers.get(request)
            if known is not None:
                return known
            if 0 < request <= session.forgotten:
                return self.refuse(Fault.FORGOTTEN, "the answer of this write is no longer kept")
        try:
            if kind in (Kind.SCAN, Kind.DELETE_RANGE):
                body = _in_turn(body)
            answer = handler(session, body, frames, now)
        except ProtocolError as e:
            return self.refuse(Fault.BAD_REQUEST, str(e))
        if mutating:
            session.remember(request, answer)
        return answer

    def begin(
        self, session: Session, kind: int, request: int, body: Any, size: int, now: int
    ) -> Filling | Arriving | None:
        """A request whose ``size`` payload bytes have yet to come: where they go in the arena.

        None: they are to be received elsewhere, and given to ``handle``.
        """
        session.last_seen = now
        begun: Filling | Arriving | None = None
        if kind == Kind.PUT:
            begun = self.writing.begin(session, request, body, size, now)
        elif kind == Kind.REPLICATE:
            begun = self.receiving.begin(session, body, size, now)
        if begun is not None:
            self.count(kind)
        return begun

    def count(self, kind: int) -> None:
        """One more request of this kind."""
        self.requests[kind] = self.requests.get(kind, 0) + 1

    def refuse(self, fault: Fault, message: str) -> Response:
        """The answer to a request that is not run."""
        return self.admission.refuse(fault, message)


def _in_turn(body: Any) -> Any:
    """What is done at once of a request that goes through buckets. Raises ProtocolError."""
    buckets = body.buckets
    if len(set(buckets)) < len(buckets):
        raise ProtocolError(f"{len(buckets)} buckets, some of them more than once")
    if len(buckets) <= BUCKETS_IN_TURN:
        return body
    return msgspec.structs.replace(body, buckets=buckets[:BUCKETS_IN_TURN])
