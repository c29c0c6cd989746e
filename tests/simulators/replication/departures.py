"""The simulator's default runs (*schedules*), which inject random faults into five nodes.

A third of the runs have a replication factor of 1. Half end with a *departure* scenario, in which
nodes may fail permanently.
"""

from __future__ import annotations

from random import Random

from msgspec.structs import replace

from simulators.replication import plan as measures
from simulators.replication.node import SimNode
from simulators.replication.simulation import Simulation
from simulators.replication.voting import VotingLife, VotingNode


class UsualFaults(Simulation):
    """Injects random faults into five nodes. Even seeds then run a permanent-failure scenario."""

    node_type: type[SimNode] = VotingNode

    @staticmethod
    def draw(rng: Random, seed: int) -> measures.SchedulePlan:
        plan = replace(measures.draw(rng, seed), departures=seed % 2 == 0)
        return replace(plan, replication_factor=1, min_in_sync=1) if seed % 3 == 1 else plan

    def go_wrong(self) -> None:
        super().go_wrong()
        if not self.plan.departures:
            return
        rng = self.world.rng
        self.faults.heal()
        self._wait(rng.choice([0, measures.SESSION_NS, 2 * measures.RESET_AFTER_NS]))
        # Wait until the nodes have written back any records that etcd lost. The next scenario may
        # kill all nodes, and with them the only copies of those records.
        self._await(self._unwritten, measures.HEALING_NS, "not-well")
        scenarios = self._death, self._power_cut, self._restarts, self._lost_data, self._long_cut
        rng.choice(scenarios)()
        self.faults.heal()
        self.await_service()

    def await_service(self) -> None:
        """Raises InvariantViolation unless all buckets become readable within SERVED_AGAIN_NS."""
        self._await(self._unserved, measures.SERVED_AGAIN_NS, "unserved")
        self.planning.expect_nobody()

    def _unwritten(self) -> str:
        behind = [life.me for life in self.lives() if life.view.history != self.etcd.view.history]
        return "" if self.etcd.is_whole and not behind else "records are not written back"

    def _unserved(self) -> str:
        lives, buckets = self.lives(), range(measures.BUCKETS)
        unread = [b for b in buckets if not any(life.may_read(b) for life in lives)]
        return " ".join(str(b) for b in unread if not self._awaits_rebuild(b))

    def _awaits_rebuild(self, bucket: int) -> bool:
        """Returns True if the bucket's primary cannot serve reads until a dead replica is replaced.

        Below ``min_in_sync``, the dead member stays eligible for promotion (I15), so the primary
        needs its read lease (I7) until another replica is built. The rebuild starts only after
        ``rebuild_delay_s``, which may be longer than the schedule.
        """
        serving = (life.replicas for life in self.lives() if bucket in life.replicas.served)
        eligible = {m.node for replicas in serving for m in replicas.by_bucket[bucket].eligible}
        is_delayed = self.plan.rebuild_ns > measures.RESET_AFTER_NS
        return is_delayed and any(node.stays_away and node.name in eligible for node in self.nodes)

    def _holders(self) -> list[SimNode]:
        """Picks up to two replicas of one bucket to kill permanently.

        Returns no nodes if too few voters would survive to declare them dead.
        """
        rng = self.world.rng
        records = [found.record for _, found in sorted(self.etcd.view.buckets.items())]
        names = [member.node for member in rng.choice(records).in_sync] if records else []
        count = 1 if self.plan.min_in_sync > 1 else 2
        nodes = [node for node in self.nodes if node.name in names][:count]
        # After etcd has lost its data, each survivor uses its own list of voters, which may be
        # shorter than the victims' lists. So check the survivors' lists too.
        judges = nodes + [node for node in self.nodes if node.life and node.life.provisional.base]
        return nodes if all(self._is_outvoted(node, len(nodes)) for node in judges) else []

    def _is_outvoted(self, node: SimNode, absent: int) -> bool:
        """Returns True if at least half of the node's voters survive ``absent`` node failures.

        Only then is a dead node's bucket guaranteed to be reset. Voters are the nodes that count
        toward the fencing majority.
        """
        return isinstance(node.life, VotingLife) and len(node.life.voters) >= 2 * absent

    def _depart(self, nodes: list[SimNode]) -> None:
        for node in nodes:
            self.world.note(node.name, "stays away")
            node.stays_away = True
            node.crash()

    def _death(self) -> None:
        self._depart(self._holders())

    def _power_cut(self) -> None:
        """Crashes all nodes and possibly etcd, then restarts all but the permanent victims."""
        rng = self.world.rng
        self._depart(self._holders())
        self.etcd.down = rng.random() < 0.5
        for node in self.nodes:
            node.crash()
        self._wait(rng.random() * 2 * measures.SESSION_NS)
        self.etcd.down = False
        for node in rng.sample(self.nodes, len(self.nodes)):
            node.boot()
            self._wait(rng.random() * measures.SESSION_NS / 2)

    def _restarts(self) -> None:
        """Kills one bucket's replicas permanently, then crashes and restarts the others in turn."""
        self._death()
        for node in self.world.rng.sample(self.nodes, len(self.nodes)):
            self._wait(self.world.rng.random() * measures.SESSION_NS / 2)
            node.crash()
            node.boot()

    def _lost_data(self) -> None:
        """Kills one bucket's replicas permanently, then empties etcd or rolls it back."""
        rng = self.world.rng
        self._death()
        self._wait(rng.choice([0, rng.random() * measures.RESET_AFTER_NS]))
        if self.etcd.is_whole:
            self.world.note("etcd loses its data")
            self.etcd.replace(empty=rng.random() < 0.5)

    def _long_cut(self) -> None:
        """Partitions a majority of the nodes from etcd and from the remaining two nodes.

        Those two then restart. No bucket may be served on both sides of the partition.
        """
        rng = self.world.rng
        shuffled = rng.sample(self.nodes, len(self.nodes))
        majority, minority = shuffled[:-2], shuffled[-2:]
        self.etcd.cut = {node.number for node in majority}
        self.faults.part(self.etcd.cut, {node.number for node in minority})
        self._wait(rng.random() * 2 * measures.SESSION_NS)
        for node in minority:
            node.crash()
            node.boot()
        self._wait(measures.SERVED_AGAIN_NS)
