"""Submits the writes handled in Python to the replication logs, and processes the logs' events.

``Journal`` collects the results of the writes into a status for each key of a request. It also
handles the events that report lost copies, other nodes' pins and anti-entropy's comparisons.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from itertools import compress, groupby
from typing import Any, Final

from p2pkv.clock import MILLISECOND_NS
from p2pkv.protocol.replica_messages import (
    Op,
    OpKind,
)
from p2pkv.protocol.responses import Deferred
from p2pkv.protocol.wire import Status
from p2pkv.server.replicas.local_replicas import Objects, Replicas
from p2pkv.server.replicas.range_chunks import RangeChunks
from p2pkv.server.replicas.staged_values import Oversized
from p2pkv.store.digests import (
    ComparisonSchedule,
    DigestNote,
    Notes,
    Slice,
)
from p2pkv.store.objects import Object
from p2pkv.store.pins import KeyPins
from p2pkv.store.replication_log import LAPSED_KEPT_NS, Event, LostCopy, Noted, Pinned, Results, Row
from p2pkv.store.store import ALL, Store
from p2pkv.types import BucketId

CORRUPT_MAX = 4096
"""How many objects that were corrupt here are remembered, so that a copy can restore them."""
GIVEN_UP_MAX = 16384
"""How many objects dropped as a backup are remembered, to be restored as primary."""
PINS_PER_CHUNK = 1024
"""How many pins go to a learner per chunk. The log holds this many beside the clients' writes."""


def status_of_copies(copies: int, required: int) -> Status:
    """Returns NOT_ENOUGH_REPLICAS for a write with fewer copies than required, else OK.

    ``copies`` is 0 if the operation had nothing to write, which is OK.
    """
    return Status.NOT_ENOUGH_REPLICAS if 0 < copies < required else Status.OK


class RequestOutcome(Deferred):
    """Collects the per-key statuses of one request, which may arrive asynchronously.

    ``copies[i]`` is the number of in-sync members that have the write of key ``i``, or 0 if nothing
    was written.
    """

    __slots__ = ("_build", "_left", "copies", "required", "statuses")

    def __init__(
        self, size: int, build: Callable[[RequestOutcome], Any], required: int = 1
    ) -> None:
        super().__init__()
        self.statuses = bytearray(size)
        self.copies = bytearray(size)
        self.required = required
        """A write with fewer copies than this gets NOT_ENOUGH_REPLICAS, although it is applied."""
        self._left = 1
        self._build = build

    def expect(self, at: Sequence[int]) -> Callable[[Results], None]:
        """Returns a callback that takes the results of the keys at these positions.

        If a key gets several results, the first one that is not OK stays.
        """

        def arrive(results: Results) -> None:
            for i, (status, copies) in zip(at, results, strict=True):
                if not self.statuses[i]:
                    self.statuses[i], self.copies[i] = status, copies
            self.close()

        self._left += 1
        return arrive

    def set(self, at: int, status: int, copies: int = 0) -> None:
        """Sets a status that is known already."""
        self.statuses[at] = status or status_of_copies(copies, self.required)
        self.copies[at] = min(copies, 255)

    def close(self) -> None:
        """Counts one expected result as arrived, and completes the request after the last.

        The creator must also call it once, after its last call to ``expect``.
        """
        self._left -= 1
        if not self._left:
            self.complete(self._build(self))

    @property
    def result(self) -> Any:
        """Closes the outcome, and returns the response if complete, else the outcome itself."""
        self.close()
        return self if self.response is None else self.response


