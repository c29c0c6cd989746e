"""The listening side of ZeroMQ, with libzmq and with plain sockets at the other end."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import os
import resource
import socket
import struct
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import closing
from functools import partial
from socket import create_connection
from typing import Any

import pytest
import zmq
from nodeside import MIB, MS
from untimed import FOREVER_S
from zmtpside import HEAD, LIMITS, Listener, received

from p2pkv.config import Limits
from p2pkv.errors import ConfigError
from p2pkv.host import descriptors
from p2pkv.protocol.buffers import ArenaRun
from p2pkv.testing.waiting import until
from p2pkv.transport import accepting, zeromq, zmtp
from p2pkv.transport.zeromq import endpoint_of
from p2pkv.transport.zmtp import (
    COMMAND,
    GREETING,
    LONG,
    MORE,
    ServerSocket,
    SocketRole,
    command,
    frame,
    ready,
)


@pytest.fixture
def context() -> Iterator[zmq.Context[Any]]:
    context: zmq.Context[Any] = zmq.Context()
    yield context
    context.destroy(0)


@pytest.fixture
async def listener(context: zmq.Context[Any]) -> AsyncIterator[Listener]:
    listener = Listener(context)
    yield listener
    listener.socket.close()
    for peer in listener.peers:
        peer.close(0)


async def test_messages_come_whole_and_in_order_however_many_there_are(
    context: zmq.Context[Any], listener: Listener
) -> None:
    dealer = await listener.peer(context)
    many = 200
    for i in range(many):
        dealer.send_multipart([b"%d" % i, b"x" * 1000])
    await until(lambda: len(listener.messages) == many + 1, "all messages")
    assert [frames for _, frames in listener.messages[1:]] == [
        [b"%d" % i, b"x" * 1000] for i in range(many)
    ]


async def test_a_req_envelope_and_an_empty_frame_are_delivered(
    context: zmq.Context[Any], listener: Listener
) -> None:
    """A REQ socket's envelope, and a message of no frames at all, do no harm."""
    req: zmq.Socket[bytes] = context.socket(zmq.REQ)
    listener.peers.append(req)
    req.setsockopt(zmq.LINGER, 0)
    req.connect(f"tcp://127.0.0.1:{listener.port}")
    req.send(b"hello")
    await until(lambda: listener.messages, "the request")
    assert listener.messages[0][1] == [b"", b"hello"]
    dealer = await listener.peer(context)
    dealer.send(b"")
    await until(lambda: len(listener.messages) == 3, "the empty frame")
    assert listener.messages[2] == (b"peer", [b""])


async def test_a_frame_over_the_limit_ends_the_connection_of_its_sender_only(
    context: zmq.Context[Any], listener: Listener
) -> None:
    bad = await listener.peer(context, b"bad")
    good = await listener.peer(context, b"good")
    monitor = bad.get_monitor_socket(zmq.EVENT_DISCONNECTED)
    bad.send(bytes(zeromq.frame_bytes_max(LIMITS) + 1))
    await until(lambda: monitor.poll(0), "the end of the connection")
    good.send(bytes(zeromq.frame_bytes_max(LIMITS)))
    await until(lambda: len(listener.messages) == 3, "the other peer's message")
    assert [name for name, _ in listener.messages] == [b"bad", b"good", b"good"]
    assert listener.socket.send(b"good", HEAD)
    assert await received(good) == [HEAD]
    bad.disable_monitor()
    monitor.close(0)


async def test_non_zmtp_traffic_does_not_affect_other_peers(
    listener: Listener, context: zmq.Context[Any]
) -> None:
    _, writer = await asyncio.open_connection("127.0.0.1", listener.port)
    writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n" * 10)
    await writer.drain()
    good = await listener.peer(context)
    assert listener.socket.send(b"peer", HEAD)
    assert await received(good) == [HEAD]
    writer.close()


async def test_a_response_to_an_unknown_peer_is_dropped_and_its_memory_released(
    listener: Listener,
) -> None:
    done: list[int] = []
    view = memoryview(bytearray(MIB))
    assert not listener.socket.send(b"nobody", HEAD, [ArenaRun(view, lambda: done.append(1))])
    del view
    await until(lambda: gc.collect() is not None and done, "the token")
    assert (done, listener.socket.dropped) == ([1], 1)


