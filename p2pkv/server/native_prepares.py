"""Usual operations of primaries, prepared and acknowledged by one native call.

Usual: puts without options, or write-once, and evictions, of buckets that are in step with their
primary; whose values lie in the memory of a node on this host, or follow the message. The values go
into room that the node keeps for the connection. What is committed by them is carried out after the
answer, with what else has come together. All others go through ``peer_requests``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from p2pkv import _native
from p2pkv._native.prepares import Forms, Neighbour, Prepared, PrepareDesk, Wanted
from p2pkv._native.puts import Landing
from p2pkv.config import Limits
from p2pkv.protocol import wire
from p2pkv.protocol.arena_layout import State
from p2pkv.protocol.replica_messages import Op, OpKind
from p2pkv.protocol.wire import Kind
from p2pkv.replicas.state_machine import Journal
from p2pkv.replication import Entry
from p2pkv.server.native_puts import LANDING_MAX, PASSES, READY_MAX
from p2pkv.server.peer_memory import Neighbours
from p2pkv.server.sessions import Session, Shared, Taken
from p2pkv.store.digests import SEQ_BITS
from p2pkv.store.extents import Room
from p2pkv.store.objects import METADATA_BYTES, Object, Pin
from p2pkv.store.store import Store
from p2pkv.types import Member

FORMS: Final = Forms(
    wire.VERSION, Kind.REPLICATE, Kind.REPLICATED, OpKind.PUT, OpKind.EVICT, SEQ_BITS
)

NOWHERE: Final = Neighbour(b"\xc1", 0, 0)
"""The memory of a node on another host. No message has this byte there."""


class UsualPrepares:
    """Takes them for all connections. ``revision()`` is that of the ring."""

    def __init__(
        self,
        journal: Journal,
        neighbours: Neighbours,
        limits: Limits,
        revision: Callable[[], int],
    ) -> None:
        store = journal.store
        self._journal = journal
        self._replicas = journal.replicas
        self._store: Store = store
        self._neighbours = neighbours
        self._revision = revision
        self._desk: PrepareDesk | None = None
        if _native.available:
            things = (
                journal.replicas.by_bucket, store.buckets, journal.no_room, wire.USUAL,
                Object, Op, Entry, Pin.NONE, State.ALLOCATED,
            )  # fmt: skip
            self._desk = PrepareDesk(
                FORMS,
                (store.arena.address, len(store.arena.view)),
                things,
                keys_max=limits.batch_keys_max,
                key_bytes_max=min(limits.key_bytes_max, store.key_bytes_max),
                value_bytes_max=store.value_bytes_max,
                payload_bytes_max=min(limits.message_bytes_max, LANDING_MAX),
            )

    def land(
        self, session: Session, shared: Shared, message: int, have: int, now: int
    ) -> Landing | None:
        """Where the values go that follow the operations at an address, as ``UsualPuts.land``."""
        desk, room = self._desk, shared.room
        if desk is None or session.member is None:
            return None
        landing = desk.land(message, have, (room.start, room.end)) if room else None
        if landing is None:
            wanted = desk.take(session.member, None, message, have, -1, (0, 0), 0, 0, 0)
            if isinstance(wanted, Wanted) and self._make_room(shared, wanted, now):
                assert shared.room is not None
                landing = desk.land(message, have, (shared.room.start, shared.room.end))
        return landing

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
        """Take the operations at an address, and answer them on ``fd``, as ``UsualPuts.take``.

        ``shared`` has the room that the node itself fills.
        """
        desk, member = self._desk, session.member
        if desk is None or member is None:
            return None
        source = None if follow else self._neighbours.known(member) or NOWHERE
        room, places, store = shared.room, None, self._store
        taken = desk.take(
            member, source, message, have, fd, (0, 0) if room is None else (room.start, room.end),
            store.metadata_room, METADATA_BYTES, self._revision(),
        )  # fmt: skip
        if isinstance(taken, Wanted) and not follow:
            room, places = None, self._reserve(taken, now)
            if places is not None:
                taken = desk.take(
                    member, source, message, have, fd, (0, 0),
                    store.metadata_room, METADATA_BYTES, self._revision(), places,
                )  # fmt: skip
        if not isinstance(taken, Prepared):
            store.extents.give_up(places or ())
            return None
        session.last_seen = now
        self._neighbours.pulled_bytes += 0 if follow else taken.value_bytes
        store.note_allocated(room, taken.items)
        self._note(member, shared, taken, now)
        return Taken(taken.length, taken.request, taken.unsent or b"")

    def _reserve(self, wanted: Wanted, now: int) -> list[int] | None:
        """Places for values that find no room: what the primary gave up for them makes way first,
        as in ``Journal.stage``."""
        self._journal.give_up_as_told(wanted.evicted)
        return self._store.reserve(wanted.lengths, now)

    def _make_room(self, shared: Shared, wanted: Wanted, now: int) -> bool:
        """Whether there is room now for the values that follow usual operations."""
        needed = sum(wanted.lengths)
        if shared.passes:
            shared.passes -= 1
            return False
        if needed > LANDING_MAX or (shared.room and len(shared.room) >= needed):
            return False
        self._journal.give_up_as_told(wanted.evicted)
        self._change_room(shared, self._store.open_room(needed, now, puts=1))
        shared.passes = 0 if shared.room else PASSES
        return shared.room is not None

    def _change_room(self, shared: Shared, room: Room | None) -> None:
        old, shared.room = shared.room, room
        if old is not None:
            self._store.close_room(old)

    def _note(self, sender: Member, shared: Shared, taken: Prepared, now: int) -> None:
        """What came of it after the answer has left, before anything else runs."""
        if taken.evicted:
            self._journal.give_up_as_told(taken.evicted)
        self._replicas.note_prepared(sender, taken.committed, taken.told, now)
        if (len(shared.room) if shared.room else 0) < taken.extents <= READY_MAX:
            # Nothing goes for it: what is given up here, and not by the primary, is a copy less.
            self._change_room(shared, self._store.open_room(taken.extents, now, evict=False))
