"""Operations of a primary in one native call: they leave a backup as its handlers would."""

from __future__ import annotations

import random
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from typing import Any

import msgspec
import pytest
from dataside import Wire
from nodeside import MIB, A, B, S
from replicating import BUCKETS, Cluster, Node, keys_in
from replicating import same as same_content
from test_peer_requests import located

from p2pkv import _native
from p2pkv._native.puts import Landing
from p2pkv.protocol import wire
from p2pkv.protocol.buffers import address_of
from p2pkv.protocol.replica_messages import WRITE_ONCE, Op, OpKind, Prepare
from p2pkv.protocol.wire import Kind, Status
from p2pkv.replicas.local_replicas import TOGETHER, Batch
from p2pkv.replication import Replica
from p2pkv.server.native_puts import PASSES
from p2pkv.server.sessions import Shared, Taken
from p2pkv.store.extents import Room
from p2pkv.store.store import ROOM_SHARE
from p2pkv.transport.stream import message
from p2pkv.types import BucketId

pytestmark = pytest.mark.skipif(not _native.available, reason="the native extension is not built")

REVISION = 7
SIZE = 9000


class Link:
    """The data connection from A to B, whose operations native code may take."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.node = cluster[B]
        self.session = self.node.session(b"data of a", A)
        self.shared = Shared()
        self.end, peer = socket.socketpair()
        self.peer = Wire(peer)
        self.usual = self.node.handlers.usual_prepares(lambda: REVISION)
        self.requests = 0

    @property
    def room(self) -> Room | None:
        return self.shared.room

    def land(self, data: bytes) -> Landing | None:
        return self.usual.land(
            self.session, self.shared, address_of(memoryview(data)), len(data), self.cluster.now
        )

    def take(self, address: int, size: int, follow: bool) -> Taken | None:
        return self.usual.take(
            self.session, self.shared, address, size, self.end.fileno(), self.cluster.now, follow
        )

    def send(self, body: wire.Replicate, values: bytes = b"") -> wire.Replicated | None:
        """The answer, or None: native code did not take it."""
        self.requests += 1
        data = message(Kind.REPLICATE, self.requests, REVISION, body, len(values))
        if values:
            landing = self.land(data)
            if landing is None:
                return None
            assert landing.feed(address_of(memoryview(values)), len(values)) == len(values)
            assert not landing.left
            assert landing.payload() == values
            taken = self.take(*landing.message, True)
            landing.close()
        else:
            taken = self.take(address_of(memoryview(data)), len(data), False)
        if taken is None:
            return None
        assert taken == Taken(len(data), self.requests, b"")
        head, payload = self.peer.receive()
        assert (head.kind, head.request) == (Kind.REPLICATED, self.requests)
        assert (head.revision, payload) == (REVISION, b"")
        answer: wire.Replicated = head.body
        return answer

    def ask(self, body: wire.Replicate, frames: Sequence[wire.Buffer] = ()) -> Any:
        """The same by the handlers: its answer."""
        return self.node.ask(Kind.REPLICATE, body, frames, self.session)

    def close(self) -> None:
        self.node.handlers.sharing.unshare_all(self.shared)
        self.end.close()
        self.peer.sock.close()


class Joined(Cluster):
    """A cluster where B gets everything by a link: from A's memory, or behind the message."""

    def __init__(self, stack: ExitStack, **arguments: Any) -> None:
        super().__init__(stack, **arguments)
        self.link = Link(self)
        stack.callback(self.link.close)
        self.pulls = lambda: True
        self.by_hand = False
        """Nothing arrives but by ``send``."""
        self.taken = self.left = 0

    def prepare(self, node: Node, batch: Batch) -> Any:
        if batch.to != B or node.me != A:
            return super().prepare(node, batch)
        if self.by_hand:
            return None
        puts = [e.staged for e in batch.entries if e.op.kind == OpKind.PUT]
        body, values = wire.Replicate(batch.prepares), [bytes(node.store.value(o)) for o in puts]
        if puts and self.pulls():
            body, values = located_puts(node, batch), []
        answer = self.link.send(body, b"".join(values))
        self.taken += answer is not None
        self.left += answer is None
        if answer is not None:
            return answer
        response = self.link.ask(body, [value for value in values if value])
        assert response[0] == Kind.REPLICATED
        return response[1]


