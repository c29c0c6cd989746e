"""Measures what a long prompt costs vLLM's scheduler, and how many links its load saturates.

    python benchmarks/run.py connector/long_prompt.py [--parts scheduler links relay]
        [--against COMMIT]

scheduler: A hit of 6,250 blocks in 8 shards, which are 100,000 tokens at 16 tokens a block. Prints
the CPU time of the scheduler's thread and of its process, and the time until the load is planned;
then the same for an engine that has all but the last 100 blocks itself.

links: One rank loads a prefix from four nodes in network namespaces, each behind a limited link.
Prints its speed relative to a plain get from one node, with one batch in flight and with the
default number, in interleaved runs. Needs root.

relay: Four ranks of an MLA model load such a prefix together, through a node on their host. Prints
the utilization of the four links, counting a plain get's throughput as a full link. With
``--against``, runs of that commit are interleaved with this checkout's. Needs root.
"""

from __future__ import annotations

import argparse
import json
import logging
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from functools import partial
from hashlib import sha256
from statistics import median
from typing import Any

from lib.compare.servers import SHIPPED
from lib.earlier import ROOT, output_with, package_of
from modelless import PATIENT, ArrayPages, ModellessEngine
from transfers.load import hosts

from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.placement.relay import PREFIX
from p2pkv.adapters.worker.worker import ConnectorWorker
from p2pkv.testing import isolation
from p2pkv.testing.cluster import Cluster

LONG_BLOCKS, SHARDS, NEW_BLOCKS = 6250, 8, 100
NODES, BLOCKS, BLOCK_BYTES = 4, 1024, 640 << 10
"""A block has the size that one of eight ranks has of Llama-3-70B."""
RANKS, MLA_BLOCKS, MLA_BLOCK_BYTES = 4, 256, 61 * (18 << 10)
"""A block has the size of DeepSeek V3's."""
MOUNT_OWN_SHM = """
    settings=$(cat "$P2PKV_CONFIG") && mount -t tmpfs tmpfs /dev/shm &&
    export P2PKV_CONFIG=/dev/shm/node.toml && printf %s "$settings" > $P2PKV_CONFIG && exec "$@"
"""
OWN_SHM = "unshare", "-m", "sh", "-c", MOUNT_OWN_SHM, "sh"
"""No client sees the memory of a node that is started in this way, as on another host. The mount
may hide the node's settings, so those are copied."""
SETTINGS = {name: value for name, value in SHIPPED.items() if name != "bucket_count"} | {
    "memory_limit_bytes": 768 << 20,
    "hot_copies": False,
    "balance_every_s": 0,
}


def prompt(name: str, blocks: int) -> list[bytes]:
    return [sha256(f"{name}/{i}".encode()).digest() for i in range(blocks)]


def options_for(cluster: Cluster) -> dict[str, Any]:
    return {"cluster": cluster.name, "etcd_endpoints": cluster.etcd.endpoints}


def engine(stack: ExitStack, cluster: Cluster, pages: ArrayPages, **options: Any) -> Any:
    return stack.enter_context(closing(ModellessEngine(pages, **options_for(cluster), **options)))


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


def save_on_each(
    start: Callable[..., Any], hosts: Sequence[str], names: list[bytes]
) -> list[bytes]:
    """Leaves a part on each host, like a session that has moved. Returns the last part's keys."""
    part = len(names) // len(hosts)
    for number, host in enumerate(hosts):
        keys = start(host=host).serve(names[: (number + 1) * part], number * part).saved
    return keys


def one_link_s(reader: ModellessEngine, keys: list[bytes]) -> float:
    """Returns how long all parts would take over one link, by a plain get of one."""
    began = time.monotonic()
    assert all(reader.cache.client.batch_get_into(keys, reader.pages.rows[: len(keys)], timeout=60))
    return (time.monotonic() - began) * NODES


