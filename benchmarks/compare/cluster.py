"""Four nodes of each store under many clients, which load and save KV blocks as engines do."""

from __future__ import annotations

import contextlib
import statistics
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.cluster import Cluster

from .processes import Servers, Spec, StoreFailed, WorkerProcess, free_port
from .servers import SHIPPED, start_memcached, start_redis
from .sharded_store import SLOTS
from .suite import Place, Row, Say, Scale, crowd, or_given_up, together
from .work import KIB
from .worker import summary

NODES = 4
LOAD = Place(64 * KIB, 16, ("read", "write"))


def measure(
    names: Sequence[str], directory: Path, etcd: EtcdCluster, scale: Scale, say: Say
) -> list[Row]:
    """For each store a row of reads and one of writes, with the medians of its turns."""
    clients, node_bytes = max(scale.crowds), scale.server_bytes // 4
    with contextlib.ExitStack() as stack:
        servers = stack.enter_context(Servers(directory))
        ours = stack.enter_context(p2pkv_cluster(names, etcd, node_bytes))
        workers: dict[Spec, list[WorkerProcess]] = {}
        for spec in [*ours, *peers(names, servers, node_bytes, say)]:
            say(f"{clients} clients of {NODES} nodes of {spec.name}")
            with or_given_up(spec, workers, say):
                workers[spec] = stack.enter_context(crowd(spec, clients, LOAD, 2 * scale.set_bytes))
        turns: dict[Spec, list[dict[str, Row]]] = {spec: [] for spec in workers}
        for _ in range(scale.rounds):
            for spec in list(turns):
                with or_given_up(spec, turns, say):
                    turns[spec].append(turn(workers[spec], 2 * scale.crowd_seconds))
    return [
        row(spec.name, kind, clients, [figures[kind] for figures in taken])
        for spec, taken in turns.items()
        for kind in LOAD.workloads
    ]


def turn(workers: list[WorkerProcess], seconds: float) -> dict[str, Row]:
    """Rates by the wall clock, and times over the calls of all clients."""
    begin = time.monotonic_ns() + 100_000_000
    got = together(workers, "serve", begin_ns=begin, end_ns=begin + int(seconds * 1e9))
    elapsed_s = (max(g["ended_ns"] for g in got) - begin) / 1e9
    verified = sum(v["values"] for v in together(workers, "verify", workload="kv_mixed"))

    def figures(times: list[int]) -> Row:
        return summary(times) | {
            "keys_per_s": len(times) * LOAD.keys / elapsed_s,
            "mean_us": statistics.fmean(times) / 1e3,
            "verified": verified,
        }

    return {kind: figures([ns for g in got for ns in g[kind]]) for kind in LOAD.workloads}


def row(store: str, kind: str, clients: int, turns: list[Row]) -> Row:
    medians = {name: statistics.median(figures[name] for figures in turns) for name in turns[0]}
    place = {"workload": kind, "size_bytes": LOAD.size, "keys": LOAD.keys, "clients": clients}
    return {"store": store, **place, **medians, "turns": turns}


@contextlib.contextmanager
def p2pkv_cluster(names: Sequence[str], etcd: EtcdCluster, node_bytes: int) -> Iterator[list[Spec]]:
    with Cluster(
        NODES,
        etcd=etcd,
        memory_limit_bytes=node_bytes,
        prefault=True,
        replication_factor=1,
        **SHIPPED,
    ) as cluster:
        where = {"endpoints": list(etcd.endpoints), "cluster": cluster.name}
        paths = [path for path in ("auto", "tcp") if f"p2pkv-{path}" in names]
        yield [Spec(f"p2pkv-{path}", "p2pkv_store:P2PKV", path=path, **where) for path in paths]


def peers(names: Sequence[str], servers: Servers, node_bytes: int, say: Say) -> Iterator[Spec]:
    starts = {
        "redis": lambda: redis_cluster(servers),
        "memcached-pylibmc": lambda: [start_memcached(servers, node_bytes) for _ in range(NODES)],
    }
    for name in [name for name in starts if name in names]:
        try:
            yield Spec(name, "sharded_store:Sharded", kind=name.split("-")[0], ports=starts[name]())
        except StoreFailed as e:
            say(f"left out: {e}")


def redis_cluster(servers: Servers) -> list[int]:
    """The ports of its nodes, once all of them know who has which slots."""
    ports, buses = [], []
    for i in range(NODES):
        buses.append(free_port())
        ports.append(
            start_redis(
                servers,
                "--cluster-enabled",
                "yes",
                "--cluster-port",
                str(buses[i]),
                "--cluster-config-file",
                f"{i}.conf",
            )
        )
    import redis

    nodes = [redis.Redis("127.0.0.1", port) for port in ports]
    for i, node in enumerate(nodes):
        node.cluster("ADDSLOTSRANGE", i * SLOTS // NODES, (i + 1) * SLOTS // NODES - 1)
        node.cluster("MEET", "127.0.0.1", ports[0], buses[0])
    servers.wait(
        lambda: all(node.cluster("INFO")["cluster_state"] == "ok" for node in nodes),
        "redis cluster",
    )
    return ports
