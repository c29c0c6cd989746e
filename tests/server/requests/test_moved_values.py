"""The large values of a moving bucket are received straight into their memory."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import closing
from itertools import count
from random import Random

import pytest
from dataside import DataNode
from msgspec.structs import replace
from nodeside import KIB, LIMITS, MIB, B, Host, leaked_bytes, owned
from rawclient import Greeted
from simulators.memory_device import MemoryDevice
from xxhash import xxh3_64_intdigest

from p2pkv.clock import monotonic
from p2pkv.protocol import wire
from p2pkv.protocol.replica_messages import HARD_PIN, IF_FREE, MAY_WAIT, SyncSession
from p2pkv.protocol.wire import Entry, Kind, Snapshot, Status
from p2pkv.server.replicas.snapshot_receiver import SnapshotReceiver
from p2pkv.server.replicas.snapshot_writer import DISK_TURN_NS, Incoming
from p2pkv.store.arena import Arena
from p2pkv.store.objects import COLD
from p2pkv.store.recovery import Lineage
from p2pkv.store.tier import TierOptions
from p2pkv.testing.waiting import until
from p2pkv.transport.stream import message

SIZE = 300 * KIB
"""Three such values fill the node."""
VALUES = {b"%d" % number: os.urandom(SIZE) for number in range(5)}
KEYS = list(VALUES)


class Learner(DataNode):
    """A node that learns bucket 0 from B."""

    def __init__(self, arena: Arena, **options: object) -> None:
        super().__init__(arena, replace(LIMITS, message_bytes_max=2 * MIB), **options)
        self.host.replicas.adopt({0: owned(B, epoch=2, revision=2)}, monotonic())
        learning = self.server.snapshots = SnapshotReceiver(self.store, self.host.replicas, True)
        self.host.handlers.answer_also(
            {
                Kind.SNAPSHOT: lambda session, body, frames, now: (
                    Kind.SNAPSHOT_ACK,
                    learning.take(body, session.member, frames, now),
                    (),
                )
            }
        )
        self.primary = self.host.sessions.begin(b"n" * 16, B, monotonic())

    def value(self, key: bytes) -> bytes | None:
        item = self.store.find(0, key, monotonic())
        return item and bytes(self.store.value(item))


@pytest.fixture
async def node() -> AsyncIterator[Learner]:
    with Arena.create(MIB, "moved", prefault=True) as arena:
        async with Learner(arena) as node:
            yield node
            assert leaked_bytes(node.store) == 0


def whole(key: bytes, flags: int = 0) -> Entry:
    return Entry(key, SIZE, flags=flags, checksum=xxh3_64_intdigest(VALUES[key]), stamp=7)


async def begin(
    node: Learner, raw: Greeted, seq: int, entries: list[Entry], payload: bytes
) -> None:
    """Sends all of a piece but its last byte, and waits until its first bytes are in the arena."""
    head = message(Kind.SNAPSHOT, seq + 1, 0, Snapshot(0, 2, 1, seq, entries), len(payload))
    await raw.send(head + payload[:-1])
    await until(lambda: payload[:KIB] in bytes(node.store.arena.view), "bytes are in the arena")


async def send(node: Learner, raw: Greeted, seq: int, *entries: Entry) -> wire.SnapshotAck:
    payload = b"".join(
        VALUES[e.key][e.start : e.start + e.piece] if e.piece >= 0 else VALUES[e.key]
        for e in entries
        if e.size > 0
    )
    await begin(node, raw, seq, list(entries), payload)
    await raw.send(payload[-1:])
    return (await raw.receive())[0].body


async def test_values_are_received_in_place_and_keep_their_metadata(node: Learner) -> None:
    timed = Entry(KEYS[1], SIZE, ttl_ms=60_000, stamp=8)
    async with Greeted(node, node.primary) as raw:
        ack = await send(node, raw, 0, whole(KEYS[0], HARD_PIN), Entry(b"gone", -1), timed)
    assert (ack.status, ack.dropped) == (Status.OK, 0)
    assert [node.value(key) for key in KEYS[:2]] == [VALUES[key] for key in KEYS[:2]]
    pinned, expiring = node.store.find_batch([0, 0], KEYS[:2], monotonic())
    assert (pinned.stamp, pinned.flags & HARD_PIN, pinned.expires_at) == (7, HARD_PIN, 0)
    assert expiring.expires_at > monotonic()


async def test_a_full_learner_evicts_for_a_value_before_it_arrives(node: Learner) -> None:
    async with Greeted(node, node.primary) as raw:
        for seq, key in enumerate(KEYS):
            assert not (await send(node, raw, seq, whole(key))).status
            assert node.value(key) == VALUES[key]


async def test_a_piece_may_fit_only_in_part(node: Learner) -> None:
    entries = [*map(whole, KEYS[:3]), whole(KEYS[3], IF_FREE), whole(KEYS[4])]
    async with Greeted(node, node.primary) as raw:
        ack = await send(node, raw, 0, *entries)
    assert (ack.status, ack.dropped) == (Status.OK, 0)
    assert [node.value(key) for key in KEYS] == [
        None,
        *map(VALUES.get, KEYS[1:3]),
        None,
        VALUES[b"4"],
    ]


async def test_the_parts_of_a_value_are_received_in_place(node: Learner) -> None:
    async with Greeted(node, node.primary) as raw:
        for seq, start in enumerate((0, SIZE // 2)):
            part = Entry(KEYS[0], SIZE, start=start, piece=SIZE // 2, stamp=7)
            assert not (await send(node, raw, seq, part)).status
    assert node.value(KEYS[0]) == VALUES[KEYS[0]]


async def test_a_corrupt_value_is_freed(node: Learner) -> None:
    async with Greeted(node, node.primary) as raw:
        ack = await send(node, raw, 0, Entry(KEYS[0], SIZE, checksum=1, stamp=7))
    assert (ack.status, node.store.stats().used_bytes) == (Status.CORRUPT, 0)


async def test_a_piece_whose_connection_breaks_is_freed(node: Learner) -> None:
    async with Greeted(node, node.primary) as raw:
        await begin(node, raw, 0, [whole(KEYS[0])], VALUES[KEYS[0]])
    await until(lambda: not node.store.stats().used_bytes, "the value is freed")


async def test_memory_is_not_reused_while_a_piece_of_an_ended_attempt_arrives(
    node: Learner,
) -> None:
    async with Greeted(node, node.primary) as old, Greeted(node, node.primary) as new:
        await begin(node, old, 0, [whole(KEYS[0])], VALUES[KEYS[0]])
        body = Snapshot(0, 2, 2, 0, [whole(KEYS[1])])
        assert not (await new.ask(Kind.SNAPSHOT, 9, body, VALUES[KEYS[1]])).body.status
        await old.send(b"?")
        assert (await old.receive())[0].body.status == Status.CONFLICT
    assert [node.value(key) for key in KEYS[:2]] == [None, VALUES[KEYS[1]]]


async def test_values_without_memory_go_to_the_disk_with_their_pins() -> None:
    disk = MemoryDevice(Random(1), 16, MIB).open(Host.BUCKETS, monotonic(), 10**18)
    with closing(disk), Arena.create(MIB, "moved", prefault=True) as arena:
        tier = TierOptions(disk, lambda: Lineage("", 0), threaded=False)
        node = Learner(arena, bucket_count=Host.BUCKETS, tier=tier)
        async with node, Greeted(node, node.primary) as raw:
            entries = [whole(KEYS[0], HARD_PIN), *(whole(key, COLD) for key in KEYS[1:])]
            await begin(node, raw, 0, entries, payload := b"".join(VALUES.values()))
            await raw.send(payload[-1:])
            await until(lambda: disk.flush() or disk.count(0) == len(KEYS), "all are written")
            assert (await raw.receive())[0].body.dropped == 0
            blocks = [disk.find(0, key, monotonic()) for key in KEYS]
            assert [block.flags & HARD_PIN for block in blocks] == [HARD_PIN, 0, 0, 0, 0]
            disk.read(blocks, read := [bytearray(SIZE) for _ in KEYS])
            assert read == list(VALUES.values())
            assert leaked_bytes(node.store) == 0
        node.store.close()


def test_a_move_and_a_backlog_of_writes_take_turns_at_the_disk() -> None:
    now, tick = monotonic(), DISK_TURN_NS // 10
    disk = MemoryDevice(Random(1), 16, MIB).open(Host.BUCKETS, now, 10**18)
    with closing(disk), Arena.create(64 * MIB, "moved") as arena:
        options = TierOptions(disk, lambda: Lineage("", 0), "all", threaded=False)
        node = Learner(arena, bucket_count=Host.BUCKETS, tier=options)
        store, numbers = node.store, count()

        def saturate_disk():
            """Returns how many of the node's own values it has begun to write."""
            disk.flush()
            before = disk.metrics().written_blocks
            while store.tier.write(now):
                pass
            return disk.metrics().written_blocks - before

        def put(values):
            keys = [b"own %d" % next(numbers) for _ in range(values)]
            store.commit_batch(store.allocate_batch([1] * values, keys, [SIZE] * values, now), now)

        put(100)
        attempt = Incoming(store, 2, B, SyncSession(2, 1))
        piece, began = Snapshot(2, 2, 1, 0, [whole(KEYS[0], MAY_WAIT)]), now
        put(saturate_disk())
        while attempt.take(piece, [VALUES[KEYS[0]]], now) is Status.DEFERRED:
            now += tick
            assert now - began < 2 * DISK_TURN_NS
            put(saturate_disk())
        assert now > began
        assert disk.find(2, KEYS[0], now)
        now += DISK_TURN_NS
        assert saturate_disk()
        store.close()


async def test_a_value_waits_while_another_snapshots_piece_splits_the_free_memory(
    node: Learner,
) -> None:
    store, attempts = node.store, list[Incoming]()
    attempts += [Incoming(store, b, B, SyncSession(2, 1), False, attempts.copy) for b in (1, 2)]
    [gap] = store.allocate_batch([1], [b"gap"], [350 * KIB], 1)
    first = Snapshot(1, 2, 1, 0, [whole(KEYS[0], MAY_WAIT)])
    placed = attempts[0].place(first.entries, SIZE, 1)
    store.abort_batch([gap])
    second = Snapshot(2, 2, 1, 0, [Entry(b"k", 500 * KIB, flags=MAY_WAIT, stamp=7)])
    assert attempts[1].take(second, [bytes(500 * KIB)], 1) is Status.DEFERRED
    assert attempts[0].take(first, placed, 1) is Status.OK
    placed.end()
    assert attempts[1].take(second, [bytes(500 * KIB)], 1) is Status.OK
    assert all(store.find_batch([1, 2], [KEYS[0], b"k"], 1))
