"""Runs and checks one simulation (a *schedule*), given its random seed."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from traceback import extract_tb

from msgspec.structs import replace

from p2pkv.replication import Role
from p2pkv.types import BucketId
from simulators.replication import plan as measures
from simulators.replication.audit import Auditor, InvariantViolation
from simulators.replication.clients import Records, Served, SimClient, check_histories
from simulators.replication.etcd_model import EtcdModel
from simulators.replication.faults import Faults
from simulators.replication.node import Life, SimNode, Surroundings
from simulators.replication.planning import Planning
from simulators.replication.world import Network, World


@dataclass(frozen=True)
class ScheduleVerdict:
    """A schedule's result. ``violation`` is empty, or starts with the violated rule's name."""

    seed: int
    violation: str
    acknowledged: int
    committed: int
    records: int
    promotions: int
    generations: int
    healed_ns: int
    evicted: int
    rests: int
    """The number of ticks, summed over all nodes, after which the node was idle."""
    quorum_leased: int
    """The number of reads that could be served only because of a quorum read lease."""
    recovered: int = 0
    """Blocks that were recovered from a disk."""


class Simulation:
    """One simulated run of five nodes, etcd, clients and faults, fully determined by ``seed``."""

    draw = staticmethod(measures.draw)
    node_type = SimNode
    auditor_type: type[Auditor] = Auditor
    probed_key = 0

    def __init__(self, seed: int, tracing: bool = False) -> None:
        self.seed = seed
        self.world = World(seed)
        self.world.tracing = tracing
        self.plan = self.draw(self.world.rng, seed)
        self.network = Network(self.world)
        self.etcd = EtcdModel(self.world, self.plan)
        self.auditor = self.auditor_type(self.etcd, self.plan.disks)
        self.records = Records()
        around = Surroundings(self.world, self.network, self.etcd, self.auditor, self.plan)
        self.nodes = [self.node_type(around, number) for number in range(self.plan.nodes)]
        for node in self.nodes:
            node.others = self.nodes
        self.planning = Planning(self.world, self.etcd, self.nodes, self.plan)
        self.clients = [
            SimClient(around, self.nodes, self.records, n) for n in range(self.plan.clients)
        ]
        self.faults = Faults(around, self.nodes)
        self.healed_ns = 0

    def go_wrong(self) -> None:
        for number, node in enumerate(self.nodes):
            late = number >= self.plan.nodes - self.plan.late_joiners
            self.world.after(self.world.rng.random() * 1e9 if late else 0, node.boot)
        self.faults.begin()
        self._wait(measures.FAULTS_NS)

    def run(self) -> None:
        """Injects faults, heals them, and checks the recovery. Raises InvariantViolation."""
        self.go_wrong()
        self.faults.heal()
        began = self.world.now
        self._await_wellness()
        self.healed_ns = self.world.now - began
        self._probe()
        if not self.plan.disks:
            check_histories(self.records, self.plan.evictions)

    def _wait(self, duration_ns: float) -> None:
        self.world.run_until(self.world.now + int(duration_ns))

    def _await(self, complain: Callable[[], str], limit_ns: int, name: str) -> None:
        end = self.world.now + limit_ns
        while complaint := complain():
            if self.world.now >= end:
                raise InvariantViolation(f"{name}: {complaint}")
            self._wait(measures.TICK_NS)

    def _stop_clients(self) -> None:
        for client in self.clients:
            client.stopped = True

    def _await_wellness(self) -> None:
        """Waits until CALM_CHECKS consecutive checks find the cluster healthy.

        Raises InvariantViolation if it is still unhealthy after HEALING_NS.
        """
        end = self.world.now + measures.HEALING_NS
        well = 0
        while well < measures.CALM_CHECKS:
            self._wait(measures.CHECK_NS)
            complaint = self.complaint()
            well = 0 if complaint else well + 1
            if self.world.now >= end and complaint:
                raise InvariantViolation(f"not-well: {complaint}")

    def complaint(self) -> str:
        """Returns why the cluster is not healthy, or "" if it is."""
        target = self.planning.planner.target
        # Check the target too: it has too few replicas until the planner knows of all nodes.
        copies = min(self.plan.replication_factor, len(self.lives()))
        if len(target) != measures.BUCKETS or any(len(nodes) < copies for nodes in target):
            return f"the planner's target is {target}"
        for bucket in range(measures.BUCKETS):
            versioned = self.etcd.view.buckets.get(BucketId(bucket))
            if versioned is None:
                return f"bucket {bucket} has no record"
            record = versioned.record
            wanted = target[bucket]
            if record.primary.node != wanted[0] or set(wanted) != {m.node for m in record.in_sync}:
                return f"bucket {bucket} should be on {wanted}, is {record}"
            primary = self.auditor.lives.get(record.primary)
            if primary is None or not primary.may_read(bucket):
                return f"bucket {bucket} cannot be read"
            if not primary.replicas.by_bucket[bucket].log.writable:
                return f"bucket {bucket} cannot be written"
        return ""

    def _probe(self) -> None:
        """Checks that every bucket takes a write, and that all its replicas then agree."""
        self._stop_clients()
        self._await_wellness()
        buckets = [BucketId(b) for b in range(measures.BUCKETS)]
        responses: list[object] = []
        for bucket in buckets:
            self._compare(bucket)
            primary = self._primary(bucket)
            served = Served(primary, self.records, "probe", self.world.now, [], responses.append)
            primary.asked_ns = primary.now
            primary.node.do(primary, served.serve, "put", bucket, self.probed_key)
        self._wait(measures.PROBE_NS)
        if responses != [[True]] * len(buckets):
            raise InvariantViolation(f"not-well: writes to all buckets were answered {responses}")
        for bucket in buckets:
            self._compare(bucket)

    def _primary(self, bucket: BucketId) -> Life:
        primary = self.etcd.view.buckets[bucket].record.primary
        return next(life for life in self.lives() if life.me == primary)

    def _compare(self, bucket: BucketId) -> None:
        record = self.etcd.view.buckets[bucket].record
        primary = self._primary(bucket)
        last = primary.replicas.by_bucket[bucket].log.applied
        for member in record.in_sync:
            life = self.auditor.lives[member]
            replica = life.replicas.by_bucket[bucket]
            differs = life.objects.content(bucket) != primary.objects.content(bucket)
            if replica.log.applied < last or (
                differs and not (self.plan.disks or self.plan.evictions)
            ):
                raise InvariantViolation(
                    f"not-well: {member} has applied {replica.log.applied} of {last}"
                )

    def state(self) -> str:
        """Returns a description of all replicas, for a person to read."""
        lines = [f"seed {self.seed}, at {self.world.now / 1e6:.3f} ms"]
        for bucket, versioned in sorted(self.etcd.view.buckets.items()):
            lines.append(f"bucket {bucket}: {versioned}")
            lines += [f"  {life.me}: {_described(life, bucket)}" for life in self.lives()]
        return "\n".join(lines)

    def lives(self) -> list[Life]:
        return sorted((n.life for n in self.nodes if n.life), key=lambda life: life.me)

    def verdict(self) -> ScheduleVerdict:
        """Runs the whole schedule, and returns its verdict."""
        try:
            self.run()
            for life in self.lives():
                life.end()
            violation = ""
        except InvariantViolation as e:
            violation = str(e)
        except Exception as e:
            where = "; ".join(f"{f.name} {f.lineno}" for f in extract_tb(e.__traceback__)[-4:])
            violation = f"{type(e).__name__}: {e} ({where})"
        generations = sum(v.record.generation - 1 for v in self.etcd.view.buckets.values())
        return ScheduleVerdict(
            seed=self.seed,
            violation=violation,
            acknowledged=self.records.acknowledged,
            committed=self.auditor.committed,
            records=sum(v.record.epoch for v in self.etcd.view.buckets.values()),
            promotions=sum(life.replicas.promotions for life in self.lives()),
            generations=generations,
            healed_ns=self.healed_ns,
            evicted=len(self.auditor.evicted),
            rests=sum(node.rests for node in self.nodes),
            quorum_leased=self.records.quorum_leased,
        )


class Lossless(Simulation):
    """Nodes evict none of the clients' values, so that every miss is checked too."""

    @staticmethod
    def draw(rng: Random, seed: int) -> measures.SchedulePlan:
        return replace(measures.draw(rng, seed), evictions=False)


def _described(life: Life, bucket: BucketId) -> str:
    replica = life.replicas.get(bucket)
    if replica is not None and not life.objects.store.address:
        return f"generation {replica.generation}, in a store that was closed with its disk"
    if replica is None or replica.role is Role.ABSENT:
        return "absent" if replica is None else f"absent, epoch seen {replica.epoch_seen}"
    followers = {str(m): (replica.log.progress(m), f.session) for m, f in replica.followers.items()}
    return (
        f"{replica.role.value} gen {replica.generation} leads {replica.primary_epoch} synced "
        f"{replica.synced} {replica.session} seen {replica.epoch_seen} rev {replica.revision} "
        f"applied {replica.log.applied} last {replica.log.last} "
        f"reads {life.may_read(bucket)} "
        f"followers {followers} copying {replica.copying and replica.copying.session} "
        f"proposing {replica.proposing}"
    )
