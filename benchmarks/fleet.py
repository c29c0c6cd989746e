"""Compares block placements and routing policies by replaying a trace on eight hosts.

    python benchmarks/fleet.py --trace TRACE.jsonl[.xz] [--quick] [--json]
    python benchmarks/fleet.py --trace TRACE.jsonl[.xz] --engines 1 --arms host,hash
    python benchmarks/fleet.py --trace TRACE.jsonl[.xz] --events [restart,kill] [--arms host]

Each host has a real node, and an engine without a model (modelless.py) whose own cache holds a
third of its node's capacity. All arms have the same memory. The fleet gets two copies of the trace,
with different blocks and shifted in time, and the first quarter only fills the caches.
lib/traces.py describes the trace format. Shares are from 0 to 1:

    found_share       the prompts' blocks that were in the engine's own cache or in the store
    local_share       the loaded bytes whose node is on the engine's host
    network_share     the block bytes sent between hosts, divided by the prompts' bytes
    after_kill_share  the loadable part of the last 400 prompts after SIGKILL of a node, relative
                      to before the kill

The killed node is the one whose loss has the median impact. With one copy, `after_kill_mean` and
`after_kill_worst` are calculated for all eight from the blocks' locations. `late_moves` counts the
buckets that the balancer has moved in the trace's last quarter.

With --events, a failure or maintenance event hits a fleet of six hosts, while its engines
concurrently receive a total of 16 requests a second on a fixed schedule. Nodes and engines use the
default timeouts. Sessions stay on their host, and every prompt begins with the same four blocks,
the system prompt. A single-node event targets the node that stores these blocks.
lib/events/catalog.py describes each event.

Each row has a new fleet with full nodes, and is a ratio to the same requests in a run without the
event. Only tokens from the store count, and not those of an engine's own cache:

    others_found    the tokens loaded during the event, by the hosts whose node and engine were
                    running when the request came
    all_found       the tokens loaded in the 30 s from its start, also by hosts without a node
    after_found     the tokens loaded in the 40 s after it, by the hosts that have a node. Each
                    session counts from its fourth turn in that time
    after_local     the fraction of those tokens that came from the engine's host
    served_after_s  in place of these after a power cut: the time from when etcd and most nodes are
                    up until every bucket responds
    timeouts        the requests whose lookup timed out, wholly or in part. An event can cause that
    control_timeouts
                    the same in the run without the event. With any, the machine was too busy, and
                    the row is rejected: it has no ratios
    failed          the requests that an engine has not served within 10 s. An engine that an
                    event has stopped gets no requests
    wrong           the loaded blocks with a wrong byte
    slowest_s       the longest time from when a request was due to its response. An engine serves
                    one at a time, so more than a few seconds mean that the machine was too busy

The exit code is 1 if a request has failed, a block was wrong, an event has not ended, or a row is
rejected.
"""

from __future__ import annotations

import argparse
import json
import os
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from itertools import product
from multiprocessing import get_context
from pathlib import Path
from statistics import mean
from typing import Any

from lib.events import rows as event_rows
from lib.events.catalog import EVENTS
from lib.events.engine import Shape
from lib.events.hosts import ARMS
from lib.fleet_traffic import (
    RUN_BLOCKS,
    OwnCache,
    Trace,
    Turn,
    blocks_of_a_node,
    one_round,
    prefix,
    read,
)
from lib.traces import read_or_exit
from modelless import ArrayPages, ModellessEngine

from p2pkv.etcd_server import EtcdCluster
from p2pkv.store.objects import extent_bytes
from p2pkv.testing.cluster import Cluster

HOSTS = [f"n{number}" for number in range(8)]
ROUTERS = {"sticky": 1.0, "moving": 0.9, "any": 0.0}
"""Each has the chance that a turn is sent to the host of the one before it, and not to any."""
EVENTS_OF_ARMS = {"host": list(EVENTS), "hash-2": ["restart", "kill"], "alone": ["restart", "kill"]}
BLOCK_BYTES = 8192
QUICK_REQUESTS = 4700
LAST_PROMPTS = 400
NODES = {
    "bucket_count": 256,
    "balance_every_s": 1.0,
    "ucx": "off",
    # No node is given up because eight of them share a few cores.
    "beacon_s": 1.0,
    "lease_s": 4.0,
    "heartbeat_s": 1.0,
    "peer_contact_s": 30.0,
    "slow_s": 60.0,
    "fence_after_s": 60.0,
    "reset_after_s": 120.0,
    "swim": {"preset": "lan"},
}


