"""Clusters that encrypt: what their links show, what an altered byte does, and who is refused."""

import asyncio
import json
import os
import socket
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import product

import pytest
import zmq
from clusters import Cluster
from keyside import NEW, key_file
from seeds import new_seed
from support import Traffic
from tapped import Tap
from typer.testing import CliRunner

from p2pkv import Node
from p2pkv.cli import app
from p2pkv.commands.survey import ask_nodes
from p2pkv.config import Limits
from p2pkv.errors import ConfigError, Indeterminate
from p2pkv.protocol import wire
from p2pkv.testing.waiting import wait_for
from p2pkv.transport import challenge, stream, tls
from p2pkv.transport.cluster_key import KeyFile
from p2pkv.transport.rdma.routes import RdmaUse
from p2pkv.transport.zeromq import ClientSession, ZmqLink, new_client_id

MARKER = b"a-marker-of-a-prompt"
KEY = MARKER.decode()
BOUND, TAPPED = "127.0.0.3", "127.0.0.2"
"""The nodes bind the first address, and advertise the second, where taps listen on their ports."""
OWN_MEMORY = ("unshare", "--mount", "sh", "-c", 'mount -t tmpfs none /dev/shm && exec "$@"', "sh")
"""A node with this prefix sends its values to the others, as from another host."""


class Tapped(Cluster):
    """A cluster all of whose links, those of clients included, lead through taps."""

    def __init__(self, **config):
        super().__init__(0, bind=BOUND, advertise=TAPPED, **config)
        self.taps = {}

    def add(self, name, **changes):
        apart = OWN_MEMORY if self.taps and not os.geteuid() else ()
        for way in "data", "replication", "gossip", "control":
            tap = self.taps[name, way] = Tap(TAPPED, BOUND)
            changes[f"{way}_port"] = tap.port
        self.add_node(name, prefix=apart, host=name, **changes)
        self.wait_copied()

    def stop(self, check=True):
        super().stop(check)
        for tap in self.taps.values():
            tap.close()

    def flows(self, way=None):
        return [f for (_, w), tap in self.taps.items() if way in (None, w) for f in tap.flows]

    def figure(self, node, name):
        (said,) = ask_nodes(self.client_config(), [self.endpoint(node)]).values()
        return said.stats.figures[name]


@pytest.fixture(scope="module")
def key(tmp_path_factory):
    return key_file(tmp_path_factory.mktemp("keys") / "key", NEW)


@contextmanager
def two_nodes(**config):
    """The second node has got the first's values by snapshots."""
    with Tapped(replication_factor=2, **config) as cluster:
        cluster.add("a")
        with cluster.client(path="tcp", timeout=20) as kv:
            kv.batch_put({f"{KEY}-early-{n}": MARKER * 1000 for n in range(20)})
        cluster.add("b")
        yield cluster


@pytest.fixture(scope="module")
def required(etcd, key):
    with two_nodes(etcd=etcd, key_file=key, encrypt=True) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def default(etcd, key):
    with two_nodes(etcd=etcd, key_file=key) as cluster:
        yield cluster


@pytest.fixture(params=["default", "required"])
def encrypting(request):
    return request.getfixturevalue(request.param)


@pytest.fixture(scope="module")
def mixed(etcd, key):
    with Tapped(etcd=etcd, key_file=key, replication_factor=2) as cluster:
        cluster.add("plain", encrypt=False)
        cluster.add("both")
        yield cluster


def values_of(name):
    sizes = (1, 10, 820, 5000, 60_000)
    return {f"{KEY}-{name}-{n}-{i}": MARKER * n + os.urandom(9) for n in sizes for i in range(2)}


def use(kv, name):
    values = values_of(name)
    assert all(kv.batch_put(values))
    assert kv.batch_get(list(values)) == list(values.values())
    for key, value in values.items():
        assert kv.put(key, value)
        assert kv.get(key) == kv.get(key, zero_copy=True) == value
    buffers = [bytearray(len(value)) for value in values.values()]
    kv.batch_get_into(list(values), buffers)
    assert buffers == list(values.values())


def run(cluster, *words):
    where = [f"--cluster={cluster.name}", f"--etcd-endpoints={cluster.etcd.endpoints[0]}"]
    key = cluster.client_config().key_file
    return CliRunner().invoke(app, [*words, *where, f"--key-file={key}"]).stdout


