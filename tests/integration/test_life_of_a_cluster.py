"""One full cluster goes through a kill, a drain and a restart. This is the quick tier's cluster."""

import pytest
from clusters import Cluster
from seeds import new_random
from support import KINDS, client_of, figure

KIB, MIB = 1 << 10, 1 << 20


@pytest.mark.quick
def test_values_outlive_a_kill_a_drain_and_a_restart(etcd):
    config = {"replication_factor": 2, "on_stop": "keep", "rebuild_delay_s": 0.1}
    with (
        Cluster(3, etcd=etcd, bucket_count=16, memory_limit_bytes=8 * MIB, **config) as cluster,
        client_of(KINDS[0], cluster) as near,
        client_of(KINDS[1], cluster, path="tcp") as far,
    ):
        chance, values = new_random(), {}

        def use():
            """Reads all that has to be there, and then replaces some of it."""
            for kv in near, far:
                assert kv.batch_get(list(values)) == list(values.values())
                new = {f"k{chance.randrange(32)}": chance.randbytes(20 * KIB) for _ in range(8)}
                assert min(kv.batch_put(new, hard_pin=True)) >= 1
                values.update(new)

        def settle(*names):
            cluster.wait_settled(names)
            cluster.wait_copied()
            use()

        for number in range(256):
            near.put(f"filler{number}", bytes(64 * KIB))
        assert figure(near, "objects_evicted_total") > 0
        use()

        cluster["n0"].kill()
        use()
        cluster["n0"].start()
        settle("n0", "n1", "n2")

        near.drain("n1")
        cluster.wait(lambda: not holds_copies(cluster, "n1"), "n1 has given everything away")
        cluster["n1"].kill()
        cluster["n1"].expire()
        settle("n0", "n2")

        for name in "n0", "n2":
            assert cluster[name].terminate() == 0
            assert cluster[name].kept_memory.exists()
            use()
            cluster[name].start()
            settle("n0", "n2")


def holds_copies(cluster, name):
    records = [found.record for found in cluster.view().buckets.values()]
    return any(member.node == name for record in records for member in record.in_sync)
