"""The data connections of a node, served from its event loop: no thread each, nothing blocks.

Requests are answered by the same handlers as those that come over ZeroMQ. The bytes of a large put
go from the socket straight into the arena, those of a get from the arena into the socket.

A peer that sends nonsense, or stops in the middle of something for ``stall_ns``, is dropped; one
that does not read its answers is not read from, and dropped after the same time. Not so one that
may be writing into the arena: only the kernel's word that it is gone ends that.
"""

from __future__ import annotations

import asyncio
import logging
import os
import secrets
import socket
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Protocol

from p2pkv import _native
from p2pkv._native.puts import KIND_AT, Landing
from p2pkv.clock import monotonic
from p2pkv.config import Limits
from p2pkv.errors import ProtocolError
from p2pkv.protocol import wire
from p2pkv.protocol.buffers import Run, address_of
from p2pkv.protocol.responses import Deferred
from p2pkv.protocol.wire import Fault, Kind
from p2pkv.server.sessions import Shared, Taken
from p2pkv.transport.accepting import Acceptor, listen
from p2pkv.transport.connection import OUTGOING_BYTES_MAX, Connection, Outgoing
from p2pkv.transport.stream import (
    MAGIC,
    PREFACE,
    SIZES,
    TOKEN_BYTES,
    Closed,
    configure,
    message,
    room,
    wait_for_ever,
)
from p2pkv.transport.zeromq import NODE

log = logging.getLogger("p2pkv.node")

JOINED_MAX = 8 << 10
"""Answers up to here are copied into one piece, which is less work than to keep track of it."""
SPIN_NS = 500_000
"""So long the loop looks for what comes next before it sleeps."""
SPIN_HOPE = 8
"""So often in a row it may be in vain."""
SPIN_RETRY = 64
CLIENTS_SEEN = 8
"""The loop sleeps at once where these last requests came from more clients than half of the
processors: they need them."""

PUT, FILLED, REPLICATE = int(Kind.PUT), int(Kind.FILLED), int(Kind.REPLICATE)

Response = tuple[int, Any, Sequence[Any]]


class Filling(Protocol):
    """A put whose bytes are arriving: ``views`` in payload order, then finish or abort."""

    views: list[memoryview]

    def finish(self, now: int) -> Response | Deferred: ...

    def abort(self) -> None: ...


class Service(Protocol):
    """What the node does with the requests of data connections."""

    def admit(self, session: bytes, token: bytes) -> bool:
        """Whether this session was given this token."""
        ...

    def begin(self, session: bytes, head: wire.Head, payload_bytes: int) -> Filling | None:
        """Where the payload of this request goes, if it has a place already."""
        ...

    def respond(
        self,
        session: bytes,
        head: wire.Head,
        frames: Sequence[wire.Buffer],
        shared: Shared,
    ) -> Response | Deferred:
        """Answer a request. ``shared`` is what this connection's client fills by itself."""
        ...

    def land(
        self, session: bytes, shared: Shared, kind: int, message: int, have: int
    ) -> Landing | None:
        """Where the values go that follow the puts at the address ``message``, if they are usual
        ones: into the room of ``shared``, which the node fills for this connection."""
        ...

    def take(
        self,
        session: bytes,
        shared: Shared,
        kind: int,
        message: int,
        have: int,
        fd: int,
        follow: bool,
    ) -> Taken | None:
        """Take the puts at the address ``message``, if they are usual ones, and answer on ``fd``,
        unless that is negative, or the answer comes later.

        ``kind``: PUT, FILLED, or REPLICATE from a primary. ``follow``: the values came behind it,
        and have landed in the room of ``shared``; else they are where their sender has them.
        """
        ...

    def unshare(self, shared: Shared, proven: bool) -> None:
        """The connection is closed. ``proven``: by the client or its kernel, so that the client
        begins no write to the arena any more."""
        ...

    def revision(self) -> int: ...


