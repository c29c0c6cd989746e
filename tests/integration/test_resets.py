"""Buckets of one copy start again after histories in which no running node saw their node leave."""

from __future__ import annotations

import asyncio
from signal import Signals

import pytest
from clusters import SOON_FENCE, Cluster

from p2pkv.etcd_server import EtcdCluster
from p2pkv.placement.authority import EtcdAuthority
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


def test_the_keys_of_a_host_that_stays_away_after_a_power_cut_are_served(etcd: EtcdCluster) -> None:
    with Cluster(3, etcd=etcd, **SOON) as cluster:
        voters = {"n0", "n1", "n2"}
        cluster.wait(lambda: recorded_voters(cluster, "n0") == voters, "it has recorded its voters")
        for node in cluster:
            node.kill()
        cluster["n0"].expire()
        cluster["n1"].start()
        cluster["n2"].start()
        assert_served_without(cluster, "n0")


def test_the_keys_of_a_node_that_dies_while_etcd_loses_its_data_are_served() -> None:
    with Cluster(3, **SOON) as cluster:
        cluster.etcd.members[0].kill()
        cluster["n0"].kill()
        empty(cluster.etcd)
        cluster.wait(lambda: len(cluster.view().buckets) == 8, "the records are written back")
        assert_served_without(cluster, "n0")


def test_a_node_with_another_name_succeeds_the_only_one_if_that_has_stopped_in_order(
    etcd: EtcdCluster,
) -> None:
    with Cluster(1, etcd=etcd, **SOON) as cluster:
        cluster["n0"].send(Signals.SIGINT)
        cluster["n0"].wait()
        cluster.add_node(wait=False)
        assert_served_without(cluster, "n0")
