"""What one peer has to be told goes in messages that it takes."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import pytest
import zmq
from nodeside import MIB, A, B, C
from replicating import Cluster, Node, keys_in

from p2pkv import clock
from p2pkv.config import ClientConfig, Limits, NodeConfig
from p2pkv.drivers.async_calls import Posted
from p2pkv.drivers.async_driver import AsyncDriver
from p2pkv.errors import ProtocolError
from p2pkv.operations.routing import Router
from p2pkv.placement.cluster_view import ClusterView
from p2pkv.placement.link_monitor import LinkMonitor, Patience
from p2pkv.placement.records import View
from p2pkv.protocol.replica_messages import Beacon, Grant, Op, OpKind, Prepare, Talk, decode, encode
from p2pkv.protocol.requests import Reply, Request
from p2pkv.replicas.link_prober import LinkProber
from p2pkv.replicas.local_replicas import Batch
from p2pkv.replicas.replicator import OP_BYTES_MAX, Replicator, fitting
from p2pkv.replication import Entry
from p2pkv.transport.datagrams import Gossip
from p2pkv.types import BootId, Member

HEAD = 100 * OP_BYTES_MAX


def batch(*sizes: list[int], origins: bool = False) -> Batch:
    """PUTs of these sizes, one list for each bucket."""
    prepares, entries = [], []
    for bucket, some in enumerate(sizes):
        ops = [Op(int(OpKind.PUT), b"%d-%d" % (bucket, i), size) for i, size in enumerate(some)]
        first = 10 * bucket + 1
        prepares.append(
            Prepare(bucket, 5, first - 1, first, ops, [4] * len(ops) if origins else [])
        )
        entries += [Entry(first + i, 5, op, None) for i, op in enumerate(ops)]
    return Batch(B, prepares, entries)


def sizes_of(part: Batch) -> list[int]:
    return [op.size for prepare in part.prepares for op in prepare.ops]


def test_a_batch_within_the_limits_stays_as_it_is() -> None:
    whole = batch([10, 20], [30])
    assert fitting(whole, 60, HEAD) == [whole]


def test_values_over_the_limit_together_go_in_several_messages() -> None:
    parts = fitting(batch([10, 20], [30, 40], [50]), 60, HEAD)
    assert [sizes_of(part) for part in parts] == [[10, 20, 30], [40], [50]]
    assert [[p.bucket for p in part.prepares] for part in parts] == [[0, 1], [1], [2]]
    assert [p.first for part in parts for p in part.prepares] == [1, 11, 12, 21]


def test_a_value_that_fits_no_message_goes_alone() -> None:
    parts = fitting(batch([10, 99, 10]), 60, HEAD)
    assert [sizes_of(part) for part in parts] == [[10], [99], [10]]


def test_many_operations_do_not_make_a_head_too_large() -> None:
    parts = fitting(batch([0] * 5, [0] * 5), 60, 4 * OP_BYTES_MAX)
    assert [len(part.entries) for part in parts] == [4, 4, 2]


@pytest.mark.parametrize("seed", range(30))
def test_the_parts_make_the_whole_in_its_order(seed: int) -> None:
    print("seed", seed)
    rand = random.Random(seed)
    sizes = [
        [rand.choice([0, 5, 30, 61, 99]) for _ in range(rand.randint(1, 8))]
        for _ in range(rand.randint(1, 4))
    ]
    whole = batch(*sizes, origins=rand.random() < 0.5)
    parts = fitting(whole, 60, rand.randint(1, 6) * OP_BYTES_MAX)
    assert [e for part in parts for e in part.entries] == whole.entries
    for part in parts:
        assert [op for p in part.prepares for op in p.ops] == [e.op for e in part.entries]
        assert [p.first + i for p in part.prepares for i in range(len(p.ops))] == [
            e.seq for e in part.entries
        ]
        assert all(len(p.origins) in (0, len(p.ops)) for p in part.prepares)
        assert all(p.ops for p in part.prepares)
        assert len(part.entries) == 1 or sum(sizes_of(part)) <= 60


def test_what_replicas_say_survives_its_encoding() -> None:
    talk = Talk(A, B, Beacon(7, {3: 4}), Grant(5, [1, 2]))
    assert decode(encode(talk)) == talk


@pytest.mark.parametrize(
    "frame",
    [
        b"",
        b"garbage",
        encode(Talk(A, B))[:-1],
        encode(Talk(A, B)) + b"\0",
        encode(Talk(A, B, Beacon(7, {1 << 20: 4}))),
        encode(Talk(A, B, Beacon(-1, {}))),
    ],
    ids=["nothing", "garbage", "cut off", "too long", "no such bucket", "negative"],
)
def test_what_is_no_message_between_replicas_is_refused(frame: bytes) -> None:
    with pytest.raises(ProtocolError, match="between replicas"):
        decode(frame)


# -- a replicator without peers


@contextmanager
def replicator_of(node: Node, view: View) -> Iterator[Replicator]:
    context: zmq.Context[Any] = zmq.Context()
    sockets = Gossip(context, Limits(), b"token", {}, lambda member: None)
    driver = AsyncDriver(ClientConfig(seeds=("tcp://127.0.0.1:1",)), Router(), member=A)
    copier: Any = None
    silent: Any = Silent()
    link_monitor = LinkMonitor(node.replicas, Patience.within(2 * 10**9, 10**8), lambda: 0, 0)
    link_prober = LinkProber(A, link_monitor, driver, silent, random.Random(1))
    yield Replicator(
        NodeConfig(), node.journal, node.learning, ClusterView(A, view, "f"), driver, sockets,
        copier, link_prober, silent, random.Random(1),
    )  # fmt: skip
    driver.close()
    sockets.close()
    context.term()


async def test_what_comes_up_while_the_node_stops_begins_nothing() -> None:
    with ExitStack() as stack, Cluster(stack) as cluster:
        cluster.now = clock.monotonic()
        node = cluster.start(A, B)
        with replicator_of(node, View()) as replicator:
            running = asyncio.create_task(replicator.run())
            await asyncio.sleep(0)
            running.cancel()
            await asyncio.sleep(0)
            node.put(*keys_in(0, 1))
            replicator.broke(C)
            replicator.wake()
            replicator.flush()
            with suppress(asyncio.CancelledError):
                await running
            replicator.broke(C)
            assert replicator.batches_total == 0
            assert node.replicas.has_unsent


class Posting:
    """In the place of a driver: keeps what is sent, and has it answered when a test says so."""

    def __init__(self, backup: Node) -> None:
        self.backup = backup
        self.sent: list[tuple[Request, Callable[[Any], object]]] = []
        self.arrived = 0
        """Bytes, of all that were sent."""
        self.given_up: list[Posted] = []

    def sent_to(self, to: Member) -> tuple[int, int]:
        return sum(
            len(value) for request, _ in self.sent for value in request.payload
        ), self.arrived

    def give_up(self, posted: Posted) -> None:
        self.given_up.append(posted)

    def post(self, request: Request, told: Callable[[Any], object]) -> Posted:
        self.sent.append((request, told))
        return Posted(request, told)

    def shares_memory(self, to: Member) -> bool:
        return False

    def answer(self, index: int) -> None:
        request, told = self.sent[index]
        values = [bytes(value) for value in request.payload]
        link = self.backup.session(b"from a", A)
        kind, body, _ = self.backup.ask(request.kind, request.body, values, link)  # type: ignore[misc]
        told(Reply(kind, body, ()))


async def test_a_batch_on_a_slow_way_is_given_up_when_it_stands_still(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("p2pkv.replicas.replicator.LONG_BYTES", 1)
    with ExitStack() as stack, Cluster(stack) as cluster:
        now = cluster.now = clock.monotonic()
        node = cluster.start(A, B)
        with replicator_of(node, View()) as replicator, posting(replicator, node) as driver:
            running = asyncio.create_task(replicator.run())
            await asyncio.sleep(0)
            [key] = keys_in(0, 1)
            node.put(key, value=bytes(10_000))
            follower = node.replicas.by_bucket[0].followers[B]
            for second in range(4, 60, 4):
                driver.arrived += 100
                replicator._give_up_late(now + second * clock.SECOND_NS)
                assert follower.progress_ns == now + second * clock.SECOND_NS
            assert driver.given_up == []
            replicator._give_up_late(now + 60 * clock.SECOND_NS)
            assert follower.progress_ns == now + 56 * clock.SECOND_NS
            assert driver.given_up == []
            replicator._give_up_late(now + 62 * clock.SECOND_NS)
            assert len(driver.given_up) == 1
            running.cancel()
            with suppress(asyncio.CancelledError):
                await running


async def test_a_write_leaves_at_once_and_those_that_come_meanwhile_leave_together() -> None:
    with ExitStack() as stack, Cluster(stack) as cluster:
        cluster.now = clock.monotonic()
        node = cluster.start(A, B)
        with replicator_of(node, View()) as replicator, posting(replicator, node) as driver:
            driver.backup = cluster[B]
            running = asyncio.create_task(replicator.run())
            await asyncio.sleep(0)
            keys = keys_in(0, 4)
            writes = [node.put(keys[0])]
            assert len(driver.sent) == 1, "in the call itself"
            writes += [node.put(key) for key in keys[1:]]
            assert len(driver.sent) == 1
            await asyncio.sleep(0)
            assert [len(r.payload) for r, _ in driver.sent] == [1, 3]
            assert all(write.pending for write in writes)
            driver.answer(0)
            assert [write.pending for write in writes] == [False, True, True, True]
            driver.answer(1)
            assert [write.copies for write in writes] == [[2]] * 4
            running.cancel()
            with suppress(asyncio.CancelledError):
                await running


async def test_what_is_too_much_for_one_batch_follows_without_an_answer() -> None:
    with ExitStack() as stack, Cluster(stack, arena_bytes=8 * MIB) as cluster:
        cluster.now = clock.monotonic()
        node = cluster.start(A, B)
        with replicator_of(node, View()) as replicator, posting(replicator, node) as driver:
            driver.backup = cluster[B]
            running = asyncio.create_task(replicator.run())
            await asyncio.sleep(0)
            write = node.put(*keys_in(0, 5), value=bytes(MIB // 2))
            assert [len(r.payload) for r, _ in driver.sent] == [2]
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            assert [len(r.payload) for r, _ in driver.sent] == [2, 2, 1]
            for i in range(3):
                driver.answer(i)
            assert write.copies == [2] * 5
            running.cancel()
            with suppress(asyncio.CancelledError):
                await running


@contextmanager
def posting(replicator: Replicator, node: Node) -> Iterator[Posting]:
    """The replicator, woken by the node's journal, with a driver that does as a test says."""
    driver = Posting(node)
    before, replicator._driver = replicator._driver, driver  # type: ignore[assignment]
    node.wake, node.hurry = replicator.wake, replicator.hurry
    yield driver
    replicator._driver = before


async def test_nothing_is_kept_of_a_life_that_a_newer_one_followed() -> None:
    with ExitStack() as stack, Cluster(stack) as cluster:
        node = cluster.start(A, B)
        cluster.tick()
        assert B in node.replicas.remembered
        view = View(boots={B.node: B.boot})
        with replicator_of(node, view) as replicator:
            replicator.forget_superseded()
            assert B in node.replicas.remembered
            view.boots[B.node] = BootId(B.boot + 1)
            replicator.forget_superseded()
            assert B not in node.replicas.remembered


class Silent:
    """An etcd that was never heard of."""

    last_contact_ns = None
