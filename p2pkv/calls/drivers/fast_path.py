"""The native fast path, which starts most puts, gets and deletes, and usually completes them.

A read first checks the indexes that the nodes on this host keep in shared memory. Then one native
call routes the keys, copies, sends and receives (``_native/client/call.h``), because Python would
take longer than the node and the kernel together. Both steps accept every form of memory: buffers,
registered addresses, and sequences of those (``_native/python_arguments.h``).

Retries, invalid arguments and special cases, such as zero-copy gets, are left to the call's Python
implementation (``calls/operations/client_calls.py``). It receives the fast path's partial result,
if any, as a ``PartialResult`` object, and continues from there.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from copy import copy
from functools import partial
from typing import Any, Final

import msgspec

from p2pkv import _native
from p2pkv._native.library import ffi
from p2pkv.calls.drivers.data_connection import DataConnection
from p2pkv.calls.drivers.shared_index import ANY_BYTES, LocalIndexes
from p2pkv.calls.drivers.transfers import OFF_LOOP_MIN
from p2pkv.calls.operations.abandoned_writes import Abandoned
from p2pkv.calls.operations.arguments import CHANGES, Change, encode_key, encode_keys, nanoseconds
from p2pkv.calls.operations.batches import Make
from p2pkv.calls.operations.cache_reads import ORDINARY
from p2pkv.calls.operations.near_cache import NearCache
from p2pkv.calls.operations.routing import Router, RoutingTable, known_flags
from p2pkv.clock import MILLISECOND_NS, Seconds
from p2pkv.config import ClientConfig, Limits
from p2pkv.protocol.checksums import READING
from p2pkv.protocol.requests import PartialResult, Peer
from p2pkv.protocol.wire import Checksums, Exists, Get, Kind, PutOptions
from p2pkv.transport.shared_memory import SharedArena

GET, PUT, EXISTS, MATCH = int(Kind.GET), int(Kind.PUT), int(Kind.EXISTS), int(Kind.MATCH)
DELETE: Final = int(Kind.DELETE)
TTL: Final = int(Kind.TTL)
PUT_PARTS: Final = PUT | 1 << 8
"""A put whose values may be sequences of parts. ``client/python_call.c`` knows this bit."""
PUT_FROM_GPU: Final = PUT | 1 << 9
"""A put whose buffers are ``GpuValues``. That file knows this bit too."""
WRITES: Final = frozenset({PUT, PUT_PARTS, PUT_FROM_GPU, *map(int, CHANGES.values())})

TIME_PARTS: Final = 4
"""The native call may use the call's timeout divided by this number."""
BLOCKING: Final = {
    "spin_ns": 100_000,
    "sleep_ns": 50 * MILLISECOND_NS,
    "copied_max": ANY_BYTES,
    "sent_max": ANY_BYTES,
}
ON_A_LOOP: Final = {"spin_ns": 50_000, "copied_max": OFF_LOOP_MIN - 1, "sent_max": 2 << 20}
"""On an event loop the native call never sleeps. It polls for about one loop iteration."""

Outcome = list[Any] | PartialResult | None
"""The result of the fast path: a list of per-key results if it completed, a ``PartialResult`` if it
completed partly, or None if it did nothing."""
Buffers = list[Any] | Make | None
"""The buffers for a call's values. A get may instead pass an allocator function, or None to receive
new ``bytes`` objects."""
GpuValues = tuple[int, Callable[[SharedArena, bytes], None]]
"""The size of each value, and a function that copies some of them to their allocations in a local
node's memory (see ``UniformValues.write``)."""
Ask = Callable[[int, list[Any], Any, list[Any] | None, bytes, int], Outcome]
"""Runs ``Channel.call_directly`` on a channel that is free."""
Queue = Callable[[int, Any, Buffers, PutOptions | None, int], PartialResult | None]
"""The type of ``Coalescer.queue``, through which the asyncio client batches simple single-key
calls."""

native_call: Final = _native.builtin("p2pkv_client_call")
_pack: Final = msgspec.msgpack.Encoder().encode


