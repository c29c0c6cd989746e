"""When the tasks of a node wake up. The beats are given by hand."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from p2pkv.cluster.membership.timer_coalescing import IDLE_BEATS, TimerCoalescer

HOUR_S = 3600


@pytest.mark.parametrize("cause", ["time", "wake", "client"])
async def test_an_idle_pause_lasts_until_its_limit_a_wake_or_a_client_request(cause: str) -> None:
    requests = 0
    timer_coalescer = TimerCoalescer(HOUR_S, lambda: requests)
    for _ in range(IDLE_BEATS + 1):
        assert not timer_coalescer.idle
        timer_coalescer.beat()
    pause, cancelled = (asyncio.create_task(timer_coalescer.pause(1, 3 * HOUR_S)) for _ in range(2))
    await asyncio.sleep(0)
    cancelled.cancel()
    timer_coalescer.beat()
    await asyncio.sleep(0)
    assert not pause.done()

    requests += cause == "client"
    timer_coalescer.beat()
    if cause == "time":
        timer_coalescer.beat()
    elif cause == "wake":
        timer_coalescer.wake()
    await asyncio.sleep(0)
    assert pause.done()
    assert (timer_coalescer.idle, timer_coalescer.resting) == (cause != "client", cause == "time")


async def test_a_nap_is_ended_by_a_wake_but_not_by_client_requests() -> None:
    timer_coalescer = TimerCoalescer(HOUR_S, object)  # The usage differs at each beat.
    nap = asyncio.create_task(timer_coalescer.nap(HOUR_S))
    for _ in range(IDLE_BEATS + 1):
        await asyncio.sleep(0)
        timer_coalescer.beat()
    assert timer_coalescer.undisturbed
    assert not nap.done()

    timer_coalescer.wake()
    await asyncio.sleep(0)
    assert nap.done()
    assert not timer_coalescer.undisturbed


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
    timer_coalescer = TimerCoalescer(HOUR_S, object, timers)
    for now, seconds in ((7.003, 0.5), (7.27, 0.25), (7.401, 0.1), (7.5, 0.02)):
        timers.now = now
        await timer_coalescer.nap(seconds)
    assert ends == pytest.approx([7.5, 7.5, 7.5, 7.52])  # A short one is left as it is.
