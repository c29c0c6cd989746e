"""Estimates the cluster's hit rate at other memory sizes, and formats sizing advice.

Does no I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

import msgspec

from p2pkv.server.monitoring.formatting import listed, size
from p2pkv.server.monitoring.observation import Observation
from p2pkv.server.monitoring.reports import EngineUsage, NodeResponse
from p2pkv.store.miss_ratio_curve import PRESENT, STEPS, MissRatioCurve

SAMPLES_MIN = 1000
"""The minimum sample count for an estimate. Below it, sampling error exceeds two percentage
points."""
LITTLE = 0.01
"""A hit rate difference of up to one percentage point is treated as negligible."""
SHOWN = (0.125, 0.25, 0.5, 0.75, 1, 1.5, 2, 3, 4)
DISK_GAINS = {0.02: (0.03, 0.07), 0.1: (0.11, 0.29), 0.3: (0.34, 0.53)}
"""Maps a disk's write budget to the (minimum, maximum) gain found in ``benchmarks/simulations.md``.
The budget is a fraction of all newly saved bytes. The gain is the fraction of reusable tokens that
miss in memory but hit on disk, out of all that miss in memory."""
DAY_S = 86400


class Point(msgspec.Struct, frozen=True):
    factor: float
    memory_bytes: int
    hit_rate: float


class DriveGain(msgspec.Struct, frozen=True):
    """The hit rate gained if each node's drives have the given write budget."""

    bytes_per_day: int
    gain_min: float
    gain_max: float


class Sizing(msgspec.Struct, frozen=True):
    message: str
    curve: list[Point] = []
    """The hit rate at each size of memory. It is empty if there is no estimate."""
    enough_bytes: int | None = None
    """The least memory whose hit rate is within LITTLE of what four times the memory would give."""
    copies: str = ""
    """Advice on the cost and benefit of a second replica. It is empty for a single node."""
    drives: list[DriveGain] = []
    """The hit rate that disks would add, by write budget. Empty if more capacity would add
    little."""
    engine_cache_bytes: int = 0
    """The total size of the local engines' own KV caches. The hit rates exclude hits in them."""
    misses: str = ""
    """The cure for the largest avoidable reason for which the engines have computed tokens."""


def sizing(seen: Observation) -> Sizing:
    curves = {
        who: response.report.curve for who, response in seen.nodes.items() if response.report.curve
    }
    nodes, curve = [seen.nodes[who] for who in curves], MissRatioCurve.together([*curves.values()])
    memory = sum(n.metric("memory_limit_bytes") - n.metric("memory_missing_bytes") for n in nodes)
    caches = int(sum(node.metric("engine_cache_bytes") for node in nodes))
    beside_engines = [*_beside_engines(seen.engines, memory, caches), *_recalls(seen)]
    misses = seen.prompt_tokens.advice()
    if reason := _why_no_estimate(nodes, curve):
        message = " ".join([reason, *beside_engines])
        return Sizing(message, copies=_copies(seen, []), engine_cache_bytes=caches, misses=misses)
    points = [
        Point(step / PRESENT, int(memory * step / PRESENT), found / curve.asked)
        for step, found in enumerate(curve.found)
    ]
    unit = "tokens" if any(n.report.engines for n in nodes) else "bytes"
    sentences = list(_verdict(points, unit))
    in_all = points[PRESENT].hit_rate + curve.loaded / curve.asked
    if any(node.metric("disk_limit_bytes") for node in nodes):
        sentences += _added_by_disks(seen, points[PRESENT].hit_rate, in_all)
    if not any(node.metric("objects_evicted_total") for node in nodes):
        sentences.append("Nothing has been evicted yet, so a longer run may need more memory.")
    sentences += beside_engines
    if left_out := seen.nodes.keys() - curves.keys():
        sentences.append(f"This excludes {listed(left_out)}, which reported no metrics.")
    shown = [point for point in points if point.factor in SHOWN]
    enough = _least_like(points, STEPS).memory_bytes
    drives = _drives(nodes, points, in_all)
    return Sizing(" ".join(sentences), shown, enough, _copies(seen, points), drives, caches, misses)


def _beside_engines(engines: Collection[EngineUsage], memory: float, caches: int) -> Iterator[str]:
    """Yields sentences on the size of the engines' own caches, and on exclusive caching."""
    if not caches:
        return
    yield f"The engines' own caches hold {size(caches)}, and their hits are not counted here."
    exclusive, inclusive = (
        sum(engine.counts[name] for engine in engines)
        for name in ("exclusive_requests", "inclusive_requests")
    )
    if exclusive:
        share = exclusive / (exclusive + inclusive)
        yield (
            f"Exclusive caching was on for {share:.0%} of the requests so far. While it is on, "
            f"engines and nodes together hold up to {size(caches + int(memory))}."
        )
    elif inclusive:
        yield (
            "Exclusive caching was off for all requests so far, so the nodes also hold the blocks "
            "of those caches. Each engine logs the reason."
        )


