"""When the tasks of a node wake up. The beats are given by hand."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from p2pkv.membership.timer_coalescing import IDLE_BEATS, TimerCoalescer

HOUR_S = 3600


@pytest.mark.parametrize("cause", ["time", "wake", "client"])
async def test_a_pause_at_rest_is_stretched_until_something_happens(cause: str) -> None:
    requests = 0
    rhythm = TimerCoalescer(HOUR_S, lambda: requests)
    for _ in range(IDLE_BEATS + 1):
        assert not rhythm.idle
        rhythm.beat()
    pause, cancelled = (asyncio.create_task(rhythm.pause(1, 3 * HOUR_S)) for _ in range(2))
    await asyncio.sleep(0)
    cancelled.cancel()
    rhythm.beat()
    await asyncio.sleep(0)
    assert not pause.done()

    requests += cause == "client"
    rhythm.beat()
    if cause == "time":
        rhythm.beat()
    elif cause == "wake":
        rhythm.wake()
    await asyncio.sleep(0)
    assert pause.done()
    assert (rhythm.idle, rhythm.resting) == (cause != "client", cause == "time")


async def test_a_nap_outlasts_the_requests_of_clients_and_ends_with_a_wake() -> None:
    rhythm = TimerCoalescer(HOUR_S, object)  # The usage differs at each beat.
    nap = asyncio.create_task(rhythm.nap(HOUR_S))
    for _ in range(IDLE_BEATS + 1):
        await asyncio.sleep(0)
        rhythm.beat()
    assert rhythm.undisturbed
    assert not nap.done()

    rhythm.wake()
    await asyncio.sleep(0)
    assert nap.done()
    assert not rhythm.undisturbed


async def test_naps_that_begin_at_different_times_end_together() -> None:
    class Timers:
        now = 0.0

        def time(self) -> float:
            return self.now

        def call_later(self, delay: float, callback: Callable[[], object]) -> asyncio.Handle:
            ends.append(self.now + delay)
            return asyncio.get_running_loop().call_soon(callback)

    ends: list[float] = []
    timers = Timers()
    rhythm = TimerCoalescer(HOUR_S, object, timers)
    for now, seconds in ((7.003, 0.5), (7.27, 0.25), (7.401, 0.1), (7.5, 0.02)):
        timers.now = now
        await rhythm.nap(seconds)
    assert ends == pytest.approx([7.5, 7.5, 7.5, 7.52])  # A short one is left as it is.
