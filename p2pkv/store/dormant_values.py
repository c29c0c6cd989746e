"""Python bindings for the values that a store retains in memory but may not serve yet.

After a restart, for example, values are *dormant*: they may be stale, so they are not served until
they have been validated. The *inventory* is the list of values that a stopping node writes for its
warm restart. The mechanisms are in ``_native/store/dormant.c`` and ``inventory.c``, and the
validation rules are in ``store/recovery.py``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from enum import IntEnum
from typing import Any, NamedTuple

from p2pkv.clock import MILLISECOND_NS
from p2pkv.protocol.buffers import address_of
from p2pkv.protocol.wire import Entry
from p2pkv.store.backlog import Counting, Job, steps_of
from p2pkv.store.objects import Inventory, Object
from p2pkv.store.recovery import NO_NOTE, Lineage, Recovery

Part = tuple[int, int]
"""The start and the length of a part of the arena's file."""


class Waking(IntEnum):
    """Selects which dormant values to serve again. See ``_native/store/store.h``."""

    ALL = 0
    SPARED = 1
    ON_DISK = 2


class Earlier(NamedTuple):
    """Describes the values that the node's previous process left in kept memory."""

    rows: bytes
    version: int
    """``rows`` and ``version`` come from the previous process's ``Inventory``."""
    notes: Mapping[int, bytes]
    listed_at: int
    """When the inventory was created, converted to this process's clock."""
    address: int
    size: int
    """``address`` and ``size`` give the mapping of the previous store's memory."""
    lent: Sequence[Part] = ()
    """Regions that the previous process's clients may still access, which must stay unused."""


class DormantValues:
    """Implements ``recovery.Place`` for memory. ``call`` invokes the native store."""

    def __init__(
        self, call: Callable[..., Any], lineage: Callable[[], Lineage], buckets: int
    ) -> None:
        self.notes: dict[int, bytes] = {}
        self.recovery = Recovery(self, "values in memory", lineage, buckets)
        self._call = call
        self._set_aside: dict[Part, int] = {}

    # -- from one process to the next

    def freeze(self) -> list[Part]:
        """Permanently stops allocation, and returns the regions that clients may still access."""
        return sorted((start, length) for start, length in self._call("freeze"))

    def inventory(self, now: int) -> Inventory:
        """Lists all values, dormant or not. The store may only be closed afterwards."""
        inventory: Inventory = self._call("inventory", now)
        return inventory

    def adopt(self, earlier: Earlier) -> None:
        """Takes an earlier store's values into this new one. Raises MemoryError if that fails."""
        stale_mappings = sorted(earlier.lent)
        self._set_aside = dict(
            zip(stale_mappings, self._call("set_aside", stale_mappings), strict=True)
        )
        if not all(self._set_aside.values()):
            raise MemoryError("the memory that clients still access could not be set aside")
        place = earlier.address, earlier.size, earlier.version, earlier.listed_at
        self._call("adopt", place, address_of(memoryview(earlier.rows)), len(earlier.rows))
        self.notes = dict(earlier.notes)

    def find(self, places: Sequence[tuple[int, bytes]]) -> list[Object | None]:
        """Returns the dormant value of each bucket and key, or None."""
        found: list[Object | None] = self._call("find_dormant", places)
        return found

    def release(self, part: Part) -> bool:
        """Returns a quarantined (lent) region to the allocator. False if it was not set aside."""
        ref = self._set_aside.pop(part, 0)
        return all(self._call("release", [ref]))

    # -- serving them again

    def confirm(self, bucket: int, entries: Sequence[Entry], now: int) -> None:
        """Serves again each dormant value whose key and stamp match one of the primary's entries.

        The value takes its pin flags and time to live from that entry.
        """
        rows = []
        for entry in entries:
            expires = now + entry.ttl_ms * MILLISECOND_NS if entry.ttl_ms else 0
            rows.append((bucket, entry.key, entry.stamp, expires, entry.flags))
        self.recovery.recovered += sum(self._call("confirm", rows))

    def note(self, bucket: int) -> bytes:
        return self.notes.get(bucket, NO_NOTE)

    def set_note(self, bucket: int, note: bytes) -> None:
        self.notes[bucket] = note

    def count(self, bucket: int) -> int:
        return int(self._call("count_dormant", bucket))

    def drop(self, bucket: int) -> Job:
        self.notes.pop(bucket, None)
        yield from self._pass("drop_dormant", bucket)

    def accept(self, bucket: int) -> Counting:
        woken = yield from self._pass("wake", bucket, Waking.ALL)
        yield from self._pass("drop_dormant", bucket)
        return woken

    def mark_unverified(self, bucket: int) -> Job:
        """Does nothing, since dormant values in memory are hidden until they are accepted."""
        yield 0

    def revive(self, bucket: int) -> Counting:
        return self._pass("wake", bucket, Waking.SPARED)

    def drop_unverified(self, bucket: int) -> Counting:
        # For values that the primary has only on disk, it has confirmed just our disk blocks. Their
        # copies in our memory are valid too.
        woken = yield from self._pass("wake", bucket, Waking.ON_DISK)
        self.recovery.recovered += woken
        return (yield from self._pass("drop_dormant", bucket))

    def _pass(self, function: str, bucket: int, *how: int) -> Counting:
        """Runs a native function over all dormant values of the bucket, and sums its results."""
        total = 0
        for step in steps_of(self.count(bucket)):
            yield step
            total += self._call(function, bucket, *how, step)
        return total
