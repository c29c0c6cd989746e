"""Python bindings for a node's replication logs. The rules are in ``_native/replication``.

Native threads use the same logs, so entries may be appended and committed between two Python calls,
as permitted by the last ``Log.configure``.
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
from p2pkv.protocol.wire import Status, buckets_in
from p2pkv.store.objects import Object, Summary, Tombstones
from p2pkv.store.recovery import Succession
from p2pkv.store.store import Bindings, Store
from p2pkv.store.succession import Successor
from p2pkv.types import Member

LAPSED_KEPT_NS: Final = 2 * SECOND_NS
"""A grace period during which a replica retains an expired object, without serving it.

The primary may have extended the time to live just before it expired, and that message may still be
in flight.
"""

Results = list[tuple[int, int]]
"""For each key of a write: its status, and the number of in-sync members that have the write."""
Row = tuple[int, bytes, int, int]
"""(bucket, key, object ref, checksum). The last two are 0 for operations other than a put."""


class LogOptions(NamedTuple):
    """Holds the remaining fields of ``struct p2pkv_log_options``, which explains them."""

    in_flight_max: int = LOG_ENTRIES_MAX // 2
    entries_max: int = 1024
    batch_bytes: int = 16 << 20
    message_bytes_max: int = default(Limits, "message_bytes_max")
    head_bytes_max: int = default(Limits, "head_bytes_max")
    locate_min: int = 2 << 10
    lapsed_kept_ns: int = LAPSED_KEPT_NS
    traced: bool = False


class Batching(IntFlag):
    """Selects the kinds of batches that a sender takes."""

    MESSAGES = 1
    """Batches whose values fit into one message."""
    STAGED = 2
    """Batches with a single oversized value, which is sent ahead in STAGE requests."""
    ALL = 3


class _NativeRecord(Struct, array_like=True, frozen=True, gc=False):
    """The base class of records from native code. The field order matches the C code."""


class LogEntry(_NativeRecord, frozen=True):
    """Describes an operation in a log. ``origin`` is the epoch in which it was first proposed."""

    seq: int
    origin: int
    op: Op


class Progress(_NativeRecord, frozen=True):
    """A follower's last acknowledged entry, highest entry sent, and time of last progress."""

    acked: int
    tried: int
    at_ns: int


class LogCounters(_NativeRecord, frozen=True):
    """Replication counters since startup.

    The first four count what was sent and acknowledged. The last three count the value bytes
    received through shared memory, by RDMA, and in messages.
    """

    batches: int
    batches_lost: int
    operations: int
    value_bytes: int
    pulled_bytes: int
    rdma_bytes: int
    tcp_bytes: int


class _Finished(_NativeRecord, frozen=True, tag=0):
    token: int
    results: Results


class LostCopy(_NativeRecord, frozen=True, tag=1):
    """Reports that a primary found a value corrupt, or that a backup lacks one for any reason."""

    bucket: int
    key_hash: int
    stamp: int
    checksum: int
    as_primary: int


class Pinned(_NativeRecord, frozen=True, tag=2):
    """Reports that another node's PIN or UNPIN was committed for this object."""

    bucket: int
    ref: int
    op: Op


class Noted(_NativeRecord, frozen=True, tag=3):
    """Reports that a COMPARE was committed. See ``digests.DigestNote``."""

    bucket: int
    position: int
    summary: Summary
    stamps: list[tuple[int, int]] | None
    unsettled: set[int]


class Drained(_NativeRecord, frozen=True, tag=4):
    """Reports that a primary that no longer serves has committed its whole log."""

    bucket: int


class Traced(_NativeRecord, frozen=True, tag=5):
    """Reports that an entry was committed or discarded. It needs the option ``traced``."""

    bucket: int
    entry: LogEntry
    committed: int
    as_primary: int


Event = LostCopy | Pinned | Noted | Drained | Traced


class Batch(NamedTuple):
    """A batch is a REPLICATE for one member. Its values stay referenced until ``Logs.release``."""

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
    """Returns the ``p2pkv_member`` number by which the native code knows the member."""
    return xxh3_64_intdigest(encode(member)) or 1


