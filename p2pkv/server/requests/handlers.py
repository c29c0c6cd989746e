"""Dispatches decoded requests to handlers, which return a response body and payload views.

This module is transport-independent, and serves both ZeroMQ and the data connections. Each handler
runs to completion in one call on the node's event loop, so it never sees another handler's partial
work. A handler that must wait, for example for other nodes, returns a ``Deferred`` response instead
of blocking. Native threads run concurrently, so a handler takes a reference to each value that it
reads.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from p2pkv.clock import seconds
from p2pkv.config import Limits, NodeConfig, default
from p2pkv.errors import ProtocolError
from p2pkv.protocol import wire
from p2pkv.protocol.permissions import EXPLANATIONS, Denial, denial_of
from p2pkv.protocol.responses import Deferred, Response, mapped
from p2pkv.protocol.tenants import Tenant
from p2pkv.protocol.wire import Checksums, Fault, Kind
from p2pkv.server.replicas.state_machine import Journal
from p2pkv.server.requests import responses
from p2pkv.server.requests.admission import Admission
from p2pkv.server.requests.allocations import AllocationHandlers
from p2pkv.server.requests.arrival_checksums import Arrivals
from p2pkv.server.requests.core import ServerCore
from p2pkv.server.requests.disk_requests import DiskRequests
from p2pkv.server.requests.events import Sealed
from p2pkv.server.requests.held_memory_quota import HeldMemoryExceeded
from p2pkv.server.requests.large_puts import LargePuts
from p2pkv.server.requests.oom_causes import OomCauses
from p2pkv.server.requests.peer_requests import ReplicatedWriteReceiver
from p2pkv.server.requests.pruning import Pruning
from p2pkv.server.requests.quarantine import Quarantine
from p2pkv.server.requests.ranges import Ranges
from p2pkv.server.requests.reads import ReadHandlers
from p2pkv.server.requests.responses import Frames, Handler
from p2pkv.server.requests.sessions import FORGOTTEN, Session, Sessions, Shared
from p2pkv.server.requests.shared_extents import SharedExtents
from p2pkv.server.requests.totals import Summing
from p2pkv.server.requests.traffic import Traffic
from p2pkv.server.requests.writes import WriteHandlers
from p2pkv.store.objects import Object
from p2pkv.types import Member

log = logging.getLogger("p2pkv.node")


class Handlers:
    """Maps each kind of request to the part of the node that handles it.

    ``may_serve(now)`` returns False while the node is fenced, and is checked for every request.
    ``extra`` has the handlers for node-wide requests such as STATS. A response that must wait for
    other nodes is a ``Deferred``.

    ``arriving`` selects the incoming values whose checksums are verified. ``view_quota_bytes``
    limits each client's zero-copy views; 0 means a quarter of the arena. ``one_sided`` is True if
    remote clients can write to the arena by UCX. ``quarantine_ns`` delays the reuse of memory that
    their late writes may still reach. ``Admission`` describes ``quorum_leased``.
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
        quorum_leased: Callable[[int, int], bool] = lambda bucket, now: False,
    ) -> None:
        store = journal.store
        self.sessions = sessions
        self.journal = journal
        self.core = ServerCore(journal.logs, sessions, limits, bucket_count, arriving)
        self.large_puts: LargePuts | None = None
        """Set by whoever runs the event loop."""
        self.requests: dict[int, int] = {}
        """The number of requests that came to these handlers, by kind."""
        self.traffic = Traffic()
        self.admission = Admission(journal.replicas, limits, bucket_count, may_serve, quorum_leased)
        self.arrivals = Arrivals(store, arriving)
        quarantine = Quarantine(store, quarantine_ns)
        self.sharing = SharedExtents(self.admission, store, sessions, quarantine, view_quota_bytes)
        self.reading = ReadHandlers(self.admission, self.sharing, self.core, sessions)
        self.writing = WriteHandlers(self.admission, self.core, journal, sessions)
        self.allocating = AllocationHandlers(
            self.admission, quarantine, self.arrivals, self.core, journal, sessions, one_sided
        )
        self.receiving = ReplicatedWriteReceiver(self.admission, self.arrivals, journal)
        self._kinds: dict[int, Handler] = {Kind.PING: lambda *_: (Kind.PONG, wire.Empty(), ())}
        ranges = Ranges(self.admission, journal)
        for part in (self.reading, self.writing, self.allocating, self.receiving, ranges):
            self.answer_also(part.handlers)
        self.answer_also(Pruning(journal).handlers)
        self.answer_also(Summing(self.admission, store).handlers)
        self.answer_also(OomCauses(store, self.sharing).handlers)
        self.answer_also({Kind.PROMPT: self._prompt, **extra})
        tier = store.tier
        self.disk = (
            DiskRequests(store, tier, self.admission, ranges, self.reading, self._kinds)
            if tier
            else None
        )

    def answer_also(self, extra: Mapping[Kind, Handler]) -> None:
        """Adds handlers for further kinds of request."""
        for kind, handler in extra.items():
            self._kinds[kind] = handler

    def _prompt(self, session: Session, body: wire.Prompt, frames: Frames, now: int) -> Response:
        """Handles a request to admit a prompt's blocks to the disk.

        This changes no value, so a backup or a fenced node handles it like a primary.
        """
        buckets, _ = self.admission.admit(body.keys, now)
        if (tier := self.journal.store.tier) is None:
            return responses.statuses([])
        rows = list(zip(buckets, body.keys, strict=True))
        if body.name:
            return responses.statuses(tier.prompts.offer(body.name, rows, body.has_returned, now))
        return responses.statuses(tier.prompts.take(rows, now))

    def is_attached(self, id: bytes) -> bool:
        """Returns True if the client of session ``id`` reads values from the arena by UCX."""
        session = self.sessions.get(id)
        return session is not None and session.attached

    def respond(
        self, id: bytes, head: wire.Head, frames: Frames, now: int, shared: Shared | None = None
    ) -> Response | Deferred:
        """Handles a request of the session ``id``. Responds with an error if its handler fails.

        ``shared`` is the table of zero-copy views of the data connection that carried the request,
        or None for a request on the control connection.
        """
        return self._respond(id, head, frames, shared, self.large_puts, now)

    def _respond(
        self,
        id: bytes,
        head: wire.Head,
        frames: Frames,
        shared: Shared | None,
        large_puts: LargePuts | None,
        now: int,
    ) -> Response | Deferred:
        session = self.sessions.get(id)
        if session and session.tenant and session.rights:
            denial = denial_of(session.rights, head.kind, head.body, shared is not None)
            if denial is not None:
                session.keep_alive(now)
                return self.deny(session.tenant, denial)
        if large_puts and session and head.kind in (Kind.ALLOC, Kind.STAGE) and not frames:
            session.keep_alive(now)
            try:
                part = self.allocating if head.kind == Kind.ALLOC else self.receiving
                if put := part.put_to_allocate(session, head.body, now):
                    again = partial(self._respond, id, head, frames, shared, None)
                    return large_puts.prepare(put, head.kind == Kind.STAGE, again, now)
            except ProtocolError as e:
                return self.refuse(Fault.BAD_REQUEST, str(e))
            except Exception as e:
                return self._failed(head.kind, e)
        if not self.disk or head.kind not in self.disk.kinds or not session:
            return self._run(id, head, frames, shared, None, now)
        run = partial(self._run, id, head, frames, shared)
        try:
            return self.disk.kinds[head.kind](head.kind, head.body, run, now)
        except Exception as e:
            return self._failed(head.kind, e)

    def _run(
        self,
        id: bytes,
        head: wire.Head,
        frames: Frames,
        shared: Shared | None,
        handler: Handler | None,
        now: int,
    ) -> Response | Deferred:
        session = self.sessions.get(id)
        if session is None:
            if shared and head.kind == Kind.RELEASE:  # Views outlive their session.
                self.sharing.release_views(shared, head.body.tokens)
            return self._no_session()
        session.shared = shared
        try:
            return self.handle(session, head.kind, head.request, head.body, frames, now, handler)
        except Exception as e:
            return self._failed(head.kind, e)
        finally:
            session.shared = None

    def handle(
        self,
        session: Session,
        kind: int,
        request: int,
        body: Any,
        frames: Frames,
        now: int,
        handler: Handler | None = None,
    ) -> Response | Deferred:
        """Handles one request. A repeated write gets the same response as the first time."""
        session.keep_alive(now)
        handler = handler or self._kinds.get(kind)
        if handler is None:
            return self.refuse(Fault.BAD_REQUEST, f"{Kind(kind).name} is not a request")
        self.count(kind)
        try:
            if kind not in wire.MUTATING:
                return handler(session, body, frames, now)
            write = partial(handler, session, body, frames, now)
            keys = _written_keys(session, body) if self.disk else None
            return self._settled(
                keys, self._claim(session, request) or _run_claimed(session, request, write)
            )
        except ProtocolError as e:
            return self.refuse(Fault.BAD_REQUEST, str(e))

    def take_sealed(self, put: Sealed, now: int) -> Response | Deferred:
        """Commits the values that a native thread has received, or aborts them."""
        self.count(put.kind)
        session = self.sessions.get(put.session)
        instead = self._claim(session, put.request) if session else None
        if session and not instead:
            write = partial(self.writing.commit_sealed, put, now)
            try:
                keys = [item.key for item in put.made if isinstance(item, Object)]
                response = self._settled(keys, _run_claimed(session, put.request, write))
                return responses.with_reservation(response, put.reservation)
            except Exception as e:
                instead = self._failed(put.kind, e)
        self.core.store.abort_batch([item for item in put.made if isinstance(item, Object)])
        return self._settled(None, instead or self._no_session())

    def _settled(
        self, keys: Sequence[bytes] | None, response: Response | Deferred
    ) -> Response | Deferred:
        """Delays a write's response until a power loss can no longer restore the old value."""
        return mapped(response, partial(self.disk.settle, keys)) if self.disk else response

    def member_of(self, id: bytes, now: int) -> Member | None:
        """Keeps the session alive, and returns its member, or None if it is not a node's."""
        session = self.sessions.get(id)
        if session is None:
            return None
        session.keep_alive(now)
        return session.member

    def _claim(self, session: Session, request: int) -> Response | Deferred | None:
        known = session.claim(request)
        self.admission.refused += known is FORGOTTEN
        return known

    def _no_session(self) -> Response:
        return self.refuse(Fault.NO_SESSION, "no session; send HELLO first")

    def _failed(self, kind: int, error: Exception) -> Response:
        if isinstance(error, HeldMemoryExceeded):
            return self.refuse(Fault.NOT_READY, str(error))
        name = Kind(kind).name
        log.error("a request of kind %s failed", name, exc_info=error)
        return self.refuse(Fault.INTERNAL, f"{name} failed in the node; its log says why")

    def count(self, kind: int) -> None:
        """Counts one request of this kind."""
        self.requests[kind] = self.requests.get(kind, 0) + 1

    def deny(self, tenant: Tenant, denial: Denial) -> Response:
        """Counts a request that a tenant may not send, and returns its error response."""
        self.sessions.guard.deny(tenant, denial)
        return self.refuse(Fault.DENIED, EXPLANATIONS[denial])

    def refuse(self, fault: Fault, message: str) -> Response:
        """Returns the error response for a request that is not run."""
        return self.admission.refuse(fault, message)


def _written_keys(session: Session, body: Any) -> Sequence[bytes] | None:
    """Returns the keys whose syncs a write must wait for, or None if it must wait for all.

    The keys of a repeated COMMIT are no longer known.
    """
    if isinstance(body, wire.Commit):
        keys = [each.item.key for each in map(session.allocations.get, body.ids) if each]
        return keys if len(keys) == len(body.ids) else None
    return None if isinstance(body, wire.DeleteRange | wire.PruneDelete) else body.keys


def _run_claimed(
    session: Session, request: int, write: Callable[[], Response | Deferred]
) -> Response | Deferred:
    try:
        response = write()
    except BaseException:
        session.disclaim(request)
        raise
    session.remember(request, response)
    return response
