"""Hosts that fall silent and come back: a listening process lives, and keeps nothing of them."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Iterator

import pytest
from zmtpside import HEAD, LIMITS

from p2pkv.host import descriptors
from p2pkv.testing.namespaces import Namespaces
from p2pkv.testing.waiting import until
from p2pkv.transport.cluster_key import KeyFile
from p2pkv.transport.guard import AccessGuard
from p2pkv.transport.zmtp import ServerSocket

pytestmark = pytest.mark.isolated

CLIENTS = """
import sys, time, zmq
context = zmq.Context()
sockets = []
for i in range(8):
    socket = context.socket(zmq.DEALER)
    socket.setsockopt(zmq.ROUTING_ID, b"c%d" % i)
    socket.setsockopt(zmq.LINGER, 0)
    socket.setsockopt(zmq.HEARTBEAT_IVL, 200)
    socket.setsockopt(zmq.HEARTBEAT_TIMEOUT, 600)
    socket.connect(sys.argv[1])
    sockets.append(socket)
while True:
    for socket in sockets:
        try:
            socket.send(bytes(1000), zmq.NOBLOCK)
            socket.recv(zmq.NOBLOCK)
        except zmq.Again:
            pass
    time.sleep(0.01)
"""
"""They connect again under their names while their old connections are silent."""


@pytest.fixture
def network() -> Iterator[Namespaces]:
    with Namespaces() as network:
        network.add("clients")
        yield network


@pytest.fixture
def heard() -> set[bytes]:
    """Clients of which a message came."""
    return set()


@pytest.fixture
async def server(heard: set[bytes], network: Namespaces) -> AsyncIterator[ServerSocket]:
    """Answers the clients, which are all connected."""
    before = descriptors.free()
    server = ServerSocket(LIMITS, guard=AccessGuard(KeyFile(), insecure=True))

    def take(name: bytes, frames: list[object]) -> None:
        heard.add(name)
        server.send(name, HEAD)

    port = server.bind(network.client_address)
    server.start(take)
    endpoint = f"tcp://{network.client_address}:{port}"
    command = (*network.prefix("clients"), sys.executable, "-c", CLIENTS, endpoint)
    process = await asyncio.create_subprocess_exec(*command)
    try:
        await until(lambda: len(heard) == 8, "all clients")
        yield server
        network.heal()
        await until(lambda: len(server) <= 8, "the end of all old connections")
    finally:
        process.kill()
        await process.wait()
    await until(lambda: len(server) == 0, "the end of all connections")
    server.close()
    assert descriptors.free() >= before  # Garbage of earlier tests may have freed more.


async def test_all_clients_reconnect_after_repeated_partitions(
    network: Namespaces, server: ServerSocket, heard: set[bytes]
) -> None:
    ours, theirs = network.client_address, network.address("clients")
    for _ in range(4):
        network.cut(theirs, ours)
        network.cut(ours, theirs)
        await asyncio.sleep(1.5)
        network.heal()
        heard.clear()
        await until(lambda: len(heard) == 8, "all clients again")


@pytest.mark.long
async def test_a_one_way_partition_leaks_no_descriptors(
    network: Namespaces, server: ServerSocket
) -> None:
    """What the clients send arrives; they take the node for dead and connect again and again."""
    network.cut(network.client_address, network.address("clients"))
    await asyncio.sleep(3)


async def test_connections_of_a_permanently_unreachable_host_are_closed(
    network: Namespaces, server: ServerSocket
) -> None:
    """Nothing is under way on its connections, and nobody closes them."""
    network.cut(network.address("clients"), network.client_address)
    network.cut(network.client_address, network.address("clients"))
    await until(lambda: len(server) == 0, "the end of its connections")
