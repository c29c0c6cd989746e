"""One class per batch operation, which builds the requests and parses the responses.

Does no I/O.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import compress
from typing import Any, TypeVar

import msgspec

from p2pkv.calls.operations.near_cache import WHOLE, Span
from p2pkv.calls.operations.outcomes import TOO_LATE, name_of, over_own_limit
from p2pkv.calls.operations.retries import BatchOperation
from p2pkv.calls.operations.routing import ValuePlace
from p2pkv.errors import OutOfRange, ProtocolError, QuotaExceeded, TooLarge
from p2pkv.protocol import payloads, wire
from p2pkv.protocol.arena_layout import HEADER_BYTES
from p2pkv.protocol.checksums import checksums_of
from p2pkv.protocol.requests import DECLINED, VIEWS_MAX, Peer, Reply, Request, Source
from p2pkv.protocol.scatter_gather import Copy, Parts, cut, fill, flat, sizes_of
from p2pkv.protocol.tenants import slot_of
from p2pkv.protocol.wire import Checksums, Kind, PutOptions, Status
from p2pkv.types import Member

T = TypeVar("T")

Make = Callable[[int], memoryview]
"""Returns writable memory of the given size for one value."""

NOT_LOCATED = object()
"""See ``LocateBatch``."""

_HIT_OR_MISS = bytes([Status.OK, Status.MISS])


def expect(reply: Reply, kind: Kind) -> Any:
    """Returns the body of a response. Raises ProtocolError if it is of another kind."""
    if reply.kind != kind:
        raise ProtocolError(f"a response of kind {reply.kind} where {kind.name} was expected")
    return reply.body


def check_number(name: str, got: int, keys: int) -> None:
    if got != keys:
        raise ProtocolError(f"{got} {name} for {keys} keys")


class GetBatch(BatchOperation):
    """A batch get. Each result is the value as bytes or, if ``targets`` are given, the number of
    bytes copied.

    Three lists collect key indexes for follow-up work. ``large`` has the values that exceed the
    message size. ``once`` has the write-once values, if ``tell_once`` is set. ``suspects`` has the
    values that failed checksum verification, whose results are errors.
    """

    kind = Kind.GET

    def __init__(
        self,
        keys: Sequence[bytes],
        buckets: Sequence[int],
        copy: Copy,
        targets: Sequence[Parts] | None = None,
        checksums: Checksums = Checksums.NONE,
    ) -> None:
        super().__init__(keys, buckets)
        self.copy = copy
        self.checksums = checksums
        self.targets = targets
        self.capacities: Sequence[int] = () if targets is None else sizes_of(targets)
        """The size of each target in bytes."""
        self.tell_once = False
        self.large: list[int] = []
        self.once: list[int] = []
        self.suspects: list[int] = []

    def span(self, item: int) -> Span:
        return WHOLE

    def body(self, items: Sequence[int]) -> wire.Get:
        keys = self.keys_of(items)
        return wire.Get(keys, self.tell_once, any_copy=self.any_copy, checksums=self.checksums)

    def request(self, to: Member, items: Sequence[int]) -> Request:
        body = self.body(items)
        if self.within_ms:
            body = msgspec.structs.replace(body, within_ms=self.within_ms)
        request = Request(to, Kind.GET, body)
        if self.targets is not None:
            request.sink = lambda body: self.sink(items, body)
        return request

    def request_hot(self, to: Member, items: Sequence[int]) -> Request:
        # Clear ``any_copy``, because a backup's ordinary replica is not covered by a hot-copy
        # lease.
        request = self.request(to, items)
        request.body = msgspec.structs.replace(request.body, any_copy=False)
        return request

    def sink(self, items: Sequence[int], body: wire.Values) -> list[Parts]:
        """Returns where each value of a response goes. One that does not fit is discarded."""
        check_number("values", len(body.sizes), len(items))
        targets, capacities = self.targets or (), self.capacities
        sinks: list[Parts] = []
        for i, size in zip(items, body.sizes, strict=True):
            if size == capacities[i]:
                sinks.append(targets[i])
            elif size < capacities[i]:
                sinks.append(cut(targets[i], 0, size))
            else:
                sinks.append(memoryview(bytearray(size)))
        return sinks

    def absorb(self, items: Sequence[int], reply: Reply) -> bytes:
        body: wire.Values = expect(reply, Kind.VALUES)
        check_number("values", len(body.sizes), len(items))
        if body.statuses:
            check_number("statuses", len(body.statuses), len(items))
        self.check(items, body)
        done = items
        if body.statuses:
            done = [i for i, status in zip(items, body.statuses, strict=True) if not status]
        values: Sequence[Any] = ()
        if reply.delivered:
            sizes = _where_ok(body.sizes, body.statuses)
            self.take_sizes(done, sizes)
            if body.checksums:
                values = [self.where(i, size) for i, size in zip(done, sizes, strict=True)]
        elif reply.values is not None:
            values = _where_ok(reply.values, body.statuses)
            self.put_results(done, list(values))
        else:
            views = payloads.packed(reply.frames, body.sizes)
            values = _where_ok(views, body.statuses)
            self.take_views(done, values)
        if body.once:
            check_number("marks", len(body.once), len(items))
            self.once += [i for i, once in zip(items, body.once, strict=True) if once]
        if not body.checksums:
            return body.statuses
        corrupt = self._corrupt(items, done, values, body, reply.sums)
        return _with_corrupt(items, body.statuses, corrupt) if corrupt else body.statuses

    def _corrupt(
        self,
        items: Sequence[int],
        done: Sequence[int],
        values: Sequence[Any],
        body: wire.Values,
        sums: Sequence[int],
    ) -> set[int]:
        """Returns the items of ``done`` whose values differ from their checksums."""
        check_number("checksums", len(body.checksums), len(items))
        wanted = dict(zip(items, body.checksums, strict=True))
        found = dict(zip(items, sums, strict=True)) if sums else {}
        to_sum = {
            i: value if isinstance(value, (memoryview, tuple)) else memoryview(value)
            for i, value in zip(done, values, strict=True)
            if wanted[i] and not found.get(i) and value is not None
        }
        found.update(zip(to_sum, checksums_of(list(to_sum.values())), strict=True))
        return {i for i in done if wanted[i] and found.get(i, wanted[i]) != wanted[i]}

    def where(self, item: int, size: int) -> Parts | None:
        """Returns where a delivered value is stored, or None if its target was too small."""
        target, capacity = (self.targets or ())[item], self.capacities[item]
        return None if size > capacity else cut(target, 0, size)

    def check(self, items: Sequence[int], body: wire.Values) -> None:
        """Raises ProtocolError if the response does not match the request."""

    def take_views(self, items: Sequence[int], views: Sequence[memoryview]) -> None:
        """Copies the values of ``items`` from the views, and sets their results."""
        if self.targets is None:
            self.put_results(items, [bytes(view) for view in views])
            return
        results, copy, targets, capacities = self.results, self.copy, self.targets, self.capacities
        for i, view in zip(items, views, strict=True):
            size, capacity = len(view), capacities[i]
            if size > capacity:
                results[i] = no_room(self.keys[i], size, capacity)
            else:
                target = targets[i]
                fill(target if size == capacity else cut(target, 0, size), view, copy)
                results[i] = size

    def take_sizes(self, items: Sequence[int], sizes: Sequence[int]) -> None:
        """Sets the results of ``items``, whose values have arrived where ``sink`` said."""
        capacities = self.capacities
        fits = [
            size if size <= capacities[i] else no_room(self.keys[i], size, capacities[i])
            for i, size in zip(items, sizes, strict=True)
        ]
        self.put_results(items, fits)

    def settle(self, item: int, status: int) -> None:
        if status == Status.LARGE:
            self.large.append(item)
        elif status != Status.MISS:
            super().settle(item, status)
            if status == Status.CORRUPT:
                self.suspects.append(item)


class GetRanges(GetBatch):
    """A get of ``lengths[i]`` bytes from ``starts[i]``. A length of -1 means up to the end."""

    def __init__(
        self,
        keys: Sequence[bytes],
        buckets: Sequence[int],
        copy: Copy,
        targets: Sequence[Parts] | None,
        starts: Sequence[int],
        lengths: Sequence[int],
    ) -> None:
        super().__init__(keys, buckets, copy, targets)
        self.starts = starts
        self.lengths = lengths
        self.totals: dict[int, int] = {}
        """The sizes of the values that are too small for their ranges, by item."""

    def span(self, item: int) -> Span:
        return self.starts[item], self.lengths[item]

    def body(self, items: Sequence[int]) -> wire.Get:
        starts, lengths = [self.starts[i] for i in items], [self.lengths[i] for i in items]
        return wire.Get(self.keys_of(items), self.tell_once, False, starts, lengths, self.any_copy)

    def check(self, items: Sequence[int], body: wire.Values) -> None:
        totals = body.totals
        check_number("sizes of values", len(totals), len(items))
        statuses = body.statuses or bytes(len(items))
        for i, status, size, total in zip(items, statuses, body.sizes, totals, strict=True):
            start, length = self.starts[i], self.lengths[i]
            if status == Status.RANGE:
                self.totals[i] = total
            elif not status and (
                size != (total - start if length < 0 else length) or start + size > total
            ):
                raise ProtocolError(
                    f"{size} bytes from {start} of {total}, where {length} were requested"
                )

    def settle(self, item: int, status: int) -> None:
        if status == Status.RANGE:
            self.results[item] = out_of_range(
                self.keys[item], self.starts[item], self.lengths[item], self.totals[item]
            )
        else:
            super().settle(item, status)


class GetFresh(GetBatch):
    """A get whose results are stored in memory that ``make`` returns once their sizes are known."""

    def __init__(
        self,
        keys: Sequence[bytes],
        buckets: Sequence[int],
        copy: Copy,
        make: Make,
        size_max: int,
        checksums: Checksums = Checksums.NONE,
    ) -> None:
        super().__init__(keys, buckets, copy, (), checksums=checksums)
        self.make = make
        self.size_max = size_max
        self.made: dict[int, memoryview] = {}

    def sink(self, items: Sequence[int], body: wire.Values) -> list[Parts]:
        check_number("values", len(body.sizes), len(items))
        statuses = body.statuses or bytes(len(items))
        for i, status, size in zip(items, statuses, body.sizes, strict=True):
            self.made[i] = self._memory(0 if status else size)
        return [self.made[i] for i in items]

    def _memory(self, size: int) -> memoryview:
        if size > self.size_max:
            limit = over_own_limit("value_bytes_max", self.size_max)
            raise ProtocolError(f"a value of {size} bytes, {limit}")
        return self.make(size)

    def take_views(self, items: Sequence[int], views: Sequence[memoryview]) -> None:
        for i, view in zip(items, views, strict=True):
            target = self.results[i] = self._memory(len(view))
            self.copy(target, view)

    def take_sizes(self, items: Sequence[int], sizes: Sequence[int]) -> None:
        self.put_results(items, [self.made[i] for i in items])

    def where(self, item: int, size: int) -> Parts | None:
        return self.made[item]


class LocateBatch(GetBatch):
    """A get that returns each value's location in remote memory, so that the caller can read it by
    RDMA. ``routes`` maps nodes to their RDMA connections.

    The result is NOT_LOCATED for a value that exists but must be fetched with an ordinary get.
    """

    def __init__(
        self, keys: Sequence[bytes], buckets: Sequence[int], copy: Copy, routes: Mapping[Peer, Any]
    ) -> None:
        super().__init__(keys, buckets, copy)
        self._routes = routes
        self._sent_to: dict[int, Member] = {}

    def body(self, items: Sequence[int]) -> wire.Get:
        return wire.Get(self.keys_of(items), locate=True, any_copy=self.any_copy)

    def request(self, to: Member, items: Sequence[int]) -> Request:
        self._sent_to.update(dict.fromkeys(items, to))
        return super().request(to, items)

    def absorb(self, items: Sequence[int], reply: Reply) -> bytes:
        body: wire.Values = expect(reply, Kind.VALUES)
        route, zeros = self._routes.get(self._sent_to[items[0]]), bytes(len(items))
        columns = body.statuses or zeros, body.offsets or zeros, body.sizes, body.versions or zeros
        for column in columns:
            check_number("places", len(column), len(items))
        end = 0 if route is None else route.size
        for i, status, offset, size, version in zip(items, *columns, strict=True):
            if status:
                continue
            if HEADER_BYTES <= offset <= end - size:
                self.results[i] = tuple.__new__(ValuePlace, (route, offset, size, version))
            else:
                self.results[i] = NOT_LOCATED
        return body.statuses

    def settle(self, item: int, status: int) -> None:
        if status in (Status.LARGE, Status.CORRUPT):
            self.results[item] = NOT_LOCATED
        else:
            super().settle(item, status)


class ViewBatch(GetBatch):
    """A get whose results are views, either of a node's memory or of a private copy."""

    kind = Kind.OPEN

    def __init__(self, keys: Sequence[bytes], buckets: Sequence[int], copy: Copy) -> None:
        super().__init__(keys, buckets, copy)
        self.to_copy: list[int] = []
        """The items that need an ordinary get, because their connection has VIEWS_MAX views."""
        self._views_held = 0
        """The number of views held on the connection that delivered the current response."""

    def request(self, to: Member, items: Sequence[int]) -> Request:
        if self.of_copies:
            return super().request(to, items)
        return Request(to, Kind.OPEN, wire.Open(self.keys_of(items), True))

    def absorb(self, items: Sequence[int], reply: Reply) -> bytes:
        if reply.kind != Kind.OPENED:
            return super().absorb(items, reply)
        body: wire.Opened = reply.body
        values = reply.values
        if values is None or len(values) != len(items):
            raise ProtocolError(f"the returned views do not match the {len(items)} keys")
        for i, value in zip(items, values, strict=True):
            if isinstance(value, int):
                self._views_held, value = value, None
            self.results[i] = value
        return body.statuses

    def settle(self, item: int, status: int) -> None:
        if status == Status.QUOTA and self._views_held >= VIEWS_MAX:
            self.to_copy.append(item)
        elif status == Status.QUOTA:
            limit = "this client's views are over its node's view_quota_bytes"
            if slot_of(self.keys[item]):
                limit += ", or over what this tenant may hold with its --memory-min"
            self.results[item] = QuotaExceeded(f"{name_of(self.keys[item])}: {limit}: release some")
        else:
            super().settle(item, status)


