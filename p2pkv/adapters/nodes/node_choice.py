"""Chooses the node on which an engine saves new blocks, from the nodes' memory reports.

The choice is made once per *run*, a range of consecutive blocks that are stored together. Blocks
normally go to a node on the engine's host. They go to another host if no local node accepts saves,
or if the local node is full and memory elsewhere is underused (*overflow*).

To detect underused memory, each node reports how long a new value is expected to stay in its memory
(``server/monitoring/lifetimes.py``). A node's *turnover* is the cluster's average lifetime divided
by that node's lifetime, so a node with a turnover of 2 evicts blocks at half the usual age.

Does no I/O.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping
from statistics import median, median_high
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from p2pkv.protocol.wire import NodeStats
from p2pkv.types import Member

BUSY = 1.5
"""A host is busy if its load exceeds this multiple of the other hosts' median load.

When a busy host's node is full, its engines save new blocks on other hosts (overflow). A host's
load excludes the overflow that it receives. So if one of two hosts has twice the load, it overflows
until both nodes keep blocks about equally long.
"""
BUSY_DEVIATIONS = 5
"""A noise margin added to the busy threshold, in median absolute deviations of the hosts' loads.

Long conversations can temporarily make equal hosts' loads differ twofold. Overflowing then is
costly, because every later turn loads the overflowed blocks over the network. The spread among the
other hosts estimates this noise.
"""
BUSY_ANYWAY = 2.5
"""The upper limit of the busy threshold, as a multiple of the cluster's mean load."""
IDLE = 0.25
"""A host is idle if the turnover (relative eviction rate) caused by its own engines is below this
value. Overflow from other hosts is excluded, so the host stays idle while they use its memory.
"""
LEVEL = 1.05
"""A full node overflows if its turnover (relative eviction rate) exceeds this value, and either its
host is busy or some host is idle. Nodes below this value accept overflow.

The value is close to 1 because a prefix hit stops at the first evicted block. So the blocks kept
locally must live as long as the overflowed blocks.
"""
EMPTY = 1.2 * IDLE
"""The turnover assumed for a newly joined, empty node. It is just above ``IDLE``, so that the
node's own host has time to fill it before all other hosts overflow to it.
"""
NEW_LIFETIMES = 3
"""A node counts as new for at most this many value lifetimes, however old the other nodes are."""
FULL = 0.9
"""A node that uses this fraction of its memory is about to evict."""


class MemoryReport(NamedTuple):
    """A node's report on its memory, or on a tenant's part of it."""

    size: float
    used: float = 0
    evicted: float = 0
    """The bytes that were evicted since the node's start."""
    lifetime_s: float | None = None
    """The expected lifetime of a value in memory. A node that reports none neither overflows nor
    accepts overflow."""
    overflow_ratio: float = 0
    uptime_s: float = 0
    zone: str = ""
    is_leaving: bool = False
    """True if the node drains or stops."""

    @classmethod
    def of(cls, stats: NodeStats) -> MemoryReport:
        metrics = stats.figures
        sizes = ("memory_obtainable_bytes", "memory_max_bytes", "memory_limit_bytes")
        return cls(
            size=max(1, next((metrics[name] for name in sizes if name in metrics), 1)),
            used=metrics.get("memory_bytes", metrics.get("memory_used_bytes", 0)),
            evicted=metrics.get("evicted_bytes_total", 0),
            lifetime_s=metrics.get("memory_lifetime_s") or None,
            overflow_ratio=metrics.get("memory_overflow_ratio", 0),
            uptime_s=metrics.get("uptime_s", 0),
            zone=stats.labels.get("zone", ""),
            is_leaving=bool(metrics.get("draining")) or stats.labels.get("stopping") == "true",
        )

    @property
    def is_full(self) -> bool:
        return self.evicted > 0 or self.used > FULL * self.size


