"""Requests disk admission for a prompt's blocks from nodes that have a write backlog. Does no I/O.

These nodes' disks cannot write every block, so they admit or decline whole prompts
(``store/disk_admission.py``). The code calls the request an *offer*. Since it is often declined,
the first message contains only the first and last key of each *span* (consecutive blocks in one
bucket). The full key lists follow only if all queried nodes admit the prompt. Nothing is retried,
since a prompt that is not written to disk only causes a later miss.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Sequence
from itertools import chain, islice
from typing import NamedTuple

from p2pkv import ring
from p2pkv.calls.operations.routing import CallContext, RoutingTable
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Exchange, Operation, Reply, Request, RequestResult
from p2pkv.protocol.wire import Kind, Status
from p2pkv.types import Member


class PromptSpan(NamedTuple):
    """Consecutive blocks of a prompt that are stored in one bucket. The keys have no tenant's
    prefix."""

    first: bytes
    last: bytes
    keys: Callable[[], list[bytes]]


class PromptOffer(NamedTuple):
    name: bytes
    """All ranks that offer shards of the prompt give it the same name."""
    has_returned: bool
    spans: Sequence[PromptSpan]
    to_backups: bool = False
    """If True, the offer goes to the backups of the spans, and not to their primaries."""


def offer(ctx: CallContext, prompt: PromptOffer, behind: Container[Member]) -> Operation[bool]:
    """Requests disk admission for a prompt, and returns True if all queried nodes admit it.

    Only the nodes in ``behind``, which have a write backlog, are queried. If any of them declines
    or is missing blocks, none is sent the list of keys to write.
    """
    table, tenant = ctx.router.table, ctx.router.tenant
    if table is None:
        return False
    held = {n: spans for n, spans in _by_node(prompt, table, tenant).items() if n in behind}
    requests = []
    for node, spans in held.items():
        sample = spans[: ctx.limits.batch_keys_max // 2]
        ends = [tenant + key for span in sample for key in (span.first, span.last)]
        body = wire.Prompt(ends, prompt.name, prompt.has_returned)
        requests.append(Request(node, Kind.PROMPT, body))
    responses = (yield Exchange(requests, ctx.deadline)) if requests else []
    wanted = {
        node: _wanted(held[node], response) for node, response in zip(held, responses, strict=True)
    }
    if None in wanted.values():
        return False
    for node, some in wanted.items():
        if some and not (yield from _list(ctx, node, some)):
            return False
    return True


def _by_node(
    prompt: PromptOffer, table: RoutingTable, tenant: bytes
) -> dict[Member, list[PromptSpan]]:
    held: dict[Member, list[PromptSpan]] = {}
    for span in prompt.spans:
        bucket = ring.bucket_of(tenant + span.first, table.bucket_count)
        backups = table.backups[bucket] if table.backups else []
        for index in backups if prompt.to_backups else [table.owners[bucket]]:
            if index >= 0:
                held.setdefault(table.members[index], []).append(span)
    return held


def _statuses(response: RequestResult) -> bytes | None:
    if isinstance(response, Reply) and isinstance(response.body, wire.Statuses):
        return response.body.statuses
    return None


def _wanted(spans: Sequence[PromptSpan], response: RequestResult) -> list[PromptSpan] | None:
    """Returns the spans that a node wants listed, or None if it does not admit the prompt."""
    statuses = _statuses(response)
    if statuses is None or not {Status.OK, Status.DEFERRED}.issuperset(statuses):
        return None
    if not statuses:
        return []
    return [span for i, span in enumerate(spans) if statuses[2 * i : 2 * i + 2] != bytes(2)]


def _list(ctx: CallContext, node: Member, spans: Iterable[PromptSpan]) -> Operation[bool]:
    """Sends the keys in one message after the other, so that they are written in order."""
    keys, tenant = chain.from_iterable(span.keys() for span in spans), ctx.router.tenant
    while some := [tenant + key for key in islice(keys, ctx.limits.batch_keys_max)]:
        (response,) = yield Exchange([Request(node, Kind.PROMPT, wire.Prompt(some))], ctx.deadline)
        if _statuses(response) != b"":
            return False
    return True
