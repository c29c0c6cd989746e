"""Tracks each client's or peer's session: allocations, read tokens and cached responses.

A read token keeps a value in place while it is read in pieces. Responses are cached to deduplicate
retried writes. This state is bounded, and is dropped when the session ends or times out. Pins
outlive the session, since they belong to the client id. This module uses no network and no clock.
The cached responses, and other state that native threads also need, are in a native table
(``_native/server/sessions.h``).
"""

from __future__ import annotations

import secrets
from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Sequence
from enum import IntEnum
from functools import partial
from operator import itemgetter
from typing import Any, Final

from msgspec.msgpack import encode

from p2pkv._native.library import lib
from p2pkv.errors import ProtocolError
from p2pkv.protocol import tenant_limits
from p2pkv.protocol.arena_layout import ObjectState
from p2pkv.protocol.permissions import Rights
from p2pkv.protocol.responses import Deferred, Response
from p2pkv.protocol.tenants import Tenant, slot_of_session
from p2pkv.protocol.wire import CANCELS_MAX, Error, Fault, Kind, Status, decode_body
from p2pkv.server.requests.held_memory_quota import HeldMemoryQuota
from p2pkv.store.objects import Object
from p2pkv.store.pins import KeyPins
from p2pkv.store.store import Bindings, Store
from p2pkv.transport.cluster_key import Key, KeyFile, Keys, Purpose, TenantKey
from p2pkv.transport.guard import AccessGuard
from p2pkv.types import Member

OWNER_BYTES = 9
"""The length of the client id that prefixes each session id. Pins are owned by that client id."""

LOCAL_PARTS = 4
"""The session or connection limit divided by this is guaranteed to local clients, even if other
hosts have used up the limit."""

ALLOCS_MAX: int = lib.P2PKV_ALLOCS_MAX
TOKENS_MAX = 4096
GAPS_MAX = 1024
"""The maximum number of disjoint written ranges in one allocation."""
TOKEN_BYTES = 16
PROGRESS_NS = 250_000_000
"""The store is told at this interval that a session is still filling its allocations."""
LONG_MESSAGE_PARTS = 8
"""A message counts as long once it has taken the shortest timeout divided by this.

See ``Sessions.note_transfers``.
"""


CANCELLED: Response = (Kind.ERROR, Error(Fault.FORGOTTEN, "this write was cancelled"), ())
"""The response to a write that was cancelled before it began."""
FORGOTTEN: Response = (
    Kind.ERROR,
    Error(Fault.FORGOTTEN, "the response to this write is no longer cached"),
    (),
)

Shared = dict[int, Object]
"""The objects behind one data connection's zero-copy views, by view id. Each is referenced."""

_bindings: Final = Bindings("sessions")


class ReplyState(IntEnum):
    """The state of a write in the reply cache."""

    NEW = 0
    IN_FLIGHT = 1
    ANSWERED = 2
    CANCELLED = 3
    FORGOTTEN = 4


class _Table:
    """A ``struct p2pkv_sessions``, which the store's lock guards."""

    def __init__(self, store: Store) -> None:
        self.store = store
        function, read = _bindings["open"]
        self.address: int = read(function(0, encode(())))
        self._close = partial(_bindings["close"][0], 0, encode((self.address,)))

    def call(self, name: str, *arguments: object) -> Any:
        """Calls a method of ``_native/server/python_sessions.c`` under the store's lock."""
        function, read = _bindings[name]
        return read(function(self.store.address, encode((self.address, *arguments))))

    def __del__(self) -> None:
        self._close()


