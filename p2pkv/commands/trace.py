"""``p2pkv trace`` shows the location and the history of one key."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
import typer

from p2pkv.commands.data import Hex, Key, key_names, parse_key
from p2pkv.commands.output import MISS, OK, UNREACHABLE, Failure, print_json, print_line, progress
from p2pkv.commands.parameters import Json, with_connection
from p2pkv.config import ClientConfig
from p2pkv.server.monitoring.formatting import duration, size

if TYPE_CHECKING:
    from p2pkv.protocol.wire import NodeStats
    from p2pkv.server.monitoring.observation import Observation
    from p2pkv.server.monitoring.reports import KeyTrace

_LEFT = {
    "evicted": "evicted to free memory",
    "dropped": "dropped with its bucket",
    "corrupt": "dropped as corrupt",
}


@with_connection
def trace(config: ClientConfig, *, key: Key, is_hex: Hex = False, as_json: Json = False) -> None:
    """Show which nodes hold a key, and when it was written, read, moved or dropped.

    A trace does not count as a read, and works without etcd. Exits with code 3 if the key is not
    found, and with code 4 if its primary does not respond.

    With --json: {"key", "key_hex", "bucket", "epoch", "generation", "found", "transport", "events",
    "nodes": [{"member", "role", "error", "bytes", "options", "expires_s", "pinned_s", "written_s",
    "loaded_s", "read_s", "left_s", "reason"}]}. "expires_s" and "pinned_s" are in seconds from now;
    other times are seconds ago. A tenant gets no "epoch" and no "events".
    """
    from p2pkv.calls.operations.arguments import encode_key
    from p2pkv.commands import measure
    from p2pkv.transport.cluster_key import KeyFile

    given, prefix = parse_key(key, is_hex), KeyFile(config.key_file).prefix
    name = encode_key(given, config.limits, prefix)
    with progress("querying the nodes"):
        result = (_query_as_tenant if prefix else _query)(config, name)
        report: dict[str, Any] = key_names(given) | _report(result)
        primary = result.answering.get(result.primary)
        report["transport"] = measure.path_to(config, primary) if primary else None
    if as_json:
        print_json(report)
    else:
        for line in _lines(report):
            print_line(line)
    raise typer.Exit({True: OK, False: MISS, None: UNREACHABLE}[report["found"]])


class _QueryResult(NamedTuple):
    """The key's bucket, and the nodes' responses. Members are given as ``node@boot``."""

    bucket: int
    epoch: int | None
    generation: int
    primary: str
    in_sync: list[str]
    answering: Mapping[str, NodeStats | None]
    traces: dict[str, KeyTrace]


def _query(config: ClientConfig, key: bytes) -> _QueryResult:
    import asyncio

    from p2pkv import ring
    from p2pkv.commands.survey import ClusterObserver

    async def query() -> tuple[Observation, dict[str, KeyTrace]]:
        async with ClusterObserver(config) as observer:
            seen = await observer.observe()
            return seen, await observer.trace(seen, key)

    seen, traces = asyncio.run(query())
    if seen.view is None or seen.view.meta is None:
        raise Failure(
            "the ring is available from neither etcd nor a node: see `p2pkv status`", UNREACHABLE
        )
    bucket = ring.bucket_of(key, seen.view.meta.bucket_count)
    if bucket not in seen.view.buckets:
        raise _without_owner(bucket)
    record = seen.view.buckets[bucket].record
    members = str(record.primary), list(map(str, record.in_sync))
    responding = {who: response.stats for who, response in seen.answering.items()}
    return _QueryResult(bucket, record.epoch, record.generation, *members, responding, traces)


def _query_as_tenant(config: ClientConfig, key: bytes) -> _QueryResult:
    from p2pkv import ring
    from p2pkv.commands import as_tenant

    table, stats, traces = as_tenant.observe(config, key)
    bucket = ring.bucket_of(key, table.bucket_count)
    if (primary := table.owner(bucket)) is None:
        raise _without_owner(bucket)
    backups = [str(table.members[i]) for i in table.backups[bucket]] if table.backups else []
    return _QueryResult(
        bucket, None, table.generations[bucket], str(primary), backups, stats, traces
    )


def _without_owner(bucket: int) -> Failure:
    return Failure(f"the key's bucket {bucket} has no owner: see `p2pkv status`", UNREACHABLE)


def _report(result: _QueryResult) -> dict[str, Any]:
    from p2pkv.server.monitoring.reports import HOT_COPY

    roles, traces = {result.primary: "primary"}, result.traces
    roles |= {member: "backup" for member in result.in_sync if member != result.primary}
    for who, traced in traces.items():
        if HOT_COPY in traced.options:
            roles.setdefault(who, "holder")
        elif traced.bytes is not None or traced.left_s is not None:
            roles.setdefault(who, "formerly" if traced.bytes is None else "not in sync")
    nodes = [_node(who, role, result) for who, role in roles.items()]
    return {
        "bucket": result.bucket,
        "epoch": result.epoch,
        "generation": result.generation,
        "found": None if nodes[0]["error"] else nodes[0]["bytes"] is not None,
        "nodes": nodes,
        "events": max((traced.events for traced in traces.values()), key=len, default=[]),
    }


def _node(who: str, role: str, result: _QueryResult) -> dict[str, Any]:
    from p2pkv.server.monitoring.reports import KeyTrace

    traced = result.traces.get(who)
    silence = "returned no trace" if who in result.answering else "is not responding"
    facts = msgspec.structs.asdict(traced or KeyTrace())
    del facts["events"]
    return {"member": who, "role": role, "error": "" if traced else silence, **facts}


def _lines(report: dict[str, Any]) -> Iterator[str]:
    verdict = {True: "is there", False: "is not there", None: "may or may not be there"}
    yield f"{report['key']!r} {verdict[report['found']]}"
    epoch = "" if report["epoch"] is None else f"epoch {report['epoch']}, "
    yield f"bucket      {report['bucket']}, {epoch}generation {report['generation']}"
    if report["transport"]:
        yield f"transport   {report['transport']}, from here to the primary"
    for node in report["nodes"]:
        yield f"{node['role']:11} {node['member']}: {node['error'] or ', '.join(_facts(node))}"
    for event in report["events"]:
        yield f"{_ago(time.time() - event.time):11} {event.message}"


def _facts(node: dict[str, Any]) -> Iterator[str]:
    if node["bytes"] is not None:
        yield from (size(node["bytes"]), *node["options"])
    elif node["written_s"] is node["loaded_s"] is node["left_s"] is None:
        yield "no record of this key (never stored, or removed long ago)"
    if node["pinned_s"] is not None:
        yield f"pinned for another {duration(node['pinned_s'])}"
    if node["written_s"] is not None:
        yield f"written {_ago(node['written_s'])}"
    if node["loaded_s"] is not None:
        yield f"loaded from disk {_ago(node['loaded_s'])}"
    if node["read_s"] is not None:
        yield f"last read {_ago(node['read_s'])}"
    if node["expires_s"] is not None:
        yield f"expires in {duration(node['expires_s'])}"
    if node["left_s"] is not None:
        how = _LEFT.get(node["reason"], node["reason"])
        yield f"{how if node['bytes'] is None else 'left the memory'} {_ago(node['left_s'])}"


def _ago(seconds: float) -> str:
    return f"{duration(seconds)} ago" if seconds >= 1 else "just now"
