"""Chunked transfer of values larger than one message, several pieces at a time. Does no I/O.

A message holds at most ``limits.message_bytes_max`` bytes. This module is the path over TCP and
ZeroMQ. Shared memory and RDMA move such a value as a whole.

A put allocates, writes and commits, and nothing is visible before the commit. A get opens the
value, reads it, and releases it. If the transfer of a piece fails, either call restarts from the
first piece, until its deadline. Only a commit can leave the outcome unknown (Indeterminate).
"""

from __future__ import annotations

from typing import Any

from p2pkv import ring
from p2pkv.calls.operations.batches import CommitOne, Make, expect, no_room, out_of_range
from p2pkv.calls.operations.corrupt_values import ask_owner
from p2pkv.calls.operations.outcomes import DEADLINE, RETRY, error_of, name_of, over_own_limit
from p2pkv.calls.operations.retries import keyed
from p2pkv.calls.operations.routing import CallContext, reason_of
from p2pkv.clock import SECOND_NS
from p2pkv.errors import Conflict, CorruptValue, P2PKVError, ProtocolError
from p2pkv.protocol import payloads, wire
from p2pkv.protocol.buffers import blank_bytes
from p2pkv.protocol.checksums import checksums_of
from p2pkv.protocol.requests import Exchange, Lost, Operation, Reply, Request
from p2pkv.protocol.scatter_gather import Copy, Parts, cut, fill, flat, size_of
from p2pkv.protocol.wire import Kind, PutOptions, Status
from p2pkv.types import Member

WAVE = 4
"""This many pieces of a value are in flight concurrently."""

PIECES_PER_MESSAGE = 4
"""A piece is ``message_bytes_max`` divided by this number."""

GOODBYE_TIMEOUT_NS = 1 * SECOND_NS
"""The wait for an ABORT or a RELEASE. The allocation or token also expires by itself."""


def get_large(
    ctx: CallContext,
    copy: Copy,
    key: bytes,
    bucket: int,
    target: Parts | None,
    start: int = 0,
    length: int = -1,
    make: Make | None = None,
    check: bool = False,
) -> Operation[Any]:
    """Reads ``length`` bytes of a value from ``start`` on; -1 reads to its end.

    Returns None for a miss. Otherwise it returns the number of bytes copied into ``target``, or the
    memory that ``make`` gave, or bytes. With ``check`` a whole value is compared with its checksum.
    """
    again = False
    while True:
        body = wire.Open([key])
        owner, opened = yield from _request_from_owner(ctx, key, Kind.OPEN, body, Kind.OPENED)
        status = _only_status(opened.statuses)
        if status == Status.MISS:
            return None
        if status:
            raise error_of(status, key)
        token, total = _only(opened.tokens), _only(opened.sizes)
        if total > ctx.limits.value_bytes_max:
            limit = over_own_limit("value_bytes_max", ctx.limits.value_bytes_max)
            raise ProtocolError(f"{name_of(key)}: a value of {total} bytes, {limit}")
        size = total - start if length < 0 else length
        refusal: P2PKVError | None = None
        if size < 0 or start + size > total:
            refusal = out_of_range(key, start, length, total)
        elif target is not None and size > size_of(target):
            refusal = no_room(key, size, size_of(target))
        if refusal is not None:
            yield from _goodbye(ctx, owner, Kind.RELEASE, wire.Release([token]))
            raise refusal
        result: Any
        if target is not None:
            result, buffer = size, cut(target, 0, size)
        elif make:
            result = buffer = make(size)
        else:
            result, buffer = blank_bytes(size)
        failure = yield from _read_pieces(ctx, copy, owner, token, start, buffer)
        yield from _goodbye(ctx, owner, Kind.RELEASE, wire.Release([token]))
        if not failure:
            wanted = opened.checksums if check and size == total else []
            if any(wanted) and checksums_of([buffer]) != wanted:
                checked = yield from ask_owner(ctx, key, bucket)
                if again:
                    raise checked.on_the_way(0)
                again = True
                continue
            return result
        yield from _begin_again(ctx, key, failure)


def put_large(
    ctx: CallContext,
    key: bytes,
    bucket: int,
    value: Parts,
    options: PutOptions,
    checksums: bool = False,
) -> Operation[int]:
    """Stores a value in pieces, with a checksum if ``checksums`` is set.

    Returns the number of copies, or 0 if ``if_absent`` found the key there.
    """
    again = False
    checksum = checksums_of([value])[0] if checksums else 0
    while True:
        body = wire.Alloc([key], [size_of(value)], options)
        owner, made = yield from _request_from_owner(ctx, key, Kind.ALLOC, body, Kind.ALLOCATED)
        status = _only_status(made.statuses)
        if status == Status.EXISTS:
            return 0
        if status:
            raise error_of(status, key)
        allocation = _only(made.ids)
        if not allocation:
            return _only(made.offsets) or 1  # An existing write-once value has this many copies.
        failure = yield from _write_pieces(ctx, owner, allocation, value)
        if failure:
            yield from _goodbye(ctx, owner, Kind.ABORT, wire.Abort([allocation]))
        else:
            op = CommitOne(key, bucket, owner, allocation, checksum)
            yield from keyed(ctx, op)
            result = op.results[0]
            if not isinstance(result, P2PKVError):
                return int(result)
            if isinstance(result, CorruptValue) and not again:
                again, failure = True, "it was corrupted in transit"
            elif isinstance(result, Conflict):
                failure = "the allocation is no longer valid"
            else:
                raise result
        yield from _begin_again(ctx, key, failure)


