"""What a node would have found with another size of memory. Pure.

``_native/store/miss_ratio_curve.c`` gathers the figures.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
from typing import Final, Self

import msgspec

PRESENT: Final = 16
"""A curve goes in steps of memory, of which the node has so many."""
STEPS: Final = 4 * PRESENT
HALF_LIFE_S: Final = 3600


class MissRatioCurve(msgspec.Struct, frozen=True):
    """In bytes of values, which count half after each HALF_LIFE_S."""

    asked: float
    found: list[float]
    """With 0 to STEPS steps of memory."""
    sampled: float
    squares: float
    """The sums of what each sampled request stands for, and of its square."""
    loaded: float = 0.0
    """What was asked, not found in memory, and came from disk."""

    @classmethod
    def of(cls, demand: Sequence[float]) -> Self:
        """From a ``struct demand``.

        It starts from the bytes that were really read, and takes only differences from the sample.
        So it does not matter whether a very hot key is in that (SHARDS-adj).
        """
        read, loaded, put, sampled, squares, *by_step = demand
        loaded = min(loaded, read)  # a prefetch may be in vain
        read -= loaded
        reads, puts = by_step[: STEPS + 1], by_step[STEPS + 1 :]
        lru = list(accumulate(map(float.__add__, reads, puts), initial=read - sum(reads)))
        less = [min(max(found, 0.0), read) for found in lru[1:PRESENT]]
        more = [min(max(found, read), read + put) for found in lru[PRESENT + 1 : STEPS + 1]]
        return cls(read + put, [0.0, *less, read, *more], sampled, squares, min(loaded, put))

    @classmethod
    def together(cls, curves: Sequence[MissRatioCurve]) -> Self:
        """Of nodes whose memories change by the same factor."""
        return cls(
            sum(curve.asked for curve in curves),
            [sum(curve.found[step] for curve in curves) for step in range(STEPS + 1)],
            sum(curve.sampled for curve in curves),
            sum(curve.squares for curve in curves),
            sum(curve.loaded for curve in curves),
        )

    @property
    def samples(self) -> float:
        """So many requests of one size would tell as much."""
        return self.sampled**2 / self.squares if self.squares else 0.0
