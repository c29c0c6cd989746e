"""Our CURVE server against libzmq's client, and what it allows those who have proved nothing."""

import asyncio
import os
import socket
from contextlib import ExitStack, closing

import pytest
import zmq
from keyside import NEW, OLD, OTHER, key_file
from zmtpside import LIMITS, Listener, received

from p2pkv.errors import ConfigError
from p2pkv.protocol import tenants
from p2pkv.testing.waiting import until
from p2pkv.transport import guard, zmtp
from p2pkv.transport.cluster_key import KeyFile
from p2pkv.transport.datagrams import GossipSocket
from p2pkv.transport.guard import AccessGuard
from p2pkv.transport.zeromq import refusal_in, use_key
from p2pkv.types import Member


@pytest.fixture
def context():
    context = zmq.Context()
    yield context
    context.destroy(0)


@pytest.fixture
async def server(context, tmp_path):
    listener = Listener(context, AccessGuard(KeyFile(key_file(tmp_path / "key", NEW, OLD))))
    yield listener
    listener.socket.close()
    assert (listener.socket.arriving, listener.socket.guard.unauthenticated) == (0, {})


@pytest.fixture
def dial(context):
    with ExitStack() as stack:

        def dial(port, key, **options):
            dealer = stack.enter_context(context.socket(zmq.DEALER))
            use_key(dealer, key)
            for name, value in {"linger": 0, "routing_id": b"peer", **options}.items():
                setattr(dealer, name, value)
            dealer.reconnect_ivl = -1
            dealer.connect(f"tcp://127.0.0.1:{port}")
            return dealer

        yield dial


def refusals(server):
    return {why: count for (_, why), count in server.socket.guard.refusals.items() if count}


@pytest.mark.parametrize("key", [NEW, OLD])
async def test_frames_of_all_sizes_go_both_ways_between_heartbeats(server, dial, key):
    frames = [os.urandom(size) for size in (1, 0, 222, 223, 9000, 20_000, 1 << 20)]
    dealer = dial(server.port, key, heartbeat_ivl=1, heartbeat_timeout=10_000)
    for _ in range(3):
        dealer.send_multipart(frames)
        await until(lambda: server.messages, "the message")
        assert server.messages.pop() == (b"peer", frames)
        server.socket.send(b"peer", frames[0], frames[1:])
        assert await received(dealer) == frames
    assert (server.socket.key_of(b"peer"), refusals(server)) == (key, {})


@pytest.mark.parametrize(("key", "why"), [(None, "no_key"), (OTHER, "wrong_key")])
async def test_a_rejected_peer_delivers_no_message_and_displaces_no_connection(
    server, dial, key, why
):
    dial(server.port, NEW).send(b"first")
    await until(lambda: server.messages, "the message")
    dial(server.port, key).send_multipart([bytes(10_000)] * 100)
    await until(lambda: refusals(server) and len(server.socket) == 1, "its end")
    assert (len(server.messages), refusals(server)) == (1, {why: 1})
    assert server.socket.key_of(b"peer") == NEW


async def test_the_servers_public_key_is_not_enough(server, dial):
    dial(server.port, NEW, curve_secretkey=zmq.curve_keypair()[1]).send(b"x")
    assert await until(lambda: refusals(server), "a refusal") == {"wrong_key": 1}
    assert not server.messages


@pytest.mark.parametrize("fault", ["altered", "repeated", "left out", "clear", "all again"])
async def test_altered_replayed_dropped_and_plaintext_frames_are_rejected(server, dial, fault):
    loop, sent = asyncio.get_running_loop(), bytearray()

    def relay(source, target, record):
        record += (data := source.recv(4096))
        target.sendall(data)

    with ExitStack() as stack:
        proxy = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        dealer = dial(proxy.getsockname()[1], NEW)
        near = stack.enter_context(proxy.accept()[0])
        far, again = (
            stack.enter_context(socket.create_connection(("127.0.0.1", server.port)))
            for _ in range(2)
        )
        loop.add_reader(near, relay, near, far, sent)
        loop.add_reader(far, relay, far, near, bytearray())
        dealer.send(b"first")
        await until(lambda: server.messages, "the message")
        loop.remove_reader(near)
        loop.remove_reader(far)
        dealer.send_multipart([b"other", b"third"])
        second, third = (near.recv(40, socket.MSG_WAITALL) for _ in range(2))
        faults = {
            "altered": second[:-1] + bytes([second[-1] ^ 1]) + third,
            "repeated": sent[-40:],
            "left out": third,
            "clear": b"\0\1x",
            "all again": sent,
        }
        (again if fault == "all again" else far).sendall(faults[fault])
        assert await until(lambda: refusals(server), "a refusal") == {"malformed": 1}
    assert server.messages == [(b"peer", [b"first"])]
    assert b"first" not in sent


