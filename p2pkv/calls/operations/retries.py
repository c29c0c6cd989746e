"""The retry loop: sends a batch to all owners concurrently until every key has an outcome.

A key's *owner* is its primary, the *ring* is the routing table, and a *member* is one run of a
node's process. The retry rules are:

* A read without a response is retried. With ``any_copy`` (the setting ``read = "any"``), the retry
  may go to a backup, and a get may also go to a backup if its node is merely slow (``hedging``).
* Backups are never selected from a ring that was known to be stale when the call began, because
  that ring may list replicas that have missed a delete.
* If a hot copy (``cluster/planning/hot_copies.py``) fails to serve a key, the key is requested from
  the owner immediately.
* A write that was sent but got no response is retried *as the same request* on the same member. The
  member caches its recent responses, and does not run the write twice. If it no longer has the
  response, or has restarted the client's session, the outcome is Indeterminate.
* A write's first attempt gets the same rejection if many later writes have overtaken it, for
  example while it waited for the disk. It has not run, so it is retried as a new request.
* If that member has left the ring, or is unreachable while the bucket has another owner, the write
  may go to the new owner in only two cases: running it twice is harmless (``repeatable``), or the
  bucket was reset since the last attempt (its generation increased, so the effect of any earlier
  attempt is gone). Otherwise the outcome is Indeterminate.
* A malformed response from an owner or a backup fails its keys without a retry. For a write, the
  outcome is Indeterminate.
* If connections to an owner have been failing for long (``CallContext.cut_off``), and one more ping
  fails too, its keys fail before the deadline. A read with ``any_copy`` continues while the key has
  a backup that is not cut off and has not declined the key under the current ring.
* While a ring check is due (``ring_checks``), a primary is first queried without ``any_copy``, as
  in native calls. A primary that is fenced for lack of etcd still serves write-once hits to
  ``any_copy`` reads, so a client that only gets hits would otherwise never notice the fencing.
* With ``hits_only`` (``cache_reads``), a read does not wait for a bucket that responds with
  STALLED, or for a primary that the caller has listed in ``bypassed``.
* Retries stop at the deadline. After a round with a lost or rejected request, the client backs off
  (``backoff``), unless a read can turn to backups of a node that has just failed.

An active client leaves a fenced primary whose buckets were reassigned within 2 s, plus 1 s per
additional dead or fenced node. An engine whose lookups all hit takes up to seven times as long. A
client whose reads all hit switches only if connecting takes under 0.2 s and a third of its timeout.

Does no I/O.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import compress
from typing import Any

from msgspec.structs import replace

from p2pkv import ring
from p2pkv.calls.operations.cache_reads import unconfirmed_by
from p2pkv.calls.operations.hot_reads import holders_for
from p2pkv.calls.operations.outcomes import (
    DEADLINE,
    DEFERRED,
    PASSING_FAULTS,
    RETRY,
    error_of,
    indeterminate,
    name_of,
    out_of_reach,
    refusal,
)
from p2pkv.calls.operations.routing import CallContext, RoutingTable, reason_of
from p2pkv.clock import MILLISECOND_NS
from p2pkv.errors import P2PKVError, ProtocolError
from p2pkv.protocol import wire
from p2pkv.protocol.node_limits import limit_of
from p2pkv.protocol.requests import (
    OVERDUE,
    Lost,
    Operation,
    PartialResult,
    Peer,
    Reply,
    Request,
    RequestResult,
)
from p2pkv.protocol.wire import Fault, Kind, Status
from p2pkv.types import Member

AT_ONCE_NS = 200 * MILLISECOND_NS
"""An exchange that fails within this time counts as an immediate failure. The primary is then
retried soon, if its backups cannot serve the read.

Such a retry is cheap, and the failure may have affected only the connection.
"""
ROUNDS_WITHOUT, ROUNDS_WITHOUT_SILENT = 2, 14
"""The number of retry rounds in which a read queries backups instead of a failed primary.

ROUNDS_WITHOUT applies after an immediate failure. ROUNDS_WITHOUT_SILENT, which lasts about a
second, applies after a timeout.
"""
LOSSES_MAX = 2
"""A member is considered gone after this many consecutive broken connections, provided that the
ring no longer lists it as the primary for the request's buckets."""


