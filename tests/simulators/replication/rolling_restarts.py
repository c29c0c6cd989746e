"""Simulates graceful restarts: first a rolling restart, then restarts among other faults."""

from __future__ import annotations

from random import Random

from msgspec.structs import replace

from p2pkv.cluster.metadata.records import Versioned, copies
from simulators.replication import plan as measures
from simulators.replication.audit import InvariantViolation
from simulators.replication.node import SimNode
from simulators.replication.orderly_stop import OrderlyStop
from simulators.replication.simulation import Simulation

LONG_NS = 3 * measures.RESET_AFTER_NS // 2
"""A downtime so long that the node would lose its buckets without a restart announcement."""


class RollingRestarts(Simulation):
    """Restarts two to four nodes, with one to three copies and without kept memory."""

    @staticmethod
    def draw(rng: Random, seed: int) -> measures.SchedulePlan:
        plan, nodes = measures.draw(rng, seed), rng.choice([2, 3, 3, 4])
        factor = min(nodes, rng.choice([1, 2, 2, 3]))
        return replace(
            plan,
            nodes=nodes,
            replication_factor=factor,
            min_in_sync=min(plan.min_in_sync, factor),
            plain=0,
            clients=2,
            late_joiners=0,
            lull=range(0),
            evictions=False,
            ambushes=False,
            rebuild_ns=measures.SLOW_NS,
        )

    def go_wrong(self) -> None:
        faults = self.network.loss, self.network.twice, self.network.straggling
        self.network.calm()
        for node in self.nodes:
            node.boot()
        self._await_wellness()
        self.etcd.on_record.append(self._check_record)
        for node in self.nodes:
            self._restart(node)
        self._await_wellness()
        self.etcd.on_record.remove(self._check_record)

        self.network.loss, self.network.twice, self.network.straggling = faults
        self.faults.weights["restart"] = 20
        self.faults.begin()
        self._wait(measures.FAULTS_NS)

    def _restart(self, node: SimNode) -> None:
        """Restarts a node, and returns as soon as it runs again, before it has caught up."""
        life = node.life
        assert life is not None
        downtime_ns = self.world.rng.choice([measures.TICK_NS, measures.SLOW_NS, LONG_NS])
        OrderlyStop(life, downtime_ns, 2 * LONG_NS, lambda: True).prepare()
        self._await(lambda: "" if life.over else "it does not stop", LONG_NS, "not-well")
        for found in self.etcd.view.buckets.values():
            if life.me in copies(found.record) and self.plan.replication_factor > 1:
                raise InvariantViolation(f"restart: {life.me} has stopped in {found.record}")
        self._await(lambda: "" if node.life else "it does not boot", 2 * LONG_NS, "not-well")

    def _check_record(self, bucket: int, old: Versioned | None, new: Versioned) -> None:
        """Checks that a record change during a rolling restart does not reassign the bucket.

        A reset is allowed only for a bucket with one copy, on the same node and in the next epoch.
        """
        assert old is not None
        before, after = old.record, new.record
        is_successor = after.primary.node == before.primary.node and after.epoch == before.epoch + 1
        kept = after.generation == before.generation or (is_successor and len(after.assigned) == 1)
        if set(after.assigned) != set(before.assigned) or not kept:
            raise InvariantViolation(f"restart: bucket {bucket} was {before}, and is {after}")
