"""Helpers for buffers: their bytes, their addresses, and large copies without the GIL."""

from __future__ import annotations

import ctypes
import re
from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final

from p2pkv._native.library import builtin, ffi
from p2pkv.errors import InvalidArgument

OFF_GIL_MIN = 256 << 10
"""From this size on, a copy takes longer than releasing the GIL and taking it back."""

blank_bytes: Final[Callable[[int], tuple[bytes, memoryview]]] = builtin("p2pkv_blank_bytes")
"""Allocates an uninitialized ``bytes`` of the given size, and returns it with a writable view
through which the caller fills it."""

_NAMES: Final = re.compile(":[^:]*:")
_REFERENCES: Final = re.compile("[OPz&X]|Z(?![fdg])")
"""Matches object references and pointers in a buffer's format, once field names are removed."""


def bytes_of(value: Any, name: str) -> memoryview:
    """Return the bytes of a contiguous buffer. Raises InvalidArgument for any other value.

    Buffers whose elements refer to other memory are rejected, too. Their bytes mean nothing in
    another process, and bytes that are written over them are not valid references.
    """
    try:
        view = memoryview(value)
    except TypeError:
        raise InvalidArgument(
            f"{name}: must support the buffer protocol, which {type(value).__name__} does not"
        ) from None
    except (ValueError, BufferError) as e:
        view = _without_format(value, name, e)
    if not view.c_contiguous:
        raise InvalidArgument(f"{name}: must be contiguous (C order)")
    if view.nbytes and not ffi.from_buffer(view):
        raise InvalidArgument(
            f"{name}: has {view.nbytes} bytes at address 0; pass allocated memory"
        )
    if view.format == "B" and view.itemsize == 1:
        return view if view.ndim == 1 else _flat(view)
    if _refers(view):
        raise InvalidArgument(
            f"{name}: has elements that refer to other memory (format {view.format!r}); serialize "
            "them to bytes first"
        )
    return _flat(view)


def _flat(view: memoryview) -> memoryview:
    return view.cast("B") if view.nbytes else memoryview(bytearray())


def _without_format(value: Any, name: str, error: Exception) -> memoryview:
    """Return a raw view of a numpy array whose dtype the buffer protocol does not support, such as
    datetime64 or bfloat16."""
    dtype: Any = getattr(value, "dtype", None)
    advice = ""
    if not getattr(dtype, "hasobject", True) and hasattr(value, "view"):
        try:
            return memoryview(value.view(f"V{dtype.itemsize}"))
        except TypeError:  # JAX has numpy's dtypes, except for the raw ones.
            advice = "; convert it with numpy.asarray"
    raise InvalidArgument(f"{name}: cannot be read as a buffer: {error}{advice}") from None


def _refers(view: memoryview) -> bool:
    """Return whether the buffer's elements are object references or pointers."""
    if view.format == "B":  # ctypes gives packed structures and unions this format, too.
        return _has_references(type(view.obj))
    return _names_references(view.format)


@lru_cache(256)
def _names_references(format: str) -> bool:
    return _REFERENCES.search(_NAMES.sub("", format)) is not None


def _has_references(kind: Any) -> bool:
    """Return whether a ctypes type contains references or pointers. Any other type counts as plain
    bytes."""
    if issubclass(kind, (ctypes.Structure, ctypes.Union)):
        fields = [field for base in kind.__mro__ for field in base.__dict__.get("_fields_", ())]
        return any(_has_references(field[1]) for field in fields)
    if issubclass(kind, ctypes.Array):
        return _has_references(kind._type_)
    letter = getattr(kind, "_type_", "")  # For a pointer, this is a type instead of a letter.
    return hasattr(kind, "_flags_") or not isinstance(letter, str) or letter in set("OPzZ")


def copy(target: memoryview, source: memoryview) -> None:
    """Copy ``source`` into ``target``. Both must be contiguous bytes of the same length."""
    n = len(source)
    if n < OFF_GIL_MIN or source.readonly or target.readonly:
        target[:] = source
        return
    kind = ctypes.c_char * n
    ctypes.memmove(kind.from_buffer(target), kind.from_buffer(source), n)


class ArenaRun:
    """A range of the arena that is being sent without a copy. Call ``done`` afterwards, to release
    the references that keep its values in memory. ``done`` is thread-safe."""

    __slots__ = ("done", "other_bytes", "view")

    def __init__(self, view: memoryview, done: Callable[[], None], other_bytes: int = 0) -> None:
        self.view = view
        self.done = done
        self.other_bytes = other_bytes
        """If the view covers only part of a value, the remaining bytes, which are held in memory
        too."""


class _PyBuffer(ctypes.Structure):
    """The ``Py_buffer`` of CPython's stable ABI. PEP 688 gives Python code no buffer's address."""

    _fields_ = (
        ("buf", ctypes.c_void_p),
        ("obj", ctypes.c_void_p),
        ("len", ctypes.c_ssize_t),
        ("itemsize", ctypes.c_ssize_t),
        ("readonly", ctypes.c_int),
        ("ndim", ctypes.c_int),
        ("format", ctypes.c_char_p),
        ("shape", ctypes.c_void_p),
        ("strides", ctypes.c_void_p),
        ("suboffsets", ctypes.c_void_p),
        ("internal", ctypes.c_void_p),
    )


_get_buffer: Any = ctypes.pythonapi["PyObject_GetBuffer"]
_get_buffer.argtypes = (ctypes.py_object, ctypes.POINTER(_PyBuffer), ctypes.c_int)
_get_buffer.restype = ctypes.c_int
_release_buffer: Any = ctypes.pythonapi["PyBuffer_Release"]
_release_buffer.argtypes = (ctypes.POINTER(_PyBuffer),)
_release_buffer.restype = None


def address_of(view: memoryview) -> int:
    """Return the address of a contiguous buffer, even a read-only one. The address is valid for as
    long as ``view`` is kept."""
    buffer = _PyBuffer()
    _get_buffer(view, ctypes.byref(buffer), 0)
    try:
        return int(buffer.buf or 0)
    finally:
        _release_buffer(ctypes.byref(buffer))
