"""Sums the usage counters, such as hits and loads, that engines report to a node. Does no I/O.

The counters are grouped by fingerprint, the digest of an engine's weights and settings.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from p2pkv.clock import SECOND_NS
from p2pkv.protocol.wire import USAGE, Usage
from p2pkv.server.monitoring.formatting import savings_in_words
from p2pkv.server.monitoring.reports import EngineUsage

SHOWN_MAX = 50
"""Reports and metrics include only this many of the busiest fingerprints."""
KEPT_MAX = 500
"""A node keeps counters for at most this many fingerprints."""
TENANT_KEPT_MAX = 16
"""The maximum number of fingerprints per tenant, so that one tenant cannot displace the others."""
HALF_LIFE_NS = 600 * SECOND_NS
"""A fingerprint's activity decays with this half-life, so that current models displace old ones."""


class Engines:
    """Keeps usage counters for up to KEPT_MAX fingerprints, evicting the least active when full."""

    def __init__(self) -> None:
        self._engines: dict[str, EngineUsage] = {}
        self._activity: dict[str, tuple[float, int]] = {}

    def take(self, usage: Usage, now: int, tenant: str = "") -> None:
        """Adds a usage report. A tenant's usage is counted under ``tenant/fingerprint``."""
        if usage.counts.keys().isdisjoint(USAGE):
            return
        if tenant:
            usage = replace(usage, fingerprint=f"{tenant}/{usage.fingerprint}")
        name = usage.fingerprint
        if name not in self._engines:
            own = [other for other in self._engines if tenant and other.startswith(f"{tenant}/")]
            if len(own) >= TENANT_KEPT_MAX:
                self._drop_idlest(own, now)
            elif len(self._engines) >= KEPT_MAX:
                self._drop_idlest(self._engines, now)
        _add(self._engines, usage)
        self._activity[name] = self._weight(name, now) + _keys(usage.counts), now

    def _drop_idlest(self, names: Iterable[str], now: int) -> None:
        idlest = min(names, key=lambda name: self._weight(name, now))
        del self._engines[idlest], self._activity[idlest]

    def busiest(self, now: int) -> list[EngineUsage]:
        names = sorted(self._engines, key=lambda name: -self._weight(name, now))
        return [self._engines[name] for name in names[:SHOWN_MAX]]

    def _weight(self, name: str, now: int) -> float:
        weight, then = self._activity.get(name, (0.0, now))
        return float(weight * 0.5 ** ((now - then) / HALF_LIFE_NS))


def merged(engines: Iterable[EngineUsage]) -> list[EngineUsage]:
    """Sums the usage from several nodes by fingerprint. Returns the SHOWN_MAX largest, in order."""
    sums: dict[str, EngineUsage] = {}
    for engine in engines:
        _add(sums, engine)
    return sorted(sums.values(), key=lambda engine: -_keys(engine.counts))[:SHOWN_MAX]


def savings(engines: Sequence[EngineUsage]) -> str:
    """Describes the tokens and prefill time that hits saved, or returns "" if none were loaded."""
    totals = {name: sum(engine.counts[name] for engine in engines) for name in USAGE}
    return savings_in_words(totals) if totals["loaded_tokens"] else ""


def local_fraction(engines: Sequence[EngineUsage]) -> float | None:
    """Returns the fraction of the loaded bytes that came from a node on the loading engine's host.

    Returns None if no engine has reported loaded bytes.
    """
    loaded = sum(engine.counts["loaded_bytes"] for engine in engines)
    local = sum(engine.counts["local_bytes"] for engine in engines)
    return min(local / loaded, 1.0) if loaded else None


def _add(sums: dict[str, EngineUsage], more: EngineUsage | Usage) -> None:
    before = sums[more.fingerprint].counts if more.fingerprint in sums else {}
    counts = {name: before.get(name, 0) + more.counts.get(name, 0) for name in USAGE}
    # Wrap around at 2**63, so that the counters always fit into a wire message.
    counts = {name: count % (1 << 63) for name, count in counts.items()}
    sums[more.fingerprint] = EngineUsage(more.fingerprint, more.model, counts)


def _keys(counts: Mapping[str, int]) -> int:
    return sum(count for name, count in counts.items() if name.endswith("_keys"))
