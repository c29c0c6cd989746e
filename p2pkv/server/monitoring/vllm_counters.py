"""Sums the counters that vLLM's adapters report to a node. Does no I/O.

They appear only at the node's ``/metrics``, so they add nothing to status polls. They are grouped
by model, because each weight update changes the fingerprint, and would add dozens of series.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple, TypeVar

from p2pkv.clock import SECOND_NS
from p2pkv.protocol.tenant_metrics import CLUSTER_KEY
from p2pkv.protocol.vllm_usage import NONFINITE_IN, SERIES
from p2pkv.protocol.wire import Usage

T = TypeVar("T")

KEPT_MAX = 64
"""A node keeps at most this many models, and this many processes that have computed NaNs."""


class VllmSnapshot(NamedTuple):
    """A copy of ``VllmCounters``, which another thread may read."""

    counts: Mapping[tuple[str, ...], Counter[str]] = {}
    nonfinite_ages_s: Mapping[tuple[str, ...], float] = {}


class VllmCounters:
    def __init__(self) -> None:
        self._counts: dict[tuple[str, ...], Counter[str]] = {}
        """The totals by tenant and model. A total is replaced, never changed in place."""
        self._nonfinite_ns: dict[tuple[str, ...], int] = {}
        """The time of the last report of NaNs, by tenant, model and process."""

    def take(self, usage: Usage, now: int, tenant: str = "") -> None:
        key = tenant or CLUSTER_KEY, usage.model
        known = Counter[str]()
        for name, count in usage.counts.items():
            if name in SERIES:
                known[name] = count
            elif count and name.startswith(NONFINITE_IN):
                _put(self._nonfinite_ns, (*key, name.removeprefix(NONFINITE_IN)), now)
        if known:
            known.update(self._counts.get(key, ()))
            _put(self._counts, key, known)

    def total(self, counter: str) -> int:
        """Returns a counter's sum over all tenants, models and labels, in its report's unit."""
        names = [name for name, series in SERIES.items() if series.counter == counter]
        return sum(counts[name] for counts in self._counts.values() for name in names)

    def snapshot(self, now: int) -> VllmSnapshot:
        ages = {key: max(0, now - then) / SECOND_NS for key, then in self._nonfinite_ns.items()}
        return VllmSnapshot(dict(self._counts), ages)


def _put(table: dict[tuple[str, ...], T], key: tuple[str, ...], value: T) -> None:
    """Updates an LRU table whose keys begin with a tenant.

    It evicts from the tenant with the most entries, so that no tenant can displace the others.
    """
    table.pop(key, None)
    table[key] = value
    if len(table) > KEPT_MAX:
        sizes = Counter(other[0] for other in table)
        del table[max(table, key=lambda other: sizes[other[0]])]