async def test_large_frames_arrive_intact_and_are_released_after_sending(
    context: zmq.Context[Any], listener: Listener
) -> None:
    dealer = await listener.peer(context)
    source = bytearray(b"a" * MIB + b"b" * MIB)
    done: list[str] = []
    runs = [
        ArenaRun(memoryview(source)[:MIB], lambda: done.append("a")),
        ArenaRun(memoryview(source)[MIB:], lambda: done.append("b")),
    ]
    assert listener.socket.send(b"peer", HEAD, [runs[0], b"between", runs[1]])
    assert await received(dealer) == [HEAD, b"a" * MIB, b"between", b"b" * MIB]
    await until(lambda: len(done) == 2, "both tokens")
    assert sorted(done) == ["a", "b"]
    runs.clear()
    source += b"resizing needs that no view is left"


async def test_a_queued_frame_holds_its_memory_until_the_peer_disconnects(
    context: zmq.Context[Any], listener: Listener
) -> None:
    other: zmq.Context[Any] = zmq.Context()
    slow = await listener.peer(other, b"slow", rcvhwm=1)
    source = bytearray(MIB)
    done: list[int] = []
    sent = 0
    while listener.socket.send(
        b"slow", HEAD, [ArenaRun(memoryview(source), lambda: done.append(1))]
    ):
        sent += 1
        assert sent < 1000
    # The refused one came back at once; what is queued is held.
    assert listener.socket.dropped == 1
    assert 0 < len(done) < sent
    # Others are served meanwhile.
    good = await listener.peer(context, b"good")
    assert listener.socket.send(b"good", HEAD)
    assert await received(good) == [HEAD]
    slow.close(0)
    other.term()
    await until(lambda: len(done) == sent + 1, "all tokens")


async def test_responses_go_to_the_newest_connection_of_a_routing_id(
    context: zmq.Context[Any], listener: Listener
) -> None:
    old = await listener.peer(context)
    new = await listener.peer(context)
    assert listener.socket.send(b"peer", HEAD)
    assert await received(new) == [HEAD]
    assert not old.poll(0)


async def test_binding_a_port_in_use_is_a_configuration_error(
    context: zmq.Context[Any], listener: Listener
) -> None:
    second = ServerSocket(LIMITS)
    with pytest.raises(ConfigError, match=f"cannot listen on 127.0.0.1 port {listener.port}"):
        second.bind("127.0.0.1", listener.port)
    second.close()


async def test_it_listens_on_ipv6(context: zmq.Context[Any]) -> None:
    socket = ServerSocket(LIMITS)
    try:
        port = socket.bind("::1", 0)
    except ConfigError:
        pytest.skip("no IPv6 here")
    finally:
        socket.close()
    assert endpoint_of("::1", port) == f"tcp://[::1]:{port}"
    assert endpoint_of("10.0.0.1", 7) == "tcp://10.0.0.1:7"


# -- peers without libzmq


