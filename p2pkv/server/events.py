"""What the native server tells Python, with the fields in the order of ``_native/server``. Pure."""

from __future__ import annotations

from enum import IntEnum

import msgspec

from p2pkv.protocol.wire import Kind, Status
from p2pkv.store.objects import Object

READS = frozenset({Kind.GET, Kind.EXISTS, Kind.MATCH})


class Transport(IntEnum):
    """What a data connection runs over."""

    TCP = 0
    LOOPBACK = 1
    """TCP within one host."""
    UNIX = 2


class Ending(IntEnum):
    """How a connection ended."""

    CLOSED = 1
    """By the peer or its kernel, so it begins no write to the arena any more."""
    LOST = 2
    DROPPED = 3
    """By this node: for nonsense, or for standing still."""


class _Event(msgspec.Struct, array_like=True, gc=False):
    connection: int


class Requested(_Event, tag=0):
    """A request that is Python's to answer. Its payload waits to be told where to go."""

    session: bytes
    head: bytes
    payload_bytes: int


class Arrived(_Event, tag=1):
    """The payload is there."""


class Sealed(_Event, tag=2):
    """A put whose values are in the arena, and which a thread may not commit by itself."""

    session: bytes
    kind: int
    request: int
    min_replicas: int
    buckets: list[int]
    made: list[Object | Status]
    room: tuple[int, int]
    """The reservation that its client is to be told of."""


class NeedsPages(_Event, tag=3):
    """A request waits for the arena to grow by so many bytes."""

    size: int


class PayloadSent(_Event, tag=4):
    """The oldest payload that Python lent has left, or never will."""


class ConnectionEnded(_Event, tag=5):
    """A connection's last event: native code uses its socket no more."""

    how: Ending
    has_read: int


class LogsWait(_Event, tag=6):
    """The logs have events that somebody waits for, or batches that no feed takes."""


Pausing = Requested | Arrived | Sealed | NeedsPages
"""After these a connection waits until it is resumed."""
Event = Pausing | PayloadSent | ConnectionEnded | LogsWait


class RequestCounters(msgspec.Struct, array_like=True, frozen=True):
    """What one thread did with the requests of one kind and transport."""

    thread: int
    """0: the event loop."""
    kind: int
    transport: Transport
    requests: int
    """Answered in native code. Keys, bytes and durations are of these."""
    passed: int
    """Left to Python."""
    keys: int
    misses: int
    value_bytes: int
    duration_ns: int
    durations: list[int]
    """``durations[i]`` took 2**i to 2**(i + 1) ns, from the head's arrival to the answer."""
