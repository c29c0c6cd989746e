"""Implements puts and gets of GPU memory, for the blocking client and the asyncio client.

Values are copied directly to and from node memory where possible (``direct_copies.py``), and are
otherwise staged through pinned memory (``staging.py``). So that both clients can share this code,
the steps are generators that yield the result of a client method: the blocking client sends the
result back unchanged, and the asyncio client awaits it first.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Generator, Sequence
from functools import partial
from typing import Any, Final, Protocol, TypeVar

from msgspec.structs import replace

from p2pkv.calls.drivers.fast_path import FastPath
from p2pkv.calls.operations.arguments import check_value_size, encode_ranges, nanoseconds
from p2pkv.calls.operations.batches import NOT_LOCATED
from p2pkv.calls.operations.client_calls import Operations
from p2pkv.calls.operations.routing import ValuePlace
from p2pkv.calls.tensors import gpu_arena, uniform_values
from p2pkv.calls.tensors.device_buffers import DeviceBuffers
from p2pkv.calls.tensors.direct_copies import DeviceValues, Wanted, direct_puts, fetch, is_usable
from p2pkv.calls.tensors.staging import BufferDownloads, Uploads
from p2pkv.calls.tensors.uniform_values import UniformValues
from p2pkv.clock import MILLISECOND_NS, SECOND_NS, Seconds
from p2pkv.errors import BatchError, ClosedClient, InvalidArgument
from p2pkv.protocol.wire import Get, PutOptions
from p2pkv.transport.rdma.remote_memory import LOCATE_MIN

T = TypeVar("T")
Steps = Generator[Any, Any, T]

STAGED: Final = object()
"""A placeholder result for a value that must still be fetched through pinned memory."""

TIMEOUT_MIN_S: Final = 0.001
"""The minimum timeout of a step, even after the deadline, so that it can report a specific error.
"""


class StepClient(Protocol):
    """What the steps need of a client. Each method returns its result, or an awaitable of that."""

    _ops: Operations
    _driver: Any
    _direct: FastPath

    def _put_parts(
        self, keys: list[Any], values: list[Any], options: PutOptions, timeout: Seconds | None
    ) -> Any: ...

    def _read_into(
        self,
        keys: list[Any],
        targets: list[Any],
        timeout: Seconds | None,
        options: Get | None = None,
        ranges: list[Any] | None = None,
    ) -> Any: ...

    def _block(self, call: Callable[..., Any], *arguments: Any) -> Any:
        """Runs a function that may wait for a GPU. It completes even if the call is cancelled."""


class TimeLeft:
    """Tracks one call's remaining timeout across its steps. Raises InvalidArgument if invalid."""

    def __init__(
        self, ops: Operations, timeout: Seconds | None, options: Get | None = None
    ) -> None:
        self._clock, self._timeout, self._options = ops.clock, timeout, options
        self._whole_ns = nanoseconds(
            "timeout", ops.config.timeout_s if timeout is None else timeout
        )
        self._began_ns = ops.clock()
        self._first = True

    def timeout(self) -> Seconds | None:
        """Returns the timeout of the next step. The first step gets the caller's own."""
        first, self._first = self._first, False
        left_ns = self._began_ns + self._whole_ns - self._clock()
        return self._timeout if first else max(TIMEOUT_MIN_S, left_ns / SECOND_NS)

    @property
    def deadline_ns(self) -> int:
        """The deadline for reads: the earlier of the call's timeout and its ``within`` limit."""
        within_ns = self._options.within_ms * MILLISECOND_NS if self._options else self._whole_ns
        return self._began_ns + min(within_ns, self._whole_ns)

    def options(self) -> Get | None:
        """Returns the options of the next step, with what is left of ``within``."""
        if self._options is None:
            return None
        spent_ms = (self._clock() - self._began_ns) // MILLISECOND_NS
        return replace(self._options, within_ms=max(1, self._options.within_ms - spent_ms))


def outcomes(call: Callable[..., Any], *arguments: Any) -> Steps[list[Any]]:
    """Makes a batch call of the client, and returns the result or the error of each key."""
    try:
        results: list[Any] = yield call(*arguments)
    except BatchError as e:
        return e.results
    return results


def reaches_directly(ops: Operations, keys: list[bytes]) -> list[bool]:
    """Returns for each key whether its bytes would go straight to a GPU's registered memory."""
    if not ops.memory.device_pools or ops.verifies_all:
        return [False] * len(keys)
    memory = ops.memory
    by_rdma = len(memory.rdma_device_pools()) == len(memory.device_pools)
    memories = _memories(ops, keys, [by_rdma] * len(keys))
    usable = set(filter(is_usable, set(memories) - {None}))
    return list(map(usable.__contains__, memories))


