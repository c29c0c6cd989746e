"""A node that cannot reach etcd learns from its peers how the tenants have changed."""

from contextlib import ExitStack
from functools import partial

import pytest
from clusters import SOON_FENCE, Cluster
from flipping import PROXY, FlippingProxy
from keyside import NEW, key_file

from p2pkv import Client
from p2pkv.errors import P2PKVError
from p2pkv.protocol import tenants

pytestmark = pytest.mark.timed


@pytest.mark.parametrize("copies", [2, pytest.param(1, marks=pytest.mark.long)])
def test_a_fenced_node_rejects_revoked_keys_and_serves_other_tenants(etcd, tmp_path, copies):
    config = {"key_file": key_file(tmp_path / "key", NEW), "replication_factor": copies}
    port = int(etcd.endpoints[0].rpartition(":")[2])
    with ExitStack() as stack:
        restored_link = stack.enter_context(FlippingProxy())
        cluster = stack.enter_context(Cluster(0, etcd=etcd, bucket_count=8, **config, **SOON_FENCE))
        with FlippingProxy() as link:
            link.serve(port)
            cluster.add_node(wait=False)
            cluster.add_node(etcd={"endpoints": [f"http://{PROXY}:{port}"]})
            cluster.wait_copied()
            admin, seeds = stack.enter_context(cluster.client()), [cluster.endpoint("n1")]
            users = {}
            for name in "removed", "rotated", "other":
                file = str(cluster.add_tenant(name))
                kv = Client(seeds=seeds, cluster=cluster.name, key_file=file, timeout=60)
                stack.enter_context(kv).exists("key")
                key = next(k for k in map(str, range(99)) if kv.locate([k])[0].member.node == "n1")
                kv.put(key, b"old", write_once=copies == 1)
                users[name] = kv, key

        def label(name):
            return next(s.labels[name] for s in admin.stats().values() if s.member.node == "n1")

        if copies == 1:
            cluster.expire("n1")
        cluster.wait(lambda: label("serving") == "false", "the node is fenced")
        assert [kv.get(key) for kv, key in users.values()] == [b"old"] * 3

        cluster.change_tenants(partial(tenants.without, name="removed"))
        rotate = partial(tenants.changed, name="rotated", **tenants.accepting(5))
        record = cluster.change_tenants(rotate)
        cluster.wait(lambda: label("tenants_version") == str(record.version), "the node follows")
        for kv, key in users["removed"], users["rotated"]:
            for call in partial(kv.get, key), partial(kv.put, key, b"new"):
                with pytest.raises(P2PKVError):
                    call(timeout=1)
        kv, key = users["other"]
        assert kv.get(key) == b"old"
        if copies == 2:
            kv.put(key, b"new")
        assert label("serving") == "false"

        # The watch now replays records that are older than the node's.
        restored_link.serve(port)
        cluster.wait(lambda: label("serving") == "true", "the node has etcd again")
        assert (cluster.view().tenants, label("tenants_version")) == (record, str(record.version))
