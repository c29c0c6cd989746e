"""Names a node's per-tenant metrics, and sums them over nodes. Does no I/O.

Each metric (a *figure* in the code) is named ``tenant/NAME/METRIC``.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from typing import Final

CLUSTER_KEY: Final = "(cluster)"
"""The tenant label for clients that use the cluster key. No tenant can have this name."""


def figure_name(tenant: str, metric: str) -> str:
    return f"tenant/{tenant}/{metric}"


def split(figure: str) -> tuple[str, str] | None:
    """Splits a name into tenant and metric. Returns None if it is not a per-tenant metric."""
    parts = figure.split("/")
    return (parts[1], parts[2]) if len(parts) == 3 and parts[0] == "tenant" else None


def summed(nodes: Iterable[Mapping[str, float]]) -> list[dict[str, str | int]]:
    """Returns the name and the summed metrics of each tenant, given the metrics of each node."""
    sums: dict[str, Counter[str]] = defaultdict(Counter)
    for metrics in nodes:
        for full_name, value in metrics.items():
            if found := split(full_name):
                tenant, metric = found
                sums[tenant][metric] += int(value)
                if metric.startswith("refused_"):
                    sums[tenant]["refusals_total"] += int(value)
    return [{"name": tenant, **sums[tenant]} for tenant in sorted(sums)]
