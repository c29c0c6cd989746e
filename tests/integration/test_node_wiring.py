"""A real node connects its components, and orders its steps, as the safety proofs assume.

The simulator connects the same components by itself, so it cannot find such mistakes.
"""

import asyncio
import os
import time
from types import SimpleNamespace

import pytest
from clusters import PATIENT
from etcd_races import DelayedCall, Metadata, record
from msgspec.structs import replace
from nodeside import stored
from storeside import mapped
from typer.testing import CliRunner

import p2pkv.node
from p2pkv import clock
from p2pkv._native.index import Reader
from p2pkv.cli import app
from p2pkv.clock import monotonic, seconds
from p2pkv.cluster.membership.hot_leases import HOT_LEASE_NS
from p2pkv.cluster.membership.read_leases import grace_ns
from p2pkv.cluster.metadata.authority import EtcdAuthority
from p2pkv.cluster.metadata.disk_board import DiskBoard
from p2pkv.cluster.metadata.etcd_buckets import ChangeOutcome, ChangeResult
from p2pkv.cluster.metadata.records import BucketChange, Versioned, View
from p2pkv.cluster.planning.planner import Planner
from p2pkv.commands import forget
from p2pkv.config import MiB, local
from p2pkv.errors import AuthorityUnavailable
from p2pkv.host.node_lock import HostLock
from p2pkv.node import Node
from p2pkv.protocol import wire
from p2pkv.protocol.replica_messages import Beacon, ControlMessage, encode
from p2pkv.protocol.requests import Reply
from p2pkv.protocol.wire import Kind, Status
from p2pkv.server.background import hot_holder, hot_primary
from p2pkv.server.lifecycle import dead_neighbours, life, rollback_detection, starting
from p2pkv.server.replicas.hot_leasing import HotLeaseGranter
from p2pkv.store import kept_memory
from p2pkv.store.disk.folders import RECEIPT
from p2pkv.testing.waiting import until
from p2pkv.types import Member

A, B = Member("a", 1), Member("b", 1)
ABSENT, ASK = 0, 2
"""The results of ``Reader.exists`` for a missing key, within and after the serving deadline."""
FENCE_NS, RESET_NS = seconds(PATIENT["fence_after_s"]), seconds(PATIENT["reset_after_s"])


@pytest.fixture
async def metadata(etcd):
    async with Metadata(etcd) as metadata:
        yield metadata


@pytest.fixture
def start(monkeypatch, metadata):
    """Starts the node a in a cluster with one bucket, and returns its components."""
    a = SimpleNamespace()

    def capture(name, module, class_name):
        create = getattr(module, class_name)

        def created(*arguments, **options):
            setattr(a, name, create(*arguments, **options))
            return getattr(a, name)

        monkeypatch.setattr(module, class_name, created)

    capture("resources", life, "Resources")
    capture("parts", p2pkv.node, "NodeParts")
    capture("quorum_leases", p2pkv.node, "QuorumLeases")
    capture("replicator", p2pkv.node, "Replicator")
    capture("hot_primary", p2pkv.node, "HotPrimary")

    async def start(**settings):
        if not await metadata.etcd.get(metadata.keys.bucket(0)):
            await metadata.write(record(A))  # The planner would first wait for further nodes.
        settings |= {"bucket_count": 1, "memory_limit_bytes": 4 * MiB, "http_address": "off"}
        config = local(node_id="a", cluster=metadata.cluster, **PATIENT, **settings)
        a.node = Node(replace(config, etcd=metadata.config))
        metadata.push_async_callback(a.node.stop)
        await a.node.start(leave_at_exit=False)
        a.authority, a.store = a.resources.authority, a.resources.store
        a.replicas, a.view = a.parts.replicas, a.parts.cluster_view.view
        return a

    return start


@pytest.fixture
async def a(start):
    return await start()


def set_contact(monkeypatch, contact_ns):
    """Fixes when the session was last alive. Other requests to etcd still get responses."""
    monkeypatch.setattr(EtcdAuthority, "contact_ns", contact_ns)
    return contact_ns


