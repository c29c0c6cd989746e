"""Lets CPU-only torch use a mock GPU, to the extent that vLLM's connector needs.

A tensor on that GPU is a real torch tensor, by default at addresses that the CPU cannot access.
Views work as usual. Copies go through the mock driver. The few compute operators that are listed in
this module are queued as kernels on the current stream, and any other operator raises DeviceError.
"""

from __future__ import annotations

import ctypes
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any
from unittest import mock

import torch

from fakecuda.driver import FakeCuda
from fakecuda.memory import AddressRange
from p2pkv.calls.tensors import cuda, gpu_arena, staging
from p2pkv.errors import DeviceError

_VIEWS = frozenset(
    {
        "__get__",
        "__getitem__",
        "__len__",
        "as_strided",
        "data_ptr",
        "dim",
        "element_size",
        "is_conj",
        "is_contiguous",
        "is_neg",
        "numel",
        "permute",
        "set_",
        "size",
        "storage_offset",
        "stride",
        "transpose",
        "unbind",
        "unflatten",
        "unsqueeze",
        "untyped_storage",
        "view",
    }
)
_KERNELS = frozenset({"__setitem__", "index.Tensor_out", "index_put_", "zero_"})
_INDEXED_WRITES = frozenset({"__setitem__", "index_put_"})
_SMALL_RESULTS = frozenset({"amax", "amin", "__and__", "gt", "lt"})
"""These kernels allocate their results, which torch takes from its pool for small tensors."""
_TEMPORARIES = frozenset({"add", "contiguous", "mul"})
"""Operators whose results may be large. Each gets a new allocation, which the mock never frees."""
GRANULE = 2 << 20
"""vLLM rounds each layer of its extensible cache up to this size."""
_POOL_BYTES = 2 << 20


def _bytes_at(address: int, size: int) -> Any:
    return torch.frombuffer((ctypes.c_char * size).from_address(address), dtype=torch.uint8)


def _indexes_of(arguments: Sequence[Any]) -> list[Any]:
    """Returns the tensors by which a kernel indexes its first argument."""
    given = arguments[1] if len(arguments) > 1 else ()
    return list(given) if isinstance(given, list | tuple) else [given]


class _Stream:
    def __init__(self, number: int) -> None:
        self.cuda_stream = number


class _Current(threading.local):
    stream = _Stream(0)


class _Event:
    def __init__(self, gpu: FakeCuda, blocking: bool = False) -> None:
        self._gpu = gpu
        self._wait: Callable[[], None] = lambda: None
        if not blocking:
            gpu.faults.append("a thread would spin while it waits for an event")

    def record(self, stream: _Stream) -> None:
        self._wait = self._gpu.library.mark(stream.cuda_stream)

    def synchronize(self) -> None:
        self._gpu.contexts.add(self._gpu.thread.device)
        self._gpu.library.spoils_capture()
        self._wait()


