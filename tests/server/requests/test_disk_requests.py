"""Handlers over a real store and disk, whose reads are done only when the test says so."""

import asyncio
from array import array
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from random import Random

import pytest
from dataside import DataNode
from msgspec.structs import replace
from nodeside import KIB, A, B, Host, S, answered, batches, flat, leaked_bytes, owned
from rawclient import Greeted
from simulators.memory_device import MemoryDevice
from storeside import mapped
from tiered import FIRST, MEMORY, Tiered, value_of
from xxhash import xxh3_64_intdigest

from p2pkv import ring
from p2pkv._native.index import Reader
from p2pkv.calls.operations.routing import NOT_IN_MEMORY, THERE
from p2pkv.clock import monotonic
from p2pkv.protocol import wire
from p2pkv.protocol.replica_messages import BATCH, WRITE_ONCE, SyncSession
from p2pkv.protocol.wire import Kind, PutOptions, Status
from p2pkv.server.replicas.snapshot_receiver import SnapshotReceiver
from p2pkv.store import prefetches, recovery
from p2pkv.store.arena import Arena
from p2pkv.store.disk.blocks import Block, WriteOutcome
from p2pkv.store.objects import RemovalReason
from p2pkv.store.recovery import Lineage
from p2pkv.store.tier import TierOptions
from p2pkv.testing.waiting import until

OK, MISS = Status.OK, Status.MISS


@pytest.fixture
def host(request):
    with Arena.create(MEMORY, prefault=True) as arena:
        host = Tiered(arena, getattr(request, "param", "all"))
        yield host
        host.work()
        host.store.validate()
        assert leaked_bytes(host.store) == 0
        host.store.close()
        host.disk.close()


async def test_a_prefetch_and_two_readers_cause_one_read(host):
    host.stow({b"k": b"value", b"behind": b"a hole"})
    match = host.begin(Kind.MATCH, wire.Exists([b"k", b"none", b"behind"], prefetch=True))
    assert match.response[1] == wire.Matched(1, MISS)
    assert host.store.stats().allocated == 1
    gets = [host.begin(Kind.GET, wire.Get([b"k"])) for _ in range(2)]
    host.work()
    assert [value_of(get.response) for get in gets] == [b"value"] * 2
    assert (host.disk.metrics().read_blocks, host.store.tier.loads.joined) == (1, 2)


async def test_a_bounded_get_reports_the_sizes_of_the_values_that_it_leaves_out(host):
    host.stow({b"disk": bytes(7)})
    host.put({b"a": b"aaa", b"large": bytes(9), b"b": b"bb", b"c": b"c"})
    keys = [b"a", b"disk", b"large", b"b", b"c", b"none"]
    _, body, payload = host.begin(Kind.GET, wire.Get(keys, bytes_max=5, defers_loads=True)).response
    assert list(body.statuses) == [OK, Status.ON_DISK, Status.DEFERRED, OK, Status.DEFERRED, MISS]
    assert (body.totals, b"".join(flat(payload))) == ([3, 7, 9, 2, 1, 0], b"aaabb")
    assert host.store.tier.loads.idle
    assert host.store.stats().counters.hits == 2


@pytest.mark.parametrize("change", ["put", "delete", "range"])
async def test_a_write_wins_against_an_in_flight_disk_read(host, change):
    host.stow({b"k": b"old"})
    get = host.begin(Kind.GET, wire.Get([b"k"]))
    host.disk.work(host.now)
    if change == "put":
        host.put({b"k": b"new"})
    elif change == "delete":
        assert host.statuses(Kind.DELETE, wire.Delete([b"k"])) == []
    else:
        host.store.delete_range(ring.bucket_of(b"k", host.BUCKETS), b"k", host.now)
    host.work()
    host.evict()
    assert value_of(get.response) == host.read(b"k") == (b"new" if change == "put" else MISS)


