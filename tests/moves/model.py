"""What the cluster should hold, and how a copy may differ from it. Does no I/O."""

import math
import random
import zlib
from itertools import count
from typing import NamedTuple

HEADER_BYTES = ALIGNMENT = 64
EARLY_S, LATE_S = 1.0, 5.0
"""A copy may expire this much earlier or later than its put implies. A restart converts the time
through the wall clock, and a move adds its transit time, which is below the nodes' timeout."""
DELETED_MAX = 300
CLIENT_PIN = "pin()"

_OFFSETS = 1 << 20
_BYTES = random.Random(0).randbytes(_OFFSETS + (8 << 20))


class Value(NamedTuple):
    bucket: int
    size: int
    tenant: str = ""
    style: str = "hashed"
    """The kind of key: ``hashed``, ``tag`` or ``block``."""
    write_once: bool = False
    pin: str = ""
    """This is ``soft_pin``, ``hard_pin``, ``CLIENT_PIN`` or empty."""
    ttl_s: float | None = None
    is_read: bool = True
    """False for a block that nobody reads before the last check."""
    key: bytes = b""
    version: int = 0
    put_between: tuple[float, float] = (0.0, 0.0)
    """The times between which ``ttl_s`` was set."""
    serial: int = 0
    """The number of the put, which orders all values by age."""

    @property
    def is_hard(self):
        return self.pin in ("hard_pin", CLIENT_PIN)

    @property
    def extent(self):
        """Returns the memory that one copy takes."""
        return -(-(self.size + HEADER_BYTES) // ALIGNMENT) * ALIGNMENT

    @property
    def next_version(self):
        """Has another size, so that an outdated backup shows without a read."""
        size = self.size + 1 if self.size % ALIGNMENT else self.size + 1 - ALIGNMENT
        pin = "" if self.pin == CLIENT_PIN else self.pin  # That pin ends with its value.
        return self._replace(size=size, pin=pin, version=self.version + 1)

    @property
    def _offset(self):
        return (zlib.crc32(self.key) + self.version) % _OFFSETS

    @property
    def content(self):
        return memoryview(_BYTES)[self._offset : self._offset + self.size]

    def matches(self, data):
        return len(data) == self.size and _BYTES.startswith(data, self._offset)

    @property
    def expiry(self):
        """Returns the earliest and the latest time at which a copy may expire."""
        ttl_s = math.inf if self.ttl_s is None else self.ttl_s
        return self.put_between[0] + ttl_s - EARLY_S, self.put_between[1] + ttl_s + LATE_S

    def may_have_expired(self, now):
        return now >= self.expiry[0]


class Copy(NamedTuple):
    """What a node has said about a key, at some time ``between`` these two."""

    size: int | None
    options: tuple[str, ...] = ()
    expires_s: float | None = None
    between: tuple[float, float] = (0.0, 0.0)
    reason: str = ""

    @property
    def is_on_disk(self):
        """A node does not tell the pin and the TTL of a value that is only on its disk."""
        return "on disk" in self.options


LOST, COPY_LOST, UNPINNED = "lost", "lost one copy of", "unpinned"
PINNED, TTL_CHANGED = "pinned", "changed the TTL of"


def difference(value, copies):
    """Returns what has happened to a value whose bucket's nodes have these ``copies``, or ""."""
    found = [copy for copy in copies if copy.size is not None]
    earliest, latest = value.expiry
    for copy in found:
        if copy.size != value.size:
            return "kept another version of"
        if copy.between[0] > latest:
            return "did not expire"
        if copy.is_on_disk:
            continue
        if ("write_once" in copy.options) != value.write_once:
            return "changed write_once of"
        if {"soft_pin", "hard_pin"}.intersection(copy.options) and not value.pin:
            return PINNED
        left_s = math.inf if copy.expires_s is None else copy.expires_s
        if copy.between[1] + left_s < earliest or copy.between[0] + left_s > latest:
            return TTL_CHANGED
    if any(c.size is None and not value.may_have_expired(c.between[1]) for c in copies):
        return COPY_LOST if found else LOST
    # A disk may take a value with a soft pin, but a hard pin keeps it in memory.
    if value.pin == CLIENT_PIN:  # Only a node's sum of pinned bytes shows this pin.
        return UNPINNED if any(copy.is_on_disk for copy in found) else ""
    in_memory = [copy for copy in found if value.is_hard or not copy.is_on_disk]
    return UNPINNED if value.pin and any(value.pin not in c.options for c in in_memory) else ""


class Model:
    def __init__(self):
        self.values = {}
        """The acknowledged values by key, oldest first."""
        self.deleted = {}
        """The values that were deleted last. No key is used again."""
        self.puts, self.uses = [], []
        """The values that were put, and those that were read or changed, until ``take_calls``."""
        self._serials = count(1)

    @property
    def all(self):
        return list(self.values.values())

    def put(self, value):
        self.values[value.key] = value = value._replace(serial=next(self._serials))
        self.puts.append(value)

    def use(self, value):
        """Notes a read, or a change of the value's pin or TTL."""
        self.values[value.key] = value
        self.uses.append(value)

    def take_calls(self):
        calls, self.puts, self.uses = (self.puts, self.uses), [], []
        return calls

    def delete(self, value):
        self.values.pop(value.key, None)
        self.deleted[value.key] = value
        if len(self.deleted) > DELETED_MAX:
            del self.deleted[next(iter(self.deleted))]
