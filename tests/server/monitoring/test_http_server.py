"""Peers that are slow, many or wrong cost nobody else an answer."""

import asyncio
import socket
from contextlib import ExitStack, closing, suppress

import pytest
from onduty import get

from p2pkv.config import NodeConfig, build
from p2pkv.errors import ConfigError
from p2pkv.server.monitoring.http_server import CONNECTIONS_MAX, HttpResponse, HttpServer

LARGE = 32 << 20


def respond(path, authorization, peer):
    return HttpResponse(200, bytes(LARGE) if path == "/large" else {"/": b"hello"}[path])


@pytest.fixture
async def serve():
    def start(deadline_s):
        server = stack.enter_context(closing(HttpServer(build(NodeConfig, {}), deadline_s)))
        server.start(respond)

        async def send(request):
            sock = socket.create_connection(("127.0.0.1", *server.ports))
            sock.sendall(request)  # The deadline begins only when this loop accepts.
            reader, writer = await asyncio.open_connection(sock=sock)
            stack.callback(writer.close)
            return reader, writer

        return send

    with ExitStack() as stack:
        yield start


@pytest.mark.parametrize(
    ("sent", "status", "bodies"),
    [
        (b"GET /?a=b HTTP/1.1\r\nHost: a\r\n\r\nGET / HTTP/1.0\r\n\r\n", 200, 2),
        (b"HEAD / HTTP/1.0\r\n\r\n", 200, 0),
        (b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 999999999\r\n\r\n", 405, 0),
        (b"HEAD / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\nz\r\n", 400, 0),
        (b"GET /fails HTTP/1.0\r\n\r\n", 500, 0),
        (b"\x16\x03\x01", 400, 0),
        pytest.param(b"GET /".ljust(32769, b"a"), 431, 0, id="endless"),
    ],
)
async def test_valid_and_invalid_requests_get_the_right_status_and_body(
    serve, sent, status, bodies
):
    reader, _ = await serve(600)(sent)
    answer = await reader.read()
    assert (int(answer.split()[1]), answer.count(b"hello")) == (status, bodies)


async def test_a_slow_reader_is_dropped(serve):
    reader, _ = await serve(0.2)(b"GET /large HTTP/1.0\r\n\r\n")
    got = 0
    while piece := await reader.read(1 << 16):
        got += len(piece)
        await asyncio.sleep(0.003)
    assert got < LARGE


async def test_a_request_that_trickles_is_dropped(serve):
    reader, writer = await serve(0.1)(b"GET /")
    while not (reader.at_eof() or reader.exception()):
        writer.write(b"a")
        await asyncio.sleep(0.02)
    with suppress(ConnectionError):
        assert await reader.read() == b""


async def test_the_oldest_idle_connection_is_closed_at_the_connection_limit(serve):
    send = serve(600)
    idle = [await send(b"") for _ in range(CONNECTIONS_MAX)]
    reader, _ = await send(b"GET / HTTP/1.0\r\n\r\n")
    assert (await reader.read()).endswith(b"hello")
    assert await idle[0][0].read() == b""


def test_a_port_that_is_taken_names_its_field():
    with closing(HttpServer(build(NodeConfig, {}))) as first:
        same = build(NodeConfig, {"http_address": first.url.removeprefix("http://")})
        with pytest.raises(ConfigError, match="in use: correct http_address"):
            HttpServer(same)
    assert not HttpServer(build(NodeConfig, {"http_address": "off"})).ports


@pytest.mark.parametrize("address", ["", "80", "host:80", "127.0.0.1:65536", "[x]:1", "0.0.0.0:80"])
def test_an_invalid_or_insecure_http_address_is_rejected(address):
    with pytest.raises(ConfigError, match="http_address"):
        build(NodeConfig, {"http_address": address})


@pytest.mark.processes
@pytest.mark.isolated  # It listens on all addresses.
async def test_an_ipv6_node_with_a_wildcard_http_address_serves_ipv4_and_ipv6():
    config = build(NodeConfig, {"bind": "::1", "http_address": "0.0.0.0:0", "insecure": True})
    with closing(HttpServer(config)) as server:
        server.start(respond)
        for url in server.url, server.url.replace("[::1]", "127.0.0.1"):
            assert await asyncio.to_thread(get, url, "/") == (200, "hello")
