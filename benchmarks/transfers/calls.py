"""The basic calls from Python: p2pkv against Valkey (redis-py, valkey-glide) and memcached.

    python benchmarks/run.py transfers/calls.py [--parts cluster,sizes] [--against COMMIT]
    python benchmarks/run.py transfers/calls.py --every shm,tcp,ucx,copies,disk

Prints a Markdown table for each part. README.md in this folder has the method.
"""

from __future__ import annotations

import argparse
import json
import random
import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import NamedTuple

from lib import earlier
from lib.calls import every, stores
from lib.calls.stores import Topology
from lib.compare.processes import Servers, StoreFailed, WorkerProcess
from lib.compare.work import KIB, MIB
from lib.options import chosen

from p2pkv.etcd_server import EtcdCluster

RIVALS = ("redis-py", "valkey-glide", "memcached")
KEY_CALLS, KEY_COUNT = ("delete", "scan_keys", "scan", "delete_range"), 100_000

Round = dict[str, dict[str, float]]
"""The figures of each client."""


class Row(NamedTuple):
    call: str
    size: int
    batch: int = 1
    threads: int = 1
    tasks: int = 0

    def __str__(self) -> str:
        unit, name = next(u for u in ((MIB, "MiB"), (KIB, "KiB"), (1, "B")) if self.size >= u[0])
        text = f"{self.call} {f'{self.batch} × ' * (self.batch > 1)}{self.size // unit} {name}"
        if self.tasks:
            return f"{text}, {self.tasks} task{'s' * (self.tasks > 1)}"
        return text + f", {self.threads} threads" * (self.threads > 1)


def both(call: str, size: int, **more: int) -> list[Row]:
    return [Row(call.format(verb), size, **more) for verb in ("get", "put")]


CALLERS = {}, {"threads": 16}, {"tasks": 1}, {"tasks": 8}, {"tasks": 256}
SIZES = [
    *(row for size in (100, 64 * KIB, MIB, 64 * MIB) for row in both("{}", size)),
    *both("batch_{}", 100, batch=256),
    *(row for size in (64 * KIB, MIB) for row in both("batch_{}", size, batch=32)),
    *(row for size in (4 * KIB, MIB, 64 * MIB) for row in both("{}_tensor", size)),
]
COPIES = [Row("batch_put", 100, batch=256), Row("put", 4 * KIB, threads=16)]
COPIES += [Row("put", size) for size in (4 * KIB, MIB, 64 * MIB)]
PARTS = {
    "cluster": (Topology(4, 1, 64), [r for each in CALLERS for r in both("{}", 4 * KIB, **each)]),
    # Small values come first, because large ones change how malloc treats later ones.
    "sizes": (Topology(1, 1, 512), sorted(SIZES, key=lambda row: row.size)),
    "copies": (Topology(2, 2, 512), COPIES),
    "keys": (Topology(1, 1, 512), [Row(call, 100) for call in KEY_CALLS]),
}


class ClientProcess(WorkerProcess):
    module = "lib.calls.worker"


@contextmanager
def clients(shape: Topology, packages: dict[str, Path]) -> Iterator[list[ClientProcess]]:
    with ExitStack() as stack:
        etcd = stack.enter_context(EtcdCluster(1))
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-"))
        servers, specs = stack.enter_context(Servers(Path(folder))), []
        for name, root in packages.items():
            specs += stores.p2pkv(servers, shape, etcd, name, root)
        for start in stores.valkey, stores.memcached:
            try:
                specs += start(servers, shape)
            except StoreFailed as e:
                print(f"left out: {e}", file=sys.stderr)
        yield [stack.enter_context(ClientProcess(spec, 0)) for spec in specs]


def measure(workers: list[ClientProcess], row: Row, rounds: int, seconds: float) -> list[Round]:
    def in_turn(order: str, **arguments: object) -> Round:
        # The order changes, because each client leaves its traces in the caches and the scheduler.
        shuffled = random.sample(workers, len(workers))
        return {w.name: result for w in shuffled if (result := w.ask(order, **arguments))}

    in_turn("clear")
    if row.call in KEY_CALLS:
        load = {"call": row.call, "size": row.size, "count": KEY_COUNT}
        return [in_turn("measure_keys", **load) for _ in range(rounds)]
    in_turn("prepare", call=row.call, size=row.size, batch=row.batch)
    load = {"call": row.call, "threads": row.threads, "tasks": row.tasks, "seconds": seconds}
    return [in_turn("measure", **load) for _ in range(1 + rounds)][1:]  # The first warms up.


def cell(rounds: list[Round], name: str, latencies: bool) -> str:
    if name not in rounds[0]:
        return ""
    figures = ("per_s", "mean_us", "p99_us") if latencies else ("per_s",)
    return " / ".join(f"{median(r[name][figure] for r in rounds):,.0f}" for figure in figures)


def ratio(rounds: list[Round], ours: str, others: tuple[str, ...]) -> str:
    """Returns the median and range of our throughput over the best other's in the same round."""
    if not (present := rounds[0].keys() & others):
        return ""
    each = [r[ours]["per_s"] / max(r[name]["per_s"] for name in present) for r in rounds]
    return f"{median(each):.2f} ({min(each):.2f}–{max(each):.2f})"


def run_part(part: str, packages: dict[str, Path], options: argparse.Namespace) -> dict:
    def line(*cells: object) -> None:
        print("|", " | ".join(map(str, cells)), "|", flush=True)

    (shape, rows), results = PARTS[part], {}
    ratios = {"TCP over the best rival": ("p2pkv, TCP", RIVALS)}
    for path in ("same host", "TCP") if options.against else ():
        ratios[f"{path} over earlier"] = f"p2pkv, {path}", (f"earlier, {path}",)
    with clients(shape, packages) as workers:
        names = [worker.name for worker in workers if not worker.name.startswith("earlier")]
        print()
        line(part, *names, *ratios)
        print("|---" * (1 + len(names) + len(ratios)) + "|")
        for row in (row for row in rows if options.rows in str(row)):
            rounds = results[str(row)] = measure(workers, row, options.rounds, options.seconds)
            cells = [cell(rounds, name, latencies=part == "cluster") for name in names]
            line(row, *cells, *[ratio(rounds, *pair) for pair in ratios.values()])
    return results


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--parts", type=chosen(PARTS), default=list(PARTS), help=",".join(PARTS))
    parser.add_argument(
        "--every",
        type=chosen(every.SETUPS),
        help="measure the CPU time of every public call instead, in: " + ",".join(every.SETUPS),
    )
    parser.add_argument("--rows", default="", help="only the rows whose name contains this text")
    parser.add_argument("--rounds", type=int, default=5, help="turns of each client")
    parser.add_argument("--seconds", type=float, default=1.0, help="the length of a turn")
    parser.add_argument("--against", metavar="COMMIT", help="also run an earlier p2pkv")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write every round to this file")
    options = parser.parse_args(arguments)
    if options.rounds < 1:
        parser.error(f"--rounds {options.rounds}: must be 1 or more")
    if options.every and options.against:
        parser.error("--against cannot be combined with --every")
    with ExitStack() as stack:
        packages = {"p2pkv": earlier.ROOT}
        if options.against:
            packages["earlier"] = stack.enter_context(earlier.package_of(options.against))
        if options.every:
            results = every.main(options.every, options.rows, options.rounds)
        else:
            results = {part: run_part(part, packages, options) for part in options.parts}
    if options.json:
        options.json.write_text(json.dumps(results, indent=1))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # This stops the servers too.
    main()