class BatchOperation:
    """Base of the batch operations: it builds the requests for some keys, and processes their
    responses.

    ``results[i]`` is the outcome for key i: a value, or a P2PKVError.
    """

    kind: Kind
    mutating = False
    any_copy = False
    """True if a backup may be queried when the primary does not respond."""
    hot = False
    """True if hot copies are queried first."""
    asks_copies = False
    """True once backups are being queried."""
    of_copies = False
    """True if the next request must be a get, which backups of every release serve."""
    repeatable = False
    """True if running the operation twice does no harm, whatever happens in between."""
    bound = False
    """True if the operation is tied to one member. It fails with CONFLICT instead of being retried
    on another."""
    within_ms = 0
    """A get reports values that take longer than this as absent. 0 means no such limit."""
    sizes: Sequence[int] | None = None
    """The payload bytes of each key, if the request carries values."""
    in_place = False
    """True if its requests are ``Request.in_place``, so that no message size limits them."""

    def __init__(self, keys: Sequence[bytes], buckets: Sequence[int]) -> None:
        self.keys = keys
        self.buckets = buckets
        self.results: list[Any] = [None] * len(keys)

    def keys_of(self, items: Sequence[int]) -> list[bytes]:
        keys = self.keys
        return list(keys) if len(items) == len(keys) else [keys[i] for i in items]

    def put_results(self, items: Sequence[int], results: list[Any]) -> None:
        """Stores the results of ``items``, which must ascend."""
        if len(items) == len(self.results):
            self.results = results
            return
        for i, result in zip(items, results, strict=True):
            self.results[i] = result

    def resume(self, results: list[Any]) -> None:
        """Takes over the results that a native call has already obtained."""
        self.results = results

    def request(self, to: Member, items: Sequence[int]) -> Request:
        raise NotImplementedError

    def request_hot(self, to: Member, items: Sequence[int]) -> Request:
        raise NotImplementedError

    def prepare_repeat(self, request: Request, items: Sequence[int]) -> None:
        """Adapts a write that may have run, before it is sent again."""

    def absorb(self, items: Sequence[int], reply: Reply) -> bytes:
        """Processes the response for ``items``. Returns their statuses, or empty bytes if all are
        done.

        Raises ProtocolError if it is malformed.
        """
        raise NotImplementedError

    def settle(self, item: int, status: int) -> None:
        """Stores the result of a final status other than OK."""
        self.results[item] = error_of(status, self.keys[item])


class SentRequest:
    """A request in flight, with its items and the buckets' generations when it was sent."""

    __slots__ = ("generations", "hot", "items", "losses", "native", "request", "unsure", "why")

    def __init__(
        self, request: Request, items: Sequence[int], table: RoutingTable, hot: bool = False
    ) -> None:
        self.request = request
        self.hot = hot
        self.native = request.begun
        """True if a native call has sent the request, maybe without ``any_copy``."""
        self.items = items
        self.generations = table.generations
        self.losses = 0
        """The number of attempts in a row that got no response."""
        self.unsure = False
        """True if an earlier attempt may have run."""
        self.why = ""
        """The last failure, unless it was only a timeout."""


def keyed(
    ctx: CallContext,
    op: BatchOperation,
    items: Sequence[int] | None = None,
    begun: PartialResult | None = None,
) -> Operation[None]:
    """Runs a batch until each key, or each of ``items``, has its outcome in ``op.results``.

    ``begun`` is the partial result of the native fast path. With it, ``items`` must be a subset of
    ``begun.left``.
    """
    rounds, near = _rounds(ctx, op, items, begun), ctx.router.near
    return near.after(rounds, op.keys) if near and op.mutating else rounds


