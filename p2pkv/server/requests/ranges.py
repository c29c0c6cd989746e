"""Runs SCAN and DELETE_RANGE in chunks. Each response says where the client should resume."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Executor
from typing import Any

from p2pkv import ring
from p2pkv.clock import SECOND_NS, monotonic
from p2pkv.errors import ProtocolError
from p2pkv.protocol import wire
from p2pkv.protocol.responses import Deferred, Response
from p2pkv.protocol.tenants import MAGIC
from p2pkv.protocol.wire import Kind, Status
from p2pkv.server.replicas.state_machine import Journal, RequestOutcome
from p2pkv.server.requests.admission import Admission
from p2pkv.server.requests.responses import Frames, Handler
from p2pkv.server.requests.sessions import Session
from p2pkv.store.disk.blocks import Block
from p2pkv.store.store import Store

BUCKETS_PER_CHUNK = 256
KEYS_PER_CHUNK = 8192
"""The most keys that one chunk may have to sort, which takes a few milliseconds."""
DELETE_CHUNK_NS = SECOND_NS // 4
"""The time limit for searching one large bucket, once a DELETE_RANGE has deleted some keys."""


class Ranges:
    """Handles SCAN and DELETE_RANGE, which iterate over the keys with a given prefix."""

    def __init__(self, admission: Admission, journal: Journal) -> None:
        self._admission = admission
        self._journal = journal
        self._store = journal.store
        self._keys_max = admission.limits.scan_keys_max

    @property
    def handlers(self) -> Mapping[Kind, Handler]:
        return {Kind.SCAN: self._scan, Kind.DELETE_RANGE: self.delete}

    def next_chunk(self, buckets: Sequence[int], prefix: bytes) -> Iterator[int]:
        """Yields the buckets of one chunk: the first, and as many more as are cheap to process."""
        keys, tier = 0, self._store.tier
        disk = tier.disk if tier and tier.disk.most_with(prefix) > KEYS_PER_CHUNK else None
        for i, bucket in enumerate(buckets[:BUCKETS_PER_CHUNK]):
            keys += max(self._store.unsorted(bucket), disk.count(bucket) if disk else 0)
            if i and keys > KEYS_PER_CHUNK:
                return
            yield bucket

    def _scan(
        self, session: Session, body: wire.Scan, frames: Frames, now: int
    ) -> Response | Deferred:
        _check(session, body)
        sorting = self._store.sorting(body.buckets[0])

        # A page must make progress, so it waits until its first bucket is sorted.
        def step(now: int) -> Response | None:
            return self._page(body, now) if next(sorting, True) else None

        return in_steps(self._store, step, now)

    def _page(self, body: wire.Scan, now: int) -> Response:
        keys: list[bytes] = []
        sizes: list[int] = []
        finished, after, limit = 0, body.after, min(body.limit, self._keys_max)
        status = Status.OK
        for bucket in self.next_chunk(body.buckets, body.prefix):
            status = self._admission.bucket_status(bucket, now)
            if status or len(keys) >= limit:
                break
            most = limit - len(keys) + 1
            more_keys, more_sizes = self._store.listing(bucket, now, body.prefix, after, most)
            keys += more_keys
            sizes += more_sizes
            if len(keys) > limit:
                del keys[-1], sizes[-1]
                break
            finished, after = finished + 1, b""
        return Kind.PAGE, wire.Page(keys, sizes, finished, status), ()

    def buckets_of(self, body: wire.Scan, page: wire.Page) -> list[int]:
        """Returns the buckets that the in-memory scan for ``page`` covered, fully or partly."""
        full = len(page.keys) >= min(body.limit, self._keys_max)
        return body.buckets[: page.finished + (full and not page.status)]

    def merge(self, body: wire.Scan, page: wire.Page, blocks: Sequence[Block]) -> Response:
        """Merges a page of keys in memory with the disk blocks of its ``buckets_of``."""
        order = {bucket: i for i, bucket in enumerate(self.buckets_of(body, page))}
        buckets = ring.buckets_of(page.keys, self._store.bucket_count)
        if refused := self._admission.refusals(
            [*body.buckets[: page.finished], *buckets[-1:]], monotonic()
        ):
            return Kind.PAGE, wire.Page([], [], 0, max(refused)), ()
        sizes = {(order[block.bucket], block.key): block.size for block in blocks}
        sizes |= {(order[b], k): n for b, k, n in zip(buckets, page.keys, page.sizes, strict=True)}
        found, limit = (
            sorted(at for at in sizes if at > (0, body.after)),
            min(body.limit, self._keys_max),
        )
        end = (found[limit][0], Status.OK) if len(found) > limit else (page.finished, page.status)
        del found[limit:]
        return Kind.PAGE, wire.Page([k for _, k in found], [sizes[at] for at in found], *end), ()

    def delete(
        self,
        session: Session,
        body: wire.DeleteRange,
        frames: Frames,
        now: int,
        stored: Mapping[int, list[bytes]] | None = None,
    ) -> Response | Deferred:
        """Deletes one chunk of a range, and reports how far it got.

        If given, ``stored`` maps each bucket of the chunk to its matching keys on disk.
        """
        _check(session, body)
        count, finished, limit = 0, 0, min(body.limit, self._keys_max)
        status = Status.OK

        def respond(outcome: RequestOutcome) -> Response:
            ended = Status(outcome.statuses[0]) or status
            return Kind.DELETED, wire.Deleted(count, finished, ended), ()

        outcome, began = RequestOutcome(1, respond), now

        def step(now: int) -> Response | Deferred | None:
            nonlocal count, finished, status, stored
            for bucket in stored or self.next_chunk(body.buckets, body.prefix):
                status = self._admission.bucket_status(bucket, now)
                if status or count >= limit:
                    break
                keys = stored[bucket] if stored else []
                found = self._store.presence([bucket] * len(keys), keys, now)
                deleted, more, status = self._journal.delete_range(
                    bucket, body.prefix, limit - count, outcome, now
                )
                count += 0 if status else deleted + sum(there.on_disk for there in found if there)
                is_alone = bucket not in self._journal.replicas.shared
                # The store stopped early, after skipping many non-matching keys. Continue in the
                # next loop iteration, because every response must make progress.
                goes_on = more and is_alone and not finished and count < limit
                if goes_on and (not count or now - began < DELETE_CHUNK_NS):
                    stored = {bucket: []}
                    return None
                if more or status:
                    break
                finished += 1
            result: Response | Deferred = outcome.result
            return result

        return in_steps(self._store, step, now)


def _check(session: Session, body: wire.Scan | wire.DeleteRange) -> None:
    if len(set(body.buckets)) < len(body.buckets):
        raise ProtocolError(f"{len(body.buckets)} buckets, some of them more than once")
    check_prefix(session, body.prefix)


def check_prefix(session: Session, prefix: bytes) -> None:
    """Raises ProtocolError if a holder of the cluster's key asks for a tenant's keys."""
    if session.tenant is None and prefix.startswith(MAGIC):
        raise ProtocolError("the keys with this prefix are a tenant's: use that tenant's key file")


def in_steps(
    store: Store, step: Callable[[int], Response | Deferred | None], now: int
) -> Response | Deferred:
    """Calls ``step`` with the time, once in each loop iteration, until it has a response."""
    if (first := step(now)) is not None:
        return first
    deferred, loop = Deferred(), asyncio.get_running_loop()

    def go_on() -> None:
        if not store.address:
            return
        if (response := step(monotonic())) is None:
            loop.call_soon(go_on)
        else:
            deferred.follow(response)

    loop.call_soon(go_on)
    return deferred


def after_job(
    store: Store,
    threads: Executor,
    job: Callable[[], Any],
    then: Callable[[Any], Response | Deferred],
) -> Deferred:
    """Runs ``job`` in a thread, and then passes its result to ``then`` on the event loop."""
    response = Deferred()

    def go_on(done: asyncio.Future[Any]) -> None:
        if store.address:
            response.follow(then(done.result()))

    asyncio.wrap_future(threads.submit(job)).add_done_callback(go_on)
    return response
