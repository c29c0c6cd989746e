"""A few nodes' replicas, driven step by step: messages arrive when a test says so."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import msgspec
from nodeside import batches
from simulators.replication.objects import SimObjects

from p2pkv.clock import MILLISECOND_NS, SECOND_NS
from p2pkv.cluster.metadata.records import BucketChange, BucketRecord, Versioned
from p2pkv.protocol.replica_messages import ControlMessage, Op, OpKind, PrepareAck, SyncSession
from p2pkv.replication import Copy, Replica, Settings, Timing
from p2pkv.server.replicas.local_replicas import ReplicaPace, Replicas
from p2pkv.store.recovery import Lineage
from p2pkv.store.replication_log import Arrival, Batch, LogOptions, Results
from p2pkv.types import BootId, BucketId, Epoch, Member, NodeId, Revision

BUCKET = BucketId(7)
LEASE_NS = 500 * MILLISECOND_NS
BEACON_NS = 125 * MILLISECOND_NS
SLOW_NS = 2 * SECOND_NS


def member(name: str, boot: int = 1) -> Member:
    return Member(NodeId(name), BootId(boot))


class Objects(SimObjects):
    """A store, and by their keys what became of the operations."""

    @property
    def applied(self) -> list[str]:
        return [t.entry.op.key.decode() for t in self.traced if t.committed]

    @property
    def discarded(self) -> list[str]:
        return [t.entry.op.key.decode() for t in self.traced if not t.committed]

    @property
    def allocated(self) -> int:
        return self.store.stats().allocated


class Node:
    """One node, and shorthands for what a test wants to know of its replica of BUCKET."""

    def __init__(self, cluster: Cluster, name: str, min_in_sync: int) -> None:
        self.me = member(name)
        self.cluster = cluster
        self.objects = Objects(2 * BUCKET, lineage=lambda: Lineage("", 0))
        self.told: dict[str, tuple[int, int]] = {}
        """Status and copies of each write that was answered."""
        self.fenced = False
        timing = Timing(slow_ns=SLOW_NS)
        settings = Settings(
            me=self.me,
            min_in_sync=min_in_sync,
            timing=timing,
            must_prepare=cluster.with_disks.__contains__,
        )
        pace = ReplicaPace(beacon_ns=BEACON_NS, copies_max=4, log=LogOptions(traced=True))
        self.replicas = Replicas(
            settings,
            pace,
            LEASE_NS,
            self.objects,
            cluster.registered.get,
            lambda now: not self.fenced,
        )

    @property
    def replica(self) -> Replica:
        return self.replicas.by_bucket[BUCKET]

    @property
    def serves(self) -> bool:
        """Whether it would answer a read now."""
        now = self.cluster.now
        limit = self.replicas.read_limit(now)
        return BUCKET in self.replicas.served and (
            now < limit or now < self.replicas.serve_until(BUCKET)
        )

    def learns_record(self, versioned: Versioned | None = None) -> None:
        """Its watch delivers what stands in etcd, or an older state of it."""
        record = versioned or self.cluster.etcd
        self.replicas.adopt({BUCKET: record}, self.cluster.now)

    @property
    def has_dropped(self) -> bool:
        """Whether it has let go of the bucket, and not as one that was taken away."""
        return BUCKET not in self.objects.store.buckets and not self.replicas.lost_buckets

    def write(self, key: str, flags: int = 0) -> None:
        def tell(results: Results) -> None:
            [self.told[key]] = results

        row = self.objects.stage(BUCKET, key.encode(), 1, flags)
        assert row is not None
        self.replicas.logs.submit(Op(OpKind.PUT, b""), [row], tell, self.cluster.now)
        self.replicas.settle(self.cluster.now)

    def batches(self) -> list[Batch]:
        return batches(self.replicas, self.cluster.now)

    def begins(self, batch: Batch, sender: Node) -> Arrival:
        size = sum(map(len, batch.payload))
        arrival = Arrival(self.replicas.logs, sender.me, batch.body, size, self.cluster.now)
        arrival.fill(batch.payload)
        return arrival

    def takes(self, batch: Batch, sender: Node) -> list[PrepareAck]:
        acks = self.begins(batch, sender).accept().acks
        self.replicas.settle(self.cluster.now)
        return acks

    def acknowledged(self, acks: Sequence[PrepareAck], by: Node) -> None:
        self.replicas.take_prepare_acks(by.me, acks, self.cluster.now)

    def proposal(self) -> BucketChange:
        """The one change that it wants."""
        [change] = self.replicas.proposals
        self.replicas.proposals = []
        return change

    def copy(self) -> Copy:
        """The one copy that it wants to be made."""
        [copy] = self.replicas.copies
        self.replicas.copies = []
        return copy


class Cluster:
    """Nodes a, b, c; etcd is one record."""

    def __init__(self, names: str = "abc", min_in_sync: int = 1) -> None:
        self.now = 100 * SECOND_NS
        self.registered: dict[NodeId, Member] = {NodeId(n): member(n) for n in names}
        self.with_disks: set[Member] = set()
        self.nodes = {n: Node(self, n, min_in_sync) for n in names}
        self.etcd: Versioned | None = None
        self.revision = 10

    def __iter__(self) -> Any:
        return iter(self.nodes.values())

    def __getitem__(self, name: str) -> Node:
        return self.nodes[name]

    # -- etcd

    def set_record(self, **fields: Any) -> Versioned:
        """Change the record, as somebody has done."""
        if self.etcd is None:
            record = BucketRecord(epoch=Epoch(1), generation=1, **fields)
        else:
            record = msgspec.structs.replace(self.etcd.record, **fields)
        self.revision += 1
        self.etcd = Versioned(record, Revision(self.revision))
        return self.etcd

    def carry_out(self, change: BucketChange) -> Versioned | None:
        """What stands in etcd after a guarded change."""
        current = self.etcd.mod_revision if self.etcd else 0
        if change.expected == current:
            self.revision += 1
            self.etcd = Versioned(change.record, Revision(self.revision))
        return self.etcd

    def decide(self, node: Node) -> BucketChange:
        """Carry out the node's proposal and tell it."""
        change = node.proposal()
        node.replicas.decided(change, self.carry_out(change), self.now)
        return change

    # -- messages

    def control_messages(self, sender: Node) -> list[ControlMessage]:
        """What it has to say, taken from it; to be delivered by hand, or not."""
        return sender.replicas.drain_control_messages()

    def deliver(self, control_messages: Iterable[ControlMessage], to: str = "abc") -> None:
        for control_message in control_messages:
            if control_message.to.node in to:
                self.nodes[control_message.to.node].replicas.take_control_message(
                    control_message, self.now
                )

    def drain_control_messages(self, among: str = "abc") -> None:
        """Small messages go to and fro until there are none; those to others are lost."""
        for _ in range(20):
            control_messages = [
                t for n in among if n in self.nodes for t in self.control_messages(self.nodes[n])
            ]
            if not control_messages:
                return
            self.deliver(control_messages, among)
        raise AssertionError("they never stop talking")

    def tick(self, among: str = "abc", by_ns: int = BEACON_NS) -> None:
        """Time passes, and all among them say what they have to say."""
        self.now += by_ns
        for name in among:
            if name in self.nodes:
                self.nodes[name].replicas.tick(self.now)
        self.drain_control_messages(among)

    def replicate(self, sender: Node, to: str = "abc") -> None:
        """PREPAREs leave, arrive and are acknowledged; those to others are lost."""
        for batch in sender.batches():
            if batch.to.node in to:
                receiver = self.nodes[batch.to.node]
                sender.acknowledged(receiver.takes(batch, sender), receiver)

    # -- situations

    def start(self, *names: str, assigned: Sequence[str] = ()) -> Node:
        """The first of ``names`` is primary, the others are in sync, and all know it."""
        first = self.nodes[names[0]]
        assigned = tuple(assigned or names)
        self.set_record(primary=first.me, in_sync=(first.me,), assigned=assigned[:1])
        for node in self:
            node.learns_record()
        first.replicas.tick(self.now)
        self.set_record(assigned=assigned)
        for node in self:
            node.learns_record()
        for name in names[1:]:
            self.make_copy(first, self.nodes[name])
        self.tick()
        return first

    def make_copy(self, primary: Node, learner: Node) -> None:
        """The primary brings a missing member into step, up to the record."""
        self.tick("")
        primary.replicas.tick(self.now)
        copy = primary.copy()
        assert copy.to == learner.me
        base = self.begin_copy(copy, primary, learner)
        assert learner.replicas.learned(BUCKET, copy.session, base, self.now)
        primary.replicas.copy_done(BUCKET, copy.session, self.now)
        for _ in range(3):
            self.tick()
            if primary.replicas.proposals:
                break
        self.decide(primary)
        for node in self:
            node.learns_record()
        self.tick()

    def begin_copy(self, copy: Copy, primary: Node, learner: Node) -> int:
        """All but the last piece has arrived; what the last piece is as of."""
        assert learner.replicas.may_learn(BUCKET, copy.session, primary.me)
        learner.replicas.begin_learning(BUCKET, copy.session, self.now)
        base = primary.replicas.copy_cut(BUCKET, copy.session, self.now)
        assert base is not None
        return base

    def validate(self) -> None:
        for node in self:
            node.replicas.validate()


def session(epoch: int, nonce: int = 0) -> SyncSession:
    return SyncSession(epoch, nonce)
