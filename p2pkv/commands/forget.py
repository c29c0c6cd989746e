"""``p2pkv forget``: an operator's word that a node is dead."""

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
Forgetting node {node!r} of cluster {cluster!r} is your word that no process which ran as it comes
back with what it held. Its {owned} buckets may then start again, empty, at once, instead of after
the time it takes to be sure. What only this node held is lost; a process that does come back as
{node!r} stops by itself."""


@with_connection
def forget(
    config: ClientConfig,
    *,
    node: Annotated[str, typer.Argument(metavar="NODE", help="The node's id.")],
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask.")] = False,
    as_json: Json = False,
) -> None:
    """Declare that a dead node never comes back, so that its buckets start again at once.

    With --json: {"node", "boot", "buckets"}. Asks first, unless --yes is given.
    """
    from p2pkv.commands import survey
    from p2pkv.membership.hot_leases import HOT_LEASE_NS
    from p2pkv.membership.read_leases import grace_ns

    view = survey.read_view(config)
    if node not in view.boots:
        known = ", ".join(sorted(view.boots))
        raise Failure(
            f"node {node!r} was never registered in cluster {config.cluster!r}, only {known}", MISS
        )
    share = survey.shares(view).get(NodeId(node))
    owned = share.owned if share else 0
    if not yes:
        say(_FORGET.format(node=node, cluster=config.cluster, owned=owned))
        if node in view.nodes:
            say(f"WARNING: {node!r} is registered at this moment, so it seems to be alive.")
        _confirm(f"Forget {node!r}?")
    if node in view.nodes:
        time.sleep(grace_ns(HOT_LEASE_NS) / SECOND_NS)  # hot copies of its values may still serve
    boot = survey.change(config, lambda authority: authority.forget(NodeId(node)))
    if as_json:
        print_json({"node": node, "boot": boot, "buckets": owned})
    else:
        print(f"{node!r} is forgotten; its next life is {node}@{boot + 1} or later")


def _confirm(question: str) -> None:
    if not sys.stdin.isatty():
        raise Failure("stdin is no terminal to ask on: say --yes", USAGE)
    if not typer.confirm(question, err=True):
        raise Failure("nothing was changed", FAILED)
