"""How long a client waits: for the answer to an attempt, and between two attempts. Pure.

An attempt ends by silence: while bytes move it goes on, up to the deadline of its call.
``retries`` says what may be sent again, and ``node_health`` which nodes are not waited for.
"""

from __future__ import annotations

from random import Random

from p2pkv.clock import MILLISECOND_NS, SECOND_NS

BACKOFF_FIRST_NS = 1 * MILLISECOND_NS
BACKOFF_LAST_NS = 200 * MILLISECOND_NS
ATTEMPT_MIN_NS = 20 * MILLISECOND_NS
"""No attempt follows a long pause with less time left: it would end without an answer, and hide
what the node has been saying, or make a refused write Indeterminate."""

WAIT_FIRST_NS = 5 * SECOND_NS
"""So long an owner may be silent before the ring is looked at; doubled each time, since it may
only be busy."""
WAIT_WITH_COPIES_NS = 1 * SECOND_NS
"""The same where a copy could answer, or take over."""
WAIT_PARTS = 3
"""A read that a copy may answer gives its owner at most this part of the time that is left, so that
the copy gets its chance."""
WAIT_IN_FAILOVER_NS = 250 * MILLISECOND_NS
"""For an owner that has just ceased to take connections: the ring may name another any moment."""
WAIT_CUT_OFF_NS = 10 * MILLISECOND_NS
"""For one that has taken none for long, before a call fails because of it: enough to connect."""

ROUTES_TIMEOUT_NS = 1 * SECOND_NS
"""So long a node that is asked for the ring may be silent."""
REPORT_TIMEOUT_NS = 100 * MILLISECOND_NS
REPORT_INTERVAL_NS = 5 * SECOND_NS
"""For a node that is told whom this client cannot connect to, and between two such reports."""
SEARCH_NS = 1200 * MILLISECOND_NS
"""So long a client looks for its cluster before it says why there is none."""


def backoff_ns(attempt: int, random: Random) -> int:
    """The pause after an attempt, counted from 0: exponential, with jitter."""
    cap = min(BACKOFF_LAST_NS, BACKOFF_FIRST_NS << min(attempt, 16))
    return random.randint(cap // 2, cap)


def read_wait_ns(*, backups: bool, any_copy: bool) -> tuple[int, int]:
    """How long an owner may be silent after a read: nanoseconds, and which part of the time that
    is left."""
    if not backups:
        return WAIT_FIRST_NS, 1
    return WAIT_WITH_COPIES_NS, WAIT_PARTS if any_copy else 1
