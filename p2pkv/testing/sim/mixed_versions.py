"""Simulates clusters that mix current nodes with nodes of version 0.5.

In large clusters, current nodes use different rules for heartbeats and fencing than version 0.5.
These runs lower the size thresholds, so that the large-cluster rules apply to five or six simulated
nodes. No code of version 0.5 runs: subclasses of the current code emulate its rules.
"""

from __future__ import annotations

from random import Random
from unittest.mock import patch

from msgspec.structs import replace

from p2pkv.membership import fencing
from p2pkv.placement import link_monitor
from p2pkv.placement.bucket_index import members_of
from p2pkv.placement.voter_board import UNKNOWN_VOTERS
from p2pkv.replicas import quorum_leases
from p2pkv.testing.sim import plan as measures
from p2pkv.testing.sim.departures import UsualFaults
from p2pkv.testing.sim.node import NUMBERS, Life, SimNode, Surroundings
from p2pkv.testing.sim.objects import FullObjects
from p2pkv.testing.sim.voting import VotingLife
from p2pkv.types import Member, NodeId


class FormerFencing(fencing.Fencing):
    """Emulates version 0.5, whose heartbeats go to every peer and report on every peer."""

    def _relayed(self) -> list[NodeId]:
        return list(self._peers)

    def _next_asked(self, now: int) -> list[NodeId]:
        return list(self._peers)


class HashedVoters(frozenset[NodeId]):
    """Marks a voter set that etcd stores as a hash, a format that version 0.5 cannot read."""


class FormerLife(VotingLife):
    """A version 0.5 process. It treats a voter set that is stored as a hash as unknown."""

    fencing_type = FormerFencing

    def _recorded_voters(self, owner: Member, mark: str) -> frozenset[NodeId] | None:
        voters = super()._recorded_voters(owner, mark)
        return frozenset(UNKNOWN_VOTERS) if isinstance(voters, HashedVoters) else voters


class UpgradedLife(VotingLife):
    """A current process. It stores its voters as a hash unless a known member runs version 0.5."""

    def _wanted_voters(self) -> frozenset[NodeId]:
        voters = super()._wanted_voters()
        for member in members_of(self.view, self._bucket_index):
            node = self.node.others[NUMBERS[member.node]]
            if isinstance(node, MixedNode) and member in node.former_lives:
                return voters
        return HashedVoters(voters)


class MixedNode(SimNode):
    """A node that randomly runs the current version or 0.5 at each start."""

    def __init__(self, around: Surroundings, number: int) -> None:
        super().__init__(around, number)
        self.former_chance = around.plan.former_chance
        self.former_lives: set[Member] = set()

    def new_life(self, member: Member) -> Life:
        if self.around.world.rng.random() >= self.former_chance:
            return UpgradedLife(self, member, FullObjects(measures.BUCKETS))
        self.former_lives.add(member)
        return FormerLife(self, member, FullObjects(measures.BUCKETS))


class MixedVersions(UsualFaults):
    """Runs the default faults, with thresholds lowered so that the large-cluster rules apply."""

    node_type = MixedNode

    @staticmethod
    def draw(rng: Random, seed: int) -> measures.SchedulePlan:
        return replace(
            UsualFaults.draw(rng, seed),
            nodes=rng.choice([5, 6]),
            departures=True,
            plain=0,
            former_chance=rng.choice([0, 0.1, 0.2, 0.5]),
        )

    def run(self) -> None:
        with (
            patch.multiple(fencing, ASKED_PER_BEAT=1, COUNTS_PER_ROUND=2),
            patch.multiple(quorum_leases, COUNTS_PER_ROUND=2),
            patch.multiple(link_monitor, NEIGHBOURS=2, BROKEN_FOR_ALL=2, OTHERS_PER_INTERVAL=1),
        ):
            super().run()

    def await_service(self) -> None:
        """Waits until all buckets are served, first upgrading all nodes if necessary.

        The upgrade is needed if a dead node stored its voters as a hash. Version 0.5 cannot read
        that record, so it might never declare the node dead.
        """
        absent = {node.name for node in self.nodes if node.stays_away}
        records = (voters for (m, _), voters in self.etcd.voters.items() if m.node in absent)
        if any(isinstance(voters, HashedVoters) for voters in records):
            self._await(self._unwritten, measures.HEALING_NS, "not-well")
            for node in self.nodes:
                assert isinstance(node, MixedNode)
                node.former_chance = 0
                if isinstance(node.life, FormerLife):
                    node.crash()
                    node.boot()
        super().await_service()
