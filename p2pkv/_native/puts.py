"""Usual puts of data connections in one native call each: a client's end, and a node's.

What is usual is told by ``msgspec``'s bytes of the message, so neither end has a format of its own.
"""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from p2pkv import _native
from p2pkv._native.index import Writer

REST, NEXT, NONE = range(3)
"""Which room a put's client was told of: what is left of its own, the next one; or none, and the
answer is still to be given."""

KIND_AT: Final = 13
"""Where in a message its kind is."""

_ffi, _lib = _native.core


_size, _object, _number = ctypes.c_size_t, ctypes.py_object, ctypes.c_ulonglong
_take: Final = _native.function(
    "p2pkv_py_take_put",
    _size,
    _object,
    _size,
    ctypes.c_ssize_t,
    ctypes.c_int,
    ctypes.c_int,
    _object,
    *[_number] * 9,
)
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
_read: Final = _native.function(
    "p2pkv_py_read_copied", _size, _object, _size, ctypes.c_ssize_t, ctypes.c_int, *[_number] * 3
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


class Taken(NamedTuple):
    """A put that was taken."""

    length: int
    """Of its message, in bytes."""
    request: int
    made: list[Any]
    gone: list[Any]
    """The objects that it replaced."""
    wanted: int
    """Bytes of room that its client wants for what it may put next."""
    room: int
    """REST, NEXT or NONE."""
    unsent: bytes | None
    """Of the answer."""


class Proposed(NamedTuple):
    """A usual put that others must have, too: nothing is done yet. Lists have one for each key."""

    length: int
    """Of its message, in bytes."""
    request: int
    wanted: int
    """Bytes of room that its client wants for what it may put next."""
    buckets: list[int]
    places: list[tuple[int, bytes]]
    """Bucket and key."""
    ops: list[Any]
    made: list[Any]
    """Objects that are not visible; their values have headers."""


class Landing:
    """Values of puts that are arriving: where they go in the arena is held until ``close``."""

    __slots__ = ("_bytes", "_landing")

    def __init__(self, landing: Any) -> None:
        self._landing = landing
        self._bytes = int(landing.left)

    @property
    def left(self) -> int:
        """Bytes that are still to come."""
        return int(self._landing.left)

    @property
    def message(self) -> tuple[int, int]:
        """Address and bytes of a copy of the message, without the values."""
        landing = self._landing
        return int(_ffi.cast("uintptr_t", landing.message)), int(landing.message_bytes)

    @property
    def kind(self) -> int:
        """Of the message."""
        return int(self._landing.message[KIND_AT])

    def copy(self) -> bytes:
        """The message."""
        return bytes(_ffi.buffer(self._landing.message, self._landing.message_bytes))

    def payload(self) -> bytearray:
        """A copy of the values, which are all there."""
        copy = bytearray(self._bytes)
        if copy:
            _lib.p2pkv_landing_copy(
                self._landing, int(_ffi.cast("uintptr_t", _ffi.from_buffer(copy)))
            )
        return copy

    def feed(self, address: int, have: int) -> int:
        """Take bytes that were received already; how many of them are the values'."""
        return int(_lib.p2pkv_landing_feed(self._landing, address, have))

    def receive(self, fd: int) -> int:
        """Receive what is there, up to a MiB. How many bytes came, 0 for none, or the negative of
        an error as in ``_native``."""
        return int(_lib.p2pkv_landing_receive(self._landing, fd))

    def close(self) -> None:
        """May be called again."""
        landing, self._landing = self._landing, _ffi.NULL
        _lib.p2pkv_landing_end(landing)


class PutDesk:
    """A node's end. ``things``: the sets of buckets that it is primary of, and of those that others
    must have, too; all buckets, the usual options, the class of objects, and how new ones stand.
    ``copied``: the last three for objects that are not visible yet, and the class of operations."""

    __slots__ = ("_address", "_copied", "_desk", "_things")

    def __init__(
        self,
        forms: Forms,
        published: Writer,
        arena: int,
        things: tuple[Any, ...],
        copied: tuple[Any, ...],
        *,
        keys_max: int,
        key_bytes_max: int,
        value_bytes_max: int,
        payload_bytes_max: int,
    ) -> None:
        self._desk = desk = _ffi.new("p2pkv_put_desk *")
        forms.write_to(desk.forms)
        desk.index, desk.arena = published.address, arena
        desk.keys_max, desk.key_bytes_max = keys_max, key_bytes_max
        desk.value_bytes_max, desk.payload_bytes_max = value_bytes_max, payload_bytes_max
        self._address = int(_ffi.cast("uintptr_t", desk))
        self._things = things
        self._copied = copied

    def needs(self, message: int, have: int) -> int:
        """Bytes of the arena for the values that follow the put at the address ``message``; 0: it
        is not usual."""
        return int(_lib.p2pkv_landing_needs(self._desk, message, have))

    def land(self, message: int, have: int, room: tuple[int, int]) -> Landing | None:
        """Where the values go that follow the put at the address ``message``, if it is usual."""
        landing = _lib.p2pkv_landing_begin(self._desk, message, have, *room)
        return Landing(landing) if landing else None

    def take(
        self,
        message: int,
        have: int,
        follow: bool,
        fd: int,
        answers: Any,
        forgotten: int,
        room: tuple[int, int],
        next: tuple[int, int],
        version: int,
        metadata: int,
        each: int,
        revision: int,
    ) -> Taken | None:
        """Commit and answer the put that begins at the address ``message``, if it is a usual one.

        ``follow``: one whose values came behind it; they are in the room now, which is the node's.
        ``answers`` and ``forgotten``: the numbers of those that its session knows. ``room``, and
        the ``next`` one, are start and end. ``version``: the last one that was given. ``metadata``:
        how many bytes of that there is room for, ``each``: what an object takes beside its key.
        """
        taken = _take(
            self._address, self._things, message, have, follow, fd, answers, forgotten,
            *room, *next, version, metadata, each, revision,
        )  # fmt: skip
        return None if taken is None else Taken._make(taken)

    def propose(
        self, message: int, have: int, follow: bool, room: tuple[int, int], version: int
    ) -> Proposed | None:
        """What the put at the address ``message`` would do, if it is a usual one; arguments as for
        ``take``. It is to be decided whether it may."""
        read = _read(self._address, self._copied, message, have, follow, *room, version)
        return None if read is None else Proposed._make(read)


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
