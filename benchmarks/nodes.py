"""Many nodes: what it costs to start them, to leave them alone, and to plan for them.

    python benchmarks/nodes.py --json nodes.json

start    32 processes begin at once: seconds until every copy lies as planned
idle     3 nodes without a client: percent of a core that each uses
trickle  1 node and Redis, each asked 100 times a second: processor time for a request
planner  1,000 simulated nodes with 65,536 buckets: processor time of the real planner's steps

Nodes have the shipped settings. They start as ``p2pkv.commands.bare_node``, in about half the time
that ``p2pkv node`` takes.
"""

from __future__ import annotations

import argparse
import json
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median

from compare.processes import Servers, StoreFailed
from compare.servers import SHIPPED, start_redis
from compare.suite import Row
from compare.work import check
from msgspec.structs import replace
from peers import chosen, machine, say

from p2pkv.clock import SECOND_NS
from p2pkv.etcd_server import EtcdCluster
from p2pkv.placement.planner import Planner, registered
from p2pkv.placement.records import BucketChange, Meta, NodeRecord, Versioned, View
from p2pkv.ring import NodeSpec, plan
from p2pkv.testing.cluster import Cluster, NodeProcess
from p2pkv.types import BootId, Member, NodeId, Revision

TIMEOUT_S = 120
QUIET_S = 5
"""From the last move until gossip has died down."""
TRICKLE_PER_S, TRICKLE_ROUNDS, TRICKLE_REQUESTS = 100, 3, 400
"""The rate of requests, the rounds of each store, and the requests of one round."""


def start(copies: int, nodes: int = 32, buckets: int = 1024, idle_s: float = 0) -> Row:
    subprocess.run([sys.executable, "-m", "p2pkv.commands.serving"], check=True)  # compiles it once
    config = SHIPPED | {"replication_factor": copies, "bucket_count": buckets}
    with EtcdCluster(1) as etcd, Cluster(0, etcd=etcd, **config) as cluster:
        began = time.monotonic()
        for _ in range(nodes):
            cluster.add_node(wait=False, etcd={"endpoints": etcd.endpoints})
        while not (all(node.serves for node in cluster) and is_in_place(cluster.view(), nodes)):
            check(time.monotonic() - began < TIMEOUT_S, f"not in place\n{cluster.logs()}")
            time.sleep(max(0.25, buckets / 16384))  # looking takes the nodes' processors
        row: Row = {
            "nodes": nodes,
            "in_place_s": round(time.monotonic() - began, 1),
            "cpu_s": round(sum(cpu_s(node.pid) for node in cluster), 1),
        }
        if idle_s:
            row["percent_of_a_core"] = percent_of_a_core(list(cluster), idle_s)
        with cluster.client() as kv:
            for key in (b"%d" % number for number in range(256)):
                kv.put(key, key)
                check(kv.get(key) == key, "get")
        return row


def is_in_place(view: View, nodes: int) -> bool:
    """Whether nothing moves, and another plan would move nothing."""
    if view.meta is None or (len(view.nodes), len(view.buckets)) != (nodes, view.meta.bucket_count):
        return False
    records = [found.record for found in view.buckets.values()]
    for r in records:
        if r.primary.node != r.assigned[0] or {m.node for m in r.in_sync} != set(r.assigned):
            return False
    table = tuple(r.assigned for r in records)
    specs = {node: NodeSpec(r.weight, r.host, r.zone) for node, r in view.nodes.items()}
    return plan(specs, table, view.replication_factor) == table


def idle(copies: int, nodes: int = 3, buckets: int = 1024) -> Row:
    return start(copies, nodes, buckets, idle_s=20)


def percent_of_a_core(nodes: list[NodeProcess], seconds: float) -> list[float]:
    time.sleep(QUIET_S)
    before = {node: cpu_s(node.pid) for node in nodes}
    time.sleep(seconds)
    return sorted(round(100 * (cpu_s(node.pid) - before[node]) / seconds, 2) for node in nodes)


def cpu_s(pid: int) -> float:
    """Returns the processor time of all threads of a process, as ``clock_getcpuclockid`` does."""
    return time.clock_gettime(~pid << 3 | 2)


