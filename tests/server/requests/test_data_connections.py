"""The node's side of data connections, spoken to byte by byte."""

from __future__ import annotations

import asyncio
import os
import socket
import struct
from collections.abc import AsyncIterator, Iterator

import msgspec
import psutil
import pytest
from dataside import DataNode, Wire
from nodeside import KIB, LIMITS, MIB, MS, PLAIN, A, B, C, S, leaked_bytes, owned
from rawclient import Greeted, Raw
from xxhash import xxh3_64_intdigest

from p2pkv import _native
from p2pkv.clock import monotonic
from p2pkv.config import Limits
from p2pkv.host import descriptors
from p2pkv.protocol import wire
from p2pkv.protocol.replica_messages import (
    HARD_PIN,
    SOFT_PIN,
    WRITE_ONCE,
    ControlMessage,
    NewEpoch,
    Op,
    OpKind,
    Prepare,
)
from p2pkv.protocol.wire import Checksums, Fault, Kind, PutOptions, Status
from p2pkv.server.requests.busy_poll import RECENT_REQUESTS, BusyPoller
from p2pkv.server.requests.events import Transport
from p2pkv.store.arena import Arena
from p2pkv.store.objects import IF_ABSENT, Object
from p2pkv.testing.waiting import until
from p2pkv.transport import stream
from p2pkv.transport.stream import SIZES, message
from p2pkv.types import BootId, BucketId, Member, NodeId

STALL_NS = 200 * MS


@pytest.fixture
def arena() -> Iterator[Arena]:
    with Arena.create(16 * MIB, "data") as arena:
        yield arena


@pytest.fixture(params=[0, 2], ids=["loop", "threads"])
async def node(arena: Arena, request: pytest.FixtureRequest) -> AsyncIterator[DataNode]:
    async with DataNode(arena, stall_ns=STALL_NS, threads=request.param) as node:
        yield node


def put_of(key: bytes, value: bytes, id: int = 1, options: PutOptions = PLAIN) -> bytes:
    body = wire.Put([key], [len(value)], options)
    return message(Kind.PUT, id, 0, body, len(value)) + value


GET = wire.Get([b"k"])


def objects(node: DataNode) -> list[Object]:
    return [item for b in node.store.buckets for item in node.store.objects(b, 0)]


async def begun(node: DataNode, values: int = 1) -> None:
    await until(lambda: node.store.stats().allocated >= values, "room for what is arriving")


async def stalls(node: DataNode) -> None:
    """Time passes until a connection is dropped."""

    def dropped() -> int:
        node.server.drop_stalled(monotonic() + STALL_NS + MS)
        return node.server.dropped

    await until(dropped, "it is dropped")


# -- waiting for the next request


@pytest.mark.parametrize("clients", [1, 2])
async def test_the_loop_busy_polls_after_its_work_unless_clients_need_the_cpus(
    monkeypatch: pytest.MonkeyPatch, clients: int
) -> None:
    steps: list[str] = []
    monkeypatch.setattr(os, "cpu_count", lambda: 2)
    monkeypatch.setattr(_native, "poll_readable", lambda *_: steps.append("wait") or True)
    loop = asyncio.get_running_loop()
    linger = BusyPoller(loop, -1)
    for request in range(RECENT_REQUESTS):
        steps.clear()
        loop.call_soon(steps.append, "work")
        linger.after(request % clients, client=True)
        await asyncio.sleep(0)
    assert steps == (["work", "wait"] if clients == 1 else ["work"])


# -- who is not let in


@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.1\r\n\r\n",
        b"\0",
        bytes(100_000),
        stream.MAGIC[:7] + b"X",
        stream.PREFACE.pack(stream.MAGIC, wire.VERSION + 1, b"s" * 16, b"t" * 16),
        stream.preface(b"s" * 16, b"t" * 16),
    ],
    ids=["http", "zero", "zeros", "magic", "version", "stranger"],
)
async def test_a_connection_with_an_invalid_preface_is_dropped_immediately(
    node: DataNode, data: bytes
) -> None:
    async with Raw(node) as raw:
        await raw.send(data)
        assert await raw.closed()
    assert (len(node.server), node.server.dropped) == (0, 1)


async def test_a_wrong_token_of_a_known_session_is_dropped(node: DataNode) -> None:
    async with Raw(node) as raw:
        await raw.send(stream.preface(node.session.id, b"t" * 16))
        assert await raw.closed()


@pytest.mark.parametrize("size", [0, 1, 8, 9, 40])
async def test_half_a_preface_is_waited_for_until_the_deadline(node: DataNode, size: int) -> None:
    session = node.session
    preface = stream.preface(session.id, session.token)
    began = monotonic()
    async with Raw(node) as raw, Raw(node) as late:
        for client in (raw, late):
            await client.send(preface[:size])
        await until(lambda: len(node.server) == 2, "the connections")
        node.server.drop_stalled(began + STALL_NS)
        await raw.send(preface[size:])
        assert (await raw.ask(Kind.PING, 1, wire.Empty())).kind == Kind.PONG
        node.server.drop_stalled(monotonic() + STALL_NS + MS)
        assert await late.closed()
        assert (await raw.ask(Kind.PING, 2, wire.Empty())).kind == Kind.PONG


