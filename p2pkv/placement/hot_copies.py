"""Which write-once keys get further copies, how many, where, and when those go. Pure.

A key's primary decides, about once a second. It makes copies only while it, or the key's holders,
carry more than the others do. It also gives each holder a *share* of the reads, and shifts the
shares towards the less loaded ones. Readers go by those: if each picked the least loaded holder,
they would all pick the same.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from random import Random
from typing import NamedTuple

from p2pkv.placement.loads import LOAD_MIN, OVER
from p2pkv.types import NodeId

KEYS_MAX = 4096
KEPT = 0.75
"""Of the sketch's counts, from one step to the next."""
SEEN_MIN = 2.5
"""Samples: a key with fewer may have been picked by chance."""
READS_MIN = 2
"""Per second. Making a copy costs as much as a read."""
PATIENCE, COOLING = 3, 30
"""Steps before copies are made, and before they go."""
COLD = 4
"""Copies go once they have so many times less to do than when the last one was made."""
SLICE_MIN = 0.1
"""Beyond its first copy, a key is not spread more thinly than this load for each holder."""
SHARE_MIN = 0.02
"""Of an equal share: from there it can grow again."""
GAIN = 0.7
"""How fast shares follow loads. From 1 on they swing when loads are heard a step late."""
CHOICES = 8
"""A copy goes to the least loaded of so many nodes, so that primaries do not all pick the same."""
COPYING = 0.25
"""Part of a node's speed that goes into new copies."""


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
        """None stands for the read of a value that gets no copies. Earlier samples fade."""
        counts = {block: n * KEPT for block, n in self._counts.items()}
        self._total *= KEPT
        for block, seen in Counter(sample).items():
            self._total += seen
            if block:
                counts[block] = counts.get(block, 0) + seen
        cut = sorted(counts.values())[-self._capacity - 1] if len(counts) > self._capacity else 0
        self._counts = {block: n - cut for block, n in counts.items() if n > cut}

    def parts(self) -> dict[HotBlock, float]:
        """Of all reads, for the keys that stand out."""
        return {block: n / self._total for block, n in self._counts.items() if n >= SEEN_MIN}


class KnownPeers(NamedTuple):
    """What a primary knows of the nodes. One without a load is gone."""

    loads: Mapping[NodeId, float]
    mean: float
    spare: Sequence[NodeId]
    """Those that take copies: one for each host at most, as its nodes share a network."""

    @property
    def fair(self) -> float:
        return max(self.mean, LOAD_MIN)


@dataclass(slots=True)
class HotKey:
    size: int
    shares: dict[NodeId, float]
    """Of its reads, by holder, the primary too."""
    reads_each: float = 0
    """Per second and holder, when the last copy was made."""
    hot_steps: int = 0
    cold_steps: int = 0


class HotCopies:
    """One primary's decisions. Each second: ``adjust``, ``discover``, and make ``keys`` true.

    Take from ``keys`` what is deleted or no longer ours, and from its shares a holder that has
    refused or lost its copy. ``speed`` is as in ``loads``.
    """

    def __init__(self, me: NodeId, chance: Random) -> None:
        self.keys: dict[bytes, HotKey] = {}
        self._me = me
        self._chance = chance
        self._sketch = HeavyHitters()
        self._hot_steps = 0
        self._budget_bytes = self._speed = 0.0
        self._given: defaultdict[NodeId, float] = defaultdict(float)
        """Load that the copies of this step will bring."""

    def adjust(self, reads: Mapping[bytes, float], speed: float, peers: KnownPeers) -> None:
        """``reads``: per second of each of ``keys``, at all its holders, also in shared memory."""
        self._speed = speed
        self._given.clear()
        self._budget_bytes = min(0, self._budget_bytes) + COPYING * speed
        for key, hot in list(self.keys.items()):
            level, rate = _shift_shares(hot, peers.loads), reads.get(key, 0)
            hot.hot_steps = hot.hot_steps + 1 if level > OVER * peers.fair else 0
            if hot.hot_steps >= PATIENCE:
                wanted = min(
                    len(hot.shares) * level / peers.fair, rate * hot.size / speed / SLICE_MIN
                )
                self._grow(hot, math.ceil(wanted), rate, peers)
            self._cool(hot, rate)
            if len(hot.shares) < 2:
                del self.keys[key]

    def discover(
        self, load: float, reads: float, sample: Iterable[HotBlock | None], peers: KnownPeers
    ) -> None:
        """Our ``load``, ``reads`` per second and a ``sample`` of them, all without keys that have
        hot copies. The sample is not looked at while there is room."""
        if load <= OVER * peers.fair:
            self._hot_steps = 0
            return
        if not self._hot_steps:
            self._sketch = HeavyHitters()
        self._sketch.add(sample)
        self._hot_steps += 1
        if self._hot_steps % PATIENCE:
            return
        rates = {block: part * reads for block, part in self._sketch.parts().items()}
        for block in sorted(rates, key=lambda b: -rates[b] * b.size):
            if load <= peers.fair or len(self.keys) >= KEYS_MAX:
                break
            if rates[block] >= READS_MIN and block.key not in self.keys:
                hot = HotKey(block.size, {self._me: 1})
                self._grow(hot, 2, rates[block], peers)
                if len(hot.shares) > 1:
                    self.keys[block.key] = hot
                    load -= rates[block] * block.size / self._speed

    def _grow(self, hot: HotKey, holders: int, rate: float, peers: KnownPeers) -> None:
        hot.hot_steps, share = 0, 1 / len(hot.shares)
        for _ in range(holders - len(hot.shares)):
            drawn = self._chance.sample(peers.spare, min(CHOICES, len(peers.spare)))
            free = [n for n in drawn if n not in hot.shares and peers.loads[n] < peers.fair]
            if free and self._budget_bytes > 0:
                node = min(free, key=lambda n: peers.loads[n] + self._given[n])
                self._given[node] += share * rate * hot.size / self._speed
                hot.shares[node] = share
                hot.reads_each = rate / len(hot.shares)
                self._budget_bytes -= hot.size
        hot.shares = _normalized(hot.shares)

    def _cool(self, hot: HotKey, rate: float) -> None:
        holders = max(1, math.ceil(COLD * rate / hot.reads_each))
        hot.cold_steps = hot.cold_steps + 1 if holders < len(hot.shares) else 0
        if hot.cold_steps >= COOLING:
            ranked = sorted(hot.shares, key=lambda n: (n != self._me, -hot.shares[n]))
            hot.shares, hot.cold_steps = (
                _normalized({n: hot.shares[n] for n in ranked[:holders]}),
                0,
            )


def _shift_shares(hot: HotKey, loads: Mapping[NodeId, float]) -> float:
    """Returns the load that a read meets, on average."""
    least = SHARE_MIN / len(hot.shares)
    there = [(n, max(share, least)) for n, share in hot.shares.items() if n in loads]
    hot.shares = _normalized({n: share * math.exp(-GAIN * loads[n]) for n, share in there})
    return sum(share * loads[n] for n, share in hot.shares.items())


def _normalized(shares: dict[NodeId, float]) -> dict[NodeId, float]:
    total = sum(shares.values())
    return {node: share / total for node, share in shares.items()}
