"""The client of an embedded node against an ordinary Client in the same process, by turns.

    python benchmarks/embedded.py

Starts etcd and one node in this process, and prints one row for gets and one for puts of 32 values
of 64 KiB. ``ratio`` is the median time of ``node.client()`` over that of the ordinary client. The
exit code is 1 if a ratio exceeds ``wanted``.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from collections.abc import Callable
from statistics import median

from p2pkv import Client, NodeConfig, NodeThread
from p2pkv.etcd_server import EtcdCluster

KEYS, SIZE = 32, 64 << 10
CALLS_PER_ROUND = 20
WANTED = 1.1


def medians_us(call: Callable[[Client], object], clients: list[Client], rounds: int) -> list[float]:
    """Returns each client's median time for the call. The order changes with every round."""
    times: dict[Client, list[int]] = {kv: [] for kv in clients}
    for number in range(rounds):
        for kv in clients[:: 1 if number % 2 else -1]:
            for _ in range(CALLS_PER_ROUND):
                began = time.perf_counter_ns()
                call(kv)
                times[kv].append(time.perf_counter_ns() - began)
    return [median(times[kv]) / 1e3 for kv in clients]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--rounds", type=int, default=30)
    rounds = parser.parse_args().rounds
    keys = [f"key-{n}" for n in range(KEYS)]
    values = {key: os.urandom(SIZE) for key in keys}
    targets = [bytearray(SIZE) for _ in keys]
    workloads: dict[str, Callable[[Client], object]] = {
        "batch_put": lambda kv: kv.batch_put(values),
        "batch_get_into": lambda kv: kv.batch_get_into(keys, targets),
    }
    missed = False
    with EtcdCluster(1) as etcd:
        config = NodeConfig(cluster="bench", etcd=etcd.config(), memory_limit_bytes=256 << 20)
        with NodeThread(config) as node, Client(etcd.endpoints, cluster="bench") as ordinary:
            for name, call in workloads.items():
                ours, theirs = medians_us(call, [node.client(), ordinary], rounds)
                row = {"workload": name, "keys": KEYS, "size_bytes": SIZE}
                row |= {"embedded_p50_us": round(ours, 1), "client_p50_us": round(theirs, 1)}
                print(json.dumps(row | {"ratio": round(ours / theirs, 2), "wanted": WANTED}))
                missed |= ours > WANTED * theirs
    if targets != list(values.values()):
        sys.exit("The values that were read differ from those that were put.")
    return int(missed)


if __name__ == "__main__":
    sys.exit(main())
