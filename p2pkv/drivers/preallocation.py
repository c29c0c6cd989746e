"""Puts into room that a client of the node's host has ahead: a copy, and one message.

The client asks for room (LEASE) when it puts for the second time as much as before, and tells with
each put how much it may need next. See ``reservations`` for the node's side.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
from typing import Any, NamedTuple

import msgspec

from p2pkv import _native
from p2pkv._native.puts import Forms, PutLink
from p2pkv.protocol import wire
from p2pkv.protocol.arena_layout import HEADER_BYTES
from p2pkv.protocol.buffers import address_of
from p2pkv.protocol.requests import Request
from p2pkv.protocol.scatter_gather import Parts
from p2pkv.protocol.wire import Kind
from p2pkv.store.objects import extent_bytes
from p2pkv.transport.shared_memory import SharedArena, in_other_words
from p2pkv.transport.zeromq import ClientSession

AHEAD_MIN = 2 << 10
"""Puts of fewer bytes travel with their message, which is as fast."""
AHEAD_MAX = 16 << 20
"""For puts of more bytes a round trip is nothing, but room that nobody uses is much."""
PASSES = 64
"""So many puts go without after the node gave no room."""
SPIN_NS = 120_000
"""So long the answer is looked for before the thread sleeps, while that pays: enough for a node
that has to wake up."""
SHARE_MAX = 16
"""The node gives at most one part in so many of its arena."""

FORMS = Forms(
    wire.VERSION,
    Kind.PUT,
    Kind.FILLED,
    Kind.STATUSES,
    (msgspec.msgpack.encode(wire.PLAIN), msgspec.msgpack.encode(wire.ONCE)),
)
"""How usual puts look."""


def is_usual(request: Request) -> bool:
    """Whether a put may be sent, and answered, by native code (see ``native_puts``)."""
    body: Any = request.body
    special = request.unsure or request.source is not None or request.seal is not None
    return not special and body.options in wire.USUAL


class Filled(NamedTuple):
    """What became of a put."""

    error: int
    """As in ``_native``; 0: it is done, unless there is something ``unread``."""
    unread: bytes | None
    """What has come of an answer that says more."""


class Behind:
    """Puts whose values are sent behind their message, on the connection of descriptor ``fd``."""

    __slots__ = ("_puts",)

    def __init__(self, fd: int) -> None:
        self._puts = PutLink(FORMS, fd, 0, SPIN_NS) if _native.available else None

    def send(self, request: Request, session: ClientSession, deadline_ns: int) -> Filled | None:
        """Send them with one native call, and wait for the answer. None: nothing was done, as the
        put is not a usual one."""
        if self._puts is None or not is_usual(request):
            return None
        body: Any = request.body
        request.id = request.id or session.next_number()
        told = self._puts.put(
            body.keys, body.sizes, request.payload, body.options.write_once,
            0, 0, request.id, deadline_ns,
        )  # fmt: skip
        if told is None:
            return None
        request.sent = True
        return Filled(told[0], told[3])


class Ahead:
    """The room of one connection, which has the descriptor ``fd``, as its client knows it."""

    __slots__ = ("_puts", "arena", "busy", "needed", "passes", "size", "start")

    def __init__(self, arena: SharedArena, fd: int) -> None:
        self.arena = arena
        self._puts = (
            PutLink(FORMS, fd, address_of(arena.view), SPIN_NS) if _native.available else None
        )
        self.start = self.size = 0
        self.needed = 0
        """What the last put needed that was not a small one."""
        self.busy = False
        """Whether a put has asked for room, or filled it, and the answer is not there yet. The
        others go without: the node takes the room back when it is asked for another."""
        self.passes = 0
        """So many puts more do not ask for room."""

    def take(self, room: tuple[int, int]) -> None:
        """The room from here on. One that is not within the arena is none."""
        self.start, self.size = room
        if self.start + self.size > self.arena.size or self.start % HEADER_BYTES:
            self.start = self.size = 0

    def fill(self, request: Request, session: ClientSession, deadline_ns: int) -> Filled | None:
        """Put values into the room that is there, with one native call, and wait for the answer.

        None: nothing was done, as the put is not a usual one (see ``native_puts``), or has no room.
        """
        body: Any = request.body
        if self._puts is None or not self.size or self.busy or not is_usual(request):
            return None
        needed = sum(list(map(extent_bytes, body.sizes)))
        if needed > self.size:
            return None
        if sum(body.sizes) < AHEAD_MIN:  # the next large one still finds its room
            needed = self.needed
        request.id = request.id or session.next_number()
        told = self._puts.put(
            body.keys, body.sizes, request.payload, body.options.write_once,
            self.start, min(needed, self.needed), request.id, deadline_ns,
        )  # fmt: skip
        if told is None:
            return None
        self.needed = needed
        request.sent = True
        error, start, size, unread = told
        self.take((start, size))
        return Filled(error, unread)

    def put(self, request: Request) -> Filling | None:
        """The put, if it is one of those that go this way; to be tried once for each sending.

        A large one does not, but gives the room back first that is there: it may lie in its way.
        """
        if self.busy or request.kind != Kind.PUT or request.unsure or request.source is not None:
            return None
        body: Any = request.body
        size = sum(body.sizes)
        if size < AHEAD_MIN:
            return None
        filling = Filling(request, sum(list(map(extent_bytes, body.sizes))), self.needed)
        if size > AHEAD_MAX or filling.needed > self.arena.size // SHARE_MAX:
            return Filling(request, filling.needed, 0) if self.size else None
        self.needed = filling.needed
        return filling if filling.needed <= self.size or self._may_ask(filling) else None

    def _may_ask(self, filling: Filling) -> bool:
        if self.passes:
            self.passes -= 1
            return False
        return filling.needed <= filling.wanted

    def refused(self) -> None:
        """The node gave no room: it is not asked again for a while."""
        self.passes = PASSES


class Filling:
    """A put of values that are to be written into the room."""

    __slots__ = ("needed", "request", "wanted")

    def __init__(self, request: Request, needed: int, before: int) -> None:
        self.request = request
        self.needed = needed
        self.wanted = min(needed, before)
        """How much room is to be asked for: for the like of the last two puts. 0: what there is is
        given back."""

    def lease(self, session: ClientSession) -> Request:
        """The message that asks for room."""
        lease = wire.Lease(self.wanted)
        return in_other_words(self.request, Kind.LEASE, lease, session.next_number())

    def write(self, ahead: Ahead, session: ClientSession) -> Request:
        """Copies the values into the room, which must be large enough. The message that puts them.

        It has the number of the put itself, so that this is not run twice if it is sent again.
        """
        request, body = self.request, self.request.body
        assert isinstance(body, wire.Put)
        start, offsets = ahead.start, _offsets(ahead.start, body.sizes)
        values = _values_of(request.payload, body.sizes)
        sums = body.checksums
        if request.seal is not None:
            sums = ahead.arena.write_summed(offsets, values)
        else:
            ahead.arena.write(offsets, values)
        ahead.take((0, 0))  # until the answer tells what is left
        filled = wire.Filled(body.keys, body.sizes, body.options, start, self.wanted, sums)
        request.id = request.id or session.next_number()
        return in_other_words(request, Kind.FILLED, filled, request.id)


def _values_of(payload: Sequence[Any], sizes: Sequence[int]) -> Sequence[Parts]:
    """The values of a put; each is one piece of the payload as a rule."""
    if list(map(len, payload)) == sizes:
        return payload
    return wire.gathered(payload, sizes)


def _offsets(start: int, sizes: Sequence[int]) -> list[int]:
    """Where values begin that lie in a room from its start on."""
    return list(accumulate(list(map(extent_bytes, sizes))[:-1], initial=start + HEADER_BYTES))
