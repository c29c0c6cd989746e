"""Nodes and clients forget the nodes that have left, however many names there have been."""

import pytest
from clusters import Cluster
from containers import grown, item_counts

from p2pkv import NodeThread

REPLACED = 10
"""This is more than the buckets, so that no table by bucket counts as growing."""
BY_NAME = {
    # etcd keeps each name's boot number, since a missing one would mean that it was restored.
    "View.boots",
    "ClusterView._boots",
    "Provisional.absent_since",
    "EventLog._boots",
}
BOUNDED = {
    "Fencing._registrations",  # DEPARTED_MAX bounds these three.
    "Fencing._peers",
    "Fencing._query_order",
    "Router.failing_nodes",  # These two expire after FORGET_NS.
    "Router.failures",
    "RoutingTable.backups",  # It includes the copies of moves in progress.
    "TrafficFlow.durations",  # By kind of request.
    "EventLog._of_bucket",  # BUCKET_EVENTS_MAX bounds it.
    "UsageReport.buckets",  # These two have the last survey, by bucket and resource.
    "ReportedRoom._amounts",
}


@pytest.mark.slow
@pytest.mark.long_unless("2")
@pytest.mark.parametrize("copies", [1, 2])
def test_no_table_grows_with_the_names_of_former_nodes(etcd, copies):
    def replace(names):
        for name in names:
            node = cluster.add_node(name, wait=False)
            cluster.wait_settled(["first", "second", name])
            assert all(kv.batch_put(dict.fromkeys(map(str, range(64)), b"value")))
            assert node.terminate() == 0

    def counts():
        async def on_loop():
            return item_counts([first.node, kv])

        return first._call(on_loop)

    swim = {"preset": "lan", "suspicion_mult": 64, "dead_keep_s": 0.5}
    with (
        Cluster(0, etcd=etcd, replication_factor=copies, swim=swim, bucket_count=8) as cluster,
        NodeThread(cluster.node_config("first")) as first,
        cluster.client() as kv,
    ):
        cluster.add_node("second", wait=False)
        replace(["warm-up"])
        before, left = counts(), {}
        replace(f"host-{n}" for n in range(REPLACED))

        def has_forgotten():
            left.clear()
            left.update(grown(before, counts(), REPLACED - 1))
            return left.keys() <= BY_NAME | BOUNDED

        try:
            cluster.wait(has_forgotten, "the tables have shrunk")
        finally:
            assert not (others := {n: left[n] for n in left.keys() - BY_NAME - BOUNDED}), str(
                others
            )
        assert left.keys() >= BY_NAME
