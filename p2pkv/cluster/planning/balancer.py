"""Load-based rebalancing: moves buckets from overloaded nodes to nodes with spare capacity.

The balancer has two goals, traffic and memory, and computes a *level* per node for each goal. The
traffic level is the node's load (``load_reports.py``). The memory level is the rate of newly stored
bytes (the *inflow*) divided by the node's capacity. This ratio is the inverse of the age at which
values will be evicted. The balancer does not use the measured eviction age as the level, because
that age would reflect a move only much later.

**The plan converges.** Each goal has a threshold (its *line*), which is slightly above the mean
level, or above a minimum if the mean is low. Each move reduces the total by which the nodes' levels
exceed one goal's threshold. Traffic has priority: a move for the memory goal is not made if it is
predicted to push a node over the traffic threshold.

Does no I/O.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Set
from dataclasses import dataclass
from itertools import islice
from statistics import median
from typing import NamedTuple

from p2pkv.cluster.metadata.load_reports import (
    ENOUGH,
    LOAD_MIN,
    OVER,
    YOUNG_S,
    Factor,
    LoadReport,
    MoveCandidate,
)
from p2pkv.cluster.metadata.records import View
from p2pkv.cluster.planning.planner import Planner
from p2pkv.cluster.planning.weights import specs
from p2pkv.types import BUCKETS_MAX, BucketId, Member, NodeId

TRAFFIC, MEMORY = GOALS = 0, 1
ROUNDS_BEFORE_MOVING = 5
"""Buckets are moved off a node once it has been overloaded for this many consecutive rounds."""
RESTART_ROUNDS = 12
"""A restart pauses balancing for this many rounds, since other nodes carry the node's load only
until it is back. A host that was removed instead is awaited for much longer."""
SAME_WEIGHT = 0.2
"""An automatic weight changes slightly whenever a node of another size joins or leaves. The node's
factors apply while it stays within this fraction."""
MOVES_MAX, MOVES_PER_NODE = 256, 16
TARGETS_TRIED = 4
MOVE_BYTES = 1 << 20
"""The fixed overhead of moving a bucket, expressed in bytes and added to the bucket's size."""
FACTOR_MAX = 4
"""Balancing changes a node's weight-based share of buckets by at most this factor, up or down."""
BUCKETS_PER_NODE = 64
"""The recommended minimum. With fewer buckets per node, moves are too coarse to even out load."""


def buckets_for(nodes: int) -> int:
    """Returns the smallest ``bucket_count`` that is recommended for this many nodes."""
    return min(BUCKETS_MAX, 1 << (nodes * BUCKETS_PER_NODE - 1).bit_length())


@dataclass(eq=False, slots=True)
class _Node:
    """A node as it will be after the moves of this round. Each pair is indexed by goal."""

    name: NodeId
    factor: Factor
    zone: str
    report: LoadReport
    capacity: tuple[float, float]
    level: list[float]
    moves_left: int
    factor_max: float

    @property
    def evicts(self) -> bool:
        return self.report.evicted_age_s > 0


class _Move(NamedTuple):
    bucket: BucketId
    nodes: tuple[NodeId, ...]
    target: _Node
    size: int
    amount: tuple[int, int]


