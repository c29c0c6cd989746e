"""Clusters with a key: who gets in at which port, and changes of the key under load."""

import asyncio
import json
import socket
from base64 import b64encode
from contextlib import closing, contextmanager, suppress

import psutil
import pytest
import zmq
from clusters import Cluster
from keyside import NEW, OLD, OTHER, key_file, load, without_tls
from onduty import Browser, get, urls
from typer.testing import CliRunner

from p2pkv import Node
from p2pkv.cli import app
from p2pkv.commands.survey import ask_nodes
from p2pkv.config import Limits
from p2pkv.errors import ClusterMismatch, ConfigError
from p2pkv.protocol import wire
from p2pkv.testing.waiting import wait_for
from p2pkv.transport import challenge, stream
from p2pkv.transport.cluster_key import KeyFile, ids
from p2pkv.transport.zeromq import ClientSession, ZmqLink, new_client_id

PING = stream.message(wire.Kind.PING, 1, 0, wire.Empty(), 0)


@pytest.fixture(scope="module")
def keyed(etcd, tmp_path_factory):
    file = key_file(tmp_path_factory.mktemp("keys") / "key", NEW)
    with Cluster(1, etcd=etcd, key_file=file) as cluster:
        yield cluster


@pytest.fixture
def session(keyed):
    """Its id and its welcome."""
    own, file = ClientSession(new_client_id(b"C")), KeyFile(keyed["n0"].config.key_file)
    with zmq.Context() as context:
        hello = wire.Hello(keyed.name)
        link = ZmqLink(context, keyed.endpoint("n0"), own, hello, Limits(), key_file=file)
        with closing(link):
            wait_for(link.receive, "a welcome")
            yield own.id, link.welcome


def stats(cluster, name="n0"):
    config = cluster.client_config(key_file=cluster[name].config.key_file)
    (said,) = ask_nodes(config, [cluster.endpoint(name)]).values()
    return said.stats


@contextmanager
def refusing(cluster, reason, count=1):
    name = f"refused_{reason}_total"
    before = stats(cluster).figures[name]
    yield
    cluster.wait(lambda: stats(cluster).figures[name] == before + count, name)


def answer_to(sock, words):
    with suppress(ConnectionError):
        sock.sendall(words)
        return sock.recv(100)
    return b""


@pytest.mark.parametrize(("path", "connections"), [("auto", 2), ("tcp", 1), ("zmq", 0)])
def test_every_transport_serves_a_client_with_the_cluster_key(keyed, path, connections):
    with keyed.client(path=path) as kv:
        for value in b"small", bytes(range(256)) * 8192, b"last":
            kv.put(path, value)
            assert kv.get(path) == kv.get(path, zero_copy=True) == value
        keyed.wait(lambda: stats(keyed).figures["data_connections"] == connections, path)


@pytest.mark.parametrize(
    ("keys", "said"),
    [
        ((), r"requires its key; set key_file \(P2PKV_KEY_FILE\)$"),
        ((OTHER,), f"holds key {OTHER.id}, but the cluster has another"),
        ((OTHER, OLD), "the cluster has another"),
        ((OTHER, None), "no key in common"),
    ],
)
async def test_a_client_without_the_cluster_key_fails_immediately_with_the_reason(
    keyed, tmp_path, keys, said
):
    options = {"key_file": key_file(tmp_path / "key", *keys) if keys else "", "timeout": 9999}
    async with keyed.async_client(**options) as akv:
        with keyed.client(**options) as kv:
            for _ in range(2):
                with pytest.raises(ClusterMismatch, match=said):
                    await asyncio.to_thread(kv.put, "k", b"v")
                with pytest.raises(ClusterMismatch, match=said):
                    await akv.get("k")


@pytest.mark.parametrize("command", ["status", "top", "advise", "trace k"])
def test_a_command_without_the_cluster_key_prints_one_error_and_exits_with_2(
    keyed, command, tmp_path, monkeypatch
):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    where = [f"--cluster={keyed.name}", f"--etcd-endpoints={keyed.etcd.endpoints[0]}"]
    result = CliRunner().invoke(app, [*command.split(), *where])
    assert (result.exit_code, result.stdout) == (2, "")
    assert result.stderr.count("the cluster requires its key") == 1


