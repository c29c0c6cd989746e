"""Finds the memory of a tensor of any framework, and creates tensors over existing memory.

Supports numpy, torch, and any object with ``__cuda_array_interface__``, ``__dlpack__`` or
``__array_interface__``. Apart from numpy, a framework is imported only if the program uses it.
"""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, lru_cache, partial
from typing import Any, NamedTuple, TypeVar

from p2pkv._native.library import builtin
from p2pkv.calls.tensors import cuda, dlpack
from p2pkv.calls.tensors.header import FLOAT4_PAIR, ITEMSIZES, TensorHeader, known_dtype
from p2pkv.calls.tensors.layouts import SHAPES_CACHED, Layout, packed
from p2pkv.errors import ConfigError, DeviceError, InvalidArgument
from p2pkv.host.interrupts import raise_if_interrupt
from p2pkv.protocol.buffers import address_of

GATHER_MIN = 4 << 10
"""A tensor whose contiguous byte ranges (runs) are shorter than this is copied into one buffer
before sending. Longer runs are sent in place, as a scatter-gather list.
"""

HOST = -1
"""The device number that stands for host memory."""

FRAMEWORKS = ("numpy", "torch", "cupy")

_CONVERSIONS = {
    "DTensor": "tensor.to_local() for this rank's shard, or tensor.full_tensor() for a whole copy",
    "ShardedTensor": "tensor.local_tensor()",
    "AsyncCollectiveTensor": "tensor.wait()",
    "MaskedTensor": "tensor.to_tensor(fill_value), or tensor.get_data() and tensor.get_mask()",
    "FakeTensor": "a tensor that was created outside of FakeTensorMode and torch.compile",
    "UninitializedTensorMixin": "it after tensor.materialize(shape) or the first forward pass",
}
"""For error messages: how to convert each torch subclass into a plain tensor. The keys are class
names, so that their modules need not be imported.
"""

T = TypeVar("T")


class TensorMemory(NamedTuple):
    """Describes where a tensor's elements are. ``keep`` is the object that keeps the memory
    alive."""

    dtype: str
    layout: Layout
    address: int
    """The address of the first element."""
    keep: Any
    readonly: bool = False
    device: int = HOST
    """The number of the GPU, or HOST."""
    stream: int = 0
    """The CUDA stream on which reads and writes of the tensor are ordered."""

    @property
    def header(self) -> TensorHeader:
        return TensorHeader.of(self.dtype, self.layout)

    def view(self) -> memoryview:
        """Returns the host memory from the first element to the last, with the gaps in between."""
        block: Any = (ctypes.c_char * self.layout.span).from_address(self.address)
        block.keep = self.keep
        return memoryview(block).cast("B")


@cache
def numpy() -> Any:
    """Returns the numpy module. Raises ConfigError if it is not installed."""
    try:
        import numpy
    except ImportError:
        raise ConfigError("tensors need numpy: pip install numpy") from None
    return numpy


# --- inspecting tensors


def memory_of(tensor: Any, *, writing: bool = False) -> TensorMemory:
    """Returns where a tensor's elements are. Raises InvalidArgument for a non-tensor.

    With ``writing`` it also rejects a tensor that cannot be written, and marks a torch tensor as
    modified in place, so that autograd raises an error instead of using the new contents.
    """
    torch = sys.modules.get("torch")
    if torch is not None and isinstance(tensor, torch.Tensor):
        memory = _of_torch(tensor, torch, writing)
    elif isinstance(tensor, (numpy().ndarray, numpy().generic)):
        memory = _of_numpy(tensor)
    elif hasattr(tensor, "__cuda_array_interface__"):
        memory = _of_cuda_interface(tensor)
    elif hasattr(tensor, "__dlpack__") and hasattr(tensor, "__dlpack_device__"):
        memory = _of_dlpack(tensor)
    elif hasattr(tensor, "__array_interface__"):
        _check_interface(tensor, tensor.__array_interface__)
        memory = _of_numpy(numpy().asarray(tensor))
    else:
        raise InvalidArgument(
            "tensor: must be a numpy, torch or cupy array, or have __dlpack__, "
            f"__cuda_array_interface__ or __array_interface__, not {type(tensor).__name__}"
        )
    if not memory.address and memory.layout.nbytes:
        raise _without_storage(tensor)
    if writing and memory.readonly:
        raise InvalidArgument("out: is read-only")
    if writing and _overlaps(memory.layout):
        raise InvalidArgument("out: has elements that share memory, as broadcast tensors do")
    return memory