class FastPath:
    """The direct calls of one client. Keys, buffers and ranges are given as lists.

    Keys are as the caller gave them. Those of a tenant get its prefix here.
    """

    def __init__(
        self,
        config: ClientConfig,
        router: Router,
        published: LocalIndexes,
        abandoned: Abandoned,
        ask: Ask,
    ) -> None:
        self._limits = config.limits
        self._router = router
        self._tenant = router.tenant
        self._published = published
        self._abandoned = abandoned
        self._request = (
            ask if router.near is None else partial(_request_with_near_cache, router.near, ask)
        )
        self._queue: Queue | None = None
        self._wait_ns = _wait_ns(config.timeout_s)
        self._reading = READING.get(config.checksums, Checksums.NONE)
        self._any_copy = config.read == "any"
        self.reads = ORDINARY
        self._get = _pack(Get([], checksums=self._reading)) if self._reading else b""

    def coalescing(self, queue: Queue) -> FastPath:
        """Returns a copy that offers its calls to ``queue`` before it sends them."""
        other = copy(self)
        other._queue = queue
        return other

    def put(
        self,
        kind: int,
        keys: list[Any],
        values: list[Any],
        options: PutOptions,
        timeout: Seconds | None,
    ) -> Outcome:
        """Begins a PUT or PUT_PARTS, whose results are the number of copies of each value.

        It does nothing while abandoned writes have to be cancelled first, or the ring may be stale.
        """
        if len(keys) != len(values):
            return None
        if self._tenant:
            keys = self._stored(keys)
        wait_ns = self._wait_ns if timeout is None else _wait_ns(timeout)
        if len(keys) == 1:
            if self._queue and (queued := self._queue(kind, keys[0], values, options, wait_ns)):
                return queued
        elif not options.write_once and not _are_distinct(keys):
            return None
        if self._abandoned or self._router.silent:
            return None
        return self._request(kind, keys, values, None, _pack(options), wait_ns)

    def put_from_gpu(
        self, keys: list[bytes], values: GpuValues, options: PutOptions, timeout: Seconds | None
    ) -> Outcome:
        """Begins a put like ``put``, for distinct keys that have their tenant's prefix. It leaves
        the keys of other hosts, and all keys on an event loop."""
        if self._abandoned or self._router.silent:
            return None
        wait_ns = self._wait_ns if timeout is None else _wait_ns(timeout)
        return self._request(PUT_FROM_GPU, keys, values, None, _pack(options), wait_ns)

    def change(self, body: Change, keys: list[Any], timeout: Seconds | None) -> Outcome:
        """Begins a DELETE, EXPIRE, PIN or UNPIN, under the conditions of ``put``. A result is True
        if the key existed."""
        if self._tenant:
            keys = self._stored(keys)
        kind = CHANGES[type(body)]
        wait_ns = self._wait_ns if timeout is None else _wait_ns(timeout)
        queue = self._queue if len(keys) == 1 and kind == DELETE else None
        if queue and (queued := queue(DELETE, keys[0], None, None, wait_ns)):
            return queued
        if self._abandoned or self._router.silent:
            return None
        return self._request(kind, keys, None, None, _pack(body), wait_ns)

    def read(
        self,
        kind: int,
        keys: list[Any],
        targets: Buffers,
        timeout: Seconds | None,
        options: Get | Exists | None = None,
        ranges: list[Any] | None = None,
    ) -> Outcome:
        """Begins a GET, EXISTS or MATCH.

        Each result of a GET is the value or, with ``targets``, the number of bytes copied. Each
        result of EXISTS and MATCH says whether the key exists. A MATCH may leave the keys after a
        miss unresolved.
        """
        if (type(targets) is list and len(targets) != len(keys)) or self.reads.bypassed:
            return None
        if self._tenant:
            keys = self._stored(keys)
        wait_ns = self._wait_ns if timeout is None else _wait_ns(timeout)
        published = self._published
        reader = published.reader
        if ranges is not None and (len(ranges) != len(keys) or self._router.near is not None):
            return None
        if type(options) is Exists and options.touch:
            reader = None  # A lookup in the index would not count as a use.
        if reader is not None:
            if kind == GET:
                pools = self._router.memory.pools
                results, left = reader.get(keys, published.bytes_max, targets, ranges, pools)
            else:
                results, left = known_flags(reader.exists(keys))
            if not left:
                return results
        if options is None:
            # Ranges have no checksums.
            packed = self._get if kind == GET and ranges is None else b""
        else:
            packed = self._packed(options)
            if kind != GET and options.within_ms and self.reads.limits_lookups:
                wait_ns = min(wait_ns, options.within_ms * MILLISECOND_NS)
        if reader is None or len(left) == len(keys):
            if (
                self._queue
                and len(keys) == 1
                and kind != MATCH
                and options is None
                and ranges is None
                and (queued := self._queue(kind, keys[0], targets, None, wait_ns))
            ):
                return queued
            return self._request(kind, keys, targets, ranges, packed, wait_ns)
        # The prefix ends before any unresolved key.
        if kind == MATCH and False in results[: left[0]]:
            encode_keys([keys[i] for i in left], self._limits)  # An unresolved key may be invalid.
            return results
        if isinstance(targets, list):
            targets = [targets[i] for i in left]
        ranges = ranges and [ranges[i] for i in left]
        rest = self._request(kind, [keys[i] for i in left], targets, ranges, packed, wait_ns)
        return _merged(results, left, rest)

    def ttls(self, keys: list[Any], timeout: Seconds | None, limit_ms: int) -> Outcome:
        """Begins a TTL. Its results are those of ``TtlBatch``."""
        if self._tenant:
            keys = self._stored(keys)
        wait_ns = self._wait_ns if timeout is None else _wait_ns(timeout)
        wait_ns = min(wait_ns, limit_ms * MILLISECOND_NS or wait_ns)
        return self._request(TTL, keys, None, None, b"", wait_ns)

    def _packed(self, options: Get | Exists) -> bytes:
        if isinstance(options, Get):
            return _pack(msgspec.structs.replace(options, checksums=self._reading))
        if options.touch and self._any_copy and self.reads.hits_only:
            options = msgspec.structs.replace(options, any_copy=True)
        return _pack(options)

    def _stored(self, keys: list[Any]) -> list[bytes]:
        if len(keys) == 1:  # The checks of a batch would take longer than a read of the index.
            return [encode_key(keys[0], self._limits, self._tenant)]
        return encode_keys(keys, self._limits, self._tenant)


