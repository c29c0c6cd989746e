"""Putting and getting tensors: the calls of both clients.

A tensor is stored as a small header and its elements, packed in the order in which they lie in
memory (see ``header``, ``layouts``). Host tensors are gathered from where they are and
scattered to where they shall be; those of GPUs go straight from and to the memory of nodes on this
host (``direct_copies``), or else through pinned memory (``staging``).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any, TypeVar

from p2pkv.drivers.async_driver import AsyncDriver
from p2pkv.drivers.blocking_driver import SocketDriver
from p2pkv.errors import BatchError, InvalidArgument, P2PKVError, TooLarge
from p2pkv.operations.arguments import Key, encode_keys, pairs_of
from p2pkv.operations.calls import Operations
from p2pkv.operations.outcomes import all_of, name_of, only
from p2pkv.protocol.requests import Operation
from p2pkv.protocol.scatter_gather import Parts
from p2pkv.protocol.wire import PutOptions
from p2pkv.tensors import arrays
from p2pkv.tensors.arrays import HOST, TensorMemory
from p2pkv.tensors.direct_copies import STAGED, DeviceValues, DirectGets, direct_puts
from p2pkv.tensors.header import TensorHeader, decode
from p2pkv.tensors.staging import Downloads, OutgoingTensor, Uploads, check_same

T = TypeVar("T")


class WantedTensors:
    """Describes where a get puts its tensors: into ``outs``, or into new ones on a device.

    Raises InvalidArgument for arguments that do not fit together, and ConfigError for a framework
    that is missing.
    """

    def __init__(
        self,
        count: int,
        outs: Sequence[Any] | None,
        device: Any,
        like: Any,
        framework: str | None,
    ) -> None:
        self.outs = outs
        self.memories: list[TensorMemory] = []
        if outs is None:
            self.framework, self.device = arrays.place_of(device, like, framework)
            arrays.imported(self.framework)
            return
        if device is not None or like is not None or framework is not None:
            raise InvalidArgument("out: is given, so device, like and framework must not be")
        if len(outs) != count:
            raise InvalidArgument(f"outs: {len(outs)} for {count} keys")
        self.memories = [arrays.memory_of(out, writing=True) for out in outs]
        devices = {memory.device for memory in self.memories if memory.layout.nbytes}
        if len(devices) > 1:
            raise InvalidArgument("outs: must all be on the host, or all on one GPU")
        self.framework, self.device = "numpy", devices.pop() if devices else HOST

    def caller(self) -> arrays.Caller:
        """Returns the caller's streams. Call it before awaiting: other tasks enter their own."""
        made_by = map(arrays.framework_of, () if self.outs is None else self.outs)
        return arrays.Caller({self.framework, *made_by}, self.device)


class _HostGets:
    """A get of tensors into host memory.

    Values go straight into those outs whose runs can be filled: the client reads ``keys`` into
    ``targets``. ``finish`` then fetches each other value whole.
    """

    def __init__(
        self, ops: Operations, keys: list[bytes], wanted: WantedTensors, timeout: float | None
    ) -> None:
        self._ops, self._all_keys, self._wanted, self._timeout = ops, keys, wanted, timeout
        self._began = ops.clock()
        self._items: list[int] = []
        self._headers: list[bytes] = []
        self.keys: list[bytes] = []
        self.targets: list[tuple[Any, ...]] = []
        for i, memory in enumerate(wanted.memories):
            if (runs := arrays.host_runs(memory)) is not None:
                header = memory.header.encode()
                self._items.append(i)
                self._headers.append(header)
                self.keys.append(keys[i])
                self.targets.append((bytearray(len(header)), *runs))

    def finish(self, sizes: list[Any]) -> Operation[list[Any]]:
        """Takes the outcomes of reading ``keys``. Returns a tensor, None or an exception for each
        key of the call."""
        ops, keys, wanted = self._ops, self._all_keys, self._wanted
        results: list[Any] = [_FETCH_WHOLE] * len(keys)
        outs = wanted.outs or ()
        read = zip(self._items, sizes, self.targets, self._headers, strict=True)
        for i, size, target, header in read:
            if size is None or (isinstance(size, P2PKVError) and not isinstance(size, TooLarge)):
                results[i] = size
            elif target[0] == header and size == len(header) + wanted.memories[i].layout.nbytes:
                results[i] = outs[i]
        rest = [i for i, result in enumerate(results) if result is _FETCH_WHOLE]
        if not rest:
            return results
        left = _left(ops, self._began, self._timeout) if sizes else self._timeout
        get = ops.batch_get_fresh([keys[i] for i in rest], arrays.fresh_bytes, left)
        for i, view in zip(rest, (yield from _outcomes(get)), strict=True):
            if wanted.outs is None:
                results[i] = _made(wanted.framework, name_of(keys[i]), view)
            else:
                results[i] = _assigned(name_of(keys[i]), view, wanted.memories[i], outs[i])
        return results