@lru_cache(SHAPES_CACHED)
def _overlaps(layout: Layout) -> bool:
    return layout.overlaps and layout.nbytes > 0


def is_on_gpu(tensor: Any) -> bool:
    """Returns True for a tensor of torch on a GPU, and for one with a CUDA array interface."""
    # torch comes first, since its CUDA array interface raises for dtypes that numpy lacks.
    return getattr(tensor, "is_cuda", False) is True or hasattr(tensor, "__cuda_array_interface__")


def _of_torch(tensor: Any, torch: Any, writing: bool) -> TensorMemory:
    try:
        if tensor.is_nested:
            raise InvalidArgument(
                "tensor: is nested or jagged; pass the parts from tensor.unbind(), or "
                "tensor.to_padded_tensor(0)"
            )
        if tensor.requires_grad:
            raise InvalidArgument("tensor: requires grad; pass tensor.detach()")
        if tensor.layout != torch.strided or tensor.is_quantized:
            raise InvalidArgument(
                "tensor: is sparse or quantized; pass tensor.to_dense(), .int_repr()"
            )
        if tensor.is_conj() or tensor.is_neg():
            if writing:
                raise InvalidArgument("out: is a lazily conjugated or negated view")
            _elements_of(tensor)  # torch would crash while it resolves a view of freed storage.
            tensor = tensor.resolve_conj().resolve_neg()
        device = _torch_device(tensor)
        dtype, layout, address = _elements_of(tensor)
    except InvalidArgument:
        raise
    except (RuntimeError, TypeError, ValueError) as e:
        # Subclasses and the tensors inside torch.func raise on access to properties that they lack.
        raise_if_interrupt(e)
        raise _without_storage(tensor) from e
    if writing:
        try:
            torch.autograd.graph.increment_version(tensor)
        except (AttributeError, RuntimeError) as e:
            # Older versions lack the function, or reject inference tensors, which have no counter.
            raise_if_interrupt(e)
    if device == HOST:
        return TensorMemory(dtype, layout, address, tensor)
    stream = cuda.for_any_thread(torch.cuda.current_stream(tensor.device).cuda_stream)
    return TensorMemory(dtype, layout, address, tensor, False, device, stream)


def follows_current_stream(tensor: Any) -> bool:
    """Returns True if the tensor's stream is its framework's current one, as in torch and cupy.

    Other arrays, such as numba's, each declare a stream of their own.
    """
    torch, cupy = sys.modules.get("torch"), sys.modules.get("cupy")
    return bool(
        (torch and isinstance(tensor, torch.Tensor)) or (cupy and isinstance(tensor, cupy.ndarray))
    )


def _torch_device(tensor: Any) -> int:
    device = tensor.device
    kind = device.type
    if kind not in ("cpu", "cuda"):
        fix = "torch.empty_like(tensor, device='cpu')" if kind == "meta" else "tensor.cpu()"
        raise InvalidArgument(f"tensor: is on the device {kind}; pass {fix}")
    return HOST if kind == "cpu" else int(device.index)