async def test_a_node_with_another_key_does_not_join(keyed, tmp_path):
    node = Node(keyed.node_config("n9", key_file=key_file(tmp_path / "key", OTHER)))
    with pytest.raises(ConfigError, match=r"cannot join .* the cluster has another"):
        await node.start()
    assert "n9" not in (await asyncio.to_thread(keyed.view)).boots


def test_every_port_refuses_peers_without_the_cluster_key(keyed, session):
    (id, welcome), record = session, keyed.view().nodes["n0"]
    kinds = {record.control: zmq.DEALER, record.gossip: zmq.PUSH, record.replication: zmq.PUSH}
    for (endpoint,), kind in kinds.items():
        with zmq.Context() as context, context.socket(kind) as sock, refusing(keyed, "no_key"):
            sock.connect(endpoint)
    for local in False, True:
        sock, _, _ = stream.open_data(welcome, id, local=local, patient=True)
        with sock, refusing(keyed, "no_key"):
            sock.settimeout(10)
            assert not answer_to(sock, stream.preface(id, welcome.token[:16]) + PING)
    tried = {stream.parse_endpoint(endpoint) for (endpoint,) in (*kinds, record.data)}
    url = stats(keyed).labels["http"]
    with refusing(keyed, "no_key", 3):
        assert {get(url, path)[0] for path in ("/status", "/metrics", "/targets")} == {401}
    tried.add(stream.parse_endpoint(url.replace("http", "tcp")))
    sockets = psutil.Process(keyed["n0"].pid).net_connections()
    assert {tuple(one.laddr) for one in sockets if one.status == "LISTEN"} == tried


def test_http_takes_the_token_from_programs_and_browsers(keyed):
    url = stats(keyed).labels["http"]
    assert [get(url, path) for path in ("/live", "/ready")] == [(200, "live\n"), (200, "ready\n")]
    for good in f"Bearer {NEW.token}", b"Basic " + b64encode(f"any:{NEW.token}".encode()):
        assert '"state":"serving"' in get(url, "/status", Authorization=good)[1]
    for bad in f"Bearer {OLD.token}", "Basic x", b"Bearer \xff":
        assert get(url, "/status", Authorization=bad)[0] == 401


def test_a_browser_that_has_yet_to_log_in_does_not_count_as_refused(keyed):
    url = stats(keyed).labels["http"]
    with refusing(keyed, "no_key", 0), refusing(keyed, "wrong_key"):
        assert {get(url, path)[0] for path in ("/", "/favicon.ico")} == {401}
        assert get(url, "/", Authorization=f"Bearer {OLD.token}")[0] == 401


def test_an_open_status_page_reports_that_the_cluster_key_has_changed(etcd, tmp_path):
    file = key_file(tmp_path / "key", OLD)
    with closing(Browser(tmp_path)) as tab, Cluster(1, etcd=etcd, key_file=file) as cluster:
        tab.call("Page.navigate", url=urls(cluster)["n0"].replace("//", f"//any:{OLD.token}@"))
        cluster.wait(lambda: "n0@1" in tab.text("#nodes"), "the page shows the node")
        key_file(tmp_path / "key", NEW)
        cluster.wait(lambda: tab.text("#headline") == "The key has changed", "the page says so")
        assert (tab.text("#pause"), tab.errors) == ("Resume", [])


def test_a_challenge_response_cannot_be_replayed_or_reflected(keyed, session):
    id, welcome = session
    sock, preface, prover = stream.open_data(without_tls(welcome), id, local=False, patient=True)
    with sock:
        sock.settimeout(10)
        sock.sendall(preface)
        response = prover.respond(sock)
        assert answer_to(sock, response + PING)
    address = stream.parse_endpoint(welcome.data[0])
    for reflected in False, True:
        with socket.create_connection(address, 10) as sock, refusing(keyed, "wrong_key"):
            nodes_proof = answer_to(sock, preface)[challenge.NONCE_BYTES :]
            assert not answer_to(sock, (nodes_proof if reflected else response) + PING)
    for why, words in ("no_session", preface.replace(id, bytes(16))), ("malformed", bytes(99)):
        with socket.create_connection(address, 10) as sock, refusing(keyed, why):
            assert not answer_to(sock, words)
    with socket.create_connection(address, 10) as sock:
        sock.sendall(preface)
        with pytest.raises(PermissionError, match="did not authenticate"):
            challenge.Prover(bytes(32), preface).respond(sock)