def index_reader(a, ahead_ns=0):
    arena = a.store.arena
    return Reader([mapped(arena.path, arena.size, *arena.index_place, ahead_ns)])


def grants_lease(a, deliver, sender=B):
    deliver(ControlMessage(sender, A, Beacon(1, {})))
    return any(message.grant for message in a.replicas.drain_control_messages())


# -- fencing


async def test_a_fenced_node_serves_no_request_and_grants_no_lease(a, monkeypatch):
    deadline = set_contact(monkeypatch, a.authority.contact_ns - 1) + FENCE_NS
    three = View(nodes=dict.fromkeys("abc", a.view.nodes["a"]), copies=2, meta=a.view.meta)

    def activities(now):
        return [
            not a.parts.handlers.admission.refusals([0], now),
            grants_lease(a, lambda message: a.replicas.take_control_message(message, now)),
            bool(a.quorum_leases.tick(three, now)),
        ]

    assert activities(deadline + 1) == [False] * 3
    assert activities(deadline) == [True] * 3


async def test_the_serving_deadline_of_local_readers_ends_when_the_node_would_be_fenced(a):
    reader = index_reader(a)
    await until(lambda: reader.exists([b"k"])[0] == ABSENT)
    assert index_reader(a, ahead_ns=FENCE_NS).exists([b"k"])[0] == ASK


async def test_a_control_message_of_a_superseded_boot_is_ignored(a, metadata):
    def deliver(message):
        a.replicator.take(encode(message))

    await metadata.etcd.put(metadata.keys.boot("b"), b"2")
    await until(lambda: "b" in a.view.boots)
    assert [grants_lease(a, deliver, Member("b", boot)) for boot in (1, 2)] == [False, True]


async def test_an_absent_replica_becomes_a_voter(a, metadata):
    async def has_voters(names):
        return await a.authority.voters.read(A) == set(names)

    await until(lambda: has_voters("a"))
    await metadata.write(record(B, epoch=2))
    await until(lambda: has_voters("ab"))


async def test_the_planner_does_not_take_a_missing_session_for_proof_of_fencing(
    a, metadata, monkeypatch
):
    rounds, step = [], Planner.step

    def observed_step(planner, view, live, lost, *rest):
        if B in planner.holders:
            rounds.append(set(lost))
        return step(planner, view, live, lost, *rest)

    monkeypatch.setattr(Planner, "step", observed_step)
    await metadata.write(record(B, epoch=2))
    await until(lambda: a.parts.planner.wake() or rounds)
    assert not any(rounds)


# -- replication


async def test_a_write_is_rejected_below_the_clusters_min_in_sync(start):
    a = await start(replication_factor=2, min_in_sync=2)
    assert a.replicas.status(0, monotonic()) is Status.OK
    assert not a.replicas.get(0).log.writable


async def test_a_proposal_with_an_unknown_outcome_stays_pending_and_is_retried(a, metadata):
    replica = a.replicas.get(0)
    await metadata.write(record(A, B, epoch=2))
    await until(lambda: B in replica.followers)
    metadata.clients[0].watching.clear()
    first = DelayedCall(a.authority, "update_buckets")
    a.replicas.suspect(B)
    await first.reached()
    pending, second = replica.proposing, DelayedCall(a.authority, "update_buckets")
    first.release([ChangeOutcome(0, ChangeResult.UNKNOWN)])
    await second.reached()
    assert replica.proposing is pending
    assert second.arguments == first.arguments
    second.release()
    await until(lambda: replica.proposing is not pending)
    assert B not in replica.followers, "the result applies before the watch reports it"


# -- etcd loses data


@pytest.mark.parametrize("is_stale", [False, True])
async def test_only_a_node_that_may_have_missed_a_reset_rejects_provisional_records(
    a, metadata, monkeypatch, is_stale
):
    set_contact(monkeypatch, monotonic() - is_stale * RESET_NS)
    DelayedCall(a.authority, "update_buckets")
    await metadata.lose_data(a.view)
    assert a.replicas.get(0).provisional
    assert a.replicas.get(0).is_led_by(A, 1) != is_stale


