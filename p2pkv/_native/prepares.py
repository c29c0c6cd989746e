"""Usual operations of a primary, taken by a backup in one native call."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from p2pkv import _native
from p2pkv._native.puts import Landing

_ffi, _lib = _native.core


_take: Final = _native.function("p2pkv_py_prepare_taker")()


class Forms(NamedTuple):
    """How usual messages look: numbers of the wire, and the kinds of operations."""

    version: int
    replicate: int
    replicated: int
    put: int
    evict: int
    seq_bits: int
    """Of a stamp (``digests.stamp_of``)."""


class Neighbour(NamedTuple):
    """The memory of a primary on this host."""

    packed: bytes
    """How its messages name it."""
    address: int
    nbytes: int


Evicted = tuple[int, bytes, int]
"""Bucket, key, and the stamp of the eviction."""


class Prepared(NamedTuple):
    """Operations that were prepared."""

    length: int
    """Of their message, in bytes."""
    request: int
    items: list[Any]
    """The values, allocated at the start of the room, in its order."""
    evicted: list[Evicted]
    """What the primary has given up."""
    committed: list[Any]
    """Of what was prepared before and has left the logs now: values to be made visible, and
    ``Evicted``."""
    told: list[tuple[Any, int]]
    """Replicas of which something else is committed, too, and up to where."""
    extents: int
    """Bytes of the arena that the values take,"""
    value_bytes: int
    """and those of the values themselves."""
    unsent: bytes | None
    """Of the answer."""


class Wanted(NamedTuple):
    """Operations that were not prepared, as there was no room for their values."""

    lengths: list[int]
    """Of the extents that they take."""
    evicted: list[Evicted]
    """What the primary has given up for them."""


class PrepareDesk:
    """A backup's end. ``things``: replicas by bucket, the buckets that are open, those that had no
    room for a value, the usual options, the classes of objects, operations and entries, and how
    objects stand that were allocated."""

    __slots__ = ("_address", "_desk", "_things")

    def __init__(
        self,
        forms: Forms,
        arena: tuple[int, int],
        things: tuple[Any, ...],
        *,
        keys_max: int,
        key_bytes_max: int,
        value_bytes_max: int,
        payload_bytes_max: int,
    ) -> None:
        self._desk = desk = _ffi.new("p2pkv_prepare_desk *")
        desk.version, desk.replicate, desk.replicated, desk.put, desk.evict, desk.seq_bits = forms
        desk.arena, desk.arena_bytes = arena
        desk.keys_max, desk.key_bytes_max = keys_max, key_bytes_max
        desk.value_bytes_max, desk.payload_bytes_max = value_bytes_max, payload_bytes_max
        self._address = int(_ffi.cast("uintptr_t", desk))
        self._things = things

    def land(self, message: int, have: int, room: tuple[int, int]) -> Landing | None:
        """Where the values go that follow the operations at an address, if those are usual."""
        landing = _lib.p2pkv_prepares_land(self._desk, message, have, *room)
        return Landing(landing) if landing else None

    def take(
        self,
        sender: Any,
        source: Neighbour | None,
        message: int,
        have: int,
        fd: int,
        room: tuple[int, int],
        metadata: int,
        each: int,
        revision: int,
        places: list[int] | None = None,
    ) -> Prepared | Wanted | None:
        """Prepare and answer the operations of the message at an address, if all are usual, and
        ``sender`` is the primary of their buckets.

        Their values lie in ``source``; None: they came behind the message, and are in the ``room``
        (start and end) now. ``places``: where they go instead of there. ``metadata``: how many
        bytes of that there is room for, ``each``: what an object takes beside its key.
        """
        taken = _take(
            self._things,
            source,
            places,
            sender,
            self._address,
            message,
            have,
            fd,
            *room,
            metadata,
            each,
            revision,
        )
        if taken is None:
            return None
        return Wanted._make(taken) if len(taken) == 2 else Prepared._make(taken)