async def test_conditional_puts_see_values_on_disk_without_reading_them(host):
    host.stow({b"plain": b"1"})
    host.stow({b"once": b"1"}, wire.ONCE)
    for key, options in (b"plain", PutOptions(if_absent=True)), (b"once", wire.PLAIN):
        assert host.statuses(Kind.PUT, wire.Put([key], [1], options), [b"2"]) == [Status.EXISTS]
    host.put({b"once": b"1"}, wire.ONCE)
    assert host.store.stats().objects == host.disk.metrics().read_blocks == 0


async def test_pin_loads_the_value(host):
    host.stow({b"pinned": b"1"})
    assert host.done(Kind.PIN, wire.Pin([b"pinned"], 1000))[1].statuses == b""
    assert host.store.stats().hard_pinned == 1


@pytest.mark.parametrize("place", ["disk", "memory", "being loaded"])
async def test_expire_neither_reads_nor_rewrites_the_value(host, place):
    host.stow({b"k": b"value"}, PutOptions(ttl_ms=60_000))
    if place != "disk":
        read = host.begin(Kind.GET, wire.Get([b"k"]))
        host.work() if place == "memory" else host.disk.work(host.now)
    before = host.disk.metrics()
    assert host.done(Kind.EXPIRE, wire.Expire([b"k"], 3_600_000))[1].statuses == b""
    assert place == "disk" or value_of(read.response) == b"value"
    host.store.tier.write(host.now)
    host.evict()
    after = host.disk.metrics()
    assert (after.written_blocks, after.read_blocks) == (before.written_blocks, before.read_blocks)
    host.now += 3599 * S
    assert host.has(b"k")
    host.now += 2 * S
    assert not host.has(b"k")


async def test_a_value_that_is_loaded_meanwhile_gets_the_shortened_ttl(host):
    host.stow({b"k": b"value"})
    host.begin(Kind.GET, wire.Get([b"k"]))
    host.disk.work(host.now)
    host.done(Kind.EXPIRE, wire.Expire([b"k"], 1000))
    assert host.store.stats().objects == 1
    host.now += 2 * S
    assert not host.has(b"k")


async def test_a_block_has_its_values_hard_pin_until_unpin(host):
    bucket = ring.bucket_of(b"k", host.BUCKETS)
    host.put({b"k": b"value"}, PutOptions(hard_pin=True))
    host.store.tier.write(host.now)
    assert [block.key for block in host.disk.pinned_blocks(bucket, host.now)] == [b"k"]
    host.done(Kind.UNPIN, wire.Unpin([b"k"]))
    host.evict()
    assert (host.disk.count_pinned(bucket), host.disk.metrics().written_blocks) == (0, 1)
    assert host.read(b"k") == b"value"
    assert host.store.stats().hard_pinned == 0


async def test_a_wrapping_disk_keeps_the_blocks_of_hard_pinned_values(host):
    host.put({b"pinned": b"value"}, PutOptions(hard_pin=True))
    for number in range(400):
        host.put({b"%d" % number: bytes(20 * KIB)})
        host.store.reap(host.now)
        while host.store.tier.write(host.now):
            host.work()
        assert host.disk.find(ring.bucket_of(b"pinned", host.BUCKETS), b"pinned", host.now)
    assert host.disk.metrics().evicted > 100
    assert host.disk.metrics().rewritten <= 4


async def test_a_scan_sees_a_key_that_is_loaded_while_the_disk_is_listed(host, monkeypatch):
    host.stow({b"k": b"value"})
    listing = Future()
    monkeypatch.setattr(host.store.tier.threads, "submit", lambda job: listing)
    page = asyncio.get_running_loop().create_future()
    bucket = ring.bucket_of(b"k", host.BUCKETS)
    host.begin(Kind.SCAN, wire.Scan(buckets=[bucket], prefix=b"", after=b"", limit=9)).then(
        page.set_result
    )
    host.read(b"k")
    host.disk.invalidate(bucket, b"k")
    listing.set_result(list(host.disk.blocks([bucket], host.now)))
    assert (await page)[1] == wire.Page([b"k"], [5], 1, OK)


