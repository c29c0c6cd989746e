"""The load balancing simulator's scenarios and their results.

This module also computes a lower bound for the bytes that balancing must move.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import NamedTuple

import msgspec

from p2pkv import ring
from p2pkv.cluster.planning.balancer import buckets_for
from p2pkv.config import NodeConfig, default
from p2pkv.types import NodeId
from simulators.load.world import BLOCK_BYTES, BUCKET_BYTES, ROUND_S, SPEED, LoadWorld

MEAN_LOAD = 0.6
SETTLE_S, WATCH_S = 120, 20
FIRST = NodeId("n0")
LEAST = (
    "bytes without which no plan gets from the same start to the balance that this run reached, "
    "even if it knows all rates and splits reads at will: see benchmarks/simulations.md"
)

# -- loads


def steady(world: LoadWorld) -> None:
    """Draws log-normal read rates for the buckets, 1.5 times higher on one node in eight."""
    rates = [world.chance.lognormvariate(0, 0.75) for _ in world.reads]
    nodes = list(world.nodes.values())
    for node in world.chance.sample(nodes, max(1, len(nodes) // 8)):
        for bucket, led in node.led.items():
            rates[bucket] *= 1.5 if led else 1
    scale = MEAN_LOAD * SPEED * len(nodes) / sum(rates)
    world.reads = [rate * scale for rate in rates]


def zipf(world: LoadWorld) -> None:
    """Sets Zipf-distributed read rates: the i-th most popular block has the weight i ** -1.2.

    The most popular blocks are modelled individually. The rest are spread evenly over the buckets.
    """
    buckets = len(world.reads)
    head = [rank**-1.2 for rank in range(1, buckets + 1)]
    tail = (buckets**-0.2 - (buckets * BUCKET_BYTES / BLOCK_BYTES) ** -0.2) / 0.2
    scale = MEAN_LOAD * SPEED * len(world.nodes) / (sum(head) + tail)
    world.reads = [tail * scale / buckets] * buckets
    for weight in head:
        bucket = ring.bucket_of(key := world.chance.randbytes(16).hex().encode(), buckets)
        world.keys.setdefault(bucket, {})[key] = weight * scale
        world.reads[bucket] += weight * scale


def half_speed(world: LoadWorld) -> None:
    steady(world)
    world.nodes[FIRST].speed /= 2


def join(world: LoadWorld) -> None:
    steady(world)
    world.add_node()


LOADS: dict[str, list[Callable[[LoadWorld], None]]] = {
    "steady": [steady],
    "shifting": [steady, steady],
    "zipf_1.2": [zipf],
    "half_speed": [half_speed],
    "joins_empty": [join],
}
"""Each scenario's load changes.

After each change, the cluster rebalances for SETTLE_S, and is then measured for WATCH_S.
"""

# -- the lower bound


class Start(NamedTuple):
    """A node's load before rebalancing, as input for the lower bound on moved bytes."""

    demand: float
    speed: float
    pieces: list[tuple[float, int]]
    """The (read rate, size) of each unit that can move: a hot block, or the rest of a bucket."""


def _starts(world: LoadWorld) -> list[Start]:
    def pieces(bucket: int) -> Iterable[tuple[float, int]]:
        rates = world.keys.get(bucket, {}).values()
        yield from ((rate, BLOCK_BYTES) for rate in rates)
        yield world.reads[bucket] - sum(rates), world.sizes[bucket] - len(rates) * BLOCK_BYTES

    nodes = world.nodes.values()
    return [Start(n.demand, n.speed, [p for b in n.led for p in pieces(b)]) for n in nodes]


def _cheapest(pieces: Iterable[tuple[float, int]], wanted: float) -> float:
    """Returns the fewest bytes to move to shed the rate ``wanted`` (fractional knapsack)."""
    total = 0.0
    for rate, size in sorted(pieces, key=lambda piece: -piece[0] / piece[1]):
        if wanted <= 0:
            break
        total += size * min(1, wanted / rate)
        wanted -= rate
    return total


def _fewest(rates: Iterable[float], wanted: float) -> int:
    return math.ceil(_cheapest(((rate, 1) for rate in rates if rate > 0), wanted) - 1e-9)


def least_bytes(starts: list[Start], load: float, filled_bytes: float = 0) -> float:
    """Returns a lower bound on the bytes to move so that no node's utilization exceeds ``load``.

    The bound is at least ``filled_bytes``, the data that initially empty nodes must receive.
    """
    shed, excesses = 0.0, [start.demand - load * start.speed for start in starts]
    for start, excess in zip(starts, excesses, strict=True):
        if excess > 0:
            count = _fewest((rate for rate, _ in start.pieces), excess)
            whole = sum(sorted(size for _, size in start.pieces)[:count])
            shed += max(whole, _cheapest(start.pieces, excess))
    takers = _fewest((-excess for excess in excesses), sum(max(0, e) for e in excesses))
    smallest = min(size for start in starts for _, size in start.pieces)
    return max(shed, takers * smallest, filled_bytes)


# -- running


class ScenarioResult(msgspec.Struct):
    name: str
    nodes: int
    buckets: int
    busiest_over_mean_before: float = 0
    busiest_over_mean: float = 0
    moved_over_least: float = 0
    moved_bytes: int = 0
    least_bytes: int = 0
    buckets_moved: int = 0
    buckets_moved_late: int = 0
    """The number of bucket moves that started more than SETTLE_S after a load change."""
    hot_copies: int = 0

    @property
    def met(self) -> bool:
        return self.busiest_over_mean < 1.15 and self.moved_over_least < 3


def mean_load(world: LoadWorld) -> float:
    return sum(n.demand for n in world.nodes.values()) / sum(n.speed for n in world.nodes.values())


def busiest_over_mean(world: LoadWorld) -> float:
    world.add_up()
    return max(n.demand / n.speed for n in world.nodes.values()) / mean_load(world)


def run(name: str, nodes: int, seed: int = 0) -> ScenarioResult:
    result = ScenarioResult(
        name, nodes, max(default(NodeConfig, "bucket_count"), buckets_for(nodes))
    )
    world = LoadWorld(nodes, result.buckets, seed)
    for change in LOADS[name]:
        change(world)
        _follow(world, result)
    result.moved_bytes, result.buckets_moved = world.moved_bytes, world.moves
    result.moved_over_least = round(world.moved_bytes / max(1, result.least_bytes), 2)
    result.hot_copies = world.hot_copies
    return result


def _follow(world: LoadWorld, result: ScenarioResult) -> None:
    before = round(busiest_over_mean(world), 3)
    starts, empty = _starts(world), [node for node in world.nodes.values() if not node.led]
    world.run(SETTLE_S)
    moves, worst = world.moves, busiest_over_mean(world)
    for _ in range(WATCH_S // ROUND_S):
        world.run(ROUND_S)
        worst = max(worst, busiest_over_mean(world))
    held = sum(world.sizes[bucket] for node in empty for bucket in node.led)
    filled = min(held, len(empty) * sum(world.sizes) / len(world.nodes))
    result.least_bytes += int(least_bytes(starts, worst * mean_load(world), filled))
    result.busiest_over_mean_before = max(result.busiest_over_mean_before, before)
    result.busiest_over_mean = max(result.busiest_over_mean, round(worst, 3))
    result.buckets_moved_late += world.moves - moves
