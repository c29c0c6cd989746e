"""Client-side routing: caches the routing table (the *ring*), and sends requests by it.

Does no I/O.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from random import Random
from typing import Any, NamedTuple, Protocol
from weakref import WeakValueDictionary

from msgspec.structs import replace

from p2pkv.calls.operations.backoff import (
    ATTEMPT_MIN_NS,
    REPORT_INTERVAL_NS,
    REPORT_TIMEOUT_NS,
    ROUTES_TIMEOUT_NS,
    SEARCH_NS,
    WAIT_CUT_OFF_NS,
    WAIT_FIRST_NS,
    WAIT_IN_FAILOVER_NS,
    backoff_ns,
    read_wait_ns,
)
from p2pkv.calls.operations.cache_reads import CacheReads
from p2pkv.calls.operations.hedging import Hedging, which_copies
from p2pkv.calls.operations.hot_keys import HotKeys
from p2pkv.calls.operations.near_cache import NearCache
from p2pkv.calls.operations.neighbourhood import Neighbourhood
from p2pkv.calls.operations.node_health import FailingNodes, LatencyEstimate, NodeFailure
from p2pkv.calls.operations.outcomes import DEADLINE, PASSING_FAULTS, gave_up, out_of_reach, refusal
from p2pkv.calls.operations.registered_memory import RegisteredMemory
from p2pkv.calls.operations.ring_checks import RingChecks
from p2pkv.clock import MILLISECOND_NS
from p2pkv.config import Limits
from p2pkv.errors import ClusterMismatch, P2PKVError, ProtocolError, Unreachable
from p2pkv.protocol import wire
from p2pkv.protocol.node_limits import Welcomes
from p2pkv.protocol.requests import (
    CUT_SHORT,
    DECLINED,
    OVERDUE,
    Exchange,
    Found,
    Hedge,
    Lost,
    Nowhere,
    Operation,
    Pause,
    Peer,
    Rediscover,
    Reply,
    Request,
    RequestResult,
)
from p2pkv.protocol.wire import Kind
from p2pkv.types import Member

log = logging.getLogger("p2pkv.client")


ROUTES_PEERS_MAX = 3
"""A refresh queries at most this many members for the ring before it turns to seeds or etcd."""
FAILURES_MAX = 8
"""The cap on a node's count of consecutive failures. Nodes at the cap are queried for the ring in
round-robin order."""

NOBODY: Mapping[Peer, bool] = {}

ABSENT, THERE, ASK, NOT_IN_MEMORY = range(4)
"""The results of a shared-index lookup: the key is absent, is present, or needs a request to its
node. ``Reads.blocks`` also reports if only the node's disk can have it."""


def reason_of(response: RequestResult) -> str:
    """Returns why a request has to be retried.

    Raises P2PKVError if that would change nothing.
    """
    if isinstance(response, Lost):
        return DEADLINE if response.deadline else response.reason
    if response.body.fault not in PASSING_FAULTS:
        raise refusal(response.body, "the request")
    return str(response.body.message)


def _table_in(response: RequestResult) -> wire.Table | None:
    return response.body if isinstance(response, Reply) and response.kind == Kind.TABLE else None


# --- the ring, as the client knows it


class Location(NamedTuple):
    """Where a key is stored, as far as the client knows."""

    member: Member
    bucket: int
    generation: int
    """The bucket's generation, which rises when the bucket starts again empty."""


