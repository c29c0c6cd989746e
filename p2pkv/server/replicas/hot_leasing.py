"""Applies the leases of hot-key replication to the local store. Does no I/O.

A primary leases temporary copies of its frequently read write-once values (*hot copies*) to other
nodes (*holders*). This module implements both sides. ``cluster/membership/hot_leases.py`` explains
why the leases are safe.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from p2pkv import ring
from p2pkv.protocol.replica_messages import WRITE_ONCE
from p2pkv.protocol.wire import HotLease, RenewHot
from p2pkv.server.replicas.local_replicas import Replicas
from p2pkv.store.objects import DECIDED, Object, RemovalReason
from p2pkv.store.store import Store


class HotLeaseGranter:
    """Grants hot-copy leases for the keys that this node serves as primary."""

    def __init__(self, replicas: Replicas) -> None:
        self.marked: set[bytes] = set()
        """The keys whose writes the native threads pass to Python, which knows the leases."""
        self.hot_leases = replicas.hot_leases
        self._replicas = replicas
        self._store = replicas.logs.store

    def mark(self, keys: Iterable[bytes], now: int) -> None:
        """Sets the keys that may be leased. Keys with an unexpired lease also stay marked."""
        marked = self.hot_leases.prune(now).union(keys)
        if marked != self.marked:
            self._store.set_hot_leased(marked)
            self.marked = marked

    def leasable(self, keys: Iterable[bytes], now: int) -> list[Object]:
        keys = [key for key in keys if not self.hot_leases.is_recalled(key, now)]
        buckets, served = ring.buckets_of(keys, self._store.bucket_count), self._replicas.served
        found = self._replicas.logs.settled(buckets, keys, now)
        return [item for item in found if item and item.write_once and item.bucket in served]

    def grant(self, keys: Iterable[bytes], session_end: int, now: int) -> list[HotLease]:
        items = self.leasable(self.marked.intersection(keys), now)
        limits = {b: self._replicas.serve_until(b) for b in {item.bucket for item in items}}

        def hot_lease(item: Object) -> HotLease:
            limit = min(limits[item.bucket], session_end, item.expires_at or session_end)
            lease_ns = self.hot_leases.grant(item.bucket, item.key, limit, now)
            return HotLease(item.key, item.stamp, item.size, item.checksum, lease_ns)

        return list(map(hot_lease, items))


class Asked(NamedTuple):
    """A request for hot-copy leases, with the copies that were complete before it was sent."""

    body: RenewHot
    at_ns: int
    copies: list[Object]


class Holder:
    """Keeps the hot copies that this node has of one primary's values."""

    def __init__(self, store: Store) -> None:
        self.copies: dict[bytes, Object] = {}
        self._store = store
        self._reads: dict[bytes, int] = {}
        self._refused: list[bytes] = []

    def ask(self, now: int) -> Asked:
        body, self._reads, self._refused = RenewHot(self._reads, self._refused), {}, []
        return Asked(body, now, list(self.copies.values()))

    def take(self, asked: Asked, hot_leases: Sequence[HotLease]) -> list[HotLease]:
        """Renews the copies that are leased, and drops the others.

        Returns the leases whose values still have to be fetched.
        """
        ends = {
            (hot_lease.key, hot_lease.stamp): asked.at_ns + hot_lease.lease_ns
            for hot_lease in hot_leases
        }
        leased = {item: ends.get((item.key, item.stamp), 0) for item in asked.copies}
        for item, reads in zip(leased, self._store.renew(leased), strict=True):
            if leased[item] and reads is not None:
                self._reads[item.key] = reads
            elif self.copies.get(item.key) is item:
                self._store.remove_batch([self.copies.pop(item.key)], RemovalReason.DROPPED)
        return [
            hot_lease
            for hot_lease in hot_leases
            if hot_lease.lease_ns and hot_lease.key not in self.copies
        ]

    def allocate(self, hot_leases: Sequence[HotLease], now: int) -> list[Object]:
        """Allocates an object for each lease that fits, and returns these objects.

        The caller fills each one and passes it to ``keep``, or aborts it.
        """
        store, items = self._store, []
        keys, sizes = (
            [hot_lease.key for hot_lease in hot_leases],
            [hot_lease.size for hot_lease in hot_leases],
        )
        buckets = [store.hot_bucket] * len(keys)
        made = store.allocate_batch(buckets, keys, sizes, now, flags=WRITE_ONCE | DECIDED)
        for hot_lease, item in zip(hot_leases, made, strict=True):
            if isinstance(item, Object):
                item.stamp, item.checksum = hot_lease.stamp, hot_lease.checksum
                items.append(item)
            else:
                self._refused.append(hot_lease.key)
        return items

    def keep(self, items: Sequence[Object], now: int) -> None:
        """Commits fetched copies. They become readable after the next lease renewal (``ask``)."""
        self._store.commit_batch(items, now)
        self.copies |= {item.key: item for item in items}

    def close(self) -> None:
        self._store.remove_batch(self.copies.values(), RemovalReason.DROPPED)
