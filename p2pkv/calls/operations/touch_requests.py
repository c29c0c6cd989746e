"""Sends *touches*, which set the eviction order of an engine's blocks on their primaries.

A touch normally refreshes the recency of a prompt's blocks, and orders them so that the prompt is
evicted tail first. It can instead mark blocks for early eviction, because the engine still caches
them (``wire.Touching``). Nothing is retried, since a lost touch causes at most a later miss.

Does no I/O.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from operator import itemgetter
from typing import NamedTuple

from msgspec.structs import replace

from p2pkv import ring
from p2pkv.calls.operations.routing import CallContext, RoutingTable
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Exchange, Operation, Reply, Request
from p2pkv.protocol.wire import Kind, Touching, TouchSpan
from p2pkv.types import Member

TOUCHED_KEYS_MAX = 4096
"""A message has at most this many keys, so that it blocks a node's event loop only briefly."""
_ON_DISK = b"\2"

Prompts = Sequence[Sequence[TouchSpan]]
"""The blocks of each prompt, from its start on. The keys have no tenant's prefix.

A span is routed by the keys of its first block, so one with several blocks needs a hash tag in each
head.
"""


class TouchResult(NamedTuple):
    found: list[bool]
    """For each block, across all prompts in order: True if all its keys were reported as
    present."""
    answers: dict[Member, wire.Touched]
    """The last response of each node that has responded to all its messages."""


class _Part(NamedTuple):
    """Keys of a span that go to one node."""

    span: TouchSpan
    start: int | None
    """The index of the span's first block in ``TouchResult.found``, or None for a block that is
    only repeated as an anchor (``Touching.BEFORE``)."""


def touch(
    ctx: CallContext,
    prompts: Prompts,
    engine: int,
    away: Container[Member],
    caches: Mapping[Member, int],
    in_memory: bool = False,
) -> Operation[TouchResult]:
    """Updates the eviction order of the prompts' blocks on their primaries. Skips nodes that are
    unavailable (``away``).

    ``caches`` maps each local node to its ``Touch.cache_bytes``. Those nodes get a TOUCH even if
    they hold none of the blocks. With ``in_memory``, blocks on disk do not count as found.
    """
    keys_max, router = min(TOUCHED_KEYS_MAX, ctx.limits.batch_keys_max), ctx.router
    parts: dict[Member, list[_Part]] = {node: [] for node in caches}
    if router.table is not None:
        parts |= _by_node(prompts, router.table, router.tenant, keys_max)
    able = [node for node in parts if node in router.welcomes.of]
    if any(prompt[0].how is Touching.UNWANTED for prompt in prompts if prompt):
        able = [node for node in able if router.welcomes.of[node].abilities.disk]
    messages = {node: list(_messages(parts[node], keys_max)) for node in able if node not in away}
    lacking: list[int] = []
    for prompt in prompts:
        for span in prompt:
            lacking += [len(span.heads)] * span.block_count
    responses: dict[Member, wire.Touched] = {}
    # A node's messages are sent sequentially, since each continues the previous one.
    while due := {node: left.pop(0) for node, left in messages.items() if left}:
        bodies = (wire.Touch([p.span for p in due[n]], engine, caches.get(n, 0)) for n in due)
        requests = [Request(n, Kind.TOUCH, body) for n, body in zip(due, bodies, strict=True)]
        replies = yield Exchange(requests, ctx.deadline)
        for node, reply in zip(due, replies, strict=True):
            if isinstance(reply, Reply) and isinstance(reply.body, wire.Touched):
                responses[node] = reply.body
                found = reply.body.found.replace(_ON_DISK, b"\0") if in_memory else reply.body.found
                _subtract_found(due[node], found, lacking)
            else:
                del messages[node]
                responses.pop(node, None)
    return TouchResult([not keys for keys in lacking], responses)


def _by_node(
    prompts: Prompts, table: RoutingTable, tenant: bytes, keys_max: int
) -> dict[Member, list[_Part]]:
    parts: dict[Member, list[_Part]] = {}
    start = 0
    for prompt in prompts:
        started: set[Member] = set()
        for span in prompt:
            if not span.tails:
                continue
            heads = [tenant + head for head in span.heads]
            keys = [head + span.tails[: span.tail_bytes] for head in heads]
            owners = map(table.owner, ring.buckets_of(keys, table.bucket_count))
            for node, alike in groupby(zip(owners, heads, strict=True), itemgetter(0)):
                if node is not None:
                    some, begins = [head for _, head in alike], int(node not in started)
                    on_node = replace(span, heads=some, begins=begins)
                    parts.setdefault(node, []).extend(_cut(on_node, start, keys_max // 2))
                    started.add(node)
            start += span.block_count
    return parts


def _cut(span: TouchSpan, start: int, keys_max: int) -> Iterator[_Part]:
    """Cuts a span into parts of at most this many keys. A block that has more is left out."""
    if span.key_count <= keys_max:
        yield _Part(span, start)
    elif blocks := keys_max // len(span.heads):
        for at in range(0, span.block_count, blocks):
            tails = span.tails[at * span.tail_bytes : (at + blocks) * span.tail_bytes]
            yield _Part(replace(span, tails=tails, begins=0 if at else span.begins), start + at)


def _messages(parts: Iterable[_Part], keys_max: int) -> Iterator[list[_Part]]:
    """Groups the parts into one or more messages of at most ``keys_max`` keys. A message that
    continues a prompt first repeats the preceding block, as the anchor for the eviction order."""
    message: list[_Part] = []
    keys = 0
    for part in parts:
        if keys + part.span.key_count > keys_max:
            yield message
            last, message, keys = message[-1].span, [], 0
            if not part.span.begins and part.span.how is not Touching.UNWANTED:
                tail = last.tails[-last.tail_bytes :]
                before = replace(last, tails=tail, how=Touching.BEFORE, begins=1)
                message, keys = [_Part(before, None)], before.key_count
        message.append(part)
        keys += part.span.key_count
    yield message


def _subtract_found(parts: Iterable[_Part], found: bytes, lacking: list[int]) -> None:
    responses = iter(found)
    for span, start in parts:
        for at, is_there in zip(range(span.block_count), responses, strict=False):
            if is_there and start is not None:
                lacking[start + at] -= len(span.heads)
