"""What a node says of its settings when it joins."""

import msgspec
import pytest

from p2pkv.cluster.metadata import joining
from p2pkv.cluster.metadata.records import Meta, NodeRecord, View
from p2pkv.config import NodeConfig, load

META = Meta(bucket_count=8, hash_scheme="h", cluster_id="f", replication_factor=3, min_in_sync=2)


def warnings(environ, **view):
    config = load(NodeConfig, {}, environ=environ)
    return list(joining.warnings(config, View(meta=META, **view)))


def test_the_cluster_id_is_stored_under_the_name_that_earlier_releases_read():
    assert msgspec.to_builtins(META)["fingerprint"] == META.cluster_id


def test_defaults_that_differ_from_the_cluster_are_no_reason_to_warn():
    assert warnings({}) == []


def test_a_replication_factor_that_differs_from_the_clusters_causes_a_warning():
    environ = {"P2PKV_REPLICATION_FACTOR": "3"}
    assert warnings(environ) == []
    assert warnings(environ, copies=2) == [
        "replication_factor = 3 (from P2PKV_REPLICATION_FACTOR) has no effect: the cluster uses 2; "
        "`p2pkv replicas 3` changes that"
    ]


@pytest.mark.parametrize(
    ("environ", "words"),
    [
        ({"P2PKV_MIN_IN_SYNC": "1"}, "the cluster uses 2"),
        ({"P2PKV_ETCD__ENDPOINTS": "http://etcd-1:2379"}, "etcd at http://etcd-1:2379 seems"),
        ({"P2PKV_ADVERTISE": "192.0.2.1"}, "listens on 127.0.0.1 only"),
    ],
)
def test_a_setting_that_cannot_work_causes_a_warning(environ, words):
    (warning,) = warnings(environ)
    assert words in warning


def test_a_loopback_address_with_a_node_on_another_host_causes_a_warning():
    nodes = {"b": NodeRecord(boot=1, control=("tcp://127.0.0.1:7400",), host="another-host")}
    (warning,) = warnings({}, nodes=nodes)
    assert "node b seems to be on another host" in warning
    assert warnings({"P2PKV_HOST": "a-label"}, nodes=nodes) == []
