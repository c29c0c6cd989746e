"""What a second copy costs: puts by several clients at once, to two nodes with one copy and two.

    python benchmarks/copies.py --clients 1,4

Starts etcd and, for each size of batch, a cluster with one copy and one with two, which take turns.
Both are full from the start, so each put has something to evict. Prints values per second of all
clients together, the median of the turns, and the ratio of two copies to one.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import time
from collections.abc import Iterator, Sequence
from multiprocessing import get_context
from multiprocessing.connection import Connection
from statistics import median

from p2pkv import Client
from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.cluster import Cluster

KIB, MIB = 1 << 10, 1 << 20
SHAPES = ((1, 64 * KIB), (1, MIB), (32, 64 * KIB), (32, MIB))
"""Keys of a put, and bytes of each value."""
NODES, NODE_BYTES = 2, 512 * MIB
LEAD_S = 0.05
"""So long before a turn the clients are told of it."""


def put_in_turns(
    orders: Connection, endpoints: Sequence[str], cluster: str, name: str, keys: int, size: int
) -> None:
    """A client process: puts from one moment to another, and tells how many values; until None."""
    values = [os.urandom(size) for _ in range(keys)]
    with Client(endpoints, cluster=cluster) as kv:
        calls = 0
        orders.send(0)
        while (turn := orders.recv()) is not None:
            begin, end = turn
            before = calls
            time.sleep(max(0.0, begin - time.monotonic()))
            while time.monotonic() < end:
                kv.batch_put({f"{name}-{calls}-{i}": v for i, v in enumerate(values)})
                calls += 1
            orders.send((calls - before) * keys)


@contextlib.contextmanager
def clients(cluster: Cluster, count: int, keys: int, size: int) -> Iterator[list[Connection]]:
    """So many processes that are ready to put."""
    context = get_context("spawn")
    ours = []
    for number in range(count):
        mine, theirs = context.Pipe()
        endpoints, name = list(cluster.etcd.endpoints), f"{count}-{number}"
        context.Process(
            target=put_in_turns, args=(theirs, endpoints, cluster.name, name, keys, size)
        ).start()
        ours.append(mine)
    try:
        for orders in ours:
            orders.recv()
        yield ours
    finally:
        for orders in ours:
            orders.send(None)


def turn(workers: Sequence[Connection], seconds: float) -> float:
    """Values per second of all of them."""
    begin = time.monotonic() + LEAD_S
    for orders in workers:
        orders.send((begin, begin + seconds))
    return sum(orders.recv() for orders in workers) / seconds


def fill(cluster: Cluster, size: int) -> None:
    cluster.wait_copied()
    with cluster.client() as kv:
        value = os.urandom(size)
        for first in range(0, NODES * NODE_BYTES // size, 32):
            kv.batch_put({f"before-{first + i}": value for i in range(32)})


def counts(text: str) -> list[int]:
    """Numbers of clients. Raises ArgumentTypeError."""
    parts = text.split(",")
    if not all(part.isdecimal() and int(part) > 0 for part in parts):
        raise argparse.ArgumentTypeError(f"{text!r}: give numbers from 1 on, like 1,4")
    return [int(part) for part in parts]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument(
        "--clients", type=counts, default="1,4", help="how many at once, one after the other"
    )
    parser.add_argument("--seconds", type=float, default=1.0, help="of one turn")
    parser.add_argument("--turns", type=int, default=5)
    options = parser.parse_args()
    for keys, size in SHAPES:
        with contextlib.ExitStack() as stack:
            etcd = stack.enter_context(EtcdCluster(1))
            clusters = [
                stack.enter_context(
                    Cluster(NODES, etcd=etcd, memory_limit_bytes=NODE_BYTES, prefault=True,
                            replication_factor=copies, min_in_sync=copies)
                )
                for copies in (1, 2)
            ]  # fmt: skip
            for cluster in clusters:
                fill(cluster, size)
            for count in options.clients:
                with contextlib.ExitStack() as crowd:
                    sides = [crowd.enter_context(clients(c, count, keys, size)) for c in clusters]
                    rates = [
                        [turn(side, options.seconds) for side in sides]
                        for _ in range(options.turns)
                    ]
                row = {
                    "keys": keys, "size": size, "clients": count,
                    "one_copy_per_s": round(median(one for one, _ in rates)),
                    "two_copies_per_s": round(median(two for _, two in rates)),
                    "ratio": round(median(two / one for one, two in rates), 2),
                }  # fmt: skip
                print(json.dumps(row), flush=True)


if __name__ == "__main__":
    main()
