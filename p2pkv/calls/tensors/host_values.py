"""Converts between host tensors and stored values, without copying the elements if possible.

Encoding or decoding a tensor's header (``header.py``) takes longer than a local read of a small
tensor. Programs use few distinct dtypes and shapes, so both directions are cached.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import lru_cache
from typing import Any

from p2pkv.calls.operations.arguments import Key
from p2pkv.calls.operations.outcomes import name_of
from p2pkv.calls.tensors import arrays
from p2pkv.calls.tensors.arrays import TensorMemory
from p2pkv.calls.tensors.header import ALIGNMENT, TensorHeader, decode, measure
from p2pkv.calls.tensors.layouts import SHAPES_CACHED, packed
from p2pkv.calls.tensors.staging import check_same, outgoing
from p2pkv.config import Limits
from p2pkv.errors import InvalidArgument, P2PKVError
from p2pkv.protocol.buffers import bytes_of

Target = tuple[bytes, int, tuple[Any, ...]]
"""The header and the size of the value that fits a host tensor, and the tensor's buffers."""


def value_of(
    tensor: Any, limits: Limits
) -> list[Any] | tuple[memoryview, TensorMemory] | TensorMemory:
    """Prepares a tensor for a put like ``staging.outgoing``, with a fast path for numpy."""
    if type(tensor) is arrays.numpy().ndarray and tensor.flags.c_contiguous:
        header, has_buffer = _numpy_header(tensor.dtype, tensor.shape)
        return [header, tensor if has_buffer else tensor.ravel().view("u1")]
    return outgoing(tensor, limits)


def gathered(values: list[Any]) -> list[Any]:
    """Replaces each scattered host tensor among the results of ``value_of`` with a packed copy."""
    return [_packed_copy(value) if type(value) is TensorMemory else value for value in values]


def _packed_copy(memory: TensorMemory) -> list[Any]:
    header, parts = arrays.host_parts(memory)
    return [header.encode(), *parts]


def plain_targets(given: Any, outs: list[Any]) -> list[Target | None]:
    """Returns the targets of the contiguous host tensors that need no closer inspection.

    That would take several times as long as a local read. ``outs`` has the items of ``given``.
    """
    ndarray, torch = arrays.numpy().ndarray, sys.modules.get("torch")
    if outs and (type(given) is ndarray or (torch and type(given) is torch.Tensor)):
        whole = arrays.memory_of(given, writing=True)
        shape, strides, itemsize = whole.layout
        is_packed = whole.layout == packed(shape, itemsize) and whole.layout.nbytes
        if whole.device == arrays.HOST and is_packed and len(shape) > 1:
            header = TensorHeader.of(whole.dtype, packed(shape[1:], itemsize)).encode()
            view, step = whole.view(), strides[0]
            size = len(header) + step
            return [(header, size, (view[at : at + step],)) for at in range(0, len(view), step)]
    return [_numpy_target(out) if type(out) is ndarray else None for out in outs]


def _numpy_target(out: Any) -> Target | None:
    if not (out.flags.carray and (size := out.nbytes)):
        return None
    header, has_buffer = _numpy_header(out.dtype, out.shape)
    return header, len(header) + size, (out if has_buffer else out.ravel().view("u1"),)


def target_of(memory: TensorMemory) -> Target | None:
    """Returns the target for any host tensor, or None if its elements are too scattered."""
    if (runs := arrays.host_runs(memory)) is None:
        return None
    header = memory.header.encode()
    return header, len(header) + memory.layout.nbytes, runs


@lru_cache(SHAPES_CACHED)
def _numpy_header(dtype: Any, shape: tuple[int, ...]) -> tuple[bytes, bool]:
    """Returns the header, and whether arrays of this dtype support the buffer protocol."""
    header = TensorHeader.of(arrays.numpy_dtype_name(dtype), packed(shape, dtype.itemsize))
    return header.encode(), dtype.isbuiltin == 1


def tensor_of(framework: str, key: Key, value: Any) -> Any:
    """Wraps a fetched value in a tensor without copying. Decoding errors are returned.

    A miss or an error in place of the value is returned unchanged.
    """
    if type(value) is not memoryview:
        return value
    size, build = _builder(sys.modules[framework], value[:ALIGNMENT].tobytes())
    if build is not None and size == len(value):
        return build(value, ALIGNMENT)
    try:
        return arrays.host_array(framework, *_split(key, value))
    except P2PKVError as e:
        return e


@lru_cache(SHAPES_CACHED)
def _builder(module: Any, start: bytes) -> tuple[int, Callable[[memoryview, int], Any] | None]:
    """Returns the size of a value with this header, and its ``arrays.host_builder``.

    The builder is None unless ``start`` is a whole header that the framework supports.
    """
    try:
        header, size = measure(start, "")
        is_whole = size == len(start) + header.layout.nbytes
        return size, arrays.host_builder(module.__name__, header) if is_whole else None
    except P2PKVError:
        return 0, None


def decode_tensor(value: Any, *, framework: str = "numpy") -> Any:
    """Return the tensor in a value that ``put_tensor`` has stored, or None if ``value`` is None.

    ``value`` is what a call such as ``scan`` or ``batch_get`` has returned. The result is a new
    host tensor, as from ``get_tensor``. ``framework`` is "numpy" or "torch".

    Raises TensorMismatch if the value is not a tensor, CorruptValue if it is damaged, and
    ConfigError if the framework is not installed.
    """
    if framework not in ("numpy", "torch"):
        raise InvalidArgument(f"framework = {framework!r}: must be numpy or torch")
    arrays.imported(framework)
    if value is None:
        return None
    stored = bytes_of(value, "value")
    header = decode(stored, len(stored), "value")
    elements = arrays.fresh_bytes(header.layout.nbytes)
    elements[:] = stored[len(stored) - len(elements) :]
    return arrays.host_array(framework, header, elements)


def copy_into(out: Any, memory: TensorMemory | None, key: Key, value: Any) -> Any:
    """Copies a value's elements to ``out``, and returns it. Errors are as in ``tensor_of``."""
    if type(value) is not memoryview:
        return value
    memory = memory or arrays.memory_of(out)
    try:
        header, data = _split(key, value)
        check_same(_name(key), header, memory)
    except P2PKVError as e:
        return e
    arrays.assign(memory, arrays.over(header, data))
    return out


def _split(key: Key, value: memoryview) -> tuple[TensorHeader, memoryview]:
    header = decode(value, len(value), _name(key))
    return header, value[len(value) - header.layout.nbytes :]


def _name(key: Key) -> str:
    return name_of(key.encode() if isinstance(key, str) else bytes(key))
