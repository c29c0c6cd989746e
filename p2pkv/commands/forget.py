"""``p2pkv forget`` lets an operator declare that a node is permanently dead."""

from __future__ import annotations

import sys
import time
from typing import Annotated

import typer

from p2pkv.clock import SECOND_NS
from p2pkv.commands.output import (
    FAILED,
    MISS,
    USAGE,
    Failure,
    print_json,
    say,
)
from p2pkv.commands.parameters import Json, with_connection
from p2pkv.config import ClientConfig
from p2pkv.types import NodeId

_FORGET = """\
By forgetting node {node!r} of cluster {cluster!r}, you declare that its process will never return
with its data. Its {owned} buckets may then be reset to empty immediately, without the usual wait.
Values that only this node held are lost. If the old process of {node!r} does return,
it stops by itself."""
_AFTER_A_LOSS = """\
etcd has lost its data, so those buckets still wait for `reset_after_s`. Once all absent nodes are
forgotten, the others keep their write-once values. Such a value can return if only {node!r}
saw it deleted."""


@with_connection
def forget(
    config: ClientConfig,
    *,
    node: Annotated[str, typer.Argument(metavar="NODE", help="The node's id.")],
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
    as_json: Json = False,
) -> None:
    """Declare that a dead node will never return, so that the cluster stops waiting for it.

    Buckets that only this node held are reset to empty. If the node is alive, it stops. The command
    asks for confirmation unless --yes is given.

    With --json: {"node", "boot", "buckets"}.
    """
    from p2pkv.commands import survey
    from p2pkv.membership.hot_leases import HOT_LEASE_NS
    from p2pkv.membership.read_leases import grace_ns
    from p2pkv.placement.provisional import has_provisional_records

    view = survey.read_view(config)
    if node not in view.boots:
        known = ", ".join(sorted(view.boots))
        raise Failure(
            f"node {node!r} was never registered in cluster {config.cluster!r}; known nodes: "
            f"{known}",
            MISS,
        )
    part = survey.ring_parts(view).get(NodeId(node))
    owned = part.owned if part else 0
    if not yes:
        say(_FORGET.format(node=node, cluster=config.cluster, owned=owned))
        if has_provisional_records(view):
            say(_AFTER_A_LOSS.format(node=node))
        if node in view.nodes:
            say(f"WARNING: {node!r} is currently registered, so it seems to be alive.")
        _confirm(f"Forget {node!r}?")
    # Wait out the leases under which other nodes may serve hot copies of this node's values. That
    # suffices only if the node is really dead, since a live one renews them.
    time.sleep(grace_ns(HOT_LEASE_NS) / SECOND_NS)
    boot = survey.change(config, lambda authority: authority.forget(NodeId(node)))
    if as_json:
        print_json({"node": node, "boot": boot, "buckets": owned})
    else:
        print(f"{node!r} is forgotten; it will next start as {node}@{boot + 1} or later")


def _confirm(question: str) -> None:
    if not sys.stdin.isatty():
        raise Failure(
            "cannot ask for confirmation, because stdin is not a terminal: pass --yes", USAGE
        )
    if not typer.confirm(question, err=True):
        raise Failure("nothing was changed", FAILED)
