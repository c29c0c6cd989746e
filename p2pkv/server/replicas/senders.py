"""Log shipping: sends batches from this primary's replication logs to one other node.

Native threads normally send the batches over a dedicated data connection, the *replication stream*,
which this module only opens and monitors. The event loop sends the batches while there is no
stream, and also sends any value whose bytes must be split over several messages
(``staged_values.py``).

While the receiver has a working RDMA connection to this node, the stream carries only the locations
of values, and the receiver pulls the bytes by RDMA. A failed pull closes the stream, so the event
loop immediately sends the bytes instead. A receiver on the same host likewise copies all but small
values from this node's shared memory.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple, Protocol

from msgspec.msgpack import encode

from p2pkv import clock
from p2pkv.calls.drivers.async_driver import AsyncDriver
from p2pkv.calls.drivers.in_flight import Call
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Exchange, Reply, Request, RequestResult
from p2pkv.protocol.wire import Kind, Welcome
from p2pkv.server.replicas.local_replicas import Replicas
from p2pkv.server.replicas.pulling_peers import PullingPeers
from p2pkv.server.replicas.staged_values import send_staged
from p2pkv.store.replication_log import Batch, Batching
from p2pkv.transport.stream import open_data
from p2pkv.types import Member

BATCHES_MAX = 4
"""The most batches that the event loop has in flight. The same limit applies to staged values."""
BATCH_TIMEOUT_NS = 5 * clock.SECOND_NS
"""How long a batch waits for its response after it has arrived, or last made progress."""
APART_NS = 60 * clock.SECOND_NS
"""After a peer rejects a batch, values are sent inline for this long, even on the same host."""
RETRY_NS = 50 * clock.MILLISECOND_NS
REOPEN_NS = clock.SECOND_NS
"""The pause between the end of a replication stream and the opening of the next."""
BY_RDMA = encode(wire.BY_RDMA)


class BatchProgress(NamedTuple):
    """Counts the batches sent and acknowledged, and their connection's bytes queued and arrived."""

    sent: int = 0
    answered: int = 0
    queued: int = 0
    arrived: int = 0


class ReplicationStream(Protocol):
    """A connection on which native threads send batches and take their responses."""

    @property
    def ended(self) -> bool: ...

    @property
    def source(self) -> bytes:
        """Describes how the peer reads this node's memory. If it is empty, the bytes are sent."""

    def use(self, source: bytes) -> None:
        """Changes the source, for all further batches."""

    def flow(self) -> BatchProgress: ...

    def drop(self) -> None: ...


class Threads(Protocol):
    """The part of the node's native server that a sender uses."""

    def replication_stream(
        self, sock: socket.socket, to: Member, source: bytes
    ) -> ReplicationStream | None:
        """Takes over a socket whose preface has been sent, and returns its stream.

        ``source`` is ``Logs.source`` if the peer reads this node's memory, and otherwise empty.
        """

    def flush(self) -> None:
        """Sends what the logs have for replication streams, and responds to finished writes."""


