"""etcd is killed, paused, refuses, and has odd records while the cluster is used: no call fails."""

from __future__ import annotations

import json
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from signal import Signals
from typing import Any

import pytest
from clusters import SOON_EXPIRY, SOON_FENCE, Cluster
from seeds import new_seed
from support import Traffic, figure
from typer.testing import CliRunner

from p2pkv import Client, Unreachable
from p2pkv.cli import app
from p2pkv.errors import ConfigError
from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.etcd import enable_auth, survives_kills
from p2pkv.testing.waiting import wait_for


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """On an etcd of its own."""
    with Cluster(3, **SOON_FENCE, **SOON_EXPIRY) as cluster:
        yield cluster


def past_the_fence(cluster: Cluster, traffic: Traffic) -> None:
    """Until no node has had contact with etcd for twice the time that it may serve alone."""
    limit = 2 * SOON_FENCE["fence_after_s"]

    def all_without() -> bool:
        stats = kv.stats().values()
        return len(stats) == 3 and all(s.figures["etcd_contact_age_s"] > limit for s in stats)

    with Client(seeds=traffic.endpoints, cluster=cluster.name) as kv:
        wait_for(all_without, "no node has contact with etcd")
        assert all(s.labels["serving"] == "true" for s in kv.stats().values())


@pytest.mark.timed
@pytest.mark.skipif(not survives_kills(), reason="this etcd loses data when it is killed")
def test_etcd_is_killed_and_started_again_under_traffic(cluster: Cluster) -> None:
    seed = new_seed()
    with Traffic(cluster, seed) as traffic:
        cluster.etcd.members[0].kill()
        past_the_fence(cluster, traffic)
        traffic.go_on()
        cluster.etcd.members[0].restart()
        cluster.wait_settled()
        traffic.go_on()
        cluster.add_node()
        traffic.go_on()
        with cluster.client() as kv:
            assert figure(kv, "buckets_taken_away_total") == 0


@pytest.mark.long
@pytest.mark.timed
def test_etcd_is_paused_and_goes_on_under_traffic(cluster: Cluster) -> None:
    seed = new_seed()
    with Traffic(cluster, seed) as traffic:
        cluster.etcd.members[0].pause()
        past_the_fence(cluster, traffic)
        traffic.go_on()
        cluster.etcd.members[0].resume()
        cluster.wait_settled()
        traffic.go_on()
        with cluster.client() as kv:
            assert figure(kv, "buckets_taken_away_total") == 0


@pytest.mark.long
@pytest.mark.timed
@pytest.mark.skipif(not survives_kills(), reason="this etcd loses data when it is killed")
def test_etcd_restarts_while_a_node_joins_under_traffic(cluster: Cluster) -> None:
    """A bucket whose hand-over is being written just then waits for etcd; no call fails for it."""
    seed = new_seed()
    with Traffic(cluster, seed) as traffic:
        cluster.add_node(wait=False)
        cluster.wait(lambda: cluster.owned("n3") > 0, "the first buckets have moved")
        cluster.etcd.members[0].restart()
        cluster.wait_settled()
        traffic.go_on()


@pytest.mark.timed
def test_a_new_client_finds_the_cluster_by_seeds_while_etcd_is_unavailable(
    cluster: Cluster,
) -> None:
    endpoint = cluster.endpoint("n0")
    with cluster.client() as kv:
        kv.put("a", b"1")
    cluster.etcd.members[0].pause()
    with Client(seeds=[endpoint], cluster=cluster.name) as kv:
        assert kv.get("a") == b"1"
        assert kv.put("b", b"2") == 1
    with (
        cluster.client(timeout=1.5) as kv,
        pytest.raises(Unreachable, match="cannot fetch the ring"),
    ):
        kv.get("a")
    cluster.etcd.members[0].resume()
    with cluster.client() as kv:
        assert kv.batch_get(["a", "b"]) == [b"1", b"2"]


def test_sigterm_stops_a_node_while_etcd_is_unavailable() -> None:
    with Cluster(1, drain_timeout_s=1.0) as cluster:
        cluster.etcd.members[0].pause()
        assert cluster["n0"].terminate() == 0
        assert cluster["n0"].arenas == []
        cluster.etcd.members[0].resume()


# -- etcd answers, and refuses


def demand_users(etcd: EtcdCluster) -> Callable[[], object]:
    enable_auth(etcd, "store", "secret", "/p2pkv/")
    return lambda: etcd.ctl("auth", "disable", user="root:secret")


def fill(etcd: EtcdCluster) -> Callable[[], object]:
    """Until etcd raises its alarm: it answers reads, and takes nothing any more."""
    text = "x" * 60_000
    while "NOSPACE" not in etcd.ctl("alarm", "list"):
        with suppress(ConfigError):
            etcd.ctl("put", "ballast", text)

    def free() -> None:
        revision = json.loads(etcd.ctl("get", "ballast", "--write-out=json"))["header"]["revision"]
        etcd.ctl("compact", str(revision))
        etcd.ctl("defrag", "--cluster")
        etcd.ctl("alarm", "disarm")

    return free


