"""Measures restart time, bucket moves and event loop stalls on a node with millions of values.

    python benchmarks/run.py restarts/large_node.py FOLDER [--values 400000,4000000] [--buckets 4]
        [--json]

A node with a disk in FOLDER is filled, stopped and started again. Then a second node joins and
gets half of its buckets, and a prefix that no key has is deleted. Four buckets are the worst
case, that of a large fleet. Keys are as long as the connector's, and values as large as fit.

A timer in each node measures the loop's pauses while the node is registered. `cpu` is the loop
thread's CPU time. `stood` adds its waits for locks and the GIL, and `wall` also those for a core.
The exit code is 1 if a value was lost, or a pause took over 100 ms of CPU time.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from p2pkv import Client
from p2pkv.commands import bare_node
from p2pkv.server.lifecycle import starting
from p2pkv.server.lifecycle.final_shutdown import FinalShutdown
from p2pkv.testing.cluster import Cluster

Row = dict[str, Any]

FULL_VALUES = 30_000_000
"""A terabyte has this many values of gpt-oss-120b in fp8."""
MEMORY_BYTES_MAX = 1600 << 20
PAGE_BYTES, HEADER_BYTES, INDEX_BYTES_EACH = 4096, 64, 320
RUN_KEYS = 512
FILL_TIMES = 1.25
"""So many times as many values are put as fit the memory, so that some are only on disk."""
TIMER_S, PAUSE_MAX_MS, TIMEOUT_S = 0.002, 100, 900
CLOCKS = ("cpu", "stood", "wall")


def run_timed_node(path: str) -> None:
    """Runs a node that appends its loop's pauses to the file, each with the time of its end."""
    out, schedstat = open(path, "a", 1), os.open("/proc/thread-self/schedstat", os.O_RDONLY)  # noqa: SIM115
    register, deregister, timers = starting.register, FinalShutdown.deregister, []

    def clocks() -> tuple[float, float, float]:
        runnable_s, now = int(os.pread(schedstat, 100, 0).split()[1]) / 1e9, time.monotonic()
        return time.thread_time(), now - runnable_s, now

    async def measure() -> None:
        before = clocks()
        while True:
            await asyncio.sleep(TIMER_S)
            now = clocks()
            if now[-1] - before[-1] > 2 * TIMER_S:
                print(now[-1], *(b - a for a, b in zip(before, now, strict=True)), file=out)
            before = now

    async def registering(*arguments: Any) -> Any:
        timers.append(asyncio.create_task(measure()))
        return await register(*arguments)

    async def deregistering(self: FinalShutdown) -> None:
        await deregister(self)
        timers.pop().cancel()

    starting.register, FinalShutdown.deregister = registering, deregistering
    bare_node.main(as_json=True)


