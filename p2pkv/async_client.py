"""The asyncio client. It runs the same operations as the blocking client, with a different driver.

All calls of one client share its connections to the nodes, and many calls may be in flight
concurrently.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Iterable, Mapping, Sequence
from types import TracebackType
from typing import Any, Self, TypeVar, overload

from msgspec.structs import replace

from p2pkv.calls.drivers.async_driver import AsyncDriver
from p2pkv.calls.drivers.coalescing import Coalescer
from p2pkv.calls.drivers.fast_path import EXISTS, GET, MATCH, PUT, PUT_PARTS
from p2pkv.calls.drivers.lanes import Lanes, Split
from p2pkv.calls.drivers.value_batch import ValueBatch
from p2pkv.calls.operations.arguments import (
    DELETING,
    UNPINNING,
    Key,
    expire_options,
    get_options,
    key_list,
    listed,
    lookup_options,
    pairs_of,
    pin_options,
    put_options,
    within_ms,
)
from p2pkv.calls.operations.batches import Make, matched
from p2pkv.calls.operations.client_calls import Operations
from p2pkv.calls.operations.outcomes import all_of, only
from p2pkv.calls.operations.prefixes import Prefix
from p2pkv.calls.operations.scans import PAGES_LISTED, Listing, fetch_batches
from p2pkv.calls.tensors.device_buffers import of_parts
from p2pkv.calls.tensors.device_calls import get_parts, put_parts
from p2pkv.calls.tensors.tensor_calls import AsyncTensorCalls
from p2pkv.client import PIN_TTL_S, BaseClient, _Connection
from p2pkv.clock import Seconds
from p2pkv.errors import BatchError, ClosedClient
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Operation, PartialResult

T = TypeVar("T")


class AsyncClient(BaseClient, AsyncTensorCalls):
    """A client of a p2pkv cluster for asyncio programs.

    Its arguments, calls, results and errors are those of ``Client``. Every call is awaited, and
    ``scan`` and ``scan_keys`` are asynchronous iterators. The client belongs to the event loop on
    which it is used. Another loop may use it once that loop has stopped.

    Single-key calls of concurrent tasks are coalesced into one request per node. Each call keeps
    its own timeout and errors.

    A call may be cancelled. Once the cancellation has completed, the client no longer touches the
    call's buffers. A cancelled write may or may not have taken effect.

    If you cancel a write that was already sent, the next write to that key waits for it. Byte-range
    reads, buffers above 64 KiB and gets on a client with a near cache are not coalesced. A
    coalesced request carries at most 512 KiB of values. Calls to one node share a connection, so
    over TCP a request waits for a large transfer that was requested before it.
    """

    _driver: AsyncDriver

    def _connect(self, ops: Operations) -> _Connection:
        driver = AsyncDriver(ops.config, ops.router)
        direct = driver.direct.coalescing(Coalescer(driver, ops).queue)
        return driver, direct, Lanes(ops, driver.blocking), driver.drop

    def _finish(self, begun: PartialResult | None, operation: Operation[T]) -> Awaitable[T]:
        """Run the rest of a direct call. All calls share one channel, so it is the same one."""
        if begun is not None and not begun.sent and not begun.left:
            return self._report(begun, operation)
        return self._driver.run(operation)

    async def _in_lanes(self, split: Split) -> None:
        try:
            # Only this loop's channel keeps a write behind a cancelled one of a coalesced batch.
            if not self._driver.orphans:
                self._lanes.start(split, self._ops)
            for items in split.for_caller():
                await self._transfer_part(split, items)
        except BaseException:
            split.stop()
            raise
        finally:  # No thread may use a buffer after the call, even after a cancellation.
            await split.ended()

    async def _report(self, begun: PartialResult, operation: Operation[T]) -> T:
        """Run an operation that only raises the error of a coalesced call."""
        try:
            return await self._driver.run(operation)
        except ClosedClient as e:
            e.may_have_taken_effect = BatchError(begun.results).may_have_taken_effect
            raise

    async def close(self) -> None:
        """Close the sockets. Calls in flight raise ClosedClient, Unreachable or Indeterminate."""
        if self._begin_closing():
            await self._driver.aclose()
            self._lanes.close()
            self._dropped.detach()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()

    # -- scripts/gen_async_client.py writes the rest of this file from client.py.

    async def put(
        self,
        key: Key,
        value: Any,
        *,
        if_absent: bool = False,
        write_once: bool = False,
        soft_pin: bool = False,
        hard_pin: bool = False,
        ttl: Seconds | None = None,
        min_replicas: int = 0,
        batch: bool = False,
        cost: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> int:
        """See ``Client.put``."""
        options = put_options(
            self._config, if_absent, write_once, soft_pin, hard_pin, ttl, min_replicas, batch, cost
        )
        if self._memory.device_pools and (gpu := of_parts([value], self._memory, False, None)):
            steps = put_parts(self, [key], gpu, options, timeout)
            return int(only(await self._run_steps(steps)))
        if self._driver.time_slice_is_over():
            await self._driver.let_others_run()
        done = self._direct.put(PUT, [key], [value], options, timeout)
        if type(done) is PartialResult and done.coalesced:
            done = await done.coalesced
        if isinstance(done, list):
            return done[0]  # type: ignore[no-any-return]
        return await self._finish(done, self._ops.put(key, value, options, timeout, done))

    @overload
    async def get(
        self, key: Key, *, timeout: Seconds | None = None, within: Seconds | None = None
    ) -> bytes | None: ...

    @overload
    async def get(
        self,
        key: Key,
        *,
        timeout: Seconds | None = None,
        zero_copy: bool,
        within: Seconds | None = None,
    ) -> bytes | memoryview | None: ...

    async def get(
        self,
        key: Key,
        *,
        timeout: Seconds | None = None,
        zero_copy: bool = False,
        within: Seconds | None = None,
    ) -> bytes | memoryview | None:
        """See ``Client.get``."""
        options = None if within is None else get_options(within)
        if zero_copy:
            return await self._driver.run(self._ops.get_view(key, timeout, options))
        if self._driver.time_slice_is_over():
            await self._driver.let_others_run()
        done = self._direct.read(GET, [key], None, timeout, options)
        if type(done) is PartialResult and done.coalesced:
            done = await done.coalesced
        if isinstance(done, list):
            return done[0]  # type: ignore[no-any-return]
        return await self._finish(done, self._ops.get(key, timeout, done, options))

    async def put_from(
        self,
        key: Key,
        parts: Any,
        *,
        if_absent: bool = False,
        write_once: bool = False,
        soft_pin: bool = False,
        hard_pin: bool = False,
        ttl: Seconds | None = None,
        min_replicas: int = 0,
        batch: bool = False,
        cost: Seconds | None = None,
        timeout: Seconds | None = None,
        stream: Any = None,
    ) -> int:
        """See ``Client.put_from``."""
        options = put_options(
            self._config, if_absent, write_once, soft_pin, hard_pin, ttl, min_replicas, batch, cost
        )
        if self._memory.device_pools and (gpu := of_parts([parts], self._memory, False, stream)):
            steps = put_parts(self, [key], gpu, options, timeout)
            return int(only(await self._run_steps(steps)))
        if self._driver.time_slice_is_over():
            await self._driver.let_others_run()
        done = self._direct.put(PUT_PARTS, [key], [parts], options, timeout)
        if type(done) is PartialResult and done.coalesced:
            done = await done.coalesced
        if isinstance(done, list):
            return done[0]  # type: ignore[no-any-return]
        return await self._finish(done, self._ops.put_from(key, parts, options, timeout, done))

    async def get_into(
        self,
        key: Key,
        target: Any,
        *,
        offset: int = 0,
        length: int | None = None,
        within: Seconds | None = None,
        timeout: Seconds | None = None,
        stream: Any = None,
    ) -> int | None:
        """See ``Client.get_into``."""
        ranges = None if offset == 0 and length is None else [(offset, length)]
        options = get_options(within)
        if self._memory.device_pools and (gpu := of_parts([target], self._memory, True, stream)):
            steps = get_parts(self, [key], gpu, ranges, options, timeout)
            return only(await self._run_steps(steps))  # type: ignore[no-any-return]
        if self._driver.time_slice_is_over():
            await self._driver.let_others_run()
        done = self._direct.read(GET, [key], [target], timeout, options, ranges)
        if type(done) is PartialResult and done.coalesced:
            done = await done.coalesced
        if isinstance(done, list):
            return done[0]  # type: ignore[no-any-return]
        return await self._finish(
            done, self._ops.get_into(key, target, timeout, offset, length, done, options)
        )

    async def get_range(
        self,
        key: Key,
        offset: int,
        length: int | None = None,
        *,
        within: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> bytes | None:
        """See ``Client.get_range``."""
        options = get_options(within)
        if self._driver.time_slice_is_over():
            await self._driver.let_others_run()
        done = self._direct.read(GET, [key], None, timeout, options, [(offset, length)])
        if type(done) is PartialResult and done.coalesced:
            done = await done.coalesced
        if isinstance(done, list):
            return done[0]  # type: ignore[no-any-return]
        return await self._finish(
            done, self._ops.get_range(key, offset, length, timeout, done, options)
        )

    async def exists(
        self, key: Key, *, within: Seconds | None = None, timeout: Seconds | None = None
    ) -> bool:
        """See ``Client.exists``."""
        options = None if within is None else lookup_options(False, within, self._ops.reads)
        if self._driver.time_slice_is_over():
            await self._driver.let_others_run()
        done = self._direct.read(EXISTS, [key], None, timeout, options)
        if type(done) is PartialResult and done.coalesced:
            done = await done.coalesced
        if isinstance(done, list):
            return done[0]  # type: ignore[no-any-return]
        return await self._finish(done, self._ops.exists(key, timeout, done, options))

    async def delete(self, key: Key, *, timeout: Seconds | None = None) -> bool:
        """See ``Client.delete``."""
        with self._driver.removing(timeout) as left_s:
            if self._driver.time_slice_is_over():
                await self._driver.let_others_run()
            done = self._direct.change(DELETING, [key], left_s)
            if type(done) is PartialResult and done.coalesced:
                done = await done.coalesced
            if isinstance(done, list):
                return done[0]  # type: ignore[no-any-return]
            return await self._finish(done, self._ops.delete(key, left_s, done))

    async def expire(
        self, key: Key, ttl: Seconds | None, *, timeout: Seconds | None = None
    ) -> None:
        """See ``Client.expire``."""
        with self._driver.removing(timeout) as left_s:
            if self._driver.time_slice_is_over():
                await self._driver.let_others_run()
            done = self._direct.change(expire_options(ttl), [key], left_s)
            if type(done) is PartialResult and done.coalesced:
                done = await done.coalesced
            if not isinstance(done, list):
                await self._finish(done, self._ops.expire(key, ttl, left_s, done))
            elif not done[0]:
                raise self._ops.miss_of(key)

    async def ttl(
        self, key: Key, *, within: Seconds | None = None, timeout: Seconds | None = None
    ) -> float | None:
        """See ``Client.ttl``."""
        limit_ms = within_ms(within)
        if self._driver.time_slice_is_over():
            await self._driver.let_others_run()
        done = self._direct.ttls([key], timeout, limit_ms)
        if type(done) is PartialResult and done.coalesced:
            done = await done.coalesced
        if isinstance(done, list):
            return done[0]  # type: ignore[no-any-return]
        return await self._finish(done, self._ops.ttl(key, timeout, done, limit_ms))

    async def batch_put(
        self,
        items: Mapping[Any, Any] | Iterable[tuple[Any, Any]],
        *,
        if_absent: bool = False,
        write_once: bool = False,
        soft_pin: bool = False,
        hard_pin: bool = False,
        ttl: Seconds | None = None,
        min_replicas: int = 0,
        batch: bool = False,
        cost: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> list[int]:
        """See ``Client.batch_put``."""
        options = put_options(
            self._config, if_absent, write_once, soft_pin, hard_pin, ttl, min_replicas, batch, cost
        )
        keys, values = pairs_of(items)
        if self._memory.device_pools and (gpu := of_parts(values, self._memory, False, None)):
            steps = put_parts(self, keys, gpu, options, timeout)
            return all_of(await self._run_steps(steps))
        return await self._transfer(ValueBatch(PUT, keys, values, options), timeout)

    async def _transfer(self, batch: ValueBatch, timeout: Seconds | None) -> list[Any]:
        """See ``Client._transfer``."""
        if not self._lanes.may_split(batch):
            return await self._transfer_whole(batch, timeout)
        if split := self._lanes.split(self._ops, batch, timeout):
            await self._in_lanes(split)
            results = split.results()
        else:
            results = await self._transfer_whole(batch, timeout)
        self._lanes.note(batch, results)
        return results

    async def _transfer_part(self, split: Split, items: list[int]) -> None:
        with split.transferring(items) as (batch, timeout, results):
            results += await self._transfer_whole(batch, timeout)

    async def _transfer_whole(self, batch: ValueBatch, timeout: Seconds | None) -> list[Any]:
        if self._driver.time_slice_is_over():
            await self._driver.let_others_run()
        done = batch.begin(self._direct, timeout)
        if type(done) is PartialResult and done.coalesced:
            done = await done.coalesced
        if isinstance(done, list):
            return done
        return await self._finish(done, batch.rest(self._ops, timeout, done))

    @overload
    async def batch_get(
        self, keys: Iterable[Key], *, timeout: Seconds | None = None, within: Seconds | None = None
    ) -> list[bytes | None]: ...

    @overload
    async def batch_get(
        self,
        keys: Iterable[Key],
        *,
        timeout: Seconds | None = None,
        zero_copy: bool,
        within: Seconds | None = None,
    ) -> Sequence[bytes | memoryview | None]: ...

    async def batch_get(
        self,
        keys: Iterable[Key],
        *,
        timeout: Seconds | None = None,
        zero_copy: bool = False,
        within: Seconds | None = None,
    ) -> Sequence[bytes | memoryview | None]:
        """See ``Client.batch_get``."""
        keys, options = key_list(keys), get_options(within)
        if zero_copy:
            return await self._driver.run(self._ops.batch_get_views(keys, timeout, options))
        return await self._transfer(ValueBatch(GET, keys, None, options), timeout)

    async def batch_put_from(
        self,
        keys: Iterable[Key],
        values: Iterable[Any],
        *,
        if_absent: bool = False,
        write_once: bool = False,
        soft_pin: bool = False,
        hard_pin: bool = False,
        ttl: Seconds | None = None,
        min_replicas: int = 0,
        batch: bool = False,
        cost: Seconds | None = None,
        timeout: Seconds | None = None,
        stream: Any = None,
    ) -> list[int]:
        """See ``Client.batch_put_from``."""
        options = put_options(
            self._config, if_absent, write_once, soft_pin, hard_pin, ttl, min_replicas, batch, cost
        )
        if self.offers_prompts or self._saves_blocks:
            options = replace(options, offered=self.offers_prompts, recomputed=self._saves_blocks)
        keys, values = key_list(keys), listed("values", values)
        if self._memory.device_pools and (gpu := of_parts(values, self._memory, False, stream)):
            steps = put_parts(self, keys, gpu, options, timeout)
            return all_of(await self._run_steps(steps))
        return await self._put_parts(keys, values, options, timeout)

    async def _put_parts(
        self, keys: list[Any], values: list[Any], options: wire.PutOptions, timeout: Seconds | None
    ) -> list[int]:
        return await self._transfer(ValueBatch(PUT_PARTS, keys, values, options), timeout)

    async def batch_get_into(
        self,
        keys: Iterable[Key],
        targets: Iterable[Any],
        *,
        ranges: Iterable[tuple[int, int | None]] | None = None,
        within: Seconds | None = None,
        timeout: Seconds | None = None,
        stream: Any = None,
    ) -> list[int | None]:
        """See ``Client.batch_get_into``."""
        keys, targets, options = key_list(keys), listed("targets", targets), get_options(within)
        ranges = None if ranges is None else listed("ranges", ranges)
        if self._memory.device_pools and (gpu := of_parts(targets, self._memory, True, stream)):
            return all_of(
                await self._run_steps(get_parts(self, keys, gpu, ranges, options, timeout))
            )
        return await self._transfer(ValueBatch(GET, keys, targets, options, ranges), timeout)

    async def _read_into(
        self,
        keys: list[Any],
        targets: list[Any],
        timeout: Seconds | None,
        options: wire.Get | None = None,
        ranges: list[Any] | None = None,
    ) -> list[int | None]:
        return await self._transfer(ValueBatch(GET, keys, targets, options, ranges), timeout)

    async def _read_new(
        self, keys: list[Any], make: Make, timeout: Seconds | None, options: wire.Get | None
    ) -> list[Any]:
        try:
            return await self._transfer(ValueBatch(GET, keys, make, options), timeout)
        except BatchError as e:
            return e.results

    async def batch_get_range(
        self,
        keys: Iterable[Key],
        ranges: Iterable[tuple[int, int | None]],
        *,
        within: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> list[bytes | None]:
        """See ``Client.batch_get_range``."""
        keys, ranges, options = key_list(keys), listed("ranges", ranges), get_options(within)
        if self._driver.time_slice_is_over():
            await self._driver.let_others_run()
        done = self._direct.read(GET, keys, None, timeout, options, ranges)
        if type(done) is PartialResult and done.coalesced:
            done = await done.coalesced
        if isinstance(done, list):
            return done
        return await self._finish(
            done, self._ops.batch_get_range(keys, ranges, timeout, done, options)
        )

    async def batch_exists(
        self,
        keys: Iterable[Key],
        *,
        prefetch: bool = False,
        within: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> list[bool]:
        """See ``Client.batch_exists``."""
        keys = key_list(keys)
        options = lookup_options(prefetch, within, self._ops.reads, self._refreshes)
        if self._driver.time_slice_is_over():
            await self._driver.let_others_run()
        done = self._direct.read(EXISTS, keys, None, timeout, options)
        if type(done) is PartialResult and done.coalesced:
            done = await done.coalesced
        if isinstance(done, list):
            return done
        return await self._finish(done, self._ops.batch_exists(keys, timeout, done, options))

    async def batch_delete(
        self, keys: Iterable[Key], *, timeout: Seconds | None = None
    ) -> list[bool]:
        """See ``Client.batch_delete``."""
        keys = key_list(keys)
        with self._driver.removing(timeout) as left_s:
            if self._driver.time_slice_is_over():
                await self._driver.let_others_run()
            done = self._direct.change(DELETING, keys, left_s)
            if type(done) is PartialResult and done.coalesced:
                done = await done.coalesced
            if isinstance(done, list):
                return done
            return await self._finish(done, self._ops.batch_delete(keys, left_s, done))

    async def batch_expire(
        self, keys: Iterable[Key], ttl: Seconds | None, *, timeout: Seconds | None = None
    ) -> list[bool]:
        """See ``Client.batch_expire``."""
        keys = key_list(keys)
        with self._driver.removing(timeout) as left_s:
            if self._driver.time_slice_is_over():
                await self._driver.let_others_run()
            done = self._direct.change(expire_options(ttl), keys, left_s)
            if type(done) is PartialResult and done.coalesced:
                done = await done.coalesced
            if isinstance(done, list):
                return done
            return await self._finish(done, self._ops.batch_expire(keys, ttl, left_s, done))

    async def batch_ttl(
        self, keys: Iterable[Key], *, within: Seconds | None = None, timeout: Seconds | None = None
    ) -> list[float | None]:
        """See ``Client.batch_ttl``."""
        keys, limit_ms = key_list(keys), within_ms(within)
        if self._driver.time_slice_is_over():
            await self._driver.let_others_run()
        done = self._direct.ttls(keys, timeout, limit_ms)
        if type(done) is PartialResult and done.coalesced:
            done = await done.coalesced
        if isinstance(done, list):
            return done
        return await self._finish(done, self._ops.batch_ttl(keys, timeout, done, limit_ms))

    async def match_prefix(
        self,
        keys: Sequence[Key],
        *,
        prefetch: bool = False,
        within: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> int:
        """See ``Client.match_prefix``."""
        keys, options = key_list(keys), lookup_options(prefetch, within, self._ops.reads)
        if self._driver.time_slice_is_over():
            await self._driver.let_others_run()
        done = self._direct.read(MATCH, keys, None, timeout, options)
        if type(done) is PartialResult and done.coalesced:
            done = await done.coalesced
        if isinstance(done, list):
            return matched(done)
        return await self._finish(done, self._ops.match_prefix(keys, timeout, done, options))

    async def locate_prefix(
        self, keys: Sequence[Key], *, within: Seconds | None = None, timeout: Seconds | None = None
    ) -> Prefix:
        """See ``Client.locate_prefix``."""
        options = lookup_options(False, within, self._ops.reads)
        return await self._driver.run(self._ops.locate_prefix(keys, timeout, options))

    async def prefetch(
        self, keys: Iterable[Key], *, within: Seconds | None = None, timeout: Seconds | None = None
    ) -> int:
        """See ``Client.prefetch``."""
        return await self._driver.run(self._ops.prefetch(keys, timeout, within))

    async def scan(
        self, prefix: Key = b"", *, page: int = 256, timeout: Seconds | None = None
    ) -> AsyncIterator[tuple[bytes, bytes]]:
        """See ``Client.scan``."""
        async for listing in self._listings(prefix, page, PAGES_LISTED, timeout):
            for keys in fetch_batches(listing, page):
                for key, value in zip(
                    keys, await self.batch_get(keys, timeout=timeout), strict=True
                ):
                    if value is not None:
                        yield key, value

    async def scan_keys(
        self, prefix: Key = b"", *, page: int = 4096, timeout: Seconds | None = None
    ) -> AsyncIterator[tuple[bytes, int]]:
        """See ``Client.scan_keys``."""
        async for keys, sizes in self._listings(prefix, page, 1, timeout):
            for item in zip(keys, sizes, strict=True):
                yield item

    async def _listings(
        self, prefix: Key, page: int, pages: int, timeout: Seconds | None
    ) -> AsyncIterator[Listing]:
        cursor = self._ops.scan_cursor(prefix, page, pages)
        while not cursor.done:
            yield await self._driver.run(self._ops.scan_page(cursor, timeout))

    async def delete_range(self, prefix: Key, *, timeout: Seconds | None = None) -> int:
        """See ``Client.delete_range``."""
        with self._driver.removing(timeout):
            return await self._driver.run(self._ops.delete_range(prefix, timeout))

    async def pin(
        self, keys: Iterable[Key], *, ttl: Seconds = PIN_TTL_S, timeout: Seconds | None = None
    ) -> list[bool]:
        """See ``Client.pin``."""
        keys = key_list(keys)
        if self._driver.time_slice_is_over():
            await self._driver.let_others_run()
        done = self._direct.change(pin_options(ttl), keys, timeout)
        if type(done) is PartialResult and done.coalesced:
            done = await done.coalesced
        if isinstance(done, list):
            return done
        return await self._finish(done, self._ops.pin(keys, ttl, timeout, done))

    async def unpin(self, keys: Iterable[Key], *, timeout: Seconds | None = None) -> list[bool]:
        """See ``Client.unpin``."""
        keys = key_list(keys)
        if self._driver.time_slice_is_over():
            await self._driver.let_others_run()
        done = self._direct.change(UNPINNING, keys, timeout)
        if type(done) is PartialResult and done.coalesced:
            done = await done.coalesced
        if isinstance(done, list):
            return done
        return await self._finish(done, self._ops.unpin(keys, timeout, done))

    async def stats(
        self, *, timeout: Seconds | None = None, nodes: Iterable[str] = ()
    ) -> dict[str, wire.NodeStats]:
        """See ``Client.stats``."""
        return await self._driver.run(self._ops.stats(timeout, nodes))

    async def drain(
        self, node: str, *, draining: bool = True, timeout: Seconds | None = None
    ) -> None:
        """See ``Client.drain``."""
        await self._driver.run(self._ops.drain(node, draining, timeout))

    async def scrub(
        self, nodes: Iterable[str] = (), *, bytes_per_s: int = 0, timeout: Seconds | None = None
    ) -> dict[str, wire.Scrubbed]:
        """See ``Client.scrub``."""
        return await self._driver.run(self._ops.scrub(nodes, bytes_per_s, timeout))
