"""Serves a node's HTTP endpoints, such as its health checks, metrics and status page.

The node's event loop collects the state for a response, and other threads render it. For
``/status`` and ``/targets``, collecting includes polling all nodes of the cluster.
"""

from __future__ import annotations

import asyncio
import base64
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import CancelledError
from pathlib import Path
from typing import Any

import msgspec

from p2pkv.server.monitoring import prometheus
from p2pkv.server.monitoring.http_server import DEADLINE_S, HttpResponse
from p2pkv.server.monitoring.monitor import Monitor
from p2pkv.server.monitoring.observation import Observation, node_of
from p2pkv.server.monitoring.overview import overview
from p2pkv.transport.guard import AccessGuard, Refusal, name_of_peer

REUSE_S = 0.1
"""Each path's response is cached for this long, which bounds the load that HTTP puts on the
node."""
STATUS_REUSE_FACTOR = 20
"""The ``/status`` response is cached for at least this many times the CPU time spent rendering
it."""
_POLICY = (
    "Content-Security-Policy",
    "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; "
    "connect-src 'self'; img-src data:",
)
_NO_TOKEN = HttpResponse(
    401,
    b"give the token of `p2pkv keys token` as Bearer token, or as password\n",
    headers=(("WWW-Authenticate", 'Basic realm="p2pkv"'),),
)
_OTHER_USER = HttpResponse(
    403,
    b"the node runs as another user, and without a key it accepts only that user and root: start "
    b"a trial with `p2pkv up --share`, give the node a key_file (see `p2pkv keys`), or set "
    b"insecure (P2PKV_INSECURE)\n",
)


class Site:
    """Serves the HTTP requests of one node. It must be created on the node's event loop."""

    def __init__(self, monitor: Monitor, guard: AccessGuard) -> None:
        self._monitor = monitor
        self._guard = guard
        self._loop = asyncio.get_running_loop()
        self._closed = False
        self._public = {"/live": _Reused(self._live), "/ready": _Reused(self._ready)}
        self._paths = self._public | {
            "/": _Reused(_page),
            "/metrics": _Reused(self._metrics),
            "/status": _Reused(
                lambda: _json(overview(self._query(monitor.observe))), STATUS_REUSE_FACTOR
            ),
            "/targets": _Reused(lambda: _json(_targets(self._query(monitor.observe)))),
        }

    def respond(self, path: str, authorization: bytes, sock: socket.socket) -> HttpResponse:
        if path not in self._public and (refusal := self._refusal(path, authorization, sock)):
            return refusal
        if path not in self._paths:
            return HttpResponse(404, f"the paths are {' '.join(sorted(self._paths))}\n".encode())
        return self._paths[path].answer()

    def _refusal(self, path: str, authorization: bytes, sock: socket.socket) -> HttpResponse | None:
        guard, token = self._guard, _token(authorization)
        if guard.admits_token(token):
            return None
        try:
            if None in guard.keys and guard.admits_user(sock):
                return None
            peer = name_of_peer(sock)
        except OSError as e:
            raise ConnectionAbortedError(str(e)) from None
        if not guard.keyed:
            guard.count("http", Refusal.OTHER_USER, peer)
            return _OTHER_USER
        # A browser requests the page and its icons before logging in, so do not count these
        # requests as authentication failures.
        if authorization or (path != "/" and path in self._paths):
            guard.count("http", Refusal.WRONG_KEY if token else Refusal.NO_KEY, peer)
        return _NO_TOKEN

    def close(self) -> None:
        """Stops querying the node. Call it before the node's components are closed."""
        self._closed = True

    def _query(self, query: Callable[[], Any]) -> Any:
        """Runs ``query`` on the node's event loop. Raises TimeoutError or CancelledError."""

        async def run_query() -> Any:
            if self._closed:
                raise asyncio.CancelledError
            response = query()
            return await response if asyncio.iscoroutine(response) else response

        if self._closed:
            raise CancelledError
        return asyncio.run_coroutine_threadsafe(run_query(), self._loop).result(DEADLINE_S)

    def _live(self) -> HttpResponse:
        return HttpResponse(200, self._query(lambda: b"live\n"))

    def _ready(self) -> HttpResponse:
        why = self._query(self._monitor.why_not_ready)
        return HttpResponse(503 if why else 200, f"{why or 'ready'}\n".encode())

    def _metrics(self) -> HttpResponse:
        text = prometheus.render(self._query(self._monitor.scrape))
        return HttpResponse(200, text, prometheus.CONTENT_TYPE)


class _Reused:
    def __init__(self, make: Callable[[], HttpResponse], factor: int = 0) -> None:
        self._factor = factor
        self._make = make
        self._lock = threading.Lock()
        self._until = 0.0

    def answer(self) -> HttpResponse:
        with self._lock:
            if time.monotonic() >= self._until:
                began_s = time.thread_time()
                try:
                    self._last = self._make()
                except (TimeoutError, CancelledError):
                    self._last = HttpResponse(503, b"the node hangs, or is stopping\n")
                took_s = time.thread_time() - began_s
                self._until = time.monotonic() + max(REUSE_S, self._factor * took_s)
            return self._last


def _page() -> HttpResponse:
    page = Path(__file__).with_name("page.html").read_bytes()
    return HttpResponse(200, page, "text/html; charset=utf-8", (_POLICY,))


def _json(value: object) -> HttpResponse:
    return HttpResponse(200, msgspec.json.encode(value), "application/json")


def _targets(seen: Observation) -> list[dict[str, object]]:
    """Returns the responding nodes in the format of Prometheus' ``http_sd_configs``."""
    return [
        {
            "targets": [url.removeprefix("http://")],
            "labels": {"instance": node_of(who)},
        }
        for who, response in seen.answering.items()
        if (url := response.label("http"))
    ]


def _token(authorization: bytes) -> str:
    """Returns the token in an Authorization header, or "". Browsers send it as a Basic password."""
    scheme, _, value = authorization.partition(b" ")
    try:
        if scheme.lower() == b"basic":
            return base64.b64decode(value).partition(b":")[2].decode("ascii")
        return value.strip().decode("ascii") if scheme.lower() == b"bearer" else ""
    except ValueError:
        return ""
