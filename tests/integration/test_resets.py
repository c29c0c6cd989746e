"""Buckets of one copy start again after histories in which no running node saw their node leave."""

from __future__ import annotations

import asyncio
import time
from signal import Signals

import pytest
from clusters import SOON_FENCE, Cluster

from p2pkv.cluster.etcd.client import delete
from p2pkv.cluster.metadata.authority import EtcdAuthority
from p2pkv.cluster.metadata.provisional import has_provisional_records
from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.etcd import empty
from p2pkv.types import Member

pytestmark = pytest.mark.timed

SOON = SOON_FENCE | {"reset_after_s": 2.5, "bucket_count": 8}
KEYS = [f"key {i}" for i in range(50)]


def recorded_voters(cluster: Cluster, name: str) -> frozenset[str] | None:
    async def read() -> frozenset[str] | None:
        async with EtcdAuthority(cluster.etcd_config(), cluster.name) as authority:
            view = await authority.load()
            await authority.voters.check_access(name)
            return await authority.voters.read(Member(name, view.boots[name]))

    return asyncio.run(read())


def assert_served_without(cluster: Cluster, name: str) -> None:
    cluster.wait(lambda: not cluster.owned(name), "its buckets have started again")
    with cluster.client() as kv:
        assert kv.batch_put(dict.fromkeys(KEYS, b"new")) == [1] * len(KEYS)


def test_buckets_of_a_host_that_stays_down_after_a_power_failure_are_reset(
    etcd: EtcdCluster,
) -> None:
    with Cluster(3, etcd=etcd, **SOON) as cluster:
        voters = {"n0", "n1", "n2"}
        cluster.wait(lambda: recorded_voters(cluster, "n0") == voters, "it has recorded its voters")
        for node in cluster:
            node.kill()
        cluster["n0"].expire()
        cluster["n1"].start()
        cluster["n2"].start()
        assert_served_without(cluster, "n0")


def test_buckets_of_a_node_that_dies_while_etcd_loses_its_data_are_reset() -> None:
    with Cluster(3, **SOON) as cluster:
        cluster.etcd.members[0].kill()
        cluster["n0"].kill()
        empty(cluster.etcd)
        cluster.wait(lambda: len(cluster.view().buckets) == 8, "the records are written back")
        assert_served_without(cluster, "n0")


@pytest.mark.long
def test_restored_buckets_of_a_dead_node_without_a_voter_record_are_reset() -> None:
    async def delete_record() -> None:
        async with EtcdAuthority(cluster.etcd_config(), cluster.name) as authority:
            await authority._client.txn([], [delete(authority.voters.prefix + b"n0")])

    def is_ratified() -> bool:
        view = cluster.view()
        return len(view.buckets) == 8 and not has_provisional_records(view)

    with Cluster(3, **SOON) as cluster:
        empty(cluster.etcd)
        cluster.wait(lambda: is_ratified() and cluster.owned("n0"), "the records are ratified")
        for node in cluster:
            node.kill()
        asyncio.run(delete_record())
        cluster["n0"].expire()
        cluster["n1"].start()
        cluster["n2"].start()
        assert_served_without(cluster, "n0")


def test_a_new_node_replaces_the_only_node_after_its_graceful_shutdown(
    etcd: EtcdCluster,
) -> None:
    with Cluster(1, etcd=etcd, **SOON) as cluster:
        cluster["n0"].send(Signals.SIGINT)
        cluster["n0"].wait()
        cluster.add_node(wait=False)
        assert_served_without(cluster, "n0")


@pytest.mark.long
def test_buckets_of_a_dead_node_are_reset_even_if_gossip_never_reported_it(
    etcd: EtcdCluster,
) -> None:
    """So it is in a cluster's first second. The node is the planner, and the oldest."""
    rarely = {"probe_interval_s": 600, "gossip_interval_s": 600, "push_pull_interval_s": 600}
    with Cluster(1, etcd=etcd, swim=rarely, **SOON) as cluster:
        cluster.add_node(wait=False)
        cluster.add_node()
        voters = {"n0", "n1", "n2"}
        cluster.wait(lambda: recorded_voters(cluster, "n0") == voters, "it has recorded its voters")
        cluster["n0"].kill()
        cluster["n0"].expire()
        assert_served_without(cluster, "n0")


@pytest.mark.long
def test_a_planner_failover_does_not_restart_the_reset_timeout(etcd: EtcdCluster) -> None:
    """If it did, it would give up the dead node and the last planner at the same time."""
    with Cluster(4, etcd=etcd, **SOON | {"reset_after_s": 8.0}) as cluster:
        planner = cluster.view().planner.node
        dead = "n3" if planner != "n3" else "n2"
        cluster[planner].kill()  # Its session keeps the office until it expires.
        cluster[dead].kill()
        cluster[dead].expire()
        time.sleep(8.0)
        cluster[planner].expire()

        def owners_without_the_dead() -> set[str]:
            owners = {found.record.primary.node for found in cluster.view().buckets.values()}
            return set() if dead in owners else owners

        assert planner in cluster.wait(owners_without_the_dead, "its buckets have started again")