class Raw:
    """A plain connection that says what a test wants."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port))
        self.socket.setblocking(False)
        self.got = b""

    def say(self, *data: bytes) -> None:
        self.socket.sendall(b"".join(data))

    def look(self) -> bytes:
        """All that came so far."""
        with contextlib.suppress(BlockingIOError):
            while part := self.socket.recv(1 << 20):
                self.got += part
        return self.got

    @property
    def ended(self) -> bool:
        try:
            self.look()
            return self.socket.recv(1) == b""
        except BlockingIOError:
            return False
        except OSError:
            return True

    def close(self) -> None:
        self.socket.close()


INTRODUCTION = ready({b"Socket-Type": b"DEALER", b"Identity": b"raw"})


def message(*frames: bytes) -> bytes:
    parts = [
        frame(MORE if i < len(frames) else 0, len(data)) + data for i, data in enumerate(frames, 1)
    ]
    return b"".join(parts)


@pytest.fixture
def raw(listener: Listener) -> Iterator[Raw]:
    raw = Raw(listener.port)
    yield raw
    raw.close()


async def test_a_handshake_and_message_may_arrive_byte_by_byte(
    listener: Listener, raw: Raw
) -> None:
    for byte in GREETING + INTRODUCTION + message(b"head", b"", bytes(300)):
        raw.say(bytes((byte,)))
        await asyncio.sleep(0)
    await until(lambda: listener.messages, "the message")
    assert listener.messages == [(b"raw", [b"head", b"", bytes(300)])]
    assert raw.look().startswith(GREETING + ready({b"Socket-Type": b"ROUTER", b"Identity": b""}))


NONSENSE = {
    "no greeting": b"GET / HTTP/1.1\r\n\r\n",
    "no signature": b"\xff" + bytes(63),
    "an old version": GREETING[:10] + b"\x01" + GREETING[11:],
    "another mechanism": GREETING.replace(b"NULL\0", b"PLAIN"),
    "a message before READY": GREETING + message(b"x"),
    "another command before READY": GREETING + command(b"PING", bytes(2)),
    "an empty command": GREETING + bytes((COMMAND, 0)),
    "READY without a type": GREETING + ready({}),
    "READY of a publisher": GREETING + ready({b"Socket-Type": b"PUB"}),
    "a property that is cut off": GREETING + command(b"READY", b"\x0bSocket-Type\0\0\0\x09DEALER"),
    "a property without a size": GREETING + command(b"READY", b"\x0bSocket-Type\0"),
    "unknown flags": GREETING + INTRODUCTION + b"\x08\0",
    "a huge frame": GREETING + INTRODUCTION + bytes((LONG,)) + b"\xff" * 8,
    "too many bytes": GREETING + INTRODUCTION + message(*[bytes(MIB)] * 4),
    "too many frames": GREETING + INTRODUCTION + b"\x01\0" * (zmtp.FRAMES_MAX + 1),
}


@pytest.mark.parametrize("said", NONSENSE.values(), ids=NONSENSE.keys())
async def test_a_protocol_violation_closes_only_the_senders_connection(
    context: zmq.Context[Any], listener: Listener, raw: Raw, said: bytes
) -> None:
    good = await listener.peer(context)
    loop = asyncio.get_running_loop()
    with contextlib.suppress(OSError):
        await loop.sock_sendall(raw.socket, said)
    await until(lambda: raw.ended, "the end of the connection")
    assert listener.socket.send(b"peer", HEAD)
    assert await received(good) == [HEAD]
    assert len(listener.messages) == 1
    assert len(listener.socket) == 1


async def test_buffers_allocated_for_announced_frames_are_bounded(
    listener: Listener, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(zmtp, "REUSED_TOTAL_MAX", 3 * MIB)
    peers = [Raw(listener.port) for _ in range(8)]
    for i, peer in enumerate(peers):
        name = ready({b"Socket-Type": b"DEALER", b"Identity": b"%d" % i})
        peer.say(GREETING, name, frame(0, MIB), b"x")
    await until(lambda: sum(bool(p._targets) for p in listener.socket._peers) == 8, "all frames")
    assert listener.socket.reused_bytes == 3 * MIB
    for peer in peers[:4]:
        await asyncio.get_running_loop().sock_sendall(peer.socket, bytes(MIB - 1))
    await until(lambda: len(listener.messages) == 4, "four of them")
    for peer in peers:
        peer.close()
    await until(lambda: len(listener.socket) == 0, "the end of all")
    assert listener.socket.reused_bytes == 0


async def test_a_connection_is_closed_at_the_handshake_timeout(
    listener: Listener, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(zmtp, "HANDSHAKE_MS", FOREVER_S * 1000)
    before = descriptors.free()
    silent = [Raw(listener.port) for _ in range(200)]
    for one in silent[::2]:
        one.say(GREETING)
    await until(lambda: len(listener.socket) == 200, "all connections")
    monkeypatch.setattr(zmtp, "HANDSHAKE_MS", 100)
    await until(lambda: len(listener.socket) == 0, "their end")
    assert all(one.ended for one in silent)
    for one in silent:
        one.close()
    assert descriptors.free() >= before  # Garbage of earlier tests may have freed more.


async def test_a_reconnecting_peer_leaks_no_descriptor(
    context: zmq.Context[Any], listener: Listener
) -> None:
    """Also when its old connection says something meanwhile, and breaks afterwards."""
    before = descriptors.free()
    old = [Raw(listener.port) for _ in range(20)]
    for one in old:
        one.say(GREETING, INTRODUCTION, message(b"here"))
    await until(lambda: len(listener.messages) == 20, "all of them")
    assert len(listener.socket) == 1
    for one in old:
        with contextlib.suppress(OSError):
            one.say(message(b"late"))
        one.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        one.close()
    await until(lambda: len(listener.socket) == 0, "the end of the last")
    assert descriptors.free() >= before  # Garbage of earlier tests may have freed more.


async def test_stalled_peers_are_closed_but_slow_and_idle_ones_are_not(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(zmtp, "SWEEP_S", 0.05)
    monkeypatch.setattr("p2pkv.transport.connection.LOOK_NS", 0)
    now = 0  # By the real clock, a stall of this test would make the slow peers stand still.
    for module in "zmtp", "connection":
        monkeypatch.setattr(f"p2pkv.transport.{module}.monotonic", lambda: now)
    heard: list[bytes] = []
    server = ServerSocket(LIMITS, stall_ns=500_000_000)
    port = server.bind("127.0.0.1")
    server.start(lambda name, frames: heard.append(bytes(frames[0])))
    peers = {name: Raw(port) for name in (b"idle", b"still", b"slow", b"deaf", b"reads")}
    for name, peer in peers.items():
        peer.say(GREETING, ready({b"Socket-Type": b"DEALER", b"Identity": name}), message(b"x"))
    await until(lambda: len(heard) == 5, "all of them")
    for name in (b"deaf", b"reads"):
        while server.send(name, HEAD, [bytes(MIB)]):
            pass
    whole = message(bytes(200))
    peers[b"still"].say(whole[:100])
    for i in range(0, 200, 8):  # 1.5 s in all
        peers[b"slow"].say(whole[i : i + 8])
        with contextlib.suppress(BlockingIOError):
            peers[b"reads"].socket.recv(100_000)
        await asyncio.sleep(0.06)
        now += 60 * MS
    peers[b"slow"].say(whole[200:])
    await until(lambda: len(heard) == 6, "the slow peer's message")
    ended = {name for name, peer in peers.items() if name not in server._named}
    for peer in peers.values():
        peer.close()
    server.close()
    assert ended == {b"still", b"deaf"}


async def test_a_frame_for_which_there_is_no_memory_ends_its_connection(
    listener: Listener, raw: Raw, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What follows its size is not taken for frames."""

    def none_left(size: int) -> memoryview:
        raise MemoryError

    raw.say(GREETING, INTRODUCTION, message(b"here"))
    await until(lambda: listener.messages, "the peer")
    monkeypatch.setattr(zmtp, "REUSED_MAX", 0)
    monkeypatch.setattr(zmtp, "payload_buffer", none_left)
    raw.say(message(message(b"forged") * 5000))
    await until(lambda: raw.ended, "the end of the connection")
    assert listener.messages == [(b"raw", [b"here"])]


