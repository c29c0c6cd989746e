"""A small HTTP server built on h11, with a thread per connection and a deadline per request.

Connections are accepted on the node's event loop, so a node whose loop hangs fails health checks.
"""

from __future__ import annotations

import ipaddress
import logging
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from typing import NamedTuple

import h11

from p2pkv.config import NodeConfig, config_sources
from p2pkv.errors import ConfigError
from p2pkv.host.forks import leave_ports
from p2pkv.transport.accepting import Acceptor, listen
from p2pkv.transport.zeromq import endpoint_of

log = logging.getLogger("p2pkv.node")

CONNECTIONS_MAX = 32
"""At this limit, a new connection closes the oldest, so idle connections cannot block health
checks."""
DEADLINE_S = 5.0
"""The deadline for receiving a whole request, and also for sending a whole response."""
HEAD_BYTES_MAX = 32 << 10


class HttpResponse(NamedTuple):
    status: int
    body: bytes
    content_type: str = "text/plain; charset=utf-8"
    headers: tuple[tuple[str, str], ...] = ()


Respond = Callable[[str, bytes, socket.socket], HttpResponse]
"""Handles a GET, given its path, Authorization header and socket. It runs on the connection's
thread, and may raise ConnectionError if the peer is gone."""


class HttpServer:
    """A node's HTTP server. The constructor binds ``http_address``, unless that is ``off``, and
    raises ConfigError if binding fails."""

    def __init__(self, config: NodeConfig, deadline_s: float = DEADLINE_S) -> None:
        self.url = ""
        self.ports: set[int] = set()
        self._deadline_s = deadline_s
        self._listener: socket.socket | None = None
        self._acceptor: Acceptor | None = None
        self._lock = threading.Lock()
        self._open: list[socket.socket] = []
        self._threads = threading.Semaphore(2 * CONNECTIONS_MAX)
        """Limits the number of threads. The limit exceeds CONNECTIONS_MAX, because the thread of a
        closed connection may still be blocked in the request handler."""
        if config.http is not None:
            self._listen(config, *config.http)

    def _listen(self, config: NodeConfig, address: str, port: int) -> None:
        # Health checks use the advertised address. If that is IPv6, bind "::", which is dual-stack.
        if address == "0.0.0.0" and ":" in config.advertised:
            address = "::"
        try:
            self._listener = listen(address, port)
        except ConfigError as e:
            setting = config_sources.described(config, "http_address")
            raise ConfigError(f"{e}: correct {setting}", "http_address") from None
        port = self._listener.getsockname()[1]
        shown = config.advertised if ipaddress.ip_address(address).is_unspecified else address
        self.url = endpoint_of(shown, port).replace("tcp", "http", 1)
        self.ports.add(port)
        leave_ports(self)

    def start(self, respond: Respond) -> None:
        if self._listener is not None:
            self._acceptor = Acceptor(self._listener, lambda *new: self._accept(respond, *new))

    def _accept(self, respond: Respond, sock: socket.socket, last: bool) -> None:
        if last or not self._threads.acquire(blocking=False):
            sock.close()
            return
        with self._lock:
            self._open.append(sock)
        self._end_all_but(CONNECTIONS_MAX)
        try:
            threading.Thread(None, self._serve, "p2pkv-http", (sock, respond), daemon=True).start()
        except RuntimeError:  # The process has reached its limit of threads.
            self._release(sock)

    def _end_all_but(self, newest: int) -> None:
        with self._lock:
            while len(self._open) > newest:
                with suppress(OSError):
                    self._open.pop(0).shutdown(socket.SHUT_RDWR)

    def _serve(self, sock: socket.socket, respond: Respond) -> None:
        try:
            with suppress(OSError):
                _Connection(sock, self._deadline_s).serve(respond)
        finally:
            self._release(sock)

    def _release(self, sock: socket.socket) -> None:
        with self._lock, suppress(ValueError):
            self._open.remove(sock)
        sock.close()
        self._threads.release()

    def close(self) -> None:
        """Stops listening and closes all connections. It is safe to call this again."""
        if listening := self._acceptor or self._listener:
            listening.close()
        self._acceptor = self._listener = None
        self.ports.clear()
        self._end_all_but(0)


class _Connection:
    def __init__(self, sock: socket.socket, deadline_s: float) -> None:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._sock = sock
        self._deadline_s = deadline_s
        self._http = h11.Connection(h11.SERVER, HEAD_BYTES_MAX)

    def serve(self, respond: Respond) -> None:
        """Serves keep-alive requests until the peer closes or sends a request with a body.

        Raises OSError if the connection fails or the peer is too slow.
        """
        try:
            while isinstance(request := self._receive(), h11.Request):
                self._http.next_event()  # This consumes the end of the request.
                response = _handle_request(request, self._sock, respond)
                self._send(response, with_body=request.method != b"HEAD")
                if set(self._http.states.values()) != {h11.DONE}:
                    return
                self._http.start_next_cycle()
        except h11.RemoteProtocolError as e:
            self._send(HttpResponse(e.error_status_hint, b""), with_body=False)

    def _receive(self) -> object:
        deadline = time.monotonic() + self._deadline_s
        while (event := self._http.next_event()) is h11.NEED_DATA:
            self._sock.settimeout(max(0.0, deadline - time.monotonic()))
            self._http.receive_data(self._sock.recv(HEAD_BYTES_MAX))
        return event

    def _send(self, response: HttpResponse, with_body: bool) -> None:
        headers = [
            ("Content-Type", response.content_type),
            ("Content-Length", str(len(response.body))),
            ("Cache-Control", "no-store"),
            ("X-Content-Type-Options", "nosniff"),
            *response.headers,
        ]
        reason = HTTPStatus(response.status).phrase
        head = h11.Response(status_code=response.status, headers=headers, reason=reason)
        events = head, h11.Data(response.body if with_body else b""), h11.EndOfMessage()
        self._sock.settimeout(self._deadline_s)
        self._sock.sendall(b"".join(self._http.send(event) or b"" for event in events))


def _handle_request(request: h11.Request, sock: socket.socket, respond: Respond) -> HttpResponse:
    if request.method not in (b"GET", b"HEAD"):
        return HttpResponse(405, b"only GET and HEAD\n", headers=(("Allow", "GET, HEAD"),))
    path = request.target.partition(b"?")[0].decode("latin-1")
    try:
        return respond(path, dict(request.headers).get(b"authorization", b""), sock)
    except ConnectionError:
        raise
    except Exception:
        log.exception("GET %r failed", path)
        return HttpResponse(500, b"the request failed; the node's log says why\n")
