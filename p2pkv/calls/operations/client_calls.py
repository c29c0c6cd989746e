"""Implements each client call as a generator on top of the routing layer. Does no I/O.

``Operations`` builds the generator of each call, which checks the arguments against the limits
before it sends anything. ``Client`` and ``AsyncClient`` run these generators.

An ordinary put, get or delete first tries the native fast path (``calls/drivers/fast_path.py``),
which also reads the local nodes' shared-memory indexes. The generator runs only if that path does
not complete the call, and receives its partial result in the argument ``begun``.

The *stored* form of a tenant's key, which nodes see, starts with the tenant's prefix. Arguments of
the type ``Key`` are as the caller gave them, and those of the type ``bytes`` are stored keys.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from random import Random
from typing import Any, TypeVar

from msgspec.structs import replace

from p2pkv import ring
from p2pkv.calls.operations import large_values, scans
from p2pkv.calls.operations.arguments import (
    CHANGES,
    DELETING,
    OFFSET_MAX,
    UNPINNING,
    Change,
    Key,
    checked_usage,
    encode_key,
    encode_keys,
    encode_parts,
    encode_prefix,
    encode_ranges,
    encode_target,
    encode_value,
    encode_values,
    expire_options,
    get_options,
    listed,
    lookup_options,
    nanoseconds,
    node_names,
    pairs_of,
    pin_options,
    whole_number,
    within_ms,
)
from p2pkv.calls.operations.batches import (
    FlagBatch,
    GetBatch,
    GetFresh,
    GetRanges,
    LocateBatch,
    Make,
    MatchBatch,
    PinsBatch,
    PutBatch,
    PutFromSource,
    TtlBatch,
    ViewBatch,
)
from p2pkv.calls.operations.cache_reads import ORDINARY
from p2pkv.calls.operations.corrupt_values import recheck
from p2pkv.calls.operations.node_reports import stats_of
from p2pkv.calls.operations.oom_causes import name_obstacles
from p2pkv.calls.operations.outcomes import TOO_LATE, all_of, late_as, name_of, only, refusal
from p2pkv.calls.operations.prefixes import Locator, Prefix
from p2pkv.calls.operations.retries import keyed
from p2pkv.calls.operations.routing import CallContext, Location, Router, ValuePlace, unknown
from p2pkv.calls.operations.scans import ScanCursor
from p2pkv.calls.operations.transfer_queues import TransferQueues
from p2pkv.clock import Seconds
from p2pkv.config import ClientConfig, config_sources
from p2pkv.errors import InvalidArgument, Miss, P2PKVError, Unreachable
from p2pkv.protocol import wire
from p2pkv.protocol.checksums import READING, WRITING
from p2pkv.protocol.requests import (
    Exchange,
    Lost,
    Operation,
    PartialResult,
    Reply,
    Request,
    RequestResult,
    Source,
)
from p2pkv.protocol.scatter_gather import Copy, Parts
from p2pkv.protocol.wire import Checksums, Exists, Get, Kind, PutOptions
from p2pkv.types import Member

T = TypeVar("T")


class Operations:
    """Builds the generator of each call for one client.

    ``router`` holds the cached ring. ``memory`` holds the registered pools, within which callers
    may pass an ``(address, length)`` instead of a buffer.
    """

    def __init__(
        self,
        config: ClientConfig,
        clock: Callable[[], int],
        random: Random,
        copy: Copy,
        router: Router | None = None,
    ) -> None:
        self.config = config
        self.limits = config.limits
        self.clock = clock
        self.random = random
        self.copy = copy
        self._reports_to: Member | None = None
        """The node that has taken the last usage report."""
        self._report_failed_at: Member | None = None
        self._locator = Locator()
        self._large_gets, self._large_puts = TransferQueues(), TransferQueues()
        self.router = router or Router()
        self.memory = self.router.memory
        self.any_copy = config.read == "any"
        self.reads = ORDINARY
        self._reading = READING.get(config.checksums, Checksums.NONE)
        self.verifies_all = self._reading == Checksums.ALL
        """True if the CPU has to compare each value that is read with its checksum."""
        self._writing = config.checksums in WRITING
        self._timeout_ns = nanoseconds("timeout_s", config.timeout_s)
        self._timeout_chosen = "timeout_s" in config_sources.origins(config)

    def context(self, timeout: Seconds | None, begun: PartialResult | None = None) -> CallContext:
        wait = self._timeout_ns if timeout is None else nanoseconds("timeout", timeout)
        waits = self._timeout_chosen or timeout is not None
        ctx = CallContext(
            self.router, self.clock, wait, self.random, self.limits, waits, self.reads
        )
        if begun is not None and begun.began_ns:
            ctx.count_from(begun.began_ns)
        return ctx

    def stored_key(self, key: Key) -> bytes:
        """Encodes a key and adds the tenant prefix, if any. Raises InvalidArgument or TooLarge."""
        return encode_key(key, self.limits, self.router.tenant)

    def stored_keys(self, keys: Iterable[Key]) -> list[bytes]:
        """Applies ``stored_key`` to each key. Raises InvalidArgument or TooLarge."""
        return encode_keys(keys, self.limits, self.router.tenant)

    def given_keys(self, keys: list[bytes]) -> list[bytes]:
        """Returns the keys without the tenant prefix."""
        start = len(self.router.tenant)
        return [key[start:] for key in keys] if start else keys

    def locate(self, keys: Iterable[Key]) -> list[Location | None]:
        """Returns each key's location according to the newest table. Sends no request."""
        encoded, table = self.stored_keys(keys), self.router.table
        if table is None:
            return [None] * len(encoded)
        return table.locate(ring.buckets_of(encoded, table.bucket_count))

    def _buckets(self, ctx: CallContext, keys: Sequence[bytes]) -> Operation[list[int]]:
        table = self.router.table or (yield from ctx.table())
        ctx.bucket_count = table.bucket_count
        return ring.buckets_of(keys, table.bucket_count)

    def _read(
        self,
        keys: list[bytes],
        timeout: Seconds | None,
        begun: PartialResult | None,
        limit_ms: int,
        read: Callable[[CallContext, list[int]], Operation[list[Any]]],
        miss: Any = None,
    ) -> Operation[list[Any]]:
        """Runs ``read(ctx, buckets)``. A key that has no result within the limit gets ``miss``."""
        ctx = self.context(timeout, begun)
        if not keys:
            return []
        if not (limit_ms and (yield from ctx.limit(limit_ms))):
            return (yield from read(ctx, (yield from self._buckets(ctx, keys))))
        try:
            return late_as(miss, (yield from read(ctx, (yield from self._buckets(ctx, keys)))))
        except TOO_LATE:  # There is no ring, or no connection was free.
            return [miss] * len(keys)

    # -- get

    def get(
        self,
        key: Key,
        timeout: Seconds | None = None,
        begun: PartialResult | None = None,
        options: Get | None = None,
    ) -> Operation[bytes | None]:
        keys = [self.stored_key(key)]
        value: bytes | None = only((yield from self._get(keys, None, timeout, begun, options)))
        return value

    def places(self, keys: list[bytes]) -> list[ValuePlace | None]:
        """Returns each value's location in local shared memory, or None if no local index provides
        it.

        All results are None if every read must be verified against its checksum.
        """
        published = self.router.published
        if published is None or self.verifies_all:
            return [None] * len(keys)
        return published.places(keys)

    def memories(self, keys: list[bytes]) -> list[Any]:
        """Returns the memory of each key's owner, or None for an owner on another host."""
        published = self.router.published
        return (
            [None] * len(keys) if published is None else self._of_owners(keys, published.memory_of)
        )

    def routes(self, keys: list[bytes]) -> list[Any]:
        """Returns the RDMA route to each key's owner if that is up, and otherwise None.

        All results are None if checksums are enabled, because the CPU must then read the
        transferred bytes.
        """
        if self._writing or not self.router.routes:
            return [None] * len(keys)
        return self._of_owners(keys, self.router.route_if_up)

    def _of_owners(self, keys: list[bytes], find: Callable[[Member], Any]) -> list[Any]:
        """Returns ``find(primary)`` for each key. The result is None if the key has no primary, or
        if the ring is unknown or may be stale."""
        table = self.router.table
        if table is None or self.router.silent:
            return [None] * len(keys)
        owners = list(map(table.owners.__getitem__, ring.buckets_of(keys, table.bucket_count)))
        found = {i: find(table.members[i]) for i in set(owners) if i >= 0}
        return list(map(found.get, owners))

    def batch_locate(
        self, keys: list[bytes], timeout: Seconds | None, options: Get | None
    ) -> Operation[list[Any]]:
        """Requests value locations from remote nodes. Returns the results of ``LocateBatch``."""

        def read(ctx: CallContext, buckets: list[int]) -> Operation[list[Any]]:
            op = LocateBatch(keys, buckets, self.copy, self.router.routes)
            return self._run_get(ctx, op, options)

        return self._read(keys, timeout, None, _limit_ms(options), read)

    def get_into(
        self,
        key: Key,
        target: Any,
        timeout: Seconds | None = None,
        offset: int = 0,
        length: int | None = None,
        begun: PartialResult | None = None,
        options: Get | None = None,
    ) -> Operation[int | None]:
        keys, targets = [self.stored_key(key)], [encode_target(target, self.memory)]
        if offset == 0 and length is None:
            results = yield from self._get(keys, targets, timeout, begun, options)
        else:
            ranges = [(offset, length)]
            results = yield from self._get_ranges(keys, targets, ranges, timeout, begun, options)
        copied: int | None = only(results)
        return copied

    def batch_get(
        self,
        keys: Iterable[Key],
        timeout: Seconds | None = None,
        begun: PartialResult | None = None,
        options: Get | None = None,
    ) -> Operation[list[bytes | None]]:
        encoded = self.stored_keys(keys)
        return all_of((yield from self._get(encoded, None, timeout, begun, options)))

    def batch_get_into(
        self,
        keys: Iterable[Key],
        targets: Iterable[Any],
        timeout: Seconds | None = None,
        ranges: Iterable[Any] | None = None,
        begun: PartialResult | None = None,
        options: Get | None = None,
    ) -> Operation[list[int | None]]:
        encoded, memory = self.stored_keys(keys), self.memory
        views = [encode_target(t, memory) for t in listed("targets", targets)]
        if len(views) != len(encoded):
            raise InvalidArgument(f"buffers: {len(views)} for {len(encoded)} keys")
        if ranges is None:
            return all_of((yield from self._get(encoded, views, timeout, begun, options)))
        return all_of(
            (yield from self._get_ranges(encoded, views, ranges, timeout, begun, options))
        )

    def get_range(
        self,
        key: Key,
        offset: int,
        length: int | None,
        timeout: Seconds | None = None,
        begun: PartialResult | None = None,
        options: Get | None = None,
    ) -> Operation[bytes | None]:
        keys, ranges = [self.stored_key(key)], [(offset, length)]
        value: bytes | None = only(
            (yield from self._get_ranges(keys, None, ranges, timeout, begun, options))
        )
        return value

    def batch_get_range(
        self,
        keys: Iterable[Key],
        ranges: Iterable[Any],
        timeout: Seconds | None = None,
        begun: PartialResult | None = None,
        options: Get | None = None,
    ) -> Operation[list[bytes | None]]:
        encoded = self.stored_keys(keys)
        return all_of((yield from self._get_ranges(encoded, None, ranges, timeout, begun, options)))

    def batch_get_fresh(
        self,
        keys: list[bytes],
        make: Make,
        timeout: Seconds | None = None,
        begun: PartialResult | None = None,
        options: Get | None = None,
    ) -> Operation[list[memoryview | None]]:
        """Reads each value into the writable memory that ``make(size)`` returns for it."""

        def read(ctx: CallContext, buckets: list[int]) -> Operation[list[Any]]:
            size_max = self.limits.value_bytes_max
            op = GetFresh(keys, buckets, self.copy, make, size_max, self._reading)
            return self._get_near(ctx, op, options, begun)

        return all_of((yield from self._read(keys, timeout, begun, _limit_ms(options), read)))

    def batch_get_views(
        self, keys: Iterable[Key], timeout: Seconds | None = None, options: Get | None = None
    ) -> Operation[list[memoryview | None]]:
        """Returns read-only views, which point into a local node's memory where possible."""
        return all_of((yield from self._views(self.stored_keys(keys), timeout, options)))

    def get_view(
        self, key: Key, timeout: Seconds | None = None, options: Get | None = None
    ) -> Operation[memoryview | None]:
        """Returns a view of one value, as ``batch_get_views`` does."""
        results = yield from self._views([self.stored_key(key)], timeout, options)
        view: memoryview | None = only(results)
        return view

    def _views(
        self, keys: list[bytes], timeout: Seconds | None, options: Get | None
    ) -> Operation[list[Any]]:
        def read(ctx: CallContext, buckets: list[int]) -> Operation[list[Any]]:
            op = ViewBatch(keys, buckets, self.copy)
            values = yield from self._run_get(ctx, op, options)
            if op.to_copy:
                rest = [keys[i] for i in op.to_copy]
                buckets = yield from self._buckets(ctx, rest)
                copying = GetBatch(rest, buckets, self.copy, checksums=self._reading)
                copies = yield from self._run_get(ctx, copying, options)
                for i, value in zip(op.to_copy, copies, strict=True):
                    values[i] = value
            return values

        if self._reading == Checksums.ALL or (self._reading and not all(self.memories(keys))):
            # Only copies are verified.
            values = yield from self._get(keys, None, timeout, None, options)
        else:
            values = yield from self._read(keys, timeout, None, _limit_ms(options), read)
        return [memoryview(value) if isinstance(value, bytes) else value for value in values]

    def _get(
        self,
        keys: list[bytes],
        targets: list[Parts] | None,
        timeout: Seconds | None,
        begun: PartialResult | None,
        options: Get | None = None,
    ) -> Operation[list[Any]]:
        def read(ctx: CallContext, buckets: list[int]) -> Operation[list[Any]]:
            op = GetBatch(keys, buckets, self.copy, targets, checksums=self._reading)
            return self._get_near(ctx, op, options, begun)

        return self._read(keys, timeout, begun, _limit_ms(options), read)

    def _get_ranges(
        self,
        keys: list[bytes],
        targets: list[Parts] | None,
        ranges: Iterable[Any],
        timeout: Seconds | None,
        begun: PartialResult | None,
        options: Get | None = None,
    ) -> Operation[list[Any]]:
        starts, lengths = encode_ranges(ranges, len(keys))

        def read(ctx: CallContext, buckets: list[int]) -> Operation[list[Any]]:
            op = GetRanges(keys, buckets, self.copy, targets, starts, lengths)
            if self.router.near is None:
                return (yield from self._run_get(ctx, op, options, begun))
            # Fetch into private buffers first. The caller's targets may overlap, so their contents
            # are not safe to put in the near cache.
            own = GetRanges(keys, buckets, self.copy, None, starts, lengths)
            values = op.results = yield from self._get_near(ctx, own, options)
            if targets is not None:
                found = [i for i, value in enumerate(values) if isinstance(value, bytes)]
                op.take_views(found, [memoryview(values[i]) for i in found])
            return op.results

        return self._read(keys, timeout, begun, _limit_ms(options), read)

    def _get_near(
        self,
        ctx: CallContext,
        op: GetBatch,
        options: Get | None,
        begun: PartialResult | None = None,
    ) -> Operation[list[Any]]:
        """Runs a get through the near cache, if any, and adds the write-once values it fetches."""
        if (near := self.router.near) is None:
            return (yield from self._run_get(ctx, op, options, begun))
        keys, op.tell_once = op.keys, True
        begun, left = begun or PartialResult(*unknown(len(keys))), []
        op.resume(begun.results)
        for i in begun.left:
            if (value := near.get(keys[i], op.span(i), ctx.began)) is None:
                left.append(i)
            elif op.targets is None:
                op.results[i] = value
            else:
                op.take_views([i], [memoryview(value)])
        if left or begun.sent:
            with near.fetching(keys) as fetch:
                yield from self._run_get(ctx, op, options, replace(begun, left=left))
                for i in op.once:
                    if isinstance(op.results[i], bytes | memoryview):
                        near.put(fetch, keys[i], op.span(i), op.results[i], ctx.began)
        return op.results

    def _run_get(
        self,
        ctx: CallContext,
        op: GetBatch,
        options: Get | None,
        begun: PartialResult | None = None,
    ) -> Operation[list[Any]]:
        op.any_copy, op.within_ms = self.any_copy, _limit_ms(options)
        op.hot = self.any_copy and op.kind == Kind.GET
        yield from keyed(ctx, op, begun=begun)
        if op.suspects:
            yield from recheck(ctx, op)
        for i in op.large:
            key, target = op.keys[i], op.targets[i] if op.targets else None
            part, make = op.span(i), op.make if isinstance(op, GetFresh) else None
            in_pieces = large_values.get_large(
                ctx, self.copy, key, op.buckets[i], target, *part, make, bool(self._reading)
            )
            op.results[i] = yield from _caught(self._large_gets.run(ctx, op.buckets[i], in_pieces))
        return op.results

    # -- put

    def put(
        self,
        key: Key,
        value: Any,
        options: PutOptions,
        timeout: Seconds | None = None,
        begun: PartialResult | None = None,
    ) -> Operation[int]:
        data, view = self.stored_key(key), encode_value(value, self.limits, self.memory)
        return int(only((yield from self._put([data], [view], options, timeout, begun))))

    def put_from(
        self,
        key: Key,
        parts: Any,
        options: PutOptions,
        timeout: Seconds | None = None,
        begun: PartialResult | None = None,
    ) -> Operation[int]:
        data, value = self.stored_key(key), encode_parts(parts, self.limits, self.memory)
        return int(only((yield from self._put([data], [value], options, timeout, begun))))

    def batch_put(
        self,
        items: Mapping[Any, Any] | Iterable[tuple[Any, Any]],
        options: PutOptions,
        timeout: Seconds | None = None,
        begun: PartialResult | None = None,
    ) -> Operation[list[int]]:
        keys, values = pairs_of(items)
        encoded = self.stored_keys(keys)
        views = encode_values(values, self.limits, self.memory)
        return all_of((yield from self._put(encoded, views, options, timeout, begun)))

    def batch_put_from(
        self,
        keys: Iterable[Key],
        values: Iterable[Any],
        options: PutOptions,
        timeout: Seconds | None = None,
        begun: PartialResult | None = None,
    ) -> Operation[list[int]]:
        encoded, memory = self.stored_keys(keys), self.memory
        parts = [encode_parts(v, self.limits, memory) for v in listed("values", values)]
        if len(parts) != len(encoded):
            raise InvalidArgument(f"values: {len(parts)} for {len(encoded)} keys")
        return all_of((yield from self._put(encoded, parts, options, timeout, begun)))

    def batch_put_source(
        self,
        keys: list[bytes],
        sizes: list[int],
        source: Source,
        options: PutOptions,
        timeout: Seconds | None = None,
        begun: PartialResult | None = None,
    ) -> Operation[list[int | None]]:
        """Puts values from outside host memory. A result of None means that the caller must copy
        that value to host memory and put it again."""
        ctx = self.context(timeout, begun)
        buckets = yield from self._buckets(ctx, keys)
        op = PutFromSource(keys, buckets, sizes, source, options, self._writing)
        left = range(len(keys)) if begun is None else begun.left
        for i in (yield from _put_small(ctx, op, left, begun)):
            yield from self._large_puts.run(ctx, buckets[i], _put_in_place(ctx, op, [i]), sizes[i])
        yield from name_obstacles(ctx, op, op.sizes)
        return all_of(op.results)

    def _put(
        self,
        keys: list[bytes],
        values: Sequence[Parts],
        options: PutOptions,
        timeout: Seconds | None,
        partial_result: PartialResult | None,
    ) -> Operation[list[Any]]:
        ctx = self.context(timeout, partial_result)
        buckets = yield from self._buckets(ctx, keys)
        op = PutBatch(keys, buckets, values, options, self._writing)
        left = range(len(keys)) if partial_result is None else partial_result.left
        if superseded := op.superseded(left):
            left = [i for i in left if i not in superseded]
        # Large values go one at a time, since a node cannot evict what is not yet committed.
        for i in (yield from _put_small(ctx, op, left, partial_result)):
            yield from self._large_puts.run(ctx, buckets[i], _put_large(ctx, op, i), op.sizes[i])
        yield from name_obstacles(ctx, op, op.sizes)
        op.settle_superseded(superseded)
        return op.results

    # -- existence checks, deletes, pins and expiry

    def exists(
        self,
        key: Key,
        timeout: Seconds | None = None,
        begun: PartialResult | None = None,
        options: Exists | None = None,
    ) -> Operation[bool]:
        keys, limit_ms = [self.stored_key(key)], self._lookup_limit_ms(options)
        return bool(only((yield from self._exists(keys, timeout, begun, options, limit_ms))))

    def batch_exists(
        self,
        keys: Iterable[Key],
        timeout: Seconds | None = None,
        begun: PartialResult | None = None,
        options: Exists | None = None,
    ) -> Operation[list[bool]]:
        encoded, limit_ms = self.stored_keys(keys), self._lookup_limit_ms(options)
        return all_of((yield from self._exists(encoded, timeout, begun, options, limit_ms)))

    def prefetch(
        self, keys: Iterable[Key], timeout: Seconds | None = None, within: Seconds | None = None
    ) -> Operation[int]:
        if self.router.near is not None:
            values = yield from self.batch_get(keys, timeout, None, get_options(within))
            return len(values) - values.count(None)
        # The nodes are not told the limit, or they would not begin the loads that take longer.
        encoded, options = self.stored_keys(keys), lookup_options(True, None, self.reads)
        found = yield from self._exists(encoded, timeout, None, options, within_ms(within))
        return sum(all_of(found))

    def _exists(
        self,
        keys: list[bytes],
        timeout: Seconds | None,
        begun: PartialResult | None,
        options: Exists | None,
        limit_ms: int,
    ) -> Operation[list[Any]]:
        def read(ctx: CallContext, buckets: list[int]) -> Operation[list[Any]]:
            op = FlagBatch(Kind.EXISTS, keys, buckets, self._lookup(options))
            op.any_copy = self.any_copy
            yield from keyed(ctx, op, begun=begun)
            if op.on_disk and (left := self.reads.left_on_disk) is not None:
                left.update(self.given_keys(op.on_disk))
            return op.results

        return self._read(keys, timeout, begun, limit_ms, read, miss=False)

    def _lookup(self, options: Exists | None) -> Callable[[list[bytes]], wire.Body]:
        return lambda keys: replace(options or Exists([]), keys=keys, any_copy=self.any_copy)

    def _lookup_limit_ms(self, options: Exists | None) -> int:
        return _limit_ms(options) if self.reads.limits_lookups else 0

    def ttl(
        self, key: Key, timeout: Seconds | None, begun: PartialResult | None, limit_ms: int
    ) -> Operation[float | None]:
        results = yield from self._ttls([self.stored_key(key)], timeout, begun, limit_ms)
        seconds: float | None = only(results)
        return seconds

    def batch_ttl(
        self,
        keys: Iterable[Key],
        timeout: Seconds | None,
        begun: PartialResult | None,
        limit_ms: int,
    ) -> Operation[list[float | None]]:
        return all_of((yield from self._ttls(self.stored_keys(keys), timeout, begun, limit_ms)))

    def ttls_and_pins(self, keys: Iterable[Key]) -> Operation[list[tuple[float | None, int]]]:
        ctx, stored = self.context(None), self.stored_keys(keys)
        op = PinsBatch(stored, (yield from self._buckets(ctx, stored)))
        yield from keyed(ctx, op)
        return list(zip(all_of(op.results), op.pins, strict=True))

    def _ttls(
        self, keys: list[bytes], timeout: Seconds | None, begun: PartialResult | None, limit_ms: int
    ) -> Operation[list[Any]]:
        def read(ctx: CallContext, buckets: list[int]) -> Operation[list[Any]]:
            op = TtlBatch(keys, buckets)
            yield from keyed(ctx, op, begun=begun)
            return op.results

        return self._read(keys, timeout, begun, limit_ms, read)

    def batch_delete(
        self,
        keys: Iterable[Key],
        timeout: Seconds | None = None,
        begun: PartialResult | None = None,
    ) -> Operation[list[bool]]:
        return all_of((yield from self._change(DELETING, self.stored_keys(keys), timeout, begun)))

    def delete(
        self, key: Key, timeout: Seconds | None = None, begun: PartialResult | None = None
    ) -> Operation[bool]:
        keys = [self.stored_key(key)]
        return bool(only((yield from self._change(DELETING, keys, timeout, begun))))

    def pin(
        self,
        keys: Iterable[Key],
        ttl: Seconds,
        timeout: Seconds | None = None,
        begun: PartialResult | None = None,
    ) -> Operation[list[bool]]:
        body = pin_options(ttl)
        return all_of((yield from self._change(body, self.stored_keys(keys), timeout, begun)))

    def unpin(
        self,
        keys: Iterable[Key],
        timeout: Seconds | None = None,
        begun: PartialResult | None = None,
    ) -> Operation[list[bool]]:
        return all_of((yield from self._change(UNPINNING, self.stored_keys(keys), timeout, begun)))

    def expire(
        self,
        key: Key,
        ttl: Seconds | None,
        timeout: Seconds | None = None,
        begun: PartialResult | None = None,
    ) -> Operation[None]:
        body, keys = expire_options(ttl), [self.stored_key(key)]
        if not only((yield from self._change(body, keys, timeout, begun))):
            raise self.miss_of(key)

    def miss_of(self, key: Key) -> Miss:
        return Miss(f"{name_of(self.stored_key(key))} was not found")

    def batch_expire(
        self,
        keys: Iterable[Key],
        ttl: Seconds | None,
        timeout: Seconds | None = None,
        begun: PartialResult | None = None,
    ) -> Operation[list[bool]]:
        body = expire_options(ttl)
        return all_of((yield from self._change(body, self.stored_keys(keys), timeout, begun)))

    def _change(
        self,
        body: Change,
        keys: list[bytes],
        timeout: Seconds | None,
        begun: PartialResult | None,
    ) -> Operation[list[Any]]:
        ctx = self.context(timeout, begun)
        buckets = yield from self._buckets(ctx, keys)
        op = FlagBatch(CHANGES[type(body)], keys, buckets, lambda some: replace(body, keys=some))
        yield from keyed(ctx, op, begun=begun)
        if op.kind == Kind.PIN:
            yield from name_obstacles(ctx, op)
        return op.results

    # -- prefixes

    def match_prefix(
        self,
        keys: Iterable[Key],
        timeout: Seconds | None = None,
        begun: PartialResult | None = None,
        options: Exists | None = None,
    ) -> Operation[int]:
        """Returns how many keys exist before the first miss. Each owner gets one message."""

        def count(ctx: CallContext, op: MatchBatch) -> Operation[int]:
            yield from keyed(ctx, op, begun=begun)
            return op.count()

        return self._match(keys, timeout, begun, options, count, 0)

    def locate_prefix(
        self, keys: Iterable[Key], timeout: Seconds | None = None, options: Exists | None = None
    ) -> Operation[Prefix]:
        return self._match(keys, timeout, None, options, self._locator.locate, Prefix(0, {}))

    def _match(
        self,
        keys: Iterable[Key],
        timeout: Seconds | None,
        begun: PartialResult | None,
        options: Exists | None,
        run: Callable[[CallContext, MatchBatch], Operation[T]],
        missed: T,
    ) -> Operation[T]:
        encoded, ctx = self.stored_keys(keys), self.context(timeout, begun)
        limit_ms = self._lookup_limit_ms(options)
        is_limited = bool(limit_ms and (yield from ctx.limit(limit_ms)))
        try:
            op = MatchBatch(
                encoded, (yield from self._buckets(ctx, encoded)), self._lookup(options)
            )
            op.any_copy, op.misses_late = self.any_copy, is_limited
            return (yield from run(ctx, op))
        except TOO_LATE:
            if is_limited:
                return missed
            raise

    def scan_cursor(self, prefix: Key, page: int, pages: int = 1) -> ScanCursor:
        """Returns the cursor of a scan that may list ``pages`` at once. Raises InvalidArgument."""
        most = self.limits.scan_keys_max
        page = whole_number("page", page, 1, most)
        stored = encode_prefix(prefix, self.limits, self.router.tenant)
        return ScanCursor(stored, page, min(pages * page, most))

    def scan_page(
        self, cursor: ScanCursor, timeout: Seconds | None = None
    ) -> Operation[scans.Listing]:
        """Returns the next keys with their sizes, and sets ``cursor.done`` at the end."""
        keys, sizes = yield from scans.scan_page(self.context(timeout), cursor)
        return self.given_keys(keys), sizes

    def delete_range(self, prefix: Key, timeout: Seconds | None = None) -> Operation[int]:
        """Deletes every key with the prefix, and returns how many there were."""
        cursor = self.scan_cursor(prefix, self.limits.scan_keys_max)
        delete, near = scans.delete_range(self.context(timeout), cursor), self.router.near
        return (yield from near.after(delete, None) if near else delete)

    # -- cluster administration

    def _chosen(self, ctx: CallContext, nodes: Sequence[str]) -> Operation[list[Member]]:
        """Returns the members of the named nodes, or of all nodes if ``nodes`` is empty.

        Raises InvalidArgument if a named node is not up.
        """
        table = yield from ctx.newest_table()
        named = [m for m in table.reachable() if not nodes or str(m.node) in nodes]
        # Buckets name a node's killed process until they have failed over.
        newest = {member.node: member for member in sorted(named)}
        chosen = [member for member in named if member == newest[member.node]]
        down = set(nodes).difference(str(m.node) for m in chosen)
        if down:
            raise InvalidArgument(f"node: {', '.join(sorted(down))}: no node of this name is up")
        return chosen

    def drain_within(self, node: str, limit_s: float) -> Operation[bool]:
        """Starts a drain with a limit. Returns False if the node did not take the request."""
        ctx = self.context(None)
        (member,) = yield from self._chosen(ctx, node_names("node", [node]))
        body = wire.DrainWithin(int(limit_s * 1000))
        response = yield from ctx.ask(Request(member, Kind.DRAIN_WITHIN, body))
        return isinstance(response, Reply) and response.kind == Kind.PONG

    def drain(self, node: str, draining: bool, timeout: Seconds | None = None) -> Operation[None]:
        """Makes a node hand over all its buckets, or lets it take buckets again."""
        ctx = self.context(timeout)
        (member,) = yield from self._chosen(ctx, node_names("node", [node]))
        response = yield from ctx.ask(Request(member, Kind.DRAIN, wire.Drain(bool(draining))))
        _raise_if_denied([response], "drain")
        if not isinstance(response, Reply) or response.kind != Kind.PONG:
            why = response.reason if isinstance(response, Lost) else response.body
            raise Unreachable(f"node {node!r} did not accept the drain request ({why}): try again")

    def scrub(
        self, nodes: Iterable[str], bytes_per_s: int, timeout: Seconds | None = None
    ) -> Operation[dict[str, wire.Scrubbed]]:
        """Starts a scrub on the named nodes, or on all if ``nodes`` is empty.

        Returns each node's progress, keyed by ``node@boot``. If ``bytes_per_s`` is 0, no scrub is
        started.
        """
        body = wire.Scrub(whole_number("bytes_per_s", bytes_per_s, 0, OFFSET_MAX))
        ctx = self.context(timeout)
        chosen = yield from self._chosen(ctx, node_names("nodes", nodes))
        responses = yield from ctx.exchange([Request(m, Kind.SCRUB, body) for m in chosen])
        _raise_if_denied(responses, "scrub")
        return {
            str(m): a.body
            for m, a in zip(chosen, responses, strict=True)
            if isinstance(a, Reply) and a.kind == Kind.SCRUBBED
        }

    def report_usage(self, usage: wire.Usage, timeout: Seconds | None = None) -> Operation[bool]:
        """Sends a usage report to one node, and returns whether it may have been counted.

        A local node is preferred. After a failure, the next report goes to another node.
        """
        usage, table = checked_usage(usage), self.router.table
        if table is None or not (members := table.reachable()):
            return False
        ctx, own = self.context(timeout), self.router.neighbourhood.own
        members = [m for m in members if m != self._report_failed_at] or members
        members = [m for m in members if m.node in own] or members
        to = next((m for m in members if m == self._reports_to), ctx.random.choice(members))
        request = Request(table.endpoints[to][0], Kind.USAGE, usage)
        (response,) = yield Exchange([request], ctx.deadline)
        if isinstance(response, Reply) and response.kind == Kind.PONG:
            self._reports_to, self._report_failed_at = to, None
            return True
        self._reports_to, self._report_failed_at = None, to
        return isinstance(response, Lost) and request.sent and not response.unconnected

    def stats(
        self, timeout: Seconds | None = None, nodes: Iterable[str] = ()
    ) -> Operation[dict[str, wire.NodeStats]]:
        """Returns the statistics of each node that responds, by ``node@boot``."""
        ctx, wanted = self.context(timeout), {nodes} if isinstance(nodes, str) else set(nodes)
        members = [m for m in (yield from self._chosen(ctx, ())) if not wanted or m.node in wanted]
        return (yield from stats_of(ctx, members))


