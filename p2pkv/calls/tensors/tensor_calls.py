"""The tensor API of the blocking client and the asyncio client.

A tensor is stored as a small header and its elements, packed in memory order (see ``header.py`` and
``layouts.py``). Tensors in host memory use the same native calls as plain bytes
(``host_values.py``). GPU tensors are transferred like any other GPU memory (``device_calls.py``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from operator import call
from typing import Any, TypeVar

from p2pkv.calls.drivers.async_driver import AsyncDriver
from p2pkv.calls.drivers.blocking_driver import SocketDriver
from p2pkv.calls.drivers.fast_path import FastPath
from p2pkv.calls.operations.arguments import (
    Key,
    check_value_size,
    encode_parts,
    get_options,
    key_list,
    listed,
    pairs_of,
    put_options,
)
from p2pkv.calls.operations.batches import Make
from p2pkv.calls.operations.client_calls import Operations
from p2pkv.calls.operations.outcomes import all_of, name_of, only
from p2pkv.calls.operations.routing import ValuePlace
from p2pkv.calls.tensors import arrays, device_buffers, device_calls, uniform_values
from p2pkv.calls.tensors.arrays import HOST, TensorMemory, fresh_bytes
from p2pkv.calls.tensors.device_calls import STAGED, StepClient, Steps, TimeLeft, outcomes
from p2pkv.calls.tensors.header import HEADER_BYTES_MAX, decode
from p2pkv.calls.tensors.host_values import (
    Target,
    copy_into,
    gathered,
    plain_targets,
    target_of,
    tensor_of,
    value_of,
)
from p2pkv.calls.tensors.staging import TensorDownloads, scattered
from p2pkv.calls.tensors.uniform_values import UniformValues
from p2pkv.clock import Seconds
from p2pkv.errors import BatchError, InvalidArgument, P2PKVError, TooLarge
from p2pkv.host.thread_jobs import to_the_end
from p2pkv.protocol.wire import Get, PutOptions

T = TypeVar("T")

OFF_LOOP_MIN = 256 << 10
"""The asyncio client moves strided copies of this size to a thread. They take ten times as long as
contiguous ones, which have a higher threshold (``calls/drivers/transfers.py``)."""


class WantedTensors:
    """Describes where a get puts its tensors: into ``outs``, or into new ones on a device.

    Raises InvalidArgument for arguments that do not fit together, and ConfigError for a framework
    that is missing.
    """

    def __init__(
        self,
        count: int,
        outs: Iterable[Any] | None,
        device: Any,
        like: Any,
        framework: str | None,
    ) -> None:
        self.outs: list[Any] | None = None
        self.memories: list[TensorMemory | None] = []
        """The memory of each of ``outs``, or None for one that is in ``plain``."""
        self.plain: list[Target | None] = []
        if outs is None:
            self.framework, self.device = arrays.place_of(device, like, framework)
            arrays.imported(self.framework)
            return
        if device is not None or like is not None or framework is not None:
            raise InvalidArgument("out: cannot be combined with device, like or framework")
        given = outs
        if not isinstance(outs, list):
            if getattr(outs, "ndim", None) == 0:
                raise InvalidArgument("outs: must be a sequence, not a tensor without dimensions")
            outs = listed("outs", outs)
        self.outs = outs
        if len(outs) != count:
            raise InvalidArgument(f"outs: {len(outs)} for {count} keys")
        self.plain = plain_targets(given, outs)
        rows = zip(outs, self.plain, strict=True)
        self.memories = [
            None if plain else arrays.memory_of(out, writing=True) for out, plain in rows
        ]
        devices = {memory.device for memory in self.memories if memory and memory.layout.nbytes}
        if any(self.plain):
            devices.add(HOST)
        if len(devices) > 1:
            raise InvalidArgument("outs: must all be on the host, or all on one GPU")
        self.framework, self.device = "numpy", devices.pop() if devices else HOST

    def caller(self) -> arrays.Caller:
        """Captures the caller's current streams.

        Call this before the first await, since other asyncio tasks may switch the thread's stream.
        """
        made_by = map(arrays.framework_of, () if self.outs is None else self.outs)
        return arrays.Caller({self.framework, *made_by}, self.device)


def _host_framework(outs: Any, device: Any, like: Any, framework: str | None) -> str:
    """Returns the framework if a get must create new host tensors, and otherwise ""."""
    if outs is not None:
        return ""
    if device is None and like is None:
        if framework is None or framework == "numpy":
            arrays.numpy()
            return "numpy"
        if framework == "torch":
            arrays.imported(framework)
            return framework
    wanted = WantedTensors(0, None, device, like, framework)
    return wanted.framework if wanted.device == HOST else ""


def _get_into_host(
    client: TensorCalls | AsyncTensorCalls, keys: list[bytes], wanted: WantedTensors, time: TimeLeft
) -> Steps[list[Any]]:
    """Reads values into the host tensors ``wanted.outs``. Returns each tensor, None or error.

    If a target is too scattered, or its layout differs from the stored layout, the value is fetched
    into a temporary buffer and then copied.
    """
    outs, memories, near = wanted.outs or (), wanted.memories, client._ops.router.near
    # Only a value in private memory may enter the near cache.
    size_min = near.bytes_max if near else 0
    targets = {
        i: target
        for i, (plain, memory) in enumerate(zip(wanted.plain, memories, strict=True))
        if (target := plain or (memory and target_of(memory))) and target[1] > size_min
    }
    results = {}
    if targets:
        some = keys if len(targets) == len(keys) else [keys[i] for i in targets]
        buffers = [(bytearray(len(header)), *runs) for header, _, runs in targets.values()]
        sizes = yield from outcomes(
            client._read_into, some, buffers, time.timeout(), time.options()
        )
        for (i, target), buffer, size in zip(targets.items(), buffers, sizes, strict=True):
            if size == target[1] and buffer[0] == target[0]:
                results[i] = outs[i]
            elif size is None or (isinstance(size, P2PKVError) and not isinstance(size, TooLarge)):
                results[i] = size
    if len(results) == len(keys):
        return list(results.values())
    rest = [i for i in range(len(keys)) if i not in results]
    some = [keys[i] for i in rest]
    values = yield client._read_new(some, fresh_bytes, time.timeout(), time.options())
    copies = map(copy_into, [outs[i] for i in rest], [memories[i] for i in rest], some, values)
    size = sum(len(value) for value in values if type(value) is memoryview)
    results.update(zip(rest, (yield from _copying(client, size, list, copies)), strict=True))
    return [results[i] for i in range(len(keys))]


def _copying(client: StepClient, size: int, copy: Callable[[Any], T], argument: Any) -> Steps[T]:
    """Runs a function that copies this many bytes, and keeps a long copy off the event loop."""
    return (yield client._block(copy, argument)) if size >= OFF_LOOP_MIN else copy(argument)


def _put_tensors(
    client: StepClient,
    keys: list[Any],
    values: list[Any],
    options: PutOptions,
    timeout: Seconds | None,
) -> Steps[list[Any]]:
    """Puts tensors that ``value_of`` has prepared. Returns each key's copy count or error."""
    if to_gather := [value for value in values if type(value) is TensorMemory]:
        size = sum(memory.layout.nbytes for memory in to_gather)
        values = yield from _copying(client, size, gathered, values)
    if all(type(value) is list for value in values):
        return (yield from outcomes(client._put_parts, keys, values, options, timeout))
    ops = client._ops
    stored = ops.stored_keys(keys)
    on_host = {
        i: encode_parts(value, ops.limits, ops.memory)
        for i, value in enumerate(values)
        if type(value) is list
    }
    buffers = device_buffers.of_tensors([None if isinstance(v, list) else v for v in values])
    buffers.on_host.update(on_host)
    return (yield from device_calls.put(client, stored, buffers, options, lambda: timeout))