def _where_ok(values: Sequence[T], statuses: bytes) -> list[T]:
    if not statuses:
        return list(values)
    return [v for v, status in zip(values, statuses, strict=True) if not status]


def _with_corrupt(items: Sequence[int], statuses: bytes, corrupt: set[int]) -> bytes:
    before = statuses or bytes(len(items))
    return bytes(
        [Status.CORRUPT if i in corrupt else s for i, s in zip(items, before, strict=True)]
    )


def no_room(key: bytes, size: int, capacity: int) -> TooLarge:
    """Returns the exception for a buffer that is smaller than the value."""
    return TooLarge(
        f"{name_of(key)}: its value of {size} bytes does not fit the buffer of {capacity}"
    )


def out_of_range(key: bytes, start: int, length: int, size: int) -> OutOfRange:
    """Returns the exception for a range that is not within the value."""
    wanted = "up to the end" if length < 0 else f"{length} bytes"
    return OutOfRange(
        f"{name_of(key)}: {wanted} from byte {start} are not within its value of {size} bytes", size
    )


class PutBatch(BatchOperation):
    """A put whose results are the number of copies of each key, or 0 if the key kept its old value.

    With ``in_place``, the result is None for a value that could not be written directly into node
    memory. The caller must then send it in messages.
    """

    kind = Kind.PUT
    mutating = True

    def __init__(
        self,
        keys: Sequence[bytes],
        buckets: Sequence[int],
        values: Sequence[Parts],
        options: PutOptions,
        checksums: bool = False,
    ) -> None:
        super().__init__(keys, buckets)
        self.values = values
        self.sizes: list[int] = sizes_of(values)
        self.options = options
        self.repeatable = options.write_once and not options.if_absent
        self.checksums = checksums
        self.corrupt: list[int] = []
        """Items that did not arrive as they were sent, and were not stored."""
        self._unknown: set[int] = set()

    def superseded(self, items: Sequence[int]) -> dict[int, int]:
        """Deduplicates keys that occur more than once in the batch. Maps each losing item to the
        item whose value wins.

        The first occurrence wins with ``if_absent`` or ``write_once``, and otherwise the last. Only
        the winner may be sent, because messages, retries and chunks can be reordered.
        """
        keys, options = self.keys, self.options
        if len(set(keys)) == len(keys):
            return {}
        first_stays = options.if_absent or options.write_once
        stays = {keys[i]: i for i in (reversed(items) if first_stays else items)}
        return {i: stays[keys[i]] for i in items if stays[keys[i]] != i}

    def settle_superseded(self, superseded: dict[int, int]) -> None:
        """Sets the results of superseded items as if all items had been put in order."""
        for item, by in superseded.items():
            result = self.results[by]
            self.results[item] = 0 if self.options.if_absent and isinstance(result, int) else result

    def request(self, to: Member, items: Sequence[int]) -> Request:
        keys, sizes, values = self.keys, self.sizes, self.values
        if len(items) == len(keys):
            body = wire.Put(list(keys), list(sizes), self.options)
        else:
            values = [values[i] for i in items]
            body = wire.Put(self.keys_of(items), [sizes[i] for i in items], self.options)
        request = Request(to, Kind.PUT, body, _payload(values))
        request.in_place = self.in_place
        if self.checksums:
            request.seal = partial(_seal, request, values)
        return request

    def prepare_repeat(self, request: Request, items: Sequence[int]) -> None:
        if request.in_place:
            request.ask_for_outcome(len(items))
            if len(items) > 1:
                # The cached response may belong to a COMMIT of only some of the values, and does
                # not identify them. So all their outcomes are unknown.
                assert self.repeatable
                self._unknown.update(items)

    def absorb(self, items: Sequence[int], reply: Reply) -> bytes:
        body: wire.Statuses = expect(reply, Kind.STATUSES)
        if reply is DECLINED or items[0] in self._unknown:
            return bytes([Status.CONFLICT]) * len(items)
        if body.copies:
            check_number("numbers of copies", len(body.copies), len(items))
        self.put_results(items, list(body.copies) or [1] * len(items))
        return body.statuses

    def settle(self, item: int, status: int) -> None:
        if status == Status.EXISTS:
            self.results[item] = 0
        elif status == Status.CONFLICT and self.in_place:
            self.results[item] = None
        else:
            super().settle(item, status)
            if status == Status.CORRUPT and self.checksums:
                self.corrupt.append(item)