class NodeChoice(NamedTuple):
    """Chooses the node for each run of blocks, from a snapshot of the nodes' memory reports.

    The methods' ``run`` argument is any byte string that identifies the run.
    """

    sizes: Mapping[Member, float] = {}
    overflowing: Collection[Member] = ()
    room: Mapping[Member, float] = {}
    """The nodes that accept overflow from other hosts, weighted by their spare capacity."""
    near: Collection[Member] = ()
    """The nodes in the writer's zone."""

    @classmethod
    def of(cls, reports: Mapping[Member, MemoryReport], zone: str = "") -> NodeChoice:
        """Builds the choice for a writer in ``zone``, ignoring nodes that drain or stop."""
        staying = {node: report for node, report in reports.items() if not report.is_leaving}
        turnovers = _turnovers(staying)
        has_idle = any(turnover.own < IDLE for turnover in turnovers.values())
        busy_above = _busy_above(turnover.load for turnover in turnovers.values())
        overflowing, room = set(), {}
        for node, (turnover, _, load) in turnovers.items():
            report = staying[node]
            if report.is_full and turnover > LEVEL and (has_idle or load > busy_above):
                overflowing.add(node)
            free = 0.0 if report.is_full else 1 - report.used / report.size
            if (spare := max(LEVEL - turnover, free)) > 0:
                room[node] = spare * report.size
        sizes = {node: report.size for node, report in staying.items()}
        near = {node for node, report in staying.items() if report.zone == zone}
        return cls(sizes, overflowing, room, near)

    def own(self, run: bytes, local: Iterable[Member]) -> Member | None:
        """Picks a ``local`` node for a run, or None. All writers on a host pick the same node."""
        return _drawn(run, {node: self.sizes[node] for node in local if node in self.sizes})

    def node_for(
        self, run: bytes, local: Iterable[Member], usable: Collection[Member], last: Member | None
    ) -> Member | None:
        """Returns the node to save a run on, or None if no ``usable`` node has sent a report.

        A local node is used unless it overflows. Among other nodes, ``last``, which holds the
        preceding blocks, is preferred: a prompt on fewer nodes is exposed to fewer failures.
        """
        own = self.own(run, (node for node in local if node in usable))
        if own is not None and own not in self.overflowing:
            return own
        with_room = {node: weight for node, weight in self.room.items() if node in usable}
        nearby = {node: weight for node, weight in with_room.items() if node in self.near}
        takers = nearby or with_room
        if last in takers:
            return last
        return _drawn(run, takers) or own or self.own(run, usable)


class _Turnover(NamedTuple):
    whole: float
    own: float
    """The part of the turnover caused by the node's own host, excluding overflow."""
    load: float
    """Like ``own``, but assumes an average load for the time before the node started. Otherwise a
    node that is still empty after a restart would make normally loaded hosts look busy.
    """


def _busy_above(loads: Iterable[float]) -> float:
    """Returns the load above which a host is busy.

    The busiest host is excluded, because its load would raise the threshold, in a small fleet so
    far that it could never exceed it. Using medians prevents other busy hosts from raising the
    threshold, as long as they are a minority.
    """
    others = sorted(loads)[:-1]
    if not others:
        return math.inf
    typical = median(others)
    deviation = median(abs(load - typical) for load in others)
    return min(BUSY * typical + BUSY_DEVIATIONS * deviation, BUSY_ANYWAY)


def _turnovers(reports: Mapping[Member, MemoryReport]) -> dict[Member, _Turnover]:
    """Returns the turnover of each node that reports a lifetime.

    A node whose uptime is below the cluster's mean value lifetime has an incomplete measurement.
    For the missing time, its turnover is assumed to equal the fraction of its memory in use.
    """
    rates = {node: 1 / r.lifetime_s for node, r in reports.items() if r.lifetime_s is not None}
    if not rates:
        return {}
    median_uptime_s = max(1e-3, median_high(reports[node].uptime_s for node in rates))

    def mean_rate(new_s: float) -> tuple[float, dict[Member, float]]:
        """Gives nodes younger than ``new_s`` less weight, so that their initial bucket transfers do
        not skew the mean."""
        grown = {node: min(1.0, reports[node].uptime_s / new_s) for node in rates}
        weights = {node: reports[node].size * max(1e-3, grown[node]) for node in rates}
        return sum(rates[node] * weights[node] for node in rates) / sum(weights.values()), grown

    typical_lifetime_s = 1 / mean_rate(median_uptime_s)[0]
    mean, grown = mean_rate(min(median_uptime_s, NEW_LIFETIMES * typical_lifetime_s))
    turnovers = {}
    for node, rate in rates.items():
        report = reports[node]
        seen = min(1.0, report.uptime_s * mean)
        assumed = (1 - seen) * max(min(1.0, report.used / report.size), EMPTY * (1 - grown[node]))
        measured = seen * rate / mean
        own = measured * (1 - report.overflow_ratio)
        turnovers[node] = _Turnover(assumed + measured, assumed + own, 1 - seen + own)
    return turnovers


def _drawn(run: bytes, weights: Mapping[Member, float]) -> Member | None:
    """Picks a node by weighted rendezvous hashing, so that writers of the same run agree."""

    def score(member: Member) -> float:
        chance = ((xxh3_64_intdigest(run + member.node.encode()) >> 12) + 0.5) / (1 << 52)
        return math.log(chance) / weights[member]

    return max(weights, key=score) if len(weights) > 1 else next(iter(weights), None)
