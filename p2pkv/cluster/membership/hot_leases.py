"""The primary's table of hot-copy leases, which keep hot-key replication consistent. Does no I/O.

A *hot copy* is a temporary extra copy of a frequently read write-once value, on another node (a
*holder*). The holder requests its *hot-copy leases* from the primary several times a second. Each
lease identifies one write by its *stamp*, a version that is the same on all copies, and states how
long a copy of that write may be read. No client can change the key during the lease:

1. The holder measures the lease from before it sent the request, and receives a shorter duration
   than the primary records, to allow for clock drift. So the lease expires first at the holder,
   even if responses are delayed or duplicated. Readers check the clock themselves, so a paused
   holder's copies expire too.
2. The primary starts no write to a leased key, even if it has evicted the value: ``recall`` stops
   the lease's renewals, and the client retries the write. A key is never leased while a write to it
   is in flight, or beyond the key's time to live.
3. No other node writes, whatever its p2pkv version, because a lease expires within the time that a
   new primary must wait anyway. A backup waits for the read leases that it granted (invariant I8 in
   docs/design.md). A restart and a reset (recreating the bucket empty) wait for the primary's etcd
   session to expire.
4. Actions that shorten those waits first wait for the hot-copy leases: a handover to a new primary,
   a new replica joining the in-sync set, and a node revoking its etcd session. ``p2pkv forget``
   and a restart after a crash first wait one lease period, which outlasts the leases of a dead
   primary even if etcd has ended its session early.

A holder fetches the bytes with an ordinary get. The bytes belong to the leased write if its stamp
was leased both before the get began and after it finished, since a replaced write never reappears.

Eviction does not wait for leases, so holders may serve a value for one more lease period after the
primary has evicted it.
"""

from __future__ import annotations

from p2pkv.clock import MILLISECOND_NS
from p2pkv.cluster.membership.read_leases import RATE_ERROR
from p2pkv.protocol.tenants import in_range

HOT_LEASE_NS = 500 * MILLISECOND_NS
RECALL_NS = 4 * HOT_LEASE_NS
"""After a write has recalled a key's lease, none is granted for this long, so a retry succeeds."""


class HotLeases:
    """The hot-copy leases that one primary has granted."""

    def __init__(self) -> None:
        self.ends: dict[int, dict[bytes, int]] = {}
        """The time at which the last lease ends, by bucket and key."""
        self.recalled_total = 0
        self._recalled: dict[bytes, int] = {}

    def grant(self, bucket: int, key: bytes, limit: int, now: int) -> int:
        """Grants a lease that ends by ``limit``. Returns its duration for the holder, or 0."""
        end = min(now + HOT_LEASE_NS, limit)
        if end <= now:
            return 0
        ends = self.ends.setdefault(bucket, {})
        ends[key] = max(end, ends.get(key, 0))
        return int((end - now) * (1 - RATE_ERROR) / (1 + RATE_ERROR))

    def is_recalled(self, key: bytes, now: int) -> bool:
        return now < self._recalled.get(key, 0)

    def recall(self, bucket: int, key: bytes, now: int, after_ns: int = 0) -> bool:
        """Returns True if a write to the key must wait for a lease, and then stops renewing it.

        The write takes effect ``after_ns`` from now.
        """
        if bucket not in self.ends or self.ends[bucket].get(key, 0) <= now + after_ns:
            return False
        self.recalled_total += not self.is_recalled(key, now)
        self._recalled[key] = now + RECALL_NS
        return True

    def recall_range(self, bucket: int, prefix: bytes | None, now: int) -> bool:
        """Like ``recall`` for a prefix. None means all keys; the empty prefix omits tenants'."""
        keys = (k for k in self.ends.get(bucket, ()) if prefix is None or in_range(k, prefix))
        return sum(self.recall(bucket, key, now) for key in keys) > 0

    def prune(self, now: int) -> set[bytes]:
        """Forgets the leases and recalls that are over. Returns the keys that are still leased."""
        self._recalled = _later(self._recalled, now)
        self.ends = {b: left for b, ends in self.ends.items() if (left := _later(ends, now))}
        return {key for ends in self.ends.values() for key in ends}


def _later(times: dict[bytes, int], now: int) -> dict[bytes, int]:
    return {key: time for key, time in times.items() if time > now}