def _request_with_near_cache(
    near: NearCache, ask: Ask, kind: int, keys: list[Any], buffers: Any, *more: Any
) -> Outcome:
    """Wraps the native call for a client with a near cache. Gets that may involve the cache return
    None, so that Python handles them. Completed writes invalidate their keys in the cache."""
    if kind == GET and (not isinstance(buffers, list) or near.bytes):
        return None
    outcome = ask(kind, keys, buffers, *more)
    if kind in WRITES and type(outcome) is list:
        near.discard([key.encode() if isinstance(key, str) else key for key in keys])
    return outcome


def _are_distinct(keys: list[Any]) -> bool:
    """Returns whether all keys differ.

    With duplicate keys, a retried value could overwrite a later one. Such batches go to the Python
    path, where ``PutBatch.superseded`` deduplicates them.
    """
    try:
        return len(set(keys)) == len(keys)
    except TypeError:
        return False


def _wait_ns(timeout: Seconds) -> int:
    return nanoseconds("timeout", timeout) // TIME_PARTS


def _merged(results: list[Any], left: list[int], rest: Outcome) -> Outcome:
    """Merges the shared index's ``results`` with ``rest``, the outcome for the keys at the indexes
    ``left``."""
    if rest is None:
        return PartialResult(results, left)
    for i, result in zip(left, rest if isinstance(rest, list) else rest.results, strict=True):
        results[i] = result
    if isinstance(rest, list):
        return results
    rest.results, rest.left = results, [left[i] for i in rest.left]
    rest.sent = [(to, [left[i] for i in items]) for to, items in rest.sent]
    return rest


class NativeRoutes:
    """The routing table for native calls, which maps each bucket to a channel's data connection.

    A stale table is safe, because a node rejects requests for buckets that it no longer serves.
    """

    def __init__(
        self,
        table: RoutingTable,
        connections: Mapping[Peer, DataConnection | None],
        limits: Limits,
        sums_puts: bool,
        blocking: bool,
        process: int,
    ) -> None:
        self._rests: object = None
        self._members = table.members
        self._connections = [connections.get(member) for member in table.members]
        natives = [each.native if each else ffi.NULL for each in self._connections]
        self.numbers = 2 if any(n and (n.route or (blocking and n.arena)) for n in natives) else 1
        """How many request numbers each call reserves. If there are two, ALLOC uses the first and
        COMMIT the second."""
        self._fields = (BLOCKING if blocking else ON_A_LOOP) | {
            "owners": ffi.new("int32_t[]", table.owners),
            "connections": ffi.new("p2pkv_client_connection *[]", natives),
            "rests_until": ffi.new("int64_t[]", len(natives)),
            "buckets": table.bucket_count,
            "members": len(natives),
            "key_bytes_max": limits.key_bytes_max,
            "value_bytes_max": min(limits.value_bytes_max, ANY_BYTES),
            "keys_max": limits.batch_keys_max,
            "message_bytes_max": min(limits.message_bytes_max, ANY_BYTES),
            "streaming_min": _native.STREAMING_MIN,
            "process": process,
            "sums_puts": sums_puts,
            "time_parts": TIME_PARTS,
        }
        self._native = ffi.new("p2pkv_client_routes *", self._fields)
        self.address = int(ffi.cast("uintptr_t", self._native))

    def for_native(self, values: GpuValues) -> tuple[int, Callable[[int, bytes], None]]:
        """Adapts the function to native calls, which name a node by its position in the ring."""
        size, write = values

        def write_to_member(member: int, allocations: bytes) -> None:
            connection: Any = self._connections[member]
            write(connection.transfers.arena, allocations)

        return size, write_to_member

    def compare_notes(self, router: Router) -> None:
        """Synchronizes the hedging state with native code.

        Collects the number of native gets and the newest ring revision that they saw. Passes back
        the hedge delay and the nodes to bypass.
        """
        native, hedging = self._native, router.hedging
        hedging.asked(native.gets)
        router.hear(native.revision)
        native.gets, native.revision, native.overdue_ns = 0, 0, hedging.delay_ns
        if self._rests is not hedging.rests:
            rests = self._rests = hedging.rests
            for i, member in enumerate(self._members):
                native.rests_until[i] = rests[member].until_ns if member in rests else 0

    def adopt(
        self,
        number: int,
        results: list[Any],
        left: list[int],
        in_flight: list[tuple[int, list[int], bytes, bytes]],
        began_ns: int,
    ) -> PartialResult:
        """Hands the requests that a native call left unfinished to their connections."""
        sent = []
        for member, items, unsent, unread in in_flight:
            connection = self._connections[member]
            assert connection is not None
            connection.adopt(connection.native.allocating or number, unsent, unread, began_ns)
            if items:
                sent.append((self._members[member], items))
        return PartialResult(results, left, sent, number, began_ns)
