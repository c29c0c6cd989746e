"""Keeps the timers of the drivers from deciding a test on a machine that stalls."""

from collections.abc import Callable, Iterator, Sequence

import pytest
from untimed import FOREVER_S

from p2pkv.calls.drivers import data_connection
from p2pkv.calls.drivers.channel import Channel
from p2pkv.calls.drivers.in_flight import Call, Timeouts
from p2pkv.transport import stream, zeromq


@pytest.fixture(scope="module", autouse=True)
def patient_connections() -> Iterator[None]:
    """No connection is given up because its peer is slow to accept it, or to read from it."""
    forever_ms = round(FOREVER_S * 1000)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(data_connection, "CONNECT_TIMEOUT_S", FOREVER_S)
        patch.setattr(zeromq, "CLIENT_CONNECT_TIMEOUT_MS", forever_ms)
        for module in stream, zeromq:
            patch.setattr(module, "CLIENT_UNACKNOWLEDGED_MS", forever_ms)
        yield


@pytest.fixture
def hold_deadlines(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Returns a function after which an exchange times out only once ``until(calls)`` is true."""
    look = Channel.look

    def hold(until: Callable[[Sequence[Call]], object] = lambda _: False) -> None:
        def look_later(channel: Channel, calls: Sequence[Call], timeouts: Timeouts) -> None:
            if until(calls):
                look(channel, calls, timeouts)

        monkeypatch.setattr(Channel, "look", look_later)

    return hold
