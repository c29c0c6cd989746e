"""The Python side of a node's data connections, which ``_native/server/server.h`` drives.

This module accepts and closes the sockets, and forwards the requests that native code does not
serve to the Python handlers.
"""

from __future__ import annotations

import asyncio
import logging
import os
import secrets
import socket
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec.msgpack import Decoder, encode

from p2pkv._native.library import builtin, ffi
from p2pkv.clock import monotonic
from p2pkv.errors import ConfigError, ProtocolError
from p2pkv.host.forks import leave_socket
from p2pkv.protocol import tenant_limits, wire
from p2pkv.protocol.buffers import ArenaRun, address_of
from p2pkv.protocol.permissions import Denial
from p2pkv.protocol.responses import Deferred, Response
from p2pkv.protocol.tenants import slot_of_session
from p2pkv.server.replicas.senders import BY_RDMA, BatchProgress
from p2pkv.server.replicas.snapshot_receiver import SnapshotReceiver
from p2pkv.server.replicas.snapshot_writer import Placed
from p2pkv.server.replicas.snapshots import GROWN_PIECE_BYTES
from p2pkv.server.requests import events
from p2pkv.server.requests.busy_poll import BusyPoller
from p2pkv.server.requests.challenger import Challenger
from p2pkv.server.requests.events import Ending, RequestCounters, Transport
from p2pkv.server.requests.handlers import Handlers
from p2pkv.server.requests.held_memory_quota import Held, weight_of
from p2pkv.server.requests.incoming_pieces import IncomingPiece, begin_piece
from p2pkv.server.requests.pulls import Pulls
from p2pkv.server.requests.sessions import ALLOCS_MAX, Session, Shared
from p2pkv.server.requests.traffic import TRANSPORTS
from p2pkv.store.replication_log import number_of
from p2pkv.transport import tls
from p2pkv.transport.accepting import Acceptor, listen
from p2pkv.transport.cluster_key import TenantKey
from p2pkv.transport.guard import AccessGuard, Refusal, name_of_peer
from p2pkv.transport.rdma.routes import Route
from p2pkv.transport.shared_memory import SharedArena
from p2pkv.transport.stream import configure, moved_ago_ns, payload_buffer
from p2pkv.transport.zeromq import NODE
from p2pkv.types import Member

log = logging.getLogger("p2pkv.node")

ROUNDS: Final = 32
"""The most events of one connection that are handled before other tasks may run."""
CONNECTIONS_MAX: Final = 1 << 20
LOCAL_BUFFER_BYTES: Final = 400_000
"""The socket send buffer size for same-host connections.

A buffer of this size keeps the data in the CPU caches, which doubles the throughput.
"""

_start: Final = builtin("p2pkv_py_server_start")
_stop: Final = builtin("p2pkv_py_server_stop")
_add: Final = builtin("p2pkv_py_server_add")
_poll: Final = builtin("p2pkv_py_server_poll")
_events: Final = builtin("p2pkv_py_server_events")
_admit_alloc: Final = builtin("p2pkv_py_server_admit_alloc")
_resume: Final = builtin("p2pkv_py_server_resume")
_native_respond: Final = builtin("p2pkv_py_server_answer")
_drop: Final = builtin("p2pkv_py_server_drop")
_drop_unless_sharing: Final = builtin("p2pkv_py_server_drop_unless_sharing")
_introduce: Final = builtin("p2pkv_py_server_introduce")
_adopt: Final = builtin("p2pkv_py_server_adopt")
_is_pulling: Final = builtin("p2pkv_py_server_is_pulling")
_flush: Final = builtin("p2pkv_py_server_flush")
_stream_state: Final = builtin("p2pkv_py_server_stream_state")
_sweep: Final = builtin("p2pkv_py_server_sweep")
_session_ids: Final = builtin("p2pkv_py_server_session_ids")
_transfers: Final = builtin("p2pkv_py_server_transfers")
_held: Final = builtin("p2pkv_py_server_held")
_request_counters: Final = builtin("p2pkv_py_server_counters")
_busy_ns: Final = builtin("p2pkv_py_server_busy_ns")
_EVENTS: Final = Decoder(list[events.Event])
_SESSION_IDS: Final = Decoder(set[bytes])
_TRANSFERS: Final = Decoder(list[tuple[bytes, int]])
_HELD: Final = Decoder(list[tuple[int, int, int, int, int]])
_COUNTERS: Final = Decoder(list[RequestCounters])


