"""Hot-key replication policy: the number, location and lifetime of a key's hot copies. Does no I/O.

A *hot copy* is a temporary extra copy of a frequently read value, on another node (a *holder*).
Only write-once keys get hot copies. A key's primary decides about once a second, and creates copies
only while it or the key's holders are busy (above ``LOAD_MIN``) and more loaded than the average
node. It also assigns each holder a *fraction* of the reads, and shifts the fractions towards less
loaded holders. Clients follow these fractions, because if each client picked the least loaded
holder, they would all pick the same node.

Only values between 4 KiB and ``limits.message_bytes_max`` are copied, and only to nodes on other
hosts than the primary's.

A node is overloaded if its load is above both 43 % and 1.08 times the mean. On a full node, hot
copies get only 1/64 of the memory.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from random import Random
from typing import NamedTuple

from p2pkv.cluster.metadata.load_reports import LOAD_MIN, OVER
from p2pkv.types import NodeId

KEYS_MAX = 4096
KEPT = 0.75
"""The part of the sketch's counts that is kept from one step to the next."""
SEEN_MIN = 2.5
"""A key with fewer samples than this may have been picked by chance, and is ignored."""
READS_MIN = 2
"""A key with fewer reads per second gets no copy, since making one costs as much as a read."""
HOT_STEPS_MIN, COOLING = 3, 30
"""How many hot steps pass before copies are created, and how many cold ones before removal."""
COLD = 4
"""Surplus copies are removed once the read rate per holder is this many times lower than when the
last copy was created.
"""
SLICE_MIN = 0.1
"""A key gets more than one hot copy only if each holder would get about this much load from it."""
FRACTION_MIN = 0.02
"""The minimum read fraction of a holder, relative to an equal split, so that it can grow again."""
GAIN = 0.7
"""The feedback gain with which read fractions shift to less loaded holders. At 1 or more, they
oscillate if load measurements are one step late.
"""
CHOICES = 8
"""A copy goes to the least loaded of this many random nodes, so primaries do not all pick one."""
COPYING = 0.25
"""The fraction of a node's throughput (``speed``) that may be spent on creating hot copies."""


class HotBlock(NamedTuple):
    key: bytes
    size: int


class HeavyHitters:
    """The keys that are most often in samples, in bounded memory (Misra and Gries 1982).

    A count is too low by at most ``1 / capacity`` of the total, and never too high.
    """

    def __init__(self, capacity: int = KEYS_MAX) -> None:
        self._capacity = capacity
        self._counts: dict[HotBlock, float] = {}
        self._total = 0.0

    def __len__(self) -> int:
        return len(self._counts)

    def add(self, sample: Iterable[HotBlock | None]) -> None:
        """Decays the counts, and adds a sample of reads. None is a read of an ineligible value."""
        counts = {block: n * KEPT for block, n in self._counts.items()}
        self._total *= KEPT
        for block, seen in Counter(sample).items():
            self._total += seen
            if block:
                counts[block] = counts.get(block, 0) + seen
        cut = sorted(counts.values())[-self._capacity - 1] if len(counts) > self._capacity else 0
        self._counts = {block: n - cut for block, n in counts.items() if n > cut}

    def parts(self) -> dict[HotBlock, float]:
        """Returns the fraction of all reads that each frequently sampled key has."""
        return {block: n / self._total for block, n in self._counts.items() if n >= SEEN_MIN}


class KnownPeers(NamedTuple):
    """What a primary knows of the other nodes. A node that is not in ``loads`` is gone."""

    loads: Mapping[NodeId, float]
    mean: float
    spare: Sequence[NodeId]
    """The nodes that take copies: at most one per host, as a host's nodes share a network."""

    @property
    def fair(self) -> float:
        return max(self.mean, LOAD_MIN)


@dataclass(slots=True)
class HotKey:
    size: int
    fractions: dict[NodeId, float]
    """The fraction of the key's reads that goes to each holder, including the primary."""
    reads_each: float = 0
    """The reads per second and holder when the last copy was made."""
    hot_steps: int = 0
    cold_steps: int = 0