def _elements_of(tensor: Any) -> tuple[str, Layout, int]:
    """Returns a torch tensor's dtype, layout and address.

    Raises InvalidArgument unless its storage holds all its elements. A nonzero ``data_ptr()`` does
    not guarantee that: a wrapper subclass such as DTensor reports a full-size storage at address 0,
    to which a view's offset is added, and FSDP shrinks storages in place.
    """
    dtype = known_dtype(str(tensor.dtype).removeprefix("torch."))
    size = ITEMSIZES[dtype]
    layout = Layout(tuple(tensor.shape), tuple([s * size for s in tensor.stride()]), size)
    address, offset = tensor.data_ptr(), tensor.storage_offset() * size
    if span := tensor.numel() * size if tensor.is_contiguous() else layout.span:
        held = tensor.untyped_storage().nbytes()
        if held < offset + span and not _conversion_of(tensor):
            raise InvalidArgument(
                f"tensor: needs {offset + span} bytes, but its storage was freed or shrunk to "
                f"{held}; gather the parameter first (FSDP's unshard() or summon_full_params()), "
                "or get into torch.empty_like(tensor)"
            )
        if held < offset + span or address <= offset:
            raise _without_storage(tensor)
    return dtype, layout, address


def _conversion_of(tensor: Any) -> str:
    names = (kind.__name__ for kind in type(tensor).__mro__)
    return next(filter(None, map(_CONVERSIONS.get, names)), "")


def _without_storage(tensor: Any) -> InvalidArgument:
    fix = _conversion_of(tensor) or (
        "a plain tensor, such as the one that it wraps, or the result of its to_local(), "
        "full_tensor() or dequantize()"
    )
    return InvalidArgument(
        f"tensor: this {type(tensor).__name__} has no storage that holds its elements; pass {fix}"
    )


def _of_numpy(tensor: Any) -> TensorMemory:
    np = numpy()
    if isinstance(tensor, np.ma.MaskedArray):
        raise InvalidArgument("tensor: has a mask, which is not stored; pass tensor.filled()")
    array = np.asarray(tensor)
    dtype = numpy_dtype_name(array.dtype)
    address, readonly = array.__array_interface__["data"]
    layout = Layout(array.shape, array.strides, array.itemsize)
    return TensorMemory(
        dtype, layout, address, array, readonly or not isinstance(tensor, np.ndarray)
    )


@lru_cache(SHAPES_CACHED)
def numpy_dtype_name(dtype: Any) -> str:
    """Returns the stored name of a numpy dtype. Raises InvalidArgument if it cannot be stored."""
    if not dtype.isnative:
        raise InvalidArgument(
            f"dtype {dtype}: has non-native byte order; pass "
            f"tensor.astype('{dtype.newbyteorder('=').str}')"
        )
    if dtype.kind in "mM":
        raise InvalidArgument(f"dtype {dtype}: has a unit; pass tensor.view('int64')")
    return known_dtype(dtype.name)


def _check_interface(tensor: Any, interface: dict[str, Any]) -> None:
    if interface.get("mask") is not None:
        raise InvalidArgument("tensor: has a mask, which is not stored")
    data = interface.get("data")
    if isinstance(data, tuple) and not data[0] and 0 not in interface["shape"]:
        raise _without_storage(tensor)


def _of_cuda_interface(tensor: Any) -> TensorMemory:
    """Reads a tensor by numba's CUDA array interface, version 3."""
    interface = tensor.__cuda_array_interface__
    _check_interface(tensor, interface)
    # The interface describes the dtypes of ml_dtypes, such as bfloat16, only as raw bytes.
    name = getattr(getattr(tensor, "dtype", None), "name", "")
    is_raw = interface["typestr"][1:2] == "V" and name in ITEMSIZES
    dtype = name if is_raw else _dtype_of_typestr(interface["typestr"])
    shape, strides = tuple(interface["shape"]), interface.get("strides")
    size = ITEMSIZES[dtype]
    layout = packed(shape, size) if strides is None else Layout(shape, tuple(strides), size)
    address, readonly = interface["data"]
    if not layout.nbytes:  # An empty array has no address by which to find its GPU, and needs none.
        return TensorMemory(dtype, layout, address, tensor, readonly)
    number = cuda.driver().device_of(address)
    if (cupy := sys.modules.get("cupy")) and isinstance(tensor, cupy.ndarray):
        with cupy_on(number):  # cupy shows the stream of the current GPU, not of the array's.
            interface = tensor.__cuda_array_interface__
    stream = cuda.for_any_thread(interface.get("stream") or cuda.LEGACY_STREAM)
    return TensorMemory(dtype, layout, address, tensor, readonly, number, stream)


