"""Prefix lookup for request routers: each node's load, and how much of a prompt it holds.

Does no I/O.
"""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from p2pkv.calls.operations.batches import MatchBatch
from p2pkv.calls.operations.retries import keyed
from p2pkv.calls.operations.routing import CallContext
from p2pkv.clock import SECOND_NS
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Operation, Peer, Reply, Request
from p2pkv.protocol.wire import Kind

LOAD_KEPT_NS = SECOND_NS
"""The minimum interval between two queries of a node's load."""


class PrefixPart(NamedTuple):
    """The part of a prefix that one node serves."""

    blocks: int
    load: float | None
    """The node's load from 0 (idle) to 1 (network or threads saturated), or None if unknown."""


class Prefix(NamedTuple):
    """The result of ``Client.locate_prefix``: the number of leading keys that exist, and the part
    that each node serves, keyed by node id."""

    blocks: int
    nodes: dict[str, PrefixPart]


class Locator:
    """Locates prefixes for one client, and caches the nodes' loads. Thread-safe."""

    def __init__(self) -> None:
        self._loads: dict[Peer, tuple[float | None, int]] = {}

    def locate(self, ctx: CallContext, match: MatchBatch) -> Operation[Prefix]:
        table = yield from ctx.table()
        loads = {to: cached for to, cached in self._loads.items() if ctx.began < cached[1]}
        unknown = set(map(table.owner, match.buckets)) - loads.keys()
        ctx.riders = {Request(to, Kind.STATS, wire.Empty()): None for to in unknown if to}
        yield from keyed(ctx, match)
        for request, response in ctx.riders.items():
            if isinstance(response, Reply) and response.kind == Kind.NODE_STATS:
                loads[request.to] = (
                    response.body.figures.get("load_ratio"),
                    ctx.began + LOAD_KEPT_NS,
                )
        self._loads, table, blocks = loads, ctx.router.table or table, match.count()
        owners = Counter(filter(None, map(table.owner, match.buckets[:blocks])))
        return Prefix(
            blocks,
            {m.node: PrefixPart(n, loads[m][0] if m in loads else None) for m, n in owners.items()},
        )