class Survey(NamedTuple):
    """The state of the data connections at one moment."""

    busy: int = 0
    """The number of connections that are in the middle of a request or a response."""
    reading: int = 0
    """The number of connections that have had a read served in native code."""
    remote_client_ns: int = 0
    """When bytes last went to or from a client of another host."""


class _TenantsConnection(NamedTuple):
    """The session id and key of a tenant's data connection, which may outlive the session."""

    session: bytes
    key: TenantKey


class DataServer:
    """Listens for data connections. With no ``threads`` the event loop drives them all."""

    def __init__(
        self,
        threads: int,
        stall_ns: int,
        connections_max: int,
        guard: AccessGuard | None = None,
        encryption: wire.Encryption = wire.Encryption.OFF,
    ) -> None:
        self._encryption = encryption
        self.dropped = 0
        """The number of connections closed as malformed, stalled or over the limit."""
        self.readers_dropped = 0
        self.local_endpoints: tuple[str, ...] = ()
        """The Unix sockets for clients on this host, which have a shorter round trip than TCP."""
        self.pulls: Pulls | None = None
        """Provides the RDMA routes to primaries. If None, replication does not use RDMA."""
        self.snapshots: SnapshotReceiver | None = None
        """Finds memory for the values of moving buckets before they arrive."""
        self.refused_ns = 0
        """When a connection was last rejected because of the connection limit, or 0."""
        self._max = min(connections_max, CONNECTIONS_MAX // 2)
        self._options = threads, 2 * self._max, stall_ns  # ``_has_place`` enforces the limit.
        self._guard = guard
        self._listeners: list[socket.socket] = []
        self._acceptors: list[Acceptor] = []
        self._peers: dict[int, _Peer] = {}
        self._of_tenants: dict[int, _TenantsConnection] = {}
        self._streams: dict[int, _ReplicationStream] = {}
        self._server = 0
        self._pid = os.getpid()

    def __len__(self) -> int:
        return len(self._peers)

    def bind(self, address: str, port: int = 0) -> int:
        """Starts to listen, and returns the TCP port. Raises ConfigError if that fails."""
        self._listeners.append(listen(address, port))
        name = f"p2pkv-{secrets.token_hex(12)}"
        with suppress(OSError):  # A sandbox may forbid Unix sockets, and TCP will do.
            local = socket.create_server(f"\0{name}", family=socket.AF_UNIX, backlog=1024)
            local.setblocking(False)
            leave_socket(local)
            self._listeners.append(local)
            self.local_endpoints = (f"unix:@{name}",)
        return int(self._listeners[0].getsockname()[1])

    def start(self, handlers: Handlers) -> None:
        """Starts to accept and serve connections. Raises ConfigError if threads cannot start."""
        self._handlers = handlers
        try:
            self._server, self._fd = _start(handlers.core.address, *self._options, handlers.core)
        except OSError as e:
            raise ConfigError(f"read_threads = {self._options[0]}: {e.strerror}") from None
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._fd, self._poll_events)
        self._busy_poller = BusyPoller(self._loop, self._fd)
        self._acceptors = [Acceptor(listener, self._accept) for listener in self._listeners]

    def _accept(self, sock: socket.socket, last: bool) -> None:
        may_encrypt = bool(self._encryption) and sock.family != socket.AF_UNIX
        if may_encrypt:
            sock = tls.TlsSocket.of(sock)
        serve = partial(self._serve, sock, _prepare(sock), last)
        if self._guard and self._guard.keyed:
            required = may_encrypt and self._encryption is wire.Encryption.REQUIRED
            Challenger(sock, self._guard, self._handlers.sessions, serve, required)
        elif self._guard and not self._guard.admits_user(sock):
            self._guard.count("data", Refusal.OTHER_USER, name_of_peer(sock))
            sock.close()
        else:
            serve(b"")

    def _serve(self, sock: socket.socket, transport: Transport, last: bool, proven: bytes) -> None:
        """Hands an accepted socket to native code, or closes it at the connection limit.

        ``proven`` is the authenticated session id, or empty if the preface has not been read yet.
        """
        session = self._handlers.sessions.get(proven)
        is_local = session.is_local if session else transport is not Transport.TCP
        if slot_of_session(proven) and not self._admits_tenant(session):
            sock.close()
            return
        way = transport, last, proven, _tls_address(sock)
        if self._has_place(proven, is_local) and (id := _add(self._server, sock.fileno(), *way)):
            parts = self._handlers, self.pulls, self.snapshots
            peer = _Peer(self._server, id, sock, transport, *parts)
            self._peers[id], peer.session, peer.is_local = peer, proven, is_local
            if session and session.tenant and isinstance(key := session.proved[0], TenantKey):
                self._of_tenants[id] = _TenantsConnection(proven, key)
        else:
            self.dropped, self.refused_ns = self.dropped + 1, monotonic()
            sock.close()

    def _has_place(self, session: bytes, is_local: bool) -> bool:
        """Returns True if there is room for a connection, after freeing a slot if possible."""
        if len(self._peers) + len(self._streams) < self._max or self._drop_one_without_session():
            return True
        return is_local and self._has_local_place(session)

    def _has_local_place(self, session: bytes) -> bool:
        taken = [peer.session for peer in self._peers.values() if peer.is_local]
        return self._handlers.sessions.has_local_place(self._max, taken, session)

    def _drop_one_without_session(self) -> bool:
        """Closes the oldest TCP connection of a client whose session has ended, if there is one.

        Paused processes keep such connections.
        """
        for id, peer in self._peers.items():
            if peer.is_abandoned and _drop_unless_sharing(self._server, id):
                peer.was_dropped = True
                return True
        return False

    def _admits_tenant(self, session: Session | None) -> bool:
        """Returns True if a tenant's session is still served, and may have another connection."""
        if session is None or session.tenant is None:
            return False
        guard, taken = self._handlers.sessions.guard, self._of_tenants.values()
        ids = [connection.session for connection in taken]
        ids += [NODE] * (len(self._peers) + len(self._streams) - len(ids))  # Non-tenant slots.
        if tenant_limits.has_place(guard.tenants, self._max, ids, session.id):
            return True
        if session.is_local and self._has_local_place(session.id):
            return True
        guard.deny(session.tenant, Denial.CONNECTIONS)
        return False

    def drop_retired(self) -> None:
        """Closes the connections of tenants whose key is no longer accepted.

        A connection that holds a reservation, an allocation or a view stays until its client closes
        it, and its requests are rejected. Closing it would free memory that the client may be
        using.
        """
        for id, connection in self._of_tenants.items():
            if not self._handlers.sessions.guard.accepts(connection.key):
                _drop_unless_sharing(self._server, id)

    def replication_stream(
        self, sock: socket.socket, to: Member, source: bytes
    ) -> _ReplicationStream | None:
        """Hands a socket to the native threads as a replication stream (``senders.Threads``)."""
        with suppress(OSError):
            way = _prepare(sock), 0, b"", _tls_address(sock)
            if self._server and (id := _add(self._server, sock.fileno(), *way)):
                self._streams[id] = _ReplicationStream(self._server, id, sock, to, source)
                return self._streams[id]
        sock.close()
        return None

    @property
    def streams_by_rdma(self) -> int:
        """The number of replication streams whose backups pull the values by RDMA."""
        return sum(stream.source == BY_RDMA for stream in self._streams.values())

    @property
    def unencrypted(self) -> int:
        """The number of accepted TCP connections that do not use TLS."""
        socks = [peer.sock for peer in self._peers.values()]
        return sum(sock.family != socket.AF_UNIX and not tls.state_of(sock) for sock in socks)

    def is_pulling(self, member: Member) -> bool:
        """Returns True while replicated values are being pulled from the member by RDMA."""
        ids = [id for id, peer in self._peers.items() if peer.pulls_from == member]
        return any(_is_pulling(self._server, id) for id in ids)

    def flush(self) -> None:
        if self._server:
            _flush(self._server)

    def _poll_events(self) -> None:
        served = _poll(self._server)
        for left in reversed(range(ROUNDS)):
            happened = _EVENTS.decode(_events(self._server, left == 0))
            if not happened:
                break
            for event in happened:
                try:
                    self._take(event)
                except Exception:  # Continue, or the other connections' events would stall.
                    log.exception("unexpected error while handling an event on a data connection")
        if served in self._peers:
            self._busy_poller.after(served, self._peers[served].session[:1] != NODE)

    def _take(self, event: events.Event) -> None:
        if isinstance(event, events.LogsWait):
            self._handlers.journal.wake()
        elif isinstance(event, events.Quarantined):
            self._handlers.allocating.quarantine(event.items, bool(event.proven))
        elif event.connection in self._streams:  # A replication stream's only event is its end.
            self._count_altered(self._streams[event.connection].sock)
            self._streams.pop(event.connection).close()
            self._handlers.journal.wake()
        elif isinstance(event, events.Unsynced):
            self._peers[event.connection].answer_after_sync(event)
        elif isinstance(event, events.PayloadSent):
            self._peers[event.connection].sent()
        elif isinstance(event, events.ConnectionEnded):
            self._count_altered(self._peers[event.connection].sock)
            self._of_tenants.pop(event.connection, None)
            self._peers.pop(event.connection).close(proven=event.how is Ending.CLOSED)
            if event.how is Ending.DROPPED:
                self.dropped += 1
                self.readers_dropped += event.has_read
        else:
            self._peers[event.connection].see_to(event)

    def _count_altered(self, sock: socket.socket) -> None:
        if self._guard and tls.was_altered(sock):
            self._guard.count("data", Refusal.MALFORMED, "altered bytes")

    def drop_stalled(self, now: int) -> None:
        """Closes the connections that have stalled in the middle of a request or a response, and
        the slow transfers of tenants that hold too much memory. Expires shared allocations."""
        _sweep(self._server, now)
        self._handlers.sessions.held_memory.enforce(self._held_by_tenants(), now)

    def _held_by_tenants(self) -> list[Held]:
        rows = _HELD.decode(_held(self._server)) if self._of_tenants else []
        held = []
        for id, size, values, since, shares in rows:
            if id in self._of_tenants:
                slot = slot_of_session(self._of_tenants[id].session)
                weight = weight_of(size + self._peers[id].bytes_beside_ranges(), values)
                end = None if shares else partial(_drop_unless_sharing, self._server, id)
                held.append(Held(slot, weight, since, end))
        return held

    def transfers(self) -> list[tuple[bytes, int]]:
        """Returns (session id, time of last progress) for each partly transferred message."""
        return _TRANSFERS.decode(_transfers(self._server)) if self._server else []

    def session_ids(self) -> set[bytes]:
        """Returns the sessions that have a data connection."""
        return _SESSION_IDS.decode(_session_ids(self._server)) if self._server else set()

    def survey(self) -> Survey:
        return Survey(*_sweep(self._server, 0)) if self._server else Survey()

    def remote_client_ns(self) -> int:
        return self.survey().remote_client_ns

    def busy_ns(self) -> int:
        """Returns how long the native threads have worked so far, on average per thread."""
        return int(_busy_ns(self._server)) if self._server else 0

    def request_counters(self) -> list[RequestCounters]:
        return _COUNTERS.decode(_request_counters(self._server)) if self._server else []

    def close(self) -> None:
        """Closes everything, and returns once no thread uses the store. It may be called again."""
        server, self._server = self._server, 0
        if server and self._pid == os.getpid():  # A forked process has none of the threads.
            self._loop.remove_reader(self._fd)
            _stop(server, self._handlers.core)
            while self._peers:
                self._peers.popitem()[1].close(proven=False)
            self._of_tenants.clear()
            while self._streams:
                self._streams.popitem()[1].close()
        while self._acceptors:
            self._acceptors.pop().close()
        for listener in self._listeners:
            listener.close()


