"""Prefix scans and range deletes, bucket by bucket, which tolerate rebalancing. Does no I/O."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate

from p2pkv import ring
from p2pkv.errors import ClusterMismatch, Indeterminate, P2PKVError, ProtocolError
from p2pkv.operations.batches import expect
from p2pkv.operations.outcomes import RETRY
from p2pkv.operations.routing import CallContext, RoutingTable, reason_of
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Lost, Operation, Reply, Request, RequestResult
from p2pkv.protocol.tenants import without_prefix
from p2pkv.protocol.wire import Fault, Kind, Status
from p2pkv.types import Member

BUCKETS_MAX = 4096
"""One request names at most this many buckets."""
FETCH_BYTES_MAX = 16 << 20
"""A scan fetches at most this many bytes of values at a time, or one larger value."""
PAGES_LISTED = 16
"""On a node without a disk, a scan lists the keys of this many pages of values at once. Listing
them page by page would cost more than fetching small values."""

Listing = tuple[list[bytes], list[int]]
"""Some keys, and the sizes of their values."""


def fetch_batches(listing: Listing, page: int) -> Iterator[list[bytes]]:
    """Splits a listing into the lists of up to ``page`` keys whose values are fetched together."""
    keys, sizes = listing
    start, ends = 0, list(accumulate(sizes, initial=0))
    while start < len(keys):
        fitting = bisect_right(ends, ends[start] + FETCH_BYTES_MAX) - 1
        end = min(max(fitting, start + 1), start + int(page))
        yield keys[start:end]
        start = end


class ScanCursor:
    """A scan's position: the remaining buckets, and the last key seen in the first of them.

    Within a bucket keys come in order, so that a page can resume after its last key whatever was
    put, deleted or moved meanwhile: a key that was there throughout is seen exactly once.
    """

    def __init__(self, prefix: bytes, limit: int, limit_in_memory: int = 0) -> None:
        self.prefix = prefix
        self.limit = limit
        self._limit_in_memory = limit_in_memory or limit
        self.after = b""
        self.begun: int | None = None
        """The bucket that contains ``after``. The next request fetches its remaining keys."""
        self.bucket_count = 0
        self.left: dict[int, None] | None = None

    def begin(self, bucket_count: int) -> None:
        """Prepares the next step. Raises ClusterMismatch if the bucket count has changed."""
        if self.left is not None and bucket_count != self.bucket_count:
            raise ClusterMismatch(
                f"{self.name}: the cluster was recreated with bucket_count = {bucket_count} (it "
                f"was {self.bucket_count}): start again"
            )
        if self.left is None:
            self.bucket_count = bucket_count
            only = ring.bucket_of_prefix(self.prefix, bucket_count)
            self.left = dict.fromkeys(range(bucket_count) if only is None else (only,))

    @property
    def done(self) -> bool:
        return self.left is not None and not self.left

    @property
    def next_bucket(self) -> int:
        return next(iter(self.left or ())) if self.begun is None else self.begun

    def limit_for(self, welcome: wire.Welcome | None) -> int:
        """Returns how many keys to list on a node. On a disk, each key may cost a read."""
        return self._limit_in_memory if welcome and not welcome.abilities.disk else self.limit

    def run_of(self, table: RoutingTable) -> list[int]:
        """Returns the next bucket, and the other unfinished ones that have the same primary."""
        owners, first = table.owners, self.next_bucket
        others = [b for b in self.left or () if owners[b] == owners[first] and b != first]
        return [first, *others[: BUCKETS_MAX - 1]]

    def advance(self, buckets: Sequence[int], page: wire.Page) -> None:
        """Moves the cursor past a page, whose last key is in the unfinished bucket or before it.

        Raises ProtocolError if the page is malformed.
        """
        if len(page.keys) != len(page.sizes):
            raise ProtocolError(f"{len(page.sizes)} sizes for {len(page.keys)} keys")
        if page.keys:
            last = ring.bucket_of(page.keys[-1], self.bucket_count)
            if last not in buckets[: page.finished + 1]:
                raise ProtocolError("a page with a key of a bucket that was not requested")
        self.finish(buckets, page.finished)
        if page.finished < len(buckets) and page.keys and last == buckets[page.finished]:
            self.after, self.begun = page.keys[-1], last

    def finish(self, buckets: Sequence[int], finished: int) -> None:
        """Drops the first ``finished`` of these buckets.

        Raises ProtocolError if there are fewer.
        """
        if finished > len(buckets):
            raise ProtocolError(f"{finished} of {len(buckets)} buckets are finished")
        if finished and self.left is not None:
            self.after, self.begun = b"", None
            for bucket in buckets[:finished]:
                self.left.pop(bucket, None)

    @property
    def name(self) -> str:
        """Returns the name of the scan for messages."""
        return f"prefix {without_prefix(self.prefix)[:80]!r}"


def scan_page(ctx: CallContext, cursor: ScanCursor) -> Operation[Listing]:
    """Returns the next keys with their sizes. ``cursor.done`` says when nothing is left."""
    table = yield from ctx.table()
    cursor.begin(table.bucket_count)
    while not cursor.done:
        member, buckets = yield from _next_owner(ctx, cursor)
        limit = cursor.limit_for(ctx.router.welcomes.of.get(member))
        body = wire.Scan(buckets, cursor.after, cursor.prefix, limit)
        response = yield from ctx.ask(Request(member, Kind.SCAN, body))
        if isinstance(response, Reply) and response.kind != Kind.ERROR:
            page: wire.Page = expect(response, Kind.PAGE)
            cursor.advance(buckets, page)
            if page.keys:
                return page.keys, page.sizes
            if _made_progress(ctx, page):
                ctx.count_from(ctx.clock())  # on a large disk, minutes may pass between two keys
                continue
        yield from _again(ctx, response, member, cursor)
    return [], []


def delete_range(ctx: CallContext, cursor: ScanCursor) -> Operation[int]:
    """Deletes all keys with the cursor's prefix, and returns their number.

    The timeout restarts whenever a request makes progress. Raises Indeterminate if the call fails
    after some keys may have been deleted.
    """
    count, unsure = 0, False
    try:
        table = yield from ctx.table()
        cursor.begin(table.bucket_count)
        while not cursor.done:
            member, buckets = yield from _next_owner(ctx, cursor)
            request = Request(
                member, Kind.DELETE_RANGE, wire.DeleteRange(buckets, cursor.prefix, cursor.limit)
            )
            response, maybe_run = yield from _insist(ctx, request)
            unsure = unsure or maybe_run
            if isinstance(response, Reply) and response.kind != Kind.ERROR:
                deleted: wire.Deleted = expect(response, Kind.DELETED)
                count += deleted.count
                cursor.finish(buckets, deleted.finished)
                if _made_progress(ctx, deleted):
                    ctx.count_from(ctx.clock())
                    continue
            elif not maybe_run and _was_overtaken(response) and not ctx.expired():
                continue
            yield from _again(ctx, response, member, cursor)
    except P2PKVError as e:
        if count or unsure:
            raise Indeterminate(
                f"{cursor.name}: {count} keys were deleted, maybe more, but not all: {e}"
            ) from None
        raise
    return count


def _was_overtaken(response: RequestResult) -> bool:
    """Returns True if a write's first attempt came too late for the reply cache (``retries``)."""
    return isinstance(response, Reply) and response.body.fault == Fault.FORGOTTEN


