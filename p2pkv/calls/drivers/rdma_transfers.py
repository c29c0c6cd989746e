"""Transfers values to and from a remote node by RDMA, with fallback to TCP.

A blocking client usually performs such transfers in C (``_native/client/remote.c``). This module
performs them for the asyncio client, and finishes those that the C code left unfinished. If the
RDMA connection (the *route*) is down or a transfer fails, the same call falls back to TCP, unless
the client's ``path`` is ``ucx``. Such a client waits for the route, and treats a failed transfer as
a lost request.
"""

from __future__ import annotations

from asyncio import AbstractEventLoop, Future, wrap_future
from collections.abc import Callable
from concurrent import futures
from functools import partial
from typing import Any, Final

import msgspec

from p2pkv.calls.drivers.in_flight import LATE, Call, Steps
from p2pkv.calls.drivers.transfers import Carrier, Transfers, ask, in_place_of
from p2pkv.clock import monotonic
from p2pkv.host.thread_pool import ThreadPool
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Lost, RequestResult
from p2pkv.protocol.wire import Checksums, Kind
from p2pkv.transport.rdma import routes
from p2pkv.transport.rdma.remote_memory import RemoteArena, RemotePut, RemoteValues
from p2pkv.transport.rdma.routes import MoveFailed, Route
from p2pkv.transport.shared_memory import SharedPut

THREADS: Final = 2
"""The number of RDMA threads per node in an asyncio client. Nodes do not share threads, so an
unresponsive node cannot delay transfers to other nodes."""


class RdmaTransfers(Transfers):
    """Transfers values over one RDMA route. Takes over the caller's reference to the route.

    A blocking client transfers on the calling thread. With ``needs_route``, transfers wait for the
    route to come up instead of falling back to TCP.
    """

    route: Route

    def __init__(
        self, route: Route, needs_route: bool, loop: AbstractEventLoop, blocking: bool
    ) -> None:
        self.route, self.needs_route, self.size = route, needs_route, route.size
        self._loop = loop
        self._threads = None if blocking else ThreadPool(THREADS, "p2pkv-rdma")
        self._moving: list[Any] = []
        """The limits of the moves that are in flight."""
        self._stopped = False

    @property
    def name(self) -> str:  # type: ignore[override]
        return "ucx" if self.needs_route or self.route.up else "tcp"

    def steps(self, carrier: Carrier, call: Call) -> Steps[RequestResult] | None:
        if self.name == "tcp":
            return Transfers().steps(carrier, call)
        return super().steps(carrier, call)

    def stop(self) -> None:
        if self._stopped:
            return
        self._stopped = True
        for limits in self._moving:
            routes.cancel(limits)
        if self._threads is not None:
            self._threads.shutdown(wait=False)
        self.route.close()

    def _get(self, carrier: Carrier, call: Call, get: wire.Get) -> Steps[RequestResult]:
        # A restarted session gets checksums of located values only if it requests all.
        checksums = Checksums.ALL if get.checksums else Checksums.NONE
        locate = msgspec.structs.replace(get, locate=True, checksums=checksums)
        reply = yield from ask(in_place_of(call.request, carrier, Kind.GET, locate))
        if reply.kind != Kind.VALUES or not reply.body.offsets:
            return reply
        arena = self._arena_for(call)
        values = RemoteValues(arena, call.request, reply)
        failure = yield from self._move(call, arena, values.run)
        if call.ended:
            return LATE
        if failure is None and (self.needs_route or not values.changed()):
            return values.reply()
        if self.needs_route:
            return _lost(call, failure)
        # Fall back to TCP. The node holds a reference to a value while sending it, so this read
        # succeeds even if the key is overwritten constantly.
        return (yield from ask(in_place_of(call.request, carrier, Kind.GET, get)))

    def _fill(self, carrier: Carrier, call: Call, made: wire.Allocated) -> Steps[SharedPut | None]:
        arena = self._arena_for(call)
        put = RemotePut(arena, call.request, made)
        failure = (yield from self._move(call, arena, put.run)) if put.made else None
        if failure is None:
            return put
        carrier.notify(Kind.ABORT, wire.Abort(put.ids, late=failure.posted))
        if self.needs_route:
            call.answer(_lost(call, failure))
        return None

    def _arena_for(self, call: Call) -> RemoteArena:
        return RemoteArena(self.route, routes.limits(call.ends_ns or routes.NEVER))

    def _move(
        self, call: Call, arena: RemoteArena, job: Callable[[], None]
    ) -> Steps[MoveFailed | None]:
        """Runs a job that moves values, and returns its failure, if any."""
        if self._stopped:
            return MoveFailed(self.route.name, "the data connection was lost", posted=False)
        work = partial(_work, self.route, arena.limits, job, self.needs_route)
        self._moving.append(arena.limits)
        done: Future[MoveFailed | None]
        if self._threads is None:
            done = Future(loop=self._loop)
            done.set_result(work())
        else:
            route = self.route.retain()
            running = self._threads.submit(work)
            running.add_done_callback(lambda _: route.close())
            done = wrap_future(running, loop=self._loop)
            call.cancel = partial(_cancel, running, arena.limits)
        call.copying = True
        yield done
        self._moving.remove(arena.limits)
        call.cancel = None
        if done.cancelled():
            return MoveFailed(self.route.name, "the call was cancelled", posted=False)
        return done.result()


def _lost(call: Call, failure: MoveFailed | None) -> Lost:
    """A transfer shares its call's deadline, and may report it before the call's timer does."""
    return LATE if 0 < call.ends_ns <= monotonic() else Lost(str(failure))


def _work(route: Route, limits: Any, job: Callable[[], None], waits: bool) -> MoveFailed | None:
    try:
        if waits:
            route.wait(limits)
        job()
    except MoveFailed as e:
        return e.with_traceback(None)  # The frames would keep the caller's buffers.
    return None


def _cancel(running: futures.Future[Any], limits: Any) -> None:
    """Cancels a job soon, or immediately if it still waits for a thread."""
    routes.cancel(limits)
    running.cancel()
