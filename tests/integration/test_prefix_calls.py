"""Scans and range deletions in clusters with many buckets, with disks, and with a dead node."""

import json

import pytest
from clusters import Cluster
from support import figure
from typer.testing import CliRunner

from p2pkv.cli import app
from p2pkv.errors import Unreachable

KIB, MIB = 1 << 10, 1 << 20


def run(cluster, *arguments):
    endpoints = ",".join(cluster.etcd_config().endpoints)
    options = f"--cluster={cluster.name}", f"--etcd-endpoints={endpoints}"
    return CliRunner().invoke(app, [*arguments, *options])


def listed(kv, prefix):
    return sorted(key.decode() for key, _ in kv.scan_keys(prefix))


@pytest.mark.parametrize(("copies", "buckets"), [(1, 1024), (2, 128)])  # Copying them takes long.
def test_a_few_keys_cost_few_requests_however_many_buckets_there_are(etcd, copies, buckets):
    config = {"bucket_count": buckets, "replication_factor": copies}
    with Cluster(2, etcd=etcd, **config) as cluster, cluster.client() as kv:
        kv.batch_put({f"other/{i}": b"x" for i in range(5000)})

        def is_cheap():
            """A deletion visits the buckets that have just been copied."""
            before = figure(kv, "requests_scan_total") + figure(kv, "requests_delete_range_total")
            kv.batch_put(dict.fromkeys(["job/a", "job/b", "job/c"], b"x"))
            assert listed(kv, "job/") == ["job/a", "job/b", "job/c"]
            assert kv.delete_range("job/") == 3
            after = figure(kv, "requests_scan_total") + figure(kv, "requests_delete_range_total")
            return after - before <= 4

        cluster.wait(is_cheap, "one request to each node lists the keys, and one deletes them")
        assert len(listed(kv, "")) == 5000


def test_keys_that_are_only_on_disk_are_listed_and_deleted(etcd, tmp_path):
    disk = {"disk_path": [str(tmp_path)], "disk_limit": 64 * MIB, "disk_writes_per_day": 0}
    small = {"memory_limit_bytes": 2 * MIB, "limits": {"message_bytes_max": MIB}}
    with Cluster(1, etcd=etcd, **small, **disk) as cluster, cluster.client() as kv:
        keys = [f"job/{i}" for i in range(10)]
        for batch in [keys, *([f"other/{n}/{i}" for i in range(100)] for n in range(8))]:
            kv.batch_put(dict.fromkeys(batch, bytes(8 * KIB)))
            cluster.wait(lambda: not figure(kv, "disk_writes_waiting"), "all is written")
        assert figure(kv, "objects") < 400
        assert listed(kv, "job/") == keys
        kv.expire(keys[0], 3600)
        assert "job/0\t8192\t-\t60 min\n" in run(cluster, "scan", "--prefix=job/", "-l").stdout
        assert kv.delete_range("job/") == 10
        assert not any(kv.batch_exists(keys))
        assert len(listed(kv, "other/")) == 800


def test_a_scan_lists_the_keys_of_living_nodes_before_it_fails(etcd):
    with Cluster(3, etcd=etcd) as cluster, cluster.client() as kv:
        keys = [b"key/%d" % i for i in range(300)]
        kv.batch_put(dict.fromkeys(keys, b"x"))
        places = kv.locate(keys)
        dead = min(places, key=lambda place: place.bucket).member.node
        cluster[dead].kill()
        seen = []
        with pytest.raises(Unreachable, match=f"of the 64 buckets are missing, from node {dead}$"):
            seen.extend(key for key, _ in kv.scan_keys("key/", page=7, timeout=2))
        living = [key for key, at in zip(keys, places, strict=True) if at.member.node != dead]
        assert sorted(seen) == sorted(living)
        result = run(cluster, "scan", "--long", "--timeout=2")
        assert sorted(line.split()[0].encode() for line in result.stdout.splitlines()) == sorted(
            living
        )
        assert result.exit_code == 1
        assert f"missing, from node {dead}" in result.stderr
        result = run(cluster, "du", "--timeout=2", "--json")
        report = json.loads(result.stdout)
        assert (report["total"]["keys"], list(report["missing"])) == (len(living), [dead])
        assert result.exit_code == 1
        assert f"values of node {dead} are missing" in result.stderr
