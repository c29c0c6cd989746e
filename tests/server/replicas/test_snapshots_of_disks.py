"""A bucket is copied between nodes that have more values than memory."""

from contextlib import ExitStack, closing, suppress
from random import Random
from types import SimpleNamespace

import pytest
from nodeside import A, B
from simulators.memory_device import MemoryDevice
from storeside import KIB, PAGE, Keyed, S, named

from p2pkv.protocol import wire
from p2pkv.protocol.replica_messages import HARD_PIN, IF_FREE, PIN_FOLLOWS, SyncSession
from p2pkv.protocol.requests import Exchange, Reply
from p2pkv.protocol.tenants import Tenant, Tenants, prefix_of
from p2pkv.protocol.wire import Entry, Kind, Snapshot, Status
from p2pkv.replication import Copy
from p2pkv.server.lifecycle.draining import LeftBehind
from p2pkv.server.replicas.snapshot_writer import Incoming
from p2pkv.server.replicas.snapshots import OutgoingSnapshot, Wait
from p2pkv.store.disk.blocks import Block
from p2pkv.store.objects import COLD
from p2pkv.store.recovery import Lineage
from p2pkv.store.tier import TierOptions

SESSION = SyncSession(1, 1)
PREFIX = prefix_of(1, b"aaaaa")


@pytest.fixture
def kv():
    """Has memory for 16 values, and a disk for about a thousand."""
    disk = MemoryDevice(Random(1), 32, 128 * KIB).open(1, S, 10**18)
    with ExitStack() as stack:
        stack.enter_context(closing(disk))
        tier = TierOptions(disk, lambda: Lineage("", 0), threaded=False)
        yield stack.enter_context(Keyed(64 * KIB, tier=tier))


def receive(kv, keys, flags):
    incoming = Incoming(kv.store, 0, A, SESSION)
    for seq, key in enumerate(keys):
        piece = Snapshot(0, 1, 1, seq, [Entry(key, PAGE, flags=flags, stamp=1)])
        assert incoming.take(piece, [bytes(PAGE)], kv.now) is Status.OK
        kv.store.tier.disk.work(kv.now)
    return incoming


@pytest.mark.parametrize(("flags", "in_memory"), [(0, False), (PIN_FOLLOWS, True)])
def test_a_value_whose_pin_follows_evicts_for_memory_beside_a_disk(kv, flags, in_memory):
    kv.fill(named(range(16)))
    receive(kv, [b"moved"], flags)
    [found] = kv.store.presence([0], [b"moved"], kv.now)
    assert found.on_disk != in_memory


@pytest.mark.parametrize("flags", [0, COLD])
def test_values_beyond_a_tenants_share_of_the_disk_count_as_dropped(kv, flags):
    tenant = Tenant(name="a", prefix=PREFIX, memory_min=0.5, disk_max=0.25)
    kv.store.set_tenants(Tenants(present=(tenant,)))
    keys = [PREFIX + key for key in named(range(400))]
    dropped = receive(kv, keys, flags).dropped
    found = kv.store.presence([0] * len(keys), keys, kv.now)
    assert dropped == pytest.approx(len(keys) - 1_000_000 // (4 * KIB), abs=16)
    assert found[-1], "a share keeps what was written last, as a whole disk does"


def test_a_hard_pinned_block_is_sent_although_others_have_no_time_or_room(kv):
    disk, sent = kv.store.tier.disk, []
    for key, flags in (b"plain", 0), (b"pinned", HARD_PIN):
        disk.write(Block(key, 0, 1, 1, flags), b"v", kv.now)
    disk.flush()
    replica = SimpleNamespace(
        copying=SimpleNamespace(session=SESSION, taken_back=False), record=None
    )
    outgoing = OutgoingSnapshot(
        kv.store, replica, Copy(0, B, SESSION), 1 << 40, has_time_for_disk=lambda *_: False
    )
    steps, result = outgoing.run(lambda: kv.now), None
    with suppress(StopIteration):
        while True:
            effect, result = steps.send(result), 0
            if isinstance(effect, Wait):
                result = effect.call()
            elif isinstance(effect, Exchange):
                body = effect.requests[0].body
                sent += body.entries
                result = [Reply(Kind.SNAPSHOT_ACK, wire.SnapshotAck(0, 1, body.seq, 0), (), 0)]
    assert [(e.key, e.flags & (HARD_PIN | IF_FREE | COLD)) for e in sent] == [(b"pinned", HARD_PIN)]
    assert outgoing.dropped == 1


def test_a_draining_node_rewrites_no_hard_pinned_value(kv):
    tier = kv.store.tier
    view = SimpleNamespace(me=A, view=SimpleNamespace(buckets={}, nodes={}))
    left_behind = LeftBehind(view, kv.store, lambda _: True, SimpleNamespace(reset=lambda: None))

    def is_written():
        kv.store.reap(kv.now)
        while tier.write(kv.now):
            pass
        return tier.disk.invalidate(0, b"pinned")

    kv.put(b"pinned", flags=HARD_PIN)
    assert is_written()
    for is_draining in True, False:
        view.view.nodes[A.node] = SimpleNamespace(draining=is_draining)
        left_behind.follow_record()
        assert is_written() != is_draining
