"""Estimates how long a value of each tenant would stay in this node's memory. Does no I/O.

Engines use this estimate to choose the node for new blocks (``adapters/nodes/node_choice.py``). The
node keeps the write history, so a newly started engine gets an estimate without measuring first.

A lifetime is the memory size divided by the fill rate, the bytes written per second.
``Lifetimes.of`` applies this to each tenant's part of the memory. The rate's window is measured in
*turnovers* (writes that add up to the memory size) rather than in time, so the estimate works
whether the cache fills in seconds or in days. An ``Account`` holds one tenant's memory quota and
usage counters.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from p2pkv.clock import SECOND_NS
from p2pkv.store.objects import Account

FILLINGS = 3
"""The fill rate is the mean over three windows: the time in which the last 1, 2 and 3 times the
memory size was written. The longer windows smooth out long sessions, and the shorter ones recover
quickly from an idle period."""
PAUSE_SLOWDOWN = 5
"""A longer window is ignored if its fill rate is this many times lower than the shortest window's,
because it then contains an idle period. That period leaves a busy node's windows sooner than a
quiet node's, which would exaggerate the difference between their lifetimes for three turnovers."""
SAMPLES_PER_FILLING = 16
LIFETIME_MAX_S = 365 * 86400.0
"""The upper bound on a lifetime, which a node without writes reports."""


class Lifetime(NamedTuple):
    """A lifetime estimate. Each field is exported as the metric of the same name."""

    memory_lifetime_s: float
    memory_obtainable_bytes: int
    memory_overflow_ratio: float


class _Turnover(NamedTuple):
    """A fill rate, in multiples of the memory size per second."""

    by_all: float
    by_own_host: float
    """The fill rate without overflow, the blocks that engines on other hosts have saved here."""

    def times(self, factor: float) -> _Turnover:
        return _Turnover(self.by_all * factor, self.by_own_host * factor)


class _Sample(NamedTuple):
    at_ns: int
    filled: int
    overflow: int


class _Inflow:
    """Samples the cumulative bytes written (stored plus evicted), for one tenant or all tenants.

    Evicted redundant blocks count neither in the total nor in the overflow. Exclusive caching
    writes a block many times, so counting them only as overflow would make a busy host look idle.
    """

    def __init__(self, accounts: Sequence[Account], now: int) -> None:
        self._samples: deque[_Sample] = deque()
        self._evicted = self._overflow = 0
        self._last = _Sample(now, 0, 0)
        self.note(accounts, 1, now)

    def note(self, accounts: Sequence[Account], memory: int, now: int) -> None:
        evicted = sum(account.evicted_bytes_total for account in accounts)
        filled = evicted + sum(account.memory_bytes for account in accounts)
        overflow = sum(account.overflow_bytes_total for account in accounts)
        if evicted < self._evicted or overflow < self._overflow:
            self._samples.clear()  # A new tenant has taken the account of a removed one.
        if self._samples:
            filled = max(filled, self._last.filled)  # Refilling freed memory evicts nothing.
        redundant = sum(account.redundant_overflow_bytes_total for account in accounts)
        self._evicted, self._overflow = evicted, overflow
        self._last = _Sample(now, filled, overflow - redundant)
        samples = self._samples
        if not samples or filled - samples[-1].filled > memory / SAMPLES_PER_FILLING:
            samples.append(self._last)
        while len(samples) > 1 and filled - samples[1].filled >= FILLINGS * memory:
            samples.popleft()

    def turnover(self, memory: int) -> _Turnover:
        last, rates = self._last, list[_Turnover]()
        for fillings in range(1, FILLINGS + 1):
            earlier = [s for s in self._samples if last.filled - s.filled >= fillings * memory]
            first = earlier[-1] if earlier else self._samples[0]
            seconds = max(1, last.at_ns - first.at_ns) / SECOND_NS
            came, overflow = last.filled - first.filled, max(0, last.overflow - first.overflow)
            rate = _Turnover(came / seconds, max(0, came - overflow) / seconds)
            if rates and rate.by_all * PAUSE_SLOWDOWN < rates[0].by_all:
                break
            rates.append(rate)
        by_all, by_own_host = map(sum, zip(*rates, strict=True))
        return _Turnover(by_all, by_own_host).times(1 / (len(rates) * memory))


class Lifetimes:
    """Estimates how long each tenant's values stay in this node's memory.

    ``accounts`` always lists the usage counters of all tenants, indexed by slot. Memory in use at
    construction comes from a warm restart, and does not count as writes. Each call of ``of`` takes
    a sample, so no timer is needed.
    """

    def __init__(self, accounts: Sequence[Account], now: int) -> None:
        self._of_node = _Inflow(accounts, now)
        self._of_slots = [_Inflow([account], now) for account in accounts]

    def of(self, slot: int, accounts: Sequence[Account], now: int) -> Lifetime:
        """Returns the lifetime estimate for the tenant in ``slot``. Slot 0 is the cluster key.

        The estimate is capped at the node's overall lifetime, unless the tenant's guaranteed memory
        alone gives a longer one. The tenant could reach a longer lifetime by evicting other
        tenants' values, but that would not benefit the cluster as a whole.
        """
        account, inflow = accounts[slot], self._of_slots[slot]
        whole, obtainable = max(1, accounts[0].memory_max_bytes), obtainable_bytes(slot, accounts)
        self._of_node.note(accounts, whole, now)
        inflow.note([account], obtainable, now)
        own = inflow.turnover(obtainable)
        turnover = max(own, self._of_node.turnover(whole))
        if account.memory_min_bytes:
            turnover = min(turnover, own.times(obtainable / account.memory_min_bytes))
        if turnover.by_all * LIFETIME_MAX_S <= 1:
            return Lifetime(LIFETIME_MAX_S, obtainable, 0.0)
        return Lifetime(1 / turnover.by_all, obtainable, 1 - turnover.by_own_host / turnover.by_all)


def obtainable_bytes(slot: int, accounts: Sequence[Account]) -> int:
    """Returns the memory that no other tenant holds by its guarantee, up to the own maximum."""
    others = (account for other, account in enumerate(accounts) if other != slot)
    guaranteed = sum(min(other.memory_bytes, other.memory_min_bytes) for other in others)
    return max(1, min(accounts[slot].memory_max_bytes, accounts[0].memory_max_bytes - guaranteed))
