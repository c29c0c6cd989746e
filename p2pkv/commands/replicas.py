"""``p2pkv replicas`` shows or changes how many copies of each bucket the cluster keeps."""

from __future__ import annotations

import math
import time
from typing import Annotated

import typer

from p2pkv.cluster.metadata.records import View
from p2pkv.commands.output import FAILED, UNREACHABLE, USAGE, Failure, print_json, progress
from p2pkv.commands.parameters import LIMIT, Json, Limit, number, whole, with_connection
from p2pkv.config import ClientConfig
from p2pkv.types import COPIES_MAX

POLL_S = 0.5


@with_connection
def replicas(
    config: ClientConfig,
    *,
    count: Annotated[
        str | None, typer.Argument(metavar="[N]", help="The number of copies to keep from now on.")
    ] = None,
    follow: Annotated[
        bool, typer.Option("--wait/--no-wait", help="Wait until every bucket has N copies.")
    ] = True,
    limit: Limit = LIMIT,
    as_json: Json = False,
) -> None:
    """Show or change the number of copies (replication_factor) of a running cluster.

    Copies are created or dropped bucket by bucket, while the cluster keeps serving. Exits with code
    1 if it waited and some buckets still have a different number of copies.

    With --json: {"replication_factor", "buckets", "pending"}.
    """
    from p2pkv.commands import survey

    wanted = None if count is None else whole("N", count, 1, COPIES_MAX)
    limit_s = number("limit", limit, 0, math.inf)
    view = survey.read_view(config)
    if wanted is not None and wanted != view.replication_factor:
        _check_number(wanted, view)
        _check_nodes(config, view)
        survey.change(config, lambda authority: authority.set_replication_factor(wanted))
        view = survey.read_view(config)
    waits = follow and wanted is not None
    deadline = time.monotonic() + limit_s
    with progress("adding and removing copies"):
        while waits and _pending(view) and time.monotonic() < deadline:
            time.sleep(POLL_S)
            view = survey.read_view(config)
    factor, total, pending = view.replication_factor, len(view.buckets), _pending(view)
    if as_json:
        print_json({"replication_factor": factor, "buckets": total, "pending": pending})
    else:
        print(
            f"replication_factor = {factor}: {total - pending} of {total} buckets have that many "
            "copies"
        )
    if waits and pending:
        raise typer.Exit(FAILED)


def _pending(view: View) -> int:
    return sum(len(v.record.in_sync) != view.replication_factor for v in view.buckets.values())


def _check_number(wanted: int, view: View) -> None:
    assert view.meta is not None
    if wanted < view.meta.min_in_sync:
        raise Failure(
            f"N = {wanted}: must be at least the cluster's min_in_sync = {view.meta.min_in_sync}, "
            "or no write would be accepted",
            USAGE,
        )
    takers = sum(node.weight > 0 and not node.draining for node in view.nodes.values())
    if wanted > max(takers, view.replication_factor):
        raise Failure(
            f"N = {wanted}: must be at most {takers}, the number of nodes that accept buckets; "
            "start more nodes first",
            USAGE,
        )


def _check_nodes(config: ClientConfig, view: View) -> None:
    """Raises Failure unless every registered node responds."""
    from p2pkv.commands import survey
    from p2pkv.server.monitoring.observation import control_endpoints

    places = control_endpoints(view)
    responses = survey.ask_nodes(config, list(places.values()))
    for member, place in places.items():
        response = responses[place]
        if response.stats is None:
            raise Failure(
                f"nothing was changed: {member} at {place}: {response.reason}", UNREACHABLE
            )
