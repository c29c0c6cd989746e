"""What a node remembers of those who talk to it: allocations, tokens, answers, pins.

All of it is bounded, and goes when the session falls silent. No network, no clock.
"""

from __future__ import annotations

import secrets
from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import itemgetter
from typing import NamedTuple

from p2pkv.errors import ProtocolError
from p2pkv.protocol.arena_layout import State
from p2pkv.protocol.responses import Deferred, Response
from p2pkv.protocol.wire import CANCELS_MAX, Error, Fault, Kind, Status
from p2pkv.store.extents import Room
from p2pkv.store.objects import Object
from p2pkv.store.payload import FRAMES
from p2pkv.store.pins import Pins
from p2pkv.store.store import Store
from p2pkv.types import Member

OWNER_BYTES = 9
"""Sessions of one client begin with the same bytes, its id; pins belong to the client."""

ALLOCS_MAX = 65536
TOKENS_MAX = 4096
HELD_MAX = 65536
"""Objects that the tokens of one session hold."""
GAPS_MAX = 1024
"""Separate pieces of one allocation that may be written before those between them."""
TOKEN_BYTES = 16


CANCELLED: Response = (Kind.ERROR, Error(Fault.FORGOTTEN, "this write was cancelled"), ())
"""The answer of a write that is not to be run any more."""


class Taken(NamedTuple):
    """A put that native code has taken."""

    length: int
    """Of its message, in bytes."""
    request: int
    answer: bytes | Deferred
    """What of it is still to be sent; or it comes when others have what was put."""


class Allocation:
    """An extent that is being filled by its session."""

    __slots__ = ("deadline", "item", "pieces")

    def __init__(self, item: Object, deadline: int) -> None:
        self.item = item
        self.pieces: list[tuple[int, int]] = []
        """What is written, as (start, end), in order; what touches is one piece."""
        self.deadline = deadline

    @property
    def complete(self) -> bool:
        return not self.item.size or self.pieces == [(0, self.item.size)]

    def wrote(self, start: int, end: int) -> None:
        """Note that these bytes are there, maybe again. Raises ProtocolError: too many gaps."""
        pieces = self.pieces
        first = bisect_left(pieces, start, key=itemgetter(1))
        last = bisect_right(pieces, end, key=itemgetter(0))
        if first < last:
            start, end = min(start, pieces[first][0]), max(end, pieces[last - 1][1])
        elif len(pieces) >= GAPS_MAX:
            raise ProtocolError(f"a value written in more than {GAPS_MAX} separate pieces")
        pieces[first:last] = [(start, end)]


class Token:
    """Objects that stay where they are: one that is read in pieces, or those of a located answer.

    Not renewed by use where the client reckons with its time (``hold``).
    """

    __slots__ = ("deadline", "items")

    def __init__(self, items: Sequence[Object], deadline: int) -> None:
        self.items = items
        self.deadline = deadline

    @property
    def item(self) -> Object:
        """The only one."""
        return self.items[0]


class Shared(dict[int, Object]):
    """What the client of one data connection may touch in the arena: objects by id, and room."""

    __slots__ = ("passes", "ready", "room")

    def __init__(self) -> None:
        super().__init__()
        self.room: Room | None = None
        self.ready: Room | None = None
        """The room that it is to have next, of which it does not know yet."""
        self.passes = 0
        """So many puts more go without room, as there was none."""

    def __bool__(self) -> bool:
        return len(self) > 0 or self.room is not None


class Session:
    """One peer's conversation."""

    __slots__ = (
        "allocations",
        "answers",
        "answers_max",
        "cancelled",
        "forgotten",
        "held",
        "id",
        "last_seen",
        "member",
        "packing",
        "shared",
        "token",
        "tokens",
    )

    def __init__(self, id: bytes, member: Member | None, answers_max: int, now: int) -> None:
        self.id = id
        self.member = member
        self.last_seen = now
        self.token = secrets.token_bytes(TOKEN_BYTES)
        """Admits the session's data connection."""
        self.packing = FRAMES
        """How the way suits that its present request came."""
        self.shared: Shared | None = None
        """What the client fills itself, on the connection of its present request."""
        self.allocations: dict[int, Allocation] = {}
        self.tokens: dict[int, Token] = {}
        self.held = 0
        """Objects that the tokens hold."""
        self.answers: OrderedDict[int, Response | Deferred] = OrderedDict()
        self.answers_max = answers_max
        self.cancelled = 0
        """So many of them are of cancelled writes, and take no other's place."""
        self.forgotten = 0
        """Writes up to this number may have been answered, but the answer is no longer known."""

    @property
    def owner(self) -> bytes:
        return self.id[:OWNER_BYTES]

    def remember(self, request: int, answer: Response | Deferred) -> None:
        """Keep a write's answer for a repeated request."""
        self.answers[request] = answer
        while len(self.answers) - self.cancelled > self.answers_max:
            self._forget_oldest()

    def cancel(self, requests: Iterable[int]) -> None:
        """Run none of these writes that has not been begun, on whatever connection it comes."""
        for request in requests:
            if request not in self.answers:
                self.answers[request] = CANCELLED
                self.cancelled += 1
        while self.cancelled > CANCELS_MAX:
            self._forget_oldest()

    def _forget_oldest(self) -> None:
        old, answer = self.answers.popitem(last=False)
        self.cancelled -= answer is CANCELLED
        self.forgotten = max(self.forgotten, old)