def links(turns: int, mbits: int) -> None:
    with hosts(NODES, mbits * 10**6, **SETTINGS) as (cluster, _), ExitStack() as stack:
        pages, names = ArrayPages(BLOCKS + 1, BLOCK_BYTES), prompt("moved", BLOCKS)
        start = partial(engine, stack, cluster, pages, path="tcp", staging_bytes=128 << 20)
        keys = save_on_each(start, [node.name for node in cluster], names)
        readers = {"one batch": start(cache=PATIENT | {"load_batches": 1}), "default": start()}
        ratios: dict[str, list[float]] = {name: [] for name in readers}
        for _ in range(turns):
            plain_s = one_link_s(readers["default"], keys)
            for name, reader in readers.items():
                served = reader.serve(names, saves=False)
                assert (len(served.loaded), served.wrong) == (BLOCKS, 0)
                ratios[name].append(plain_s / reader.tally.take()["load_seconds"])
        print(json.dumps({"links": {name: spread(each) for name, each in ratios.items()}}))


def load_together(where: dict[str, Any]) -> float:
    """Returns the seconds until all ranks of a host have loaded the prompt."""
    logging.getLogger("p2pkv").setLevel(logging.ERROR)  # It would warn of ``OWN_SHM``.
    names = prompt("moved", MLA_BLOCKS)
    with ExitStack() as stack:
        ranks, workers = [], []
        for number in range(RANKS):
            pages = ArrayPages(MLA_BLOCKS + 1, MLA_BLOCK_BYTES)
            pages.load_stream = pages.save_stream = None  # The worker of 0.4 asks for them.
            rank = ModellessEngine(pages, host="here", staging_bytes=128 << 20, **where)
            ranks.append(stack.enter_context(closing(rank)))
            same = {"rank": number, "replicas": RANKS}
            workers.append(ConnectorWorker(rank.cache, pages, 0, rank.options, Tally(), **same))

        def load() -> float:
            request, plan = ranks[0].admit(names)
            for rank in ranks:
                rank.pages.rows.fill(0)
            ranks[0].cache.client.delete_range(PREFIX)  # These are the copies of earlier loads.
            began = time.monotonic()
            for worker in workers:
                worker.start_loads(plan._replace(hosts=["here"] * RANKS))
            assert all(worker.settle(600) for worker in workers)
            seconds = time.monotonic() - began
            ranks[0].finish(request)
            return seconds

        load()  # Buffers and connections are made when they are first needed.
        seconds = load()
        for at in range(MLA_BLOCKS):
            right = pages.content(names[at : at + 1])[0]
            assert all((rank.pages.rows[at] == right).all() for rank in ranks)
        return seconds


def relay(turns: int, mbits: int, commit: str | None) -> None:
    with ExitStack() as stack:
        roots = {"relay": ROOT}
        if commit:
            roots["before"] = stack.enter_context(package_of(commit))
        cluster, network = stack.enter_context(hosts(NODES, mbits * 10**6, OWN_SHM, **SETTINGS))
        others = [node.name for node in cluster]
        cluster.add_node("here", bind=network.etcd_address, host="here", prefault=True)
        cluster.wait_copied()
        start = partial(
            engine, stack, cluster, ArrayPages(MLA_BLOCKS + 1, MLA_BLOCK_BYTES), path="tcp"
        )
        keys = save_on_each(start, others, prompt("moved", MLA_BLOCKS))
        reader, option = start(), f"--ranks-of={json.dumps(options_for(cluster))}"
        shares: dict[str, list[float]] = {name: [] for name in roots}
        for _ in range(turns):
            all_links_s = one_link_s(reader, keys) / NODES
            for name, root in roots.items():
                shares[name].append(all_links_s / output_with(root, __file__, [option]))
    if commit:
        shares["ratio"] = [now / before for now, before in zip(*shares.values(), strict=True)]
    print(json.dumps({name: spread(each) for name, each in shares.items()}))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parts = "scheduler", "links", "relay"
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--mbits", type=int, default=400, help="Mbit/s of each node's link")
    parser.add_argument("--against", metavar="COMMIT", help="relay: a commit to compare with")
    parser.add_argument("--ranks-of", type=json.loads, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.ranks_of:  # The part relay runs its ranks in this way, with either package.
        print(load_together(options.ranks_of))
        return
    if min(options.turns, options.mbits) < 1:
        parser.error("--turns and --mbits must be 1 or more")
    if set(options.parts) != {"scheduler"} and not isolation.inside():
        sys.exit(isolation.why_not() or isolation.run([sys.executable, *sys.argv]))
    if "scheduler" in options.parts:
        scheduler(options.turns)
    if "links" in options.parts:
        links(options.turns, options.mbits)
    if "relay" in options.parts:
        relay(options.turns, options.mbits, options.against)


if __name__ == "__main__":
    main()