_FETCH_WHOLE = object()
"""Marks a value that has no out, has a scattered one, or is laid out differently from its out."""


def _made(framework: str, name: str, view: Any) -> Any:
    if not isinstance(view, memoryview):
        return view
    try:
        header, data = _taken_apart(name, view)
        return arrays.host_array(framework, header, data)
    except P2PKVError as e:
        return e


def _assigned(name: str, view: Any, memory: TensorMemory, out: Any) -> Any:
    if not isinstance(view, memoryview):
        return view
    try:
        header, data = _taken_apart(name, view)
        check_same(name, header, memory)
        stored = arrays.over(header, data)
    except P2PKVError as e:
        return e
    arrays.assign(memory, stored)
    return out


def _taken_apart(name: str, view: memoryview) -> tuple[TensorHeader, memoryview]:
    header = decode(view, len(view), name)
    return header, view[len(view) - header.layout.nbytes :]


def _outcomes(operation: Operation[list[Any]]) -> Operation[list[Any]]:
    try:
        return (yield from operation)
    except BatchError as e:
        return e.results


def _left(ops: Operations, begin: int, timeout: float | None) -> float:
    whole = ops.config.timeout_s if timeout is None else timeout
    return max(0.001, whole - (ops.clock() - begin) / 1e9)


class _Puts:
    """A put of tensors. It knows which go straight to their owners, and the result of each."""

    def __init__(self, ops: Operations, keys: list[bytes], tensors: Sequence[Any]) -> None:
        self._ops = ops
        self._keys = keys
        self._tensors = [OutgoingTensor(tensor, ops.limits) for tensor in tensors]
        self.direct: list[int] = []
        if any(tensor.staged_bytes for tensor in self._tensors):
            bound = ops.limits.message_bytes_max
            self.direct = direct_puts(self._tensors, keys, ops.memories(keys), bound)
        self.staged = sorted(set(range(len(keys))).difference(self.direct))
        self.uploads = Uploads([self._tensors[i] for i in self.staged])
        self.results: list[Any] = [None] * len(keys)

    def put_direct(self, options: PutOptions, timeout: float | None) -> Operation[list[Any]]:
        tensors = [self._tensors[i] for i in self.direct]
        sizes, source = [tensor.staged_bytes for tensor in tensors], DeviceValues(tensors)
        keys = self.keys_of(self.direct)
        results = yield from _outcomes(
            self._ops.batch_put_source(keys, sizes, source, options, timeout)
        )
        if source.failures:  # the deadline came before the next attempt, which would have raised it
            raise source.failures[0]
        return results

    def keys_of(self, items: list[int]) -> list[bytes]:
        return [self._keys[i] for i in items]

    def take(self, items: list[int], results: list[Any]) -> None:
        for i, result in zip(items, results, strict=True):
            self.results[i] = result


