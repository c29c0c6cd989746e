"""Batches reach a backup by the event loop, then by a feed; and again when that fails."""

from __future__ import annotations

import asyncio
import queue
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from typing import Any, NamedTuple

import pytest
from dataside import DataNode, DataPeer, Wire
from nodeside import KIB, MIB, PLAIN, A, B, S, leaked_bytes
from rawclient import Greeted

from p2pkv.calls.drivers.async_driver import AsyncDriver
from p2pkv.calls.operations.routing import Router
from p2pkv.clock import monotonic
from p2pkv.config import ClientConfig
from p2pkv.protocol import wire
from p2pkv.protocol.replica_messages import PrepareAck, SyncSession
from p2pkv.protocol.requests import Request
from p2pkv.protocol.wire import Kind
from p2pkv.server.replicas.pulling_peers import WATCH_NS, PullingPeers
from p2pkv.server.replicas.senders import BATCH_TIMEOUT_NS, BATCHES_MAX, BatchSender
from p2pkv.store.arena import Arena
from p2pkv.testing.waiting import until
from p2pkv.transport.stream import PREFACE, SIZES, message

LONG = 512 * KIB
"""From this size on the backup reads a payload only as far as a test says."""


class Came(NamedTuple):
    """A REPLICATE, whose payload is still to be read if it is long."""

    way: Wire
    by_feed: bool
    head: wire.Head

    @property
    def keys(self) -> list[bytes]:
        return [op.key for prepare in self.head.body.prepares for op in prepare.ops]

    def acknowledge(self) -> None:
        acks = [
            PrepareAck(p.bucket, p.epoch, p.first + len(p.ops) - 1, SyncSession(p.epoch))
            for p in self.head.body.prepares
        ]
        self.way.send(Kind.REPLICATED, self.head.request, wire.Replicated(acks))


class Backup(DataPeer):
    """Answers when a test says so, and reads long payloads as far as it says."""

    def __init__(self) -> None:
        self.came: queue.Queue[Came] = queue.Queue()
        self.reads: queue.Queue[int] = queue.Queue()
        self.state = wire.PullState(up=False, busy=False)
        self.asked = 0
        pong = Kind.PONG, wire.Empty(), ()
        super().__init__(lambda *_: pong, self._serve, receive_buffer=16 * KIB)

    def _serve(self, way: Wire) -> None:
        way.read(PREFACE.size)
        by_feed = True
        while True:
            head_bytes, size = SIZES.unpack(way.read(SIZES.size))
            head = wire.decode(way.read(head_bytes), MIB)
            if head.kind == Kind.PING:
                by_feed = False
                way.send(Kind.PONG, head.request, wire.Empty())
                continue
            if head.kind == Kind.CAN_PULL:
                self.asked += 1
                way.send(Kind.PULL_STATE, head.request, self.state)
                continue
            self.came.put(Came(way, by_feed, head))
            for part in iter(self.reads.get, 0) if size >= LONG else [size]:
                way.read(part)
            if size >= LONG:
                return


class Primary:
    """A node's data plane with a sender to B, and a client."""

    def __init__(
        self,
        node: DataNode,
        client: Greeted,
        backup: Backup,
        driver: AsyncDriver,
        group: asyncio.TaskGroup,
        pulling: PullingPeers,
    ) -> None:
        self.node, self.client, self.backup = node, client, backup
        self.sender = BatchSender(
            B, node.host.replicas, driver, node.server, group, lambda: None, MIB, pulling
        )
        self._now = monotonic()
        self._numbers = count(1)

    async def put(self, key: bytes, size: int = 1) -> None:
        number, body = next(self._numbers), wire.Put([key], [size], PLAIN)
        await self.client.send(message(Kind.PUT, number, 0, body, size) + bytes(size))
        await until(lambda: self.node.natively(Kind.PUT) == number, "it is in the log")

    async def wait(self, condition: Any, what: str) -> None:
        def turn() -> Any:
            self.node.server.flush()
            self.sender.send(monotonic())
            return condition()

        await until(turn, what)

    async def tick_until(self, condition: Any, what: str) -> None:
        """Lets time pass quickly, so that the sender may ask the backup again.

        Time stands still while the backup owes an answer to that, however slow its thread is.
        """

        def turn() -> Any:
            if not self.sender._pulling._of(B).asking:
                self._now += WATCH_NS
            self.sender.tick(self._now)
            return condition()

        await until(turn, what)

    async def batch(self) -> Came:
        await self.wait(self.backup.came.qsize, "a batch")
        return self.backup.came.get()

    async def copies(self) -> int:
        answer = asyncio.create_task(self.client.receive())
        await self.wait(answer.done, "an answer")
        return int(answer.result()[0].body.copies[0])


