"""Runs the production planner, which assigns buckets to nodes, inside the simulator.

The planner runs on one elected node. It sees only that node's view of the cluster, and etcd's
responses to its requests may be lost.
"""

from __future__ import annotations

from msgspec.structs import replace

from p2pkv.cluster.metadata.histories import counts
from p2pkv.cluster.metadata.records import registered
from p2pkv.cluster.planning.planner import Planner, PlannerLimits
from simulators.replication import plan as measures
from simulators.replication.audit import InvariantViolation
from simulators.replication.etcd_model import EtcdModel
from simulators.replication.node import Life, SimNode
from simulators.replication.world import World


class Planning:
    """Runs the planner periodically on one node, and occasionally elects another at random."""

    def __init__(
        self, world: World, etcd: EtcdModel, nodes: list[SimNode], plan: measures.SchedulePlan
    ) -> None:
        self.world = world
        self.etcd = etcd
        self.nodes = nodes
        self._limits = PlannerLimits(
            settle_s=0 if plan.short else 0.05,
            return_s=measures.RETURN_NS / 1e9,
            reset_after_s=measures.RESET_AFTER_NS / 1e9,
            rebuild_delay_s=plan.rebuild_ns / 1e9,
        )
        self._deposed = 0.0 if plan.short else 0.02
        self._pause_ns = measures.PLANNER_NS / (2 if plan.short else 1)
        self.planner = Planner(self._limits)
        self._elected: Life | None = None
        self._plan()

    def expect_nobody(self) -> None:
        """Elects a planner with no rebuild delay, since that delay may outlast the schedule."""
        self._limits = replace(self._limits, rebuild_delay_s=0)
        self._elected = None

    def _has_lost_leadership(self, life: Life) -> bool:
        """Returns True if the planner must be replaced because its etcd session has expired.

        This applies only to schedules with ``departures``, which check a deadline for bucket
        resets.
        """
        return life.plan.departures and life.me.node not in self.etcd.view.nodes

    def _plan(self) -> None:
        life = self._elected
        if (
            life is None
            or life.over
            or life.etcd is not self.etcd
            or self._has_lost_leadership(life)
            or self.world.rng.random() < self._deposed
        ):
            lives = [node.life for node in self.nodes if node.life is not None]
            life = self._elected = self.world.rng.choice(lives) if lives else None
            self.planner = Planner(self._limits, provisional=life.provisional if life else None)
        if life is not None and not life.node.paused:
            view = life.cluster_view.view
            changes = self.planner.step(
                view, registered(view), life.lost(), life.now, life.link_monitor.untried
            )
            early = self.world.now < self.etcd.returning_until.get(view.history.mark, 0)
            for change in changes:
                known = view.buckets.get(change.bucket)
                if early and not (known and counts(known, view.history)):
                    raise InvariantViolation(
                        f"planned: {change}, whose record may yet be written back"
                    )
                life.issue(change)
        self.world.after(self._pause_ns * self.world.rng.uniform(0.3, 1.5), self._plan)