async def test_a_written_back_record_lists_the_members_of_a_pending_proposal(a, metadata):
    replica, write_back = a.replicas.get(0), DelayedCall(a.authority, "update_buckets")
    replica.proposing = BucketChange(0, replica.revision, record(A, B))
    await metadata.lose_data(a.view)
    await write_back.reached()
    [[change]] = write_back.arguments
    assert change.record.in_sync == (A, B)


async def test_a_gap_in_the_watch_restarts_the_proof_that_a_node_is_lost(a, metadata):
    read = DelayedCall(a.authority.voters, "read", response=True)
    await metadata.write(record(B, epoch=2))
    await read.reached()
    again = DelayedCall(a.authority.voters, "read")
    read.release()
    await metadata.lose_data(a.view)
    await again.reached()
    assert a.parts.fencing.unread_voters() == [B]


async def test_the_store_learns_of_a_new_history_and_of_a_restore(start, metadata, monkeypatch):
    calls, open_store = [], starting.open_store
    monkeypatch.setattr(starting, "open_store", lambda *a: calls.append(a) or open_store(*a))
    a = await start()
    [(*_, lineage)] = calls
    first = lineage()
    await metadata.lose_data(a.view)
    second = lineage()
    monkeypatch.setattr(EtcdAuthority, "restored", 7)
    assert first != second != lineage()


# -- receipts


async def receipt_in_etcd(metadata):
    return (await DiskBoard(metadata.etcd, metadata.cluster).trust_records("a")).receipt


async def new_detector(a, view, adopted=None):
    board = a.authority.disks
    trust_records = await board.trust_records("a")
    return rollback_detection.RollbackDetector(
        a.node.config, board, a.store, view, trust_records, adopted
    )


async def test_a_node_takes_receipts_at_start_and_stop_and_keeps_the_last(start, metadata):
    a = await start(on_stop="keep")
    try:
        at_start = await until(lambda: receipt_in_etcd(metadata))
    finally:
        await a.node.stop()
        [path] = [file.path for file in kept_memory.find_all() if file.cluster == metadata.cluster]
        kept = kept_memory.describe(path)
        kept_memory.free(path)
    assert at_start < kept.receipt == await receipt_in_etcd(metadata)


async def test_a_node_saves_its_last_receipt_on_its_disk(start, metadata, tmp_path):
    a = await start(disk_path=[str(tmp_path)], disk_limit=256 * MiB)
    await a.node.stop()
    saved = int.from_bytes((tmp_path / RECEIPT).read_bytes(), "little")
    assert saved == await receipt_in_etcd(metadata) > 0


async def test_the_receipt_of_adopted_memory_stays_until_the_next_one(a):
    assert (await new_detector(a, a.view, adopted=SimpleNamespace(receipt=7))).last == 7


async def test_a_receipt_is_taken_after_a_record_change_and_periodically_after_puts(
    a, metadata, monkeypatch
):
    view, paused = View(buckets=dict(a.view.buckets)), asyncio.Barrier(2)
    detector, now = await new_detector(a, view), monotonic()
    monkeypatch.setattr(rollback_detection, "clock", SimpleNamespace(monotonic=lambda: now))

    async def two_waits(_=None):
        await paused.wait()
        await paused.wait()

    async def takes_receipt():
        before = detector.last
        await two_waits()  # The detector leaves its pause, and enters the next.
        return detector.last > before

    await metadata.spawn(detector.run(view, two_waits))
    await paused.wait()
    view.buckets[0] = Versioned(record(A, epoch=2), a.view.revision + 1)
    assert await takes_receipt()
    now += 2 * rollback_detection.WRITING_NS
    assert not await takes_receipt()
    stored(a.store, b"k")
    assert await takes_receipt()


async def test_a_receipt_does_not_cover_an_epoch_that_began_during_its_request(a, metadata):
    view = View(buckets=dict(a.view.buckets))
    detector = await new_detector(a, view)
    request = DelayedCall(a.authority.disks, "new_receipt", response=True)
    taking = await metadata.spawn(detector.take(view))
    await request.reached()
    view.buckets[0] = Versioned(record(A, epoch=2), a.view.revision + 1)
    request.release()
    await taking
    detector.taint_uncovered(a.view)
    assert 0 in a.store.dormant.notes
    detector.taint_uncovered(view)
    assert 0 not in a.store.dormant.notes


