"""A node's replication logs, as Python reaches them. ``_native/replication`` has the rules.

Native threads use the same logs, so between two calls entries come and are committed, as far as the
terms allow that were configured last.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import IntFlag
from functools import lru_cache
from typing import Any, Final, NamedTuple

from msgspec import Struct
from msgspec.msgpack import encode
from xxhash import xxh3_64_intdigest

from p2pkv._native.library import lib
from p2pkv.clock import SECOND_NS
from p2pkv.config import Limits, default
from p2pkv.errors import ProtocolError
from p2pkv.protocol import payloads, wire
from p2pkv.protocol.buffers import address_of
from p2pkv.protocol.replica_messages import LOG_ENTRIES_MAX, Op, PrepareAck
from p2pkv.protocol.wire import Status
from p2pkv.store.objects import Object, Summary
from p2pkv.store.store import Bindings, Store
from p2pkv.types import Member

LAPSED_KEPT_NS: Final = 2 * SECOND_NS
"""So long what has expired stays, seen by nobody, on a node that has copies: the primary may have
prolonged its time to live just before, and the word of it is on its way."""

Results = list[tuple[int, int]]
"""For each key of a write its status, and how many members in sync have what was done."""
Row = tuple[int, bytes, int, int]
"""Bucket and key; of a put its object's ref and checksum, else zeros."""


class LogOptions(NamedTuple):
    """The rest of ``struct p2pkv_log_options``, which explains them."""

    in_flight_max: int = LOG_ENTRIES_MAX // 2
    entries_max: int = 1024
    batch_bytes: int = 16 << 20
    message_bytes_max: int = default(Limits, "message_bytes_max")
    head_bytes_max: int = default(Limits, "head_bytes_max")
    locate_min: int = 2 << 10
    lapsed_kept_ns: int = LAPSED_KEPT_NS
    traced: bool = False


class Batching(IntFlag):
    """Which batches a sender takes."""

    MESSAGES = 1
    STAGED = 2
    """One value that no message holds."""
    ALL = 3


class _Told(Struct, array_like=True, frozen=True, gc=False):
    """What the native code tells, with the fields in its order."""


class LogEntry(_Told, frozen=True):
    """An operation in a log; ``origin`` is the epoch in which it was first proposed."""

    seq: int
    origin: int
    op: Op


class Progress(_Told, frozen=True):
    """Up to where a follower has acknowledged and was ever sent, and when it last got on."""

    acked: int
    tried: int
    at_ns: int


class LogCounters(_Told, frozen=True):
    """Since the start: what was sent and acknowledged, and taken from neighbours' memory."""

    batches: int
    batches_lost: int
    operations: int
    value_bytes: int
    pulled_bytes: int


class _Finished(_Told, frozen=True, tag=0):
    token: int
    results: Results


class LostCopy(_Told, frozen=True, tag=1):
    """A primary found a value corrupt, or a backup lacks one for whatever reason."""

    bucket: int
    key_hash: int
    stamp: int
    checksum: int
    as_primary: int


class Pinned(_Told, frozen=True, tag=2):
    """A PIN or UNPIN of another node was committed for this object."""

    bucket: int
    ref: int
    op: Op


class Noted(_Told, frozen=True, tag=3):
    """A COMPARE was committed: see ``digests.Note``."""

    bucket: int
    position: int
    summary: Summary
    stamps: list[tuple[int, int]] | None
    unsettled: set[int]


class Drained(_Told, frozen=True, tag=4):
    """A primary that does not serve has committed its whole log."""

    bucket: int


class Traced(_Told, frozen=True, tag=5):
    """With ``traced``: an entry was committed or discarded."""

    bucket: int
    entry: LogEntry
    committed: int
    as_primary: int


Event = LostCopy | Pinned | Noted | Drained | Traced


class Batch(NamedTuple):
    """A REPLICATE for one member. Its values are held until ``Logs.release``."""

    to: Member
    body: wire.Replicate
    payload: list[memoryview]
    held: list[int]


_bindings: Final = Bindings(
    "log",
    counters=LogCounters,
    end_arrival=wire.Replicated | None,
    entries=list[LogEntry],
    settled=list[Object | None],
    events=list[_Finished | Event] | None,
    next_batch=tuple[wire.Replicate, list[tuple[int, int, int]]] | None,
    progress=Progress,
)


@lru_cache(4096)
def number_of(member: Member) -> int:
    """Its ``p2pkv_member``."""
    return xxh3_64_intdigest(encode(member)) or 1