class Logs:
    """Holds one replication log for each of the store's buckets."""

    address = 0
    """This is the address of the ``struct p2pkv_logs``."""

    def __init__(self, store: Store, min_in_sync: int, options: LogOptions) -> None:
        self.store = store
        self.source = encode((str(store.arena.path), store.arena.size, store.arena.proof))
        """The arena's path, size and proof token, with which a peer on this host can map it."""
        self._waiting: dict[int, Callable[[Results], object]] = {}
        self._tokens = itertools.count(1)
        self._events: deque[_Finished | Event] = deque()
        self.address = self.call("open", (store.bucket_count, min_in_sync, *map(int, options)))

    def __del__(self) -> None:
        if self.address and not self.store.inherited:
            self.call("close")

    def call(self, name: str, *arguments: object) -> Any:
        """Calls a function of ``_native/replication/python.c``, and returns its decoded result."""
        function, decode = _bindings[name]
        return decode(function(self.store.address, encode((self.address, *arguments))))

    def events(self) -> Iterator[Event]:
        """Yields the pending events in order.

        It also runs the callbacks of finished writes, which may submit further writes.
        """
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
        """Returns the number of the last committed entry of each bucket."""
        return list(self.call("applied"))

    # -- writing

    def refusals(self, buckets: Sequence[int], min_replicas: int = 1) -> bytes:
        """Returns a status for each bucket: OK, or the reason why it currently rejects writes."""
        return bytes(self.call("refusals", min_replicas, buckets))

    def idle(self) -> tuple[int, int, list[tuple[int, int]]]:
        """Returns sets of buckets, each as an integer with a bit per bucket.

        The first has those without a prepared entry, a learner, an eligible member or a comparison.
        The second has those that accept writes. Then come the buckets of each follower, with its
        ``number_of``.
        """
        idle, writable, peers = self.call("idle")
        followers = [(peer, bits) for peer, bitmap in peers if (bits := buckets_in(bitmap))]
        return buckets_in(idle), buckets_in(writable), followers

    def settled(
        self, buckets: Sequence[int], keys: Sequence[bytes], now: int
    ) -> list[Object | None]:
        """Returns the object of each key, or None if there is none or a prepared operation is about
        to change it. Eviction counts this as a use."""
        return list(self.call("settled", now, list(zip(buckets, keys, strict=True))))

    def keep(self, places: Sequence[tuple[int, bytes]], now: int) -> bytes:
        """Marks each (bucket, key) as recently used, and returns the statuses of ``wire.Kept``."""
        return bytes(self.call("keep", now, places))

    def submit(
        self,
        op: Op,
        rows: Sequence[Row],
        then: Callable[[Results], object],
        now: int,
        min_replicas: int = 1,
    ) -> None:
        """Submits an operation like ``op`` for each row. ``events`` later calls ``then``."""
        token = self._token(then)
        self.call("submit", now, token, min_replicas, op.kind, op.ttl_ms, op.extra, rows)

    def submit_range(
        self, bucket: int, prefix: bytes, limit: int, then: Callable[[Results], object], now: int
    ) -> tuple[int, bool, Status]:
        """Deletes up to about ``limit`` keys that have the prefix.

        Returns how many keys are deleted, whether more remain, and OK or the reason for a
        rejection.
        """
        token = self._token(then)
        count, more, status = self.call("submit_range", now, token, limit, (bucket, prefix))
        return count, bool(more), Status(status)

    def _token(self, then: Callable[[Results], object]) -> int:
        token = next(self._tokens)
        self._waiting[token] = then
        return token

    def repair(self, bucket: int, key: bytes, ref: int, now: int) -> bool:
        """Makes all copies of the key have the object ``ref``, or no value if that is 0.

        Returns False if that cannot be done now, or if the key has changed. See ``p2pkv_repair``.
        """
        return bool(self.call("repair", now, (bucket, key, ref)))

    # -- sending

    def due(self, among: Iterable[Member]) -> list[Member]:
        """Returns those of the given members that may have entries waiting to be sent."""
        due = self.call("due")
        return [member for member in among if number_of(member) in due] if due else []

    def next_batch(
        self, to: Member, now: int, *, located: bool = False, which: Batching = Batching.ALL
    ) -> Batch | None:
        """Returns the next batch for the member, or None if there is nothing to send.

        With ``located``, the member copies large values from this node's memory by itself.
        """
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
        """Records that a batch got no response, so all unacknowledged entries are resent."""
        self.call("not_delivered", number_of(to))

    def resend(self, sent_until: int) -> list[int]:
        """Retransmits entries that were sent by time ``sent_until`` and are still unacknowledged.

        Returns the buckets that this node leads and that have uncommitted entries.
        """
        return self.call("resend", max(0, sent_until)) or []