class Fleet:
    """The nodes and engines of one arm. Under ``alone``, each node is a cluster of its own."""

    def __init__(self, stack: ExitStack, arm: str, node_blocks: int, longest: int) -> None:
        self.copies = ARMS[arm]
        etcd = stack.enter_context(EtcdCluster(1))
        memory = max(node_blocks * extent_bytes(BLOCK_BYTES), 1 << 20)
        config = NODES | {"memory_limit_bytes": memory, "replication_factor": self.copies}
        number = len(HOSTS) if arm == "alone" else 1
        self._clusters = [
            stack.enter_context(Cluster(0, etcd=etcd, **config)) for _ in range(number)
        ]
        self._cluster_of = {host: self._clusters[i % number] for i, host in enumerate(HOSTS)}
        session = {"endpoints": etcd.endpoints, "session_ttl_s": 5}
        for host, cluster in self._cluster_of.items():
            cluster.add_node(host, wait=False, host=host, etcd=session)
        for cluster in self._clusters:
            cluster.wait_settled()
            cluster.wait_copied()
        # Over shared memory, the clients' reservations would take much of such small nodes.
        start = partial(
            ModellessEngine,
            ArrayPages(longest + 1, BLOCK_BYTES),
            etcd_endpoints=etcd.endpoints,
            path="tcp",
            blocks_per_group=RUN_BLOCKS,
            placement="host" if arm == "host" else "hash",
        )
        self.engines = [
            stack.enter_context(closing(start(cluster=cluster.name, host=host)))
            for host, cluster in self._cluster_of.items()
        ]
        self._own = [OwnCache(node_blocks) for _ in HOSTS]
        self.wrong = 0

    def play(self, turns: Sequence[Turn]) -> Counter[str]:
        counts: Counter[str] = Counter()
        for _, host, names, _ in turns:
            engine, cached = self.engines[host], self._own[host]
            own = cached.prefix(names)
            loaded, saved, wrong = engine.serve(names, own)
            local, kept = (sum(engine.cache.host.has(keys)) for keys in (loaded, saved))
            sent = len(loaded) - local + self.copies * len(saved) - kept
            counts.update(asked=len(names), own=own, loaded=len(loaded), local=local, sent=sent)
            self.wrong += wrong
            cached.add(names)
        return counts

    def loadable(self, turns: Sequence[Turn]) -> list[list[str]]:
        """Loads each prompt as far as it is stored, and returns the nodes of those blocks."""
        nodes = []
        for _, host, names, _ in turns:
            served = self.engines[host].serve(names, saves=False)
            self.wrong += served.wrong
            nodes.append(self.engines[host].nodes(served.loaded))
        return nodes

    def moves(self) -> int:
        stats = self.engines[0].cache.client.stats().values()
        return int(sum(node.figures["buckets_balanced_total"] for node in stats))

    def replace(self, host: str) -> None:
        """Kills a node, and starts an empty one in its place, which ends the wait for it."""
        cluster = self._cluster_of[host]
        cluster[host].kill()
        cluster[host].start()
        cluster.wait(lambda: cluster[host].serves, "the node is back")
        cluster.wait_settled()


