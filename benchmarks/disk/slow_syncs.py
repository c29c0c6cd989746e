"""Measures puts, overwrites and deletes on a node whose drive syncs slowly.

    python benchmarks/run.py disk/slow_syncs.py FOLDER [--sync-ms 10] [--seconds 1]

slow_drive.c delays each sync, which needs a compiler. Prints the keys per second of each workload
as JSON. Values have 4 KiB, and those that are replaced or deleted are on disk.
"""

from __future__ import annotations

import argparse
import json
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count
from tempfile import TemporaryDirectory
from typing import Any

from disk.cold_reads import figure
from lib.slow_drives import slow_drives

from p2pkv import Client
from p2pkv.testing.cluster import Cluster

VALUE = bytes(4096)
STORED, BATCH, THREADS = 16384, 64, 16


def measure(cluster: Cluster, kv: Client, seconds: float) -> Iterator[tuple[str, float]]:
    new_keys = map(str, count())

    def stored(*, write_once: bool) -> list[str]:
        keys = [next(new_keys) for _ in range(STORED)]
        kv.batch_put(dict.fromkeys(keys, VALUE), write_once=write_once)
        cluster.wait(lambda: not figure(kv, "disk_writes_waiting"), "all is written")
        return keys

    def rate(call: Callable[[Any], object], arguments: Iterable[Any], pause_s: float = 0) -> float:
        began, calls = time.perf_counter(), 0
        for argument in arguments:
            call(argument)
            calls += 1
            if time.perf_counter() > began + seconds:
                break
            if pause_s:
                time.sleep(pause_s)
        return calls / (time.perf_counter() - began)

    put, save = partial(kv.put, value=VALUE), partial(kv.put, value=VALUE, write_once=True)
    # This measures the steady state, in which each bucket has had its first change.
    kv.batch_delete(stored(write_once=False))
    yield "overwrites", rate(put, stored(write_once=False))
    yield "deletes", rate(kv.delete, stored(write_once=False))
    yield "write_once_deletes", rate(kv.delete, stored(write_once=True))
    keys = stored(write_once=True)
    batches = (keys[at : at + BATCH] for at in range(0, STORED, BATCH))
    yield "write_once_batch_deletes", BATCH * rate(kv.batch_delete, batches)
    with ThreadPoolExecutor(THREADS) as pool:
        shared = [iter(stored(write_once=True))] * THREADS
        yield "write_once_concurrent_deletes", sum(pool.map(partial(rate, kv.delete), shared))
        deleting = pool.submit(rate, kv.delete, stored(write_once=True), 0.01)
        yield "write_once_puts_beside_deletes", rate(save, new_keys)
        deleting.result()
    yield "write_once_puts", rate(save, new_keys)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder")
    parser.add_argument("--sync-ms", type=int, default=10, help="delay of each sync")
    parser.add_argument("--seconds", type=float, default=1, help="limit of each workload")
    args = parser.parse_args()
    with TemporaryDirectory(dir=args.folder) as folder:
        disk = {"disk_path": [f"{folder}/tier"], "disk_limit": 2 << 30, "disk_writes_per_day": 0}
        with Cluster(0, memory_limit_bytes=256 << 20, **disk) as cluster:
            variables = slow_drives(folder, sync_us=1000 * args.sync_ms)
            cluster.add_node(prefix=["env", *map("=".join, variables.items())])
            with cluster.client(timeout=60) as kv:
                print(json.dumps({n: round(r) for n, r in measure(cluster, kv, args.seconds)}))


if __name__ == "__main__":
    main()
