"""What a store with a disk tells routers, and those who ask how much memory is worth it."""

from contextlib import closing, suppress
from random import Random
from types import SimpleNamespace

import pytest
from simulators.memory_device import MemoryDevice
from storeside import KIB, PAGE, Keyed, S, named

from p2pkv.clock import monotonic
from p2pkv.protocol import wire
from p2pkv.protocol.replica_messages import SyncSession
from p2pkv.protocol.requests import Exchange, Pause, Reply
from p2pkv.protocol.wire import Kind
from p2pkv.replication import Copy
from p2pkv.server.replicas.snapshots import CutOver, OutgoingSnapshot
from p2pkv.store.digests import key_hash
from p2pkv.store.disk.blocks import Block
from p2pkv.store.disk.folders import open_disk
from p2pkv.store.miss_ratio_curve import PRESENT
from p2pkv.store.recovery import Lineage
from p2pkv.store.store import ALL
from p2pkv.store.tier import TierOptions
from p2pkv.testing.waiting import wait_for
from p2pkv.types import Member

FIT = 64


class Tiered(Keyed):
    def __init__(self):
        self.device = MemoryDevice(Random(1), 8, 128 * KIB)
        self.disk = self.device.open(1, S, 10**18)
        tier = TierOptions(self.disk, lambda: Lineage("", 0), "all", threaded=False)
        super().__init__(FIT * 4 * KIB, tier=tier)
        self.position = self.store.removals(None, 0).position

    def work(self):
        self.disk.work(self.now)
        self.store.tier.loads.finish(self.now)

    def save(self, keys):
        for key in keys:
            self.now += 1
            self.put(key)
            self.store.tier.write(self.now)
            self.work()

    def gone(self, keys):
        there = self.store.presence(*self.at(keys), self.now)
        return {key_hash(key) for key, found in zip(keys, there, strict=True) if not found}

    def removed(self):
        told = self.store.removals(self.position, ALL)
        self.position = told.position
        return told.hashes


@pytest.fixture
def kv():
    made = Tiered()
    with closing(made.disk), made:
        yield made


def test_a_key_is_removed_when_it_leaves_the_disk_and_not_before(kv):
    kv.save(keys := named(range(2 * FIT)))
    assert kv.missing(keys)
    assert kv.removed() == []
    kv.save(named(range(3 * FIT), "more"))
    assert set() < kv.gone(keys) == set(kv.removed())
    assert kv.removed() == []


def test_a_deleted_range_is_removed_from_the_disk_too(kv):
    kv.save(keys := named(range(2 * FIT)))
    kv.store.delete_range(0, b"k1", kv.now)
    kv.work()
    assert set() < kv.gone(keys) == set(kv.removed())


def test_a_disk_failure_causes_one_gap_in_the_removal_log(kv):
    kv.save(keys := named(range(2 * FIT)))
    kv.now += 100 * S  # the bucket is clean, so a void writes
    kv.work()
    kv.device.fail(0, "enospc")
    kv.delete(keys[0])
    assert kv.disk.metrics().error
    assert [kv.removed(), kv.removed()] == [None, []]


def test_a_value_from_disk_is_a_hit_only_with_more_memory(kv):
    kv.save(keys := named(range(int(1.6 * FIT))))
    for key in keys:
        kv.now += S
        kv.store.tier.loads.ask({(0, key): PAGE}, None, kv.now)
        kv.work()
        assert kv.get(key)
    curve = kv.store.curve(kv.now)
    rates = [curve.found[int(f * PRESENT)] / curve.asked for f in (0.5, 1, 1.5, 1.75, 4)]
    assert rates == pytest.approx([0, 0, 0, 0.5, 0.5], abs=0.01)
    assert curve.loaded / curve.asked == pytest.approx(0.5, abs=0.01)


def test_shutdown_rewrites_a_value_that_is_in_memory_but_was_evicted_from_disk(
    tmp_path, monkeypatch
):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with closing(open_disk([tmp_path], 256 * KIB, cluster="c", node_id="n", buckets=1)) as disk:
        with Keyed(tier=TierOptions(disk, lambda: Lineage("", 0))) as kv:
            kv.put(b"kept")
            wait_for(lambda: disk.count(0), "it is written")
            while disk.find(0, b"kept", monotonic()):
                disk.write(Block(b"other", 0, monotonic(), 40 * KIB), bytes(40 * KIB), monotonic())
                disk.flush()
        assert disk.find(0, b"kept", monotonic())


def test_a_range_delete_of_an_offered_value_reaches_the_learner():
    """The value leaves for the disk meanwhile, so the store cannot name it among the changes."""
    session, kept = SyncSession(2, 1), set()
    replica = SimpleNamespace(
        copying=SimpleNamespace(session=session, taken_back=False), record=None
    )
    replica.note_arrival = lambda *_: None

    def answer(request):
        body = request.body
        if request.kind == Kind.OFFER_VALUES:
            kept.update(entry.key for entry in body.entries)
            kv.save(named(range(70), "victims' successor"))
            assert kv.find(b"victim") == [None]
            kv.store.delete_range(0, b"vic", kv.now)
            return Reply(Kind.STATUSES, wire.Statuses(bytes(len(body.entries))), (), 0)
        kept.difference_update(entry.key for entry in body.entries if entry.size < 0)
        return Reply(Kind.SNAPSHOT_ACK, wire.SnapshotAck(0, body.nonce, body.seq, 0), (), 0)

    kv = Tiered()
    with closing(kv.disk), kv, suppress(StopIteration):
        kv.save([b"victim"])
        copy = Copy(0, Member("learner", 2), session)
        steps = OutgoingSnapshot(
            kv.store, replica, copy, 1 << 40, abilities=lambda _: wire.Abilities(dormant=1)
        ).run(lambda: kv.now)
        effect = next(steps)
        while True:
            effect = steps.send([answer(*effect.requests)] if isinstance(effect, Exchange) else ())
    assert not kept


@pytest.mark.parametrize("deleted_at", [Pause, CutOver])
def test_a_range_delete_is_sent_before_the_cutover_if_possible_and_counts_as_progress(
    kv, deleted_at
):
    session, events, answer = SyncSession(2, 1), [], None
    replica = SimpleNamespace(
        copying=SimpleNamespace(session=session, taken_back=False), record=None
    )
    replica.note_arrival = lambda *_: events.append("page")
    kv.save([b"victim"])
    copy = Copy(0, Member("learner", 2), session)
    steps = OutgoingSnapshot(kv.store, replica, copy, KIB).run(lambda: kv.now)
    with suppress(StopIteration):
        while True:
            effect, answer = steps.send(answer), ()
            if isinstance(effect, deleted_at) and not kv.gone([b"victim"]):
                kv.store.delete_range(0, b"vic", kv.now)
            if isinstance(effect, CutOver):
                events.append("cut")
            if isinstance(effect, Exchange):
                ack = wire.SnapshotAck(0, session.nonce, effect.requests[0].body.seq, 0)
                answer = [Reply(Kind.SNAPSHOT_ACK, ack, (), 0)]
    assert events == (["page", "cut"] if deleted_at is Pause else ["cut", "page"])


def test_neither_memory_nor_disk_shows_a_bucket_that_waits_for_its_reset(kv):
    kv.save(keys := named(range(2 * FIT)))
    backlog = kv.store.backlog
    backlog.call_soon = lambda _: None
    backlog.add(0, (backlog.values_max for _ in range(2)))
    assert not kv.gone(keys)
    kv.store.keep_write_once(0, 5)
    assert len(kv.gone(keys)) == len(keys)