def _prepare(sock: socket.socket) -> Transport:
    """Sets a socket's options and returns its transport. Raises OSError if it was reset."""
    if sock.family == socket.AF_UNIX:
        leave_socket(sock)
    else:
        configure(sock)
        if sock.getpeername()[0] != sock.getsockname()[0]:
            return Transport.TCP
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, LOCAL_BUFFER_BYTES)
    return Transport.UNIX if sock.family == socket.AF_UNIX else Transport.LOOPBACK


def _tls_address(sock: socket.socket) -> int:
    return int(ffi.cast("uintptr_t", tls.state_of(sock)))


class _ReplicationStream:
    """Keeps alive the Python objects that native code uses for a replication stream."""

    def __init__(
        self, server: int, id: int, sock: socket.socket, to: Member, source: bytes
    ) -> None:
        self.ended = False
        self._name, self.sock, self._to, self.source = (server, id), sock, number_of(to), source
        _introduce(server, id, self._to, source, 0, 0, True, 0, 0)

    def use(self, source: bytes) -> None:
        if not self.ended:
            _introduce(*self._name, self._to, source, 0, 0, False, 0, 0)
        self.source = source

    def flow(self) -> BatchProgress:
        return BatchProgress() if self.ended else BatchProgress(*_stream_state(*self._name))

    def drop(self) -> None:
        if not self.ended:
            _drop(*self._name)

    def close(self) -> None:
        self.ended = True
        self.sock.close()


