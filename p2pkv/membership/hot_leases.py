"""The leases under which hot copies serve, as their primary keeps them. Pure.

A *holder* asks the primary for its *hot-copy leases* several times a second. Each lease names one
write by its stamp, and says for how long a copy of it may be read. While that lasts no client
changes the key:

1. The holder counts from before it asked, and is told less than is noted here, by what clocks may
   differ in rate. So it stops first, however late or often an answer comes. Readers compare with
   the clock themselves, so a holder that is paused stops, too.
2. This primary begins no write to a leased key, even if it has evicted the value: ``recall`` ends
   the renewals, and the client asks again. Nothing is leased while a write to it is under way, or
   beyond its time to live.
3. No other node writes, whatever its version, since a lease ends within all that a successor waits
   for anyway. A backup waits for the read leases that it gave (I8). A restart and a reset wait for
   the end of the primary's session in etcd.
4. Whatever cuts those short waits for the leases first: a hand-over, a learner joining the in-sync
   set, a node that gives its session back, and ``p2pkv forget``.

A holder fetches the bytes by an ordinary get. They are those of the stamp if that was leased before
the get began and again after it ended, since a write that was replaced never comes back.

Eviction alone does not wait: a value that its primary has lost may be read for one more lease.
"""

from __future__ import annotations

from p2pkv.clock import MILLISECOND_NS
from p2pkv.membership.read_leases import RATE_ERROR
from p2pkv.protocol.tenants import in_range

HOT_LEASE_NS = 500 * MILLISECOND_NS
RECALL_NS = 4 * HOT_LEASE_NS
"""A recalled key is not leased for this long, so that the waiting write gets through."""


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

    def recall_range(self, bucket: int, prefix: bytes, now: int) -> bool:
        keys = (key for key in self.ends.get(bucket, ()) if in_range(key, prefix))
        return sum(self.recall(bucket, key, now) for key in keys) > 0

    def prune(self, now: int) -> set[bytes]:
        """Forgets the leases and recalls that are over. Returns the keys that are still leased."""
        self._recalled = _later(self._recalled, now)
        self.ends = {b: left for b, ends in self.ends.items() if (left := _later(ends, now))}
        return {key for ends in self.ends.values() for key in ends}


def _later(times: dict[bytes, int], now: int) -> dict[bytes, int]:
    return {key: time for key, time in times.items() if time > now}
