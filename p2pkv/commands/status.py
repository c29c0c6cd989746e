"""``p2pkv status`` shows the cluster as etcd and the nodes see it."""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import typer

from p2pkv.commands.output import (
    UNREACHABLE,
    error_json,
    print_json,
    print_line,
    print_table,
    progress,
    say,
    size,
)
from p2pkv.commands.parameters import Json, with_connection
from p2pkv.config import ClientConfig
from p2pkv.errors import AuthorityUnavailable
from p2pkv.server.monitoring.formatting import (
    ROWS_MAX,
    by_state,
    listed,
    local_fraction_in_words,
    transport_in_words,
)


@with_connection
def status(config: ClientConfig, *, as_json: Json = False) -> None:
    """Show the cluster's health, how to fix any problem, and what each node holds.

    Exits with code 4 if no node responds, or if it was given an etcd that does not respond. Other
    problems do not change the exit code; use `p2pkv doctor` for that. Without etcd, the command
    queries a node that it has seen before, the local node, or one of --seeds.

    In a terminal it shows the columns that fit, and at most 32 nodes: the unhealthy and the busiest
    ones. Pipe the output to see everything. A problem that affects many nodes is shown once, as in
    "grouped_findings" of --json.

    With --json: {"cluster", "health", "findings": [{"level", "topic", "message", "remedy"}],
    "advice", "planner", "replication_factor", "nodes", "gone", "restarting": {member: {"left_s"}},
    "buckets": {"total", "without_owner", "moving", "lost_owner", "short_of_copies", "reset",
    "restarting"}, "moves", "balance", "totals", "rates", "engines", "savings", "local_share",
    "events", "sizing": what advise prints, "engines_running", "engine_list", "prompt_tokens"}.
    "engines" has counters by fingerprint. "engine_list" has up to 256 engines; `p2pkv engines
    --help` describes them, and "prompt_tokens". "local_share" is the fraction of the engines'
    loaded bytes that came from their own host, from 0 to 1, or null if they have reported none.
    "etcd" has the "url" and "host" of the etcd that `p2pkv init` started, and is null for any other
    etcd.

    "transports" has "message", "nodes", "bytes" and "bytes_per_s" of gets and puts, and
    "replicated_bytes". The last four are keyed by "shm", "rdma", "ucx" (which emulates RDMA), "tcp"
    or "zmq". A node has "transport": the best one that it offers other hosts, "tcp_fallback": true
    if TCP stands in for it, and "bytes_by_transport", which is null if it does not respond.

    A node has "member", "endpoint", "http", "state", "reachable", "reason", "serving", "draining",
    "host", "zone", "version", "keys", "encrypt", "rates", "buckets_owned", "buckets_backed_up",
    "buckets_copying", "buckets_lacking_copies", "objects", "memory_used_bytes",
    "memory_limit_bytes", "memory_missing_bytes", "metadata_bytes", "metadata_limit_bytes",
    "hard_pinned_bytes", "hard_pin_quota_bytes", "disk_blocks", "disk_value_bytes",
    "disk_limit_bytes", "disk_loaded_total", "load_ratio", "hot_keys", "hot_copies",
    "hot_copies_bytes", "buckets_balanced_total", "hits_total", "misses_total",
    "etcd_contact_age_s", "uptime_s", and "seen_as": how many other nodes see it as "alive",
    "suspect", "dead" or "left". "gone" has these counts for the nodes that were not queried.

    A cluster with tenants also has "tenants". Each has its "name", and the sums over all nodes of
    the tenants' metrics, such as "memory_bytes", "hits_total" and "refusals_total".

    With a tenant key, the output is only {"cluster", "nodes": [{"member", "endpoint", "state",
    "host", "zone", "version"}], "tenants"}, with that tenant alone.
    """
    from p2pkv.commands import survey
    from p2pkv.server.monitoring.overview import overview

    if tenant := survey.tenant_of(config):
        _status_of_tenant(config, tenant, as_json)
        return
    with progress("querying etcd and the nodes"):
        seen = survey.observe(config)
    error = AuthorityUnavailable(seen.etcd_error) if seen.etcd_error else None
    if as_json:
        print_json(overview(seen) | (error_json(error) if error else {}))
    else:
        _print_status(overview(seen))
    if error:
        say(f"p2pkv: {error}")
    if error or not seen.answering:
        raise typer.Exit(UNREACHABLE)