async def test_the_server_stops_reading_from_a_peer_that_does_not_read_its_responses(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(zmtp, "OUTGOING_BYTES_MAX", 16 * MIB)
    heard: list[int] = []

    def answer(name: bytes, frames: list[Any]) -> None:
        heard.append(1)
        assert server.send(name, HEAD, [bytes(MIB)])

    server = ServerSocket(Limits())
    raw = Raw(server.bind("127.0.0.1"))
    server.start(answer)
    raw.say(GREETING, INTRODUCTION, message(b"x") * 1000)
    await until(lambda: len(heard) >= 16, "the first answers")
    await asyncio.sleep(0.2)
    assert len(heard) < 40
    got = 0
    while got < 1000 * MIB:
        with contextlib.suppress(BlockingIOError):
            got += len(raw.socket.recv(MIB))
        await asyncio.sleep(0)
    assert (len(heard), server.dropped) == (1000, 0)
    raw.close()
    server.close()


async def test_frames_queued_for_a_replaced_connection_are_released_once(
    listener: Listener, raw: Raw
) -> None:
    raw.say(GREETING, INTRODUCTION, message(b"old"))
    await until(lambda: listener.messages, "the peer")
    done: list[int] = []
    large = memoryview(bytes(16 * MIB))
    for i in range(4):
        runs = [
            ArenaRun(large, partial(done.append, i)),
            ArenaRun(large[:10], partial(done.append, i + 10)),
        ]
        assert listener.socket.send(b"raw", HEAD, runs)
    await until(lambda: raw.look(), "the first bytes")
    again = Raw(listener.port)
    again.say(GREETING, INTRODUCTION, message(b"new"))
    await until(lambda: len(listener.messages) == 2, "the new connection")
    assert listener.socket.send(b"raw", HEAD, [b"last"])
    await until(lambda: again.look().endswith(b"last"), "its answer")
    again.close()
    await until(lambda: len(listener.socket) == 0, "the end")
    assert sorted(done) == [0, 1, 2, 3, 10, 11, 12, 13]


async def test_an_error_of_the_receiver_is_logged_and_ends_no_connection(
    context: zmq.Context[Any], caplog: pytest.LogCaptureFixture
) -> None:
    heard: list[bytes] = []

    def take(name: bytes, frames: list[Any]) -> None:
        heard.append(bytes(frames[0]))
        if heard == [b"0"]:
            raise OSError("broken")

    server = ServerSocket(LIMITS, SocketRole.PULL)
    port = server.bind("127.0.0.1")
    server.start(take)
    push: zmq.Socket[bytes] = context.socket(zmq.PUSH)
    push.connect(f"tcp://127.0.0.1:{port}")
    for i in range(3):
        push.send(b"%d" % i)
    await until(lambda: len(heard) == 3, "all messages")
    push.close(0)
    server.close()
    assert heard == [b"0", b"1", b"2"]
    assert "error while handling a control message" in caplog.text


async def test_messages_sent_before_start_are_delivered_after_it(context: zmq.Context[Any]) -> None:
    """A node is connected to by others as soon as they know of it, and is still being made."""
    server = ServerSocket(LIMITS)
    port = server.bind("127.0.0.1")
    dealer: zmq.Socket[bytes] = context.socket(zmq.DEALER)
    monitor = dealer.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED)
    dealer.connect(f"tcp://127.0.0.1:{port}")
    await until(lambda: monitor.poll(0), "the handshake")
    for i in range(100):
        dealer.send_multipart([b"%d" % i, bytes(i * 1000)])
    await asyncio.sleep(0.1)
    heard: list[tuple[bytes, int]] = []
    server.start(lambda name, frames: heard.append((bytes(frames[0]), len(frames[1]))))
    await until(lambda: len(heard) == 100, "all messages")
    assert heard == [(b"%d" % i, i * 1000) for i in range(100)]
    dealer.disable_monitor()
    monitor.close(0)
    dealer.close(0)
    server.close()