def located_puts(node: Node, batch: Batch) -> wire.Replicate:
    """The batch as it goes to a node on the same host."""
    puts = [entry for entry in batch.entries if entry.op.kind == OpKind.PUT]
    return located(node, msgspec.structs.replace(batch, entries=puts))


@pytest.fixture
def cluster() -> Iterator[Joined]:
    """The link knows the memory of A already."""
    with ExitStack() as stack, Joined(stack, arena_bytes=64 * MIB) as cluster:
        cluster.start(A, B, buckets=range(BUCKETS))
        for _ in range(2):
            cluster[A].put(*keys_in(0, 1, "first"), value=bytes(SIZE))
            cluster.settle()
        cluster.taken = cluster.left = 0
        yield cluster


def put(cluster: Joined, *keys: bytes, size: int = SIZE, **options: Any) -> Any:
    """Put by A, and on its way to B: the batch."""
    for key in keys:
        cluster[A].put(key, value=key.ljust(size, b"."), **options)
    (batch,) = cluster[A].replicas.batches(cluster.now)
    return batch


def acknowledge(cluster: Joined, answer: wire.Replicated | None) -> None:
    assert answer is not None
    cluster[A].replicas.take_prepare_acks(B, answer.acks, cluster.now)


def same(cluster: Cluster) -> None:
    """B has what A has."""
    for bucket in range(BUCKETS):
        same_content(cluster[B].content(bucket), cluster[A].content(bucket), S)


@pytest.mark.parametrize("once", [False, True])
def test_values_are_taken_from_the_primarys_memory(cluster: Joined, once: bool) -> None:
    keys = [key for bucket in range(BUCKETS) for key in keys_in(bucket, 3)]
    batch = put(cluster, *keys, write_once=once)
    answer = cluster.link.send(located(cluster[A], batch))
    assert answer is not None
    assert [(a.bucket, a.last) for a in answer.acks] == [
        (p.bucket, p.first + 2) for p in batch.prepares
    ]
    acknowledge(cluster, answer)
    assert set(cluster[A].keys()) > set(keys_in(0, 3))
    cluster.settle()
    same(cluster)


@pytest.mark.parametrize("sizes", [[SIZE], [1], [0], [0, 5000, 0, 1, 300_000]])
def test_values_land_that_follow_the_message(cluster: Joined, sizes: list[int]) -> None:
    cluster.pulls = lambda: False
    keys = keys_in(1, len(sizes))
    for key, size in zip(keys, sizes, strict=True):
        cluster[A].put(key, value=key.ljust(size, b".")[:size])
    cluster.settle()
    assert (cluster.taken, cluster.left) == (1, 0)
    assert {k: len(v[0]) for k, v in cluster[B].content(1).items()} == dict(
        zip(keys, sizes, strict=True)
    )
    same(cluster)


def test_what_is_committed_is_shown_when_much_has_come_together(cluster: Joined) -> None:
    """Or before anything else happens to the replicas."""
    shown: list[int] = []
    for i in range(2 * TOGETHER):
        acknowledge(cluster, cluster.link.send(located(cluster[A], put(cluster, b"{x}%d" % i))))
        shown.append(cluster[B].store.stats().objects)
    assert len(set(shown)) < TOGETHER // 2
    cluster[B].replicas.tick(cluster.now)
    assert cluster[B].store.stats().objects == cluster[A].store.stats().objects - 1
    cluster.settle()
    same(cluster)


def test_the_order_of_the_log_is_kept_whichever_way_operations_came(cluster: Joined) -> None:
    """Of two values of a key the handlers are told that the first is committed, native code that
    the second one is, and nothing was carried out in between."""
    key, *others = keys_in(1, 3)
    answers = []
    for value in (b"1" * SIZE, b"2" * SIZE):
        cluster[A].put(key, value=value)
        (batch,) = cluster[A].replicas.batches(cluster.now)
        answers.append(cluster.link.send(located(cluster[A], batch)))
    acknowledge(cluster, answers[0])
    cluster[A].delete(others[0])
    (batch,) = cluster[A].replicas.batches(cluster.now)
    assert batch.prepares[0].commit == 1
    assert cluster.link.ask(wire.Replicate(batch.prepares))[0] == Kind.REPLICATED
    acknowledge(cluster, answers[1])
    batch = put(cluster, others[1])
    assert batch.prepares[0].commit == 2
    acknowledge(cluster, cluster.link.send(located(cluster[A], batch)))
    cluster.settle()
    assert cluster[B].content(1)[key][0] == b"2" * SIZE
    same(cluster)