class _Peer:
    """Keeps alive the socket and payloads that native code uses for one connection."""

    def __init__(
        self,
        server: int,
        id: int,
        sock: socket.socket,
        transport: Transport,
        handlers: Handlers,
        pulls: Pulls | None,
        snapshots: SnapshotReceiver | None,
    ) -> None:
        self.session = b""
        self.is_local = self.was_dropped = False
        self.pulls_from: Member | None = None
        self._pulls = pulls
        self._snapshots = snapshots
        self._route: Route | None = None
        self._server = server
        self._id = id
        self.sock = sock
        self._over = TRANSPORTS[transport]
        self._handlers = handlers
        self._shared: Shared = {}
        self._views = False
        """True if the last request asked for zero-copy views, which may still await a disk load."""
        self._primary: tuple[bytes, SharedArena | None] | None = None
        self._targets: list[memoryview] = []
        self._piece: IncomingPiece | Placed | None = None
        self._borrowed: deque[Sequence[Any]] = deque()

    @property
    def is_abandoned(self) -> bool:
        """True for a client's TCP connection without a session."""
        sessions, is_tcp = self._handlers.sessions, self.sock.family != socket.AF_UNIX
        if not is_tcp or self.session[:1] == NODE or self.was_dropped:
            return False
        if self.session:
            return sessions.get(self.session) is None
        # Without a cluster key, native code reads the preface, so Python may never see the session
        # id. Use the connection's idle time instead.
        return (moved_ago_ns(self.sock.fileno()) or 0) > sessions.ttl_ns

    def see_to(self, event: events.Pausing) -> None:
        """Handles the event that the connection waits on, and resumes it or drops it."""
        try:
            self._handle(event, monotonic())
            _resume(self._server, self._id, bool(self._shared) or self._views, self._targets)
        except Exception as e:
            if not isinstance(e, ProtocolError):
                log.exception("closing a connection after an unexpected error in a request")
            _drop(self._server, self._id)

    def _handle(self, event: events.Pausing, now: int) -> None:
        if isinstance(event, events.Requested):
            self._begin(event, now)
        elif isinstance(event, events.Sealed):
            response = self._handlers.take_sealed(event, now)
            self._native_respond(event.request, response)
            self._handlers.traffic.count(event.kind, event, self._over, now, response)
        elif isinstance(event, events.Arrived):
            self._finish(now)
            self._end_piece()
        else:
            self._handlers.core.store.take_pages(event.size)

    def _begin(self, event: events.Requested, now: int) -> None:
        self.session, size = event.session, event.payload_bytes
        self._head = head = _decoded(event.head)
        member = self._handlers.member_of(self.session, now)
        if member and isinstance(head, wire.Head) and isinstance(head.body, wire.Replicate):
            if head.body.source == wire.BY_RDMA and self._take_route(member):
                arrival = self._handlers.receiving.allocate(member, head.body, size, now)
                _adopt(self._server, self._id, arrival.detach())
                return
            self._introduce(member, head.body.source)
        if not size:
            self._finish(now)
            return
        self._targets = self._targets_for(head, member, size, now)

    def _targets_for(
        self, head: wire.Head | _BadRequest, member: Member | None, size: int, now: int
    ) -> list[memoryview]:
        """Returns the buffers for a payload, in the values' final memory if possible."""
        if isinstance(head, _BadRequest):
            return [payload_buffer(size)]
        if member and isinstance(head.body, wire.Snapshot) and size <= GROWN_PIECE_BYTES:
            self._piece = placed = (
                self._snapshots.place(head.body, member, size, now) if self._snapshots else None
            )
            # The heap reuses its pages, whereas a new mapping would cost a fault for each.
            return placed or [memoryview(bytearray(size))]
        drop = partial(_drop_unless_sharing, self._server, self._id)
        self._piece = piece = begin_piece(self._handlers, self.session, head.body, size, drop)
        return [piece.view if piece else payload_buffer(size)]

    def _end_piece(self) -> None:
        piece, self._piece = self._piece, None
        if piece is not None:
            piece.end()

    def _introduce(self, member: Member, source: tuple[str, int, bytes] | None) -> None:
        """Registers this connection as a primary's, so that native threads handle its writes.

        If ``source`` names the primary's arena on this host, that arena is mapped, so that the
        threads can copy values from it.
        """
        if source or not self._primary:
            arena = SharedArena.open(*source) if source else None
            memory = (address_of(arena.view), len(arena.view)) if arena else (0, 0)
            self._primary = encode(source) if arena else b"", arena
            partner = number_of(member), self._primary[0], *memory
            _introduce(self._server, self._id, *partner, False, 0, 0)

    def _take_route(self, member: Member) -> bool:
        """Registers this connection as a primary's, whose values native threads pull by RDMA.

        Returns False if no route to the primary is up.
        """
        if self._pulls is None or (route := self._pulls.route_to(member)) is None:
            return False
        route.retain()
        way = route.address, self._pulls.silence_ns
        _introduce(self._server, self._id, number_of(member), b"", 0, 0, False, *way)
        self._drop_route()
        self._primary, self._route, self.pulls_from = (b"", None), route, member
        return True

    def _drop_route(self) -> None:
        route, self._route = self._route, None
        if route is not None:
            route.close()

    def _finish(self, now: int) -> None:
        head, frames = self._head, self._targets
        self._targets = []
        if isinstance(head, _BadRequest):
            self._native_respond(
                head.request, self._handlers.refuse(wire.Fault.BAD_REQUEST, head.why)
            )
            return
        response = self._handlers.respond(self.session, head, frames, now, self._shared)
        refused = not isinstance(response, Deferred) and response[0] == wire.Kind.ERROR
        self._views = head.kind == wire.Kind.OPEN and head.body.view and not refused
        if head.kind == wire.Kind.ALLOC and head.body.shared and not refused:
            assert not isinstance(response, Deferred)
            if _admit_alloc(self._server, self._id, response[1].statuses):
                self._handlers.requests[head.kind] -= 1  # Native code counts it with its response.
                return
            # After NOT_READY, clients send the values in a PUT instead.
            why = f"ALLOC is malformed, or exceeds {ALLOCS_MAX} allocations on one connection"
            response = self._handlers.refuse(wire.Fault.NOT_READY, why)
        self._native_respond(head.request, response)
        attached = self._handlers.is_attached(self.session)
        self._handlers.traffic.count(head.kind, head.body, self._over, now, response, attached)

    def answer_after_sync(self, event: events.Unsynced) -> None:
        assert self._handlers.disk
        response = wire.Kind.STATUSES, event.response, ()
        self._native_respond(event.request, self._handlers.disk.after_sync(event.sync, response))

    def _native_respond(self, request: int, response: Response | Deferred) -> None:
        if isinstance(response, Deferred):
            response.then(partial(self._native_respond, request))
            return
        kind, body, payload = response
        if not self._server:
            _give_back(payload)
            self._release_views()  # These views had waited for the disk.
            return
        if payload:
            self._borrowed.append(payload)
        views = [piece.view if isinstance(piece, ArenaRun) else piece for piece in payload]
        _native_respond(self._server, self._id, kind, request, encode(body), views)

    def _release_views(self) -> None:
        self._handlers.sharing.release_views(self._shared, list(self._shared))

    def bytes_beside_ranges(self) -> int:
        """Returns the extra bytes that pending range reads protect from eviction.

        A response references its whole value, even if it sends only a range.
        """
        pieces = (piece for payload in self._borrowed for piece in payload)
        return sum(piece.other_bytes for piece in pieces if isinstance(piece, ArenaRun))

    def sent(self) -> None:
        _give_back(self._borrowed.popleft())

    def close(self, proven: bool) -> None:
        """Releases everything that the connection held.

        ``proven`` is True if the client closed it.
        """
        self._server = 0
        self.sock.close()
        self._primary, self._targets = None, []
        self._end_piece()
        self._drop_route()
        while self._borrowed:
            self.sent()
        self._release_views()
        if proven:
            self._handlers.sessions.disconnected(self.session, self._shared)


class _BadRequest(NamedTuple):
    """A request with a readable request number, but a malformed body."""

    request: int
    why: str


def _decoded(head: bytes) -> wire.Head | _BadRequest:
    """Decodes a request's head. Raises ProtocolError if it is not of this protocol at all."""
    try:
        return wire.decode(head, len(head))
    except ProtocolError as e:
        version, _, request = wire.peek(head)
        if version != wire.VERSION:
            raise
        return _BadRequest(request, str(e)[:1024])


def _give_back(payload: Sequence[Any]) -> None:
    for piece in payload:
        if isinstance(piece, ArenaRun):
            piece.done()
