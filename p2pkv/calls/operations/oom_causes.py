"""Queries a node for the cause (the *obstacle*) of an OutOfMemory or QuotaExceeded error.

This needs a separate request, because a write's response has only a status code. Does no I/O.
"""

from __future__ import annotations

from collections.abc import Sequence

from p2pkv.calls.operations.outcomes import name_of
from p2pkv.calls.operations.retries import BatchOperation
from p2pkv.calls.operations.routing import CallContext
from p2pkv.clock import SECOND_NS
from p2pkv.errors import OutOfMemory, QuotaExceeded
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Exchange, Operation, Reply, Request, RequestResult
from p2pkv.types import Member

SILENCE_NS = SECOND_NS
"""The error stays without its cause if the node is unresponsive for this long."""
_QUERIES = {OutOfMemory: wire.Kind.OBSTACLE, QuotaExceeded: wire.Kind.PIN_QUOTA}


def name_obstacles(
    ctx: CallContext, op: BatchOperation, sizes: Sequence[int] = ()
) -> Operation[None]:
    """Adds the node and the cause to each such error in the results of a put or a pin.

    ``sizes`` are those of a put's values. For each kind of error, only a node's smallest rejected
    value is queried, because its cause also applies to the larger values.
    """
    table, results = ctx.router.table, op.results
    if _QUERIES.keys().isdisjoint(map(type, results)):
        return
    if table is None or table.bucket_count != ctx.bucket_count or ctx.expired():
        return
    asked: list[tuple[Member, list[int]]] = []
    requests = []
    for error in _QUERIES if sizes else [QuotaExceeded]:
        refused = [i for i, result in enumerate(results) if type(result) is error]
        for number, items in table.split(op.buckets, refused).items() if refused else ():
            if number < 0:
                continue
            owner = table.members[number]
            size, smallest = min((sizes[i] if sizes else 0, i) for i in items)
            requests.append(Request(owner, _QUERIES[error], wire.NoRoom(op.keys[smallest], size)))
            asked.append((owner, items))
    if not requests:
        return
    responses: list[RequestResult] = yield Exchange(requests, ctx.deadline, None, SILENCE_NS)
    for (owner, items), response in zip(asked, responses, strict=True):
        if isinstance(response, Reply) and isinstance(response.body, wire.Explained):
            for i in items:
                error = type(results[i])
                what = f" for {sizes[i]} bytes" if sizes else ""
                lacked = "room" if error is OutOfMemory else "pin quota"
                results[i] = error(
                    f"{name_of(op.keys[i])} found no {lacked}{what} on node {owner.node}: "
                    f"{response.body.cause}"
                )