def test_what_the_primary_gives_up_goes_at_once(cluster: Joined) -> None:
    keys = keys_in(2, 3)
    cluster[A].put(*keys, value=bytes(SIZE))
    cluster.settle()
    cluster[A].store.evict_batch([2], [keys[0]])
    cluster[A].journal.tell_evictions()
    batch = put(cluster, *keys_in(3, 1))
    assert cluster.link.send(located_puts(cluster[A], batch))
    assert cluster[B].keys(2) == set(keys[1:])


Unusual = Callable[[Joined, wire.Replicate], wire.Replicate]


def _changed(**fields: Any) -> Unusual:
    return lambda cluster, body: msgspec.structs.replace(body, **fields)


def _prepared(**fields: Any) -> Unusual:
    """With another second prepare."""

    def change(cluster: Joined, body: wire.Replicate) -> wire.Replicate:
        prepares = [body.prepares[0], msgspec.structs.replace(body.prepares[1], **fields)]
        return msgspec.structs.replace(body, prepares=prepares)

    return change


def _operated(**fields: Any) -> Unusual:
    """With another operation in the second prepare."""

    def change(cluster: Joined, body: wire.Replicate) -> wire.Replicate:
        (op,) = body.prepares[1].ops
        return _prepared(ops=[msgspec.structs.replace(op, **fields)])(cluster, body)

    return change


def _new_epoch(cluster: Joined, body: wire.Replicate) -> wire.Replicate:
    """B has heard of one that begins."""
    cluster[B].replicas.by_bucket[1].epoch_seen = 99
    return body


def _no_room(cluster: Joined, body: wire.Replicate) -> wire.Replicate:
    cluster[B].journal.no_room[1] = 1
    return body


def _little_metadata(cluster: Joined, body: wire.Replicate) -> wire.Replicate:
    store = cluster[B].store
    store.metadata_limit_bytes = store.extents.metadata_bytes + 700
    return body


def _twice(cluster: Joined, body: wire.Replicate) -> wire.Replicate:
    return msgspec.structs.replace(body, prepares=[body.prepares[1]] * 2)


UNUSUAL: dict[str, Unusual] = {
    "a version that is gone": lambda c, b: _changed(versions=[b.versions[0], 1])(c, b),
    "a place outside of the memory": lambda c, b: _changed(offsets=[b.offsets[0], 1 << 50])(c, b),
    "another memory": _changed(source=("/dev/shm/none", 1 << 20, b"x" * 16)),
    "a value in the payload": lambda c, b: _changed(offsets=[b.offsets[0], 0])(c, b),
    "fewer places": lambda c, b: _changed(offsets=b.offsets[:1])(c, b),
    "fewer versions": lambda c, b: _changed(versions=b.versions[:1])(c, b),
    "staged": _changed(staged=True),
    "no buckets": _changed(prepares=[]),
    "one bucket twice": _twice,
    "an epoch that is over": _prepared(epoch=0),
    "an epoch to come": _prepared(epoch=2),
    "a gap in the log": _prepared(first=2),
    "what is there already": _prepared(first=0),
    "a bucket that is not here": _prepared(bucket=9),
    "older epochs": _prepared(origins=[1]),
    "no operations": _prepared(ops=[]),
    "a deletion": _operated(kind=int(OpKind.DELETE)),
    "a time to live": _operated(ttl_ms=1000),
    "a pin": _operated(flags=2),
    "a checksum": _operated(checksum=5),
    "something extra": _operated(extra=b"x"),
    "a long key": _operated(key=b"k" * 65),
    "no key": _operated(key=b""),
    "a new epoch": _new_epoch,
    "a value that found no room": _no_room,
    "no room for metadata": _little_metadata,
}


def _state(cluster: Joined) -> Any:
    node = cluster[B]
    logs = {
        bucket: (replica.applied, replica.last, list(replica.log))
        for bucket, replica in node.replicas.by_bucket.items()
    }
    return logs, node.store.stats(), node.journal.copies_dropped


