"""Room ahead of puts: what a node gives, takes back, and makes of what was put there."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack
from typing import Any

import pytest
from dataside import DataNode
from nodeside import KIB, LIMITS, MIB, PLAIN, Host, answered
from rawclient import Greeted
from seeds import new_seed

from p2pkv.clock import monotonic
from p2pkv.protocol import wire
from p2pkv.protocol.arena_layout import HEADER_BYTES
from p2pkv.protocol.checksums import checksums_of
from p2pkv.protocol.wire import Checksums, Kind, PutOptions, Status
from p2pkv.store.arena import Arena
from p2pkv.store.objects import RemovalReason, extent_bytes
from p2pkv.testing.waiting import until, wait_for
from p2pkv.transport.stream import message

ROOM = ROOM_BYTES = MIB
ROOM_PUTS, ROOM_DIVISOR, ROOMS_DIVISOR = 16, 16, 8
IF_ABSENT, ONCE = PutOptions(if_absent=True), PutOptions(write_once=True)


class Served:
    """A node whose event loop runs while a client waits."""

    def __init__(self, arena: Arena, runner: asyncio.Runner) -> None:
        self.run, self.stack = runner.run, AsyncExitStack()
        self.node = self.enter(DataNode(arena, arriving=Checksums.ALL))

    def enter(self, manager: Any) -> Any:
        return self.run(self.stack.enter_async_context(manager))


class Client:
    """A connection with the arena mapped."""

    def __init__(self, served: Served) -> None:
        self.served, self.host = served, served.node.host
        self.raw = served.enter(Greeted(served.node, self.host.session))
        self.start = self.size = 0
        self.ask(Kind.PING, wire.Empty())

    def ask(self, kind: Kind, body: wire.Body, request: int = 0) -> Any:
        self.host.requests += 1
        head = self.served.run(self.raw.ask(kind, request or self.host.requests, body))
        return head.kind, head.body, ()

    def take(self, response: Any) -> wire.Statuses:
        body: wire.Statuses = answered(response, Kind.STATUSES)
        self.start, self.size = body.room
        return body

    def lease(self, size: int = ROOM) -> int:
        """How many bytes it got."""
        self.take(self.ask(Kind.RESERVE, wire.Reserve(size)))
        return self.size

    def write(self, values: Sequence[bytes]) -> None:
        at = self.start
        for value in values:
            begin = at + HEADER_BYTES
            self.host.store.arena.view[begin : begin + len(value)] = value
            at += extent_bytes(len(value))

    def filled(
        self,
        values: dict[bytes, bytes],
        options: PutOptions = PLAIN,
        next: int = ROOM,
        sums: Sequence[int] = (),
    ) -> wire.Filled:
        """The message for values that it has written."""
        self.write(list(values.values()))
        sizes = [len(value) for value in values.values()]
        return wire.Filled(list(values), sizes, options, self.start, next, list(sums))

    def put(
        self, values: dict[bytes, bytes], options: PutOptions = PLAIN, next: int = ROOM
    ) -> list[Status]:
        body = self.take(self.ask(Kind.FILLED, self.filled(values, options, next)))
        return [Status(s) for s in body.statuses]

    def close(self) -> None:
        server = self.served.node.server
        before = len(server)
        self.raw.sock.close()
        self.served.run(until(lambda: len(server) < before, "the node has noticed"))


@pytest.fixture
def served() -> Iterator[Served]:
    with Arena.create(16 * MIB, "rooms") as arena, asyncio.Runner() as runner:
        served = Served(arena, runner)
        yield served
        runner.run(served.stack.aclose())
        assert served.node.store.stats().reserved_bytes == 0


@pytest.fixture
def host(served: Served) -> Host:
    return served.node.host


@pytest.fixture
def client(served: Served) -> Client:
    return Client(served)


def used(host: Host) -> int:
    return host.store.stats().used_bytes


# -- putting


def test_one_message_commits_the_values_in_a_reservation(client: Client, host: Host) -> None:
    client.lease()
    values = {b"a": b"1" * 1000, b"b": b"", b"c": b"3" * 5000}
    assert client.put(values) == []
    assert host.get(*values) == list(values.values())
    assert host.store.stats().allocated == 0


def test_the_next_put_uses_the_rest_of_the_reservation(client: Client, host: Host) -> None:
    client.lease(ROOM)
    start = client.start
    client.put({b"a": b"1" * 1000}, next=1000)
    assert client.start == start + extent_bytes(1000)
    assert client.size == ROOM - extent_bytes(1000)
    client.put({b"b": b"2" * 70}, next=1000)
    assert host.get(b"a", b"b") == [b"1" * 1000, b"2" * 70]


def test_a_reservation_too_small_for_the_next_put_is_replaced(client: Client, host: Host) -> None:
    client.lease(ROOM)
    client.put({b"a": b"1" * 1000}, next=ROOM)
    assert client.size == ROOM
    assert used(host) == extent_bytes(1000) + ROOM


def test_a_put_with_next_zero_releases_the_reservation(client: Client, host: Host) -> None:
    client.lease()
    client.put({b"a": b"1" * 1000}, next=0)
    assert (client.start, client.size) == (0, 0)
    assert used(host) == extent_bytes(1000)


def test_a_put_that_fills_the_reservation_leaves_no_reserved_bytes(
    client: Client, host: Host
) -> None:
    client.lease(ROOM)
    client.put({b"a": bytes(ROOM - HEADER_BYTES)}, next=0)
    assert used(host) == ROOM
    assert host.store.stats().reserved_bytes == 0


def test_each_key_gets_its_own_status_and_rejected_values_are_freed(
    client: Client, host: Host
) -> None:
    host.put({b"a": b"old"})
    client.lease()
    values = {b"a": b"new" * 100, b"b": b"2" * 100}
    assert client.put(values, IF_ABSENT, next=0) == [Status.EXISTS, Status.OK]
    assert host.get(b"a", b"b") == [b"old", b"2" * 100]
    assert used(host) == extent_bytes(3) + extent_bytes(100)


def test_a_second_write_once_put_succeeds_and_keeps_the_first_value(
    client: Client, host: Host
) -> None:
    host.put({b"a": b"first"}, ONCE)
    client.lease()
    assert client.put({b"a": b"again"}, ONCE) == []
    assert host.get(b"a") == [b"first"]


def test_a_node_that_is_fenced_stores_nothing(client: Client, host: Host) -> None:
    client.lease()
    filled = client.filled({b"a": b"1", b"b": b"2"}, next=0)
    host.fenced = True
    client.served.node.set_serving_deadlines(0)
    body = client.take(client.ask(Kind.FILLED, filled))
    assert list(body.statuses) == [Status.STALLED] * 2
    host.fenced = False
    assert (host.get(b"a", b"b"), used(host)) == ([None, None], 0)


def test_a_retried_put_gets_its_cached_response(client: Client, host: Host) -> None:
    client.lease()
    filled = client.filled({b"a": b"1"})
    client.ask(Kind.FILLED, filled, request=7)
    without_room = Kind.STATUSES, wire.Statuses(b""), ()
    host.put({b"a": b"2"})
    assert client.ask(Kind.FILLED, filled, request=7) == without_room
    as_it_was = wire.Put([b"a"], [1], PLAIN)
    assert host.ask(Kind.PUT, as_it_was, [b"1"], request=7) == without_room, "without the memory"
    assert host.get(b"a") == [b"2"]


def test_the_response_waits_for_the_backups(client: Client, host: Host) -> None:
    host.share(0, now=monotonic())
    (key,) = host.keys_in(0, 1)
    client.lease()
    run = client.served.run
    run(client.raw.send(message(Kind.FILLED, 99, 0, client.filled({key: b"1"}), 0)))
    run(until(lambda: host.in_flight, "it is in the log"))
    host.acknowledge(monotonic())
    body = run(client.raw.receive())[0].body
    assert (list(body.copies), body.room[1]) == ([2], ROOM)


def test_values_with_wrong_checksums_are_not_stored(client: Client, host: Host) -> None:
    client.lease()
    values = {b"a": b"1" * 100, b"b": b"2" * 100}
    good, _ = checksums_of([memoryview(value) for value in values.values()])
    body = client.take(client.ask(Kind.FILLED, client.filled(values, next=0, sums=[good, 1])))
    assert list(body.statuses) == [Status.OK, Status.CORRUPT]
    assert host.get(b"a", b"b") == [b"1" * 100, None]
    assert used(host) == extent_bytes(100)


def test_a_small_reservation_is_sized_for_several_similar_puts(client: Client, host: Host) -> None:
    needed = extent_bytes(1000)
    assert client.lease(needed) == ROOM_PUTS * needed
    for i in range(ROOM_PUTS):
        assert client.put({b"%d" % i: bytes([i]) * 1000}, next=needed) == []
    assert client.size == ROOM_PUTS * needed, "another one"


# -- what is refused changes nothing


@pytest.mark.parametrize(
    "change",
    [
        {"start": 64},
        {"sizes": [1, 2]},
        {"sizes": [ROOM]},
        {"checksums": [1, 2]},
        {"sizes": [LIMITS.value_bytes_max + 1]},
    ],
    ids=str,
)
def test_a_put_that_does_not_match_its_reservation_is_rejected(
    client: Client, host: Host, change: dict[str, Any]
) -> None:
    host.put({b"x": b"0"})
    client.lease()
    filled = client.filled({b"a": b"1"})
    fields = {name: getattr(filled, name) for name in filled.__struct_fields__} | change
    before = used(host)
    answered(client.ask(Kind.FILLED, wire.Filled(**fields)), Kind.ERROR)
    assert used(host) == before
    assert client.put({b"a": b"1"}) == [], "the room is what it was"


def test_reservations_require_a_data_connection(host: Host) -> None:
    answered(host.ask(Kind.RESERVE, wire.Reserve(ROOM)), Kind.ERROR)
    answered(host.ask(Kind.FILLED, wire.Filled([b"a"], [1], PLAIN, 64, 0)), Kind.ERROR)
    assert used(host) == 0


def test_reservations_are_limited_per_connection_and_in_total(served: Served, host: Host) -> None:
    space = host.store.arena.size
    assert Client(served).lease(space // ROOM_DIVISOR + 64) == 0
    clients = [Client(served) for _ in range(2 * ROOM_DIVISOR)]
    given = [client.lease(space // ROOM_DIVISOR) for client in clients]
    assert sum(given) == space // ROOMS_DIVISOR
    assert Client(served).lease(64) == 0
    clients[0].close()
    assert clients[-1].lease(space // ROOM_DIVISOR) == space // ROOM_DIVISOR


# -- coming and going


def test_a_connection_has_at_most_one_reservation(client: Client, host: Host) -> None:
    client.lease(ROOM)
    client.lease(ROOM)
    assert used(host) == ROOM
    assert client.lease(0) == 0
    assert used(host) == 0


def test_closing_a_connection_frees_its_reservation(client: Client, host: Host) -> None:
    client.lease()
    client.put({b"a": b"1" * 100})
    client.write([b"2" * 100])
    client.close()
    assert used(host) == extent_bytes(100)


def test_a_reservation_outlives_its_session_until_the_connection_closes(
    client: Client, host: Host
) -> None:
    client.lease()
    host.sessions.end(host.session)
    assert host.store.stats().reserved_bytes == ROOM
    client.close()
    assert used(host) == 0


def test_a_put_that_races_with_session_resumption_can_be_retried(
    client: Client, host: Host
) -> None:
    client.lease()
    put, server = client.filled({b"a": b"1"}), client.served.node.server
    host.session.suspend()
    client.raw.sock.sendall(message(Kind.FILLED, 99, 0, put, 0))
    wait_for(
        lambda: any(tally.passed for tally in server.request_counters()), "it waits for Python"
    )
    host.session.suspend(False)
    assert client.served.run(client.raw.receive())[0].body.fault == wire.Fault.NO_SESSION
    client.take(client.ask(Kind.FILLED, put, 99))
    assert host.get(b"a") == [b"1"]


def test_a_full_store_evicts_for_a_reservation(client: Client, host: Host) -> None:
    for i in range(300):
        host.put({b"%d" % i: bytes(64 * KIB)})
    assert client.lease(ROOM) == ROOM
    assert client.put({b"a": b"1" * 1000}) == []


def test_a_full_store_keeps_granting_reservations_for_equal_batches(
    client: Client, host: Host
) -> None:
    """Though some bytes are always free elsewhere."""
    values = 12
    needed = extent_bytes(64 * KIB) * values
    client.lease(needed)
    for batch in range(100):
        assert client.size >= needed, f"batch {batch}"
        keys = [b"%d-%d" % (batch, i) for i in range(values)]
        assert client.put(dict.fromkeys(keys, bytes(64 * KIB)), next=needed) == []
    assert host.store.stats().counters.lost[RemovalReason.EVICTED] > 50 * values


@pytest.mark.parametrize("size", [4 * KIB, 64 * KIB])
def test_a_reservation_evicts_no_more_than_the_maximum_reservation_size(
    client: Client, host: Host, size: int
) -> None:
    """However the oldest objects are scattered."""
    seed = new_seed()
    keys = [b"%d" % i for i in range(host.store.arena.size // size)]
    for key in keys:
        host.put({key: bytes(size)})
    random.Random(seed).shuffle(keys)
    for key in keys:
        host.get(key)
    before = host.store.stats().objects
    needed = extent_bytes(size)
    room = client.lease(needed)
    assert room == 0 or room >= needed
    assert before - host.store.stats().objects <= ROOM_BYTES // size + 1


def test_reserved_memory_never_overlaps_other_values(served: Served, host: Host) -> None:
    seed = new_seed()
    chance = random.Random(seed)
    arena = host.store.arena
    clients = [Client(served) for _ in range(4)]
    for step in range(300):
        client = chance.choice(clients)
        sizes = [chance.choice((1, 64, 3000, 20_000)) for _ in range(chance.randint(1, 3))]
        values = {b"%d" % chance.randrange(64): b"%c" % (step % 251) * n for n in sizes}
        needed = sum(extent_bytes(len(value)) for value in values.values())
        if chance.random() < 0.1:
            client.close()
            clients[clients.index(client)] = Client(served)
        elif client.size < needed:
            client.lease(needed * chance.randint(1, 3))
        else:
            client.put(values, next=chance.choice((0, needed, 100_000)))
            assert host.get(*values) == list(values.values()), f"seed {seed}"
        host.put({b"other%d" % (step % 90): bytes(200_000)})
        for writer in clients:  # as if it were in the middle of a copy
            if writer.size:
                arena.view[writer.start : writer.start + writer.size] = b"\xff" * writer.size
        host.store.validate()
    for client in clients:
        client.close()
    assert host.store.stats().reserved_bytes == 0
