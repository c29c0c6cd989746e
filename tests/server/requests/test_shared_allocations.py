"""ALLOC, COMMIT and ABORT of clients that fill the extents by shared memory or RDMA."""

import os
import socket
from itertools import count, pairwise
from types import SimpleNamespace

import pytest
from dataside import DataNode
from nodeside import KIB, MIB, PLAIN, S, leaked_bytes
from rawclient import Greeted
from xxhash import xxh3_64_intdigest

from p2pkv.clock import monotonic
from p2pkv.config import Limits
from p2pkv.protocol import wire
from p2pkv.protocol.wire import Checksums, Fault, Kind, PutOptions, Status
from p2pkv.server.requests.frontend import Frontend
from p2pkv.server.requests.sessions import ALLOCS_MAX
from p2pkv.store.arena import Arena
from p2pkv.store.objects import extent_bytes
from p2pkv.testing.waiting import until
from p2pkv.transport.stream import message

OK, CONFLICT = Status.OK, Status.CONFLICT
ONCE = PutOptions(write_once=True)
numbers = count(1)


class Writer(Greeted):
    def __init__(self, node):
        super().__init__(node)
        self._arena = node.store.arena

    async def start(self, kind, body, number=0):
        await self.send(message(kind, number or next(numbers), 0, body, 0))

    async def response(self):
        return (await self.receive())[0].body

    async def call(self, kind, body, number=0):
        await self.start(kind, body, number)
        return await self.response()

    async def fill(self, values, options=PLAIN, remote=False):
        """Allocates and writes the values, and returns the response to the ALLOC."""
        alloc = wire.Alloc(list(values), list(map(len, values.values())), options, True, remote)
        made = await self.call(Kind.ALLOC, alloc)
        for id, offset, value in zip(made.ids, made.offsets, values.values(), strict=True):
            if id:
                self._arena.write(offset, value)
        return made

    async def commit(self, ids, checksums=(), number=0):
        commit = wire.Commit(ids, True, list(checksums))
        return list((await self.call(Kind.COMMIT, commit, number)).statuses)

    async def abort(self, ids, late=False):
        return list((await self.call(Kind.ABORT, wire.Abort(ids, late))).statuses)


@pytest.fixture
def arena():
    with Arena.create(8 * MIB, prefault=True) as arena:
        yield arena


@pytest.fixture
async def node(arena):
    async with DataNode(arena, arriving=Checksums.SENT) as node:
        node.store.take_pages(arena.size)
        yield node
    assert leaked_bytes(node.store) == quarantine_of(node).held_bytes


@pytest.fixture
async def writer(node):
    async with Writer(node) as writer:
        yield writer


def quarantine_of(node):
    return node.host.handlers.sharing.quarantine


def used(node):
    return node.store.stats().used_bytes


def puts_counted(node, transport):
    counters = node.server.request_counters()
    flow = node.host.handlers.traffic.flows(counters, node.store.stats().readers)["put", transport]
    return flow.requests, flow.keys, flow.bytes


@pytest.mark.parametrize("remote", [False, True])
async def test_threads_allocate_commit_abort_and_delete_without_python(node, writer, remote):
    first = await writer.fill({b"a": b"1", b"b": b"22", b"c": b""}, remote=remote)
    second = await writer.fill({b"d": b"4444", b"e": b"5"}, remote=remote)
    assert await writer.commit([*second.ids, *first.ids[::2]]) == []
    assert await writer.abort([first.ids[1]]) == []
    await writer.call(Kind.DELETE, wire.Delete([b"e"]))
    assert not node.host.handlers.requests
    assert node.host.get(b"a", b"b", b"c", b"d", b"e") == [b"1", None, b"", b"4444", None]
    assert used(node) == sum(map(extent_bytes, (1, 0, 4)))
    assert puts_counted(node, "ucx" if remote else "shm") == (2, 5, 8)
    assert node.host.handlers.core.allocated_remotely_total == 5 * remote


async def test_an_alloc_that_python_admits_in_part_is_counted_once(node, writer):
    (kept,), (gone,) = node.host.keys_in(1, 1), node.host.keys_in(2, 1)
    node.host.share(1, now=monotonic())
    made = await writer.fill({kept: b"abc", gone: b"d"}, PutOptions(min_replicas=3))
    assert (made.statuses[0], made.ids[0]) == (Status.NOT_ENOUGH_REPLICAS, 0)
    assert node.host.handlers.requests == {Kind.ALLOC: 0}
    assert puts_counted(node, "shm") == (1, 2, 1)
    assert await writer.commit(made.ids[1:]) == [Status.NOT_ENOUGH_REPLICAS]


