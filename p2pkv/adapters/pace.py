"""Decides whether a hit is worth loading, by how fast blocks load and how fast they compute.

Pure, and for one thread at a time. In doubt a hit is loaded, which also spares the GPU.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Hashable, Iterable, Sequence
from statistics import median

from p2pkv.clock import SECOND_NS

SAMPLES_MIN, SAMPLES_MAX = 3, 15
LOAD_KEPT_NS = 30 * SECOND_NS
"""Load times are forgotten after this long, since declined hits measure nothing new."""
MARGIN_S = 0.02
"""A load may be this much slower than computing, since a smaller difference is noise."""
MISSES_MAX = 1024


class Pace:
    """Keeps recent times of loading and computing. See CacheConfig for ``compute_bytes_per_s``."""

    def __init__(self, compute_bytes_per_s: int | None = None) -> None:
        self._given = compute_bytes_per_s
        self._block_bytes = 0.0
        self._computed: deque[float] = deque(maxlen=SAMPLES_MAX)
        self._loaded: deque[tuple[int, float, int]] = deque(maxlen=SAMPLES_MAX)
        self._missed: OrderedDict[Hashable, tuple[int, int]] = OrderedDict()

    def computed(self, blocks: float, seconds: float) -> None:
        if blocks >= 1:
            self._computed.append(seconds / blocks)

    def loaded(self, blocks: int, size: int, seconds: float, now: int) -> None:
        if blocks:
            self._block_bytes = size / blocks
            self._loaded.append((blocks, seconds / blocks, now))

    def cost_s(self, size: float) -> float | None:
        """Returns the seconds that a block of ``size`` bytes takes to compute, or None if
        unknown.
        """
        if self._given:
            return size / self._given or None
        return self.measured_s

    @property
    def byte_cost_s(self) -> float:
        """Returns the seconds that a byte takes to compute, or 0 if unknown."""
        size = self._block_bytes
        return size and (self.cost_s(size) or 0.0) / size

    @property
    def measured_s(self) -> float | None:
        """Returns the seconds that a block has been seen to take, or None if unknown."""
        return median(self._computed) or None if len(self._computed) >= SAMPLES_MIN else None

    def budget_s(self, blocks: int) -> float | None:
        """Returns the seconds that loading these blocks may take, or None for no limit."""
        cost = None if self._given == 0 else self.cost_s(self._block_bytes)
        return cost and blocks * cost + MARGIN_S

    def pays(self, blocks: int, now: int) -> bool:
        """Returns True unless recent loads show that computing these blocks is faster.

        Much shorter loads are no evidence, since their time is that of a round trip.
        """
        budget = self.budget_s(blocks)
        each = [s for n, s, at in self._loaded if 2 * n >= blocks and now - at < LOAD_KEPT_NS]
        return budget is None or len(each) < SAMPLES_MIN or blocks * median(each) <= budget

    # -- for engines that do not tell when they compute: that lies between a miss and its store

    def missed(self, keys: Sequence[Hashable], now: int) -> None:
        if keys:
            self._missed.setdefault(keys[-1], (len(keys), now))
        if len(self._missed) > MISSES_MAX:
            self._missed.popitem(last=False)

    def stored(self, keys: Iterable[Hashable], now: int) -> None:
        for key in keys if self._missed else ():
            if miss := self._missed.pop(key, None):
                self.computed(miss[0], (now - miss[1]) / SECOND_NS)
