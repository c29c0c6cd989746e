"""Queries a node for the cause (the *obstacle*) of a put's out-of-memory error. Does no I/O.

This needs a separate request, because the put's response has only a status code.
"""

from __future__ import annotations

from collections.abc import Sequence

from p2pkv.clock import SECOND_NS
from p2pkv.errors import OutOfMemory
from p2pkv.operations.batches import PutBatch
from p2pkv.operations.outcomes import name_of
from p2pkv.operations.routing import CallContext
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Exchange, Operation, Reply, Request, RequestResult
from p2pkv.types import Member

SILENCE_NS = SECOND_NS
"""The error stays without its cause if the node is unresponsive for this long."""


def name_obstacles(ctx: CallContext, op: PutBatch) -> Operation[None]:
    """Adds the cause to each OutOfMemory error in the results, using one request per node.

    Only the node's smallest rejected value is queried, because its cause also applies to the larger
    values.
    """
    table, results = ctx.router.table, op.results
    if OutOfMemory not in map(type, results):
        return
    if table is None or table.bucket_count != ctx.bucket_count or ctx.expired():
        return
    refused = [i for i, result in enumerate(results) if type(result) is OutOfMemory]
    groups: dict[Member, Sequence[int]] = {
        table.members[owner]: items
        for owner, items in table.split(op.buckets, refused).items()
        if owner >= 0
    }
    if not groups:
        return
    requests = []
    for owner, items in groups.items():
        smallest = min(items, key=op.sizes.__getitem__)
        body = wire.NoRoom(op.keys[smallest], op.sizes[smallest])
        requests.append(Request(owner, wire.Kind.OBSTACLE, body))
    responses: list[RequestResult] = yield Exchange(requests, ctx.deadline, None, SILENCE_NS)
    for (owner, items), response in zip(groups.items(), responses, strict=True):
        if isinstance(response, Reply) and isinstance(response.body, wire.Explained):
            for i in items:
                results[i] = OutOfMemory(
                    f"{name_of(op.keys[i])} found no room for {op.sizes[i]} bytes on node "
                    f"{owner.node}: {response.body.cause}"
                )
