"""One node with very many objects: what they cost, and whether others have to wait.

    python benchmarks/scale.py --json scale.json

overhead       memory for each of 2 million objects, beside its key and value
fragmentation  what holds values after ten rounds of freeing half and filling with larger ones
delete_range   over 5 million keys, and what another client notices
with_copies    the same on two nodes with two copies
growth         puts of 20 million objects of up to 256 bytes; needs 12 GiB
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import itertools
import json
import math
import multiprocessing
import random
import re
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from compare.report import with_spread
from compare.servers import SHIPPED
from compare.suite import Row
from compare.work import KIB, MIB, check
from compare.worker import summary
from peers import chosen, machine, say

from p2pkv import Client, ClientConfig
from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.cluster import Cluster

SETTINGS = dict(SHIPPED)
KEY = b"object:%017d"
SMALL = [bytes(size) for size in range(1, 257)]
"""The values of one batch."""


def overhead(etcd: EtcdCluster, share: float) -> Row:
    """As the kernel counts it. What a node takes at its start for so many objects counts, too.

    ``metadata`` is outside the arena; ``in_all`` has the header before each value as well.
    """
    count, value = objects(2_000_000, share), bytes(256)
    with node_for(0, etcd) as empty, empty.client() as kv:
        fill(kv, len(SMALL))
        before = footprint(empty, kv)
    with node_for(count, etcd) as cluster, cluster.client() as kv:
        fill(kv, count, [value] * len(SMALL))
        each = (footprint(cluster, kv) - before) / count - len(KEY % 0)
        header = figure(kv, "memory_used_bytes") // count - len(value)
    return {"objects": count, "metadata": each, "in_all": each + header}


def fragmentation(etcd: EtcdCluster, share: float) -> Row:
    """Sizes begin at 4 to 8 KiB, and grow by half in each round.

    A round puts as many bytes as hold no values: what the node cannot place, it evicts.
    ``unevicted``: the most that it held in the last round before it evicted anything.
    """
    memory = max(64, int(512 * share)) * MIB
    sizes: dict[bytes, int] = {}
    shares = []
    with (
        Cluster(1, etcd=etcd, memory_limit_bytes=memory, prefault=True, **SHIPPED) as cluster,
        cluster.client() as kv,
    ):
        for round_ in range(11):
            kv.batch_delete(random.sample(list(sizes), len(sizes) // 2))
            sizes = still_there(kv, sizes)
            held = fill_up(kv, sizes, memory, int(4 * KIB * 1.5**round_))
            sizes = still_there(kv, sizes)
            shares.append(round(sum(sizes.values()) / memory, 3))
    return {
        "memory_bytes": memory,
        "share": shares[-1],
        "unevicted": held / memory,
        "by_round": shares,
    }


def delete_range(etcd: EtcdCluster, share: float, copies: int = 1) -> Row:
    count = objects(5_000_000, share)
    with node_for(count, etcd, copies) as cluster, cluster.client() as kv:
        cluster.wait_copied()
        fill(kv, count)
        with bystander(cluster) as before:
            time.sleep(2)
        with bystander(cluster) as during:
            began = time.monotonic()
            check(kv.delete_range(b"object:", timeout=600) == count, "delete_range")
            seconds = time.monotonic() - began
    p99_us = [summary(times)["p99_us"] for times in (before, during)]
    return {
        "objects": count,
        "keys_per_s": count / seconds,
        "p99_us": p99_us,
        "p99_ratio": p99_us[1] / p99_us[0],
        "pause_ms": max(during) / 1e6,
    }


def with_copies(etcd: EtcdCluster, share: float) -> Row:
    return delete_range(etcd, share, copies=2)


def growth(etcd: EtcdCluster, share: float) -> Row:
    """A pause is the longest call of the writer, or of another client."""
    count = objects(20_000_000, share)
    with node_for(count, etcd) as cluster, cluster.client() as kv, bystander(cluster) as others:
        kv.batch_put({b"connected:%d" % i: value for i, value in enumerate(SMALL)})
        times = fill(kv, count)
    tenth = len(times) // 10
    rates = [count / 10 * 1e9 / sum(times[i * tenth : (i + 1) * tenth]) for i in range(10)]
    return {
        "objects": count,
        "keys_per_s_by_tenth": [round(rate) for rate in rates],
        "rate_ratio": rates[-1] / rates[0],
        "pause_ms": max(times + others) / 1e6,
    }


PARTS = {
    part.__name__: part for part in (overhead, fragmentation, delete_range, with_copies, growth)
}


def objects(count: int, share: float) -> int:
    """Rounded up, so that each tenth is of whole batches."""
    return math.ceil(count * share / (10 * len(SMALL))) * 10 * len(SMALL)


def node_for(count: int, etcd: EtcdCluster, copies: int = 1) -> Cluster:
    """With room for so many small objects. From a GiB on, all take equally much ahead of use."""
    return Cluster(
        copies,
        etcd=etcd,
        memory_limit_bytes=1024 * MIB + 400 * count,
        metadata_limit_bytes=16 * MIB + 1000 * count,
        **SETTINGS | {"replication_factor": copies},
    )


def fill(kv: Client, count: int, values: Sequence[bytes] = SMALL) -> list[int]:
    """Nanoseconds of each batch."""
    times = []
    for first in range(0, count, len(values)):
        items = [(KEY % i, value) for i, value in enumerate(values, first)]
        began = time.perf_counter_ns()
        kv.batch_put(items)
        times.append(time.perf_counter_ns() - began)
    check(figure(kv, "objects") >= count, "the count of objects, of which none was to be evicted")
    return times


def fill_up(kv: Client, sizes: dict[bytes, int], memory: int, least: int) -> int:
    """Adds values of ``least`` bytes to twice as many; the bytes held before the first eviction."""
    held = total = sum(sizes.values())
    while total < memory:
        batch = {
            KEY % random.getrandbits(56): random.randrange(least, 2 * least)
            for _ in range(max(1, 512 * KIB // least))
        }
        kv.batch_put({key: bytes(size) for key, size in batch.items()})
        sizes |= batch
        total += sum(batch.values())
        if figure(kv, "objects") == len(sizes):
            held = total
    return held


def still_there(kv: Client, sizes: dict[bytes, int]) -> dict[bytes, int]:
    return dict(itertools.compress(sizes.items(), kv.batch_exists(list(sizes))))


def figure(kv: Client, name: str) -> float:
    return sum(node.figures[name] for node in kv.stats().values())


def footprint(cluster: Cluster, kv: Client) -> float:
    """Bytes of the node's private and shared memory but the arena, once it takes no more."""
    (node,) = cluster
    shared = -1
    while shared != (shared := sum(file.stat().st_blocks * 512 for file in node.arenas)):
        time.sleep(0.5)
    (private_kib,) = re.findall(r"RssAnon:\s*(\d+)", Path(f"/proc/{node.pid}/status").read_text())
    return shared - figure(kv, "memory_reserved_bytes") + int(private_kib) * KIB


