"""Lowers the size thresholds, so that the rules for large clusters apply to five or six nodes."""

from __future__ import annotations

from random import Random
from unittest.mock import patch

from msgspec.structs import replace

from p2pkv.cluster.links import link_monitor
from p2pkv.cluster.membership import fencing
from p2pkv.server.replicas import quorum_leases
from simulators.replication import plan as measures
from simulators.replication.departures import UsualFaults


class LargeClusters(UsualFaults):
    """Runs the default faults under those rules."""

    @staticmethod
    def draw(rng: Random, seed: int) -> measures.SchedulePlan:
        usual = UsualFaults.draw(rng, seed)
        return replace(usual, nodes=rng.choice([5, 6]), departures=True, plain=0)

    def run(self) -> None:
        with (
            patch.multiple(fencing, ASKED_PER_BEAT=1, COUNTS_PER_ROUND=2),
            patch.multiple(quorum_leases, COUNTS_PER_ROUND=2),
            patch.multiple(link_monitor, NEIGHBOURS=2, BROKEN_FOR_ALL=2, OTHERS_PER_INTERVAL=1),
        ):
            super().run()