class Linger:
    """Keeps the loop awake for a moment after a request, as the next one often comes soon: a core
    that has nothing to do takes longer to wake up.

    Only while that pays, and now and then to see if it does. What the request set off is done
    before, as writes leave for other copies at the end of a turn. Anything that happens ends it,
    where the loop tells on which descriptor it waits; else what its connection receives. Not where
    several clients keep the node busy, and would have to share their processors with it.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        tell: Callable[[], int] | None = getattr(loop, "_get_backend_id", None)  # uvloop's
        self._loop = loop
        self._events = tell() if tell is not None else -1
        self._due = False
        self._hope = SPIN_HOPE
        self._turns = 0
        self._clients: deque[int] = deque(maxlen=CLIENTS_SEEN)
        self._clients_max = max(1, (os.cpu_count() or 1) // 2)

    def after(self, fd: int, client: bool) -> None:
        """A request from this socket was answered; ``client``: not one of another node."""
        self._turns += 1
        if client:
            self._clients.append(fd)
        wanted = self._hope or self._turns % SPIN_RETRY == 0
        if wanted and not self._due and len(set(self._clients)) <= self._clients_max:
            self._due = True
            self._loop.call_soon(self._look, self._events if self._events >= 0 else fd)

    def _look(self, events: int) -> None:
        self._due = False
        came = _native.poll_readable(events, SPIN_NS)
        self._hope = SPIN_HOPE if came else max(0, self._hope - 1)


class DataServer:
    """Listens for data connections."""

    def __init__(self, limits: Limits, stall_ns: int, connections_max: int) -> None:
        self.limits = limits
        self.dropped = 0
        """Connections that were closed for nonsense, for standing still, or as one too many."""
        self._stall_ns = stall_ns
        self._connections_max = connections_max
        self._listener: socket.socket | None = None
        self._acceptor: Acceptor | None = None
        self._peers: set[_Peer] = set()
        self._loop: asyncio.AbstractEventLoop | None = None
        self.linger: Linger | None = None

    def __len__(self) -> int:
        return len(self._peers)

    @property
    def busy(self) -> int:
        """Connections that are in the middle of a request or an answer."""
        return sum(peer.busy for peer in self._peers)

    def remote_client_ns(self) -> int:
        """When bytes last went to or from a client of another host."""
        clients = (p for p in self._peers if p.remote and p.session[:1] not in (b"", NODE))
        return max((client.progress_ns for client in clients), default=0)

    def bind(self, address: str, port: int = 0) -> int:
        """Listen; returns the port. Raises ConfigError."""
        self._listener = listen(address, port)
        return int(self._listener.getsockname()[1])

    def start(self, service: Service) -> None:
        """Accept connections, and answer what they ask by ``service``."""
        assert self._listener is not None
        self._loop = asyncio.get_running_loop()
        self.linger = Linger(self._loop) if _native.available else None
        self._acceptor = Acceptor(self._listener, partial(self._accept, service))

    def _accept(self, service: Service, sock: socket.socket, last: bool) -> None:
        assert self._loop is not None
        if len(self._peers) >= self._connections_max:
            self.dropped += 1
            sock.close()
            return
        configure(sock)
        self._peers.add(_Peer(sock, self, service, self._loop, last))

    def forget(self, connection: _Peer) -> None:
        self._peers.discard(connection)

    def drop_stalled(self, now: int) -> None:
        """Close the connections that stand still in the middle of something. Those that have
        nothing to do keep no room of ours."""
        for connection in list(self._peers):
            if not connection.stands_still(now, self._stall_ns):
                continue
            if not connection.busy:
                connection.empty_room()
            elif not connection.shared:
                self.dropped += 1
                connection.close()

    def empty_rooms(self) -> None:
        """Give back the room that is kept for what connections may bring, where nothing arrives,
        and that of which their clients do not know yet."""
        for connection in self._peers:
            if not connection.lands:
                connection.empty_room()
            connection.empty_ready()

    def close_session(self, session: bytes) -> None:
        for connection in list(self._peers):
            if connection.session == session:
                connection.close()

    def close(self) -> None:
        if self._acceptor is not None:
            self._acceptor.close()
        elif self._listener is not None:
            self._listener.close()
        self._acceptor = self._listener = None
        for connection in list(self._peers):
            connection.close()


def _is_remote(sock: socket.socket) -> bool:
    try:
        return bool(sock.getpeername()[:1] != sock.getsockname()[:1])
    except OSError:  # reset already
        return False


class _Peer(Connection):
    """The connection of one client: its requests are answered in their order."""

    def __init__(
        self,
        sock: socket.socket,
        server: DataServer,
        service: Service,
        loop: asyncio.AbstractEventLoop,
        last: bool,
    ) -> None:
        self.session = b""
        self.remote = _is_remote(sock)
        self.shared = Shared()
        """What its client may be writing into the arena by itself."""
        self._server = server
        self._service = service
        self._last = last
        """Its descriptor is one of the last, which only nodes may have."""
        self._filling: Filling | None = None
        self._frames: list[memoryview] = []
        self._patient = False
        self._addressed: memoryview | None = None
        self._buffer_address = 0
        """Of the buffer that this was asked of last."""
        self._room = Shared()
        """Room that the node fills with what this connection brings."""
        self._landing: Landing | None = None
        """Values that are arriving there."""
        self.lands = False
        """Whether there are values in that room which are no objects yet."""
        limits = server.limits
        super().__init__(
            sock, loop, limits.head_bytes_max, limits.message_bytes_max, OUTGOING_BYTES_MAX
        )

    @property
    def busy(self) -> bool:
        """Whether something is under way that the peer must go on with."""
        return bool(
            self._head is not None
            or self._landing is not None
            or self._outgoing
            or self._end > self._start
            or not self.session
        )

    # -- reading

    def _readable(self) -> None:
        super()._readable()
        waits = self._landing is not None or not self.busy
        if self._server.linger is not None and waits and not self.closed:
            self._server.linger.after(self._fd, self.session[:1] != NODE)

    def _step(self) -> bool:
        if self._landing is not None:
            return self._land_more(self._landing)
        return super()._step()

    def _take_message(self) -> bool:
        if not self.session:
            return self._take_preface()
        if self._end - self._start > KIND_AT:
            kind = self._buffer[self._start + KIND_AT]
            if kind == FILLED and self.shared.room is not None and self._take(self.shared, kind):
                return True
            if kind == REPLICATE and not self._payload_bytes() and self._take(self._room, kind):
                return True
            if kind in (PUT, REPLICATE) and self._land(kind):
                return True
        return super()._take_message()

    def _address(self) -> int:
        """Where the next message begins."""
        if self._addressed is not self._buffer:
            self._addressed, self._buffer_address = self._buffer, address_of(self._buffer)
        return self._buffer_address + self._start

    def _payload_bytes(self) -> int:
        """Of the next message."""
        return int(SIZES.unpack_from(self._buffer, self._start)[1])

    def _take(self, shared: Shared, kind: int) -> bool:
        """Take puts whose values need not come any more, if they are usual ones."""
        taken = self._put(shared, kind, self._address(), self._end - self._start, False)
        if taken is None:
            return False
        self._start += taken
        return True

    def _put(self, shared: Shared, kind: int, message: int, have: int, follow: bool) -> int | None:
        """Bytes of the puts' message; None: they were not taken."""
        fd = -1 if self._outgoing else self._fd
        try:
            taken = self._service.take(self.session, shared, kind, message, have, fd, follow)
        except Exception:  # it may have been answered: neither an error can be told, nor the next
            log.exception("a put failed in the middle")
            raise ProtocolError("a put failed in the middle") from None
        if taken is None:
            return None
        if isinstance(taken.answer, Deferred):
            taken.answer.then(partial(self._answer_late, taken.request))
        elif taken.answer:
            self._queue(Outgoing(taken.answer))
        return taken.length

    # -- usual puts whose values come behind them

    def empty_room(self) -> None:
        """Give the room back that the node itself fills; to be called while nothing arrives."""
        self._service.unshare(self._room, True)

    def empty_ready(self) -> None:
        """Give the room back that the client was to have next."""
        unknown = Shared()
        unknown.room, self.shared.ready = self.shared.ready, None
        self._service.unshare(unknown, True)

    def _land(self, kind: int) -> bool:
        """Begin to receive them to where they are kept."""
        landing = self._service.land(
            self.session, self._room, kind, self._address(), self._end - self._start
        )
        if landing is None:
            return False
        self._start += landing.message[1]
        self._start += landing.feed(self._address(), self._end - self._start)
        self._landing = landing
        self.lands = True
        if not landing.left:
            self._landed(landing)
        return True

    def _land_more(self, landing: Landing) -> bool:
        got = landing.receive(self._fd)
        if got < 0:
            raise Closed(_native.describe(got))
        if not got:
            return False
        self._note(got)
        if not landing.left:
            self._landed(landing)
        return True

    def _landed(self, landing: Landing) -> None:
        """All values are there."""
        self._landing = None
        try:
            if self._put(self._room, landing.kind, *landing.message, True) is None:
                head = wire.decode(landing.copy()[SIZES.size :], self._head_max)
                if head.kind == REPLICATE:
                    self._respond(head, (landing.payload(),))
                else:
                    self._respond_landed(head)
        finally:
            self.lands = False
            landing.close()

    def _respond_landed(self, head: wire.Head) -> None:
        """The put is not a usual one: it is answered as if its client had filled the room."""
        put: wire.Put = head.body
        assert self._room.room is not None
        body = wire.Filled(put.keys, put.sizes, put.options, self._room.room.start, 0)
        filled = wire.Head(Kind.FILLED, head.request, head.revision, body)
        response = self._service.respond(self.session, filled, (), self._room)
        self._answer_when_ready(filled, response)

    def _take_preface(self) -> bool:
        have = self._buffer[self._start : self._end]
        if have[: len(MAGIC)] != MAGIC[: len(have)]:
            raise ProtocolError("not a data connection")
        if len(have) < PREFACE.size:
            return False
        _, version, session, token = PREFACE.unpack_from(have)
        if version != wire.VERSION:
            raise ProtocolError("not a data connection of this version")
        if not self._service.admit(session, token):
            raise ProtocolError("no such session")
        if self._last and session[:1] != NODE:
            raise ProtocolError("the last descriptors are for nodes")
        self._start += PREFACE.size
        self.session = session
        return True

    def _place(self, head: wire.Head, size: int) -> list[memoryview]:
        self._filling = self._service.begin(self.session, head, size)
        if self._filling is not None:
            return self._filling.views
        self._frames = [room(size)]
        return self._frames

    def _filled(self, head: wire.Head) -> None:
        filling, frames = self._filling, self._frames
        self._filling, self._frames = None, []
        if filling is None:
            self._respond(head, frames)
            return
        try:
            response = filling.finish(monotonic())
        except Exception:
            filling.abort()
            text = f"{Kind(head.kind).name} failed in the node; its log says why"
            log.exception(text)
            self._answer(head.request, (Kind.ERROR, wire.Error(Fault.INTERNAL, text), ()))
            self._write()
            raise ProtocolError(text) from None
        self._answer_when_ready(head, response)

    def _received(self, head: wire.Head) -> None:
        self._respond(head, ())

    # -- answering

    def _respond(self, head: wire.Head, frames: Sequence[wire.Buffer]) -> None:
        response = self._service.respond(self.session, head, frames, self.shared)
        if self.shared and not self._patient:
            self._patient = True
            wait_for_ever(self._sock)
        self._answer_when_ready(head, response)

    def _answer_when_ready(self, head: wire.Head, response: Response | Deferred) -> None:
        if isinstance(response, Deferred):
            response.then(partial(self._answer_late, head.request))
        else:
            self._answer(head.request, response)

    def _answer_late(self, request: int, response: Response) -> None:
        """Called from elsewhere than this connection's events, where its errors do not belong."""
        if not self.closed:
            try:
                self._answer(request, response)
                if self._outgoing and not self._writing:  # no event of ours will do it
                    self._write()
            except OSError as e:
                self._broken(e)

    def _answer(self, request: int, response: Response) -> None:
        kind, body, payload = response
        size = 0
        if payload:
            size = sum([len(p.view) if isinstance(p, Run) else len(p) for p in payload])
        begin = message(kind, request, self._service.revision(), body, size)
        if size <= JOINED_MAX:
            begin, payload = _joined(begin, payload), ()
            if self._start == self._end and not self._outgoing:  # else it leaves with the others
                begin = self._send_now(begin)
                if not begin:
                    return
        self._queue(Outgoing(begin, payload))

    def _send_now(self, data: bytes) -> bytes:
        """Send an answer at once; what did not leave."""
        try:
            return data[self._sock.send(data) :]
        except BlockingIOError:
            return data

    # -- ending

    def _broken(self, error: Exception) -> None:
        if isinstance(error, ProtocolError):
            self._server.dropped += 1
        self.close(proven=isinstance(error, (Closed, ConnectionResetError, BrokenPipeError)))

    def close(self, proven: bool = False) -> None:
        if self.closed:
            return
        self._stop()
        self._sock.close()
        if self._filling is not None:
            self._filling.abort()
            self._filling = None
        if self._landing is not None:
            self._landing.close()
            self._landing = None
        self.empty_room()
        self._service.unshare(self.shared, proven)
        self._server.forget(self)


def _joined(begin: bytes, payload: Sequence[Any]) -> bytes:
    """An answer in one piece, which holds nothing of the arena."""
    if not payload:
        return begin
    data = b"".join([begin, *[p.view if isinstance(p, Run) else p for p in payload]])
    for piece in payload:
        if isinstance(piece, Run):
            piece.done()
    return data


def new_token() -> bytes:
    return secrets.token_bytes(TOKEN_BYTES)
