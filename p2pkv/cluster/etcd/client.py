"""A thin asyncio client for the subset of etcd's v3 API that p2pkv needs.

It differs from a general-purpose client in its guarantees under failure:

* It uses one endpoint at a time. If that endpoint fails or does not respond within
  ``attempt_timeout_s``, the client fails over to the next, so a stopped or partitioned etcd server
  costs one attempt.
* Each request to etcd has a definite outcome or raises AuthorityUnavailable within
  ``total_timeout_s``. A call that reads several pages has that long for each page.
* A watch skips no events, and raises Compacted if etcd has discarded some. It resumes after the
  last *delivered* event, never at a header's revision, which may be ahead of undelivered events.
* ``last_contact_ns`` is safe to use for fencing, that is, for deciding when a node that has lost
  etcd must stop serving.
* A rejection by etcd raises once each endpoint has been tried, without waiting for the timeout, so
  that a misconfiguration is noticed. Once ``endure`` has been called, a rejection is treated as an
  outage instead, because etcd can be fixed, whereas a node that exits loses its values.

**Calls with an unknown outcome.** An attempt without a response may or may not have been executed.
It is retried unchanged until a response arrives or the deadline passes. This is harmless for reads.
For a transaction it is safe only if the transaction is *guarded*: its comparison must fail once its
own puts are applied (for example, ``if_revision(key, r)`` with a put of that key). The transaction
then executes at most once, whichever attempt arrives first.

As a consequence, a guard may fail because of an earlier attempt of the same call. ``Txn.repeated``
reports that there was such an attempt. The caller then reads the current value in the transaction's
failure branch. If no other writer could have written that value, the earlier attempt succeeded.
After AuthorityUnavailable, the last attempt may still execute later. Issue the same guarded
transaction again to learn the outcome.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from random import Random
from typing import Any, NamedTuple, Protocol

import grpc
import grpc.aio

from p2pkv.clock import SECOND_NS, Clock, monotonic, seconds
from p2pkv.cluster.etcd import _etcd_pb2 as pb
from p2pkv.cluster.etcd.channels import Answer, Channels, Metadata, Rpc
from p2pkv.cluster.etcd.diagnosis import (
    EtcdDiagnosis,
    EtcdFailureCause,
    explain,
    is_absent,
    refusal,
)
from p2pkv.cluster.etcd.outage_log import Outage
from p2pkv.cluster.etcd.term_files import in_term, term_of
from p2pkv.cluster.etcd.terms import Term
from p2pkv.cluster.etcd.watch import Broken, Compacted, Denied, WatchStream, prefix_end
from p2pkv.config import EtcdConfig
from p2pkv.config.config_sources import shown
from p2pkv.errors import AuthorityUnavailable, ConfigError, InvalidArgument, P2PKVError
from p2pkv.host import grpc_use

log = logging.getLogger("p2pkv.etcd")

PAGE_KEYS = 1000
_RESTARTED_READS_MAX = 3
_DENIALS_MAX = 2
PAUSE_MIN_S = 0.05
PAUSE_MAX_S = 0.5
"""The longest retry delay while etcd is unresponsive. It is short to keep the lease alive."""
REFUSED_PAUSE_MAX_S = 2.0
"""The longest retry delay while etcd rejects requests. It is longer so that etcd can recover."""
RESOLVE_EVERY_NS = SECOND_NS
"""The host name of an endpoint that accepts no connection is resolved again this often."""

# With this header, a member that has lost the quorum fails immediately and ends its watches.
_REQUIRE_LEADER = ("hasleader", "true")


class LeaseLost(Exception):
    """The lease does not exist, or no longer exists, and neither do its keys."""


class EtcdLease(NamedTuple):
    """A granted lease: keys put under it vanish ``ttl_s`` after the last keep-alive."""

    id: int
    ttl_s: int


class Range(NamedTuple):
    """Keys and values as of ``revision``."""

    revision: int
    kvs: list[pb.KeyValue]


class Txn(NamedTuple):
    """The outcome of a transaction."""

    succeeded: bool
    """True if the guards held, so that the success branch was carried out."""
    revision: int
    """etcd's revision after the transaction. After a put, it is the key's ``mod_revision``."""
    reads: list[list[pb.KeyValue]]
    """One list for each operation of the branch: what a ``get`` found, and empty for other
    operations."""
    repeated: bool
    """True if an earlier attempt of this call may have been carried out."""


class Witness(Protocol):
    """A listener that is notified when a watch stream opens or closes, so it can check etcd."""

    async def opened(self) -> None: ...

    def broken(self) -> None: ...


# -- building blocks of transactions


def put(key: bytes, value: bytes, lease: int = 0) -> pb.RequestOp:
    """Returns an operation that writes ``key``."""
    return pb.RequestOp(request_put=pb.PutRequest(key=key, value=value, lease=lease))


def get(key: bytes) -> pb.RequestOp:
    """Returns an operation that reads ``key``."""
    return pb.RequestOp(request_range=pb.RangeRequest(key=key))


def delete(key: bytes) -> pb.RequestOp:
    """Returns an operation that deletes ``key``."""
    return pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key))


def if_revision(key: bytes, revision: int) -> pb.Compare:
    """Returns a guard that ``key`` was last changed at ``revision``, or for 0 that it is absent."""
    return pb.Compare(
        key=key, target=pb.Compare.MOD, result=pb.Compare.EQUAL, mod_revision=revision
    )


def if_value(key: bytes, value: bytes) -> pb.Compare:
    """Returns a guard that ``key`` exists and has this value."""
    return pb.Compare(key=key, target=pb.Compare.VALUE, result=pb.Compare.EQUAL, value=value)


# -- the client


_RANGE = Rpc("KV/Range", pb.RangeResponse)
_PUT = Rpc("KV/Put", pb.PutResponse)
_DELETE = Rpc("KV/DeleteRange", pb.DeleteRangeResponse)
_TXN = Rpc("KV/Txn", pb.TxnResponse)
_COMPACT = Rpc("KV/Compact", pb.CompactionResponse)
_GRANT = Rpc("Lease/LeaseGrant", pb.LeaseGrantResponse)
_REVOKE = Rpc("Lease/LeaseRevoke", pb.LeaseRevokeResponse)
_KEEP_ALIVE = Rpc("Lease/LeaseKeepAlive", pb.LeaseKeepAliveResponse)
_AUTHENTICATE = Rpc("Auth/Authenticate", pb.AuthenticateResponse)
_STATUS = Rpc("Maintenance/Status", pb.StatusResponse)

Attempt = Callable[[Any, float, Metadata], Awaitable[Answer]]
"""Makes one attempt of a call, given a channel, a timeout in seconds, and the metadata."""


class EtcdClient:
    """Talks to one etcd cluster. ``open`` it in the event loop that uses it, and ``close`` it.

    A call raises AuthorityUnavailable if no endpoint gave a definite response within
    ``config.total_timeout_s`` (or ``total_s``), or if etcd has raised an alarm. It raises
    ConfigError if etcd rejects the user or no endpoint is a serving member, and InvalidArgument if
    etcd rejects the request. After ``endure``, all of these are AuthorityUnavailable.

    The constructor raises ConfigError for an invalid configuration. If ``patient`` is false, a call
    fails without further retries once it has found no etcd listening at any endpoint. After a
    take-over, the address in ``term`` (see ``terms``) replaces the configured endpoint. ``term``
    defaults to the term saved on this host.
    """

    def __init__(
        self,
        config: EtcdConfig,
        clock: Clock = monotonic,
        rng: Random | None = None,
        patient: bool = True,
        term: Term | None = None,
    ) -> None:
        self.term = term or term_of(config)
        self._config = config = in_term(config, self.term)
        self._patient = patient
        self._unreachable_logged = False
        self._clock = clock
        self._rng = rng or Random()
        self._endpoints = Channels(config)
        self._targets = self._endpoints.targets
        self._channels: list[Any] = []
        self._resolved_ns = [clock()] * len(self._targets)
        self._preferred = self._rng.randrange(len(self._targets))
        self._token: str | None = None
        self._authenticating = asyncio.Lock()
        self._last_contact_ns: int | None = None
        self._closed = False
        self._renewals: dict[Any, Any] = {}
        """The open keep-alive stream, by channel. It is reused because opening one is expensive."""
        self._keeps_retrying = False
        self._outage = Outage(clock)
        self._last_failure = "none"

    @property
    def last_contact_ns(self) -> int | None:
        """Returns when the latest completed request was *sent* (monotonic), or None before that.

        Only responses that need the cluster's leader count: reads, transactions, leases and their
        keep-alives; no rejections and nothing from watches. Hence the leader was alive at that time
        or later. (A leader that is being deposed may acknowledge keep-alives for one more election
        timeout, about a second; limits derived from this need that much slack.)
        """
        return self._last_contact_ns

    def endure(self) -> None:
        """Treats rejections as outages from now on: they are logged, and the call is retried."""
        self._keeps_retrying = True
        self._outage.silent = False

    async def open(self) -> None:
        """Creates the channels. Sends nothing, so it succeeds even while etcd is down.

        Raises TooManyOpenFiles, ForkedClient, ConfigError.
        """
        grpc_use.begin(self)
        self._channels = self._endpoints.open()

    async def close(self) -> None:
        """Closes the channels. Calls in flight fail with AuthorityUnavailable."""
        self._closed = True
        self._renewals = {}
        channels, self._channels = self._channels, []
        for channel in channels:
            await channel.close()
        grpc_use.end(self)

    async def turn_to(self, term: Term) -> None:
        """Switches to the term's etcd, and retries the calls in flight there."""
        if term.rank > self.term.rank:
            self.term, self._config = term, in_term(self._config, term)
            self._endpoints.redirect(self._config)
            self._targets = self._endpoints.targets
            await self._reopen_channels()

    async def __aenter__(self) -> EtcdClient:
        await self.open()
        return self

    async def __aexit__(self, *reason: object) -> None:
        await self.close()

    # -- keys

    async def get(self, key: bytes, revision: int = 0) -> pb.KeyValue | None:
        """Reads one key linearizably, or as it was at ``revision``, which may raise Compacted."""
        response, _ = await self._unary(_RANGE, pb.RangeRequest(key=key, revision=revision))
        return response.kvs[0] if response.kvs else None

    async def may_read(self, key: bytes) -> bool:
        """Returns true if our user may read the key. A rejection is final even after ``endure``."""
        attempt = _unary_attempt(_RANGE, pb.RangeRequest(key=key, keys_only=True))
        try:
            await self._retry(_RANGE.path, attempt, enduring=False)
        except (ConfigError, InvalidArgument):
            return False
        return True

    async def get_prefix(self, prefix: bytes) -> Range:
        """Reads all keys that begin with ``prefix``, in pages, as of one revision."""
        for _ in range(_RESTARTED_READS_MAX):
            try:
                return await self._read_pages(prefix)
            except Compacted:
                continue  # etcd compacted between two pages. The next try reads a newer revision.
        raise AuthorityUnavailable(f"{prefix!r} was compacted repeatedly while it was being read")

    async def _read_pages(self, prefix: bytes) -> Range:
        start, end, revision = prefix, prefix_end(prefix), 0
        kvs: list[pb.KeyValue] = []
        while True:
            request = pb.RangeRequest(key=start, range_end=end, limit=PAGE_KEYS, revision=revision)
            response, _ = await self._unary(_RANGE, request)
            revision = revision or response.header.revision
            kvs.extend(response.kvs)
            if not response.more or not response.kvs:
                return Range(revision, kvs)
            start = response.kvs[-1].key + b"\0"

    async def children(self, prefix: bytes, most: int) -> list[bytes]:
        """Returns up to ``most`` names between ``prefix`` and the next slash, at one read each."""
        names: list[bytes] = []
        start, end = prefix, prefix_end(prefix)
        while len(names) < most:
            request = pb.RangeRequest(key=start, range_end=end, limit=1, keys_only=True)
            response, _ = await self._unary(_RANGE, request)
            if not response.kvs:
                break
            names.append(response.kvs[0].key.removeprefix(prefix).partition(b"/")[0])
            start = prefix_end(prefix + names[-1] + b"/")
        return names

    async def put(self, key: bytes, value: bytes, lease: int = 0) -> int:
        """Writes a key and returns the revision. The write may be executed more than once."""
        response, _ = await self._unary(_PUT, pb.PutRequest(key=key, value=value, lease=lease))
        return response.header.revision

    async def delete(self, key: bytes) -> int:
        """Deletes a key and returns the revision. The delete may be executed more than once."""
        response, _ = await self._unary(_DELETE, pb.DeleteRangeRequest(key=key))
        return response.header.revision

    async def txn(
        self,
        guards: Sequence[pb.Compare],
        success: Sequence[pb.RequestOp],
        failure: Sequence[pb.RequestOp] = (),
    ) -> Txn:
        """Executes ``success`` if all guards hold, else ``failure``; at most 128 of each.

        Retries until the outcome is definite; the module docstring explains what this requires of
        the guards. Raises LeaseLost if a put names a lease that is gone.
        """
        request = pb.TxnRequest(compare=guards, success=success, failure=failure)
        response, repeated = await self._unary(_TXN, request)
        reads = [list(r.response_range.kvs) for r in response.responses]
        return Txn(response.succeeded, response.header.revision, reads, repeated)

    async def compact(self, revision: int) -> None:
        """Discards all history before ``revision``. Raises Compacted if that is done already."""
        await self._unary(_COMPACT, pb.CompactionRequest(revision=revision, physical=True))

    async def status(self) -> pb.StatusResponse:
        """Returns the version and size of the member that is currently in use.

        Not every user may request this, so a rejection is always final.
        """
        attempt = _unary_attempt(_STATUS, pb.StatusRequest())
        response, _ = await self._retry(_STATUS.path, attempt, counts=False, enduring=False)
        return response

    # -- leases

    async def grant(self, ttl_s: int) -> EtcdLease:
        """Creates a lease, to which etcd may give a longer time to live.

        If a response is lost, an unused lease is left behind to expire.
        """
        response, _ = await self._unary(_GRANT, pb.LeaseGrantRequest(TTL=ttl_s))
        return EtcdLease(response.ID, response.TTL)

    async def revoke(self, lease: int) -> None:
        """Revokes a lease and deletes its keys. It is not an error if the lease is gone already."""
        try:
            await self._unary(_REVOKE, pb.LeaseRevokeRequest(ID=lease))
        except LeaseLost:
            return

    async def keep_alive(self, lease: int, *, total_s: float | None = None) -> int:
        """Renews a lease once. Returns the seconds that it has left, or 0 if it is gone."""
        request = pb.LeaseKeepAliveRequest(ID=lease)

        async def attempt(
            channel: Any, timeout_s: float, metadata: Metadata
        ) -> pb.LeaseKeepAliveResponse:
            call = self._renewals.pop(channel, None)
            if call is None or call.done():
                call = _KEEP_ALIVE.bind(channel.stream_stream)(metadata=metadata)
            try:
                renewed: pb.LeaseKeepAliveResponse = await _exchange(call, request, timeout_s)
            except BaseException:
                # A late response must not be mistaken for the next request's response.
                call.cancel()
                raise
            for other in self._renewals.values():
                other.cancel()
            self._renewals = {channel: call}
            return renewed

        response, _ = await self._retry(_KEEP_ALIVE.path, attempt, total_s)
        return max(0, response.TTL)

    async def hold(
        self,
        lease: EtcdLease,
        alive: Callable[[int], None] = lambda _: None,
        every_s: float = math.inf,
    ) -> None:
        """Keeps a lease alive, and returns only when etcd says that it is gone.

        The lease is renewed after a third of its time, or after ``every_s`` if that is less. While
        etcd does not respond, renewal keeps trying, because the lease may outlive the outage. After
        each successful renewal, ``alive`` is called with the time at which it was requested.
        """
        pause_s = min(lease.ttl_s / 3, every_s)
        while True:
            await asyncio.sleep(pause_s * self._rng.uniform(0.8, 1.0))
            requested_ns = self._clock()
            try:
                ttl_s = await self.keep_alive(lease.id, total_s=lease.ttl_s)
            except AuthorityUnavailable as e:
                log.debug("lease %x was not renewed: %s", lease.id, e)
                pause_s = min(1.0, lease.ttl_s / 10)
                continue
            if ttl_s == 0:
                return
            alive(requested_ns)
            pause_s = min(ttl_s / 3, every_s)

    # -- watching

    async def watch(
        self, prefix: bytes, start_revision: int, witness: Witness | None = None
    ) -> AsyncGenerator[list[pb.Event], None]:
        """Yields each change of keys under ``prefix`` from ``start_revision`` on, in order, once.

        A batch holds whole revisions. The watch survives lost members and outages for as long as it
        is iterated: if an endpoint does not even respond to a progress request, the next one is
        used. Close the generator (``contextlib.aclosing``) to close the stream immediately.

        ``witness`` is notified when a stream is opened and when it has ended. Raises Compacted if
        events that are still to be delivered are gone, ConfigError if access is denied, and
        whatever ``witness`` raises.
        """
        if start_revision < 1:
            # 0 means "now" to etcd: what happens while the watch is being resumed would be lost.
            raise InvalidArgument(f"start_revision = {start_revision}: must be at least 1")
        revision, denials = start_revision, 0
        tried: dict[int, EtcdDiagnosis] = {}
        while True:
            index = self._preferred
            stream: WatchStream | None = None
            try:
                metadata = await self._metadata(self._config.total_timeout_s)
                stream = WatchStream(self._channel(index), metadata, self._config)
                await stream.open(prefix, revision)
                if witness is not None:
                    await witness.opened()
                denials = 0
                tried.clear()
                self._outage.answered(_WATCH)
                while True:
                    events = await stream.next_batch()
                    yield events
                    revision = events[-1].kv.mod_revision + 1
            except Denied as e:
                denials += 1
                tried[index] = self._judge_denial(e, denials)
            except AuthorityUnavailable as e:  # We have no token, and have already waited for one.
                self._judge(e)
                await asyncio.sleep(PAUSE_MIN_S)
                continue
            except _FAILURES as e:
                tried[index] = self._judge(e)
                log.debug("watch of %r at %s: %s", prefix, self._targets[index], tried[index])
            finally:
                if witness is not None:
                    witness.broken()
                if stream is not None:
                    await stream.close()
            await self._move_on(_WATCH, index, tried)

    # -- one call, over several endpoints

    async def _unary(self, rpc: Rpc[Answer], request: object) -> tuple[Answer, bool]:
        return await self._retry(rpc.path, _unary_attempt(rpc, request))

    async def _retry(
        self,
        call: str,
        attempt: Attempt[Answer],
        total_s: float | None = None,
        *,
        counts: bool = True,
        authenticate: bool = True,
        enduring: bool = True,
    ) -> tuple[Answer, bool]:
        """Returns the response, and a flag that is true if an earlier attempt got no response."""
        total_s = total_s or self._config.total_timeout_s
        end = self._clock() + seconds(total_s)
        failures = 0
        tried: dict[int, EtcdDiagnosis] = {}
        while (left_s := (end - self._clock()) / SECOND_NS) > 0:
            index = self._preferred
            try:
                metadata = await self._metadata(left_s) if authenticate else (_REQUIRE_LEADER,)
                sent = self._clock()
                timeout_s = min(self._config.attempt_timeout_s, (end - sent) / SECOND_NS)
                response = await attempt(self._channel(index), max(timeout_s, 0.001), metadata)
            except _FAILURES as e:
                diagnosis = self._judge(e)
                # An attempt that the call's deadline has cut short must not hide the real cause.
                cut_short = _timed_out(e) and left_s < self._config.attempt_timeout_s
                tried[index] = tried.get(index, diagnosis) if cut_short else diagnosis
                if _timed_out(e) and len(tried) == len(self._targets):
                    # Authenticate again. An etcd that has lost data does not reject an old token,
                    # but blocks until its Raft log reaches the index at which the token was issued.
                    self._token = None
            else:
                self._outage.answered(call)
                if counts:
                    self._last_contact_ns = max(sent, self._last_contact_ns or sent)
                return response, failures > 0
            failures += 1
            left_s = (end - self._clock()) / SECOND_NS
            await self._move_on(call, index, tried, left_s, enduring)
        raise AuthorityUnavailable(
            f"etcd did not respond in {total_s:g} s and {failures} attempts; last: "
            f"{self._report(tried) or 'no time for an attempt'}"
        )

    def _channel(self, index: int) -> Any:
        if not self._channels:
            raise AuthorityUnavailable("the etcd client is not open")
        return self._channels[index]

    # -- after a failed attempt

    async def _move_on(
        self,
        call: str,
        index: int,
        tried: dict[int, EtcdDiagnosis],
        left_s: float = math.inf,
        enduring: bool = True,
    ) -> None:
        """Switches to the next endpoint and pauses, or raises if etcd's rejection is final.

        ``tried`` holds this call's last failure at each endpoint.
        """
        refused = refusal(tried, len(self._targets))
        if refused is not None and not (self._keeps_retrying and enduring):
            raise self._error(tried[refused], self._config.endpoints[refused])
        if not self._keeps_retrying and is_absent(tried, len(self._targets)):
            self._report_unreachable(f"cannot reach etcd at {self._report(tried)}")
        await self._renew_channels(index, tried)
        await self._resolve_again(index)
        self._last_failure = self._report(tried)
        failing_s = self._outage.failed(call, self._last_failure, refused is not None)
        if self._preferred == index:  # Otherwise another call has moved on already.
            self._preferred = (index + 1) % len(self._targets)
        silent = tried[index].against in (EtcdFailureCause.NOTHING, EtcdFailureCause.ADDRESS)
        most_s = PAUSE_MAX_S if silent else REFUSED_PAUSE_MAX_S
        pause_s = min(max(PAUSE_MIN_S, failing_s / 2), most_s) * self._rng.uniform(0.5, 1.0)
        await asyncio.sleep(max(0.0, min(pause_s, left_s)))

    def _report_unreachable(self, why: str) -> None:
        """Handles finding no etcd at any endpoint: warns once if ``patient``, and otherwise raises.

        A patient client keeps retrying, because etcd may be starting at the same time as the node.
        """
        if not self._patient:
            raise AuthorityUnavailable(why)
        if not self._unreachable_logged:
            self._unreachable_logged = True
            log.warning("%s; retrying for %g s", why, self._config.total_timeout_s)

    async def _renew_channels(self, index: int, tried: dict[int, EtcdDiagnosis]) -> None:
        """Reopens the channels if the certificate files have changed, which may fix the failure."""
        try:
            if self._closed or not self._endpoints.read_again():
                return
        except ConfigError as e:
            tried[index] = tried[index]._replace(remedy=str(e))
            return
        await self._reopen_channels()

    async def _reopen_channels(self) -> None:
        former, self._channels = self._channels, self._endpoints.open()
        for channel in former:
            await channel.close()

    async def _resolve_again(self, index: int) -> None:
        now = self._clock()
        due = self._channels and now - self._resolved_ns[index] >= RESOLVE_EVERY_NS
        if due and self._endpoints.may_have_moved(index, self._channels[index]):
            self._resolved_ns[index] = now
            former, self._channels[index] = self._channels[index], self._endpoints.reopen(index)
            await former.close()

    def _report(self, tried: dict[int, EtcdDiagnosis]) -> str:
        return "; ".join(f"{self._config.endpoints[i]}: {tried[i]}" for i in sorted(tried))

    def _error(self, diagnosis: EtcdDiagnosis, endpoint: str) -> P2PKVError:
        match diagnosis.against:
            case EtcdFailureCause.USER:
                user = shown("etcd.user", self._config.user)
                return ConfigError(
                    f"etcd.user = {user}: etcd denies access at {endpoint}: {diagnosis}"
                )
            case EtcdFailureCause.ENDPOINT:
                return ConfigError(
                    f"etcd.endpoints = {endpoint!r}: the endpoint is unusable: {diagnosis}"
                )
            case EtcdFailureCause.REQUEST:
                return InvalidArgument(f"etcd at {endpoint} refuses the request: {diagnosis}")
            case _:
                return AuthorityUnavailable(f"etcd at {endpoint} refuses to serve: {diagnosis}")

    # -- authentication

    async def _metadata(self, total_s: float) -> Metadata:
        if not self._config.user:
            return (_REQUIRE_LEADER,)
        if self._token is None:
            try:
                async with asyncio.timeout(total_s), self._authenticating:
                    if self._token is None:
                        self._token = await self._authenticate(total_s)
            except TimeoutError:
                raise AuthorityUnavailable(
                    f"etcd authentication did not finish in time; last: {self._last_failure}"
                ) from None
        return (_REQUIRE_LEADER, ("token", self._token)) if self._token else (_REQUIRE_LEADER,)

    async def _authenticate(self, total_s: float) -> str:
        """Returns a token, or "" if etcd has authentication switched off."""
        request = pb.AuthenticateRequest(name=self._config.user, password=self._config.password)
        authenticate = _unary_attempt(_AUTHENTICATE, request)

        async def attempt(
            channel: Any, timeout_s: float, metadata: Metadata
        ) -> pb.AuthenticateResponse:
            try:
                return await authenticate(channel, timeout_s, metadata)
            except grpc.aio.AioRpcError as e:
                if e.details() != _AUTHENTICATION_OFF:
                    raise
                return pb.AuthenticateResponse()

        response, _ = await self._retry(_AUTHENTICATE.path, attempt, total_s, authenticate=False)
        return response.token

    def _judge_denial(self, error: Denied, denials: int) -> EtcdDiagnosis:
        """Classifies a denied watch. The first denials may only mean that our token is stale."""
        self._token = None
        if self._config.user and denials <= _DENIALS_MAX:
            return EtcdDiagnosis(str(error))
        return explain("PERMISSION_DENIED", str(error))

    def _judge(self, error: BaseException) -> EtcdDiagnosis:
        """Classifies a failed attempt. Raises definite outcomes, such as Compacted and LeaseLost.

        gRPC raises CancelledError when a channel is closed. That counts as a failed attempt, unless
        the current task is really being cancelled.
        """
        task = asyncio.current_task()
        cancelled = isinstance(error, asyncio.CancelledError)
        if (cancelled or self._closed) and task is not None and task.cancelling():
            raise asyncio.CancelledError
        if self._closed:
            raise AuthorityUnavailable("the etcd client was closed") from None
        if cancelled:
            return EtcdDiagnosis("the connection was reopened")
        if not isinstance(error, grpc.aio.AioRpcError):
            return EtcdDiagnosis(str(error))
        code, details = error.code(), error.details() or ""
        if code is grpc.StatusCode.OUT_OF_RANGE and "compacted" in details:
            raise Compacted from None
        if code is grpc.StatusCode.NOT_FOUND and "lease not found" in details:
            raise LeaseLost(details) from None
        if self._config.user and (code is grpc.StatusCode.UNAUTHENTICATED or _wants_token(details)):
            self._token = None
            return EtcdDiagnosis(details)
        return explain(code.name, details)