def _status_of_tenant(config: ClientConfig, tenant: str, as_json: bool) -> None:
    from p2pkv.commands import as_tenant
    from p2pkv.protocol.tenant_metrics import figure_name, summed

    with progress("querying the nodes"):
        seen = as_tenant.observe(config)
    nodes = []
    for who, endpoint in seen.endpoints.items():
        node = {"member": who, "endpoint": endpoint, "state": seen.state_of(who)}
        for name in ("host", "zone", "version"):
            node[name] = seen.stats[who].labels[name] if who in seen.stats else ""
        nodes.append(node)
    tenants = summed(
        {figure_name(tenant, name): n for name, n in stats.figures.items() if name not in _OF_NODES}
        for stats in seen.stats.values()
    )
    if as_json:
        print_json({"cluster": config.cluster, "nodes": nodes, "tenants": tenants})
    else:
        columns = ("member", "endpoint", "state", "host", "zone", "version")
        rows = [[node[name] for name in columns] for node in nodes]
        _print_nodes(config.cluster, columns, rows, columns[:2:-1])
        _print_tenants(tenants)
        print_line("the health of the cluster is shown only with the cluster's key")
    if not seen.stats:
        raise typer.Exit(UNREACHABLE)


_OF_NODES = (
    "memory_limit_bytes",
    "load_ratio",
    "uptime_s",
    "draining",
    "memory_lifetime_s",
    "memory_obtainable_bytes",
    "memory_overflow_ratio",
)
"""These tenant-visible metrics describe a single node, so their sum is meaningless."""


def _in_words(seen_as: dict[str, int]) -> str:
    """Formats a node's gossip states: ``alive`` if peers agree, else like ``2 dead, 1 suspect``."""
    if len(seen_as) < 2:
        return next(iter(seen_as), "")
    return ", ".join(f"{count} {status}" for status, count in sorted(seen_as.items()))


_COLUMNS = (
    "member",
    "endpoint",
    "state",
    "seen as",
    "primary+backup>",
    "objects>",
    "memory>",
    "hits>",
    "misses>",
    "etcd contact>",
    "transport",
    "pinned>",
)
"""The last column is shown only if something is pinned."""
_OPTIONAL = (
    "etcd contact",
    "misses",
    "hits",
    "endpoint",
    "seen as",
    "transport",
    "objects",
    "primary+backup",
    "pinned",
    "memory",
)
"""A narrow terminal leaves these columns out, in this order."""


def _print_status(report: dict[str, Any]) -> None:
    from p2pkv.server.monitoring.overview import disk_in_words, notable_first

    buckets = report["buckets"]
    if report["health"] == "ok" and not (buckets and buckets.restarting):
        print("all is well")
    for finding in report["grouped_findings"]:
        print_line(f"{finding.level}: {finding}")
    print()
    nodes = report["nodes"]
    rows = [_row(node) for node in (notable_first(nodes) if _is_cut(nodes) else nodes)]
    queried = {node["member"] for node in nodes}
    rows += [(member, "", "restarting") for member in report["restarting"] if member not in queried]
    columns = _COLUMNS if report["totals"]["hard_pinned_bytes"] else _COLUMNS[:-1]
    _print_nodes(report["cluster"], columns, [row[: len(columns)] for row in rows], _OPTIONAL)
    _print_gone(report["gone"], "was not queried" if buckets is None else "is not registered")
    if buckets is not None:
        problems = (buckets.without_owner, buckets.moving, buckets.lost_owner, buckets.restarting)
        waiting = f"{buckets.restarting} waiting for a restart, " if buckets.restarting else ""
        print(
            f"{buckets.total} buckets: {buckets.total - sum(problems)} in place, {waiting}"
            f"{buckets.moving} moving, {buckets.without_owner} without owner, "
            f"{buckets.lost_owner} whose owner is gone, {buckets.short_of_copies} under-replicated "
            f"(replication_factor = {report['replication_factor']})"
        )
    if report["transports"]["message"]:
        print_line(f"transport: {report['transports']['message']}")
    if report["totals"]["disk_limit_bytes"]:
        print(f"disk: {disk_in_words(report['totals'])}")
    if encrypting := sum(node["encrypt"] in ("accept", "true") for node in report["nodes"]):
        requiring = sum(node["encrypt"] == "true" for node in report["nodes"])
        print(
            f"encryption: on {encrypting} of {len(report['nodes'])} nodes, required on {requiring}"
        )
    if running := report["engines_running"]:
        print(f"running engines: {running}, which `p2pkv engines` lists")
    if (tokens := report["prompt_tokens"]).total:
        print(f"prompt tokens: {tokens}")
        print(f"computed: {tokens.reasons_in_words()}")
    if report["savings"]:
        print(f"engines: {report['savings']}")
    if report["local_share"] is not None:
        print(f"local: {local_fraction_in_words(report['local_share'])}")
    if report["balance"]:
        print(report["balance"])
    if report["moves"]["left_s"]:
        print(report["moves"]["message"])
    if "tenants" in report:
        _print_tenants(report["tenants"])
    if etcd := report["etcd"]:
        print_line(f"etcd: {etcd['url']} (on {etcd['host']})")
    if node := next((node for node in report["nodes"] if node["http"]), None):
        print_line(f"status page: {node['http']} (on {node['host']})")


