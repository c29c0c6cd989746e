"""Serves a node's control connections, the ZeroMQ connections of clients and other nodes.

Sessions are opened and closed here. Responses carry the current revision of this node's routing
table (the *ring*), so that a client notices if its own table is stale.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from p2pkv import clock
from p2pkv.cluster.metadata.cluster_view import ClusterView
from p2pkv.config import NodeConfig
from p2pkv.errors import ProtocolError
from p2pkv.protocol import release_0_12, versions, wire
from p2pkv.protocol.permissions import Denial
from p2pkv.protocol.responses import Deferred, Response
from p2pkv.protocol.wire import Fault, Kind
from p2pkv.server.requests.handlers import Handlers
from p2pkv.server.requests.responses import Handler
from p2pkv.server.requests.sessions import OWNER_BYTES, Session, Sessions
from p2pkv.transport import tls
from p2pkv.transport.guard import Refusal
from p2pkv.transport.shared_memory import host_id
from p2pkv.transport.trailers import trailer
from p2pkv.transport.zmtp import ServerSocket

_TOO_OLD: Response = Kind.ERROR, versions.refusal("this process"), ()


def abilities_of(config: NodeConfig, *, has_rdma: bool, has_dormant: bool) -> wire.Abilities:
    """Returns what a node of this process announces in its WELCOME."""
    limits, host, offset_ns = config.limits, host_id(), clock.offset_ns()
    abilities = wire.Abilities(
        key_bytes_max=limits.key_bytes_max,
        value_bytes_max=limits.value_bytes_max,
        batch_keys_max=limits.batch_keys_max,
        message_bytes_max=limits.message_bytes_max,
        inflight_max=limits.inflight_max,
        pulls=int(has_rdma),
        dormant=int(has_dormant),
        host=msgspec.UNSET if host is None else host,
        clock_offset_ns=msgspec.UNSET if offset_ns is None else offset_ns,
        disk=int(bool(config.disk_path)),
        hot=int(config.hot_copies),
        encrypt=int(tls.encryption_of(config)),
        protocol=versions.CURRENT,
    )
    return release_0_12.announced(abilities)


class Frontend:
    """Decodes the requests of the control socket, finds their sessions, and sends the responses.

    Every new session receives ``welcome``, with a token of its own.
    """

    def __init__(
        self,
        config: NodeConfig,
        handlers: Handlers,
        sessions: Sessions,
        cluster_view: ClusterView,
        server: ServerSocket,
        welcome: wire.Welcome,
    ) -> None:
        self.garbage = 0
        """The number of messages on control connections that could not be decoded."""
        self._config = config
        self._handlers = handlers
        self._sessions = sessions
        self._cluster_view = cluster_view
        self._server = server
        self._welcome = welcome

    @property
    def handlers(self) -> Mapping[Kind, Handler]:
        """The handlers of the requests about the ring and about a client's own sessions."""
        return {
            Kind.ROUTES: self._on_routes,
            Kind.HOSTS: self._on_hosts,
            Kind.CANCEL: self._on_cancel,
            Kind.BYE: self._on_bye,
        }

    def _on_bye(self, session: Session, body: wire.Empty, frames: Any, now: int) -> Response:
        """Closes the session of a client that has kept only its data connection."""
        self._sessions.end(session)
        return Kind.PONG, wire.Empty(), ()

    def _on_hosts(self, session: Session, body: wire.Hosts, frames: Any, now: int) -> Response:
        records = map(self._cluster_view.address_of, body.members)
        hosts = [wire.NodeHost(r.host, r.zone, r.kernel) if r else wire.NodeHost() for r in records]
        return Kind.HOST_LIST, wire.HostList(hosts), ()

    def _on_routes(self, session: Session, body: wire.Routes, frames: Any, now: int) -> Response:
        table = self._cluster_view.table()
        if body.revision and body.revision >= table.revision:
            # A fenced node reports revision 0, since its ring may be stale (``Table.is_unsure``).
            revision = table.revision if self._handlers.admission.may_serve(now) else 0
            table = wire.Table(table.cluster_id, revision, table.bucket_count, [], [], [], [])
        return Kind.TABLE, table, ()

    def _on_cancel(self, session: Session, body: wire.Cancel, frames: Any, now: int) -> Response:
        if body.session[:OWNER_BYTES] != session.owner:
            if session.tenant is not None:
                return self._handlers.deny(session.tenant, Denial.IDENTITY)
            raise ProtocolError("the request refers to another client's writes")
        self._sessions.cancel(body.session, body.requests, now)
        return Kind.PONG, wire.Empty(), ()

    def knows(self, session_id: bytes) -> bool:
        """Return whether a session with this id exists."""
        return self._sessions.get(session_id) is not None

    def send_byes(self) -> None:
        """Reports to each client which of its writes have not run. None may begin afterwards."""
        for session in filter(None, map(self._sessions.get, self._server.names())):
            if session.member is None:
                self._respond(session.id, session.bye_number, (Kind.BYE, wire.Empty(), ()))

    def on_message(self, session_id: bytes, frames: list[wire.Buffer]) -> None:
        """Responds to a ZeroMQ message, now or later."""
        now = clock.monotonic()
        try:
            head = wire.decode(frames[0], self._config.limits.head_bytes_max)
        except ProtocolError as e:
            self._on_garbage(session_id, frames[0], e)
            return
        response: Response | Deferred
        session = self._sessions.get(session_id)
        if head.kind == Kind.HELLO:
            response = self._greet(session_id, head, wire.flags_of(frames[0]), now)
        elif head.kind == Kind.BYE:
            if session is not None:
                self._sessions.end(session)
            return
        else:
            response = self._handlers.respond(session_id, head, frames[1:], now)
            self._handlers.traffic.count(head.kind, head.body, "zmq", now, response)
        trailers = session is not None and session.trailers
        if isinstance(response, Deferred):
            response.then(lambda result: self._respond(session_id, head.request, result, trailers))
        else:
            self._respond(session_id, head.request, response, trailers)

    def _respond(
        self, session_id: bytes, request: int, response: Response, trailers: bool = False
    ) -> None:
        kind, body, payload = response
        frame = wire.encode(Kind(kind), request, self.revision(), body)
        if payload and trailers:
            payload = (*payload, trailer(frame, payload))
        self._server.send(session_id, frame, payload)

    def _on_garbage(self, session_id: bytes, frame: wire.Buffer, error: ProtocolError) -> None:
        self.garbage += 1
        try:
            version, _, request = wire.peek(frame)
        except ProtocolError:
            return
        fault = Fault.VERSION if version != wire.VERSION else Fault.BAD_REQUEST
        body = wire.Error(fault, str(error)[:1024])
        self._server.send(session_id, wire.encode(Kind.ERROR, request, 0, body))

    def _is_local(self, session_id: bytes, hello: wire.Head) -> bool:
        """Returns True if the HELLO comes from a client on this host.

        A containerized client has its own IP address, so the host id in the HELLO's ``revision``
        field takes precedence over the source address.
        """
        if hello.body.member is not None:
            return False
        if hello.revision:
            return hello.revision == self._welcome.abilities.host
        return self._server.is_from_own_address(session_id)

    def _greet(self, session_id: bytes, head: wire.Head, flags: int, now: int) -> Response:
        body: wire.Hello = head.body
        if body.cluster != self._config.cluster:
            return self._handlers.refuse(
                Fault.CLUSTER, f"this is cluster {self._config.cluster!r}, not {body.cluster!r}"
            )
        if versions.in_hello(flags) < versions.OLDEST:
            return _TOO_OLD
        knows_tls = bool(flags & wire.KNOWS_TLS) and self._server.key_of(session_id) is not None
        if self._config.encrypt is True and not knows_tls:
            self._server.guard.count(
                "control", Refusal.NOT_ENCRYPTED, str(body.member or "a client")
            )
            return Kind.ERROR, wire.ENCRYPTION_REQUIRED, ()
        guard, key = self._server.guard, self._server.key_of(session_id)
        tenant = guard.tenant_of(key)
        if tenant is not None and body.member is not None:
            return self._handlers.deny(tenant, Denial.IDENTITY)
        session = self._sessions.begin(
            session_id,
            body.member,
            now,
            body.used,
            bool(tenant),
            is_local=self._is_local(session_id, head),
        )
        if session is None and tenant is not None:
            guard.deny(tenant, Denial.CONNECTIONS)
            why = (
                f"this tenant has used up its share of sessions_max = {self._config.sessions_max}: "
                "close some of its clients, or have the operator raise sessions_max"
            )
            return self._handlers.refuse(Fault.SESSIONS_MAX, why)
        if session is None:
            most = self._sessions.sessions_max
            why = f"sessions_max = {most} is reached"
            if most < self._config.sessions_max:
                why = f"the node's limit of open files allows only {most} sessions"
            return self._handlers.refuse(Fault.SESSIONS_MAX, why)
        session.admit(key, tenant)
        session.trailers = knows_tls and bool(self._welcome.abilities.encrypt)
        welcome = msgspec.structs.replace(self._welcome, token=session.secret)
        return Kind.WELCOME, welcome if session.shares_memory else _for_sockets(welcome), ()

    def revision(self) -> int:
        """Return the revision of the ring as this node knows it."""
        return int(self._cluster_view.revision)


def _for_sockets(welcome: wire.Welcome) -> wire.Welcome:
    """Returns a WELCOME that offers only TCP, for tenants without direct memory access."""
    return msgspec.structs.replace(welcome, data=welcome.data[:1], arena=None, index=None, ucx=0)
