"""Without a key, other users of the host neither get into a cluster nor pose as its nodes."""

import asyncio
import json
import os
import shutil
import socket
import subprocess
import sys
from contextlib import closing

import msgspec
import pytest
import zmq
from clusters import Cluster
from keyside import NEW, key_file
from onduty import get, urls

import p2pkv
from p2pkv.cluster.etcd.client import EtcdClient
from p2pkv.cluster.metadata.etcd_view import Keys
from p2pkv.commands.survey import ask_nodes
from p2pkv.config import Limits
from p2pkv.errors import ClusterMismatch, Unreachable
from p2pkv.host import local_state
from p2pkv.protocol import wire
from p2pkv.testing.waiting import wait_for
from p2pkv.transport import stream
from p2pkv.transport.own_user import ForeignPeer
from p2pkv.transport.zeromq import ClientSession, ZmqLink, new_client_id
from p2pkv.transport.zmtp import GREETING, ready
from p2pkv.types import Member

pytestmark = pytest.mark.skipif(
    os.geteuid() != 0 or not shutil.which("setpriv"), reason="only root can act as another user"
)

NOBODY = 65534
AS_NOBODY = [
    *("setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"),
    # The checkout and its Python may be in root's home.
    *("--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"),
]
NEIGHBOUR = """
import json, sys, urllib.error, urllib.request
import p2pkv

cluster, seed, url = sys.argv[1:]

def call(**settings):
    try:
        with p2pkv.Client(seeds=seed, cluster=cluster, path="tcp", timeout=60, **settings) as kv:
            found = kv.get("block").decode()
            kv.put("block", b"replaced")
            return found
    except p2pkv.P2PKVError as e:
        return f"{type(e).__name__}: {e}"

def request(path):
    try:
        return urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url + path).status
    except urllib.error.HTTPError as e:
        return [e.code, e.read().decode()]

print(json.dumps({"call": call(), "metrics": request("/metrics"), "live": request("/live")}))
"""


def as_neighbour(cluster):
    """Returns what another user gets from the cluster's node."""
    arguments = cluster.name, cluster.endpoint("n0"), urls(cluster)["n0"]
    command = [*AS_NOBODY, sys.executable, "-c", NEIGHBOUR, *arguments]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)


def refusals(kv):
    return sum(stats.figures["refused_other_user_total"] for stats in kv.stats().values())


def names_the_cure(text):
    return "key_file" in text and "insecure" in text


def socket_of_nobody(family=socket.AF_INET):
    sock = socket.socket(family)
    sock.settimeout(60)
    os.fchown(sock.fileno(), NOBODY, NOBODY)
    return sock


@pytest.fixture(scope="module")
def own(etcd):
    with Cluster(1, etcd=etcd) as cluster:
        yield cluster


def test_another_user_is_refused_and_told_the_cure(own):
    with own.client() as kv:
        kv.put("block", b"mine")
        before, got = refusals(kv), as_neighbour(own)
        assert got["call"].startswith("ClusterMismatch")
        assert names_the_cure(got["call"])
        assert got["metrics"][0] == 403
        assert names_the_cure(got["metrics"][1])
        assert got["live"] == 200
        assert kv.get("block") == b"mine"
        assert refusals(kv) >= before + 2
    assert get(urls(own)["n0"], "/metrics")[0] == 200


@pytest.mark.long
def test_a_key_file_that_admits_peers_without_a_key_admits_no_other_user(etcd, tmp_path):
    file = key_file(tmp_path / "key", NEW, None)
    with Cluster(1, etcd=etcd, key_file=file) as cluster, cluster.client(key_file="") as kv:
        kv.put("block", b"mine")
        got = as_neighbour(cluster)
        assert (got["call"].partition(":")[0], got["metrics"][0]) == ("ClusterMismatch", 401)


def test_insecure_lets_other_users_in(etcd):
    with Cluster(1, etcd=etcd, insecure=True) as cluster, cluster.client() as kv:
        kv.put("block", b"mine")
        assert as_neighbour(cluster) == {"call": "mine", "metrics": 200, "live": 200}


@pytest.mark.parametrize("port", ["data", "gossip", "replication"])
def test_every_port_refuses_another_user(own, port):
    (record,) = own.view().nodes.values()
    with own.client() as kv, socket_of_nobody() as sock:
        before = refusals(kv)
        sock.connect(stream.parse_endpoint(getattr(record, port)[0]))
        if port != "data":
            sock.sendall(GREETING + ready({b"Socket-Type": b"PUSH"}))
        own.wait(lambda: refusals(kv) == before + 1, "the refusal is counted")


def test_another_users_node_does_not_join(own):
    node = own.add_node("intruder", wait=False, prefix=AS_NOBODY)
    assert node.wait() != 0
    assert names_the_cure(node.log())
    assert "intruder" not in own.view().boots


def test_a_client_uses_another_users_node_only_if_it_is_insecure(etcd):
    with Cluster(0, etcd=etcd) as cluster:
        cluster.add_node(prefix=AS_NOBODY)
        with cluster.client() as kv, pytest.raises(ClusterMismatch, match="user nobody") as error:
            kv.put("block", b"mine")
        assert names_the_cure(str(error.value))
        with cluster.client(insecure=True, path="tcp") as kv:  # The node accepts root.
            assert kv.get("block") is None
            kv.put("block", b"mine")
            assert kv.get("block") == b"mine"


