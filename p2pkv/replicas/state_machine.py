"""Writes that Python takes, on their way into the logs; and what the logs report back."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from itertools import compress, groupby
from typing import Any, Final

from p2pkv.clock import MILLISECOND_NS, SECOND_NS
from p2pkv.protocol.replica_messages import (
    Op,
    OpKind,
)
from p2pkv.protocol.responses import Deferred
from p2pkv.protocol.wire import Status
from p2pkv.replicas.local_replicas import Objects, Replicas
from p2pkv.replicas.range_chunks import RangeChunks
from p2pkv.replicas.staged_values import Oversized
from p2pkv.store.digests import (
    DigestNote,
    Notes,
    Slice,
    Turns,
)
from p2pkv.store.objects import Object
from p2pkv.store.pins import KeyPins
from p2pkv.store.replication_log import LAPSED_KEPT_NS, Event, LostCopy, Noted, Pinned, Results, Row
from p2pkv.store.store import ALL, Store
from p2pkv.types import BucketId

CORRUPT_MAX = 4096
"""Objects that were corrupt here and that another copy may still give back."""
GIVEN_UP_MAX = 16384
"""Objects that this node gave up as a backup and may want back as primary."""
PINS_PER_CHUNK = 1024
"""Passed to a learner at once: the log has room for so many beside the clients' writes."""
PINS_TIMEOUT_NS = 5 * SECOND_NS
"""So long a bucket is not handed over while none of its pins gets through."""


def status_of_copies(copies: int, required: int) -> Status:
    """Of a write that so many members have; 0: nothing was done."""
    return Status.NOT_ENOUGH_REPLICAS if 0 < copies < required else Status.OK


class RequestOutcome(Deferred):
    """The statuses of one request, some of which are known later.

    ``copies[i]`` is how many members in sync have what key i's write did; 0: nothing was done.
    """

    __slots__ = ("_build", "_left", "copies", "required", "statuses")

    def __init__(
        self, size: int, build: Callable[[RequestOutcome], Any], required: int = 1
    ) -> None:
        super().__init__()
        self.statuses = bytearray(size)
        self.copies = bytearray(size)
        self.required = required
        """A write that fewer members have is reported, though it is done."""
        self._left = 1
        self._build = build

    def expect(self, at: Sequence[int]) -> Callable[[Results], None]:
        """Takes the results of these keys later. Of several, the first that is not OK stays."""

        def arrive(results: Results) -> None:
            for i, (status, copies) in zip(at, results, strict=True):
                if not self.statuses[i]:
                    self.statuses[i], self.copies[i] = status, copies
            self.close()

        self._left += 1
        return arrive

    def set(self, at: int, status: int, copies: int = 0) -> None:
        """A status that is known now."""
        self.statuses[at] = status or status_of_copies(copies, self.required)
        self.copies[at] = min(copies, 255)

    def close(self) -> None:
        """No more will be expected (or: one that was expected is there)."""
        self._left -= 1
        if not self._left:
            self.complete(self._build(self))

    @property
    def result(self) -> Any:
        """The answer if it is complete, else this, which will have it."""
        self.close()
        return self if self.response is None else self.response


