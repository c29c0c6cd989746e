"""Copying bytes, and noticing when a lent view is let go of."""

from __future__ import annotations

import ctypes
import mmap
import random
from array import array
from typing import Any

import numpy as np
import pytest

from p2pkv.errors import InvalidArgument
from p2pkv.protocol.buffers import OFF_GIL_MIN, bytes_of, copy


class Plain(ctypes.Structure):
    _fields_ = (("O", ctypes.c_int), ("P", ctypes.c_double * 2))


class PlainPacked(ctypes.Structure):
    _pack_ = 1
    _layout_ = "ms"
    _fields_ = (("a", ctypes.c_byte), ("b", ctypes.c_int))


class Pointing(ctypes.Structure):
    _fields_ = (("a", ctypes.c_int), ("b", ctypes.c_void_p))


class PointingPacked(ctypes.Structure):
    _pack_ = 1
    _layout_ = "ms"
    _fields_ = (("a", ctypes.c_byte), ("b", ctypes.py_object * 2))


class Either(ctypes.Union):
    _fields_ = (("a", ctypes.c_int), ("b", ctypes.POINTER(ctypes.c_int)))


@pytest.mark.parametrize(
    "value",
    [
        b"abc",
        bytearray(b"abc"),
        mmap.mmap(-1, 3),
        array("d", [1, 2]),
        (ctypes.c_int * 2)(3, 4),
        ctypes.c_int(5),
        (Plain * 2)(),
        PlainPacked(1, 2),
        (PlainPacked * 3)(),
        np.float32(1),
        np.array([True, False]),
        np.ones((2, 3), "f2"),
        np.ones(2, "c8"),
        np.ones(2, "c16"),
        np.ones(2, [("O", "i4"), ("b", "f8", (2,))]),
        np.array(["ab"]),
        np.ones(2, ">i4"),
        np.array(["2026-01-01"], "M8[s]"),
        np.array(7, "m8[s]"),
        np.ones(2, [("t", "M8[s]")]),
        np.ones((0, 3)),
    ],
    ids=lambda value: getattr(getattr(value, "dtype", None), "str", type(value).__name__),
)
def test_pointer_free_buffers_convert_to_a_flat_byte_view(value: Any) -> None:
    view = bytes_of(value, "value")
    assert (view.format, view.ndim, view.itemsize) == ("B", 1, 1)
    assert view == (value.tobytes() if hasattr(value, "tobytes") else bytes(value))


@pytest.mark.parametrize(
    ("value", "says"),
    [
        *[
            (value, "refer to other memory")
            for value in (
                np.array([None]),
                np.array([], object),
                np.zeros(2, [("a", "i4"), ("b", "O")]),
                (ctypes.py_object * 2)(),
                (ctypes.c_void_p * 2)(),
                (ctypes.c_char_p * 2)(),
                (ctypes.c_wchar_p * 2)(),
                (ctypes.POINTER(ctypes.c_int) * 2)(),
                (ctypes.CFUNCTYPE(None) * 2)(),
                Pointing(),
                PointingPacked(),
                Either(),
                (Either * 2)(),
            )
        ],
        (np.zeros(2, [("a", "M8[s]"), ("b", "O")]), "cannot be read as a buffer"),
        (np.arange(5)[::-1], "must be contiguous"),
        (np.zeros(5, "M8[s]")[::2], "must be contiguous"),
        ("text", "must support the buffer protocol, which str does not"),
    ],
)
def test_pointers_object_references_and_non_contiguous_buffers_are_rejected(
    value: Any, says: str
) -> None:
    with pytest.raises(InvalidArgument, match=f"value: .*{says}"):
        bytes_of(value, "value")


def test_a_buffer_that_was_released_is_refused() -> None:
    view = memoryview(b"abc")
    view.release()
    with pytest.raises(InvalidArgument, match="released"):
        bytes_of(view, "value")


@pytest.mark.parametrize("size", [0, 1, OFF_GIL_MIN - 1, OFF_GIL_MIN, OFF_GIL_MIN + 1])
@pytest.mark.parametrize("kind", [bytes, bytearray])
def test_a_copy_is_the_same_bytes(size: int, kind: type) -> None:
    source = kind(random.Random(size).randbytes(size))
    target = bytearray(size + 2)
    copy(memoryview(target)[1:-1], memoryview(source))
    assert target == b"\0" + source + b"\0"


@pytest.mark.parametrize("size", [4, OFF_GIL_MIN])
def test_nothing_is_copied_into_memory_that_is_read_only(size: int) -> None:
    with pytest.raises(TypeError):
        copy(memoryview(bytes(size)), memoryview(bytearray(size)))
