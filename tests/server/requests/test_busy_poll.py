"""The event loop spins between requests only while that pays."""

from __future__ import annotations

import asyncio

import pytest

from p2pkv.server.requests.busy_poll import BusyPoller


@pytest.mark.parametrize(("burst", "least", "most"), [(2, 1, 100), (20, 1000, 1000)])
async def test_the_loop_spins_for_long_bursts_of_requests_and_not_for_pairs(
    burst: int, least: int, most: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def poll(fd: int, wait_ns: int) -> bool:
        looks.append(request)
        return request % burst != 0

    monkeypatch.setattr("p2pkv._native.poll_readable", poll)
    linger, looks, request = BusyPoller(asyncio.get_running_loop(), -1), list[int](), 0
    while request < 1000:
        request += 1
        linger.after(1, client=True)
        await asyncio.sleep(0)
    assert least <= len(looks) <= most
