"""Run the replication simulator: ``python -m simulators.replication``."""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict

from simulators.replication.mutants import MUTANTS, SWITCHES, planted
from simulators.replication.running import Order, make_replayable, run_many
from simulators.replication.simulation import ScheduleVerdict

WITH = {
    "links": "failing links",
    "disks": "disks",
    "handovers": "a crash during a handover between disks",
    "races": "faults aimed at rare races",
    "outages": "faults while etcd is unavailable",
    "lossless": "no eviction of the clients' values",
    "kept": "memory and disks that outlast stops and long absences",
    "rolling": "graceful restarts",
    "takeovers": "etcd moving to another host, and the former one returning",
    "powercuts": "a take-over while some nodes or all are stopped",
    "large": "the rules for large clusters",
}
MEANS = "acknowledged committed records generations evicted rests quorum_leased recovered"


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser("python -m simulators.replication", description=__doc__)
    parser.add_argument("--seeds", type=int, default=1000, help="number of schedules")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    for kind, what in WITH.items():
        parser.add_argument(
            f"--{kind}", dest="kind", action="store_const", const=kind, help=f"with {what}"
        )
    parser.set_defaults(kind="long")
    parser.add_argument(
        "--mutant", default="", choices=["", *MUTANTS, *SWITCHES], help="a deliberate bug to inject"
    )
    parser.add_argument("--processes", type=int, help="worker processes (default: one per CPU)")
    parser.add_argument("--until-found", action="store_true", help="stop at the first violation")
    parser.add_argument(
        "--trace", action="store_true", help="run only --first, and print every step"
    )
    parser.add_argument("--json", action="store_true", help="print a final line of JSON")
    options = parser.parse_args(arguments)
    if options.trace:
        if os.environ.get("PYTHONHASHSEED") != "0":
            os.environ["PYTHONHASHSEED"] = "0"
            os.execv(
                sys.executable, [sys.executable, "-m", "simulators.replication", *sys.argv[1:]]
            )
        make_replayable()
        return _trace(Order(options.first, options.mutant, options.kind))
    started = time.monotonic()
    seeds = range(options.first, options.first + options.seeds)
    verdicts, bad = [], []
    for verdict in run_many(seeds, options.mutant, options.processes, options.kind):
        verdicts.append(verdict)
        if verdict.violation:
            bad.append(verdict)
            if not options.json:
                print(f"seed {verdict.seed}: {verdict.violation[:300]}", flush=True)
            if options.until_found:
                break
    report = _report(verdicts, bad, time.monotonic() - started)
    print(json.dumps(report) if options.json else _text(report))
    return 1 if bad else 0


def _report(
    verdicts: list[ScheduleVerdict], bad: list[ScheduleVerdict], seconds: float
) -> dict[str, object]:
    count = max(1, len(verdicts))
    means = {n: round(sum(getattr(v, n) for v in verdicts) / count, 2) for n in MEANS.split()}
    healed = sorted(v.healed_ns for v in verdicts if v.healed_ns)
    return {
        "schedules": len(verdicts),
        "violations": len(bad),
        "means": means,
        "healed_ms_median": healed[len(healed) // 2] // 1_000_000 if healed else 0,
        "healed_ms_max": healed[-1] // 1_000_000 if healed else 0,
        "seconds": round(seconds, 1),
        "bad": [asdict(v) for v in sorted(bad, key=lambda v: v.seed)[:20]],
    }


def _text(report: dict[str, object]) -> str:
    return "\n".join(f"{name}: {value}" for name, value in report.items() if name != "bad")


def _trace(order: Order) -> int:
    with planted(order.mutant):
        simulation = order.simulation(tracing=True)
        verdict = simulation.verdict()
        for at, words in simulation.world.trace:
            print(f"{at / 1e6:12.3f}  {words}")
        print(simulation.state())
    print(verdict)
    return 1 if verdict.violation else 0


if __name__ == "__main__":
    sys.exit(main())
