"""Short simulations with link failures, which check the recovery guarantees and their deadlines.

etcd and the working links have low latency here, which the recovery guarantees of
``p2pkv.cluster.links.partitions`` require. The simulator's longer runs check that safety holds
without this assumption.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import combinations

from p2pkv.cluster.metadata.records import BucketRecord, copies
from simulators.replication import plan as measures
from simulators.replication.audit import InvariantViolation
from simulators.replication.clients import check_histories
from simulators.replication.node import SimNode
from simulators.replication.simulation import Simulation
from simulators.replication.world import CONTROL_MESSAGES, REQUESTS, WAYS, Wire

GIVE_WAY_NS = 2 * measures.SLOW_NS
"""The failover deadline: other nodes must serve within this time of the last link failure."""
STAGGER_NS = measures.SLOW_NS // 5
"""The links of one fault all fail within this interval, and all recover within it."""
RECOVER_EVERY = 4
"""One schedule in this many also heals its faults, and checks that the cluster recovers fully."""


class BadLinks(Simulation):
    """Starts a healthy cluster of three to five nodes, and runs one link failure scenario."""

    draw = staticmethod(measures.draw_short)

    def run(self) -> None:
        """Runs the schedule. Raises InvariantViolation if a check fails."""
        self.network.calm()
        for node in self.nodes[: self.plan.nodes - self.plan.late_joiners]:
            node.boot()
        self._await(self.complaint, measures.HEALING_NS, "not-well")
        self._wait(self.world.rng.random() * measures.BEACON_NS)
        scenarios = [self._cut_off] * 4 + [self._pair, self._mesh]
        (self._join if self.plan.late_joiners else self.world.rng.choice(scenarios))()
        for bucket, record in self._records():
            if record.generation > 1 or self.auditor.lives.keys().isdisjoint(copies(record)):
                raise InvariantViolation(
                    f"lost: bucket {bucket}, though a copy lived and reached etcd"
                )
        if self.seed % RECOVER_EVERY == 0:
            self._recover()
        check_histories(self.records)

    def _recover(self) -> None:
        self.faults.heal()
        began = self.world.now
        self._await(self.complaint, measures.HEALING_NS, "not-well")
        self.healed_ns = self.world.now - began
        if any(record.generation > 1 for _, record in self._records()):
            raise InvariantViolation("lost: a bucket started again while the links came back")

    # -- scenarios; each kills at most one node

    def _cut_off(self) -> None:
        """Breaks all links of one node, each with a random failure mode, and may then kill it."""
        rng = self.world.rng
        victim = rng.choice(self.nodes)
        links = [self._fail(victim, other) for other in self.nodes if other is not victim]
        if rng.random() < 0.5:
            self._await(lambda: self._held_by(victim), STAGGER_NS + GIVE_WAY_NS, "no-way")
        else:
            self._wait(rng.uniform(STAGGER_NS, 1.5 * measures.SLOW_NS))
            for wires in links:
                self.world.after(rng.random() * STAGGER_NS, self.network.mend, wires)
            self._wait(rng.random() * 2 * STAGGER_NS)
        if rng.random() < 0.8:
            victim.crash()
            self._wait(measures.TICK_NS)  # Lets the victim's in-flight requests reach etcd.

    def _pair(self) -> None:
        """Two nodes cannot reach each other, so their shared buckets get a copy elsewhere."""
        one, other = self.world.rng.sample(self.nodes, 2)
        self._fail(one, other)
        limit = 2 * GIVE_WAY_NS + self.plan.rebuild_ns
        self._await(lambda: self._blocked() or self._lacking(), limit, "one-copy")

    def _mesh(self) -> None:
        """Breaks the links between random pairs of nodes, one after the other."""
        rng = self.world.rng
        for pair in rng.sample(list(combinations(self.nodes, 2)), rng.randint(2, self.plan.nodes)):
            self._fail(*pair, within_ns=measures.SLOW_NS)
        self._await(self._blocked, 2 * GIVE_WAY_NS, "no-way")

    def _join(self) -> None:
        """An unreachable node joins."""
        *others, joiner = self.nodes
        for other in others:
            channels = self.world.rng.choice([WAYS, (CONTROL_MESSAGES,), (REQUESTS,)])
            self.network.part({(other.number, joiner.number, way) for way in channels})
        joiner.boot()
        for _ in range(3 * measures.SLOW_NS // 2 // measures.CHECK_NS):
            self._wait(measures.CHECK_NS)
            if any(joiner.name in record.assigned for _, record in self._records()):
                raise InvariantViolation(f"unreached: {joiner.name} is given buckets")

    def _fail(self, one: SimNode, other: SimNode, within_ns: int = STAGGER_NS) -> set[Wire]:
        self._wait(self.world.rng.random() * within_ns / self.plan.nodes)
        return self.faults.break_link(one, other)

    # -- recovery conditions; each returns what is still wrong, or "" once it holds

    def _held_by(self, victim: SimNode) -> str:
        for bucket, record in self._records():
            if any(member.node == victim.name for member in record.in_sync):
                return f"{victim.name} is cut off, and bucket {bucket} is {record}"
        return self._blocked()

    def _blocked(self) -> str:
        broken = {frozenset((f"n{a}", f"n{b}")) for a, b, _ in self.network.cut}
        for bucket, record in self._records():
            if any({record.primary.node, member.node} in broken for member in record.in_sync):
                return f"bucket {bucket} lies across a broken link: {record}"
            if not record.eligible and not self.auditor.lives[record.primary].may_read(bucket):
                return f"bucket {bucket} cannot be read: {record}"
        return ""

    def _lacking(self) -> str:
        possible = min(self.plan.replication_factor, self.plan.nodes - 1)
        lacking = (f"bucket {b} is {r}" for b, r in self._records() if len(r.in_sync) < possible)
        return next(lacking, "")

    def _records(self) -> Iterator[tuple[int, BucketRecord]]:
        return ((bucket, versioned.record) for bucket, versioned in self.etcd.view.buckets.items())
