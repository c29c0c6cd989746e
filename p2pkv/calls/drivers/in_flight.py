"""Tracks in-flight requests, and decides when an unresponsive peer times out."""

from __future__ import annotations

from asyncio import Future
from collections.abc import Callable, Generator, Mapping
from typing import Any, TypeVar

from msgspec.structs import replace

from p2pkv.calls.operations.hedging import ResponseProgress
from p2pkv.errors import P2PKVError
from p2pkv.protocol.requests import Exchange, Lost, Peer, Request, RequestResult

T = TypeVar("T")
Steps = Generator["Request | Future[Any]", Any, T]
"""A generator of the steps of a request that takes several messages.

It yields a message and is sent the reply, or yields a future and resumes when that is done. It is
closed if its reply will not come, or is no longer wanted.
"""

LATE = Lost("no response", deadline=True)
CLOSED = Lost("the client was closed")

LOOKS_PER_SILENCE = 8
"""No event signals that sent bytes have arrived, so the kernel is polled this many times per
inactivity timeout."""


class Call:
    """A request in flight. ``on_response`` is called once, with its outcome."""

    __slots__ = (
        "_on_response",
        "awaits",
        "cancel",
        "copying",
        "deadline_ns",
        "delivered",
        "ended",
        "ends_ns",
        "error",
        "flow",
        "message",
        "moved_ns",
        "outcome",
        "queued_until",
        "request",
        "start",
        "steps",
    )

    def __init__(
        self,
        request: Request,
        on_response: Callable[[RequestResult], object],
        deadline_ns: int = 0,
        ends_ns: int = 0,
    ) -> None:
        self.request = request
        self.deadline_ns = deadline_ns
        """The deadline, or 0 for a request whose response nobody awaits."""
        self.ends_ns = ends_ns
        """The hard deadline, up to which the call may continue while bytes keep moving, or 0 for
        none."""
        self.ended = False
        self.outcome: RequestResult = LATE
        self.error: P2PKVError | None = None
        """An error that a retry cannot fix."""
        self.steps: Steps[RequestResult] | None = None
        """The remaining steps, if the request takes more than one message."""
        self.message = request
        """The last message that was sent for the request."""
        self.queued_until: int | None = None
        """The offset at which ``message`` ends in the connection's outgoing byte stream, or None
        once it has arrived."""
        self.delivered: int | None = None
        """How many bytes of the outgoing stream had arrived at the last check."""
        self.moved_ns = 0
        """The time at which a check last found that the request's bytes had moved."""
        self.awaits: Future[Any] | None = None
        self.copying = False
        """True if the future in ``awaits`` uses the caller's memory."""
        self.cancel: Callable[[], None] | None = None
        """Requests cancellation of the future in ``awaits``."""
        self.start: tuple[int, int] | None = None
        """For a get over TCP: the connection's received-byte count and the time when the get
        started. Hedging uses them to measure the node's speed."""
        self.flow: ResponseProgress | None = None
        self._on_response = on_response

    def answer(self, answer: RequestResult) -> None:
        if not self.ended:
            self.ended, self.outcome = True, answer
            self._on_response(answer)

    def redirect(self, on_response: Callable[[RequestResult], object]) -> None:
        """Replaces ``on_response``, and calls the new one now if the call has ended."""
        self._on_response = on_response
        if self.ended:
            on_response(self.outcome)

    def stop_steps(self) -> None:
        steps, self.steps = self.steps, None
        if steps is not None:
            steps.close()


class Timeouts:
    """Decides when an exchange stops waiting for each peer. Does no I/O."""

    __slots__ = ("_began_ns", "_next_ns", "exchange", "first_ns")

    def __init__(self, exchange: Exchange, now: int) -> None:
        self.exchange = exchange
        self._began_ns = now
        self.first_ns = self._next_ns = exchange.given_up_ns(now)
        """The time at which a peer that never responds times out."""

    def postpone(self, deadline_ns: int) -> None:
        """Sets a new deadline for the exchange. Call ``expired`` next."""
        self.exchange = replace(self.exchange, deadline_ns=deadline_ns)

    def next_look(self, now: int) -> int:
        """Returns when ``expired`` should be called next."""
        if self._next_ns == self.exchange.deadline_ns:
            return self._next_ns
        return min(self._next_ns, now + self.exchange.silence_ns // LOOKS_PER_SILENCE)

    def expired(self, moved_ns: Mapping[Peer, int], now: int) -> set[Peer]:
        """Returns the peers that timed out. ``moved_ns`` maps each peer to its last activity
        time."""
        given_up_ns = self.exchange.given_up_ns
        ends = {peer: given_up_ns(max(at, self._began_ns)) for peer, at in moved_ns.items()}
        self._next_ns = min((end for end in ends.values() if end > now), default=now)
        return {peer for peer, end in ends.items() if end <= now}


class Countdown:
    """Counts the responses that an exchange waits for. ``done`` is completed by the last one."""

    __slots__ = ("done", "left")

    def __init__(self, left: int) -> None:
        self.left = left
        self.done: Future[None] | None = None

    def count(self, _: RequestResult) -> None:
        self.left -= 1
        if not self.left:
            self.end()

    def end(self) -> None:
        done = self.done
        if done is not None and not done.done() and not done.get_loop().is_closed():
            done.set_result(None)


def outcomes(calls: list[Call]) -> list[RequestResult]:
    """Returns the outcome of each call. Raises the first ``error`` among them."""
    for call in calls:
        if call.error is not None:
            raise call.error
    return [call.outcome for call in calls]