# -- descriptors


@pytest.fixture
def few(monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    """A limit that leaves 40 descriptors to clients."""
    monkeypatch.setattr(accepting, "shortage", accepting.Shortage())
    monkeypatch.setattr(descriptors, "RESERVE_MAX", 20)
    gc.collect()  # Otherwise garbage of earlier tests could free descriptors during this one.
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = max(int(name) for name in os.listdir("/proc/self/fd")) + 60
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, before[1]))
    yield limit
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


@pytest.fixture
def does_not_spin(monkeypatch: pytest.MonkeyPatch) -> Callable[[], Awaitable[bool]]:
    """Watches the listening sockets for a while: they may try once after each pause."""
    accept, tries = accepting.Acceptor._accept, list[object]()

    def counted(acceptor: accepting.Acceptor) -> None:
        tries.append(acceptor)
        accept(acceptor)

    async def watch() -> bool:
        tries.clear()
        began = time.monotonic()
        await asyncio.sleep(5 * accepting.PAUSE_S)
        return len(tries) <= 2 + (time.monotonic() - began) / accepting.PAUSE_S

    monkeypatch.setattr(accepting.Acceptor, "_accept", counted)
    return watch


async def test_the_last_descriptors_are_reserved_for_nodes_and_rejections_are_logged(
    few: int, caplog: pytest.LogCaptureFixture, does_not_spin: Callable[[], Awaitable[bool]]
) -> None:
    """Clients are told at once, other nodes still come in, and all when there are some again."""
    caplog.set_level(logging.WARNING)
    server = ServerSocket(LIMITS)
    port = server.bind("127.0.0.1")
    server.start(lambda name, frames: None)

    def connect(name: bytes) -> Raw:
        peer = Raw(port)
        peer.say(GREETING, ready({b"Socket-Type": b"DEALER", b"Identity": name}))
        return peer

    clients: list[Raw] = []
    while not (clients and clients[-1].ended):
        clients.append(connect(b"c%d" % len(clients)))
        await until(
            lambda: clients[-1].ended or b"c%d" % (len(clients) - 1) in server._named, "a decision"
        )
    assert descriptors.free() >= 10
    node = connect(b"node")
    await until(lambda: b"node" in server._named, "the node")
    assert await does_not_spin()
    assert caplog.text.count("refusing connections") == 1
    assert f"of {few} file descriptors are in use" in caplog.text
    assert "ulimit -n" in caplog.text
    for client in clients:
        client.close()
    again = connect(b"again")
    await until(lambda: b"again" in server._named, "a client when there is room")
    for peer in (node, again):
        peer.close()
    server.close()


