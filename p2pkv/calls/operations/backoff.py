"""Per-attempt timeouts, and exponential backoff between retries. Does no I/O.

An attempt has an inactivity timeout: it continues as long as bytes move, up to the call's deadline.
``retries.py`` decides what may be retried, and ``node_health.py`` decides which nodes are not
waited for.
"""

from __future__ import annotations

from random import Random

from p2pkv.clock import MILLISECOND_NS, SECOND_NS

BACKOFF_FIRST_NS = 1 * MILLISECOND_NS
BACKOFF_LAST_NS = 200 * MILLISECOND_NS
ATTEMPT_MIN_NS = 20 * MILLISECOND_NS
"""After a long backoff, a retry starts only if at least this much time remains before the deadline.

A shorter attempt would time out. That would mask the node's earlier errors, or turn a cleanly
rejected write into Indeterminate.
"""

WAIT_FIRST_NS = 5 * SECOND_NS
"""A primary may be unresponsive for this long before the client refreshes the ring.

The time doubles with each attempt, since the primary may only be busy.
"""
WAIT_WITH_COPIES_NS = 1 * SECOND_NS
"""Replaces WAIT_FIRST_NS where a backup could serve the read, or take over."""
WAIT_PARTS = 3
"""If a backup can serve a read, the primary's inactivity timeout is at most the call's remaining
time divided by this number."""
WAIT_IN_FAILOVER_NS = 250 * MILLISECOND_NS
"""The wait for a primary that has just stopped accepting connections, and may soon be replaced."""
WAIT_CUT_OFF_NS = 10 * MILLISECOND_NS
"""The wait for a primary that has long refused connections. It is just enough to connect."""

ROUTES_TIMEOUT_NS = 1 * SECOND_NS
"""The inactivity timeout of a request for the ring."""
REPORT_TIMEOUT_NS = 100 * MILLISECOND_NS
REPORT_INTERVAL_NS = 5 * SECOND_NS
"""The timeout of a report of unreachable nodes, and the interval between two reports."""
SEARCH_NS = 1200 * MILLISECOND_NS
"""How long a client tries to discover its cluster before it logs or raises the cause of the
failure."""


def backoff_ns(attempt: int, random: Random) -> int:
    """Returns the pause after an attempt, counted from 0. It grows exponentially, with jitter."""
    cap = min(BACKOFF_LAST_NS, BACKOFF_FIRST_NS << min(attempt, 16))
    return random.randint(cap // 2, cap)


def read_wait_ns(*, backups: bool, any_copy: bool) -> tuple[int, int]:
    """Returns ``(timeout_ns, divisor)`` for a read from a primary.

    The inactivity timeout is ``timeout_ns`` or the call's remaining time divided by ``divisor``,
    whichever is smaller.
    """
    if not backups:
        return WAIT_FIRST_NS, 1
    return WAIT_WITH_COPIES_NS, WAIT_PARTS if any_copy else 1
