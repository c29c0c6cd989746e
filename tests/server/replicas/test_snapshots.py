"""A bucket is copied from its primary to a learner, while it is being used."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import Any

import pytest
from nodeside import KIB, MIB, MS, PLAIN, A, B, S, leaked_bytes, make_store
from replicating import BEACON_NS, BUCKETS, PIECE_BYTES, Cluster, Content, keys_in, plant, same

from p2pkv import ring
from p2pkv.errors import ProtocolError
from p2pkv.protocol import wire
from p2pkv.protocol.arena_layout import read_header
from p2pkv.protocol.replica_messages import COSTLY, MAY_WAIT, SyncSession
from p2pkv.protocol.requests import Exchange, Lost, Reply
from p2pkv.protocol.wire import Entry, Kind, PutOptions, Snapshot, Status
from p2pkv.replication import Copy
from p2pkv.server.replicas import snapshots
from p2pkv.server.replicas.key_pages import PAGE_ITEMS, KeySet
from p2pkv.server.replicas.snapshot_receiver import EARLY_PIN_NS
from p2pkv.server.replicas.snapshot_writer import Incoming
from p2pkv.server.replicas.snapshots import CutOver, Failed, NotYet
from p2pkv.store.arena import Arena
from p2pkv.store.objects import CLIENT_PIN, Tombstones
from p2pkv.store.pieces import BucketPieces
from p2pkv.store.store import Store
from p2pkv.types import BucketId

BUCKET, OTHER = BucketId(0), BucketId(1)
KEYS = keys_in(BUCKET, 60)
FILLERS = keys_in(OTHER, 9)
LARGE, OTHER_KEY = KEYS[0], KEYS[1]

Exchanged = Callable[[Snapshot, list[bytes]], wire.SnapshotAck | Lost]


class Peers:
    """A has the bucket; B is to get a copy of it."""

    def __init__(self, stack: ExitStack, target_bytes: int = MIB) -> None:
        self.cluster = stack.enter_context(Cluster(stack, sizes={B: target_bytes}))
        self.source = self.cluster.start(A, buckets=[BUCKET, OTHER])
        self.target = self.cluster[B]

    def put(self, key: bytes, value: bytes, options: PutOptions = PLAIN, checksum: int = 0) -> Any:
        body = wire.Put([key], [len(value)], options, checksums=[checksum] if checksum else [])
        return self.source.ask(Kind.PUT, body, [value] if value else [])

    def wanted(self, *assigned: Any) -> Copy:
        """The copy that A wants to make when the bucket belongs there."""
        nodes = tuple(m.node for m in assigned or (A, B))
        if self.cluster.records[BUCKET].record.assigned != nodes:
            self.cluster.write(BUCKET, assigned=nodes)
        replicas = self.source.replicas
        self.cluster.now += BEACON_NS
        replicas.tick(self.cluster.now)
        [copy], replicas.copies = replicas.copies, []
        return copy

    def drive(
        self,
        exchange: Exchanged | None = None,
        between: Callable[[], None] = lambda: None,
        rate: int = 1 << 40,
        copy: Copy | None = None,
        pulling: Any = None,
    ) -> snapshots.OutgoingSnapshot:
        """One attempt. Raises Failed."""
        copy = copy or self.wanted()
        cluster, replicas = self.cluster, self.source.replicas
        outgoing = cluster.outgoing(self.source, copy, rate, pulling)
        self.at_cut: Content = {}

        def note() -> None:
            self.at_cut = self.source.content()

        try:
            cluster.carry_out(self.source, copy, outgoing, exchange, between, note)
        except Failed:
            replicas.copy_failed(BUCKET, copy.session, cluster.now)
            raise
        replicas.copy_done(BUCKET, copy.session, cluster.now)
        return outgoing

    def deliver(self, body: Snapshot, frames: list[bytes]) -> wire.SnapshotAck | Lost:
        return self.cluster.deliver(self.source, B, body, frames)

    def is_watched(self) -> bool:
        """Whether A's store notes which keys change."""
        store = self.source.store
        plant(store, BUCKET, b"probe", b"")
        store.delete_batch([BUCKET], [b"probe"], 1)
        return bool(store.take_changes(BUCKET, watch=False))

    def copied(self) -> None:
        """The learner is in sync, and what it has is what the primary has."""
        self.cluster.settle()
        assert B in self.cluster.records[BUCKET].record.in_sync
        same(self.target.content(), self.source.content())


@pytest.fixture
def peers() -> Iterator[Peers]:
    with ExitStack() as stack:
        yield Peers(stack)


@pytest.fixture(autouse=True)
def _little_rest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshots, "REST_BYTES", 512)


def is_warm(store: Store, bucket: int, key: bytes, now: int) -> bool:
    with BucketPieces(store, bucket).holding([key], now, MIB) as piece:
        return bool(piece.entries[0].flags & COSTLY)


# -- the usual way


def test_a_learner_with_too_little_memory_keeps_recently_used_and_written_values() -> None:
    with ExitStack() as stack:
        peers = Peers(stack, target_bytes=640 * KIB)
        for key in KEYS:
            peers.put(key, bytes(14 * KIB))
        used, young = KEYS[:30:3], KEYS[-15:]
        peers.source.store.find_batch([BUCKET] * len(used), used, peers.cluster.now, use=True)
        peers.drive()
        kept = peers.target.store.find_batch([BUCKET] * len(KEYS), KEYS, peers.cluster.now)
        lost = {key for key, item in zip(KEYS, kept, strict=True) if item is None}
        assert lost
        assert not lost & {*used, *young}


def test_old_snapshot_values_do_not_evict_the_learners_recent_values() -> None:
    with ExitStack() as stack:
        peers = Peers(stack, target_bytes=640 * KIB)
        for key in KEYS:
            peers.put(key, bytes(14 * KIB))
        store, now = peers.target.store, peers.cluster.now
        store.open_bucket(OTHER)
        young = store.allocate_batch([OTHER] * 3, FILLERS[:3], [KIB] * 3, now)
        assert store.commit_batch(young, now) == [Status.OK] * 3
        peers.drive()
        assert None in store.find_batch([BUCKET] * len(KEYS), KEYS, now)
        kept = store.find_batch([OTHER] * 3, FILLERS[:3], now)
        assert all(kept)
        assert all(is_warm(store, OTHER, key, now) for key in FILLERS[:3])


