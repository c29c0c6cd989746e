"""``p2pkv status``: the cluster as etcd and nodes see it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

import typer

from p2pkv.commands.output import (
    UNREACHABLE,
    error_json,
    print_json,
    print_table,
    progress,
    say,
    size,
)
from p2pkv.commands.parameters import Json, with_connection
from p2pkv.config import ClientConfig
from p2pkv.errors import AuthorityUnavailable
from p2pkv.host import local_state

if TYPE_CHECKING:
    from p2pkv.commands.survey import Said
    from p2pkv.placement.records import View

NEARLY_FULL = 0.9
_FIGURES = (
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
    "hits_total",
    "misses_total",
    "etcd_contact_age_s",
    "uptime_s",
)


@with_connection
def status(config: ClientConfig, *, as_json: Json = False) -> None:
    """Show the nodes, what they hold, and whether every bucket has an owner.

    Code 4 if no node answers, or etcd does not: the nodes that were seen last are asked then.

    With --json: {"cluster", "planner", "replication_factor", "nodes": [...], "gone", "advice",
    "buckets": {"total", "without_owner", "moving", "lost_owner", "short_of_copies", "reset"}}.
    What only etcd knows is null without it. A node has "member", "endpoint", "reachable", "reason",
    "serving", "draining", "host", "zone", "version", FIGURES, and "seen_as": how many others take
    it for "alive", "suspect", "dead", "left". "gone" has the same of members that were not asked.
    """
    from p2pkv.commands import survey

    with progress("asking etcd and the nodes"):
        view, places, trouble = _find_nodes(config)
        said = survey.ask_nodes(config, list(places.values()))
    nodes = [_node(who, place, said[place], view) for who, place in places.items()]
    gone = _opinions(said.values())
    for node in nodes:
        node["seen_as"] = gone.pop(node["member"], {})
    report = {
        "cluster": config.cluster,
        "planner": str(view.planner) if view and view.planner else None,
        "replication_factor": view.replication_factor if view else None,
        "nodes": nodes,
        "gone": gone,
        "buckets": survey.count_buckets(view) if view else None,
        "advice": [*(survey.advice(view) if view else ()), *_advice(nodes)],
    }
    if as_json:
        print_json(report | (error_json(trouble) if trouble else {}))
    else:
        _print_status(report)
    if trouble:
        say(f"p2pkv: {trouble}")
    if trouble or not any(node["reachable"] for node in nodes):
        raise typer.Exit(UNREACHABLE)


status.__doc__ = (status.__doc__ or "").replace("FIGURES", ", ".join(f'"{f}"' for f in _FIGURES))


def _find_nodes(config: ClientConfig) -> tuple[View | None, dict[str, str], Exception | None]:
    """What etcd says, where to ask whom, and why etcd says nothing."""
    from p2pkv.commands import survey

    if config.etcd is None:
        return None, {seed: seed for seed in config.seeds}, None
    try:
        view = survey.read_view(config)
    except AuthorityUnavailable as trouble:
        noted = local_state.noted_nodes(config.cluster, config.etcd.endpoints)
        if not noted:
            raise AuthorityUnavailable(f"{trouble}; --seeds asks nodes without etcd") from None
        return None, {place: place for place in noted}, trouble
    places = {str(member): place for member, place in survey.control_endpoints(view).items()}
    local_state.note_nodes(config.cluster, config.etcd.endpoints, list(places.values()))
    return view, places, None


def _advice(nodes: list[dict[str, Any]]) -> Iterator[str]:
    for node in nodes:
        used, limit = node["metadata_bytes"], node["metadata_limit_bytes"]
        if limit and used >= NEARLY_FULL * limit:
            yield (
                f"{node['member']} evicts for the number of its keys, which take {size(used)} of "
                f"{size(limit)}: raise metadata_limit_bytes"
            )


def _opinions(said: Iterable[Said]) -> dict[str | None, dict[str, int]]:
    """What the nodes that answered take each other member for: how many say so."""
    opinions: dict[str | None, dict[str, int]] = {}
    for answer in said:
        members = answer.stats.labels.get("members", "") if answer.stats else ""
        for opinion in filter(None, members.split(",")):
            member, _, status = opinion.partition("=")
            counts = opinions.setdefault(member, {})
            counts[status] = counts.get(status, 0) + 1
    return opinions


def _in_words(seen_as: dict[str, int]) -> str:
    """``alive``; ``2 dead, 1 suspect`` where they differ."""
    if len(seen_as) < 2:
        return next(iter(seen_as), "")
    return ", ".join(f"{count} {status}" for status, count in sorted(seen_as.items()))


def _node(who: str, place: str, said: Said, view: View | None) -> dict[str, Any]:
    stats = said.stats
    figures = stats.figures if stats else {}
    labels = stats.labels if stats else {}
    member = str(stats.member) if stats else who if view else None
    node = member.rpartition("@")[0] if member else None
    record = view.nodes.get(node) if view and node else None  # type: ignore[call-overload]
    return {
        "member": member,
        "endpoint": place,
        "reachable": stats is not None,
        "reason": said.reason,
        "serving": labels.get("serving") == "true",
        "draining": record.draining if record else None,
        "host": labels.get("host", record.host if record else None),
        "zone": labels.get("zone", record.zone if record else None),
        "version": labels.get("version"),
        **{name: _plain(name, figures.get(name)) for name in _FIGURES},
    }


def _plain(name: str, value: float | None) -> float | int | None:
    """Counts are whole numbers; seconds are not."""
    return value if value is None or name.endswith("_s") else int(value)


_COLUMNS = ("member", "endpoint", "state", "seen as", "primary+backup>", "objects>", "memory>",
            "hits>", "misses>", "etcd contact>")  # fmt: skip


def _print_status(report: dict[str, Any]) -> None:
    print_table(f"cluster {report['cluster']}", _COLUMNS, map(_row, report["nodes"]))
    buckets = report["buckets"]
    for member, seen_as in report["gone"].items():
        absent = "was not asked" if buckets is None else "is not registered"
        print(f"{member} {absent}, and seen as {_in_words(seen_as)}")
    if buckets is not None:
        troubles = (buckets.without_owner, buckets.moving, buckets.lost_owner)
        print(
            f"{buckets.total} buckets: {buckets.total - sum(troubles)} in place, "
            f"{buckets.moving} moving, {buckets.without_owner} without owner, "
            f"{buckets.lost_owner} whose owner is gone, {buckets.short_of_copies} under-replicated "
            f"(replication_factor = {report['replication_factor']})"
        )
    for sentence in report["advice"]:
        print(sentence)


def _row(node: dict[str, Any]) -> tuple[object, ...]:
    if not node["reachable"]:
        reason = f"unreachable: {node['reason']}"
        return (node["member"] or "?", node["endpoint"], reason, _in_words(node["seen_as"]))
    state = "serving" if node["serving"] else "not serving"
    used, limit = size(node["memory_used_bytes"]), size(node["memory_limit_bytes"])
    missing = node["memory_missing_bytes"]
    return (
        node["member"],
        node["endpoint"],
        "draining" if node["draining"] else state,
        _in_words(node["seen_as"]),
        f"{int(node['buckets_owned'])}+{int(node['buckets_backed_up'])}",
        int(node["objects"]),
        f"{used} of {limit}" + (f" ({size(missing)} missing)" if missing else ""),
        int(node["hits_total"]),
        int(node["misses_total"]),
        f"{node['etcd_contact_age_s']:.1f} s ago",
    )