def _read_pieces(
    ctx: CallContext, copy: Copy, owner: Member, token: int, first: int, target: Parts
) -> Operation[str]:
    """Fills ``target`` with the value from byte ``first`` on. Returns why that failed, or ""."""
    size = size_of(target)
    piece = ctx.limits.message_bytes_max // PIECES_PER_MESSAGE
    starts = range(0, size, piece)
    for wave in range(0, len(starts), WAVE):
        part = [(at, min(piece, size - at)) for at in starts[wave : wave + WAVE]]
        requests = [_read(owner, token, first + at, cut(target, at, n)) for at, n in part]
        responses = yield from ctx.exchange(requests)
        for (at, n), response in zip(part, responses, strict=True):
            if isinstance(response, Lost) or response.kind == Kind.ERROR:
                return reason_of(response)
            body: wire.Values = expect(response, Kind.VALUES)
            if body.statuses.strip(b"\0"):
                return "the read token is no longer valid"
            if response.delivered:
                continue
            view = _only(payloads.packed(response.frames, body.sizes))
            if len(view) != n:
                raise ProtocolError(f"{len(view)} bytes for a read of {n}")
            fill(cut(target, at, n), view, copy)
    return ""


def _read(owner: Member, token: int, start: int, target: Parts) -> Request:
    request = Request(owner, Kind.READ, wire.Read(token, start, size_of(target)))
    request.sink = lambda _: [target]
    return request


def _write_pieces(ctx: CallContext, owner: Member, allocation: int, value: Parts) -> Operation[str]:
    """Writes the value into the allocation. Returns why that failed, or ""."""
    piece = ctx.limits.message_bytes_max // PIECES_PER_MESSAGE
    size = size_of(value)
    starts = range(0, size, piece)
    for wave in range(0, len(starts), WAVE):
        requests = [
            Request(owner, Kind.WRITE, wire.Write(allocation, at), flat([part]))
            for at in starts[wave : wave + WAVE]
            if (part := cut(value, at, min(piece, size - at)))
        ]
        for response in (yield from ctx.exchange(requests)):
            if isinstance(response, Lost) or response.kind == Kind.ERROR:
                return reason_of(response)
            body: wire.Statuses = expect(response, Kind.STATUSES)
            if body.statuses.strip(b"\0"):
                return "the allocation is no longer valid"
    return ""


def _request_from_owner(
    ctx: CallContext, key: bytes, kind: Kind, body: wire.Body, response_kind: Kind
) -> Operation[tuple[Member, Any]]:
    """Sends a request that is safe to repeat to the key's primary, and retries until it is accepted
    or the deadline passes.

    Returns the node and its response.
    """
    reason = DEADLINE
    while not ctx.expired():
        table = yield from ctx.table()
        owner = table.owner(ring.bucket_of(key, table.bucket_count))
        reason, responded = "no primary", False
        if owner is not None:
            response = yield from ctx.ask(Request(owner, kind, body))
            responded = isinstance(response, Reply)
            if isinstance(response, Lost) or response.kind == Kind.ERROR:
                reason = reason_of(response)
            else:
                result = expect(response, response_kind)
                status = _only_status(result.statuses)
                if status not in RETRY:
                    return owner, result
                reason = Status(status).name.lower()
        yield from ctx.try_again(owner, responded, name_of(key))
    raise ctx.gave_up(reason, name_of(key))


def _begin_again(ctx: CallContext, key: bytes, reason: str) -> Operation[None]:
    if ctx.expired():
        raise ctx.gave_up(reason, name_of(key))
    yield from ctx.backoff()
    yield from ctx.refresh()


def _goodbye(ctx: CallContext, owner: Member, kind: Kind, body: wire.Body) -> Operation[None]:
    deadline = min(ctx.deadline, ctx.clock() + GOODBYE_TIMEOUT_NS)
    yield Exchange((Request(owner, kind, body),), deadline)


def _only(items: Any) -> Any:
    if len(items) != 1:
        raise ProtocolError(f"{len(items)} results for one key")
    return items[0]


def _only_status(statuses: bytes) -> int:
    return int(_only(statuses)) if statuses else 0
