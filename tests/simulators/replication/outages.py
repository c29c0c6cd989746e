"""Simulations in which etcd fails first, and nodes fail during that outage.

Nodes that have all lost etcd grant each other *quorum read leases*. These are promises not to
change their buckets' records in etcd, which let in-sync replicas keep serving reads if a node dies.
The scenarios allow time for these grants, and then kill, pause or partition nodes.
"""

from __future__ import annotations

from random import Random

from msgspec.structs import replace

from p2pkv.clock import MILLISECOND_NS
from p2pkv.types import BucketId
from simulators.replication import plan as measures
from simulators.replication.node import Life
from simulators.replication.simulation import Simulation
from simulators.replication.world import WAYS, Wire

BUCKETS = [BucketId(bucket) for bucket in range(measures.BUCKETS)]


class Outages(Simulation):
    """Runs two random etcd outage scenarios on three to five nodes."""

    @staticmethod
    def draw(rng: Random, seed: int) -> measures.SchedulePlan:
        return replace(
            measures.draw(rng, seed),
            nodes=rng.choice([3, 3, 4, 5]),
            plain=0,
            clients=4,
            readers=2,
            late_joiners=0,
            lull=range(0),
            ambushes=False,
        )

    def go_wrong(self) -> None:
        for node in self.nodes:
            node.boot()
        scenarios = self._plain_death, self._lone_return, self._rough_outage
        for scenario in self.world.rng.choices(scenarios, [1, 3, 3], k=2):
            self._settle()
            scenario()
        if self.plan.evictions:  # Wait until the injected evictions stop.
            self._wait(max(0, measures.FAULTS_NS - self.world.now))

    def _settle(self) -> None:
        self.network.calm()
        self.etcd.cut.clear()
        self.faults.end_outage()
        for node in self.nodes:
            node.boot()
            self.etcd.drain(node.name, False)
        self._await_wellness()
        self._wait(measures.AWAY_NS)  # Lets all nodes learn the same membership.

    def _unbound(self) -> str:
        return ", ".join(str(life.me) for life in self.lives() if not life.quorum_leases.bound)

    def _plain_death(self) -> None:
        """Kills a node during an etcd outage.

        Every bucket must stay readable under quorum read leases, and must fail over soon after etcd
        is back.
        """
        self.etcd.down = True
        self._await(self._unbound, measures.AWAY_NS + measures.TERM_NS, "unbound")
        self._wait(measures.TERM_NS / 2)
        self.world.rng.choice(self.nodes).crash()
        self._wait(2 * measures.TERM_NS)
        self._await(self._unread, 0, "unread")
        self.etcd.down = False
        self._await(self._unserved, measures.SESSION_NS + 3 * measures.SLOW_NS, "unserved")

    def _unread(self) -> str:
        lives = self.lives()
        return " ".join(str(b) for b in BUCKETS if not any(x.has_quorum_lease(b) for x in lives))

    def _unserved(self) -> str:
        records = ((b, self.etcd.view.buckets[b].record) for b in BUCKETS)
        return " ".join(str(b) for b, r in records if set(r.in_sync) - self.auditor.lives.keys())

    def _lone_return(self) -> None:
        """etcd fails as a node proposes to remove another, and returns only for the proposer."""
        rng, network, etcd = self.world.rng, self.network, self.etcd
        lost = self._wires(rng.choice(self.lives()))
        network.part(lost)
        end = self.world.now + 3 * measures.SLOW_NS
        while not self._proposers() and self.world.now < end:
            self._wait(MILLISECOND_NS / 2)
        one = rng.choice(self._proposers() or self.lives())
        etcd.cut = {node.number for node in self.nodes} - {one.node.number}
        self._wait(rng.choice([0, 0, measures.BEACON_NS]))
        etcd.cut.add(one.node.number)
        network.mend(lost)
        self._wait(measures.AWAY_NS + measures.TERM_NS / 2)
        network.part(self._wires(one))
        etcd.cut.discard(one.node.number)
        self._wait(measures.FENCE_NS - measures.AWAY_NS)

    def _proposers(self) -> list[Life]:
        return [life for life in self.lives() if any(map(life.replicas.proposed, BUCKETS))]

    def _wires(self, life: Life) -> set[Wire]:
        own, others = life.node.number, range(len(self.nodes))
        return {(*ends, way) for n in others for ends in ((own, n), (n, own)) for way in WAYS}

    def _rough_outage(self) -> None:
        """Starts an etcd outage while bucket records are changing, and injects further faults.

        Some nodes regain access to etcd earlier than others.
        """
        rng, etcd, strike = self.world.rng, self.etcd, self.faults.strike
        self.network.twice = self.network.straggling = 0.01
        self.network.loss = rng.choice([0, 0.02])
        etcd.cut = self._some()
        for _ in range(rng.randrange(3)):
            strike(rng.choice(["rumour", "rumour", "drain"]))
        self._wait(rng.random() * 2 * measures.BEACON_NS)
        etcd.cut = set(range(len(self.nodes)))
        self._wait(measures.AWAY_NS + rng.random() * measures.TERM_NS / 2)
        for _ in range(rng.randint(1, 3)):
            strike(rng.choice(["partition", "partition", "one_way", "link", "pause", "crash"]))
        for _ in range(3):
            self._wait(rng.random() * measures.TERM_NS)
            etcd.cut = self._some()
            strike(rng.choice(["rumour", "rumour", "rumour", "partition", "restore"]))
        self._wait(measures.SLOW_NS)

    def _some(self) -> set[int]:
        return {node.number for node in self.nodes if self.world.rng.random() < 0.6}