def _insist(ctx: CallContext, request: Request) -> Operation[tuple[RequestResult, bool]]:
    """Retries a write until its member responds or has left the ring.

    Returns the last response or failure, and whether the write may have run without being
    acknowledged.
    """
    response = yield from ctx.ask(request)
    maybe_run = request.sent and isinstance(response, Lost)
    while isinstance(response, Lost) and maybe_run and not ctx.expired():
        yield from ctx.backoff()
        yield from ctx.refresh({request.to: False})
        table = yield from ctx.table()
        if ctx.expired() or request.to not in table.endpoints:
            break
        response = yield from ctx.ask(request)
    return response, maybe_run and (isinstance(response, Lost) or response.kind == Kind.ERROR)


def _next_owner(ctx: CallContext, cursor: ScanCursor) -> Operation[tuple[Member, list[int]]]:
    while True:
        table = yield from ctx.table()
        cursor.begin(table.bucket_count)
        owner = table.owner(cursor.next_bucket)
        if owner is not None:
            return owner, cursor.run_of(table)
        if ctx.expired():
            raise ctx.gave_up("no primary", cursor.name)
        yield from ctx.backoff()
        yield from ctx.refresh()


def _made_progress(ctx: CallContext, body: wire.Page | wire.Deleted) -> bool:
    """Returns True if the node did some of the work, and False if it rejected the request.

    Raises ProtocolError for a response that does neither.
    """
    if body.status:
        return False
    if not body.finished and not (isinstance(body, wire.Deleted) and body.count):
        raise ProtocolError("a response did not advance the scan")
    ctx.attempt = 0
    return True


def _again(
    ctx: CallContext, response: RequestResult, member: Member, cursor: ScanCursor
) -> Operation[None]:
    if isinstance(response, Lost) or response.kind == Kind.ERROR:
        reason = reason_of(response)
    elif response.body.status in RETRY:
        reason = Status(response.body.status).name.lower()
    else:
        raise ProtocolError(f"{cursor.name}: got the unexpected status {response.body.status}")
    if not ctx.expired():
        yield from ctx.try_again(member, isinstance(response, Reply), cursor.name)
    if ctx.expired():
        raise ctx.gave_up(reason, cursor.name)