class Journal:
    """See the module. It is the ``Objects`` of the replicas.

    Each needs the other, so ``make_replicas`` is given this. ``wake`` is called when there is
    something to be sent to the other copies.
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
        self._unpassed: dict[int, list[tuple[bytes, bytes]]] = {}
        """By bucket, owner and key of the pins that a learner has yet to hear of."""
        self._pins_refused: set[int] = set()
        self.copies_dropped = 0
        """Copies for which there was no room, or that were evicted or corrupt here, as a backup."""
        self.dropped: dict[int, int] = {}
        """By bucket how many of them its primary has not been told of."""
        self.corrupt: OrderedDict[tuple[int, int], tuple[int, int]] = OrderedDict()
        """By bucket and key hash the stamp and checksum of what was corrupt here, as primary."""
        self.given_up: OrderedDict[tuple[int, int], int] = OrderedDict()
        """By bucket and key hash the stamp of what this node gave up, as a backup."""
        self.notes = Notes()
        self.turns = Turns()
        """Which of our buckets is compared next: soon those whose copies may differ."""
        self.oversized = Oversized(store, self.replicas.get)

    # -- writing; ``at`` is where in the outcome each key belongs

    def refused(self, buckets: Sequence[int], required: int) -> bytes:
        """A status for each bucket that takes no write now; empty: all do. To be asked before room
        is made for values."""
        statuses = self.logs.refusals(buckets, required)
        return statuses if any(statuses) else b""

    def copies_of(self, bucket: int) -> int:
        """How many members in sync have what is committed; who lacks some of it may lack any."""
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
        """A key with hot copies is not changed before their loans end: its client asks again."""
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
        """Make allocated objects, whose bytes are there, visible; or take them back."""
        rows = [(item.bucket, item.key, item.ref, item.checksum) for item in items]
        self._submit(Op(OpKind.PUT, b""), rows, at, outcome, now)
        if Status.STALLED in outcome.statuses:
            told = zip(items, map(outcome.statuses.__getitem__, at), strict=True)
            self.store.abort_batch(item for item, status in told if status == Status.STALLED)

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

        Answers how many, whether there are more, and whether the bucket may be written.
        """
        hot_leases = self.replicas.hot_leases
        if hot_leases.recall_range(bucket, prefix, now):
            for later in hot_leases.ends:  # so that it waits once, and not at each bucket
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
            turn = self.logs.submit_range(bucket, prefix, limit, outcome.expect([0]), now)
        else:
            turn = *self.store.delete_range(bucket, prefix, now, limit=limit), Status.OK
        count, more, _ = turn
        if more:
            self._range_chunks.go_on(bucket, prefix, left - count, now)
        return turn

    def pin(
        self, owner: bytes, bucket: int, key: bytes, ttl_ms: int, outcome: RequestOutcome, at: int
    ) -> None:
        """Tell the copies of a pin that was made here; ``ttl_ms`` 0: that was undone."""
        if bucket in self.replicas.shared:
            op = Op(OpKind.PIN if ttl_ms else OpKind.UNPIN, b"", ttl_ms=ttl_ms, extra=owner)
            self._submit(op, _rows([bucket], [key]), [at], outcome, self._clock())

    def copied(self, bucket: int) -> None:
        """A learner has got the bucket's objects, which do not say who pins them."""
        idle = bucket not in self._unpassed  # else the turns that are going on take these
        self._unpassed[bucket] = self._pins.of_bucket(bucket)
        if idle:
            self._pass_pins(bucket, progress=True)
        self.wake()

    def _pass_pins(self, bucket: int, *, progress: bool) -> None:
        """The next turn, with the pins as they are now: an UNPIN may be in the log before it."""
        left, now = self._unpassed[bucket], self._clock()
        replica = self.replicas.by_bucket.get(BucketId(bucket))
        turn: list[tuple[int, bytes, bytes]] = []
        while replica and replica.followers and left and len(turn) < PINS_PER_CHUNK:
            pin = left.pop()
            if (ttl_ms := (self._pins.end_of(*pin) - now) // MILLISECOND_NS) > 0:
                turn.append((ttl_ms, *pin))
        if replica and (progress or not turn):
            replica.stays_until_ns = now + PINS_TIMEOUT_NS if turn else 0
        if not turn:
            del self._unpassed[bucket]
            return

        def passed(outcome: RequestOutcome) -> None:
            refused = [pin[1:] for pin in compress(turn, outcome.statuses)]
            self._unpassed[bucket] += refused
            if len(refused) < len(turn):
                self._pass_pins(bucket, progress=True)
            else:
                self._pins_refused.add(bucket)

        outcome = RequestOutcome(len(turn), passed)
        for (ttl_ms, owner), alike in groupby(range(len(turn)), lambda i: turn[i][:2]):
            at, op = list(alike), Op(OpKind.PIN, b"", ttl_ms=ttl_ms, extra=owner)
            self._submit(op, [(bucket, turn[i][2], 0, 0) for i in at], at, outcome, now)
        outcome.close()

    def compare(self, bucket: int, part: Slice | None, outcome: RequestOutcome) -> None:
        """Let each copy note what it holds at this point of the log (``notes``)."""
        op = Op(OpKind.COMPARE, b"", extra=part.encode() if part else b"")
        self._submit(op, _rows([bucket], [b""]), [0], outcome, self._clock())

    def repair(self, bucket: int, key: bytes, item: Object | None) -> bool:
        """Make all copies have the committed object; where there is none here, an allocated one or
        nothing. False: not now."""
        self.wake()
        return self.logs.repair(bucket, key, item.ref if item else 0, self._clock())

    def reap(self, now: int) -> None:
        """Take away what has expired, later on a node that has copies of others' buckets; and what
        was staged in vain. Pins that were refused are passed again."""
        self.oversized.reap(now)
        refused, self._pins_refused = self._pins_refused, set()
        for bucket in refused:
            self._pass_pins(bucket, progress=False)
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
        """Other copies may have it still; see ``anti_entropy``."""
        if lost.as_primary:
            self.corrupt[lost.bucket, lost.key_hash] = lost.stamp, lost.checksum
            self.turns.doubt(lost.bucket)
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
            self._pins.pin(op.extra, item, now + op.ttl_ms * MILLISECOND_NS)


def _rows(buckets: Sequence[int], keys: Sequence[bytes]) -> list[Row]:
    return [(bucket, key, 0, 0) for bucket, key in zip(buckets, keys, strict=True)]
