"""What monitoring costs: puts and gets with everything on against off, by turns.

    python benchmarks/monitoring.py [--objects 2000000]

On: a page is open, /metrics is scraped each second, and an engine reports. Off: the same node is
not asked; its counters cannot be switched off. Prints the median of the turns' ratios with its
quartiles, and how long a scrape takes.
"""

from __future__ import annotations

import argparse
import itertools
import time
from collections.abc import Callable
from http.client import HTTPConnection
from multiprocessing import get_context
from multiprocessing.synchronize import Event
from statistics import median, quantiles

from p2pkv import Client
from p2pkv.protocol.wire import USAGE, Usage
from p2pkv.testing.cluster import Cluster

PAGE_S = 0.3
"""Between two requests of an open page. A turn is as long, and has one."""
VALUE = bytes(4096)


def fetch(address: str, path: str) -> float:
    """Seconds."""
    began, connection = time.perf_counter(), HTTPConnection(address)
    connection.request("GET", path)
    response = connection.getresponse()
    response.read()
    connection.close()
    assert response.status == 200, response.status
    return time.perf_counter() - began


def watch(address: str, due: Event) -> None:
    for turn in itertools.count():
        due.wait()
        due.clear()
        fetch(address, "/status")
        if turn % 3 == 0:
            fetch(address, "/metrics")


def rate(call: Callable[[], object], first: Callable[[], object] = lambda: None) -> float:
    calls, end = 0, time.monotonic() + PAGE_S
    first()
    while time.monotonic() < end:
        call()
        calls += 1
    return calls / PAGE_S


def compare(name: str, call: Callable[[], object], look: Callable[[], object], turns: int) -> None:
    on, off = [], []
    for turn in range(2 * turns):
        if turn % 4 in (0, 3):
            on.append(rate(call, look))
        else:
            off.append(rate(call))
    low, middle, high = quantiles([a / b for a, b in zip(on, off, strict=True)])
    print(f"{name}: off {median(off):,.0f}/s, on/off {middle:.2f} ({low:.2f} to {high:.2f})")


def report(kv: Client, engine: int = 0) -> None:
    kv.report_usage(Usage(f"{engine:016x}", "model", dict.fromkeys(USAGE, 1)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=12, help="0: only time scrapes")
    parser.add_argument("--objects", type=int, default=0, help="held by the node")
    parser.add_argument("--engines", type=int, default=50)
    parser.add_argument("--path", default="tcp", help="auto: gets never reach the node")
    options = parser.parse_args()
    room = (64 << 20) + 192 * options.objects
    fields = {"bucket_count": 1024, "memory_limit_bytes": room, "metadata_limit_bytes": room}
    with Cluster(1, **fields) as cluster, cluster.client(path=options.path) as kv:
        for low in range(0, options.objects, 10_000):
            kv.batch_put({b"%d" % i: b"v" for i in range(low, low + 10_000)})
        (stats,) = kv.stats().values()
        address, spawn = stats.labels["http"].removeprefix("http://"), get_context("spawn")
        for engine in range(options.engines):
            report(kv, engine)
        scrapes = []
        for _ in range(12):
            scrapes.append(1e3 * fetch(address, "/metrics"))
            time.sleep(0.11)  # or the answer would be reused
        print(
            f"scrape with {stats.figures['objects']:,.0f} objects: first {scrapes[0]:.1f} ms, "
            f"then median {median(scrapes[1:]):.1f} ms, at most {max(scrapes[1:]):.1f} ms"
        )
        if options.turns:
            due = spawn.Event()
            spawn.Process(target=watch, args=(address, due), daemon=True).start()
            due.set()
            cluster.wait(lambda: not due.is_set(), "the watcher has started")
            for name, call in (("put", lambda: kv.put("k", VALUE)), ("get", lambda: kv.get("k"))):
                compare(f"{name} 4 KiB", call, lambda: (due.set(), report(kv)), options.turns)


if __name__ == "__main__":
    main()
