from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest
import zmq
from nodeside import MIB
from rawpeer import RawPeer
from untimed import FOREVER_S
from zmtpside import HEAD, LIMITS, Listener

from p2pkv.clock import seconds
from p2pkv.errors import ConfigError, ProtocolError
from p2pkv.protocol import wire
from p2pkv.protocol.buffers import OFF_GIL_MIN, copy
from p2pkv.protocol.requests import Request
from p2pkv.protocol.wire import Kind
from p2pkv.testing.waiting import until, wait_for
from p2pkv.transport.zeromq import ClientSession, Waiter, ZmqLink, new_client_id, send_frames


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


async def test_a_closed_waiter_stops_invoking_its_callback(
    context: zmq.Context[Any], listener: Listener
) -> None:
    dealer = await listener.peer(context)
    calls: list[int] = []
    waiter = Waiter(dealer, lambda: bool(calls.append(1)))
    await until(lambda: calls, "the first look")
    waiter.close()
    waiter.poke()
    seen = len(calls)
    listener.socket.send(b"peer", HEAD)
    await until(lambda: dealer.poll(0), "the message")
    await asyncio.sleep(0)
    assert len(calls) == seen


async def test_a_poke_that_is_pending_when_a_waiter_closes_does_nothing(
    context: zmq.Context[Any], listener: Listener
) -> None:
    dealer = await listener.peer(context)
    calls: list[int] = []
    waiter = Waiter(dealer, lambda: bool(calls.append(1)))
    waiter.poke()
    waiter.close()
    await asyncio.sleep(0)
    assert not calls


# -- the connecting side


def link_to(context: zmq.Context[Any], endpoint: str) -> ZmqLink:
    session = ClientSession(new_client_id(b"C"))
    return ZmqLink(context, endpoint, session, wire.Hello("x"), LIMITS)


def ping() -> Request:
    return Request("", Kind.PING, wire.Empty())


def replies(link: ZmqLink) -> list[Any]:
    return wait_for(link.receive, "no reply came")


def loss(link: ZmqLink) -> str:
    return wait_for(link.lost, "the loss was not noticed").reason


def test_a_link_sends_hello_numbers_its_requests_and_keeps_its_session(
    context: zmq.Context[Any],
) -> None:
    with RawPeer() as peer:
        link = link_to(context, peer.endpoint)
        requests = [ping(), ping()]
        assert all(link.send(r) for r in requests)
        assert [r.id for r in requests] == [1, 2]
        got = replies(link)
        if len(got) < 2:  # An answer that is sent later would reach the next connection.
            got += replies(link)
        assert [number for number, _ in got] == [1, 2]
        assert (got[0][1].kind, got[0][1].revision) == (Kind.PONG, 7)
        assert link.connected
        link.close()
        assert link.closed
        last = ping()
        assert link.send(last)
        assert (last.id, link.closed) == (3, False)
        assert replies(link)[0][0] == 3
        assert peer.hellos == [link.session.id] * 2
        link.close()
        link.close()


def test_links_of_one_session_never_reuse_a_request_id(context: zmq.Context[Any]) -> None:
    with RawPeer() as peer:
        session = ClientSession(new_client_id(b"C"))
        links = [
            ZmqLink(context, peer.endpoint, session, wire.Hello("x"), LIMITS) for _ in range(2)
        ]
        requests = [ping() for _ in range(4)]
        for i, request in enumerate(requests):
            links[i % 2].send(request)
        assert sorted(r.id for r in requests) == [1, 2, 3, 4]
        for link in links:
            link.close()


