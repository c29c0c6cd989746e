"""Reads DLPack capsules, the standard interface for sharing tensors between frameworks.

See https://dmlc.github.io/dlpack/latest/ (version 1.1, and capsules from before 1.0).
"""

from __future__ import annotations

import ctypes
from typing import Any, Final, NamedTuple

from p2pkv.calls.tensors.cuda import LEGACY_STREAM
from p2pkv.calls.tensors.header import FLOAT4_PAIR, FLOAT8
from p2pkv.errors import InvalidArgument
from p2pkv.host.interrupts import raise_if_interrupt

CPU: Final = 1
CUDA: Final = 2
CUDA_HOST: Final = 3
CUDA_MANAGED: Final = 13
READ_ONLY: Final = 1
VERSION: Final = (1, 0)
"""The newest layout of a capsule that is understood."""

_KINDS = {0: "int", 1: "uint", 2: "float", 4: "bfloat", 5: "complex"}
_BOOL, _FLOAT8, _FLOAT4 = 6, 7, 17


class DlTensor(NamedTuple):
    """The content of a capsule. ``strides`` are in elements, and None for C order."""

    dtype: str
    shape: tuple[int, ...]
    strides: tuple[int, ...] | None
    address: int
    device: int | None
    """The number of the GPU, or None for host memory."""
    stream: int
    readonly: bool
    keep: Any


class _DataType(ctypes.Structure):
    _fields_ = (("code", ctypes.c_uint8), ("bits", ctypes.c_uint8), ("lanes", ctypes.c_uint16))


class _Tensor(ctypes.Structure):
    _fields_ = (
        ("data", ctypes.c_void_p),
        ("device_type", ctypes.c_int32),
        ("device_id", ctypes.c_int32),
        ("ndim", ctypes.c_int32),
        ("dtype", _DataType),
        ("shape", ctypes.POINTER(ctypes.c_int64)),
        ("strides", ctypes.POINTER(ctypes.c_int64)),
        ("byte_offset", ctypes.c_uint64),
    )


class _Versioned(ctypes.Structure):
    _fields_ = (
        ("major", ctypes.c_uint32),
        ("minor", ctypes.c_uint32),
        ("manager", ctypes.c_void_p),
        ("deleter", ctypes.c_void_p),
        ("flags", ctypes.c_uint64),
        ("tensor", _Tensor),
    )


# Item access creates a private function object. Attribute access would return a process-wide
# object, whose argument types other libraries also set.
_is_valid: Any = ctypes.pythonapi["PyCapsule_IsValid"]
_is_valid.argtypes, _is_valid.restype = (ctypes.py_object, ctypes.c_char_p), ctypes.c_int
_pointer: Any = ctypes.pythonapi["PyCapsule_GetPointer"]
_pointer.argtypes, _pointer.restype = (ctypes.py_object, ctypes.c_char_p), ctypes.c_void_p


def read(tensor: Any) -> DlTensor:
    """Describes an object that has ``__dlpack__``. Raises InvalidArgument.

    The producer's pending work on a GPU tensor is ordered before any later work on ``stream``. A
    tensor that does not say whether it may be changed counts as read-only.
    """
    try:
        capsule, on_gpu = _exported(tensor)
    except (BufferError, RuntimeError, TypeError) as e:  # JAX raises TypeError for a donated array.
        raise_if_interrupt(e)
        raise InvalidArgument(
            f"tensor: cannot be read by DLPack: {e}; if it spans several devices, pass "
            "numpy.asarray(tensor); if it was deleted or donated, it has no contents"
        ) from None
    return _described(capsule, on_gpu)


def _exported(tensor: Any) -> tuple[Any, bool]:
    """Returns the tensor's capsule, and whether it is on a GPU."""
    kind, _ = tensor.__dlpack_device__()
    on_gpu = int(kind) in (CUDA, CUDA_MANAGED)
    if not on_gpu and int(kind) not in (CPU, CUDA_HOST):
        raise InvalidArgument(f"tensor: has the unsupported DLPack device type {int(kind)}")
    options: dict[str, Any] = {"stream": LEGACY_STREAM} if on_gpu else {}
    try:
        capsule = tensor.__dlpack__(max_version=VERSION, **options)
    except TypeError:  # The producer is older than DLPack 1.0.
        capsule = tensor.__dlpack__(**options)
    return capsule, on_gpu


def _described(capsule: Any, on_gpu: bool) -> DlTensor:
    if _is_valid(capsule, b"dltensor_versioned"):
        held = _Versioned.from_address(_pointer(capsule, b"dltensor_versioned"))
        if held.major != VERSION[0]:
            raise InvalidArgument(f"tensor: uses DLPack {held.major}.{held.minor}, not 1")
        found, readonly = held.tensor, bool(held.flags & READ_ONLY)
    else:
        found, readonly = _Tensor.from_address(_pointer(capsule, b"dltensor")), True
    shape = tuple(found.shape[: found.ndim])
    strides = tuple(found.strides[: found.ndim]) if found.strides else None
    return DlTensor(
        dtype=_dtype(found.dtype),
        shape=shape,
        strides=strides,
        address=found.data + found.byte_offset if found.data else 0,
        device=found.device_id if on_gpu else None,
        stream=LEGACY_STREAM,
        readonly=readonly,
        keep=capsule,  # The capsule gives the tensor back when it is freed.
    )


def _dtype(dtype: _DataType) -> str:
    code, bits, lanes = dtype.code, dtype.bits, dtype.lanes
    if lanes == 1 and code in _KINDS:
        return f"{_KINDS[code]}{bits}"
    if lanes == 1 and bits == 8 and code == _BOOL:
        return "bool"
    if lanes == 1 and bits == 8 and 0 <= code - _FLOAT8 < len(FLOAT8):
        return f"float8_{FLOAT8[code - _FLOAT8]}"
    if (code, bits, lanes) == (_FLOAT4, 4, 2):
        return FLOAT4_PAIR
    return f"of DLPack's code {code} with {bits} bits and {lanes} lanes"
