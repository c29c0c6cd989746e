"""Clients whose packets to a node are dropped, and reads while nobody can take a node's place."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import pytest
from clusters import SOON_SLOW, Cluster
from support import KINDS, client_of

from p2pkv import Unreachable
from p2pkv.calls.drivers.blocking_driver import SocketDriver
from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.namespaces import Namespaces


def fill(cluster: Cluster, kv: Any, keys: list[str]) -> None:
    items = dict.fromkeys(keys, b"v")
    cluster.wait(lambda: min(kv.batch_put(items, write_once=True)) == 2, "two copies")
    assert kv.batch_get(keys) == [b"v"] * len(keys)


def test_backups_serve_write_once_values_when_a_node_dies_without_etcd() -> None:
    keys = [f"k{i}" for i in range(20)]
    with Cluster(2, replication_factor=2) as cluster, ExitStack() as stack:
        ways = [(kind, path) for kind in KINDS for path in ("auto", "tcp")]
        clients = [stack.enter_context(client_of(k, cluster, path=p)) for k, p in ways]
        for kv in clients:
            fill(cluster, kv, keys)
        clients[0].put(plain := cluster.key_of("n0"), b"may have changed")
        # A backup serves only what it knows to be committed, and hears that after the client does.
        cluster.wait(
            lambda: clients[0].stats()["n1@1"].figures["objects"] == len(keys) + 1,
            "the backup has not heard of the last commit",
        )
        cluster.etcd.stop()
        cluster["n0"].kill()
        with pytest.raises(Unreachable, match="n0@1: no connection"):
            clients[0].get(plain, timeout=1)  # meanwhile n1's grants lapse, too
        for kv in clients:
            assert kv.batch_exists(keys) == [True] * len(keys)
            assert kv.match_prefix(keys) == len(keys)
            assert [kv.get(key) for key in keys] == [b"v"] * len(keys)
            assert kv.batch_get(keys, zero_copy=True) == [b"v"] * len(keys)
        cluster["n1"].kill()


@pytest.mark.long
@pytest.mark.timed
@pytest.mark.slow
@pytest.mark.isolated
def test_clients_fail_over_from_a_node_whose_packets_are_dropped() -> None:
    with ExitStack() as stack:
        network = stack.enter_context(Namespaces())
        cluster = stack.enter_context(
            Cluster(0, host=network.etcd_address, replication_factor=2, **SOON_SLOW)
        )
        for name in "ab":
            address = network.add(name)
            prefix = network.prefix(name)
            cluster.add_node(name, wait=False, prefix=prefix, bind=address, insecure=True)
        cluster.wait_settled()
        key, a = cluster.key_of("a"), network.address("a")
        old, new = ([stack.enter_context(client_of(k, cluster)) for k in KINDS] for _ in range(2))
        for kv in old:
            fill(cluster, kv, [key])
        for kv in new:
            kv.get(cluster.key_of("b"))

        network.cut(network.client_address, a)
        for kv in new:
            with pytest.raises(Unreachable, match="its host does not respond"):
                kv.put(key, b"never sent", timeout=0.2)
        network.cut(a, network.etcd_address)
        network.cut(a, network.address("b"))
        with ThreadPoolExecutor() as pool:  # in less time than nodes give their connections
            puts = [pool.submit(kv.put, key, b"v", write_once=True, timeout=9) for kv in old]
            assert [kv.get(key) for kv in new] == [b"v", b"v"]
            assert [put.result() for put in puts] == [1, 1]
        cluster["a"].kill()


def test_clients_fail_over_when_another_cluster_reuses_a_dead_nodes_address(
    etcd: EtcdCluster,
) -> None:
    with ExitStack() as stack:
        cluster = stack.enter_context(Cluster(2, etcd=etcd, replication_factor=2))
        key, port = cluster.key_of("n0"), int(cluster.endpoint("n0").rpartition(":")[2])
        clients = [stack.enter_context(client_of(k, cluster, path="zmq")) for k in KINDS * 2]
        cluster.wait(lambda: all(kv.put(key, b"ours") == 2 for kv in clients), "two copies")
        cluster["n0"].kill()
        stack.enter_context(Cluster(1, etcd=etcd, control_port=port))
        for kv in clients:  # forget that the connection has ended, which makes one ask for the ring
            driver = getattr(kv, "_client", kv)._driver
            if isinstance(driver, SocketDriver):
                driver._channels.discard(driver._channels.take(1.0))
        assert [kv.get(key) for kv in clients[:2]] == [b"ours"] * 2
        assert [kv.put(key, b"new") for kv in clients[2:]] == [1] * 2
