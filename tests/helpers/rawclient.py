"""Clients of a node's data connections that send what a test says."""

from __future__ import annotations

import asyncio
import socket

from dataside import DataNode

from p2pkv.protocol import wire
from p2pkv.protocol.wire import Kind
from p2pkv.server.requests.sessions import Session
from p2pkv.transport import stream
from p2pkv.transport.stream import SIZES, message


class Raw:
    """A client that sends any bytes."""

    def __init__(self, node: DataNode, receive_buffer: int = 0) -> None:
        self.sock = socket.socket()
        if receive_buffer:
            self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_buffer)
        self.sock.setblocking(False)
        self._address = ("127.0.0.1", node.port)

    async def send(self, data: bytes) -> None:
        await self.loop.sock_sendall(self.sock, data)

    async def read(self, size: int, timeout_s: float = 10.0) -> bytes:
        data = bytearray()
        async with asyncio.timeout(timeout_s):
            while len(data) < size:
                got = await self.loop.sock_recv(self.sock, size - len(data))
                if not got:
                    raise ConnectionError("closed")
                data += got
        return bytes(data)

    async def ask(self, kind: Kind, id: int, body: wire.Body, payload: bytes = b"") -> wire.Head:
        await self.send(message(kind, id, 0, body, len(payload)) + payload)
        return (await self.receive())[0]

    async def receive(self) -> tuple[wire.Head, bytes]:
        head_bytes, payload_bytes = SIZES.unpack(await self.read(SIZES.size))
        head = wire.decode(await self.read(head_bytes), 1 << 25)
        return head, await self.read(payload_bytes)

    async def closed(self, timeout_s: float = 10.0) -> bool:
        """Whether the node closes the connection."""
        try:
            async with asyncio.timeout(timeout_s):
                while await self.loop.sock_recv(self.sock, 1 << 16):
                    continue
        except ConnectionError:
            return True
        except TimeoutError:
            return False
        return True

    async def __aenter__(self) -> Raw:
        self.loop = asyncio.get_running_loop()
        await self.loop.sock_connect(self.sock, self._address)
        return self

    async def __aexit__(self, *_: object) -> None:
        self.sock.close()


class Greeted(Raw):
    """One that has sent a right preface."""

    def __init__(
        self, node: DataNode, session: Session | None = None, receive_buffer: int = 0
    ) -> None:
        super().__init__(node, receive_buffer)
        self._session = session or node.session

    async def __aenter__(self) -> Greeted:
        await super().__aenter__()
        await self.send(stream.preface(self._session.id, self._session.token))
        return self
