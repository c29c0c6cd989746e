"""``p2pkv forget`` lets an operator declare that a node is permanently dead."""

from __future__ import annotations

import sys
import time
from collections.abc import Mapping
from typing import Annotated

import typer

from p2pkv.clock import SECOND_NS
from p2pkv.cluster.metadata.records import View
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
from p2pkv.config.config_sources import nearest
from p2pkv.server.monitoring.formatting import listed
from p2pkv.types import NodeId

_FORGET = """\
By forgetting {which} of cluster {cluster!r}, you declare that its process will never return
with its data. {owned} buckets may then be reset to empty immediately, without the usual wait.
Values that only this node held are lost. If its old process does return,
it stops by itself."""
_AFTER_A_LOSS = """\
etcd has lost its data, so those buckets still wait for `reset_after_s`. Once all absent nodes are
forgotten, the others keep their write-once values. Such a value can return if only a forgotten
node saw it deleted."""


@with_connection
def forget(
    config: ClientConfig,
    *,
    node: Annotated[list[str], typer.Argument(metavar="NODE...", help="The nodes' ids.")],
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
    as_json: Json = False,
) -> None:
    """Declare that dead nodes will never return, so that the cluster stops waiting for them.

    Buckets that only these nodes held are reset to empty. If a node is alive, it stops. The command
    asks for confirmation unless --yes is given.

    With --json: {"node", "boot", "buckets"}, or a list of those for several nodes.
    """
    from p2pkv.cluster.membership.hot_leases import HOT_LEASE_NS
    from p2pkv.cluster.membership.read_leases import grace_ns
    from p2pkv.commands import survey

    view, nodes = survey.read_view(config), list(map(NodeId, dict.fromkeys(node)))
    if unknown := [name for name in nodes if name not in view.boots]:
        near = nearest(unknown[0], view.boots)
        raise Failure(
            f"node {unknown[0]!r} was never registered in cluster {config.cluster!r}; "
            f"{f'did you mean {near!r}? ' if near else ''}known nodes: {listed(view.boots)}",
            MISS,
        )
    parts = survey.ring_parts(view)
    owned = {name: parts[name].owned if name in parts else 0 for name in nodes}
    if not yes:
        _prompt_operator(config, view, owned)
    # Wait out the leases under which other nodes may serve hot copies of these nodes' values. That
    # suffices only if they are really dead, since a live node renews them.
    time.sleep(grace_ns(HOT_LEASE_NS) / SECOND_NS)
    boots = survey.change(config, lambda authority: authority.forget_all(nodes))
    if as_json:
        rows = [{"node": name, "boot": boots[name], "buckets": owned[name]} for name in nodes]
        print_json(rows if len(node) > 1 else rows[0])
        return
    for name, boot in boots.items():
        print(f"{name!r} is forgotten; it will next start as {name}@{boot + 1} or later")


def _prompt_operator(config: ClientConfig, view: View, owned: Mapping[NodeId, int]) -> None:
    from p2pkv.cluster.metadata.provisional import has_provisional_records

    names = listed(map(repr, owned))
    which = f"node {names}" if len(owned) == 1 else f"each of the nodes {names}"
    say(_FORGET.format(which=which, cluster=config.cluster, owned=sum(owned.values())))
    if has_provisional_records(view):
        say(_AFTER_A_LOSS)
    for name in sorted(owned.keys() & view.nodes.keys()):
        say(f"WARNING: {name!r} is currently registered, so it seems to be alive.")
    _confirm(f"Forget {names}?")


def _confirm(question: str) -> None:
    if not sys.stdin.isatty():
        raise Failure(
            "cannot ask for confirmation, because stdin is not a terminal: pass --yes", USAGE
        )
    if not typer.confirm(question, err=True):
        raise Failure("nothing was changed", FAILED)
