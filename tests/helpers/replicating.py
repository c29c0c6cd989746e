"""Nodes with real stores, journals and replicas, joined in memory: a test says what arrives."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any, Self, cast

import msgspec
from nodeside import LIMITS, MIB, MS, A, B, C, S, answered, batches, flat, make_store

from p2pkv import ring
from p2pkv.cluster.metadata.records import BucketRecord, Versioned
from p2pkv.protocol import payloads, wire
from p2pkv.protocol.replica_messages import HARD_PIN, SOFT_PIN
from p2pkv.protocol.requests import Exchange, Lost, Pause, Reply
from p2pkv.protocol.responses import Deferred, Response
from p2pkv.protocol.wire import Kind, PutOptions, Status
from p2pkv.replication import Copy, Settings, Timing
from p2pkv.server.replicas.local_replicas import ReplicaPace, Replicas
from p2pkv.server.replicas.quorum_leases import QuorumLeases
from p2pkv.server.replicas.snapshot_receiver import SnapshotReceiver
from p2pkv.server.replicas.snapshots import CutOver, Failed, OutgoingSnapshot, Wait
from p2pkv.server.replicas.staged_values import PIECES_PER_MESSAGE, send_staged
from p2pkv.server.replicas.state_machine import Journal
from p2pkv.server.requests.handlers import Handlers
from p2pkv.server.requests.sessions import Session, Sessions
from p2pkv.store.arena import Arena
from p2pkv.store.objects import DECIDED, Object
from p2pkv.store.replication_log import Batch, LogOptions
from p2pkv.store.store import Store
from p2pkv.store.tier import TierOptions
from p2pkv.types import BucketId, Epoch, Member, Revision

BUCKETS = 4
BEACON_NS = 125 * MS
LEASE_NS = 500 * MS
SLOW_NS = AWAY_NS = TERM_NS = 2 * S
PIECE_BYTES, PIECE_KEYS = 1024, 4
PIECE_OF_LARGE = LIMITS.message_bytes_max // PIECES_PER_MESSAGE
LOG = LogOptions(message_bytes_max=LIMITS.message_bytes_max)
PINS = SOFT_PIN | HARD_PIN

Content = dict[bytes, tuple[bytes, int, int, bool, int]]
"""Value, time of expiry, own pin, write-once, checksum."""


class Node:
    """One node, and shorthands for what a client asks of it."""

    def __init__(
        self, cluster: Cluster, me: Member, arena: Arena, min_in_sync: int, **store: Any
    ) -> None:
        self.me = me
        self.cluster = cluster
        self.store = make_store(arena, **store)
        self.sessions = Sessions(
            self.store,
            ttl_ns=1 << 60,
            alloc_ns=1 << 60,
            read_ns=1 << 60,
            sessions_max=9,
            answers_max=99,
        )
        self.fenced = False
        self.wake = lambda: None
        """What the journal calls, for tests that listen."""
        replicas = partial(
            Replicas,
            Settings(me=me, min_in_sync=min_in_sync, timing=Timing(slow_ns=SLOW_NS)),
            ReplicaPace(beacon_ns=BEACON_NS, copies_max=4, log=cluster.log),
            LEASE_NS,
            member_of={m.node: m for m in cluster.members}.get,
            may_grant=lambda now: not self.fenced,
        )
        self.journal = Journal(
            self.store,
            self.sessions.pins,
            lambda: cluster.now,
            replicas,
            wake=lambda: self.wake(),
        )
        self.replicas = self.journal.replicas
        pins_of = self.sessions.pins.of_bucket
        self.learning = SnapshotReceiver(self.store, self.replicas, pins_of=pins_of)
        self.contact_ns = cluster.now
        """With etcd, as far as promises go."""
        self.quorum_leases = QuorumLeases(
            self.replicas, lambda: self.contact_ns, lambda now: not self.fenced, AWAY_NS, TERM_NS
        )
        self.handlers = Handlers(
            self.journal,
            self.sessions,
            LIMITS,
            BUCKETS,
            lambda now: not self.fenced,
            {Kind.SNAPSHOT: self._snapshot},
            quorum_leased=self.quorum_leases.covers,
        )
        self.client = self.session(b"client")
        self._requests = 0

    def session(self, name: bytes, member: Member | None = None) -> Session:
        made = self.sessions.begin(name.ljust(16, b"."), member, self.cluster.now)
        assert made is not None
        return made

    def _snapshot(self, session: Session, body: wire.Snapshot, frames: Any, now: int) -> Response:
        return Kind.SNAPSHOT_ACK, self.learning.take(body, session.member, frames, now), ()

    # -- requests of a client

    def ask(
        self,
        kind: Kind,
        body: Any,
        frames: Sequence[wire.Buffer] = (),
        session: Session | None = None,
        request: int = 0,
    ) -> Response | Deferred:
        """Over the wire to the handlers."""
        if not request:
            self._requests += 1
            request = self._requests
        head = wire.decode(wire.encode(kind, request, 0, body), 1 << 25)
        return self.handlers.handle(
            session or self.client, kind, request, head.body, frames, self.cluster.now
        )

    def put(self, *keys: bytes, value: bytes = b"v", **options: Any) -> Writing:
        body = wire.Put(list(keys), [len(value)] * len(keys), PutOptions(**options))
        return Writing(self.ask(Kind.PUT, body, [value] * len(keys) if value else []))

    def delete(self, *keys: bytes) -> Writing:
        return Writing(self.ask(Kind.DELETE, wire.Delete(list(keys))))

    def expire(self, *keys: bytes, ttl_ms: int) -> Writing:
        return Writing(self.ask(Kind.EXPIRE, wire.Expire(list(keys), ttl_ms)))

    def get(self, *keys: bytes, any_copy: bool = False) -> list[bytes | Status]:
        """The value of each key, or why there is none."""
        response = self.ask(Kind.GET, wire.Get(list(keys), any_copy=any_copy))
        assert not isinstance(response, Deferred)
        body = answered(response, Kind.VALUES)
        views = payloads.packed(flat(response[2]), body.sizes)
        statuses = body.statuses or bytes(len(keys))
        return [Status(s) if s else bytes(v) for s, v in zip(statuses, views, strict=True)]

    # -- what it has

    def batches(self, located: bool = False) -> list[Batch]:
        return batches(self.replicas, self.cluster.now, located)

    def content(self, bucket: int = 0) -> Content:
        """What it holds of a bucket, without what is expired."""
        store, now = self.store, self.cluster.now
        return {
            o.key: (bytes(store.value(o)), o.expires_at, o.flags & PINS, o.write_once, o.checksum)
            for o in store.objects(bucket, now)
        }

    def keys(self, bucket: int = 0) -> set[bytes]:
        return set(self.content(bucket))

    def evict(self, *keys: bytes) -> None:
        """Memory runs out while all but these keys are being read."""
        store, now = self.store, self.cluster.now
        others = [o for b in store.buckets for o in store.objects(b, 0) if o.key not in keys]
        store.acquire_batch(others)
        hogs: list[Object] = []
        size = store.arena.size
        while size:
            [hog] = store.allocate_batch([min(store.buckets)], [b"hog"], [size], now)
            if isinstance(hog, Object):
                hogs.append(hog)
            else:
                size //= 2
        store.abort_batch(hogs)
        store.release_batch(others)


class Writing:
    """The answer of a write, which may come later."""

    def __init__(self, response: Response | Deferred) -> None:
        self._response = response

    @property
    def pending(self) -> bool:
        return isinstance(self._response, Deferred) and self._response.response is None

    @property
    def answer(self) -> Any:
        response = self._response
        if isinstance(response, Deferred):
            assert response.response is not None, "it is not answered yet"
            response = response.response
        return answered(response, Kind(response[0]))

    @property
    def statuses(self) -> list[Status]:
        """Of each key; empty: all OK."""
        return [Status(s) for s in self.answer.statuses]

    @property
    def copies(self) -> list[int]:
        return list(self.answer.copies)


class Cluster:
    """Nodes a, b, c. ``members`` of them that are connected exchange everything; etcd is a dict."""

    def __init__(
        self,
        stack: ExitStack,
        *,
        min_in_sync: int = 1,
        arena_bytes: int = MIB,
        sizes: dict[Member, int] | None = None,
        log: LogOptions = LOG,
        tiers: dict[Member, TierOptions] | None = None,
        **store: Any,
    ) -> None:
        self.log = log
        self.now = 100 * S
        self.members = (A, B, C)
        self.revision = 10
        self.records: dict[BucketId, Versioned] = {}
        self.cut_off: set[Member] = set()
        """Those that nothing reaches, and nobody hears from."""
        self.drive = self._drive
        self.stage = self._stage
        self.nodes: dict[Member, Node] = {}
        for me in self.members:
            arena = stack.enter_context(Arena.create((sizes or {}).get(me, arena_bytes), "repl"))
            tier = {"tier": tiers[me]} if tiers and me in tiers else {}
            self.nodes[me] = Node(self, me, arena, min_in_sync, **store, **tier)
        self._links = {
            (to, sender): self.nodes[to].session(b"from " + sender.node.encode(), sender)
            for to in self.members
            for sender in self.members
        }

    def __getitem__(self, member: Member) -> Node:
        return self.nodes[member]

    def connected(self, a: Member, b: Member) -> bool:
        return a not in self.cut_off and b not in self.cut_off

    # -- etcd

    def write(self, bucket: int, **fields: Any) -> None:
        """Change a bucket's record, as somebody has done, and tell everybody who is reached."""
        old = self.records.get(BucketId(bucket))
        if old is None:
            record = BucketRecord(epoch=Epoch(1), generation=1, **fields)
        else:
            record = msgspec.structs.replace(old.record, **fields)
        self._store(BucketId(bucket), record)
        self.tell()

    def _store(self, bucket: BucketId, record: BucketRecord) -> None:
        self.revision += 1
        self.records[bucket] = Versioned(record, Revision(self.revision))

    def tell(self) -> None:
        """The watches deliver what stands in etcd."""
        for node in self.nodes.values():
            if node.me not in self.cut_off:
                node.replicas.adopt(dict(self.records), self.now)

    def decide(self) -> None:
        """Carry out what the nodes propose."""
        for node in self.nodes.values():
            if node.me in self.cut_off:
                continue
            changes, node.replicas.proposals = node.replicas.proposals, []
            for change in changes:
                current = self.records.get(change.bucket)
                if (current.mod_revision if current else 0) == change.expected:
                    self._store(change.bucket, change.record)
                node.replicas.decided(change, self.records.get(change.bucket), self.now)
        self.tell()

    # -- what nodes say to each other

    def send(self, sender: Node, to: Member, kind: Kind, body: Any, frames: list[bytes]) -> Any:
        """A request between nodes; the body of its answer. None: it was lost."""
        if not self.connected(sender.me, to):
            return None
        link = self._links[to, sender.me]
        response = self.nodes[to].ask(kind, body, frames, link)
        assert not isinstance(response, Deferred)
        return answered(response, Kind(response[0]))

    def replicate(self) -> None:
        """PREPAREs leave, arrive and are acknowledged."""
        for node in self.nodes.values():
            for batch in node.batches():
                answer = self.prepare(node, batch)
                if answer is None:
                    node.replicas.logs.not_delivered(batch.to)
                else:
                    node.replicas.take_prepare_acks(batch.to, answer.acks, self.now)

    def prepare(self, node: Node, batch: Batch) -> Any:
        """Send a batch; the body of its answer. None: it was lost, or could not be staged."""
        if batch.body.staged and not self.stage(node, batch):
            return None
        values = [] if batch.body.staged else list(map(bytes, batch.payload))
        return self.send(node, batch.to, Kind.REPLICATE, batch.body, values)

    def _stage(self, node: Node, batch: Batch) -> bool:
        return self.send_staged(
            node, batch, lambda body, frames: self.send(node, batch.to, Kind.STAGE, body, frames)
        )

    def send_staged(
        self, node: Node, batch: Batch, exchange: Callable[[wire.Stage, list[bytes]], Any]
    ) -> bool:
        """Send a value in pieces as the replicator does; ``exchange`` answers None for a loss."""
        [prepare], [value] = batch.body.prepares, batch.payload
        bucket, seq = prepare.bucket, prepare.first
        sending = send_staged(
            batch.to,
            prepare,
            value,
            PIECE_OF_LARGE,
            lambda filled: node.replicas.note_staged(batch.to, bucket, seq, filled, self.now),
            lambda: self.now,
        )
        result: Any = None
        try:
            while True:
                effect = sending.send(result)
                assert isinstance(effect, Exchange)
                bodies = [
                    exchange(cast(wire.Stage, r.body), [bytes(f) for f in r.payload])
                    for r in effect.requests
                ]
                result = [
                    Lost("cut off") if b is None else Reply(Kind.STAGED, b, ()) for b in bodies
                ]
        except StopIteration as stop:
            return bool(stop.value)

    def drain_control_messages(self) -> None:
        """Small messages go to and fro until there are none."""
        for _ in range(20):
            control_messages = [
                (n.me, t) for n in self.nodes.values() for t in n.replicas.drain_control_messages()
            ]
            if not control_messages:
                return
            for sender, control_message in control_messages:
                if self.connected(sender, control_message.to):
                    self.nodes[control_message.to].replicas.take_control_message(
                        control_message, self.now
                    )
        raise AssertionError("they never stop talking")

    def copy(self) -> None:
        """Make the copies that the nodes ask for."""
        for node in self.nodes.values():
            copies, node.replicas.copies = node.replicas.copies, []
            for copy in copies:
                try:
                    self.drive(node, copy)
                    node.replicas.copy_done(copy.bucket, copy.session, self.now)
                    node.journal.copied(copy.bucket)
                except Failed:
                    node.replicas.copy_failed(copy.bucket, copy.session, self.now)

    def outgoing(
        self, node: Node, copy: Copy, rate: int = 1 << 40, pulling: Any = None
    ) -> OutgoingSnapshot:
        replica = node.replicas.by_bucket[copy.bucket]
        return OutgoingSnapshot(
            node.store, replica, copy, rate, PIECE_BYTES, PIECE_KEYS, pulling=pulling
        )

    def _drive(self, node: Node, copy: Copy) -> None:
        self.carry_out(node, copy, self.outgoing(node, copy))

    def carry_out(
        self,
        node: Node,
        copy: Copy,
        outgoing: OutgoingSnapshot,
        exchange: Callable[[wire.Snapshot, list[bytes]], Any] | None = None,
        between: Callable[[], None] = lambda: None,
        at_cut: Callable[[], None] = lambda: None,
    ) -> None:
        """Carry out the effects of a copy as the mover does. Raises Failed."""

        def deliver(body: wire.Snapshot, frames: list[bytes]) -> Any:
            return self.deliver(node, copy.to, body, frames)

        ask = exchange or deliver
        copying = outgoing.run(lambda: self.now)
        result: Any = None
        try:
            while True:
                effect = copying.send(result)
                result = None
                match effect:
                    case Exchange(requests=(request,)) if request.kind == Kind.OFFER:
                        learning = self.nodes[copy.to].learning
                        statuses = learning.take_offer(request.body, node.me, self.now)
                        result = [Reply(Kind.STATUSES, statuses, ())]
                    case Exchange(requests=(request,)):
                        answer = ask(request.body, [bytes(f) for f in request.payload])
                        lost = isinstance(answer, Lost)
                        result = [answer if lost else Reply(Kind.SNAPSHOT_ACK, answer, ())]
                    case Pause():
                        self.now += effect.duration_ns
                    case Wait():
                        result = effect.call()
                    case CutOver():
                        result = node.replicas.copy_cut(copy.bucket, copy.session, self.now)
                        at_cut()
                self.validate()
                between()
        except StopIteration:
            return
        finally:
            copying.close()

    def deliver(
        self, node: Node, to: Member, body: wire.Snapshot, frames: list[bytes]
    ) -> wire.SnapshotAck | Lost:
        """A piece of a copy, over the wire."""
        assert len(body.entries) <= PIECE_KEYS
        assert sum(map(len, frames)) <= PIECE_BYTES
        ack: wire.SnapshotAck | None = self.send(node, to, Kind.SNAPSHOT, body, frames)
        return Lost("cut off") if ack is None else ack

    # -- time

    def tick(self, by_ns: int = BEACON_NS) -> None:
        """Time passes for all, and everything that comes of it happens."""
        self.now += by_ns
        for node in self.nodes.values():
            node.replicas.tick(self.now)
            node.learning.reap(self.now)
        self.drain_control_messages()
        self.replicate()
        self.drain_control_messages()
        self.copy()
        self.decide()
        self.drain_control_messages()
        self.validate()

    def run_until(self, condition: Callable[[], Any], ticks: int = 200) -> None:
        for _ in range(ticks):
            if condition():
                return
            self.tick()
        raise AssertionError(f"not after {ticks} ticks")

    def settle(self) -> None:
        """Until all copies are made and everything that is written is committed everywhere."""
        self.run_until(self._settled)
        for _ in range(3):
            self.tick()

    def _settled(self) -> bool:
        for bucket, versioned in self.records.items():
            record = versioned.record
            there = {m.node for m in record.in_sync if m not in self.cut_off}
            if there != set(record.assigned) or record.primary.node != record.assigned[0]:
                return False
            if bucket not in self.nodes[record.primary].replicas.served:
                return False
        return not any(r.log for n in self.nodes.values() for r in n.replicas.by_bucket.values())

    # -- situations

    def start(self, *assigned: Member, buckets: Sequence[int] = (0,)) -> Node:
        """The first is primary of these buckets, the others have copies in sync."""
        nodes = tuple(m.node for m in assigned)
        for bucket in buckets:
            self.write(bucket, primary=assigned[0], in_sync=assigned[:1], assigned=nodes)
        self.settle()
        return self.nodes[assigned[0]]

    def validate(self) -> None:
        for node in self.nodes.values():
            node.store.validate()
            if node.me not in self.cut_off:
                node.replicas.validate()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *reason: object) -> None:
        self.validate()