def answer_to_hello(stack, cluster, node, **options):
    own, hello = ClientSession(new_client_id(b"C")), wire.Hello(cluster.name)
    context, file = stack.enter_context(zmq.Context()), KeyFile(cluster.client_config().key_file)
    link = ZmqLink(context, cluster.endpoint(node), own, hello, Limits(), key_file=file, **options)
    [(_, reply)] = wait_for(stack.enter_context(closing(link)).receive, "an answer")
    return own.id, reply.body


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can keep the nodes from sharing memory")
async def test_no_link_carries_a_key_or_value_in_plaintext(encrypting):
    def blocking():
        tenant = str(encrypting.add_tenant("team"))
        for n, options in enumerate([{"path": "tcp"}, {"path": "zmq"}, {}, {"key_file": tenant}]):
            with encrypting.client(timeout=20, **options) as kv:
                use(kv, n)
        assert encrypting.figure("a", "buckets_copied_bytes_total") > 0
        assert encrypting.figure("a", "replicated_by_tcp_bytes_total") > 0
        assert [encrypting.figure(n, "data_connections_unencrypted") for n in "ab"] == [0, 0]

    await asyncio.to_thread(blocking)
    async with encrypting.async_client(path="tcp", timeout=20) as kv:
        values = values_of("async")
        assert all(await asyncio.gather(*map(kv.put, values, values.values())))
        assert await asyncio.gather(*map(kv.get, values)) == list(values.values())
    flows = encrypting.flows("data")
    assert sum(map(len, flows)) > 10_000_000
    assert all(flow.startswith((tls.MAGIC, b"\x16\x03\x03")) for flow in flows if flow)
    assert not any(MARKER in flow for flow in encrypting.flows())


def test_views_are_encrypted_where_the_unix_socket_is_out_of_reach(required, monkeypatch):
    monkeypatch.setattr(stream, "_connect_locally", lambda endpoints, owner: None)
    key = required.key_of("a", prefix=KEY)
    with required.client(timeout=20) as kv:
        kv.put(key, MARKER * 1000)
        before = len(required.flows("data"))
        assert kv.get(key, zero_copy=True) == MARKER * 1000
    assert len(required.flows("data")) > before
    assert not any(MARKER in flow for flow in required.flows())


@pytest.mark.parametrize("after", [30, 500_000])
def test_a_byte_altered_in_transit_is_rejected_and_corrupts_no_value(required, after):
    key, value, tap = required.key_of("a"), os.urandom(1 << 20), required.taps["a", "data"]
    refused, altered = required.figure("a", "refused_malformed_total"), tap.altered
    tap.spare_connections()  # The other node pings this one through the same tap.
    with required.client(path="tcp", timeout=20) as kv:
        kv.put(key, value)
        tap.alter("out", after)
        assert kv.get(key) == value
        tap.alter("in", after)
        with suppress(Indeterminate):
            kv.put(key, value)
        assert (kv.get(key), tap.altered) == (value, altered + 2)
    required.wait(lambda: required.figure("a", "refused_malformed_total") > refused, "it counts")


async def test_puts_cancelled_mid_payload_leave_the_tls_stream_intact(required):
    key = await asyncio.to_thread(required.key_of, "a", 1)
    async with required.async_client(path="tcp", timeout=20) as kv:
        await kv.put(key, bytes(900_000))
        puts = [asyncio.create_task(kv.put(key, bytes([n]) * 900_000)) for n in range(20)]
        await asyncio.wait(puts, return_when=asyncio.FIRST_COMPLETED)
        for put in puts:
            put.cancel()
        await asyncio.wait(puts)
        assert len(set(await kv.get(key))) == 1


def test_unencrypted_peers_are_refused_and_counted(required):
    before = required.figure("a", "refused_not_encrypted_total")
    with ExitStack() as stack:
        _, refusal = answer_to_hello(stack, required, "a", knows_tls=False)
        assert refusal == wire.ENCRYPTION_REQUIRED
        id, welcome = answer_to_hello(stack, required, "a")
        address = stream.parse_endpoint(welcome.data[0])
        sock = stack.enter_context(socket.create_connection(address, 10))
        sock.sendall(stream.PREFACE.pack(challenge.MAGIC, wire.VERSION, id, challenge.nonce()))
        assert sock.recv(1) == b""
    assert required.figure("a", "refused_not_encrypted_total") == before + 2


def test_a_handshake_without_the_sessions_secret_is_counted(required):
    before = required.figure("a", "refused_wrong_key_total")
    with ExitStack() as stack:
        id, welcome = answer_to_hello(stack, required, "a")
        preface = stream.PREFACE.pack(tls.MAGIC, wire.VERSION, id, challenge.nonce())
        address = stream.parse_endpoint(welcome.data[0])
        sock = stack.enter_context(socket.create_connection(address, 10))
        assert not tls.lack()
        sock.sendall(preface + tls.Handshake(bytes(32), preface).hello())
        assert sock.recv(1) == b""
    assert required.figure("a", "refused_wrong_key_total") == before + 1


async def test_a_missing_libssl_raises_a_config_error_in_nodes_and_clients(required, monkeypatch):
    monkeypatch.setattr(tls, "LIBRARIES", ("libssl.so.none",))
    with pytest.raises(ConfigError, match=r"encrypt = True: .* no usable libssl; install"):
        await Node(required.node_config("c")).start()
    with pytest.raises(ConfigError, match=r"requires encryption, since .* no usable libssl"):
        await Node(required.node_config("c", encrypt="accept")).start()
    async with required.async_client() as kv:
        with pytest.raises(ConfigError, match=r"requires encryption, but .* no usable libssl"):
            await kv.get("k")


