"""Hard-pinned values keep their pins when their buckets move, also beyond the quota."""

import pytest
from clusters import Cluster

from p2pkv.config import MiB
from p2pkv.errors import QuotaExceeded

VALUE = bytes((64 << 10) - 64)


def figures(kv, name):
    return [stats.figures[name] for stats in kv.stats().values()]


def pin(kv, count):
    """Returns the keys that the quotas have accepted."""
    keys = []
    for key in map("pinned-{}".format, range(count)):
        try:
            kv.put(key, VALUE, hard_pin=True)
            keys.append(key)
        except QuotaExceeded:
            pass
    return keys


@pytest.mark.long_unless("keep")
@pytest.mark.parametrize("on_stop", ["keep", "drain"])
def test_a_rolling_restart_with_two_copies_keeps_every_pin(etcd, on_stop):
    options = {"replication_factor": 2, "memory_limit_bytes": 32 * MiB, "on_stop": on_stop}
    with Cluster(3, etcd=etcd, **options) as cluster, cluster.client(timeout_s=30) as kv:
        cluster.wait_copied()
        keys = pin(kv, 150)  # This is 78 % of the quotas.
        assert len(keys) > 130
        for node in cluster:
            assert node.terminate() == 0
            node.start()
            cluster.wait(lambda node=node: node.serves, "the node serves")
            cluster.wait_copied()
        assert kv.batch_get(keys) == [VALUE] * len(keys)
        pinned = 2 * len(keys) * (64 << 10)
        cluster.wait(lambda: sum(figures(kv, "hard_pinned_bytes")) == pinned, "two pins each")
        assert figures(kv, "hard_pins_softened_total") == [0] * 3


def test_a_backup_without_room_for_pins_is_reported_until_they_are_deleted(etcd):
    options = {"replication_factor": 2, "memory_limit_bytes": 64 * MiB}
    with Cluster(1, etcd=etcd, **options) as cluster, cluster.client(timeout_s=30) as kv:
        keys = pin(kv, 224)
        cluster.add_node("small", wait=False, memory_limit_bytes=16 * MiB, weight=1.0)

        def reported():
            return sum(figures(kv, "buckets_lacking_pins")), sum(figures(kv, "hard_pins_softened"))

        cluster.wait(lambda: reported()[0] and reported()[1] == 32, "the lack is reported")
        assert sum(kv.batch_exists(keys)) == 224
        kv.batch_delete(keys[:100])
        cluster.wait(lambda: reported() == (0, 0), "the pins are restored")
        cluster.wait_copied()
        assert figures(kv, "hard_pinned_bytes") == [124 * (64 << 10)] * 2