def _get_tensors(
    client: TensorCalls | AsyncTensorCalls,
    keys: list[bytes],
    wanted: WantedTensors,
    timeout: Seconds | None,
    options: Get | None,
    as_caller: Callable[..., Any] = call,
) -> Steps[list[Any]]:
    """Gets tensors, directly where possible and otherwise through pinned staging buffers.

    ``as_caller`` runs a function with the calling thread's streams (see ``arrays.Caller``).
    """
    ops = client._ops
    time = TimeLeft(ops, timeout, options)
    if wanted.device == HOST:
        return (yield from _get_into_host(client, ops.given_keys(keys), wanted, time))
    results = yield from _get_directly(client, keys, wanted, time, as_caller)
    left = [i for i, result in enumerate(results) if result is STAGED]
    outs = None if wanted.outs is None else [wanted.outs[i] for i in left]
    downloads = as_caller(
        TensorDownloads, len(left), outs, wanted.framework, wanted.device, ops.memory.rdma_register
    )
    try:
        for part in downloads.groups:
            names = [keys[i] for i in left[part]]
            yield client._block(downloads.begin)
            get = ops.batch_get_fresh(names, downloads.make, timeout, None, time.options())
            values = yield from outcomes(client._driver.run, get)
            named = list(map(name_of, names))
            landed = yield client._block(as_caller, downloads.land, part, named, values)
            for i, result in zip(left[part], landed, strict=True):
                results[i] = result
        yield client._block(downloads.finish)
    except BaseException:
        downloads.abandon()
        raise
    return results


