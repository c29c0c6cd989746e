"""Usual puts in one native call: the node's end does what the handlers do, the client's end says
what the wire's own encoder says."""

from __future__ import annotations

import random
import socket
import time
from array import array
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from errno import ETIMEDOUT
from typing import Any

import pytest
from dataside import Wire
from nodeside import MIB, B, Host, S, owned
from test_reservations import Client

from p2pkv import _native
from p2pkv._native.index import Writer, bytes_for
from p2pkv._native.puts import PutLink
from p2pkv.clock import monotonic
from p2pkv.drivers.preallocation import FORMS
from p2pkv.protocol import wire
from p2pkv.protocol.arena_layout import HEADER_BYTES
from p2pkv.protocol.buffers import address_of
from p2pkv.protocol.responses import Deferred, Response
from p2pkv.protocol.wire import ONCE, PLAIN, Kind, PutOptions, Status
from p2pkv.ring import bucket_of
from p2pkv.server.native_puts import READY_MAX
from p2pkv.server.sessions import Taken
from p2pkv.store.arena import Arena
from p2pkv.store.audit import audit
from p2pkv.store.objects import extent_bytes, extents_bytes
from p2pkv.transport.stream import TICK, message
from p2pkv.types import BucketId

pytestmark = pytest.mark.skipif(not _native.available, reason="the native extension is not built")

FOR_EVER = (1 << 63) - 1
REVISION = 7
ROOM = 64 << 10


class Connection(Client):
    """A client's connection whose puts the native code may take."""

    def __init__(self, host: Host) -> None:
        super().__init__(host)
        self.node, peer = socket.socketpair()
        self.peer = Wire(peer)
        self.puts = host.handlers.usual_puts(lambda: REVISION)

    def offer(self, data: bytes, follow: bool = False) -> Taken | None:
        return self.puts.take(
            self.host.session, self.shared, address_of(memoryview(data)), len(data),
            self.node.fileno(), self.host.now, follow,
        )  # fmt: skip

    def send(self, filled: wire.Filled, request: int = 0) -> wire.Statuses | None:
        """The answer, or None: it was not taken."""
        if not request:
            self.host.requests += 1
            request = self.host.requests
        data = message(Kind.FILLED, request, REVISION, filled, 0)
        taken = self.offer(data + b"next")
        if taken is None:
            return None
        assert (taken.length, taken.request) == (len(data), request)
        assert isinstance(taken.answer, bytes)
        self.node.sendall(taken.answer)
        head, payload = self.peer.receive()
        assert (head.kind, head.request) == (Kind.STATUSES, request)
        assert (head.revision, payload) == (REVISION, b"")
        self.take((head.kind, head.body, ()))
        body: wire.Statuses = head.body
        return body

    def close(self) -> None:
        super().close()
        self.node.close()
        self.peer.sock.close()


def made_host(arena: Arena) -> Host:
    memory = arena.map_index()
    assert memory is not None
    writer = Writer(memory, Host.BUCKETS)
    host = Host(arena, published=writer)
    writer.open_gates(array("Q", [FOR_EVER] * Host.BUCKETS))
    return host


@pytest.fixture
def host() -> Iterator[Host]:
    with Arena.create(16 * MIB, "puts", index_bytes=bytes_for(4096, Host.BUCKETS)) as arena:
        host = made_host(arena)
        yield host
        audit(host.store)
        assert host.store.published is not None
        host.store.published.close()


@pytest.fixture
def client(host: Host) -> Iterator[Connection]:
    made = Connection(host)
    made.lease(ROOM)
    yield made
    made.close()


def published(host: Host) -> int:
    assert host.store.published is not None
    return host.store.published.figures().published


# -- the node's end