def test_a_key_is_introduced_and_changed_without_a_failed_request(etcd, tmp_path):
    def copied():
        buckets = cluster.wait_settled().buckets.values()
        return all(len(bucket.record.in_sync) == 2 for bucket in buckets)

    def hand_out(name, *keys):
        key_file(tmp_path / name, *keys)
        if name != "clients":
            wanted = ",".join(ids(keys))
            cluster.wait(lambda: (s := stats(cluster, name)) and s.labels["keys"] == wanted, wanted)
        go_on()

    @contextmanager
    def shut_out(file):
        with cluster.client(key_file=file, path="tcp") as kv:
            assert kv.get("kept") == kv.get("kept") == b"kept"
            yield
            with pytest.raises(ClusterMismatch, match="no key in common"):
                kv.get("kept")
            with pytest.raises(ClusterMismatch, match="no key in common"):
                kv.delete("kept")

    old = key_file(tmp_path / "old", OLD)
    with Cluster(2, etcd=etcd, replication_factor=2, bucket_count=8) as cluster:
        with cluster.client(key_file=old) as kv, pytest.raises(ClusterMismatch, match="has none"):
            kv.get("kept")
        file = key_file(tmp_path / "clients", OLD, None)
        with load(cluster, file) as go_on, cluster.client(key_file=file) as idle:
            idle.put("kept", b"kept")
            for node in cluster:
                assert node.terminate() == 0
                node.start(key_file=key_file(tmp_path / node.name, OLD, None))
                cluster.wait(copied, "two copies")
            buckets, view = cluster.view().buckets, idle.get("kept", zero_copy=True)
            with shut_out(""):
                for name in "n0", "clients", "n1":
                    hand_out(name, OLD)
            with shut_out(old):
                for keys in (NEW, OLD), (NEW,):
                    for name in "n1", "clients", "n0":
                        hand_out(name, *keys)
            assert idle.put("kept", b"anew") == 2
            assert view == b"kept"
            assert cluster.view().buckets == buckets, "a copy fell out of sync, or took over"


@pytest.mark.timed
def test_a_node_that_missed_a_change_of_key_is_not_called_dead(etcd, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    file = key_file(tmp_path / "key", OLD)
    # By the preset alone, a node that stalls for 0.3 s before the change is rightly called dead.
    swim = {"preset": "local", "suspicion_mult": 30}
    with Cluster(0, etcd=etcd, key_file=file, bucket_count=8, swim=swim) as cluster:
        cluster.add_node(wait=False)
        cluster.add_node(key_file=key_file(tmp_path / "forgotten", OLD))
        page, old_page = map(urls(cluster).get, ("n0", "n1"))
        key_file(tmp_path / "key", NEW)
        where = [f"--cluster={cluster.name}", f"--etcd-endpoints={etcd.endpoints[0]}"]

        def by_command():
            arguments = ["status", "--json", f"--key-file={file}", *where]
            return json.loads(CliRunner().invoke(app, arguments).stdout)

        def by_page():
            return json.loads(get(page, "/status", Authorization=f"Bearer {NEW.token}")[1])

        cluster.wait(lambda: cluster["n0"].said("is treated as dead"), "gossip gives n1 up")
        cluster.wait(lambda: get(old_page, "/ready")[1] == "key refused\n", "n1 is not ready")
        cluster.wait(lambda: cluster["n0"].said("event=node_has_other_key"), "n0 knows why")
        assert not cluster["n0"].said("event=key_refused")
        for status in by_command, by_page:
            cluster.wait(
                lambda ask=status: "different cluster key" in str(ask()["events"]), "the event"
            )
            said = status()
            assert said["health"] == "error"
            assert said["findings"][0]["message"] == "n1 is running with a different cluster key"
            assert said["nodes"][1]["state"] == "another key"
            assert "n1 died" not in str(said)
        assert not cluster["n0"].said("n1 died")
        key_file(tmp_path / "forgotten", NEW)
        cluster.wait(lambda: get(old_page, "/ready")[0] == 200, "n1 is ready again")
