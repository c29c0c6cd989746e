"""What status, top and the status page say about transports, and about nodes that are starting."""

import asyncio
import json
from contextlib import closing

import pytest
from clusters import Cluster
from onduty import Browser, get, urls
from support import embedded_node
from test_large_copies import OWN_MEMORY, _why_not
from typer.testing import CliRunner

from p2pkv.cli import app
from p2pkv.cluster.planning.elected_planner import ElectedPlanner
from p2pkv.config import MiB
from p2pkv.server.monitoring import observation
from p2pkv.transport.rdma import routes, ucx_library

needs_ucx = pytest.mark.skipif(not ucx_library.available(), reason="there is no UCX")
SMALL = {"bucket_count": 8, "memory_limit_bytes": 16 * MiB}


@pytest.fixture(autouse=True)
def environment(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv("UCX_TLS", "tcp")
    monkeypatch.setenv("UCX_NET_DEVICES", "lo")
    monkeypatch.setattr(routes, "_all", {})


def run(cluster, *arguments):
    where = [f"--cluster={cluster.name}", f"--etcd-endpoints={cluster.etcd.endpoints[0]}"]
    result = CliRunner().invoke(app, [*arguments, *where], catch_exceptions=False)
    assert result.exit_code == 0
    return result.stdout


def status(cluster):
    return json.loads(run(cluster, "status", "--json"))


def test_a_cluster_without_rdma_shows_its_transports_and_is_well(etcd):
    with Cluster(1, etcd=etcd, ucx="off", **SMALL) as cluster:
        with cluster.client(path="zmq") as kv:
            kv.put("key", bytes(MiB))
        with cluster.client(path="tcp") as kv:
            cluster.wait(
                lambda: kv.get("key") and "tcp" in status(cluster)["transports"]["bytes"],
                "a get takes the data connection",
            )
        shown, text = status(cluster), run(cluster, "status")
    (node,) = shown["nodes"]
    assert (node["transport"], node["tcp_fallback"]) == ("tcp", False)
    assert node["bytes_by_transport"] == shown["transports"]["bytes"]
    assert set(node["bytes_by_transport"]) == {"zmq", "tcp"}
    assert not shown["findings"]
    assert "all is well" in text
    assert "transport: TCP between hosts; gets and puts" in text


@needs_ucx
def test_the_bytes_of_ucx_are_shown_as_such(etcd):
    with Cluster(1, etcd=etcd, ucx="on", **SMALL) as cluster, cluster.client(path="ucx") as kv:
        kv.put("key", bytes(MiB))
        kv.get("key")
        shown = status(cluster)
    assert (shown["health"], shown["nodes"][0]["transport"]) == ("ok", "ucx")
    assert shown["transports"]["bytes"] == {"ucx": 2 * MiB}
    assert "100.0% by UCX without RDMA" in shown["transports"]["message"]


@pytest.fixture
def cut_off(etcd, monkeypatch):
    """Two nodes, as on different hosts, whose UCX has no transport in common."""
    if why := _why_not():
        pytest.skip(why)
    with Cluster(1, etcd=etcd, ucx="on", replication_factor=2, **SMALL) as cluster:
        monkeypatch.setenv("UCX_TLS", "sm")
        monkeypatch.setenv("UCX_MM_ERROR_HANDLING", "y")
        cluster.add_node(prefix=OWN_MEMORY)
        cluster.wait_copied()
        with cluster.client(path="tcp") as kv:
            assert set(kv.batch_put({f"{i}": bytes(1 << 18) for i in range(16)})) == {2}

        def warn_of_both():
            return [f["topic"] for f in status(cluster)["findings"]] == ["rdma", "rdma"]

        cluster.wait(warn_of_both, "both nodes report their fallbacks")
        yield cluster


@needs_ucx
def test_routes_that_are_down_are_a_warning(cut_off):
    shown = status(cut_off)
    assert shown["health"] == "warning"
    assert [node["tcp_fallback"] for node in shown["nodes"]] == [True, True]
    assert set(shown["transports"]["replicated_bytes"]) == {"tcp"}
    for text in run(cut_off, "status"), run(cut_off, "top", "--once"):
        assert "all is well" not in text
        assert "warning: RDMA from n0 to n1 is down" in text
        assert "replication so far 100.0% by TCP" in text
    assert "p2pkv_rdma_routes_down 1" in get(urls(cut_off)["n0"], "/metrics")[1]


@needs_ucx
def test_the_page_shows_a_fallback(cut_off, tmp_path):
    with closing(Browser(tmp_path)) as browser:
        browser.call("Page.navigate", url=urls(cut_off)["n0"])
        cut_off.wait(lambda: browser.text("#nodes").count("TCP fallback") == 2, "both are marked")
        assert "RDMA from n0 to n1 is down" in browser.text("#headline")
        assert "100.0% by TCP" in browser.text("#transports")
        assert not browser.errors


def test_nodes_are_starting_until_their_buckets_are_overdue(etcd, monkeypatch):
    monkeypatch.setattr(observation, "STARTING_S", 3600)
    monkeypatch.setattr(ElectedPlanner, "run", lambda _: asyncio.Event().wait())
    with Cluster(0, etcd=etcd, **SMALL) as cluster, embedded_node(cluster, "n0"):
        assert "warning: n0 is starting, and 8 buckets have no primary" in run(cluster, "status")
        shown = status(cluster)
        assert (shown["health"], shown["nodes"][0]["state"]) == ("warning", "starting")
        monkeypatch.setattr(observation, "STARTING_S", shown["nodes"][0]["uptime_s"])
        assert "error: 8 buckets have no primary" in run(cluster, "status")