class _Gets:
    """A get of tensors into a GPU. Values are copied straight from an arena where possible."""

    def __init__(self, ops: Operations, keys: list[bytes], wanted: WantedTensors) -> None:
        self._keys = keys
        self._wanted = wanted
        self.results: list[Any] = [STAGED] * len(keys)
        places = ops.places(keys)
        outs, memories = wanted.outs, wanted.memories
        self.direct: DirectGets | None = None
        if any(places):
            self.direct = DirectGets(keys, places, outs, memories, wanted.framework, wanted.device)

    def rest(self) -> tuple[list[int], list[bytes], Downloads]:
        """Returns the positions and the keys of the values left to stage, and their downloads."""
        wanted = self._wanted
        left = [i for i, result in enumerate(self.results) if result is STAGED]
        outs = None if wanted.outs is None else [wanted.outs[i] for i in left]
        downloads = Downloads(len(left), outs, wanted.framework, wanted.device)
        return left, [self._keys[i] for i in left], downloads

    def take(self, items: list[int], results: list[Any]) -> None:
        for i, result in zip(items, results, strict=True):
            self.results[i] = result


class TensorCalls:
    """The tensor calls of the blocking client."""

    _ops: Operations
    _driver: SocketDriver

    def _put_parts(
        self, keys: list[Any], values: list[Any], options: PutOptions, timeout: float | None
    ) -> list[int]:
        """The client implements this as the body of ``batch_put_from``."""
        raise NotImplementedError

    def _read_into(
        self, keys: list[Any], targets: list[Any], timeout: float | None
    ) -> list[int | None]:
        """The client implements this as the body of ``batch_get_into``."""
        raise NotImplementedError

    def put_tensor(self, key: Key, tensor: Any, *, if_absent: bool = False,
                   write_once: bool = False, soft_pin: bool = False, hard_pin: bool = False,
                   ttl: float | None = None, batch: bool = False, cost: float | None = None,
                   timeout: float | None = None) -> int:  # fmt: skip
        """``put`` of a tensor with its dtype, shape and strides. Returns the copies; 0: not stored.

        Of numpy, torch, cupy, or anything with DLPack or an array interface; on the host or on a
        GPU, contiguous or not. A GPU's tensor is read after what is under way on its stream.
        Raises InvalidArgument for a tensor that cannot be stored (one that requires grad: give
        ``tensor.detach()``), DeviceError.
        """
        options = self._ops.put_options(
            if_absent, write_once, soft_pin, hard_pin, ttl, 0, batch, cost
        )
        return int(only(self._put_tensors([key], [tensor], options, timeout)))

    def batch_put_tensor(self, items: Mapping[Any, Any] | Iterable[tuple[Any, Any]], *,
                         if_absent: bool = False, write_once: bool = False, soft_pin: bool = False,
                         hard_pin: bool = False, ttl: float | None = None, batch: bool = False,
                         cost: float | None = None,
                         timeout: float | None = None) -> list[int]:  # fmt: skip
        """``put_tensor`` of many (a mapping, or pairs). Returns the copies of each, in order.

        Tensors of GPUs that go through pinned memory go in groups of 32 MiB, and ``timeout`` is
        that of each group.
        """
        options = self._ops.put_options(
            if_absent, write_once, soft_pin, hard_pin, ttl, 0, batch, cost
        )
        keys, tensors = pairs_of(items)
        return all_of(self._put_tensors(keys, tensors, options, timeout))

    def _put_tensors(
        self, keys: list[Any], tensors: list[Any], options: PutOptions, timeout: float | None
    ) -> list[Any]:
        encoded = encode_keys(keys, self._ops.limits)
        puts = _Puts(self._ops, encoded, tensors)
        if puts.direct:
            puts.take(puts.direct, self._driver.run(puts.put_direct(options, timeout)))
        try:
            while (group := puts.uploads.next()) is not None:
                items, values = puts.staged[group[0]], group[1]
                try:
                    copies = self._put_parts(puts.keys_of(items), values, options, timeout)
                except BatchError as e:
                    copies = e.results
                puts.take(items, copies)
        except BaseException:
            puts.uploads.abandon()
            raise
        return puts.results

    def get_tensor(self, key: Key, *, out: Any = None, device: Any = None, like: Any = None,
                   framework: str | None = None, timeout: float | None = None) -> Any:  # fmt: skip
        """The tensor, or None if the key is not there.

        ``out``: the tensor into which it goes, and which is returned; contiguous or not. Else a new
        one is made, with the strides it was put with, by ``framework`` ("numpy", the default,
        "torch" or "cupy") on ``device`` ("cpu", "cuda:1", a number, or "cuda" for the framework's
        current GPU); or as ``like`` is. It has arrived when the call returns. Raises TensorMismatch
        if ``out`` has another dtype or shape (it may have been written to then), or if the value is
        no tensor; CorruptValue, ConfigError for a framework that is missing, DeviceError.
        """
        outs = None if out is None else [out]
        return only(self._get_tensors([key], outs, device, like, framework, timeout))

    def batch_get_tensor(self, keys: Iterable[Key], *, outs: Sequence[Any] | None = None,
                         device: Any = None, like: Any = None, framework: str | None = None,
                         timeout: float | None = None) -> list[Any]:  # fmt: skip
        """``get_tensor`` of many: one of ``outs`` for each key, or all made in the same way.

        Tensors of GPUs that go through pinned memory come in groups of 32 MiB, and ``timeout`` is
        that of each group.
        """
        return all_of(self._get_tensors(keys, outs, device, like, framework, timeout))

    def _get_tensors(
        self,
        keys: Iterable[Key],
        outs: Sequence[Any] | None,
        device: Any,
        like: Any,
        framework: str | None,
        timeout: float | None,
    ) -> list[Any]:
        encoded = encode_keys(keys, self._ops.limits)
        wanted = WantedTensors(len(encoded), outs, device, like, framework)
        if wanted.device == HOST:
            host = _HostGets(self._ops, encoded, wanted, timeout)
            try:
                sizes = self._read_into(host.keys, host.targets, timeout) if host.keys else []
            except BatchError as e:
                sizes = e.results
            return self._driver.run(host.finish(sizes))
        gets = _Gets(self._ops, encoded, wanted)
        if gets.direct is not None:
            gets.results = gets.direct.run()
        left, names, downloads = gets.rest()
        try:
            for part in downloads.groups:
                downloads.begin()
                get = self._ops.batch_get_fresh(names[part], downloads.make, timeout)
                values = self._driver.run(_outcomes(get))
                landed = downloads.land(part, [name_of(k) for k in names[part]], values)
                gets.take(left[part], landed)
            downloads.finish()
        except BaseException:
            downloads.abandon()
            raise
        return gets.results