async def test_a_node_with_an_incompatible_encrypt_setting_cannot_join(required, mixed):
    for cluster, encrypt in (required, False), (mixed, True):
        with pytest.raises(ConfigError, match="first set encrypt = accept on all nodes"):
            await Node(cluster.node_config("c", encrypt=encrypt)).start()


def test_a_node_in_accept_mode_serves_encrypted_and_unencrypted_peers(mixed, monkeypatch):
    shown = lambda node: any(MARKER in f for f in mixed.taps[node, "data"].flows)  # noqa: E731
    with mixed.client(path="tcp", timeout=20) as kv:
        use(kv, "follows")
    assert (shown("plain"), shown("both")) == (True, False)
    monkeypatch.setattr(tls, "LIBRARIES", ("libssl.so.none",))
    with mixed.client(path="tcp", timeout=20) as kv:
        use(kv, "cannot")
        assert shown("both")
        assert mixed.figure("both", "data_connections_unencrypted") == 1


def test_a_client_that_requires_encryption_sends_nothing_to_a_plain_node(mixed):
    with mixed.client(path="tcp", encrypt=True, timeout=20) as kv:
        assert kv.get(mixed.key_of("both")) is None
        with pytest.raises(ConfigError, match=r"plain@1: .* does not encrypt"):
            kv.put(key := mixed.key_of("plain"), b"v")
    with mixed.client(timeout=20) as kv:
        assert kv.get(key) is None


@pytest.mark.long
def test_no_call_fails_while_encryption_is_switched_on_node_by_node(etcd, key):
    with (
        Cluster(
            2, etcd=etcd, key_file=key, encrypt=False, replication_factor=2, on_stop="keep"
        ) as cluster,
        Traffic(cluster, new_seed(), copies=(1, 2), path="tcp") as traffic,
    ):
        for encrypt, node in product(("accept", True), cluster):
            assert node.terminate() == 0
            node.start(encrypt=encrypt)
            cluster.wait(lambda node=node: node.serves, "the node serves")
            traffic.go_on(20)
        with cluster.client() as kv:
            names = "encryption", "data_connections_unencrypted"
            assert [[s.figures[n] for n in names] for s in kv.stats().values()] == [[2, 0]] * 2


def test_a_cluster_with_the_default_setting_has_no_finding(default):
    said = run(default, "status")
    assert "all is well" in said
    assert [line for line in said.splitlines() if "encrypt" in line] == [
        "encryption: on 2 of 2 nodes, required on 0"
    ]


def test_a_cluster_without_a_key_does_not_encrypt(etcd):
    with Cluster(1, etcd=etcd) as cluster, cluster.client(path="tcp", timeout=20) as kv:
        use(kv, "keyless")
        (stats,) = kv.stats().values()
    assert (stats.labels["encrypt"], stats.figures["encryption"]) == ("false", 0)


def test_a_host_without_tls_1_3_serves_and_status_names_it(etcd, key, tmp_path):
    sections = "[a]", "ssl_conf = b", "[b]", "system_default = c", "[c]", "MaxProtocol = TLSv1.2"
    (policy := tmp_path / "openssl.cnf").write_text("\n".join(["openssl_conf = a", *sections, ""]))
    with Cluster(1, etcd=etcd, key_file=key, replication_factor=2) as cluster:
        cluster.add_node("old", prefix=("env", f"OPENSSL_CONF={policy}"))
        cluster.wait_copied()
        for path in "tcp", "zmq":
            with cluster.client(path=path, timeout=20) as kv:
                use(kv, path)
        said = " ".join(run(cluster, "status").split())
        assert "warning: values travel to and from old unencrypted" in said
        assert "refuses TLS 1.3" in said
        assert "encryption is off" not in said
        with pytest.raises(ConfigError, match=r"old@1 cannot encrypt, .* refuses TLS 1.3"):
            asyncio.run(Node(cluster.node_config("c", encrypt=True)).start())


def test_status_and_doctor_say_which_nodes_encrypt(mixed):
    nodes = json.loads(run(mixed, "status", "--json"))["nodes"]
    assert {n["host"]: n["encrypt"] for n in nodes} == {"plain": "false", "both": "accept"}
    said = run(mixed, "status")
    assert "encryption is off on plain" in said
    assert "on 1 of 2 nodes, required on 0" in said
    assert run(mixed, "doctor", "--no-measure", "--json").count("accepts TLS") == 1


async def test_an_encrypted_embedded_node_requires_client_encryption_and_disables_rdma(
    etcd, key, monkeypatch
):
    asked = []
    monkeypatch.setattr(RdmaUse, "of", lambda wanted, devices: asked.append(wanted))
    config = Cluster(0, etcd=etcd, key_file=key, encrypt=True).node_config("n")
    async with Node(config) as node:
        kv = node.client(timeout=20)
        await kv.put("k", MARKER)
        assert (await kv.get("k"), set(asked)) == (MARKER, {"off"})
        assert node.hosting(1)[0].encrypt is True
