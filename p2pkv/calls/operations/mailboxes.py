"""Sends and receives the messages that engines exchange through nodes
(``server/requests/mailboxes.py``).

A mailbox is on the primary of its key. Nothing is retried. Does no I/O.
"""

from __future__ import annotations

from collections.abc import Container

from p2pkv import ring
from p2pkv.calls.operations.routing import CallContext
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Exchange, Operation, Reply, Request, RequestResult
from p2pkv.protocol.wire import Kind
from p2pkv.types import Member

_ACCEPTED = wire.Statuses(b"")


def post(
    ctx: CallContext, key: bytes, message: bytes, away: Container[Member | None]
) -> Operation[bool]:
    """Returns False if the message will not arrive. Skips nodes that are unavailable (``away``)."""
    body = wire.Post(ctx.router.tenant + key, message)
    node = yield from _node_of(ctx, body.key)
    if node is None or node in away:
        return False
    response = yield from _ask(ctx, request := Request(node, Kind.POST, body))
    return response.body == _ACCEPTED if isinstance(response, Reply) else request.sent


def receive(ctx: CallContext, key: bytes, wait_ms: int) -> Operation[list[bytes] | None]:
    """Waits for messages. Returns None if the mailbox's node fails."""
    body, table = wire.Receive(ctx.router.tenant + key, wait_ms), ctx.router.table
    node, response = (yield from _node_of(ctx, body.key)), None
    if node is not None:
        response = yield from _ask(ctx, Request(node, Kind.RECEIVE, body))
    reply = response if isinstance(response, Reply) else None
    messages = reply.body.messages if reply and reply.kind == Kind.MAIL else None
    # An idle engine makes no other call that would notice a new ring.
    if not (messages or (reply and table and reply.revision <= table.revision)):
        yield from ctx.refresh({node: reply is not None} if node else {})
    return messages


def _node_of(ctx: CallContext, key: bytes) -> Operation[Member | None]:
    table = yield from ctx.table()
    return table.owner(ring.bucket_of(key, table.bucket_count))


def _ask(ctx: CallContext, request: Request) -> Operation[RequestResult]:
    responses: list[RequestResult] = yield Exchange([request], ctx.deadline, connects_first=True)
    return responses[0]
