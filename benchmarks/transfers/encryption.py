"""Measures what TLS costs one client that reaches one node by TCP.

    python benchmarks/run.py transfers/encryption.py [--seconds 0.5] [--rounds 5] [--other FOLDER]

Batches have 32 values of 1 MiB. Each arm has its own client process and node, and the arms take
turns. Prints the median and the range of the rounds, also of each round's ratio to the plain arm:

- ``GB/s``, or ``us`` for a single get of 1 KiB, in elapsed time.
- ``CPU s/GB``: the CPU time of both ends together.
- ``GB/s of the busiest thread``: the bytes divided by the CPU time of the busiest thread at either
  end. It bounds the rate with a free core for each thread, which a small machine cannot show.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from lib.compare.report import with_spread

from p2pkv.testing.cluster import Cluster
from p2pkv.transport.cluster_key import Key, render

COUNT, SIZE = 32, 1 << 20
PLAIN, SMALL = "plain", "get of 1 KiB"
JOBS = "put", "get", "asyncio put", "asyncio get", SMALL
ARMS: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    PLAIN: ({"encrypt": False}, {}),
    "TLS": ({}, {}),
    "TLS, one lane": ({}, {"lanes": 1}),
    "TLS, as with more cores": ({"read_threads": 4}, {"lanes": 4}),
}
"""The settings of each arm's node and client. The last has the threads of five cores."""
OTHER_ARMS: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "other release, plain": ({"encrypt": False}, {}),
    "other release, TLS": ({"encrypt": "accept"}, {}),
}


def openssl_speed() -> float:
    """Returns the rate of one core for AES-128-GCM in records of 16 KiB, in CPU time."""
    command = "openssl speed -mr -seconds 1 -bytes 16384 -evp aes-128-gcm"
    said = subprocess.run(command.split(), capture_output=True, text=True, check=True).stdout
    return float(said.rpartition(":")[2]) / 1e9


def thread_seconds(node: int) -> dict[Path, float]:
    """Returns the CPU time of each thread of this process and of the node."""
    found = {}
    for pid in os.getpid(), node:
        for path in Path(f"/proc/{pid}/task").glob("*/schedstat"):
            with suppress(OSError):  # The thread has ended.
                found[path] = int(path.read_text().split()[0]) / 1e9
    return found


def measure(job: Callable[[], object], node: int, seconds: float) -> tuple[float, float, float]:
    """Returns for one call the elapsed time, the CPU time, and that of the busiest thread."""
    job()
    before, began, calls = thread_seconds(node), time.perf_counter(), 0
    while (elapsed := time.perf_counter() - began) < seconds:
        job()
        calls += 1
    spent = [now - before.get(thread, 0) for thread, now in thread_seconds(node).items()]
    return elapsed / calls, sum(spent) / calls, max(spent) / calls


def serve(arm: str, seconds: float) -> None:
    """Measures each job that the standard input names, and prints its times."""
    of_node, of_client = (ARMS | OTHER_ARMS)[arm]
    items = {str(i): os.urandom(SIZE) for i in range(COUNT)}
    keys, targets = list(items), [bytearray(SIZE) for _ in items]
    with ExitStack() as stack:
        key = Path(stack.enter_context(tempfile.TemporaryDirectory()), "key")
        key.touch(0o600)
        key.write_text(render((Key(os.urandom(32)),)))
        cluster = Cluster(1, memory_limit_bytes=128 << 20, key_file=str(key), **of_node)
        stack.enter_context(cluster)
        kv = stack.enter_context(cluster.client(path="tcp", timeout=60, **of_client))
        loop = stack.enter_context(asyncio.Runner())
        awaited = cluster.async_client(path="tcp", timeout=60, **of_client)
        stack.callback(lambda: loop.run(awaited.close()))
        kv.put("small", bytes(1024))
        jobs = (
            lambda: kv.batch_put(items),
            lambda: kv.batch_get_into(keys, targets),
            lambda: loop.run(awaited.batch_put(items)),
            lambda: loop.run(awaited.batch_get_into(keys, targets)),
            lambda: kv.get("small"),
        )
        for job in 3 * jobs:
            job()
        assert targets == list(items.values())
        for line in sys.stdin:
            times = measure(jobs[JOBS.index(line.strip())], cluster["n0"].pid, seconds)
            print(json.dumps(times), flush=True)


def report(job: str, found: dict[str, list[list[float]]]) -> None:
    gigabytes = COUNT * SIZE / 1e9
    figures: dict[str, Callable[[list[float]], float]] = {
        "GB/s": lambda times: gigabytes / times[0],
        "CPU s/GB": lambda times: times[1] / gigabytes,
        "GB/s of the busiest thread": lambda times: gigabytes / times[2],
    }
    for unit, figure in ({"us": lambda times: times[0] * 1e6} if job == SMALL else figures).items():
        print(f"{job}, {unit}")
        for arm, rounds in found.items():
            line = f"  {arm:24}{with_spread(list(map(figure, rounds))):22}"
            for base in filter(found.__contains__, (PLAIN, "other release, TLS")):
                ratios = [figure(a) / figure(b) for a, b in zip(rounds, found[base], strict=True)]
                line += f"  over {base}: {with_spread(ratios)}"
            print(line)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=0.5)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--other", help="a built checkout of another release, to measure as well")
    parser.add_argument("--arm", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.arm:
        return serve(given.arm, given.seconds)
    found: dict[str, Any] = {job: defaultdict(list) for job in JOBS}
    with ExitStack() as stack:
        workers: dict[str, Any] = {}
        for arm in [*ARMS, *(OTHER_ARMS if given.other else ())]:
            first = [str(Path(given.other).absolute())] if arm in OTHER_ARMS else []
            path = os.pathsep.join([*first, os.environ["PYTHONPATH"]])
            worker = subprocess.Popen(
                [sys.executable, __file__, f"--arm={arm}", f"--seconds={given.seconds}"],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                cwd=first[0] if first else None,  # The node imports p2pkv from there first.
                env=os.environ | {"PYTHONPATH": path},
            )
            workers[arm] = stack.enter_context(worker)

        def run(arm: str, job: str) -> Any:
            workers[arm].stdin.write(f"{job}\n".encode())
            return json.loads(workers[arm].stdout.readline())

        for arm in workers:  # No round begins before all have started.
            run(arm, SMALL)
        cipher = []
        for _ in range(given.rounds):
            cipher.append(openssl_speed())
            for job in JOBS:
                for arm in workers:
                    found[job][arm].append(run(arm, job))
    print(f"openssl speed: {with_spread(cipher)} GB/s on one core")
    for job in JOBS:
        report(job, found[job])
    return None


if __name__ == "__main__":
    main()
