"""Limits how many values larger than a message one client transfers at a time. Does no I/O.

A node can neither evict nor reuse a value's memory during its transfer. If a client began all its
concurrent calls at once, they would share its bandwidth, and hold that memory until the last one
ends. Its further puts would then fail for lack of memory, and its gets would run out of read tokens
or see them expire. So the transfers wait in order of arrival, in one queue per node and direction.

Thread-safe without a lock, which an interrupt could leave held: each step is a single operation on
a dict, and each change is followed by a new look at the front of the queue.
"""

from __future__ import annotations

from collections import OrderedDict
from itertools import chain, islice
from math import inf
from typing import TypeVar

import msgspec

from p2pkv.calls.operations.routing import CallContext
from p2pkv.protocol.requests import AwaitSignal, Operation, Signal
from p2pkv.protocol.wire import Welcome

T = TypeVar("T")

TRANSFERS_MAX = 16
"""With their pieces, this many transfers use up a session's default limit of requests in flight."""
MEMORY_DIVISOR = 2
"""Concurrent puts allocate at most a node's memory divided by this, so that a contiguous range is
left for each of them. A larger value is put alone."""

_ALWAYS_SET = Signal()
_ALWAYS_SET.set()


class _Transfer(msgspec.Struct, eq=False):
    allocated_bytes: int
    deadline_ns: int
    may_start: Signal


_Queue = OrderedDict[_Transfer, None]


class TransferQueues:
    """The queues of one client's puts, or of its gets."""

    def __init__(self) -> None:
        self._queues: dict[str, _Queue] = {}
        """The queue for each node's name."""

    def run(
        self, ctx: CallContext, bucket: int, transfer: Operation[T], allocated_bytes: int = 0
    ) -> Operation[T]:
        """Runs ``transfer`` when it may start, or else at the deadline, which it has to report."""
        table = ctx.router.table
        owner = table.owner(bucket) if table and bucket < table.bucket_count else None
        if owner is None:
            return (yield from transfer)
        # A blocking call gets its connection at its first effect, which must precede its place in
        # the queue. Otherwise the calls that wait behind it could hold all connections.
        yield AwaitSignal(_ALWAYS_SET, ctx.deadline)
        queue = self._queues.setdefault(owner.node, OrderedDict())
        entry = _Transfer(allocated_bytes, ctx.deadline, Signal())
        try:
            queue[entry] = None
            _start_first(queue, ctx.router.welcomes.of.get(owner), ctx.clock())
            while not (entry.may_start.is_set or ctx.expired()):
                yield AwaitSignal(entry.may_start, ctx.deadline)
            return (yield from transfer)
        finally:
            queue.pop(entry, None)
            _start_first(queue, ctx.router.welcomes.of.get(owner), ctx.clock())


def _start_first(queue: _Queue, welcome: Welcome | None, now: int) -> None:
    total, most = 0, _allocated_bytes_max(welcome)
    for place, entry in enumerate(_first(queue, now)):
        total += entry.allocated_bytes
        if place and total > most:
            return
        entry.may_start.set()


def _allocated_bytes_max(welcome: Welcome | None) -> float:
    if welcome is None:
        return 0
    # An untrusted tenant does not learn the size, but the node limits what it may hold.
    return welcome.arena[1] // MEMORY_DIVISOR if welcome.arena else inf


def _first(queue: _Queue, now: int) -> list[_Transfer]:
    """Returns the front of the queue, without any entry that an interrupt has left behind."""
    while True:
        # ``chain`` creates the iterator inside ``list``, where no other thread can run.
        first = list(islice(chain(queue), TRANSFERS_MAX))
        if not (expired := [entry for entry in first if entry.deadline_ns <= now]):
            return first
        for entry in expired:
            queue.pop(entry, None)
