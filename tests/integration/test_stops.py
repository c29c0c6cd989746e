"""Nodes that are told to stop at awkward moments, and what they tell their supervisor."""

import asyncio
import os
import socket
import subprocess
import sys
import threading
from pathlib import Path
from signal import Signals

import pytest
from clusters import Cluster
from msgspec.structs import replace
from support import figure

from p2pkv import Node
from p2pkv.cluster.metadata.authority import EtcdAuthority
from p2pkv.cluster.metadata.records import BucketChange
from p2pkv.server.lifecycle import starting
from p2pkv.server.lifecycle.rollback_detection import RollbackDetector
from p2pkv.server.lifecycle.warm_restart import WarmRestart
from p2pkv.store import kept_memory
from p2pkv.testing.waiting import TIMEOUT_S, wait_for

KEEPING = {"on_stop": "keep", "bucket_count": 4, "memory_limit_bytes": 4 << 20}
VALUES = {f"k{i}": b"%d" % i for i in range(40)}


def found(cluster):
    with cluster.client() as kv:
        return {k: v for k, v in zip(VALUES, kv.batch_get(list(VALUES)), strict=True) if v}


def fill(cluster):
    with cluster.client() as kv:
        kv.batch_put(VALUES)


def with_etcd(cluster, call):
    async def run():
        async with EtcdAuthority(cluster.etcd_config(), cluster.name) as authority:
            return await call(authority)

    return asyncio.run(run())


@pytest.mark.parametrize("is_covered", [True, False])
async def test_a_node_stopped_without_etcd_keeps_only_values_covered_by_rollback_detection(
    monkeypatch, is_covered
):
    monkeypatch.setattr("p2pkv.server.lifecycle.exit_limits.ETCD_CALL_S", 0.1)
    take, covered = RollbackDetector.take, asyncio.Event()

    async def watched(receipts, view):
        has_all = len(view.buckets) == KEEPING["bucket_count"]
        if is_covered:
            await take(receipts, view)
        if has_all:
            covered.set()

    monkeypatch.setattr(RollbackDetector, "take", watched)
    async with Cluster(0, **KEEPING) as cluster:
        async with Node(cluster.node_config("n0")) as node:
            await node.client(TIMEOUT_S).batch_put(VALUES)
            await asyncio.wait_for(covered.wait(), TIMEOUT_S)
            cluster.etcd.members[0].pause()
        cluster.etcd.members[0].resume()
        await asyncio.to_thread(cluster.expire, "n0")
        await asyncio.to_thread(cluster.add_node, "n0")
        assert await asyncio.to_thread(found, cluster) == (VALUES if is_covered else {})


@pytest.mark.parametrize("moment", ["waits for etcd", "adopts", "has registered"])
async def test_a_node_that_is_stopped_while_it_starts_keeps_its_memory(etcd, monkeypatch, moment):
    reached, told = threading.Event(), threading.Event()
    open_arena, register = WarmRestart.open_arena, starting.register

    def hold(result=None):
        reached.set()
        told.wait()
        return result

    async def never(*_, **__):
        reached.set()
        await asyncio.Event().wait()

    async def registered(*arguments):
        return await asyncio.to_thread(hold, await register(*arguments))

    patches = {
        "waits for etcd": (EtcdAuthority, "ensure_meta", never),
        "adopts": (WarmRestart, "open_arena", lambda *given: hold(open_arena(*given))),
        "has registered": (starting, "register", registered),
    }
    async with Cluster(1, etcd=etcd, **KEEPING) as cluster:
        await asyncio.to_thread(fill, cluster)
        cluster["n0"].terminate()
        await asyncio.to_thread(cluster["n0"].expire)
        monkeypatch.setattr(*patches[moment])
        node = Node(cluster["n0"].config)
        start = asyncio.create_task(node.start())
        assert await asyncio.to_thread(reached.wait, TIMEOUT_S)
        await asyncio.gather(node.stop(), asyncio.to_thread(told.set), start)
        assert (node.member is not None) == (moment == "has registered")
        await asyncio.to_thread(cluster["n0"].start)
        await asyncio.to_thread(cluster.wait_settled)
        assert await asyncio.to_thread(found, cluster) == VALUES


async def test_a_promotion_that_reaches_etcd_after_the_stop_costs_no_block(etcd, tmp_path):
    def disk(name):
        return {"disk_path": [str(tmp_path / name)], "disk_limit": 64 << 20}

    async with Cluster(0, etcd=etcd, bucket_count=1, replication_factor=2) as cluster:
        first = await asyncio.to_thread(cluster.add_node, "n0", **disk("n0"))
        async with Node(cluster.node_config("n1", weight=0.001, **disk("n1"))) as backup:

            def is_backed_up():
                record = cluster.view().buckets[0].record
                return backup.member in record.in_sync and record.assigned == ("n0", "n1")

            await asyncio.to_thread(cluster.wait, is_backed_up, "n1 is the backup")
            await asyncio.to_thread(fill, cluster)
            first.pause()
            await backup.stop()

        def promote_and_restart():
            first.kill()
            cluster.expire("n0"), cluster.expire("n1")
            last, me = cluster.view().buckets[0], backup.member
            assert last.record.primary.node == "n0"
            record = replace(last.record, epoch=last.record.epoch + 1, primary=me, in_sync=(me,))
            change = BucketChange(0, last.mod_revision, replace(record, assigned=("n1",)))
            with_etcd(cluster, lambda authority: authority.update_buckets([change]))
            cluster.add_node("n1", **disk("n1"))
            return found(cluster)

        assert await asyncio.to_thread(promote_and_restart) == VALUES


