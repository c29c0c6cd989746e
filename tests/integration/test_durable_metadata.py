"""TTLs and pins of values on disk outlive crashes and failovers, and lost copies are reported."""

import pytest
from clusters import Cluster
from support import figure
from test_disk_tier import KIB, SMALL, fill, outlast_buffers, restart, start, wrong
from test_monitoring import run

from p2pkv.testing.waiting import wait_for

HOUR = 3600


def test_a_new_ttl_keeps_both_copies_on_disk_and_outlives_the_primary(etcd, tmp_path):
    with Cluster(0, etcd=etcd, replication_factor=2, **SMALL) as cluster:
        start(cluster, tmp_path, "n0", "n1")
        cluster.wait_copied()
        with cluster.client(timeout_s=30) as kv:
            values = fill(kv, b"k", 40, ttl=HOUR)
            fill(kv, b"newer")
            wait_for(lambda: figure(kv, "disk_written_total") == 2 * 340, "the backups have all")
            for number, key in enumerate(values):
                kv.expire(key, 2 * HOUR if number % 2 else 0.001)
                values[key] = values[key] if number % 2 else None
            assert (figure(kv, "disk_written_total"), figure(kv, "disk_loaded_total")) == (
                2 * 340,
                0,
            )
            cluster["n0"].kill()
            assert not wrong(kv, values)


def test_hard_pins_come_back_from_disk_without_a_read(etcd, tmp_path):
    with Cluster(0, etcd=etcd, **SMALL) as cluster:
        start(cluster, tmp_path, "n0")
        with cluster.client(timeout_s=30) as kv:
            pinned = fill(kv, b"pinned", 24, hard_pin=True)
            assert all(kv.unpin(list(pinned)[20:]))
            outlast_buffers(kv)
            restart(cluster, "n0")
            wait_for(lambda: figure(kv, "hard_pinned_bytes") > 20 * 32 * KIB, "they are pinned")
            assert figure(kv, "objects") == figure(kv, "disk_loaded_total") == 20
            assert not wrong(kv, pinned)
            assert figure(kv, "hard_pinned_bytes") == 20 * (32 * KIB + 64)


def is_warned(cluster):
    output = run(cluster, "status").stdout
    return "values on disk lack a copy" in " ".join(output.split()) and "all is well" not in output


@pytest.mark.parametrize("ttl", [None, HOUR])
def test_status_reports_values_on_disk_that_a_backup_lacks(etcd, tmp_path, ttl):
    options = {**SMALL, "replication_factor": 2, "compare_every_s": 0.05}
    with Cluster(0, etcd=etcd, **options) as cluster:
        start(cluster, tmp_path, "n0")
        cluster.add_node("n1")
        cluster.wait_copied()
        with cluster.client(timeout_s=30) as kv:
            keys = list(fill(kv, b"k", 400, ttl=ttl))
            wait_for(lambda: figure(kv, "copies_on_disk_missing") > 50, "the copies are missed")
            wait_for(lambda: is_warned(cluster), "the status warns")
            kv.batch_delete(keys)
            wait_for(lambda: not figure(kv, "copies_on_disk_missing"), "nothing is missed")


def test_a_backup_gets_the_values_on_disk_that_it_lacks(etcd, tmp_path):
    options = {**SMALL, "replication_factor": 2, "compare_every_s": 0.05}
    with Cluster(0, etcd=etcd, **options) as cluster:
        start(cluster, tmp_path, "n0")
        disk = {"disk_path": [str(tmp_path / "n1")], "disk_limit": 256 << 20}
        cluster.add_node("n1", disk_admission="second_use", **disk)
        cluster.wait_copied()
        with cluster.client(timeout_s=30) as kv:
            fill(kv, b"k", 400)
            wait_for(lambda: figure(kv, "copies_on_disk_repaired_total") > 50, "they are repaired")
