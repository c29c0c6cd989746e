"""An interrupt-safe pool of objects, such as connections, each used by one thread at a time.

An interrupt is an exception from a signal handler, such as KeyboardInterrupt. It can occur between
any two bytecode instructions, even in code that is handling an earlier interrupt. The pool
therefore does not count the objects in use. If an interrupt keeps a thread from returning an
object, the pool notices when the object's ``Checkout`` is garbage collected. The pool also avoids
``threading.Condition``, which an interrupt can leave locked.
"""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Final, Generic, TypeVar
from weakref import ref

from p2pkv.clock import SECOND_NS, monotonic, seconds
from p2pkv.errors import ClosedClient, DeadlineExceeded
from p2pkv.host.interrupts import raise_if_interrupt

T = TypeVar("T")

LOOK_S: Final = 0.1
"""The polling interval of a waiting thread. It must poll because a garbage-collected checkout sends
no wake-up."""


class Checkout(Generic[T]):
    """The right to use a pooled object.

    If a checkout is garbage-collected instead of returned, the pool closes its object and may
    create another.
    """

    __slots__ = ("__weakref__", "key", "thing", "used")

    def __init__(self, thing: T, dropped: Callable[[ref[Checkout[T]]], object]) -> None:
        self.thing = thing
        self.used = True
        """True if the object was given back since ``Pool.close_unused`` last ran."""
        self.key = ref(self, dropped)
        hash(self.key)  # Cache the hash now; it cannot be computed once the referent is dead.


class Pool(Generic[T]):
    """Keeps at most ``most`` objects, and creates them on demand.

    Taking or returning an object is a single operation on the list ``idle``, and needs no lock. A
    thread checks for waiters after it returns an object. So no wake-up is lost: a new waiter either
    sees the returned object, or is seen by the returning thread.
    """

    def __init__(
        self,
        most: int,
        make: Callable[[], T],
        close: Callable[[T], None],
        end: Callable[[], None],
        shortage: Callable[[Collection[T]], str] = lambda _: "",
    ) -> None:
        """``make`` creates an object, and ``close`` closes one. An interrupted ``close`` is called
        again. ``end`` is called once the pool and all its objects are closed.

        ``shortage`` takes the existing objects, and returns the reason why no more may be created
        now, or "". It is not consulted for the first object.
        """
        self.idle: list[Checkout[T]] = []
        self.lost: set[ref[Checkout[T]]] = set()
        """The checkouts that were dropped or discarded. The next ``take`` closes their objects."""
        self.waiting = 0
        self.closed = False
        self._made: dict[ref[Checkout[T]], T] = {}
        self._lock = threading.RLock()
        self._wakes: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._most = most
        self._make = make
        self._close = close
        self._end = end
        self._shortage = shortage

    @property
    def count(self) -> int:
        """Returns the number of objects, idle or in use."""
        return len(self._made)

    @property
    def things(self) -> list[T]:
        """Returns all objects, idle or in use."""
        return list(self._made.copy().values())

    def take(self, timeout_s: float) -> Checkout[T]:
        """Checks out an object, waiting if need be. Raises ClosedClient or DeadlineExceeded."""
        if not self.lost:
            try:
                return self.idle.pop()
            except IndexError:
                pass
        return self._wait(monotonic() + seconds(timeout_s))

    def give(self, checkout: Checkout[T]) -> None:
        checkout.used = True
        self.idle.append(checkout)
        if self.waiting or self.closed:
            self._attend()

    def put_back(self, checkout: Checkout[T], position: int) -> None:
        """Returns an object to its former position in ``idle`` after maintenance, without marking
        it as used."""
        self.idle.insert(position, checkout)
        if self.waiting or self.closed:
            self._attend()

    def take_if_idle(self, checkout: Checkout[T]) -> bool:
        """Checks out this very object, and returns False if somebody else has it."""
        try:
            self.idle.remove(checkout)
        except ValueError as e:
            raise_if_interrupt(e)
            return False
        return True

    def close_unused(self) -> None:
        """Closes the objects that nobody has used since the last call, but never the only one."""
        for checkout in self.idle[:]:
            if checkout.used:
                checkout.used = False
            elif self.count > 1 and self.take_if_idle(checkout):
                self.discard(checkout)

    def discard(self, checkout: Checkout[T]) -> None:
        """Closes the object now, instead of giving it back."""
        self.lost.add(checkout.key)
        self._attend()

    def close(self) -> None:
        """Closes the idle objects now, and the others as they come back."""
        self.closed = True
        self._attend()

    def _attend(self) -> None:
        with self._lock:
            self._clean_up()
            if self._wakes.qsize() < self.waiting:
                self._wakes.put(None)

    def _wait(self, deadline_ns: int) -> Checkout[T]:
        self.waiting += 1
        try:
            while isinstance(checkout := self._try(), str):
                left_s = (deadline_ns - monotonic()) / SECOND_NS
                if left_s <= 0:
                    raise DeadlineExceeded(checkout)
                with suppress(queue.Empty):
                    self._wakes.get(timeout=min(left_s, LOOK_S))
            return checkout
        finally:
            self.waiting -= 1

    def _try(self) -> Checkout[T] | str:
        """Returns a checkout, or the reason why there is none."""
        with self._lock:
            self._clean_up()
            if self.closed:
                raise ClosedClient("the client is closed")
            with suppress(IndexError):
                return self.idle.pop()
            if len(self._made) >= self._most:
                return f"all connections_max = {self._most} connections are in use"
            if self._made and (shortage := self._shortage(self._made.values())):
                return shortage
            checkout = Checkout(self._make(), self.lost.add)
            self._made[checkout.key] = checkout.thing
            return checkout

    def _clean_up(self) -> None:
        with suppress(IndexError):
            while self.closed:
                self.lost.add(self.idle.pop().key)
        for key in list(self.lost):
            if key in self._made:
                self._close(self._made[key])
                self._made.pop(key, None)
            self.lost.discard(key)
        if self.closed and not self._made:
            self._end()
