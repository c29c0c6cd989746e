"""An added node adds capacity, whatever its size."""

import pytest
from clusters import Cluster

from p2pkv import NodeThread
from p2pkv.config import KiB, MiB

SMALL, VALUE = 2 * MiB, bytes(4 * KiB)


def evictions(kv):
    return sum(node.figures["evicted_bytes_total"] for node in kv.stats().values())


@pytest.mark.long_unless("32")
@pytest.mark.parametrize("ratio", [1, 5, 32])
def test_a_join_loses_no_value_and_the_added_memory_is_used(etcd, ratio):
    total = (ratio + 1) * SMALL // len(VALUE)
    keys = [f"key {n}" for n in range(int(0.8 * total))]
    first = keys[: ratio * SMALL // len(VALUE) // 2]
    with Cluster(1, etcd=etcd, memory_limit_bytes=ratio * SMALL) as cluster, cluster.client() as kv:
        kv.batch_put(dict.fromkeys(first, VALUE))
        with NodeThread(cluster.node_config("small", memory_limit_bytes=SMALL)):
            cluster.wait_settled(["n0", "small"])
            assert all(kv.batch_exists(first))
            for start in range(len(first), len(keys), 64):
                kv.batch_put(dict.fromkeys(keys[start : start + 64], VALUE))
            assert all(node.figures["objects"] for node in kv.stats().values())
            assert (len(kv.stats()), evictions(kv)) == (2, 0)


def test_with_two_copies_a_small_node_loses_nothing_that_two_large_hosts_can_hold(etcd):
    keys = [f"key {n}" for n in range(16 * SMALL // len(VALUE))]
    with Cluster(0, etcd=etcd, replication_factor=2, memory_limit_bytes=32 * SMALL) as cluster:
        for name in "ab":
            cluster.add_node(name, host=name)
        cluster.wait_copied()
        with cluster.client() as kv:
            kv.batch_put(dict.fromkeys(keys, VALUE))
            cluster.add_node("small", host="small", memory_limit_bytes=SMALL)
            cluster.wait(lambda: cluster.owned("small"), "it has a bucket")
            cluster.wait_copied()
            assert all(kv.batch_exists(keys))
            assert evictions(kv) == 0


def test_a_warm_restart_of_a_large_node_moves_no_bucket(etcd):
    with Cluster(1, etcd=etcd, memory_limit_bytes=8 * SMALL, on_stop="keep") as cluster:
        cluster.add_node("small", memory_limit_bytes=SMALL)
        before = {b: v.record.assigned for b, v in cluster.wait_settled().buckets.items()}
        cluster["n0"].terminate()
        restart = cluster.view().restarts["n0"]
        assert (restart.capacity_bytes, restart.sizing.is_automatic) == (8 * SMALL, True)
        cluster["n0"].start()
        assert {b: v.record.assigned for b, v in cluster.wait_settled().buckets.items()} == before