@contextlib.contextmanager
def bystander(cluster: Cluster) -> Iterator[list[int]]:
    """Another process, which puts and gets over TCP. Afterwards the list has its nanoseconds."""
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    config = cluster.client_config(path="tcp")
    process = context.Process(target=stand_by, args=(config, theirs), daemon=True)
    process.start()
    theirs.close()
    ours.recv()
    times: list[int] = []
    yield times
    ours.send("stop")
    times += ours.recv()
    process.join()


def stand_by(config: ClientConfig, pipe: Any) -> None:
    gc.disable()
    with Client.from_config(config) as kv:

        def put_and_get() -> int:
            key, began = b"other:%d" % random.randrange(100), time.perf_counter_ns()
            kv.put(key, SMALL[-1])
            check(kv.get(key) == SMALL[-1], "get")
            return time.perf_counter_ns() - began

        for _ in range(100):
            put_and_get()
        pipe.send("ready")
        times = [put_and_get()]
        while not pipe.poll(0.001):
            times.append(put_and_get())
    pipe.send(times)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--json", metavar="FILE", help="write machine and rows there")
    parser.add_argument("--parts", type=chosen(tuple(PARTS)), default=list(PARTS), metavar="A,B")
    parser.add_argument("--share", type=float, default=1.0, help="of the sizes above")
    parser.add_argument("--rounds", type=int, default=1, help="turns of each part")
    parser.add_argument("--prefault", action="store_true", help="nodes take their memory first")
    options = parser.parse_args()
    SETTINGS["prefault"] = options.prefault
    about, rows = machine(), []
    gc.disable()  # our own pauses are not the node's
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # servers end with this process
    with EtcdCluster(1) as etcd:
        for part in options.parts:
            turns = [PARTS[part](etcd, options.share) for _ in range(options.rounds)]
            say(f"{part}: {json.dumps(turns)}")
            rows.append({"part": part, "turns": turns})
            if options.json:
                Path(options.json).write_text(json.dumps({"about": about, "rows": rows}, indent=1))
    print("| part | figure | median and range |\n|---|---|---|")
    for row in rows:
        for name in [n for n, value in row["turns"][0].items() if not isinstance(value, list)]:
            print(f"| {row['part']} | {name} | {with_spread([t[name] for t in row['turns']])} |")


if __name__ == "__main__":
    main()