async def test_accept_pauses_without_free_descriptors_and_then_resumes(
    few: int, does_not_spin: Callable[[], Awaitable[bool]]
) -> None:
    server = ServerSocket(LIMITS)
    port = server.bind("127.0.0.1")
    server.start(lambda name, frames: None)
    waiting = Raw(port)
    held = []
    with contextlib.suppress(OSError):
        while True:
            held.append(os.open("/dev/null", os.O_RDONLY))
    assert await does_not_spin()
    assert len(server) == 0
    for descriptor in held:
        os.close(descriptor)
    waiting.say(GREETING, INTRODUCTION)
    await until(lambda: b"raw" in server._named, "the connection that waited")
    waiting.close()
    server.close()


async def test_unknown_peers_share_a_memory_limit_and_free_it_on_disconnect(
    listener: Listener, context: zmq.Context[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pkv.transport.zmtp.ARRIVING_MAX", 3 * MIB)
    server, half = listener.socket, MIB // 2
    server.knows = lambda name: name == b"known"
    known = await listener.peer(context, b"known")
    strangers = [Raw(listener.port) for _ in range(7)]
    for i, stranger in enumerate(strangers):
        name = ready({b"Socket-Type": b"DEALER", b"Identity": b"stranger%d" % i})
        stranger.say(GREETING, name, frame(MORE | LONG, half))
    await until(lambda: any(stranger.ended for stranger in strangers), "that one is too many")
    count = len(listener.messages)
    known.send_multipart([HEAD, bytes(MIB), bytes(100)])
    await until(lambda: len(listener.messages) > count, "the message of who is known")
    for stranger in strangers:
        stranger.close()
    await until(lambda: not server.arriving, "that nothing is kept of them")


def test_a_reset_right_behind_a_message_is_noticed_on_uvloop(monkeypatch: Any) -> None:
    monkeypatch.setattr("p2pkv.transport.zmtp.SWEEP_S", 0.01)

    async def run() -> None:
        heard: list[object] = []
        with closing(ServerSocket(LIMITS, SocketRole.PULL)) as server:
            port = server.bind("127.0.0.1")
            server.start(lambda _, frames: heard.append(frames))
            with create_connection(("127.0.0.1", port)) as sock:  # closed unread: a reset
                sock.sendall(zmtp.GREETING + zmtp.ready({b"Socket-Type": b"PUSH"}) + b"\0\1a")
                await until(lambda: heard, "the first message")
                sock.sendall(b"\0\1b")
            await until(lambda: not len(server), "the connection's end")

    pytest.importorskip("uvloop").run(run())