def _of_dlpack(tensor: Any) -> TensorMemory:
    found = dlpack.read(tensor)
    dtype = known_dtype(found.dtype)
    size = ITEMSIZES[dtype]
    strides = found.strides
    layout = (
        packed(found.shape, size)
        if strides is None
        else Layout(found.shape, tuple(s * size for s in strides), size)
    )
    device = HOST if found.device is None else found.device
    return TensorMemory(
        dtype, layout, found.address, found.keep, found.readonly, device, found.stream
    )


def _dtype_of_typestr(text: str) -> str:
    kinds = {"b": "bool", "i": "int", "u": "uint", "f": "float", "c": "complex"}
    order, kind, size = text[:1], kinds.get(text[1:2], ""), text[2:]
    native = "<" if sys.byteorder == "little" else ">"
    if not kind or order not in ("|", native) or not size.isdigit():
        return known_dtype(text)
    return known_dtype("bool" if kind == "bool" else f"{kind}{8 * int(size)}")


# --- host memory


def host_parts(memory: TensorMemory) -> tuple[TensorHeader, tuple[memoryview, ...]]:
    """Returns a host tensor's header, and its elements in stored order.

    The elements are returned as views, and copied only if ``host_runs`` finds them too scattered.
    """
    runs = host_runs(memory)
    if runs is not None:
        return memory.header, runs
    copied = numpy().ascontiguousarray(_raw(memory))
    layout = packed(memory.layout.shape, memory.layout.itemsize)
    whole = memoryview(copied.reshape(-1).view("u1"))
    return TensorHeader.of(memory.dtype, layout), (whole,) if layout.nbytes else ()


def host_runs(memory: TensorMemory) -> tuple[memoryview, ...] | None:
    """Returns views of the elements in stored order, or None if they are too scattered."""
    layout = memory.layout
    if _is_one_run(layout):
        return (memory.view(),)
    count = layout.run_count
    if layout.reversed or (count > 1 and layout.nbytes < count * GATHER_MIN):
        return None
    length, starts = layout.runs()
    if not starts:
        return ()
    whole = memory.view()
    return tuple([whole[start : start + length] for start in starts])


@lru_cache(SHAPES_CACHED)
def _is_one_run(layout: Layout) -> bool:
    return layout.run_count == 1


def assign(memory: TensorMemory, source: TensorMemory) -> None:
    """Copies the elements of one host tensor to another of the same dtype and shape."""
    numpy().copyto(_raw(memory), _raw(source))


def _raw(memory: TensorMemory) -> Any:
    """Returns a numpy array over the tensor, whose elements are plain bytes."""
    shape, strides, itemsize = memory.layout
    if 0 in shape:
        return numpy().empty(shape, f"V{itemsize}")
    lowest = sum((n - 1) * s for n, s in zip(shape, strides, strict=True) if s < 0)
    extent = itemsize + sum((n - 1) * abs(s) for n, s in zip(shape, strides, strict=True))
    block: Any = (ctypes.c_char * extent).from_address(memory.address + lowest)
    block.keep = memory.keep
    return numpy().ndarray(shape, f"V{itemsize}", block, -lowest, strides)


def over(header: TensorHeader, data: memoryview) -> TensorMemory:
    """Describes packed elements in ``data`` as a tensor's memory."""
    address = address_of(data) if len(data) else 0
    return TensorMemory(header.dtype, header.layout, address, data)


fresh_bytes: Callable[[int], memoryview] = builtin("p2pkv_aligned_bytes")
"""Returns new, writable memory that begins at a multiple of 64 bytes."""


# --- creating arrays from memory