class BatchSender:
    """Sends batches to the member ``to``. Calling ``wake`` makes the owner call ``send`` soon."""

    def __init__(
        self,
        to: Member,
        replicas: Replicas,
        driver: AsyncDriver,
        threads: Threads,
        group: asyncio.TaskGroup,
        wake: Callable[[], object],
        piece_bytes: int,
        pulling: PullingPeers,
    ) -> None:
        self._pulling = pulling
        self._to = to
        self._replicas = replicas
        self._logs = replicas.logs
        self._driver = driver
        self._threads = threads
        self._group = group
        self._wake = wake
        self._piece_bytes = piece_bytes
        self._stream: ReplicationStream | None = None
        self._opening: asyncio.Task[None] | None = None
        self._drained: asyncio.Event | None = None
        """Set when all batches in flight are done. A new stream waits for it to preserve order."""
        self._posted: list[Call] = []
        self._response_count = 0
        self._staging: set[int] = set()
        """The buckets of which a value is being sent in pieces."""
        self._pieces_arrived = 0
        """The delivered byte count of the connection for staged values, as of the last tick."""
        self._flow = BatchProgress()
        self._moved_ns = clock.monotonic()
        self._retry_ns = self._reopen_ns = self._apart_ns = 0

    def send(self, now: int) -> None:
        """Sends pending staged values, and also ordinary batches if there is no native stream."""
        self._forget_ended_stream(now)
        while now >= self._retry_ns and (which := self._sendable()):
            located = bool(self._stream.source) if self._stream else self._is_near(now)
            batch = self._logs.next_batch(self._to, now, located=located, which=which)
            if batch is None:
                return
            if not batch.body.staged:
                self._post(batch)
            elif (bucket := batch.body.prepares[0].bucket) in self._staging:
                # The value was requested again while it is still in flight.
                self._logs.release(batch)
            else:
                self._staging.add(bucket)
                self._group.create_task(self._send_staged(batch))

    def _sendable(self) -> Batching:
        messages = not (self._stream or self._drained) and len(self._posted) < BATCHES_MAX
        staged = len(self._staging) < BATCHES_MAX
        return Batching(Batching.MESSAGES * messages | Batching.STAGED * staged)

    def _is_near(self, now: int) -> bool:
        """Returns True if the peer copies values from this node's shared memory by itself."""
        return now >= self._apart_ns and self._driver.shares_memory(self._to)

    # -- by the event loop

    def _post(self, batch: Batch) -> None:
        request = Request(self._to, Kind.REPLICATE, batch.body, batch.payload)
        posted = self._driver.post(request, partial(self._end, batch))
        if not posted.ended:
            self._posted.append(posted)

    async def _send_staged(self, batch: Batch) -> None:
        """Sends a value that is too large for a message in pieces, and then its operation."""
        to, [prepare], [value] = self._to, batch.body.prepares, batch.payload
        response: RequestResult | None = None

        def still(filled: int) -> bool:
            now = clock.monotonic()
            return self._replicas.note_staged(to, prepare.bucket, prepare.first, filled, now)

        try:
            pieces = send_staged(to, prepare, value, self._piece_bytes, still, clock.monotonic)
            if await self._driver.run(pieces):
                request = Request(to, Kind.REPLICATE, batch.body)
                exchange = Exchange.between_nodes((request,), clock.monotonic(), BATCH_TIMEOUT_NS)
                [response] = await self._driver.carry_out(exchange)
        finally:
            self._staging.discard(prepare.bucket)
            self._end(batch, response)

    def _end(self, batch: Batch, response: RequestResult | None) -> None:
        now = clock.monotonic()
        self._logs.release(batch)
        self._posted = [call for call in self._posted if not call.ended]
        self._response_count += 1
        if self._drained and not self._posted:
            self._drained.set()
        self._wake()
        if isinstance(response, Reply) and response.kind != Kind.REPLICATED:
            self._apart_ns = now + APART_NS
        elif isinstance(response, Reply):
            acks = response.body.acks
            self._replicas.take_prepare_acks(self._to, acks, now)
            if not batch.body.staged or (acks and acks[0].last >= batch.body.prepares[0].first):
                return
        self._retry_ns = now + RETRY_NS
        self._logs.not_delivered(self._to)

    # -- the replication stream

    async def _open(self, welcome: Welcome, session: bytes) -> None:
        try:
            with suppress(OSError):  # After a failure the event loop keeps sending the batches.
                sock, preface, prover = open_data(
                    welcome, session, local=False, patient=False, insecure=self._driver.insecure
                )
                with sock:
                    async with asyncio.timeout(BATCH_TIMEOUT_NS / clock.SECOND_NS):
                        await asyncio.get_running_loop().sock_sendall(sock, preface)
                        if prover:
                            await prover.prove(sock)
                    if self._posted:
                        self._drained = asyncio.Event()
                        await self._drained.wait()
                    source = self._logs.source if self._is_near(clock.monotonic()) else b""
                    self._stream = self._threads.replication_stream(sock.dup(), self._to, source)
        finally:
            self._opening = self._drained = None
            self._reopen_ns = clock.monotonic() + REOPEN_NS
            self._wake()

    @property
    def _by_rdma(self) -> bool:
        return self._stream is not None and self._stream.source == BY_RDMA

    def _forget_ended_stream(self, now: int) -> None:
        if self._stream and self._stream.ended:
            if self._by_rdma:
                self._pulling.note_failure(self._to)
            self._stream, self._reopen_ns = None, now + REOPEN_NS

    def _follow_route(self, now: int) -> None:
        """Makes the stream send addresses while the RDMA route is up, and otherwise the values."""
        self._forget_ended_stream(now)
        source = BY_RDMA if self._pulling.can_pull(self._to, now) else b""
        if self._stream and self._stream.source not in (source, self._logs.source):
            self._stream.use(source)

    def close(self) -> None:
        """Drops the replication stream and abandons all batches that await a response."""
        if self._opening:
            self._opening.cancel()
            self._opening = None
        if self._stream:
            self._stream.drop()
        for posted in self._posted:
            self._driver.give_up(posted)

    # -- time

    def tick(self, now: int) -> None:
        """Opens a replication stream if one is due, and watches the progress of the batches.

        On a slow link, bytes delivered to the backup count as progress (invariant I14). A
        connection that stalls for ``BATCH_TIMEOUT_NS`` is closed.
        """
        if self._pulling.possible:
            self._follow_route(now)
        wanted = not (self._stream or self._opening) and now >= self._reopen_ns
        if wanted and (way := self._driver.way_in(self._to)):
            self._opening = self._group.create_task(self._open(*way))
        if self._staging:
            self._watch_pieces(now)
        before, flow = self._flow, self._stream.flow() if self._stream else self._own_flow()
        self._flow = flow
        if flow.answered == flow.sent or flow.answered != before.answered:
            self._moved_ns = now
        elif before.arrived < flow.arrived < flow.queued or self._is_pulling(now):
            # Delivered bytes count as progress only while more are queued, because a paused node's
            # kernel still accepts small batches into its socket buffer.
            self._moved_ns = now
            self._replicas.note_arrival(self._to, now)
        elif now - self._moved_ns > BATCH_TIMEOUT_NS:
            self.close()

    def _is_pulling(self, now: int) -> bool:
        """Returns True if the member has been found pulling since the last progress."""
        since = self._moved_ns
        return self._by_rdma and self._pulling.busy_ns(self._to, since, now) > since

    def _watch_pieces(self, now: int) -> None:
        """Counts arriving bytes of staged values as progress of the backup.

        On a link that has just become slow, one wave of pieces may take longer than a backup is
        allowed to be unresponsive.
        """
        with suppress(OSError):  # The connection reports its errors through its own events.
            queued, arrived = self._driver.sent_to(self._to)
            if self._pieces_arrived < arrived < queued:
                self._replicas.note_arrival(self._to, now)
            self._pieces_arrived = arrived

    def _own_flow(self) -> BatchProgress:
        queued = arrived = 0
        with suppress(OSError):  # The connection reports its errors through its own events.
            queued, arrived = self._driver.sent_to(self._to) if self._posted else (0, 0)
        return BatchProgress(
            self._response_count + len(self._posted), self._response_count, queued, arrived
        )
