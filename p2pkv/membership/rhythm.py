"""How often a node's periodic tasks wake up: seldom, and together, while there is nothing to do.

A node is *idle* when no client has used it for a while. It *rests* when nothing else has happened
either. No invariant depends on this: leases and fences are checked against the clock.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable

IDLE_BEATS = 8
"""Without clients, until a node is idle."""
REST_BEATS = 3
"""Without a ``stir``, until an idle node rests."""

Pause = Callable[[float], Awaitable[None]]


class Rhythm:
    """``usage()`` is looked at each ``beat_s``, and differs when clients have used the node."""

    def __init__(self, beat_s: float, usage: Callable[[], object]) -> None:
        self.beat_s = beat_s
        self.beats = 0
        self._loop = asyncio.get_running_loop()
        self._usage = usage
        self._last_usage: object = None
        self._used = self._stirred = 0
        self._sleepers: dict[asyncio.Future[None], int] = {}
        """With the beat that ends their pause."""
        self._timer: asyncio.TimerHandle | None = None
        self._beaten_s = math.inf

    @property
    def idle(self) -> bool:
        return self.beats - self._used >= IDLE_BEATS

    @property
    def resting(self) -> bool:
        return self.idle and self.beats - self._stirred >= REST_BEATS

    async def run(self) -> None:
        """Beat until cancelled."""
        self.beat()
        try:
            await self._loop.create_future()
        finally:
            assert self._timer is not None
            self._timer.cancel()
            self._beaten_s = math.inf

    async def pause(self, seconds: float, stretch: float = 1) -> None:
        """Sleep. At rest about ``stretch`` times as long, until a beat or a ``stir``."""
        if not self.resting:
            await asyncio.sleep(seconds)
            return
        sleeper = self._loop.create_future()
        self._sleepers[sleeper] = self.beats + int(seconds * stretch / self.beat_s)
        await sleeper

    def stretched(self, stretch: float) -> Pause:
        return lambda seconds: self.pause(seconds, stretch)

    def stir(self) -> None:
        """Something has happened: all tasks go back to their own pace."""
        self._stirred = self.beats
        self._wake(math.inf)

    def join_in(self) -> None:
        """A peer's beat has woken us. Ours comes now, if it is near, which saves a wake-up."""
        if self.resting and self._loop.time() - self._beaten_s > self.beat_s / 2:
            self.beat()

    def beat(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(self.beat_s, self.beat)
        self._beaten_s = self._loop.time()
        self.beats += 1
        if (usage := self._usage()) != self._last_usage:
            self._last_usage, self._used = usage, self.beats
            self.stir()
        self._wake(self.beats)

    def _wake(self, beat: float) -> None:
        for sleeper in [s for s, due in self._sleepers.items() if due <= beat]:
            del self._sleepers[sleeper]
            if not sleeper.cancelled():
                sleeper.set_result(None)
