"""The client's view: which node owns a key, and how to ask it. Pure."""

from __future__ import annotations

import logging
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from random import Random
from typing import Any, NamedTuple, Protocol

from msgspec.structs import replace

from p2pkv.config import Limits
from p2pkv.errors import ClusterMismatch, P2PKVError, ProtocolError, Unreachable
from p2pkv.operations.backoff import (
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
from p2pkv.operations.hedging import Hedging, which_copies
from p2pkv.operations.hot_keys import HotKeys
from p2pkv.operations.near_cache import NearCache
from p2pkv.operations.node_health import Absence, Absences, Usual
from p2pkv.operations.outcomes import DEADLINE, PASSING_FAULTS, gave_up, out_of_reach, refusal
from p2pkv.protocol import wire
from p2pkv.protocol.node_limits import Welcomes
from p2pkv.protocol.requests import (
    OVERDUE,
    Answer,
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
)
from p2pkv.protocol.wire import Kind
from p2pkv.types import Member

log = logging.getLogger("p2pkv.client")


ROUTES_PEERS_MAX = 3
"""Members that are asked for the ring before the seeds, or etcd, are."""

NOBODY: Mapping[Peer, bool] = {}

ABSENT, THERE, ASK = range(3)
"""Whether a key is there, as far as it is known without asking; see ``Reads.exists``."""


def reason_of(answer: Answer) -> str:
    """Why a request has to be sent again. Raises P2PKVError if that would change nothing."""
    if isinstance(answer, Lost):
        return DEADLINE if answer.deadline else answer.reason
    if answer.body.fault not in PASSING_FAULTS:
        raise refusal(answer.body, "the request")
    return str(answer.body.message)


# --- the ring, as the client knows it


class Location(NamedTuple):
    """Where a key lies, as far as the client knows."""

    member: Member
    bucket: int
    generation: int
    """Rises when the bucket is started anew, empty."""


class RoutingTable:
    """One state of the ring."""

    __slots__ = ("backups", "bucket_count", "endpoints", "fingerprint", "generations", "members",
                 "owners", "revision")  # fmt: skip

    def __init__(self, body: wire.Table, trusted: bool = False) -> None:
        if not trusted:
            self._check(body)
        self.fingerprint = body.fingerprint
        self.revision = body.revision
        self.bucket_count = body.bucket_count
        self.members = body.members
        self.endpoints = dict(zip(body.members, body.endpoints, strict=True))
        self.owners = body.owners
        self.generations = body.generations
        self.backups = body.backups
        """By bucket the other members in sync, as indices; empty if no bucket has any."""

    @staticmethod
    def _check(body: wire.Table) -> None:
        if len(body.owners) != body.bucket_count or len(body.generations) != body.bucket_count:
            raise ProtocolError(f"a table of {len(body.owners)} for {body.bucket_count} buckets")
        if body.bucket_count & (body.bucket_count - 1) or not body.bucket_count:
            raise ProtocolError(f"bucket_count {body.bucket_count} is not a power of two")
        if len(body.members) != len(body.endpoints):
            raise ProtocolError("members and endpoints differ in number")
        if any(not -1 <= i < len(body.members) for i in body.owners):
            raise ProtocolError("a bucket's owner is not in the table")
        if len(body.backups) not in (0, body.bucket_count):
            raise ProtocolError(f"backups of {len(body.backups)} of {body.bucket_count} buckets")
        if any(not 0 <= i < len(body.members) for backups in body.backups for i in backups):
            raise ProtocolError("a bucket's backup is not in the table")

    def owner(self, bucket: int) -> Member | None:
        index = self.owners[bucket]
        return self.members[index] if index >= 0 else None

    def locate(self, buckets: Sequence[int]) -> list[Location | None]:
        """The place of each bucket; None where it has no owner."""
        return [
            Location(owner, bucket, self.generations[bucket])
            if (owner := self.owner(bucket)) is not None
            else None
            for bucket in buckets
        ]

    def reachable(self) -> list[Member]:
        return [m for m in self.members if self.endpoints[m]]

    def patience(self, any_copy: bool) -> tuple[int, int]:
        """``read_wait_ns`` in this ring."""
        return read_wait_ns(backups=bool(self.backups), any_copy=any_copy)

    def split(self, buckets: Sequence[int], items: Sequence[int]) -> dict[int, list[int]]:
        """Items by index of their bucket's owner; -1: no owner."""
        owners = self.owners
        if len(items) == 1:
            return {owners[buckets[items[0]]]: [items[0]]}
        if len(items) == len(buckets):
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
        """As ``split``, by ``which_copies``. Backups that have ``declined`` an item are passed
        over while it has another."""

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
    """Where a value lies in the memory of a node on this host."""

    memory: Any
    offset: int
    size: int
    version: int
    """The value's bytes are those that were copied if it is of this version still afterwards."""


Known = tuple[list[Any], Sequence[int]]
"""What is known of some keys without asking: a result for each, None if it is not there or not
known, and the numbers of those whose owners are to be asked, in order."""


def unknown(keys: int) -> Known:
    """All are to be asked for."""
    return [None] * keys, range(keys)


def known_flags(there: bytes) -> tuple[list[Any], list[int]]:
    """Whether each key is there, by its ABSENT, THERE or ASK; and the numbers of the last."""
    if ASK not in there:
        return memoryview(there).cast("?").tolist(), []
    flags = [None if flag == ASK else flag == THERE for flag in there]
    return flags, [i for i, flag in enumerate(flags) if flag is None]


class Reads(Protocol):
    """What can be told without asking owners: of keys of nodes on this host."""

    def exists(self, keys: list[Any]) -> bytes:
        """For each key, str or bytes, ABSENT, THERE or ASK. Empty: nothing is known."""

    def get(self, keys: list[bytes]) -> Known:
        """The values."""

    def get_into(self, keys: list[Any], targets: list[Any]) -> Known:
        """The size of each value that is now in its target."""

    def places(self, keys: list[bytes]) -> list[ValuePlace | None]:
        """Where the values lie; None: ask."""

    def memory_of(self, peer: Peer) -> Any:
        """The memory of this node, where it is on this host; else None."""


class Router:
    """The newest table that was seen. Shared by all operations of a client."""

    def __init__(self, near: NearCache | None = None, me: Member | None = None) -> None:
        self._me = me
        self.hot = HotKeys()
        self.near = near
        self.hedging = Hedging()
        self.revision_heard = 0
        """The highest of the ring that an answer has carried."""
        self.published: Reads | None = None
        """What can be read without asking."""
        self.table: RoutingTable | None = None
        self.silent: frozenset[Peer] = frozenset()
        """Those that did not answer, since others were asked for the ring: it may have changed
        without anybody who could have said so."""
        self.absences = Absences()
        self.heard: Peer | None = None
        """Who has answered since somebody went missing: others may be out of reach as well."""
        self.usual = Usual()
        self._report_due_ns = 0
        self.welcomes = Welcomes()
        self.nowhere: Nowhere | None = None
        """Why nobody gave the ring, if nobody did when it was last asked for."""
        self.warned = False
        """Whether the log has been told that the cluster is waited for."""

    def welcomed(self, welcome: wire.Welcome) -> None:
        """For drivers: a session has begun."""
        self.welcomes.add(welcome, self.table.endpoints if self.table else ())

    def hear(self, revision: int) -> None:
        if revision > self.revision_heard:
            self.revision_heard = revision

    def is_local(self, member: Member) -> bool:
        """Whether it is known to be on this host."""
        return member == self._me or bool(self.published and self.published.memory_of(member))

    def is_able(self, member: Member, ability: str) -> bool:
        """Returns whether a node has announced an ability that all nodes of this version have."""
        welcome = self.welcomes.of.get(member)
        return member == self._me or bool(welcome and welcome.limits.get(ability))

    def absence(self, peer: Peer, now: int) -> Absence | None:
        """What is known of a peer that did not answer when it was last asked."""
        return self.absences.of(self.endpoint(peer) or "", now)

    def resting(self, now: int) -> list[Member]:
        """Members whose copies are better asked first."""
        members = self.table.members if self.table else ()
        return [m for m in members if (absence := self.absence(m, now)) and absence.rests(now)]

    def take_unreached(self, now: int) -> list[Member]:
        """Members that take no connections for longer than a failover, if a report is due."""
        if not self.absences or self.table is None or now < self._report_due_ns:
            return []
        members = [
            m for m in self.table.members if (a := self.absence(m, now)) and a.outlasts(0, now)
        ]
        if members:
            self._report_due_ns = now + REPORT_INTERVAL_NS
        return members

    def note(self, peer: Peer, answer: Answer, began: int, now: int) -> None:
        """What came of asking a peer."""
        endpoint = self.endpoint(peer)
        if isinstance(answer, Reply):
            self.absences.pop(endpoint or "", None)
            self.heard = peer if self.absences else None
        else:
            self.silent = self.silent.union((peer,))
            if endpoint not in self.absences:
                self.heard = None
            if endpoint is not None:
                self.absences.note(endpoint, answer.reason, answer.unconnected, began, now)
        self.absences.prune(now)

    def moved(self, peer: Peer, endpoint: str) -> bool:
        """Whether a peer is elsewhere now: a cluster that is made anew uses its names again."""
        return self.endpoint(peer) not in (endpoint, None)

    def endpoint(self, peer: Peer) -> str | None:
        """Where a peer is reached, if that is known."""
        if isinstance(peer, str):
            return peer
        endpoints = self.table.endpoints.get(peer) if self.table else None
        return endpoints[0] if endpoints else None

    def install(self, body: wire.Table, trusted: bool = False) -> bool:
        """Take a table unless ours is as new. A new fingerprint is another cluster: always.

        Raises ProtocolError for a table that makes no sense, unless it is ``trusted``.
        """
        table, old = RoutingTable(body, trusted), self.table
        if old and old.fingerprint == table.fingerprint and old.revision >= table.revision:
            return False
        if old and old.fingerprint != table.fingerprint:
            log.warning("the cluster was made anew: what the former one held is gone")
            self.revision_heard = 0
        self.table = table
        return True


class CallContext:
    """What an operation needs: the ring, the time, the deadline, and its chance.

    ``waits``: somebody chose the timeout, so it is used up also where there seems to be no cluster.
    """

    __slots__ = ("_limits", "attempt", "began", "brief", "bucket_count", "clock", "deadline",
                 "mismatch", "patience", "random", "riders", "router", "waits")  # fmt: skip

    def __init__(
        self,
        router: Router,
        clock: Callable[[], int],
        timeout_ns: int,
        random: Random,
        limits: Limits,
        waits: bool,
    ) -> None:
        self.router = router
        self.clock = clock
        self.began = clock()
        self.deadline = self.began + timeout_ns
        self.random = random
        self.waits = waits
        self._limits = limits
        self.attempt = 0
        self.patience = WAIT_FIRST_NS
        self.brief: int | None = None
        """The silence that ends the next exchange alone, if that is shorter; 0 once it has been."""
        self.bucket_count = 0
        """Of the ring by which the operation has put its keys into buckets."""
        self.riders: dict[Request, Answer | None] = {}
        """Each goes along, once, when its peer is asked for something else."""
        self.mismatch = ""
        """What a node of another cluster said when it was asked for the ring."""

    @property
    def limits(self) -> Limits:
        """What may be sent: the client's limits, or lower ones of nodes."""
        return self.router.welcomes.within(self._limits)

    def gave_up(self, reason: str, what: str) -> P2PKVError:
        """As ``outcomes.gave_up``, with what is known of the whole cluster."""
        error, nowhere = gave_up(reason, what), self.router.nowhere
        return error if nowhere is None else type(error)(f"{error}; {nowhere.why}")

    def hurry(self, any_copy: bool) -> None:
        """This one gets less time: somebody else could answer, now (``any_copy``) or soon."""
        if self.router.table is None:
            return
        wait_ns, part = self.router.table.patience(any_copy)
        self.patience = min(self.patience, wait_ns)
        if part > 1:
            left = max(0, self.deadline - self.clock())
            self.patience = min(self.patience, left // part)

    def be_brief(self) -> None:
        """A copy could answer: at first the owner has only the usual time of an answer."""
        table = self.router.table
        if self.brief is None and table is not None and table.backups:
            self.brief = self.router.usual.overdue_ns(self.patience)

    def cut_off(self, peer: Peer | None) -> Absence | None:
        """The absence of a peer that is not waited for: others answer and still count on it, and
        no connection to it has come about for longer than this call would wait."""
        router, now = self.router, self.clock()
        absence = None if peer is None or router.nowhere else router.absence(peer, now)
        return absence if absence and absence.outlasts(self.deadline - self.began, now) else None

    def confirm_cut_off(self, peers: Iterable[Peer | None]) -> Operation[None]:
        """Ping those of them that are cut off: no call is to fail by what is over."""
        pings = [Request(p, Kind.PING, wire.Empty()) for p in peers if p and self.cut_off(p)]
        if not pings or self.expired():
            return
        began = self.clock()
        answers = yield Exchange(pings, min(self.deadline, began + WAIT_CUT_OFF_NS))
        for ping, answer in zip(pings, answers, strict=True):
            # So brief an attempt proves no absence, and must not put the next full one off.
            if not (isinstance(answer, Lost) and answer.unconnected):
                self.router.note(ping.to, answer, began, self.clock())

    def try_again(self, owner: Member | None, answered: bool, what: str) -> Operation[None]:
        """Wait, and look at the ring. Raises Unreachable if it leaves us with one cut off."""
        yield from self.backoff()
        newer = yield from self.refresh(NOBODY if owner is None else {owner: answered})
        yield from self.confirm_cut_off([owner])
        if not newer and (absence := self.cut_off(owner)):
            raise out_of_reach(str(owner), absence.reason, what)

    def count_from(self, began: int) -> None:
        """The call has its time from then on."""
        self.began, self.deadline = began, self.deadline + began - self.began

    def expired(self) -> bool:
        return self.clock() >= self.deadline

    def exchange(
        self, requests: Sequence[Request], hedge: Hedge | None = None
    ) -> Operation[list[Answer]]:
        """Ask all at once. A peer that is silent for a while is given up for this attempt."""
        spared = self._spared(requests) if self.router.absences else None
        asked = [r for r in requests if r.to not in spared] if spared else requests
        began = self.clock()
        silence_ns = self.brief or self.patience
        if failover := bool(self.router.absences) and self._await_failover(asked, began):
            silence_ns = min(silence_ns, WAIT_IN_FAILOVER_NS)
        exchange = Exchange(asked, self.deadline, hedge, silence_ns)
        answers = (yield from self._with_riders(exchange)) if self.riders else (yield exchange)
        self._note(asked, answers, began, cut_short=failover)
        if not spared:
            return answers
        got = iter(answers)
        return [spared[r.to] if r.to in spared else next(got) for r in requests]

    def _with_riders(self, exchange: Exchange) -> Operation[list[Answer]]:
        asked = exchange.requests
        peers = {request.to for request in asked}
        riders = [r for r, answer in self.riders.items() if answer is None and r.to in peers]
        answers: list[Answer] = yield replace(exchange, requests=[*asked, *riders], hedge=None)
        self.riders.update(zip(riders, answers[len(asked) :], strict=True))
        return answers[: len(asked)]

    def ask(self, request: Request) -> Operation[Answer]:
        """Ask one, as ``exchange``."""
        return (yield from self.exchange((request,)))[0]

    def _await_failover(self, requests: Sequence[Request], now: int) -> bool:
        """Whether all go to nodes that copies may replace soon: healthy ones keep their time."""
        table = self.router.table
        absences = (self.router.absence(request.to, now) for request in requests)
        return bool(table and table.backups) and all(a and a.awaits_failover(now) for a in absences)

    def _spared(self, requests: Sequence[Request]) -> dict[Peer, Lost]:
        """Those that are cut off and were tried a moment ago, with what came of that."""
        return {
            request.to: Lost(absence.reason, unconnected=True)
            for request in requests
            if (absence := self.cut_off(request.to)) and absence.rests(self.clock())
            if not request.begun
        }

    def _note(
        self,
        requests: Sequence[Request],
        answers: Sequence[Answer],
        began: int,
        cut_short: bool = False,
    ) -> None:
        lost = False
        for answer in answers:
            if isinstance(answer, Lost):
                lost |= answer is not OVERDUE
            else:
                self.router.hear(answer.revision)
        if lost or self.router.absences:
            now = self.clock()
            for peer, answer in {r.to: a for r, a in zip(requests, answers, strict=True)}.items():
                if answer is not OVERDUE:
                    self.router.note(peer, answer, began, now)
        if lost and not (self.is_brief or cut_short):
            self.patience *= 2
        if self.brief is not None:
            self.brief = 0
            if not lost:
                self.router.usual.note(began, self.clock())

    @property
    def is_brief(self) -> bool:
        """Whether the next exchange is given less time than an owner has."""
        return 0 < (self.brief or 0) < self.patience

    def backoff(self) -> Operation[None]:
        """Wait a little, never past the deadline."""
        wait, left = backoff_ns(self.attempt, self.random), self.deadline - self.clock()
        if left - wait < min(wait, ATTEMPT_MIN_NS):
            wait = left
        self.attempt += 1
        if wait > 0:
            yield Pause(wait)

    def table(self) -> Operation[RoutingTable]:
        """The ring; asks for it if it is not known. Raises Unreachable, ClusterMismatch."""
        if self.router.silent and self.router.table is not None:
            yield from self.refresh(dict.fromkeys(self.router.silent, False))
        while self.router.table is None:
            yield from self.refresh()
            if self.router.table is None:
                self._may_search_on()
                yield from self.backoff()
        return self.router.table

    def _may_search_on(self) -> None:
        """Raises why there is no ring, unless it is worth waiting for; then the log is told."""
        if self.mismatch:
            raise ClusterMismatch(self.mismatch)
        router = self.router
        nowhere = router.nowhere or Nowhere("there was no time to ask one", passing=True)
        searched = self.clock() - self.began >= SEARCH_NS
        if self.expired() or (searched and not (self.waits or nowhere.passing)):
            raise Unreachable(f"no node gave the ring: {nowhere.why}")
        if searched and not router.warned:
            router.warned = True
            log.warning("waiting for the p2pkv cluster: %s", nowhere.why)

    def refresh(self, asked: Mapping[Peer, bool] = NOBODY) -> Operation[bool]:
        """Ask nodes, one after the other, for the ring. Tells whether it got a newer one.

        ``asked``: who was asked for something just now, and whether it answered. Those that did
        come first: if they refused, they know more than we do. Those that did not come last.
        """
        table = self.router.table
        peers: list[Peer] = list(table.reachable()) if table else []
        self.random.shuffle(peers)
        peers.sort(key=lambda peer: peer != self.router.heard)
        peers.sort(key=lambda peer: -asked[peer] if peer in asked else -0.5)
        peers.sort(key=self._last_missed)
        failed = yield from self._ask_for_routes(peers[:ROUTES_PEERS_MAX])
        if failed is not None and not self.expired():
            yield from self._search()
        return self.router.table is not table

    def _last_missed(self, peer: Peer) -> int:
        absence = self.router.absence(peer, self.clock())
        return absence.tried_ns if absence else 0

    def _search(self) -> Operation[None]:
        """Ask the seeds for the ring, or the nodes that etcd knows; note why that fails."""
        began, until = self.clock(), self.deadline
        if self.router.table is None and began < self.began + SEARCH_NS:
            until = min(until, self.began + SEARCH_NS)
        try:
            found: Found = yield Rediscover(until)
        except P2PKVError as e:
            if self.router.table is None:  # nothing is under way yet; who asks learns what is wrong
                raise
            found = Nowhere(str(e))
        if not isinstance(found, Nowhere):
            found = list(found)  # other calls may have the same
            self.random.shuffle(found)
            found.sort(key=self._last_missed)
            failed = yield from self._ask_for_routes(found)
            if not failed:
                return
            reasons = "; ".join(sorted(one.why for one in failed)[:ROUTES_PEERS_MAX])
            found = Nowhere(reasons, any(one.passing for one in failed))
        cut_short = until - began < ROUTES_TIMEOUT_NS and 2 * self.clock() > began + until
        if self.router.nowhere is None or not (found.passing and cut_short):
            self.router.nowhere = found  # "too slow" of a search without time hides no cause

    def _ask_for_routes(self, peers: Iterable[Peer]) -> Operation[list[Nowhere] | None]:
        """None: one gave the ring. Else why each of those that were asked did not."""
        failed: list[Nowhere] = []
        for peer in peers:
            if self.expired():
                break
            failure = self._take_routes(peer, (yield from self._routes_of(peer)))
            if failure is None:
                yield from self._report_unreached(peer)
                return None
            failed.append(failure)
        return failed

    def _report_unreached(self, to: Peer) -> Operation[None]:
        """Nodes cannot see who fails to connect to them. Whatever comes of it, the call goes on."""
        now, endpoint = self.clock(), self.router.endpoint(to)
        if endpoint and not self.expired() and (members := self.router.take_unreached(now)):
            reports = [Request(endpoint, Kind.UNREACHED, wire.Unreached(m)) for m in members]
            yield Exchange(reports, now + min(REPORT_TIMEOUT_NS, (self.deadline - now) // 2))

    def _routes_of(self, peer: Peer, whole: bool = False) -> Operation[Answer]:
        table = None if whole else self.router.table
        request = Request(peer, Kind.ROUTES, wire.Routes(table.revision if table else 0))
        began = self.clock()
        answers: list[Answer] = yield Exchange((request,), self.deadline, None, ROUTES_TIMEOUT_NS)
        answer = answers[0]
        self.router.note(peer, answer, began, self.clock())
        if table and isinstance(answer, Reply) and answer.kind == Kind.TABLE:
            anew = answer.body.fingerprint != table.fingerprint
            if anew and not answer.body.members:  # its revisions have begun again, below ours
                return (yield from self._routes_of(peer, whole=True))
        return answer

    def _take_routes(self, peer: Peer, answer: Answer) -> Nowhere | None:
        if isinstance(answer, Lost):
            named = str(peer) in answer.reason
            why = answer.reason if named else f"{peer}: {answer.reason}"
            return Nowhere(why, passing=answer.deadline or answer.stands_still)
        if answer.kind == Kind.ERROR:
            why = f"{peer}: {answer.body.message}"
            if wire.is_about_key(answer.body):
                self.mismatch = why
            elif answer.body.fault == wire.Fault.CLUSTER:
                self.mismatch = f"{why}: correct cluster, or seeds"
            return Nowhere(why, passing=answer.body.fault in PASSING_FAULTS)
        if answer.kind != Kind.TABLE:
            return Nowhere(f"{peer}: an answer of kind {answer.kind} in place of the ring")
        try:
            if answer.body.members:
                self.router.install(answer.body)
        except ProtocolError as e:
            return Nowhere(f"{peer}: {e}")
        if self.router.table is None:
            return Nowhere(f"{peer} knows of no members yet", passing=True)
        self.router.silent, self.router.nowhere = frozenset(), None
        return None