async def test_a_preface_and_requests_may_come_byte_by_byte(node: DataNode) -> None:
    session = node.session
    data = stream.preface(session.id, session.token) + put_of(b"k", b"value")
    async with Raw(node) as raw:
        for i in range(len(data)):
            await raw.send(data[i : i + 1])
            await asyncio.sleep(0)
        assert (await raw.receive())[0].body == wire.Statuses(b"")
    assert node.host.get(b"k") == [b"value"]


@pytest.mark.parametrize(
    "sizes",
    [
        (LIMITS.head_bytes_max + 1, 0),
        (0xFFFF_FFFF, 0),
        (40, LIMITS.message_bytes_max + 1),
        (40, (1 << 64) - 1),
    ],
)
async def test_announced_sizes_over_the_limits_are_refused_and_take_no_memory(
    node: DataNode, sizes: tuple[int, int]
) -> None:
    before = psutil.Process().memory_info().vms
    for _ in range(20):
        async with Greeted(node) as raw:
            await raw.send(SIZES.pack(*sizes))
            assert await raw.closed()
    assert psutil.Process().memory_info().vms - before < 512 * MIB


async def test_an_announced_size_within_the_limits_takes_no_memory_before_it_comes(
    node: DataNode,
) -> None:
    """Not even where a payload has no place yet."""
    begin = message(Kind.WRITE, 1, 0, wire.Write(1, 0), LIMITS.message_bytes_max)
    before = psutil.Process().memory_info().rss
    clients = [Greeted(node) for _ in range(64)]
    for raw in clients:
        await raw.__aenter__()
        await raw.send(begin)
    await until(
        lambda: sum(t.passed for t in node.server.request_counters()) == 64, "the announcements"
    )
    assert psutil.Process().memory_info().rss - before < 32 * MIB
    for raw in clients:
        raw.sock.close()
    await until(lambda: len(node.server) == 0, "the end of the connections")


@pytest.mark.parametrize(
    "data",
    [
        SIZES.pack(0, 0),
        SIZES.pack(100, 0) + bytes(100),
    ],
    ids=["no head", "zeros"],
)
async def test_a_malformed_message_head_closes_the_connection(node: DataNode, data: bytes) -> None:
    async with Greeted(node) as raw:
        assert (await raw.ask(Kind.PING, 1, wire.Empty())).kind == Kind.PONG
        await raw.send(data)
        assert await raw.closed()


# -- requests


@pytest.mark.parametrize(
    ("kind", "body", "payload"),
    [
        (250, b"\x90", b""),
        (Kind.GET, b"\xdd\xff\xff\xff", b""),
        (Kind.PUT, msgspec.msgpack.encode([[b"k"], [MIB], [False] * 4 + [0, 1.0]]), bytes(MIB)),
    ],
    ids=["kind", "body", "float"],
)
async def test_a_request_that_cannot_be_decoded_is_refused_and_the_connection_goes_on(
    node: DataNode, kind: int, body: bytes, payload: bytes
) -> None:
    head = wire.PREFIX.pack(wire.VERSION, kind, 0, 7, 0) + body
    async with Greeted(node) as raw:
        await raw.send(SIZES.pack(len(head), len(payload)) + head + payload)
        answer, _ = await raw.receive()
        assert (answer.request, answer.body.fault) == (7, Fault.BAD_REQUEST)
        assert (await raw.ask(Kind.PING, 8, wire.Empty())).kind == Kind.PONG
    assert not objects(node)


LATER_OPTIONS = [
    *(None, True, 1.5, -1, -200, 1 << 40, "text", "long" * 100, bytes(300)),
    *([[1], {"a": [2]}], list(range(20)), dict.fromkeys(range(20))),
    *(msgspec.msgpack.Ext(1, bytes(size)) for size in (3, 4, 16)),
]


@pytest.mark.parametrize("kind", [Kind.PUT, Kind.GET, Kind.EXISTS, Kind.MATCH])
async def test_options_of_a_later_version_are_skipped(node: DataNode, kind: Kind) -> None:
    node.host.put({b"k": b"value"})
    astuple = msgspec.structs.astuple
    body, payload, expected = {
        Kind.PUT: (
            [[b"new"], [1], [*astuple(PLAIN), *LATER_OPTIONS], []],
            b"v",
            wire.Statuses(b""),
        ),
        Kind.GET: ([*astuple(wire.Get([b"k"])), *LATER_OPTIONS], b"", wire.Values(b"", [5], [])),
        Kind.EXISTS: ([*astuple(wire.Exists([b"k"])), *LATER_OPTIONS], b"", wire.Statuses(b"")),
        Kind.MATCH: ([*astuple(wire.Exists([b"k"])), *LATER_OPTIONS], b"", wire.Matched(1, 1)),
    }[kind]
    head = wire.PREFIX.pack(wire.VERSION, kind, 0, 7, 0) + msgspec.msgpack.encode(body)
    assert wire.decode(head, MIB).body.keys == body[0]
    async with Greeted(node) as raw:
        await raw.send(SIZES.pack(len(head), len(payload)) + head + payload)
        assert (await raw.receive())[0].body == expected
    assert node.natively(kind) == 1, "the request was not left to Python"


async def test_pipelined_requests_get_their_responses_in_order(node: DataNode) -> None:
    node.host.put({b"k": b"value"})
    async with Greeted(node) as raw:
        kinds = [(Kind.GET, GET), (Kind.STATS, wire.Empty()), (Kind.EXISTS, wire.Exists([b"k"]))]
        sent = [(kinds[i % 3], i) for i in range(1, 1000)]
        await raw.send(b"".join(message(k, i, 0, body, 0) for (k, body), i in sent))
        for (kind, _), i in sent:
            head, payload = await raw.receive()
            assert head.request == i
            assert payload == (b"value" if kind == Kind.GET else b"")
            assert head.revision == 7


