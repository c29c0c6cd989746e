"""Prefix scans and range deletes, bucket by bucket, which tolerate rebalancing. Does no I/O."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, islice

from p2pkv import ring
from p2pkv.calls.operations import pruning
from p2pkv.calls.operations.batches import expect
from p2pkv.calls.operations.outcomes import RETRY
from p2pkv.calls.operations.routing import CallContext, RoutingTable, reason_of
from p2pkv.errors import (
    ClusterMismatch,
    DeadlineExceeded,
    Indeterminate,
    P2PKVError,
    ProtocolError,
    Stalled,
    Unreachable,
)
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
UNAVAILABLE = (Unreachable, Stalled, DeadlineExceeded)
"""The errors of a scan that cannot reach some buckets."""
NODES_NAMED_MAX = 8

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
    """A scan's position: the remaining buckets, each with the last key seen in it.

    Within a bucket keys come in order, so that a page can resume after its last key whatever was
    put, deleted or moved meanwhile: a key that was there throughout is seen exactly once.
    """

    def __init__(self, prefix: bytes, limit: int, limit_in_memory: int = 0) -> None:
        self.prefix = prefix
        self.limit = limit
        self._limit_in_memory = limit_in_memory or limit
        self.bucket_count = 0
        """0 until the scan has begun."""
        self.left: dict[int, bytes] = {}
        """The unfinished buckets, in the order of their turns."""
        self.asked: list[int] = []
        """The buckets that the current step waits for, with the one at fault last."""
        self._postponed: set[int] = set()

    def begin(self, bucket_count: int, buckets: Iterable[int]) -> None:
        self.bucket_count, self.left = bucket_count, dict.fromkeys(buckets, b"")

    def check(self, bucket_count: int) -> None:
        """Raises ClusterMismatch if the bucket count has changed."""
        if bucket_count != self.bucket_count:
            raise ClusterMismatch(
                f"{self.name}: the cluster was recreated with bucket_count = {bucket_count} (it "
                f"was {self.bucket_count}): start again"
            )

    @property
    def done(self) -> bool:
        return bool(self.bucket_count) and not self.left

    @property
    def next_bucket(self) -> int:
        return next(iter(self.left))

    def postpone(self, buckets: Iterable[int]) -> None:
        """Moves unavailable buckets behind all others, so that they hold up none of those."""
        for bucket in buckets:
            self.left[bucket] = self.left.pop(bucket)
            self._postponed.add(bucket)

    @property
    def has_untried(self) -> bool:
        """Returns True if some unfinished bucket has never been postponed."""
        return not self._postponed.issuperset(self.left)

    def owned_by(self, table: RoutingTable, members: Iterable[Member | None]) -> list[int]:
        """Returns the unfinished buckets with these primaries. None stands for no primary."""
        among = set(members)
        return [bucket for bucket in self.left if table.owner(bucket) in among]

    def limit_for(self, welcome: wire.Welcome | None) -> int:
        """Returns how many keys to list on a node. On a disk, each key may cost a read."""
        return self._limit_in_memory if welcome and not welcome.abilities.disk else self.limit

    def run_of(self, table: RoutingTable) -> list[int]:
        """Returns the next bucket, and the other ones with the same primary that are not begun."""
        owners, first = table.owners, self.next_bucket
        rest = islice(self.left.items(), 1, None)
        others = (b for b, after in rest if owners[b] == owners[first] and not after)
        return [first, *islice(others, BUCKETS_MAX - 1)]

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
            # The node has the bucket's keys from its disk at hand, so it keeps its turn.
            self.left[last] = page.keys[-1]
            if last != self.next_bucket:
                self.left = {last: page.keys[-1]} | self.left

    def finish(self, buckets: Sequence[int], finished: int) -> None:
        """Drops the first ``finished`` of these buckets.

        Raises ProtocolError if there are fewer.
        """
        if finished > len(buckets):
            raise ProtocolError(f"{finished} of {len(buckets)} buckets are finished")
        for bucket in buckets[:finished]:
            del self.left[bucket]

    @property
    def name(self) -> str:
        """Returns the name of the scan for messages."""
        return f"prefix {without_prefix(self.prefix)[:80]!r}"


def _begin(
    ctx: CallContext, cursor: ScanCursor, body: wire.PruneScan | wire.PruneDelete
) -> Operation[list[int]]:
    """Gives a new cursor its buckets. Returns those whose primary has just failed to respond."""
    table = yield from ctx.table()
    only = ring.bucket_of_prefix(cursor.prefix, table.bucket_count)
    if only is not None:
        cursor.begin(table.bucket_count, [only])
        return []
    buckets, silent = yield from pruning.candidates(ctx, table, body)
    cursor.begin(table.bucket_count, buckets)
    return cursor.owned_by(table, silent) if silent else []


def scan_page(ctx: CallContext, cursor: ScanCursor) -> Operation[Listing]:
    """Returns the next keys with their sizes, if any. ``cursor.done`` says when nothing is left.

    It fails for an unavailable bucket only after it has listed the buckets of all other nodes.
    """
    if not cursor.bucket_count:
        cursor.postpone((yield from _begin(ctx, cursor, wire.PruneScan(cursor.prefix))))
    try:
        return (yield from _next_keys(ctx, cursor))
    except UNAVAILABLE as e:
        table = ctx.router.table
        assert table is not None
        cursor.check(table.bucket_count)
        if cursor.asked:
            cursor.postpone(cursor.asked)
            if cursor.has_untried:
                return [], []
        raise type(e)(f"{e}; {_missing(cursor, table)}") from None


def _next_keys(ctx: CallContext, cursor: ScanCursor) -> Operation[Listing]:
    cursor.asked = []
    while not cursor.done:
        table = yield from ctx.table()
        cursor.check(table.bucket_count)
        if table.owner(cursor.next_bucket) is None:
            cursor.asked = cursor.owned_by(table, [None])
            cursor.postpone(cursor.asked)
        member, buckets = yield from _next_owner(ctx, cursor)
        limit = cursor.limit_for(ctx.router.welcomes.of.get(member))
        body = wire.Scan(buckets, cursor.left[buckets[0]], cursor.prefix, limit)
        response = yield from ctx.ask(Request(member, Kind.SCAN, body))
        finished, cursor.asked = 0, []
        if isinstance(response, Reply) and response.kind != Kind.ERROR:
            page: wire.Page = expect(response, Kind.PAGE)
            cursor.advance(buckets, page)
            if page.keys:
                return page.keys, page.sizes
            if _made_progress(ctx, page):
                ctx.count_from(ctx.clock())  # on a large disk, minutes may pass between two keys
                continue
            finished = page.finished
        cursor.asked = buckets[finished + 1 :] + buckets[finished : finished + 1]
        # A node that responds keeps its turn, since most rejections pass within moments.
        if isinstance(response, Lost) or not cursor.has_untried:
            cursor.postpone(cursor.asked)
        yield from _again(ctx, response, member, cursor)
    return [], []


def _missing(cursor: ScanCursor, table: RoutingTable) -> str:
    """Says which keys a failed scan has not listed."""
    text = f"the keys of {len(cursor.left):,} of the {cursor.bucket_count:,} buckets are missing"
    nodes = sorted({owner.node for owner in map(table.owner, cursor.left) if owner})
    if not nodes:
        return text
    more = len(nodes) - NODES_NAMED_MAX
    named = ", ".join(nodes[:NODES_NAMED_MAX]) + (f" and {more} more" if more > 0 else "")
    return f"{text}, from node{'s' if len(nodes) > 1 else ''} {named}"


def delete_range(ctx: CallContext, cursor: ScanCursor) -> Operation[int]:
    """Deletes all keys with the cursor's prefix, and returns their number.

    The timeout restarts whenever a request makes progress. Raises Indeterminate if the call fails
    after some keys may have been deleted.
    """
    count, unsure = 0, False
    try:
        yield from _begin(ctx, cursor, wire.PruneDelete(cursor.prefix))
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
        cursor.check(table.bucket_count)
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
