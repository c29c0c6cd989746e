"""Counts and logs the buckets that start again empty, because all their copies were lost."""

from __future__ import annotations

import logging
from collections.abc import Mapping

from p2pkv.placement.records import BucketRecord, Versioned
from p2pkv.types import BucketId, Member

log = logging.getLogger("p2pkv.node")


class Resets:
    """Sees them by the generation in the records, so every node knows of all."""

    def __init__(self) -> None:
        self.total = 0
        self._logged = 0
        self._records: dict[BucketId, BucketRecord] = {}
        self._holders: set[Member] = set()

    def observe(self, news: Mapping[BucketId, Versioned | None]) -> None:
        for bucket, found in news.items():
            if found is None:
                continue
            before = self._records.get(bucket, found.record)
            self._records[bucket] = found.record
            if found.record.generation > before.generation:
                self.total += 1
                self._holders.update(before.in_sync)

    def report(self) -> None:
        """One line for all since the last call."""
        if self.total > self._logged:
            log.warning(
                "%d buckets start again empty: their values were lost with %s",
                self.total - self._logged,
                ", ".join(map(str, sorted(self._holders))),
            )
            self._logged = self.total
            self._holders.clear()
