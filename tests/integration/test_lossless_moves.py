"""A bucket that moves to a node with room for it loses no value, with and without disks."""

import json

import pytest
from clusters import Cluster
from seeds import new_random
from support import figure
from typer.testing import CliRunner

from p2pkv import ring
from p2pkv.cli import app
from p2pkv.testing.waiting import wait_for

KIB, MIB = 1 << 10, 1 << 20
SMALL = {
    "bucket_count": 8,
    "memory_limit_bytes": 4 * MIB,
    "limits": {"message_bytes_max": MIB},
    "disk_writes_per_day": 0,
}


@pytest.fixture(autouse=True)
def state(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def disk(folder, name, **more):
    return {"disk_path": [str(folder / name)], "disk_limit": 256 * MIB, **more}


def fill(kv, prefix, count, size, waits=True, **options):
    rng = new_random()
    items = [(b"%s/%05d" % (prefix, i), rng.randbytes(size)) for i in range(count)]
    step = max(1, min(1000, MIB // size))
    for at in range(0, count, step):
        kv.batch_put(items[at : at + step], **options)
        if waits:
            wait_for(lambda: not figure(kv, "disk_writes_waiting"), "all is written")
    return dict(items)


def lost(kv, values):
    found = kv.batch_get(list(values))
    return sum(value != values[key] for key, value in zip(values, found, strict=True))


def figures(kv, name):
    return next(s.figures for node, s in kv.stats().items() if str(node).startswith(name))


@pytest.mark.parametrize("copies", [1, 2])
def test_values_on_disk_move_into_the_free_memory_of_a_node_without_a_disk(etcd, tmp_path, copies):
    config = SMALL | {"replication_factor": copies, "min_in_sync": 1}
    with Cluster(0, etcd=etcd, **config) as cluster, cluster.client(timeout=30) as kv:
        cluster.add_node("n0", **disk(tmp_path, "n0"))
        values = fill(kv, b"large", 2, 3 * MIB // 2) | fill(kv, b"k", 200, 32 * KIB, ttl=3600)
        values |= fill(kv, b"tiny", 500, 100)
        cluster.add_node("n1", memory_limit_bytes=32 * MIB)
        assert cluster["n0"].terminate() == 0
        assert lost(kv, values) == 0


def test_a_full_node_without_a_disk_keeps_its_values_and_is_sent_few_blocks(etcd, tmp_path):
    with Cluster(0, etcd=etcd, **SMALL) as cluster, cluster.client(timeout=30) as kv:
        cluster.add_node("n0", **disk(tmp_path, "n0"))
        values = fill(kv, b"k", 512, 128 * KIB)
        cluster["n0"].kill()  # Its memory is empty afterwards.
        cluster["n0"].start()
        wait_for(lambda: cluster["n0"].serves, "it is back")
        cluster.wait_settled()
        stored = sum(kv.batch_exists(list(values)))
        cluster.add_node("n1", wait=False)
        wait_for(lambda: cluster["n1"].serves, "it has joined")
        where = f"--cluster={cluster.name}", f"--etcd-endpoints={etcd.endpoints[0]}"
        done = CliRunner().invoke(app, ["drain", "n0", *where, "--force", "--json"])
        sender, receiver = figures(kv, "n0"), figures(kv, "n1")
        assert receiver["objects"] == 31
        assert not receiver["evicted_bytes_total"]
        assert sender["disk_read_bytes_total"] < 32 * MIB
        assert (done.exit_code, json.loads(done.stdout)["left_behind"]) == (1, stored - 31)


@pytest.mark.parametrize(
    ("count", "size", "options"),
    [
        (300, 32 * KIB, {"ttl": 3600}),
        (6, 3 * MIB // 2, {"write_once": True}),
        pytest.param(20_000, 100, {}, marks=pytest.mark.long),
    ],
)
def test_a_slow_disk_without_a_write_budget_keeps_moved_and_own_values(
    etcd, tmp_path, count, size, options
):
    slow = disk(tmp_path, "n1", disk_writes_per_day=1e-9, disk_write_bytes_per_s=4 * MIB)
    with Cluster(0, etcd=etcd, **SMALL) as cluster, cluster.client(timeout=30) as kv:
        cluster.add_node("n0", memory_limit_bytes=256 * MIB, weight=1)
        cluster.add_node("n1", **slow, weight=1)
        tags = {True: [], False: []}
        for bucket, tag in {ring.bucket_of(b"{%d}" % n, 8): b"{%d}" % n for n in range(99)}.items():
            tags[cluster.view().buckets[bucket].record.primary.node == "n1"].append(tag)
        values = fill(kv, tags[True][0], 48, 64 * KIB, waits=False)
        values |= fill(kv, tags[False][0], count, size, waits=False, **options)
        pinned = fill(kv, tags[False][1], 8, 64 * KIB, waits=False, hard_pin=True)
        assert cluster["n0"].terminate() == 0
        assert figures(kv, "n1")["hard_pinned_bytes"] >= 512 * KIB
        assert lost(kv, values | pinned) == 0


def test_the_blocks_of_a_full_host_fit_into_an_equal_empty_one(etcd):
    with Cluster(1, etcd=etcd, **SMALL) as cluster, cluster.client(timeout=30) as kv:
        keys = list(fill(kv, b"{a@host}", 200, 32 * KIB, waits=False))
        stored = figure(kv, "objects")
        cluster.add_node("new", wait=False, weight=0.001)
        wait_for(lambda: cluster["new"].serves, "it has joined")
        assert cluster["n0"].terminate() == 0
        assert sum(kv.batch_exists(keys)) == stored > 120


def test_a_join_leaves_a_bucket_whose_hard_pins_do_not_fit_and_a_drain_moves_it(etcd):
    config = SMALL | {"moves_max": 1}
    with Cluster(0, etcd=etcd, **config) as cluster, cluster.client(timeout=30) as kv:
        cluster.add_node("n0", memory_limit_bytes=64 * MIB, weight=0.001)
        pinned = fill(kv, b"{a}", 20, 32 * KIB, waits=False, hard_pin=True)
        pinned |= fill(kv, b"{a}z", 1, 128 * KIB, waits=False, hard_pin=True)
        # The planner cannot foresee this limit.
        limits = SMALL["limits"] | {"value_bytes_max": 64 * KIB}
        cluster.add_node("n1", wait=False, weight=1000, memory_limit_bytes=64 * MIB, limits=limits)
        cluster.wait(lambda: cluster["n0"].said("stays on this node"), "the copy is rejected")
        wait_for(lambda: figures(kv, "n1")["buckets_owned"] >= 6, "the other buckets move")
        wait_for(lambda: not figures(kv, "n1")["objects"], "the partial copy is freed")
        assert lost(kv, pinned) == 0
        assert cluster["n0"].log(1 << 20).count("WARNING") == 1
        assert cluster["n0"].terminate() == 1
        assert lost(kv, pinned) == 1


def test_a_drain_fills_the_gaps_that_a_join_has_left_on_a_disk(etcd, tmp_path):
    config = SMALL | {"bucket_count": 64}
    with Cluster(0, etcd=etcd, **config) as cluster, cluster.client(timeout=60) as kv:
        cluster.add_node("n0", **disk(tmp_path, "n0", disk_limit=32 * MIB))
        values = fill(kv, b"k", 700, 32 * KIB, ttl=3600)  # With a TTL, they are sent again.
        cluster.add_node("n1", **disk(tmp_path, "n1", disk_limit=32 * MIB))
        assert cluster["n1"].terminate() == 0
        assert sum(kv.batch_exists(list(values))) == len(values)


def test_a_bucket_that_returns_is_not_left_on_a_disk_smaller_than_the_memory(etcd, tmp_path):
    config = SMALL | {"memory_limit_bytes": 16 * MIB}
    with Cluster(0, etcd=etcd, **config) as cluster, cluster.client(timeout=30) as kv:
        cluster.add_node("n0", **disk(tmp_path, "n0", disk_limit=8 * MIB))
        values = fill(kv, b"k", 200, 32 * KIB)
        cluster.add_node("n1")
        assert cluster["n1"].terminate() == 0
        values |= fill(kv, b"more", 200, 32 * KIB)
        assert lost(kv, values) == 0


def test_a_restarted_backup_keeps_the_values_that_its_primary_has_only_on_disk(etcd, tmp_path):
    config = SMALL | {"replication_factor": 2, "on_stop": "keep", "bucket_count": 1}
    with Cluster(0, etcd=etcd, **config) as cluster, cluster.client(timeout=30) as kv:
        cluster.add_node("n0", **disk(tmp_path, "n0"))
        cluster.add_node("n1", wait=False, memory_limit_bytes=16 * MIB)
        cluster.wait_copied()
        values = fill(kv, b"k", 420, 32 * KIB, ttl=3600)
        assert cluster["n1"].terminate() == 0
        cluster["n1"].start()
        cluster.wait_copied()
        assert figures(kv, "n1")["objects"] == len(values)
