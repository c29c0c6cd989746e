"""Decides on which node a run of blocks is saved. Pure.

That is a node of the writer's host, unless memory elsewhere would lie idle. Nodes are compared by
their *turnover*: the bytes that have lately come to stay, over the size of their memory. A node
with twice the turnover evicts blocks at half the age. "Lately" is measured in bytes too, so the
rule works alike whether a cache lasts for seconds or for days.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from p2pkv.adapters.keys import HASHED, HOME_MAX, placed_tag
from p2pkv.operations.routing import RoutingTable
from p2pkv.types import Member

BUSY = 2.5
"""A full node begins to overflow at this many times the cluster's turnover.

Long sessions make equal hosts differ by less for a while, and a block that has left its host then
crosses the network with every later turn.
"""
IDLE = 0.25
"""It also begins once another node has less than this fraction of the cluster's turnover."""
LEVEL = 1.05
"""A node that has begun to overflow is held at this many times the cluster's turnover.

A prefix ends at its first evicted block, so the blocks that stay must live as long as the others.
"""
CALM = 1.0
"""It stops once it has stayed below LEVEL while the cache was replaced this many times."""
EMPTY = 1.2 * IDLE
"""An empty node joins with this fraction of the cluster's turnover. Its own host thus has some time
to fill it, before all others overflow to it."""
HORIZON = 3.0
"""Turnovers are averages over the time in which the cache is replaced this many times."""
FULL = 0.9
"""A node that uses this fraction of its memory is about to evict."""


class MemoryUse(NamedTuple):
    """What a node reports of its memory, or of a tenant's part of it. All are bytes."""

    size: float
    used: float
    evicted: float
    """The sum since the node's start."""


class Turnovers:
    """Follows the turnover of each node. Reports may come at different times for each."""

    def __init__(self) -> None:
        self._memory: dict[Member, MemoryUse] = {}
        self._recent: dict[Member, float] = {}
        self._calm_needed: dict[Member, float] = {}
        """This has the nodes that have begun to overflow."""

    def take(self, reports: Mapping[Member, MemoryUse], members: Collection[Member]) -> float:
        """Takes reports, and forgets the nodes that are not among ``members``.

        Returns the largest fraction of a node's memory that was filled since its previous report.
        """
        before = self._memory
        self._memory = {n: m for n, m in {**before, **reports}.items() if n in members}
        known = reports.keys() & before.keys() & self._memory.keys()
        came = {node: _inflow(reports[node]) - _inflow(before[node]) for node in known}
        used = sum(memory.used for memory in self._memory.values())
        replaced = max(0.0, sum(came.values())) / max(1.0, used)
        kept = math.exp(-replaced / HORIZON)
        usual = sum(self._recent.values()) / max(1.0, sum(m.size for m in before.values()))
        self._recent = {
            node: max(0.0, self._recent[node] * kept + came.get(node, 0))
            if node in before
            else max(memory.used, usual * max(memory.used, EMPTY * memory.size))
            for node, memory in self._memory.items()
        }
        self._note_overflow(replaced)
        return max((size / reports[node].size for node, size in came.items()), default=0.0)

    def _relative(self) -> dict[Member, float]:
        """Returns each node's turnover over that of the cluster."""
        size = sum(memory.size for memory in self._memory.values())
        recent = max(1.0, sum(self._recent.values()))
        return {n: self._recent[n] / recent * size / m.size for n, m in self._memory.items()}

    def _note_overflow(self, replaced: float) -> None:
        turnovers, before, self._calm_needed = self._relative(), self._calm_needed, {}
        has_idle = min(turnovers.values(), default=1.0) < IDLE
        for node, turnover in turnovers.items():
            memory = self._memory[node]
            is_full = memory.evicted or memory.used > FULL * memory.size
            if is_full and turnover > (LEVEL if has_idle or node in before else BUSY):
                self._calm_needed[node] = CALM
            elif before.get(node, 0) > replaced:
                self._calm_needed[node] = before[node] - replaced

    def choice(self) -> NodeChoice:
        turnovers = self._relative()
        sizes = {node: memory.size for node, memory in self._memory.items()}
        over = {node for node in self._calm_needed if turnovers[node] > LEVEL}
        room = {n: sizes[n] * (LEVEL - t) for n, t in turnovers.items() if t < LEVEL}
        return NodeChoice(sizes, over, room)


def _inflow(memory: MemoryUse) -> float:
    return memory.used + memory.evicted


class NodeChoice(NamedTuple):
    """Chooses nodes by the turnovers of one moment. ``run`` is any name of a run."""

    sizes: Mapping[Member, float] = {}
    overflowing: Collection[Member] = ()
    room: Mapping[Member, float] = {}
    """The nodes that take the blocks of other hosts, each with its weight."""

    def own(self, run: bytes, local: Iterable[Member]) -> Member | None:
        """Returns the node that all writers of a host prefer for a run, or None if it has none."""
        return _drawn(run, {node: self.sizes[node] for node in local if node in self.sizes})

    def node_for(
        self, run: bytes, local: Iterable[Member], usable: Collection[Member], last: Member | None
    ) -> Member | None:
        """Returns the node for a run, or None if nothing is known of any ``usable`` one.

        ``last`` has the blocks before it. A prompt on fewer nodes is broken by fewer deaths.
        """
        own = self.own(run, (node for node in local if node in usable))
        if own is not None and own not in self.overflowing:
            return own
        if last in self.room and last in usable:
            return last
        with_room = {node: weight for node, weight in self.room.items() if node in usable}
        return _drawn(run, with_room) or own or self.own(run, usable)


def _drawn(run: bytes, weights: Mapping[Member, float]) -> Member | None:
    """Draws by weighted rendezvous hashing, so that writers of the same run agree."""

    def score(member: Member) -> float:
        chance = ((xxh3_64_intdigest(run + member.node.encode()) >> 12) + 0.5) / (1 << 52)
        return math.log(chance) / weights[member]

    return max(weights, key=score, default=None)


def home_on(node: Member | None, stem: bytes, table: RoutingTable) -> int:
    """Returns the first home whose tag lies on the node, or HASHED if there is none."""
    if node is None or node not in table.endpoints:
        return HASHED
    wanted, owners, mask = table.members.index(node), table.owners, table.bucket_count - 1
    if wanted not in owners:
        return HASHED
    homes = range(1, HOME_MAX + 1)
    fitting = (h for h in homes if owners[xxh3_64_intdigest(placed_tag(stem, h)) & mask] == wanted)
    return next(fitting, HASHED)
