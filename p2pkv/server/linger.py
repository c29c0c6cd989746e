"""Keeping the event loop awake between requests."""

from __future__ import annotations

import asyncio
import os
from collections import deque
from collections.abc import Callable

from p2pkv import _native

SPIN_NS = 500_000
"""The loop polls for the next request for this long before it sleeps."""
SPIN_HOPE = 16
"""The most credit that the loop can have for looking. A look that finds something earns one."""
SPIN_IN_VAIN = 2
"""A look in vain costs this much credit. It costs more than a success earns, or requests that come
in pairs, like a view and its release, would keep the loop spinning after each pair."""
SPIN_RETRY = 64
CLIENTS_SEEN = 8
"""The loop sleeps at once where these last requests came from more clients than half of the
CPUs: they need them."""


class Linger:
    """Keeps the loop awake for a moment after a request, as the next one often comes soon: a core
    that has nothing to do takes longer to wake up.

    Only while that pays, and now and then to see if it does. What the request set off is done
    before, as writes leave for other copies at the end of a turn. Anything that happens ends it,
    where the loop tells on which descriptor it waits; else what happens on ``fd``. Not where
    several clients keep the node busy, and would have to share their CPUs with it.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, fd: int) -> None:
        tell: Callable[[], int] | None = getattr(loop, "_get_backend_id", None)  # uvloop's
        self._loop = loop
        self._events = tell() if tell is not None else fd
        self._due = False
        self._hope = SPIN_HOPE
        self._turns = 0
        self._clients: deque[int] = deque(maxlen=CLIENTS_SEEN)
        self._clients_max = max(1, (os.cpu_count() or 1) // 2)

    def after(self, connection: int, client: bool) -> None:
        """Notes an answered request, and may start polling.

        ``client`` is False for another node.
        """
        self._turns += 1
        if client:
            self._clients.append(connection)
        wanted = self._hope or self._turns % SPIN_RETRY == 0
        if wanted and not self._due and len(set(self._clients)) <= self._clients_max:
            self._due = True
            self._loop.call_soon(self._look)

    def _look(self) -> None:
        self._due = False
        came = _native.poll_readable(self._events, SPIN_NS)
        self._hope = min(SPIN_HOPE, self._hope + 1) if came else max(0, self._hope - SPIN_IN_VAIN)
