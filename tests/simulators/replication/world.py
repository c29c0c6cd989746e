"""The simulator's environment: virtual time, seeded randomness, and an unreliable network."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from heapq import heappop, heappush
from math import log
from random import Random
from typing import Any

from p2pkv.clock import MILLISECOND_NS

TRACE_MAX = 4000
EVENTS_MAX = 50_000
"""The event queue's limit. Exceeding it fails the schedule, since a message storm would hang it."""

CONTROL_MESSAGES, REQUESTS, REPLIES = WAYS = "talks", "requests", "replies"
"""The three channels from one node to another, which can fail independently.

They carry small control messages, requests on the data connection that the sender opened, and
responses on the data connection that the receiver opened.
"""
Wire = tuple[int, int, str]
"""The sending node, the receiving node, and the kind of connection."""


class World:
    """The discrete-event scheduler. All randomness of a schedule comes from ``rng``."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.rng = Random(seed)
        self.now = 0
        """The global virtual time. Each node's clock adds its own offset and drift."""
        self.trace: deque[tuple[int, str]] = deque(maxlen=TRACE_MAX)
        self.tracing = False
        self._events: list[tuple[int, int, Callable[..., object], tuple[Any, ...]]] = []
        self._count = 0

    def after(self, delay_ns: float, do: Callable[..., object], *arguments: Any) -> None:
        self._count += 1
        heappush(self._events, (self.now + int(delay_ns), self._count, do, arguments))

    def run_until(self, end: int) -> None:
        events = self._events
        while events and events[0][0] <= end:
            self.now, _, do, arguments = heappop(events)
            do(*arguments)
            if len(events) > EVENTS_MAX:
                raise RuntimeError(f"more than {EVENTS_MAX} events are waiting")
        self.now = end

    def note(self, *words: Any) -> None:
        if self.tracing:
            self.trace.append((self.now, " ".join(map(str, words))))


class Pending:
    """A cancellable timer callback."""

    def __init__(self, call: Callable[[], object]) -> None:
        self._call: Callable[[], object] | None = call

    def cancel(self) -> None:
        self._call = None

    def __call__(self) -> None:
        if self._call:
            self._call()


class Network:
    """Carries messages between numbered nodes, with delay, loss, duplication, reordering and
    partitions."""

    def __init__(self, world: World) -> None:
        rng = world.rng
        self.world = world
        self.cut: dict[Wire, int] = {}
        """The number of faults that currently cut each wire."""
        self.loss: float = rng.choice([0.0, 0.01, 0.05])
        self.twice = 0.01
        self.straggling = 0.01
        self.latency_ns = rng.choice([1, 3, 8]) * MILLISECOND_NS

    def calm(self) -> None:
        """Heals all partitions, and turns off message loss, duplication and long delays."""
        self.cut.clear()
        self.loss = self.twice = self.straggling = 0.0
        self.latency_ns = min(self.latency_ns, 3 * MILLISECOND_NS)

    def delay_ns(self) -> float:
        random = self.world.rng.random
        delay = -log(1.0 - random()) * self.latency_ns
        if self.straggling and random() < self.straggling:
            delay += random() * 200 * MILLISECOND_NS
        return delay

    def send(self, wire: Wire, do: Callable[..., object], *arguments: Any) -> None:
        """Sends a message, whose arrival runs ``do(*arguments)``. It may be lost or duplicated."""
        world = self.world
        draw = world.rng.random()
        if draw < self.loss or wire in self.cut:
            return
        world.after(self.delay_ns(), self._arrive, wire, do, arguments)
        if draw > 1 - self.twice:
            world.after(self.delay_ns(), self._arrive, wire, do, arguments)

    def _arrive(self, wire: Wire, do: Callable[..., object], arguments: tuple[Any, ...]) -> None:
        if wire not in self.cut:
            do(*arguments)

    def part(self, wires: set[Wire]) -> None:
        for wire in wires:
            self.cut[wire] = self.cut.get(wire, 0) + 1

    def mend(self, wires: set[Wire]) -> None:
        for wire in wires:
            left = self.cut.get(wire, 0) - 1
            if left > 0:
                self.cut[wire] = left
            else:
                self.cut.pop(wire, None)
