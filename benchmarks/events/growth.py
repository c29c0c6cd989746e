"""Judges whether what a process holds levels off. Pure but for ``held_by``."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from statistics import median
from typing import NamedTuple

from soak import of_process

ALLOWED = {"memory_kib": 2048.0, "threads": 2.0, "fds": 4.0}
"""Allocators are not exact, and threads and connections come and go with the nodes."""
MEMORY_FRACTION = 0.01
"""A large process may instead grow by this fraction of its memory."""

Held = Mapping[str, float]


def held_by(pid: int) -> Held:
    found = of_process(pid) | {"threads": len(os.listdir(f"/proc/{pid}/task"))}
    return {name: found[name] for name in ALLOWED}


def most(helds: Sequence[Held]) -> Held:
    return {name: max(held[name] for held in helds) for name in ALLOWED}


class Level(NamedTuple):
    """The median of one quantity in each third of the time. An event's peak moves no median."""

    process: str
    name: str
    thirds: tuple[float, ...]

    @property
    def grew(self) -> bool:
        """The first third is for warming up."""
        _, middle, last = self.thirds
        allowed = ALLOWED[self.name]
        if self.name == "memory_kib":
            allowed = max(allowed, MEMORY_FRACTION * middle)
        return last - middle > allowed


def levels(samples: Sequence[Mapping[str, Held]]) -> list[Level]:
    """A sample has what each process holds, and may lack those that were away."""
    found = []
    for process in sorted({process for sample in samples for process in sample}):
        helds = [sample[process] for sample in samples if process in sample]
        if not (third := len(helds) // 3):
            continue
        parts = helds[:third], helds[third:-third], helds[-third:]
        for name in ALLOWED:
            thirds = tuple(median(held[name] for held in part) for part in parts)
            found.append(Level(process, name, thirds))
    return found
