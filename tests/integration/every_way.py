"""The list of every way that a get or a put can take, and clients that are made to take them.

``test_guarantees.py`` runs each guarantee over ``WAYS`` and ``SHAPES``. A new way, or a new shape
of argument, belongs in these lists. Copies straight to a GPU are tested in ``tests/calls/tensors``.
"""

from __future__ import annotations

import asyncio
import random
from dataclasses import dataclass, replace
from typing import Any

KIB, MIB = 1 << 10, 1 << 20
LIMITS = {"message_bytes_max": MIB}
SMALL, MEDIUM, LARGE = 200, 160 * KIB, MIB + 4 * KIB
"""A small value travels inside its message, and a large one does not fit into one message."""


@dataclass(frozen=True)
class Way:
    name: str
    size: int
    path: str
    """The transport that the driver reports: shm, tcp, zmq or ucx."""
    put: str = ""
    """The kinds of message that Python sends on the data connection for a put of a flat buffer."""
    get: str = ""
    """The same for a get into a flat buffer."""
    index: bool = False
    """Whether the client may read the index that the node publishes."""
    native: bool = True
    """Whether the client may use the native call."""
    reserves: bool = True
    """Whether a put may use a reservation in shared memory."""
    coalesced: bool = False
    """Whether each call shares its request with another task's call."""
    client: str = "Client"

    def __str__(self) -> str:
        return f"{self.client}, {self.name}"


# In shared memory, the native call leaves a get that compares checksums to Python.
_ROUTES = [
    Way("index", MEDIUM, "shm", index=True),
    Way("native put, sent on the Unix socket", SMALL, "shm", "", "GET"),
    Way("native put, filled into a reservation", MEDIUM, "shm", "", "GET"),
    Way("native put, allocated in shared memory", MEDIUM, "shm", "", "GET", reserves=False),
    Way("coalesced, shared memory", 32 * KIB, "shm", "FILLED", "GET", coalesced=True),
    Way("coalesced, TCP", SMALL, "tcp", "PUT", "GET", coalesced=True),
    Way("coalesced, UCX", 64 * KIB, "ucx", "ALLOC COMMIT", "GET", coalesced=True),
    Way("Python, sent on the Unix socket", SMALL, "shm", "PUT", "GET", native=False),
    Way("Python, located in shared memory", MEDIUM, "shm", "FILLED", "GET", native=False),
    Way("larger than a message, shared memory", LARGE, "shm", "FILLED", "GET"),
    Way("native call, TCP", MEDIUM, "tcp"),
    Way("Python, TCP", MEDIUM, "tcp", "PUT", "GET", native=False),
    Way("in pieces, TCP", LARGE, "tcp", "ALLOC WRITE COMMIT", "OPEN READ RELEASE"),
    Way("ZeroMQ", MEDIUM, "zmq"),
    Way("in pieces, ZeroMQ", LARGE, "zmq"),
    Way("native call, UCX", MEDIUM, "ucx"),
    Way("Python, UCX", MEDIUM, "ucx", "ALLOC COMMIT", "GET", native=False),
    Way("larger than a message, UCX", LARGE, "ucx", "ALLOC COMMIT", "GET", native=False),
]
WAYS = [
    replace(way, client=client)
    for client in ("Client", "AsyncClient", "embedded")
    for way in _ROUTES
    if client != "embedded" or way.path == "shm"  # An embedded client has no choice of path.
    if (client, way.name) != ("AsyncClient", "native call, UCX")  # A loop cannot wait for RDMA.
    if client != "AsyncClient" or way.reserves  # Nor can it wait for an ALLOC.
    if client == "AsyncClient" or not way.coalesced
]

SHAPES = ["flat", "parts", "addresses", "bytes", "view"]
"""The first three are the caller's memory. With the last two, a get returns the value."""


class Caller:
    """Puts and gets one key on one way. All calls use ``memory``, in the given shape."""

    def __init__(self, way: Way, kv: Any, key: str) -> None:
        self.way, self.kv, self.key = way, kv, key
        self.client = client = getattr(kv, "_client", kv)
        self.memory = bytearray(way.size)
        self._address = client.register_buffer(self.memory)
        if not way.index:
            client._ops.router.published.close()
        if not way.native:
            client._direct._request = lambda *_: None
        if way.coalesced:
            client._driver.count_calling_tasks = lambda: 1000
            client._driver.time_slice_is_over = lambda: False

    def _call(self, name: str, *arguments: Any, timeout: float | None, **options: Any) -> Any:
        if not self.way.coalesced:
            return getattr(self.kv, name)(self.key, *arguments, timeout=timeout, **options)

        async def with_another_call() -> list[Any]:
            kv, key = self.client, f"{{{self.key}}} beside"  # The hash tag selects the same node.
            return await asyncio.gather(
                kv.put(key, bytes(self.way.size), timeout=timeout)
                if "put" in name
                else kv.get(key, timeout=timeout),
                getattr(kv, name)(self.key, *arguments, timeout=timeout, **options),
                return_exceptions=True,
            )

        other, result = self.kv._loop.run(with_another_call())
        assert timeout or not isinstance(other, Exception), other
        if isinstance(result, Exception):
            raise result
        return result

    @property
    def natives(self) -> list[Any]:
        """The native state of a blocking client's data connections."""
        channels = self.client._driver._channels.things
        peers = [peer for channel in channels for peer in channel.peers.values()]
        return [peer.connection.native for peer in peers if peer.connection]

    def _shaped(self, shape: str) -> Any:
        view, cut = memoryview(self.memory), self.way.size // 3
        return {
            "parts": [view[:cut], view[cut:]],
            "addresses": [(self._address, cut), (self._address + cut, self.way.size - cut)],
        }.get(shape, self.memory)

    def put(self, shape: str, timeout: float | None = None) -> bytes:
        """Puts a new random value, and returns it."""
        self.memory[:] = value = random.randbytes(self.way.size)
        for native in () if self.way.reserves else self.natives:
            native.room.passes = 64  # This is the state after the node has rejected a reservation.
        put = "put_from" if shape in ("parts", "addresses") else "put"
        assert self._call(put, self._shaped(shape), timeout=timeout) == 1
        return value

    def get(self, shape: str, timeout: float | None = None) -> bytes | None:
        if shape in ("bytes", "view"):
            value = self._call("get", zero_copy=shape == "view", timeout=timeout)
            return None if value is None else bytes(value)
        self.memory[:] = bytes(self.way.size)
        size = self._call("get_into", self._shaped(shape), timeout=timeout)
        return None if size is None else bytes(self.memory[:size])

    @property
    def has_writes_to_cancel(self) -> bool:
        return bool(self.client._driver._shared.abandoned)

    @property
    def path(self) -> str:
        (location,) = self.client.locate([self.key])
        return self.client._driver.path_to(location.member)