class PutFromSource(PutBatch):
    """Puts values from outside host memory, such as a GPU. They are staged in host memory only if
    necessary."""

    def __init__(
        self,
        keys: Sequence[bytes],
        buckets: Sequence[int],
        sizes: list[int],
        source: Source,
        options: PutOptions,
        checksums: bool = False,
    ) -> None:
        super().__init__(keys, buckets, (), options, checksums)
        self.sizes = sizes
        self.source = source

    def request(self, to: Member, items: Sequence[int]) -> Request:
        sizes = [self.sizes[i] for i in items]
        request = Request(to, Kind.PUT, wire.Put(self.keys_of(items), sizes, self.options))
        request.source, request.in_place = self.source.part(items), self.in_place
        if self.checksums:
            request.seal = lambda: _seal(request, payloads.gathered(request.payload, sizes))
        return request


def _seal(request: Request, values: Sequence[Parts]) -> None:
    request.seal = None
    request.body = msgspec.structs.replace(request.body, checksums=checksums_of(values))


def _payload(values: Sequence[Parts]) -> list[memoryview]:
    pieces = flat(values)
    return pieces if all(pieces) else [piece for piece in pieces if piece]


def _look(to: Member, keys: list[bytes]) -> Request:
    """Returns a zero-length get that tests whether keys exist, since backups serve only gets."""
    nothing = [0] * len(keys)
    return Request(to, Kind.GET, wire.Get(keys, starts=nothing, lengths=nothing, any_copy=True))


