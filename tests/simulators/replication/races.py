"""Simulations with targeted faults, for races that random faults need thousands of runs to hit."""

from __future__ import annotations

from random import Random

from msgspec.structs import replace

from p2pkv.cluster.metadata.records import Versioned
from p2pkv.types import BucketId
from simulators.replication import plan as measures
from simulators.replication.node import Life
from simulators.replication.simulation import Simulation
from simulators.replication.world import REPLIES

AIM = BucketId(0)
LOSS = 0.25


class Races(Simulation):
    """Runs two random race scenarios on two or three nodes that each replicate all buckets."""

    @staticmethod
    def draw(rng: Random, seed: int) -> measures.SchedulePlan:
        nodes = rng.choice([2, 3])
        return replace(
            measures.draw(rng, seed),
            nodes=nodes,
            replication_factor=nodes,
            plain=nodes,
            clients=3,
            late_joiners=0,
            lull=range(0),
            evictions=False,
            echoes=True,
            ambushes=False,
        )

    def go_wrong(self) -> None:
        rng = self.world.rng
        for node in self.nodes:
            node.boot()
        scenarios = [self._hand_over, self._copy_again, self._flap, self._shrink_late]
        scenarios += [self._lose_response, self._reboot]
        for scenario in rng.choices(scenarios, k=2):
            self.network.calm()
            self._await(self.complaint, measures.HEALING_NS, "not-well")
            self.network.twice = 0.01
            primary = self._primary(AIM)
            scenario(primary, rng.choice([life for life in self.lives() if life is not primary]))
        self.network.loss = LOSS  # Tests that the final commit notifications are retried if lost.
        self._stop_clients()
        self._wait(2 * measures.BEACON_NS)

    def _hand_over(self, primary: Life, backup: Life) -> None:
        """Drains and undrains the primary under packet loss, which may drop step-down messages."""
        self.network.loss = LOSS
        for draining in True, False:
            self.etcd.drain(primary.node.name, draining)
            self._wait(measures.SLOW_NS)

    def _copy_again(self, primary: Life, backup: Life) -> None:
        """One backup lags and gets a new snapshot, while another blocks all commits."""
        others = (life for life in self.lives() if life is not backup)
        wires = {(life.node.number, primary.node.number, REPLIES) for life in others}
        self.network.part(wires)
        self._wait(2 * measures.BEACON_NS)
        self._slander(primary, backup)
        self._wait(measures.SLOW_NS)

    def _flap(self, primary: Life, backup: Life) -> None:
        """Repeatedly reports a backup dead, so that some buckets remove it as others re-add it."""
        self.network.straggling = LOSS
        for _ in range(6):
            self._slander(primary, backup)
            self._wait(self.world.rng.random() * measures.SLOW_NS)

    def _shrink_late(self, primary: Life, backup: Life) -> None:
        """Delays one bucket's proposal to remove a backup until another bucket has re-added it."""
        wires = {(backup.node.number, primary.node.number, REPLIES)}
        self.network.part(wires)
        self._wait(measures.LEASE_NS)
        primary.hear_of_death(backup.me)
        primary.replicas.tick(primary.now)
        if proposals := primary.replicas.proposals:
            delay = self.world.rng.uniform(1, 3) * measures.BEACON_NS
            self.world.after(delay, primary.propose, proposals.pop())
        self.network.mend(wires)
        self._wait(measures.SLOW_NS)

    def _lose_response(self, primary: Life, backup: Life) -> None:
        """Empties etcd after a record change whose response never reached its author, the primary.

        The change puts a backup back in sync. The primary is then the first to restore the bucket's
        record, from its outdated cache. In half of the runs the primary is also draining, so it
        hands the bucket over to that backup.
        """
        etcd, wires = self.etcd, {(backup.node.number, primary.node.number, REPLIES)}

        def cut(bucket: int, old: Versioned | None, new: Versioned) -> None:
            if bucket == AIM and backup.me in new.record.in_sync:
                etcd.cut.add(primary.node.number)

        self.network.part(wires)
        self._slander(primary, backup)
        self._wait(measures.BEACON_NS)
        etcd.drain(primary.node.name, self.world.rng.random() < 0.5)
        self._wait(measures.SLOW_NS)
        etcd.on_record.append(cut)
        self.network.mend(wires)
        self._wait(measures.SLOW_NS)
        etcd.on_record.remove(cut)
        etcd.cut = {backup.node.number}
        etcd.replace(empty=True)
        self._wait(measures.SLOW_NS / 2)
        etcd.cut.clear()
        etcd.drain(primary.node.name, False)
        self._wait(measures.SLOW_NS / 2)

    def _reboot(self, primary: Life, backup: Life) -> None:
        """Restarts a node after etcd was restored from a backup that predates its last boot."""
        self.etcd.back_up()
        backup.node.crash()
        backup.node.boot()
        self._wait(self.world.rng.random() * measures.SLOW_NS)
        backup.node.crash()
        self.etcd.replace(empty=False)
        backup.node.boot()
        self._wait(measures.SLOW_NS)

    def _slander(self, primary: Life, backup: Life) -> None:
        primary.hear_of_death(backup.me)
        primary.tick()
