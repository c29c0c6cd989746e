"""Handles TOUCH, by which engines set their blocks' eviction order (``_native/store/touch.c``).

With exclusive caching, a touch can mark a block as *redundant*: its engine still has it, so it is
evicted first. The mark is cleared if the block is read, touched by another engine, or pinned. If a
backlogged disk has admitted a prompt, its blocks become redundant only after they are written.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from p2pkv import ring
from p2pkv.config import Limits
from p2pkv.errors import ProtocolError
from p2pkv.protocol import wire
from p2pkv.protocol.responses import Response
from p2pkv.protocol.wire import Kind, Touching
from p2pkv.server.requests.responses import Frames, Handler
from p2pkv.server.requests.sessions import Session, Sessions
from p2pkv.store.store import Store

AMPLE = 3
"""Exclusive caching requires a store smaller than this multiple of its engines' caches.

A larger store would gain almost nothing, and would receive each block many times.
"""
FULL = 0.9
"""A store that uses this fraction of its memory is about to evict."""


class Touches:
    """Handles TOUCH, and reports whether the store is small and full enough for exclusive caching.

    ``copies`` returns the replication factor, by which the memory is divided.
    """

    def __init__(
        self,
        store: Store,
        sessions: Sessions,
        limits: Limits,
        copies: Callable[[], int],
    ) -> None:
        self._store, self._sessions, self._limits = store, sessions, limits
        self._copies = copies
        self._caches: dict[Session, tuple[int, int]] = {}
        """Maps each session to (engine id, engine cache bytes). An engine has several sessions."""

    @property
    def handlers(self) -> Mapping[Kind, Handler]:
        return {Kind.TOUCH: self._touch}

    def cache_bytes(self, slot: int | None = None) -> int:
        """Returns the size of the caches of this host's engines, or of those of one tenant."""
        self._caches = {s: n for s, n in self._caches.items() if self._sessions.get(s.id) is s}
        by_engine = {(_slot_of(s), engine): n for s, (engine, n) in self._caches.items()}
        return sum(n for (owner, _), n in by_engine.items() if slot in (None, owner))

    def _touch(self, session: Session, body: wire.Touch, frames: Frames, now: int) -> Response:
        """Updates the blocks' recency in all open buckets.

        A touch changes no value, so the node need not be the primary or hold leases.
        """
        self._check(body)
        if any(span.how is Touching.UNWANTED for span in body.spans):
            self._cancel_prefetches(body.spans)
            return Kind.TOUCHED, wire.Touched(b""), ()
        found = self._store.touch(body.spans, body.engine, now)
        if not body.cache_bytes:
            return Kind.TOUCHED, wire.Touched(found), ()
        self._caches[session] = body.engine, body.cache_bytes
        used, memory = self._store.memory_for(slot := _slot_of(session))
        # A disk does not count, since it may be slow, failed or beyond its write budget.
        is_small = memory / max(1, self._copies()) < AMPLE * self.cache_bytes(slot)
        return Kind.TOUCHED, wire.Touched(found, is_small, used > FULL * memory), ()

    def _cancel_prefetches(self, spans: Sequence[wire.TouchSpan]) -> None:
        keys = [
            head + span.tails[at : at + span.tail_bytes]
            for span in spans
            for head in span.heads
            for at in range(0, len(span.tails), span.tail_bytes)
        ]
        if tier := self._store.tier:
            buckets = ring.buckets_of(keys, self._store.bucket_count)
            tier.loads.prefetches.cancel(set(zip(buckets, keys, strict=True)))

    def _check(self, body: wire.Touch) -> None:
        if any(len(span.tails) % span.tail_bytes for span in body.spans):
            raise ProtocolError("the length of a span's tails is not a multiple of its tail_bytes")
        # A span without blocks still costs work for each key prefix in ``heads``, so those count
        # against the limit.
        keys = sum(span.key_count or len(span.heads) for span in body.spans)
        if keys > self._limits.batch_keys_max:
            raise ProtocolError(f"{keys} keys, limit batch_keys_max")


def _slot_of(session: Session) -> int:
    return session.tenant.slot if session.tenant else 0
