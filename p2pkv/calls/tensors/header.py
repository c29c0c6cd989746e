"""The header of a stored tensor: its dtype, shape and dimension order. Does no I/O.

::

    magic "p2pkvT" · version u8 · 0 u8 · bytes of MessagePack u16 · MessagePack · zeros

The MessagePack part is the array ``[dtype, shape, order]``, with the order as in ``layouts.py``.
The zeros pad the header to a multiple of 64 bytes, and the elements follow without gaps. A header
depends only on dtype, shape and order, so a reader that expects a specific tensor can compare
headers byte for byte.
"""

from __future__ import annotations

from functools import lru_cache
from math import prod
from struct import Struct
from typing import Annotated

import msgspec
from msgspec import Meta as Limit

from p2pkv.calls.tensors.layouts import DIMENSIONS_MAX, SHAPES_CACHED, Layout, check_order, packed
from p2pkv.errors import CorruptValue, InvalidArgument, TensorMismatch

MAGIC = b"p2pkvT"
VERSION = 1
ALIGNMENT = 64
HEADER_BYTES_MAX = 1024
PREFIX = Struct("<6sBxH")

FLOAT8 = ("e3m4", "e4m3", "e4m3b11fnuz", "e4m3fn", "e4m3fnuz", "e5m2", "e5m2fnuz", "e8m0fnu")
"""The formats of eight bits, in the order of DLPack's codes."""
FLOAT4_PAIR = "float4_e2m1fn_x2"
"""Only torch has this dtype, whose element is a byte with two numbers."""

ITEMSIZES: dict[str, int] = {
    "bool": 1,
    "bfloat16": 2,
    "complex64": 8,
    "complex128": 16,
    **{f"{kind}{bits}": bits // 8 for kind in ("int", "uint") for bits in (8, 16, 32, 64)},
    **{f"float{bits}": bits // 8 for bits in (16, 32, 64)},
    **{f"float8_{name}": 1 for name in FLOAT8},
    FLOAT4_PAIR: 1,
}
"""Bytes of an element of each dtype, by the names that numpy, ml_dtypes and torch share."""


def known_dtype(name: str) -> str:
    """Returns ``name``, or raises InvalidArgument if that dtype cannot be stored."""
    if name not in ITEMSIZES:
        raise InvalidArgument(f"dtype {name}: must be one of {', '.join(sorted(ITEMSIZES))}")
    return name


class TensorHeader(
    msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False
):
    """The dtype, shape and order of a stored tensor."""

    dtype: Annotated[str, Limit(max_length=32)]
    shape: Annotated[
        tuple[Annotated[int, Limit(ge=0, lt=1 << 62)], ...], Limit(max_length=DIMENSIONS_MAX)
    ]
    order: Annotated[
        tuple[Annotated[int, Limit(ge=0, lt=DIMENSIONS_MAX)], ...],
        Limit(max_length=DIMENSIONS_MAX),
    ] = ()
    """The dimensions in memory order; see ``layouts``."""

    @classmethod
    @lru_cache(SHAPES_CACHED)
    def of(cls, dtype: str, layout: Layout) -> TensorHeader:
        """Returns the header for a tensor. Raises InvalidArgument if it cannot be stored."""
        if len(layout.shape) > DIMENSIONS_MAX:
            raise InvalidArgument(f"{len(layout.shape)} dimensions, limit {DIMENSIONS_MAX}")
        return cls(known_dtype(dtype), layout.shape, layout.order)

    @property
    def layout(self) -> Layout:
        """Returns the layout of the elements as they are stored."""
        return packed(self.shape, ITEMSIZES[self.dtype], self.order)

    def encode(self) -> bytes:
        body = _encoder.encode(self)
        return (PREFIX.pack(MAGIC, VERSION, len(body)) + body).ljust(_padded(len(body)), b"\0")

    def __str__(self) -> str:
        return f"{self.dtype}{list(self.shape)}"


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(TensorHeader)


def header_bytes(start: memoryview | bytes, name: str) -> int:
    """Returns the length of the header that begins with ``start``.

    Raises TensorMismatch or CorruptValue.
    """
    if len(start) < PREFIX.size or bytes(start[: len(MAGIC)]) != MAGIC:
        raise TensorMismatch(f"{name}: its value is not a tensor")
    _, version, length = PREFIX.unpack_from(start)
    if version != VERSION:
        raise TensorMismatch(
            f"{name}: the tensor has format version {version}, but this release reads version "
            f"{VERSION}"
        )
    if _padded(length) > HEADER_BYTES_MAX:
        raise CorruptValue(f"{name}: invalid tensor header of {length} bytes")
    return _padded(length)


def decode(value: memoryview | bytes, size: int, name: str) -> TensorHeader:
    """Parses the header at the start of ``value``, and checks it against the total ``size``.

    ``value`` may be truncated after the header. Raises TensorMismatch or CorruptValue.
    """
    header, expected = measure(value, name)
    if size != expected:
        raise CorruptValue(f"{name}: {size} bytes for a tensor {header}")
    return header


def measure(value: memoryview | bytes, name: str) -> tuple[TensorHeader, int]:
    """Returns the header with which ``value`` begins, and the size of a value with that header.

    Raises TensorMismatch, CorruptValue.
    """
    length = header_bytes(value, name)
    _, _, body = PREFIX.unpack_from(value)
    try:
        header = _decoder.decode(value[PREFIX.size : PREFIX.size + body])
        check_order(header.order, len(header.shape))
    except (msgspec.MsgspecError, InvalidArgument) as e:
        raise CorruptValue(f"{name}: not the header of a tensor: {e}") from None
    if header.dtype not in ITEMSIZES:
        raise TensorMismatch(f"{name}: a tensor of the unknown dtype {header.dtype!r}")
    return header, length + prod(header.shape) * ITEMSIZES[header.dtype]


def _padded(body: int) -> int:
    return -(-(PREFIX.size + body) // ALIGNMENT) * ALIGNMENT