def _rounds(
    ctx: CallContext, op: BatchOperation, items: Sequence[int] | None, begun: PartialResult | None
) -> Operation[None]:
    table = ctx.router.table
    # The responses to requests in flight are claimed immediately.
    in_flight = begun is not None and bool(begun.sent or begun.posted)
    if table is None or (ctx.router.silent and not in_flight and not _copies_first(ctx, op, table)):
        table = yield from ctx.table()
    if not op.mutating and table.backups:
        ctx.hurry(op.any_copy and op.kind == Kind.GET and not op.within_ms)
    if items is None:
        items = range(len(op.keys)) if begun is None else begun.left
    run = _Run(op, ctx, items)
    if table.bucket_count != ctx.bucket_count:
        run.sort_anew(table)
    if begun is not None:
        run.resume(begun, table)
    if op.any_copy and table.backups:
        ctx.be_brief()
        run.may_hedge = op.kind == Kind.GET
        if ctx.router.failing_nodes and not in_flight:
            run.lost = dict.fromkeys(ctx.router.resting(ctx.clock()), 1)
    if op.hot and ctx.router.hot.lists and not in_flight:
        yield from run.choose_holders(table)
    while True:
        responses: list[RequestResult] = []
        if run.lost and op.any_copy and table.backups and run.is_old(table):
            yield from ctx.refresh(dict.fromkeys(run.lost, False))
            table = run.follow_ring(table)
        elif run.may_hedge and ctx.router.hedging.rests:
            table = yield from run.find_late(table)
        if sent := run.requests(table):
            began, run.brief = ctx.clock(), ctx.is_brief
            hedge = partial(run.hedge, table, sent) if run.may_hedge else None
            responses = yield from ctx.exchange([s.request for s in sent], hedge)
            run.at_once = ctx.clock() - began < AT_ONCE_NS
        run.take(sent, responses, table)
        if not (run.pending or run.unanswered):
            return
        if run.disturbed and not run.may_ask_copies(table):
            yield from ctx.backoff()
            try:
                yield from ctx.refresh(_responder(sent, responses))
            except P2PKVError as e:
                run.end(e)
                return
            table = run.follow_ring(table)
            run.reconsider(table)
            yield from run.leave_cut_off(table)
        if ctx.expired():
            run.give_up(table)
            return


def _copies_first(ctx: CallContext, op: BatchOperation, table: RoutingTable) -> bool:
    """Returns True if backups should be queried before the ring is refreshed, as no node is known
    to be responsive."""
    router = ctx.router
    return op.any_copy and bool(table.backups and router.failing_nodes) and router.heard is None


def _responder(sent: Sequence[SentRequest], responses: Sequence[RequestResult]) -> dict[Peer, bool]:
    return {s.request.to: isinstance(a, Reply) for s, a in zip(sent, responses, strict=True)}