def after_kill(fleet: Fleet, turns: Sequence[Turn]) -> dict[str, float]:
    before = fleet.loadable(turns)
    stored = max(1, sum(map(len, before)))
    left = {h: sum(prefix(nodes, set(HOSTS) - {h}) for nodes in before) / stored for h in HOSTS}
    fleet.replace(sorted(HOSTS, key=left.__getitem__)[(len(HOSTS) - 1) // 2])
    shares = {"after_kill_share": sum(map(len, fleet.loadable(turns))) / stored}
    if fleet.copies == 1:
        shares |= {"after_kill_mean": mean(left.values()), "after_kill_worst": min(left.values())}
    return shares


def measure(trace: Trace, args: argparse.Namespace, case: tuple[str, str]) -> dict[str, Any]:
    arm, router = case
    turns = one_round(trace, args.engines, ROUTERS[router])
    node_blocks = blocks_of_a_node(trace, args.memory, len(HOSTS))
    with ExitStack() as stack:
        fleet = Fleet(stack, arm, node_blocks, max(len(blocks) for _, blocks in trace))
        fleet.play([turn for turn in turns if turn.at < 0.25])
        counts = fleet.play([turn for turn in turns if 0.25 <= turn.at < 0.75])
        moves = fleet.moves()
        counts += fleet.play([turn for turn in turns if turn.at >= 0.75])
        figures = {
            "found_share": (counts["own"] + counts["loaded"]) / max(1, counts["asked"]),
            "local_share": counts["local"] / max(1, counts["loaded"]),
            "network_share": counts["sent"] / max(1, counts["asked"]),
            "late_moves": fleet.moves() - moves,
            **after_kill(fleet, turns[-LAST_PROMPTS:]),
        }
    rounded = {name: round(value, 4) for name, value in figures.items()}
    return {"arm": arm, "router": router, **rounded, "wrong": fleet.wrong}


def take_core(cores: Any) -> None:
    """A row's processes work in turn, and wake each other much faster on one core."""
    os.sched_setaffinity(0, {cores.get()})


def some_of(known: Sequence[str], text: str) -> list[str]:
    if not set(text.split(",")) <= set(known):
        raise argparse.ArgumentTypeError(f"{text!r}: must be some of {','.join(known)}")
    return text.split(",")


def calm_rows(trace: Trace, args: argparse.Namespace) -> list[dict[str, Any]]:
    shares, rows = ("found", "local", "network", "after_kill"), []
    print(f"{'arm':8}{'router':8}", *(f"{name:>11}" for name in (*shares, "wrong")))
    context, cores = get_context("spawn"), sorted(os.sched_getaffinity(0))[: max(1, args.jobs)]
    free = context.SimpleQueue()
    for core in cores:
        free.put(core)
    cases = product(args.arms or ARMS, args.routers or ROUTERS)
    with ProcessPoolExecutor(len(cores), context, take_core, (free,)) as pool:
        for row in pool.map(partial(measure, trace, args), cases):
            cells = (f"{row[f'{name}_share']:11.1%}" for name in shares)
            print(f"{row['arm']:8}{row['router']:8}", *cells, f"{row['wrong']:11}", flush=True)
            rows.append(row)
    return rows


def rows_of_events(trace: Trace, args: argparse.Namespace) -> list[dict[str, Any]]:
    cases = []
    for arm in args.arms or EVENTS_OF_ARMS:
        usual = EVENTS_OF_ARMS.get(arm, EVENTS_OF_ARMS["alone"])
        cases += [(arm, event) for event in args.events or usual]
    node_blocks = blocks_of_a_node(trace, args.memory, len(event_rows.HOSTS))
    shape = Shape(node_blocks, event_rows.longest_prompt(trace), BLOCK_BYTES)
    setting = event_rows.Setting(trace, args.engines, shape, args.logs)
    ratios = "others_found", "all_found", "after_found", "after_local"
    fields = *ratios, "served_after_s", "timeouts", "control_timeouts", "failed", "wrong"
    print(f"{'arm':8}{'event':15}", *fields, flush=True)
    rows = []
    jobs = min(max(1, args.jobs), len(os.sched_getaffinity(0)))  # A fleet needs most of a core.
    for row in event_rows.measure(setting, cases, jobs):
        cells = (f"{'-' if row.get(name) is None else row[name]:>{len(name)}}" for name in fields)
        print(f"{row['arm']:8}{row['event']:15}", *cells, row["trouble"], flush=True)
        rows.append(row)
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--trace", type=Path, required=True)
    add("--arms", type=partial(some_of, ARMS))
    add("--routers", type=partial(some_of, ROUTERS))
    add(
        "--events",
        type=partial(some_of, EVENTS),
        nargs="?",
        const=[],
        help=f"any of {', '.join(EVENTS)}; default: host runs all, hash-2 and alone the first two",
    )
    add("--logs", type=Path, help="with --events: a folder for the logs and requests of each run")
    add("--memory", type=float, default=20, help="memory, in percent of all distinct blocks")
    add("--engines", type=int, help="number of hosts with an engine (default: all)")
    add("--quick", action="store_true", help=f"only the first {QUICK_REQUESTS} requests")
    add("--jobs", type=int, default=4, help="maximum rows measured concurrently")
    add("--json", action="store_true")
    args = parser.parse_args()
    has_events = args.events is not None
    hosts = len(event_rows.HOSTS if has_events else HOSTS)
    args.engines = hosts if args.engines is None else args.engines
    if not 1 <= args.engines <= hosts:
        parser.error(f"--engines {args.engines}: must be from 1 to {hosts}")
    if has_events and args.routers:
        parser.error("--routers: with --events, sessions stay on their host")
    if args.logs and not has_events:
        parser.error("--logs: needs --events")
    trace = read_or_exit(parser, args.trace, read)[: QUICK_REQUESTS if args.quick else None]
    rows = rows_of_events(trace, args) if has_events else calm_rows(trace, args)
    if args.json:
        print(json.dumps({"trace": args.trace.name, "engines": args.engines, "rows": rows}))
    if any(row["wrong"] for row in rows):
        raise SystemExit("a loaded block was wrong")
    if troubles := [row["trouble"] for row in rows if row.get("trouble")]:
        raise SystemExit(troubles[0])


if __name__ == "__main__":
    main()
