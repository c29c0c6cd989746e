"""``p2pkv engines`` lists the engines, and ``p2pkv explain`` shows what a request has reused."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated, Any

import typer

from p2pkv.commands.output import (
    MISS,
    UNREACHABLE,
    USAGE,
    Failure,
    print_json,
    print_line,
    print_table,
    progress,
)
from p2pkv.commands.parameters import Json, with_connection
from p2pkv.config import ClientConfig
from p2pkv.protocol.prompt_tokens import CURES, ID_CHARACTERS_MAX, LOADED, MEANINGS, TokenSource
from p2pkv.server.monitoring.formatting import duration

if TYPE_CHECKING:
    from p2pkv.server.monitoring.reports import EngineList, RequestReport

_COLUMNS = (
    *("host", "pid>", "model", "engine", "p2pkv", "fingerprint", "transport", "direct", "caching"),
    *("own>", "loaded>", "computed>", "last report"),
)
_OPTIONAL = ("p2pkv", "engine", "pid", "transport", "direct", "caching", "fingerprint")


@with_connection
def engines(config: ClientConfig, *, as_json: Json = False) -> None:
    """List the engines, with the shares of their prompt tokens that were cached or computed.

    "own" tokens came from the engine's own cache. "direct" says whether its blocks avoid a staging
    buffer in host memory. An engine that has stopped, or no longer reports, stays listed for an
    hour. One that cannot reach the cluster is missing. A tenant sees only its own engines.

    With --json: {"engines": [{"id", "host", "pid", "software", "version", "model", "fingerprint",
    "blocks_per_group", "tenant", "transport", "is_direct", "caching", "unshared": {fingerprint:
    differences}, "state", "last_report_s", "prompt_tokens": {"own", "loaded", "computed",
    "loaded_from": {source: tokens}, "computed_because": {reason: tokens}}}]}. "state" is "running",
    "stopped" or "silent".
    """
    from p2pkv.server.monitoring.overview import engine_row
    from p2pkv.server.monitoring.running_engines import merged

    found = merged(engine for each in _query(config, None) for engine in each.engines)
    rows = list(map(engine_row, found))
    if as_json:
        print_json({"engines": rows})
    elif not rows:
        print("No engine has reported. An engine that cannot reach the cluster says so in its log.")
    else:
        has_tenants = any(row["tenant"] for row in rows)
        cells = [[row["tenant"]] * has_tenants + _cells(row) for row in rows]
        print_table("", ("tenant",) * has_tenants + _COLUMNS, cells, optional=_OPTIONAL)


def _cells(row: dict[str, Any]) -> list[object]:
    facts = (row[name] for name in ("host", "pid", "model", "software", "version", "fingerprint"))
    state = "" if row["state"] == "running" else f" ({row['state']})"
    return [
        *facts,
        row["transport"] or "-",
        {True: "yes", False: "no", None: "-"}[row["is_direct"]],
        row["caching"] or "-",
        *row["prompt_tokens"].shares,
        f"{duration(row['last_report_s'])} ago{state}",
    ]


@with_connection
def explain(
    config: ClientConfig,
    *,
    request: Annotated[
        str,
        typer.Argument(
            metavar="[REQUEST]",
            help="The id in the engine's response, or a part of it. Default: the latest requests.",
        ),
    ] = "",
    as_json: Json = False,
) -> None:
    """Show where a request's prompt tokens came from, its time in p2pkv, and why it missed.

    A request appears within two seconds after it has begun to run. Each node remembers the last
    32,768 requests of its engines, without their text, until it restarts. At most 32 are shown. A
    tenant sees only its own. Exits with code 3 if no id matches.

    With --json: {"requests": [{"id", "engine", "time", "tokens": {source: tokens}, "computed":
    {reason: tokens}, "lookup_s", "recall_s", "load_s"}]}, the newest first. The first reason says
    why the hit ended.
    """
    from p2pkv.server.monitoring.running_engines import latest

    if len(request) > ID_CHARACTERS_MAX or not request.isprintable():
        rule = f"must be at most {ID_CHARACTERS_MAX} printable characters"
        raise Failure(f"REQUEST = {request[:ID_CHARACTERS_MAX]!r}: {rule}", USAGE)
    found = latest(match for each in _query(config, request) for match in each.requests)
    if not found:
        raise Failure(
            f"no node remembers a request with {request!r} in its id: it may be too old, still be "
            "waiting, or have run on an engine that `p2pkv engines` does not list",
            MISS,
        )
    if as_json:
        print_json({"requests": found})
        return
    for number, each in enumerate(found):
        for line in [""] * bool(number) + list(_lines(each)):
            print_line(line)


def _lines(request: RequestReport) -> Iterator[str]:
    tokens, began = request.tokens, time.localtime(request.time)
    yield f"{request.id}, at {time.strftime('%b %d %H:%M:%S', began)} in {request.engine}"
    yield f"prompt    {sum(tokens.values()):>9,} tokens"
    yield f"own cache {tokens.get(TokenSource.OWN, 0):>9,}"
    for source, words in LOADED.items():
        if source in tokens:
            yield f"loaded    {tokens[source]:>9,} ({words})"
    meanings, cures = ({str(r): text for r, text in each.items()} for each in (MEANINGS, CURES))
    for reason, count in request.computed.items():
        advice = f"{meanings.get(reason, '')} {cures.get(reason, '')}"
        yield f"computed  {count:>9,} ({reason}) {advice}".rstrip()
    times = {"lookup": request.lookup_s, "recalls": request.recall_s, "load": request.load_s}
    parts = ", ".join(f"{name} {seconds * 1e3:.1f}" for name, seconds in times.items())
    yield f"in p2pkv  {sum(times.values()) * 1e3:>9.1f} ms ({parts})"


def _query(config: ClientConfig, request: str | None) -> list[EngineList]:
    from p2pkv.commands import as_tenant, survey
    from p2pkv.protocol.wire import EngineQuery

    ask = as_tenant.engine_lists if survey.tenant_of(config) else survey.engine_lists
    with progress("querying the nodes"):
        lists = ask(config, EngineQuery(request))
    if not lists:
        raise Failure("no node of 0.13 or later has responded: see `p2pkv status`", UNREACHABLE)
    return list(lists.values())