class Allocation:
    """An extent that its session fills by WRITE requests."""

    __slots__ = ("connection", "deadline", "drop_writer", "item", "min_replicas", "pieces")

    def __init__(self, item: Object, deadline: int, min_replicas: int = 0) -> None:
        self.item = item
        self.connection: object = None
        """The ``Session.connection`` that last used the allocation. Closing it frees the
        allocation."""
        self.drop_writer: Callable[[], None] | None = None
        """Closes the connection that is currently receiving into this extent, if there is one."""
        self.min_replicas = min_replicas
        self.pieces: list[tuple[int, int]] = []
        """The written ranges as (start, end), in order. Adjacent ranges are merged."""
        self.deadline = deadline

    @property
    def complete(self) -> bool:
        if self.drop_writer is not None:  # A WRITE in flight could alter the committed value.
            return False
        return not self.item.size or self.pieces == [(0, self.item.size)]

    def wrote(self, start: int, end: int) -> None:
        """Notes that a range was written, maybe again. Raises ProtocolError on too many gaps."""
        pieces = self.pieces
        first = bisect_left(pieces, start, key=itemgetter(1))
        last = bisect_right(pieces, end, key=itemgetter(0))
        if first < last:
            start, end = min(start, pieces[first][0]), max(end, pieces[last - 1][1])
        elif len(pieces) >= GAPS_MAX:
            raise ProtocolError(f"a value written in more than {GAPS_MAX} separate pieces")
        pieces[first:last] = [(start, end)]


class Token:
    """A reference that keeps an object in place while a client reads it in pieces."""

    __slots__ = ("connection", "deadline", "item")

    def __init__(self, item: Object, connection: object, deadline: int) -> None:
        self.item = item
        self.connection = connection
        """The token is released when this connection closes."""
        self.deadline = deadline


