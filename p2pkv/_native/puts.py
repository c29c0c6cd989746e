"""Usual puts of data connections in one native call each: a client's end, and a node's.

What is usual is told by ``msgspec``'s bytes of the message, so neither end has a format of its own.
"""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from p2pkv import _native

REST, NEXT, NONE = range(3)
"""Which room a put's client was told of: what is left of its own, the next one; or none, and the
answer is still to be given."""

KIND_AT: Final = 13
"""Where in a message its kind is."""

_ffi, _lib = _native.core


_size, _object, _number = ctypes.c_size_t, ctypes.py_object, ctypes.c_ulonglong
_put: Final = _native.function(
    "p2pkv_py_put_ahead",
    _size,
    _object,
    _object,
    _object,
    ctypes.c_int,
    _number,
    _number,
    _number,
    ctypes.c_longlong,
)


class Forms(NamedTuple):
    """How usual messages look: numbers of the wire, and the packed options of a put that has none,
    and of one that is write-once."""

    version: int
    put: int
    filled: int
    statuses: int
    options: tuple[bytes, bytes]

    def write_to(self, forms: Any) -> None:
        forms.version, forms.put, forms.filled, forms.statuses = self[:4]
        forms.options_bytes = len(self.options[0])
        for i, packed in enumerate(self.options):
            _ffi.memmove(forms.options[i], packed, len(packed))


class PutLink:
    """A client's end: puts values into its room in a node's arena, which begins at ``arena``; or
    sends them (0)."""

    __slots__ = ("_address", "_link")

    def __init__(self, forms: Forms, fd: int, arena: int, spin_ns: int) -> None:
        self._link = link = _ffi.new("p2pkv_put_link *")
        forms.write_to(link.forms)
        link.fd, link.arena, link.spin_ns, link.spin_pays = fd, arena, spin_ns, 1
        link.streaming_min = _native.STREAMING_MIN
        self._address = int(_ffi.cast("uintptr_t", link))

    def put(
        self,
        keys: list[bytes],
        sizes: list[int],
        payload: Sequence[Any],
        once: bool,
        start: int,
        wanted: int,
        request: int,
        deadline_ns: int,
    ) -> tuple[int, int, int, bytes | None] | None:
        """(error, start, size, None): 0 and the room from now on, or an error as in ``_native``.

        (0, 0, 0, bytes): what has come of an answer that is not the usual one. None: nothing was
        done, as the payload is not one buffer for each value.
        """
        told: tuple[int, int, int, bytes | None] | None = _put(
            self._address, keys, sizes, payload, once, start, wanted, request, deadline_ns
        )
        return told