def _limit_ms(options: Get | Exists | None) -> int:
    return options.within_ms if options else 0


def _raise_if_denied(responses: Iterable[RequestResult], what: str) -> None:
    for response in responses:
        if isinstance(response, Reply) and getattr(response.body, "fault", 0) == wire.Fault.DENIED:
            raise refusal(response.body, what)


def _put_small(
    ctx: CallContext,
    op: PutBatch,
    items: Sequence[int],
    partial_result: PartialResult | None = None,
) -> Operation[Sequence[int]]:
    """Puts the values that fit into a message, and returns the other items."""
    bound, sizes = ctx.limits.message_bytes_max, op.sizes
    large = [i for i in items if sizes[i] > bound] if sum(sizes) > bound else ()
    yield from _run_put(ctx, op, sorted({*items} - {*large}) if large else items, partial_result)
    return large


def _put_large(ctx: CallContext, op: PutBatch, item: int) -> Operation[None]:
    """Puts a value that exceeds a message: into the node's memory, or else in pieces."""
    yield from _put_in_place(ctx, op, [item])
    if op.results[item] is None:
        in_pieces = large_values.put_large(
            ctx, op.keys[item], op.buckets[item], op.values[item], op.options, op.checksums
        )
        op.results[item] = yield from _caught(in_pieces)


def _put_in_place(ctx: CallContext, op: PutBatch, items: Sequence[int]) -> Operation[None]:
    """Puts values by shared memory or RDMA, and leaves their results None where it cannot."""
    op.in_place, op.corrupt = True, []
    if not ctx.expired():
        yield from _run_put(ctx, op, items)


def _run_put(
    ctx: CallContext,
    op: PutBatch,
    items: Sequence[int],
    partial_result: PartialResult | None = None,
) -> Operation[None]:
    """Runs a put, and sends each value that arrived corrupt once more."""
    yield from keyed(ctx, op, items, partial_result)
    if op.corrupt:
        again, op.corrupt = sorted(op.corrupt), []
        yield from keyed(ctx, op, again)


def _caught(operation: Operation[Any]) -> Operation[Any]:
    """Runs the operation of one key in a batch, and returns its error as its result."""
    try:
        return (yield from operation)
    except P2PKVError as e:
        return e