@asynccontextmanager
async def running(feed: bool, pulls: int | None = None) -> AsyncIterator[Primary]:
    """The primary has RDMA if the ``limits`` of the backup's WELCOME are given."""
    backup, router = Backup(), Router()
    router.install(wire.Table("f", 1, 1, [A, B], [(), (backup.endpoint,)], [0], [0]))
    driver = AsyncDriver(ClientConfig(seeds=(backup.endpoint,)), router, member=A)
    try:
        while not driver.way_in(B):
            await driver.exchange([Request(B, Kind.PING, wire.Empty())], monotonic() + 5 * S)
        with Arena.create(4 * MIB, "senders") as arena:
            async with DataNode(arena) as node, Greeted(node) as raw, asyncio.TaskGroup() as group:
                node.host.share(*range(node.host.BUCKETS), now=monotonic())
                node.set_serving_deadlines()
                welcome = wire.Welcome(B, 1000, wire.Abilities(pulls=pulls or 0))
                pulling = PullingPeers(driver, None if pulls is None else lambda _: welcome)
                primary = Primary(node, raw, backup, driver, group, pulling)
                if feed:
                    primary.sender.tick(monotonic())
                    await until(lambda: primary.sender._stream, "a feed")
                yield primary
                primary.sender.close()
    finally:
        for _ in range(3):
            backup.reads.put(0)
        driver.close()
        backup.stop()


@pytest.mark.parametrize("feed", [False, True])
async def test_writes_above_the_in_flight_batch_limit_are_combined_into_one_batch(
    feed: bool,
) -> None:
    async with running(feed) as primary:
        came = []
        for i in range(BATCHES_MAX):
            await primary.put(b"%d" % i)
            came.append(await primary.batch())
        for key in (b"x", b"y"):
            await primary.put(key)
            primary.sender.send(monotonic())
        for batch in came:
            batch.acknowledge()
        rest = await primary.batch()
        assert (rest.keys, rest.by_feed) == ([b"x", b"y"], feed)
        rest.acknowledge()
        assert {await primary.copies() for _ in range(BATCHES_MAX + 2)} == {2}
        assert leaked_bytes(primary.node.store) == 0


async def test_a_new_stream_does_not_overtake_in_flight_batches() -> None:
    async with running(feed=False) as primary:
        await primary.put(b"first")
        first = await primary.batch()
        primary.sender.tick(monotonic())
        await until(lambda: primary.sender._drained, "the feed is connected")
        await primary.put(b"second")
        primary.sender.send(monotonic())
        assert primary.node.host.replicas.due == [B]
        first.acknowledge()
        assert (await primary.batch()).by_feed


