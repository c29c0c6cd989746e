"""Usual puts into a connection's room, taken and answered by one native call.

Usual: without options, or write-once; where nothing that has options, pins or a time to live is
replaced. New keys are published before the answer leaves; their objects, eviction queue, figures
and room for what comes next are seen to while it is under way, before anything else runs.

To buckets that others must have, too, the call makes objects and operations, and the logs take it
from there: the answer comes when the others have them. The rest is for ``reservations``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from p2pkv import _native
from p2pkv._native.puts import NEXT, NONE, Landing, Proposed, PutDesk
from p2pkv.drivers.preallocation import FORMS
from p2pkv.protocol import wire
from p2pkv.protocol.arena_layout import State
from p2pkv.protocol.replica_messages import Op
from p2pkv.protocol.responses import Response
from p2pkv.protocol.wire import Kind
from p2pkv.replicas.state_machine import Journal, Outcome
from p2pkv.server import answers
from p2pkv.server.admission import Admission
from p2pkv.server.reservations import Rooms
from p2pkv.server.sessions import Session, Shared, Taken
from p2pkv.store.objects import METADATA_BYTES, Object, Pin
from p2pkv.store.store import Store
from p2pkv.transport import stream

READY_MAX: Final = 4 << 20
"""Puts that want more room than this find it when they come: it costs them nothing to speak of."""
LANDING_MAX: Final = 16 << 20
"""Puts of more bytes that come with their message are received by ``writes``, which finds each
value a place of its own."""
PASSES: Final = 64
"""So many puts of a connection go there after there was no room for one."""
DONE: Final[Response] = (Kind.STATUSES, wire.Statuses(b""), ())
"""What a repeated put is told."""


class UsualPuts:
    """Takes them for all connections. ``revision()`` is that of the ring."""

    def __init__(
        self,
        journal: Journal,
        rooms: Rooms,
        admission: Admission,
        revision: Callable[[], int],
    ) -> None:
        store, replicas, limits = journal.store, journal.replicas, admission.limits
        self._store: Store = store
        self._journal = journal
        self._rooms = rooms
        self._admission = admission
        self._revision = revision
        self._shared = replicas.shared
        self._desk: PutDesk | None = None
        if _native.available and store.published is not None:
            things = (
                replicas.served, replicas.shared, store.buckets, wire.USUAL,
                Object, Pin.NONE, State.COMMITTED,
            )  # fmt: skip
            self._desk = PutDesk(
                FORMS,
                store.published,
                store.arena.address,
                things,
                (wire.USUAL, Object, Pin.NONE, State.ALLOCATED, Op),
                keys_max=limits.batch_keys_max,
                key_bytes_max=min(limits.key_bytes_max, store.key_bytes_max),
                value_bytes_max=min(limits.value_bytes_max, store.value_bytes_max),
                payload_bytes_max=min(limits.message_bytes_max, LANDING_MAX),
            )

    def land(self, shared: Shared, message: int, have: int, now: int) -> Landing | None:
        """Where the values go that follow the put at the address ``message``; ``take`` it when they
        are there. ``shared`` has the room that the node itself fills.

        None: it is not a usual one, or there is no room.
        """
        if self._desk is None:
            return None
        room = shared.room
        landing = self._desk.land(message, have, (room.start, room.end)) if room else None
        if landing is not None:
            return landing
        if shared.passes:
            shared.passes -= 1
            return None
        needed = self._desk.needs(message, have)
        if not needed:
            return None
        start, size = self._rooms.next(shared, needed, now)
        if size < needed:
            shared.passes = PASSES
            return None
        return self._desk.land(message, have, (start, start + size))

    def take(
        self,
        session: Session,
        shared: Shared,
        message: int,
        have: int,
        fd: int,
        now: int,
        follow: bool = False,
    ) -> Taken | None:
        """Take the put at the address ``message``, and answer it on ``fd`` if that can be now.

        ``follow``: its values came behind it, and have landed. None: it is none, or not a usual
        one, and nothing was done.
        """
        room, ready, store = shared.room, shared.ready, self._store
        if room is None or self._desk is None:
            return None
        if self._shared:
            proposed = self._desk.propose(
                message, have, follow, (room.start, room.end), store.last_version
            )
            if proposed is not None and self._may_propose(session, proposed, now):
                return self._propose(session, shared, proposed, follow, now)
        taken = self._desk.take(
            message,
            have,
            follow,
            fd,
            session.answers,
            session.forgotten,
            (room.start, room.end),
            (0, 0) if ready is None else (ready.start, ready.end),
            store.last_version,
            store.metadata_room,
            METADATA_BYTES,
            self._revision(),
        )
        if taken is None:
            return None
        store.note_shown(room, taken.made, taken.gone)
        session.last_seen = now
        session.remember(taken.request, DONE)
        unsent = taken.unsent or b""
        if taken.room == NEXT:
            self._rooms.change(shared)
        elif taken.room == NONE and not follow:
            place = self._rooms.next(shared, taken.wanted, now)
            body = wire.Statuses(b"", b"", place)
            unsent = stream.message(Kind.STATUSES, taken.request, self._revision(), body, 0)
        if taken.wanted <= READY_MAX:
            self._rooms.prepare(shared, taken.wanted, now)
        return Taken(taken.length, taken.request, unsent)

    def _may_propose(self, session: Session, put: Proposed, now: int) -> bool:
        """Whether it is new, this node takes writes of its buckets, and others must have them."""
        return (
            self._shared.issuperset(put.buckets)
            and session.forgotten < put.request
            and put.request not in session.answers
            and self._admission.all_readable(now)
            and self._store.has_metadata_room(put.made)
            and self._journal.may_propose(put.buckets, put.places)
        )

    def _propose(
        self, session: Session, shared: Shared, put: Proposed, follow: bool, now: int
    ) -> Taken:
        """Into the logs; the others are told at once, and room is seen to meanwhile."""
        place = (0, 0)

        def told(outcome: Outcome) -> Response:
            kind, statuses, _ = answers.told(outcome)
            return kind, wire.Statuses(statuses.statuses, statuses.copies, place), ()

        assert shared.room is not None
        made, journal = put.made, self._journal
        self._store.note_proposed(shared.room, made)
        outcome = Outcome(len(made), told)
        journal.propose(put.buckets, put.places, put.ops, made, range(len(made)), outcome)
        outcome.close()
        journal.hurry()
        session.last_seen = now
        session.remember(put.request, outcome)
        if not follow:
            place = self._rooms.next(shared, put.wanted, now)
        if put.wanted <= READY_MAX:
            self._rooms.prepare(shared, put.wanted, now)
        return Taken(put.length, put.request, outcome)