class Journal:
    """Submits writes to the logs and handles their events, as the ``Objects`` of the replicas.

    Journal and replicas need each other, so ``make_replicas`` is called with the journal. ``wake``
    is called when there is something to be sent to the other copies.
    """

    def __init__(
        self,
        store: Store,
        pins: KeyPins,
        clock: Callable[[], int],
        make_replicas: Callable[[Objects], Replicas],
        *,
        wake: Callable[[], object] = lambda: None,
    ) -> None:
        self.store = store
        self.replicas: Final = make_replicas(self)
        self.logs: Final = self.replicas.logs
        self.wake: Final = wake
        self._pins = pins
        self._clock = clock
        self._range_chunks = RangeChunks()
        self._unsent_pins: dict[int, list[tuple[bytes, bytes]]] = {}
        """For each bucket, the owner and key of the pins that a learner has yet to be sent."""
        self._pins_refused: set[int] = set()
        self.copies_dropped = 0
        """How many copies this node lost as a backup: they did not fit, were evicted or corrupt."""
        self.dropped: dict[int, int] = {}
        """For each bucket, how many lost copies have not been reported to its primary."""
        self.corrupt: OrderedDict[tuple[int, int], tuple[int, int]] = OrderedDict()
        """The stamp and checksum of values found corrupt as primary, by bucket and key hash."""
        self.given_up: OrderedDict[tuple[int, int], int] = OrderedDict()
        """The stamps of the values that this node dropped as a backup, by bucket and key hash."""
        self.notes = Notes()
        self.schedule = ComparisonSchedule()
        """Chooses the bucket to compare next, and prefers those whose copies may differ."""
        self.oversized = Oversized(store, self.replicas.get)

    # -- writing; ``at`` is where in the outcome each key belongs

    def refused(self, buckets: Sequence[int], required: int) -> bytes:
        """Returns a status for each bucket if any of them rejects writes now, else empty bytes.

        Callers check this before they allocate memory for values.
        """
        statuses = self.logs.refusals(buckets, required)
        return statuses if any(statuses) else b""

    def copies_of(self, bucket: int) -> int:
        """Returns how many in-sync members have all that is committed in the bucket.

        A member that has dropped any object is not counted, since it may lack the key in question.
        """
        return self.replicas.by_bucket[bucket].log.whole_copies

    def _submit(
        self, op: Op, rows: Sequence[Row], at: Sequence[int], outcome: RequestOutcome, now: int
    ) -> None:
        if self.replicas.hot_leases.ends:
            rows, at = self._without_hot_leased(op, rows, at, outcome, now)
        self.logs.submit(op, rows, outcome.expect(at), now, outcome.required)
        self.replicas.settle(now)
        if self.replicas.shared:
            self.wake()

    def _without_hot_leased(
        self, op: Op, rows: Sequence[Row], at: Sequence[int], outcome: RequestOutcome, now: int
    ) -> tuple[Sequence[Row], Sequence[int]]:
        """Returns the rows, and their positions, that no hot-copy lease holds back.

        A key with hot copies is not changed before their leases end. It gets STALLED, so its client
        retries.
        """
        shortens = op.kind == OpKind.EXPIRE and op.ttl_ms
        if not (shortens or op.kind in (OpKind.PUT, OpKind.DELETE)):
            return rows, at
        free = {}
        for i, row in zip(at, rows, strict=True):
            if self.replicas.hot_leases.recall(row[0], row[1], now, op.ttl_ms * MILLISECOND_NS):
                outcome.set(i, Status.STALLED)
            else:
                free[i] = row
        return list(free.values()), list(free)

    def put(
        self, items: Sequence[Object], at: Sequence[int], outcome: RequestOutcome, now: int
    ) -> None:
        """Submits a PUT for each allocated and filled object. Aborts those that get STALLED."""
        rows = [(item.bucket, item.key, item.ref, item.checksum) for item in items]
        self._submit(Op(OpKind.PUT, b""), rows, at, outcome, now)
        if Status.STALLED in outcome.statuses:
            results = zip(items, [outcome.statuses[i] for i in at], strict=True)
            self.store.abort_batch(item for item, status in results if status == Status.STALLED)

    def delete(
        self,
        buckets: Sequence[int],
        keys: Sequence[bytes],
        at: Sequence[int],
        outcome: RequestOutcome,
        now: int,
    ) -> None:
        self._submit(Op(OpKind.DELETE, b""), _rows(buckets, keys), at, outcome, now)

    def expire(
        self,
        buckets: Sequence[int],
        keys: Sequence[bytes],
        ttl_ms: int,
        at: Sequence[int],
        outcome: RequestOutcome,
        now: int,
    ) -> None:
        self._submit(Op(OpKind.EXPIRE, b"", ttl_ms=ttl_ms), _rows(buckets, keys), at, outcome, now)

    def delete_range(
        self, bucket: int, prefix: bytes, limit: int, outcome: RequestOutcome, now: int
    ) -> tuple[int, bool, Status]:
        """Deletes about ``limit`` keys that start with ``prefix``.

        Returns how many were deleted, True if there are more, and a status that is OK if the bucket
        could be written.
        """
        hot_leases = self.replicas.hot_leases
        if hot_leases.recall_range(bucket, prefix, now):
            # Recall the leases in all buckets now, so that the client waits for their expiry once
            # rather than once per bucket.
            for later in hot_leases.ends:
                hot_leases.recall_range(later, prefix, now)
            return 0, False, Status.STALLED
        shared = bucket in self.replicas.shared
        if shared and (refused := self.refused([bucket], 1)):
            return 0, False, Status(refused[0])
        summary = self.store.summary(bucket)
        left = self._range_chunks.take(bucket, prefix, summary.objects if summary else 0, now)
        limit = limit if left > 0 else ALL
        if shared:
            self.wake()
            result = self.logs.submit_range(bucket, prefix, limit, outcome.expect([0]), now)
        else:
            result = *self.store.delete_range(bucket, prefix, now, limit=limit), Status.OK
        count, more, _ = result
        if more:
            self._range_chunks.go_on(bucket, prefix, left - count, now)
        return result

    def pin(
        self, owner: bytes, bucket: int, key: bytes, ttl_ms: int, outcome: RequestOutcome, at: int
    ) -> None:
        """Replicates a pin that was made here, or its removal if ``ttl_ms`` is 0."""
        if bucket in self.replicas.shared:
            op = Op(OpKind.PIN if ttl_ms else OpKind.UNPIN, b"", ttl_ms=ttl_ms, extra=owner)
            self._submit(op, _rows([bucket], [key]), [at], outcome, self._clock())

    def copied(self, bucket: int) -> None:
        """Replicates the bucket's pins after a snapshot or repair, since neither carries pins."""
        # If chunks are in flight, they continue with the new list.
        idle = bucket not in self._unsent_pins
        self._unsent_pins[bucket] = self._pins.of_bucket(bucket)
        if idle:
            self._pass_pins(bucket)
        self.wake()

    def release_pins(self, bucket: int) -> None:
        """Forgets a learner's earlier pins, which may be outdated. The primary sends its own."""
        self._pins.release_bucket(bucket)

    def _pass_pins(self, bucket: int) -> None:
        """Submits the next chunk of the pins that a learner lacks.

        Each pin's current state is looked up, because an UNPIN may have entered the log since the
        list was built.
        """
        left, now = self._unsent_pins[bucket], self._clock()
        replica = self.replicas.by_bucket.get(BucketId(bucket))
        chunk: list[tuple[int, bytes, bytes]] = []
        while replica and replica.followers and left and len(chunk) < PINS_PER_CHUNK:
            pin = left.pop()
            if (ttl_ms := (self._pins.end_of(*pin) - now) // MILLISECOND_NS) > 0:
                chunk.append((ttl_ms, *pin))
        if replica:
            replica.is_passing_pins = bool(chunk)
        if not chunk:
            del self._unsent_pins[bucket]
            return

        def passed(outcome: RequestOutcome) -> None:
            refused = [pin[1:] for pin in compress(chunk, outcome.statuses)]
            self._unsent_pins[bucket] += refused
            if len(refused) < len(chunk):
                self._pass_pins(bucket)
            else:
                self._pins_refused.add(bucket)

        outcome = RequestOutcome(len(chunk), passed)
        for (ttl_ms, owner), alike in groupby(range(len(chunk)), lambda i: chunk[i][:2]):
            at, op = list(alike), Op(OpKind.PIN, b"", ttl_ms=ttl_ms, extra=owner)
            self._submit(op, [(bucket, chunk[i][2], 0, 0) for i in at], at, outcome, now)
        outcome.close()

    def compare(self, bucket: int, part: Slice | None, outcome: RequestOutcome) -> None:
        """Has each replica add a digest of its contents at this log position to its ``notes``."""
        op = Op(OpKind.COMPARE, b"", extra=part.encode() if part else b"")
        self._submit(op, _rows([bucket], [b""]), [0], outcome, self._clock())

    def repair(self, bucket: int, key: bytes, item: Object | None) -> bool:
        """Submits a repair that replicates this node's committed value of ``key`` again.

        If this node has no value, all replicas get the newly allocated ``item`` instead, or drop
        the key if ``item`` is None. Returns False if the repair is not possible now.
        """
        self.wake()
        self.replicas.note_copied(bucket, now := self._clock())
        return self.logs.repair(bucket, key, item.ref if item else 0, now)

    def reap(self, now: int) -> None:
        """Removes expired objects and abandoned staged values, and resends rejected pins.

        A node that has copies of other primaries' buckets keeps expired objects ``LAPSED_KEPT_NS``
        longer.
        """
        self.oversized.reap(now)
        refused, self._pins_refused = self._pins_refused, set()
        for bucket in refused:
            self._pass_pins(bucket)
        copies = len(self.store.buckets) > len(self.replicas.served)
        self.store.reap(now, LAPSED_KEPT_NS if copies else 0)

    # -- what the logs report

    def take(self, event: Event, now: int) -> None:
        match event:
            case LostCopy():
                self._note_lost(event)
            case Pinned(bucket, ref, op):
                self._repin(bucket, ref, op, now)
            case Noted(bucket, position, summary, pairs, unsettled):
                stamps = None if pairs is None else dict(pairs)
                note = DigestNote(position, summary.objects, summary.digest, stamps, unsettled)
                self.notes.add(bucket, note)

    def _note_lost(self, lost: LostCopy) -> None:
        """Remembers a lost object, which ``anti_entropy`` may restore from another copy."""
        if lost.as_primary:
            self.corrupt[lost.bucket, lost.key_hash] = lost.stamp, lost.checksum
            self.schedule.doubt(lost.bucket)
            if len(self.corrupt) > CORRUPT_MAX:
                self.corrupt.popitem(last=False)
        else:
            self.copies_dropped += 1
            self.dropped[lost.bucket] = self.dropped.get(lost.bucket, 0) + 1
            self.given_up[lost.bucket, lost.key_hash] = lost.stamp
            if len(self.given_up) > GIVEN_UP_MAX:
                self.given_up.popitem(last=False)

    def _repin(self, bucket: int, ref: int, op: Op, now: int) -> None:
        if op.kind == OpKind.UNPIN:
            self._pins.unpin(op.extra, op.key)
        elif (item := self.store.find(bucket, op.key, now)) and item.ref == ref:
            self._pins.pin(op.extra, item, now + op.ttl_ms * MILLISECOND_NS, copied=True)


def _rows(buckets: Sequence[int], keys: Sequence[bytes]) -> list[Row]:
    return [(bucket, key, 0, 0) for bucket, key in zip(buckets, keys, strict=True)]
