"""Decides when and where a client fetches a new routing table if a node is fenced. Does no I/O.

A *fenced* node has been without etcd for too long (``cluster/membership/fencing.py``), and does not
learn whether its buckets have moved to other nodes. It keeps rejecting writes, and serving
write-once values that may have been deleted since. A client therefore queries other nodes for a
newer routing table (the *ring*). This *ring check* must add little latency to reads, because it may
be in vain: while etcd is unavailable, all nodes may be fenced or dead.
"""

from __future__ import annotations

from collections.abc import Iterable

from p2pkv.clock import MILLISECOND_NS, SECOND_NS

CHECK_INTERVAL_NS = SECOND_NS
"""A client checks a fenced node's ring at most once in this time."""
CHECK_NS = 200 * MILLISECOND_NS
"""The time limit for a ring check. It grows to the time that the call has already taken, up to
CHECK_INTERVAL_NS."""
CHECK_PARTS = 3
"""A check takes at most its call's remaining time divided by this number."""


class RingChecks:
    """Tracks the search for a node that is not fenced. Each pass tries the ring's endpoints, and
    then the seeds or the endpoints listed in etcd.

    Thread-safe, since its collections are replaced and never changed.
    """

    def __init__(self) -> None:
        self.due_ns = 0
        self.found: tuple[str, ...] | None = None
        """The seeds or etcd's endpoints, or None until this pass has exhausted the ring's
        endpoints."""
        self._passed: frozenset[str] = frozenset()

    def begin(self, began: int, now: int, deadline: int) -> int:
        """Records the start of a ring check, and returns its deadline."""
        self.due_ns = now + CHECK_INTERVAL_NS
        wanted = min(max(CHECK_NS, now - began), CHECK_INTERVAL_NS)
        return now + min(wanted, (deadline - now) // CHECK_PARTS)

    def next_of(self, endpoints: Iterable[str]) -> str | None:
        """Returns the first endpoint that has not been ruled out in this pass, or None."""
        return next((e for e in (*endpoints, *(self.found or ())) if e not in self._passed), None)

    def pass_over(self, endpoint: str) -> None:
        """Notes that the node there is fenced, or has not responded."""
        self._passed |= {endpoint}

    def end_turn(self) -> None:
        self.found, self._passed = None, frozenset()
