"""A firewall closes one port of a node, while etcd and all other connections go on."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator

import pytest
from clusters import SOON_SLOW, Cluster

from p2pkv.cluster.metadata.records import holders
from p2pkv.transport.stream import parse_endpoint
from p2pkv.types import NodeId

pytestmark = [pytest.mark.timed, pytest.mark.isolated]


def nft(commands: str) -> None:
    subprocess.run(["nft", commands], check=True)


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    nft("add table ip wall; add chain ip wall input { type filter hook input priority 0; }")
    try:
        with Cluster(3, replication_factor=2, **SOON_SLOW) as cluster:
            yield cluster
    finally:
        nft("delete table ip wall")


@pytest.mark.long_unless("replication")
@pytest.mark.parametrize("way", ["data", "replication"])
def test_a_node_with_a_blocked_port_loses_its_replicas_and_its_death_loses_no_value(
    cluster: Cluster, way: str
) -> None:
    values = {f"k{i}": b"%d" % i for i in range(200)}
    with cluster.client() as kv:
        cluster.wait(lambda: set(kv.batch_put(values)) == {2}, "two copies of everything")
    _, port = parse_endpoint(getattr(cluster.view().nodes[NodeId("n0")], way)[0])
    nft(f"add rule ip wall input tcp dport {port} drop")
    cluster.wait(lambda: all(m.node != "n0" for m in holders(cluster.view())), "n0 holds nothing")
    cluster.wait(lambda: cluster["n0"].said("this node is cut off"), "n0 says why")
    cluster["n0"].kill()
    with cluster.client() as kv:
        assert kv.batch_get(list(values)) == list(values.values())