async def test_a_commit_waits_for_the_copies_and_a_second_put_reports_them(node, writer):
    node.host.share(1, now=monotonic())
    node.set_serving_deadlines()
    values = dict.fromkeys(node.host.keys_in(1, 2), b"value")
    await writer.start(Kind.COMMIT, wire.Commit((await writer.fill(values, ONCE)).ids, True))
    await until(lambda: node.host.in_flight == 2, "the writes are in the log")
    assert not any(map(node.host.find, values))
    node.host.acknowledge(monotonic())
    node.server.flush()
    assert await writer.response() == wire.Statuses(b"", bytes([2, 2]))
    assert await writer.fill(values, ONCE) == wire.Allocated(b"", [0, 0], [2, 2])
    assert not node.host.handlers.requests
    assert node.host.get(*values) == [b"value"] * 2


async def test_a_fenced_node_neither_commits_nor_allocates(node, writer):
    made = await writer.fill({b"k": b"v"})
    node.host.fenced = True
    node.set_serving_deadlines(0)
    assert await writer.commit(made.ids) == [Status.STALLED]
    assert list((await writer.fill({b"k": b"v"})).statuses) == [Status.STALLED]
    assert used(node) == 0


@pytest.mark.parametrize("fate", ["expired", "bucket dropped"])
async def test_a_late_write_reaches_no_other_value(node, writer, fate):
    made = await writer.fill({node.host.keys_in(2, 1)[0]: bytes(MIB)})
    if fate == "expired":
        node.server.drop_stalled(monotonic() + 11 * S)
    else:
        node.store.drop_bucket(2)
        node.store.open_bucket(2)
    keys, value = node.host.keys_in(1, 20), bytes(MIB // 2)
    for key in keys:
        node.host.put({key: value})
    node.store.arena.write(made.offsets[0], b"x" * MIB)
    assert {node.host.get(key)[0] for key in keys} == {None, value}
    assert node.store.stats().retiring == 1
    assert await writer.commit(made.ids) == [CONFLICT]
    assert node.store.stats().retiring == 0


async def test_only_its_own_connection_ends_an_allocation(node, writer):
    made = await writer.fill({b"k": b"v"})
    async with Writer(node) as other:
        own = await other.fill({b"l": b"w"})
        assert await other.abort(made.ids) == [CONFLICT]
        assert await other.commit([*made.ids, *own.ids]) == [CONFLICT, OK]
    assert await writer.commit(made.ids) == []


@pytest.mark.parametrize("end", [Writer.commit, Writer.abort])
async def test_an_id_that_is_named_twice_counts_once(node, writer, end):
    ids = (await writer.fill({b"a": b"1", b"b": b"2"})).ids
    assert await end(writer, ids * 2) == [OK, OK, CONFLICT, CONFLICT]
    assert node.store.stats().allocated == node.store.stats().retiring == 0


async def test_an_extent_that_is_not_declared_filled_is_not_committed(node, writer):
    commit = wire.Commit((await writer.fill({b"k": b"v"})).ids)
    assert list((await writer.call(Kind.COMMIT, commit)).statuses) == [Status.INVALID]
    assert used(node) == 0


async def test_a_repeated_commit_gets_its_first_response(node, writer):
    ids, number = (await writer.fill({b"k": b"first"})).ids, next(numbers)
    assert await writer.commit(ids, number=number) == []
    node.host.put({b"k": b"later"})
    assert await writer.commit(ids, number=number) == []
    assert await writer.commit((await writer.fill({b"k": b"first"})).ids, number=number) == []
    assert (node.host.get(b"k"), used(node)) == ([b"later"], extent_bytes(5))


@pytest.mark.parametrize("fault", [Fault.FORGOTTEN, Fault.NO_SESSION])
async def test_a_refused_commit_frees_its_extents(node, writer, fault):
    ids, number = (await writer.fill({b"k": b"v"})).ids, next(numbers)
    if fault is Fault.FORGOTTEN:
        node.session.cancel([number])
    else:
        node.host.sessions.end(node.session)
    assert (await writer.call(Kind.COMMIT, wire.Commit(ids, True), number)).fault == fault
    assert used(node) == 0


async def test_a_connection_has_a_limit_of_allocations(arena):
    limits = Limits(batch_keys_max=ALLOCS_MAX, key_bytes_max=64)
    async with DataNode(arena, limits) as node, Writer(node) as writer:
        await writer.fill({b"k": b"v"})
        alloc = wire.Alloc([b"k"] * ALLOCS_MAX, [0] * ALLOCS_MAX, PLAIN, True)
        error = await writer.call(Kind.ALLOC, alloc)
        assert error.fault == Fault.NOT_READY
        assert f"{ALLOCS_MAX} allocations" in error.message
        assert node.store.stats().allocated == 1


async def test_an_arena_grows_for_an_alloc():
    with Arena.create(64 * MIB) as arena:
        async with DataNode(arena) as node, Writer(node) as writer:
            alloc = wire.Alloc([b"%d" % i for i in range(40)], [MIB] * 40, PLAIN, True)
            assert all((await writer.call(Kind.ALLOC, alloc)).ids)
            assert Kind.ALLOC in node.host.handlers.requests


# -- RDMA writers


async def test_only_values_that_crossed_the_network_are_verified_by_default(node, writer):
    remote, local = await writer.fill({b"r": b"1"}, remote=True), await writer.fill({b"l": b"2"})
    assert await writer.commit(remote.ids + local.ids, [12345] * 2) == [Status.CORRUPT, OK]
    assert (node.host.handlers.core.corrupt_total, used(node)) == (1, extent_bytes(1))


async def test_a_node_that_verifies_nothing_stores_the_checksum_as_given(arena):
    async with DataNode(arena, arriving=Checksums.NONE) as node, Writer(node) as writer:
        assert await writer.commit((await writer.fill({b"k": b"v"})).ids, [12345]) == []
        assert node.host.find(b"k").checksum == 12345


@pytest.mark.parametrize("how", ["late", "closed", "dropped"])
async def test_only_extents_that_rdma_may_still_reach_are_quarantined(node, writer, how):
    remote = await writer.fill({b"r": bytes(1000)}, remote=True)
    local = await writer.fill({b"l": b"v"})
    if how == "late":
        assert await writer.abort(remote.ids + local.ids, late=True) == []
    elif how == "closed":
        writer.sock.shutdown(socket.SHUT_RDWR)
    else:
        await writer.send(bytes(64))
    quarantine = quarantine_of(node)
    await until(lambda: quarantine.held_bytes, "the extent is in quarantine")
    assert quarantine.reap(S) == 0
    assert used(node) == quarantine.held_bytes == extent_bytes(1000)
    assert quarantine.unproven_bytes == (used(node) if how == "dropped" else 0)


async def test_a_socket_error_other_than_a_reset_quarantines_extents_permanently(node, writer):
    """A timeout is such an error. Here the node reads from an unconnected socket instead."""
    await writer.fill({b"r": bytes(1000)}, remote=True)
    [peer], quarantine = node.server._peers.values(), quarantine_of(node)
    with peer.sock.dup(), socket.socket() as unconnected:  # The duplicate still wakes the node.
        os.dup2(unconnected.fileno(), peer.sock.fileno(), inheritable=False)
        await writer.send(b"x")
        await until(lambda: quarantine.held_bytes, "the extent is in quarantine")
    assert quarantine.unproven_bytes == extent_bytes(1000)


async def test_an_alloc_pipelined_behind_the_abort_that_fills_the_quarantine_is_refused(
    node, writer
):
    made = await writer.fill({b"k": bytes(2 * MIB)}, remote=True)
    abort = message(Kind.ABORT, next(numbers), 0, wire.Abort(made.ids, True), 0)
    alloc = message(Kind.ALLOC, next(numbers), 0, wire.Alloc([b"k"], [1], PLAIN, True, True), 0)
    await writer.send(abort + alloc)
    await writer.response()
    assert (await writer.response()).fault == Fault.NOT_READY


async def test_a_cancel_keeps_native_threads_from_running_a_delete(node, writer):
    node.host.put({b"k": b"kept"})
    number = next(numbers)
    host, control_socket = node.host, SimpleNamespace()
    frontend = Frontend(None, host.handlers, host.sessions, None, control_socket, None)
    frontend.handlers[Kind.CANCEL](node.session, wire.Cancel(node.session.id, [number]), (), 1)
    await writer.call(Kind.DELETE, wire.Delete([b"k"]), number)
    assert node.host.get(b"k") == [b"kept"]


async def test_rdma_writers_are_refused_only_while_the_quarantine_is_full(node, writer):
    await writer.abort((await writer.fill({b"k": bytes(2 * MIB)}, remote=True)).ids, late=True)
    alloc = wire.Alloc([b"k"], [1], PLAIN, True, True)
    assert (await writer.call(Kind.ALLOC, alloc)).fault == Fault.NOT_READY
    for tick in range(1, 1000):
        quarantine_of(node).reap(tick * S)
    for _ in range(3):
        assert await writer.abort((await writer.call(Kind.ALLOC, alloc)).ids) == []
    assert sum(counter.passed for counter in node.server.request_counters()) == 2


# -- large requests. The event loop drives the connections, so each iteration is one turn.


@pytest.fixture
async def stepping(arena, monkeypatch):
    monkeypatch.setattr("p2pkv.server.requests.core.TURN_BYTES", 1001)
    async with DataNode(arena, threads=0, arriving=Checksums.ALL) as node:
        node.store.take_pages(arena.size)
        async with Writer(node) as large, Writer(node) as small:
            for writer in large, small:
                await writer.call(Kind.PING, wire.Empty())
            yield node, large, small
    assert leaked_bytes(node.store) == 0


async def serve_small_requests(writer):
    for _ in range(2):
        assert await writer.call(Kind.PING, wire.Empty()) == wire.Empty()


@pytest.mark.parametrize("meanwhile", ["nothing", "fenced", "stopped"])
async def test_small_requests_are_served_during_an_alloc(stepping, meanwhile):
    node, large, small = stepping
    keys = [b"%d" % i for i in range(64)]
    node.host.put({keys[-1]: b"v"}, ONCE)
    await large.start(Kind.ALLOC, wire.Alloc(keys, [1] * 64, ONCE, True))
    await serve_small_requests(small)
    assert 0 < node.store.stats().allocated < 63
    await large.start(Kind.EXISTS, wire.Exists([b"x" * 64] * 64))
    if meanwhile == "fenced":
        node.set_serving_deadlines(0)
        assert (await large.response()).statuses[-1] == Status.STALLED
    elif meanwhile == "nothing":
        made, _ = await large.response(), await large.response()
        assert await large.commit(made.ids[:-1]) == []
        assert all(map(node.host.find, keys))


@pytest.mark.parametrize("meanwhile", ["nothing", "cancelled", "stopped"])
async def test_small_requests_are_served_while_a_commit_is_verified(stepping, meanwhile):
    node, large, small = stepping
    sizes = 900, 200, 0, 902, 241, 100 * KIB, 5000
    values = {b"%d" % size: os.urandom(size) for size in sizes}
    sums, number = list(map(xxh3_64_intdigest, values.values())), next(numbers)
    sums[-1] ^= 1
    await large.start(Kind.COMMIT, wire.Commit((await large.fill(values)).ids, True, sums), number)
    await serve_small_requests(small)
    assert node.store.stats().allocated == len(values)
    if meanwhile == "cancelled":
        node.session.cancel([number])
        assert (await large.response()).fault == Fault.FORGOTTEN
        assert used(node) == 0
    elif meanwhile == "nothing":
        assert list((await large.response()).statuses) == [OK] * 6 + [Status.CORRUPT]
        assert [item.checksum for item in map(node.host.find, values) if item] == sums[:-1]


@pytest.mark.parametrize("pinned", [False, True])
@pytest.mark.parametrize("size", [MIB, 4 * MIB], ids=["clearing a window", "joining holes"])
async def test_small_requests_are_served_while_values_move_for_a_large_one(stepping, size, pinned):
    node, large, small = stepping
    values = {b"%d" % i: os.urandom(16 * KIB) for i in range(500)}
    for i, (key, value) in enumerate(values.items()):
        node.host.put({key: value}, PutOptions(hard_pin=pinned and i % 10 == 1))
    for key in list(values)[:: 2 if size > MIB else 5]:
        node.host.statuses(Kind.DELETE, wire.Delete([key]))
        del values[key]
    # Holes cannot be joined across values that are being read.
    held = [] if size > MIB else [node.host.find(key) for key in list(values)[::80]]
    node.store.acquire_batch(held)
    await large.start(Kind.ALLOC, wire.Alloc([b"first", b"large"], [1, size], PLAIN, True))
    moved = [0]
    while node.store.stats().allocated < 2:
        assert await small.commit((await small.fill({b"small": b"v"})).ids) == []
        moved.append(node.store.stats().counters.moved_bytes)
    assert max(after - before for before, after in pairwise(moved)) < moved[-1] / 2
    assert all(node.host.find(item.key).offset == item.offset for item in held)
    node.store.release_batch(held)
    made = await large.response()
    node.store.arena.write(made.offsets[1], bytes(size))
    assert await large.commit(made.ids) == []
    found = {key: value for key in values if (value := node.host.get(key)[0])}
    assert found.items() <= values.items()
    assert len(found) > 0.9 * len(values)
    assert node.store.stats().hard_pinned == 50 * pinned


async def test_nothing_is_evicted_for_a_large_value_that_is_refused(stepping):
    node, large, _ = stepping
    for i in range(7):
        node.host.put({b"%d" % i: bytes(MIB)}, ONCE)
    assert (await large.fill({b"0": bytes(4 * MIB)}, ONCE)).ids == [0]
    held = [node.host.find(b"2"), node.host.find(b"5")]
    node.store.acquire_batch(held)
    assert list((await large.fill({b"new": bytes(4 * MIB)})).statuses) == [Status.OUT_OF_MEMORY]
    node.store.release_batch(held)
    assert node.store.stats().objects == 7