_FAILURES = (Broken, grpc.aio.AioRpcError, asyncio.InvalidStateError, asyncio.CancelledError)
_WATCH = "Watch"
_AUTHENTICATION_OFF = "etcdserver: authentication is not enabled"


def _timed_out(error: BaseException) -> bool:
    late = grpc.StatusCode.DEADLINE_EXCEEDED
    return isinstance(error, grpc.aio.AioRpcError) and error.code() is late


def _wants_token(details: str) -> bool:
    """Returns true if etcd needs a new token, after a user change or enabling authentication."""
    return "auth store is old" in details or "user name is empty" in details


def _genuine(response: Answer | None) -> Answer:
    """Returns the response, or raises Broken if it comes from a service that is not etcd."""
    if response is None or not response.header.cluster_id:  # type: ignore[attr-defined]
        raise Broken("the endpoint is not an etcd server: correct etcd.endpoints")
    return response


async def _exchange(stream: Any, request: object, timeout_s: float) -> Any:
    try:
        async with asyncio.timeout(timeout_s):
            await stream.write(request)
            response = await stream.read()
    except TimeoutError:
        raise Broken("no response to a keep-alive") from None
    if response is grpc.aio.EOF:
        raise Broken("the keep-alive stream ended without a response")
    return _genuine(response)


def _unary_attempt(rpc: Rpc[Answer], request: object) -> Attempt[Answer]:
    async def attempt(channel: Any, timeout_s: float, metadata: Metadata) -> Answer:
        call = rpc.bind(channel.unary_unary)
        response: Answer | None = await call(request, timeout=timeout_s, metadata=metadata)
        return _genuine(response)

    return attempt
