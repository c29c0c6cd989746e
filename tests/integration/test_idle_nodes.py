"""A node without clients rests, and notices all the same when a peer falls silent."""

from __future__ import annotations

import asyncio

import pytest
from clusters import SOON_SLOW, Cluster

from p2pkv.etcd_server import EtcdCluster
from p2pkv.node import Node


@pytest.mark.timed
async def test_an_idle_node_takes_over_from_a_paused_peer(etcd: EtcdCluster) -> None:
    async with Cluster(
        0, etcd=etcd, replication_factor=2, swim={"preset": "wan"}, **SOON_SLOW
    ) as cluster:
        # Neither gossip nor the end of a session shall be what wakes it.
        peer = cluster.add_node(wait=False)
        async with Node(cluster.node_config("here")) as node:
            await asyncio.to_thread(cluster.wait_settled, ["n0", "here"])
            await asyncio.to_thread(cluster.wait_copied)
            kv, values = node.client(timeout=30), {f"k{i}": b"%d" % i for i in range(64)}
            await kv.batch_put(values)
            await asyncio.to_thread(
                cluster.wait, lambda: not node._timer_coalescer.idle, "it is in use"
            )
            await asyncio.to_thread(cluster.wait, lambda: node._timer_coalescer.resting, "it rests")
            peer.pause()
            await asyncio.to_thread(cluster.wait, lambda: not cluster.owned("n0"), "taken over")
            assert await kv.batch_get(list(values)) == list(values.values())
            await node.stop()


async def test_shared_memory_reads_wake_an_idle_node(etcd: EtcdCluster) -> None:
    async with Cluster(0, etcd=etcd) as cluster, Node(cluster.node_config("here")) as node:
        await asyncio.to_thread(cluster.wait_settled, ["here"])

        def read() -> None:
            with cluster.client() as kv:
                kv.put("k", b"v")
                published = kv._ops.router.published
                cluster.wait(lambda: kv.get("k") and published.reader, "the index is mapped")
                cluster.wait(lambda: node._timer_coalescer.resting, "it rests")
                cluster.wait(lambda: kv.get("k") and not node._timer_coalescer.idle, "it wakes")

        await asyncio.to_thread(read)
