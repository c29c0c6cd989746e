"""Buckets follow the load of real nodes."""

import time

import pytest
from clusters import PATIENT_ETCD, Cluster

from p2pkv.cluster.etcd.client import EtcdClient
from p2pkv.cluster.metadata import load_board
from p2pkv.cluster.metadata.authority import clusters
from p2pkv.cluster.metadata.load_reports import Factor, LoadReport
from p2pkv.config import MiB
from p2pkv.errors import AuthorityUnavailable
from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.etcd import enable_auth

ROUND_S = 0.15
VALUE = bytes(1024)


def standing_still(cluster, work, reached):
    """Works until that is reached, and no record has changed for three times the patience."""
    seen = [None]

    def still():
        until = time.monotonic() + 15 * ROUND_S
        while time.monotonic() < until:
            work()
            time.sleep(0.01)
        seen.append(cluster.view().buckets)
        return seen[-1] == seen[-2] and reached()

    cluster.wait(still, "buckets have moved and stand still")
    return seen[-1]


@pytest.mark.long
def test_a_node_with_a_slow_network_keeps_fewer_buckets_across_a_planner_change(etcd):
    values = {f"k{i}": VALUE for i in range(512)}
    with Cluster(0, etcd=etcd, balance_every_s=ROUND_S) as cluster:
        first = cluster.add_node(wait=False, weight=0)
        cluster.wait(lambda: cluster.view().planner, "n0 plans")
        # So slow that any machine overloads them.
        cluster.add_node(wait=False, network_bytes_per_s=30_000)
        cluster.add_node(wait=False, network_bytes_per_s=10_000)
        cluster.wait_settled(["n1", "n2"])
        assert not etcd.ctl("get", "--prefix", f"/p2pkv/{cluster.name}:load/")
        with cluster.client(path="tcp") as kv:
            kv.batch_put(values)

            def read():
                assert kv.batch_get(list(values)) == list(values.values())

            standing_still(cluster, read, lambda: 8 <= cluster.owned("n2") <= 24)

            def loads():
                return [node.load for node in kv.locate_prefix(list(values)).nodes.values()]

            cluster.wait(lambda: read() or loads() == [1, 1], "routers hear of the load")
            assert sum(s.figures["buckets_balanced_total"] for s in kv.stats().values()) >= 8
        assert not any(node.said("ignoring the invalid record") for node in cluster)
        first.terminate()
        cluster.wait(lambda: cluster.view().planner, "another one plans")
        standing_still(cluster, lambda: None, lambda: True)
        assert cluster.owned("n2") <= 25


def test_an_evicting_node_gives_buckets_to_a_node_with_free_capacity(etcd, tmp_path):
    keys = (f"k{i}" for i in range(1 << 30))
    with Cluster(1, etcd=etcd, balance_every_s=ROUND_S, memory_limit_bytes=2 * MiB) as cluster:
        cluster.add_node(disk_path=[str(tmp_path)], disk_limit=256 * MiB)
        with cluster.client() as kv:

            def relieved():
                kv.batch_put({next(keys): VALUE for _ in range(128)})
                return cluster.owned("n0") < 20

            cluster.wait(relieved, "the small node has fewer buckets")


async def test_the_load_board_limits_etcd_history_and_ignores_malformed_records(monkeypatch):
    monkeypatch.setattr(load_board, "HISTORY_MAX", 10)
    report = LoadReport(buckets=(4, 4), work=5, speed=10)
    with EtcdCluster(1) as etcd:
        async with EtcdClient(etcd.config(**PATIENT_ETCD)) as client:
            lease = await client.grant(60)
            board = load_board.LoadBoard(client, "c", lambda: lease.id)
            await board.publish("a", report)
            await client.revoke(lease.id)
            assert await board.reports() == {}

            await board.keep_factors("ours", {"a": Factor(1, 0.5, 2)})
            assert await board.factors("ours") == {"a": (1, 0.5, 2)}
            assert await board.factors("another") == {}
            for value in (
                b"",
                b"\xff",
                b'{"work": -1}',
                b'{"ours": {"a": [1, 0, 0]}, "speed": ""}',
            ):
                for name in (b"factors", b"nodes/b"):
                    last = await client.put(b"/p2pkv/c:load/" + name, value)
                assert await board.factors("ours") == await board.reports() == {}
            assert await clusters(etcd.config(**PATIENT_ETCD)) == []

            lease = await client.grant(60)
            await board.publish("a", report)
            assert await board.reports() == {"a": report}
            with pytest.raises(AuthorityUnavailable, match="auto-compaction"):
                await board.publish("a", LoadReport())
            assert await board.reports() == {}
            await client.compact(last)
            await board.publish("a", report)
            assert await board.reports() == {"a": report}


async def test_a_load_board_permission_error_names_the_needed_prefix_and_logs_no_outage(caplog):
    report = LoadReport(buckets=(4, 4), work=5, speed=10)
    with EtcdCluster(1) as etcd:
        enable_auth(etcd, "u", "secret", "/p2pkv/c/")
        async with EtcdClient(etcd.config(user="u", password="secret", **PATIENT_ETCD)) as client:
            client.endure()
            board = load_board.LoadBoard(client, "c", lambda: 0)
            for call in board.publish("a", report), board.reports(), board.factors("ours"):
                with pytest.raises(AuthorityUnavailable, match="readwrite on the prefix /p2pkv/,"):
                    await call
            assert "permission denied" not in caplog.text
            grant = "role", "grant-permission", "u", "readwrite", "/p2pkv/", "--prefix=true"
            etcd.ctl(*grant, user="root:secret")
            await board.publish("a", report)
            assert await board.reports() == {"a": report}