def _is_cut(rows: Sequence[object]) -> bool:
    return len(rows) > ROWS_MAX and sys.stdout.isatty()


def _print_nodes(
    cluster: str, columns: Sequence[str], rows: Sequence[Sequence[object]], optional: Sequence[str]
) -> None:
    state, shown = columns.index("state"), rows
    if _is_cut(rows):
        shown = sorted(rows, key=lambda row: row[state] == "serving")[:ROWS_MAX]
    print_table(f"cluster {cluster}", columns, shown, optional=optional)
    if len(shown) < len(rows):
        states = by_state(row[state] for row in rows)
        print(f"{len(rows)} nodes: {states}; `p2pkv status | less -S` lists all")


def _print_gone(gone: dict[str, dict[str, int]], reason: str) -> None:
    from p2pkv.server.monitoring.grouping import ALIKE_MAX

    by_opinion = defaultdict(list)
    for member, seen_as in gone.items():
        by_opinion[max(seen_as, key=seen_as.__getitem__, default="dead")].append(member)
    for members in by_opinion.values():
        rest = f" (also {listed(members[1:])})" if len(members) > ALIKE_MAX else ""
        for member in members[:1] if rest else members:
            print_line(f"{member} {reason}, and seen as {_in_words(gone[member]) or 'dead'}{rest}")


def _print_tenants(tenants: list[dict[str, Any]]) -> None:
    sizes = {
        "memory": "memory_bytes",
        "guaranteed": "memory_min_bytes",
        "at most": "memory_max_bytes",
        "metadata": "metadata_bytes",
    }
    if any("disk_bytes" in tenant for tenant in tenants):
        sizes["disk"] = "disk_bytes"
    if any(tenant.get("hard_pinned_bytes") for tenant in tenants):
        sizes["pinned"] = "hard_pinned_bytes"
    counts = ("hits", "misses", "evictions", "refusals")
    rows = []
    for tenant in tenants:
        row = [tenant["name"]]
        row += [size(tenant[name]) if name in tenant else "" for name in sizes.values()]
        row += [tenant[f"{name}_total"] for name in counts]
        rows.append(row)
    columns = ("tenant", *(f"{name}>" for name in (*sizes, *counts)))
    print()
    print_table("tenants", columns, rows, optional=("metadata", "at most", "misses", "evictions"))


def _row(node: dict[str, Any]) -> tuple[object, ...]:
    if not node["reachable"]:
        who = node["member"] or node["endpoint"]
        return who, node["endpoint"], node["state"], _in_words(node["seen_as"])
    used, limit = size(node["memory_used_bytes"]), size(node["memory_limit_bytes"])
    missing = node["memory_missing_bytes"]
    return (
        node["member"],
        node["endpoint"],
        node["state"],
        _in_words(node["seen_as"]),
        f"{int(node['buckets_owned'])}+{int(node['buckets_backed_up'])}",
        int(node["objects"]),
        f"{used} of {limit}" + (f" ({size(missing)} missing)" if missing else ""),
        int(node["hits_total"]),
        int(node["misses_total"]),
        f"{node['etcd_contact_age_s']:.1f} s ago",
        transport_in_words(node),
        f"{size(node['hard_pinned_bytes'])} of {size(node['hard_pin_quota_bytes'])}",
    )
