"""Values in use outlive a node in a cluster whose memory and disks have turned over many times."""

from __future__ import annotations

import time
from functools import partial
from itertools import count
from pathlib import Path

import pytest
from support import figure

from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.cluster import Cluster
from p2pkv.testing.observer import lacking

KIB, MIB = 1 << 10, 1 << 20
VALUE = bytes(16 * KIB)
MEMORY, DISK = 4 * MIB, 16 * MIB


@pytest.mark.slow
@pytest.mark.parametrize("disks", [False, True])
def test_values_in_use_outlive_their_primary(
    etcd: EtcdCluster, tmp_path: Path, disks: bool
) -> None:
    settings = {"memory_limit_bytes": MEMORY, "limits": {"message_bytes_max": MIB}}
    with Cluster(0, etcd=etcd, replication_factor=2, bucket_count=8, **settings) as cluster:
        for name in ("n0", "n1"):
            disk = {"disk_path": [str(tmp_path / name)], "disk_limit": DISK} if disks else {}
            cluster.add_node(name, wait=False, disk_writes_per_day=0, **disk)
        cluster.wait_settled()
        cluster.wait(lambda: not lacking(cluster.view()), "every bucket has its copies")
        with cluster.client(timeout=30.0) as near, cluster.client(path="tcp") as far:
            lookups = [partial(kv.match_prefix, prefetch=True) for kv in (near, far)]
            ways = [near.batch_get, far.batch_get, *lookups]
            keys = [cluster.key_of("n0", i) for i in range(8 * len(ways))]
            near.batch_put(dict.fromkeys(keys, VALUE), write_once=True)
            numbers = count()

            def use() -> None:
                for at, way in enumerate(ways):
                    way(keys[at :: len(ways)])

            for _ in range(2 * DISK // (16 * len(VALUE))):
                near.batch_put({f"once/{next(numbers)}": VALUE for _ in range(16)})
                use()
                time.sleep(0.02)  # paces the load, so that a turnover is longer than a sweep

            def told_anew() -> bool:
                use()
                return figure(near, "copies_uses_told_total") >= told + 3 * len(keys)

            told = figure(near, "copies_uses_told_total")
            cluster.wait(told_anew, "the backup has heard of the last reads")
            assert near.get("once/0") is None
            assert near.batch_get(keys) == [VALUE] * len(keys)
            assert figure(near, "copies_in_use_missing") == 0
            cluster["n0"].kill()
            assert near.batch_get(keys) == [VALUE] * len(keys)
