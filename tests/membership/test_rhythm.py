"""When the tasks of a node wake up. The beats are given by hand."""

from __future__ import annotations

import asyncio

import pytest

from p2pkv.membership.rhythm import IDLE_BEATS, Rhythm

HOUR_S = 3600


@pytest.mark.parametrize("cause", ["time", "wake", "client"])
async def test_a_pause_at_rest_is_stretched_until_something_happens(cause: str) -> None:
    requests = 0
    rhythm = Rhythm(HOUR_S, lambda: requests)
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
