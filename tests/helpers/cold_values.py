"""Nodes with disks, for tests of what a lookup brings into memory."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import compress
from pathlib import Path

from clusters import Cluster

from p2pkv import Client
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.keys import PREFIX
from p2pkv.client_access import ClientAccess
from p2pkv.etcd_server import EtcdCluster

MIB = 1 << 20


@contextmanager
def nodes_with_disks(
    etcd: EtcdCluster, folder: Path, nodes: int, **more: object
) -> Iterator[Cluster]:
    with Cluster(0, etcd=etcd, memory_limit_bytes=8 * MIB, **more) as cluster:
        for n in range(nodes):
            cluster.add_node(disk_path=[f"{folder}/{n}"], disk_limit=1024 * MIB)
        cluster.wait_settled()
        yield cluster


def _await_zero(cluster: Cluster, kv: Client, *metrics: str) -> None:
    def are_zero() -> bool:
        return not any(node.figures[name] for node in kv.stats().values() for name in metrics)

    cluster.wait(are_zero, "the disks have work")


def map_indexes(cluster: Cluster, cache: Cache) -> None:
    """Only then does ``has_in_memory`` tell the memory from the disk."""
    absent = [f"absent {n}" for n in range(64)]

    def are_mapped() -> bool:
        cache.client.batch_get(absent)
        # Until the cache knows the local nodes, no key counts as local or as in memory.
        return any(cache.host.has(absent)) and not any(cache.host.has_in_memory(absent))

    cluster.wait(are_mapped, "an index is not mapped")


def blocks_in_memory(cluster: Cluster, asking: Cache | None = None) -> set[bytes]:
    """Returns the keys of engines' blocks in memory, once the cache's prefetches are done."""
    assert asking is None or asking._prefetches.idle(30)
    with Cache(cluster.client(timeout=30), owned=True) as cache:
        _await_zero(cluster, cache.client, "disk_writes_waiting", "allocations")
        keys = [key for key, _ in cache.client.scan_keys(PREFIX)]
        map_indexes(cluster, cache)
        return set(compress(keys, cache.host.has_in_memory(keys)))


def _await_indexes(cluster: Cluster, kv: Client) -> None:
    """Until a new node has published its serving deadlines, nothing seems to be in its memory."""
    keys = [f"filler {n}" for n in range(16)]
    kv.batch_put(dict.fromkeys(keys, b""))
    with Cache(cluster.client(timeout=30), owned=True) as cache:
        map_indexes(cluster, cache)
        host = cache.host
        cluster.wait(lambda: host.has_in_memory(keys) == host.has(keys), "an index is not served")


def leave_on_disk(cluster: Cluster) -> None:
    """Pushes all blocks out of the memory."""
    with cluster.client(timeout=30) as kv:
        _await_indexes(cluster, kv)
        for turn in range(20):
            if not blocks_in_memory(cluster):
                return
            for n in range(64):
                kv.put(f"filler {turn} {n}", bytes(MIB // 4))
    raise AssertionError("blocks stay in memory")


def save_block(kv: Client, key: bytes | str, value: bytes) -> None:
    """Puts a value as an engine's adapter does."""
    ClientAccess(kv).saves_blocks = True
    kv.batch_put_from([key], [value], write_once=True)


def assert_no_corruption(cluster: Cluster, kv: Client) -> None:
    """Scrubs all nodes, and checks that neither this nor anything else has found a difference."""
    kv.scrub(bytes_per_s=1 << 30)
    cluster.wait(lambda: not any(node.running for node in kv.scrub().values()), "a scrub runs")
    assert any(node.checked for node in kv.scrub().values())
    for node in kv.stats().values():
        assert not [
            name for name, n in node.figures.items() if n and re.search("corrupt|stale", name)
        ]