class RoutingTable:
    """One revision of the ring: the primary and the backups of each bucket."""

    __slots__ = (
        "backups",
        "bucket_count",
        "cluster_id",
        "endpoints",
        "generations",
        "members",
        "owners",
        "revision",
    )

    def __init__(self, body: wire.Table, trusted: bool = False) -> None:
        if not trusted:
            self._check(body)
        self.cluster_id = body.cluster_id
        self.revision = body.revision
        self.bucket_count = body.bucket_count
        self.members = body.members
        self.endpoints = dict(zip(body.members, body.endpoints, strict=True))
        self.owners = body.owners
        self.generations = body.generations
        self.backups = body.backups
        """Each bucket's backups in sync, as indices into ``members``.

        Empty if no bucket has any.
        """

    @staticmethod
    def _check(body: wire.Table) -> None:
        if len(body.owners) != body.bucket_count or len(body.generations) != body.bucket_count:
            raise ProtocolError(f"a table of {len(body.owners)} for {body.bucket_count} buckets")
        if body.bucket_count & (body.bucket_count - 1) or not body.bucket_count:
            raise ProtocolError(f"bucket_count {body.bucket_count} is not a power of two")
        if len(body.members) != len(body.endpoints):
            raise ProtocolError("members and endpoints differ in number")
        if any(not -1 <= i < len(body.members) for i in body.owners):
            raise ProtocolError("a bucket's primary is not in the table")
        if len(body.backups) not in (0, body.bucket_count):
            raise ProtocolError(f"backups of {len(body.backups)} of {body.bucket_count} buckets")
        if any(not 0 <= i < len(body.members) for backups in body.backups for i in backups):
            raise ProtocolError("a bucket's backup is not in the table")

    def owner(self, bucket: int) -> Member | None:
        index = self.owners[bucket]
        return self.members[index] if index >= 0 else None

    def locate(self, buckets: Sequence[int]) -> list[Location | None]:
        """Returns the location of each bucket, or None for one without a primary."""
        return [
            Location(owner, bucket, self.generations[bucket])
            if (owner := self.owner(bucket)) is not None
            else None
            for bucket in buckets
        ]

    def reachable(self) -> list[Member]:
        return [m for m in self.members if self.endpoints[m]]

    def read_wait(self, any_copy: bool) -> tuple[int, int]:
        """Returns ``read_wait_ns`` for this ring."""
        return read_wait_ns(backups=bool(self.backups), any_copy=any_copy)

    def split(self, buckets: Sequence[int], items: Sequence[int]) -> dict[int, list[int]]:
        """Groups the items by the index of their bucket's primary.

        Those without one are under -1.
        """
        owners = self.owners
        if len(items) == 1:
            return {owners[buckets[items[0]]]: [items[0]]}
        if len(items) == len(buckets):  # For a whole batch, the loop can stay in C.
            of_all = set(map(owners.__getitem__, buckets))
        else:
            of_all = {owners[buckets[item]] for item in items}
        if len(of_all) == 1:
            return {of_all.pop(): list(items)}
        groups: dict[int, list[int]] = {}
        for item in items:
            owner = owners[buckets[item]]
            group = groups.get(owner)
            if group is None:
                groups[owner] = [item]
            else:
                group.append(item)
        return groups

    def split_around(
        self,
        buckets: Sequence[int],
        items: Sequence[int],
        lost: Container[Peer],
        late: Container[Peer],
        fit: Container[Peer],
        declined: Mapping[int, Container[Peer]],
    ) -> dict[int, list[int]]:
        """Groups the items by the replica that ``which_copies`` chooses for each.

        A backup that has already ``declined`` a key is skipped if the key has another responsive
        backup.
        """

        def backups(item: int) -> Sequence[int]:
            known = self.backups[buckets[item]]
            if item not in declined:
                return known
            left = [n for n in known if self.members[n] not in declined[item]]
            return left if any(self.members[n] not in lost for n in left) else known

        copies = [(self.owners[buckets[i]], *backups(i)) for i in items]
        nodes = {node for some in copies for node in some if node >= 0}
        among = ({n for n in nodes if self.members[n] in peers} for peers in (lost, late, fit))
        groups: dict[int, list[int]] = {}
        for item, node in zip(items, which_copies(copies, *among), strict=True):
            groups.setdefault(node, []).append(item)
        return groups


class ValuePlace(NamedTuple):
    """Where a value is stored in the memory of a node."""

    memory: Any
    """The mapping of a node on this host, or the route to another."""
    offset: int
    size: int
    version: int
    """The copied bytes are the value only if it still has this version after the copy."""


Known = tuple[list[Any], Sequence[int]]
"""A result for each key, and the indices of the keys whose nodes must still be queried.

A result is None if the key is absent or not known. The indices ascend.
"""


def unknown(keys: int) -> Known:
    """Returns a ``Known`` in which every key must be requested from its node."""
    return [None] * keys, range(keys)


def known_flags(there: bytes) -> tuple[list[Any], list[int]]:
    """Turns one ABSENT, THERE or ASK for each key into a ``Known`` of booleans."""
    if ASK not in there:
        return memoryview(there).cast("?").tolist(), []
    flags = [None if flag == ASK else flag == THERE for flag in there]
    return flags, [i for i, flag in enumerate(flags) if flag is None]


