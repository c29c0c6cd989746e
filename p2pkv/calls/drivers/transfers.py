"""Transfers the values of a request over each transport.

A put works in one of two ways. Either its bytes follow the message, or the client reserves, fills
and commits node memory. That memory is either a *reservation*, which the node has set aside for the
connection's next put (the messages RESERVE and FILLED), or is allocated for this put alone (ALLOC
and COMMIT). ``_native/client/put_method.c`` makes the choice. Puts of values larger than a message
are marked ``in_place``. They must write directly into node memory, so no message size limit
applies. If the node's memory cannot be written directly, such a put is declined, and its caller
sends the bytes in messages instead.

The message that makes the values visible carries the put's own request number. The node uses that
number to deduplicate retried writes, but remembers only recent numbers, so the client assigns it as
late as possible.
"""

from __future__ import annotations

from asyncio import AbstractEventLoop
from collections.abc import Callable
from concurrent.futures import Executor
from functools import partial
from itertools import accumulate
from typing import Any, Protocol, TypeVar

import msgspec

from p2pkv._native.library import lib
from p2pkv.calls.drivers.in_flight import LATE, Call, Steps
from p2pkv.host.thread_pool import ThreadPool
from p2pkv.protocol import wire
from p2pkv.protocol.arena_layout import GRANULE, HEADER_BYTES
from p2pkv.protocol.requests import DECLINED, Reply, Request, RequestResult
from p2pkv.protocol.wire import Fault, Kind, Status
from p2pkv.transport.rdma.routes import Route
from p2pkv.transport.shared_memory import LocatedValues, SharedArena, SharedPut, status_of_commit
from p2pkv.transport.views import ViewConnection
from p2pkv.transport.zeromq import ClientSession

T = TypeVar("T")

OFF_LOOP_MIN = 4 << 20
"""Copies of at least this size are moved from the event loop to a thread.

That costs some 100 microseconds more, and pays off if the copy would block the loop for that long.
"""

_QUARANTINE = "quarantine"
"""Nodes of every release have this word in the error that rejects an RDMA allocation."""

_BEING_FILLED = (1 << 64) - 1
"""Marks the reservation as in use while a put fills it, before that put has a request number."""


class Carrier(Protocol):
    """What transfers need of their data connection."""

    native: Any
    """The connection's ``p2pkv_client_connection``."""
    session: ClientSession
    closed: bool

    def notify(self, kind: Kind, body: wire.Body) -> None:
        """Sends a request and ignores its response."""


