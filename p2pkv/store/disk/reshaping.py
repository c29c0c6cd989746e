"""Resizes a disk tier, or adds directories to it, without moving any value. Does no I/O.

The tier writes fixed-size segments to a circular log, the *ring*. A segment's slot in the ring is
its serial number modulo the number of segments, so resizing changes the slots. The segments still
keep their *places* (physical locations), because an indirection table maps slots to places. Only
the marks file, which has a row per slot with that segment's valid values, is reordered. Shrinking
the tier drops the oldest segments that no longer fit. See p2pkv/_native/disk/README.md.

Drives work in parallel only if adjacent segments are on different drives, so an added drive's
places are striped over the whole ring. New segments then overwrite some old segments before all
free places are used, and a second table names each old segment's *successor*, the new segment that
overwrites it.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterator, Sequence
from itertools import count, islice
from struct import Struct
from typing import Final, NamedTuple

from msgspec.structs import astuple
from xxhash import xxh3_64_intdigest

from p2pkv._native.library import ffi
from p2pkv.store.disk.blocks import DEVICES_MAX, Shape

PAGE: Final = 4096
_HEADER: Final = Struct("<7Q")
_SHAPE: Final = Struct("<5I")


class RingLayout(NamedTuple):
    """The locations of the segments. ``struct p2pkv_disk_options`` explains the fields."""

    places: tuple[int, ...] = ()
    first_kept: int = 0
    successors: tuple[int, ...] = ()

    def successor(self, serial: int, shape: Shape) -> int:
        nth = serial - self.first_kept
        return self.successors[nth] if 0 <= nth < len(self.successors) else serial + shape.segments

    def options(self) -> dict[str, object]:
        return {
            "places": ffi.new("uint32_t[]", self.places) if self.places else ffi.NULL,
            "successors": ffi.new("uint64_t[]", self.successors),
            "first_kept": self.first_kept,
            "kept": len(self.successors),
        }


class Reshaped(NamedTuple):
    marks: bytes
    layout: RingLayout
    freed: list[int]
    """The physical locations of the oldest segments, which do not fit into the new shape."""


def places_of(shape: Shape, table: Sequence[int]) -> Sequence[int]:
    """Returns each slot's physical location, as ``index in file * DEVICES_MAX + device``."""
    slots = (divmod(slot, shape.devices) for slot in range(shape.segments))
    return table or [number * DEVICES_MAX + device for number, device in slots]


def marks_bytes(shape: Shape) -> int:
    return (1 + shape.buckets) * PAGE + shape.segments * _row_bytes(shape)


def reshape(marks: bytes, old: Shape, layout: RingLayout, new: Shape) -> Reshaped:
    """Returns the marks file and the layout for the new shape. A damaged header stays damaged.

    The two shapes may differ only in ``segments`` and ``devices``.
    """
    marks, made = marks.ljust(marks_bytes(old), b"\0"), bytearray(marks_bytes(new))
    rows_at = _row_of(old, 0).start
    made[:rows_at] = marks[:rows_at]
    newest = 0
    if marks[:8] == _header_sum(marks, old):
        made[:8], newest = _header_sum(marks, new), _HEADER.unpack_from(marks)[4]

    held = _held_places(old, layout, newest)
    serials = list(held)
    dropped, kept = serials[: -new.segments], serials[-new.segments :]
    for serial in kept:
        made[_row_of(new, serial)] = marks[_row_of(old, serial)]
    taken = [held[serial] for serial in kept]
    free = list(islice(_free_places(set(taken), new.devices), new.segments - len(kept)))
    is_spreading = newest < max(layout.successors, default=0)
    ring = _spread(free, taken) if new.devices > old.devices or is_spreading else free + taken
    after = RingLayout(
        tuple(ring[(slot - newest - 1) % new.segments] for slot in range(new.segments))
    )
    if ring[len(free) :] != taken:
        successors = {place: serial for serial, place in enumerate(ring, newest + 1)}
        after = RingLayout(after.places, kept[0], tuple(successors[place] for place in taken))
    if amendments := marks[_table_at(old) :]:
        made = made.ljust(_table_at(new), b"\0") + amendments
    return Reshaped(bytes(made), after, [held[serial] for serial in dropped])


def _held_places(shape: Shape, layout: RingLayout, newest: int) -> dict[int, int]:
    """Maps each surviving segment's serial number to its physical location, oldest first."""
    places = places_of(shape, layout.places)
    return {
        serial: places[successor % shape.segments]
        for serial in range(max(newest - shape.segments + 1, layout.first_kept, 1), newest + 1)
        if (successor := layout.successor(serial, shape)) > newest
    }


def _spread(free: list[int], taken: list[int]) -> list[int]:
    """Returns all segment locations in their future write order, striped over the devices.

    When it is the turn of a device without a free location, the oldest remaining location in
    ``taken`` is used instead, because segments must be evicted oldest first.
    """
    counts = Counter(place % DEVICES_MAX for place in free + taken)
    turns = sorted(((i + 1) / n, device) for device, n in counts.items() for i in range(n))
    unused = {device: deque(p for p in free if p % DEVICES_MAX == device) for device in counts}
    oldest = deque(taken)
    return [(unused[device] or oldest).popleft() for _, device in turns]


def _free_places(taken: set[int], devices: int) -> Iterator[int]:
    """Yields the lowest free place of the device that has the fewest segments."""
    held = [sum(place % DEVICES_MAX == device for place in taken) for device in range(devices)]
    free = [(p for p in count(device, DEVICES_MAX) if p not in taken) for device in range(devices)]
    while True:
        device = held.index(min(held))
        held[device] += 1
        yield next(free[device])


def _table_at(shape: Shape) -> int:
    """Returns the offset of the amendments, which name their blocks by serial number."""
    return -(-marks_bytes(shape) // PAGE) * PAGE


def _row_bytes(shape: Shape) -> int:
    return 8 * (1 + shape.segment_blocks // 32)


def _row_of(shape: Shape, serial: int) -> slice:
    start = (1 + shape.buckets) * PAGE + serial % shape.segments * _row_bytes(shape)
    return slice(start, start + _row_bytes(shape))


def _header_sum(marks: bytes, shape: Shape) -> bytes:
    salt = _HEADER.unpack_from(marks)[2]
    seed = (salt + xxh3_64_intdigest(_SHAPE.pack(*astuple(shape)))) % (1 << 64)
    return xxh3_64_intdigest(marks[8 : _HEADER.size], seed).to_bytes(8, "little")
