"""A minimal event loop, on which a blocking client waits for its connections.

It runs in the calling thread, and only while the call is waiting. Unlike asyncio's loop, it needs
no file descriptors, may run inside another loop's task, and propagates every exception.
"""

from __future__ import annotations

import os
import select
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from p2pkv.clock import MILLISECOND_NS, monotonic, seconds

SPIN_NS = 100_000
"""The reactor polls for this long before it sleeps, which spares the wake-up of an idle core."""
SPIN_HOPE = 8
SPIN_RETRY = 64
"""After SPIN_HOPE fruitless spins in a row, the reactor spins only once in this many waits."""

Callback = Callable[..., object]
_NEVER = 1 << 62


class Handle:
    """A scheduled callback, which can be cancelled."""

    __slots__ = ("act", "due_ns")

    def __init__(self, act: Callback, due_ns: int = 0) -> None:
        self.act: Callback | None = act
        self.due_ns = due_ns

    def cancel(self) -> None:
        self.act = None


class Reactor:
    """An event loop for one thread at a time. Its methods behave like those of ``asyncio``."""

    def __init__(self) -> None:
        self._poll = select.poll()
        self._readers: dict[int, Callback] = {}
        self._writers: dict[int, Callback] = {}
        self._ready: deque[Handle] = deque()
        self._timers: list[Handle] = []
        self._empty_polls = 0

    def add_reader(self, fd: int, callback: Callback) -> None:
        self._readers[fd] = callback
        self._watch(fd)

    def add_writer(self, fd: int, callback: Callback) -> None:
        self._writers[fd] = callback
        self._watch(fd)

    def remove_reader(self, fd: int) -> None:
        self._readers.pop(fd, None)
        self._watch(fd)

    def remove_writer(self, fd: int) -> None:
        self._writers.pop(fd, None)
        self._watch(fd)

    def _watch(self, fd: int) -> None:
        events = 0
        if fd in self._readers:
            events |= select.POLLIN
        if fd in self._writers:
            events |= select.POLLOUT
        self._poll.register(fd, events)
        if not events:
            self._poll.unregister(fd)

    def call_soon(self, callback: Callback, *arguments: Any, context: object = None) -> Handle:
        self._ready.append(Handle(partial(callback, *arguments)))
        return self._ready[-1]

    def call_later(self, delay_s: float, callback: Callback) -> Handle:
        self._timers.append(Handle(callback, monotonic() + seconds(delay_s)))
        return self._timers[-1]

    def get_debug(self) -> bool:
        return False

    def turn(self, until_ns: int = 0) -> None:
        """Runs one loop iteration: waits for events, but not past ``until_ns``, and
        handles them.
        """
        if self._timers:
            until_ns = min(until_ns, self._next_timer())
        for fd, events in self._wait(0 if self._ready else until_ns):
            if events & ~select.POLLOUT and fd in self._readers:
                self._readers[fd]()
            if events & ~select.POLLIN and fd in self._writers:
                self._writers[fd]()
        for _ in range(len(self._ready)):
            if (act := self._ready.popleft().act) is not None:
                act()

    def _next_timer(self) -> int:
        """Moves the due timers to the ready queue, and returns when the next one is due."""
        now = monotonic()
        self._ready += [timer for timer in self._timers if timer.due_ns <= now]
        self._timers = [timer for timer in self._timers if timer.act and timer.due_ns > now]
        return min((timer.due_ns for timer in self._timers), default=_NEVER)

    def _wait(self, until_ns: int) -> list[tuple[int, int]]:
        now = monotonic()
        if until_ns <= now:
            return self._poll.poll(0)
        self._empty_polls += 1
        if self._empty_polls <= SPIN_HOPE or not self._empty_polls % SPIN_RETRY:
            while monotonic() < now + SPIN_NS:
                if events := self._poll.poll(0):
                    self._empty_polls = 0
                    return events
                os.sched_yield()
        return self._poll.poll((until_ns - now) / MILLISECOND_NS)
