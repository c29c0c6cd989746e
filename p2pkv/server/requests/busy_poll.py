"""Busy polling: keeps the event loop from sleeping between requests."""

from __future__ import annotations

import asyncio
import os
from collections import deque
from collections.abc import Callable

from p2pkv import _native

SPIN_NS = 500_000
"""The loop polls for the next request for this long before it sleeps."""
CREDIT_MAX = 16
"""A poll that finds an event earns one credit, up to this limit."""
EMPTY_POLL_COST = 2
"""The credit deducted for a poll that finds nothing.

It exceeds the reward for a successful poll. Otherwise requests that come in pairs, such as a view
and its release, would keep the loop spinning after each pair.
"""
RETRY_REQUESTS = 64
"""Without credit, the loop polls once in this many requests, to learn whether polling pays
again."""
RECENT_REQUESTS = 8
"""The active clients are counted among this many of the last requests."""


class BusyPoller:
    """Polls briefly after a request, since the next often comes soon and an idle core wakes slowly.

    The loop polls only while it has credit. It does not poll if the active clients outnumber half
    of the CPUs, since they need that CPU time themselves.

    A poll runs after the callbacks that the request has scheduled, so it does not delay
    replication. Under uvloop, any I/O event stops the poll. Under other loops, only an event on
    ``fd`` does.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, fd: int) -> None:
        backend_fd: Callable[[], int] | None = getattr(loop, "_get_backend_id", None)  # uvloop's
        self._loop = loop
        self._events = backend_fd() if backend_fd is not None else fd
        self._is_scheduled = False
        self._credit = CREDIT_MAX
        self._requests = 0
        self._clients: deque[int] = deque(maxlen=RECENT_REQUESTS)
        self._clients_max = max(1, (os.cpu_count() or 1) // 2)

    def after(self, connection: int, client: bool) -> None:
        """Notes a completed request, and may start polling.

        ``client`` is False for another node.
        """
        self._requests += 1
        if client:
            self._clients.append(connection)
        wanted = self._credit or self._requests % RETRY_REQUESTS == 0
        if wanted and not self._is_scheduled and len(set(self._clients)) <= self._clients_max:
            self._is_scheduled = True
            self._loop.call_soon(self._poll)

    def _poll(self) -> None:
        self._is_scheduled = False
        if _native.poll_readable(self._events, SPIN_NS):
            self._credit = min(CREDIT_MAX, self._credit + 1)
        else:
            self._credit = max(0, self._credit - EMPTY_POLL_COST)