@pytest.mark.parametrize("change", UNUSUAL.values(), ids=UNUSUAL.keys())
def test_what_is_not_usual_is_left_to_the_handlers_and_changes_nothing(
    cluster: Joined, change: Unusual
) -> None:
    batch = put(cluster, *keys_in(0, 1), *keys_in(1, 1))
    body = change(cluster, located(cluster[A], batch))
    before = _state(cluster)
    assert cluster.link.send(body) is None
    assert _state(cluster) == before


def test_it_is_told_apart_who_sends(cluster: Joined) -> None:
    batch = put(cluster, *keys_in(0, 1))
    cluster.link.session.member = None
    assert cluster.link.send(located(cluster[A], batch)) is None
    assert cluster.link.send(wire.Replicate(batch.prepares), bytes(SIZE)) is None


@pytest.fixture
def roomless(cluster: Joined) -> Iterator[list[Room]]:
    """B has no room for the connection, as others have the share of all rooms."""
    cluster.link.node.handlers.sharing.unshare_all(cluster.link.shared)
    store = cluster[B].store
    most = store.extents.allocator.size // ROOM_SHARE
    rooms = [room for _ in range(2) if (room := store.open_room(most, cluster.now))]
    assert len(rooms) == 2
    yield rooms
    for room in rooms:
        store.close_room(room)


@pytest.mark.usefixtures("roomless")
def test_without_room_ahead_each_message_finds_places_of_its_own(cluster: Joined) -> None:
    for i in range(5):
        cluster[A].put(*keys_in(i % BUCKETS, 5, str(i)), value=bytes(SIZE))
        cluster.replicate()
    assert (cluster.taken, cluster.left) == (5, 0)
    assert cluster.link.room is None
    cluster.settle()
    same(cluster)


def test_without_room_values_that_follow_go_the_old_way(
    cluster: Joined, roomless: list[Room]
) -> None:
    cluster.pulls = lambda: False
    for i in range(PASSES + 5):
        cluster[A].put(b"%d" % i, value=bytes(SIZE))
        cluster.replicate()
    assert (cluster.taken, cluster.left) == (0, PASSES + 5)
    for room in roomless:
        cluster[B].store.close_room(room)
    for i in range(PASSES + 5):
        cluster[A].put(b"%d" % i, value=bytes(SIZE))
        cluster.replicate()
    assert cluster.taken > 0
    cluster.settle()
    same(cluster)


def test_a_value_that_finds_no_place_is_left_to_the_handlers(cluster: Joined) -> None:
    """Nothing can be evicted: they go on without it, and tell."""
    cluster.link.node.handlers.sharing.unshare_all(cluster.link.shared)
    store = cluster[B].store
    made = store.allocate_batch([0] * 9000, [b"x"] * 9000, [SIZE] * 9000, wire.PLAIN, cluster.now)
    assert made[-1] is Status.OUT_OF_MEMORY
    cluster[A].put(*keys_in(1, 1), *keys_in(2, 8), value=bytes(SIZE))
    before = store.stats().used_bytes
    body = located(cluster[A], *cluster[A].replicas.batches(cluster.now))
    assert cluster.link.send(body) is None
    assert store.stats().used_bytes <= before
    assert any(ack.dropped for ack in cluster.link.ask(body)[1].acks)


def test_rooms_cost_a_full_store_no_copies() -> None:
    """B gives up what A gives up, and next to nothing else."""
    with ExitStack() as stack, Joined(stack, arena_bytes=32 * MIB) as cluster:
        cluster.start(A, B, buckets=range(BUCKETS))
        for i in range(1200):
            cluster[A].put(b"%d" % i, value=bytes(60_000))
            cluster[A].journal.tell_evictions()
            cluster.replicate()
        cluster.settle()
        assert cluster.taken > 1000
        assert cluster[A].store.stats().counters.lost[0] > 500
        assert cluster[B].store.counters.refused_memory == 0
        assert cluster[B].journal.copies_dropped == 0


def test_an_answer_that_cannot_leave_is_given_back(cluster: Joined) -> None:
    batch = put(cluster, *keys_in(0, 1))
    data = message(Kind.REPLICATE, 5, 0, located(cluster[A], batch), 0)
    link = cluster.link
    taken = link.usual.take(
        link.session, link.shared, address_of(memoryview(data)), len(data), -1, cluster.now
    )
    assert taken is not None
    assert isinstance(taken.answer, bytes)
    head = wire.decode(taken.answer[12:], 1000)
    assert head.request == 5
    acknowledge(cluster, head.body)