class Session:
    """The state of one client or peer node. A closed session caches no more responses."""

    def __init__(
        self, table: _Table, id: bytes, used: int, answers_max: int, suspended: bool = False
    ) -> None:
        self.id = id
        self.member: Member | None = None
        self.is_local = False
        """True for a client on this host."""
        self.token = secrets.token_bytes(TOKEN_BYTES)
        """Random bytes from which the ``secret`` for the session's data connections is derived."""
        self.proved: Keys = ()
        """The key with which the peer last sent HELLO, if it came over the network."""
        self.tenant: Tenant | None = None
        """The tenant that owns the key in ``proved``, or None for the cluster key."""
        self.rights: Rights | None = None
        """The tenant's permissions, or None for the cluster key, which is unrestricted."""
        self.suspended = suspended
        self.trailers = False
        """True if its responses on the control connection get trailers (``transport/trailers``)."""
        self.attached = False
        """True if the client has sent ATTACH, and so reads values from the arena by UCX."""
        self.has_cancelled = False
        """True if it has cancelled a write, which may still arrive on a new connection."""
        self.shared: Shared | None = None
        """The views of the current request's data connection. None on the control connection."""
        self.allocations: dict[int, Allocation] = {}
        self.progress_noted_ns = 0
        self.tokens: dict[int, Token] = {}
        self._in_flight: dict[int, Deferred] = {}
        self._repeats: dict[int, Deferred] = {}
        self._table = table
        self._place = table.call("begin", id, self.token, used, answers_max, int(suspended))

    def _call(self, name: str, *arguments: object) -> Any:
        if self._place is None or not self._table.store.address:
            return 0
        return self._table.call(name, self._place, *arguments)

    @property
    def owner(self) -> bytes:
        return self.id[:OWNER_BYTES]

    @property
    def connection(self) -> object:
        """An object that identifies the current request's connection.

        It is ``shared`` for a data connection, and the session itself for the control connection.
        """
        return self if self.shared is None else self.shared

    @property
    def secret(self) -> bytes:
        """The secret with which the session's client opens data connections."""
        key = next(iter(self.proved), None)
        return key.derive(Purpose.DATA, self.token) if key else self.token

    @property
    def shares_memory(self) -> bool:
        """True if the peer may learn of locations in the node's memory."""
        return self.rights is None or self.rights.shares_memory

    def admit(self, key: Key | None, tenant: Tenant | None = None) -> None:
        """Activates the session with the permissions of ``key`` and its tenant."""
        self.proved, self.tenant = (key,), tenant
        if isinstance(key, TenantKey):
            assert tenant is not None
            rights = self.rights = Rights(tenant.prefix, not key.read_only, tenant.trusted)
            self._call("set_rights", rights.prefix, int(rights.writes), int(rights.shares_memory))
        self.suspend(False)

    def suspend(self, suspended: bool = True) -> None:
        self.suspended = suspended
        self._call("suspend", int(suspended))

    def attach(self) -> None:
        self.attached = True
        self._call("attach")

    @property
    def last_seen(self) -> int:
        return int(self._call("heard", 0))

    @property
    def bye_number(self) -> int:
        """The request number of the BYE that a stopping node sends (``wire.NODE_BYE``)."""
        return int(self._call("bye_number"))

    def keep_alive(self, now: int) -> None:
        self._call("heard", now)

    def claim(self, request: int) -> Response | Deferred | None:
        """Deduplicates a write by its request number.

        Returns None for a new write. The caller then has the exclusive right to run it, and must
        call ``remember`` or ``disclaim`` afterwards. For a duplicate or cancelled write, returns
        the response to send instead.
        """
        known = self._call("claim", request, ReplyState.IN_FLIGHT)
        if not known:
            return None
        reply_state, kind, body = known
        if reply_state == ReplyState.ANSWERED:
            return kind, decode_body(kind, body), ()
        if reply_state == ReplyState.IN_FLIGHT:
            return self._in_flight.get(request) or self._repeats.setdefault(request, Deferred())
        return CANCELLED if reply_state == ReplyState.CANCELLED else FORGOTTEN

    def answer_repeats(self) -> None:
        """Responds to retries of writes that a native thread has finished in the meantime."""
        for request in list(self._repeats):
            if not isinstance(response := self.claim(request), Deferred):
                self._repeats.pop(request).complete(response or FORGOTTEN)

    def disclaim(self, request: int) -> None:
        """Forgets a claimed write that was rejected as a whole, so that it may be retried."""
        self._call("remember", request, ReplyState.NEW, 0, b"")

    def remember(self, request: int, response: Response | Deferred) -> None:
        """Caches a write's response, in case the request is retried."""
        if isinstance(response, Deferred):
            self._in_flight[request] = response
            response.then(partial(self.remember, request))
        else:
            self._in_flight.pop(request, None)
            self._call("remember", request, ReplyState.ANSWERED, response[0], encode(response[1]))

    def cancel(self, requests: Iterable[int]) -> None:
        """Cancels these writes unless they have started, whichever connection they arrive on."""
        for request in requests:
            self.has_cancelled = True
            self._call("claim", request, ReplyState.CANCELLED)

    def close(self) -> None:
        """Removes the session from the table of the native threads."""
        self._call("end")
        self._place = None


