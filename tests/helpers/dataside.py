"""Both ends of data connections for tests: a node's data plane alone, peers that do as told."""

from __future__ import annotations

import asyncio
import random
import socket
import threading
import time
from array import array
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Self

import pytest
from nodeside import LIMITS, PLAIN, Host, S
from rawpeer import Answer, RawPeer

from p2pkv import _native
from p2pkv._native.index import Writer, bytes_for
from p2pkv._native.puts import Landing
from p2pkv.clock import monotonic
from p2pkv.config import Limits
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Request
from p2pkv.protocol.responses import Response
from p2pkv.protocol.wire import Fault, Kind
from p2pkv.server.data_connections import DataServer
from p2pkv.server.sessions import Session, Shared, Taken
from p2pkv.store.arena import Arena
from p2pkv.store.payload import FRAMES, STREAM
from p2pkv.transport.stream import PREFACE, SIZES, message
from p2pkv.types import BootId, Member, NodeId

PEER = Member(NodeId("n0"), BootId(1))


async def until(condition: Any, what: str, timeout_s: float = 10.0) -> None:
    end = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < end, f"in vain: {what}"
        await asyncio.sleep(0.002)


def wait_until(condition: Any, what: str, timeout_s: float = 10.0) -> None:
    end = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < end, f"in vain: {what}"
        time.sleep(0.002)


def ping() -> Request:
    return Request(PEER, Kind.PING, wire.Empty())


def put(value: Any, key: bytes = b"k") -> Request:
    return Request(PEER, Kind.PUT, wire.Put([key], [len(value)], PLAIN), [value])


def get(*keys: bytes, into: list[memoryview] | None = None) -> Request:
    request = Request(PEER, Kind.GET, wire.Get(list(keys)))
    if into is not None:
        request.sink = lambda body: [b[:n] for b, n in zip(into, body.sizes, strict=True)]
    return request


def new_seed() -> random.Random:
    """Chance whose seed is printed."""
    seed = time.time_ns() & 0xFFFF_FFFF
    print(f"seed = {seed}")
    return random.Random(seed)


ARENAS = ["python", "native"]
"""Who takes usual puts of a DataNode in it: native code needs a published index."""


@contextmanager
def an_arena(kind: str) -> Iterator[Arena]:
    if kind == "native" and not _native.available:
        pytest.skip("the native extension is not built")
    index_bytes = bytes_for(4096, Host.BUCKETS) if kind == "native" else 0
    with Arena.create(32 << 20, "data", index_bytes=index_bytes) as arena:
        yield arena


class DataNode:
    """A node's data plane without the rest: handlers over a real store, behind a DataServer."""

    def __init__(self, arena: Arena, limits: Limits = LIMITS, stall_ns: int = 30 * S) -> None:
        memory = arena.map_index()
        self.published = None if memory is None else Writer(memory, Host.BUCKETS)
        """With it usual puts are native code's."""
        self.host = Host(arena, limits, published=self.published)
        if self.published is not None:
            self.published.open_gates(array("Q", [(1 << 63) - 1] * Host.BUCKETS))
        self.store = self.host.store
        self.puts = self.host.handlers.usual_puts(self.revision)
        self.prepares = self.host.handlers.usual_prepares(self.revision)
        self.session = self.host.open_session(b"data", b"1", monotonic())
        """Of the clients; the host's own serves what a test does behind their backs."""
        self.server = DataServer(limits, stall_ns, connections_max=8192)
        self.port = self.server.bind("127.0.0.1")
        self.endpoint = f"tcp://127.0.0.1:{self.port}"
        self.begun: list[int] = []
        """Sizes of the payloads that were announced."""

    async def __aenter__(self) -> Self:
        self.server.start(self)
        return self

    async def __aexit__(self, *_: object) -> None:
        self.server.close()
        if self.published is not None:
            self.published.close()

    def welcome(self, session: Session) -> wire.Welcome:
        arena = self.store.arena
        place = (str(arena.path), arena.size, arena.proof)
        return wire.Welcome(PEER, 30_000, {}, (self.endpoint,), session.token, place)

    def admit(self, session_id: bytes, token: bytes) -> bool:
        session = self.host.sessions.get(session_id)
        return session is not None and session.token == token

    def begin(self, session_id: bytes, head: wire.Head, payload_bytes: int) -> Any:
        self.begun.append(payload_bytes)
        session = self.host.sessions.get(session_id)
        if session is None or head.kind not in (Kind.PUT, Kind.REPLICATE):
            return None
        return self.host.handlers.begin(
            session, head.kind, head.request, head.body, payload_bytes, monotonic()
        )

    def respond(
        self,
        session_id: bytes,
        head: wire.Head,
        frames: Sequence[wire.Buffer],
        shared: Shared,
    ) -> Response:
        session = self.host.sessions.get(session_id)
        if session is None:
            return self.host.handlers.refuse(Fault.NO_SESSION, "no session")
        session.packing, session.shared = STREAM, shared
        try:
            return self.host.handlers.handle(
                session, head.kind, head.request, head.body, frames, monotonic()
            )
        finally:
            session.packing, session.shared = FRAMES, None

    def land(
        self, session_id: bytes, shared: Shared, kind: int, message: int, have: int
    ) -> Landing | None:
        session = self.host.sessions.get(session_id)
        if session is None:
            return None
        if kind == Kind.REPLICATE:
            landing = self.prepares.land(session, shared, message, have, monotonic())
        else:
            landing = self.puts.land(shared, message, have, monotonic())
        if landing is not None:
            self.begun.append(landing.left)
        return landing

    def take(
        self,
        session_id: bytes,
        shared: Shared,
        kind: int,
        message: int,
        have: int,
        fd: int,
        follow: bool,
    ) -> Taken | None:
        session = self.host.sessions.get(session_id)
        if session is None:
            return None
        usual = self.prepares if kind == Kind.REPLICATE else self.puts
        taken = usual.take(session, shared, message, have, fd, monotonic(), follow)
        if taken is not None:
            self.host.handlers.count(kind)
        return taken

    def unshare(self, shared: Shared, proven: bool) -> None:
        self.host.handlers.sharing.unshare_all(shared, proven)

    def revision(self) -> int:
        return 7


