"""Nodes that stop in order to come back: no call fails, and no bucket is placed elsewhere."""

from __future__ import annotations

import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from clusters import Cluster
from onduty import get, urls
from seeds import new_seed
from support import KINDS, Traffic, client_of, embedded_node, figure
from typer.testing import CliRunner

from p2pkv.cli import app
from p2pkv.etcd_server import EtcdCluster


def test_no_call_fails_in_a_rolling_restart_with_two_copies(etcd: EtcdCluster) -> None:
    with (
        Cluster(2, etcd=etcd, replication_factor=2, on_stop="keep") as cluster,
        Traffic(cluster, new_seed(), copies=(1, 2)) as traffic,
    ):

        def assigned():
            return {b: found.record.assigned for b, found in cluster.view().buckets.items()}

        before = assigned()
        for node in cluster:  # The second one stops while the first is still catching up.
            assert node.terminate() == 0
            assert node.said('"restarting":true')
            assert cluster.owned(node.name) == 0
            traffic.go_on(20)
            node.start()
            cluster.wait(lambda node=node: node.serves, "the node serves")
        url = urls(cluster)["n1"]
        cluster.wait(lambda: get(url, "/ready")[0] == 200, "the node is ready")
        for found in cluster.view().buckets.values():
            assert (len(found.record.in_sync), found.record.generation) == (2, 1)
        cluster.wait(lambda: assigned() == before, "the buckets are back in their places")


def test_calls_wait_for_the_only_node_and_find_it_on_other_ports(
    etcd: EtcdCluster, tmp_path: Path
) -> None:
    with (
        Cluster(1, etcd=etcd, on_stop="keep") as cluster,
        client_of(KINDS[0], cluster, timeout_s=60) as blocking,
        client_of(KINDS[1], cluster, timeout_s=60) as asynchronous,
        ThreadPoolExecutor() as threads,
    ):
        clients = blocking, asynchronous
        assert [kv.put("k", b"old") for kv in clients] == [1, 1]
        cluster["n0"].send(signal.SIGINT)
        assert cluster["n0"].wait() == 0
        calls = [threads.submit(kv.put, "k", b"new") for kv in clients]

        where = [f"--etcd-endpoints={etcd.endpoints[0]}", f"--cluster={cluster.name}"]
        shown = (
            CliRunner(env={"XDG_STATE_HOME": str(tmp_path)}).invoke(app, ["status", *where]).stdout
        )
        assert "n0 is restarting, and the cluster will wait for another" in shown
        assert "64 waiting for a restart" in shown
        assert "error" not in shown

        cluster["n0"].start()
        assert [call.result() for call in calls] == [1, 1]
        assert figure(blocking, "buckets_reset_total") == 0


def test_a_draining_node_announces_no_restart(etcd: EtcdCluster) -> None:
    with Cluster(0, etcd=etcd, on_stop="keep") as cluster:
        with embedded_node(cluster, "n0") as (node, loop):
            assert node.comes_back
            loop.run(node.drain(0.1))
            assert not loop.run(node.prepare_restart())
            assert not node.comes_back
        assert not cluster.view().restarts
