"""Reads over links of limited bandwidth, while one node is sick. Needs root.

    python benchmarks/load.py

Four nodes with two copies run in network namespaces. One client reads batches of write-once blocks,
as many of each node, and compares every byte. In the disturbed run one node is stopped for 200 ms
as every tenth batch begins, unless it still stands. Prints a line for each kind of client.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from statistics import quantiles
from typing import Any

from p2pkv import Client
from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing import isolation
from p2pkv.testing.cluster import Cluster, NodeProcess
from p2pkv.testing.namespaces import Namespaces
from p2pkv.testing.observer import lacking

NODES, BLOCKS_EACH, BLOCK_BYTES = 4, 24, 32 << 10
STOP_S, STOP_EVERY = 0.2, 10
WARM_UP = 10
CLIENTS = ("blocking", "asyncio", "unhedged")

Read = Callable[[list[str], list[bytearray]], Any]


@contextmanager
def hosts(nodes: int, bits_per_s: int) -> Iterator[Cluster]:
    """A cluster with two copies, each node behind a link of its own."""
    with (
        Namespaces() as network,
        EtcdCluster(1, host=network.etcd_address) as etcd,
        Cluster(0, etcd=etcd, replication_factor=2, bucket_count=256, insecure=True) as cluster,
    ):
        for name in (f"n{i}" for i in range(nodes)):
            address = network.add(name)
            network.slow(name, bits_per_s)
            cluster.add_node(name, wait=False, prefix=network.prefix(name), bind=address, host=name)
        cluster.wait_settled()
        cluster.wait(lambda: not lacking(cluster.view()), "every bucket has its copies")
        yield cluster


@contextmanager
def reader(cluster: Cluster, kind: str) -> Iterator[Read]:
    if kind != "asyncio":
        with cluster.client(read="primary" if kind == "unhedged" else "any") as kv:
            yield kv.batch_get_into
        return
    with asyncio.Runner() as runner:
        akv, run = cluster.async_client(), runner.get_loop().run_until_complete
        yield lambda keys, targets: run(akv.batch_get_into(keys, targets))
        run(akv.close())


def put_blocks(kv: Client) -> dict[str, bytes]:
    kv.stats()
    keys = [f"block-{i}" for i in range(10 * NODES * BLOCKS_EACH)]
    by_owner: dict[Any, list[str]] = {}
    for key, place in zip(keys, kv.locate(keys), strict=True):
        by_owner.setdefault(place and place.member, []).append(key)
    blocks = {k: os.urandom(BLOCK_BYTES) for own in by_owner.values() for k in own[:BLOCKS_EACH]}
    kv.batch_put(blocks, write_once=True)
    return blocks


def batches(
    read: Read, blocks: dict[str, bytes], count: int, sick: NodeProcess | None = None
) -> list[float]:
    """Milliseconds of each."""
    keys, targets, times = list(blocks), [bytearray(BLOCK_BYTES) for _ in blocks], []
    for number in range(count):
        if sick and not number % STOP_EVERY and not sick.paused:
            sick.pause()
            threading.Timer(STOP_S, sick.resume).start()
        keys = keys[1:] + keys[:1]  # so that bytes of an earlier batch would be wrong
        began = time.perf_counter()
        read(keys, targets)
        times.append((time.perf_counter() - began) * 1e3)
        assert targets == [blocks[key] for key in keys], "wrong bytes"
    return times


def gets(kv: Client) -> float:
    """Requests that the nodes have counted."""
    return sum(node.figures["requests_get_total"] for node in kv.stats().values())


def sick_node(options: argparse.Namespace) -> None:
    with hosts(NODES, options.mbits * 10**6) as cluster, cluster.client() as kv:
        blocks = put_blocks(kv)
        for kind in options.clients:
            row: dict[str, Any] = {"client": kind}
            with reader(cluster, kind) as read:
                batches(read, blocks, WARM_UP)
                for name, sick in ("undisturbed", None), ("disturbed", cluster["n1"]):
                    before = gets(kv)
                    times = batches(read, blocks, options.batches, sick)
                    cuts = quantiles(times, n=100, method="inclusive")
                    row[name] = {
                        "p50_ms": round(cuts[49], 1),
                        "p99_ms": round(cuts[98], 1),
                        "max_ms": round(max(times), 1),
                        "requests_per_batch": round((gets(kv) - before) / len(times), 3),
                    }
            row["p99_ratio"] = round(row["disturbed"]["p99_ms"] / row["undisturbed"]["p99_ms"], 2)
            print(json.dumps(row), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--batches", type=int, default=500, help="of each run")
    parser.add_argument("--mbits", type=int, default=200, help="per second, of each node's link")
    parser.add_argument("--clients", nargs="+", choices=CLIENTS, default=CLIENTS)
    options = parser.parse_args()
    if options.batches < 2 or options.mbits < 1:
        parser.error("--batches must be 2 or more, and --mbits 1 or more")
    if not isolation.inside():
        sys.exit(isolation.why_not() or isolation.run([sys.executable, *sys.argv]))
    sick_node(options)


if __name__ == "__main__":
    main()
