"""A ServerSocket that remembers what it was told, and libzmq's sockets for it."""

from __future__ import annotations

from typing import Any

import zmq
from nodeside import MIB

from p2pkv.config import Limits
from p2pkv.protocol import wire
from p2pkv.protocol.wire import Kind
from p2pkv.testing.waiting import until
from p2pkv.transport.guard import AccessGuard
from p2pkv.transport.zmtp import ServerSocket

LIMITS = Limits(
    key_bytes_max=64,
    batch_keys_max=256,
    scan_keys_max=256,
    head_bytes_max=64 << 10,
    message_bytes_max=1 * MIB,
    inflight_max=4,
)
HEAD = wire.encode(Kind.PONG, 1, 0, wire.Empty())


class Listener:
    """A ServerSocket and what it was told."""

    def __init__(self, context: zmq.Context[Any], guard: AccessGuard | None = None) -> None:
        self.messages: list[tuple[bytes, list[bytes]]] = []
        self.peers: list[zmq.Socket[bytes]] = []
        self.socket = ServerSocket(LIMITS, guard=guard)
        self.port = self.socket.bind("127.0.0.1", 0)
        self.socket.start(self._take)

    def _take(self, session: bytes, frames: list[wire.Buffer]) -> None:
        self.messages.append((session, [bytes(f) for f in frames]))

    async def peer(
        self, context: zmq.Context[Any], name: bytes = b"peer", rcvhwm: int = 1000
    ) -> zmq.Socket[bytes]:
        """A raw DEALER whose connection is up."""
        dealer: zmq.Socket[bytes] = context.socket(zmq.DEALER)
        self.peers.append(dealer)
        dealer.setsockopt(zmq.LINGER, 0)
        dealer.setsockopt(zmq.ROUTING_ID, name)
        dealer.setsockopt(zmq.RCVHWM, rcvhwm)
        dealer.setsockopt(zmq.RECONNECT_IVL, -1)
        dealer.connect(f"tcp://127.0.0.1:{self.port}")
        count = len(self.messages)
        dealer.send(b"here")
        await until(lambda: len(self.messages) > count, "the peer's first message")
        return dealer


async def received(dealer: zmq.Socket[bytes]) -> list[bytes]:
    await until(lambda: dealer.poll(0), "an answer")
    return dealer.recv_multipart()
