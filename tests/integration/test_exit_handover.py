"""At the end of ``with``, a node hands over for as long as that makes progress, and no longer."""

from __future__ import annotations

import asyncio
import logging
from contextlib import AsyncExitStack

import pytest
from clusters import SOON_GOSSIP, SOON_SLOW, Cluster
from untimed import FOREVER_S

from p2pkv import Node
from p2pkv.cluster.planning.elected_planner import ElectedPlanner
from p2pkv.server.lifecycle import exit_limits
from p2pkv.testing.waiting import TIMEOUT_S, until

pytestmark = pytest.mark.timed

VALUES = {f"k{number}": b"%d" % number for number in range(100)}
SMALL = {"bucket_count": 8, "memory_limit_bytes": 32 << 20}


async def embedded(cluster, stack, name="embedded", **config):
    node = Node(cluster.node_config(name, drain_timeout_s=FOREVER_S, **config))
    await node.start()
    stack.push_async_callback(node.stop)
    return node


async def end_of_with(node):
    await asyncio.wait_for(node.__aexit__(None, None, None), TIMEOUT_S)


@pytest.mark.parametrize("trouble", ["etcd", "killed peer", "paused peer"])
async def test_only_an_explicit_leave_waits_out_an_outage(trouble, monkeypatch, caplog):
    monkeypatch.setattr(exit_limits, "STALL_S", 0.3)
    monkeypatch.setattr(exit_limits, "BUSY_PEER_S", 0.6 if trouble == "paused peer" else FOREVER_S)
    monkeypatch.setattr(exit_limits, "ETCD_TOTAL_S", 0.3)
    monkeypatch.setattr(exit_limits, "ETCD_CALL_S", FOREVER_S)
    async with Cluster(1, **SMALL) as cluster, AsyncExitStack() as stack:
        node = await embedded(cluster, stack)
        await asyncio.to_thread(cluster.wait_settled, ["n0", "embedded"])
        victim = cluster.etcd.members[0] if trouble == "etcd" else cluster["n0"]
        if trouble == "killed peer":
            victim.kill()
        else:
            victim.pause()
            stack.callback(victim.resume)
        leaving = asyncio.create_task(node.leave())
        await asyncio.sleep(3 * exit_limits.STALL_S)
        assert not leaving.done()
        await end_of_with(node)
        await leaving
    assert "buckets were not handed over (" in caplog.text


@pytest.mark.parametrize("copies", [pytest.param(1, marks=pytest.mark.long), 2])
async def test_an_exit_waits_for_a_paused_peer_that_gossip_and_etcd_consider_dead(
    etcd, monkeypatch, copies
):
    monkeypatch.setattr(exit_limits, "BUSY_PEER_S", FOREVER_S)
    swim = SOON_GOSSIP["swim"] | {"dead_keep_s": FOREVER_S}
    config = SMALL | SOON_SLOW | {"swim": swim, "replication_factor": copies}
    async with Cluster(0, etcd=etcd, **config) as cluster, AsyncExitStack() as stack:
        node, peer = await embedded(cluster, stack), cluster.add_node("n0", wait=False)
        await asyncio.to_thread(cluster.wait_settled, ["n0", "embedded"])
        await asyncio.to_thread(cluster.wait_copied)
        await node.client(TIMEOUT_S).batch_put(VALUES)
        peer.pause()
        stack.callback(peer.resume)
        await asyncio.to_thread(peer.expire)
        await until(node.lifecycle._draining.dead)
        exiting = asyncio.create_task(end_of_with(node))
        await asyncio.sleep(exit_limits.STALL_S + 0.5)
        assert not exiting.done()
        peer.resume()
        await exiting
        async with cluster.async_client() as kv:
            assert await kv.batch_get(list(VALUES)) == list(VALUES.values())


@pytest.mark.parametrize("copies", [1, 2])
async def test_nodes_exit_in_turn_without_the_elected_planner_and_without_warnings(
    etcd, copies, monkeypatch, caplog
):
    monkeypatch.setattr(exit_limits, "STALL_S", FOREVER_S)
    config = SMALL | {"bucket_count": 128, "replication_factor": copies}
    async with Cluster(0, etcd=etcd, **config) as cluster, AsyncExitStack() as stack:
        *others, last = [await embedded(cluster, stack, name) for name in "abc"]
        await asyncio.to_thread(cluster.wait_settled, list("abc"))
        kv = last.client(TIMEOUT_S)
        await kv.batch_put(VALUES)
        monkeypatch.setattr(ElectedPlanner, "_changes", lambda _: [])
        caplog.clear()
        for node in others:
            await end_of_with(node)
        assert await kv.batch_get(list(VALUES)) == list(VALUES.values())
        await end_of_with(last)
    ours = (r for r in caplog.records if r.name in ("p2pkv.node", "p2pkv.replicator"))
    assert [r.message for r in ours if r.levelno >= logging.WARNING] == []


async def test_a_slow_bucket_transfer_that_progresses_may_outlast_the_stall_timeout(etcd):
    rate = 1 << 20
    value = bytes(int((exit_limits.STALL_S + 1) * rate))
    config = SMALL | {"bucket_count": 1, "moves_max": 1, "move_bytes_per_s": rate}
    async with Cluster(0, etcd=etcd, **config) as cluster, AsyncExitStack() as stack:
        node = await embedded(cluster, stack)
        await node.client(TIMEOUT_S).put("slow", value)
        heir = await embedded(cluster, stack, "heir", weight=0.001)
        await until(lambda: "heir" in node._cluster_view.view.nodes)
        await end_of_with(node)
        assert await heir.client(TIMEOUT_S).get("slow") == value


async def test_an_exit_reports_the_values_that_a_small_backup_had_evicted(etcd, caplog):
    config = SMALL | {"replication_factor": 2, "limits": {"message_bytes_max": 1 << 20}}
    async with Cluster(0, etcd=etcd, **config) as cluster, AsyncExitStack() as stack:
        node = await embedded(cluster, stack)
        small = await embedded(cluster, stack, "small", memory_limit_bytes=4 << 20)
        await asyncio.to_thread(cluster.wait_settled, ["embedded", "small"])
        await asyncio.to_thread(cluster.wait_copied)
        kv = small.client(TIMEOUT_S)
        for key in VALUES:
            await kv.put(key, bytes(128 << 10))
        await end_of_with(node)
    assert "had already evicted them" in caplog.text


async def test_an_interrupted_drain_reports_its_loss(etcd, caplog):
    async with Cluster(1, etcd=etcd, **SMALL) as cluster, AsyncExitStack() as stack:
        node, hurry = await embedded(cluster, stack), asyncio.Event()
        await asyncio.to_thread(cluster.wait_settled, ["n0", "embedded"])
        cluster["n0"].kill()
        asyncio.get_running_loop().call_soon(hurry.set)
        await node.lifecycle.leave(hurry)
    assert "buckets were not handed over (the handover was interrupted)" in caplog.text
