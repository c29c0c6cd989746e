"""Handles key lookups, and reads of whole values, partial values or value locations."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import compress
from typing import Any

from p2pkv import ring
from p2pkv.errors import ProtocolError
from p2pkv.protocol import wire
from p2pkv.protocol.replica_messages import WRITE_ONCE
from p2pkv.protocol.responses import Response
from p2pkv.protocol.wire import Fault, Kind, Status
from p2pkv.server.requests import responses
from p2pkv.server.requests.admission import Admission
from p2pkv.server.requests.core import Found, ServerCore
from p2pkv.server.requests.responses import Frames, Handler
from p2pkv.server.requests.sessions import TOKENS_MAX, Session, Sessions
from p2pkv.server.requests.shared_extents import SharedExtents
from p2pkv.store.objects import Object, RemovalReason
from p2pkv.store.payload import FRAME_JOIN_MAX, STREAM_JOIN_MAX, Span, payload_of

_HIT_OR_MISS = bytes([Status.OK, Status.ON_DISK, Status.MISS])


class ReadHandlers:
    """The handlers of the requests that only read the store."""

    def __init__(
        self, admission: Admission, sharing: SharedExtents, core: ServerCore, sessions: Sessions
    ) -> None:
        self._admission = admission
        self._limits = admission.limits
        self._shared_extents = sharing
        self._core = core
        self._store = core.store
        self._sessions = sessions

    @property
    def handlers(self) -> Mapping[Kind, Handler]:
        """The handler of each kind of request that reads."""
        return {
            Kind.GET: self._get,
            Kind.EXISTS: self._exists,
            Kind.MATCH: self._match,
            Kind.TTL: self._ttls,
            Kind.OPEN: self._open,
            Kind.READ: self._read,
            Kind.RELEASE: self._release,
            Kind.CHECK: self._check,
            Kind.REMOVALS: self._removals,
        }

    # -- values

    def _get(self, session: Session, body: wire.Get, frames: Frames, now: int) -> Response:
        starts, lengths = len(body.starts), len(body.lengths)
        if starts != lengths or starts not in (0, len(body.keys)):
            raise ProtocolError(f"{starts} starts, {lengths} lengths for {len(body.keys)} keys")
        kind, values, held = self._query_core(session, Kind.GET, body, now)
        if isinstance(held, bytes):
            return kind, values, (held,) if held else ()
        with self._releasing(held):
            offsets = values.offsets or [0] * len(held)
            rows = zip(held, body.starts or [0] * len(held), values.sizes, offsets, strict=True)
            sent = [Span(item, start, size) for item, start, size, at in rows if item and not at]
            return kind, values, self._payload(session, sent)

    def _payload(self, session: Session, spans: Sequence[Span]) -> Sequence[object]:
        join_max = FRAME_JOIN_MAX if session.shared is None else STREAM_JOIN_MAX
        return payload_of(self._store, spans, join_max)

    def _query_core(
        self, session: Session, kind: Kind, body: Any, now: int
    ) -> tuple[int, Any, Found]:
        _, refused = self._admission.admit_reads(body.keys, now, of_copies=True)
        return self._core.read(kind, body, refused, now, session.attached)

    @contextmanager
    def _releasing(self, held: Sequence[Object | None]) -> Iterator[None]:
        try:
            yield
        finally:
            self._store.release_batch(filter(None, held))

    def _exists(self, session: Session, body: wire.Exists, frames: Frames, now: int) -> Response:
        kind, response, _ = self._query_core(session, Kind.EXISTS, body, now)
        if body.any_copy and response.statuses.strip(_HIT_OR_MISS):
            return responses.statuses(self._with_copies(session, body.keys, response.statuses, now))
        return kind, response, ()

    def _match(self, session: Session, body: wire.Exists, frames: Frames, now: int) -> Response:
        kind, response, _ = self._query_core(session, Kind.MATCH, body, now)
        if body.any_copy and response.status not in _HIT_OR_MISS:
            rest = self._exists(session, body, frames, now)[1].statuses.lstrip(b"\0")
            response = wire.Matched(len(body.keys) - len(rest), rest[0] if rest else Status.MISS)
        return kind, response, ()

    def _with_copies(
        self, session: Session, keys: Sequence[bytes], statuses: bytes, now: int
    ) -> bytearray:
        """Turns a lookup's rejections into hits where a get with ``any_copy`` would be served."""
        refused = [i for i, status in enumerate(statuses) if status not in _HIT_OR_MISS]
        keys, nothing = [keys[i] for i in refused], [0] * len(refused)
        get = wire.Get(keys, starts=nothing, lengths=nothing, any_copy=True)
        of_get = self._get(session, get, (), now)[1].statuses or nothing
        on_disk = self.write_once_on_disk(list(compress(keys, of_get)), now)
        merged = bytearray(statuses)
        for i, key, status in zip(refused, keys, of_get, strict=True):
            if not status or key in on_disk:
                merged[i] = Status.OK
        return merged

    def write_once_on_disk(self, keys: Sequence[bytes], now: int) -> set[bytes]:
        """Returns the keys whose write-once values a get would have to load from disk.

        Buckets with an uncommitted write are skipped, since that write may be a delete that was
        already acknowledged to a client.
        """
        store = self._store
        if not (store.tier and keys):
            return set()
        buckets, find = ring.buckets_of(keys, store.bucket_count), store.tier.disk.find
        rows = zip(buckets, keys, store.presence(buckets, keys, now), strict=True)
        cold = [(b, key) for b, key, p in rows if p and p.on_disk and self._admission.is_settled(b)]
        return {key for b, key in cold if (block := find(b, key, now)) and block.flags & WRITE_ONCE}

    def _ttls(self, session: Session, body: wire.AskTtls, frames: Frames, now: int) -> Response:
        kind, response, _ = self._query_core(session, Kind.TTL, body, now)
        return kind, response, ()

    def _removals(
        self, session: Session, body: wire.Removals, frames: Frames, now: int
    ) -> Response:
        slot = session.tenant.slot if session.tenant else 0
        return Kind.REMOVED, self._store.removals(body.since, body.most, slot), ()

    def _open(self, session: Session, body: wire.Open, frames: Frames, now: int) -> Response:
        if body.view:
            if session.shared is None:  # Without shared memory the client is sent the values.
                return self._get(session, wire.Get(body.keys), (), now)
            return self._shared_extents.view(session, body, now)
        if len(session.tokens) + len(body.keys) > TOKENS_MAX:
            why = f"more than {TOKENS_MAX} open objects in one session"
            return self._admission.refuse(Fault.NOT_READY, why)
        ids, sizes, sums = [0] * len(body.keys), [0] * len(body.keys), [0] * len(body.keys)

        def run(items: list[int], buckets: Sequence[int], keys: Sequence[bytes]) -> Sequence[int]:
            found = self._store.find_batch(buckets, keys, now, use=True, hold=True)
            there = [(i, o) for i, o in zip(items, found, strict=True) if o is not None]
            with self._releasing(found):
                opened = self._sessions.open(session, [o for _, o in there], now)
            for (i, item), id in zip(there, opened, strict=True):
                ids[i], sizes[i], sums[i] = id, item.size, item.checksum
            return [Status.OK if o is not None else Status.MISS for o in found]

        _, statuses, _ = self._admission.each(body.keys, now, run, reads=True)
        return Kind.OPENED, wire.Opened(statuses.statuses, ids, sizes, sums), ()

    def _read(self, session: Session, body: wire.Read, frames: Frames, now: int) -> Response:
        token = self._sessions.touch_token(session, body.token, now)
        if token is None:
            return Kind.VALUES, wire.Values(bytes([Status.CONFLICT]), [0], []), ()
        if body.length > self._limits.message_bytes_max:
            raise ProtocolError(f"a read of {body.length} bytes exceeds message_bytes_max")
        if body.offset + body.length > token.item.size:
            raise ProtocolError(f"a read past the end of a value of {token.item.size} bytes")
        payload = self._payload(session, [Span(token.item, body.offset, body.length)])
        return Kind.VALUES, wire.Values(b"", [body.length], []), payload

    def _release(self, session: Session, body: wire.Release, frames: Frames, now: int) -> Response:
        if session.shared and self._shared_extents.release_views(session.shared, body.tokens):
            return responses.statuses(())
        return responses.statuses(self._sessions.release(session, body.tokens))

    def _check(self, session: Session, body: wire.Check, frames: Frames, now: int) -> Response:
        offsets = [0] * len(body.keys)

        def run(items: list[int], buckets: Sequence[int], keys: Sequence[bytes]) -> Sequence[int]:
            found = self._store.find_batch(buckets, keys, now, hold=True)
            statuses = self._statuses_of_first(found)
            there = [f for f, s in zip(found, statuses, strict=True) if f is not None and not s]
            with self._releasing(found):
                corrupt = set(self._store.corrupt_among(there))
                self._store.remove_batch(corrupt, RemovalReason.CORRUPT)
            for i, item in zip(items, found, strict=True):
                offsets[i] = item.offset if item is not None and session.shares_memory else 0
            return [
                Status.CORRUPT if item in corrupt else s
                for item, s in zip(found, statuses, strict=True)
            ]

        _, statuses, _ = self._admission.each(body.keys, now, run)
        return Kind.CHECKED, wire.Checked(statuses.statuses, offsets), ()

    def _statuses_of_first(self, found: Sequence[Object | None]) -> list[Status]:
        """Returns OK for as many values as fit one message, DEFERRED for the rest, or MISS."""
        statuses: list[Status] = []
        total = 0
        for item in found:
            if item is None:
                statuses.append(Status.MISS)
                continue
            too_much = total and total + item.size > self._limits.message_bytes_max
            statuses.append(Status.DEFERRED if too_much else Status.OK)
            total += 0 if too_much else item.size
        return statuses
