"""What a long prompt costs vLLM's scheduler, and how many links its load fills.

    python benchmarks/long_prompt.py [--parts scheduler links]

scheduler: A hit of 6,250 blocks in 8 shards, which are 100,000 tokens under vLLM's defaults. Prints
the processor time of the scheduler's thread and of its process, and the time until the load is
planned; then the same for an engine that has all but the last 100 blocks itself.

links: One rank loads a prefix from four nodes in network namespaces, each behind a limited link.
Prints its speed over that of a plain get from one node, with one batch under way and with the
default number, by turns. Needs root.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from contextlib import ExitStack, closing
from functools import partial
from hashlib import sha256
from statistics import median
from typing import Any

from compare.servers import SHIPPED
from load import hosts
from modelless import PATIENT, ArrayPages, ModellessEngine

from p2pkv.testing import isolation
from p2pkv.testing.cluster import Cluster

LONG_BLOCKS, SHARDS, NEW_BLOCKS = 6250, 8, 100
NODES, BLOCKS, BLOCK_BYTES = 4, 1024, 640 << 10
"""A block has the size that one of eight ranks has of Llama-3-70B."""


def prompt(name: str, blocks: int) -> list[bytes]:
    return [sha256(f"{name}/{i}".encode()).digest() for i in range(blocks)]


def engine(stack: ExitStack, cluster: Cluster, pages: ArrayPages, **options: Any) -> Any:
    where = {"cluster": cluster.name, "etcd_endpoints": cluster.etcd.endpoints}
    return stack.enter_context(closing(ModellessEngine(pages, **where, **options)))


def spread(figures: Any) -> dict[str, float]:
    return {pick.__name__: round(pick(figures), 2) for pick in (median, min, max)}


def scheduler(turns: int) -> None:
    clocks = {"thread_ms": time.thread_time, "process_ms": time.process_time, "ms": time.monotonic}
    with Cluster(1, memory_limit_bytes=256 << 20, **SHIPPED) as cluster, ExitStack() as stack:
        one = engine(stack, cluster, ArrayPages(LONG_BLOCKS + 1, 64, SHARDS))
        one.serve(names := prompt("long", LONG_BLOCKS))
        for own in (0, LONG_BLOCKS - NEW_BLOCKS):
            times: dict[str, list[float]] = {name: [] for name in clocks}
            for _ in range(5 * turns):
                began = {name: clock() for name, clock in clocks.items()}
                request, plan = one.admit(names, own)
                for name, clock in clocks.items():
                    times[name].append(1e3 * (clock() - began[name]))
                assert len(plan.loads[0].blocks) == LONG_BLOCKS - own
                one.finish(request)
            print(json.dumps({"own_blocks": own} | {n: spread(t) for n, t in times.items()}))


def links(turns: int, mbits: int) -> None:
    settings = {name: value for name, value in SHIPPED.items() if name != "bucket_count"}
    settings |= {"memory_limit_bytes": 768 << 20, "hot_copies": False, "balance_every_s": 0}
    with hosts(NODES, mbits * 10**6, **settings) as (cluster, _), ExitStack() as stack:
        pages = ArrayPages(BLOCKS + 1, BLOCK_BYTES)
        start = partial(engine, stack, cluster, pages, path="tcp", staging_bytes=128 << 20)
        names, part = prompt("moved", BLOCKS), BLOCKS // NODES
        for number, node in enumerate(cluster):  # A session that has moved leaves a part on each.
            keys = start(host=node.name).serve(names[: (number + 1) * part], number * part).saved
        readers = {"one batch": start(cache=PATIENT | {"load_batches": 1}), "default": start()}
        ratios: dict[str, list[float]] = {name: [] for name in readers}
        for _ in range(turns):
            began = time.monotonic()
            assert all(readers["default"].cache.client.batch_get_into(keys, pages.rows[:part]))
            one_link_s = (time.monotonic() - began) * NODES
            for name, reader in readers.items():
                served = reader.serve(names, saves=False)
                assert (len(served.loaded), served.wrong) == (BLOCKS, 0)
                ratios[name].append(one_link_s / reader.tally.take()["load_seconds"])
        print(json.dumps({"links": {name: spread(each) for name, each in ratios.items()}}))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parts = "scheduler", "links"
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--mbits", type=int, default=400, help="per second, of each node's link")
    options = parser.parse_args()
    if min(options.turns, options.mbits) < 1:
        parser.error("--turns and --mbits must be 1 or more")
    if "links" in options.parts and not isolation.inside():
        sys.exit(isolation.why_not() or isolation.run([sys.executable, *sys.argv]))
    if "scheduler" in options.parts:
        scheduler(options.turns)
    if "links" in options.parts:
        links(options.turns, options.mbits)


if __name__ == "__main__":
    main()
