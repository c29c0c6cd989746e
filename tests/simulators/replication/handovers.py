"""Simulations in which either end of a handover crashes, at a random step of it."""

from __future__ import annotations

from random import Random

from msgspec.structs import replace

from p2pkv.cluster.metadata.records import Versioned
from p2pkv.store.disk.blocks import Disk
from p2pkv.store.recovery import NO_NOTE
from p2pkv.types import BucketId
from simulators.replication import plan as measures
from simulators.replication.audit import InvariantViolation
from simulators.replication.disks import HASTE, DiskNode, Disks
from simulators.replication.node import Life, SimNode
from simulators.replication.objects import Content
from simulators.replication.simulation import Simulation
from simulators.replication.world import CONTROL_MESSAGES

AIM = BucketId(0)


class SoundDiskNode(DiskNode):
    disk_chance = 1.0


class Handovers(Disks):
    """Drains a node with a sole copy, or the primary of two, on disks that never fail."""

    node_type = SoundDiskNode

    @staticmethod
    def draw(rng: Random, seed: int) -> measures.SchedulePlan:
        copies = rng.choice([1, 1, 2])
        return replace(
            Disks.draw(rng, seed),
            nodes=copies + 1,
            plain=copies + 1,
            replication_factor=copies,
            min_in_sync=1,
            clients=3,
            late_joiners=0,
            ambushes=False,
        )

    def run(self) -> None:
        self._disks = [node for node in self.nodes if isinstance(node, DiskNode)]
        Simulation.run(self)

    def go_wrong(self) -> None:
        self.network.calm()
        for node in self.nodes:
            node.boot()
        self._await_wellness()
        sender = self._primary(AIM).node
        scenarios = [self._crash_at_rest, self._crash_under_writes, self._abandon]
        self.world.rng.choice(scenarios)(sender)
        self._stop_clients()
        self.world.run_until(max(self.world.now, measures.FAULTS_NS))  # Nodes evict until then.

    def _crash_at_rest(self, sender: SimNode) -> None:
        """No value that was on a disk may be lost, since no client writes any more."""
        self._stop_clients()
        self._wait(measures.SLOW_NS)
        for life in self.lives():  # Its values have been on the disk for a long time.
            _disk_of(life).work(life.now + HASTE * self.world.now)
        buckets = map(BucketId, range(measures.BUCKETS))
        expected = {bucket: self._on_disk(bucket) for bucket in buckets}
        self._drain_and_crash(sender)
        self._await_wellness()
        for bucket, values in expected.items():
            if lost := values.items() - self._primary(bucket).objects.content(bucket).items():
                raise InvariantViolation(f"lost: {sorted(lost)} was on disk before the drain")

    def _on_disk(self, bucket: BucketId) -> Content:
        """Returns the values that are on the disks of all replicas.

        It omits those with an expiry, which a restart drops since the disk's clock is ahead.
        """
        replicas = self.etcd.view.buckets[bucket].record.in_sync
        disks = [_disk_of(life) for life in self.lives() if life.me in replicas]
        return {
            key: (value, expires)
            for key, (value, expires) in self._primary(bucket).objects.content(bucket).items()
            if not expires and all(disk.find(bucket, key, 0) for disk in disks)
        }

    def _crash_under_writes(self, sender: SimNode) -> None:
        self.network.loss = self.world.rng.choice([0, 0.2])
        self._drain_and_crash(sender)

    def _drain_and_crash(self, sender: SimNode) -> None:
        """Crashes a node when etcd names the successor, or at any time before or soon after."""
        rng = self.world.rng
        if rng.random() < 0.5:
            self._crash_next_primary()
        else:
            delay_ns = rng.random() * (measures.PLANNER_NS + measures.SLOW_NS)
            self.world.after(delay_ns, rng.choice(self._disks).restart)
        self.etcd.drain(sender.name, True)
        self._wait(measures.RESET_AFTER_NS)
        self.etcd.drain(sender.name, False)

    def _abandon(self, sender: SimNode) -> None:
        """A prepared successor never gets its final request, takes over itself, and crashes."""
        self.etcd.drain(sender.name, True)
        prepared: list[Life] = []

        def complain() -> str:
            prepared[:] = [life for life in self.lives() if _has_prepared(life)]
            return "" if prepared else "no node has prepared for the handover"

        self._await(complain, measures.HEALING_NS, "not-well")
        ends = sender.number, prepared[0].node.number
        self.network.part({(*ends, CONTROL_MESSAGES), (*ends[::-1], CONTROL_MESSAGES)})
        self._wait(self.world.rng.random() * measures.LEASE_NS)
        sender.crash()
        self._crash_next_primary(with_all=True)
        self._wait(measures.RESET_AFTER_NS)
        self.etcd.drain(sender.name, False)

    def _crash_next_primary(self, with_all: bool = False) -> None:
        """Crashes the bucket's next primary, usually before it has learned of its promotion."""
        armed = [True]

        def crash(bucket: int, old: Versioned | None, new: Versioned) -> None:
            has_moved = old and old.record.primary.node != new.record.primary.node
            if armed and bucket == AIM and has_moved:
                armed.clear()
                delay_ns = self.world.rng.choice([0, 0, self.network.delay_ns()])
                for node in self._disks:
                    if with_all or node.name == new.record.primary.node:
                        self.world.after(delay_ns, node.restart)

        self.etcd.on_record.append(crash)


def _disk_of(life: Life) -> Disk:
    assert life.objects.store.tier is not None
    return life.objects.store.tier.disk


def _has_prepared(life: Life) -> bool:
    return any(_disk_of(life).note(AIM)[len(NO_NOTE) :])