class Balancer:
    """Adjusts the plan to the load. A newly elected planner needs only ``factors`` to resume."""

    def __init__(self, factors: Mapping[NodeId, Factor]) -> None:
        self.factors = dict(factors)
        self._over: list[Counter[NodeId]] = [Counter() for _ in GOALS]
        self._tried: set[NodeId] = set()
        """The nodes that were given one bucket although they had no load report. A node that was
        merely idle then starts to report. A node whose reports do not arrive gets no more buckets.
        """
        self._restart_rounds: Counter[Member] = Counter()

    def factors_for(self, view: View) -> dict[NodeId, tuple[float, float]]:
        """Returns the factors for ``Planner.step``, whose next plan would otherwise undo moves."""
        nodes = specs(view) if self.factors else {}

        def applies(node: NodeId, factor: Factor) -> bool:
            sizing = (view.nodes.get(node) or view.restarts[node]).sizing
            tolerance = SAME_WEIGHT if sizing and sizing.is_automatic else 0
            return math.isclose(factor.weight, nodes[node].weight, rel_tol=tolerance)

        known = self.factors.items()
        return {n: (f.copies, f.primaries) for n, f in known if n in nodes and applies(n, f)}

    def may_move(self, reports: Mapping[NodeId, LoadReport]) -> bool:
        """Returns True if the next round may move buckets, so the planner needs recent usage."""
        return any(
            rounds + 1 >= ROUNDS_BEFORE_MOVING and node in reports and reports[node].offers
            for over in self._over
            for node, rounds in over.items()
        )

    def step(self, planner: Planner, view: View, reports: Mapping[NodeId, LoadReport]) -> int:
        """Runs one round, and returns how many buckets are to move.

        No bucket moves while any other move is in progress, or while it waits for a restart.
        """
        rounds = Counter({m: self._restart_rounds[m] + 1 for m in view.restarting.values()})
        self._restart_rounds = rounds
        if min(rounds.values(), default=math.inf) <= RESTART_ROUNDS:
            self._over = [Counter() for _ in GOALS]
            return 0
        if is_settled := planner.is_settled:
            self.factors = {node: self.factors[node] for node in self.factors_for(view)}
        self._tried &= view.nodes.keys() - reports.keys()
        nodes = self._nodes(planner, view, reports)
        means = [_mean(nodes, TRAFFIC, LOAD_MIN), _mean(nodes, MEMORY, 1 / YOUNG_S)]
        moves = _Round(planner, nodes, [ENOUGH * mean for mean in means], view.restarting.keys())
        for goal, rule in ((TRAFFIC, _too_busy), (MEMORY, _too_full)):
            over, before = rule(nodes, means[goal]), self._over[goal]
            self._over[goal] = Counter({n.name: before[n.name] + 1 for n in over})
            if is_settled:
                moves.relieve(goal, [n for n in over if before[n.name] + 1 >= ROUNDS_BEFORE_MOVING])
        self._tried |= {n.name for n in nodes if not n.report.speed and not n.moves_left}
        self.factors |= {n.name: n.factor for n in nodes if n.factor[1:] != (1, 1)}
        return moves.count

    def _nodes(
        self, planner: Planner, view: View, reports: Mapping[NodeId, LoadReport]
    ) -> list[_Node]:
        typical = median([r.speed for r in reports.values() if r.load > LOAD_MIN / 4] or [1])
        nodes, weights = [], specs(view)
        for name, record in view.nodes.items():
            report = reports.get(name, LoadReport())
            if (
                name not in planner.placement.held
                or not weights[name].weight
                or name in self._tried
            ):
                continue
            # A nearly idle node spends most of its busy time on wake-ups, so its measured speed is
            # too low. Assume at least the median speed.
            speed = report.speed if report.load > LOAD_MIN / 4 else max(report.speed, typical)
            capacity = report.capacity_bytes or record.capacity_bytes or 1
            level = [(report.work + report.hot_work) / speed, report.inflow / capacity]
            moves = _moves_allowed(
                report, _present_counts(planner, view, Member(name, record.boot))
            )
            factor = self.factors.get(name, Factor(weights[name].weight))
            # A small node is the least busy, but has no memory for the buckets of others.
            most = 1 if weights[name].rounds_down else FACTOR_MAX
            nodes.append(
                _Node(name, factor, record.zone, report, (speed, capacity), level, moves, most)
            )
        return nodes


def _counts(planner: Planner, node: NodeId) -> tuple[int, int]:
    return len(planner.placement.held[node]), len(planner.placement.led[node])


def _present_counts(planner: Planner, view: View, member: Member) -> tuple[int, int]:
    """Like ``_counts``, but includes the buckets that the node has taken over for a restart."""
    if not view.restarting:
        return _counts(planner, member.node)
    held = planner.bucket_index.held.get(member, ())
    return len(held), sum(view.buckets[BucketId(b)].record.primary == member for b in held)


def _moves_allowed(report: LoadReport, counts: tuple[int, int]) -> int:
    if counts[1] <= 2:  # So few primaries may mean that clients do not reach it (``client_reach``).
        return 0
    if not report.speed:
        return 1
    return MOVES_PER_NODE if report.buckets == counts else 0


def _mean(nodes: list[_Node], goal: int, least: float) -> float:
    """Returns the level that all nodes would have in balance, but at least ``least``."""
    capacity = sum(n.capacity[goal] for n in nodes)
    return max(least, sum(n.level[goal] * n.capacity[goal] / capacity for n in nodes))


def _too_busy(nodes: list[_Node], mean: float) -> list[_Node]:
    return [n for n in nodes if n.report.work - n.report.noise > OVER * mean * n.capacity[TRAFFIC]]


def _too_full(nodes: list[_Node], mean: float) -> list[_Node]:
    """Returns the nodes that evict values too early, judged by inflow and by the measured age.

    Both must agree, since a burst of puts is over before moves could help.
    """
    seen = {n: 1 / n.report.evicted_age_s for n in nodes if n.report.evicted_age_s}
    capacity = sum(n.capacity[MEMORY] for n in nodes)
    mean_seen = sum(level * n.capacity[MEMORY] / capacity for n, level in seen.items())
    return [n for n in seen if n.level[MEMORY] > OVER * mean and seen[n] > OVER * mean_seen]


