"""Summarizes a cluster snapshot for ``p2pkv status``, ``p2pkv top`` and the status page.

Does no I/O.
"""

from __future__ import annotations

from collections import Counter
from typing import Any

from msgspec.structs import asdict

from p2pkv.protocol import tenant_metrics
from p2pkv.server.monitoring import transports
from p2pkv.server.monitoring.engines import local_fraction, savings
from p2pkv.server.monitoring.findings import NOTE, findings
from p2pkv.server.monitoring.formatting import counted, duration, size
from p2pkv.server.monitoring.grouping import grouped
from p2pkv.server.monitoring.observation import Observation, node_of, unsettled
from p2pkv.server.monitoring.reports import EngineReport, EngineStatus, Event, NodeResponse
from p2pkv.server.monitoring.shares import PromptTokens
from p2pkv.server.monitoring.sizing import sizing
from p2pkv.types import NodeId

EVENTS_MAX = 30
ENGINE_EVENTS_MAX = 10
"""A rollout of many engines must not push the nodes' events out."""
ENGINES_MAX = 256
_DISK = ("disk_blocks", "disk_value_bytes", "disk_limit_bytes", "disk_loaded_total")
_PINS = ("hard_pinned_bytes", "hard_pin_quota_bytes")
_LOAD = ("hot_keys", "hot_copies", "hot_copies_bytes", "buckets_balanced_total")
NODE_METRICS = (
    "buckets_owned",
    "buckets_backed_up",
    "buckets_copying",
    "buckets_lacking_copies",
    "objects",
    "memory_used_bytes",
    "memory_limit_bytes",
    "memory_missing_bytes",
    "metadata_bytes",
    "metadata_limit_bytes",
    *_PINS,
    "hits_total",
    "misses_total",
    "etcd_contact_age_s",
    "uptime_s",
    *_DISK,
    "load_ratio",
    *_LOAD,
)
_SUMMED = (
    "objects",
    "memory_used_bytes",
    "memory_limit_bytes",
    *_PINS,
    "hits_total",
    "misses_total",
    *_DISK,
    *_LOAD,
)
RATES = ("hits", "misses", "puts", "get_bytes", "put_bytes", "evictions", "refused_puts")

Overview = dict[str, Any]


def overview(seen: Observation) -> Overview:
    view, found, responses = seen.view, findings(seen), seen.answering.values()
    known = {*seen.opinions, *map(str, seen.witness.dead)} - seen.restarting.keys()
    totals = {name: int(sum(response.metric(name) for response in responses)) for name in _SUMMED}
    tenants = tenant_metrics.summed(
        response.stats.figures for response in responses if response.stats
    )
    shown: Overview = {
        "cluster": seen.cluster,
        "health": next((f.level for f in found if f.level != NOTE), "ok"),
        "findings": found,
        "grouped_findings": grouped(found, seen),
        "advice": list(map(str, found)),
        "etcd": {"url": seen.etcd_url, "host": seen.etcd_host} if seen.etcd_url else None,
        "planner": str(view.planner) if view and view.planner else None,
        "replication_factor": view.replication_factor if view else None,
        "nodes": [_node(seen, who, response) for who, response in seen.nodes.items()],
        "gone": {who: seen.opinions.get(who, {}) for who in sorted(known - seen.nodes.keys())},
        "restarting": {who: {"left_s": round(left)} for who, left in seen.restarting.items()},
        "buckets": seen.buckets if view else None,
        "moves": _moves(seen),
        "balance": _balance(totals),
        "totals": totals,
        "rates": {
            name: sum(response.report.rates.get(name, 0) for response in responses)
            for name in RATES
        },
        "transports": transports.summary(responses),
        "engines": seen.engines,
        "engines_running": int(sum(response.metric("engines") for response in responses)),
        "engine_list": list(map(engine_row, seen.listed_engines[:ENGINES_MAX])),
        "prompt_tokens": seen.prompt_tokens,
        "savings": savings(seen.engines),
        "local_share": local_fraction(seen.engines),
        "sizing": sizing(seen),
        "events": _events(seen),
    }
    if tenants:
        shown["tenants"] = tenants
    return shown