def keys_of(run: int) -> list[bytes]:
    """Returns the keys of 64 blocks with eight shards."""
    head = b"kv:{5f1d0c9a3b7e2d64.%016x.7@host}" % (run * 0x9E3779B97F4A7C15 % (1 << 64))
    return [b"%s%d.%064x" % (head, at % 8, at // 8) for at in range(RUN_KEYS)]


def total(kv: Client, figure: str) -> float:
    return sum(stats.figures.get(figure, 0) for stats in kv.stats().values())


def cpu_seconds(cluster: Cluster) -> float:
    """Returns the CPU time of all threads of the nodes, including the nodes that have ended."""
    stats = [Path(f"/proc/{node.pid}/stat").read_text() for node in cluster if node.running]
    ticks = sum(int(n) for stat in stats for n in stat.rpartition(")")[2].split()[11:13])
    return ticks / os.sysconf("SC_CLK_TCK") + sum(os.times()[2:4])


def measure(values: int, buckets: int, folder: Path) -> Row:
    extent = min(PAGE_BYTES, MEMORY_BYTES_MAX // values // HEADER_BYTES * HEADER_BYTES)
    runs = range(int(values * FILL_TIMES) // RUN_KEYS)
    sample = [keys_of(run)[0] for run in runs]
    pauses, phases = folder / "pauses", {}

    @contextmanager
    def phase(name: str) -> Iterator[None]:
        began, cpu_before = time.monotonic(), cpu_seconds(cluster)
        yield
        rows = [list(map(float, line.split())) for line in pauses.read_text().splitlines()]
        phases[name] = {
            "seconds": round(time.monotonic() - began, 1),
            "cpu_seconds": round(cpu_seconds(cluster) - cpu_before, 1),
        }
        phases[name] |= {
            f"{clock}_ms": round(1000 * max((r[i] for r in rows if r[0] > began), default=0))
            for i, clock in enumerate(CLOCKS, 1)
        }
        print(f"{values:,} values, {name}: {phases[name]}", file=sys.stderr)

    def add_node(name: str) -> Any:
        return cluster.add_node(
            name,
            wait=False,
            prefix=(sys.executable, __file__, "--timed-node", str(pauses)),
            memory_limit_bytes=values * extent,
            metadata_limit_bytes=values * INDEX_BYTES_EACH,
            disk_path=[str(folder / name)],
            disk_limit=f"{values * 16}KiB",
            disk_index_limit_bytes=values * INDEX_BYTES_EACH,
            disk_writes_per_day=0,
        )

    with Cluster(0, bucket_count=buckets, replication_factor=1, on_stop="keep") as cluster:
        first = add_node("first")
        cluster.wait_settled()
        with cluster.client(timeout=TIMEOUT_S, path="tcp") as kv:
            with phase("fill"):
                value = bytes(extent - HEADER_BYTES)
                for run in runs:
                    kv.batch_put(dict.fromkeys(keys_of(run), value), write_once=True)
                    if run % 128 == 0 or run == runs[-1]:
                        cluster.wait(lambda: not total(kv, "disk_writes_waiting"), "it writes")
            held = {name: int(total(kv, name)) for name in ("objects", "disk_blocks")}
            found = sum(kv.batch_exists(sample))
            with phase("stop"):
                first.terminate(TIMEOUT_S)
            with phase("adopt"):
                first.start()
                cluster.wait(lambda: first.serves, "it has started", TIMEOUT_S)
            with phase("wake"):
                cluster.wait(lambda: not total(kv, "memory_dormant_values"), "it wakes", TIMEOUT_S)
                kv.batch_exists(sample)
            with phase("move"):
                add_node("second")
                cluster.wait_settled(timeout_s=TIMEOUT_S)
                before = -1.0
                while before != (before := total(kv, "objects")):  # The first drops its copy.
                    time.sleep(0.2)
            with phase("delete_range"):
                kv.delete_range("nothing")
            lost = found - sum(kv.batch_exists(sample))
    return {"values": values, "value_bytes": len(value), **held, "lost": lost, "phases": phases}


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("folder", type=Path, help="directory for the disks (about 6 GiB)")
    parser.add_argument("--values", default="400000,4000000", help="numbers of values in memory")
    parser.add_argument("--buckets", type=int, default=4)
    parser.add_argument("--json", action="store_true")
    options, rows = parser.parse_args(), []
    for values in map(int, options.values.split(",")):
        with TemporaryDirectory(dir=options.folder) as folder:
            rows.append(measure(values, options.buckets, Path(folder).absolute()))
    largest = max(rows, key=lambda row: row["values"])
    scale = FULL_VALUES / largest["values"]
    full = {name: round(phase["cpu_seconds"] * scale) for name, phase in largest["phases"].items()}
    if options.json:
        print(json.dumps({"rows": rows, "extrapolated_cpu_seconds": full}))
    else:
        print(f"CPU seconds, extrapolated to {FULL_VALUES:,} values: {full}")
    longest_ms = max(phase["cpu_ms"] for row in rows for phase in row["phases"].values())
    return int(longest_ms > PAUSE_MAX_MS or any(row["lost"] for row in rows))


if __name__ == "__main__":
    if sys.argv[1:2] == ["--timed-node"]:
        run_timed_node(sys.argv[2])
    sys.exit(main())