@pytest.mark.parametrize("size", [PIECE_BYTES // 2, 14 * KIB], ids=["whole", "in parts"])
@pytest.mark.parametrize("case", ["full", "free memory", "backup", "disk"])
def test_unread_blocks_that_leave_their_host_evict_nothing(
    peers: Peers, size: int, case: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    tags = (b"{run.%d@host}" % home for home in range(1, 999))
    tag = next(tag for tag in tags if ring.bucket_of(tag, BUCKETS) == BUCKET)
    read, pinned, *unread = (tag + b"%d" % number for number in range(8))
    for key in (read, pinned, KEYS[0], *unread):
        peers.put(key, bytes(size), PutOptions(soft_pin=key == pinned))
    store, now = peers.target.store, peers.cluster.now
    peers.source.store.find_batch([BUCKET], [read], now, use=True)
    store.open_bucket(OTHER)
    for key in keys_in(OTHER, 9 if case == "free memory" else 90):
        plant(store, OTHER, key, bytes(14 * KIB))
    if case == "disk":
        with_disk = partial(snapshots.OutgoingSnapshot, has_disk=lambda _: True)
        monkeypatch.setattr("replicating.OutgoingSnapshot", with_disk)
    outgoing = peers.drive(copy=peers.wanted() if case == "backup" else peers.wanted(B))
    assert all(store.find(BUCKET, key, now) for key in (read, pinned, KEYS[0]))
    # In a full store, small blocks fit into the holes that are left between the large values.
    is_dropped = case == "full" and size > PIECE_BYTES
    assert {store.find(BUCKET, key, now) is None for key in unread} == {is_dropped}
    assert is_warm(store, BUCKET, read, now) == (case in ("backup", "disk"))
    assert outgoing.dropped == 0


@pytest.mark.parametrize("size", [PIECE_BYTES // 2, 14 * KIB], ids=["whole", "in parts"])
def test_blocks_that_a_full_learner_would_drop_are_not_sent(peers: Peers, size: int) -> None:
    tags = (b"{run.%d@host}" % home for home in range(1, 999))
    tag = next(tag for tag in tags if ring.bucket_of(tag, BUCKETS) == BUCKET)
    keys = [tag + b"%d" % number for number in range(40)]
    peers.put(keys[0], b"fits")
    for key in keys[1:]:
        peers.put(key, bytes(size))
    store = peers.target.store
    store.open_bucket(OTHER)
    plant(store, OTHER, b"own", bytes(MIB - 256))

    def overwrite(body: Snapshot, frames: list[bytes]) -> Any:
        if body.seq == 1:
            peers.put(keys[0], bytes(size))
        return peers.deliver(body, frames)

    outgoing = peers.drive(overwrite, copy=peers.wanted(B))
    assert outgoing.sent_bytes <= max(size, PIECE_BYTES) + 4
    assert (outgoing.dropped, peers.target.keys()) == (0, set())


@pytest.mark.parametrize("size", [KIB // 2, 14 * KIB], ids=["whole", "in parts"])
def test_a_learner_keeps_a_value_until_its_pin_follows_or_has_ended(
    peers: Peers, size: int
) -> None:
    stays, ends = keys = KEYS[:2]
    for key in keys:
        peers.put(key, bytes(size))
    peers.source.ask(Kind.PIN, wire.Pin(keys, 600_000))
    peers.drive()
    store, cluster = peers.target.store, peers.cluster
    store.open_bucket(OTHER)
    for key in keys_in(OTHER, 300):
        plant(store, OTHER, key, bytes(14 * KIB))
    assert peers.target.keys() == {stays, ends}
    peers.source.ask(Kind.UNPIN, wire.Unpin([ends]))
    peers.source.journal.copied(BUCKET)
    cluster.settle()
    for now in cluster.now, cluster.now + EARLY_PIN_NS:
        peers.target.learning.reap(now)
    items = store.find_batch([BUCKET] * 2, keys, cluster.now)
    assert [item.flags & CLIENT_PIN for item in items] == [CLIENT_PIN, 0]


def test_a_value_that_the_learner_has_dropped_is_not_sent_to_its_end() -> None:
    with ExitStack() as stack:
        peers = Peers(stack, target_bytes=32 * KIB)
        peers.put(LARGE, bytes(40 * KIB))
        outgoing = peers.drive()
        assert (outgoing.dropped, outgoing.sent_bytes) == (1, PIECE_BYTES)


@pytest.mark.parametrize(("rate", "most"), [(1 << 40, 4 * PIECE_BYTES), (KIB, PIECE_BYTES)])
def test_pieces_grow_only_while_they_are_fast(
    peers: Peers, rate: int, most: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    growing = partial(snapshots.OutgoingSnapshot, grown_piece_bytes=4 * PIECE_BYTES)
    monkeypatch.setattr("replicating.OutgoingSnapshot", growing)
    peers.put(LARGE, bytes(9 * PIECE_BYTES))
    sizes: list[int] = []

    def note(body: Snapshot, frames: list[bytes]) -> Any:
        sizes.append(sum(map(len, frames)))
        return peers.target.learning.take(body, A, frames, peers.cluster.now)

    peers.drive(note, rate=rate)
    assert (sizes[0], max(sizes)) == (PIECE_BYTES, most)
    peers.copied()


def test_a_range_delete_that_reorders_unlisted_keys_hides_none_from_a_listing() -> None:
    """A chunk of a replicated range delete moves the keys that it has passed behind the others."""
    keys = keys_in(BUCKET, 700)
    with ExitStack() as stack, Cluster(stack) as cluster:
        primary = cluster.start(A, B)
        for key in *keys[:600], *keys_in(BUCKET, 9, "doomed"), *keys[600:]:
            primary.put(key)
            cluster.replicate()
        pages = BucketPieces(primary.store, BUCKET).pages(8)
        first = next(pages)
        primary.ask(Kind.DELETE_RANGE, wire.DeleteRange([BUCKET], b"doomed", 3))
        assert set(keys) <= set(first).union(*pages)


def test_a_snapshot_preserves_values_and_their_metadata(peers: Peers) -> None:
    peers.put(KEYS[0], b"1", checksum=123)
    peers.put(KEYS[1], b"")
    peers.put(KEYS[2], b"2", PutOptions(write_once=True))
    peers.put(KEYS[3], b"3", PutOptions(soft_pin=True, ttl_ms=12_345))
    peers.put(KEYS[4], b"4", PutOptions(hard_pin=True))
    peers.put(KEYS[5], bytes(range(256)) * 20, PutOptions(soft_pin=True), checksum=(1 << 64) - 1)
    peers.put(KEYS[6], b"x" * PIECE_BYTES)
    was = peers.source.content()
    peers.drive()
    same(peers.target.content(), was)
    peers.copied()


def test_a_reassigned_bucket_moves_with_all_its_values(peers: Peers) -> None:
    for key in KEYS:
        peers.put(key, key * 20)
    was = peers.source.content()
    peers.drive(copy=peers.wanted(B))
    peers.cluster.settle()
    record = peers.cluster.records[BUCKET].record
    assert (record.primary, record.in_sync, record.epoch, record.generation) == (B, (B,), 2, 1)
    assert BUCKET not in peers.source.store.buckets
    assert peers.source.replicas.lost_buckets == 0
    same(peers.target.content(), was)
    assert peers.target.get(KEYS[0]) == [KEYS[0] * 20]


def test_an_empty_bucket_is_copied_with_one_message(peers: Peers) -> None:
    sent: list[Snapshot] = []

    def note(body: Snapshot, frames: list[bytes]) -> Any:
        sent.append(body)
        return peers.deliver(body, frames)

    outgoing = peers.drive(note)
    peers.copied()
    assert [body.last for body in sent] == [True]
    assert outgoing.sent_bytes == 0


def test_writes_during_a_snapshot_reach_the_learner(peers: Peers) -> None:
    """Before the cut with the objects, behind it as operations."""
    rand = random.Random(1)

    def busy() -> None:
        for key in KEYS[:10]:
            peers.put(key, rand.randbytes(200))

    busy()
    peers.drive(between=busy)
    assert peers.source.content() == peers.target.content() == peers.at_cut
    peers.copied()
    assert peers.target.content() != peers.at_cut


def test_commits_wait_for_the_learner_after_the_cutover(peers: Peers) -> None:
    peers.put(KEYS[0], b"1")
    answers: list[Any] = []

    def write(body: Snapshot, frames: list[bytes]) -> Any:
        if body.last:
            answers.append(peers.put(KEYS[1], b"2"))
            peers.cluster.replicate()
            assert answers[0].response is None
        return peers.deliver(body, frames)

    peers.drive(write)
    peers.cluster.replicate()
    assert answers[0].response is not None
    peers.copied()


def test_a_learner_that_fails_after_the_cutover_stops_blocking_writes(
    peers: Peers,
) -> None:
    peers.put(KEYS[0], b"1")
    with pytest.raises(Failed):
        peers.drive(lambda body, frames: Lost("gone") if body.last else peers.deliver(body, frames))
    assert not peers.source.put(KEYS[1]).pending
    peers.copied()


def test_a_value_that_ends_the_bucket_is_followed_by_the_last_message(
    peers: Peers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshots, "REST_BYTES", MIB)
    peers.put(LARGE, b"x" * 3 * PIECE_BYTES)
    sent: list[tuple[int, bool]] = []

    def note(body: Snapshot, frames: list[bytes]) -> Any:
        sent.append((body.seq, body.last))
        return peers.deliver(body, frames)

    peers.drive(note)
    assert sent == [(0, False), (1, False), (2, False), (3, True)]
    peers.copied()


def test_snapshot_passes_are_rate_limited_but_the_last_message_is_not(peers: Peers) -> None:
    for key in KEYS[:8]:
        peers.put(key, b"x" * 256)
    copy = peers.wanted()
    began = peers.cluster.now
    peers.drive(rate=1000, copy=copy)
    assert peers.cluster.now - began == 2 * 1024 * S // 1000
    peers.copied()


def test_a_bucket_that_is_sent_in_one_go_keeps_to_the_rate_too(
    peers: Peers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshots, "REST_BYTES", MIB)
    for key in KEYS[:8]:
        peers.put(key, b"x" * 256)
    copy = peers.wanted()
    began = peers.cluster.now
    peers.drive(rate=1000, copy=copy)
    assert peers.cluster.now - began >= 2 * S
    peers.copied()


def test_a_large_value_is_not_throttled_while_commits_wait_for_it(
    peers: Peers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshots, "REST_BYTES", MIB)
    peers.put(LARGE, b"x" * 3 * PIECE_BYTES)
    sent_ns: list[int] = []

    def note(body: Snapshot, frames: list[bytes]) -> Any:
        assert peers.at_cut
        sent_ns.append(peers.cluster.now)
        return peers.deliver(body, frames)

    peers.drive(note, rate=100 * PIECE_BYTES)
    assert sent_ns == [sent_ns[0]] * 4
    peers.copied()


def test_a_bucket_that_changes_faster_than_it_is_sent_cuts_over_after_bounded_passes(
    peers: Peers,
) -> None:
    for key in KEYS:
        peers.put(key, bytes(500))
    pieces = 0

    def count(body: Snapshot, frames: list[bytes]) -> Any:
        nonlocal pieces
        pieces += 1
        if not peers.at_cut:
            for key in KEYS:
                peers.put(key, bytes(500))
        return peers.deliver(body, frames)

    peers.drive(count)
    assert pieces <= (snapshots.PASSES_MAX + 1) * len(KEYS)
    peers.copied()


# -- large values


def test_a_large_value_overwritten_in_flight_arrives_in_its_final_version(peers: Peers) -> None:
    peers.put(LARGE, b"a" * 5 * PIECE_BYTES)
    seen = 0

    def change(body: Snapshot, frames: list[bytes]) -> Any:
        nonlocal seen
        seen += 1
        if seen == 2:
            peers.put(LARGE, b"b" * 4 * PIECE_BYTES)
        if seen == 7:
            peers.put(LARGE, b"c" * 3)
        return peers.deliver(body, frames)

    peers.drive(change)
    assert peers.source.store.stats().retiring == 0
    assert seen >= 7
    peers.copied()
    assert peers.target.content()[LARGE][0] == b"ccc"


def test_the_time_to_live_of_a_large_value_does_not_grow_by_the_time_it_travels(
    peers: Peers,
) -> None:
    peers.put(LARGE, b"a" * 5 * PIECE_BYTES, PutOptions(ttl_ms=60_000))
    copy = peers.wanted()
    began = peers.cluster.now
    peers.drive(rate=1000, copy=copy)
    assert peers.cluster.now - began > 5 * S
    peers.copied()


def test_a_large_value_that_expires_in_flight_is_discarded(peers: Peers) -> None:
    peers.put(LARGE, b"a" * 5 * PIECE_BYTES, PutOptions(ttl_ms=3_000))
    peers.put(OTHER_KEY, b"1")
    peers.drive(rate=1000)
    peers.copied()
    assert peers.target.keys() == {OTHER_KEY}
    assert peers.target.store.stats().allocated == 0


def test_a_large_value_that_expires_after_the_cutover_is_freed_on_the_learner(
    peers: Peers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshots, "REST_BYTES", MIB)
    peers.put(LARGE, b"a" * 5 * PIECE_BYTES, PutOptions(ttl_ms=200))

    def slow(body: Snapshot, frames: list[bytes]) -> Any:
        answer = peers.deliver(body, frames)
        peers.cluster.now += 40 * MS
        peers.source.store.reap(peers.cluster.now)
        return answer

    peers.drive(slow)
    peers.copied()
    assert peers.target.keys() == set()
    assert peers.target.store.stats().used_bytes == 0


def test_values_that_do_not_fit_on_the_learner_are_counted_and_the_rest_arrive_intact() -> None:
    with ExitStack() as stack:
        peers = Peers(stack, target_bytes=32 * KIB)
        for i, key in enumerate(KEYS[:30]):
            peers.put(key, b"%d" % i * 200, PutOptions(hard_pin=True))
        peers.put(KEYS[30], b"x" * 40 * KIB)
        outgoing = peers.drive()
        peers.cluster.settle()
        assert outgoing.dropped == 1
        copied = peers.target.content()
        assert len(copied) == 30
        assert copied.items() <= peers.source.content().items()


# -- failures


def test_an_unresponsive_learner_fails_the_snapshot_and_the_primary_keeps_serving(
    peers: Peers,
) -> None:
    for key in KEYS[:20]:
        peers.put(key, b"v" * 300)
    was = peers.source.content()
    for lost_at in range(30):
        answered = 0

        def lossy(body: Snapshot, frames: list[bytes]) -> Any:
            nonlocal answered
            answered += 1
            if answered > lost_at:  # noqa: B023
                return Lost("no answer")
            return peers.deliver(body, frames)

        try:
            peers.drive(lossy)
            break
        except Failed as e:
            reason = str(e)
        assert reason == "b@1 is not responding: no answer"
        assert peers.source.get(KEYS[0]) == [b"v" * 300]
        assert peers.source.content() == was
        assert not peers.is_watched()
    else:
        pytest.fail("it never got through")
    assert lost_at > 6
    peers.copied()


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"status": Status.INVALID}, "status"),
        ({"status": 99}, "status 99"),
        ({"nonce": 2}, "piece 0"),
        ({"seq": 1}, "piece 0"),
    ],
)
def test_an_acknowledgement_that_does_not_fit_ends_the_attempt(
    peers: Peers, changes: dict[str, int], message: str
) -> None:
    def odd(body: Snapshot, frames: list[bytes]) -> Any:
        fields = {"bucket": BUCKET, "nonce": body.nonce, "seq": body.seq, "status": 0}
        return wire.SnapshotAck(**{**fields, **changes})

    with pytest.raises(Failed, match=message) as error:
        peers.drive(odd)
    assert not isinstance(error.value, NotYet)
    assert BUCKET in peers.source.replicas.served


@pytest.mark.parametrize("status", [Status.MOVING, Status.NOT_PRIMARY])
def test_a_learner_that_is_not_ready_causes_a_retryable_failure(
    peers: Peers, status: Status
) -> None:
    with pytest.raises(NotYet):
        peers.drive(lambda body, _: wire.SnapshotAck(BUCKET, body.nonce, body.seq, status))


def test_a_refusal_of_the_whole_request_ends_the_attempt(peers: Peers) -> None:
    copying = peers.cluster.outgoing(peers.source, peers.wanted()).run(lambda: 1)
    assert next(copying) == CutOver()
    assert isinstance(copying.send(0), Exchange)
    error = Reply(Kind.ERROR, wire.Error(wire.Fault.NOT_READY, "not yet"), ())
    with pytest.raises(Failed, match="refused: not yet"):
        copying.send([error])


def test_a_cancelled_snapshot_ends_at_the_cutover(peers: Peers) -> None:
    peers.put(KEYS[0], b"1")
    copy = peers.wanted()
    peers.cluster.write(BUCKET, assigned=(A.node,), primary=A, epoch=2)
    with pytest.raises(Failed, match="copy was cancelled"):
        peers.drive(copy=copy)
    assert not peers.is_watched()
    assert peers.source.get(KEYS[0]) == [b"1"]


def test_an_aborted_snapshot_releases_its_values_and_stops_tracking_changes(peers: Peers) -> None:
    peers.put(LARGE, b"a" * 5 * PIECE_BYTES)
    copying = peers.cluster.outgoing(peers.source, peers.wanted()).run(lambda: 1)
    assert isinstance(next(copying), Exchange)
    peers.source.delete(LARGE)
    assert peers.source.store.stats().retiring == 1
    copying.close()
    assert peers.source.store.stats().retiring == 0
    assert not peers.is_watched()


def test_an_aborted_snapshot_does_not_consume_the_changes_of_the_next_attempt(peers: Peers) -> None:
    peers.put(LARGE, b"a" * 5 * PIECE_BYTES)
    first = peers.wanted()
    old = peers.cluster.outgoing(peers.source, first).run(lambda: 1)
    next(old)
    peers.source.replicas.copy_failed(BUCKET, first.session, peers.cluster.now)

    def wakes(body: Snapshot, frames: list[bytes]) -> Any:
        if body.seq == 1:
            peers.put(OTHER_KEY, b"1")
            ack = wire.SnapshotAck(BUCKET, first.session.nonce, 0, Status.OK)
            with pytest.raises(Failed, match="copy was cancelled"):
                old.send([Reply(Kind.SNAPSHOT_ACK, ack, ())])
        return peers.deliver(body, frames)

    peers.drive(wakes)
    peers.copied()
    assert peers.target.keys() == {LARGE, OTHER_KEY}


def test_the_learner_starts_over_with_a_new_attempt(peers: Peers) -> None:
    for key in KEYS[:20]:
        peers.put(key, b"v" * 300)
    count = 0

    def fails_late(body: Snapshot, frames: list[bytes]) -> Any:
        nonlocal count
        count += 1
        return peers.deliver(body, frames) if count < 4 else Lost("gone")

    with pytest.raises(Failed):
        peers.drive(fails_late)
    peers.source.delete(*KEYS[:20:2])
    peers.drive()
    peers.copied()
    assert peers.target.keys() == set(KEYS[1:20:2])


def test_a_snapshot_fails_if_the_learner_loses_its_transfer_state(peers: Peers) -> None:
    for key in KEYS[:20]:
        peers.put(key, b"v" * 300)
    count = 0

    def restarts(body: Snapshot, frames: list[bytes]) -> Any:
        nonlocal count
        count += 1
        if count == 3:
            peers.target.learning._forget(BUCKET, peers.cluster.now)
        return peers.deliver(body, frames)

    with pytest.raises(Failed, match="status CONFLICT for piece 2"):
        peers.drive(restarts)
    assert BUCKET in peers.source.replicas.served
    peers.copied()


# -- the learner's side


class Learner:
    """The receiving end of one attempt, on a store with the bucket open."""

    def __init__(self, arena: Arena, check: bool = False) -> None:
        self.store: Store = make_store(arena, [BUCKET])
        self.incoming = Incoming(self.store, BUCKET, A, SyncSession(1, 1), check)

    def take(
        self,
        seq: int,
        *entries: Entry,
        frames: tuple[bytes, ...] = (),
        last: bool = False,
        now: int = 1,
    ) -> Status:
        body = Snapshot(BUCKET, 1, 1, seq, list(entries), last)
        try:
            return self.incoming.take(body, frames, now)
        finally:
            self.store.validate()

    @property
    def values(self) -> dict[bytes, bytes]:
        return {o.key: bytes(self.store.value(o)) for o in self.store.objects(BUCKET, 0)}


@pytest.fixture
def learner() -> Iterator[Learner]:
    with Arena.create(MIB, "learner") as arena:
        yield Learner(arena)


def test_a_repeated_piece_is_acknowledged_again_and_not_applied(learner: Learner) -> None:
    assert learner.take(0, Entry(b"k", 1), frames=(b"1",)) is Status.OK
    assert learner.take(1, Entry(b"k", 1), frames=(b"2",)) is Status.OK
    assert learner.take(0, Entry(b"k", 1), frames=(b"1",)) is Status.OK
    assert learner.values == {b"k": b"2"}


def test_a_chunk_after_a_gap_or_after_the_last_chunk_is_a_conflict(learner: Learner) -> None:
    assert learner.take(1, Entry(b"k", 1), frames=(b"1",)) is Status.CONFLICT
    assert learner.take(0, last=True) is Status.OK
    assert learner.take(1, Entry(b"k", 1), frames=(b"1",)) is Status.CONFLICT
    assert learner.take(0, last=True) is Status.OK
    assert learner.values == {}


def test_a_removal_entry_deletes_the_value_on_the_learner(learner: Learner) -> None:
    learner.take(0, Entry(b"k", 1), Entry(b"l", 1), frames=(b"1", b"2"))
    learner.take(1, Entry(b"k", -1), last=True)
    assert learner.values == {b"l": b"2"}


@pytest.mark.parametrize(
    ("entries", "frames"),
    [
        ([Entry(b"k", 2)], [b"1"]),
        ([Entry(b"k", 1)], []),
        ([Entry(b"k", 1)], [b"12"]),
        ([Entry(b"k", 9, start=0, piece=3), Entry(b"l", 0)], [b"123"]),
        ([Entry(b"k", 9, start=3, piece=3)], [b"12"]),
    ],
)
def test_pieces_that_do_not_fit_their_entries_are_refused(
    learner: Learner, entries: list[Entry], frames: list[bytes]
) -> None:
    learner.take(0, Entry(b"there", 1), frames=(b"1",))
    with pytest.raises(ProtocolError):
        learner.take(1, *entries, frames=tuple(frames))
    assert learner.values.keys() == {b"there"}
    assert learner.take(1, last=True) is Status.OK


@pytest.mark.parametrize(
    "second", [Entry(b"k", 9, start=5, piece=3), Entry(b"k", 9, start=3, piece=7)]
)
def test_parts_out_of_order_or_behind_the_end_are_refused(learner: Learner, second: Entry) -> None:
    learner.take(0, Entry(b"k", 9, start=0, piece=3), frames=(b"123",))
    with pytest.raises(ProtocolError, match="of a value of 9 bytes"):
        learner.take(1, second, frames=(b"x" * second.piece,))
    assert learner.values == {}


def test_chunks_of_a_dropped_or_abandoned_value_are_skipped(
    learner: Learner,
) -> None:
    learner.take(0, Entry(b"k", 2 * MIB, start=0, piece=3), frames=(b"123",))
    learner.take(1, Entry(b"k", 2 * MIB, start=3, piece=3), frames=(b"123",))
    assert learner.incoming.dropped == 1
    learner.take(2, Entry(b"a", 9, start=0, piece=3), frames=(b"123",))
    learner.take(3, Entry(b"b", 9, start=3, piece=3), frames=(b"456",))
    learner.take(4, Entry(b"c", 3, start=0, piece=3), frames=(b"ccc",))
    learner.take(5, last=True)
    assert learner.values.keys() == {b"c"}
    assert learner.store.stats().allocated == 0


@pytest.mark.parametrize("entry", ["ttl_ms", "flags", "checksum", "start"])
def test_negative_entry_fields_are_rejected_by_the_decoder(entry: str) -> None:
    bad = Snapshot(BUCKET, 1, 1, 0, [Entry(b"k", 1, **{entry: -1})], False)
    with pytest.raises(ProtocolError, match=">= 0"):
        wire.decode(wire.encode(Kind.SNAPSHOT, 1, 0, bad), MIB)


# -- random schedules


class Schedule:
    """Random traffic on the primary while the bucket is copied, and a network that fails."""

    def __init__(self, seed: int, peers: Peers) -> None:
        self.random = random.Random(seed)
        self.peers = peers
        self.trouble = self.random.choice([0.0, 0.0, 0.01, 0.03])
        self.old: list[tuple[Snapshot, list[bytes]]] = []

    def traffic(self) -> None:
        peers, rand = self.peers, self.random
        cluster, source = peers.cluster, peers.source
        for _ in range(rand.randrange(6)):
            key = rand.choice(KEYS[:40])
            match rand.randrange(9):
                case 0 | 1 | 2:
                    size = rand.choice([0, 1, 100, 500, PIECE_BYTES, PIECE_BYTES + 1, 5000])
                    self.write(key, rand.randbytes(size))
                case 3:
                    source.delete(key)
                case 4:
                    source.expire(key, ttl_ms=rand.choice([5, 500, 100_000]))
                case 5:
                    kind, body = rand.choice(
                        [(Kind.PIN, wire.Pin([key], 100_000)), (Kind.UNPIN, wire.Unpin([key]))]
                    )
                    source.ask(kind, body)
                case 6:
                    source.put(rand.choice(FILLERS), value=bytes(100 * KIB))
                case 7:
                    source.ask(Kind.DELETE_RANGE, wire.DeleteRange([BUCKET], key[:2], 3))
                case 8:
                    cluster.now += rand.randrange(3) * MS
                    source.journal.reap(cluster.now)
                    peers.target.journal.reap(cluster.now)

    def write(self, key: bytes, value: bytes) -> None:
        rand = self.random
        options = PutOptions(
            if_absent=rand.random() < 0.1,
            write_once=rand.random() < 0.2,
            soft_pin=rand.random() < 0.2,
            hard_pin=rand.random() < 0.1,
            ttl_ms=rand.choice([0, 0, 0, 3, 100_000]),
        )
        self.peers.put(key, value, options, rand.choice([0, rand.randrange(1, 1 << 64)]))

    def exchange(self, body: Snapshot, frames: list[bytes]) -> Any:
        peers, rand = self.peers, self.random
        if rand.random() < self.trouble:
            return Lost("the request was lost")
        if rand.random() < self.trouble:
            peers.target.learning._forget(BUCKET, peers.cluster.now)
        while self.old and rand.random() < 0.3:  # late and repeated pieces, of older attempts too
            peers.deliver(*rand.choice(self.old[-20:]))
        self.old.append((body, frames))
        answer = peers.deliver(body, frames)
        if rand.random() < 0.2:
            again = peers.deliver(body, frames)
            assert not isinstance(answer, Lost)
            assert not isinstance(again, Lost)
            assert again.status == answer.status
        if rand.random() < self.trouble:
            return Lost("the answer was lost")
        return answer

    def between(self) -> None:
        self.traffic()
        if self.random.random() < 0.3:
            self.peers.cluster.replicate()

    def run(self) -> int:
        """Attempts until the copy is made."""
        peers = self.peers
        for attempt in range(1, 200):
            try:
                peers.drive(self.exchange, self.between)
                return attempt
            except Failed:
                assert BUCKET in peers.source.replicas.served
            self.traffic()
        raise AssertionError("200 attempts failed")


@pytest.mark.long_unless("?")
@pytest.mark.parametrize("seed", range(50))
def test_primary_and_learner_converge_in_random_schedules(seed: int) -> None:
    print("seed", seed)
    with ExitStack() as stack:
        peers = Peers(stack)
        schedule = Schedule(seed, peers)
        for _ in range(20):
            schedule.traffic()
        schedule.run()
        for _ in range(5):
            schedule.between()
        cluster = peers.cluster
        cluster.settle()
        cluster.now += S  # short times to live are over, long ones not
        cluster.settle()
        # A time to live that comes as an operation counts from when it arrives.
        same(peers.target.content(), peers.source.content(), tolerance_ns=S)
        assert peers.source.store.stats().allocated == 0
        assert peers.target.store.stats().allocated == 0
        was = peers.target.content()
        for old in schedule.old[-30:]:
            peers.deliver(*old)
        same(peers.target.content(), was)


# -- pulled by the learner


class Pulling:
    """Carries located pieces as a route would. Every ``fails``-th pull fails halfway."""

    def __init__(self, peers: Peers, during: Callable[[], object], fails: int = 0) -> None:
        self._peers, self._during, self._fails = peers, during, fails
        self.pulls = self.failures = 0
        self._up = True

    def can_pull(self, member: Any, now: int) -> bool:
        was_up, self._up = self._up, True
        return was_up

    def note_failure(self, member: Any) -> None:
        self.failures += 1
        self._up = False

    def exchange(self, body: Any, frames: list[bytes]) -> wire.SnapshotAck | Lost:
        peers, now = self._peers, self._peers.cluster.now
        if isinstance(body, Snapshot):
            return peers.deliver(body, frames)
        assert not frames
        piece, learning, store = body.piece, peers.target.learning, peers.target.store
        made = learning.allocate(piece, A, now)
        assert isinstance(made, list)
        store.acquire_batch(filter(None, made))
        self.pulls += 1
        self._during()
        ack = wire.SnapshotAck(BUCKET, piece.nonce, piece.seq, Status.STALLED)
        if not self._fails or self.pulls % self._fails:
            there = peers.source.store.arena.view
            for item, at, version in zip(made, body.offsets, body.versions, strict=True):
                if item:
                    header = read_header(there, at)
                    assert header is not None
                    assert header.version == version
                    store.write(item.offset, there[at : at + item.size])
            ack = learning.take(piece, A, (), now, made)
        store.abort_batch(filter(None, made))
        store.release_batch(filter(None, made))
        return ack


@pytest.mark.parametrize("fails", [0, 1, 3])
def test_a_pulled_copy_is_exact_under_writes(peers: Peers, fails: int) -> None:
    chance, writes = random.Random(fails), iter(range(40))

    def write() -> None:
        if next(writes, None) is not None and not peers.at_cut:
            peers.put(chance.choice(KEYS[:20]), chance.randbytes(chance.randrange(900)))
            peers.source.delete(chance.choice(KEYS[1:]))

    for key in KEYS:
        peers.put(key, chance.randbytes(chance.choice([0, 700, 3 * PIECE_BYTES])))
    pulling = Pulling(peers, write, fails)
    outgoing = peers.drive(pulling.exchange, pulling=pulling)
    peers.copied()
    learning = peers.target.learning
    assert learning.rdma_bytes + learning.tcp_bytes == outgoing.sent_bytes
    assert (learning.rdma_bytes > 0, learning.tcp_bytes > 0) == (fails != 1, fails != 0)
    assert pulling.failures == (pulling.pulls // fails if fails else 0)
    assert leaked_bytes(peers.source.store) == leaked_bytes(peers.target.store) == 0


def test_values_that_were_pulled_for_an_attempt_that_has_ended_are_not_kept(peers: Peers) -> None:
    peers.put(KEYS[0], b"old")
    copy = peers.wanted()
    newer = Snapshot(BUCKET, copy.session.epoch, copy.session.nonce + 1, 0, [])
    pulling = Pulling(peers, lambda: peers.deliver(newer, []))
    with pytest.raises(Failed, match="status"):
        peers.drive(pulling.exchange, copy=copy, pulling=pulling)
    assert peers.target.store.stats().used_bytes == 0


def occupy(store: Store, bucket: int) -> None:
    store.backlog.call_soon = lambda _: None
    store.backlog.add(bucket, (store.backlog.values_max for _ in range(2)))


def test_a_bucket_is_neither_learned_nor_served_while_the_store_works_on_it(peers: Peers) -> None:
    peers.put(LARGE, b"value")
    occupy(peers.target.store, BUCKET)
    with pytest.raises(NotYet):
        peers.drive()
    peers.target.store.backlog.finish()
    peers.copied()
    occupy(peers.target.store, BUCKET)
    peers.cluster.write(BUCKET, assigned=(B.node, A.node))
    for _ in range(50):
        peers.cluster.tick()
    assert peers.target.replicas.status(BUCKET, peers.cluster.now) is Status.MOVING
    peers.target.store.backlog.finish()
    peers.cluster.settle()
    assert peers.target.get(LARGE) == [b"value"]


@pytest.mark.parametrize("has_job", [False, True])
def test_a_bucket_that_waits_for_its_reset_serves_no_old_value(peers: Peers, has_job: bool) -> None:
    peers.put(LARGE, b"old", PutOptions(write_once=True))
    peers.drive()
    peers.copied()
    assert peers.target.get(LARGE, any_copy=True) == [b"old"]
    occupy(peers.target.store, BUCKET if has_job else OTHER)
    peers.cluster.write(BUCKET, epoch=2, generation=2, primary=B, in_sync=(B,))
    assert peers.target.get(LARGE, any_copy=True) == [Status.MOVING]
    assert peers.target.replicas.logs.settled([BUCKET], [LARGE], peers.cluster.now) == [None]


def test_the_store_first_prepares_a_bucket_that_waits_to_be_served(peers: Peers) -> None:
    peers.drive()
    peers.copied()
    backlog, calls = peers.target.store.backlog, []
    backlog.call_soon = calls.append
    for bucket, steps in (OTHER, 9), (BUCKET, 1):
        backlog.add(bucket, (backlog.values_max for _ in range(steps)))
    peers.cluster.write(BUCKET, assigned=(B.node, A.node))
    for _ in range(50):
        peers.cluster.tick()
    calls.pop()()
    assert (BUCKET in backlog, OTHER in backlog) == (False, True)


@pytest.mark.parametrize("has_job", [False, True])
def test_a_new_primary_keeps_the_tombstones_that_a_job_needs(peers: Peers, has_job: bool) -> None:
    peers.drive()
    peers.copied()
    store = peers.target.store
    store.set_tombstones(BUCKET, Tombstones(1))
    occupy(store, BUCKET if has_job else OTHER)
    peers.target.replicas.follow_restarts({A.node: A})
    peers.cluster.write(BUCKET, epoch=2, primary=B, in_sync=(B,))
    assert store.tombstones(BUCKET).since == (1 if has_job else 2)


def test_sent_keys_come_back_once_each_in_pages() -> None:
    keys, sent = [b"%d" % i for i in range(2 * PAGE_ITEMS + 1)], KeySet()
    assert all(map(sent.add, keys))
    assert not any(map(sent.add, keys))
    assert list(sent.pages) == [keys[:PAGE_ITEMS], keys[PAGE_ITEMS:-1], keys[-1:]]


# -- changes and late messages at the edges of an attempt


def before_the_cutover(peers: Peers, action: Callable[[], object]) -> None:
    """Runs ``action`` after the last pre-copy pass, as a native thread may."""
    copy_cut = peers.source.replicas.copy_cut

    def cut(*arguments):
        action()
        return copy_cut(*arguments)

    peers.source.replicas.copy_cut = cut


def test_a_write_just_before_the_cutover_is_copied(peers: Peers) -> None:
    before_the_cutover(peers, lambda: peers.put(KEYS[0], b"late"))
    peers.drive()
    assert peers.target.keys() == {KEYS[0]}


def test_a_delete_while_the_first_piece_is_in_flight_is_copied(peers: Peers) -> None:
    def exchange(body, frames):
        if body.seq == 0:
            peers.source.delete(body.entries[0].key)
        return peers.deliver(body, frames)

    peers.source.put(*KEYS[:9])
    peers.drive(exchange)
    peers.copied()


def test_a_snapshot_fails_if_the_store_lost_track_of_changed_keys(peers, monkeypatch) -> None:
    monkeypatch.setattr(Store, "take_changes", lambda *_, watch: None)
    with pytest.raises(Failed):
        peers.drive()


def begin_attempt(peers: Peers) -> tuple[SyncSession, Callable[[int, Entry], Status]]:
    """Sends a first piece with KEYS[0]. Returns the session, and a function to send more."""
    session = peers.wanted().session

    def send(seq, entry):
        body = Snapshot(BUCKET, session.epoch, session.nonce, seq, [entry], False, 0)
        return peers.deliver(body, [b"v"]).status

    assert send(0, Entry(KEYS[0], 1, stamp=5)) == Status.OK
    return session, send


def test_a_large_value_that_does_not_fit_still_removes_the_one_it_replaces(peers: Peers) -> None:
    _, send = begin_attempt(peers)
    assert send(1, Entry(KEYS[0], 2 * MIB, start=0, piece=1)) == Status.OK
    assert not peers.target.keys()


def test_a_late_piece_is_rejected_after_the_bucket_was_reset_on_the_learner(peers: Peers) -> None:
    _, send = begin_attempt(peers)
    peers.cluster.write(BUCKET, epoch=2, generation=2, primary=B, in_sync=(B,))
    assert send(1, Entry(KEYS[1], 1)) == Status.CONFLICT
    assert not peers.target.keys()


@pytest.mark.parametrize(
    ("seq", "stamp", "statuses"),
    [(1, 5, [Status.OK]), (1, 6, [Status.MISS]), (0, 5, [])],
    ids=["same write", "another write", "late offer"],
)
def test_a_learner_confirms_only_a_timely_offer_of_the_same_write(peers, seq, stamp, statuses):
    session, _ = begin_attempt(peers)
    offer = wire.OfferValues(BUCKET, session, seq, [Entry(KEYS[0], 1, stamp=stamp)])
    response = peers.target.learning.take_values_offer(offer, A, peers.cluster.now)
    assert list(response.statuses) == statuses


def fragmented(store: Store, rng: random.Random) -> list[bytes]:
    """Fills the store, deletes about half of the values, and returns the keys of the others."""
    store.open_bucket(OTHER)
    store.open_bucket(BUCKET)
    keys: list[bytes] = []
    while store.stats().free_bytes > 20 * KIB:
        keys.append(b"%d" % len(keys))
        plant(store, OTHER, keys[-1], bytes(rng.randrange(8 * KIB, 16 * KIB)))
    store.delete_batch([OTHER] * len(keys[::2]), keys[::2], 1)
    return keys[1::2]


@pytest.mark.parametrize("sizes", [[MIB // 3], [100 * KIB] * 4, [200 * KIB, 30 * KIB, 150 * KIB]])
def test_a_snapshot_evicts_nothing_from_fragmented_memory_that_has_room(
    peers: Peers, sizes: list[int]
) -> None:
    store = peers.target.store
    own = fragmented(store, random.Random(1))
    incoming = Incoming(store, BucketId(BUCKET), A, SyncSession(1, 1))
    entries = [Entry(key, size, stamp=1) for key, size in zip(KEYS, sizes, strict=False)]
    assert incoming.take(Snapshot(BUCKET, 1, 1, 0, entries), [bytes(sum(sizes))], 1) is Status.OK
    assert all(store.find(BUCKET, entry.key, 1) for entry in entries)
    assert all(store.find_batch([OTHER] * len(own), own, 1))


def test_a_large_value_waits_while_another_snapshots_value_splits_the_free_memory(
    peers: Peers,
) -> None:
    store, attempts = peers.target.store, list[Incoming]()
    store.open_bucket(OTHER)
    store.open_bucket(BUCKET)
    attempts += [Incoming(store, b, A, SyncSession(1, 1), False, attempts.copy) for b in (0, 1)]

    def part(bucket: int, seq: int, size: int, start: int, length: int) -> Status:
        entry = Entry(b"k", size, 0, MAY_WAIT, 0, start, length, 1)
        return attempts[bucket].take(Snapshot(bucket, 1, 1, seq, [entry]), [bytes(length)], 1)

    plant(store, OTHER, b"gone", bytes(400 * KIB))
    assert part(0, 0, 200 * KIB, 0, KIB) is Status.OK
    store.delete_batch([OTHER], [b"gone"], 1)
    assert part(1, 0, 600 * KIB, 0, KIB) is Status.DEFERRED
    assert part(0, 1, 200 * KIB, KIB, 199 * KIB) is Status.OK
    assert part(1, 0, 600 * KIB, 0, 600 * KIB) is Status.OK
    assert store.find(0, b"k", 1)
    assert store.find(1, b"k", 1)