@pytest.mark.parametrize("options", [PLAIN, ONCE], ids=["plain", "once"])
def test_new_keys_are_stored_published_and_answered(
    client: Connection, host: Host, options: PutOptions
) -> None:
    values = {b"a": b"1" * 1000, b"b": b"", b"c" * 60: b"3" * 5000}
    start = client.start
    answer = client.send(client.filled(values, options, next=ROOM // 2))
    assert answer == wire.Statuses(b"", b"", (client.start, client.size))
    assert client.start == start + sum(extents_bytes([1000, 0, 5000]))
    assert host.get(*values) == list(values.values())
    assert published(host) == 3
    assert host.store.stats().counters.puts == 3
    assert [o.options for b in host.store.buckets.values() for o in b.objects.values()] == [
        options
    ] * 3


def test_what_is_there_is_replaced(client: Connection, host: Host) -> None:
    host.put({b"a": b"old"})
    assert client.send(client.filled({b"a": b"new" * 100, b"b": b"2"}))
    assert host.get(b"a", b"b") == [b"new" * 100, b"2"]
    assert host.store.stats().objects == 2


def test_a_reader_of_the_old_value_keeps_it(client: Connection, host: Host) -> None:
    host.put({b"a": b"old"})
    item = host.store.find(bucket_of(b"a", Host.BUCKETS), b"a", 1)
    assert item is not None
    host.store.acquire(item)
    assert client.send(client.filled({b"a": b"new"}))
    assert bytes(host.store.value(item)) == b"old"
    host.store.release(item)


Prepare = Callable[[Connection, Host], wire.Filled]


def _shared_in_part(client: Connection, host: Host) -> wire.Filled:
    host.share(0)
    return client.filled({host.keys_in(bucket, 1)[0]: b"1" for bucket in range(2)})


def _copied(prepare: Prepare) -> Prepare:
    """The same where others must have it."""

    def prepare_copied(client: Connection, host: Host) -> wire.Filled:
        host.share(*range(Host.BUCKETS))
        filled = prepare(client, host)
        host.acknowledge()
        return filled

    return prepare_copied


def _under_way(client: Connection, host: Host) -> wire.Filled:
    host.share(*range(Host.BUCKETS))
    host.ask(Kind.PUT, wire.Put([b"a"], [1], PLAIN), [b"0"])
    return client.filled({b"a": b"1"})


def _fenced(client: Connection, host: Host) -> wire.Filled:
    host.share(*range(Host.BUCKETS))
    host.fenced = True
    return client.filled({b"a": b"1"})


def _lost(client: Connection, host: Host) -> wire.Filled:
    host.replicas.adopt({BucketId(b): owned(B, epoch=3, revision=3) for b in range(4)}, 1)
    return client.filled({b"a": b"1"})


def _there(options: PutOptions) -> Prepare:
    def prepare(client: Connection, host: Host) -> wire.Filled:
        host.put({b"b": b"there"}, options)
        return client.filled({b"a": b"1", b"b": b"2"})

    return prepare


def _closed(client: Connection, host: Host) -> wire.Filled:
    assert host.store.published is not None
    for bucket in range(Host.BUCKETS):
        host.store.published.close_gate(bucket)
    return client.filled({b"a": b"1"})


def _changed(**fields: Any) -> Prepare:
    def prepare(client: Connection, host: Host) -> wire.Filled:
        filled = client.filled({b"a": b"1", b"b": b"2"})
        known = {name: getattr(filled, name) for name in filled.__struct_fields__}
        return wire.Filled(**known | fields)

    return prepare


UNUSUAL: dict[str, Prepare] = {
    "copies elsewhere of some": _shared_in_part,
    "another primary": _lost,
    "a closed gate": _closed,
    "a write-once object is there": _there(ONCE),
    "one that expires is there": _there(PutOptions(ttl_ms=10_000)),
    "a pinned one is there": _there(PutOptions(soft_pin=True)),
    "if_absent": _changed(options=PutOptions(if_absent=True)),
    "a time to live": _changed(options=PutOptions(ttl_ms=5)),
    "checksums": _changed(checksums=[1, 2]),
    "one key twice": _changed(keys=[b"a", b"a"]),
    "another start": _changed(start=64),
    "more than the room": _changed(sizes=[1, 2 * MIB]),
    "fewer sizes": _changed(sizes=[1]),
    "no keys": _changed(keys=[], sizes=[]),
    "a long key": _changed(keys=[b"a", b"b" * 65]),
    "copied, and a key under way": _under_way,
    "copied, and one key twice": _copied(_changed(keys=[b"a", b"a"])),
    "copied, and another start": _copied(_changed(start=64)),
    "copied, by a fenced node": _fenced,
}


@pytest.mark.parametrize("prepare", UNUSUAL.values(), ids=UNUSUAL.keys())
def test_what_is_not_usual_is_left_to_the_handlers_and_changes_nothing(
    client: Connection, host: Host, prepare: Prepare
) -> None:
    filled = prepare(client, host)
    before = host.store.stats(), published(host), client.shared.room
    assert client.send(filled) is None
    assert (host.store.stats(), published(host), client.shared.room) == before


def test_a_put_that_others_must_have_is_answered_when_they_have_it(
    client: Connection, host: Host
) -> None:
    host.share(*range(Host.BUCKETS))
    values = {b"a": b"1" * 1000, b"b": b"", b"c" * 60: b"3" * 5000}
    data = message(Kind.FILLED, 9, REVISION, client.filled(values, ONCE, next=ROOM // 2), 0)
    taken = client.offer(data + b"next")
    assert taken is not None
    assert (taken.length, taken.request) == (len(data), 9)
    assert isinstance(taken.answer, Deferred)
    assert (taken.answer.response, host.under_way) == (None, 3)
    assert host.get(*values) == [None] * 3
    host.acknowledge()
    answer = taken.answer.response
    assert answer is not None
    body = client.take(answer)
    assert (body.statuses, body.copies) == (b"", b"\2\2\2")
    assert client.size >= ROOM // 2
    assert host.get(*values) == list(values.values())
    assert host.session.answers[9] is taken.answer


def test_a_write_once_object_that_others_have_stays(client: Connection, host: Host) -> None:
    host.share(*range(Host.BUCKETS))
    first = client.offer(message(Kind.FILLED, 9, 0, client.filled({b"a": b"1"}, ONCE), 0))
    assert first is not None
    host.acknowledge()
    assert isinstance(first.answer, Deferred)
    assert first.answer.response is not None
    client.take(first.answer.response)
    assert client.send(client.filled({b"a": b"2"}, ONCE)) is None
    assert host.get(b"a") == [b"1"]


def test_a_repeated_put_is_left_to_the_handlers(client: Connection, host: Host) -> None:
    assert client.send(client.filled({b"a": b"1"}), request=77)
    filled = client.filled({b"a": b"2"})
    assert client.send(filled, request=77) is None
    (known,) = [answer for number, answer in host.session.answers.items() if number == 77]
    assert host.ask(Kind.PUT, wire.Put([b"a"], [1], PLAIN), [b"2"], request=77) is known
    assert host.get(b"a") == [b"1"]


def test_metadata_that_finds_no_room_is_left_to_the_handlers(
    client: Connection, host: Host
) -> None:
    host.store.metadata_limit_bytes = host.store.extents.metadata_bytes + 100
    assert client.send(client.filled({b"a": b"1"})) is None


def test_the_next_room_is_ready_when_it_is_needed(client: Connection, host: Host) -> None:
    needed = extent_bytes(20_000)
    for i in range(40):
        assert client.size >= needed
        assert client.send(client.filled({b"%d" % i: bytes([i]) * 20_000}, next=needed))
        assert host.get(b"%d" % i) == [bytes([i]) * 20_000]
    client.close()
    assert host.store.stats().rooms_bytes == 0


def test_of_large_puts_no_second_room_is_kept(host: Host, client: Connection) -> None:
    client.lease(MIB)
    assert client.send(client.filled({b"a": b"1"}, next=READY_MAX + 64))
    assert client.shared.ready is None


def test_an_answer_that_cannot_leave_is_given_back(client: Connection, host: Host) -> None:
    client.node.setblocking(False)
    with suppress(BlockingIOError):
        while client.node.send(bytes(65536)):
            continue
    data = message(Kind.FILLED, 5, 0, client.filled({b"a": b"1"}, next=64), 0)
    taken = client.offer(data)
    assert taken is not None
    assert isinstance(taken.answer, bytes)
    assert wire.decode(taken.answer[12:], 1000).request == 5
    assert host.get(b"a") == [b"1"]


def test_any_bytes_are_no_put_or_one_within_the_room(client: Connection, host: Host) -> None:
    seed = time.time_ns() & 0xFFFF_FFFF
    print(f"seed = {seed}")
    chance = random.Random(seed)
    client.node.setblocking(False)
    for step in range(3000):
        if client.shared.room is None or len(client.shared.room) < 4096:
            client.lease(ROOM)
        room = client.shared.room
        assert room is not None
        filled = wire.Filled([b"k%d" % (step % 50), b"l"], [100, 300], PLAIN, room.start, 512)
        data = bytearray(message(Kind.FILLED, step + 5000, REVISION, filled, 0))
        for _ in range(chance.randint(0, 3)):
            data[chance.randrange(len(data))] = chance.randrange(256)
        taken = client.offer(bytes(data[: chance.randint(len(data) - 3, len(data))]))
        if taken is not None and not taken.answer:
            client.peer.receive()
        audit(host.store)


@pytest.mark.parametrize("copied", [False, True], ids=["one copy", "two copies"])
@pytest.mark.parametrize("seed", range(10))
def test_the_store_is_the_same_as_after_the_handlers(seed: int, copied: bool) -> None:
    described = []
    for native in (True, False):
        with Arena.create(8 * MIB, "puts", index_bytes=bytes_for(64, Host.BUCKETS)) as arena:
            host = made_host(arena)
            client = Connection(host)
            chance = random.Random(seed)
            taken = 0
            if copied:
                host.share(*range(Host.BUCKETS))
            for _ in range(200):
                taken += _random_put(client, chance, native)
            assert (taken > 100) == native
            described.append(_described(host))
            audit(host.store)
            client.close()
            assert host.store.published is not None
            host.store.published.close()
    assert described[0] == described[1], f"seed {seed}"


def _random_put(client: Connection, chance: random.Random, native: bool) -> bool:
    """Whether the native code took it."""
    count = chance.choice((1, 1, 3, 20))
    values = {
        b"%d" % chance.randrange(300): bytes(chance.choice((0, 10, 700))) for _ in range(count)
    }
    options = chance.choice((*[PLAIN] * 30, ONCE, PutOptions(ttl_ms=1 << 40)))
    if chance.random() < 0.3:
        _in_the_end(
            client.host, client.ask(Kind.DELETE, wire.Delete([b"%d" % chance.randrange(300)]))
        )
    needed = sum(extents_bytes([len(value) for value in values.values()]))
    if client.size < needed:
        client.lease(needed)
    filled = client.filled(values, options, next=needed)
    client.host.requests += 1
    request = client.host.requests
    data = message(Kind.FILLED, request, REVISION, filled, 0)
    taken = client.offer(data) if native else None
    if taken is None:
        answer = client.ask(Kind.FILLED, filled, request)
    elif isinstance(taken.answer, Deferred):
        answer = taken.answer
    else:
        client.node.sendall(taken.answer)
        head, _ = client.peer.receive()
        answer = head.kind, head.body, ()
    client.take(_in_the_end(client.host, answer))
    return taken is not None


def _in_the_end(host: Host, answer: Response | Deferred) -> Response:
    if not isinstance(answer, Deferred):
        return answer
    host.acknowledge()
    assert answer.response is not None
    return answer.response


def _described(host: Host) -> object:
    store = host.store
    buckets = {
        number: (
            [(o.key, o.size, o.stamp, o.options) for o in bucket.objects.values()],
            bucket.value_bytes,
            bucket.digest,
        )
        for number, bucket in store.buckets.items()
    }
    logs = [(r.last, r.applied, len(r.log)) for r in host.replicas.by_bucket.values()]
    assert not host.journal.staged
    stats, order = store.stats(), [item.key for item in store.policy.victims()]
    assert store.published is not None
    return buckets, order, logs, stats.objects, stats.counters, store.published.figures()


# -- the client's end


class Putter:
    """A client's end over a socket pair, and the memory that it writes to."""

    def __init__(self) -> None:
        self.memory = bytearray(1 << 20)
        ours, theirs = socket.socketpair()
        self.sock, self.node = ours, Wire(theirs)
        self.link = PutLink(FORMS, ours.fileno(), address_of(memoryview(self.memory)), 1000)

    def put(
        self, keys: list[bytes], payload: list[Any], once: bool = False, timeout_s: float = 10
    ) -> Any:
        sizes = [len(value) for value in payload]
        deadline = monotonic() + int(timeout_s * S)
        return self.link.put(keys, sizes, payload, once, 128, 4096, 9, deadline)

    def close(self) -> None:
        self.sock.close()
        self.node.sock.close()


@pytest.fixture
def putter() -> Iterator[Putter]:
    made = Putter()
    yield made
    made.close()


@pytest.mark.parametrize("count", [1, 15, 16, 300, 2000])
@pytest.mark.parametrize("once", [False, True])
def test_the_message_is_what_the_wire_would_encode(putter: Putter, count: int, once: bool) -> None:
    """Keys and sizes of all lengths that are packed in another way."""
    keys = [(b"%d" % i).ljust((1, 31, 32, 255, 256, 1000)[i % 6], b"-") for i in range(count)]
    values = [bytes([i % 251]) * (0, 127, 128, 255, 256, 400)[i % 6] for i in range(count)]

    def node() -> bytes:
        head, _ = putter.node.receive()
        putter.node.send(Kind.STATUSES, 9, wire.Statuses(b"", b"", (1 << 33, 200)))
        sizes = [len(value) for value in values]
        filled = wire.Filled(keys, sizes, ONCE if once else PLAIN, 128, 4096)
        assert head == wire.Head(Kind.FILLED, 9, 0, filled)
        return message(Kind.FILLED, 9, 0, filled, 0)

    with ThreadPoolExecutor(1) as threads:
        heard = threads.submit(node)
        assert putter.put(keys, list(values), once) == (0, 1 << 33, 200, None)
        assert heard.result()
    at = 128
    for value in values:
        assert putter.memory[at + HEADER_BYTES : at + HEADER_BYTES + len(value)] == value
        at += extent_bytes(len(value))


OTHERS: dict[str, tuple[Kind, int, wire.Body]] = {
    "a refusal": (Kind.ERROR, 9, wire.Error(wire.Fault.NO_SESSION, "no session")),
    "a status": (Kind.STATUSES, 9, wire.Statuses(bytes([Status.OUT_OF_MEMORY]), b"", (64, 64))),
    "two copies": (Kind.STATUSES, 9, wire.Statuses(b"", b"\2", (64, 64))),
    "the answer to something else": (Kind.STATUSES, 8, wire.Statuses(b"", b"", (64, 64))),
}


@pytest.mark.parametrize("answer", OTHERS.values(), ids=OTHERS.keys())
def test_any_other_answer_is_given_back_as_it_came(
    putter: Putter, answer: tuple[Kind, int, wire.Body]
) -> None:
    kind, request, body = answer
    putter.node.send(kind, request, body)
    assert putter.put([b"a"], [b"1"]) == (0, 0, 0, message(kind, request, 7, body, 0))


def test_a_put_that_has_to_wait_leaves_the_time_limit_of_the_socket_alone() -> None:
    """By which the others on the connection look at their deadlines."""
    ours, theirs = socket.socketpair()
    node, value = Wire(theirs), bytes(8 * MIB)
    limit = socket.SOL_SOCKET, socket.SO_SNDTIMEO
    ours.setsockopt(*limit, TICK)
    before = ours.getsockopt(*limit, len(TICK))  # the kernel counts in its own ticks

    def serve() -> bytes:
        _, payload = node.receive()
        node.send(Kind.STATUSES, 9, wire.Statuses(b""))
        return payload

    with ours, theirs, ThreadPoolExecutor(1) as threads:
        served = threads.submit(serve)
        link = PutLink(FORMS, ours.fileno(), 0, 1000)
        deadline = monotonic() + 20 * S
        told = link.put([b"a"], [len(value)], [value], False, 0, 0, 9, deadline)
        assert told == (0, 0, 0, None)
        assert served.result() == value
        assert ours.getsockopt(*limit, len(TICK)) == before


def test_a_payload_in_other_pieces_is_not_written(putter: Putter) -> None:
    deadline = monotonic() + S
    before = bytes(putter.memory)
    for payload in ([b"12"], [b"1", b"2", b"3"], [b"12", b"3"]):
        put = putter.link.put([b"a", b"b"], [1, 2], payload, False, 128, 64, 9, deadline)
        assert put is None
    assert putter.memory == before


def test_a_node_that_does_not_answer_or_is_gone_is_an_error(putter: Putter) -> None:
    assert putter.put([b"a"], [b"1"], timeout_s=0.02)[0] == ETIMEDOUT
    putter.node.sock.close()
    assert putter.put([b"a"], [b"1"])[0] != 0


def test_what_is_no_buffer_is_an_exception_and_nothing_is_held(putter: Putter) -> None:
    value = bytearray(10)
    deadline = monotonic() + S
    for payload in ([value, 5], [value, "text"]):
        with pytest.raises(TypeError):
            putter.link.put([b"a", b"b"], [10, 1], payload, False, 128, 64, 9, deadline)
    value.clear()  # a held one could not be resized