async def test_a_small_response_releases_its_values(node: DataNode) -> None:
    values = {b"a": os.urandom(3 * KIB), b"b": os.urandom(3 * KIB)}
    node.host.put(values)
    async with Greeted(node) as raw:
        await raw.send(message(Kind.GET, 1, 0, wire.Get(list(values)), 0))
        assert (await raw.receive())[1] == b"".join(values.values())
    await until(lambda: len(node.server) == 0, "the end")
    assert node.host.statuses(Kind.DELETE, wire.Delete(list(values))) == []
    assert node.store.stats().retiring == 0


async def test_small_responses_to_a_client_that_reads_late_arrive_intact(node: DataNode) -> None:
    value = os.urandom(7 * KIB)
    node.host.put({b"k": value})
    async with Greeted(node, receive_buffer=4 * KIB) as raw:
        for i in range(1, 201):  # one at a time, so that each is answered at once
            await raw.send(message(Kind.GET, i, 0, GET, 0))
            await asyncio.sleep(0)
        for i in range(1, 201):
            head, payload = await raw.receive()
            assert (head.request, payload) == (i, value)


async def test_a_put_of_many_pieces_goes_into_the_arena_and_out_again(node: DataNode) -> None:
    values = {b"k%d" % i: os.urandom(KIB * (i + 1)) for i in range(40)}
    body = wire.Put(list(values), list(map(len, values.values())), PLAIN)
    async with Greeted(node) as raw:
        head = await raw.ask(Kind.PUT, 1, body, b"".join(values.values()))
        assert head.body == wire.Statuses(b"")
        await raw.send(message(Kind.GET, 2, 0, wire.Get(list(values)), 0))
        assert (await raw.receive())[1] == b"".join(values.values())


async def test_a_partly_rejected_put_reports_a_status_per_key(node: DataNode) -> None:
    node.host.put({b"a": b"old"})
    async with Greeted(node) as raw:
        body = wire.Put([b"a", b"b"], [3, 3], PutOptions(if_absent=True))
        head = await raw.ask(Kind.PUT, 1, body, b"newnew")
        assert list(head.body.statuses) == [Status.EXISTS, Status.OK]
    assert node.host.get(b"a", b"b") == [b"old", b"new"]


async def test_a_put_that_contradicts_itself_is_refused_and_the_connection_goes_on(
    node: DataNode,
) -> None:
    async with Greeted(node) as raw:
        for id, body in enumerate(
            [wire.Put([b"k"], [5], PLAIN), wire.Put([b"k"], [6, 1], PLAIN)], 1
        ):
            assert (await raw.ask(Kind.PUT, id, body, b"123456")).kind == Kind.ERROR
        assert (await raw.ask(Kind.PING, 9, wire.Empty())).kind == Kind.PONG
    assert node.host.get(b"k") == [None]


async def test_requests_of_a_session_that_is_gone_are_refused(node: DataNode) -> None:
    async with Greeted(node) as raw:
        assert (await raw.ask(Kind.PING, 1, wire.Empty())).kind == Kind.PONG
        node.host.sessions.end(node.session)
        await raw.send(put_of(b"k", b"v", 2))
        head, _ = await raw.receive()
        assert (head.kind, head.body.fault) == (Kind.ERROR, wire.Fault.NO_SESSION)


# -- puts that do not come to their end