class Wire:
    """One connection as a test's script has it: whole messages, or any bytes."""

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        sock.settimeout(20)

    def read(self, size: int) -> bytes:
        data = bytearray()
        while len(data) < size:
            got = self.sock.recv(size - len(data))
            if not got:
                raise ConnectionError("closed")
            data += got
        return bytes(data)

    def receive(self) -> tuple[wire.Head, bytes]:
        """The next message and its payload."""
        head_bytes, payload_bytes = SIZES.unpack(self.read(SIZES.size))
        return wire.decode(self.read(head_bytes), 1 << 25), self.read(payload_bytes)

    def send(self, kind: Kind, request: int, body: wire.Body, payload: bytes = b"") -> None:
        self.sock.sendall(message(kind, request, 7, body, len(payload)) + payload)


Serve = Callable[[Wire], None]


class TcpPeer:
    """Listens, and gives each connection to ``serve`` on a thread of its own."""

    def __init__(self, serve: Serve, *, receive_buffer: int = 0) -> None:
        self.serve = serve
        self.connections = 0
        self._listener = socket.create_server(("127.0.0.1", 0))
        if receive_buffer:
            self._listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_buffer)
        self.port = self._listener.getsockname()[1]
        self.endpoint = f"tcp://127.0.0.1:{self.port}"
        self.failures: list[BaseException] = []
        self._open: list[socket.socket] = []
        self._threads: list[threading.Thread] = []
        self._acceptor = threading.Thread(target=self._accept, daemon=True)
        self._acceptor.start()

    def _accept(self) -> None:
        while True:
            try:
                sock, _ = self._listener.accept()
            except OSError:
                return
            self.connections += 1
            self._open.append(sock)
            thread = threading.Thread(target=self._run, args=(sock,), daemon=True)
            self._threads.append(thread)
            thread.start()

    def _run(self, sock: socket.socket) -> None:
        try:
            self.serve(Wire(sock))
        except OSError:  # the other side has closed
            pass
        except BaseException as e:
            self.failures.append(e)
        finally:
            sock.close()

    def cut(self) -> None:
        """Close all connections."""
        for sock in self._open:
            try:
                sock.shutdown(socket.SHUT_RDWR)
            except OSError:
                continue

    def stop(self) -> None:
        if self._listener.fileno() < 0:
            return
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self.cut()
        for thread in [self._acceptor, *self._threads]:
            thread.join(10)
            assert not thread.is_alive()
        assert not self.failures, self.failures

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()


class DataPeer(RawPeer):
    """A control socket that welcomes to a data endpoint, where ``data`` serves the connections.

    ``data`` gets connections whose preface is read and whose PING is answered; the session and
    token are checked.
    """

    def __init__(
        self,
        script: Callable[[wire.Head, list[bytes]], Answer],
        data: Serve,
        *,
        arena: tuple[str, int, bytes] | None = None,
        receive_buffer: int = 0,
        sessions: bool = False,
    ) -> None:
        self.token = self.token_given = b"t" * 16
        self.arena = arena
        self.refusals = 0
        self._data_script = data
        self.data = TcpPeer(self._serve, receive_buffer=receive_buffer)
        super().__init__(script, sessions=sessions)

    def _serve(self, wire_: Wire) -> None:
        _, _, session, token = PREFACE.unpack(wire_.read(PREFACE.size))
        if token != self.token or session not in self.known:
            self.refusals += 1
            self.token_given = self.token
            return
        head, _ = wire_.receive()
        assert head.kind == Kind.PING
        wire_.send(Kind.PONG, head.request, wire.Empty())
        self._data_script(wire_)

    def _greeted(self, session: bytes) -> None:
        body = wire.Welcome(PEER, 30_000, {}, (self.data.endpoint,), self.token_given, self.arena)
        self._answer(session, 0, (Kind.WELCOME, body, ()))

    def stop(self) -> None:
        super().stop()
        self.data.stop()