class Logs:
    """One log for each of the store's buckets."""

    address = 0
    """Of the ``struct p2pkv_logs``."""

    def __init__(self, store: Store, min_in_sync: int, options: LogOptions) -> None:
        self.store = store
        self.source = encode((str(store.arena.path), store.arena.size, store.arena.proof))
        """What a peer on this host needs to find this node's memory."""
        self._waiting: dict[int, Callable[[Results], object]] = {}
        self._tokens = itertools.count(1)
        self._events: deque[_Finished | Event] = deque()
        self.address = self.call("open", (store.bucket_count, min_in_sync, *map(int, options)))

    def __del__(self) -> None:
        if self.address and not self.store.inherited:
            self.call("close")

    def call(self, name: str, *arguments: object) -> Any:
        """A function of ``_native/replication/python.c``."""
        function, decode = _bindings[name]
        return decode(function(self.store.address, encode((self.address, *arguments))))

    def events(self) -> Iterator[Event]:
        """What has happened, in its order. Tells writers on the way, who may write again."""
        self._events += self.call("events") or ()
        while self._events:
            event = self._events.popleft()
            if isinstance(event, _Finished):
                self._waiting.pop(event.token)(event.results)
            else:
                yield event

    def counters(self) -> LogCounters:
        counters: LogCounters = self.call("counters")
        return counters

    def applied(self) -> list[int]:
        """For each bucket up to where it is committed."""
        return list(self.call("applied"))

    # -- writing

    def refusals(self, buckets: Sequence[int], min_replicas: int = 1) -> bytes:
        """For each bucket why it takes no write now, or OK."""
        return bytes(self.call("refusals", min_replicas, buckets))

    def settled(
        self, buckets: Sequence[int], keys: Sequence[bytes], now: int
    ) -> list[Object | None]:
        """The object of each key that no operation is about to change. Eviction counts a use."""
        return list(self.call("settled", now, list(zip(buckets, keys, strict=True))))

    def keep(self, places: Sequence[tuple[int, bytes]], now: int) -> bytes:
        """Counts a use of each bucket and key, and returns the statuses of ``wire.Kept``."""
        return bytes(self.call("keep", now, places))

    def submit(
        self,
        op: Op,
        rows: Sequence[Row],
        then: Callable[[Results], object],
        now: int,
        min_replicas: int = 1,
    ) -> None:
        """An operation like ``op`` for each row. ``then`` is called from ``events``."""
        token = self._token(then)
        self.call("submit", now, token, min_replicas, op.kind, op.ttl_ms, op.extra, rows)

    def submit_range(
        self, bucket: int, prefix: bytes, limit: int, then: Callable[[Results], object], now: int
    ) -> tuple[int, bool, Status]:
        """Delete the first keys with a prefix: how many, whether there are more, and a refusal."""
        token = self._token(then)
        count, more, status = self.call("submit_range", now, token, limit, (bucket, prefix))
        return count, bool(more), Status(status)

    def _token(self, then: Callable[[Results], object]) -> int:
        token = next(self._tokens)
        self._waiting[token] = then
        return token

    def repair(self, bucket: int, key: bytes, ref: int, now: int) -> bool:
        """See ``p2pkv_repair``."""
        return bool(self.call("repair", now, (bucket, key, ref)))

    # -- sending

    def due(self, among: Iterable[Member]) -> list[Member]:
        """Those that may have something to be sent."""
        due = self.call("due")
        return [member for member in among if number_of(member) in due] if due else []

    def next_batch(
        self, to: Member, now: int, *, located: bool = False, which: Batching = Batching.ALL
    ) -> Batch | None:
        """``located``: it fetches large values from this node's memory by itself."""
        made = self.call("next_batch", now, number_of(to), which, self.source if located else b"")
        if made is None:
            return None
        (body, values), view = made, self.store.arena.view
        payload = [view[offset : offset + size] for _, offset, size in values if size]
        return Batch(to, body, payload, [ref for ref, _, _ in values])

    def release(self, batch: Batch) -> None:
        if batch.held and self.store.address:
            self.call("release", batch.held)

    def take_acks(self, sender: Member, acks: Sequence[PrepareAck], now: int) -> None:
        self.call("take_acks", now, number_of(sender), encode((acks,)))

    def not_delivered(self, to: Member) -> None:
        """A batch got no answer: what it has not acknowledged is sent again."""
        self.call("not_delivered", number_of(to))

    def resend(self, sent_until: int) -> list[int]:
        """The same for what was sent up to then. Answers our buckets that have entries."""
        return self.call("resend", max(0, sent_until)) or []