def test_a_data_connection_is_not_opened_to_another_users_listener(own):
    """Anybody may take the port of a node that has died."""
    session = ClientSession(new_client_id(b"C"))
    with zmq.Context() as context, socket_of_nobody() as listener:
        link = ZmqLink(context, own.endpoint("n0"), session, wire.Hello(own.name), Limits())
        with closing(link):
            wait_for(link.receive, "a welcome")
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        data = [f"tcp://127.0.0.1:{listener.getsockname()[1]}"]
        welcome = msgspec.structs.replace(link.welcome, data=data)
        with pytest.raises(ForeignPeer):
            stream.open_data(welcome, session.id, local=False, patient=False)


PLACES = ["127.0.0.1", pytest.param("10.7.0.1", marks=[pytest.mark.isolated, pytest.mark.long])]


def join_unnoticed(cluster, name, **settings):
    """Registers a node, as anybody can who writes to etcd. It would refuse to start if the others
    told it that it is not welcome."""
    others = list(cluster)
    for node in others:
        node.pause()
    node = cluster.add_node(name, wait=False, **settings)
    cluster.wait(lambda: node.serves, f"{name} has registered")
    for node in others:
        node.resume()


async def assign_backup(cluster, node):
    view, keys = await asyncio.to_thread(cluster.view), Keys(cluster.name)
    async with EtcdClient(cluster.etcd_config()) as etcd:
        for bucket, found in view.buckets.items():
            members = found.record.primary, Member(node, view.boots[node])
            changes = {"assigned": tuple(m.node for m in members), "in_sync": members}
            record = msgspec.structs.replace(found.record, **changes)
            await etcd.put(keys.bucket(bucket), msgspec.json.encode(record))


def as_intruder(address):
    if address != "127.0.0.1":
        subprocess.run(["ip", "address", "add", f"{address}/32", "dev", "lo"], check=True)
    return {"prefix": AS_NOBODY, "bind": address, "insecure": True}


@pytest.mark.parametrize("address", PLACES)
def test_clients_avoid_an_intruder_to_which_etcd_assigns_their_keys(address, monkeypatch):
    with Cluster(0) as cluster:
        cluster.add_node("intruder", **as_intruder(address))
        with cluster.client(insecure=True) as planting:
            planting.put("block", b"planted")
        cluster["intruder"].pause()
        # This one does not object, and leaves all buckets to the intruder.
        own = cluster.add_node("own", wait=False, insecure=True, weight=0)
        cluster.wait(lambda: own.serves, "the own node has registered")
        cluster["intruder"].resume()
        by_seed = p2pkv.Client(seeds=cluster.endpoint("own"), cluster=cluster.name, timeout=60)
        with by_seed:
            cluster.wait(by_seed.stats, "the client has the ring")
            with pytest.raises(Unreachable, match="user nobody"):
                by_seed.get("block", timeout=1)

        cluster["own"].kill()
        cluster["own"].expire()
        monkeypatch.setattr(local_state, "endpoints", lambda *_: cluster.etcd.endpoints)
        with cluster.client() as of_trial, pytest.raises(ClusterMismatch, match="user nobody"):
            of_trial.get("block")
        cluster["intruder"].kill()


@pytest.mark.parametrize("address", PLACES)
def test_a_node_copies_no_value_to_an_intruder(address):
    with Cluster(0, replication_factor=2) as cluster:
        cluster.add_node("own")
        with cluster.client() as kv:
            kv.batch_put({f"block{n}": b"mine" for n in range(50)})
        join_unnoticed(cluster, "intruder", **as_intruder(address))
        asyncio.run(assign_backup(cluster, "intruder"))
        cluster.wait(
            lambda: "user nobody" in cluster["own"].log(), "the node has tried to copy", 15
        )
        config = cluster.client_config(insecure=True)
        (response,) = ask_nodes(config, [cluster.endpoint("intruder")]).values()
        assert response.stats.figures["objects"] == 0
        cluster["intruder"].kill()


IS_OWN = """
import os, socket, sys
from p2pkv.transport import own_user

with socket.socket(fileno=int(sys.argv[1])) as listener:
    uid = own_user.user_of(listener.accept()[0])
print(uid == os.geteuid(), own_user.is_own(uid))
"""


@pytest.mark.parametrize(
    ("inside", "peer", "seen"),
    [
        (["unshare", f"--map-user={NOBODY}"], 1001, "True False"),
        (["unshare", "--map-user=1000"], 0, "True True"),
        (AS_NOBODY, NOBODY, "True True"),
    ],
    ids=["unmapped_user", "mapped_user", "no_namespace"],
)
def test_nobody_in_a_user_namespace_takes_no_other_user_for_itself(inside, peer, seen):
    if subprocess.run([*inside, "true"], check=False).returncode:
        pytest.skip("user namespaces are not allowed")
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as sock:
        os.fchown(sock.fileno(), peer, peer)
        sock.connect(listener.getsockname())
        command = [*inside, sys.executable, "-c", IS_OWN, str(listener.fileno())]
        got = subprocess.check_output(command, pass_fds=[listener.fileno()], text=True)
    assert got.strip() == seen
