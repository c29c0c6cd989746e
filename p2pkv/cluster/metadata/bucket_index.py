"""Reverse indexes of the bucket records: which buckets each node holds or is assigned.

Does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Set
from itertools import compress
from operator import attrgetter, is_not
from typing import TypeVar

from p2pkv.cluster.metadata.records import BucketRecord, Versioned, View, copies
from p2pkv.types import BucketId, Member, NodeId

K = TypeVar("K")
_NAMED = attrgetter("record.primary", "record.in_sync", "record.eligible", "record.assigned")


def in_flight(record: BucketRecord, assigned: tuple[NodeId, ...]) -> bool:
    """Returns True if the bucket's primary or in-sync nodes are not yet those assigned."""
    return assigned[0] != record.primary.node or set(assigned) != {m.node for m in record.in_sync}


def of_any(index: Mapping[K, Set[int]], keys: Iterable[K]) -> set[int]:
    """Returns the buckets that ``index`` lists under any of ``keys``."""
    return set[int]().union(*(index.get(key, ()) for key in keys))


class BucketIndex:
    """Indexes buckets by holding member and by assigned node. Empty entries are removed."""

    def __init__(self) -> None:
        self.held: dict[Member, set[int]] = {}
        self.assigned: dict[NodeId, set[int]] = {}
        self.in_flight: set[int] = set()
        self._seen: dict[BucketId, Versioned] = {}

    def follow(self, buckets: Mapping[BucketId, Versioned]) -> Iterator[BucketId]:
        """Indexes the records that have changed, and yields the bucket of each.

        Records are immutable, so changes are detected by object identity.
        """
        seen = self._seen
        for bucket in compress(buckets, map(is_not, buckets.values(), map(seen.get, buckets))):
            found = buckets[bucket]
            if bucket in seen and _NAMED(seen[bucket]) == _NAMED(found):
                seen[bucket] = found  # After a loss of etcd's data, all records change like this.
            else:
                self._remove(bucket)
                self._add(bucket, found)
            yield bucket
        if len(seen) > len(buckets):
            for bucket in seen.keys() - buckets.keys():
                self._remove(bucket)
                yield bucket

    def catch_up(self, buckets: Mapping[BucketId, Versioned]) -> None:
        """Indexes all changed records without yielding."""
        for _ in self.follow(buckets):
            pass

    def _add(self, bucket: BucketId, found: Versioned) -> None:
        self._seen[bucket], record = found, found.record
        enter(self.held, copies(record), bucket)
        enter(self.assigned, record.assigned, bucket)
        if in_flight(record, record.assigned):
            self.in_flight.add(bucket)

    def _remove(self, bucket: BucketId) -> None:
        if found := self._seen.pop(bucket, None):
            strike(self.held, copies(found.record), bucket)
            strike(self.assigned, set(found.record.assigned), bucket)
            self.in_flight.discard(bucket)


def voters_of(view: View, bucket_index: BucketIndex) -> frozenset[NodeId]:
    """Returns the nodes that are registered, hold a copy or are assigned one (``fencing``)."""
    return frozenset(
        (*view.nodes, *bucket_index.assigned, *(member.node for member in bucket_index.held))
    )


def enter(index: dict[K, set[int]], keys: Iterable[K], bucket: int) -> None:
    for key in keys:
        index.setdefault(key, set()).add(bucket)


def strike(index: dict[K, set[int]], keys: Iterable[K], bucket: int) -> None:
    for key in keys:
        index[key].remove(bucket)
        if not index[key]:
            del index[key]