def test_a_write_to_a_closed_port_counts_as_unsent(
    context: zmq.Context[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pkv.transport.zeromq.REFUSED_NS", seconds(FOREVER_S))
    with RawPeer() as peer:
        endpoint = peer.endpoint
    link = link_to(context, endpoint)
    request = Request("", Kind.DELETE, wire.Delete([b"k"]))
    assert not link.send(request)
    assert f"no connection to {endpoint}: nothing listens" in loss(link)
    link.close()
    assert not request.sent


def test_a_retry_to_a_closed_port_keeps_its_id_and_sent_flag(
    context: zmq.Context[Any],
) -> None:
    with RawPeer() as peer:
        link = link_to(context, peer.endpoint)
        request = ping()
        link.send(request)
        assert replies(link)
    assert loss(link) == f"connection lost to {peer.endpoint}"
    link.close()
    assert request.sent
    link.send(request)
    assert f"no connection to {peer.endpoint}" in loss(link)
    link.close()
    assert request.sent
    assert request.id == 1


def test_a_request_that_the_queue_did_not_take_is_not_sent(context: zmq.Context[Any]) -> None:
    with RawPeer() as peer:
        peer.paused.set()
        endpoint = peer.endpoint
        link = link_to(context, endpoint)
        wait_for(lambda: link.lost() is None and link.connected, "it is connected")
        request = Request("", Kind.PUT, wire.Empty(), [bytes(MIB)])
        while link.send(request):
            request = Request("", Kind.PUT, wire.Empty(), [bytes(MIB)])
        assert not request.sent
        link.close()
        peer.paused.clear()


def test_an_invalid_endpoint_is_a_configuration_error(context: zmq.Context[Any]) -> None:
    with pytest.raises(ConfigError, match="endpoint 'nonsense'"):
        link_to(context, "nonsense")


@pytest.mark.parametrize(
    "frame", [b"", b"short", bytes(30), wire.encode(Kind.PONG, 1, 0, wire.Empty())[:-1]]
)
def test_a_malformed_response_is_a_protocol_error(context: zmq.Context[Any], frame: bytes) -> None:
    with RawPeer() as peer:

        def nonsense(head: wire.Head, frames: list[bytes]) -> None:
            peer.send_raw(peer.from_[-1], frame)

        peer.script = nonsense
        link = link_to(context, peer.endpoint)
        link.send(ping())
        with pytest.raises(ProtocolError):
            replies(link)
        link.close()


# -- buffers


@pytest.mark.parametrize("size", [0, 1, OFF_GIL_MIN - 1, OFF_GIL_MIN, OFF_GIL_MIN + 1, 3 * MIB])
def test_copies_are_exact_on_both_sides_of_the_threshold(size: int) -> None:
    source = bytearray(bytes(range(251)) * (size // 251 + 1))[:size]
    for readonly in (False, True):
        target = bytearray(size + 2)
        view = memoryview(bytes(source)) if readonly else memoryview(source)
        copy(memoryview(target)[1:-1], view)
        assert target == b"\0" + source + b"\0"


async def test_closing_a_waiter_twice_does_not_unregister_a_reused_descriptor() -> None:
    context: zmq.Context[Any] = zmq.Context()
    dealer: zmq.Socket[bytes] = context.socket(zmq.DEALER)
    waiter = Waiter(dealer, lambda: False)
    descriptor = int(dealer.getsockopt(zmq.FD))
    ours, theirs = socket.socketpair()  # Made later, they might get that very descriptor.
    waiter.close()
    dealer.close(0)
    context.term()  # by now the descriptor is free
    readable = asyncio.Event()
    loop = asyncio.get_running_loop()
    try:
        os.dup2(ours.fileno(), descriptor)
        loop.add_reader(descriptor, readable.set)
        waiter.close()
        theirs.send(b"x")
        await asyncio.wait_for(readable.wait(), 10)
    finally:
        loop.remove_reader(descriptor)
        os.close(descriptor)
        ours.close()
        theirs.close()


def test_a_queued_payload_is_unaffected_by_changes_to_the_callers_buffer() -> None:
    buffer = bytearray(1 << 20)
    with zmq.Context() as context, context.socket(zmq.PAIR) as a, context.socket(zmq.PAIR) as b:
        a.bind("inproc://late")
        b.connect("inproc://late")
        assert send_frames(a, b"head", [memoryview(buffer)] * 2)
        buffer[0] = 1  # the put was cancelled
        assert [frame[0] for frame in b.recv_multipart()[1:]] == [0, 0]
