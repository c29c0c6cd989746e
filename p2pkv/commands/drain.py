"""``p2pkv drain`` makes a node hand over all its buckets while it keeps running."""

from __future__ import annotations

import math
import sys
import time
from typing import Annotated

import typer

from p2pkv.commands.data import open_client
from p2pkv.commands.output import FAILED, MISS, Failure, print_json, say
from p2pkv.commands.parameters import LIMIT, Json, Limit, number, with_connection
from p2pkv.config import ClientConfig
from p2pkv.errors import DeadlineExceeded, Indeterminate, Unreachable
from p2pkv.monitoring.formatting import counted
from p2pkv.placement.records import View
from p2pkv.types import Member, NodeId

POLL_S = 0.2


@with_connection
def drain(
    config: ClientConfig,
    *,
    node: Annotated[str, typer.Argument(metavar="NODE", help="The node's id.")],
    undo: Annotated[bool, typer.Option("--undo", help="Let the node take buckets again.")] = False,
    follow: Annotated[
        bool, typer.Option("--wait/--no-wait", help="Wait until the node holds nothing.")
    ] = True,
    limit: Limit = LIMIT,
    as_json: Json = False,
) -> None:
    """Move all buckets and copies of a node to the other nodes. The node keeps running.

    No request fails during a drain. Exits with code 1 if the node still holds something at the end,
    if the others could not take all its values, or if the node cannot be asked whether they could.

    With --json: {"node", "draining", "primary", "copies", "left_behind"}. "left_behind" is the
    number of values that were not handed over. It is null unless the node has finished and reported
    it.
    """
    from p2pkv.commands import survey

    limit_s = number("limit", limit, 0, math.inf)
    view = survey.read_view(config)
    if NodeId(node) not in view.nodes:
        up = ", ".join(sorted(view.nodes)) or "none"
        raise Failure(f"node {node!r} is not up in cluster {config.cluster!r}; up: {up}", MISS)
    request_drain(config, NodeId(node), draining=not undo)
    deadline = time.monotonic() + limit_s
    primary, copies = held(view, node)
    while follow and not undo:
        primary, copies = held(survey.read_view(config), node)
        if sys.stderr.isatty():
            say(f"{node} is primary of {primary} buckets and holds {copies} copies")
        if not primary + copies or time.monotonic() > deadline:
            break
        time.sleep(POLL_S)
    waited = follow and not undo
    left = None
    if waited and not primary + copies:
        left = _left_behind(config, view, NodeId(node))
    if as_json:
        holds = {"primary": primary, "copies": copies}
        print_json({"node": node, "draining": not undo, **holds, "left_behind": left})
    elif undo:
        print(f"{node} takes buckets again")
    elif primary + copies:
        print(f"{node} is primary of {primary} buckets and holds {copies} copies")
    elif left:
        print(
            f"{node} holds no bucket, but {counted(left, 'value was', 'values were')} not handed "
            "over: the others had no space or no disk for them"
        )
    elif waited and left is None:
        print(f"{node} holds no bucket, but it is unknown whether its values were handed over")
    else:
        print(f"{node} holds nothing; it can be stopped")
    if waited and left != 0:
        raise typer.Exit(FAILED)


def request_drain(config: ClientConfig, node: NodeId, *, draining: bool) -> None:
    """Tells the node to begin or end its drain, through etcd if it does not answer."""
    from p2pkv.commands import survey

    try:
        with open_client(config) as client:
            client.drain(node, draining=draining)
    except (Unreachable, DeadlineExceeded, Indeterminate) as e:
        say(f"{e}; requesting the change through etcd")
        survey.change(config, lambda authority: authority.drain(node, draining))


def _left_behind(config: ClientConfig, view: View, node: NodeId) -> int | None:
    """Returns how many values the drained node could not hand over, or None if it does not say.

    A node that has restarted holds nothing either, so only an answer from the boot that ``view``
    names is accepted.
    """
    from p2pkv.commands import survey

    record, deadline = view.nodes[node], time.monotonic() + config.timeout_s
    while True:
        (answer,) = survey.ask_nodes(config, record.control[:1]).values()
        if answer.stats is None or answer.stats.member != Member(node, record.boot):
            say(f"{node} cannot be asked: {answer.reason or 'it has started again meanwhile'}")
            return None
        # A node that still owns buckets has not yet heard of the last handover.
        if not answer.metric("buckets_owned"):
            return int(answer.metric("drain_values_left_behind"))
        if time.monotonic() > deadline:
            say(f"{node} has not heard from etcd that others have taken its buckets")
            return None
        time.sleep(POLL_S)


def held(view: View, node: str) -> tuple[int, int]:
    """Returns how many buckets the node is the primary of, and how many it is a backup of."""
    records = [v.record for v in view.buckets.values()]
    primary = sum(r.primary.node == node for r in records)
    copies = sum(r.primary.node != node and any(m.node == node for m in r.in_sync) for r in records)
    return primary, copies