class HotCopies:
    """Decides on the hot copies of one primary.

    Each second, the caller runs ``adjust`` and ``discover``, and then creates the copies listed in
    ``keys``. The caller must remove a key from ``keys`` when it is deleted or gets another primary,
    and remove a holder from ``fractions`` when it rejects or loses its copy. ``speed`` is the
    node's throughput at full load (see ``loads``).
    """

    def __init__(self, me: NodeId, chance: Random) -> None:
        self.keys: dict[bytes, HotKey] = {}
        self._me = me
        self._chance = chance
        self._sketch = HeavyHitters()
        self._hot_steps = 0
        self._budget_bytes = self._speed = 0.0
        self._given: defaultdict[NodeId, float] = defaultdict(float)
        """The load that the copies of this step will add to each node."""

    def adjust(self, reads: Mapping[bytes, float], speed: float, peers: KnownPeers) -> None:
        """Shifts the fractions of the keys that have copies, and adds or removes holders.

        ``reads`` has each key's reads per second at all its holders, including reads from shared
        memory.
        """
        self._speed = speed
        self._given.clear()
        self._budget_bytes = min(0, self._budget_bytes) + COPYING * speed
        for key, hot in list(self.keys.items()):
            level, rate = _shift_fractions(hot, peers.loads), reads.get(key, 0)
            hot.hot_steps = hot.hot_steps + 1 if level > OVER * peers.fair else 0
            if hot.hot_steps >= HOT_STEPS_MIN:
                wanted = min(
                    len(hot.fractions) * level / peers.fair, rate * hot.size / speed / SLICE_MIN
                )
                self._grow(hot, math.ceil(wanted), rate, peers)
            self._cool(hot, rate)
            if len(hot.fractions) < 2:
                del self.keys[key]

    def discover(
        self, load: float, reads: float, sample: Iterable[HotBlock | None], peers: KnownPeers
    ) -> None:
        """Gives a first copy to the busiest keys, if this node has been overloaded for a while.

        ``load``, the ``reads`` per second and the ``sample`` of them all leave out the keys that
        have hot copies. The sample is not read unless the node is overloaded.
        """
        if load <= OVER * peers.fair:
            self._hot_steps = 0
            return
        if not self._hot_steps:
            self._sketch = HeavyHitters()
        self._sketch.add(sample)
        self._hot_steps += 1
        if self._hot_steps % HOT_STEPS_MIN:
            return
        rates = {block: part * reads for block, part in self._sketch.parts().items()}
        for block in sorted(rates, key=lambda b: -rates[b] * b.size):
            if load <= peers.fair or len(self.keys) >= KEYS_MAX:
                break
            if rates[block] >= READS_MIN and block.key not in self.keys:
                hot = HotKey(block.size, {self._me: 1})
                self._grow(hot, 2, rates[block], peers)
                if len(hot.fractions) > 1:
                    self.keys[block.key] = hot
                    load -= rates[block] * block.size / self._speed

    def _grow(self, hot: HotKey, holders: int, rate: float, peers: KnownPeers) -> None:
        hot.hot_steps, fraction = 0, 1 / len(hot.fractions)
        for _ in range(holders - len(hot.fractions)):
            drawn = self._chance.sample(peers.spare, min(CHOICES, len(peers.spare)))
            free = [n for n in drawn if n not in hot.fractions and peers.loads[n] < peers.fair]
            if free and self._budget_bytes > 0:
                node = min(free, key=lambda n: peers.loads[n] + self._given[n])
                self._given[node] += fraction * rate * hot.size / self._speed
                hot.fractions[node] = fraction
                hot.reads_each = rate / len(hot.fractions)
                self._budget_bytes -= hot.size
        hot.fractions = _normalized(hot.fractions)

    def _cool(self, hot: HotKey, rate: float) -> None:
        holders = max(1, math.ceil(COLD * rate / hot.reads_each))
        hot.cold_steps = hot.cold_steps + 1 if holders < len(hot.fractions) else 0
        if hot.cold_steps >= COOLING:
            ranked = sorted(hot.fractions, key=lambda n: (n != self._me, -hot.fractions[n]))
            hot.fractions, hot.cold_steps = (
                _normalized({n: hot.fractions[n] for n in ranked[:holders]}),
                0,
            )


def _shift_fractions(hot: HotKey, loads: Mapping[NodeId, float]) -> float:
    """Shifts read fractions to less loaded holders. Returns their load, weighted by fraction."""
    least = FRACTION_MIN / len(hot.fractions)
    there = [(n, max(fraction, least)) for n, fraction in hot.fractions.items() if n in loads]
    hot.fractions = _normalized({n: fraction * math.exp(-GAIN * loads[n]) for n, fraction in there})
    return sum(fraction * loads[n] for n, fraction in hot.fractions.items())


def _normalized(fractions: dict[NodeId, float]) -> dict[NodeId, float]:
    total = sum(fractions.values())
    return {node: fraction / total for node, fraction in fractions.items()}