def test_a_node_reports_a_cleared_dev_shm_and_keeps_its_values_if_it_was_running(etcd):
    with Cluster(1, etcd=etcd, **KEEPING) as cluster, cluster.client() as kv:
        node = cluster["n0"]

        def figures():
            cluster.wait_settled()
            assert kv.exists("none") is False
            return figure(kv, "memory_file_removed"), figure(kv, "memory_not_kept")

        fill(cluster)
        node.arenas[0].unlink()
        assert figures() == (1, 0)
        node.terminate(), node.start()
        assert (figures(), found(cluster)) == ((0, 0), VALUES)
        node.terminate(), node.kept_memory.unlink(), node.start()
        assert figures() == (0, 1)


async def test_a_stop_that_is_cancelled_before_the_memory_is_frozen_keeps_none(etcd, monkeypatch):
    async def cancelled(_):
        raise asyncio.CancelledError

    monkeypatch.setattr("p2pkv.server.background.hot_primary.HotPrimary.close", cancelled)
    async with Cluster(0, etcd=etcd, **KEEPING) as cluster:
        node = Node(cluster.node_config("n0"))
        await node.start()
        with pytest.raises(asyncio.CancelledError):
            await node.stop()
        assert not kept_memory.path_of(cluster.name, "n0").exists()


async def test_a_drained_node_records_in_etcd_that_it_kept_no_values(etcd, monkeypatch):
    monkeypatch.setattr("p2pkv.server.lifecycle.exit_limits.ETCD_CALL_S", TIMEOUT_S)
    monkeypatch.setattr("p2pkv.server.lifecycle.exit_limits.ETCD_TOTAL_S", TIMEOUT_S)
    async with Cluster(1, etcd=etcd, **KEEPING) as cluster:

        def keepers():
            return with_etcd(cluster, lambda authority: authority.disks.keepers(["n1"]))

        async with Node(cluster.node_config("n1")) as node:
            await asyncio.to_thread(cluster.wait, keepers, "n1 has a receipt")
            assert await node.drain()
        assert await asyncio.to_thread(keepers) == []


def test_systemd_receives_ready_watchdog_and_stopping_notifications(etcd):
    with Cluster(0, etcd=etcd) as cluster, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as unit:
        unit.bind(f"\0{cluster.name}")
        unit.settimeout(TIMEOUT_S)
        prefix = "env", f"NOTIFY_SOCKET=@{cluster.name}", "WATCHDOG_USEC=8000000"
        node = cluster.add_node(prefix=prefix, wait=False)
        before = set(iter(lambda: unit.recv(100), b"READY=1"))
        assert node.serves
        assert b"EXTEND_TIMEOUT_USEC=60000000" in before
        assert unit.recv(100) == b"WATCHDOG=1"
        node.send(Signals.SIGTERM)
        assert set(iter(lambda: unit.recv(100), b"STOPPING=1")) <= {b"WATCHDOG=1"}
        closing = set(iter(lambda: unit.recv(100), b"EXTEND_TIMEOUT_USEC=600000000"))
        assert b"WATCHDOG_USEC=600000000" in closing
        assert node.wait() == 0


def test_process_1_ends_at_a_sigterm_that_comes_before_the_nodes_handler(tmp_path):
    namespace = ["unshare", "--user", "--map-root-user", "--pid", "--fork", "--kill-child"]
    if subprocess.run([*namespace, "true"], check=False).returncode:
        pytest.skip("needs a PID namespace")
    # One long sleep would delay the handler of a signal that has come just before it.
    (tmp_path / "typer.py").write_text("import time; print(flush=True)\nwhile 1: time.sleep(0.05)")
    command = [*namespace, sys.executable, "-m", "p2pkv", "node"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE) as outer:
        try:
            outer.stdout.readline()
            children = Path(f"/proc/{outer.pid}/task/{outer.pid}/children")
            os.kill(int(wait_for(children.read_text, "it has a child")), Signals.SIGTERM)
            assert outer.wait(TIMEOUT_S) == 128 + Signals.SIGTERM
        finally:
            outer.kill()


@pytest.mark.long
def test_buckets_with_many_keys_survive_a_restart_and_a_move(etcd, tmp_path):
    def disk(name):
        return {"disk_path": [str(tmp_path / name)], "disk_limit": "1GiB", "disk_writes_per_day": 0}

    def is_written():
        return not any(stats.figures["disk_writes_waiting"] for stats in kv.stats().values())

    keys = [b"k%d" % i for i in range(40_000)]
    options = {"bucket_count": 2, "memory_limit_bytes": 2 << 20, "metadata_limit_bytes": 8 << 20}
    with Cluster(0, etcd=etcd, on_stop="keep", **options) as cluster:
        node = cluster.add_node(**disk("first"))
        with cluster.client(timeout=TIMEOUT_S, path="tcp") as kv:
            for at in range(0, len(keys), 4000):
                kv.batch_put(dict.fromkeys(keys[at : at + 4000], b"v"))
                cluster.wait(is_written, "the disk has written all")
            assert node.terminate() == 0
            node.start()
            assert all(kv.batch_exists(keys))
            cluster.add_node(**disk("second"))
            assert kv.delete_range("none") == 0
            assert kv.delete_range("k") == len(keys)
            assert not any(kv.batch_exists(keys))