def _get_directly(
    client: StepClient,
    keys: list[bytes],
    wanted: WantedTensors,
    time: TimeLeft,
    as_caller: Callable[..., Any],
) -> Steps[list[Any]]:
    """Gets GPU tensors by DMA or RDMA.

    Each key's result is the tensor, None for a miss, an error, or STAGED if the value must still be
    fetched through pinned memory.
    """
    places, outs = client._ops.places(keys), wanted.outs
    memories: Sequence[TensorMemory | None] = wanted.memories
    if not (any(places) or (outs and client._ops.memory.device_pools)):
        return [STAGED] * len(keys)
    if outs is None:
        outs, memories = yield client._block(as_caller, _made_for, keys, places, wanted)
    targets = [
        (memoryview(bytearray(len(memory.header.encode()))), memory)
        if memory and memory.layout.nbytes and not scattered(memory)
        else None
        for memory in memories
    ]
    buffers = device_buffers.of_tensors(targets)
    results = yield from device_calls.get_directly(client, keys, places, buffers, time, exact=True)
    for i, target in enumerate(targets):
        if target and isinstance(results[i], int):
            results[i] = outs[i] if target[0] == target[1].header.encode() else STAGED
    return results


def _made_for(
    keys: list[bytes], places: Sequence[ValuePlace | None], wanted: WantedTensors
) -> tuple[list[Any], list[TensorMemory | None]]:
    """Allocates a GPU tensor for each local value, using the header in the node's memory.

    Returns the tensors and their ``TensorMemory``. Both are None for remote values and after
    errors; the staged path handles those keys.
    """
    tensors: list[Any] = [None] * len(keys)
    for i, place in enumerate(places):
        if place is None:
            continue
        memory, offset, size, _ = place
        start = bytes(memory.view[offset : offset + min(size, HEADER_BYTES_MAX)])
        if memory.unchanged(keys[i], *place[1:]):
            with suppress(P2PKVError):
                header = decode(start, size, name_of(keys[i]))
                if header.layout.nbytes:
                    tensors[i] = arrays.device_array(wanted.framework, header, wanted.device)
    return tensors, [None if tensor is None else arrays.memory_of(tensor) for tensor in tensors]