class Reads(Protocol):
    """Reads the keys of nodes on this host from their shared index, without a message."""

    def in_memory(self, keys: list[bytes]) -> list[bool]:
        """Returns whether each key is in a local index, without affecting lookup metrics or
        eviction order."""

    def blocks(
        self, spans: Sequence[tuple[Sequence[bytes], Sequence[bytes]]], marks: bool
    ) -> bytes:
        """Returns the state of KV blocks, given as (key prefixes, block hashes)."""

    def places(self, keys: list[bytes]) -> list[ValuePlace | None]:
        """Returns where each value is stored, or None for a key whose node must be queried."""

    def place_rows(self, keys: list[bytes]) -> tuple[list[Any], bytes]:
        """Works like ``places``, and returns the nodes' memories and a row for each key."""

    def copy(self, keys: list[bytes], targets: list[Any], pools: Any, threads: int) -> list[Any]:
        """Copies local values into targets. Returns each size, or None for a value that was not
        copied."""

    def memories(self) -> list[Any]:
        """Returns the memory of each node whose index is mapped."""

    def memory_of(self, peer: Peer) -> Any:
        """Returns the mapped memory of a node on this host, or None for any other node."""


class Router:
    """Keeps the newest ring that a client has seen, and what it knows of the nodes' health."""

    def __init__(self, near: NearCache | None = None) -> None:
        self.tenant = b""
        """The prefix of the client's keys, which its driver reads from a tenant's key file."""
        self.hot = HotKeys()
        self.memory = RegisteredMemory()
        """The pools in which the client's calls may name memory by address."""
        self.near = near
        self.hedging = Hedging()
        self.neighbourhood = Neighbourhood()
        self.ring_checks = RingChecks()
        self.revision_seen = 0
        """The highest revision of the ring that any response has carried."""
        self.published: Reads | None = None
        """The shared indexes of the nodes on this host, if the client maps any."""
        self.routes: WeakValueDictionary[Peer, Any] = WeakValueDictionary()
        """The most recent RDMA route to each node, whether or not it is up."""
        self.encrypted: frozenset[Peer] = frozenset()
        """The nodes whose values last travelled over an encrypted TCP connection."""
        self.table: RoutingTable | None = None
        self.known_nodes: Sequence[str] = ()
        """Endpoints that are queried for the first ring before discovery. They may be stale."""
        self.silent: frozenset[Peer] = frozenset()
        """The nodes that failed to respond to a request since the last ring refresh.

        While the set is not empty, the cached ring may be stale.
        """
        self.failing_nodes = FailingNodes()
        self.failures: dict[str, tuple[int, int]] = {}
        """Each endpoint's number of consecutive failures, and the time of the last one. Unlike
        ``failing_nodes``, these entries do not expire, so ring refreshes try a briefly slow node
        before a host that is down."""
        self.heard: Peer | None = None
        """A node that has responded since another node started failing. Ring refreshes prefer it,
        because it is known to be alive."""
        self.usual = LatencyEstimate()
        self._report_due_ns = 0
        self.welcomes = Welcomes()
        self.nowhere: Nowhere | None = None
        """Why the last refresh got no ring, or None if it got one."""
        self.warned = False
        """True once the log says that the client is waiting for its cluster."""

    def welcomed(self, welcome: wire.Welcome) -> None:
        """Takes a node's WELCOME. Drivers call it when a session has begun."""
        self.welcomes.add(welcome, self.table.endpoints if self.table else ())

    def note_connection(self, to: Peer, is_encrypted: bool) -> None:
        """Takes a new data connection. Nodes that have left the ring are forgotten."""
        if is_encrypted != (to in self.encrypted) and self.table is not None:
            known = self.encrypted | {to} if is_encrypted else self.encrypted - {to}
            self.encrypted = known.intersection(self.table.endpoints)

    def hear(self, revision: int) -> None:
        if revision > self.revision_seen:
            self.revision_seen = revision

    def is_local(self, member: Peer) -> bool:
        """Returns True if the member is known to be on this host."""
        return bool(self.published and self.published.memory_of(member))

    def route_if_up(self, member: Member) -> Any:
        """Returns the RDMA route to a member if that is up, and otherwise None."""
        route = self.routes.get(member)
        return route if route is not None and route.up else None

    def absence(self, peer: Peer, now: int) -> NodeFailure | None:
        """Returns the recent failures of a peer, or None if it responded when it was last
        queried."""
        return self.failing_nodes.of(self.endpoint(peer) or "", now)

    def resting(self, now: int) -> list[Member]:
        """Returns the members that failed so recently that their backups should be queried
        first."""
        members = self.table.members if self.table else ()
        return [m for m in members if (failure := self.absence(m, now)) and failure.rests(now)]

    def take_unreached(self, now: int) -> list[Member]:
        """Returns the members to report as unreachable: those to which connections have failed for
        at least FAILOVER_NS. Reports are limited to one per REPORT_INTERVAL_NS.

        A tenant's client reports none, since nodes would count that as a forbidden request.
        """
        if self.tenant or not self.failing_nodes or self.table is None or now < self._report_due_ns:
            return []
        members = [
            m for m in self.table.members if (a := self.absence(m, now)) and a.outlasts(0, now)
        ]
        if members:
            self._report_due_ns = now + REPORT_INTERVAL_NS
        return members

    def note(self, peer: Peer, response: RequestResult, began: int, now: int) -> None:
        """Records the response or the timeout of a request that was sent at ``began``."""
        endpoint = self.endpoint(peer)
        if isinstance(response, Reply):
            self.failing_nodes.pop(endpoint or "", None)
            self.failures.pop(endpoint or "", None)
            self.heard = peer if self.failing_nodes else None
        else:
            self.silent = self.silent.union((peer,))
            if endpoint not in self.failing_nodes:
                self.heard = None
            if endpoint is not None:
                self.failing_nodes.note(endpoint, response.reason, response.unconnected, began, now)
                times, _ = self.failures.get(endpoint, (0, 0))
                self.failures[endpoint] = min(times + 1, FAILURES_MAX), now
        self.failing_nodes.prune(now)

    def moved(self, peer: Peer, endpoint: str) -> bool:
        """Returns True if the peer has another endpoint now, as after a cluster was recreated."""
        return self.endpoint(peer) not in (endpoint, None)

    def endpoint(self, peer: Peer) -> str | None:
        """Returns the peer's endpoint, or None if it is not known."""
        if isinstance(peer, str):
            return peer
        endpoints = self.table.endpoints.get(peer) if self.table else None
        return endpoints[0] if endpoints else None

    def install(self, body: wire.Table, trusted: bool = False) -> bool:
        """Installs a table that is newer than the present one, or of another cluster.

        Returns True if it did. Raises ProtocolError for a malformed table, unless it is
        ``trusted``.
        """
        table, old = RoutingTable(body, trusted), self.table
        if old and old.cluster_id == table.cluster_id and old.revision >= table.revision:
            return False
        if old and old.cluster_id != table.cluster_id:
            log.warning(
                "the cluster was recreated; the previous cluster's values are no longer available"
            )
            self.revision_seen = 0
        self.table = table
        if self.failures:
            for gone in set(self.failures).difference(
                *table.endpoints.values(), [*self.failing_nodes]
            ):
                self.failures.pop(gone, None)
        return True


