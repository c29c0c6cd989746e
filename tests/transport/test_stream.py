"""Data connections: a client's end without I/O, and its sockets."""

from __future__ import annotations

import os
import random
import socket

import pytest
from dataside import PEER, get
from seeds import new_seed

from p2pkv.config import Limits
from p2pkv.errors import ProtocolError
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Reply, Sink
from p2pkv.protocol.wire import Kind
from p2pkv.transport.client_connection import ClientConnection
from p2pkv.transport.stream import LOCAL, SIZES, advance, message, open_data, parse_endpoint


def asked(*sinks: Sink | None) -> ClientConnection:
    """With a request for each, numbered from 1."""
    connection = ClientConnection(Limits())
    for number, sink in enumerate(sinks, 1):
        request = get(b"k")
        request.id, request.sink = number, sink
        connection.send(request)
    return connection


def values(number: int, *each: bytes) -> bytes:
    body, payload = wire.Values(b"", list(map(len, each)), []), b"".join(each)
    return message(Kind.VALUES, number, 7, body, len(payload)) + payload


def feed(connection: ClientConnection, data: bytes, step: int = 1 << 30) -> dict[int, Reply]:
    answers, rest = dict(iter(connection.next_response, None)), memoryview(data)
    while rest:
        buffer = connection.buffers()[0]
        count = min(step, len(buffer), len(rest))
        buffer[:count], rest = rest[:count], rest[count:]
        connection.received(count)
        answers.update(iter(connection.next_response, None))
    return answers


@pytest.mark.parametrize("step", [1, 13, 5000, 1 << 30])
def test_responses_are_reassembled_from_reads_of_any_size(step: int) -> None:
    small, large = [b"a", b"", b"bcd"], [os.urandom(33_000), b""]
    parts = tuple(memoryview(bytearray(n)) for n in (1, 0, 4))
    connection = asked(None, None, lambda _: [parts])
    answers = feed(connection, values(3, b"parts") + values(1, *small) + values(2, *large), step)
    assert b"".join(answers[1].frames) == b"abcd"
    assert [(type(v), v) for v in answers[2].values] == [(bytes, v) for v in large]
    assert (answers[3].delivered, b"".join(parts), connection.idle) == (True, b"parts", True)


def test_a_head_larger_than_the_buffer_is_received() -> None:
    page = wire.Page([b"k" * 1000] * 300, [1] * 300, 0, 0)
    assert feed(asked(None), message(Kind.PAGE, 1, 0, page, 0))[1].body == page


def test_a_partly_received_response_can_be_adopted_at_any_byte() -> None:
    data = values(9, b"value")
    for cut in range(len(data) + 1):
        connection = asked()
        connection.adopt(9, data[:cut])
        assert feed(connection, data[cut:])[9].frames == [b"value"]


@pytest.mark.parametrize("cut", [0, 20, 1000, 150_000])
def test_nothing_is_written_for_a_request_once_it_is_abandoned(cut: int) -> None:
    target, data = bytearray(200_000), values(1, b"x" * 200_000) + values(2, b"next")
    connection = asked(lambda _: [memoryview(target)], None)
    feed(connection, data[:cut])
    connection.abandon(1)
    target.clear()  # raises while anybody has a view of it
    assert feed(connection, data[cut:])[2].frames == [b"next"]


NONSENSE = {
    "head over the limit": SIZES.pack((1 << 32) - 1, 0),
    "payload over the limit": SIZES.pack(30, 1 << 60),
    "sum": message(Kind.VALUES, 1, 0, wire.Values(b"", [5], []), 6),
    "places": message(Kind.VALUES, 1, 0, wire.Values(b"", [6], [], b"", [64, 64], [1, 1]), 6),
    "zeros": SIZES.pack(30, 0) + bytes(30),
    "short head": SIZES.pack(3, 0) + bytes(3),
    "other buffers": values(1, b"1234567"),
    "nobody's": values(2, b"123456"),
    "twice": values(1, b"123456") * 2,
}


@pytest.mark.parametrize("name", NONSENSE)
def test_a_malformed_response_is_rejected(name: str) -> None:
    with pytest.raises(ProtocolError):
        feed(asked(lambda _: [memoryview(bytearray(6))]), NONSENSE[name])


def test_the_unix_socket_is_used_only_for_a_local_node_of_the_expected_user(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    name = f"p2pkv-test-{os.urandom(8).hex()}"
    with socket.create_server(("127.0.0.1", 0)) as tcp, socket.socket(socket.AF_UNIX) as unix:
        data = f"tcp://127.0.0.1:{tcp.getsockname()[1]}", LOCAL + name

        def family(local: bool, owner: int | None = None) -> int:
            with open_data(
                wire.Welcome(PEER, 1, wire.Abilities(), data),
                b"",
                local=local,
                patient=True,
                owner=owner,
            )[0] as s:
                return s.family

        assert family(True) == socket.AF_INET
        unix.bind("\0" + name)
        unix.listen()
        assert (family(True), family(False)) == (socket.AF_UNIX, socket.AF_INET)
        monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
        assert (family(True), family(True, os.getuid())) == (socket.AF_INET, socket.AF_UNIX)


# -- parts


@pytest.mark.parametrize(
    ("endpoint", "address"),
    [("tcp://127.0.0.1:80", ("127.0.0.1", 80)), ("tcp://[::1]:4711", ("::1", 4711))],
)
def test_endpoints_are_parsed_into_host_and_port(endpoint: str, address: tuple[str, int]) -> None:
    assert parse_endpoint(endpoint) == address


@pytest.mark.parametrize("endpoint", ["", "tcp://", "tcp://host:80", "tcp://127.0.0.1:x", "::1"])
def test_an_invalid_endpoint_is_rejected(endpoint: str) -> None:
    with pytest.raises(ValueError, match=r"."):
        parse_endpoint(endpoint)


def test_advance_leaves_exactly_the_rest() -> None:
    seed = new_seed()
    chance = random.Random(seed)
    for _ in range(300):
        pieces = [chance.randbytes(chance.randint(0, 5)) for _ in range(chance.randint(0, 6))]
        whole = b"".join(pieces)
        done = chance.randint(0, len(whole))
        left = advance([memoryview(p) for p in pieces], done)
        assert b"".join(left) == whole[done:]
        assert not left or len(left[0]) or not whole[done:]
