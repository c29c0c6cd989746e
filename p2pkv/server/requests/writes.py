"""Handles the requests that modify keys: puts, deletes, pins and expiry.

Native threads complete most puts and deletes without this module. ``Journal`` in
``server/replicas/state_machine.py`` submits the other writes to the replication logs and reports
when they are complete. This module passes it both ordinary requests and the puts that a native
thread has received but may not commit, and builds the responses.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NoReturn

from p2pkv.clock import MILLISECOND_NS
from p2pkv.errors import ProtocolError
from p2pkv.protocol import payloads, wire
from p2pkv.protocol.replica_messages import HARD_PIN, SOFT_PIN
from p2pkv.protocol.responses import Deferred, Response
from p2pkv.protocol.scatter_gather import flat
from p2pkv.protocol.wire import Kind, Status
from p2pkv.server.replicas.state_machine import Journal, RequestOutcome
from p2pkv.server.requests import responses
from p2pkv.server.requests.admission import Admission
from p2pkv.server.requests.arrival_checksums import check_sums
from p2pkv.server.requests.core import ServerCore
from p2pkv.server.requests.events import Sealed
from p2pkv.server.requests.responses import Frames, Handler
from p2pkv.server.requests.sessions import Session, Sessions
from p2pkv.store.objects import Object, extent_bytes
from p2pkv.store.store import Store


class WriteHandlers:
    """Handles the puts that no native thread has committed, and the other changes by key."""

    def __init__(
        self, admission: Admission, core: ServerCore, journal: Journal, sessions: Sessions
    ) -> None:
        self._admission = admission
        self._core = core
        self._journal = journal
        self._store: Store = journal.store
        self._sessions = sessions

    @property
    def handlers(self) -> Mapping[Kind, Handler]:
        """The handler of each kind of request that changes keys."""
        return {
            Kind.PUT: self._put,
            Kind.RESERVE: self._refuse_reserved,
            Kind.FILLED: self._refuse_reserved,
            Kind.DELETE: self._delete,
            Kind.PIN: self._pin,
            Kind.UNPIN: self._unpin,
            Kind.EXPIRE: self._expire,
        }

    def _change(
        self,
        keys: Sequence[bytes],
        now: int,
        act: Callable[[Sequence[int], Sequence[bytes], Sequence[int], RequestOutcome], None],
    ) -> Response | Deferred:
        """Calls ``act(buckets, keys, at, outcome)`` for the writable keys, and responds for all."""
        buckets, refused = self._admission.admit(keys, now)
        refused = refused or self._journal.refused(buckets, 1)
        outcome = RequestOutcome(len(keys), responses.of_write)
        if not refused:
            act(buckets, keys, range(len(keys)), outcome)
        else:
            outcome.statuses[:] = refused
            at = [i for i, status in enumerate(refused) if not status]
            act([buckets[i] for i in at], [keys[i] for i in at], at, outcome)
        result: Response | Deferred = outcome.result
        return result

    # -- puts

    def _check(self, body: wire.Put | wire.Filled, now: int) -> tuple[list[int], bytes]:
        if len(body.sizes) != len(body.keys):
            raise ProtocolError(f"{len(body.sizes)} values for {len(body.keys)} keys")
        check_sums(body.checksums, len(body.keys))
        self._admission.check_sizes(body.sizes)
        return self._admission.admit(body.keys, now)

    def _refuse_reserved(
        self, session: Session, body: wire.Reserve | wire.Filled, frames: Frames, now: int
    ) -> NoReturn:
        """Raises the ProtocolError for a RESERVE or FILLED that native code has not accepted."""
        if session.shared is None or isinstance(body, wire.Reserve):
            raise ProtocolError("memory is shared over data connections only")
        self._check(body, now)
        raise ProtocolError(f"start = {body.start}: this connection has no reservation there")

    def _put(
        self, session: Session, body: wire.Put, frames: Frames, now: int
    ) -> Response | Deferred:
        buckets, refused = self._check(body, now)
        values = payloads.gathered(frames, body.sizes)
        refused = refused or self._journal.refused(buckets, body.options.min_replicas)
        outcome = RequestOutcome(len(buckets), responses.of_write, body.options.min_replicas)
        for part in self._parts(body.sizes):
            put = wire.Put(body.keys[part], body.sizes[part], body.options, body.checksums[part])
            made = self._core.stage(put, flat(values[part]), refused[part], now)
            self._commit(made, buckets[part], range(part.start, part.stop), outcome, now)
        result: Response | Deferred = outcome.result
        return result

    def _parts(self, sizes: Sequence[int]) -> Iterator[slice]:
        """Yields the slices in which a batch is stored. A batch that fits is a single slice.

        Otherwise each slice takes up to a quarter of the arena, so that a batch larger than the
        arena evicts its own first values instead of being rejected.
        """
        needed = sum(map(extent_bytes, sizes))
        self._store.take_pages(needed)
        start = length = 0
        stats = self._store.stats() if len(sizes) > 1 else None
        if stats and needed > stats.free_bytes + stats.evictable_bytes:
            for i, size in enumerate(map(extent_bytes, sizes)):
                if length and length + size > stats.size_bytes // 4:
                    yield slice(start, i)
                    start, length = i, 0
                length += size
        yield slice(start, len(sizes))

    def commit_sealed(self, put: Sealed, now: int) -> Response | Deferred:
        """Commits a put that a native thread has received, and returns its response."""
        outcome = RequestOutcome(len(put.made), responses.of_write, put.min_replicas)
        self._commit(put.made, put.buckets, range(len(put.made)), outcome, now)
        result: Response | Deferred = outcome.result
        return result

    def _commit(
        self,
        made: Sequence[Object | Status],
        buckets: Sequence[int],
        at: Sequence[int],
        outcome: RequestOutcome,
        now: int,
    ) -> None:
        """Commits the sealed objects whose buckets are still served here, and aborts the rest."""
        statuses = self._admission.refusals(buckets, now) or bytes(len(made))
        ready: list[Object] = []
        places: list[int] = []
        refused: list[Object] = []
        for i, item, bucket, status in zip(at, made, buckets, statuses, strict=True):
            if status:
                outcome.set(i, status)
                refused += [item] if isinstance(item, Object) else []
            elif isinstance(item, Object):
                ready.append(item)
                places.append(i)
            else:
                outcome.set(i, item, 0 if item else self._journal.copies_of(bucket))
        if refused:
            self._store.abort_batch(refused)
        self._journal.put(ready, places, outcome, now)

    # -- deletes, pins and expiry

    def _delete(
        self, session: Session, body: wire.Delete, frames: Frames, now: int
    ) -> Response | Deferred:
        return self._change(
            body.keys,
            now,
            lambda buckets, keys, at, outcome: self._journal.delete(
                buckets, keys, at, outcome, now
            ),
        )

    def _pin(
        self, session: Session, body: wire.Pin, frames: Frames, now: int
    ) -> Response | Deferred:
        until = now + body.ttl_ms * MILLISECOND_NS

        def pin(item: Object) -> Status:
            return self._sessions.pins.pin(session.owner, item, until)

        return self._repin(session, body.keys, body.ttl_ms, now, pin)

    def _unpin(
        self, session: Session, body: wire.Unpin, frames: Frames, now: int
    ) -> Response | Deferred:
        def unpin(item: Object) -> Status:
            self._sessions.pins.unpin(session.owner, item.key)
            return self._store.repin(item, remove=SOFT_PIN | HARD_PIN)

        return self._repin(session, body.keys, 0, now, unpin)

    def _repin(
        self,
        session: Session,
        keys: Sequence[bytes],
        ttl_ms: int,
        now: int,
        act: Callable[[Object], Status],
    ) -> Response | Deferred:
        """Pins or unpins the keys that exist, and replicates that to the other copies."""

        def repin(
            buckets: Sequence[int],
            keys: Sequence[bytes],
            at: Sequence[int],
            outcome: RequestOutcome,
        ) -> None:
            for i, bucket, key in zip(at, buckets, keys, strict=True):
                status = Status.MISS
                while status is Status.MISS and (item := self._store.find(bucket, key, now)):
                    # MISS means that a thread has replaced the object meanwhile.
                    status = act(item)
                outcome.statuses[i] = status
                if not status:
                    self._journal.pin(session.owner, bucket, key, ttl_ms, outcome, i)

        return self._change(keys, now, repin)

    def _expire(
        self, session: Session, body: wire.Expire, frames: Frames, now: int
    ) -> Response | Deferred:
        return self._change(
            body.keys,
            now,
            lambda buckets, keys, at, outcome: self._journal.expire(
                buckets, keys, body.ttl_ms, at, outcome, now
            ),
        )
