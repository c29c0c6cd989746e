"""A timeout means silence: what crosses a slow link steadily crosses it once."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from flipping import PROXY, SlowProxy, value_of
from support import KINDS, client_of
from untimed import FOREVER_S

from p2pkv import DeadlineExceeded
from p2pkv.clock import SECOND_NS
from p2pkv.etcd_server import EtcdCluster
from p2pkv.operations import routing
from p2pkv.replicas.snapshots import ACK_TIMEOUT_NS
from p2pkv.testing.cluster import Cluster
from p2pkv.testing.observer import lacking

MIB = 1 << 20
PATIENT = {"slow_s": 20.0, "fence_after_s": 50.0, "reset_after_s": 60.0}


def add_behind(cluster: Cluster, proxy: SlowProxy, name: str) -> None:
    """Starts a node that others reach through the proxy."""
    cluster.add_node(name, wait=False, advertise=PROXY, insecure=True)
    record = cluster.wait(lambda: cluster.view().nodes.get(name), "it has registered")
    for endpoint in (*record.control, *record.data, *record.gossip, *record.replication):
        proxy.serve(int(endpoint.rpartition(":")[2]))


@pytest.fixture(scope="module")
def slow(etcd: EtcdCluster) -> Iterator[tuple[Cluster, SlowProxy]]:
    with SlowProxy() as proxy, Cluster(0, etcd=etcd, **PATIENT) as cluster:
        add_behind(cluster, proxy, "n0")
        cluster.wait_settled()
        yield cluster, proxy


@pytest.mark.parametrize("path", ["tcp", "zmq"])
@pytest.mark.parametrize("kind", KINDS)
def test_a_put_and_a_get_that_outlast_an_attempt_cross_the_link_once(
    slow: tuple[Cluster, SlowProxy], kind: str, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    (cluster, proxy), value = slow, value_of(8 * MIB)
    with client_of(kind, cluster, path=path, timeout_s=FOREVER_S) as kv:
        cluster.wait(lambda: kv.put("small", b"") and kv.get("small") == b"", "it serves")
        monkeypatch.setattr(routing, "PATIENCE_FIRST_NS", SECOND_NS // 2)
        proxy.bytes_per_s, proxy.slowed_bytes = 6 * MIB, 0
        assert kv.put(kind, value) == 1
        assert proxy.slowed_bytes < len(value) + MIB // 8
        proxy.slowed_bytes = 0
        assert kv.get(kind) == value
        assert proxy.slowed_bytes < len(value) + MIB // 8
        with pytest.raises(DeadlineExceeded):
            kv.get(kind, timeout=0.2)
    proxy.bytes_per_s = 0


@pytest.mark.slow
def test_a_bucket_is_copied_over_a_link_on_which_one_piece_outlasts_its_timeout(
    etcd: EtcdCluster,
) -> None:
    value = value_of(MIB)
    with SlowProxy() as proxy, Cluster(1, etcd=etcd, replication_factor=2, **PATIENT) as cluster:
        with cluster.client() as kv:
            kv.put("k", value)
        proxy.bytes_per_s = len(value) * SECOND_NS // (ACK_TIMEOUT_NS + 2 * SECOND_NS)
        add_behind(cluster, proxy, "n1")
        cluster.wait(lambda: not lacking(cluster.view()), "every bucket has its copy")
        assert len(value) // 2 < proxy.slowed_bytes < len(value) + MIB // 8