class Log:
    """One bucket's, as its replica sees it; ``replication.h`` explains the calls."""

    def __init__(self, logs: Logs, bucket: int) -> None:
        self._logs = logs
        self._call = logs.call
        self._bucket = bucket

    def __len__(self) -> int:
        applied, last = self._call("span", self._bucket)
        return int(last - applied)

    @property
    def applied(self) -> int:
        return int(self._call("span", self._bucket)[0])

    @property
    def last(self) -> int:
        return int(self._call("span", self._bucket)[1])

    @property
    def writable(self) -> bool:
        return not any(self._logs.refusals([self._bucket]))

    @property
    def whole_copies(self) -> int:
        """How many members in sync have all that is committed."""
        return int(self._call("copies", self._bucket))

    def entries(self) -> list[LogEntry]:
        """Those that are prepared and not committed."""
        return list(self._call("entries", self._bucket))

    def progress(self, follower: Member) -> Progress:
        progress: Progress = self._call("progress", self._bucket, number_of(follower))
        return progress

    def configure(self, terms: Iterable[int], followers: Iterable[Iterable[int]], now: int) -> None:
        """Once this returns, all threads go by these terms."""
        fields = [int(field) for follower in followers for field in follower]
        self._call("configure", self._bucket, now, list(map(int, terms)), fields)

    def abandon(self) -> None:
        self._call("abandon", self._bucket)

    def restart(self, base: int) -> None:
        self._call("restart", self._bucket, base)

    def commit(self, end: int, now: int) -> None:
        self._call("commit", self._bucket, now, end)

    def reconcile(self, base: int, origins: Sequence[int], now: int) -> None:
        self._call("reconcile", self._bucket, now, base, origins)

    def drop_bucket(self) -> None:
        """Let go of entries and objects."""
        self.restart(0)
        self._logs.store.drop_bucket(self._bucket)

    def open_bucket(self, epoch: int = 0) -> None:
        """Hold it: as it starts anew in this epoch, or else to learn it."""
        self.drop_bucket()
        self._logs.store.open_bucket(self._bucket, epoch)

    def learned(self, base: int) -> None:
        self.restart(base)
        if tier := self._logs.store.tier:
            tier.learned(self._bucket)

    def note_epoch(self, epoch: int) -> None:
        if tier := self._logs.store.tier:
            tier.note_epoch(self._bucket, epoch)


class Arrival:
    """A REPLICATE with room for its values, to be accepted or aborted. Raises ProtocolError.

    ``size`` bytes of payload go into ``views``. ``staged``: the ref of a value that came before.
    """

    def __init__(
        self, logs: Logs, sender: Member, body: wire.Replicate, size: int, now: int, staged: int = 0
    ) -> None:
        self._logs, self._arena = logs, logs.store.arena
        made = logs.call("stage", now, number_of(sender), size, staged, encode(body))
        if made is None:
            raise ProtocolError(f"operations, origins, places and {size} bytes of payload disagree")
        self._address, stalled, places = made
        self.stalled = bool(stalled)
        """Whether some value would find room in a moment."""
        view = self._arena.view
        self.views = [view[at : at + n] if at else memoryview(bytearray(n)) for at, n in places]

    def fill(self, frames: Sequence[wire.Buffer]) -> None:
        """Copy the whole payload."""
        values = payloads.gathered(frames, [len(view) for view in self.views])
        for view, value in zip(self.views, values, strict=True):
            view[:] = b"".join(value) if isinstance(value, tuple) else value

    def pull(self, source: memoryview) -> bool:
        """Copy the values that lie in the sender's memory. False: they are no longer there."""
        there = address_of(source), len(source)
        return not lib.p2pkv_arrival_pull(self._address, self._arena.address, *there)

    def verify(self) -> int:
        """Go on without the values that are not what their checksums say; how many."""
        return int(lib.p2pkv_arrival_verify(self._address, self._arena.address))

    def accept(self) -> wire.Replicated:
        """All bytes are there."""
        answer: wire.Replicated = self._end(accept=True)
        return answer

    def abort(self) -> None:
        """They will not come. Does nothing once it has ended."""
        self._end(accept=False)

    def _end(self, accept: bool) -> Any:
        address, self._address, self.views = self._address, 0, []
        return self._logs.call("end_arrival", address, int(accept)) if address else None