def plant(
    store: Store, bucket: int, key: bytes, value: bytes, stamp: int = 0, ttl_ms: int = 0
) -> None:
    """Put a value past the log."""
    [item] = store.allocate_batch([bucket], [key], [len(value)], 1, flags=DECIDED, ttl_ms=ttl_ms)
    assert isinstance(item, Object)
    store.write(item.offset, value)
    item.stamp = stamp
    store.commit_batch([item], 1)


def keys_in(bucket: int, number: int, name: str = "k") -> list[bytes]:
    """``number`` keys that belong to the bucket."""
    keys: list[bytes] = []
    i = 0
    while len(keys) < number:
        key = b"%s%d" % (name.encode(), i)
        if ring.bucket_of(key, BUCKETS) == bucket:
            keys.append(key)
        i += 1
    return keys


def same(copied: Content, was: Content, tolerance_ns: int = MS) -> None:
    """Equal, but for the milliseconds of a time to live."""
    differing = copied.keys() ^ was.keys()
    assert not differing, f"{differing} are only in one of the two"
    for key, (value, expires, *rest) in copied.items():
        old_value, old_expires, *old_rest = was[key]
        assert value == old_value, key
        assert rest == old_rest, key
        assert (expires > 0) == (old_expires > 0), key
        assert abs(expires - old_expires) <= tolerance_ns, key
