"""Handles multi-step puts: ALLOC, then the data transfer, then COMMIT or ABORT.

This module owns the allocations whose bytes arrive in WRITE messages. Allocations that a client
fills through shared memory or RDMA belong to the native code of its data connection
(``_native/server/extents.h``). That code passes an ALLOC to this module if it cannot validate it by
itself, for example against a tenant's limits. It also passes on the aborted allocations that a late
RDMA write may still reach (``quarantine.py``).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from p2pkv.errors import ProtocolError
from p2pkv.protocol import wire
from p2pkv.protocol.responses import Deferred, Response
from p2pkv.protocol.wire import Fault, Kind, Status
from p2pkv.server.replicas.state_machine import Journal, RequestOutcome, status_of_copies
from p2pkv.server.requests import responses
from p2pkv.server.requests.admission import Admission
from p2pkv.server.requests.arrival_checksums import Arrivals, check_sums, note_sums
from p2pkv.server.requests.core import ServerCore
from p2pkv.server.requests.quarantine import Quarantine
from p2pkv.server.requests.responses import Frames, Handler
from p2pkv.server.requests.sessions import ALLOCS_MAX, Session, Sessions
from p2pkv.store.objects import Object
from p2pkv.store.store import Store


class AllocationHandlers:
    """Handles ALLOC, WRITE, COMMIT and ABORT."""

    def __init__(
        self,
        admission: Admission,
        quarantine: Quarantine,
        arrivals: Arrivals,
        core: ServerCore,
        journal: Journal,
        sessions: Sessions,
        one_sided: bool,
    ) -> None:
        self.one_sided = one_sided
        """True if clients on other hosts can write to the arena, which needs UCX on the node."""
        self._admission = admission
        self._quarantine = quarantine
        self._arrivals = arrivals
        self._core = core
        self._journal = journal
        self._store: Store = journal.store
        self._sessions = sessions
        core.admit_remote_writers(one_sided)

    @property
    def handlers(self) -> Mapping[Kind, Handler]:
        """Returns the handler for each kind of request that concerns allocations."""
        return {
            Kind.ALLOC: self._alloc,
            Kind.WRITE: self._write,
            Kind.COMMIT: self._commit,
            Kind.ABORT: self._abort,
        }

    def quarantine(self, items: Sequence[Object], proven: bool) -> None:
        """Quarantines aborted extents that late RDMA writes may still reach."""
        self._quarantine.add(items, proven)
        self._core.admit_remote_writers(not self._quarantine.full)

    def put_to_allocate(self, session: Session, body: wire.Alloc, now: int) -> wire.Put | None:
        """Returns the put that this module would allocate for an ALLOC, if it would.

        Raises ProtocolError or HeldMemoryExceeded.
        """
        if body.shared or not body.keys or self._check(session, body):
            return None
        return (
            None
            if any(self._refusals(body, now))
            else wire.Put(body.keys, body.sizes, body.options)
        )

    def _alloc(self, session: Session, body: wire.Alloc, frames: Frames, now: int) -> Response:
        """Handles ALLOC, and returns ALLOCATED or an error.

        A shared ALLOC, which the client fills through shared memory or RDMA, is only validated here
        and returns STATUSES. The data connection then allocates the keys whose status is OK.
        """
        if why := self._check(session, body):
            return self._admission.refuse(Fault.NOT_READY, why)
        if body.remote:
            self._core.admit_remote_writers(True)
        if body.shared:
            return responses.statuses(self._refusals(body, now))
        return self._allocate(session, body, now)

    def _check(self, session: Session, body: wire.Alloc) -> str:
        """Returns why the node is not ready for an ALLOC, or "". Raises if it rejects it."""
        if len(body.sizes) != len(body.keys):
            raise ProtocolError(f"{len(body.sizes)} sizes for {len(body.keys)} keys")
        self._admission.check_sizes(body.sizes)
        if body.shared and session.shared is None:
            raise ProtocolError("memory is shared over data connections only")
        if body.remote and not self.one_sided:
            raise ProtocolError("an allocation for a remote writer: this node has no UCX")
        if body.remote and not body.shared:
            raise ProtocolError("an allocation for a remote writer must be shared")
        if len(session.allocations) + len(body.keys) > ALLOCS_MAX:
            return f"more than {ALLOCS_MAX} allocations in one session"
        if body.remote and self._quarantine.full:
            return "too much memory is in quarantine"
        if self._store.awaits(sum(body.sizes)):
            return "the node is still allocating its memory"
        self._sessions.held_memory.check(session.tenant, body.sizes)
        return ""

    def _refusals(self, body: wire.Alloc, now: int) -> bytes:
        buckets, refused = self._admission.admit(body.keys, now)
        return refused or self._journal.refused(buckets, body.options.min_replicas)

    def _allocate(self, session: Session, body: wire.Alloc, now: int) -> Response:
        ids, offsets = [0] * len(body.keys), [0] * len(body.keys)

        def run(items: list[int], buckets: Sequence[int], keys: Sequence[bytes]) -> Sequence[int]:
            sizes = [body.sizes[i] for i in items]
            results = self._core.allocate(wire.Put(list(keys), sizes, body.options), now)
            made = [(i, o) for i, o in zip(items, results, strict=True) if isinstance(o, Object)]
            new = self._sessions.allocate(
                session, [o for _, o in made], now, body.options.min_replicas
            )
            for (i, item), id in zip(made, new, strict=True):
                ids[i], offsets[i] = id, item.offset if session.shares_memory else 0
            statuses = [Status.OK if isinstance(r, Object) else r for r in results]
            for at, result in enumerate(results):
                if result is Status.OK:  # a write-once value is there already
                    offsets[items[at]] = copies = self._journal.copies_of(buckets[at])
                    statuses[at] = status_of_copies(copies, body.options.min_replicas)
            return statuses

        def refused(buckets: Sequence[int]) -> bytes:
            return self._journal.refused(buckets, body.options.min_replicas)

        _, statuses, _ = self._admission.each(body.keys, now, run, refused)
        return Kind.ALLOCATED, wire.Allocated(statuses.statuses, ids, offsets), ()

    def _write(self, session: Session, body: wire.Write, frames: Frames, now: int) -> Response:
        allocation = self._sessions.touch_allocation(session, body.id, now)
        if allocation is None:
            return responses.statuses([Status.CONFLICT])
        item, at = allocation.item, body.offset
        length = sum(memoryview(frame).nbytes for frame in frames)
        if at + length > item.size:
            raise ProtocolError(f"bytes {at} to {at + length} of a value of {item.size}")
        if length:
            allocation.wrote(at, at + length)
        for frame in frames:
            self._store.arena.write(item.offset + at, frame)
            at += memoryview(frame).nbytes
        return responses.statuses(())

    def _commit(
        self, session: Session, body: wire.Commit, frames: Frames, now: int
    ) -> Response | Deferred:
        check_sums(body.checksums, len(body.ids))
        outcome = RequestOutcome(len(body.ids), responses.of_write)
        ready: list[int] = []
        items: list[Object] = []
        served = self._admission.primary if self._admission.all_readable(now) else ()
        taken = self._sessions.take_allocations(session, body.ids)
        for i, allocation in enumerate(taken):
            if allocation is None:
                outcome.statuses[i] = Status.CONFLICT
                continue
            bucket = allocation.item.bucket
            status = Status.OK if bucket in served else self._admission.bucket_status(bucket, now)
            if not (status or allocation.complete):
                status = Status.INVALID
            if status:
                outcome.statuses[i] = status
                self._store.abort_batch([allocation.item])
            else:
                ready.append(i)
                items.append(allocation.item)
                outcome.required = max(outcome.required, allocation.min_replicas)
        note_sums(items, [body.checksums[i] for i in ready] if body.checksums else ())
        corrupt = self._arrivals.corrupt_among(items)
        if corrupt:
            for i, item in zip(ready, items, strict=True):
                if item in corrupt:
                    outcome.set(i, Status.CORRUPT)
            ready = [i for i, item in zip(ready, items, strict=True) if item not in corrupt]
            items = [item for item in items if item not in corrupt]
        self._journal.put(items, ready, outcome, now)
        result: Response | Deferred = outcome.result
        return result

    def _abort(self, session: Session, body: wire.Abort, frames: Frames, now: int) -> Response:
        return responses.statuses(self._sessions.abort(session, body.ids))