class _Round:
    """Greedily chooses one round's moves, by the greatest gain per byte copied."""

    def __init__(
        self, planner: Planner, nodes: list[_Node], lines: list[float], restarting: Set[NodeId]
    ) -> None:
        self._planner = planner
        self._restarting = restarting
        self._nodes = {node.name: node for node in nodes}
        self._lines = lines
        self._moved: set[int] = set()

    @property
    def count(self) -> int:
        return len(self._moved)

    def relieve(self, goal: int, sources: list[_Node]) -> None:
        targets = [n for n in self._nodes.values() if self._may_take(n, goal)]
        for source in sorted(sources, key=lambda n: -n.level[goal]):
            while self.count < MOVES_MAX and self._may_give(source, goal):
                targets.sort(key=lambda n: n.level[goal])
                if (move := self._best(goal, source, targets)) is None:
                    break
                self._make(source, move)
                if not self._may_take(move.target, goal):
                    targets = [n for n in targets if n is not move.target]

    def _may_give(self, node: _Node, goal: int) -> bool:
        within = min(node.factor[1:]) > 1 / FACTOR_MAX
        enough = _counts(self._planner, node.name)[1] > 3
        return within and enough and node.moves_left > 0 and node.level[goal] > self._lines[goal]

    def _may_take(self, node: _Node, goal: int) -> bool:
        within = max(node.factor[1:]) < node.factor_max
        below = all(node.level[g] < self._lines[g] for g in (TRAFFIC, goal))
        return within and below and node.moves_left > 0

    def _best(self, goal: int, source: _Node, targets: list[_Node]) -> _Move | None:
        # Also try nodes in the source's zone, since the zone limits may rule out all others.
        near = islice((n for n in targets if n.zone == source.zone), TARGETS_TRIED)
        tried = list(dict.fromkeys([*targets[:TARGETS_TRIED], *near]))
        moves = (
            m for offer in source.report.offers for m in self._ways(goal, source, offer, tried)
        )
        worth = {m: g / (m.size + MOVE_BYTES) for m in moves if (g := self._gain(goal, source, m))}
        return max(worth, key=worth.__getitem__, default=None)

    def _ways(
        self, goal: int, source: _Node, offer: MoveCandidate, targets: list[_Node]
    ) -> Iterator[_Move]:
        """Yields the possible moves of a bucket.

        Either a backup becomes the primary, which copies no data, or the source's copy moves to the
        first target that is allowed to hold it, and has room or evicts anyway.
        """
        bucket, name, placement = BucketId(offer.bucket), source.name, self._planner.placement
        if bucket in self._moved or bucket not in placement.held[name]:
            return
        nodes = self._planner.target[bucket]
        if not self._restarting.isdisjoint(nodes):
            return
        if nodes[0] == name:
            for backup in nodes[1:]:
                if backup in self._nodes and self._may_take(self._nodes[backup], goal):
                    wanted = (backup, *(n for n in nodes if n != backup))
                    if self._planner.allows(bucket, wanted, self._nodes[backup].evicts):
                        yield _Move(bucket, wanted, self._nodes[backup], 0, (offer.serving, 0))
        amount = offer.serving + offer.holding, offer.inflow
        for target in targets:
            wanted = tuple(target.name if n == name else n for n in nodes)
            move = _Move(bucket, wanted, target, offer.size, amount)
            is_allowed = self._planner.allows(bucket, wanted, target.evicts)
            if is_allowed and (goal == TRAFFIC or not self._excess(TRAFFIC, move)):
                yield move
                return

    def _excess(self, goal: int, move: _Move) -> float:
        """Returns how far the move would lift its target over the goal's threshold."""
        level = move.target.level[goal] + move.amount[goal] / move.target.capacity[goal]
        return max(0.0, level - self._lines[goal])

    def _gain(self, goal: int, source: _Node, move: _Move) -> float:
        """Returns how much the move helps, or 0 if that is little or it overloads the target."""
        line, relief = self._lines[goal], move.amount[goal] / source.capacity[goal]
        gain = min(relief, source.level[goal] - line) - (excess := self._excess(goal, move))
        typical = line / len(self._planner.placement.held[source.name])
        return gain if gain > max(typical, excess) / 4 else 0.0

    def _make(self, source: _Node, move: _Move) -> None:
        before = {n: _counts(self._planner, n.name) for n in (source, move.target)}
        self._planner.wish(move.bucket, move.nodes, move.target.evicts)
        self._moved.add(move.bucket)
        for node, sign in ((source, -1), (move.target, 1)):
            node.moves_left -= 1
            for goal in GOALS:
                node.level[goal] += sign * move.amount[goal] / node.capacity[goal]
            old, new = before[node], _counts(self._planner, node.name)
            weight, copies, primaries = node.factor
            node.factor = Factor(weight, copies * new[0] / old[0], primaries * new[1] / old[1])
