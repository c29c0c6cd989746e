"""Real nodes report their usage, and buckets go only where they fit."""

import json
import subprocess
import sys

import pytest
from clusters import LONG_S, Cluster

from p2pkv import NodeThread
from p2pkv.config import KiB, MiB
from p2pkv.ring import bucket_of, home_buckets

BLOCK = bytes(32 * KiB)


def drain(cluster, *arguments):
    where = "--cluster", cluster.name, "--etcd-endpoints", cluster.etcd.endpoints[0]
    command = [sys.executable, "-m", "p2pkv", "drain", *arguments, *where]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)


def blocks_on(cluster, name, size):
    """Returns the keys of so many bytes of blocks, placed on the node as its engines would."""
    buckets = cluster.view().buckets
    homes = home_buckets(name, [b for b, v in buckets.items() if v.record.primary.node == name])
    tags = {bucket_of(b"%d@host" % n, len(buckets)): b"%d@host" % n for n in range(2000)}
    return [b"{%b}%d" % (tags[homes[n % len(homes)]], n) for n in range(int(size / len(BLOCK)))]


def put_blocks(cluster, keys, **options):
    with cluster.client(path="tcp") as kv:
        for start in range(0, len(keys), 8):
            kv.batch_put(dict.fromkeys(keys[start : start + 8], BLOCK), write_once=True, **options)


def test_a_replaced_host_leaves_its_blocks_to_the_new_one(etcd):
    with Cluster(3, etcd=etcd, memory_limit_bytes=8 * MiB, bucket_count=128) as cluster:
        keys = [key for node in cluster for key in blocks_on(cluster, node.name, 0.85 * 8 * MiB)]
        put_blocks(cluster, keys)
        refused = drain(cluster, "n0", "--check", "--json")
        assert refused.returncode == 1
        assert 4 * MiB < json.loads(refused.stdout)["no_room_bytes"] < 5 * MiB
        assert not cluster.view().nodes["n0"].draining
        cluster.add_node("new")
        assert drain(cluster, "n0", "--check").stdout.startswith("the other nodes have room")
        drained = drain(cluster, "n0")
        assert (drained.returncode, "lack room" in drained.stderr) == (0, False)
        with cluster.client() as kv:
            assert all(kv.batch_exists(keys))


def test_a_drain_says_beforehand_that_pins_will_not_fit(etcd):
    with Cluster(2, etcd=etcd, memory_limit_bytes=8 * MiB, hard_pin_quota=0.45) as cluster:
        keys = [key for node in cluster for key in blocks_on(cluster, node.name, 0.43 * 8 * MiB)]
        put_blocks(cluster, keys, hard_pin=True)
        assert "Nothing was moved" in drain(cluster, "n0").stderr
        assert "hard-pinned values will lose their pins" in drain(cluster, "n0", "--force").stderr
        assert cluster["n0"].said("hard-pinned values will lose their pins")
        with cluster.client() as kv:
            assert all(kv.batch_exists(keys))


def fill(cluster, part):
    keys = [b"key %d" % n for n in range(int(part * 16 * MiB / len(BLOCK)))]
    put_blocks(cluster, keys)
    return keys


def test_a_drain_that_would_displace_values_is_refused_and_fails_if_forced(etcd):
    with Cluster(2, etcd=etcd, memory_limit_bytes=8 * MiB) as cluster, cluster.client() as kv:
        keys = fill(cluster, 0.68)
        refused = drain(cluster, "n0")
        assert (refused.returncode, "pass --force" in refused.stderr) == (1, True)
        assert not cluster.view().nodes["n0"].draining
        assert all(kv.batch_exists(keys))
        forced = drain(cluster, "n0", "--force", "--json")
        counts, lost = json.loads(forced.stdout), len(keys) - sum(kv.batch_exists(keys))
        assert forced.returncode == 1
        assert counts["evicted"] + counts["left_behind"] == lost > 0


def test_a_drain_counts_the_unread_blocks_that_find_no_free_memory_as_evicted(etcd):
    with Cluster(2, etcd=etcd, memory_limit_bytes=8 * MiB) as cluster, cluster.client() as kv:
        keys = [key for node in cluster for key in blocks_on(cluster, node.name, 0.68 * 8 * MiB)]
        put_blocks(cluster, keys)
        forced = drain(cluster, "n0", "--force", "--json")
        counts, lost = json.loads(forced.stdout), len(keys) - sum(kv.batch_exists(keys))
        assert (forced.returncode, counts["left_behind"]) == (1, 0)
        assert counts["evicted"] == lost > 0


@pytest.mark.parametrize(("part", "succeeds"), [(0.3, True), (0.68, False), (2, True)])
def test_a_programs_drain_fails_if_it_makes_nodes_evict_that_were_not_full(etcd, part, succeeds):
    with (
        Cluster(1, etcd=etcd, memory_limit_bytes=8 * MiB, bucket_count=32) as cluster,
        NodeThread(cluster.node_config("own")) as node,
    ):
        cluster.wait(lambda: cluster.owned("own") >= 15, "it has its share")
        fill(cluster, part)
        assert node.drain(LONG_S) == node.drain(LONG_S) == succeeds


def test_a_full_cache_is_drained_without_force(etcd):
    with Cluster(2, etcd=etcd, memory_limit_bytes=8 * MiB) as cluster:
        fill(cluster, 2)
        drained = drain(cluster, "n0", "--json")
        assert drained.returncode == 0
        assert json.loads(drained.stdout)["evicted"] > 0


def test_a_small_node_with_a_high_weight_takes_only_what_fits(etcd):
    keys = [b"key %d" % n for n in range(512)]
    with Cluster(1, etcd=etcd, memory_limit_bytes=32 * MiB) as cluster, cluster.client() as kv:
        put_blocks(cluster, keys)
        cluster.add_node("small", wait=False, memory_limit_bytes=2 * MiB, weight=16)
        cluster.wait(lambda: cluster["n0"].said("buckets stay where they are"), "it is planned")

        def has_moved():
            records = [found.record for found in cluster.view().buckets.values()]
            return cluster.owned("small") and all(r.assigned == (r.primary.node,) for r in records)

        cluster.wait(has_moved, "the buckets have moved")
        assert all(kv.batch_exists(keys))