class Transfers:
    """Transfers over TCP, where all bytes follow their messages. The other paths extend it."""

    name = "tcp"
    """The path that large values take at the moment."""
    address = size = 0
    """Where the node's memory is mapped, and its size. Both are 0 if it cannot be reached."""
    owner: int | None = None
    """The user who owns that memory, if it is mapped."""
    route: Route | None = None
    """The route by which RDMA reaches that memory."""
    needs_route = False
    """True if transfers wait while the RDMA route is down, instead of falling back to TCP."""

    def steps(self, carrier: Carrier, call: Call) -> Steps[RequestResult] | None:
        """Returns the steps for a call, or None if its request is sent as it is."""
        request = call.request
        body = request.body
        if type(body) is wire.Open and body.view:
            return self._view(carrier, call, body.keys)
        # An operation that requests the locations of values reads them itself.
        if self.size and isinstance(body, wire.Get) and not body.locate:
            return self._get(carrier, call, body)
        # A put that may have run is retried unchanged, or the node would reserve memory in vain.
        if self.size and type(body) is wire.Put and not request.unsure:
            return self._put(carrier, call, body)
        return _send(request) if request.in_place else None

    def resumed(self, carrier: Carrier, call: Call) -> Steps[RequestResult] | None:
        """Returns the remaining steps of a request that the native fast path has sent, or None if
        only its response is needed.

        The first message that the steps yield is already in flight, and must not be sent again.
        """
        request, body = call.request, call.request.body
        if type(body) is wire.Put and carrier.native.allocating == request.id - 1 > 0:
            request.sent = False
            return self._allocate_and_fill(carrier, call, body)
        if type(body) is wire.Put and carrier.native.committing == request.id:
            return _committed(request)
        return self._get(carrier, call, body) if self.size and isinstance(body, wire.Get) else None

    def stop(self) -> None:
        """Frees what the transfers hold, since their connection is lost."""

    def _view(self, carrier: Carrier, call: Call, keys: list[bytes]) -> Steps[RequestResult]:
        return self._get(carrier, call, wire.Get(keys))

    def _get(self, carrier: Carrier, call: Call, get: wire.Get) -> Steps[RequestResult]:
        return ask(in_place_of(call.request, carrier, Kind.GET, get))

    def _put(self, carrier: Carrier, call: Call, put: wire.Put) -> Steps[RequestResult]:
        """Puts the values by ALLOC and COMMIT where that is worthwhile, and otherwise sends
        them."""
        request = call.request
        # Values on a GPU would need a copy each to reach the socket, so their number is ignored.
        count = len(put.sizes) if request.source is None else 1
        method = lib.p2pkv_client_put_method(carrier.native, sum(put.sizes), 0, count)
        if method == lib.P2PKV_PUT_METHOD_SEND and not request.in_place:
            return (yield from ask(request))
        return (yield from self._allocate_and_fill(carrier, call, put))

    def _allocate_and_fill(
        self, carrier: Carrier, call: Call, put: wire.Put
    ) -> Steps[RequestResult]:
        request = call.request
        alloc = wire.Alloc(put.keys, put.sizes, put.options, shared=True, remote=not self.address)
        reply = yield from ask(Request(request.to, Kind.ALLOC, alloc))
        if reply.kind == Kind.ERROR and reply.body.fault == Fault.NOT_READY:
            # Fall back to sending the values in messages. For a single large value, that helps only
            # if the node rejects just RDMA, since a chunked put needs the same allocation.
            is_large = request.in_place and len(put.keys) == 1
            if not is_large or _QUARANTINE in reply.body.message:
                return (yield from _send(request))
        if reply.kind != Kind.ALLOCATED:
            return reply
        filled = yield from self._fill(carrier, call, reply.body)
        if filled is None:
            return call.outcome if call.ended else (yield from _send(request))
        if not filled.made:
            return filled.reply()
        if call.ended:
            carrier.notify(Kind.ABORT, wire.Abort(filled.ids))
            return LATE
        reply = yield from ask(in_place_of(request, carrier, Kind.COMMIT, filled.commit()))
        return filled.reply(reply) if reply.kind == Kind.STATUSES else reply

    def _fill(self, carrier: Carrier, call: Call, made: wire.Allocated) -> Steps[SharedPut | None]:
        """Writes the values into their allocations in node memory.

        Returns None on failure. The caller then sends the values over the connection, unless the
        call has already completed.
        """
        raise NotImplementedError