def trickle(copies: int, nodes: int = 0, buckets: int = 1024) -> Row:
    """Reads values of 4 KiB over TCP at a low rate, where a server's periodic work counts most.

    There are as many nodes as copies, and their processor time is added up.
    """
    nodes = nodes or copies
    config = SHIPPED | {"replication_factor": copies, "bucket_count": buckets}
    with (
        tempfile.TemporaryDirectory() as directory,
        Servers(Path(directory)) as servers,
        EtcdCluster(1) as etcd,
        Cluster(0, etcd=etcd, **config) as cluster,
    ):
        try:
            port = start_redis(servers)
        except StoreFailed as e:
            return {"left_out": str(e)}
        import redis

        for _ in range(nodes):
            cluster.add_node(etcd={"endpoints": etcd.endpoints})
        cluster.wait(lambda: is_in_place(cluster.view(), nodes), "in place", TIMEOUT_S)
        pids = [node.pid for node in cluster]
        with cluster.client(path="tcp") as kv, redis.Redis("127.0.0.1", port) as peer:
            values = {f"key-{number}": bytes([number]) * 4096 for number in range(64)}
            kv.batch_put(values)
            peer.mset(values)
            time.sleep(QUIET_S)
            rounds = [
                (request_us(kv.get, values, pids), request_us(peer.get, values, [servers.pid]))
                for _ in range(TRICKLE_ROUNDS)
            ]
    return {
        "nodes": nodes,
        "p2pkv_us": round(median(ours for ours, _ in rounds)),
        "redis_us": round(median(theirs for _, theirs in rounds)),
        "ratio": round(median(ours / theirs for ours, theirs in rounds), 2),
    }


def request_us(get: Callable[[str], object], values: dict[str, bytes], pids: list[int]) -> float:
    """Returns the servers' processor time for one request, after a second in which they wake."""
    keys, began, before = list(values), time.monotonic(), 0.0
    for number in range(TRICKLE_PER_S + TRICKLE_REQUESTS):
        if number == TRICKLE_PER_S:
            before = sum(map(cpu_s, pids))
        key = keys[number % len(keys)]
        check(get(key) == values[key], "get")
        time.sleep(max(0.0, began + (number + 1) / TRICKLE_PER_S - time.monotonic()))
    return 1e6 * (sum(map(cpu_s, pids)) - before) / TRICKLE_REQUESTS


class Simulation:
    """Nodes, four to a host, that do at once what the planner assigns."""

    def __init__(self, copies: int, buckets: int) -> None:
        meta = Meta(bucket_count=buckets, hash_scheme="", replication_factor=copies, cluster_id="")
        self.view = View(meta=meta)
        self.lost: set[Member] = set()
        self.now = 0
        self.elect()

    def elect(self) -> None:
        self.planner = Planner(clock=time.thread_time_ns)

    def join(self, number: int) -> None:
        record = NodeRecord(boot=BootId(1), control=(), host=f"h{number // 4}")
        self.view.nodes[NodeId(f"n{number}")] = record

    def kill(self, node: NodeId) -> None:
        dead = Member(node, self.view.nodes.pop(node).boot)
        self.lost.add(dead)
        for bucket, found in self.view.buckets.items():
            if dead in found.record.in_sync:
                left = tuple(m for m in found.record.in_sync if m != dead) or (dead,)
                record = replace(found.record, primary=left[0], in_sync=left)
                self.view.buckets[bucket] = replace(found, record=record)

    def settle(self) -> Row:
        steps: list[float] = []
        changed = 0
        while not (steps and self.planner.at_rest):
            began = time.thread_time()
            changes = self.planner.step(self.view, registered(self.view), self.lost, self.now)
            steps.append(1e3 * (time.thread_time() - began))
            self.now += SECOND_NS // 2
            changed += len(changes)
            for change in changes:
                self._carry_out(change)
        self.planner.validate()
        times = {"longest_ms": round(max(steps), 1), "all_ms": round(sum(steps))}
        return {"steps": len(steps), **times, "records": changed}

    def _carry_out(self, change: BucketChange) -> None:
        members = tuple(Member(node, BootId(1)) for node in change.record.assigned)
        record = replace(change.record, primary=members[0], in_sync=members)
        self.view.buckets[change.bucket] = Versioned(record, Revision(change.expected + 1))


def planner(copies: int, nodes: int = 1000, buckets: int = 65536) -> Row:
    simulation = Simulation(copies, buckets)
    for number in range(nodes):
        simulation.join(number)
    row = {"nodes": nodes, "creation": simulation.settle(), "at_rest": simulation.settle()}
    simulation.join(nodes)
    row["join"] = simulation.settle()
    simulation.kill(NodeId("n0"))
    row["death"] = simulation.settle()
    simulation.elect()
    row["election"] = simulation.settle()
    return row


PARTS = {"start": start, "idle": idle, "trickle": trickle, "planner": planner}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--json", metavar="FILE", help="write machine and rows there")
    parser.add_argument("--parts", type=chosen(tuple(PARTS)), default=list(PARTS), metavar="A,B")
    parser.add_argument("--copies", type=int, nargs="+", default=[1, 2])
    parser.add_argument("--nodes", type=int, help="in place of the numbers above")
    parser.add_argument("--buckets", type=int)
    options = parser.parse_args()
    sizes = {name: size for name in ("nodes", "buckets") if (size := getattr(options, name))}
    about, rows = machine(), []
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # servers end with this process
    for part in options.parts:
        for copies in options.copies:
            rows.append({"part": part, "copies": copies, **PARTS[part](copies, **sizes)})
            say(json.dumps(rows[-1]))
    if options.json:
        Path(options.json).write_text(json.dumps({"about": about, "rows": rows}, indent=1))


if __name__ == "__main__":
    main()