# -- hot-copy leases


def skip_sleeps(monkeypatch, module, observe):
    """Returns a list that gets the nanoseconds of each sleep, and what ``observe`` saw in it."""
    sleeps, loop = [], asyncio.get_running_loop()

    async def sleep(duration_s):
        sleeps.append((seconds(duration_s), await observe()))

    def sleep_in_thread(duration_s):
        asyncio.run_coroutine_threadsafe(sleep(duration_s), loop).result()

    for library, fake in (asyncio, sleep), (time, sleep_in_thread):
        replaced = SimpleNamespace(**vars(library) | {"sleep": fake})
        monkeypatch.setattr(module, library.__name__, replaced, raising=False)
    return sleeps


def slept_ns(sleeps, node, boot):
    """Returns how long the sleeps lasted while etcd had this boot number."""
    return sum(duration for duration, view in sleeps if view.boots[node] == boot)


async def test_forget_waits_for_hot_copy_leases_before_it_writes_to_etcd(a, metadata, monkeypatch):
    await metadata.etcd.put(metadata.keys.boot("b"), b"1")
    sleeps = skip_sleeps(monkeypatch, forget, metadata.read)
    where = f"--cluster={metadata.cluster}", f"--etcd-endpoints={metadata.config.endpoints[0]}"
    result = await asyncio.to_thread(CliRunner().invoke, app, ["forget", "b", "--yes", *where])
    assert (result.exit_code, (await metadata.read()).boots["b"]) == (0, 2)
    assert slept_ns(sleeps, "b", boot=1) >= grace_ns(HOT_LEASE_NS)


async def test_a_dead_local_node_is_forgotten_only_after_its_hot_copy_leases(
    a, metadata, monkeypatch, tmp_path
):
    await metadata.etcd.put(metadata.keys.boot("b"), b"1")
    lock = HostLock.acquire("c", "a", tmp_path)
    metadata.callback(lock.release)
    (unlocked := tmp_path / ".p2pkv.c.b.lock").touch()
    os.link(unlocked, f"{unlocked}.1")
    monkeypatch.setattr(dead_neighbours, "remove_stale", lambda: None)  # It sweeps /dev/shm.
    sleeps = skip_sleeps(monkeypatch, dead_neighbours, metadata.read)
    job = dead_neighbours.forget_dead_neighbours(a.authority, a.view, lock, asyncio.sleep)
    await metadata.spawn(job)
    await until(lambda: a.view.boots.get("b") == 2)
    assert slept_ns(sleeps, "b", boot=1) >= grace_ns(HOT_LEASE_NS)


async def test_a_dead_local_node_is_forgotten_after_an_etcd_outage_with_one_warning(
    a, metadata, monkeypatch, tmp_path, caplog
):
    async def forget_boot(member):
        if len(pauses) < 3:
            raise AuthorityUnavailable("etcd is down")
        return await a.authority.forget_boot(member)

    async def pause(duration_s):
        pauses.append(duration_s)
        if len(pauses) > 3:
            raise StopAsyncIteration

    await metadata.etcd.put(metadata.keys.boot("b"), b"1")
    lock, pauses = HostLock.acquire("c", "a", tmp_path), []
    metadata.callback(lock.release)
    (unlocked := tmp_path / ".p2pkv.c.b.lock").touch()
    os.link(unlocked, f"{unlocked}.1")
    monkeypatch.setattr(dead_neighbours, "remove_stale", lambda: None)
    skip_sleeps(monkeypatch, dead_neighbours, metadata.read)
    authority = SimpleNamespace(forget_boot=forget_boot)
    with pytest.raises(StopAsyncIteration):
        await dead_neighbours.forget_dead_neighbours(authority, a.view, lock, pause)
    assert (await metadata.read()).boots["b"] == 2
    assert len(set(pauses[:3])) == 3, "the retries have jitter"
    assert [r.levelname for r in caplog.records if "etcd is down" in r.message] == ["WARNING"]


