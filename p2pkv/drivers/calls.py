"""Requests while they are under way."""

from __future__ import annotations

from asyncio import Future
from collections.abc import Callable, Generator, Mapping
from typing import Any, TypeVar

from p2pkv.errors import P2PKVError
from p2pkv.operations.hedging import ResponseProgress
from p2pkv.protocol.requests import Answer, Exchange, Lost, Peer, Request

T = TypeVar("T")
Steps = Generator["Request | Future[Any]", Any, T]
"""Yields a message, and is sent its reply; or yields a future, and goes on when that is done. It is
closed where it waits for a reply that will not come, or that nobody wants any more."""

LATE = Lost("no answer", deadline=True)
CLOSED = Lost("the client was closed")

LOOKS_PER_SILENCE = 8
"""No event tells that sent bytes have arrived, so the kernel is asked this often per silence."""


class Call:
    """A request on its way. ``told`` is called once, with what came of it."""

    __slots__ = ("_told", "awaits", "copying", "deadline_ns", "delivered", "ended", "error", "flow",
                 "message", "moved_ns", "outcome", "queued_until", "request", "start",
                 "steps")  # fmt: skip

    def __init__(
        self, request: Request, told: Callable[[Answer], object], deadline_ns: int = 0
    ) -> None:
        self.request = request
        self.deadline_ns = deadline_ns
        """0: it was posted, and has none."""
        self.ended = False
        self.outcome: Answer = LATE
        self.error: P2PKVError | None = None
        """Why it makes no sense to ask again."""
        self.steps: Steps[Answer] | None = None
        """What is left to do, where that is more than one message."""
        self.message = request
        """The last one that was sent for it."""
        self.queued_until: int | None = None
        """Where that message ends in its connection's outgoing bytes, until it has arrived."""
        self.delivered: int | None = None
        """How many of these bytes had arrived at the last look."""
        self.moved_ns = 0
        """When a look last found that bytes had moved for it."""
        self.awaits: Future[Any] | None = None
        self.copying = False
        """Whether what it ``awaits`` uses its caller's memory."""
        self.start: tuple[int, int] | None = None
        """Of a get over TCP: how many bytes its connection had brought as it began, and when."""
        self.flow: ResponseProgress | None = None
        self._told = told

    def answer(self, answer: Answer) -> None:
        if not self.ended:
            self.ended, self.outcome = True, answer
            self._told(answer)

    def stop_steps(self) -> None:
        steps, self.steps = self.steps, None
        if steps is not None:
            steps.close()


class Timeouts:
    """Decides when an exchange stops waiting for each peer. Pure."""

    __slots__ = ("_began_ns", "_next_ns", "exchange", "first_ns")

    def __init__(self, exchange: Exchange, now: int) -> None:
        self.exchange = exchange
        self._began_ns = now
        self.first_ns = self._next_ns = exchange.given_up_ns(now)
        """When a peer that is silent from the start is given up."""

    def next_look(self, now: int) -> int:
        """Returns when ``expired`` is to be asked next."""
        if self._next_ns == self.exchange.deadline_ns:
            return self._next_ns
        return min(self._next_ns, now + self.exchange.silence_ns // LOOKS_PER_SILENCE)

    def expired(self, moved_ns: Mapping[Peer, int], now: int) -> set[Peer]:
        """Returns the peers to give up. ``moved_ns`` tells when bytes last moved for each."""
        given_up_ns = self.exchange.given_up_ns
        ends = {peer: given_up_ns(max(at, self._began_ns)) for peer, at in moved_ns.items()}
        self._next_ns = min((end for end in ends.values() if end > now), default=now)
        return {peer for peer, end in ends.items() if end <= now}


class Countdown:
    """Counts the answers that an exchange waits for. ``done`` is completed with the last."""

    __slots__ = ("done", "left")

    def __init__(self, left: int) -> None:
        self.left = left
        self.done: Future[None] | None = None

    def count(self, _: Answer) -> None:
        self.left -= 1
        if not self.left:
            self.end()

    def end(self) -> None:
        done = self.done
        if done is not None and not done.done() and not done.get_loop().is_closed():
            done.set_result(None)


def outcomes(calls: list[Call]) -> list[Answer]:
    """What came of each. Raises the error of one that has any."""
    for call in calls:
        if call.error is not None:
            raise call.error
    return [call.outcome for call in calls]