def framework_of(tensor: Any) -> str:
    """Returns the name in FRAMEWORKS of the framework that makes arrays like this one."""
    for kind in type(tensor).__mro__:
        if (name := kind.__module__.partition(".")[0]) in FRAMEWORKS:
            return name
    return "cupy" if hasattr(tensor, "__cuda_array_interface__") else "numpy"


def host_array(framework: str, header: TensorHeader, data: memoryview) -> Any:
    """Returns a numpy or torch tensor over packed elements. Raises InvalidArgument, ConfigError."""
    return host_builder(framework, header)(data, 0)


def host_builder(framework: str, header: TensorHeader) -> Callable[[memoryview, int], Any]:
    """Returns a function that wraps ``(buffer, offset)`` in a tensor, like ``host_array``."""
    return (_torch_builder if framework == "torch" else _numpy_builder)(header)


def _numpy_dtype(name: str, framework: str) -> Any:
    """Returns the dtype of this name for numpy or cupy. Raises InvalidArgument if there is none."""
    if name == FLOAT4_PAIR:
        raise InvalidArgument(
            f"dtype {name}: {framework} does not support it; pass framework='torch'"
        )
    if name != "bfloat16" and not name.startswith("float8"):
        return numpy().dtype(name)
    try:
        import ml_dtypes

        return numpy().dtype(getattr(ml_dtypes, name))
    except (ImportError, AttributeError):
        raise InvalidArgument(
            f"dtype {name}: {framework} supports it only with ml_dtypes (pip install ml_dtypes); "
            "or pass framework='torch'"
        ) from None


def _numpy_builder(header: TensorHeader) -> Callable[[memoryview, int], Any]:
    np, dtype = numpy(), _numpy_dtype(header.dtype, "numpy")
    shape, strides, _ = header.layout
    if 0 in shape:
        return lambda data, offset: np.empty(shape, dtype)
    array = partial(np.ndarray, shape, dtype)
    return partial(array, strides=strides) if header.order else array


def torch_dtype(torch: Any, name: str) -> Any:
    """Returns torch's dtype of this name. Raises InvalidArgument if this version has none."""
    dtype = getattr(torch, name, None)
    if not isinstance(dtype, torch.dtype):
        raise InvalidArgument(f"dtype {name}: this version of torch does not support it")
    return dtype


