"""The pieces of a large value are received straight into its allocation."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest
from dataside import DataNode
from nodeside import MIB, PLAIN, leaked_bytes
from rawclient import Greeted

from p2pkv.clock import monotonic
from p2pkv.protocol import wire
from p2pkv.protocol.wire import Kind, Status
from p2pkv.store.arena import Arena
from p2pkv.testing.waiting import until
from p2pkv.transport.stream import message

HALF = b"x" * 4096
SIZE = 2 * len(HALF)


@pytest.fixture(params=[0, 2], ids=["loop", "threads"])
async def node(request: pytest.FixtureRequest) -> AsyncIterator[DataNode]:
    with Arena.create(MIB, "pieces") as arena:
        async with DataNode(arena, threads=request.param) as node:
            yield node


async def allocate(raw: Greeted) -> int:
    return (await raw.ask(Kind.ALLOC, 1, wire.Alloc([b"k"], [SIZE], PLAIN))).body.ids[0]


async def write_half(node: DataNode, raw: Greeted, id: int) -> None:
    await raw.send(message(Kind.WRITE, 3, 0, wire.Write(id, 0), SIZE) + HALF)
    await until(lambda: HALF in bytes(node.store.arena.view), "the bytes are in the arena")


async def test_a_chunk_is_received_directly_into_its_allocation(node: DataNode) -> None:
    async with Greeted(node) as raw:
        await write_half(node, raw, id := await allocate(raw))
        await raw.send(HALF)
        assert (await raw.receive())[0].body.statuses == b""
        assert (await raw.ask(Kind.COMMIT, 4, wire.Commit([id]))).body.statuses == b""
        await raw.send(message(Kind.GET, 5, 0, wire.Get([b"k"]), 0))
        assert (await raw.receive())[1] == 2 * HALF
        await raw.ask(Kind.DELETE, 6, wire.Delete([b"k"]))
        assert node.store.stats().used_bytes == 0


async def test_a_piece_beyond_its_value_writes_nothing(node: DataNode) -> None:
    async with Greeted(node) as raw:
        write = wire.Write(await allocate(raw), 1)
        assert (await raw.ask(Kind.WRITE, 2, write, 2 * HALF)).kind == Kind.ERROR
        assert HALF not in bytes(node.store.arena.view)


@pytest.mark.parametrize(
    ("kind", "body", "statuses"),
    [(Kind.COMMIT, wire.Commit, bytes([Status.INVALID])), (Kind.ABORT, wire.Abort, b"")],
)
async def test_a_piece_in_flight_does_not_outlive_its_allocation(
    node: DataNode, kind: Kind, body: type[wire.Body], statuses: bytes
) -> None:
    async with Greeted(node) as slow, Greeted(node) as other:
        await write_half(node, slow, id := await allocate(other))
        assert (await other.ask(Kind.WRITE, 4, wire.Write(id, 0), bytes(SIZE))).body.statuses == b""
        assert (await other.ask(kind, 5, body([id]))).body.statuses == statuses
        assert await slow.closed()
        assert node.store.stats().used_bytes == leaked_bytes(node.store) == 0


@pytest.mark.timed
@pytest.mark.parametrize("how", ["put", "one piece", "many pieces"])
async def test_a_put_waits_for_a_slow_transfer_that_fills_the_node(how: str) -> None:
    keys, sizes = [b"a", b"b"], [400 << 10] * 2
    with Arena.create(MIB, "pieces", prefault=True) as arena:
        async with DataNode(arena) as node, Greeted(node) as slow:
            if how == "put":
                await slow.send(message(Kind.PUT, 1, 0, wire.Put(keys, sizes, PLAIN), sum(sizes)))
            else:
                id = (await slow.ask(Kind.ALLOC, 1, wire.Alloc(keys, sizes, PLAIN))).body.ids[0]
            if how == "one piece":
                await slow.send(message(Kind.WRITE, 2, 0, wire.Write(id, 0), sizes[0]))
            await until(lambda: node.store.stats().allocated == 2, "the values are allocated")
            # Without progress, an allocation counts as stuck after at most two seconds.
            for step in range(12):
                await asyncio.sleep(0.2)
                if how == "many pieces":
                    await slow.ask(Kind.WRITE, 2 + step, wire.Write(id, step), b"x")
                else:
                    await slow.send(b"x")
                node.host.sessions.note_transfers(node.server.transfers())
            made = node.store.allocate_batch([0], [b"c"], [700 << 10], monotonic())
            assert made == [Status.STALLED]
