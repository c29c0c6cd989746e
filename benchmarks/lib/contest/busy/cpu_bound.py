"""Decides whether the machine's cores have limited a run. Does no I/O.

The GPU's busy share cannot tell. A GPU is also idle for lack of requests, and it stays busy with
smaller batches if the clients or the API server cannot keep up.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

STARVED_SHARE_MAX = 0.1
IDLE_SHARE_MIN = 0.1
RULE = (
    f"A run is CPU-bound if its gpu_starved_share is above {STARVED_SHARE_MAX:g}, or its "
    f"cores_idle_share is below {IDLE_SHARE_MIN:g}."
)


class CoreTimes(NamedTuple):
    """The clock ticks of all cores up to the time ``at``."""

    at: float
    idle_ticks: int
    ticks: int


def idle_share(samples: Sequence[CoreTimes], began: float, ended: float) -> float:
    """Returns the cores' idle share between the two samples that enclose these times."""
    first = max((each for each in samples if each.at <= began), default=samples[0])
    last = min((each for each in samples if each.at >= ended), default=samples[-1])
    return (last.idle_ticks - first.idle_ticks) / max(1, last.ticks - first.ticks)


def is_cpu_bound(gpu_starved_share: float, cores_idle_share: float) -> bool:
    return gpu_starved_share > STARVED_SHARE_MAX or cores_idle_share < IDLE_SHARE_MIN
