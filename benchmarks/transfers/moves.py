"""Measures the CPU time of moving values to another node, relative to that of putting them.

    python benchmarks/run.py transfers/moves.py [--rounds 5] [--cases large,small] [--encrypt]

Two nodes run on this host, and one has all buckets. In each round a client puts the values over
TCP, in batches of 4 MiB or 4,096 values, and the node is then drained to the other one. Prints the
median and the range of the rounds:

- the CPU time of the puts, in the client and the node together;
- that of the drain, in the sending and in the receiving node;
- each round's ratio of the drain's time to the puts'.

A drain includes the planner, the handovers and freeing the sender's values, but not etcd's own
process. The rate limit is off.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from collections import defaultdict
from pathlib import Path
from typing import Any, NamedTuple

from lib.compare.report import with_spread

from p2pkv import Client
from p2pkv.config import parse_size
from p2pkv.testing.cluster import Cluster
from p2pkv.transport.cluster_key import Key, render

MIB = 1 << 20
NODES = "n0", "n1"
SETTINGS: dict[str, Any] = {
    "bucket_count": 16,
    "replication_factor": 1,
    "memory_limit_bytes": 1280 * MIB,
    "metadata_limit_bytes": 512 * MIB,
    "move_bytes_per_s": parse_size("1000GiB"),
    "ucx": "off",
}


class Case(NamedTuple):
    count: int
    size: int


CASES = {
    "large": Case(1000, MIB),
    "medium": Case(16_000, 64 << 10),
    "small": Case(1_000_000, 100),
    "huge": Case(60, 16 * MIB),
}


def cpu_s(pid: int) -> float:
    """Returns the CPU time of a process with all its threads."""
    return time.clock_gettime((~pid << 3) | 2)


def put(kv: Client, case: Case) -> float:
    """Puts the values, and returns the client's CPU time for the calls alone."""
    value, step, spent = os.urandom(case.size), max(1, min(4096, 4 * MIB // case.size)), 0.0
    for start in range(0, case.count, step):
        batch = dict.fromkeys(keys(start, min(case.count, start + step)), value)
        began = time.process_time()
        kv.batch_put(batch, write_once=True)
        spent += time.process_time() - began
    return spent


def keys(start: int, stop: int) -> list[bytes]:
    return [b"block-%d" % number for number in range(start, stop)]


def figure(kv: Client, node: str, name: str) -> float:
    [stats] = kv.stats(nodes=[node]).values()
    return stats.figures[name]


def drain(kv: Client, source: str, target: str) -> None:
    """Returns once the source has handed over its buckets, and has freed their values."""
    kv.drain(target, draining=False)
    kv.drain(source)
    while figure(kv, source, "buckets_owned") or figure(kv, source, "memory_used_bytes"):
        time.sleep(0.25)


def measure(cluster: Cluster, kv: Client, case: Case, source: str, target: str) -> dict[str, float]:
    pids = cluster[source].pid, cluster[target].pid
    began = cpu_s(pids[0])
    puts = put(kv, case) + cpu_s(pids[0]) - began
    before = list(map(cpu_s, pids))
    drain(kv, source, target)
    sender, receiver = (cpu_s(pid) - then for pid, then in zip(pids, before, strict=True))
    if (left := figure(kv, target, "objects")) != case.count:
        raise SystemExit(f"{left:.0f} of {case.count} values have arrived")
    kv.delete_range("block-")
    return {
        "put": puts,
        "sender": sender,
        "receiver": receiver,
        "ratio": (sender + receiver) / puts,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--cases", default=",".join(CASES))
    parser.add_argument("--encrypt", action="store_true", help="give the cluster a key")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        settings = dict(SETTINGS)
        if given.encrypt:
            settings["key_file"] = key_file = Path(folder, "key")
            key_file.write_text(render((Key(os.urandom(32)),)))
            key_file.chmod(0o600)
        with Cluster(2, **settings) as cluster, cluster.client(path="tcp", timeout=60) as kv:
            source, target = NODES
            drain(kv, target, source)
            for name in given.cases.split(","):
                found: dict[str, list[float]] = defaultdict(list)
                # The first two rounds make each node touch its memory, and are not counted.
                for number in range(-2, given.rounds):
                    times = measure(cluster, kv, CASES[name], source, target)
                    source, target = target, source
                    for what, value in times.items() if number >= 0 else ():
                        found[what].append(value)
                cells = (f"{what} {with_spread(values)}" for what, values in found.items())
                print(f"{CASES[name].count:,} x {CASES[name].size:,} B, CPU s:", *cells, flush=True)


if __name__ == "__main__":
    main()
