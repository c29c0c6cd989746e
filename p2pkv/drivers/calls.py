"""Requests while they are under way."""

from __future__ import annotations

from asyncio import Future
from collections.abc import Callable, Generator
from typing import Any, TypeVar

from p2pkv.errors import P2PKVError
from p2pkv.operations.hedging import Flow
from p2pkv.protocol.requests import Answer, Lost, Request

T = TypeVar("T")
Steps = Generator["Request | Future[Any]", Any, T]
"""Yields a message, and is sent its reply; or yields a future, and goes on when that is done. It is
closed where it waits for a reply that will not come, or that nobody wants any more."""

LATE = Lost("no answer", deadline=True)
CLOSED = Lost("the client was closed")


class Call:
    """A request on its way. ``told`` is called once, with what came of it."""

    __slots__ = ("_told", "awaits", "copying", "deadline_ns", "ended", "error", "flow",
                 "message", "outcome", "request", "start", "steps")  # fmt: skip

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
        self.awaits: Future[Any] | None = None
        self.copying = False
        """Whether what it ``awaits`` uses its caller's memory."""
        self.start: tuple[int, int] | None = None
        """Of a get over TCP: how many bytes its connection had brought as it began, and when."""
        self.flow: Flow | None = None
        self._told = told

    def answer(self, answer: Answer) -> None:
        if not self.ended:
            self.ended, self.outcome = True, answer
            self._told(answer)

    def stop_steps(self) -> None:
        steps, self.steps = self.steps, None
        if steps is not None:
            steps.close()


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
