"""Replication over RDMA: a replica reads (*pulls*) values from its primary's memory.

    primary                                      backup or learner
      | CAN_PULL  ---------------------------------> |  connects, and so gets a route
      | <---------------------------- PULL_STATE(up) |
      | REPLICATE or LOCATED_SNAPSHOT, with places > |  allocates
      |          <===== reads the values, and then their headers =====
      | <--------------- REPLICATED or SNAPSHOT_ACK  |

A *route* is an RDMA connection to another node, and the *places* are the values' locations in the
primary's memory. The primary holds a reference to each value until it gets the response. If it has
abandoned the request in the meantime, a value may have been freed, which the reader detects from
the value's header. After a failed pull, the primary sends the bytes instead. No node writes to
another node's memory, so a failed pull leaves no memory to protect from late writes
(``quarantine.py``).

Native threads pull for replication (``_native/server/pulls.c``), and this module's threads pull for
snapshots. Hot-key replication instead fetches its copies with an ordinary get, which uses RDMA just
like a client's get.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from p2pkv._native.library import ffi, lib
from p2pkv.calls.drivers.async_driver import AsyncDriver
from p2pkv.clock import monotonic
from p2pkv.errors import ProtocolError
from p2pkv.host.thread_pool import ThreadPool
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Request
from p2pkv.protocol.responses import Deferred, Response
from p2pkv.protocol.wire import Kind, Status
from p2pkv.server.replicas.snapshot_receiver import SnapshotReceiver
from p2pkv.server.replicas.snapshots import pull_timeout_ns
from p2pkv.server.requests.replica_requests import member_of
from p2pkv.server.requests.responses import Frames, Handler
from p2pkv.server.requests.sessions import Session
from p2pkv.store.objects import Object
from p2pkv.store.store import Store
from p2pkv.transport.rdma import routes
from p2pkv.transport.rdma.routes import Route
from p2pkv.types import Member

SILENCES_PER_SLOW = 8
"""An RDMA pull fails after ``slow_s / SILENCES_PER_SLOW`` without progress.

The primary then still has time to send the bytes itself, before it would drop the backup as slow.
"""
THREADS = 4


class Pulls:
    """Provides the RDMA routes to other nodes, and pulls snapshot pieces over them.

    ``is_pulling(member)`` returns True while a native thread pulls from that member.
    """

    def __init__(
        self,
        store: Store,
        driver: AsyncDriver,
        learning: SnapshotReceiver,
        is_pulling: Callable[[Member], bool],
        slow_ns: int,
    ) -> None:
        self.silence_ns = slow_ns // SILENCES_PER_SLOW
        self._store = store
        self._driver = driver
        self._snapshot_receiver = learning
        self._is_pulling = is_pulling
        self._threads = ThreadPool(THREADS, "p2pkv-pull")
        self._in_flight: dict[asyncio.Future[int], Any] = {}
        """The pulls on the threads, each with its ``p2pkv_rdma_limits``."""
        self._pinged: set[Member] = set()
        self._closed = False

    @property
    def handlers(self) -> Mapping[Kind, Handler]:
        return {Kind.CAN_PULL: self._on_can_pull, Kind.LOCATED_SNAPSHOT: self._on_snapshot}

    def route_to(self, member: Member) -> Route | None:
        """Returns the route to the member's arena if that is up, and otherwise None."""
        route, way = self._driver.route_to(member), self._driver.way_in(member)
        # The node may have restarted at the same address, with different values in its arena.
        ours = way is not None and way[0].member == member
        return route if ours and route is not None and route.up and not self._closed else None

    def connect(self, member: Member) -> bool:
        """Returns True if the route to the member is up. If not, it makes the driver connect."""
        if self.route_to(member) is not None:
            return True
        if member not in self._pinged:
            self._pinged.add(member)
            ping = Request(member, Kind.PING, wire.Empty())
            self._driver.post(ping, lambda _: self._pinged.discard(member))
        return False

    async def close(self) -> None:
        """Cancels the pulls of snapshots, and returns once they no longer write to the arena."""
        self._closed = True
        for limits in self._in_flight.values():
            routes.cancel(limits)
        if self._in_flight:
            await asyncio.wait(self._in_flight)
        self._threads.shutdown(wait=False)

    def _on_can_pull(
        self, session: Session, body: wire.Empty, frames: Frames, now: int
    ) -> Response:
        member = member_of(session)
        up = self.connect(member)
        return Kind.PULL_STATE, wire.PullState(up, up and self._is_pulling(member)), ()

    # -- snapshots

    def _on_snapshot(
        self, session: Session, body: wire.LocatedSnapshot, frames: Frames, now: int
    ) -> Response | Deferred:
        sender, piece = member_of(session), body.piece
        if not len(piece.entries) == len(body.offsets) == len(body.versions):
            raise ProtocolError("entries, offsets and versions differ in number")
        if (route := self.route_to(sender)) is None:
            return _not_pulled(piece)
        made = self._snapshot_receiver.allocate(piece, sender, now)
        if isinstance(made, wire.SnapshotAck):
            return Kind.SNAPSHOT_ACK, made, ()
        rows = zip(made, body.offsets, body.versions, strict=True)
        values = [(at, i.offset, i.size, version) for i, at, version in rows if i and i.size]
        deferred = Deferred()

        def finish(pull: asyncio.Future[int]) -> None:
            response = _not_pulled(piece)
            try:
                if not (self._closed or pull.result()):
                    ack = self._snapshot_receiver.take(piece, sender, (), now, made)
                    response = Kind.SNAPSHOT_ACK, ack, ()
            finally:
                self._store.abort_batch(filter(None, made))
                self._store.release_batch(filter(None, made))
                deferred.complete(response)

        self._pull(route, made, values).add_done_callback(finish)
        return deferred

    def _pull(
        self, route: Route, made: Sequence[Object | None], values: list[tuple[int, int, int, int]]
    ) -> asyncio.Future[int]:
        """Starts ``p2pkv_rdma_pull`` on a thread. The caller releases the objects after it."""
        # The references keep the memory from being reused, also if the bucket is dropped.
        self._store.acquire_batch(filter(None, made))
        route.retain()
        deadline_ns = monotonic() + pull_timeout_ns(sum(size for _, _, size, _ in values))
        limits = routes.limits(deadline_ns, silence_ns=self.silence_ns)
        places = ffi.new("p2pkv_pulled[]", values)
        arguments = route.native, self._store.arena.address, places, len(values), limits
        pull = asyncio.wrap_future(self._threads.submit(lib.p2pkv_rdma_pull, *arguments))
        self._in_flight[pull] = limits
        pull.add_done_callback(self._in_flight.pop)
        pull.add_done_callback(lambda _: route.close())
        return pull


def _not_pulled(piece: wire.Snapshot) -> Response:
    ack = wire.SnapshotAck(piece.bucket, piece.nonce, piece.seq, Status.STALLED)
    return Kind.SNAPSHOT_ACK, ack, ()
