"""What the tests of the node's inner parts share: a small store, sessions and handlers on it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from p2pkv import ring
from p2pkv.cluster.metadata.records import BucketRecord, Versioned
from p2pkv.config import Limits
from p2pkv.protocol import payloads, wire
from p2pkv.protocol.buffers import ArenaRun
from p2pkv.protocol.replica_messages import (
    ControlMessage,
    Grant,
    NewEpochAck,
    PrepareAck,
    SyncSession,
)
from p2pkv.protocol.responses import Response
from p2pkv.protocol.wire import Checksums, Kind, PutOptions, Status
from p2pkv.replication import Settings
from p2pkv.server.replicas.local_replicas import Objects, ReplicaPace, Replicas
from p2pkv.server.replicas.state_machine import Journal
from p2pkv.server.requests.handlers import Handlers
from p2pkv.server.requests.sessions import Session, Sessions
from p2pkv.store.arena import Arena
from p2pkv.store.objects import Object
from p2pkv.store.replication_log import Batch
from p2pkv.store.store import Store
from p2pkv.types import BootId, BucketId, Epoch, Member, NodeId, Revision

KIB, MIB = 1 << 10, 1 << 20
MS, S = 1_000_000, 1_000_000_000
PLAIN = PutOptions()
LOCATE_MIN = 8 * KIB
"""Smaller values are sent even to who can reach the arena."""

A, B, C = (Member(NodeId(name), BootId(1)) for name in "abc")
LIMITS = Limits(
    key_bytes_max=64,
    value_bytes_max=4 * MIB,
    batch_keys_max=64,
    head_bytes_max=64 * KIB,
    message_bytes_max=1 * MIB,
    inflight_max=4,
    scan_keys_max=8,
)


def make_store(arena: Arena, buckets: Iterable[int] = (), **limits: Any) -> Store:
    defaults = {"bucket_count": 16, "metadata_limit_bytes": 16 * MIB, "key_bytes_max": 64}
    store = Store(arena, **(defaults | limits))
    for bucket in buckets:
        store.open_bucket(bucket)
    return store


def stored(store: Store, key: bytes, value: bytes = b"v", checksum: int = 0) -> Object:
    """An object that is put into bucket 0."""
    (item,) = store.allocate_batch([0], [key], [len(value)], 1)
    store.write(item.offset, value)
    item.checksum = checksum
    assert store.commit_batch([item], 1) == [Status.OK]
    return store.find(0, key, 1)


def holds_of(store: Store, item: Object) -> int:
    """How often a committed object is held."""
    try:
        store.release_batch([item])
    except ValueError:
        return 0
    others = holds_of(store, item)
    store.acquire_batch([item])
    return 1 + others


def leaked_bytes(store: Store) -> int:
    """What stays in use when all buckets are dropped."""
    for bucket in list(store.buckets):
        store.drop_bucket(bucket)
    return store.stats().used_bytes


def make_replicas(
    store: Store,
    sessions: Sessions,
    me: Member = A,
    members: Sequence[Member] = (A, B, C),
    may_grant: Callable[[int], bool] = lambda now: True,
    lease_ns: int = 500 * MS,
    **settings: Any,
) -> tuple[Journal, Replicas]:
    """The replicas of one node, and the journal that they change."""
    registered = {member.node: member for member in members}

    def replicas(objects: Objects) -> Replicas:
        return Replicas(
            Settings(me=me, **settings), ReplicaPace(), lease_ns, objects, registered.get, may_grant
        )

    journal = Journal(store, sessions.pins, lambda: 1, replicas)
    return journal, journal.replicas


def batches(replicas: Replicas, now: int, located: bool = False) -> list[Batch]:
    """The next batch for each member, with copies of its values."""
    replicas.settle(now)
    taken = []
    for member in replicas.due:
        if batch := replicas.logs.next_batch(member, now, located=located):
            taken.append(batch._replace(payload=[memoryview(bytes(v)) for v in batch.payload]))
            replicas.logs.release(batch)
    return taken


def owned(primary: Member, *backups: Member, epoch: int = 1, revision: int = 1) -> Versioned:
    """A bucket's record as etcd has it."""
    members = (primary, *backups)
    record = BucketRecord(
        epoch=Epoch(epoch),
        generation=1,
        primary=primary,
        in_sync=members,
        assigned=tuple(member.node for member in members),
    )
    return Versioned(record, Revision(revision))


def flat(payload: Sequence[wire.Buffer | ArenaRun]) -> list[bytes]:
    """Copies of an answer's frames; the tokens of those that are lent are given back."""
    frames = []
    for part in payload:
        if isinstance(part, ArenaRun):
            frames.append(bytes(part.view))
            part.done()
        else:
            frames.append(bytes(part))
    return frames


