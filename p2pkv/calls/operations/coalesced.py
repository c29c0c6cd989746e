"""The rules of request coalescing, which batches the calls of independent callers.

The calls of a batch complete together, so a batch carries at most BATCH_BYTES of values. Only the
node knows the sizes of a get's values. It *defers* those that exceed the limit or are on disk, and
reports their sizes, by which they are batched once more.

A batch makes only the first attempt. A call that needs a retry, another node or a further request
to find the cause of its error leaves the batch and continues on its own, so it delays no other
call. The exception is a write whose response is lost: the node recognizes only the same request as
a duplicate, so the batch resends it.

A write is *orphaned* if its caller has been cancelled or has timed out while the batch continues
for the others. An ordinary abandoned write is cancelled at the node (``abandoned_writes.py``), but
an orphan shares its request with those other calls. So this client's later writes to the orphan's
key wait until the batch has finished.

Does no I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any, Final, NamedTuple, Protocol, TypeVar

from msgspec.structs import replace

from p2pkv import ring
from p2pkv.calls.operations.batches import FlagBatch, GetBatch, GetFresh, PutBatch, check_number
from p2pkv.calls.operations.client_calls import Operations
from p2pkv.calls.operations.retries import BatchOperation, keyed
from p2pkv.errors import Indeterminate, NotEnoughReplicas, P2PKVError, ProtocolError
from p2pkv.protocol import wire
from p2pkv.protocol.checksums import READING, WRITING
from p2pkv.protocol.requests import (
    Exchange,
    Operation,
    PartialResult,
    Reply,
    Request,
    RequestResult,
)
from p2pkv.protocol.wire import Checksums, Fault, Kind, Status

T = TypeVar("T")

BATCH_BYTES: Final = 512 << 10
"""The limit for the values of a batch. They take 4 ms at 1 Gbit/s."""
BATCH_CALLS: Final = 128
"""The limit for the calls of a batch, so that small values are never deferred."""
DISK_BATCHES: Final = 16
"""A batch's values on disk are spread over this many requests. With one request each, they could
use up the session's ``inflight_max``, and so delay the gets of values in memory."""

ALONE: Final = object()
"""The result of a call that has had no effect, and continues in its own operation."""

_WRITES: Final = wire.MUTATING | {Kind.ALLOC}
_PLAIN: Final = bytes([Status.OK, Status.MISS, Status.EXISTS])
_NOT_YET: Final = Reply(
    Kind.ERROR, wire.Error(Fault.NOT_READY, "an earlier write to the key is still in flight"), ()
)


class DeferredValue(NamedTuple):
    """The result of a get whose value the node has left out of the response."""

    size: int
    """How much of BATCH_BYTES the value takes in its next batch."""
    on_disk: bool


class Batchable(Protocol):
    """A single-key call."""

    kind: int
    key: bytes
    option: Any
    """A put's options, or the function that allocates a get's value, or None."""
    size: int
    """The size of the value, or 0 if it is unknown."""


C = TypeVar("C", bound=Batchable)


def batches_of(calls: list[C], keys_max: int) -> list[list[C]]:
    """Divides the calls to one node into batches, in the order of their first calls.

    Calls of one key keep their order, and a batch never writes a key twice.
    """
    batches: list[list[C]] = []
    sizes: list[int] = []
    newest: dict[tuple[int, Any], int] = {}
    of_key: dict[bytes, int] = {}
    calls_max = min(keys_max, BATCH_CALLS)
    for call in calls:
        at = newest.get((call.kind, call.option), -1)
        if (
            at < 0
            or (call.key in of_key and at < of_key[call.key] + (call.kind in _WRITES))
            or sizes[at] + call.size > BATCH_BYTES
            or len(batches[at]) >= calls_max
        ):
            at = newest[call.kind, call.option] = len(batches)
            batches.append([])
            sizes.append(0)
        batches[at].append(call)
        sizes[at] += call.size
        of_key[call.key] = at
    return batches


