"""Counts requests, keys, bytes and durations, by operation and transport.

The counts have three sources: the native threads, the local clients that read shared memory without
a request, and this module, which counts for the Python handlers.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from itertools import zip_longest
from typing import Any

import msgspec

from p2pkv.clock import monotonic
from p2pkv.protocol.responses import Deferred, Response
from p2pkv.protocol.wire import Kind
from p2pkv.server.requests.events import RequestCounters, Sealed, Transport
from p2pkv.store.objects import Object, ReaderCounts

DURATIONS = 36
TRANSPORTS = {
    Transport.TCP: "tcp",
    Transport.LOOPBACK: "tcp",
    Transport.UNIX: "shm",
    Transport.UCX: "ucx",
}
"""The metric label of each transport. Only clients that map the arena use the Unix socket."""
_OPERATIONS: dict[int, str] = {
    **dict.fromkeys((Kind.GET, Kind.OPEN), "get"),
    **dict.fromkeys((Kind.PUT, Kind.FILLED, Kind.ALLOC), "put"),
    **dict.fromkeys((Kind.DELETE, Kind.DELETE_RANGE, Kind.PRUNE_DELETE), "delete"),
    Kind.PRUNE_SCAN: "scan",
    **dict.fromkeys((Kind.PIN, Kind.UNPIN), "pin"),
    **{kind: kind.name.lower() for kind in (Kind.EXISTS, Kind.MATCH, Kind.SCAN, Kind.EXPIRE)},
}


class TrafficFlow(msgspec.Struct):
    requests: int = 0
    keys: int = 0
    bytes: int = 0
    duration_ns: int = 0
    durations: list[int] = []
    """A histogram like ``RequestCounters.durations``. It is empty if nothing was timed."""


Flows = dict[tuple[str, str], TrafficFlow]
"""The counts by operation and transport."""


class Traffic:
    def __init__(self) -> None:
        self._flows: Flows = defaultdict(lambda: TrafficFlow(durations=[0] * DURATIONS))

    def count(
        self,
        kind: int,
        body: Any,
        over: str,
        began: int,
        response: Response | Deferred,
        attached: bool = False,
    ) -> None:
        """Counts one request when it completes. ``attached`` is ``Session.attached``."""
        operation = _OPERATIONS.get(kind)
        if operation is None:
            return
        if isinstance(response, Deferred):
            response.then(lambda late: self.count(kind, body, over, began, late, attached))
            return
        flow, took = (
            self._flows[operation, _transport(kind, body, over, attached)],
            monotonic() - began,
        )
        flow.requests += 1
        flow.duration_ns += took
        flow.durations[min((took | 1).bit_length(), DURATIONS) - 1] += 1
        if isinstance(body, Sealed):
            flow.keys += len(body.made)
            flow.bytes += sum([item.size for item in body.made if isinstance(item, Object)])
        elif response[0] != Kind.ERROR:
            flow.keys += len(getattr(body, "keys", ()))
            if operation in ("get", "put"):
                flow.bytes += _moved(body if operation == "put" else response[1], response[1])

    def flows(self, request_counters: Iterable[RequestCounters], readers: ReaderCounts) -> Flows:
        """Returns the counts of all three sources, added up.

        Readers of shared memory do not distinguish gets from lookups, so their operation is
        ``read``.
        """
        flows = {
            name: msgspec.structs.replace(flow, durations=flow.durations[:])
            for name, flow in self._flows.items()
        }
        for counter in request_counters:
            if (counter.requests or counter.duration_ns) and counter.kind in _OPERATIONS:
                over = _transport(counter.kind, None, TRANSPORTS[counter.transport])
                _add(flows.setdefault((_OPERATIONS[counter.kind], over), TrafficFlow()), counter)
        keys = readers.hits + readers.misses + readers.present + readers.absent
        return flows | {("read", "shm"): TrafficFlow(readers.calls, keys, readers.bytes)}


def _moved(values: Any, response: Any) -> int:
    """Returns the bytes of the values whose status is OK.

    A repeated request gets its first response, which may be of a kind that has no statuses.
    """
    outcomes = zip_longest(values.sizes, getattr(response, "statuses", b""), fillvalue=0)
    return sum([size for size, failed in outcomes if not failed])


def _add(flow: TrafficFlow, counter: RequestCounters) -> None:
    flow.requests += counter.requests
    flow.keys += counter.keys
    flow.bytes += counter.value_bytes
    flow.duration_ns += counter.duration_ns
    flow.durations = [a + b for a, b in zip_longest(flow.durations, counter.durations, fillvalue=0)]


def _transport(kind: int, body: Any, over: str, attached: bool = False) -> str:
    """Returns the transport of the values, which need not be that of their request."""
    if kind == Kind.ALLOC and body and body.shared:
        return "ucx" if body.remote else "shm"
    if kind == Kind.GET and body and body.locate:
        return "ucx" if attached else "shm"
    return "shm" if kind == Kind.FILLED or (kind == Kind.OPEN and body and body.view) else over