async def test_a_write_that_waits_for_the_disk_can_be_cancelled(host):
    host.stow({b"k": b"1"})
    host.begin(Kind.PIN, wire.Pin([b"k"], 1000))
    host.sessions.cancel(host.session.id, [host.requests], host.now)
    host.work()
    assert host.store.stats().hard_pinned == 0


async def test_a_disk_read_that_would_exceed_its_deadline_misses_immediately(host, monkeypatch):
    keys = [b"a", b"b"]
    host.stow(dict.fromkeys(keys, bytes(10)))
    monkeypatch.setattr(host.disk, "estimate_ns", lambda size: size * 10**6)
    assert host.begin(Kind.MATCH, wire.Exists(keys, within_ms=15)).response[1].count == 1
    exists = host.begin(Kind.EXISTS, wire.Exists(keys, within_ms=15))
    assert list(exists.response[1].statuses) == [OK, MISS]
    deferring = host.begin(Kind.EXISTS, wire.Exists(keys, True, True, 15, True, True))
    assert list(deferring.response[1].statuses) == [Status.ON_DISK, MISS]
    assert value_of(host.begin(Kind.GET, wire.Get(keys, within_ms=5)).response) == MISS
    host.work()
    assert host.find(b"a"), "an idle disk brings it for the next time"


async def test_a_disk_that_hangs_makes_a_miss(host):
    host.stow({b"k": b"1"})
    answer = asyncio.get_running_loop().create_future()
    host.begin(Kind.GET, wire.Get([b"k"], within_ms=50)).then(answer.set_result)
    assert not answer.done()
    assert value_of(await answer) == MISS


