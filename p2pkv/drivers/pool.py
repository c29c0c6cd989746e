"""Things that one thread at a time uses, kept for the next one."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Generic, TypeVar

from p2pkv.errors import ClosedClient, DeadlineExceeded

T = TypeVar("T")


class Pool(Generic[T]):
    """At most so many of them, made as they are needed.

    To take one, or to give it back, is an operation on ``idle``, a list, and needs no lock. Whoever
    gives one back calls ``attend`` unless ``attended`` is 0 then: so somebody who begins to wait
    sees what was given back before, or is seen.
    """

    __slots__ = ("_changed", "_close", "_end", "_made", "_most", "attended", "closed", "idle")

    def __init__(self, most: int, close: Callable[[T], None], end: Callable[[], None]) -> None:
        """``close`` is called for each once the pool is closed, ``end`` after the last."""
        self.idle: list[T] = []
        self.attended = 0
        """Threads that wait, and whether all is closed."""
        self._changed = threading.Condition()
        self._most = most
        self._made = 0
        self._close = close
        self._end = end
        self.closed = False

    def take(self, timeout_s: float) -> T | None:
        """None: another is to be made, and given back. Raises ClosedClient, DeadlineExceeded."""
        try:
            return self.idle.pop()
        except IndexError:
            return self._wait(timeout_s)

    def give(self, thing: T) -> None:
        self.idle.append(thing)
        if self.attended:
            self.attend()

    def attend(self) -> None:
        with self._changed:
            if self.closed:
                self._close_idle()
            self._changed.notify()

    def close(self) -> None:
        """Close what nobody uses, and the rest as it comes back."""
        with self._changed:
            if not self.closed:
                self.closed = True
                self.attended += 1
            self._close_idle()
            self._changed.notify_all()

    def _wait(self, timeout_s: float) -> T | None:
        taken: list[T] = []
        with self._changed:
            self.attended += 1
            try:
                if not self._changed.wait_for(lambda: self._try(taken), timeout_s):
                    raise DeadlineExceeded(
                        f"all connections_max = {self._most} connections are in use"
                    )
            finally:
                self.attended -= 1
            if self.closed:
                raise ClosedClient("the client is closed")
        return taken[0] if taken else None

    def _try(self, taken: list[T]) -> bool:
        if self.closed:
            return True
        try:
            taken.append(self.idle.pop())
        except IndexError:
            if self._made >= self._most:
                return False
            self._made += 1
        return True

    def _close_idle(self) -> None:
        while self.idle:
            self._close(self.idle.pop())
            self._made -= 1
        if not self._made:
            self._end()
