"""Measures what it costs a full node that its models have different value sizes.

    python benchmarks/run.py memory/mixed_sizes.py [--seeds 3] [--exclusive]

Conversations of five turns on average are replayed against a real store, with touches, directory
entries and two saves in flight (lib/needless_misses.py). The control replays the same turns with
only the smallest size. All sizes are scaled down so that the store has 128 MiB, which preserves the
number of values. The exit code is 1 if a median misses LOSS_MAX or MOVED_MAX.
"""

from __future__ import annotations

import argparse
from statistics import median

from lib.needless_misses import Model, StoreCache, Workload, hit_rate
from memory.tenants import store_of

MEMORY_BYTES = 128 << 20
TURNOVERS = 16
LOSS_MAX = 5
"""Mixed sizes may cost this many points of the hit rate."""
MOVED_MAX = 0.1
"""Compaction may move this many bytes per stored byte."""
NODES = [
    (32, (1, 2.5)),
    (32, (0.75, 1)),
    (32, (2.5, 4.3)),
    (32, (1, 23)),
    (128, (32, 80)),
    (32, (1, 2.5, 4.3)),
]
"""Each node's memory in GiB, and its value sizes in MiB."""


def replay(workload: Workload) -> tuple[float, float]:
    """Returns the hit rate, and the bytes moved per stored byte."""
    with store_of(workload.memory_bytes) as store:
        hits = hit_rate(StoreCache(store), workload)
        counters = store.stats().counters
    return hits, counters.moved_bytes / counters.put_bytes


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--exclusive", action="store_true", help="simulate exclusive caching")
    options, missed = parser.parse_args(), False
    print("| node, GiB | values, MiB | hit rate, % | points below one size | moved per byte |")
    for node_gib, sizes in NODES:
        models = [Model(int(mib * MEMORY_BYTES / 1024 / node_gib)) for mib in sizes]
        runs = []
        for seed in range(options.seeds):
            mixed = Workload(MEMORY_BYTES, models, seed, TURNOVERS, in_engine=8 * options.exclusive)
            hits, moved = replay(mixed)
            runs.append((hits, replay(mixed._replace(models=models[:1]))[0] - hits, moved))
        hits, lost, moved = map(median, zip(*runs, strict=True))
        losses = sorted(run[1] for run in runs)
        print(
            f"| {node_gib} | {', '.join(map(str, sizes))} | {hits:.0f} "
            f"| {lost:.1f} ({losses[0]:.1f} to {losses[-1]:.1f}) | {moved:.2f} |",
            flush=True,
        )
        missed |= lost > LOSS_MAX or moved > MOVED_MAX
    return missed


if __name__ == "__main__":
    raise SystemExit(main())