def answered(response: Response, expected: Kind) -> Any:
    """The body of an answer, which must have the kind, and must go over the wire."""
    kind, body, _ = response
    assert kind == expected, (kind, body)
    assert wire.decode(wire.encode(Kind(kind), 1, 1, body), 1 << 25).body == body
    return body


class Host:
    """Handlers over a real store with four buckets, of which all are served at first."""

    BUCKETS = 4

    def __init__(
        self,
        arena: Arena,
        limits: Limits = LIMITS,
        arriving: Checksums = Checksums.NONE,
        **store: Any,
    ) -> None:
        self.store = make_store(arena, **store)
        self.sessions = Sessions(
            self.store,
            ttl_ns=30 * S,
            alloc_ns=10 * S,
            read_ns=10 * S,
            sessions_max=4,
            answers_max=8,
        )
        self.fenced = False
        self.journal, self.replicas = make_replicas(self.store, self.sessions, lease_ns=3600 * S)
        self.replicas.adopt({BucketId(b): owned(A) for b in range(self.BUCKETS)}, 1)
        self.limits = limits
        self.compare(arriving)
        self.session = self.open_session(b"c", b"1")
        self.requests = 0
        self.now = 1

    def compare(self, arriving: Checksums) -> None:
        """New handlers, which compare such values with their checksums."""
        self.handlers = Handlers(
            self.journal,
            self.sessions,
            self.limits,
            self.BUCKETS,
            lambda now: not self.fenced,
            {Kind.STATS: lambda *_: (Kind.NODE_STATS, wire.NodeStats(A, {}, {"x": 1.0}), ())},
            arriving,
        )

    def find(self, key: bytes) -> Object | None:
        return self.store.find(ring.bucket_of(key, self.BUCKETS), key, self.now)

    def share(self, *buckets: int, now: int = S) -> None:
        """B has a copy of these in sync, and grants their reads for an hour. To be called once."""
        record = owned(A, B, epoch=2, revision=2)
        self.replicas.adopt({BucketId(b): record for b in buckets}, now)
        applied = self.replicas.logs.applied()
        acks = [NewEpochAck(b, 2, applied[b], SyncSession(2)) for b in buckets]
        self.replicas.take_control_message(ControlMessage(B, A, new_epoch_acks=acks), now)
        self.replicas.tick(now)
        [beacon] = [
            control_message.beacon
            for control_message in self.replicas.drain_control_messages()
            if control_message.beacon
        ]
        self.replicas.take_control_message(ControlMessage(B, A, grant=Grant(beacon.sent_ns)), now)

    @property
    def in_flight(self) -> int:
        """Writes that wait for B."""
        return sum(len(r.log) for r in self.replicas.by_bucket.values())

    def acknowledge(self, now: int = 1) -> None:
        """B has got everything that it was to get."""
        for batch in batches(self.replicas, now):
            acks = [
                PrepareAck(p.bucket, p.epoch, p.first + len(p.ops) - 1, SyncSession(2))
                for p in batch.body.prepares
            ]
            self.replicas.take_prepare_acks(B, acks, now)

    def open_session(self, client: bytes, session: bytes, now: int = 1) -> Session:
        made = self.sessions.begin(client.ljust(9, b".") + session.ljust(7, b"."), None, now)
        assert made is not None
        return made

    def ask(
        self,
        kind: Kind,
        body: Any,
        frames: Sequence[wire.Buffer] = (),
        session: Session | None = None,
        request: int = 0,
    ) -> Response:
        if not request:
            self.requests += 1
            request = self.requests
        return self.handlers.handle(session or self.session, kind, request, body, frames, self.now)

    def statuses(
        self,
        kind: Kind,
        body: Any,
        frames: Sequence[wire.Buffer] = (),
        session: Session | None = None,
    ) -> list[Status]:
        statuses = answered(self.ask(kind, body, frames, session), Kind.STATUSES).statuses
        return [Status(s) for s in statuses]

    def put(self, values: dict[bytes, bytes], options: PutOptions = PLAIN) -> None:
        sizes = [len(v) for v in values.values()]
        body = wire.Put(list(values), sizes, options)
        frames = [value for value in values.values() if value]
        assert self.statuses(Kind.PUT, body, frames) == []

    def get(self, *keys: bytes) -> list[bytes | None]:
        response = self.ask(Kind.GET, wire.Get(list(keys)))
        body = answered(response, Kind.VALUES)
        views = payloads.packed(flat(response[2]), body.sizes)
        statuses = body.statuses or bytes(len(keys))
        return [None if s else bytes(v) for s, v in zip(statuses, views, strict=True)]

    def keys_in(self, bucket: int, number: int, name: str = "k") -> list[bytes]:
        """``number`` keys that belong to the bucket."""
        keys: list[bytes] = []
        i = 0
        while len(keys) < number:
            key = b"%s%d" % (name.encode(), i)
            if ring.bucket_of(key, self.BUCKETS) == bucket:
                keys.append(key)
            i += 1
        return keys
