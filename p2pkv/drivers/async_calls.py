"""Requests of an asyncio client while they are under way, and who waits for their answers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from p2pkv.errors import P2PKVError
from p2pkv.protocol.requests import Answer, Lost, Request
from p2pkv.transport.shared_memory import SharedPut

NEVER_NS = 1 << 62


class Calls:
    """Requests that were sent together, and the future of all their answers."""

    __slots__ = ("answers", "copies", "deadline_ns", "ended", "future", "left", "requests")

    def __init__(
        self,
        requests: Sequence[Request],
        loop: asyncio.AbstractEventLoop,
        deadline_ns: int = NEVER_NS,
    ) -> None:
        self.requests = requests
        self.deadline_ns = deadline_ns
        self.answers: list[Answer | None] = [None] * len(requests)
        self.left = len(requests)
        self.ended = False
        """Nobody waits any more."""
        self.future: asyncio.Future[None] = loop.create_future()
        self.copies: set[asyncio.Future[None]] = set()
        """Copies from or to the caller's memory, on threads."""

    def fail(self, error: P2PKVError) -> None:
        """End the exchange with an error."""
        if self._awaited():
            self.future.set_exception(error)

    def _awaited(self) -> bool:
        """Whether somebody may wait: nobody does on a loop that was closed."""
        return not (self.future.done() or self.future.get_loop().is_closed())

    def answer(self, index: int, answer: Answer) -> None:
        if self.answers[index] is None:
            self.answers[index] = answer
            self.left -= 1
            if not self.left and self._awaited():
                self.future.set_result(None)

    async def settled(self) -> None:
        """Until no thread uses the caller's memory, however often the caller is cancelled."""
        cancelled: asyncio.CancelledError | None = None
        while self.copies:
            try:
                await asyncio.wait(self.copies)
            except asyncio.CancelledError as e:
                cancelled = e
        if cancelled is not None:
            raise cancelled


class Posted(Calls):
    """One request, of whose answer a function is told: no task waits for it."""

    __slots__ = ("_told",)

    def __init__(self, request: Request, told: Callable[[Answer], object]) -> None:
        self.requests = (request,)
        self.deadline_ns = NEVER_NS
        self.answers = [None]
        self.left = 1
        self.ended = False
        self.copies = set()
        self._told = told

    def fail(self, error: P2PKVError) -> None:
        self.answer(0, Lost(str(error)))

    def answer(self, index: int, answer: Answer) -> None:
        if not self.ended:
            self.ended = True
            self._told(answer)


class Call:
    """One of them, on its way to its peer."""

    __slots__ = ("_calls", "_index", "asked_ns", "plain", "put", "request")

    def __init__(self, calls: Calls, index: int) -> None:
        self._calls = calls
        self._index = index
        self.request = calls.requests[index]
        self.put: SharedPut | None = None
        """What is being written to the node's memory, or committed."""
        self.asked_ns = 0
        self.plain = False
        """Whether its bytes travel on the connection, whatever else there is."""

    def answer(self, answer: Answer) -> None:
        self._calls.answer(self._index, answer)

    def fail(self, error: P2PKVError) -> None:
        self._calls.fail(error)

    @property
    def deadline_ns(self) -> int:
        return self._calls.deadline_ns

    @property
    def over(self) -> bool:
        return self._calls.ended or self._calls.answers[self._index] is not None

    def belongs_to(self, calls: Calls) -> bool:
        return self._calls is calls

    def copying(self, copy: asyncio.Future[None]) -> None:
        self._calls.copies.add(copy)
        copy.add_done_callback(self._calls.copies.discard)
