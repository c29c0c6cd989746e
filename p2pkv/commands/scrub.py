"""``p2pkv scrub`` makes nodes verify the values that they hold."""

from __future__ import annotations

import sys
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer

from p2pkv.commands.data import open_client
from p2pkv.commands.output import FAILED, UNREACHABLE, Failure, print_json, print_table, say, size
from p2pkv.commands.parameters import Json, with_connection
from p2pkv.config import ClientConfig, parse_size

if TYPE_CHECKING:
    from p2pkv.client import Client
    from p2pkv.protocol.wire import Scrubbed

POLL_S = 0.5
RATE = "256MiB"


@with_connection
def scrub(
    config: ClientConfig,
    *,
    nodes: Annotated[
        list[str] | None,
        typer.Argument(metavar="[NODE...]", help="The ids of nodes. Default: all."),
    ] = None,
    rate: Annotated[
        str,
        typer.Option(
            "--rate", metavar="SIZE", help="The bytes that each node verifies per second."
        ),
    ] = RATE,
    follow: Annotated[
        bool, typer.Option("--wait/--no-wait", help="Wait for completion and show progress.")
    ] = True,
    as_json: Json = False,
) -> None:
    """Make nodes verify all their values against their checksums, and drop the corrupt ones.

    If a node is already scrubbing, the command follows that scrub, which keeps its rate. Exits with
    code 1 if a value was corrupt.

    With --json: {"nodes": [{"member", "runs", "running", "objects", "checked", "checked_bytes",
    "without", "corrupt"}]}. "without" counts the values that have no checksum.
    """
    bytes_per_s = max(1, parse_size(rate, "rate"))
    with open_client(config) as client:
        reports = client.scrub(nodes or (), bytes_per_s=bytes_per_s)
        if not reports:
            raise Failure("no node responds", UNREACHABLE)
        if follow:
            reports = _to_the_end(client, nodes or [], reports)
    if as_json:
        print_json({"nodes": [_row(member, report) for member, report in reports.items()]})
    else:
        _print(reports)
    if any(report.corrupt for report in reports.values()):
        raise typer.Exit(FAILED)


def _to_the_end(
    client: Client, nodes: list[str], reports: Mapping[str, Scrubbed]
) -> dict[str, Scrubbed]:
    """Polls until no scrub is running, and returns the last report of each node.

    Raises Failure if a node stops responding before its scrub is done.
    """
    latest = dict(reports)
    while running := [m for m in latest if latest[m].running]:
        if sys.stderr.isatty():
            say("; ".join(f"{m}: {latest[m].checked} of {latest[m].objects}" for m in running))
        time.sleep(POLL_S)
        polled = client.scrub(nodes)
        if lost := [m for m in running if m not in polled]:
            raise Failure(f"{', '.join(lost)} stopped responding", UNREACHABLE)
        latest.update(polled)
    return latest


def _row(member: str, report: Scrubbed) -> dict[str, Any]:
    return {"member": member, **msgspec.structs.asdict(report)}


def _print(reports: Mapping[str, Scrubbed]) -> None:
    columns = ["node", "state", "objects>", "checked>", "bytes>", "without checksum>", "corrupt>"]
    print_table(
        "Scrub",
        columns,
        (
            (
                m,
                "running" if t.running else "done",
                t.objects,
                t.checked,
                size(t.checked_bytes),
                t.without,
                t.corrupt,
            )
            for m, t in reports.items()
        ),
    )
