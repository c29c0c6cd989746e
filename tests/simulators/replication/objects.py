"""A simulated node's values, in a real store that is small enough to read whole after each step."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping
from itertools import count

from p2pkv.protocol.replica_messages import BATCH, Op, OpKind
from p2pkv.store.arena import Arena
from p2pkv.store.dormant_values import Earlier
from p2pkv.store.objects import DECIDED, Object, extent_bytes
from p2pkv.store.recovery import Lineage
from p2pkv.store.replication_log import Event, LostCopy, Row, Traced
from p2pkv.store.store import Store
from p2pkv.store.tier import TierOptions

ARENA_BYTES = 64 << 10
VALUE_BYTES = 4
FILLER_BYTES = 2 << 10
"""The largest extent of a filler value."""
TTL_MS = 1 << 30
"""A TTL longer than any schedule, so that no value actually expires."""

Content = dict[bytes, tuple[int, bool]]
"""Maps each key to (value, has a TTL).

A value is an integer that also serves as its own checksum, so the checksum in a log entry
identifies the value that the entry puts.
"""


def changed(content: Content, op: Op) -> Content:
    """The reference model: returns a bucket's expected content after applying ``op``."""
    if op.kind == OpKind.PUT:
        return {**content, op.key: (op.checksum, False)}
    if op.kind == OpKind.EXPIRE:
        return {key: (value, ends or key == op.key) for key, (value, ends) in content.items()}
    return {key: held for key, held in content.items() if not key.startswith(op.key)}


_spare: list[Store] = []
"""The stores of exited processes, kept so that new processes can reuse their arenas."""


def _arena() -> Arena:
    if _spare:
        store = _spare.pop()
        store.close()
        return store.arena
    arena = Arena.create(ARENA_BYTES, "sim")
    arena.path.unlink()
    return arena


class SimObjects:
    """Implements ``p2pkv.server.replicas.local_replicas.Objects`` on a small real Store."""

    def __init__(
        self,
        buckets: int,
        tier: TierOptions | None = None,
        lineage: Callable[[], Lineage] | None = None,
        kept: tuple[Arena, Earlier] | None = None,
    ) -> None:
        arena, earlier = kept or (_arena(), None)
        self.store = Store(
            arena,
            bucket_count=buckets,
            metadata_limit_bytes=ARENA_BYTES,
            tier=tier,
            lineage=lineage,
            earlier=earlier,
        )
        self.close = weakref.finalize(self, _spare.append, self.store)
        self.traced: list[Traced] = []

    def take(self, event: Event, now: int) -> None:
        if not isinstance(event, LostCopy):
            assert isinstance(event, Traced), event
            self.traced.append(event)

    def release_pins(self, bucket: int) -> None:
        """Does nothing, since simulated clients do not call ``pin``."""

    def evict(self, now: int) -> None:
        """Evicts every unreferenced value, by requesting all memory."""
        for bucket in sorted(self.store.buckets)[:1]:
            sizes = [ARENA_BYTES >> shift for shift in range(1, 14) for _ in range(2)]
            made = self.store.allocate_batch([bucket] * len(sizes), [b"-"] * len(sizes), sizes, now)
            self.store.abort_batch(item for item in made if isinstance(item, Object))

    def top_up(self, now: int) -> None:
        """Does nothing. FullObjects overrides this to refill free memory at each tick."""

    def content(self, bucket: int) -> Content:
        items, value = self.store.objects(bucket, 0), self.store.value
        return {o.key: (int.from_bytes(value(o)), bool(o.expires_at)) for o in items}

    def _fill(self, bucket: int, key: bytes, value: int, flags: int, ttl_ms: int) -> Object | None:
        store = self.store
        [item] = store.allocate_batch([bucket], [key], [VALUE_BYTES], 0, flags=flags, ttl_ms=ttl_ms)
        if not isinstance(item, Object):
            return None
        store.value(item)[:] = value.to_bytes(VALUE_BYTES)
        return item

    def stage(self, bucket: int, key: bytes, value: int, flags: int = 0) -> Row | None:
        """Allocates and writes an uncommitted value, and returns the row to submit to the log.

        Returns None if the store rejects the put, e.g. with IF_ABSENT when the key exists.
        """
        item = self._fill(bucket, key, value, flags, 0)
        return (bucket, key, item.ref, value) if item else None

    def learn(self, bucket: int, items: Mapping[bytes, tuple[int, bool] | None], now: int) -> None:
        """Stores objects of a snapshot, bypassing the log. None stands for a deleted key."""
        self.store.delete_batch([bucket] * len(items), list(items), now)
        made = [self._fill(bucket, k, v[0], DECIDED, TTL_MS * v[1]) for k, v in items.items() if v]
        self.store.commit_batch(filter(None, made), now)


class FullObjects(SimObjects):
    """A store that is kept full, so that every put and snapshot must evict.

    Filler values occupy all free memory, in an extra bucket that is not replicated. They have the
    BATCH flag, so they are evicted first, and a miss on any other key still proves data loss.
    """

    def __init__(self, buckets: int) -> None:
        super().__init__(buckets + 1)
        self._filler_bucket = buckets
        self._numbers = count()
        self._topped_up = False
        self.store.open_bucket(buckets)
        self.store.set_alone(buckets, 1)
        self.store.buckets.remove(buckets)

    def take(self, event: Event, now: int) -> None:
        self._topped_up = False
        super().take(event, now)

    def evict(self, now: int) -> None:
        self._topped_up = False
        super().evict(now)

    def top_up(self, now: int) -> None:
        store, bucket = self.store, [self._filler_bucket]
        while not self._topped_up:
            size = min(store.stats().largest_free_bytes, FILLER_BYTES) - extent_bytes(0)
            if size < 0:
                break
            key = b"%d" % next(self._numbers)
            [item] = store.allocate_batch(bucket, [key], [size], now, flags=BATCH)
            assert isinstance(item, Object), item
            store.commit_batch([item], now)
        self._topped_up = True