class CallContext:
    """Gives one call its ring, clock, deadline and random number generator.

    ``waits`` is True if the caller set the timeout explicitly. Discovery then continues until the
    deadline, instead of failing early when no cluster is found.
    """

    __slots__ = (
        "_is_delayed",
        "_is_limited",
        "_limits",
        "attempt",
        "began",
        "brief",
        "bucket_count",
        "clock",
        "deadline",
        "mismatch",
        "random",
        "reads",
        "riders",
        "router",
        "silence_ns",
        "waits",
    )

    def __init__(
        self,
        router: Router,
        clock: Callable[[], int],
        timeout_ns: int,
        random: Random,
        limits: Limits,
        waits: bool,
        reads: CacheReads = CacheReads(),  # noqa: B008
    ) -> None:
        self.router = router
        self.reads = reads
        self.clock = clock
        self.began = clock()
        self.deadline = self.began + timeout_ns
        self.random = random
        self.waits = waits
        self._limits = limits
        self._is_limited = self._is_delayed = False
        self.attempt = 0
        self.silence_ns = WAIT_FIRST_NS
        self.brief: int | None = None
        """A shorter inactivity timeout, for the next exchange only. It is 0 once it was used."""
        self.bucket_count = 0
        """The bucket count of the ring by which the operation has assigned its keys to buckets."""
        self.riders: dict[Request, RequestResult | None] = {}
        """Piggybacked requests and their responses. Each is sent once, with the first exchange that
        contacts its peer."""
        self.mismatch = ""
        """The error from a node that rejected a ring request because the cluster name or key
        differs."""

    @property
    def limits(self) -> Limits:
        """Returns the limits on messages: the client's own, or lower ones of the nodes."""
        return self.router.welcomes.within(self._limits)

    def gave_up(self, reason: str, what: str) -> P2PKVError:
        """Returns the error of ``outcomes.gave_up``, extended by why no ring could be had."""
        error, nowhere = gave_up(reason, what), self.router.nowhere
        return error if nowhere is None else type(error)(f"{error}; {nowhere.why}")

    def hurry(self, any_copy: bool) -> None:
        """Shortens a read's inactivity timeout, because a backup can serve the read either
        immediately (``any_copy``) or after a failover."""
        if self.router.table is None:
            return
        wait_ns, part = self.router.table.read_wait(any_copy)
        self.silence_ns = min(self.silence_ns, wait_ns)
        if part > 1:
            left = max(0, self.deadline - self.clock())
            self.silence_ns = min(self.silence_ns, left // part)

    def be_brief(self) -> None:
        """Limits the first attempt's inactivity timeout to a small multiple of the normal read
        latency, since a backup can serve the read."""
        table = self.router.table
        if self.brief is None and table is not None and table.backups:
            self.brief = self.router.usual.overdue_ns(self.silence_ns)

    def cut_off(self, peer: Peer | None) -> NodeFailure | None:
        """Returns the peer's failure record if the peer is *cut off*, and otherwise None.

        A peer is cut off if it is still in the ring, but connections to it have failed for longer
        than both this call's timeout and FAILOVER_NS. Calls fail fast instead of waiting for such a
        peer.
        """
        router, now = self.router, self.clock()
        failure = None if peer is None or router.nowhere else router.absence(peer, now)
        return failure if failure and failure.outlasts(self.deadline - self.began, now) else None

    def confirm_cut_off(self, peers: Iterable[Peer | None]) -> Operation[None]:
        """Pings the peers that seem cut off, so that a call does not fail fast on a peer that has
        recovered."""
        pings = [Request(p, Kind.PING, wire.Empty()) for p in peers if p and self.cut_off(p)]
        if not pings or self.expired():
            return
        began = self.clock()
        responses = yield Exchange(pings, min(self.deadline, began + WAIT_CUT_OFF_NS))
        for ping, response in zip(pings, responses, strict=True):
            # Such a short attempt does not prove the peer unavailable, and must not postpone the
            # next full attempt.
            if not (isinstance(response, Lost) and response.unconnected):
                self.router.note(ping.to, response, began, self.clock())

    def try_again(self, owner: Member | None, answered: bool, what: str) -> Operation[None]:
        """Pauses and refreshes the ring. Raises Unreachable if it still names a cut-off primary."""
        yield from self.backoff()
        newer = yield from self.refresh(NOBODY if owner is None else {owner: answered})
        yield from self.confirm_cut_off([owner])
        if not newer and (failure := self.cut_off(owner)):
            raise out_of_reach(str(owner), failure.reason, what)

    def count_from(self, began: int) -> None:
        """Restarts the call's timeout at ``began``."""
        self.began, self.deadline = began, self.deadline + began - self.began

    def expired(self) -> bool:
        return self.clock() >= self.deadline

    def exchange(
        self, requests: Sequence[Request], hedge: Hedge | None = None
    ) -> Operation[list[RequestResult]]:
        """Sends all requests concurrently, and returns their responses.

        An unresponsive peer's response is a Lost.
        """
        skipped = self._peers_to_skip(requests) if self.router.failing_nodes else None
        to_send = [r for r in requests if r.to not in skipped] if skipped else requests
        began = self.clock()
        silence_ns = self.brief or self.silence_ns
        if failover := bool(self.router.failing_nodes) and self._await_failover(to_send, began):
            silence_ns = min(silence_ns, WAIT_IN_FAILOVER_NS)
        exchange = Exchange(
            to_send, self.deadline, hedge, silence_ns, self.reads.hits_only, self._is_delayed
        )
        responses = (
            (yield from self._with_piggybacked(exchange)) if self.riders else (yield exchange)
        )
        self._note(to_send, responses, began, cut_short=failover)
        if not skipped:
            return responses
        got = iter(responses)
        return [skipped[r.to] if r.to in skipped else next(got) for r in requests]

    def _with_piggybacked(self, exchange: Exchange) -> Operation[list[RequestResult]]:
        to_send = exchange.requests
        peers = {request.to for request in to_send}
        piggybacked = [
            r for r, response in self.riders.items() if response is None and r.to in peers
        ]
        responses: list[RequestResult] = yield replace(
            exchange, requests=[*to_send, *piggybacked], hedge=None
        )
        self.riders.update(zip(piggybacked, responses[len(to_send) :], strict=True))
        return responses[: len(to_send)]

    def ask(self, request: Request) -> Operation[RequestResult]:
        """Sends one request as ``exchange`` does, and returns its response."""
        return (yield from self.exchange((request,)))[0]

    def _await_failover(self, requests: Sequence[Request], now: int) -> bool:
        """Returns True if every request goes to a node that a failover may be about to replace."""
        table = self.router.table
        failing_nodes = (self.router.absence(request.to, now) for request in requests)
        return bool(table and table.backups) and all(
            a and a.awaits_failover(now) for a in failing_nodes
        )

    def _peers_to_skip(self, requests: Sequence[Request]) -> dict[Peer, Lost]:
        """Returns an immediate failure for each cut-off peer that is still in its backoff period.
        Requests to those peers are not sent."""
        skipped = {}
        for request in requests:
            failure = self.cut_off(request.to)
            if failure and failure.rests(self.clock()) and not request.begun:
                skipped[request.to] = Lost(failure.reason, unconnected=True)
        return skipped

    def _note(
        self,
        requests: Sequence[Request],
        responses: Sequence[RequestResult],
        began: int,
        cut_short: bool = False,
    ) -> None:
        lost = False
        for response in responses:
            if isinstance(response, Lost):
                lost |= response is not OVERDUE
            else:
                self.router.hear(response.revision)
        if lost or self.router.failing_nodes or self.router.failures:
            now = self.clock()
            for peer, response in {
                r.to: a for r, a in zip(requests, responses, strict=True)
            }.items():
                if not (response is OVERDUE or response is DECLINED or response is CUT_SHORT):
                    self.router.note(peer, response, began, now)
        if lost and not (self.is_brief or cut_short):
            self.silence_ns *= 2
        if self.brief is not None:
            self.brief = 0
            if not lost:
                self.router.usual.note(began, self.clock())

    @property
    def is_brief(self) -> bool:
        """Returns True if the next exchange has less time than a primary usually gets."""
        return 0 < (self.brief or 0) < self.silence_ns

    def backoff(self) -> Operation[None]:
        """Pauses before the next attempt, but never beyond the deadline."""
        wait, left = backoff_ns(self.attempt, self.random), self.deadline - self.clock()
        if left - wait < min(wait, ATTEMPT_MIN_NS):
            wait = left
        self.attempt += 1
        if wait > 0:
            yield Pause(wait)

    def table(self) -> Operation[RoutingTable]:
        """Returns the ring, and fetches it first if need be.

        Raises Unreachable, ClusterMismatch.
        """
        if self.router.silent and self.router.table is not None:
            yield from self.refresh(dict.fromkeys(self.router.silent, False))
            # If the rest of the limit is too short, every later read would refresh and miss again.
            self._is_delayed = self._is_limited
        while self.router.table is None:
            yield from self.refresh()
            if self.router.table is None:
                self._may_search_on()
                yield from self.backoff()
        return self.router.table

    def limit(self, limit_ms: int) -> Operation[bool]:
        """Applies a read's ``within`` as its deadline. Returns False if the timeout is shorter.

        A client without a ring first searches for it once, since a short limit could cut off every
        attempt at that. The limit counts from the end of a successful search.
        """
        router, limit_ns = self.router, limit_ms * MILLISECOND_NS
        if limit_ns > self.deadline - self.began:
            return False
        if router.table is None:
            yield from self.refresh()
            self.began = self.clock()
        if router.table is None:
            limit_ns = 0
            if router.nowhere and not (router.warned or self.mismatch):
                router.warned = True
                log.warning("reads miss until the p2pkv cluster is found: %s", router.nowhere.why)
        self.deadline, self._is_limited = self.began + limit_ns, True
        return True

    def _may_search_on(self) -> None:
        """Decides whether discovery continues. Raises ClusterMismatch or Unreachable if not.
        Otherwise, after SEARCH_NS, logs once that the client is waiting for its cluster."""
        if self.mismatch:
            raise ClusterMismatch(self.mismatch)
        router = self.router
        nowhere = router.nowhere or Nowhere(
            "the deadline passed before any node was contacted", passing=True
        )
        searched = self.clock() - self.began >= SEARCH_NS
        if self.expired() or (searched and not (self.waits or nowhere.passing)):
            raise Unreachable(f"cannot fetch the ring from any node: {nowhere.why}")
        if searched and not router.warned:
            router.warned = True
            log.warning("waiting for the p2pkv cluster: %s", nowhere.why)

    def refresh(self, asked: Mapping[Peer, bool] = NOBODY) -> Operation[bool]:
        """Queries nodes for the ring one at a time, and returns True if it got a newer ring.

        ``asked`` has the nodes that just received another request, and whether they responded.
        Nodes that responded come first, since a node that rejected a request knows a newer ring,
        unless it is fenced (``ring_checks``). Unresponsive nodes come last.
        """
        router, table = self.router, self.router.table
        # Never skip the refresh if there are backups, since a failover may provide a new primary at
        # any moment.
        is_current = table and not table.backups and router.revision_seen <= table.revision
        if is_current and router.neighbourhood.ring_can_wait(asked, self.clock()):
            router.silent = router.silent.difference(asked)
            return False
        peers = self.best_first(table.reachable() if table else (), asked)
        failed = yield from self._request_routes(peers[:ROUTES_PEERS_MAX])
        if table is None and router.known_nodes:
            failed = yield from self._query_known_nodes()
        if failed is not None and not self.expired():
            yield from self._search()
        elif failed is None and router.table is table:
            router.neighbourhood.note_same_ring((p for p in asked if not asked[p]), self.clock())
        return router.table is not table

    def _query_known_nodes(self) -> Operation[list[Nowhere] | None]:
        """Queries ``known_nodes`` for the ring, but leaves time for discovery if they hang."""
        until, peers = self.clock() + ROUTES_TIMEOUT_NS, self.best_first(self.router.known_nodes)
        failed = yield from self._request_routes(p for p in peers if self.clock() < until)
        self.mismatch = ""  # Another cluster may have taken over a stale address.
        self.router.nowhere = self.router.nowhere or next(iter(failed or ()), None)
        return failed

    def best_first(self, among: Iterable[Peer], asked: Mapping[Peer, bool] = NOBODY) -> list[Peer]:
        """Returns the peers in order of preference, for a query that any node can serve."""
        peers, followed = list(among), self.router.neighbourhood.followed
        self.random.shuffle(peers)
        peers.sort(key=lambda peer: (peer != self.router.heard, peer not in followed))
        peers.sort(key=lambda peer: -asked[peer] if peer in asked else -0.5)
        peers.sort(key=self._failures)
        return peers

    def newest_table(self) -> Operation[RoutingTable]:
        """Works like ``table``, but fetches the ring even if nothing suggests a change."""
        had_ring = self.router.table is not None
        yield from self.table()
        # A new client must not spend its time on querying unavailable nodes for the ring.
        if had_ring:
            yield from self.refresh()
        return (yield from self.table())

    def _failures(self, peer: Peer) -> tuple[int, int]:
        return self.router.failures.get(self.router.endpoint(peer) or "", (0, 0))

    def _search(self) -> Operation[None]:
        """Queries the seeds, or the nodes that etcd lists, for the ring. Records why if that
        fails."""
        began, until = self.clock(), self.deadline
        if self.router.table is None and began < self.began + SEARCH_NS:
            until = min(until, self.began + SEARCH_NS)
        try:
            found: Found = yield Rediscover(until)
        except P2PKVError as e:
            # Nothing is in flight yet, so the caller can be given the real cause.
            if self.router.table is None:
                raise
            found = Nowhere(str(e))
        if not isinstance(found, Nowhere):
            found = list(found)  # Other calls may share the list.
            self.random.shuffle(found)
            found.sort(key=self._failures)
            failed = yield from self._request_routes(found)
            if not failed:
                return
            reasons = "; ".join(sorted(one.why for one in failed)[:ROUTES_PEERS_MAX])
            found = Nowhere(reasons, any(one.passing for one in failed))
        cut_short = until - began < ROUTES_TIMEOUT_NS and 2 * self.clock() > began + until
        if self.router.nowhere is None or not (found.passing and cut_short):
            self.router.nowhere = found  # A search that had no time must not hide a known cause.

    def _request_routes(self, peers: Iterable[Peer]) -> Operation[list[Nowhere] | None]:
        """Returns None as soon as a peer returns the ring, or else the failure of each queried
        peer."""
        failed: list[Nowhere] = []
        for peer in peers:
            if self.expired():
                break
            response = yield from self._routes_of(peer)
            failure = self._take_routes(peer, response)
            if failure is None:
                yield from self._report_unreached(peer)
                if (body := _table_in(response)) and body.is_unsure and self.may_check_ring():
                    yield from self._check_ring(peer)
                return None
            failed.append(failure)
        return failed

    def may_check_ring(self) -> bool:
        """Returns True if this call may query other nodes for a newer ring when it finds a fenced
        node.

        ``hits_only`` reads leave that check to the adapter's background threads, so that a hit
        never waits for a dead node.
        """
        return not self.reads.hits_only and self.clock() >= self.router.ring_checks.due_ns

    def _check_ring(self, fenced: Peer) -> Operation[None]:
        """Queries a few more nodes for the ring, until one is not fenced.

        Nodes are addressed by endpoint, because a restarted node has a new member id.
        """
        router, checks, table = self.router, self.router.ring_checks, self.router.table
        assert table is not None
        until = checks.begin(self.began, self.clock(), self.deadline)
        checks.pass_over(router.endpoint(fenced) or "")
        endpoints = list(filter(None, map(router.endpoint, self.best_first(table.reachable()))))
        for _ in range(ROUTES_PEERS_MAX):
            if self.clock() >= until:
                return
            if endpoint := checks.next_of(endpoints):
                if not (yield from self._confirms_ring(endpoint, table, until)):
                    checks.pass_over(endpoint)
                    continue
                if router.table is not table:
                    checks.end_turn()
                return
            if checks.found is not None:
                checks.end_turn()
                return
            checks.found = ()
            with suppress(P2PKVError):
                found: Found = yield Rediscover(until)
                checks.found = () if isinstance(found, Nowhere) else tuple(found)

    def _confirms_ring(self, endpoint: str, table: RoutingTable, until: int) -> Operation[bool]:
        """Fetches the ring from ``endpoint``, and installs it if it is newer. Returns False if that
        node is fenced or the request fails.

        A failure of such a short attempt does not prove the node unavailable, and is not recorded.
        """
        for revision in table.revision, 0:
            request = Request(endpoint, Kind.ROUTES, wire.Routes(revision))
            responses: list[RequestResult] = yield Exchange((request,), until)
            if (body := _table_in(responses[0])) is None or body.is_unsure:
                return False
            if body.members or body.cluster_id == table.cluster_id:
                break  # Otherwise the cluster was recreated, and its revisions are below ours.
        return self._take_routes(endpoint, responses[0]) is None

    def _report_unreached(self, to: Peer) -> Operation[None]:
        """Reports to a node which members this client cannot connect to, since those members cannot
        detect it themselves.

        The call continues regardless of the report's outcome.
        """
        now, endpoint = self.clock(), self.router.endpoint(to)
        if endpoint and not self.expired() and (members := self.router.take_unreached(now)):
            reports = [Request(endpoint, Kind.UNREACHED, wire.Unreached(m)) for m in members]
            yield Exchange(reports, now + min(REPORT_TIMEOUT_NS, (self.deadline - now) // 2))

    def _routes_of(self, peer: Peer, whole: bool = False) -> Operation[RequestResult]:
        table = None if whole else self.router.table
        request = Request(peer, Kind.ROUTES, wire.Routes(table.revision if table else 0))
        began = self.clock()
        responses: list[RequestResult] = yield Exchange(
            (request,), self.deadline, None, ROUTES_TIMEOUT_NS
        )
        response = responses[0]
        self.router.note(peer, response, began, self.clock())
        if table and isinstance(response, Reply) and response.kind == Kind.TABLE:
            anew = response.body.cluster_id != table.cluster_id
            if anew and not response.body.members:  # The new cluster's revisions are below ours.
                return (yield from self._routes_of(peer, whole=True))
        return response

    def _take_routes(self, peer: Peer, response: RequestResult) -> Nowhere | None:
        if isinstance(response, Lost):
            named = str(peer) in response.reason
            why = response.reason if named else f"{peer}: {response.reason}"
            return Nowhere(why, passing=response.deadline or response.stands_still)
        if response.kind == Kind.ERROR:
            why = f"{peer}: {response.body.message}"
            if wire.is_about_key(response.body):
                self.mismatch = why
            elif response.body.fault == wire.Fault.CLUSTER:
                self.mismatch = f"{why}: check the cluster and seeds settings"
            return Nowhere(why, passing=response.body.fault in PASSING_FAULTS)
        if response.kind != Kind.TABLE:
            return Nowhere(f"{peer}: a response of kind {response.kind} instead of the ring")
        try:
            if response.body.members:
                self.router.install(response.body)
        except ProtocolError as e:
            return Nowhere(f"{peer}: {e}")
        if self.router.table is None:
            return Nowhere(f"{peer} knows of no members yet", passing=True)
        self.router.silent, self.router.nowhere = frozenset(), None
        return None