class _Run:
    """Tracks the items of one batch: pending, sent without a response, or done."""

    def __init__(self, op: BatchOperation, ctx: CallContext, items: Sequence[int]) -> None:
        self.op = op
        self.ctx = ctx
        self.pending: Sequence[int] = items
        self.unanswered: list[SentRequest] = []
        self.disturbed = False
        self.why: dict[int, str] = {}
        self.lost: dict[Peer, int] = {}
        """The nodes that did not respond to a read, each with the rounds for which it is still
        bypassed."""
        self.declined: dict[int, set[Peer]] = {}
        """By item, the nodes that have declined to serve it."""
        self.hits_only = ctx.reads.hits_only and op.any_copy
        self.bypassed = ctx.reads.bypassed if self.hits_only else ()
        self.revision_seen = ctx.router.revision_seen
        self.freshly_lost = False
        self.at_once = True
        self.brief = False
        """True if the last exchange was limited to the typical response time."""
        self.may_hedge = False
        self.late: set[Peer] = set()
        self.detoured = False
        """True if the last exchange queried backups in place of slow primaries."""

    def resume(self, begun: PartialResult, table: RoutingTable) -> None:
        self.op.resume(begun.results)
        if begun.posted is not None:
            begun.posted.begun = True
            self.unanswered.append(SentRequest(begun.posted, range(len(self.op.keys)), table))
        for member, items in begun.sent:
            request = self.op.request(member, items)
            request.id, request.sent, request.begun = begun.number, True, True
            self.unanswered.append(SentRequest(request, items, table))

    def choose_holders(self, table: RoutingTable) -> Operation[None]:
        op, ctx = self.op, self.ctx
        if not ctx.router.hot.meets(op.keys, ctx.began):
            return
        holders = yield from holders_for(ctx, table, op.keys, table.split(op.buckets, self.pending))
        if not holders:
            return
        for holder, items in holders.items():
            for part in _parts(items, None, ctx.limits):
                self.unanswered.append(
                    SentRequest(op.request_hot(holder, part), part, table, hot=True)
                )
        self.pending = list(set(self.pending).difference(*holders.values()))
        self.may_hedge = True
        ctx.router.hedging.asked(len(holders))
        if not op.within_ms:  # Half of the time is kept for the primary.
            ctx.silence_ns = min(ctx.silence_ns, max(0, ctx.deadline - ctx.clock()) // 2)

    def requests(self, table: RoutingTable) -> list[SentRequest]:
        """Returns this round's requests: the retries, plus one request per node for the pending
        keys. A request that would exceed the message limits is split."""
        op, sent = self.op, self.unanswered
        if self.lost:
            self.lost = {peer: times - 1 for peer, times in self.lost.items() if times}
        if self.bypassed:
            self.lost.update(dict.fromkeys(self.bypassed, 1))
        self.pending = sorted(self.pending)  # A list of all items is thus in the order of the keys.
        homeless: Sequence[int] = ()
        if (self.lost or self.disturbed) and op.any_copy and table.backups:
            op.asks_copies = True
        is_first = not (self.why or self.lost or self.late)
        is_strict = op.any_copy and is_first and self.ctx.may_check_ring()
        for owner, items in self._groups(table).items():
            if owner < 0:
                homeless = items
                self.why.update(dict.fromkeys(items, "no primary"))
                continue
            # Send the primary an EXISTS or MATCH first, because unlike the zero-length get used for
            # backups, those never wait for the disk.
            op.of_copies = op.asks_copies and any(
                i in self.declined or table.owners[op.buckets[i]] != owner for i in items
            )
            sizes = None if op.in_place else op.sizes
            parts = _parts(items, sizes, self.ctx.limits) if len(items) > 1 else (items,)
            for part in parts:
                request = op.request(table.members[owner], part)
                if is_strict and isinstance(request.body, wire.Get | wire.Exists):
                    request.body = replace(request.body, any_copy=False)
                sent.append(SentRequest(request, part, table))
        self.pending, self.unanswered, self.disturbed = list(homeless), [], bool(homeless)
        return sent

    def _groups(self, table: RoutingTable) -> dict[int, list[int]]:
        """Returns the pending items, grouped by the node that is to be queried."""
        hedging, detoured, self.detoured = self.ctx.router.hedging, self.detoured, False
        if old := self.is_old(table):
            groups = table.split(self.op.buckets, self.pending)
        else:
            groups = self._split(table, self.pending, set())
        if not self.may_hedge:
            if detoured:
                hedging.in_vain(len(groups))
            return groups
        if not self.why:  # No item is being retried.
            hedging.asked(len(groups))
        if self.late and not old:
            avoidance = self._split(table, self.pending, self.late)
            if avoidance != groups and hedging.spend(len(avoidance) - len(groups)):
                self.detoured = True
                return avoidance
        return groups

    def _split(
        self, table: RoutingTable, items: Sequence[int], late: set[Peer]
    ) -> dict[int, list[int]]:
        if not ((late or self.lost) and self.op.any_copy and table.backups):
            return table.split(self.op.buckets, items)
        fit = self.ctx.router.welcomes.of
        return table.split_around(self.op.buckets, items, self.lost, late, fit, self.declined)

    def is_old(self, table: RoutingTable) -> bool:
        """Returns True if a ring newer than ``table`` was known to exist when this batch began.

        The router's current revision is also checked, because it is reset when the cluster is
        recreated.
        """
        return table.revision < min(self.revision_seen, self.ctx.router.revision_seen)

    def find_late(self, table: RoutingTable) -> Operation[RoutingTable]:
        """Records the slow nodes that hedging bypasses, and returns the ring for finding their
        backups. A stale ring is refreshed first if the hedging budget allows."""
        router = self.ctx.router
        self.late |= router.hedging.late(self.ctx.clock())
        if self.late and self.is_old(table) and not self.unanswered and router.hedging.spend(1):
            yield from self.ctx.refresh(dict.fromkeys(self.late, False))
        return self.follow_ring(table)

    def hedge(
        self, table: RoutingTable, sent: Sequence[SentRequest], overdue: Sequence[Request]
    ) -> bool:
        """Returns True if the overdue requests should be hedged: each of their keys has a replica
        that is not slow, and the hedging budget covers the extra requests."""
        router, late = self.ctx.router, self.late | {request.to for request in overdue}
        items = [i for one in sent if one.request in overdue for i in one.items]
        others = [table.members[index] for index in self._split(table, items, late)]
        needed = len(others) + self.is_old(table)
        if not late.isdisjoint(others) or needed > router.hedging.credit:
            return False
        self.late = late
        # Further requests are charged when they are sent.
        return router.hedging.spend(len(overdue))

    def follow_ring(self, former: RoutingTable) -> RoutingTable:
        table = self.ctx.router.table or former
        if table is not former:
            self.declined.clear()
        if table.bucket_count != former.bucket_count:
            self.sort_anew(table)
        return table

    def sort_anew(self, table: RoutingTable) -> None:
        """Assigns the keys to buckets again, after the cluster was created with another bucket
        count.
        """
        self.op.buckets = ring.buckets_of(self.op.keys, table.bucket_count)
        for one in self.unanswered:
            self._fail(one.items, "the cluster was recreated")
        self.unanswered = []

    def may_ask_copies(self, table: RoutingTable) -> bool:
        """Returns True if a node was lost in this round, and its backups can be queried
        immediately."""
        fresh, self.freshly_lost = self.freshly_lost, False
        return fresh and self.op.any_copy and bool(table.backups)

    def take(
        self, sent: Sequence[SentRequest], responses: Sequence[RequestResult], table: RoutingTable
    ) -> None:
        for one, response in zip(sent, responses, strict=True):
            if response is OVERDUE:
                self._again(one.items, DEADLINE)
            elif one.hot:
                self._take_hot(one, response)
            elif isinstance(response, Lost):
                self._lost(one, response)
            elif response.kind == Kind.ERROR:
                self._refused(one, response.body)
            else:
                try:
                    statuses = self.op.absorb(one.items, response)
                    if self.op.hot and wire.HOT_LEASED in response.body.once:
                        self._note_hot_leased(one, response.body.once)
                    if statuses:
                        self._settle(one, statuses, table)
                except ProtocolError as e:
                    self._fail(one.items, str(e))

    def _note_hot_leased(self, one: SentRequest, flags: bytes) -> None:
        rows = zip(one.items, flags, strict=True)
        keys = [self.op.keys[i] for i, flag in rows if flag == wire.HOT_LEASED]
        self.ctx.router.hot.heard_of(one.request.to, keys, self.ctx.clock())

    def _take_hot(self, one: SentRequest, response: RequestResult) -> None:
        left = one.items
        if isinstance(response, Reply):
            with suppress(ProtocolError):
                left = list(compress(left, self.op.absorb(left, response)))
        if left:
            for i in left:
                self.op.results[i] = None  # The hot copy may have been corrupt.
            self.ctx.router.hot.failed(one.request.to, self.op.keys_of(left))
            self._again(left, DEADLINE)

    def _lost(self, one: SentRequest, response: Lost) -> None:
        self.disturbed = True
        if self.op.mutating and (one.unsure or one.request.sent):
            one.unsure = True
            self.op.prepare_repeat(one.request, one.items)
            if response.unconnected:
                one.losses += LOSSES_MAX
            elif not response.deadline:
                one.losses += 1
            if not response.deadline:
                one.why = response.reason
            if not response.deadline and (excess := self._excess(one)):
                self._fail(one.items, f"{response.reason}: {excess}")
            else:
                self.unanswered.append(one)
        else:
            self.freshly_lost |= one.request.to not in self.lost
            soon = self.brief or (self.at_once and not response.deadline)
            self.lost[one.request.to] = ROUNDS_WITHOUT if soon else ROUNDS_WITHOUT_SILENT
            self._again(one.items, reason_of(response))

    def _excess(self, one: SentRequest) -> str:
        """Returns an error message if the request exceeds a ``message_bytes_max`` that the client
        learned only after sending it, and otherwise ""."""
        sizes, to = self.op.sizes, one.request.to
        welcome = None if isinstance(to, str) else self.ctx.router.welcomes.of.get(to)
        if sizes is None or welcome is None or self.op.in_place:
            return ""
        size = sum(sizes[i] for i in one.items)
        limit = limit_of(welcome, "message_bytes_max", self.ctx.limits)
        if size <= limit:
            return ""
        return (
            f"{size} bytes are over limits.message_bytes_max = {limit} of {to}, which is lower "
            "than that of other nodes; the next call respects that limit"
        )

    def _again(self, items: Iterable[int], reason: str) -> None:
        items = list(items)
        if self.op.bound:
            for i in items:
                self.op.settle(i, Status.CONFLICT)
            return
        self.pending = [*self.pending, *items]
        self.why.update(dict.fromkeys(items, reason))

    def _refused(self, one: SentRequest, error: wire.Error) -> None:
        fault = error.fault
        forgotten = one.unsure and fault == Fault.NO_SESSION
        # A bound write would be retried elsewhere after a plain rejection, and could run twice.
        forgotten |= one.unsure and self.op.bound and fault not in PASSING_FAULTS
        if fault == Fault.FORGOTTEN and not one.unsure:
            self._again(one.items, error.message)
        elif forgotten or fault in (Fault.FORGOTTEN, Fault.INTERNAL):
            self._fail(one.items, error.message)
        elif fault == Fault.BAD_REQUEST and len(one.items) > self.ctx.limits.batch_keys_max:
            self._again(one.items, error.message)  # It was sent before the limit was known.
        elif fault not in PASSING_FAULTS:
            for i in one.items:
                self.op.results[i] = refusal(error, name_of(self.op.keys[i]))
        else:
            self.disturbed = True
            if one.unsure:
                self.unanswered.append(one)
            else:
                self._again(one.items, error.message)

    def _fail(self, items: Iterable[int], why: str) -> None:
        """Fails items whose outcome is unknown: writes become Indeterminate."""
        for i in items:
            name = name_of(self.op.keys[i])
            self.op.results[i] = (
                indeterminate(why, name) if self.op.mutating else ProtocolError(f"{name}: {why}")
            )

    def _settle(self, one: SentRequest, statuses: bytes, table: RoutingTable) -> None:
        items = one.items
        if len(statuses) != len(items):
            raise ProtocolError(f"{len(statuses)} statuses for {len(items)} keys")
        if Status.OK not in statuses and Status.DEFERRED in statuses:
            self.disturbed = True
        again: dict[str, list[int]] = defaultdict(list)
        unconfirmed = None
        for i, status in zip(items, statuses, strict=True):
            if status in RETRY and self._ends_unconfirmed(one, i, status, table):
                unconfirmed = self.op.results[i] = unconfirmed or unconfirmed_by(one.request.to)
            elif status in RETRY and self.detoured:
                self.may_hedge = False
                again[DEADLINE].append(i)
            elif status in RETRY:
                # A native ``hits_only`` read is simply retried with ``any_copy``, which needs no
                # backoff or ring refresh.
                self.disturbed |= not (one.native and status == Status.STALLED and self.hits_only)
                self.declined.setdefault(i, set()).add(one.request.to)
                again[Status(status).name.lower()].append(i)
            elif status == Status.DEFERRED:
                again[DEFERRED].append(i)
            elif status:
                self.op.settle(i, status)
        for reason, some in again.items():
            self._again(some, reason)

    def _ends_unconfirmed(
        self, one: SentRequest, item: int, status: int, table: RoutingTable
    ) -> bool:
        """Returns True if, under ``hits_only``, a rejected key fails with Unconfirmed instead of
        being retried."""
        if not self.hits_only or one.native:
            return False
        return status == Status.STALLED or table.owner(self.op.buckets[item]) in self.bypassed

    def reconsider(self, table: RoutingTable) -> None:
        """Resolves unacknowledged writes to members that have left or been replaced. A write is
        retried on the new primary if it is repeatable or its bucket was reset. Otherwise it becomes
        Indeterminate."""
        still: list[SentRequest] = []
        for one in self.unanswered:
            if one.request.to in table.endpoints and not self._replaced(one, table):
                one.generations = table.generations
                still.append(one)
                continue
            for i in one.items:
                bucket = self.op.buckets[i]
                if table.generations[bucket] > one.generations[bucket] or self.op.repeatable:
                    self._again((i,), "its primary left")
                else:
                    self._fail((i,), f"{one.request.to} left without responding")
        self.unanswered = still

    def _replaced(self, one: SentRequest, table: RoutingTable) -> bool:
        """Returns True if the request's member is unreachable, and primary of none of its
        buckets.
        """
        if one.losses < LOSSES_MAX:
            return False
        buckets = self.op.buckets
        return all(table.owner(buckets[i]) != one.request.to for i in one.items)

    def leave_cut_off(self, table: RoutingTable) -> Operation[None]:
        """Fails keys early if their primary has long been unreachable (``CallContext.cut_off``) and
        no backup can serve them."""
        still: list[int] = []
        groups = table.split(self.op.buckets, self.pending)
        yield from self.ctx.confirm_cut_off(table.members[i] for i in groups if i >= 0)
        for index, items in groups.items():
            owner = table.members[index] if index >= 0 else None
            failure = self.ctx.cut_off(owner)
            for i in items:
                if failure is None or self.why.get(i) == DEFERRED or self._awaits_copy(i, table):
                    still.append(i)
                else:
                    name = name_of(self.op.keys[i])
                    self.op.results[i] = out_of_reach(str(owner), failure.reason, name)
        self.pending = still

    def _awaits_copy(self, item: int, table: RoutingTable) -> bool:
        """Returns True if a backup that is not cut off could still serve the item."""
        if not (self.op.any_copy and table.backups):
            return False
        ctx, copies = self.ctx, (table.members[i] for i in table.backups[self.op.buckets[item]])
        return any(m not in self.declined.get(item, ()) and not ctx.cut_off(m) for m in copies)

    def _at_deadline(self, item: int, table: RoutingTable) -> P2PKVError:
        """Returns an item's error at the deadline.

        It names the primary's failure, not a backup's.
        """
        owner = table.owner(self.op.buckets[item])
        failure = None if owner is None else self.ctx.router.absence(owner, self.ctx.clock())
        name, reason = name_of(self.op.keys[item]), self.why.get(item, DEADLINE)
        if self.hits_only and reason == Status.STALLED.name.lower():
            return unconfirmed_by(owner)  # Another, unresponsive node has used up the time.
        if failure is not None and failure.unconnected_ns is not None:
            reason = f"{owner}: {failure.reason}"
        elif failure is not None and self.op.asks_copies:
            name = f"{name} (its primary {owner}: {failure.reason})"
        return self.ctx.gave_up(reason, name)

    def give_up(self, table: RoutingTable) -> None:
        """Fails all open items, since the deadline has passed."""
        for one in self.unanswered:
            cause = f" ({one.why})" if one.why else ""
            self._fail(one.items, f"no response before the deadline from {one.request.to}{cause}")
        for i in self.pending:
            self.op.results[i] = self._at_deadline(i, table)

    def end(self, error: P2PKVError) -> None:
        """Fails all open items with an error that no further attempt can overcome."""
        for one in self.unanswered:
            self._fail(one.items, str(error))
        for i in self.pending:
            self.op.results[i] = error


def _parts(
    items: Sequence[int], sizes: Sequence[int] | None, limits: Any
) -> Iterable[Sequence[int]]:
    keys_max, bytes_max = limits.batch_keys_max, limits.message_bytes_max
    of_these = sizes if sizes is None or len(sizes) == len(items) else [sizes[i] for i in items]
    if sizes is None or of_these is None or sum(of_these) <= bytes_max:
        return [items[i : i + keys_max] for i in range(0, len(items), keys_max)]
    parts: list[Sequence[int]] = []
    part: list[int] = []
    total = 0
    for i in items:
        if part and (total + sizes[i] > bytes_max or len(part) == keys_max):
            parts.append(part)
            part, total = [], 0
        part.append(i)
        total += sizes[i]
    return [*parts, part]