def _is_lookup_response(op: BatchOperation, reply: Reply) -> bool:
    return op.asks_copies and reply.kind == Kind.VALUES


class FlagBatch(BatchOperation):
    """An exists, delete, pin, unpin or expire. A result is True if the key existed."""

    def __init__(
        self,
        kind: Kind,
        keys: Sequence[bytes],
        buckets: Sequence[int],
        body: Callable[[list[bytes]], wire.Body],
    ) -> None:
        super().__init__(keys, buckets)
        self.kind = kind
        self.mutating = kind in wire.MUTATING
        self.body = body
        self.on_disk: list[bytes] = []
        """The keys that were reported as ON_DISK."""

    def request(self, to: Member, items: Sequence[int]) -> Request:
        if self.of_copies:
            return _look(to, self.keys_of(items))
        return Request(to, self.kind, self.body(self.keys_of(items)))

    def absorb(self, items: Sequence[int], reply: Reply) -> bytes:
        body = expect(reply, Kind.VALUES if _is_lookup_response(self, reply) else Kind.STATUSES)
        statuses: bytes = body.statuses or bytes(len(items))
        check_number("statuses", len(statuses), len(items))
        if self.kind == Kind.EXISTS and Status.ON_DISK in statuses:
            self.on_disk += compress(self.keys_of(items), map(Status.ON_DISK.__eq__, statuses))
            statuses = statuses.replace(bytes([Status.ON_DISK]), bytes([Status.OK]))
        self.put_results(items, [not status for status in statuses])
        return statuses if statuses.strip(_HIT_OR_MISS) else b""

    def settle(self, item: int, status: int) -> None:
        if status != Status.MISS:
            super().settle(item, status)


