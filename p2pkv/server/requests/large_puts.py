"""Frees memory for a large value in steps, before the request that allocates it is handled.

Evicting and moving a gigabyte of small values takes about as long as a read lease lasts. Doing that
inside a handler would keep the event loop from renewing leases and serving other requests. This is
only preparation: the handler checks the request as usual, and finishes any remaining work.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from p2pkv.clock import Clock
from p2pkv.protocol import wire
from p2pkv.protocol.responses import Deferred, Response
from p2pkv.server.requests.core import ServerCore

LARGE_BYTES: Final = 16 << 20
"""Smaller values need no preparation."""
IN_FLIGHT_MAX: Final = 64
"""Further concurrent requests are handled without preparation."""

Handle = Callable[[int], Response | Deferred]
"""Handles the request, given the current time."""


class LargePuts:
    """Runs one step per iteration of the event loop, which ``call_soon`` schedules."""

    def __init__(
        self, core: ServerCore, call_soon: Callable[[Callable[[], None]], object], clock: Clock
    ) -> None:
        self._core = core
        self._call_soon = call_soon
        self._clock = clock
        self._in_flight = 0

    def prepare(
        self, put: wire.Put, replicated: bool, handle: Handle, now: int
    ) -> Response | Deferred:
        """Frees memory for the first value of ``put``, and returns the response of ``handle``."""
        if put.sizes[0] < LARGE_BYTES or self._in_flight >= IN_FLIGHT_MAX:
            return handle(now)
        if not (progress := self._core.prepare_room(put, replicated, b"", now)):
            return handle(now)
        response = Deferred()

        def step() -> None:
            nonlocal progress
            if not self._core.store.address:
                return  # The node has stopped, and closed its connections.
            if progress := self._core.prepare_room(put, replicated, progress, self._clock()):
                self._call_soon(step)
            else:
                self._in_flight -= 1
                response.follow(handle(self._clock()))

        self._in_flight += 1
        self._call_soon(step)
        return response
