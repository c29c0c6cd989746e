"""Reports in the log and in metrics whether exclusive caching is on, and why.

With exclusive caching, the store prefers blocks that are not in the engine's GPU cache.
``policy.py`` turns it on and off.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from p2pkv.adapters.cache.usage import Reporter
from p2pkv.adapters.exclusive.policy import Policy, State

METRIC = "exclusive_caching_requests"
METRIC_HELP = "Requests that started with or without exclusive caching"
TURNED_OFF = "late_saves is false"
NOT_BY_HOST = "blocks are not placed by host"
"""Exclusive caching needs placement by host, because only its directory entries reveal whether
conversations move between engines.
"""
REASONS = {
    State.EXCLUSIVE: "prompts return after the store has evicted them",
    State.NO_MISSES: "there are too few capacity misses that it could avoid",
    State.NO_GAIN: "moved conversations and dropped blocks would cost more hits than it gains",
    State.BACKOFF: "write-backs are slow or fail",
    State.LARGE_STORE: "the node's memory holds three times its engines' caches",
    State.NO_NODE: "no node on this host has reported its size",
}


class StateReporter:
    """Logs the policy's state changes, and counts requests by state.

    ``count`` increments the engine's metric. Totals also go to the nodes, for ``p2pkv advise``.
    """

    def __init__(self, log: Any, usage: Reporter, count: Callable[[State], None]) -> None:
        self._log, self._usage, self._count = log, usage, count
        # Every engine starts in this state, so it is not logged.
        self._logged = State.NO_NODE
        usage.describe(caching="inclusive")

    def log_change(self, policy: Policy) -> None:
        if (state := policy.state) is not self._logged:
            self._logged, reason = state, policy.disabled_by or REASONS[state]
            mode = "on" if state is State.EXCLUSIVE else "off"
            self._usage.describe(caching="exclusive" if state is State.EXCLUSIVE else "inclusive")
            self._log.info("exclusive caching is %s (%s): %s", mode, state.value, reason)

    def count_request(self, policy: Policy) -> None:
        self._count(policy.state)
        name = "exclusive_requests" if policy.is_exclusive else "inclusive_requests"
        self._usage.add_counts({name: 1})
