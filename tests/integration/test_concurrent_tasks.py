"""Coalesced calls against real nodes, with a tenant, a failover, large values and a disk."""

import asyncio
from contextlib import suppress
from itertools import count
from random import Random

import numpy as np
import pytest
from clusters import Cluster
from keyside import NEW, key_file
from untimed import FOREVER_S

from p2pkv import AsyncClient, Indeterminate
from p2pkv.calls.drivers import async_driver, coalescing
from p2pkv.calls.operations import coalesced
from p2pkv.config import NodeConfig, build
from p2pkv.node import Node
from p2pkv.server.requests import disk_requests
from p2pkv.testing.waiting import until


@pytest.mark.long_unless("tcp")
@pytest.mark.parametrize("path", ["auto", "tcp"])
def test_each_task_reads_its_last_write_across_a_failover(etcd, tmp_path, monkeypatch, path):
    sizes, divide = [], coalesced.batches_of
    monkeypatch.setattr(coalesced, "batches_of", lambda *x: sizes.append(len(x[0])) or divide(*x))
    rounds = [0] * 64

    async def work(kv, number):
        key, chance = f"task/{number}", Random(number)
        for rounds[number] in count():
            with suppress(Indeterminate, TimeoutError):
                async with asyncio.timeout(chance.uniform(0, 0.01)):
                    await kv.put(key, b"cancelled at any stage")
            with suppress(Indeterminate):
                value = chance.randbytes(chance.choice([0, chance.randrange(9000)]))
                assert await kv.put(key, value)
                assert await kv.get(key) == value
                assert await kv.delete(key)
                assert not await kv.exists(key)

    async def ten_more_rounds():
        wanted = [done + 10 for done in rounds]
        await until(lambda: all(map(int.__ge__, rounds, wanted)), "ten rounds", 240)

    async def main(kv):
        async with kv, asyncio.TaskGroup() as group:
            tasks = [group.create_task(work(kv, number)) for number in range(len(rounds))]
            await ten_more_rounds()
            await asyncio.to_thread(cluster["n1"].kill)
            await ten_more_rounds()
            for task in tasks:
                task.cancel()

    key = key_file(tmp_path / "key", NEW)
    with Cluster(3, etcd=etcd, replication_factor=2, key_file=key) as cluster:
        cluster.wait_copied()
        tenant = str(cluster.add_tenant("team"))
        asyncio.run(main(cluster.async_client(key_file=tenant, path=path, checksums="always")))
    assert max(sizes) > 1


@pytest.mark.parametrize(("path", "suffix"), [("tcp", ""), ("tcp", "_tensor"), ("auto", "")])
async def test_gets_wait_for_neither_a_large_value_nor_a_stalled_disk(
    etcd, tmp_path, monkeypatch, path, suffix
):
    monkeypatch.setattr(coalescing, "DIRECT_TASKS", 0)
    monkeypatch.setattr(async_driver, "TIME_SLICE_NS", 10**12)
    monkeypatch.setattr(disk_requests, "TIMEOUT_MS", 1000 * FOREVER_S)
    sizes = {"disk": 100, "large": 1 << 20, "small": 100, "medium": 20_000}
    values = {key: np.frombuffer(Random(key).randbytes(n), "u1") for key, n in sizes.items()}
    disk = {"disk_path": [str(tmp_path)], "disk_limit": 16 << 20, "disk_writes_per_day": 0}
    where = {"cluster": tmp_path.name, "etcd": {"endpoints": etcd.endpoints}, "node_id": "n0"}
    config = build(NodeConfig, {"bucket_count": 8, "memory_limit_bytes": 16 << 20} | disk | where)
    options = {"cluster": config.cluster, "path": path, "timeout": FOREVER_S, "checksums": "always"}
    loop, order = asyncio.get_running_loop(), []

    async def read(key):
        assert bytes(await getattr(kv, "get" + suffix)(key)) == bytes(values[key])
        order.append(key)

    async with Node(config) as node, AsyncClient(seeds=node.endpoint, **options) as kv:
        await getattr(kv, "put" + suffix)("disk", values["disk"])
    async with Node(config) as node, AsyncClient(seeds=node.endpoint, **options) as kv:
        kv._ops.router.published.close()
        for key in list(values)[1:]:
            await getattr(kv, "put" + suffix)(key, values[key])
        await until(lambda: kv._driver.connection_to(kv.locate(["disk"])[0].member))
        loads = node._store.tier.loads
        loop.remove_reader(loads.fd)
        reads = asyncio.gather(*map(read, values))
        await until(lambda: len(order) == 3)
        await read("small")
        loop.add_reader(loads.fd, lambda: loads.finish(coalescing.monotonic()))
        await reads
        assert order == ["small", "medium", "large", "small", "disk"]


@pytest.mark.parametrize("path", ["auto", "tcp"])
async def test_calls_bypass_coalescing_only_for_an_idle_local_node_with_few_tasks(
    etcd, tmp_path, monkeypatch, path
):
    async def is_queued(last_count, busy):
        coalescer = coalescing.Coalescer(kv._driver, kv._ops)
        coalescer._last_count, native.busy = last_count, busy
        queued = coalescer.queue(coalescing.GET, "key", None, None, 10**12)
        native.busy = False
        if queued is not None:
            await queued.coalesced
        return queued is not None

    monkeypatch.setattr(async_driver, "TIME_SLICE_NS", 10**12)
    where = {"cluster": tmp_path.name, "etcd": {"endpoints": etcd.endpoints}, "node_id": "n0"}
    config = build(NodeConfig, {"bucket_count": 8, "memory_limit_bytes": 16 << 20} | where)
    options = {"cluster": config.cluster, "path": path, "timeout": FOREVER_S}
    async with Node(config) as node, AsyncClient(seeds=node.endpoint, **options) as kv:
        await kv.put("key", b"value")
        await until(lambda: kv._driver.connection_to(node.member))
        native = kv._driver.connection_to(node.member).native
        assert await is_queued(coalescing.WORTHWHILE_CALLS, busy=False) == (path == "tcp")
        assert await is_queued(coalescing.WORTHWHILE_CALLS, busy=True)
        assert await is_queued(coalescing.DIRECT_TASKS + 1, busy=False)


def test_coalesced_gets_turn_to_the_backup_of_a_paused_node(etcd):
    keys = [b"%d" % number for number in range(64)]

    async def main(kv):
        async with kv:
            assert await kv.batch_put({key: key for key in keys}, write_once=True) == [2] * 64
            # The next write to a bucket tells its backup that the earlier ones are committed.
            await kv.batch_put({b"{%s}" % key: b"" for key in keys})
            await until(lambda: all(map(kv._driver.connection_to, kv._ops.router.table.members)))
            cluster["n1"].pause()
            try:
                for _ in range(2):
                    assert await asyncio.gather(*map(kv.get, keys)) == keys
            finally:
                cluster["n1"].resume()

    with Cluster(2, etcd=etcd, replication_factor=2) as cluster:
        cluster.wait_copied()
        asyncio.run(main(cluster.async_client(path="tcp", read="any")))
