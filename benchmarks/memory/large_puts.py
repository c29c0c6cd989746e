"""Measures the longest hold of the store's lock while a full node makes room for puts.

    python benchmarks/run.py memory/large_puts.py [--rounds 3] [--busy]

Two nodes of 2.5 GiB hold two copies of each value. For each large put they are refilled with values
of 32 KiB, of which a random 40 % are then read, so that the eviction order is scattered in memory.
With --busy, another client puts and gets small values meanwhile. The last rows replay conversations
with two real value sizes instead. Holds are measured in CPU time, by lock_timer.c, so the script
needs a C compiler. It also needs root, to give each node its own /dev/shm as on separate hosts.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from connector.long_prompt import OWN_SHM
from lib.needless_misses import Model, NodeCache, Workload, hit_rate

from p2pkv import Client
from p2pkv.testing.cluster import Cluster

MIB = 1 << 20
MEMORY_BYTES = 2560 * MIB
SMALL = bytes(32 << 10)
BATCH = 256
READ_FRACTION = 0.4
NODES = "n0", "n1"
CONFIG = {
    "memory_limit_bytes": MEMORY_BYTES,
    "metadata_limit_bytes": 256 * MIB,
    "replication_factor": 2,
    "prefault": True,
    "swim": {"preset": "lan"},
}


def take_longest_ms(file: Path) -> float:
    with file.open("r+b") as opened:
        longest = int.from_bytes(opened.read(), sys.byteorder)
        opened.seek(0)
        opened.write(bytes(8))
    return longest / 1e6


@contextmanager
def reported(what: str, folder: Path) -> Iterator[None]:
    for name in NODES:
        take_longest_ms(folder / name)
    yield
    holds = (f"{take_longest_ms(folder / name):.1f}" for name in NODES)
    print(f"| {what} | {' | '.join(holds)} |", flush=True)


def refill(kv: Client, chance: Random) -> list[bytes]:
    keys = [chance.randbytes(8).hex().encode() for _ in range(MEMORY_BYTES // len(SMALL))]
    for at in range(0, len(keys), BATCH):
        kv.batch_put(dict.fromkeys(keys[at : at + BATCH], SMALL))
    read = chance.sample(keys, int(READ_FRACTION * len(keys)))
    for at in range(0, len(read), BATCH):
        kv.batch_get(read[at : at + BATCH])
    return read


@contextmanager
def traffic(kv: Client, keys: list[bytes]) -> Iterator[None]:
    def run() -> None:
        while not done.is_set():
            kv.put(chance.randbytes(8).hex(), SMALL)
            kv.batch_get(chance.sample(keys, 1))

    chance, done = Random(1), threading.Event()
    with ThreadPoolExecutor(1) as threads:
        running = threads.submit(run)
        try:
            yield
        finally:
            done.set()
        running.result()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--busy", action="store_true")
    options, chance = parser.parse_args(), Random(0)
    with TemporaryDirectory() as name, Cluster(0, **CONFIG) as cluster:
        folder, source = Path(name), Path(__file__).with_name("lock_timer.c")
        library = folder / "lock_timer.so"
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", source, "-o", library, "-ldl"], check=True)
        for node in NODES:
            (folder / node).write_bytes(bytes(8))
            prefix = ["env", f"LD_PRELOAD={library}", f"LOCK_TIMER_FILE={folder / node}"]
            cluster.add_node(node, prefix=[*OWN_SHM, *prefix])
        cluster.wait_copied()
        key = cluster.key_of(NODES[0])
        print("| puts over TCP | primary, ms | backup, ms |")
        with cluster.client(path="tcp", timeout=120) as kv, ThreadPoolExecutor(2) as threads:
            for mib in [256, 1024] * options.rounds:
                keys = refill(kv, chance)
                beside = traffic(kv, keys) if options.busy else nullcontext()
                with beside, reported(f"one of {mib} MiB", folder):
                    kv.put(key, bytes(mib * MIB), min_replicas=2)
                kv.delete(key)
            for seed, sizes in enumerate([(1, 2.5), (32, 80)]):
                models = [Model(int(mib * MIB), b"%d" % seed) for mib in sizes]
                with reported("values of {} and {} MiB".format(*sizes), folder):
                    hit_rate(NodeCache(kv, threads), Workload(MEMORY_BYTES, models, seed, 3))


if __name__ == "__main__":
    main()