class TtlBatch(BatchOperation):
    """A query whose results are the keys' remaining seconds, infinity, or None for a miss."""

    kind = Kind.TTL

    def request(self, to: Member, items: Sequence[int]) -> Request:
        return Request(to, Kind.TTL, wire.AskTtls(self.keys_of(items)))

    def absorb(self, items: Sequence[int], reply: Reply) -> bytes:
        body: wire.Ttls = expect(reply, Kind.TTLS)
        statuses = body.statuses or bytes(len(items))
        check_number("statuses", len(statuses), len(items))
        check_number("TTLs", len(body.ttls_ms), len(items))
        rows = zip(statuses, body.ttls_ms, strict=True)
        self.put_results(items, [None if status else ms / 1000 or math.inf for status, ms in rows])
        return statuses if statuses.strip(_HIT_OR_MISS) else b""

    def settle(self, item: int, status: int) -> None:
        if status != Status.MISS:
            super().settle(item, status)


class PinsBatch(TtlBatch):
    """A ``TtlBatch`` that also collects each key's ``wire.PINS``."""

    def __init__(self, keys: Sequence[bytes], buckets: Sequence[int]) -> None:
        super().__init__(keys, buckets)
        self.pins = bytearray(len(keys))

    def absorb(self, items: Sequence[int], reply: Reply) -> bytes:
        statuses = super().absorb(items, reply)
        check_number("pins", len(reply.body.pins), len(items))
        for item, pins in zip(items, reply.body.pins, strict=True):
            self.pins[item] = pins
        return statuses


