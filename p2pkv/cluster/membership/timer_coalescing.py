"""Timer coalescing: makes an idle node's periodic tasks wake up rarely, and together.

A node is *idle* when no client has used it for a while. An idle node *rests* if there has also been
no recent cluster event, such as a ring change or a suspected peer. The periodic tasks of a resting
node sleep longer. Correctness does not depend on these timers, since leases and fencing deadlines
are checked against the clock.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from typing import Protocol

IDLE_BEATS = 8
"""A node becomes idle after this many beats without client requests."""
REST_BEATS = 3
"""An idle node rests after this many beats without a ``wake``."""
BACKGROUND_GRID_S = 0.1
"""Background tasks round their wake-up times to multiples of this, so that they wake together."""

Pause = Callable[[float], Awaitable[None]]


class Timer(Protocol):
    def cancel(self) -> None: ...


class Timers(Protocol):
    """The part of an event loop that provides the time and schedules callbacks."""

    def time(self) -> float: ...

    def call_later(self, delay: float, callback: Callable[[], object], /) -> Timer: ...


class TimerCoalescer:
    """Paces a node's periodic tasks.

    ``usage()`` is polled once per *beat*, every ``beat_s``. Its result must change whenever a
    client has used the node.
    """

    def __init__(
        self, beat_s: float, usage: Callable[[], object], timers: Timers | None = None
    ) -> None:
        self.beat_s = beat_s
        self.beats = 0
        self.timers: Timers = timers or asyncio.get_running_loop()
        self._usage = usage
        self._last_usage: object = None
        self._used = self._woken = 0
        self._sleepers: dict[Callable[[], None], float] = {}
        """The callbacks of the sleeping tasks, each with the beat that ends its pause."""
        self._timer: Timer | None = None
        self._beaten_s = math.inf

    @property
    def idle(self) -> bool:
        return self.beats - self._used >= IDLE_BEATS

    @property
    def undisturbed(self) -> bool:
        """True if ``wake`` has not been called for a while. Clients may be using the node."""
        return self.beats - self._woken >= REST_BEATS

    @property
    def resting(self) -> bool:
        return self.idle and self.undisturbed

    async def run(self) -> None:
        """Beat until cancelled."""
        self.beat()
        try:
            await asyncio.Future()
        finally:
            assert self._timer is not None
            self._timer.cancel()
            self._beaten_s = math.inf

    async def pause(self, seconds: float, stretch: float = 1) -> None:
        """Sleeps for ``seconds``.

        A resting node sleeps about ``stretch`` times as long, or until ``wake`` is called.
        """
        if not self.resting:
            await asyncio.sleep(seconds)
            return
        woken = asyncio.Event()
        self.doze(seconds * stretch, woken.set)
        await woken.wait()

    async def pause_background(self, seconds: float, stretch: float = 1) -> None:
        """Like ``pause``, but may be off by half of ``BACKGROUND_GRID_S`` to share a wake-up."""
        await self.pause(seconds if self.resting else self._on_grid(seconds), stretch)

    async def nap(self, seconds: float) -> None:
        """Sleeps for ``seconds``, aligned to ``BACKGROUND_GRID_S``, or until ``wake`` is called."""
        woken = asyncio.Event()
        self._sleepers[woken.set] = math.inf
        timer = self.timers.call_later(self._on_grid(seconds), woken.set)
        try:
            await woken.wait()
        finally:
            timer.cancel()
            self._sleepers.pop(woken.set, None)

    def _on_grid(self, seconds: float) -> float:
        if seconds < BACKGROUND_GRID_S:
            return seconds
        now = self.timers.time()
        return round((now + seconds) / BACKGROUND_GRID_S) * BACKGROUND_GRID_S - now

    def doze(self, seconds: float, wake: Callable[[], None]) -> None:
        self._sleepers[wake] = self.beats + int(seconds / self.beat_s)

    def stretched(self, stretch: float) -> Pause:
        return lambda seconds: self.pause(seconds, stretch)

    def for_background(self, stretch: float) -> Pause:
        return lambda seconds: self.pause_background(seconds, stretch)

    def for_events(self, in_use: float, at_rest: float) -> Pause:
        """Returns a sleep function for a task whose work comes from ``wake``, not from requests.

        Without a recent ``wake``, sleeps are multiplied by ``in_use`` while clients use the node,
        and by ``at_rest`` while it is idle.
        """
        return lambda seconds: (
            self.nap(seconds * in_use)
            if self.undisturbed and not self.idle
            else self.pause_background(seconds, at_rest)
        )

    def wake(self) -> None:
        """Returns all tasks to their normal rate, because something has happened."""
        self._woken = self.beats
        if self._sleepers:
            self._wake(math.inf)

    def join_in(self) -> None:
        """Beats now if the next beat is near, since a peer's beat has woken the node anyway."""
        if self.resting and self.timers.time() - self._beaten_s > self.beat_s / 2:
            self.beat()

    def beat(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self.timers.call_later(self.beat_s, self.beat)
        self._beaten_s = self.timers.time()
        self.beats += 1
        if (usage := self._usage()) != self._last_usage:
            if self.idle:
                self.wake()
            self._last_usage, self._used = usage, self.beats
        self._wake(self.beats)

    def _wake(self, beat: float) -> None:
        for wake in [w for w, due in self._sleepers.items() if due <= beat]:
            del self._sleepers[wake]
            wake()