@pytest.mark.parametrize(
    "words",
    [
        zmtp.ready({b"Socket-Type": b"DEALER"}),
        zmtp.command(b"INITIATE", bytes(300)),
        zmtp.command(b"HELLO", b"\1\0"),
        zmtp.command(b"HELLO", b"\1" + bytes(193)),
        zmtp.frame(zmtp.COMMAND, 9000) + bytes(1024),
        zmtp.frame(zmtp.MORE, 1 << 20),
        b"\0\1x",
    ],
    ids=range(7),
)
async def test_a_malformed_or_skipped_handshake_is_rejected(server, words, caplog):
    with socket.create_connection(("127.0.0.1", server.port)) as sock:
        sock.sendall(zmtp.CURVE_GREETING + words)
        assert "too_slow" not in await until(lambda: refusals(server), "a refusal")
    assert not server.messages
    assert [r.levelname for r in caplog.records if r.name.startswith("p2pkv")] == ["WARNING"]


async def test_idle_unauthenticated_connections_block_no_client_and_time_out(
    server, dial, monkeypatch
):
    monkeypatch.setattr(guard, "UNAUTHENTICATED_MAX", 4)
    with ExitStack() as stack:
        for _ in range(10):
            stack.enter_context(socket.create_connection(("127.0.0.1", server.port)))
        dial(server.port, NEW).send(b"x")
        await until(lambda: server.messages, "the message")
        assert (len(server.socket), refusals(server)) == (4, {"crowded": 7})
        monkeypatch.setattr(guard, "PROOF_S", 0.01)
        stack.enter_context(socket.create_connection(("127.0.0.1", server.port)))
        await until(lambda: "too_slow" in refusals(server), "its end")
        assert len(server.socket) == 4


async def test_tokens_are_those_of_the_accepted_keys(server):
    tokens = NEW.token, OLD.token, OTHER.token, NEW.secret.hex(), "\udc80", ""
    assert list(map(server.socket.guard.admits_token, tokens)) == [True] * 2 + [False] * 4


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
async def test_gossip_reports_no_broken_connection_during_a_key_rotation(context, tmp_path, order):
    files = [KeyFile(key_file(tmp_path / str(i), OLD)) for i in range(2)]
    heard, broken = [], []
    sender, receiver = both = [
        GossipSocket(
            context, LIMITS, b"c", {b"k": heard.append}, broken.append, guard=AccessGuard(file)
        )
        for file in files
    ]
    sender.add(Member("b", 1), f"tcp://127.0.0.1:{receiver.bind('127.0.0.1')}")
    receiver.start()

    def talk():
        for gossip in both:
            gossip.follow_keys()
        sender.send(Member("b", 1), b"k", b"")
        return len(heard) >= 50

    try:
        for keys in (NEW, OLD), (NEW,):
            for i in order:
                key_file(tmp_path / str(i), *keys)
                files[i].reload()
                heard.clear()
                await until(talk, "messages")
        assert not broken
    finally:
        for gossip in both:
            gossip.close()


TEAM = tenants.added(tenants.Tenants(), "team", bytes(5))


async def test_a_tenant_is_refused_only_once_the_node_has_started(context, tmp_path):
    server = zmtp.ServerSocket(LIMITS, guard=AccessGuard(KeyFile(key_file(tmp_path / "key", NEW))))
    port = server.bind("127.0.0.1")

    async def verdict():
        events = zmq.EVENT_HANDSHAKE_FAILED_AUTH | zmq.EVENT_DISCONNECTED
        with context.socket(zmq.DEALER) as dealer, dealer.get_monitor_socket(events) as monitor:
            use_key(dealer, NEW.for_tenant(TEAM.present[0].prefix, 0, False))
            dealer.reconnect_ivl = -1
            dealer.connect(f"tcp://127.0.0.1:{port}")
            event, _ = await received(monitor)
            dealer.disable_monitor()
            return refusal_in(event)

    with closing(server):
        assert not await verdict()
        assert not server.guard.refused(guard.Refusal.WRONG_KEY)
        server.start(lambda *_: None)
        assert await verdict()


def test_no_file_admits_peers_without_a_key_while_there_are_tenants(tmp_path, caplog):
    file = KeyFile(key_file(tmp_path / "key", NEW, None))
    access = AccessGuard(file)
    access.set_tenants(TEAM)
    assert (access.accepts(None), access.admits_token("")) == (False, False)
    key_file(tmp_path / "key", OLD, None)
    assert file.reload() == (NEW,)
    assert "as the cluster has tenants" in caplog.text
    access.set_tenants(tenants.without(TEAM, "team"))
    assert file.reload() == (OLD, None)
    with pytest.raises(ConfigError, match="the cluster has tenants"):
        AccessGuard(KeyFile()).set_tenants(TEAM)
