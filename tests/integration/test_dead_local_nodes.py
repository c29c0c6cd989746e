"""A node forgets those that have died on its host. No timer resets a bucket in these clusters."""

import asyncio
import os
import signal
from pathlib import Path

import pytest
from clusters import Cluster

from p2pkv.cluster.metadata.authority import EtcdAuthority
from p2pkv.config import MiB
from p2pkv.host import SHM_DIRECTORY
from p2pkv.ring import bucket_of
from p2pkv.types import Member

KEYS = [f"key {n}" for n in range(100)]


def crash(*nodes):
    """Unlike ``kill``, this leaves the nodes' boot records."""
    for node in nodes:
        os.kill(node.pid, signal.SIGKILL)
        node.wait()
        node.expire()


def records(cluster):
    prefix = f".p2pkv.{cluster.view().meta.cluster_id}."
    return {
        path.name.removeprefix(prefix) for path in Path(SHM_DIRECTORY).glob(f"{prefix}*.lock.*")
    }


@pytest.mark.parametrize("is_running", [True, False], ids=["running", "starting"])
def test_the_keys_of_a_dead_majority_are_served_and_its_memory_is_freed(etcd, is_running):
    with Cluster(3 if is_running else 2, etcd=etcd) as cluster:
        dead = cluster["n0"], cluster["n1"]
        crash(*dead)
        if not is_running:
            cluster.add_node("n2", wait=False)
        assert cluster.wait_settled(["n2"]).boots == {"n0": 2, "n1": 2, "n2": 1}
        with cluster.client() as kv:
            assert all(kv.batch_put(dict.fromkeys(KEYS, b"new")))
        assert not any(node.arenas for node in dead)
        cluster.wait(lambda: records(cluster) == {"n2.lock.1"}, "their records are removed")


def test_surviving_backups_keep_their_values(etcd):
    with Cluster(3, etcd=etcd, replication_factor=2, rebuild_delay_s=0.1) as cluster:
        cluster.wait_copied()
        buckets, values = cluster.view().buckets, dict.fromkeys(KEYS, b"old")
        with cluster.client() as kv:
            kv.batch_put(values)
            holders = [buckets[bucket_of(k.encode(), len(buckets))].record.assigned for k in KEYS]
            crash(cluster["n0"], cluster["n1"])
            cluster.wait_settled(["n2"])
            assert kv.batch_get(KEYS) == [b"old" if "n2" in nodes else None for nodes in holders]


def test_a_node_that_is_paused_or_has_a_disk_or_kept_memory_is_not_forgotten(etcd, tmp_path):
    with Cluster(3, etcd=etcd) as cluster:
        cluster.add_node("disk", wait=False, disk_path=[str(tmp_path)], disk_limit=256 * MiB)
        cluster.add_node("kept", on_stop="keep")
        cluster["n1"].pause()
        cluster["n1"].expire()
        crash(cluster["disk"], cluster["kept"], cluster["n2"])
        cluster.wait(lambda: cluster.view().boots["n2"] == 2, "the last one is forgotten")
        assert cluster.view().boots == {"n0": 1, "n1": 1, "n2": 2, "disk": 1, "kept": 1}
        crash(cluster["n1"])
        cluster.wait(lambda: cluster.view().boots["n1"] == 2, "the paused one is forgotten")


def test_a_stale_boot_record_does_not_forget_a_node_that_restarted_elsewhere(etcd):
    async def restart_elsewhere():
        async with EtcdAuthority(cluster.etcd_config(), cluster.name) as authority:
            assert await authority.register("n1", record) == 2
            await authority.deregister()
            assert not await authority.forget_boot(Member("n1", 1))

    with Cluster(2, etcd=etcd) as cluster:
        record = cluster.view().nodes["n1"]
        cluster["n0"].pause()
        crash(cluster["n1"])
        asyncio.run(restart_elsewhere())
        cluster["n0"].resume()
        cluster.wait(lambda: records(cluster) == {"n0.lock.1"}, "the record is removed")
        assert cluster.view().boots["n1"] == 2
