"""Gets from memory while the node's disk is busy.

    python benchmarks/busy_disk.py FOLDER [--mib-per-s 100] [--rounds 5]

Another process puts and gets blocks of 256 KiB, each at this rate. One node has to write and read
them all. The other has enough memory and no disk: it shows what that process alone costs. Prints
JSON: microseconds for a get of 4 KiB, as medians of the rounds. Needs 1 GiB below FOLDER.
"""

from __future__ import annotations

import argparse
import json
import time
from collections import defaultdict
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from functools import partial
from multiprocessing import get_context
from statistics import median, quantiles
from tempfile import TemporaryDirectory
from timeit import repeat

from p2pkv import Client, ClientConfig
from p2pkv.config import MiB
from p2pkv.testing.cluster import Cluster

BLOCK, BATCH, BATCHES = MiB // 4, 8, 64


def churn(config: ClientConfig, mib_per_s: float) -> None:
    """Once through all blocks, reading those that were put half a turn ago."""
    value, targets = bytes(BLOCK), [bytearray(BLOCK) for _ in range(BATCH)]
    batches = [[f"{n}/{i}" for i in range(BATCH)] for n in range(BATCHES)]
    with Client.from_config(config) as kv:
        due = time.monotonic()
        for n, keys in enumerate(batches):
            kv.batch_put(dict.fromkeys(keys, value))
            kv.batch_get_into(batches[n - BATCHES // 2], targets)
            due += BATCH * BLOCK / MiB / mib_per_s
            time.sleep(max(0, due - time.monotonic()))


def one_round(cluster: Cluster, other: ProcessPoolExecutor, mib_per_s: float) -> dict[str, float]:
    times = defaultdict(list)
    with cluster.client() as shm, Client.from_config(cluster.client_config(path="tcp")) as tcp:
        shm.put("hit", bytes(4096), hard_pin=True)
        gets = {"shm": (shm, "hit"), "tcp": (tcp, "hit"), "shm_miss": (shm, "miss")}
        churning = other.submit(churn, cluster.client_config(), mib_per_s)
        while not churning.done():
            for name, (kv, key) in gets.items():
                time.sleep(0.001)
                times[name] += [1e6 * s for s in repeat(partial(kv.get, key), repeat=20, number=1)]
        churning.result()
    return {f"{name}_p{p}": quantiles(times[name], n=100)[p - 1] for name in gets for p in (50, 99)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder")
    parser.add_argument("--mib-per-s", type=float, default=100)
    parser.add_argument("--rounds", type=int, default=5)
    args = parser.parse_args()
    with ExitStack() as stack:
        enter = stack.enter_context
        folders = [enter(TemporaryDirectory(dir=args.folder))]
        other = enter(ProcessPoolExecutor(1, get_context("spawn")))
        tiered = Cluster(1, memory_limit_bytes=32 * MiB, disk_path=folders, disk_limit=1024 * MiB)
        nodes = {
            "busy_disk": enter(tiered),
            "no_disk": enter(Cluster(1, memory_limit_bytes=256 * MiB)),
        }
        rounds = [
            {name: one_round(node, other, args.mib_per_s) for name, node in nodes.items()}
            for _ in range(1 + args.rounds)
        ][1:]
        (stats,) = enter(tiered.client()).stats().values()
    found = {
        name: {what: round(median(r[name][what] for r in rounds), 1) for what in rounds[0][name]}
        for name in nodes
    }
    moved = {
        f"{way}_mib": stats.figures[f"disk_{way}_bytes_total"] // MiB for way in ("read", "written")
    }
    print(json.dumps(found | moved))


if __name__ == "__main__":
    main()
