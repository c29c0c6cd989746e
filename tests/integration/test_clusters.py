"""What keeps clusters apart and nodes in their place, and what a node leaves behind."""

from __future__ import annotations

import json
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from clusters import Cluster
from support import KINDS, client_of, configured, embedded_node
from typer.testing import CliRunner

from p2pkv import Client, ClientConfig, ClusterMismatch, NodeConfig, NodeThread
from p2pkv.cli import app
from p2pkv.commands import measure, survey
from p2pkv.config import config_sources
from p2pkv.etcd_server import EtcdCluster
from p2pkv.host import SHM_DIRECTORY
from p2pkv.testing.waiting import wait_for


@pytest.fixture(scope="module")
def cluster(etcd: EtcdCluster) -> Iterator[Cluster]:
    with Cluster(1, etcd=etcd) as cluster:
        yield cluster


def test_two_clusters_on_one_etcd_do_not_see_each_other(
    cluster: Cluster, etcd: EtcdCluster
) -> None:
    """Not even with nodes of the same names."""
    with Cluster(1, etcd=etcd) as other, cluster.client() as a, other.client() as b:
        a.put("key", b"a")
        assert b.get("key") is None
        b.put("key", b"b")
        assert (a.get("key"), b.get("key")) == (b"a", b"b")
        assert list(a.stats()) == list(b.stats()) == ["n0@1"]
        assert b.delete_range("") == 1
        assert a.get("key") == b"a"


@pytest.mark.parametrize("kind", KINDS)
def test_a_client_of_another_cluster_is_refused_by_a_node(cluster: Cluster, kind: str) -> None:
    config = ClientConfig(seeds=(cluster.endpoint("n0"),), cluster="another", timeout_s=10.0)
    with configured(kind, config) as kv, pytest.raises(ClusterMismatch, match="not 'another'"):
        kv.get("a")


def test_a_node_with_another_bucket_count_is_refused(cluster: Cluster) -> None:
    node = cluster.add_node("other", wait=False, bucket_count=128)
    assert node.wait() == 2
    assert node.said("ClusterMismatch")
    assert node.said("bucket_count = 64")
    assert node.said("128")
    assert node.arenas == []


def without_bucket_count(cluster: Cluster, new_bucket_count: int) -> NodeThread:
    given = config_sources.given(cluster.node_config("late", new_bucket_count=new_bucket_count))
    del given["bucket_count"]
    return NodeThread(config_sources.convert(NodeConfig, given))


def wait_until_shared(cluster: Cluster) -> None:
    """Waits until 64 buckets are assigned to n0 and the late node, and uses them all."""

    def is_shared() -> bool:
        owners = [found.record.assigned[0] for found in cluster.view().buckets.values()]
        return len(owners) == 64 and min(map(owners.count, ("late", "n0"))) >= 28

    wait_for(is_shared, "both nodes have about half of the buckets")
    values = {f"key-{n}": b"%d" % n for n in range(500)}
    with cluster.client(timeout=30) as kv:
        kv.batch_put(values)
        assert kv.batch_get(list(values)) == list(values.values())


def test_a_node_without_a_bucket_count_adopts_its_clusters(etcd: EtcdCluster) -> None:
    with Cluster(1, etcd=etcd) as cluster, without_bucket_count(cluster, 256):
        wait_until_shared(cluster)


@pytest.mark.long
@pytest.mark.parametrize("count", [16, 256])
def test_a_cluster_keeps_its_buckets_if_a_new_node_finds_etcd_empty(
    etcd: EtcdCluster, count: int
) -> None:
    with Cluster(1, etcd=etcd, rebuild_delay_s=0.1) as cluster:
        cluster["n0"].pause()
        etcd.ctl("del", "--prefix", f"/p2pkv/{cluster.name}/")
        with without_bucket_count(cluster, count):
            wait_for(lambda: len(cluster.view().buckets) == count, "it has made its own cluster")
            cluster["n0"].resume()
            wait_until_shared(cluster)
            wait_for(lambda: cluster.view().boots["late"] == 2, "it has joined anew")
            by_nodes = ClientConfig(seeds=(cluster.endpoint("late"),), cluster=cluster.name)
            view = survey.observe(by_nodes).view
            assert view is not None
            assert len(view.buckets) == 64