def reads_directly(ops: Operations, keys: list[bytes]) -> list[bool]:
    """Like ``reaches_directly``, but only for gets.

    A put needs the node's whole memory to be registered with CUDA. A get needs only the range that
    holds its value.
    """
    reached = reaches_directly(ops, keys)
    if all(reached):
        return reached
    places = ops.places(keys)
    ends = {memory: gpu_arena.of(memory).reachable for memory in {p.memory for p in places if p}}
    rows = zip(places, reached, strict=True)
    return [p.offset + p.size <= ends[p.memory] if p else is_reached for p, is_reached in rows]


def _reachable_by_rdma(ops: Operations, buffers: DeviceBuffers) -> list[bool]:
    """Returns for each value whether RDMA NICs reach its pieces on GPUs."""
    pools = ops.memory.rdma_device_pools()
    return buffers.within(pools) if pools else [False] * len(buffers.sizes)


def _memories(ops: Operations, keys: list[bytes], by_rdma: list[bool]) -> list[Any]:
    """Returns the shared memory mapping or RDMA route to each key's primary, or None."""
    memories = ops.memories(keys)
    if not any(by_rdma):
        return memories
    rows = zip(memories, ops.routes(keys), by_rdma, strict=True)
    return [route if memory is None and reachable else memory for memory, route, reachable in rows]


# --- putting


def put(
    client: StepClient,
    keys: list[bytes],
    values: DeviceBuffers | UniformValues,
    options: PutOptions,
    timeout: Callable[[], Seconds | None],
) -> Steps[list[Any]]:
    """Puts values directly, or else staged. Returns each key's stored copy count or error."""
    results: list[Any] = [None] * len(keys)
    try:
        if isinstance(values, UniformValues):
            yield from _put_natively(client, keys, values, options, timeout, results)
            if None not in results:
                return results
            values = values.buffers()
        yield from _put_directly(client, keys, values, options, timeout, results)
        if None in results:
            yield from _put_staged(client, keys, values, options, timeout, results)
    except ClosedClient as e:
        if results.count(None) < len(keys):  # Earlier values were written.
            e.may_have_taken_effect = True
        raise
    return results


# Each of the following functions puts some of the values whose ``results`` are still None.