@pytest.mark.parametrize("fault", ["closed", "refused", "another number", "nonsense", "silent"])
async def test_a_batch_that_a_stream_fails_to_deliver_is_resent_by_the_event_loop(
    fault: str,
) -> None:
    async with running(feed=True) as primary:
        await primary.put(b"k")
        way, _, head = await primary.batch()
        match fault:
            case "closed":
                way.sock.shutdown(socket.SHUT_RDWR)
            case "refused":
                way.send(Kind.ERROR, head.request, wire.Error(wire.Fault.NO_SESSION, ""))
            case "another number":
                way.send(Kind.REPLICATED, head.request + 1, wire.Replicated([]))
            case "nonsense":
                way.send(Kind.REPLICATED, head.request, wire.Empty())
            case "silent":
                primary.sender.tick(monotonic() + BATCH_TIMEOUT_NS + 1)
        again = await primary.batch()
        assert (again.keys, again.by_feed) == ([b"k"], False)
        again.acknowledge()
        assert await primary.copies() == 2
        assert leaked_bytes(primary.node.store) == 0


@pytest.mark.parametrize("feed", [False, True])
@pytest.mark.parametrize("size", [LONG, MIB])
async def test_a_slow_batch_times_out_only_when_it_stops_making_progress(
    feed: bool, size: int
) -> None:
    async with running(feed) as primary:
        replicas, now = primary.node.host.replicas, monotonic()
        await primary.put(b"k", size)
        [prepare] = (await primary.batch()).head.body.prepares
        follower = replicas.by_bucket[prepare.bucket].followers[B]

        def gets_on() -> bool:
            primary.sender.tick(now)
            return follower.arrival_ns == now

        for _ in range(5):
            now += BATCH_TIMEOUT_NS // 2
            primary.backup.reads.put(size // 8)
            await until(gets_on, "more has arrived")
        assert replicas.logs.counters().batches_lost == 0
        while gets_on():
            now += BATCH_TIMEOUT_NS + 1
        assert replicas.logs.counters().batches_lost == 1


async def test_rdma_addresses_are_sent_only_while_the_backups_route_is_up() -> None:
    async with running(feed=True, pulls=1) as primary:
        backup, server = primary.backup, primary.node.server
        await primary.tick_until(lambda: backup.asked > 1, "the backup is asked again")
        await primary.put(b"sent")
        sent = await primary.batch()
        assert sent.head.body.source is None
        sent.acknowledge()
        assert await primary.copies() == 2

        backup.state = wire.PullState(up=True, busy=False)
        await primary.tick_until(lambda: server.streams_by_rdma, "the route is known to be up")
        await primary.put(b"pulled")
        way, _, head = await primary.batch()
        assert (head.body.source, len(head.body.offsets)) == (wire.BY_RDMA, 1)

        way.sock.shutdown(socket.SHUT_RDWR)
        again = await primary.batch()
        assert (again.keys, again.head.body.source) == ([b"pulled"], None)
        again.acknowledge()
        assert await primary.copies() == 2
        assert leaked_bytes(primary.node.store) == 0


async def test_a_backup_without_rdma_support_is_not_polled_for_its_route() -> None:
    async with running(feed=True, pulls=0) as primary:
        await primary.put(b"k")
        batch, later = await primary.batch(), primary._now + 5 * WATCH_NS
        await primary.tick_until(lambda: primary._now >= later, "time has passed")
        batch.acknowledge()
        assert await primary.copies() == 2
        assert (primary.backup.asked, primary.node.server.streams_by_rdma) == (0, 0)


async def test_a_long_pull_counts_as_progress() -> None:
    async with running(feed=True, pulls=1) as primary:
        replicas, server = primary.node.host.replicas, primary.node.server
        primary.backup.state = wire.PullState(up=True, busy=True)
        await primary.tick_until(lambda: server.streams_by_rdma, "the route is known to be up")
        await primary.put(b"k", MIB)
        [prepare] = (await primary.batch()).head.body.prepares
        follower = replicas.by_bucket[prepare.bucket].followers[B]
        long_after = primary._now + 2 * BATCH_TIMEOUT_NS
        await primary.tick_until(lambda: follower.arrival_ns > long_after, "it counts")
        assert replicas.logs.counters().batches_lost == 0
