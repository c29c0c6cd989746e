"""Delays the reuse of memory that a late RDMA write may still reach. No network, no clock.

A remote client that uses one-sided writes is given *extents* (ranges of the node's memory) to write
to, and reports when it has finished. Without that report, the node cannot rule out further writes:
the NIC continues a write in flight while the client is paused, and a client that resumes may start
a new write. So such an extent is quarantined:

* If the client reported that it abandoned its writes, or its kernel closed the connection (the
  client is dead, or closed its transfer engine first), no write is started or retransmitted. Writes
  still in the network, or in the teardown of a dead process, are assumed to finish within
  ``wait_ns`` (the setting ``ucx_quarantine_s``), after which the extent is freed. Only time during
  which this node was running counts, because if UCX runs over TCP, the last write may be in the
  node's own receive queue.
* A connection that closed for any other reason (a timeout or a malformed message) proves nothing:
  the client may be partitioned and return in an hour. The extent then stays quarantined until the
  node exits.

The quarantined memory is bounded in both cases, because remote clients get no more extents while
``Quarantine.full`` is true.

If UCX does not release the node's own memory after a failed transfer, the node logs an error, and
serves over TCP until it restarts.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Final

from p2pkv.store.objects import Object
from p2pkv.store.store import Store

ARENA_DIVISOR: Final = 8
"""The quarantine is full at ``1 / ARENA_DIVISOR`` of the arena. One batch may overshoot that."""
TICK_MAX_NS: Final = 200_000_000
"""The most time that one call of ``reap`` counts, so that a pause of the node is not counted."""


class Quarantine:
    """Keeps a reference to each object in quarantine, so that its extent is not reused."""

    def __init__(self, store: Store, wait_ns: int) -> None:
        self.held_bytes = 0
        self.unproven_bytes = 0
        """The part of ``held_bytes`` that stays in quarantine until the node stops."""
        self._store = store
        self._wait_ns = wait_ns
        self._waiting: deque[tuple[int, Sequence[Object]]] = deque()
        self._ran_ns = 0
        self._looked_ns = 0

    @property
    def full(self) -> bool:
        return self.held_bytes > self._store.stats().size_bytes // ARENA_DIVISOR

    def add(self, items: Sequence[Object], proven: bool) -> None:
        """Quarantines these objects, taking ownership of the caller's references.

        ``proven`` is True if the client can start no further write to them. They are then released
        after ``wait_ns``, and otherwise never.
        """
        size = sum(item.extent_bytes for item in items)
        self.held_bytes += size
        if proven:
            self._waiting.append((self._ran_ns + self._wait_ns, items))
        else:
            self.unproven_bytes += size

    def reap(self, now: int) -> int:
        """Releases the objects that have waited long enough, and returns their bytes.

        Call it often, since the time between two calls counts only up to ``TICK_MAX_NS``.
        """
        if self._looked_ns:
            self._ran_ns += min(now - self._looked_ns, TICK_MAX_NS)
        self._looked_ns = now
        freed = 0
        while self._waiting and self._waiting[0][0] <= self._ran_ns:
            _, items = self._waiting.popleft()
            freed += sum(item.extent_bytes for item in items)
            self._store.release_batch(items)
        self.held_bytes -= freed
        return freed