def _put_natively(
    client: StepClient,
    keys: list[bytes],
    values: UniformValues,
    options: PutOptions,
    timeout: Callable[[], Seconds | None],
    results: list[Any],
) -> Steps[None]:
    """Lets native calls exchange the messages with local nodes, a full message at a time."""
    ops, size = client._ops, values.value_bytes
    memories = ops.router.published.memories() if ops.router.published else ()
    if not (memories and all(map(is_usable, memories))) or len(set(keys)) < len(keys):
        return
    count = max(1, min(ops.limits.batch_keys_max, ops.limits.message_bytes_max // size))
    for first in range(0, len(keys), count):
        some, timeout_s = keys[first : first + count], timeout()
        write = partial(values.write, first)
        done = client._direct.put_from_gpu(some, (size, write), options, timeout_s)
        if done is None:
            return
        if not isinstance(done, list):
            items, done.left = range(first, first + len(some)), ()
            source = DeviceValues(values.buffers(), items, [False] * len(keys))
            rest = ops.batch_put_source(some, source.sizes, source, options, timeout_s, done)
            done = yield from outcomes(client._driver.finish, done, rest)
        results[first : first + count] = done


def _put_directly(
    client: StepClient,
    keys: list[bytes],
    buffers: DeviceBuffers,
    options: PutOptions,
    timeout: Callable[[], Seconds | None],
    results: list[Any],
) -> Steps[None]:
    ops = client._ops
    by_rdma = _reachable_by_rdma(ops, buffers)
    direct = direct_puts(buffers, keys, _memories(ops, keys, by_rdma))
    if direct := [i for i in direct if results[i] is None]:
        source, names = DeviceValues(buffers, direct, by_rdma), [keys[i] for i in direct]
        operation = ops.batch_put_source(names, source.sizes, source, options, timeout())
        copies = yield from outcomes(client._driver.run, operation)
        for i, result in zip(direct, copies, strict=True):
            results[i] = result


def _put_staged(
    client: StepClient,
    keys: list[bytes],
    buffers: DeviceBuffers,
    options: PutOptions,
    timeout: Callable[[], Seconds | None],
    results: list[Any],
) -> Steps[None]:
    ops, left = client._ops, [i for i, result in enumerate(results) if result is None]
    uploads = Uploads(buffers, left, ops.memory.rdma_register)
    try:
        while (group := (yield client._block(uploads.next))) is not None:
            items, values = group
            names = ops.given_keys([keys[i] for i in items])
            copies = yield from outcomes(client._put_parts, names, values, options, timeout())
            for i, result in zip(items, copies, strict=True):
                results[i] = result
    except BaseException:
        uploads.abandon()
        raise


def put_parts(
    client: StepClient,
    keys: list[Any],
    buffers: DeviceBuffers,
    options: PutOptions,
    timeout: Seconds | None,
) -> Steps[list[Any]]:
    """Checks the arguments of ``batch_put_from``, and returns its steps."""
    ops = client._ops
    encoded = ops.stored_keys(keys)
    if len(buffers.sizes) != len(keys):
        raise InvalidArgument(f"values: {len(buffers.sizes)} for {len(keys)} keys")
    check_value_size(max(buffers.sizes), ops.limits)
    values = uniform_values.of_buffers(buffers) or buffers
    return put(client, encoded, values, options, TimeLeft(ops, timeout).timeout)


# --- getting

Span = tuple[int, int]
"""The (offset, length) of the part of a value to read. A length of -1 reads to the end."""


def get_directly(
    client: StepClient,
    keys: list[bytes],
    places: Sequence[ValuePlace | None],
    buffers: DeviceBuffers,
    time: TimeLeft,
    spans: Sequence[Span] | None = None,
    exact: bool = False,
    skipped: Container[int] = (),
) -> Steps[list[Any]]:
    """Copies local values, found at ``places``, by DMA, and remote values by GPUDirect RDMA.

    Returns for each key the bytes copied, None for a miss, an error, or STAGED if the caller must
    fetch it through pinned memory. That includes a value that is too large for its target, too
    short for its span or, with ``exact``, not exactly its target's size. No node is asked for the
    keys at the indices ``skipped``.
    """
    ops = client._ops
    results: list[Any] = [STAGED] * len(keys)
    found: dict[int, Any] = {i: place for i, place in enumerate(places) if place}
    if len(found) < len(keys) and any(by_rdma := _reachable_by_rdma(ops, buffers)):
        rows = zip(ops.routes(keys), by_rdma, buffers.sizes, strict=True)
        remote = []
        for i, (route, reachable, size) in enumerate(rows):
            if i in found or i in buffers.on_host or i in skipped:
                continue
            if route and reachable and size >= LOCATE_MIN:
                remote.append(i)
        if remote:
            locate = ops.batch_locate([keys[i] for i in remote], time.timeout(), time.options())
            for i, result in zip(remote, (yield client._driver.run(locate)), strict=True):
                if isinstance(result, ValuePlace):
                    found[i] = result
                elif result is not NOT_LOCATED:
                    results[i] = result
    wanted: dict[int, Wanted] = {}
    for i, place in found.items():
        if i not in buffers.on_host and not (exact and place.size != buffers.sizes[i]):
            start, size = spans[i] if spans else (0, -1)
            size = place.size - start if size < 0 else size
            if 0 < size <= min(buffers.sizes[i], place.size - start):
                wanted[i] = i, place, start, size
    if wanted:
        some = list(wanted.values())
        for i in (yield client._block(fetch, buffers, keys, some, time.deadline_ns)):
            results[i] = wanted[i][3]
    return results


def _get_uniform(
    client: StepClient, keys: list[bytes], values: UniformValues, time: TimeLeft
) -> Steps[list[Any]]:
    """Works like ``get_directly``, to which it leaves what is not local or has another size."""
    ops = client._ops
    if not (left := (yield client._block(values.read, ops, keys))):
        return [values.size] * len(keys)
    places: list[ValuePlace | None] = [None] * len(keys)
    for i, place in zip(left, ops.places([keys[i] for i in left]), strict=True):
        places[i] = place
    done = set(range(len(keys))).difference(left)
    rest = yield from get_directly(client, keys, places, values.buffers(), time, skipped=done)
    return [values.size if i in done else result for i, result in enumerate(rest)]


def get_parts(
    client: StepClient,
    keys: list[Any],
    buffers: DeviceBuffers,
    ranges: list[Any] | None,
    options: Get | None,
    timeout: Seconds | None,
) -> Steps[list[Any]]:
    """Does ``batch_get_into``, and returns the bytes copied, None or the error for each key."""
    ops = client._ops
    keys, time = ops.stored_keys(keys), TimeLeft(ops, timeout, options)
    if len(buffers.sizes) != len(keys):
        raise InvalidArgument(f"buffers: {len(buffers.sizes)} for {len(keys)} keys")
    spans = None if ranges is None else list(zip(*encode_ranges(ranges, len(keys)), strict=True))
    if spans is None and (values := uniform_values.of_buffers(buffers)):
        results = yield from _get_uniform(client, keys, values, time)
    else:
        results = yield from get_directly(client, keys, ops.places(keys), buffers, time, spans)
    if not (left := [i for i, result in enumerate(results) if result is STAGED]):
        return results
    downloads = BufferDownloads(buffers, left, ops.limits.value_bytes_max, ops.memory.rdma_register)
    try:
        for part in downloads.groups:
            items = left[part]
            targets = yield client._block(downloads.targets, part)
            some = ranges and [ranges[i] for i in items]
            names = ops.given_keys([keys[i] for i in items])
            sizes = yield from outcomes(
                client._read_into, names, targets, time.timeout(), time.options(), some
            )
            yield client._block(downloads.land, items, targets, sizes)
            for i, size in zip(items, sizes, strict=True):
                results[i] = size
        yield client._block(downloads.finish)
    except BaseException:
        downloads.abandon()
        raise
    return results