class TensorCalls:
    """The tensor calls of the blocking client."""

    _ops: Operations
    _driver: SocketDriver
    _direct: FastPath

    def _put_parts(
        self, keys: list[Any], values: list[Any], options: PutOptions, timeout: Seconds | None
    ) -> list[int]:
        """The client implements this as the body of ``batch_put_from``."""
        raise NotImplementedError

    def _read_into(
        self,
        keys: list[Any],
        targets: list[Any],
        timeout: Seconds | None,
        options: Get | None = None,
        ranges: list[Any] | None = None,
    ) -> list[int | None]:
        """The client implements this as the body of ``batch_get_into``."""
        raise NotImplementedError

    def _read_new(
        self, keys: list[Any], make: Make, timeout: Seconds | None, options: Get | None
    ) -> list[Any]:
        """Implemented by the client: reads values into buffers allocated by ``make(size)``.

        Returns each key's buffer, None for a miss, or its error.
        """
        raise NotImplementedError

    def _block(self, call: Callable[..., T], *arguments: Any) -> T:
        return call(*arguments)

    def _run_steps(self, steps: Steps[T]) -> T:
        """Drives a call's generator. Blocking steps yield their results, which are sent back."""
        try:
            result = next(steps)
            while True:
                result = steps.send(result)
        except StopIteration as stop:
            return stop.value  # type: ignore[no-any-return]
        finally:
            steps.close()

    def put_tensor(
        self,
        key: Key,
        tensor: Any,
        *,
        if_absent: bool = False,
        write_once: bool = False,
        soft_pin: bool = False,
        hard_pin: bool = False,
        ttl: Seconds | None = None,
        batch: bool = False,
        cost: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> int:
        """Store a tensor with its dtype, shape and strides, using the options of ``put``.

        Returns the number of copies, or 0 if the tensor was not stored.

        The tensor may come from numpy, torch, cupy, or any library that supports DLPack or an array
        interface. It may be on the host or on a GPU, and need not be contiguous. A GPU tensor is
        read after the work already queued on its stream.

        Raises InvalidArgument if the tensor cannot be stored, for example because it requires grad
        (pass ``tensor.detach()`` instead). May also raise DeviceError.

        Plain subclasses, such as a frozen ``Parameter``, are accepted. Some tensors raise
        InvalidArgument before anything is copied, and the error names the conversion: those that
        require grad or were freed by FSDP, nested, jagged, sparse, quantized, masked and meta
        tensors, and wrapper subclasses. Convert a JAX array that spans several devices with
        ``numpy.asarray``.
        """
        options = put_options(
            self._ops.config, if_absent, write_once, soft_pin, hard_pin, ttl, 0, batch, cost
        )
        if uniform := uniform_values.of_tensors([tensor]):
            return int(only(self._put_uniform([key], uniform, options, timeout)))
        value = value_of(tensor, self._ops.limits)
        try:
            if type(value) is list:
                return self._put_parts([key], [value], options, timeout)[0]
            results = self._run_steps(_put_tensors(self, [key], [value], options, timeout))
        except BatchError as e:
            results = e.results
        return int(only(results))

    def batch_put_tensor(
        self,
        items: Mapping[Any, Any] | Iterable[tuple[Any, Any]],
        *,
        if_absent: bool = False,
        write_once: bool = False,
        soft_pin: bool = False,
        hard_pin: bool = False,
        ttl: Seconds | None = None,
        batch: bool = False,
        cost: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> list[int]:
        """Store many tensors, given as a mapping or as pairs of key and tensor.

        Returns what ``put_tensor`` would return for each, in order. GPU tensors that are staged
        through pinned memory are sent in groups of 32 MiB, and ``timeout`` applies to each group.
        """
        options = put_options(
            self._ops.config, if_absent, write_once, soft_pin, hard_pin, ttl, 0, batch, cost
        )
        keys, tensors = pairs_of(items)
        if uniform := uniform_values.of_tensors(tensors):
            return all_of(self._put_uniform(keys, uniform, options, timeout))
        values = [value_of(tensor, self._ops.limits) for tensor in tensors]
        return all_of(self._run_steps(_put_tensors(self, keys, values, options, timeout)))

    def _put_uniform(
        self, keys: list[Any], values: UniformValues, options: PutOptions, timeout: Seconds | None
    ) -> list[Any]:
        check_value_size(values.size, self._ops.limits)
        stored = self._ops.stored_keys(keys)
        return self._run_steps(device_calls.put(self, stored, values, options, lambda: timeout))

    def get_tensor(
        self,
        key: Key,
        *,
        out: Any = None,
        device: Any = None,
        like: Any = None,
        framework: str | None = None,
        within: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> Any:
        """Return the tensor, or None if the key does not exist.

        If ``out`` is given, the data is copied into that tensor, which is returned and need not be
        contiguous. Otherwise the call creates a tensor with the stored strides:

        - ``framework`` is "numpy" (the default), "torch" or "cupy".
        - ``device`` is "cpu", a name such as "cuda:1", a GPU index, or "cuda" for the framework's
          current GPU.
        - Alternatively, ``like`` is a tensor whose framework and device are used.

        All data has arrived when the call returns.

        Raises TensorMismatch if the value is not a tensor, or if ``out`` has a different dtype or
        shape; ``out`` may then have been modified. Raises ConfigError if the framework is not
        installed. May also raise CorruptValue or DeviceError.

        Like ``copy_()``, a get into a torch tensor is an in-place operation: ``backward()`` raises
        an error if it needs the old contents. torch cannot notice a write to an ``(address,
        length)`` or to ``tensor.numpy()``.
        """
        options = get_options(within)
        if name := _host_framework(out, device, like, framework):
            (value,) = self._read_new([key], fresh_bytes, timeout, options)
            return only([tensor_of(name, key, value)])
        outs = None if out is None else [out]
        return only(self._get_tensors([key], outs, device, like, framework, timeout, options))

    def batch_get_tensor(
        self,
        keys: Iterable[Key],
        *,
        outs: Iterable[Any] | None = None,
        device: Any = None,
        like: Any = None,
        framework: str | None = None,
        within: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> list[Any]:
        """Return the tensors in the order of the keys, with None for each missing key.

        ``outs`` has one target tensor per key, such as the rows of one tensor or a dict's values.
        Without it, all tensors are created as in ``get_tensor``. GPU tensors that are staged
        through pinned memory are fetched in groups of 32 MiB, and ``timeout`` applies to each
        group.
        """
        options = get_options(within)
        if name := _host_framework(outs, device, like, framework):
            keys = list(key_list(keys))
            values = self._read_new(keys, fresh_bytes, timeout, options)
            return all_of(list(map(partial(tensor_of, name), keys, values)))
        return all_of(self._get_tensors(keys, outs, device, like, framework, timeout, options))

    def _get_tensors(
        self,
        keys: Iterable[Key],
        outs: Any,
        device: Any,
        like: Any,
        framework: str | None,
        timeout: Seconds | None,
        options: Get | None,
    ) -> list[Any]:
        encoded = self._ops.stored_keys(keys)
        if outs is not None and device is None and like is None and framework is None:
            # Rows of a host tensor have their own fast path, which needs that tensor.
            if not hasattr(outs, "ndim") or (arrays.is_on_gpu(outs) and outs.ndim):
                outs = listed("outs", outs)
            is_listed = isinstance(outs, list) and len(outs) == len(encoded)
            if is_listed and (uniform := uniform_values.of_tensors(outs, writing=True)):
                return self._get_uniform(encoded, outs, uniform, timeout, options)
        wanted = WantedTensors(len(encoded), outs, device, like, framework)
        return self._run_steps(_get_tensors(self, encoded, wanted, timeout, options))

    def _get_uniform(
        self,
        keys: list[bytes],
        outs: list[Any],
        values: UniformValues,
        timeout: Seconds | None,
        options: Get | None,
    ) -> list[Any]:
        time, results = TimeLeft(self._ops, timeout, options), outs.copy()
        if left := values.read(self._ops, keys):
            wanted = WantedTensors(len(left), [outs[i] for i in left], None, None, None)
            rest = _get_tensors(self, [keys[i] for i in left], wanted, timeout, time.options())
            for i, result in zip(left, self._run_steps(rest), strict=True):
                results[i] = result
        return results


class AsyncTensorCalls:
    """The tensor calls of the asyncio client. Work that waits for a GPU runs on a thread."""

    _ops: Operations
    _driver: AsyncDriver
    _direct: FastPath

    async def _put_parts(
        self, keys: list[Any], values: list[Any], options: PutOptions, timeout: Seconds | None
    ) -> list[int]:
        """The client implements this as the body of ``batch_put_from``."""
        raise NotImplementedError

    async def _read_into(
        self,
        keys: list[Any],
        targets: list[Any],
        timeout: Seconds | None,
        options: Get | None = None,
        ranges: list[Any] | None = None,
    ) -> list[int | None]:
        """The client implements this as the body of ``batch_get_into``."""
        raise NotImplementedError

    async def _read_new(
        self, keys: list[Any], make: Make, timeout: Seconds | None, options: Get | None
    ) -> list[Any]:
        """Implemented by the client: reads values into buffers allocated by ``make(size)``.

        Returns each key's buffer, None for a miss, or its error.
        """
        raise NotImplementedError

    async def _block(self, call: Callable[..., T], *arguments: Any) -> T:
        return await to_the_end(call, *arguments)  # The call uses the caller's memory.

    async def _run_steps(self, steps: Steps[T]) -> T:
        """Drives a call's generator: awaits each yielded step, and sends back its result."""
        try:
            step = next(steps)
            while True:
                try:
                    result = await step
                except BaseException as e:
                    step = steps.throw(e)
                else:
                    step = steps.send(result)
        except StopIteration as stop:
            return stop.value  # type: ignore[no-any-return]

    async def put_tensor(
        self,
        key: Key,
        tensor: Any,
        *,
        if_absent: bool = False,
        write_once: bool = False,
        soft_pin: bool = False,
        hard_pin: bool = False,
        ttl: Seconds | None = None,
        batch: bool = False,
        cost: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> int:
        """See ``Client.put_tensor``."""
        options = put_options(
            self._ops.config, if_absent, write_once, soft_pin, hard_pin, ttl, 0, batch, cost
        )
        value = value_of(tensor, self._ops.limits)
        try:
            if type(value) is list:
                return (await self._put_parts([key], [value], options, timeout))[0]
            results = await self._run_steps(_put_tensors(self, [key], [value], options, timeout))
        except BatchError as e:
            results = e.results
        return int(only(results))

    async def batch_put_tensor(
        self,
        items: Mapping[Any, Any] | Iterable[tuple[Any, Any]],
        *,
        if_absent: bool = False,
        write_once: bool = False,
        soft_pin: bool = False,
        hard_pin: bool = False,
        ttl: Seconds | None = None,
        batch: bool = False,
        cost: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> list[int]:
        """See ``Client.batch_put_tensor``."""
        options = put_options(
            self._ops.config, if_absent, write_once, soft_pin, hard_pin, ttl, 0, batch, cost
        )
        keys, tensors = pairs_of(items)
        values = [value_of(tensor, self._ops.limits) for tensor in tensors]
        return all_of(await self._run_steps(_put_tensors(self, keys, values, options, timeout)))

    async def get_tensor(
        self,
        key: Key,
        *,
        out: Any = None,
        device: Any = None,
        like: Any = None,
        framework: str | None = None,
        within: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> Any:
        """See ``Client.get_tensor``."""
        options = get_options(within)
        if name := _host_framework(out, device, like, framework):
            (value,) = await self._read_new([key], fresh_bytes, timeout, options)
            return only([tensor_of(name, key, value)])
        outs = None if out is None else [out]
        return only(await self._get_tensors([key], outs, device, like, framework, timeout, options))

    async def batch_get_tensor(
        self,
        keys: Iterable[Key],
        *,
        outs: Iterable[Any] | None = None,
        device: Any = None,
        like: Any = None,
        framework: str | None = None,
        within: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> list[Any]:
        """See ``Client.batch_get_tensor``."""
        options = get_options(within)
        if name := _host_framework(outs, device, like, framework):
            keys = list(key_list(keys))
            values = await self._read_new(keys, fresh_bytes, timeout, options)
            return all_of(list(map(partial(tensor_of, name), keys, values)))
        return all_of(
            await self._get_tensors(keys, outs, device, like, framework, timeout, options)
        )

    async def _get_tensors(
        self,
        keys: Iterable[Key],
        outs: Iterable[Any] | None,
        device: Any,
        like: Any,
        framework: str | None,
        timeout: Seconds | None,
        options: Get | None,
    ) -> list[Any]:
        encoded = self._ops.stored_keys(keys)
        wanted = WantedTensors(len(encoded), outs, device, like, framework)
        as_caller = call if wanted.device == HOST else wanted.caller().run
        return await self._run_steps(
            _get_tensors(self, encoded, wanted, timeout, options, as_caller)
        )