def test_a_second_process_with_the_same_node_id_is_refused(cluster: Cluster) -> None:
    with cluster.client() as kv:
        kv.put("kept", b"1")
        second = cluster.add_node("n0", wait=False)
        assert second.wait() == 2
        assert second.said("NodeIdInUse")
        assert second.said("'n0'")
        assert second.arenas == []
        assert kv.get("kept") == b"1"
        assert list(kv.stats()) == ["n0@1"]


def refused(cluster: Cluster, name: str, message: str, **changes: Any) -> None:
    """A node with these values does not start, says why, and leaves nothing behind."""
    node = cluster.add_node(name, wait=False, **changes)
    assert node.wait() == 2
    assert node.said("ConfigError")
    assert node.said(message)
    assert node.arenas == []
    assert set(cluster.view().nodes) == {"n0"}


def test_a_node_with_more_memory_than_there_is_is_refused(cluster: Cluster) -> None:
    refused(cluster, "large", f"memory_limit_bytes = {1 << 60}", memory_limit_bytes=1 << 60)


def test_a_node_with_inconsistent_timeouts_is_refused(cluster: Cluster) -> None:
    refused(cluster, "hasty", "peer_contact_s = 1.9", peer_contact_s=1.9)


def test_a_node_whose_port_is_taken_is_refused(cluster: Cluster) -> None:
    port = int(cluster.endpoint("n0").rpartition(":")[2])
    refused(cluster, "taken", f"port {port}", control_port=port)


def test_a_crash_in_native_code_says_where_in_the_log(etcd: EtcdCluster) -> None:
    with Cluster(1, etcd=etcd) as cluster:
        cluster["n0"].send(signal.SIGSEGV)
        assert cluster["n0"].wait() == -signal.SIGSEGV
        log = cluster["n0"].log(1 << 20)  # Python 3.14 adds a long stack of C functions.
        assert "Fatal Python error: Segmentation fault" in log
        assert f"ended with {-signal.SIGSEGV}" in log


def test_a_clean_stop_leaves_nothing_in_shared_memory(etcd: EtcdCluster) -> None:
    with Cluster(1, etcd=etcd) as cluster:
        assert len(cluster["n0"].arenas) == 1
        cluster["n0"].terminate()
        assert cluster["n0"].arenas == []


def test_a_starting_node_removes_the_shared_memory_of_a_killed_node(
    etcd: EtcdCluster,
) -> None:
    with Cluster(1, etcd=etcd) as cluster:
        killed = cluster["n0"]
        (arena,) = killed.arenas  # After the kill, any cluster on this host may remove it.
        killed.kill()
        cluster.add_node("n1", wait=False)
        cluster.wait(lambda: not arena.exists(), "the next node has removed it")


@pytest.mark.long_unless("Client")
@pytest.mark.parametrize("kind", KINDS)
def test_calls_rebalancing_and_seeds_work_over_ipv6(kind: str) -> None:
    with Cluster(2, host="::1") as cluster, client_of(kind, cluster) as kv:
        assert cluster.endpoint("n0").startswith("tcp://[::1]:")
        values = {f"k{i}": b"%d" % i * 1000 for i in range(200)}
        kv.batch_put(values)
        assert kv.batch_get(list(values)) == list(values.values())
        assert len(list(kv.scan("k"))) == 200
        cluster.add_node()
        assert kv.batch_get(list(values)) == list(values.values())
        with Client(seeds=cluster.endpoint("n2"), cluster=cluster.name) as seeded:
            assert seeded.get("k7") == values["k7"]
        assert kv.delete_range("") == 200


def test_an_embedded_node_leaves_nothing_behind(etcd: EtcdCluster) -> None:
    with Cluster(0, etcd=etcd) as cluster:
        with embedded_node(cluster, "embedded-once") as (node, loop):
            cluster.wait_settled(["embedded-once"])
            assert loop.run(node.client().put("a", b"1")) == 1
        assert not list(Path(SHM_DIRECTORY).glob("p2pkv-embedded-once-*"))
        assert cluster.view().nodes == {}


@pytest.mark.long
def test_doctor_measures_only_a_sample_of_the_nodes(
    etcd: EtcdCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(measure, "NODES_MAX", 2)
    with Cluster(3, etcd=etcd) as cluster:
        place = [f"--seeds={cluster.endpoint('n0')}", f"--cluster={cluster.name}", "--timeout=60"]
        said = json.loads(CliRunner().invoke(app, ["doctor", "--json", *place]).stdout)
    assert len({way["node"] for way in said["paths"] if way["get_bytes_per_s"]}) == 2
    assert sum(check["check"].startswith("node ") for check in said["checks"]) == 3