async def _to_the_end(call: Callable[..., T], *arguments: Any) -> T:
    """Runs a function on a thread and returns its result.

    It waits for the thread even if it is cancelled, because the function uses the caller's memory.
    """
    # Not a task, which would be among those of a program that cancels all.
    in_context = partial(copy_context().run, call, *arguments)
    running = asyncio.get_running_loop().run_in_executor(None, in_context)
    try:
        return await asyncio.shield(running)
    except asyncio.CancelledError:
        while not running.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait([running])
        raise


async def _next(uploads: Uploads) -> tuple[slice, list[Parts]] | None:
    return await _to_the_end(uploads.next) if uploads.on_device else uploads.next()


class AsyncTensorCalls:
    """The tensor calls of the asyncio client. Work that waits for a GPU runs on a thread."""

    _ops: Operations
    _driver: AsyncDriver

    async def _put_parts(
        self, keys: list[Any], values: list[Any], options: PutOptions, timeout: float | None
    ) -> list[int]:
        """The client implements this as the body of ``batch_put_from``."""
        raise NotImplementedError

    async def _read_into(
        self, keys: list[Any], targets: list[Any], timeout: float | None
    ) -> list[int | None]:
        """The client implements this as the body of ``batch_get_into``."""
        raise NotImplementedError

    async def put_tensor(self, key: Key, tensor: Any, *, if_absent: bool = False,
                         write_once: bool = False, soft_pin: bool = False, hard_pin: bool = False,
                         ttl: float | None = None, batch: bool = False, cost: float | None = None,
                         timeout: float | None = None) -> int:  # fmt: skip
        """See ``Client.put_tensor``."""
        options = self._ops.put_options(
            if_absent, write_once, soft_pin, hard_pin, ttl, 0, batch, cost
        )
        return int(only(await self._put_tensors([key], [tensor], options, timeout)))

    async def batch_put_tensor(self, items: Mapping[Any, Any] | Iterable[tuple[Any, Any]], *,
                               if_absent: bool = False, write_once: bool = False,
                               soft_pin: bool = False, hard_pin: bool = False,
                               ttl: float | None = None, batch: bool = False,
                               cost: float | None = None,
                               timeout: float | None = None) -> list[int]:  # fmt: skip
        """See ``Client.batch_put_tensor``."""
        options = self._ops.put_options(
            if_absent, write_once, soft_pin, hard_pin, ttl, 0, batch, cost
        )
        keys, tensors = pairs_of(items)
        return all_of(await self._put_tensors(keys, tensors, options, timeout))

    async def _put_tensors(
        self, keys: list[Any], tensors: list[Any], options: PutOptions, timeout: float | None
    ) -> list[Any]:
        encoded = encode_keys(keys, self._ops.limits)
        puts = _Puts(self._ops, encoded, tensors)
        if puts.direct:
            puts.take(puts.direct, await self._driver.run(puts.put_direct(options, timeout)))
        try:
            while (group := await _next(puts.uploads)) is not None:
                items, values = puts.staged[group[0]], group[1]
                try:
                    copies = await self._put_parts(puts.keys_of(items), values, options, timeout)
                except BatchError as e:
                    copies = e.results
                puts.take(items, copies)
        except BaseException:
            puts.uploads.abandon()
            raise
        return puts.results

    async def get_tensor(self, key: Key, *, out: Any = None, device: Any = None, like: Any = None,
                         framework: str | None = None,
                         timeout: float | None = None) -> Any:  # fmt: skip
        """See ``Client.get_tensor``."""
        outs = None if out is None else [out]
        return only(await self._get_tensors([key], outs, device, like, framework, timeout))

    async def batch_get_tensor(self, keys: Iterable[Key], *, outs: Sequence[Any] | None = None,
                               device: Any = None, like: Any = None, framework: str | None = None,
                               timeout: float | None = None) -> list[Any]:  # fmt: skip
        """See ``Client.batch_get_tensor``."""
        return all_of(await self._get_tensors(keys, outs, device, like, framework, timeout))

    async def _get_tensors(
        self,
        keys: Iterable[Key],
        outs: Sequence[Any] | None,
        device: Any,
        like: Any,
        framework: str | None,
        timeout: float | None,
    ) -> list[Any]:
        encoded = encode_keys(keys, self._ops.limits)
        wanted = WantedTensors(len(encoded), outs, device, like, framework)
        if wanted.device == HOST:
            host = _HostGets(self._ops, encoded, wanted, timeout)
            try:
                sizes = await self._read_into(host.keys, host.targets, timeout) if host.keys else []
            except BatchError as e:
                sizes = e.results
            return await self._driver.run(host.finish(sizes))
        gets = _Gets(self._ops, encoded, wanted)
        caller = wanted.caller()
        if gets.direct is not None:
            gets.results = await _to_the_end(caller.run, gets.direct.run)
        left, names, downloads = caller.run(gets.rest)
        try:
            for part in downloads.groups:
                await _to_the_end(downloads.begin)
                get = self._ops.batch_get_fresh(names[part], downloads.make, timeout)
                values = await self._driver.run(_outcomes(get))
                named = [name_of(k) for k in names[part]]
                landed = await _to_the_end(caller.run, downloads.land, part, named, values)
                gets.take(left[part], landed)
            await _to_the_end(downloads.finish)
        except BaseException:
            downloads.abandon()
            raise
        return gets.results
