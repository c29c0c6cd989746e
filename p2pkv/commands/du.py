"""``p2pkv du`` shows what fills the cluster's memory and disks, by the prefixes of the keys."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer

from p2pkv.commands.data import Hex, open_client, parse_key
from p2pkv.commands.output import FAILED, print_json, print_table, progress, say, size
from p2pkv.commands.parameters import Json, whole, with_connection
from p2pkv.config import ClientConfig
from p2pkv.errors import BatchError, P2PKVError
from p2pkv.server.monitoring.formatting import counted

if TYPE_CHECKING:
    from p2pkv.calls.operations.totals import PrefixTally
    from p2pkv.client import Client
    from p2pkv.protocol.wire import Group

ROWS = 30
_OF_MODEL = re.compile(rb"(?:kv:\{|kv-directory:\{|encoder:)([0-9a-f]{16})\.")
"""Matches the keys of engines up to their fingerprint, like ``p2pkv_fingerprint_end``."""
_RECORDS = b"kv-engines/", b"kv-names/"
"""Engines record each fingerprint, and the name under which they serve it, with these prefixes
(``adapters/fingerprint/announcing.py``). The latter is preferred."""
RECORD_BYTES_MAX = 1 << 16
NAMING_S = 2.0


class _Record(msgspec.Struct):
    model: str


@with_connection
def du(
    config: ClientConfig,
    *,
    prefix: Annotated[
        str, typer.Argument(metavar="[PREFIX]", help="Show only the keys with this prefix.")
    ] = "",
    node: Annotated[
        str | None, typer.Option("--node", metavar="NODE", help="Show only what this node has.")
    ] = None,
    pinned: Annotated[
        bool, typer.Option("--pinned", help="Show only prefixes with pins, most pinned first.")
    ] = False,
    limit: Annotated[
        str | None,
        typer.Option(
            "--limit", metavar="N", help=f"Show the N largest. Default: {ROWS}, or all with --json."
        ),
    ] = None,
    is_hex: Hex = False,
    as_json: Json = False,
) -> None:
    """Show the keys, memory, disk space and pinned memory of each prefix, largest first.

    A prefix ends at the next "/" or ":" after PREFIX. Pass one of them to look inside it. Engines'
    blocks are grouped by fingerprint, and named by their served model name. Each key counts once,
    but bytes include all copies. Pinned memory has hard pins, or pins from pin().

    The nodes read only keys, and keep serving. Values that are written or moved meanwhile may be
    missed or counted twice. If a node does not respond, the command shows the other nodes' values,
    names that node, and exits with code 1.

    With --json: {"prefixes", "other", "total", "exact", "missing": {node: reason}}. Each of
    "prefixes" has "prefix", "prefix_hex" and "model". These, "other" and "total" have "keys",
    "memory_bytes", "disk_bytes" and "pinned_bytes". "other" sums the remaining keys. "exact" is
    false if there were too many prefixes to track, so that a prefix's sums may be too low.
    """
    from p2pkv.calls.operations.totals import largest_first, total

    rows_max = whole("limit", limit, 1, 1 << 40) if limit else None if as_json else ROWS
    start = parse_key(prefix, is_hex)
    with open_client(config) as kv:
        tally = _tally(kv, start, node, config.timeout_s)
        named = largest_first(group for group in tally.groups.values() if group.name)
        if pinned:
            named = sorted((g for g in named if g.pinned_bytes), key=lambda g: -g.pinned_bytes)
        shown = named[:rows_max]
        models = _models(kv, [start + group.name for group in shown])
    names = {group.name for group in shown}
    other = total(group for group in tally.groups.values() if group.name not in names)
    report: dict[str, Any] = {
        "prefixes": [
            _row(start + g.name, m) | _numbers(g) for g, m in zip(shown, models, strict=True)
        ],
        "other": _numbers(other),
        "total": _numbers(total(tally.groups.values())),
        "exact": tally.is_exact,
        "missing": tally.missing,
    }
    if as_json:
        print_json(report)
    else:
        _print(report, len(named) - len(shown))
    if not tally.is_exact:
        say("there are too many prefixes to count each one fully; pass a longer PREFIX")
    for name, reason in tally.missing.items():
        say(f"p2pkv: values of node {name} are missing: {reason}")
    raise typer.Exit(FAILED if tally.missing else 0)


def _tally(kv: Client, prefix: bytes, node: str | None, timeout_s: float) -> PrefixTally:
    from p2pkv.calls.operations import totals
    from p2pkv.client_access import ClientAccess

    access = ClientAccess(kv)
    tally = totals.PrefixTally(access.stored_prefix(prefix))
    with progress("querying the nodes") as show:
        access.run(partial(totals.begin, tally=tally, node=node), timeout_s)
        while tally.cursors:
            show(f"{tally.keys:,} keys so far; {counted(len(tally.cursors), 'node', 'nodes')} left")
            access.run(partial(totals.advance, tally=tally), timeout_s)
    return tally


def _models(kv: Client, prefixes: Sequence[bytes]) -> list[str | None]:
    """Returns the model of each prefix that has an engine's blocks, if its record can be read."""
    digests = [found and found[1] for found in map(_OF_MODEL.match, prefixes)]
    wanted = [kind + digest for kind in _RECORDS for digest in set(filter(None, digests))]
    models = dict[bytes | None, str]()
    try:
        records: Sequence[object] = kv.batch_get(wanted, timeout=NAMING_S)
    except P2PKVError as e:
        records = e.results if isinstance(e, BatchError) else []
    for key, record in zip(wanted, records, strict=False):
        if isinstance(record, bytes) and len(record) <= RECORD_BYTES_MAX:
            with suppress(ValueError, RecursionError):
                models[key.partition(b"/")[2]] = msgspec.json.decode(record, type=_Record).model
    return list(map(models.get, digests))


def _row(prefix: bytes, model: str | None) -> dict[str, Any]:
    text = prefix.decode("utf-8", "backslashreplace")
    return {"prefix": text, "prefix_hex": prefix.hex(), "model": model}


def _numbers(group: Group) -> dict[str, int]:
    return {name: getattr(group, name) for name in group.__struct_fields__ if name != "name"}


def _print(report: dict[str, Any], hidden: int) -> None:
    rows = list(report["prefixes"])
    if any(report["other"].values()):
        more = f", with {counted(hidden, 'more prefix', 'more prefixes')}" if hidden else ""
        rows.append({"prefix": f"(other keys{more})", **report["other"]})
    rows.append({"prefix": "(total)", **report["total"]})
    sizes = "memory_bytes", "disk_bytes", "pinned_bytes"
    has_models = any(row.get("model") for row in rows)
    cells = [
        [row["prefix"], f"{row['keys']:,}", *(size(row[name]) for name in sizes)]
        + [row.get("model") or ""] * has_models
        for row in rows
    ]
    columns = ["prefix", "keys>", "memory>", "disk>", "pinned>"] + ["model"] * has_models
    print_table("", columns, cells)