class _Get(GetBatch):
    """A get whose results may be ``DeferredValue``."""

    bytes_max = 0
    defers_loads = False

    def body(self, items: Sequence[int]) -> wire.Get:
        body = super().body(items)
        return replace(body, bytes_max=self.bytes_max, defers_loads=self.defers_loads)

    def absorb(self, items: Sequence[int], reply: Reply) -> bytes:
        statuses = super().absorb(items, reply)
        if not (totals := reply.body.totals):
            return statuses
        check_number("sizes of values", len(totals), len(items))
        per_request = -(-statuses.count(Status.ON_DISK) // DISK_BATCHES)
        left = bytearray(statuses)
        for at, status in enumerate(statuses):
            if (on_disk := status == Status.ON_DISK) or status == Status.DEFERRED:
                size = max(totals[at], BATCH_BYTES // per_request if on_disk else 1)
                self.results[items[at]], left[at] = DeferredValue(size, on_disk), Status.OK
        return bytes(left)


class _GetFresh(_Get, GetFresh):
    pass


def get_batch(
    ops: Operations, keys: list[bytes], make: Any, is_bounded: bool, defers_loads: bool
) -> BatchOperation:
    """Returns the operation for a batch of gets."""
    checksums = READING.get(ops.config.checksums, Checksums.NONE)
    if make is None:
        op = _Get(keys, (), ops.copy, None, checksums)
    else:
        op = _GetFresh(keys, (), ops.copy, make, ops.limits.value_bytes_max, checksums)
    if is_bounded:
        op.bytes_max, op.defers_loads = BATCH_BYTES, defers_loads
    return op


def put_batch(
    ops: Operations, keys: list[bytes], values: list[memoryview], options: wire.PutOptions
) -> BatchOperation:
    """Returns the operation for a batch of puts."""
    return PutBatch(keys, (), values, options, ops.config.checksums in WRITING)


def flag_batch(keys: list[bytes], kind: int) -> BatchOperation:
    """Returns the operation for a batch of deletes or lookups."""
    return FlagBatch(Kind(kind), keys, (), wire.Delete if kind == Kind.DELETE else wire.Exists)


def plain_results(ops: Operations, op: BatchOperation, response: RequestResult) -> list[Any] | None:
    """Returns the results of a batch, or None if its response needs ``first_attempt``."""
    if type(response) is not Reply or (type(response.body) is wire.Values and response.body.once):
        return None
    try:
        statuses = op.absorb(range(len(op.keys)), response)
    except ProtocolError:
        return None
    if statuses:
        if statuses.strip(_PLAIN) or len(statuses) != len(op.keys):
            return None
        for item, status in enumerate(statuses):
            if status:
                op.settle(item, status)
    ops.router.hear(response.revision)
    return op.results


def first_attempt(
    ops: Operations, op: BatchOperation, posted: Request | None, first_ns: int, last_ns: int
) -> Operation[list[Any]]:
    """Returns each call's result, ALONE, or the error of a write that may have taken effect.

    ``posted`` is the batch's request, if the driver has it already. ``first_ns`` and ``last_ns``
    are the earliest and the latest deadline of the calls.
    """
    ctx, table = ops.context(None), ops.router.table
    assert table is not None
    op.buckets, op.bound = ring.buckets_of(op.keys, table.bucket_count), True
    op.any_copy = ops.any_copy and not op.mutating
    op.hot = op.any_copy and op.kind == Kind.GET
    if table.backups and not op.mutating and first_ns > ctx.began:
        ctx.deadline = first_ns  # Every call needs time to turn to a backup.
        ctx.hurry(op.hot)
    ctx.deadline, ctx.bucket_count = last_ns, table.bucket_count
    partial_result = PartialResult([None] * len(op.keys), (), posted=posted) if posted else None
    yield from keyed(ctx, op, begun=partial_result)
    for i in op.large if isinstance(op, GetBatch) else ():
        op.results[i] = ALONE
    final = Indeterminate, NotEnoughReplicas
    return [
        ALONE if isinstance(result, P2PKVError) and not isinstance(result, final) else result
        for result in op.results
    ]


def after_orphans(operation: Operation[T], orphans: Collection[set[bytes]]) -> Operation[T]:
    """Wraps an operation so that its writes to orphaned keys back off instead of being sent.

    ``orphans`` has the keys of each earlier batch, which empties its set when it ends.
    """
    try:
        effect = operation.send(None)
        while True:
            try:
                if type(effect) is Exchange:
                    result: Any = yield from _exchange(effect, set().union(*orphans))
                else:
                    result = yield effect
            except P2PKVError as e:
                effect = operation.throw(e)
            else:
                effect = operation.send(result)
    except StopIteration as stop:
        return stop.value  # type: ignore[no-any-return]
    finally:
        operation.close()


def _exchange(exchange: Exchange, orphaned: set[bytes]) -> Operation[Sequence[RequestResult]]:
    sent = [request for request in exchange.requests if not _writes_to(request, orphaned)]
    responses = dict(zip(sent, (yield replace(exchange, requests=sent)), strict=True))
    return [responses.get(request, _NOT_YET) for request in exchange.requests]


def _writes_to(request: Request, keys: set[bytes]) -> bool:
    body = request.body
    if isinstance(body, wire.DeleteRange | wire.PruneDelete):
        return any(key.startswith(body.prefix) for key in keys)
    return request.kind in _WRITES and not keys.isdisjoint(getattr(body, "keys", ()))