class FakeTorchGpu:
    """Presents the mock GPU ``number`` to torch.

    With ``readable``, the CPU can access the GPU's addresses. Only emulated RDMA needs that.
    """

    def __init__(self, gpu: FakeCuda, number: int = 0, *, readable: bool = False) -> None:
        self.gpu, self.device = gpu, torch.device("cuda", number)
        self.allocated_bytes = 0
        self._pool, self._pool_end, self._pool_lock = 0, 0, threading.Lock()
        self._number, self._readable, self._current = number, readable, _Current()
        self._tensor_class: Any = type(
            "GpuTensor",
            (torch.Tensor,),
            {
                "device": self.device,
                "is_cuda": True,
                "__repr__": lambda tensor: f"<tensor {tuple(tensor.shape)} on {tensor.device}>",
                "__torch_function__": classmethod(lambda _, *a, **k: self.dispatch(*a, **k)),
            },
        )

    @contextmanager
    def installed(self) -> Iterator[FakeTorchGpu]:
        """Patches torch and p2pkv's CUDA driver to use this mock inside the ``with`` block."""
        of_cuda: dict[str, Any] = {
            "Stream": lambda device, priority=0: _Stream(self.gpu.library.new_stream(device.index)),
            "Event": partial(_Event, self.gpu),
            "current_stream": lambda device=None: self._current.stream,
            "set_device": lambda device: self._choose(device.index),
            "current_device": lambda: self._number,
            "device": lambda device: self.gpu.on(getattr(device, "index", device)),
            "stream": self._on_stream,
        }
        makers: dict[str, Any] = {
            name: partial(self._make, getattr(torch, name)) for name in ("empty", "zeros", "tensor")
        }
        makers["empty_strided"] = partial(self._empty_strided, torch.empty_strided)
        makers["as_tensor"] = partial(self._as_tensor, torch.as_tensor)
        staging.forget_stages()
        with (
            mock.patch.multiple(torch.cuda, **of_cuda),
            mock.patch.multiple(torch, **makers),
            mock.patch.object(torch.Tensor, "to", self._also_to_gpu(torch.Tensor.to)),
            cuda.using(self.gpu),
        ):
            try:
                yield self
            finally:
                self.gpu.drain()
                staging.forget_stages()
                gpu_arena.forget()

    def _choose(self, number: int) -> None:
        """Selects a GPU, and creates a context on it, as CUDA 12 and later do."""
        self.gpu.thread.device = number
        self.gpu.contexts.add(number)

    @contextmanager
    def _on_stream(self, stream: _Stream) -> Iterator[None]:
        device, before, self._current.stream = self.gpu.thread.device, self._current.stream, stream
        self._choose(self._number)
        try:
            yield
        finally:
            self._current.stream = before
            self._choose(device)

    # -- tensors

    def tensor_at(self, address: int, size: int) -> Any:
        """Wraps a GPU address range as a uint8 tensor with its own storage object."""
        return _bytes_at(address, size).as_subclass(self._tensor_class)

    def aliases(self, tensors: Sequence[Any]) -> list[Any]:
        """Returns GPU tensors that have the layout of these CPU tensors, and share their bytes."""
        storages, aliases = {}, []
        for tensor in tensors:
            place = tensor.untyped_storage().data_ptr(), tensor.untyped_storage().nbytes()
            if place not in storages:
                array = self.gpu.protected(_bytes_at(*place).numpy(), self._number)
                storages[place] = self.tensor_at(array.address, array.nbytes)
            flat = storages[place].view(tensor.dtype)
            aliases.append(flat.as_strided(tensor.shape, tensor.stride(), tensor.storage_offset()))
        return aliases

    def layers(self, count: int, *shape: int) -> list[Any]:
        return self.layers_of([shape] * count)

    def layers_of(self, shapes: Sequence[Sequence[int]]) -> list[Any]:
        """Allocates one uint8 tensor per layer, laid out like vLLM's extensible KV cache.

        Each layer has its own storage object, but all share one virtual address range, with
        unmapped gaps between them.
        """
        sizes = [torch.Size(shape).numel() for shape in shapes]
        rooms = [(size // GRANULE + 1) * GRANULE for size in sizes]
        start = self.gpu.allocate(sum(rooms), self._number, readable=self._readable)
        layers = []
        for shape, size, room in zip(shapes, sizes, rooms, strict=True):
            layers.append(self.tensor_at(start, size).view(shape))
            self.gpu.library.unmapped.add(AddressRange(start + size, start + room))
            start += room
        return layers

    def contents(self, value: Any) -> Any:
        """Replaces the GPU tensors in ``value`` with CPU views, without synchronizing any stream.

        ``value`` may be a tensor, or nested lists and tuples. Other objects are returned unchanged.
        """
        if isinstance(value, list | tuple):
            return type(value)(map(self.contents, value))
        if not isinstance(value, self._tensor_class):
            return value
        steps = zip(value.shape, value.stride(), strict=True)
        size = (1 + sum((n - 1) * step for n, step in steps)) * value.element_size()
        if not (allocation := self.gpu.library.allocations.holding(value.data_ptr(), size)):
            raise DeviceError("a tensor overruns its allocation")
        flat = _bytes_at(value.data_ptr() - allocation.shift, size).view(value.dtype)
        return flat.as_strided(value.shape, value.stride())

    def _as_tensor(self, original: Any, data: Any, *arguments: Any, **options: Any) -> Any:
        """Also wraps the bytes that a CUDA array interface describes."""
        if isinstance(data, torch.Tensor) or not hasattr(data, "__cuda_array_interface__"):
            return original(data, *arguments, **options)
        interface = data.__cuda_array_interface__
        if (interface["typestr"], options.get("device")) != ("|u1", self.device):
            raise DeviceError("the mock wraps only bytes, on their own GPU")
        return self.tensor_at(interface["data"][0], *interface["shape"])

    def _also_to_gpu(self, original: Any) -> Any:
        """Extends ``Tensor.to`` by copies from pinned memory to the GPU."""

        def to(tensor: Any, *arguments: Any, **options: Any) -> Any:
            if tensor.is_cuda or not any(each is self.device for each in arguments):
                return original(tensor, *arguments, **options)
            made = torch.empty(tensor.shape, dtype=tensor.dtype, device=self.device)
            self._copy(made, tensor, **options)
            # torch keeps pinned memory until the copies from it are done.
            self.gpu.put_on(self._current.stream.cuda_stream, lambda: tensor)
            return made

        return to

    def _empty_strided(self, original: Any, shape: Any, strides: Any, **options: Any) -> Any:
        """On the GPU, the strides must leave no gaps."""
        if str(options.get("device")) != str(self.device):
            return original(shape, strides, **options)
        return torch.empty(shape, **options | {"device": self.device}).as_strided(shape, strides)

    def _make(self, make: Any, *arguments: Any, **options: Any) -> Any:
        page_locked = options.pop("pin_memory", False)
        if not page_locked and options.get("device") != self.device:
            return make(*arguments, **options)
        has_data = make.__name__ == "tensor"
        model = make(*arguments, **options | {"device": "cpu" if has_data else "meta"})
        size = model.nbytes
        if page_locked:
            flat = torch.frombuffer(
                self.gpu.pinned(size, self.gpu.thread.device), dtype=torch.uint8
            )
        else:
            self.allocated_bytes += size
            address = self.gpu.allocate(size, self._number, readable=self._readable)
            flat = self.tensor_at(address, max(1, size))[:size]
        made = flat.view(model.dtype).view(model.shape)
        if has_data:
            self.contents(made).copy_(model)
        return made

    # -- operators

    def dispatch(self, call: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Implements ``__torch_function__``: emulates one torch operator on the mock GPU."""
        name, kwargs = call.__name__, kwargs or {}
        if name in _VIEWS:
            original = vars(torch.Tensor)["__torch_function__"].__func__
            return original(self._tensor_class, call, types, args, kwargs)
        if name == "tolist":
            self.gpu.library.mark(self._current.stream.cuda_stream)()
            return self.contents(args[0]).tolist()
        if name == "copy_":
            self._copy(*args, **kwargs)
        elif name == "index_fill_" and args[1] == 0:
            target, _, index, value = self.contents(args)
            self._launch(torch.Tensor.__setitem__, args[0].data_ptr(), (target, index, value), {})
        elif name in _KERNELS:
            is_sorted = name in _INDEXED_WRITES and torch.are_deterministic_algorithms_enabled()
            if is_sorted and not args[0].is_contiguous():
                self.gpu.faults.append("a deterministic kernel has rewritten all of its target")
            given = {k: self.contents(v) for k, v in kwargs.items()}
            self._launch(call, args[0].data_ptr(), self.contents(args), given)
        elif name in _SMALL_RESULTS or name in _TEMPORARIES:
            return self._compute(call, *args)
        else:
            raise DeviceError(f"the mock of a GPU has no operator {name}")
        return kwargs.get("out", args[0])

    def _compute(self, call: Any, *args: Any) -> Any:
        models = [
            torch.empty(each.shape, dtype=each.dtype, device="meta")
            if isinstance(each, torch.Tensor)
            else each
            for each in args
        ]
        model = call(*models)
        if call.__name__ in _TEMPORARIES:
            result = torch.empty(model.shape, dtype=model.dtype, device=self.device)
        else:
            result = self._from_pool(model.nbytes).view(model.dtype).view(model.shape)
        inputs, output = self.contents(args), self.contents(result)

        def kernel() -> None:
            with torch.inference_mode():
                output.copy_(call(*inputs))

        self.gpu.library.launch(self._current.stream.cuda_stream, args[0].nbytes, kernel)
        return result

    def _from_pool(self, size: int) -> Any:
        """Allocates from a circular pool, whose bytes are reused when it wraps around."""
        with self._pool_lock:
            self._pool = self._pool or self.gpu.allocate(_POOL_BYTES, self._number)
            start = self._pool_end if self._pool_end + size <= _POOL_BYTES else 0
            self._pool_end = start + -(-size // 512) * 512
        return self.tensor_at(self._pool + start, size)

    def _launch(self, call: Any, address: int, args: Any, kwargs: dict[str, Any]) -> None:
        def kernel() -> None:
            with torch.inference_mode():
                self._check_mapped(address, args[0], indexes)
                call(*args, **kwargs)

        library, stream = self.gpu.library, self._current.stream.cuda_stream
        indexes = _indexes_of(args)
        if len({index.stride() for index in torch.broadcast_tensors(*indexes)}) > 1:
            # On a GPU, torch launches extra kernels to make indexes with unequal strides
            # contiguous.
            for index in indexes:
                library.launch(stream, index.nbytes, lambda: None)
        size = getattr(kwargs.get("out", args[-1]), "nbytes", 0)
        library.launch(stream, size, kernel)

    def _check_mapped(self, address: int, tensor: Any, indexes: Sequence[Any]) -> None:
        """Records a fault if an indexed kernel touches addresses that have no memory."""
        steps = [tensor.element_size() * step for step in tensor.stride()]
        within = zip(tensor.shape[len(indexes) :], steps[len(indexes) :], strict=True)
        size = tensor.element_size() + sum((n - 1) * step for n, step in within)
        starts = torch.as_tensor(
            sum(index * step for index, step in zip(indexes, steps, strict=False))
        )
        if any(
            self.gpu.library.unmapped.overlap(address + at, size)
            for at in starts.flatten().tolist()
        ):
            self.gpu.faults.append("a kernel has touched an address that is not mapped")

    def _copy(self, target: Any, source: Any, non_blocking: bool = False) -> None:
        if target.is_cuda and source.is_cuda:
            kernel = partial(torch.Tensor.copy_, *self.contents([target, source]))
            stream = self._current.stream.cuda_stream
            self.gpu.library.launch(stream, target.nbytes, torch.inference_mode()(kernel))
            return
        is_whole = target.is_contiguous() and source.is_contiguous()
        if not (non_blocking and is_whole and target.nbytes == source.nbytes):
            raise DeviceError("torch would make this copy by a detour, or wait for it")
        host, own = (source, target) if target.is_cuda else (target, source)
        start = self.gpu.scatter if target.is_cuda else self.gpu.gather
        run = host.data_ptr(), own.data_ptr(), own.nbytes
        start(self._number, [run], self._current.stream.cuda_stream)
