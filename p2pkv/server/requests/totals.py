"""Handles SUM, which adds up this node's values by prefix: first in memory, and then on disk.

Each request does a little of the work, and its response has a cursor for the next. The node keeps
nothing in between, so a request may be repeated, and an abandoned sum costs nothing.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from hashlib import blake2b

from p2pkv.clock import SECOND_NS, monotonic
from p2pkv.errors import ProtocolError
from p2pkv.protocol import wire
from p2pkv.protocol.responses import Deferred, Response
from p2pkv.protocol.wire import Kind
from p2pkv.server.requests.admission import Admission
from p2pkv.server.requests.ranges import after_job, check_prefix, in_steps
from p2pkv.server.requests.responses import Frames, Handler
from p2pkv.server.requests.sessions import Session
from p2pkv.store.store import Store
from p2pkv.store.totals import Totals

WORK_NS = SECOND_NS // 10
"""A request is answered after about this long."""
ON_DISK = 1 << 63
"""This bit marks a position on disk."""


class Summing:
    """Handles SUM."""

    def __init__(self, admission: Admission, store: Store) -> None:
        self._admission = admission
        self._store = store
        self._secret = secrets.token_bytes(16)

    @property
    def handlers(self) -> Mapping[Kind, Handler]:
        return {Kind.SUM: self._sum}

    def _sum(
        self, session: Session, body: wire.Sum, frames: Frames, began: int
    ) -> Response | Deferred:
        check_prefix(session, body.prefix)
        position, tier = self._position_of(body.cursor), self._store.tier
        primary = filter(self._admission.leads, range(self._store.bucket_count))
        totals = Totals(self._store, body.prefix, primary)

        def has_time() -> bool:
            return not totals.is_full and monotonic() - began < WORK_NS

        def respond(position: int) -> Response:
            return Kind.SUMMED, wire.Summed(totals.groups(), self._cursor_of(position)), ()

        def in_memory(now: int) -> Response | None:
            nonlocal position
            if position := totals.add_memory(position, now):
                return None if has_time() else respond(position)
            return respond(ON_DISK if tier and tier.disk.most_with(body.prefix) else 0)

        def on_disk() -> int:
            at = totals.add_disk(position - ON_DISK, monotonic())
            while at and has_time():
                at = totals.add_disk(at, monotonic())
            return at and at + ON_DISK

        if tier and position >= ON_DISK:
            return after_job(self._store, tier.threads, on_disk, respond)
        return in_steps(self._store, in_memory, began)

    # A position would tell a tenant how much the others have stored, so a cursor is encrypted.

    def _cursor_of(self, position: int) -> bytes:
        nonce = secrets.token_bytes(8)
        return nonce + (position ^ self._pad(nonce)).to_bytes(8) if position else b""

    def _position_of(self, cursor: bytes) -> int:
        if len(cursor) not in (0, 16):
            raise ProtocolError(f"a cursor of {len(cursor)} bytes")
        return int.from_bytes(cursor[8:]) ^ self._pad(cursor[:8]) if cursor else 0

    def _pad(self, nonce: bytes) -> int:
        return int.from_bytes(blake2b(nonce, digest_size=8, key=self._secret).digest())