def _torch_builder(header: TensorHeader) -> Callable[[memoryview, int], Any]:
    torch = imported("torch")
    dtype = torch_dtype(torch, header.dtype)
    shape, strides, itemsize = header.layout
    if 0 in shape:
        return lambda data, offset: torch.empty(shape, dtype=dtype)
    steps = [s // itemsize for s in strides]
    return lambda data, offset: torch.frombuffer(data[offset:], dtype=dtype).as_strided(
        shape, steps
    )


def device_array(framework: str, header: TensorHeader, device: int) -> Any:
    """Returns an uninitialized torch or cupy tensor on a GPU, with the stored tensor's strides."""
    shape, strides, itemsize = header.layout
    if framework == "torch":
        torch = imported("torch")
        dtype = torch_dtype(torch, header.dtype)
        steps = [s // itemsize for s in strides]
        return torch.empty_strided(shape, steps, dtype=dtype, device=f"cuda:{device}")
    cupy = imported("cupy")
    dtype = _numpy_dtype(header.dtype, "cupy")
    with cupy_on(device):
        memory = cupy.cuda.alloc(max(1, header.layout.nbytes))
        try:
            return cupy.ndarray(shape, dtype, memory, strides)
        except (TypeError, ValueError) as e:
            raise_if_interrupt(e)
            raise InvalidArgument(
                f"dtype {header.dtype}: this version of cupy does not support it; pass "
                "framework='torch'"
            ) from e


@contextmanager
def cupy_on(device: int) -> Iterator[None]:
    """Temporarily makes this GPU cupy's current device, without touching any other GPU.

    On exit, ``cupy.cuda.Device`` selects the previously current GPU, which is GPU 0 on a new
    thread. Since CUDA 12, that would create an unwanted context on GPU 0. So this function first
    selects ``device`` through the driver API, which makes it the previous GPU too.
    """
    with cuda.driver().on(device), imported("cupy").cuda.Device(device):
        yield


class Caller:
    """Captures the calling thread's torch and cupy state, to apply it on a worker thread.

    The state is the GPU's current stream and torch's inference mode. The mode matters because a
    tensor created in inference mode cannot be modified outside it.
    """

    def __init__(self, frameworks: Collection[str], device: int) -> None:
        self._contexts: list[Callable[[], Any]] = []
        if "torch" in frameworks:
            torch = imported("torch")
            self._contexts.append(partial(torch.cuda.device, device))
            self._contexts.append(partial(torch.cuda.stream, torch.cuda.current_stream(device)))
            self._contexts.append(partial(torch.inference_mode, torch.is_inference_mode_enabled()))
        if "cupy" in frameworks and (cupy := sys.modules.get("cupy")):
            with cupy_on(device):
                stream = cupy.cuda.get_current_stream()
            self._contexts += [partial(cupy_on, device), lambda: stream]

    def run(self, call: Callable[..., T], *arguments: Any) -> T:
        """Runs ``call`` on this thread, under the state that was captured."""
        with ExitStack() as stack:
            for context in self._contexts:
                stack.enter_context(context())
            return call(*arguments)


def imported(framework: str) -> Any:
    """Returns the module of a framework. Raises ConfigError if it is not installed."""
    try:
        return __import__(framework)
    except ImportError:
        raise ConfigError(f"framework='{framework}': {framework} is not installed") from None


def place_of(device: Any, like: Any, framework: str | None) -> tuple[str, int]:
    """Returns the framework and device number that the arguments ask for.

    Raises InvalidArgument.
    """
    if framework is None:
        if type(device).__module__.partition(".")[0] == "torch":
            framework = "torch"
        else:
            framework = "numpy" if like is None else framework_of(like)
    if framework not in FRAMEWORKS:
        raise InvalidArgument(f"framework = {framework!r}: must be one of {', '.join(FRAMEWORKS)}")
    if device is not None:
        number = device_number(device)
    elif like is not None and framework == framework_of(like):
        number = _device_like(like)
    else:
        number = None if framework == "cupy" else HOST
    if framework == "numpy" and number != HOST:
        raise InvalidArgument(f"device = {device!r}: pass framework='torch' or 'cupy' with it")
    if framework == "cupy" and number == HOST:
        raise InvalidArgument(f"device = {device!r}: cupy has arrays on GPUs only")
    return framework, _current_device(framework) if number is None else number


def _device_like(like: Any) -> int | None:
    """Returns a tensor's device, or None for an empty GPU array whose device is unknown."""
    if (torch := sys.modules.get("torch")) and isinstance(like, torch.Tensor):
        return _torch_device(like)  # Its elements are not used, so it needs no storage.
    number = memory_of(like).device
    if number != HOST or framework_of(like) != "cupy":
        return number
    return device_number(like.device) if isinstance(like, imported("cupy").ndarray) else None


def _current_device(framework: str) -> int:
    """Returns the GPU that the framework has chosen for this thread. Raises DeviceError."""
    gpus = imported(framework).cuda
    try:
        return int(gpus.current_device() if framework == "torch" else gpus.Device().id)
    except (AssertionError, RuntimeError) as e:  # torch asserts that it was built with CUDA
        raise DeviceError(f"{framework} has no current GPU: {e}") from e


def device_number(device: Any) -> int | None:
    """Returns the number of a device such as 1 or "cuda:1", HOST for "cpu", and None for "cuda"."""
    if isinstance(device, int) and device >= 0:
        return device
    text = f"cuda:{device.id}" if hasattr(device, "id") else str(device)
    kind, _, number = text.partition(":")
    if kind == "cpu":
        return HOST
    if kind == "cuda" and (number.isdigit() or not number):
        return int(number) if number else None
    raise InvalidArgument(f"device = {device!r}: must be 'cpu', 'cuda', 'cuda:N' or a number")