class Log:
    """Gives a replica access to its bucket's log. ``replication.h`` explains the calls."""

    def __init__(self, logs: Logs, bucket: int) -> None:
        self._logs = logs
        self._call = logs.call
        self._bucket = bucket
        self.successor = Successor(logs.store.tier, bucket)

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
        """Returns how many in-sync members have everything that is committed."""
        return int(self._call("copies", self._bucket))

    def entries(self) -> list[LogEntry]:
        """Returns the entries that are prepared but not committed."""
        return list(self._call("entries", self._bucket))

    def progress(self, follower: Member) -> Progress:
        progress: Progress = self._call("progress", self._bucket, number_of(follower))
        return progress

    def configure(self, terms: Iterable[int], followers: Iterable[Iterable[int]], now: int) -> None:
        """Sets the log's role, epoch and other settings (``terms``), and its followers.

        The change is in effect for all native threads when this returns.
        """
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
        """Discards the bucket's log entries and objects."""
        self.restart(0)
        self._logs.store.drop_bucket(self._bucket)

    def open_bucket(self, epoch: int = 0) -> None:
        """Opens the bucket for a reset in ``epoch``, or to receive a snapshot if ``epoch`` is 0."""
        self.drop_bucket()
        self._logs.store.open_bucket(self._bucket, epoch)

    def keep_write_once(self, epoch: int) -> None:
        """Resets the open bucket in ``epoch``, with only its write-once values."""
        self.restart(0)
        self._logs.store.keep_write_once(self._bucket, epoch)

    def learned(self, base: int) -> None:
        self.restart(base)
        self._logs.store.learned(self._bucket)

    @property
    def is_ready(self) -> bool:
        """False while the store is still recovering or dropping the bucket's values."""
        return self._bucket not in self._logs.store.backlog

    @property
    def has_hard_pins(self) -> bool:
        return self._logs.store.hard_pins(self._bucket) > 0

    def prioritize(self) -> None:
        """Has the store make this bucket ready first, because clients wait for it."""
        self._logs.store.backlog.prioritize(self._bucket)

    def begin_tombstones(self, epoch: int) -> None:
        """Starts recording tombstones for deleted and replaced keys, at the start of ``epoch``."""
        self._logs.store.set_tombstones(self._bucket, Tombstones(epoch))

    def note_epoch(self, epoch: int) -> None:
        self._logs.store.note_epoch(self._bucket, epoch)

    def expect_succession(self, succession: Succession) -> None:
        self.note_epoch(0)
        for recovery in self._logs.store.recoveries:
            recovery.expect_succession(self._bucket, succession)


class Arrival:
    """Holds a received REPLICATE and the memory for its values, until it is accepted or aborted.

    The caller writes ``size`` bytes of payload into ``views``. ``staged`` is the ref of a value
    that was sent ahead in pieces. Raises ProtocolError if the message is inconsistent.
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
        """True if an allocation failed only temporarily, so that a retry should succeed."""
        view = self._arena.view
        self.views = [view[at : at + n] if at else memoryview(bytearray(n)) for at, n in places]

    def fill(self, frames: Sequence[wire.Buffer]) -> None:
        """Copies the whole payload into the values' memory."""
        values = payloads.gathered(frames, [len(view) for view in self.views])
        for view, value in zip(self.views, values, strict=True):
            view[:] = b"".join(value) if isinstance(value, tuple) else value

    def pull(self, source: memoryview) -> bool:
        """Copies the values that are in the sender's memory. Returns False if they are gone."""
        there = address_of(source), len(source)
        return not lib.p2pkv_arrival_pull(self._address, self._arena.address, *there)

    def verify(self) -> int:
        """Drops the values that fail their checksums, and returns how many there were."""
        return int(lib.p2pkv_arrival_verify(self._address, self._arena.address))

    def accept(self) -> wire.Replicated:
        """Appends the operations to the logs, and returns the response. All bytes must be there."""
        response: wire.Replicated = self._end(accept=True)
        return response

    def detach(self) -> int:
        """Returns the ``struct p2pkv_arrival`` address. The caller must accept or abort it."""
        address, self._address, self.views = self._address, 0, []
        return int(address)

    def abort(self) -> None:
        """Discards the operations and their values. It does nothing if the arrival has ended."""
        self._end(accept=False)

    def _end(self, accept: bool) -> Any:
        address = self.detach()
        return self._logs.call("end_arrival", address, int(accept)) if address else None
