"""Renders a node's metrics in Prometheus' text format, with help texts from ``catalog.py``.

The value ``x_s`` of ``stats()`` becomes the metric ``p2pkv_x_seconds``. A value that matches a
pattern of ``_LABELLED`` becomes one labelled series of a shared metric instead.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import cache, lru_cache
from itertools import accumulate
from types import SimpleNamespace
from typing import NamedTuple

from p2pkv.protocol import tenant_metrics
from p2pkv.protocol.vllm_usage import SERIES
from p2pkv.protocol.wire import NodeStats
from p2pkv.server.monitoring.catalog import METRICS, PREFIX, scalar_type
from p2pkv.server.monitoring.reports import EngineUsage
from p2pkv.server.monitoring.vllm_counters import VllmSnapshot
from p2pkv.server.requests.traffic import Flows
from p2pkv.store.objects import Counters, RemovalReason

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
_DURATIONS = [(i, f"{2 ** (i + 1) / 1e9:.4g}") for i in (*range(11, 23), *range(23, 34, 2))]
"""The index and upper bound of each log2 histogram bucket that is exported, from 4 µs to 17 s."""
_AGES = [(i, f"{2**i:.1f}") for i in range(0, 19, 2)]

_LABELLED = (
    (r"requests_refused_total", "refusals_total", "reason", "request"),
    (r"garbage_total", "refusals_total", "reason", "undecodable"),
    (r"refused_(\w+)_total", "refusals_total", "reason", r"\1"),
    (r"requests_(\w+)_total", "messages_total", "kind", r"\1"),
    (r"objects_(\w+)_total", "objects_removed_total", "reason", r"\1"),
    (r"members_(\w+)", "members", "state", r"\1"),
)


class Scrape(NamedTuple):
    cluster: str
    stats: NodeStats
    ready: bool
    counters: Counters
    flows: Flows
    engines: list[EngineUsage]
    vllm: VllmSnapshot = VllmSnapshot()


def render(scrape: Scrape) -> bytes:
    import prometheus_client as library  # The import is slow, and many nodes never need it.

    families = _Families()
    for add in (_node, _stats, _memory, _requests, _removals, _engines, _vllm):
        add(families, scrape)
    return "".join(families.lines()).encode() + library.generate_latest(library.PROCESS_COLLECTOR)


_Series = tuple[str, tuple[tuple[str, str], ...]]
"""Identifies a series within its family, by the suffix of its name and its labels."""


class _Families:
    def __init__(self) -> None:
        self._values: dict[tuple[str, str], dict[_Series, float]] = defaultdict(dict)

    def add(self, name: str, value: float, **labels: str) -> None:
        self._values[name, scalar_type(name)]["", tuple(labels.items())] = value

    def histogram(
        self,
        name: str,
        bounds: Sequence[tuple[int, str]],
        counts: Sequence[int],
        total: float,
        **labels: str,
    ) -> None:
        values, pairs = self._values[name, "histogram"], tuple(labels.items())
        below = list(accumulate(counts))
        for index, bound in (*bounds, (-1, "+Inf")):
            values["_bucket", (*pairs, ("le", bound))] = below[index]
        values["_count", pairs], values["_sum", pairs] = below[-1], total

    def lines(self) -> Iterator[str]:
        for (name, kind), values in self._values.items():
            head, starts = _form(name, kind, tuple(values))
            yield head
            for start, value in zip(starts, values.values(), strict=True):
                yield f"{start} {float(value)}\n"


@lru_cache(len(METRICS) + 64)  # A smaller cache than one scrape needs would never hit.
def _form(name: str, kind: str, series: tuple[_Series, ...]) -> tuple[str, list[str]]:
    """Returns a metric family's HELP and TYPE lines, and each series' line without its value.

    The result is cached, because validating and escaping names and labels dominates a scrape's
    cost.
    """
    import prometheus_client as library

    text = METRICS[name].help if name in METRICS else ""
    family = library.Metric(PREFIX + name.removesuffix("_total"), text, kind)
    for suffix, labels in series:
        family.add_sample(PREFIX + name + suffix, dict(labels), 0)
    lines = library.generate_latest(SimpleNamespace(collect=lambda: [family])).decode().split("\n")
    return f"{lines[0]}\n{lines[1]}\n", [line.rpartition(" ")[0] for line in lines[2:-1]]


def _node(out: _Families, scrape: Scrape) -> None:
    stats = scrape.stats
    labels = {name: stats.labels[name] for name in ("version", "host", "zone")}
    out.add("node_info", 1, cluster=scrape.cluster, node=stats.member.node, **labels)
    out.add("ready", scrape.ready)
    out.add("fenced", stats.labels["serving"] != "true")


def _stats(out: _Families, scrape: Scrape) -> None:
    for stat, value in scrape.stats.figures.items():
        name, labels = _metric_of(stat)
        out.add(name, value, **labels)


@cache
def _metric_of(stat: str) -> tuple[str, dict[str, str]]:
    if of_tenant := tenant_metrics.split(stat):
        name, labels = _metric_of(of_tenant[1])
        return f"tenant_{name}", {"tenant": of_tenant[0], **labels}
    for pattern, name, label, value in _LABELLED:
        if found := re.fullmatch(pattern, stat):
            return name, {label: found.expand(value)}
    name = re.sub(r"^bytes_(\w+)_total", r"\1_bytes_total", stat)
    return re.sub(r"_s(_total)?$", r"_seconds\1", name), {}


def _memory(out: _Families, scrape: Scrape) -> None:
    metrics = scrape.stats.figures
    uses = {
        "values": metrics["value_bytes"],
        "reservations": metrics["memory_rooms_bytes"],
        **{use: metrics[f"memory_{use}_bytes"] for use in ("retiring", "free", "missing")},
    }
    uses["other"] = metrics["memory_limit_bytes"] - sum(uses.values())
    for use, size in uses.items():
        out.add("memory_bytes", size, use=use)


def _requests(out: _Families, scrape: Scrape) -> None:
    for (operation, transport), flow in scrape.flows.items():
        labels = {"operation": operation, "transport": transport}
        out.add("requests_total", flow.requests, **labels)
        out.add("request_keys_total", flow.keys, **labels)
        out.add("request_bytes_total", flow.bytes, **labels)
        if flow.durations:
            seconds = flow.duration_ns / 1e9
            out.histogram("request_duration_seconds", _DURATIONS, flow.durations, seconds, **labels)


def _removals(out: _Families, scrape: Scrape) -> None:
    counters = scrape.counters
    for reason in RemovalReason:
        name, ages, total = reason.name.lower(), counters.ages[reason], counters.age_sums[reason]
        out.add("objects_removed_bytes_total", counters.lost_bytes[reason], reason=name)
        out.histogram("objects_removed_age_seconds", _AGES, ages, total, reason=name)


def _engines(out: _Families, scrape: Scrape) -> None:
    for engine in sorted(scrape.engines, key=lambda engine: engine.fingerprint):
        labels = {"fingerprint": engine.fingerprint, "model": engine.model}
        for name, count in engine.counts.items():
            outcome, _, unit = name.partition("_")
            if ":" in name:
                kind, _, value = name.partition(":")
                label = {"source" if kind == "prompt" else "reason": value}
                out.add(f"engine_{kind}_tokens_total", count, **label, **labels)
            elif unit == "microseconds":
                out.add(f"engine_{outcome}_seconds_total", count / 1e6, **labels)
            elif unit == "bytes":
                out.add(f"engine_{name}_total", count, **labels)
            else:
                out.add(f"engine_{unit}_total", count, outcome=outcome, **labels)


def _vllm(out: _Families, scrape: Scrape) -> None:
    for (tenant, model), counts in sorted(scrape.vllm.counts.items()):
        # Zeros are included, so that Prometheus sees a rare event as an increase.
        for name, series in SERIES.items():
            value = counts[name] / series.scale
            out.add(series.metric, value, tenant=tenant, model=model, **series.labels)
    for (tenant, model, process), age_s in sorted(scrape.vllm.nonfinite_ages_s.items()):
        out.add("vllm_nonfinite_age_seconds", age_s, tenant=tenant, model=model, process=process)