async def test_a_get_has_priority_over_prefetches_and_timed_out_gets(host):
    keys = [b"%d" % n for n in range(5)]
    for key in keys:
        host.stow({key: bytes(MEMORY // 4)})
    for key in keys[:3]:
        host.begin(Kind.EXISTS, wire.Exists([key], prefetch=True))
    given_up = asyncio.get_running_loop().create_future()
    host.begin(Kind.GET, wire.Get([keys[3]], within_ms=5)).then(given_up.set_result)
    await given_up
    get = host.begin(Kind.GET, wire.Get([keys[4]]))
    host.work()
    host.work()
    assert value_of(get.response) == bytes(MEMORY // 4)
    host.work()
    assert host.store.tier.loads.idle
    assert [key for key in keys if not host.find(key)] == keys[1:4]


QUARTER = 16
"""So many of the values of ``stowed`` fill a quarter of the memory."""


def stowed(host, count):
    keys = [b"%d" % n for n in range(count)]
    for key in keys:
        host.stow({key: bytes(KIB - 64)})
    return keys


def in_memory(host, keys):
    """Lets the disk come to rest first."""
    host.store.tier.loads.poll(host.now)
    while not host.store.tier.loads.idle:
        host.work()
    found = host.store.presence(ring.buckets_of(keys, host.BUCKETS), keys, host.now)
    return [key for key, there in zip(keys, found, strict=True) if not there.on_disk]


def prefetch(host, keys):
    host.begin(Kind.EXISTS, wire.Exists(keys, True, True))
    return in_memory(host, keys)


def look_up_in_index(host, keys):
    """Marks the keys as used, as an engine on the node's host does. That is not a read."""
    host.store.publish()
    host.store.set_serving_deadlines(array("Q", [monotonic() + 600 * S] * host.BUCKETS))
    arena = host.store.arena
    reader = Reader([mapped(arena.path, arena.size, *arena.index_place)])
    return [*reader.blocks([([key], [b""]) for key in keys], True)]


async def test_prefetches_fill_a_quarter_of_the_memory_and_go_on_as_they_are_read(host):
    keys = stowed(host, 3 * QUARTER)
    assert prefetch(host, keys[:20]) == keys[:QUARTER]
    assert prefetch(host, keys) == keys[:QUARTER], "a repeated lookup is no read"
    for read in range(4, len(keys), 4):
        host.done(Kind.GET, wire.Get(keys[read - 4 : read]))
        assert in_memory(host, keys) == keys[: QUARTER + read]
    assert host.disk.metrics().read_blocks == len(keys)


async def test_prefetched_values_are_not_evicted_until_the_prefetch_times_out(host):
    keys = stowed(host, 2 * QUARTER)
    prefetch(host, keys)
    assert look_up_in_index(host, keys) == [THERE] * QUARTER + [NOT_IN_MEMORY] * QUARTER
    for kept in keys[:QUARTER], []:
        for n in range(3 * MEMORY // KIB):
            host.put({b"new %d" % n: bytes(KIB - 64)})
        assert in_memory(host, keys) == kept
        host.now += prefetches.TIMEOUT_NS
        host.store.tier.loads.poll(host.now)
        assert not host.store.tier.loads.prefetches.pending


async def test_a_get_of_a_queued_prefetch_triggers_read_ahead(host):
    keys = stowed(host, 3 * QUARTER)
    prefetch(host, keys)
    host.read(keys[32])
    assert in_memory(host, keys) == keys[:QUARTER] + keys[32:40]


async def test_the_queue_of_prefetches_is_bounded(host, monkeypatch):
    monkeypatch.setattr(prefetches, "QUEUED_KEYS_MAX", 5)
    keys = stowed(host, 12)
    assert [prefetch(host, keys), prefetch(host, keys)] == [keys[:5], keys[:10]]


async def test_a_lookup_with_deferred_loads_reports_on_disk_without_loading(host):
    host.stow({b"cold": b""})
    host.put({b"warm": b"1"})
    lookup = wire.Exists([b"warm", b"none", b"cold"], True, True, defers_loads=True)
    assert list(host.done(Kind.EXISTS, lookup)[1].statuses) == [OK, MISS, Status.ON_DISK]
    assert not in_memory(host, [b"cold"])


async def test_a_failing_disk_fails_no_request_and_says_so_once(host, caplog):
    host.stow({b"a": b"1", b"b": b"1"})
    host.device.fail(0, "eio")
    host.stow({b"c": b"1"})
    host.put({b"a": b"2"})
    assert [host.read(b"a"), host.read(b"b")] == [b"2", MISS]
    for _ in range(2):
        host.store.reap(host.now)
    assert [r.levelname for r in caplog.records if r.name.startswith("p2pkv")] == ["ERROR"]


async def test_a_block_that_does_not_fit_in_memory_misses_and_stays_on_disk(host):
    host.stow({b"k": bytes(MEMORY - KIB)})
    host.put({b"pinned": bytes(2 * KIB)}, PutOptions(hard_pin=True))
    assert host.read(b"k") == MISS
    assert list(host.done(Kind.PIN, wire.Pin([b"k"], 1))[1].statuses) == [Status.OUT_OF_MEMORY]
    assert host.has(b"k")


@pytest.mark.parametrize("host", ["second_use"], indirect=True)
async def test_second_use_admits_values_that_are_read_or_put_again_after_eviction(host):
    host.put({b"read": b"1", b"again": b"1", b"once": b"1"})
    host.read(b"read")
    host.store.reap(host.now)
    host.store.tier.write(host.now)
    assert host.disk.metrics().blocks == 1
    host.evict()
    host.stow({b"again": b"1"})
    assert [host.has(key) for key in (b"read", b"again", b"once")] == [True, True, False]


async def test_an_acknowledged_delete_outlasts_a_power_cut(host):
    host.stow({b"k": b"1"})
    for minutes in 1, 2, 3:
        host.disk.work(host.now + minutes * 60 * S)
    host.statuses(Kind.DELETE, wire.Delete([b"k"]))
    steps = host.device.steps
    host.disk.settle()
    assert host.device.steps == steps, "there is nothing left to sync"


@pytest.mark.parametrize("has_backup", [False, True])
async def test_an_acknowledged_range_delete_survives_a_power_cut(host, has_backup):
    [key] = host.keys_in(0, 1)
    host.stow({key: b"1"})
    if has_backup:
        host.share(0, now=host.now)
    host.work()
    with ThreadPoolExecutor(1) as host.store.tier.settler:
        delete = host.begin(Kind.DELETE_RANGE, wire.DeleteRange([0], key, 8))
        await until(lambda: host.acknowledge(host.now) or delete.response, "the response")
    assert not host.survives_power_cut(key)


async def test_a_write_once_put_waits_for_the_sync_of_a_range_delete_of_its_key(host):
    [key], once = host.keys_in(0, 1), PutOptions(write_once=True)
    host.stow({key: b"old"}, once)
    host.work()
    host.store.delete_range(0, key, host.now)
    host.put({key: b"new"}, once)
    assert not host.survives_power_cut(key)


async def test_a_new_ttl_invalidates_the_block_of_a_value_that_has_left_memory(host):
    [key] = host.keys_in(0, 1)
    host.put({key: b"1"})
    host.share(0, now=host.now)
    host.begin(Kind.EXPIRE, wire.Expire([key], 1000))
    host.store.tier.write(host.now)
    host.store.remove_batch([host.find(key)], RemovalReason.CORRUPT)
    assert host.disk.find(0, key, host.now)
    host.acknowledge(host.now)
    assert not host.disk.find(0, key, host.now + 2 * S)


async def test_a_disk_read_is_discarded_if_a_newer_value_has_reached_the_disk(host):
    host.stow({b"k": b"old"})
    host.begin(Kind.GET, wire.Get([b"k"]))
    host.disk.work(host.now)
    host.write_to_disk(b"k", b"new")
    host.work()
    assert host.read(b"k") == b"new"


@pytest.mark.parametrize(("write", "waits"), [("save", False), ("put", True), ("delete", True)])
async def test_only_a_change_waits_for_the_removal_of_an_unneeded_block(host, write, waits):
    once = PutOptions(write_once=True, ttl_ms=1000)
    host.stow({b"k": b"1"}, once)
    host.disk.work(host.now)
    syncs = host.disk.metrics().syncs
    host.now += 2 * S
    host.put({b"k": b"1"}, once)
    host.put({b"other": b"1"})
    assert (host.disk.settled, host.disk.metrics().syncs) == (False, syncs)
    host.now += 2 * S
    if write == "delete":
        host.statuses(Kind.DELETE, wire.Delete([b"k"]))
    else:
        host.put({b"k": b"1"}, once if write == "save" else wire.PLAIN)
    assert host.disk.metrics().syncs == syncs + waits


@pytest.mark.parametrize("has_backup", [False, True])
async def test_native_code_too_syncs_before_it_acknowledges(has_backup):
    disk = MemoryDevice(Random(1)).open(Host.BUCKETS, monotonic(), 10**18)
    with closing(disk), Arena.create(MEMORY, prefault=True) as arena:
        node = DataNode(
            arena,
            bucket_count=Host.BUCKETS,
            tier=TierOptions(disk, lambda: FIRST, threaded=False),
        )
        node.host.put({b"k": b"1"})
        if has_backup:
            node.host.share(*range(Host.BUCKETS), now=monotonic())
            node.set_serving_deadlines()
        node.store.tier.write(monotonic())
        disk.work(monotonic() + 60 * S)
        syncs = disk.metrics().syncs
        async with node, Greeted(node) as client:
            put = asyncio.create_task(client.ask(Kind.PUT, 1, wire.Put([b"k"], [0], wire.PLAIN)))
            if has_backup:
                await until(lambda: node.host.in_flight, "the put is in the log")
                node.host.acknowledge(monotonic())
                node.server.flush()
            await put
            assert (node.natively(Kind.PUT), disk.metrics().syncs) == (1, syncs + 1)
        node.store.close()


async def test_the_batch_flag_is_replicated_but_evictions_to_disk_are_not(host):
    host.put({b"k": b"1"})
    host.share(*range(host.BUCKETS), now=host.now)
    host.evict()
    host.ask(Kind.PUT, wire.Put([b"job"], [0], wire.PutOptions(batch=True)))
    [batch] = batches(host.replicas, host.now)
    assert [(op.key, op.flags) for p in batch.body.prepares for op in p.ops] == [(b"job", BATCH)]


async def test_disk_blocks_are_not_recoverable_after_an_epoch_that_the_primary_never_served(host):
    assert [recovery.is_heir(host.disk.note(0), epoch) for epoch in (1, 2, 3)] == [0, 1, 0]
    host.replicas.adopt({0: owned(A, B, epoch=3, revision=3)}, host.now)
    assert not recovery.is_heir(host.disk.note(0), 4)


async def test_a_learner_keeps_only_disk_blocks_offered_with_a_matching_stamp(host):
    same, changed, unnamed = keys = host.keys_in(0, 3)
    host.stow(dict.fromkeys(keys, b"1"))
    stamp, session = host.disk.find(0, same, host.now).stamp, SyncSession(2, 1)
    its_stamp = host.disk.find(0, unnamed, host.now).stamp
    host.replicas.adopt({0: owned(B, epoch=2, revision=2)}, host.now)
    learning = SnapshotReceiver(host.store, host.replicas)
    learning.take(wire.Snapshot(0, 2, 1, 0, []), B, (), host.now)
    for named, told in (None, [MISS, MISS]), (session, [OK, MISS]):
        offer = wire.Offer(0, {same: stamp, changed: stamp}, named)
        assert list(learning.take_offer(offer, B, host.now).statuses) == told
    learning.take(wire.Snapshot(0, 2, 1, 1, [], last=True), B, (), host.now)
    assert host.disk.count(0) == 1
    assert not host.disk.confirm(0, unnamed, its_stamp), "it is void, not only in doubt"


async def test_a_sole_copy_has_its_epoch_in_its_stamps(host):
    host.replicas.adopt({b: owned(A, epoch=7, revision=7) for b in range(host.BUCKETS)}, host.now)
    host.store.commit_batch(host.store.allocate_batch([0], [b"k"], [0], host.now), host.now)
    assert host.store.find(0, b"k", host.now).stamp >> 40 == 1 << 23 | 7


@pytest.mark.parametrize(
    ("now", "counts"), [(Lineage("a", 4), True), (Lineage("a", 6), False), (Lineage("b", 5), False)]
)
def test_bucket_metadata_on_disk_is_valid_only_in_its_lineage(now, counts):
    assert recovery.is_comparable(recovery.note_of(Lineage("a", 5), 1), now) is counts
    assert not recovery.is_comparable(bytes(64), now)


async def test_a_stalled_node_does_not_report_a_block_whose_delete_is_prepared(host):
    [key] = host.keys_in(0, 1)
    host.stow({key: b"v"}, PutOptions(write_once=True))
    host.share(0, now=host.now)
    on_disk = host.handlers.reading.write_once_on_disk
    assert on_disk([key], host.now) == {key}
    host.begin(Kind.DELETE, wire.Delete([key]))
    assert not on_disk([key], host.now)
    host.acknowledge(host.now)


# -- blocks that an engine saves again, with other bytes

RECOMPUTED = PutOptions(write_once=True, offered=True, recomputed=True)


@pytest.mark.parametrize("has_backup", [False, True])
async def test_a_recomputed_block_returns_to_memory_without_any_io(host, has_backup):
    host.stow({b"k": b"disk"}, RECOMPUTED)
    if has_backup:
        host.share(*range(host.BUCKETS), now=host.now)
    host.work()
    before = host.disk.metrics()
    host.put({b"k": b"anew"}, RECOMPUTED)
    host.store.tier.write(host.now)
    assert (host.get(b"k"), host.in_flight, host.disk.metrics()) == ([b"anew"], 0, before)
    assert host.disk.settled
    host.evict()
    assert host.read(b"k") == b"disk"


@pytest.mark.parametrize(
    ("value", "changes"),
    [(b"anew", {"recomputed": False}), (b"anew", {"if_absent": True}), (b"longer", {})],
    ids=["0.9 client", "if_absent", "other size"],
)
async def test_any_other_put_leaves_a_block_on_disk(host, value, changes):
    host.stow({b"k": b"disk"}, RECOMPUTED)
    host.statuses(Kind.PUT, wire.Put([b"k"], [len(value)], replace(RECOMPUTED, **changes)), [value])
    assert (host.find(b"k"), host.read(b"k")) == (None, b"disk")


@pytest.mark.parametrize(("value", "recomputed"), [(b"anew", False), (b"longer", True)])
async def test_any_other_put_leaves_a_block_that_reached_the_disk_after_its_alloc(
    host, value, recomputed
):
    alloc = wire.Alloc([b"k"], [len(value)], replace(RECOMPUTED, recomputed=recomputed))
    made = answered(host.ask(Kind.ALLOC, alloc), Kind.ALLOCATED)
    host.ask(Kind.WRITE, wire.Write(made.ids[0], 0), [value])
    host.write_to_disk(b"k", b"disk")
    host.statuses(Kind.COMMIT, wire.Commit(made.ids))
    assert host.read(b"k") == b"disk"


async def test_native_threads_return_a_recomputed_block_to_memory():
    disk = MemoryDevice(Random(1)).open(Host.BUCKETS, monotonic(), 10**18)
    with closing(disk), Arena.create(MEMORY, prefault=True) as arena:
        tier = TierOptions(disk, lambda: FIRST, threaded=False)
        node = DataNode(arena, bucket_count=Host.BUCKETS, tier=tier)
        [key] = node.host.keys_in(0, 1)
        disk.write(Block(key, 0, 1, 4, WRITE_ONCE), b"disk", monotonic())
        async with node, Greeted(node) as client:
            await client.ask(Kind.PUT, 1, wire.Put([key], [4], RECOMPUTED), b"anew")
            assert (node.natively(Kind.PUT), node.host.get(key)) == (1, [b"anew"])
        node.store.close()


async def test_a_mutable_value_marked_as_recomputed_replaces_the_value_on_disk(host):
    for value in b"old", b"new":
        host.stow({b"k": value}, PutOptions(recomputed=True))
    assert host.read(b"k") == b"new"


async def test_a_recomputed_block_is_ordered_after_a_prepared_delete(host):
    [key] = host.keys_in(0, 1)
    host.stow({key: b"disk"}, RECOMPUTED)
    host.share(0, now=host.now)
    host.begin(Kind.DELETE, wire.Delete([key]))
    host.ask(Kind.PUT, wire.Put([key], [4], RECOMPUTED), [b"anew"])
    host.acknowledge(host.now)
    assert host.get(key) == [b"anew"]


async def test_both_computations_have_the_same_stamp_and_their_own_checksums(host):
    stamps = set()
    for value in b"disk", b"anew":
        put = wire.Put([b"k"], [4], RECOMPUTED, checksums=[xxh3_64_intdigest(value)])
        host.ask(Kind.PUT, put, [value])
        assert [host.find(b"k").checksum] == put.checksums
        stamps.add(host.find(b"k").stamp)
        host.evict()
    assert host.read(b"k") == b"disk"
    loaded = host.find(b"k")
    assert ({loaded.stamp}, loaded.checksum) == (stamps, xxh3_64_intdigest(b"disk"))


async def test_a_recomputed_block_expires_with_its_copy_on_disk(host):
    host.stow({b"k": b"disk"}, options := replace(RECOMPUTED, ttl_ms=10_000))
    host.now += 6 * S
    host.put({b"k": b"anew"}, options)
    assert host.get(b"k") == [b"anew"]
    host.now += 6 * S
    assert host.read(b"k") == MISS


@pytest.mark.parametrize("winner", [b"anew", b"disk"])
async def test_the_first_of_a_racing_put_and_load_wins(host, winner):
    host.stow({b"k": b"disk"}, RECOMPUTED)
    get = host.begin(Kind.GET, wire.Get([b"k"]))
    host.disk.work(host.now)
    made = answered(host.ask(Kind.ALLOC, wire.Alloc([b"k"], [4], RECOMPUTED)), Kind.ALLOCATED)
    assert host.store.stats().allocated == 2
    host.ask(Kind.WRITE, wire.Write(made.ids[0], 0), [b"anew"])
    if winner == b"disk":
        host.work()
    assert host.statuses(Kind.COMMIT, wire.Commit(made.ids)) == []
    host.work()
    assert value_of(get.response) == host.read(b"k") == winner


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_a_delete_removes_both_computations_for_good(host, is_deleted):
    host.stow({b"k": b"disk"}, RECOMPUTED)
    host.work()
    host.put({b"k": b"anew"}, RECOMPUTED)
    if is_deleted:
        assert host.statuses(Kind.DELETE, wire.Delete([b"k"])) == []
    assert host.has(b"k") != is_deleted
    assert host.survives_power_cut(b"k") != is_deleted


# -- whether a hit is worth loading


@pytest.mark.parametrize(
    ("options", "queued", "is_loaded"),
    [
        ({"within_ms": 100}, 0, True),
        ({"within_ms": 99}, 0, False),
        ({"within_ms": 199, "hit_percent": 200}, 0, False),
        ({"within_ms": 100}, 5000, True),
        ({"within_ms": 60, "spare_ms": 40}, 0, True),
        ({"within_ms": 60, "spare_ms": 40}, 1, False),
    ],
)
async def test_a_hit_is_prefetched_whole_or_only_sampled(
    host, monkeypatch, options, queued, is_loaded
):
    """The disk reads a byte in a millisecond."""
    host.stow(values := {b"k%d" % n: bytes(10) for n in range(10)})
    monkeypatch.setattr(type(host.disk), "estimate_ns", lambda _, size: size * S // 1000)
    host.store.tier.loads.prefetches.queued_bytes = queued
    lookup = wire.Exists([*values], prefetch=True, **{"hit_percent": 100} | options)
    assert host.done(Kind.EXISTS, lookup)[1].statuses == (b"" if is_loaded else bytes([MISS] * 10))
    assert host.disk.metrics().read_blocks == (10 if is_loaded else 3)
    assert host.store.tier.loads.prefetches.queued_bytes == queued


async def test_a_new_expiry_of_a_value_on_disk_is_reported_to_a_running_snapshot(host):
    host.stow({b"k": b"value"})
    bucket = ring.bucket_of(b"k", host.BUCKETS)
    assert not host.store.find(bucket, b"k", host.now)
    host.store.take_changes(bucket, watch=True)
    host.done(Kind.EXPIRE, wire.Expire([b"k"], 60_000))
    assert host.store.take_changes(bucket, watch=False) == [b"k"]


def test_a_scan_skips_no_bucket_if_its_prefix_has_very_many_blocks():
    """The search for a prefix's buckets gives up after 16,384 blocks, newest first."""
    with Arena.create(MEMORY, prefault=True) as arena:
        host = Tiered(arena, "all", segments=300)
        for number in range(17_000):
            block = Block(b"job/%d" % number, 1 if number else 0, 1, 1)
            while host.disk.write(block, b"v", host.now) is WriteOutcome.BUSY:
                host.work()
        assert host.disk.count(0) == 1
        pruned = host.done(Kind.PRUNE_SCAN, wire.BODIES[Kind.PRUNE_SCAN](b"job/"))[1]
        assert int.from_bytes(pruned.empty, "little") == (1 << host.BUCKETS) - 1 & ~0b11
        host.store.close()
        host.disk.close()
