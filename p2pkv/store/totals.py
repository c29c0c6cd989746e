"""Sums a node's values by the prefixes of their keys, in steps. See ``_native/totals_api.h``."""

from __future__ import annotations

from collections.abc import Iterable

from p2pkv._native.library import ffi, lib
from p2pkv.protocol.wire import Group
from p2pkv.store.store import Store


class Totals:
    """Collects the groups of one response.

    Each ``add_`` method takes a position, which is 0 at first. It returns the position at which to
    go on, or 0 at the end. Stop calling them once ``is_full``.
    """

    def __init__(self, store: Store, prefix: bytes, primary: Iterable[int]) -> None:
        self._store, self._prefix = store, prefix
        self._is_primary = ffi.new("uint8_t[]", store.bucket_count)
        for bucket in primary:
            self._is_primary[bucket] = 1
        fields = [ffi.from_buffer("uint8_t[]", prefix), len(prefix), self._is_primary]
        self._totals = ffi.new("struct p2pkv_totals *", fields)

    @property
    def is_full(self) -> bool:
        return bool(self._totals.count == lib.P2PKV_GROUPS_MAX)

    def add_memory(self, position: int, now: int) -> int:
        """Adds some of the values in memory, which takes about a millisecond."""
        return self._store.sum(int(ffi.cast("uintptr_t", self._totals)), position, now)

    def add_disk(self, position: int, now: int) -> int:
        """Adds some of the blocks on disk, and waits while their keys are read."""
        assert self._store.tier is not None
        disk = ffi.cast("struct p2pkv_disk *", self._store.tier.disk.address)
        return int(lib.p2pkv_disk_sum(disk, self._totals, position, now))

    def groups(self) -> list[Group]:
        return [
            Group(bytes(g.name[0 : g.length]), g.keys, g.memory_bytes, g.disk_bytes, g.pinned_bytes)
            for g in self._totals.groups[0 : self._totals.count]
        ]