def _recalls(seen: Observation) -> Iterator[str]:
    reports = [response.report for response in seen.nodes.values()]
    if recalls := sum(report.recalls for report in reports):
        mean_s = sum(report.recall_s for report in reports) / recalls
        yield (
            f"Conversations move between engines: requests have waited for {recalls:,} recalls, "
            f"{mean_s:.2f} s on average. Sticky routing would save that wait, and the transfers."
        )


def _added_by_disks(seen: Observation, in_memory: float, in_all: float) -> Iterator[str]:
    yield (
        f"That counts only memory; including the disks, the hit rate was {in_all:.0%}, "
        f"or {100 * (in_all - in_memory):.1f} points more."
    )
    if behind := [who for who, node in seen.nodes.items() if node.metric("disk_behind")]:
        yield f"The disk's write budget or speed limits that gain on {listed(behind)}."
    else:
        yield "The disks keep up now, but a disk adds much less once its write budget is spent."


def _new_bytes_per_s(node: NodeResponse) -> float:
    """Under exclusive caching, each evicted redundant block is put again, but is not new."""
    saved = node.metric("put_bytes_total") + node.metric("disk_recomputed_bytes_total")
    new = saved - node.metric("redundant_evicted_bytes_total")
    return max(0, new) / max(1, node.metric("uptime_s"))


def _drives(nodes: Collection[NodeResponse], points: list[Point], found: float) -> list[DriveGain]:
    """Estimates the hit rate that a disk tier would add, for each write budget in DISK_GAINS.

    ``found`` is the current hit rate of memory and disks together. The reusable fraction of the
    traffic is the higher of ``found`` and the hit rate at the curve's largest memory size.
    """
    reusable = max(found, points[STEPS].hit_rate)
    missed = reusable - points[PRESENT].hit_rate
    saved_per_s = sum(map(_new_bytes_per_s, nodes))
    if missed <= LITTLE or reusable >= 1 or not saved_per_s:
        return []
    # Count only first-time saves: a reusable block that missed is saved again, but is not new data.
    new_per_day = saved_per_s * DAY_S / len(nodes) * (1 - reusable) / (1 - found)
    return [
        DriveGain(round(budget * new_per_day), least * missed, most * missed)
        for budget, (least, most) in DISK_GAINS.items()
    ]


def _copies(seen: Observation, points: list[Point]) -> str:
    """Returns advice on the replication factor.

    Doubling the copies halves the capacity, so the effect is read off the hit rate curve
    ``points``.
    """
    if seen.view is None or len(seen.nodes) < 2:
        return ""
    copies = min(seen.view.replication_factor, len(seen.nodes))
    if copies == 1:
        step = PRESENT // 2
        cost = "A second copy (`p2pkv replicas 2`) would halve the cache's capacity"
    else:
        step = PRESENT * copies
        cost = f"With one copy instead of {copies}, the memory would hold {copies} times as much"
    if step < len(points):
        then, now = points[step].hit_rate, points[PRESENT].hit_rate
        cost += f", and the memory hit rate would be about {then:.0%} instead of {now:.0%}"
    return (
        f"{cost}. A second copy also sends every put over the network. It is worth that for data "
        "that cannot be recomputed, and for adapters that place blocks by hash (LMCache, the "
        "Mooncake shim and vLLM's tier), where one dead host breaks nearly every long prompt."
    )


def _why_no_estimate(nodes: Collection[NodeResponse], curve: MissRatioCurve) -> str:
    if not nodes:
        return (
            "No estimate is available: the nodes are not responding, or their version is too old."
        )
    if any(n.metric("metadata_bytes") > 0.99 * n.metric("metadata_limit_bytes") for n in nodes):
        return (
            "Evictions are caused by the number of keys, not by the size of the values: raise "
            "`metadata_limit_bytes` first."
        )
    if curve.samples < SAMPLES_MIN or not curve.asked:
        return (
            "There is too little traffic to estimate the benefit of more memory: "
            f"{int(curve.samples)} of {SAMPLES_MIN} samples of recent gets and puts."
        )
    return ""


def _least_like(points: list[Point], step: int) -> Point:
    return next(p for p in points[1:] if p.hit_rate >= points[step].hit_rate - LITTLE)


def _verdict(points: list[Point], unit: str) -> Iterator[str]:
    now, twice, most = points[PRESENT], points[2 * PRESENT], points[STEPS]
    enough, least = _least_like(points, STEPS), _least_like(points, PRESENT)
    if enough.factor <= 1:
        yield (
            f"{now.hit_rate:.0%} of the {unit} were found in {size(now.memory_bytes)}, "
            "and four times the memory would have added little."
        )
    else:
        helps = twice.hit_rate > now.hit_rate + LITTLE
        times, more = ("twice", twice) if helps else ("four times", most)
        yield (
            f"With {times} the memory ({size(more.memory_bytes)}) {more.hit_rate:.0%} instead of "
            f"{now.hit_rate:.0%} of the {unit} would have been found."
        )
        if enough.factor <= 3:  # Nearer to the curve's end, a slope looks like a plateau.
            yield f"Beyond {size(enough.memory_bytes)} you gain little."
    if least.factor <= 0.75:
        yield f"Down to {size(least.memory_bytes)} you lose little."
    else:
        yield (
            "With half the memory, the hit rate would have been "
            f"{points[PRESENT // 2].hit_rate:.0%}."
        )