class CommitOne(BatchOperation):
    """The commit of one allocation. On any member but the allocating one, it fails with Conflict.

    Result: the number of copies, or 0 where ``if_absent`` found the key there.
    """

    kind = Kind.COMMIT
    mutating = True
    bound = True

    def __init__(
        self, key: bytes, bucket: int, owner: Member, allocation: int, checksum: int = 0
    ) -> None:
        super().__init__([key], [bucket])
        self.owner = owner
        self.allocation = allocation
        self.checksums = [checksum] if checksum else []

    def request(self, to: Member, items: Sequence[int]) -> Request:
        body = wire.Commit([self.allocation], False, self.checksums)
        return Request(self.owner, Kind.COMMIT, body)

    def absorb(self, items: Sequence[int], reply: Reply) -> bytes:
        body: wire.Statuses = expect(reply, Kind.STATUSES)
        if body.copies:
            check_number("numbers of copies", len(body.copies), 1)
        self.results = list(body.copies) or [1]
        return body.statuses

    def settle(self, item: int, status: int) -> None:
        if status == Status.EXISTS:
            self.results = [0]
        else:
            super().settle(item, status)


class MatchBatch(BatchOperation):
    """A prefix match. Each owner reports how many of its leading keys exist."""

    kind = Kind.MATCH

    def __init__(
        self,
        keys: Sequence[bytes],
        buckets: Sequence[int],
        body: Callable[[list[bytes]], wire.Body] = wire.Exists,
    ) -> None:
        super().__init__(keys, buckets)
        self.body = body
        self.first_miss = len(keys)
        self.misses_late = False

    def resume(self, results: list[Any]) -> None:
        self.first_miss = matched(results)

    def request(self, to: Member, items: Sequence[int]) -> Request:
        if self.of_copies:
            return _look(to, self.keys_of(items))
        return Request(to, Kind.MATCH, self.body(self.keys_of(items)))

    def absorb(self, items: Sequence[int], reply: Reply) -> bytes:
        body: wire.Matched = (
            _matched(reply, len(items))
            if _is_lookup_response(self, reply)
            else expect(reply, Kind.MATCHED)
        )
        if body.count > len(items):
            raise ProtocolError(f"{body.count} matches among {len(items)} keys")
        if body.count == len(items):
            return b""
        if body.status == Status.OK:
            raise ProtocolError(f"{body.count} matches among {len(items)} keys, and no reason why")
        at = items[body.count]
        if body.status == Status.MISS:
            self.first_miss = min(self.first_miss, at)
        if at >= self.first_miss:
            return b""
        return bytes(body.count) + bytes([body.status]) * (len(items) - body.count)

    def count(self) -> int:
        """Returns how many keys exist before the first miss.

        Raises the error of a key before that miss.
        """
        for i, result in enumerate(self.results[: self.first_miss]):
            if self.misses_late and isinstance(result, TOO_LATE):
                return i
            if result is not None:
                raise result
        return self.first_miss


def matched(flags: list[Any]) -> int:
    """Returns how many keys come before the first one that does not exist."""
    return flags.index(False) if False in flags else len(flags)


def _matched(reply: Reply, keys: int) -> wire.Matched:
    """Converts the response to ``_look`` into the response that a match would have had."""
    statuses: bytes = expect(reply, Kind.VALUES).statuses or bytes(keys)
    check_number("statuses", len(statuses), keys)
    rest = statuses.lstrip(b"\0")
    return wire.Matched(keys - len(rest), rest[0] if rest else Status.OK)
