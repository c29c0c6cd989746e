"""Gives a disk another number of segments, or more directories, without moving a block. Pure.

A segment's slot in the ring depends on the number of segments, but its bytes can lie anywhere. So
the newest segments keep their *places*, a table says which slot has which place, and only the rows
of the marks file are reordered. See docs/formats.md.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import count
from struct import Struct
from typing import Final, NamedTuple

from msgspec.structs import astuple
from xxhash import xxh3_64_intdigest

from p2pkv.disk.blocks import DEVICES_MAX, Shape

PAGE: Final = 4096
_HEADER: Final = Struct("<7Q")
_SHAPE: Final = Struct("<5I")


class Reshaped(NamedTuple):
    marks: bytes
    places: tuple[int, ...]
    freed: list[int]
    """These are the places of the oldest segments, which do not fit into the new shape."""


def places_of(shape: Shape, table: Sequence[int]) -> Sequence[int]:
    """Returns the place of each slot: its number in the file times DEVICES_MAX, plus the device."""
    slots = (divmod(slot, shape.devices) for slot in range(shape.segments))
    return table or [number * DEVICES_MAX + device for number, device in slots]


def marks_bytes(shape: Shape) -> int:
    return (1 + shape.buckets) * PAGE + shape.segments * _row_bytes(shape)


def reshape(marks: bytes, old: Shape, table: Sequence[int], new: Shape) -> Reshaped:
    """Returns the marks file and the places for the new shape. A damaged header stays damaged.

    The two shapes may differ only in ``segments`` and ``devices``.
    """
    marks, made = marks.ljust(marks_bytes(old), b"\0"), bytearray(marks_bytes(new))
    rows_at = _row_of(old, 0).start
    made[:rows_at] = marks[:rows_at]
    newest = 0
    if marks[:8] == _header_sum(marks, old):
        made[:8], newest = _header_sum(marks, new), _HEADER.unpack_from(marks)[4]

    before = places_of(old, table)
    serials = range(newest, max(newest - old.segments, 0), -1)
    kept, dropped = serials[: new.segments], serials[new.segments :]
    places = {serial % new.segments: before[serial % old.segments] for serial in kept}
    for serial in kept:
        made[_row_of(new, serial)] = marks[_row_of(old, serial)]
    free = _free_places(set(places.values()), new.devices)
    for serial in range(newest + 1, newest + 1 + new.segments - len(kept)):
        places[serial % new.segments] = next(free)
    freed = [before[serial % old.segments] for serial in dropped]
    return Reshaped(bytes(made), tuple(places[slot] for slot in range(new.segments)), freed)


def _free_places(taken: set[int], devices: int) -> Iterator[int]:
    """Yields the lowest free place of the device that has the fewest segments."""
    held = [sum(place % DEVICES_MAX == device for place in taken) for device in range(devices)]
    free = [(p for p in count(device, DEVICES_MAX) if p not in taken) for device in range(devices)]
    while True:
        device = held.index(min(held))
        held[device] += 1
        yield next(free[device])


def _row_bytes(shape: Shape) -> int:
    return 8 * (1 + shape.segment_blocks // 32)


def _row_of(shape: Shape, serial: int) -> slice:
    start = (1 + shape.buckets) * PAGE + serial % shape.segments * _row_bytes(shape)
    return slice(start, start + _row_bytes(shape))


def _header_sum(marks: bytes, shape: Shape) -> bytes:
    salt = _HEADER.unpack_from(marks)[2]
    seed = (salt + xxh3_64_intdigest(_SHAPE.pack(*astuple(shape)))) % (1 << 64)
    return xxh3_64_intdigest(marks[8 : _HEADER.size], seed).to_bytes(8, "little")
