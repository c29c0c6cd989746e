"""Simulate load balancing. Exits with code 1 if a scenario misses a target."""

from __future__ import annotations

import argparse
import os
import sys
from concurrent.futures import ProcessPoolExecutor
from itertools import product

import msgspec

from simulators.load.scenarios import LEAST, LOADS, ScenarioResult, run


def main() -> int:
    parser = argparse.ArgumentParser("python -m simulators.load", description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=[8, 64, 1000])
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=list(LOADS))
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if min(options.nodes) < 2:
        parser.error(f"--nodes {min(options.nodes)}: must be at least 2")
    results = []
    cases = list(product(options.nodes, options.loads))
    with ProcessPoolExecutor(min(len(os.sched_getaffinity(0)), len(cases))) as pool:
        for future in [pool.submit(run, name, nodes, options.seed) for nodes, name in cases]:
            results.append(future.result())
            print(_line(results[-1]), file=sys.stderr if options.json else sys.stdout)
    if options.json:
        print(
            msgspec.json.encode(
                {"seed": options.seed, "least": LEAST, "scenarios": results}
            ).decode()
        )
    return 0 if all(result.met for result in results) else 1


def _line(r: ScenarioResult) -> str:
    return (
        f"{r.nodes:5} nodes, {r.name:11}  busiest/mean {r.busiest_over_mean_before:6.2f} -> "
        f"{r.busiest_over_mean:.3f}  moved/least {r.moved_over_least:.2f}  "
        f"{r.buckets_moved} buckets ({r.buckets_moved_late} late), {r.hot_copies} hot copies"
    )


if __name__ == "__main__":
    sys.exit(main())