def test_any_bytes_are_left_alone_or_taken_whole(cluster: Joined) -> None:
    seed = time.time_ns() & 0xFFFF_FFFF
    print(f"seed = {seed}")
    chance = random.Random(seed)
    link, arena = cluster.link, cluster[A].store.arena
    link.end.setblocking(False)
    (there,) = cluster[A].store.buckets[BucketId(0)].objects.values()
    for step in range(3000):
        replica = cluster[B].replicas.by_bucket[chance.randrange(BUCKETS)]
        flags = chance.choice((0, WRITE_ONCE))
        op = Op(int(OpKind.PUT), b"k%d" % (step % 50), there.size, flags=flags)
        body = wire.Replicate([_prepare_of(replica, [op])])
        if follow := chance.random() < 0.5:
            data = bytearray(message(Kind.REPLICATE, step, REVISION, body, there.size))
        else:
            source = str(arena.path), arena.size, arena.proof
            body = wire.Replicate(body.prepares, source, [there.offset], [there.version])
            data = bytearray(message(Kind.REPLICATE, step, REVISION, body, 0))
        for _ in range(chance.randint(0, 2)):
            data[chance.randrange(len(data))] = chance.randrange(256)
        sent = bytes(data[: chance.randint(len(data) - 2, len(data))])
        if _offer(link, sent, follow):
            link.peer.receive()
        if step % 20 == 0:
            cluster[B].store.validate()
            cluster[B].replicas.validate()


def _offer(link: Link, sent: bytes, follow: bool) -> bool:
    """Whether they were taken."""
    if not follow:
        return link.take(address_of(memoryview(sent)), len(sent), False) is not None
    landing = link.land(sent)
    if landing is None:
        return False
    values = bytes(landing.left)
    landing.feed(address_of(memoryview(values)), len(values))
    taken = link.take(*landing.message, True)
    landing.close()
    return taken is not None


def _prepare_of(replica: Replica, ops: list[Op]) -> Prepare:
    return Prepare(replica.bucket, replica.synced, replica.applied + 1, replica.last + 1, ops)


# -- the same as by the handlers


@pytest.mark.parametrize("seed", range(8))
def test_a_backup_is_the_same_as_after_the_handlers(seed: int) -> None:
    described = []
    for native in (True, False):
        with ExitStack() as stack:
            cluster = stack.enter_context(
                (Joined if native else Cluster)(stack, arena_bytes=8 * MIB)
            )
            chance, ways = random.Random(seed), random.Random(seed)
            if isinstance(cluster, Joined):
                cluster.pulls = lambda ways=ways: ways.random() < 0.5
            cluster.start(A, B, buckets=range(BUCKETS))
            for _ in range(300):
                _step(cluster, chance)
            cluster.settle()
            described.append(_described(cluster[B]))
            same(cluster)
            if isinstance(cluster, Joined):
                assert cluster.taken > 60
    assert described[0] == described[1], f"seed {seed}"


def _step(cluster: Cluster, chance: random.Random) -> None:
    keys = list({b"%d" % chance.randrange(200) for _ in range(chance.choice((1, 1, 3, 20)))})
    value = bytes(chance.choice((0, 10, 700, 9000)))
    what = chance.random()
    if what < 0.8:
        cluster[A].put(*keys, value=value, write_once=chance.random() < 0.1)
    elif what < 0.9:
        cluster[A].delete(*keys)
    else:
        cluster[A].put(*keys, value=value, ttl_ms=1 << 40)
    if chance.random() < 0.7:
        cluster.replicate()
    if chance.random() < 0.05:
        cluster.tick()


def _described(node: Node) -> Any:
    buckets = {
        number: (
            {k: (o.size, o.stamp, o.options) for k, o in bucket.objects.items()},
            bucket.value_bytes,
            bucket.digest,
        )
        for number, bucket in node.store.buckets.items()
    }
    stats = node.store.stats()
    logs = {b: (r.applied, r.last, list(r.log)) for b, r in node.replicas.by_bucket.items()}
    return buckets, logs, stats.objects, stats.evictable_bytes, stats.counters.puts
