"""The events that the native server sends to Python. The field order matches the C code.

Does no I/O.
"""

from __future__ import annotations

from enum import IntEnum

import msgspec

from p2pkv.protocol.wire import Kind, Status, Statuses
from p2pkv.store.objects import Object

READS = frozenset({Kind.GET, Kind.EXISTS, Kind.MATCH})


class Transport(IntEnum):
    """What a data connection runs over."""

    TCP = 0
    LOOPBACK = 1
    """TCP within one host."""
    UNIX = 2
    UCX = 3
    """Used only in counters, for requests whose values are transferred by UCX."""


class Ending(IntEnum):
    """How a connection ended."""

    CLOSED = 1
    """The peer or its kernel closed it, so the peer begins no more writes to the arena."""
    LOST = 2
    DROPPED = 3
    """This node closed it, because it was malformed or had stalled."""


class _Event(msgspec.Struct, array_like=True, gc=False):
    connection: int


class Requested(_Event, tag=0):
    """A request that Python has to handle. Its payload is not received until it has a buffer."""

    session: bytes
    head: bytes
    payload_bytes: int


class Arrived(_Event, tag=1):
    """The payload of the last request has arrived in its buffer."""


class Sealed(_Event, tag=2):
    """A fully received put that the native thread may not commit, so Python must decide."""

    session: bytes
    kind: int
    request: int
    min_replicas: int
    buckets: list[int]
    made: list[Object | Status]
    reservation: tuple[int, int]
    """The reservation that the response announces to the client."""


class NeedsPages(_Event, tag=3):
    """A request waits for the arena to grow by ``size`` bytes."""

    size: int


class PayloadSent(_Event, tag=4):
    """The oldest buffer that native code borrowed from Python was sent, or never will be."""


class ConnectionEnded(_Event, tag=5):
    """A connection's last event: native code uses its socket no more."""

    how: Ending
    has_read: int


class LogsWait(_Event, tag=6):
    """The replication logs need Python: they have awaited events, or batches without a stream."""


class Quarantined(_Event, tag=7):
    """Aborted extents that RDMA writes may still reach. Python takes over their references."""

    items: list[Object]
    proven: int
    """See ``Quarantine.add``."""


class Unsynced(_Event, tag=8):
    """A committed write, whose response must wait for this sync of the disk."""

    request: int
    response: Statuses
    sync: int


Pausing = Requested | Arrived | Sealed | NeedsPages
"""The events after which a connection waits until it is resumed."""
Event = Pausing | PayloadSent | ConnectionEnded | LogsWait | Quarantined | Unsynced


class RequestCounters(msgspec.Struct, array_like=True, frozen=True):
    """One thread's counters for one request kind and transport."""

    thread: int
    """The number of the thread, where 0 is the event loop."""
    kind: int
    transport: Transport
    requests: int
    """The requests served in native code. Keys, bytes and durations count only these."""
    passed: int
    """The requests that were passed to Python."""
    keys: int
    misses: int
    value_bytes: int
    duration_ns: int
    durations: list[int]
    """A latency histogram: ``durations[i]`` counts the requests that took 2**i to 2**(i + 1) ns,
    from the arrival of the request header to the response.
    """
