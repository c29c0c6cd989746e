"""Implements LMCache's counted chunk locks on top of p2pkv's pins. Does no I/O.

LMCache locks a chunk once per lookup, to keep it from being evicted, and later releases each of
these locks. A p2pkv pin is only a flag with an expiry time. This module therefore counts the locks,
so that a chunk is unpinned only when its last lock is released. Locks that LMCache never releases
expire ``lock_ttl_s`` after the chunk's last lookup, as its pin does.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable


class Locks:
    """Lock counts by key, which expire ``ttl_ns`` after the last lookup.

    ``now`` is in monotonic nanoseconds. At most ``keys_max`` keys are tracked. The pins of any
    dropped keys expire by their TTL.
    """

    def __init__(self, ttl_ns: int, keys_max: int = 1 << 20) -> None:
        self._ttl = ttl_ns
        self._keys_max = keys_max
        self._held: OrderedDict[bytes, tuple[int, int]] = OrderedDict()
        """Each key's lock count and expiry time, oldest first."""
        self.reaped_total = 0

    def __len__(self) -> int:
        return len(self._held)

    def lock(self, keys: Iterable[bytes], now: int) -> None:
        """Adds one lock to each of these keys."""
        self._reap(now)
        for key in keys:
            count, _ = self._held.pop(key, (0, 0))
            self._held[key] = (count + 1, now + self._ttl)
        while len(self._held) > self._keys_max:
            self._held.popitem(last=False)
            self.reaped_total += 1

    def unlock(self, keys: Iterable[bytes], now: int) -> list[bytes]:
        """Takes one lock off each key. Returns the keys without locks, which are to be unpinned."""
        self._reap(now)
        free = []
        for key in keys:
            if (held := self._held.get(key)) is None:
                continue
            count, until = held
            if count > 1:
                self._held[key] = (count - 1, until)
            else:
                del self._held[key]
                free.append(key)
        return free

    def _reap(self, now: int) -> None:
        while self._held:
            key, (_, until) = next(iter(self._held.items()))
            if until > now:
                return
            del self._held[key]
            self.reaped_total += 1


__all__ = ["Locks"]