class Sessions:
    """All sessions of a node. ``on_end`` is told of each that ends."""

    def __init__(
        self,
        store: Store,
        *,
        ttl_ns: int,
        alloc_ns: int,
        read_ns: int,
        sessions_max: int,
        answers_max: int,
        on_end: Callable[[Session], None] = lambda _: None,
    ) -> None:
        self._store = store
        self._ttl = ttl_ns
        self._alloc_ns = alloc_ns
        self._read_ns = read_ns
        self._max = sessions_max
        self._answers_max = answers_max
        self._by_id: dict[bytes, Session] = {}
        self._unborn: OrderedDict[bytes, tuple[list[int], int]] = OrderedDict()
        """Cancelled writes of sessions that are not known, and since when: a greeting, and those
        writes behind it, may still wait in a socket."""
        self._next_id = 0
        self.pins = Pins(store)
        self.reaped = 0
        self._on_end = on_end

    def __len__(self) -> int:
        return len(self._by_id)

    def __iter__(self) -> Iterator[Session]:
        return iter(self._by_id.values())

    def get(self, id: bytes) -> Session | None:
        return self._by_id.get(id)

    def begin(self, id: bytes, member: Member | None, now: int, used: int = 0) -> Session | None:
        """The session of this id, new or known. None: there are too many.

        ``used``: the client may have had writes up to this number answered in a session of this id
        that is no longer known.
        """
        session = self._by_id.get(id)
        if session is None:
            if len(self._by_id) >= self._max:
                self.reap(now)
                if len(self._by_id) >= self._max:
                    return None
            session = self._by_id[id] = Session(id, member, self._answers_max, now)
            session.forgotten = used
            session.cancel(self._unborn.pop(id, ((), 0))[0])
        session.member = member
        session.last_seen = now
        return session

    def cancel(self, id: bytes, requests: Sequence[int], now: int) -> None:
        """Run none of these writes of a session, known or not, that has not been begun."""
        session = self._by_id.get(id)
        if session is not None:
            session.cancel(requests)
            return
        before, _ = self._unborn.pop(id, ([], 0))
        self._unborn[id] = [*before, *requests][-CANCELS_MAX:], now
        if len(self._unborn) > self._max:
            self._unborn.popitem(last=False)

    @property
    def asked_ns(self) -> int:
        """When a client asked for anything last; other nodes do not count."""
        return max((s.last_seen for s in self._by_id.values() if s.member is None), default=0)

    def end(self, session: Session) -> None:
        """Take back everything that the session holds."""
        self._by_id.pop(session.id, None)
        self._store.abort_batch([a.item for a in session.allocations.values()])
        session.allocations.clear()
        self.release(session, list(session.tokens))
        self._on_end(session)

    def numbers(self, count: int) -> range:
        """Ids that nothing else has."""
        first = self._next_id + 1
        self._next_id += count
        return range(first, first + count)

    # -- allocations

    def allocate(self, session: Session, items: Sequence[Object], now: int) -> list[int]:
        """Ids under which the session fills and commits the objects."""
        ids: list[int] = []
        for item in items:
            self._next_id += 1
            session.allocations[self._next_id] = Allocation(item, now + self._alloc_ns)
            ids.append(self._next_id)
        return ids

    def touch_allocation(self, session: Session, id: int, now: int) -> Allocation | None:
        allocation = session.allocations.get(id)
        if allocation is None or allocation.item.state is not State.ALLOCATED:
            return None
        allocation.deadline = now + self._alloc_ns
        return allocation

    # -- tokens

    def open(self, session: Session, items: Sequence[Object], now: int) -> list[int]:
        """Tokens under which the session reads the objects, whatever happens to their keys."""
        return [self.hold(session, (item,), now) for item in items]

    def hold(self, session: Session, items: Sequence[Object], now: int) -> int:
        """One token for all of them. Raises ProtocolError if the session holds too much."""
        if len(session.tokens) >= TOKENS_MAX or session.held + len(items) > HELD_MAX:
            raise ProtocolError(f"{TOKENS_MAX} tokens, or {HELD_MAX} objects, in one session")
        self._store.acquire_batch(items)
        session.held += len(items)
        self._next_id += 1
        session.tokens[self._next_id] = Token(items, now + self._read_ns)
        return self._next_id

    @property
    def hold_ns(self) -> int:
        """How long a token holds at least that is not used again."""
        return min(self._read_ns, self._ttl)

    def touch_token(self, session: Session, id: int, now: int) -> Token | None:
        token = session.tokens.get(id)
        if token is not None:
            token.deadline = now + self._read_ns
        return token

    def release(self, session: Session, ids: Sequence[int]) -> list[Status]:
        tokens = [session.tokens.pop(id, None) for id in ids]
        items = [item for t in tokens if t is not None for item in t.items]
        session.held -= len(items)
        self._store.release_batch(items)
        return [Status.CONFLICT if t is None else Status.OK for t in tokens]

    # -- deadlines

    def reap(self, now: int) -> None:
        """End silent sessions, and take back what passed its deadline in the others."""
        for session in list(self._by_id.values()):
            if now - session.last_seen > self._ttl:
                self.reaped += 1
                self.end(session)
                continue
            if session.allocations:
                late = [i for i, a in session.allocations.items() if a.deadline <= now]
                self._store.abort_batch([session.allocations.pop(i).item for i in late])
            if session.tokens:
                self.release(session, [i for i, t in session.tokens.items() if t.deadline <= now])
        while self._unborn and now - next(iter(self._unborn.values()))[1] > self._ttl:
            self._unborn.popitem(last=False)
        self.pins.reap(now)

    def end_all(self) -> None:
        for session in list(self._by_id.values()):
            self.end(session)
        self.pins.clear()