async def test_a_local_node_that_starts_and_dies_between_two_checks_is_forgotten(
    a, metadata, monkeypatch, tmp_path
):
    async def pause(_):
        if (boot := (await metadata.read()).boots.get("b")) is not None:
            raise StopAsyncIteration(boot)
        (unlocked := tmp_path / ".p2pkv.c.b.lock").touch()
        os.link(unlocked, f"{unlocked}.1")
        await metadata.etcd.put(metadata.keys.boot("b"), b"1")
        await until(lambda: "b" in a.view.boots)

    lock = HostLock.acquire("c", "a", tmp_path)
    metadata.callback(lock.release)
    monkeypatch.setattr(dead_neighbours, "remove_stale", lambda: None)
    skip_sleeps(monkeypatch, dead_neighbours, metadata.read)
    with pytest.raises(StopAsyncIteration, match="2"):
        await dead_neighbours.forget_dead_neighbours(a.authority, a.view, lock, pause)


async def test_a_crashed_primary_registers_again_only_after_its_hot_copy_leases(
    start, metadata, monkeypatch
):
    for node in "ab":
        await metadata.etcd.put(metadata.keys.boot(node), b"1")
    sleeps, crashed = skip_sleeps(monkeypatch, starting, metadata.read), monotonic()
    stopped = SimpleNamespace(**vars(clock) | {"monotonic": lambda: crashed})
    monkeypatch.setattr(starting, "clock", stopped)
    await start()
    assert slept_ns(sleeps, "a", boot=1) >= grace_ns(HOT_LEASE_NS)


async def test_a_stopping_node_stops_serving_and_deregisters_only_after_its_hot_copy_leases(
    a, metadata, monkeypatch
):
    async def observe():
        return reader.exists([b"k"])[0], set((await metadata.read()).nodes)

    reader, now = index_reader(a), monotonic()
    await until(lambda: reader.exists([b"k"])[0] == ABSENT)
    monkeypatch.setattr(hot_primary, "monotonic", lambda: now)
    lease_ns = a.replicas.hot_leases.grant(0, b"k", now + FENCE_NS, now)
    sleeps = skip_sleeps(monkeypatch, hot_primary, observe)
    await a.node.stop()
    assert sum(duration for duration, seen in sleeps if seen == (ASK, {"a"})) >= lease_ns > 0


async def test_a_hot_copy_lease_ends_before_the_primarys_etcd_session(a, metadata, monkeypatch):
    now, limits = monotonic(), []
    set_contact(monkeypatch, now - seconds(metadata.config.session_ttl_s))
    monkeypatch.setattr(HotLeaseGranter, "grant", lambda _, keys, end, now: limits.append(end))
    a.hot_primary._peers[B] = SimpleNamespace()
    a.hot_primary.handlers[Kind.RENEW_HOT](
        SimpleNamespace(member=B), wire.RenewHot({}, []), (), now
    )
    assert limits[0] <= now


async def test_a_holder_measures_a_hot_copy_lease_from_its_request(a, metadata, monkeypatch):
    starts, driver = [], SimpleNamespace(exchange=None)
    monkeypatch.setattr(hot_holder.Holder, "take", lambda _, asked, __: starts.append(asked.at_ns))
    request = DelayedCall(driver, "exchange")
    holder = hot_holder.HotHolder(a.store, SimpleNamespace(endpoint=str), driver, lambda _: 0)
    holder.handlers[Kind.OFFER_HOT](SimpleNamespace(member=B), wire.OfferHot(True), (), 0)
    await metadata.spawn(holder.run())
    await request.reached()
    in_transit, lease = monotonic(), wire.HotLease(b"k", 1, 1, 0, HOT_LEASE_NS)
    DelayedCall(driver, "exchange")
    request.release([Reply(Kind.HOT_LEASES, wire.HotLeaseList([lease]), ())])
    assert (await until(lambda: starts))[0] <= in_transit
