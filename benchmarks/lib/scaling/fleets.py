"""Starts a fleet of real nodes, or one real node among simulated peers.

Both have a real etcd, a key and one copy. The node of host 0 is a process of its own in both.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import secrets
import tempfile
import urllib.request
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from lib.scaling import simulated
from lib.scaling.simulated import name_of, reads_in
from p2pkv import ring
from p2pkv.cluster.metadata.authority import EtcdAuthority
from p2pkv.cluster.metadata.records import BucketChange, BucketRecord, Meta
from p2pkv.config import FLEET_BUCKETS, NodeConfig, default, replace
from p2pkv.host.node_lock import remove_stale_locks
from p2pkv.testing.cluster import FAST, Cluster, NodeProcess
from p2pkv.transport.cluster_key import Key, render
from p2pkv.types import BootId, BucketId, Epoch, Member, Revision

TIMEOUT_S = 240.0
SETTINGS = {name: default(NodeConfig, name) for name in FAST if name.endswith("_s")} | {
    "swim": {},
    "bucket_count": FLEET_BUCKETS,
    "memory_limit_bytes": 64 << 20,
    "metadata_limit_bytes": 128 << 20,
    "ucx": "off",
    "balance_every_s": 0,
}
"""Balancing is off, as its periodic reports are no part of a join."""
SESSION_TTL_S = 20
"""Sessions in etcd last longer than by default, because all nodes share a few cores."""
HOUR_S = 3600
PEER_SETTINGS = {
    "read_threads": 0,
    "http_address": "off",
    "published_index": False,
    "tune_memory": False,
    "fence_after_s": HOUR_S,
    "reset_after_s": 2 * HOUR_S,
}
SMALL = {"memory_limit_bytes": 1 << 20, "metadata_limit_bytes": 4 << 20}
PEERS_PER_PROCESS = 250


class RealFleet:
    """Every node is a process. ``at_end`` takes what ends the fleet."""

    def __init__(self, hosts: int, at_end: ExitStack) -> None:
        self.names = [name_of(number) for number in range(hosts)]
        self._at_end = at_end
        self._key = Path(at_end.enter_context(tempfile.TemporaryDirectory())) / "key"
        self._key.touch(0o600)
        self._key.write_text(render((Key(os.urandom(32)),)))
        at_end.callback(remove_stale_locks)
        self.cluster = at_end.enter_context(Cluster(0, key_file=str(self._key), **SETTINGS))
        at_end.callback(self._kill_nodes)  # An orderly stop would wait for a dead etcd.
        self._start()
        self.node = self.cluster[self.names[0]]
        self._client = at_end.enter_context(self.cluster.client(path="tcp", timeout=60))

    def _start(self) -> None:
        for name in self.names:
            self.add_node(name)
        self.cluster.wait_settled(timeout_s=TIMEOUT_S)

    def _kill_nodes(self) -> None:
        for node in self.cluster:
            node.end()

    def add_node(self, name: str, **settings: Any) -> NodeProcess:
        """Starts a real node, and does not wait for it."""
        etcd = {"endpoints": self.cluster.etcd.endpoints, "session_ttl_s": SESSION_TTL_S}
        return self.cluster.add_node(name, wait=False, host=name, etcd=etcd, **settings)

    def await_node(self, node: NodeProcess) -> None:
        self.cluster.wait(lambda: node.serves or not node.running, "a node serves", TIMEOUT_S)
        if not node.running:
            raise RuntimeError(node.log())

    def options(self, host: int) -> dict[str, Any]:
        """Returns the options of a connector. With shared memory, all nodes would be local."""
        where = {"cluster": self.cluster.name, "etcd_endpoints": self.cluster.etcd.endpoints}
        return where | {"key_file": str(self._key), "path": "tcp", "host": self.names[host]}

    def figures(self, name: str) -> dict[str, float]:
        (stats,) = self._client.stats(nodes=[name]).values()
        return stats.figures

    def reads(self) -> Counter[str]:
        """Returns how many reads each node has answered."""
        return Counter({node.name: reads_in(self.figures(node.name)) for node in self.cluster})

    @contextmanager
    def paused(self, name: str) -> Iterator[None]:
        """Keeps a node from answering. Its connections stay open."""
        self.cluster[name].pause()
        try:
            yield
        finally:
            self.cluster[name].resume()

    def etcd_put_bytes(self) -> int:
        """Returns the size of all keys and values that etcd has been given."""
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        url = f"{self.cluster.etcd.members[0].client_url}/metrics"
        with direct.open(url, timeout=TIMEOUT_S) as page:
            metrics = dict(line.rsplit(b" ", 1) for line in page if not line.startswith(b"#"))
        return int(float(metrics[b"etcd_debugging_mvcc_total_put_size_in_bytes"]))


class SimulatedFleet(RealFleet):
    """All nodes but that of host 0, and one that joins, are simulated peers."""

    def _start(self) -> None:
        asyncio.run(self._create_cluster())
        etcd = {"endpoints": self.cluster.etcd.endpoints, "session_ttl_s": HOUR_S}
        etcd |= {"attempt_timeout_s": 30, "total_timeout_s": TIMEOUT_S}
        own, *others = self.names
        configs = [self.cluster.node_config(n, host=n, etcd=etcd, **PEER_SETTINGS) for n in others]
        # Only the host of the remote hits gets blocks. The others hold a few entries.
        configs[1:] = [replace(config, **SMALL) for config in configs[1:]]
        count = -(-len(configs) // PEERS_PER_PROCESS)
        self._pipes = [self._start_group() for _ in range(count)]
        for first, pipe in enumerate(self._pipes):
            pipe.send(("start", (configs[first::count], [own, name_of(len(self.names))])))
        self._answers()
        super().await_node(node := self.add_node(own))
        self._call("record_voters")
        self.await_node(node)

    def await_node(self, node: NodeProcess) -> None:
        """Also waits for the peers' records, which a busy process may write after a long pause."""
        super().await_node(node)
        what = "the peers record their voters"
        self.cluster.wait(lambda: all(self._call("have_voter", node.name)), what, TIMEOUT_S)

    async def _create_cluster(self) -> None:
        """Writes the planner's table for the whole fleet, since peers cannot move buckets."""
        buckets = SETTINGS["bucket_count"]
        table = ring.plan({n: ring.NodeSpec(host=n) for n in self.names}, [()] * buckets, 1)
        changes = []
        for bucket, nodes in enumerate(table):
            owner = Member(nodes[0], BootId(1))
            record = BucketRecord(
                epoch=Epoch(1), generation=1, primary=owner, in_sync=(owner,), assigned=nodes
            )
            changes.append(BucketChange(BucketId(bucket), Revision(0), record))
        id = secrets.token_hex(8)
        meta = Meta(bucket_count=buckets, hash_scheme=ring.HASH_SCHEME, cluster_id=id)
        async with EtcdAuthority(self.cluster.etcd_config(), self.cluster.name) as authority:
            await authority.ensure_meta(meta)
            if not all(outcome.won for outcome in await authority.update_buckets(changes)):
                raise RuntimeError("etcd has not taken the records of the buckets")

    def _start_group(self) -> Connection:
        context = multiprocessing.get_context("spawn")
        ours, theirs = context.Pipe()
        with theirs:
            process = context.Process(target=simulated.serve, args=(theirs,))
            process.start()
        for step in ours.close, process.join, process.kill:
            self._at_end.callback(step)
        return ours

    def _call(self, method: str, *arguments: Any) -> list[Any]:
        for pipe in self._pipes:
            pipe.send((method, arguments))
        return self._answers()

    def _answers(self) -> list[Any]:
        if not all(pipe.poll(TIMEOUT_S) for pipe in self._pipes):
            raise TimeoutError("the simulated peers do not answer")
        return [pipe.recv() for pipe in self._pipes]

    def reads(self) -> Counter[str]:
        return sum(map(Counter, self._call("reads")), super().reads())

    @contextmanager
    def paused(self, name: str) -> Iterator[None]:
        self._call("pause", name)
        try:
            yield
        finally:
            self._call("resume", name)
