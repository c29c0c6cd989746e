"""Which peers may share a cluster, and what later releases may add to messages and records."""

import asyncio
import json
import socket

import msgspec
import pytest
from clusters import Cluster
from support import RawPeer

from p2pkv import ConfigError, Node
from p2pkv.cluster.etcd.client import EtcdClient
from p2pkv.cluster.metadata import records
from p2pkv.cluster.metadata.records import NodeRecord, NodeSizing, View
from p2pkv.cluster.planning.weights import specs
from p2pkv.protocol import versions, wire
from p2pkv.protocol.wire import PREFIX, VERSION, Fault, Kind

RECORD = NodeRecord(
    boot=1, control=("c",), gossip=("g",), kernel="7", sizing=NodeSizing(is_automatic=True)
)


def stored(*sizing, control="c"):
    """Returns a node's record as the releases up to 0.12 write it."""
    gossip = ["g", *map(json.dumps, sizing)]
    return json.dumps({"boot": 1, "control": [control], "gossip": gossip, "public_key": "7"})


def test_a_record_is_read_in_todays_form_and_in_that_of_0_12():
    assert NodeRecord.decode(RECORD.encode()) == RECORD
    record = NodeRecord.decode(stored({"is_automatic": True, "rule": 2, "protocol": 2}))
    assert record == msgspec.structs.replace(RECORD, protocol=2)
    assert not record.is_too_old


@pytest.mark.parametrize(
    "sizing",
    [(), ({"is_automatic": True},), ({"is_automatic": True, "rule": 2},)],
    ids=["0.9", "0.10", "0.11"],
)
def test_an_older_node_gets_no_buckets(sizing):
    old = NodeRecord.decode(stored(*sizing))
    meta = records.Meta(bucket_count=8, hash_scheme="h", cluster_id="f", replication_factor=1)
    weights = specs(View(meta=meta, nodes={"old": old, "new": RECORD}))
    assert (old.is_too_old, weights["old"].weight, weights["new"].weight > 0) == (True, 0, True)


def test_no_record_rejects_unknown_fields():
    kinds = [kind for kind in vars(records).values() if isinstance(kind, msgspec.StructMeta)]
    assert len(kinds) > 5
    assert not [kind for kind in kinds if kind.__struct_config__.forbid_unknown_fields]
    assert NodeRecord.decode(json.dumps(json.loads(RECORD.encode()) | {"later": 1})) == RECORD


def test_a_node_serves_a_later_release_that_sends_further_fields(etcd):
    with Cluster(1, etcd=etcd) as cluster, cluster.client() as kv:
        (stats,) = kv.stats().values()
        with RawPeer(stats.labels["endpoint"], cluster.name, hello=False) as peer:
            hello = [*msgspec.to_builtins(wire.Hello(cluster.name)), *[None, 0, "later"] * 3]
            fields = len(wire.Hello.__struct_fields__)
            hello[:fields] = msgspec.structs.astuple(wire.Hello(cluster.name))
            head = PREFIX.pack(VERSION, Kind.HELLO, (versions.CURRENT + 1) << 8, 0, 0)
            peer.send(head + msgspec.msgpack.encode(hello))
            assert peer.receive()[0].body.abilities.protocol == versions.CURRENT


def test_a_node_refuses_a_peer_whose_number_is_too_low(etcd, monkeypatch):
    monkeypatch.setattr(versions, "OLDEST", versions.CURRENT)

    async def hello():
        config = Cluster(0, etcd=etcd).node_config("n")
        async with Node(config) as node:
            (stats,) = (await node.client().stats()).values()
            return await asyncio.to_thread(refusal, stats.labels["endpoint"], config.cluster)

    def refusal(endpoint, name):
        with RawPeer(endpoint, name, hello=False) as peer:
            peer.send(
                wire.encode(Kind.HELLO, 0, 0, wire.Hello(name), flags=(versions.CURRENT - 1) << 8)
            )
            return peer.receive()[0].body

    answer = asyncio.run(hello())
    assert (answer.fault, "upgrade" in answer.message) == (Fault.VERSION, True)


async def test_a_node_joins_only_once_an_older_node_has_stopped(etcd):
    config = Cluster(0, etcd=etcd).node_config("new")
    async with Node(config):
        pass
    with socket.create_server(("127.0.0.1", 0)) as old:
        record = stored(control=f"tcp://127.0.0.1:{old.getsockname()[1]}")
        async with EtcdClient(config.etcd) as client:
            await client.put(f"/p2pkv/{config.cluster}/nodes/old".encode(), record.encode())
        with pytest.raises(ConfigError, match=r"the node old runs .* to 0\.12 first"):
            await Node(config).start()
    async with Node(config):
        pass