class SharedTransfers(Transfers):
    """Transfers through the memory of a node on this host.

    Large copies run on ``threads`` if given, and otherwise on the calling thread.
    """

    name = "shm"

    def __init__(
        self,
        arena: SharedArena,
        new_view_connection: Callable[[], ViewConnection],
        loop: AbstractEventLoop,
        threads: Executor | None,
    ) -> None:
        self.arena = arena
        self.address, self.size, self.owner = arena.address, arena.size, arena.owner
        self._new_view_connection = new_view_connection
        self._view_connection: ViewConnection | None = None
        self._loop = loop
        self._threads = threads
        self._view_thread = threads and ThreadPool(1, "p2pkv-views")
        """Each node has its own thread for view requests, so an unresponsive node cannot delay
        requests to other nodes."""

    def stop(self) -> None:
        if self._view_connection is not None:
            self._view_connection.end()
        if self._view_thread is not None:
            self._view_thread.shutdown(wait=False)

    def _run(self, threads: Executor | None, job: Callable[[], T]) -> Steps[T]:
        if threads is None:
            return job()
        running = self._loop.run_in_executor(threads, job)
        yield running
        return running.result()

    def _copy(self, call: Call, job: Callable[[], T], size: int) -> Steps[T]:
        # A ``source`` makes the copy wait for a GPU.
        call.copying = size >= OFF_LOOP_MIN or call.request.source is not None
        return self._run(self._threads if call.copying else None, job)

    def _view(self, carrier: Carrier, call: Call, keys: list[bytes]) -> Steps[RequestResult]:
        if self._view_connection is None or self._view_connection.broken:
            self._view_connection = self._new_view_connection()
        take = partial(self._view_connection.call, keys, call.deadline_ns)
        return (yield from self._run(self._view_thread, take))

    def _get(self, carrier: Carrier, call: Call, get: wire.Get) -> Steps[RequestResult]:
        locate = msgspec.structs.replace(get, locate=True)
        reply = yield from ask(in_place_of(call.request, carrier, Kind.GET, locate))
        if reply.kind != Kind.VALUES or not reply.body.offsets:
            return reply
        located = LocatedValues(self.arena, call.request, reply)
        yield from self._copy(call, located.run, located.nbytes)
        copied = located.reply()
        if (
            call.ended
            or copied.body.statuses == reply.body.statuses
            or Status.OK in copied.body.statuses
        ):
            return copied
        # Every value has changed during its copy, and constant overwrites could starve retries. The
        # node holds a reference to a value that it sends, so that read always succeeds.
        return (yield from super()._get(carrier, call, get))

    def _put(self, carrier: Carrier, call: Call, put: wire.Put) -> Steps[RequestResult]:
        native, request = carrier.native, call.request
        extents = [(size + HEADER_BYTES + GRANULE - 1) & -GRANULE for size in put.sizes]
        size, needed = sum(put.sizes), sum(extents) if request.source is None else 0
        method = lib.p2pkv_client_put_method(native, size, needed, len(extents))
        wanted = lib.p2pkv_client_note_put(native, size, needed)
        if method == lib.P2PKV_PUT_METHOD_LEASE:
            self.arena.allow_writes()  # Native calls fill the reservation too.
            yield Request(request.to, Kind.RESERVE, wire.Reserve(wanted))
            method = lib.p2pkv_client_put_method(native, size, needed, len(extents))
            if wanted and method != lib.P2PKV_PUT_METHOD_FILL:
                native.room.passes = lib.P2PKV_PUT_METHOD_PASSES
        if method != lib.P2PKV_PUT_METHOD_FILL:
            return (yield from super()._put(carrier, call, put))
        start = native.room.start
        offsets = list(accumulate(extents[:-1], initial=start + HEADER_BYTES))
        write = partial(self.arena.write, offsets, put.sizes, request.payload, bool(request.seal))
        native.room.request = _BEING_FILLED
        sums = yield from self._copy(call, write, size)
        native.room.request = 0
        if call.ended:
            return LATE
        filled = wire.Filled(put.keys, put.sizes, put.options, start, wanted, sums or put.checksums)
        return (yield from ask(in_place_of(request, carrier, Kind.FILLED, filled)))

    def _fill(self, carrier: Carrier, call: Call, made: wire.Allocated) -> Steps[SharedPut | None]:
        put = SharedPut(self.arena, call.request, made)
        if put.made:
            yield from self._copy(call, put.run, put.nbytes)
            carrier.native.is_writable |= call.request.source is None
        return put


def ask(message: Request) -> Steps[Reply]:
    """Sends the message, and waits for its reply."""
    reply: Reply = yield message
    return reply


def _send(put: Request) -> Steps[RequestResult]:
    """Sends a put with its values as the payload. Returns DECLINED for an ``in_place`` put."""
    return DECLINED if put.in_place else (yield from ask(put))


def in_place_of(request: Request, carrier: Carrier, kind: Kind, body: wire.Body) -> Request:
    """Returns another message that has the request's number and sink, but not its payload."""
    message = Request(request.to, kind, body)
    message.id = request.id = request.id or carrier.session.next_number()
    message.sink = request.sink
    return message


def _committed(request: Request) -> Steps[RequestResult]:
    """Awaits the response to the COMMIT that a native call has sent for a put."""
    reply = yield from ask(request)
    if reply.kind != Kind.STATUSES:
        return reply
    statuses = bytes(map(status_of_commit, reply.body.statuses))
    return msgspec.structs.replace(
        reply, body=msgspec.structs.replace(reply.body, statuses=statuses)
    )
