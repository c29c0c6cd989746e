"""Nodes with full memory that restart, or come back late, and clients that outlive them."""

import random
from signal import Signals

import pytest
from clusters import SOON_FENCE, Cluster
from support import figure

KIB, MIB = 1 << 10, 1 << 20
KEEPING = {"on_stop": "keep", "bucket_count": 8, "memory_limit_bytes": 4 * MIB}


def fill(kv, count, prefix="k", **options):
    values = {f"{prefix}{i}": random.randbytes(32 * KIB) for i in range(count)}
    for key, value in values.items():
        kv.put(key, value, **options)
    return values


def present(kv, values):
    """Returns the keys that are found, which must have their values."""
    found = dict(zip(values, kv.batch_get(list(values)), strict=True))
    wrong = [key for key, value in found.items() if value not in (None, values[key])]
    assert not wrong
    return {key for key, value in found.items() if value is not None}


def settle(cluster):
    cluster.wait_settled()
    cluster.wait_copied()


def test_a_full_node_keeps_its_values_and_its_clients_their_views():
    with Cluster(1, **KEEPING) as cluster, cluster.client(timeout=60) as kv:
        node, values = cluster["n0"], fill(kv, 200)
        before = present(kv, values)
        assert 0 < len(before) < len(values)
        with kv.get("k199", zero_copy=True) as view:
            assert node.terminate() == 0
            assert node.kept_memory.exists()
            node.start(memory_limit_bytes=5 * MIB)
            assert len(before - present(kv, values)) <= 1  # The viewed value is copied.
            assert figure(kv, "memory_lent_bytes") >= 32 * KIB
            kv.delete("k199")
            newer = fill(kv, 400, "newer")
            assert present(kv, newer)
            is_whole = bytes(view) == values["k199"]
            assert is_whole
        del view
        cluster.wait(lambda: figure(kv, "memory_lent_bytes") == 0, "the lent memory is used again")
        # The node opens its index to readers in a periodic chore, and answers by itself until then.
        cluster.wait(
            lambda: present(kv, newer) and figure(kv, "index_hits_total"),
            "the client reads the index of the new process",
        )

        assert node.terminate() == 0
        node.start()
        assert present(kv, fill(kv, 20, "newest"))  # A node that begins full evicts for them.

        node.kill()
        node.start()
        assert not present(kv, newer)


def test_a_start_that_fails_costs_no_value():
    with Cluster(1, **KEEPING) as cluster, cluster.client(timeout=60) as kv:
        node, values = cluster["n0"], fill(kv, 20)
        node.terminate()
        node.start(control_port=int(cluster.etcd.endpoints[0].rpartition(":")[2]))
        assert node.wait() != 0
        node.start(control_port=0)
        assert present(kv, values) == values.keys()


def test_a_restarted_replica_receives_only_the_writes_that_it_missed():
    config = KEEPING | {"replication_factor": 2, "memory_limit_bytes": 16 * MIB}
    with Cluster(2, **config) as cluster, cluster.client(timeout=60) as kv:
        values = fill(kv, 60) | fill(kv, 20, "timed", ttl=3600)
        cluster.wait(lambda: figure(kv, "objects") == 2 * len(values), "both have committed all")
        cluster["n0"].terminate()
        sent = lambda: kv.stats()["n1@1"].figures["buckets_copied_bytes_total"]  # noqa: E731
        values |= fill(kv, 5)
        kv.delete("k10")
        before = sent()
        cluster["n0"].start()
        settle(cluster)
        cluster.wait(lambda: sent() - before >= 5 * 32 * KIB, "the copies are counted")
        assert sent() - before == 5 * 32 * KIB
        cluster["n1"].kill()
        assert present(kv, values) == values.keys() - {"k10"}


@pytest.mark.long_unless("memory")
@pytest.mark.timed
@pytest.mark.parametrize("place", ["memory", "disk"])
def test_a_node_that_rejoins_late_serves_only_its_unchanged_write_once_values(place, tmp_path):
    """A third node joins with it, so that the plan wants some of the buckets elsewhere."""
    with Cluster(0, **KEEPING, **SOON_FENCE, restart_timeout_s=1, reset_after_s=2.5) as cluster:

        def add(name):
            disk = {"disk_path": [str(tmp_path / name)], "disk_limit": 64 * MIB}
            return cluster.add_node(name, wait=False, **disk if place == "disk" else {})

        away, _ = add("n0"), add("n1")
        settle(cluster)
        with cluster.client(timeout=60) as kv:
            deleted, replaced, plain = (cluster.key_of("n0", i) for i in range(3))
            values = fill(kv, 60, write_once=True)
            kv.batch_put({deleted: b"old", replaced: b"old"}, write_once=True)
            kv.put(plain, b"old")
            cluster.wait(lambda: not figure(kv, "disk_writes_waiting"), "all is written")
            away.send(Signals.SIGINT)
            away.wait()
            if place == "disk":
                away.kept_memory.unlink()  # as by a reboot
            cluster.wait(lambda: not cluster.owned("n0"), "the buckets have started anew")
            assert present(kv, values) < values.keys()
            kv.delete(deleted)
            kv.put(replaced, b"new", ttl=0.001)
            add("n2")
            away.start()
            cluster.wait(lambda: present(kv, values) == values.keys(), "all values are back")
            settle(cluster)
            assert present(kv, values) == values.keys()
            assert kv.batch_get([deleted, replaced, plain]) == [None] * 3


def test_a_returning_primary_keeps_the_write_once_values_that_its_backup_lacks():
    """The backup has less memory, so it has evicted some of them."""
    with Cluster(0, replication_factor=2, **KEEPING) as cluster:
        large = cluster.add_node(wait=False, memory_limit_bytes=16 * MIB)
        cluster.add_node(wait=False, memory_limit_bytes=2 * MIB)
        settle(cluster)
        with cluster.client(timeout=60, read="primary") as kv:
            keys = [cluster.key_of("n0", index) for index in range(100)]
            values = {key: random.randbytes(32 * KIB) for key in keys}
            for key, value in values.items():
                kv.put(key, value, write_once=True)
            large.terminate()
            assert present(kv, values) < values.keys()
            kv.delete(keys[0])
            large.start()
            settle(cluster)
            cluster.wait(lambda: len(present(kv, values)) >= 99, "the values are back")
            assert kv.get(keys[0]) is None