@pytest.mark.long
@pytest.mark.timed
@pytest.mark.parametrize("refuse", [demand_users, fill])
@pytest.mark.slow
def test_nodes_keep_serving_while_etcd_rejects_requests_and_log_outage_and_recovery(
    refuse: Callable[[EtcdCluster], Callable[[], object]],
) -> None:
    quota = "--quota-backend-bytes=2000000"
    with (
        EtcdCluster(extra_arguments=[quota]) as etcd,
        Cluster(2, etcd=etcd, **SOON_FENCE, **SOON_EXPIRY) as cluster,
        cluster.client() as kv,
    ):
        keys = [f"k{i}" for i in range(50)]
        kv.batch_put([(key, b"1") for key in keys])
        allow = refuse(etcd)
        for node in cluster:
            cluster.wait(lambda n=node: n.said("unavailable to this node"), "it is told")
        time.sleep(2 * SOON_FENCE["fence_after_s"])
        assert kv.batch_get(keys) == [b"1"] * 50
        allow()
        for node in cluster:
            cluster.wait(lambda n=node: n.said("etcd is available again"), "its end is told")
            assert node.log(1 << 20).count("unavailable to this node") <= 2
        cluster.add_node()
        assert kv.batch_get(keys) == [b"1"] * 50


@pytest.mark.slow
def test_status_warns_while_etcd_is_over_its_quota() -> None:
    with (
        EtcdCluster(extra_arguments=["--quota-backend-bytes=500000"]) as etcd,
        Cluster(1, etcd=etcd, bucket_count=8) as cluster,
    ):

        def status() -> str:
            where = [f"--cluster={cluster.name}", f"--seeds={cluster.endpoint('n0')}"]
            return CliRunner().invoke(app, ["status", *where]).stdout

        free = fill(etcd)
        cluster.wait(lambda: "etcd is over its quota" in status(), "status warns")
        assert "all is well" not in status()
        free()
        cluster.wait(lambda: "all is well" in status(), "the warning ends")


@pytest.mark.slow
def test_malformed_etcd_records_crash_no_node() -> None:
    with Cluster(2, replication_factor=2) as cluster, cluster.client() as kv:
        etcd, base = cluster.etcd, f"/p2pkv/{cluster.name}/"
        kv.put("a", b"1")

        def read(key: str) -> Any:
            return json.loads(etcd.ctl("get", base + key, "--print-value-only"))

        meta, bucket, node = read("meta"), read("buckets/5"), read("nodes/n0")
        ghost = {"control": ["tcp://some.host:1"], "gossip": ["x"], "replication": ["tcp://a b:c"]}
        odd: list[tuple[str, Any]] = [
            ("meta", meta | {"bucket_count": 2 * meta["bucket_count"]}),
            ("meta", "no parameters"),
            ("boots/ghost", 10**30),
            ("boots/n0", "no number"),
            ("planner", {"no": "member"}),
            ("nodes/ghost", node | ghost),
            ("nodes/ghost", node | {"boot": 10**30}),
            ("nodes/ghost", node | {"weight": -1}),
            ("buckets/500", bucket),
            ("buckets/5", bucket | {"epoch": 10**30}),
            ("buckets/5", bucket | {"assigned": []}),
            ("buckets/5", bucket | {"in_sync": [*bucket["in_sync"], ["ghost", 1]]}),
            ("what/is/this", 1),
        ]
        for key, value in odd:
            etcd.ctl("put", base + key, json.dumps(value))
            time.sleep(0.7)
            assert all(n.running for n in cluster), (key, value)
        etcd.ctl("del", base + "meta")
        time.sleep(0.7)
        assert all(n.running for n in cluster)
        assert kv.get("a") == b"1"


def test_a_draining_node_waits_for_a_peer_whose_etcd_session_expired() -> None:
    with Cluster(2) as cluster, cluster.client() as kv:
        keys = [f"k{i}" for i in range(100)]
        kv.batch_put([(key, b"1") for key in keys])
        cluster["n1"].pause()
        cluster["n1"].expire()
        cluster["n0"].send(Signals.SIGTERM)
        cluster.wait(lambda: cluster["n0"].said("waiting for n1@1"), "n0 waits")
        assert cluster["n0"].running
        cluster["n1"].resume()
        assert cluster["n0"].wait() == 0
        assert cluster["n0"].drained
        assert kv.batch_get(keys) == [b"1"] * 100


def test_a_stopping_node_does_not_wait_for_peers_that_shut_down_gracefully(
    etcd: EtcdCluster,
) -> None:
    with Cluster(2, etcd=etcd) as cluster:
        cluster["n1"].send(Signals.SIGINT)
        assert cluster["n1"].wait() == 0
        assert cluster["n0"].terminate() == 0


def test_a_first_start_without_etcd_names_the_endpoint_in_time() -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{closed.getsockname()[1]}"
        with Cluster(0, etcd=EtcdCluster()) as cluster:
            etcd = {"endpoints": (url,), "total_timeout_s": 1.5}
            node = cluster.add_node(wait=False, etcd=etcd)
            assert node.wait() == 4
            assert node.said(f"{url}: ")
            assert node.said("Connection refused")