@pytest.mark.parametrize("reset", [False, True])
async def test_a_put_is_discarded_if_its_client_disconnects_midway(
    node: DataNode, reset: bool
) -> None:
    node.host.put({b"k": b"old"})
    used = node.store.stats().used_bytes
    whole = put_of(b"k", os.urandom(900 * KIB))
    async with Greeted(node) as raw:
        await raw.send(whole[: len(whole) // 2])
        await begun(node)
        if reset:
            linger = struct.pack("ii", 1, 0)
            raw.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
    await until(lambda: len(node.server) == 0, "the end of the connection")
    stats = node.store.stats()
    assert (stats.allocated, stats.retiring, stats.used_bytes) == (0, 0, used)
    assert node.host.get(b"k") == [b"old"]


async def test_a_client_that_stalls_during_a_put_is_dropped_after_the_deadline(
    node: DataNode,
) -> None:
    whole = put_of(b"k", bytes(900 * KIB))
    async with Greeted(node) as raw:
        await raw.send(whole[:-1])
        await begun(node)
        await stalls(node)
        assert await raw.closed()
    assert (node.store.stats().allocated, node.server.dropped) == (0, 1)


async def test_an_idle_connection_is_not_dropped(node: DataNode) -> None:
    async with Greeted(node) as raw:
        assert (await raw.ask(Kind.PING, 1, wire.Empty())).kind == Kind.PONG
        node.server.drop_stalled(monotonic() + 3600 * S)
        assert (await raw.ask(Kind.PING, 2, wire.Empty())).kind == Kind.PONG


async def test_a_stalled_connection_with_a_shared_allocation_is_never_dropped(
    node: DataNode,
) -> None:
    """Its client may be paused in the middle of writing there."""
    async with Greeted(node) as raw:
        head = await raw.ask(Kind.ALLOC, 1, wire.Alloc([b"k"], [MIB], PLAIN, True))
        assert head.body.ids[0]
        whole = put_of(b"other", bytes(100))
        await raw.send(whole[:-1])
        await begun(node, 2)
        node.server.drop_stalled(monotonic() + 3600 * S)
        assert len(node.server) == 1
        (peer,) = node.server._peers.values()
        option = (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)
        assert peer.sock.getsockopt(*option) == 0, "nor does the kernel drop it"
        await raw.send(whole[-1:])
        assert (await raw.receive())[0].kind == Kind.STATUSES


async def test_shared_extents_outlive_allocation_and_session_and_go_with_the_connection(
    node: DataNode,
) -> None:
    async with Greeted(node) as raw:
        head = await raw.ask(Kind.ALLOC, 1, wire.Alloc([b"k"], [MIB], PLAIN, True))
        (offset,) = head.body.offsets
        node.server.drop_stalled(monotonic() + 20 * S)
        assert node.store.stats().allocated == 0
        node.host.sessions.end(node.session)
        other = node.host.open_session(b"d", b"1", monotonic())
        fills = {b"f%d" % i: bytes([i + 1]) * (MIB - 64) for i in range(20)}
        async with Greeted(node, other) as second:
            for i, (key, value) in enumerate(fills.items(), 1):
                await second.send(put_of(key, value, i))
                assert (await second.receive())[0].body == wire.Statuses(b"")
        places = [(o.offset, o.offset + o.size) for o in objects(node)]
        assert len(places) > 10
        assert not [p for p in places if p[0] < offset + MIB and offset < p[1]]
        assert node.store.stats().retiring == 1
    await until(lambda: node.store.stats().retiring == 0, "the extent is free")


async def test_an_aborted_shared_allocation_is_freed_and_cannot_be_committed(
    node: DataNode,
) -> None:
    async with Greeted(node) as raw:
        head = await raw.ask(Kind.ALLOC, 1, wire.Alloc([b"k"], [MIB], PLAIN, True))
        commit = wire.Commit(head.body.ids, True)
        assert (await raw.ask(Kind.ABORT, 2, wire.Abort(head.body.ids))).body.statuses == b""
        assert node.store.stats().used_bytes == 0
        assert (await raw.ask(Kind.COMMIT, 3, commit)).body.statuses == bytes([Status.CONFLICT])


# -- repeated puts


async def test_a_retried_put_gets_its_cached_response_and_is_not_run_again(node: DataNode) -> None:
    async with Greeted(node) as raw:
        await raw.send(put_of(b"k", b"first", 5))
        assert (await raw.receive())[0].body == wire.Statuses(b"")
        node.host.put({b"k": b"other"})
        await raw.send(put_of(b"k", b"first", 5))
        assert (await raw.receive())[0].body == wire.Statuses(b"")
    assert node.host.get(b"k") == [b"other"]


async def test_a_put_that_ran_on_another_connection_meanwhile_does_not_run_again(
    node: DataNode,
) -> None:
    whole = put_of(b"k", b"v" * 1000, 5)
    async with Greeted(node) as first, Greeted(node) as second:
        await first.send(whole[:-1])
        await begun(node)
        await second.send(whole)
        assert (await second.receive())[0].body == wire.Statuses(b"")
        node.host.put({b"k": b"later"})
        await first.send(whole[-1:])
        assert (await first.receive())[0].body == wire.Statuses(b"")
    assert node.host.get(b"k") == [b"later"]
    assert node.store.stats().allocated == 0


# -- operations of a primary


@pytest.fixture
def backup(node: DataNode) -> DataNode:
    return as_backup(node)


def as_backup(node: DataNode) -> DataNode:
    """It has copies of buckets whose primary is B, who is at the other end."""
    now, record = monotonic(), owned(B, A, epoch=2, revision=2)
    buckets = [BucketId(b) for b in range(node.host.BUCKETS)]
    node.host.replicas.adopt(dict.fromkeys(buckets, record), now)
    offers = [NewEpoch(b, 2, 0, []) for b in buckets]
    node.host.replicas.take_control_message(ControlMessage(B, A, new_epochs=offers), now)
    node.session.member = B
    return node


def replicate_of(seq: int, *values: bytes, commit: int = 0) -> bytes:
    """Puts into bucket 0."""
    ops = [Op(int(OpKind.PUT), b"%d" % (seq + i), len(v)) for i, v in enumerate(values)]
    body = wire.Replicate([Prepare(0, 2, commit, seq, ops)])
    return message(Kind.REPLICATE, seq, 0, body, sum(map(len, values))) + b"".join(values)


class Primary(Greeted):
    """Its first batch, which is Python's, has been answered."""

    async def __aenter__(self) -> Primary:
        await super().__aenter__()
        assert acked(await self.ask(Kind.REPLICATE, 99, wire.Replicate([]))) == []
        return self


def acked(head: wire.Head) -> list[int]:
    assert head.kind == Kind.REPLICATED
    return [ack.last for ack in head.body.acks]


async def test_replicated_values_are_received_natively_into_the_store(backup: DataNode) -> None:
    async with Primary(backup) as raw:
        whole = replicate_of(1, b"1" * 50_000, b"", b"3" * 9)
        for part in (whole[:30], whole[30:20_000], whole[20_000:]):
            await raw.send(part)
            await asyncio.sleep(0)
        assert acked((await raw.receive())[0]) == [3]
        assert backup.store.stats().allocated == 3
        await raw.send(replicate_of(4, b"4" * 100, commit=3) + replicate_of(5, b"", commit=4))
        assert [acked((await raw.receive())[0]) for _ in range(2)] == [[4], [5]]
        backup.host.replicas.tick(monotonic())
        assert {o.key: o.size for o in objects(backup)} == {
            b"1": 50_000,
            b"2": 0,
            b"3": 9,
            b"4": 100,
        }
        assert bytes(backup.store.value(objects(backup)[0])) == b"1" * 50_000
        assert backup.natively(Kind.REPLICATE) == 3
        backup.server.drop_stalled(monotonic() + STALL_NS + MS)
        assert backup.store.stats().reserved_bytes == 0
    backup.store.validate()


async def test_a_primary_that_disconnects_during_a_batch_leaks_no_memory(backup: DataNode) -> None:
    async with Primary(backup) as raw:
        await raw.send(replicate_of(1, b"1" * 50_000)[:-1])
        await begun(backup)
    await until(lambda: not len(backup.server), "the connection is closed")
    stats = backup.store.stats()
    assert (stats.allocated, stats.reserved_bytes, stats.used_bytes) == (0, 0, 0)
    assert backup.host.replicas.by_bucket[0].log.last == 0


async def test_an_epoch_that_ends_while_values_arrive_is_not_acknowledged(
    backup: DataNode,
) -> None:
    async with Primary(backup) as raw:
        whole = replicate_of(1, b"1" * 50_000)
        await raw.send(whole[:-1])
        await begun(backup)
        backup.host.replicas.adopt({BucketId(0): owned(C, A, epoch=3, revision=3)}, monotonic())
        await raw.send(whole[-1:])
        assert acked((await raw.receive())[0]) == []
        backup.host.replicas.settle(monotonic())
        assert backup.store.stats().allocated == 0


@pytest.mark.parametrize("peer", [Greeted, Primary], ids=["by Python", "by a thread"])
async def test_a_replicated_value_with_a_wrong_checksum_is_dropped_and_reported(
    arena: Arena, peer: type[Greeted]
) -> None:
    ops = [Op(int(OpKind.PUT), key, 3, checksum=xxh3_64_intdigest(b"abc")) for key in (b"k", b"l")]
    body = wire.Replicate([Prepare(0, 2, 0, 1, ops)])
    async with DataNode(arena, arriving=Checksums.SENT) as node, peer(as_backup(node)) as raw:
        [ack] = (await raw.ask(Kind.REPLICATE, 1, body, b"abdabc")).body.acks
        assert (ack.last, ack.dropped, node.store.stats().allocated) == (2, [1], 1)
        handlers = node.host.handlers
        assert handlers.arrivals.corrupt_total + handlers.core.corrupt_total == 1


async def test_operations_with_too_many_origins_leave_nothing(backup: DataNode) -> None:
    ops = [Op(int(OpKind.PUT), b"k", 50_000)]
    body = wire.Replicate([Prepare(0, 2, 0, 1, ops, [2, 2])])
    async with Primary(backup) as raw:
        await raw.send(message(Kind.REPLICATE, 1, 0, body, 50_000) + bytes(50_000))
        assert (await raw.receive())[0].kind == Kind.ERROR
        await raw.send(replicate_of(1, b"1" * 100))
        assert acked((await raw.receive())[0]) == [1], "the connection goes on"
    assert backup.store.stats().allocated == 1


@pytest.mark.parametrize("member", [Member(NodeId("stranger"), BootId(1)), C])
async def test_a_batch_from_a_node_that_is_not_the_primary_changes_nothing(
    backup: DataNode, member: Member
) -> None:
    """It only says that it is a node, and names the right epoch."""
    async with Primary(backup) as raw:
        await raw.send(replicate_of(1, b"1" * 100))
        assert acked((await raw.receive())[0]) == [1]
    backup.session.member = member
    async with Primary(backup) as raw:
        await raw.send(replicate_of(2, b"2" * 5000, commit=1))
        assert acked((await raw.receive())[0]) == []
    assert backup.host.replicas.by_bucket[0].log.last == 1
    assert backup.store.stats().allocated == 1
    assert backup.host.journal.copies_dropped == 0


async def test_an_exception_during_a_put_returns_an_internal_error_and_leaks_no_memory(
    node: DataNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whatever it is; other connections go on."""

    def fails(*_: object) -> None:
        raise RuntimeError("a mistake")

    monkeypatch.setattr(node.host.handlers.writing, "commit_sealed", fails)
    async with Greeted(node) as other, Greeted(node) as raw:
        whole = put_of(b"k", bytes(100_000))
        await raw.send(whole[:-1])
        await begun(node)
        node.set_serving_deadlines(0)
        await raw.send(whole[-1:])
        assert (await raw.receive())[0].body.fault == Fault.INTERNAL
        assert (await other.ask(Kind.PING, 1, wire.Empty())).kind == Kind.PONG
    stats = node.store.stats()
    assert (stats.allocated, stats.retiring, stats.used_bytes) == (0, 0, 0)


# -- writes that wait for other nodes


@pytest.fixture
def shared(node: DataNode) -> DataNode:
    """Its buckets have a second copy each, which acknowledges when the test says so."""
    node.host.share(*range(node.host.BUCKETS), now=monotonic())
    node.set_serving_deadlines()
    return node


def acknowledge(node: DataNode) -> None:
    node.host.acknowledge(monotonic())
    node.server.flush()
    node.session.answer_repeats()


async def test_an_in_flight_put_is_indeterminate_when_its_bucket_is_lost(shared: DataNode) -> None:
    async with Greeted(shared) as raw:
        await raw.send(put_of(b"k", b"1", 5))
        await until(lambda: shared.host.in_flight, "the put is under way")
        lost = {BucketId(b): owned(B, epoch=3, revision=3) for b in range(shared.host.BUCKETS)}
        shared.host.replicas.adopt(lost, monotonic())
        shared.server.flush()
        assert (await raw.receive())[0].body.statuses == bytes([Status.INDETERMINATE])
    assert shared.store.stats().used_bytes == 0


async def test_a_deferred_response_does_not_block_other_responses(
    shared: DataNode,
) -> None:
    async with Greeted(shared) as raw:
        await raw.send(put_of(b"k", b"1", 5))
        head = await raw.ask(Kind.PING, 6, wire.Empty())
        assert (head.kind, head.request) == (Kind.PONG, 6)
        assert puts_timed(shared) == 0
        acknowledge(shared)
        head, _ = await raw.receive()
        assert (head.request, head.body) == (5, wire.Statuses(b"", bytes([2])))
        assert puts_timed(shared) == 1


def puts_timed(node: DataNode) -> int:
    return sum(
        sum(tally.durations) for tally in node.server.request_counters() if tally.kind == Kind.PUT
    )


async def test_a_retry_on_another_connection_joins_the_in_flight_write(
    shared: DataNode,
) -> None:
    async with Greeted(shared) as first, Greeted(shared) as second:
        await first.send(put_of(b"k", b"1", 5))
        await until(lambda: shared.host.in_flight, "the put is under way")
        await second.send(put_of(b"k", b"1", 5))
        await second.ask(Kind.PING, 6, wire.Empty())
        acknowledge(shared)
        for raw in (first, second):
            head, _ = await raw.receive()
            assert (head.request, head.body.copies) == (5, bytes([2]))
    puts = [b for b in shared.host.replicas.by_bucket.values() if b.log.last]
    assert [b.log.last for b in puts] == [1]


@pytest.mark.parametrize("reset", [False, True])
async def test_a_put_completes_if_its_connection_closes_before_the_response(
    shared: DataNode, reset: bool
) -> None:
    async with Greeted(shared) as raw:
        await raw.send(put_of(b"k", b"1", 5))
        await until(lambda: shared.host.in_flight, "the put is under way")
        if reset:
            linger = struct.pack("ii", 1, 0)
            raw.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
    await until(lambda: len(shared.server) == 0, "the connection is closed")
    acknowledge(shared)
    async with Greeted(shared) as raw:
        await raw.send(put_of(b"k", b"1", 5))
        assert (await raw.receive())[0].body.copies == bytes([2])
        assert (await raw.ask(Kind.GET, 7, GET)).body.sizes == [1]


async def test_a_deferred_response_reaches_a_client_with_unread_responses(shared: DataNode) -> None:
    async with Greeted(shared, receive_buffer=64 * KIB) as raw:
        await raw.send(put_of(b"large", bytes(512 * KIB), 4))
        await until(lambda: shared.host.in_flight, "the put is under way")
        acknowledge(shared)
        await raw.receive()
        await raw.send(put_of(b"k", b"1", 5))
        get = message(Kind.GET, 6, 0, wire.Get([b"large"]), 0)
        await raw.send(get * 8)
        await until(lambda: shared.natively(Kind.GET) == 8, "answers that wait")
        acknowledge(shared)
        heads = [(await raw.receive())[0] for _ in range(9)]
        assert sorted(head.request for head in heads) == [5] + [6] * 8


# -- those who are slow, and the others


async def test_a_client_that_does_not_read_gets_backpressure_and_is_then_dropped(
    node: DataNode,
) -> None:
    node.host.put({b"k": bytes(MIB)})
    async with Greeted(node, receive_buffer=64 * KIB) as raw, Greeted(node) as other:
        await raw.send(b"".join(message(Kind.GET, i, 0, GET, 0) for i in range(1, 1000)))
        await until(lambda: node.natively(Kind.GET) >= 64, "64 MiB that wait")
        assert (await other.ask(Kind.PING, 1, wire.Empty())).kind == Kind.PONG
        await stalls(node)
        assert node.natively(Kind.GET) < 70
        assert (len(node.server), leaked_bytes(node.store)) == (1, 0)


async def test_a_slow_reader_gets_all_responses(node: DataNode) -> None:
    value = os.urandom(MIB)
    node.host.put({b"k": value})
    async with Greeted(node, receive_buffer=256 * KIB) as raw:
        await raw.send(b"".join(message(Kind.GET, i, 0, GET, 0) for i in range(1, 81)))
        await until(lambda: node.natively(Kind.GET) >= 64, "it is not read from")
        for i in range(1, 81):
            head, payload = await raw.receive()
            assert (head.request, payload == value) == (i, True)


@pytest.mark.parametrize("by_python", [False, True])
async def test_a_value_overwritten_while_it_is_being_sent_arrives_intact(
    node: DataNode, by_python: bool
) -> None:
    if by_python:
        node.set_serving_deadlines(0)
    value = os.urandom(MIB)
    node.host.put({b"k": value})
    async with Greeted(node, receive_buffer=32 * KIB) as raw:
        await raw.send(message(Kind.GET, 1, 0, GET, 0) * 6)
        await until(lambda: node.store.stats().counters.hits == 6, "answers that wait")
        node.host.put({b"k": b"new"})
        for i in range(30):
            node.host.put({b"f%d" % i: bytes(MIB)})
        for _ in range(3):
            assert (await raw.receive())[1] == value
    await until(lambda: len(node.server) == 0, "the end, with answers unread")
    assert leaked_bytes(node.store) == 0


async def test_one_busy_connection_does_not_starve_the_others(node: DataNode) -> None:
    node.host.put({b"k": bytes(100)})
    async with Greeted(node) as busy, Greeted(node) as calm:
        flood = b"".join(message(Kind.GET, i, 0, GET, 0) for i in range(1, 1001))
        answers = 0

        async def drain() -> None:
            nonlocal answers
            while got := await busy.loop.sock_recv(busy.sock, 1 << 20):
                answers += len(got)

        async def ask() -> None:
            while True:
                await busy.send(flood)
                await asyncio.sleep(0)

        tasks = [asyncio.create_task(drain()), asyncio.create_task(ask())]
        await until(lambda: answers > 100 * KIB, "the flood")
        for i in range(20):
            assert (await calm.ask(Kind.PING, i + 1, wire.Empty())).kind == Kind.PONG
        for task in tasks:
            task.cancel()


# -- what threads do by themselves, and what they leave to Python


async def test_threads_read_and_write_while_the_event_loop_stands_still(arena: Arena) -> None:
    async with DataNode(arena) as node:
        node.store.take_pages(MIB)
        with socket.socket(socket.AF_UNIX) as sock:
            sock.connect(node.server.local_endpoints[0].replace("unix:@", "\0"))
            await until(lambda: len(node.server), "it is accepted")
            client = Wire(sock)
            sock.sendall(stream.preface(node.session.id, node.session.token))
            before = node.session.last_seen
            sock.sendall(put_of(b"k", b"value"))
            client.send(Kind.GET, 2, GET)
            client.send(Kind.DELETE, 3, wire.Delete([b"k", b"k"]))
            client.send(Kind.GET, 4, GET)
            told = [
                (head.body.statuses, data) for head, data in (client.receive() for _ in range(4))
            ]
        assert told == [(b"", b""), (b"", b"value"), (b"\0\1", b""), (b"\1", b"")]
        assert node.session.last_seen > before
        (gets,) = [tally for tally in node.server.request_counters() if tally.kind == Kind.GET]
        assert (gets.thread, gets.transport, sum(gets.durations)) == (1, Transport.UNIX, 2)
        assert (gets.requests, gets.keys, gets.misses, gets.value_bytes) == (2, 2, 1, 5)


@pytest.mark.parametrize("attached", [False, True])
@pytest.mark.parametrize("by_python", [False, True])
async def test_located_values_of_an_attached_session_count_as_crossing_the_network(
    node: DataNode, attached: bool, by_python: bool
) -> None:
    value = bytes(range(256)) * 64
    put = wire.Put([b"k"], [len(value)], PLAIN, [xxh3_64_intdigest(value)])
    get = wire.Get([b"k"], locate=True, checksums=Checksums.SENT)
    if attached:
        node.session.attach()
    async with Greeted(node) as raw:
        await raw.ask(Kind.PUT, 1, put, value)
        if by_python:
            found = node.host.handlers.handle(node.session, Kind.GET, 2, get, (), monotonic())[1]
        else:
            found = (await raw.ask(Kind.GET, 2, get)).body
    assert found.offsets[0]
    assert not found.token
    assert found.checksums == (put.checksums if attached else [0])
    assert node.host.handlers.core.located_remotely_total == attached
    carried = sum(row.read_bytes for row in node.store.take_carried().values())
    assert carried == attached * len(value)
    by_ucx = [c for c in node.server.request_counters() if c.transport == Transport.UCX]
    assert [c.value_bytes for c in by_ucx] == [len(value)] * (attached and not by_python)


async def test_the_event_loop_drives_a_connection_for_as_long_as_it_needs_python(
    arena: Arena,
) -> None:
    async with DataNode(arena) as node, Greeted(node) as raw:
        for kind, body in [(Kind.ABORT, wire.Abort([]))] * 10 + [(Kind.GET, GET)] * 10:
            await raw.ask(kind, 1, body)
        done = {(t.kind, t.thread): t.passed + t.requests for t in node.server.request_counters()}
        assert (done[Kind.ABORT, 0], done[Kind.GET, 1]) == (6, 9)


@pytest.mark.parametrize(
    ("option", "flag"),
    [
        ("if_absent", IF_ABSENT),
        ("write_once", WRITE_ONCE),
        ("soft_pin", SOFT_PIN),
        ("hard_pin", HARD_PIN),
    ],
)
async def test_threads_put_with_every_option(node: DataNode, option: str, flag: int) -> None:
    options = PutOptions(**{option: True}, ttl_ms=500_000)
    async with Greeted(node) as raw:
        await raw.ask(Kind.PUT, 1, wire.Put([b"k"], [1], options, [1 << 63]), b"v")
    (item,) = objects(node)
    assert (item.flags, item.checksum, node.natively(Kind.PUT)) == (flag, 1 << 63, 1)
    assert 400 * S < item.expires_at - monotonic() <= 500 * S
    assert leaked_bytes(node.store) == 0


@pytest.mark.parametrize("arriving", list(Checksums))
async def test_put_checksums_are_verified_on_arrival_if_configured(
    arena: Arena, arriving: Checksums
) -> None:
    right = xxh3_64_intdigest(b"abc")
    async with DataNode(arena, arriving=arriving) as node, Greeted(node) as raw:
        put = wire.Put([b"a", b"b", b"c"], [3] * 3, PLAIN, [right, right, 0])
        head = await raw.ask(Kind.PUT, 1, put, b"abcabdxyz")
        assert list(head.body.statuses) == ([0, Status.CORRUPT, 0] if arriving else [])
        assert node.host.get(*put.keys) == [b"abc", None if arriving else b"abd", b"xyz"]


async def test_a_batch_too_large_for_one_system_call_is_served_natively(arena: Arena) -> None:
    values = {b"%040d" % i: b"%d" % i * (i % 50) for i in range(3000)}
    put = wire.Put(list(values), list(map(len, values.values())), PutOptions(if_absent=True))
    async with DataNode(arena, Limits()) as node, Greeted(node) as raw:
        node.host.put(dict(list(values.items())[2000::3]))
        await raw.ask(Kind.PUT, 1, put, b"".join(values.values()))
        await raw.send(message(Kind.GET, 2, 0, wire.Get(put.keys), 0))
        assert (await raw.receive())[1] == b"".join(values.values())
        assert node.natively(Kind.PUT) == node.natively(Kind.GET) == 1


async def test_server_threads_serve_byte_ranges_and_value_locations(node: DataNode) -> None:
    node.host.put({b"k": bytes(range(256)) * 100})
    get = wire.Get([b"k", b"no", b"k", b"k"], False, True, [3, 0, 1, 25_599], [2, -1, -1, -1])
    async with Greeted(node) as raw:
        await raw.send(message(Kind.GET, 1, 0, get, 0))
        head, payload = await raw.receive()
    assert (payload, head.body.offsets) == (b"\3\4\xff", [0, 0, node.host.find(b"k").offset, 0])
    assert node.natively(Kind.GET) == 1


async def test_a_fenced_node_responds_stalled_after_its_serving_deadline(node: DataNode) -> None:
    node.host.put({b"k": b"old"})
    node.set_serving_deadlines(monotonic())
    node.host.fenced = True
    async with Greeted(node) as raw:
        for id, kind in enumerate((Kind.GET, Kind.EXISTS, Kind.DELETE, Kind.PUT), 1):
            body = wire.Put([b"k"], [0], PLAIN) if kind is Kind.PUT else wire.BODIES[kind]([b"k"])
            assert list((await raw.ask(kind, id, body)).body.statuses) == [Status.STALLED]
    assert node.host.find(b"k").size == 3


async def test_a_get_of_an_expired_value_is_passed_to_python_and_misses(node: DataNode) -> None:
    node.host.put({b"k": b"old"}, PutOptions(ttl_ms=1))
    async with Greeted(node) as raw:
        assert list((await raw.ask(Kind.GET, 1, GET)).body.statuses) == [Status.MISS]
    assert node.natively(Kind.GET) == 0


@pytest.mark.parametrize("fate", ["cancelled", "session ended", "fenced", "gone and back"])
async def test_a_put_is_validated_again_when_its_last_byte_arrives(
    node: DataNode, fate: str
) -> None:
    (key,), (other,) = node.host.keys_in(0, 1), node.host.keys_in(1, 1)
    whole = put_of(key, b"x" * 1000, 5)
    async with Greeted(node) as raw:
        await raw.send(whole[:-900])
        await begun(node)
        if fate == "gone and back":
            node.store.drop_bucket(0)
            node.store.open_bucket(0)
        node.host.put({other: b"o" * 1000})
        if fate == "cancelled":
            node.session.cancel([5])
        elif fate == "session ended":
            node.host.sessions.end(node.session)
        elif fate == "fenced":
            node.store.clear_serving_deadline(0)
            node.host.fenced = True
        await raw.send(whole[-900:])
        body = (await raw.receive())[0].body
    assert (
        msgspec.structs.astuple(body)[0]
        == {
            "cancelled": Fault.FORGOTTEN,
            "session ended": Fault.NO_SESSION,
            "fenced": bytes([Status.STALLED]),
            "gone and back": bytes([Status.CONFLICT]),
        }[fate]
    )
    assert [bytes(node.store.value(item)) for item in objects(node)] == [b"o" * 1000]
    assert node.store.stats().allocated == leaked_bytes(node.store) == 0


async def test_a_batch_larger_than_the_arena_evicts_its_own_beginning() -> None:
    put = wire.Put([b"%d" % i for i in range(10)], [200_000] * 10, PLAIN)
    with Arena.create(MIB, "small") as arena:
        async with DataNode(arena, Limits()) as node, Greeted(node) as raw:
            assert (await raw.ask(Kind.PUT, 1, put, bytes(2_000_000))).body.statuses == b""
            assert sorted(item.key for item in objects(node)) == put.keys[5:]
            assert node.store.stats().counters.refused_memory == 0


async def test_the_last_file_descriptors_are_reserved_for_nodes(
    node: DataNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(descriptors, "place", lambda fd: descriptors.DescriptorUse.NODES)
    async with Greeted(node) as client, Greeted(node, node.host.open_session(b"n", b"1")) as peer:
        assert await client.closed()
        assert (await peer.ask(Kind.PING, 1, wire.Empty())).kind == Kind.PONG


async def test_one_connection_too_many_is_closed(node: DataNode) -> None:
    clients = [await Greeted(node).__aenter__() for _ in range(101)]
    assert await clients[-1].closed()
    assert (len(node.server), node.server.dropped) == (100, 1)
    for raw in clients:
        raw.sock.close()
