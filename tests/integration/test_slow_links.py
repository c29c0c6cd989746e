"""A timeout means silence: what crosses a slow link steadily crosses it once."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from clusters import Cluster
from flipping import PROXY, SlowProxy, value_of
from support import client_of, figure
from untimed import FOREVER_S

from p2pkv import DeadlineExceeded
from p2pkv.calls.operations import routing
from p2pkv.clock import SECOND_NS
from p2pkv.config import Limits
from p2pkv.etcd_server import EtcdCluster
from p2pkv.server.replicas.snapshots import ACK_TIMEOUT_NS
from p2pkv.testing.observer import lacking

MIB = 1 << 20
NODE_MESSAGE_BYTES = 8 * MIB


def add_behind(cluster: Cluster, proxy: SlowProxy, name: str) -> None:
    """Starts a node that others reach through the proxy."""
    cluster.add_node(name, wait=False, advertise=PROXY, insecure=True)
    record = cluster.wait(lambda: cluster.view().nodes.get(name), "it has registered")
    for endpoint in (*record.control, *record.data, *record.gossip, *record.replication):
        proxy.serve(int(endpoint.rpartition(":")[2]))


@pytest.fixture(scope="module")
def slow(etcd: EtcdCluster) -> Iterator[tuple[Cluster, SlowProxy]]:
    limits = {"message_bytes_max": NODE_MESSAGE_BYTES}
    with (
        SlowProxy() as proxy,
        Cluster(0, etcd=etcd, limits=limits) as cluster,
    ):
        add_behind(cluster, proxy, "n0")
        cluster.wait_settled()
        yield cluster, proxy


@pytest.mark.timed
@pytest.mark.parametrize(
    ("kind", "path"),
    [
        ("Client", "tcp"),
        ("AsyncClient", "zmq"),
        pytest.param("Client", "zmq", marks=pytest.mark.long),
        pytest.param("AsyncClient", "tcp", marks=pytest.mark.long),
    ],
)
def test_a_put_and_a_get_that_outlast_an_attempt_cross_the_link_once(
    slow: tuple[Cluster, SlowProxy], kind: str, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    (cluster, proxy), value = slow, value_of(8 * MIB)
    with client_of(kind, cluster, path=path, timeout_s=FOREVER_S) as kv:
        cluster.wait(lambda: kv.put("small", b"") and kv.get("small") == b"", "it serves")
        monkeypatch.setattr(routing, "WAIT_FIRST_NS", SECOND_NS // 2)
        proxy.bytes_per_s, proxy.slowed_bytes = 6 * MIB, 0
        assert kv.put(kind, value) == 1
        assert proxy.slowed_bytes < len(value) + MIB // 8
        proxy.slowed_bytes = 0
        assert kv.get(kind) == value
        assert proxy.slowed_bytes < len(value) + MIB // 8
        with pytest.raises(DeadlineExceeded):
            kv.get(kind, timeout=0.2)
    proxy.bytes_per_s = 0


@pytest.mark.timed
@pytest.mark.slow
@pytest.mark.parametrize("path", ["tcp", "zmq"])
def test_a_session_and_its_allocation_do_not_expire_during_a_slow_transfer(
    etcd: EtcdCluster, path: str
) -> None:
    """The value goes in pieces of 2 MiB, each of which takes longer than any deadline."""
    brief = dict.fromkeys(("session_ttl_s", "alloc_deadline_s"), 2.0)
    value, limits = value_of(8 * MIB + 1), Limits(message_bytes_max=8 * MIB)
    with SlowProxy() as proxy, Cluster(0, etcd=etcd, **brief) as cluster:
        add_behind(cluster, proxy, "n0")
        cluster.wait_settled()
        with cluster.client(path=path, limits=limits, timeout_s=FOREVER_S) as kv:
            cluster.wait(lambda: kv.put("small", b"") and kv.get("small") == b"", "it serves")
            proxy.bytes_per_s = 2 * MIB // 3
            with ThreadPoolExecutor(1) as pool:
                put = pool.submit(kv.put, "k", value)
                cluster.wait(lambda: proxy.slowed_bytes > 2 * MIB, "a piece has crossed slowly")
                proxy.bytes_per_s = 1000 * MIB
                assert put.result() == 1
            assert proxy.slowed_bytes < len(value) + MIB // 8
            assert kv.get("k") == value


@pytest.mark.long_unless("put-tcp", "get-zmq")
@pytest.mark.parametrize("path", ["tcp", "zmq"])
@pytest.mark.parametrize("kind", ["put", "get"])
def test_a_client_that_is_killed_amid_a_large_value_leaves_nothing_held(
    slow: tuple[Cluster, SlowProxy], kind: str, path: str
) -> None:
    cluster, proxy = slow
    program = (
        "import os, sys, p2pkv, p2pkv.config, p2pkv.calls.operations.large_values as large\n"
        "large._write_pieces = large._read_pieces = lambda *_: os._exit(7)\n"
        "limits = p2pkv.config.Limits(message_bytes_max=1 << 20)\n"
        "kv = p2pkv.Client(seeds=sys.argv[1], cluster=sys.argv[2], path=sys.argv[3],\n"
        "                  limits=limits, timeout=60)\n"
        "kv.exists('large')\n"
        "kv.put('large', bytes(2 << 20)) if sys.argv[4] == 'put' else kv.get('large')\n"
    )
    proxy.bytes_per_s = 0
    with cluster.client(path="tcp", timeout_s=FOREVER_S) as kv:
        kv.put("large", bytes(NODE_MESSAGE_BYTES + 1))
        seed = cluster.view().nodes["n0"].control[0]
        arguments = [seed, cluster.client_config().cluster, path, kind]
        assert subprocess.run([sys.executable, "-c", program, *arguments]).returncode == 7
        kv.delete_range("")
        cluster.wait(lambda: not figure(kv, "memory_used_bytes"), "the memory is free")


@pytest.mark.slow
def test_a_bucket_is_copied_over_a_link_on_which_one_piece_outlasts_its_timeout(
    etcd: EtcdCluster,
) -> None:
    value = value_of(MIB)
    with SlowProxy() as proxy, Cluster(1, etcd=etcd, replication_factor=2) as cluster:
        with cluster.client() as kv:
            kv.put("k", value)
        proxy.bytes_per_s = len(value) * SECOND_NS // (ACK_TIMEOUT_NS + 2 * SECOND_NS)
        add_behind(cluster, proxy, "n1")
        # wait_copied would also ask the nodes, and its answers would count at the proxy.
        cluster.wait(lambda: not lacking(cluster.view()), "every bucket has its copy")
        assert len(value) // 2 < proxy.slowed_bytes < len(value) + MIB // 8
