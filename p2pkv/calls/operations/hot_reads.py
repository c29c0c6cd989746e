"""Routes the first attempt of a get to the extra copies of frequently read (hot) keys.

Does no I/O.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from p2pkv.calls.operations.backoff import WAIT_PARTS
from p2pkv.calls.operations.hot_keys import FRESH_NS, Holders, choose
from p2pkv.calls.operations.node_health import USUAL_MIN_NS
from p2pkv.calls.operations.routing import CallContext, RoutingTable
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Exchange, Operation, Reply, Request
from p2pkv.protocol.wire import Kind
from p2pkv.types import Member


def holders_for(
    ctx: CallContext, table: RoutingTable, keys: Sequence[bytes], by_owner: Mapping[int, list[int]]
) -> Operation[dict[Member, list[int]]]:
    """Chooses the keys to read from hot copies instead of their primaries. Returns their indexes,
    grouped by the node that holds the copy."""
    router, now = ctx.router, ctx.clock()
    unfit = router.hedging.late(now).union(router.resting(now) if router.failing_nodes else ())
    owned = {table.members[owner]: items for owner, items in by_owner.items() if owner >= 0}
    yield from _refresh(ctx, [primary for primary in owned if primary not in unfit])
    lists, chosen = router.hot.lists, dict[Member, list[int]]()
    for primary in owned.keys() & lists.keys():
        for item in owned[primary]:
            named = lists[primary].holders.get(keys[item], ())
            holders = [h for h in named if h[0] in table.endpoints and h[0] not in unfit]
            if holders and (holder := _choose(ctx, holders)) != primary:
                chosen.setdefault(holder, []).append(item)
    return {holder: sorted(items) for holder, items in chosen.items()}


def _choose(ctx: CallContext, holders: Holders) -> Member:
    return choose(holders, [m for m, _ in holders if ctx.router.is_local(m)], ctx.random)


def _refresh(ctx: CallContext, primaries: Sequence[Member]) -> Operation[None]:
    hot, now = ctx.router.hot, ctx.clock()
    due = {p: t for p, t in hot.lists.items() if p in primaries and now - t.at_ns >= FRESH_NS}
    if not due:
        return
    for primary, known in due.items():
        hot.take(primary, known.holders, now)  # Other calls go on with the old list meanwhile.
    until = now + min(USUAL_MIN_NS, (ctx.deadline - now) // WAIT_PARTS)
    responses = yield Exchange([Request(p, Kind.HOLDERS, wire.Empty()) for p in due], until)
    for primary, response in zip(due, responses, strict=True):
        if isinstance(response, Reply) and response.kind == Kind.HOT_HOLDERS:
            hot.take(primary, response.body.holders, now)
