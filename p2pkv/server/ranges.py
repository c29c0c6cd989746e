"""SCAN and DELETE_RANGE, in turns: an answer says how far it came, and its client goes on."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence

from p2pkv.clock import monotonic
from p2pkv.errors import ProtocolError
from p2pkv.protocol import wire
from p2pkv.protocol.responses import Deferred, Response
from p2pkv.protocol.wire import Kind, Status
from p2pkv.replicas.state_machine import Journal, Outcome
from p2pkv.server.admission import Admission
from p2pkv.server.answers import Frames, Handler
from p2pkv.server.sessions import Session
from p2pkv.store.objects import Object

BUCKETS_IN_TURN = 256
KEYS_IN_TURN = 8192
"""So many may have to be sorted in one turn: a few milliseconds."""


class Ranges:
    """Requests that go through buckets, by a prefix."""

    def __init__(self, admission: Admission, journal: Journal) -> None:
        self._admission = admission
        self._journal = journal
        self._store = journal.store
        self._keys_max = admission.limits.scan_keys_max

    @property
    def handlers(self) -> Mapping[Kind, Handler]:
        return {Kind.SCAN: self._scan, Kind.DELETE_RANGE: self._delete}

    def _in_turn(self, buckets: Sequence[int]) -> Iterator[int]:
        """The first bucket, and those behind it that are little work."""
        keys = 0
        for i, bucket in enumerate(buckets[:BUCKETS_IN_TURN]):
            summary = self._store.summary(bucket)
            keys += summary.objects if summary else 0
            if i and keys > KEYS_IN_TURN:
                return
            yield bucket

    def _scan(
        self, session: Session, body: wire.Scan, frames: Frames, now: int
    ) -> Response | Deferred:
        _check_distinct(body.buckets)
        if self._store.sort(body.buckets[0], KEYS_IN_TURN):
            return self._page(body, now)
        answer = Deferred()
        asyncio.get_running_loop().call_soon(self._sort_on, body, answer, KEYS_IN_TURN)
        return answer

    def _sort_on(self, body: wire.Scan, answer: Deferred, steps: int) -> None:
        """A page must make progress, so it waits for its first bucket. Turns grow until they outrun
        the keys that are put meanwhile."""
        if not self._store.address:
            return
        if self._store.sort(body.buckets[0], steps):
            answer.complete(self._page(body, monotonic()))
        else:
            asyncio.get_running_loop().call_soon(self._sort_on, body, answer, steps + 64)

    def _page(self, body: wire.Scan, now: int) -> Response:
        found: list[Object] = []
        finished, after, limit = 0, body.after, min(body.limit, self._keys_max)
        status = Status.OK
        for bucket in self._in_turn(body.buckets):
            status = self._admission.bucket_status(bucket, now)
            if status or len(found) >= limit:
                break
            most = limit - len(found) + 1
            found += self._store.objects(bucket, now, prefix=body.prefix, after=after, limit=most)
            if len(found) > limit:
                found.pop()
                break
            finished, after = finished + 1, b""
        keys, sizes = [item.key for item in found], [item.size for item in found]
        return Kind.PAGE, wire.Page(keys, sizes, finished, status), ()

    def _delete(
        self, session: Session, body: wire.DeleteRange, frames: Frames, now: int
    ) -> Response | Deferred:
        _check_distinct(body.buckets)
        count, finished, limit = 0, 0, min(body.limit, self._keys_max)
        status = Status.OK

        def told(outcome: Outcome) -> Response:
            ended = Status(outcome.statuses[0]) or status
            return Kind.DELETED, wire.Deleted(count, finished, ended), ()

        outcome = Outcome(1, told)
        for bucket in self._in_turn(body.buckets):
            status = self._admission.bucket_status(bucket, now)
            if status or count >= limit:
                break
            deleted, more, status = self._journal.delete_range(
                bucket, body.prefix, limit - count, outcome, now
            )
            count += deleted
            if more or status:
                break
            finished += 1
        result: Response | Deferred = outcome.result
        return result


def _check_distinct(buckets: Sequence[int]) -> None:
    if len(set(buckets)) < len(buckets):
        raise ProtocolError(f"{len(buckets)} buckets, some of them more than once")
