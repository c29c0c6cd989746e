"""Implements ``Cache.why_miss``, a diagnostic call that explains why a key was not found.

The explanation combines this cache's recent operations on the key with the metrics of the node that
serves the key. ``key_history.py`` stores the operations and derives the reason.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from p2pkv import clock
from p2pkv.adapters.cache.key_history import (
    KeyHistory,
    KeyNote,
    KeyOutcome,
    WhyMiss,
    explain,
    explain_present,
    with_disk,
)
from p2pkv.client import Client
from p2pkv.client_access import CallContext, ClientAccess, Key, stats_of
from p2pkv.errors import P2PKVError
from p2pkv.protocol.requests import Operation
from p2pkv.protocol.wire import NodeStats


class MissExplainer:
    """Tracks the last ``keys_max`` keys. Thread-safe, and only ``why`` blocks."""

    def __init__(self, client: Client, keys_max: int) -> None:
        self._client, self._keys_max = client, keys_max
        self._lock = threading.Lock()
        self._writes = KeyHistory(keys_max)
        self._late = KeyHistory(keys_max)
        """Keys whose last lookup may have reported a miss only because loading was too slow."""

    def stored(self, keys: Sequence[Key], outcomes: Sequence[Any], ttl_ns: int) -> None:
        """Notes the outcomes of puts."""
        if not self._keys_max:
            return
        now = clock.monotonic()
        # Keys with the same outcome share one note.
        by_error: dict[str, list[bytes]] = {}
        by_generation: dict[int, list[bytes]] = {}
        for key, outcome, place in zip(keys, outcomes, self._client.locate(keys), strict=True):
            if isinstance(outcome, P2PKVError):
                error = f"{type(outcome).__name__}: {outcome}"
                by_error.setdefault(error, []).append(as_bytes(key))
            else:
                generation = place.generation if place else -1
                by_generation.setdefault(generation, []).append(as_bytes(key))
        with self._lock:
            for generation, names in by_generation.items():
                self._writes.note(names, KeyNote(KeyOutcome.STORED, now, ttl_ns, generation))
            for error, names in by_error.items():
                self._writes.note(names, KeyNote(KeyOutcome.FAILED, now, detail=error))

    def dropped(self, keys: Sequence[Key], why: str) -> None:
        """Notes puts that were never sent."""
        note = KeyNote(KeyOutcome.DROPPED, clock.monotonic(), detail=why)
        with self._lock:
            self._writes.note(map(as_bytes, keys), note)

    def deleted(self, keys: Sequence[Key]) -> None:
        with self._lock:
            self._writes.note(map(as_bytes, keys), KeyNote(KeyOutcome.DELETED, clock.monotonic()))

    def looked_up(
        self, hits: Sequence[Key], declined: Sequence[Key], maybe_late: Sequence[Key], now: int
    ) -> None:
        """Records a lookup's results for ``why``.

        ``declined`` keys were present, but slower to load than to compute. ``maybe_late`` keys
        missed in a lookup with a load time budget, so they may have been on a busy disk.
        """
        with self._lock:
            if maybe_late:
                self._late.note(map(as_bytes, maybe_late), KeyNote(KeyOutcome.NOT_IN_TIME, now))
            self._late.forget(map(as_bytes, hits))
            if declined:
                self._late.note(map(as_bytes, declined), KeyNote(KeyOutcome.DECLINED, now))

    def why(self, key: Key, is_there: bool, timeout_s: float) -> WhyMiss:
        """Returns why a key is or was a miss, although its primary responds."""
        stats = {}
        # This also refreshes the ring, which may be stale: a new primary's shared index can serve
        # reads before this client's ring lists that primary.
        with suppress(P2PKVError):
            stats = ClientAccess(self._client).run(partial(self._stats_of_primary, key), timeout_s)
        (place,) = self._client.locate([key])
        generation = place.generation if place is not None else -1
        owner = next((s.figures for s in stats.values() if place and s.member == place.member), {})
        with self._lock:
            note, forgotten = self._writes.of(as_bytes(key)), self._writes.forgotten_total
            if is_there:
                return explain_present(self._late.of(as_bytes(key)), note, owner)
        return with_disk(explain(note, generation, forgotten, clock.monotonic()), owner)

    def _stats_of_primary(self, key: Key, ctx: CallContext) -> Operation[dict[str, NodeStats]]:
        yield from ctx.newest_table()
        return (yield from stats_of(ctx, [at.member for at in self._client.locate([key]) if at]))


def as_bytes(key: Key) -> bytes:
    return key.encode() if isinstance(key, str) else bytes(key)