def notable_first(nodes: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Sorts nodes for a truncated table: states other than "serving" first, then by highest
    load."""
    return sorted(nodes, key=lambda node: (node["state"] == "serving", -(node["load_ratio"] or 0)))


def engine_row(engine: EngineReport) -> dict[str, Any]:
    """Returns an engine as ``status --json`` and ``engines --json`` show it."""
    row = asdict(engine) | {"prompt_tokens": PromptTokens.of([engine.counts])}
    del row["counts"]
    return row


def disk_in_words(totals: dict[str, int]) -> str:
    return (
        f"{size(totals['disk_value_bytes'])} of {size(totals['disk_limit_bytes'])}; "
        f"{totals['disk_blocks']:,} values and copies, {totals['disk_loaded_total']:,} loaded"
    )


def _balance(totals: dict[str, int]) -> str:
    """Describes load balancing (bucket moves and hot copies), or returns "" if there was none."""
    moved, copies, parts = totals["buckets_balanced_total"], totals["hot_copies"], []
    if moved:
        parts.append(f"{counted(moved, 'bucket', 'buckets')} moved to balance the load")
    if copies:
        keys = counted(totals["hot_keys"], "hot key", "hot keys")
        taken = size(totals["hot_copies_bytes"])
        parts.append(f"{counted(copies, 'extra copy', 'extra copies')} of {keys}, using {taken}")
    return "; ".join(parts)


def _node(seen: Observation, who: str, response: NodeResponse) -> dict[str, Any]:
    metrics = response.stats.figures if response.stats else {}
    labels = response.stats.labels if response.stats else {}
    record = seen.view.nodes.get(NodeId(node_of(who))) if seen.view else None
    draining = record is not None and record.draining
    return {
        "member": None if who == seen.places[who] else who,
        "endpoint": seen.places[who],
        "http": response.label("http") or None,
        "state": _state(seen, who, draining),
        "reachable": response.stats is not None,
        "reason": response.reason,
        "serving": response.label("serving") == "true",
        "draining": record.draining if record else None,
        "host": labels.get("host", record.host if record else None),
        "zone": labels.get("zone", record.zone if record else None),
        "version": labels.get("version"),
        "keys": labels.get("keys"),
        "encrypt": labels.get("encrypt", "false") if response.stats else None,
        **transports.of_node(response),
        "seen_as": seen.opinions.get(who, {}),
        "rates": {name: response.report.rates.get(name, 0) for name in RATES},
        **{name: _plain(name, metrics.get(name)) for name in NODE_METRICS},
    }


def _state(seen: Observation, who: str, draining: bool) -> str:
    response = seen.nodes[who]
    if who in seen.restarting:
        return "restarting"
    if who in seen.starting:
        return "starting"
    if response.stats is None:
        return "another key" if response.wants_key else "unreachable"
    if response.label("serving") != "true":
        return "not serving"
    if draining:
        return "draining"
    return "without etcd" if response.report.without_etcd else "serving"


def _plain(name: str, value: float | None) -> float | int | None:
    """Returns a count as an int, and leaves seconds, ratios and None unchanged."""
    return value if value is None or name.endswith(("_s", "_ratio")) else int(value)


def _moves(seen: Observation) -> dict[str, Any]:
    """Counts the buckets left to move or repair, and estimates the time from the rate so far.

    ``left_s`` is None if nothing is left, or if no move has finished lately.
    """
    possible = min(seen.view.replication_factor if seen.view else 1, seen.takers)
    queued = sum(response.report.moves_queued for response in seen.answering.values())
    left: Counter[str] = Counter(moving=queued, repairing=0)
    for record, count in seen.records.items():
        if seen.awaited(record):
            continue
        if seen.copies(record) < possible:
            left["repairing"] += count
        elif unsettled(record):
            left["moving"] += count
    rate = seen.witness.settled_per_s
    left_s = left.total() / rate if rate and left.total() else None
    message = "nothing to move or repair now"
    if left.total():
        tasks = {"repair": left["repairing"], "move": left["moving"]}
        message = ", ".join(f"{count} to {task}" for task, count in tasks.items() if count)
        message += f"; about {duration(max(1, round(left_s)))} left" if left_s else ""
    return {**left, "left_s": left_s, "message": message}


def _events(seen: Observation) -> list[Event]:
    own = [event for response in seen.answering.values() for event in response.report.own_events]
    # An engine that has turned to another node is silent only at the first one.
    heard = {engine.id for engine in seen.listed_engines if engine.state is not EngineStatus.SILENT}
    of_engines = [
        event
        for response in seen.answering.values()
        for event in response.report.engine_events
        if not (event.event == "engine_silent" and event.engine in heard)
    ]
    events = [*own, *seen.witness.events, *_newest(of_engines, ENGINE_EVENTS_MAX)]
    return _newest(events, EVENTS_MAX)


def _newest(events: list[Event], count: int) -> list[Event]:
    return sorted(events, key=lambda event: event.time)[::-1][:count]
