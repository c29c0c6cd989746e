"""Fetches statistics from selected nodes, and finds out on which host each node runs.

Does no I/O.
"""

from __future__ import annotations

from collections.abc import Sequence

from p2pkv.calls.operations.backoff import ROUTES_TIMEOUT_NS
from p2pkv.calls.operations.routing import ROUTES_PEERS_MAX, CallContext
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Exchange, Operation, Reply, Request
from p2pkv.protocol.wire import Kind
from p2pkv.types import Member


def stats_of(ctx: CallContext, members: Sequence[Member]) -> Operation[dict[str, wire.NodeStats]]:
    """Returns the statistics of each member that responds, by ``node@boot``."""
    responses = yield from ctx.exchange([Request(m, Kind.STATS, wire.Empty()) for m in members])
    return {
        str(member): response.body
        for member, response in zip(members, responses, strict=True)
        if isinstance(response, Reply) and response.kind == Kind.NODE_STATS
    }


def hosts_of(ctx: CallContext, members: list[Member]) -> Operation[dict[Member, wire.NodeHost]]:
    """Queries a node for the host of each member. Returns an empty dict if no node responds."""
    for member in ctx.best_first(list(ctx.router.welcomes.of))[:ROUTES_PEERS_MAX]:
        request = Request(member, Kind.HOSTS, wire.Hosts(members))
        silence_ns = min(ROUTES_TIMEOUT_NS, (ctx.deadline - ctx.clock()) // 2)
        (response,) = yield Exchange([request], ctx.deadline, None, silence_ns)
        if isinstance(response, Reply) and response.kind == Kind.HOST_LIST:
            return dict(zip(members, response.body.hosts, strict=False))
    return {}