class Sessions:
    """All sessions of a node. ``on_end`` is called with each session that ends."""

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
        guard: AccessGuard | None = None,
        pins: KeyPins | None = None,
    ) -> None:
        self.guard = guard or AccessGuard(KeyFile())
        self._store = store
        self._table = _Table(store)
        self.address = self._table.address
        shared = partial(self._table.call, "shared")
        self.held_memory = HeldMemoryQuota(self.guard, store.arena.size, read_ns, shared)
        self.ttl_ns = ttl_ns
        self.alloc_ns = alloc_ns
        self._read_ns = read_ns
        self.sessions_max = sessions_max
        self._responses_max = answers_max
        self._by_id: dict[bytes, Session] = {}
        self._early_cancellations: OrderedDict[bytes, tuple[list[int], int]] = OrderedDict()
        """Cancellations for sessions that do not exist yet: the request numbers and the time.

        The session's HELLO, followed by the cancelled writes, may still be queued in a socket.
        """
        self._next_id = 0
        self.pins = KeyPins(store) if pins is None else pins
        self.reaped = 0
        self.refused_ns = 0
        """When a session was last rejected because the node had too many, or 0."""
        self._on_end = on_end
        self.connected: Callable[[], Container[bytes]] = self._by_id.keys
        """Returns the sessions that have a control or data connection. The listeners set it."""

    def __len__(self) -> int:
        return len(self._by_id)

    def __iter__(self) -> Iterator[Session]:
        return iter(self._by_id.values())

    def get(self, id: bytes) -> Session | None:
        session = self._by_id.get(id)
        return None if session is None or session.suspended else session

    def follow_guard(self) -> None:
        """Closes removed tenants' sessions, and suspends those whose key or trust has changed.

        A suspended session keeps its cached responses and allocations, and the next HELLO
        reactivates it. A client with a new key therefore resumes where it left off.
        """
        guard = self.guard
        for session in list(self):
            if (before := session.tenant) is not None:
                tenant = guard.tenant_of(session.proved[0])
                if tenant is None:
                    self.end(session)
                    continue
                session.tenant = tenant
                if tenant.trusted != before.trusted:
                    session.suspend()
            if not all(map(guard.accepts, session.proved)):
                session.suspend()

    def begin(
        self,
        id: bytes,
        member: Member | None,
        now: int,
        used: int = 0,
        of_tenant: bool = False,
        *,
        is_local: bool = False,
    ) -> Session | None:
        """Returns the session ``id``, creating it if needed, or None at the session limit.

        Writes with request numbers up to ``used`` may have completed in an earlier session with
        this id, whose responses are no longer cached. A tenant's new session is suspended until
        ``admit`` has set its rights, since a data connection of the earlier session may still be
        open.
        """
        session = self._by_id.get(id)
        if session is None:
            if not self._has_place(id, of_tenant, self._by_id):
                self.reap(now)
                if not self._make_place(id, of_tenant, is_local):
                    if len(self) >= self.sessions_max:
                        self.refused_ns = now
                    return None
            session = self._by_id[id] = Session(
                self._table, id, used, self._responses_max, of_tenant
            )
            session.cancel(self._early_cancellations.pop(id, ((), 0))[0])
        session.member, session.is_local = member, is_local
        session.keep_alive(now)
        return session

    def _make_place(self, id: bytes, of_tenant: bool, is_local: bool) -> bool:
        """Returns True if there is room for a session, after closing disconnected ones if needed.

        Workers often exit without closing their client. But a live client may be reconnecting, and
        needs its cached responses to learn the outcome of a write. So sessions are closed early
        only if that admits the new one, and the longest unused first.
        """

        def fits(taken: Collection[bytes]) -> bool:
            local = [other for other in taken if self._by_id[other].is_local]
            return self._has_place(id, of_tenant, taken) or (
                is_local and self.has_local_place(self.sessions_max, local, id)
            )

        if fits(self._by_id):
            return True
        connected = self.connected()
        unused = [s for s in self if not (s.id in connected or s.member or s.has_cancelled)]
        if not fits(self._by_id.keys() - {session.id for session in unused}):
            return False
        unused.sort(key=lambda session: -session.last_seen)
        while unused and not fits(self._by_id):
            for _ in range((len(unused) + 1) // 2):  # Closing half makes these scans rare.
                self.reaped += 1
                self.end(unused.pop())
        return True

    def has_local_place(self, limit: int, taken: Sequence[bytes], id: bytes) -> bool:
        """Returns True if session ``id`` may use a slot reserved for local clients.

        ``limit`` is the session or connection limit, and ``limit // LOCAL_PARTS`` slots are
        reserved. ``taken`` lists the session id of each slot that local clients occupy.
        """
        places = limit // LOCAL_PARTS
        return len(taken) < places and tenant_limits.has_place(
            self.guard.tenants, places, taken, id
        )

    def _has_place(self, id: bytes, of_tenant: bool, ids: Collection[bytes]) -> bool:
        tenants = self.guard.tenants
        if len(ids) < self.sessions_max:
            return not of_tenant or tenant_limits.has_place(tenants, self.sessions_max, ids, id)
        # Clients with the cluster key, or earlier tenants, may occupy this tenant's guaranteed
        # slots. Connected sessions cannot be preempted, so the guarantee exceeds the limit.
        slot = slot_of_session(id)
        taken = sum(slot_of_session(other) == slot for other in ids)
        return taken < tenant_limits.places_promised(tenants, self.sessions_max)

    def cancel(self, id: bytes, requests: Sequence[int], now: int) -> None:
        """Cancels those of the writes that have not begun, even if the session is unknown."""
        session = self._by_id.get(id)
        if session is not None:
            session.cancel(requests)
            return
        before, _ = self._early_cancellations.pop(id, ([], 0))
        slot, tenants = slot_of_session(id), self.guard.tenants
        if slot and not tenant_limits.has_place(
            tenants, self.sessions_max, self._early_cancellations, id
        ):
            # A tenant displaces its own oldest cancellation, and not that of somebody else.
            self._early_cancellations.pop(
                next((i for i in self._early_cancellations if slot_of_session(i) == slot), id), None
            )
        self._early_cancellations[id] = [*before, *requests][-CANCELS_MAX:], now
        if len(self._early_cancellations) > self.sessions_max:
            self._early_cancellations.popitem(last=False)

    @property
    def asked_ns(self) -> int:
        """When a client last sent a request. Other nodes do not count."""
        return max((s.last_seen for s in self._by_id.values() if s.member is None), default=0)

    def end(self, session: Session) -> None:
        """Closes a session, and frees its allocations and tokens."""
        self._by_id.pop(session.id, None)
        session.close()
        self.abort(session, list(session.allocations))
        self.release(session, list(session.tokens))
        self._on_end(session)

    def numbers(self, count: int) -> range:
        """Returns ``count`` ids that no allocation, token or view has."""
        first = self._next_id + 1
        self._next_id += count
        return range(first, first + count)

    # -- allocations

    def allocate(
        self, session: Session, items: Sequence[Object], now: int, min_replicas: int = 0
    ) -> list[int]:
        """Registers the objects as the session's allocations, and returns their ids."""
        ids: list[int] = []
        for item in items:
            self._next_id += 1
            allocation = Allocation(item, now + self.alloc_ns, min_replicas)
            allocation.connection = session.connection
            session.allocations[self._next_id] = allocation
            ids.append(self._next_id)
            if session.tenant is not None:
                abort = partial(self.abort, session, (self._next_id,))
                self.held_memory.add(session.tenant, self._next_id, (item.size,), now, abort)
        return ids

    def take_allocations(self, session: Session, ids: Sequence[int]) -> list[Allocation | None]:
        """Removes allocations from their session. The caller commits or aborts them."""
        self.held_memory.remove(id for id in ids if id in session.allocations)
        taken = [session.allocations.pop(id, None) for id in ids]
        for allocation in taken:
            if allocation is not None and allocation.drop_writer is not None:
                allocation.drop_writer()  # A slow WRITE would hold memory outside any quota.
        return taken

    def abort(self, session: Session, ids: Sequence[int]) -> list[Status]:
        """Frees allocations. The status is CONFLICT for those that the session does not have."""
        taken = self.take_allocations(session, ids)
        self._store.abort_batch([a.item for a in taken if a is not None])
        return [Status.CONFLICT if a is None else Status.OK for a in taken]

    def touch_allocation(self, session: Session, id: int, now: int) -> Allocation | None:
        allocation = session.allocations.get(id)
        if allocation is None or self._store.state_of(allocation.item) is not ObjectState.ALLOCATED:
            return None
        allocation.deadline, allocation.connection = now + self.alloc_ns, session.connection
        self._note_progress(session, now)
        return allocation

    def _note_progress(self, session: Session, at: int) -> None:
        """Makes other puts wait for all of the session's allocations, which it fills in turn."""
        if session.allocations and at - session.progress_noted_ns >= PROGRESS_NS:
            session.progress_noted_ns = at
            self._store.note_progress((each.item for each in session.allocations.values()), at)

    # -- tokens

    def open(self, session: Session, items: Sequence[Object], now: int) -> list[int]:
        """Returns a read token per object, which stays valid if the key is changed or deleted."""
        self.held_memory.check(session.tenant, [item.size for item in items])
        ids = []
        for item in items:
            ids.append(id := self._hold(session, item, now))
            if session.tenant is not None:
                release = partial(self.release, session, (id,))
                self.held_memory.add(session.tenant, id, (item.size,), now, release)
        return ids

    def _hold(self, session: Session, item: Object, now: int) -> int:
        if len(session.tokens) >= TOKENS_MAX:
            raise ProtocolError(f"{TOKENS_MAX} tokens in one session")
        self._store.acquire_batch([item])
        self._next_id += 1
        session.tokens[self._next_id] = Token(item, session.connection, now + self._read_ns)
        return self._next_id

    def touch_token(self, session: Session, id: int, now: int) -> Token | None:
        token = session.tokens.get(id)
        if token is not None:
            token.deadline = now + self._read_ns
            token.connection = session.connection
        return token

    def release(self, session: Session, ids: Sequence[int]) -> list[Status]:
        self.held_memory.remove(id for id in ids if id in session.tokens)
        tokens = [session.tokens.pop(id, None) for id in ids]
        self._store.release_batch([t.item for t in tokens if t is not None])
        return [Status.CONFLICT if t is None else Status.OK for t in tokens]

    # -- deadlines

    def disconnected(self, id: bytes, shared: Shared | None = None) -> None:
        """Frees the allocations and read tokens of a closed connection's chunked transfers.

        ``shared`` identifies the data connection, and None means the control connection. A client
        that is still alive restarts these transfers anyway.
        """
        session = self._by_id.get(id)
        if session is None:
            return
        closed = session if shared is None else shared
        ended = [i for i, a in session.allocations.items() if a.connection is closed]
        self.abort(session, ended)
        self.release(session, [i for i, t in session.tokens.items() if t.connection is closed])

    def note_transfers(self, transfers: Iterable[tuple[bytes, int]]) -> None:
        """Renews all deadlines of each session whose long message is still making progress.

        A short message renews only the allocation or token that it refers to. Otherwise a busy
        client would keep the allocations of its abandoned calls forever.
        """
        long_ns = min(self.ttl_ns, self.alloc_ns, self._read_ns) // LONG_MESSAGE_PARTS
        for id, moved_ns in transfers:
            if (session := self.get(id)) is None:
                continue
            self._note_progress(session, moved_ns)
            if moved_ns - session.last_seen < long_ns:
                continue
            session.keep_alive(moved_ns)
            for allocation in session.allocations.values():
                allocation.deadline = moved_ns + self.alloc_ns
            for token in session.tokens.values():
                token.deadline = moved_ns + self._read_ns

    def reap(self, now: int) -> None:
        """Closes timed-out sessions, and frees expired state in the others."""
        for session in list(self._by_id.values()):
            if now - session.last_seen > self.ttl_ns:
                self.reaped += 1
                self.end(session)
                continue
            session.answer_repeats()
            if session.allocations:
                late = [i for i, a in session.allocations.items() if a.deadline <= now]
                self.abort(session, late)
            if session.tokens:
                self.release(session, [i for i, t in session.tokens.items() if t.deadline <= now])
        while (
            self._early_cancellations
            and now - next(iter(self._early_cancellations.values()))[1] > self.ttl_ns
        ):
            self._early_cancellations.popitem(last=False)
        self.pins.reap(now)
