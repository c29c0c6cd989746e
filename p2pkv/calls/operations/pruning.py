"""Asks all nodes at once which buckets a scan or a range deletion can skip. Does no I/O.

``server/requests/pruning.py`` says why that is safe. A set of buckets is an integer with a bit for
each.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from p2pkv.calls.operations.routing import CallContext, RoutingTable
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Exchange, Lost, Operation, Reply, Request, RequestResult
from p2pkv.protocol.wire import PRUNING_NS, Kind, buckets_in
from p2pkv.types import Member

FEW_BUCKETS = 32
"""Visiting this many buckets costs less than a round trip to connect to the nodes first. That must
come first, since the responses of the backups count only within ``PRUNING_NS`` of the request."""


class BucketsToVisit(NamedTuple):
    buckets: list[int]
    """The buckets that have to be visited, in ascending order."""
    silent: set[Member]
    """The nodes that did not respond."""


def candidates(
    ctx: CallContext, table: RoutingTable, body: wire.PruneScan | wire.PruneDelete
) -> Operation[BucketsToVisit]:
    """Never fails: the buckets of a node that is unavailable, or not connected, stay candidates."""
    began, welcomes = ctx.clock(), ctx.router.welcomes
    until = began + min(PRUNING_NS, (ctx.deadline - began) // 2)
    everyone = table.reachable()
    silent = {member for member in everyone if ctx.router.absence(member, began)}
    strangers = [m for m in everyone if m not in welcomes.of and m not in silent]
    greeted = strangers if table.bucket_count > FEW_BUCKETS else []
    pongs = yield from _ask(greeted, Kind.PING, wire.Empty(), until)
    able = [m for m in everyone if m in welcomes.of]
    kind = Kind.PRUNE_DELETE if isinstance(body, wire.PruneDelete) else Kind.PRUNE_SCAN
    asked = ctx.clock()
    until = asked + min(PRUNING_NS, (ctx.deadline - asked) // 2)
    responses = yield from _ask([m for m in able if m not in silent], kind, body, until)
    silent |= {m for m, response in (pongs | responses).items() if isinstance(response, Lost)}
    found = {
        member: response.body
        for member, response in responses.items()
        if isinstance(response, Reply) and response.kind == Kind.PRUNED
    }
    skipped = skippable(found, trusts_copies=ctx.clock() - asked <= PRUNING_NS)
    return BucketsToVisit(_numbers(~skipped & ((1 << table.bucket_count) - 1)), silent)


def skippable(found: Mapping[Member, wire.Pruned], *, trusts_copies: bool) -> int:
    """Returns the buckets that their primary, and each backup that it names, have found empty."""
    empty = {m: buckets_in(one.empty) for m, one in found.items()} if trusts_copies else {}
    skipped = 0
    for one in found.values():
        served = buckets_in(one.served)
        for backup, buckets in one.backups:
            served &= ~buckets_in(buckets) | empty.get(backup, 0)
        skipped |= served
    return skipped


def _ask(
    members: Sequence[Member], kind: Kind, body: wire.Body, until: int
) -> Operation[dict[Member, RequestResult]]:
    """Such a short attempt does not prove a node unavailable, so its failure is not recorded."""
    if not members:
        return {}
    responses = yield Exchange([Request(member, kind, body) for member in members], until)
    return dict(zip(members, responses, strict=True))


def _numbers(buckets: int) -> list[int]:
    digits, numbers = f"{buckets:b}"[::-1], [-1]
    while (number := digits.find("1", numbers[-1] + 1)) >= 0:
        numbers.append(number)
    return numbers[1:]
