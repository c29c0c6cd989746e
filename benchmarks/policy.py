"""The real store's eviction as a policy for cache simulators that replay numbered blocks.

The simulator sets ``now_ms``, tells of each block of a request, leaf first, and asks for a victim
when ``capacity`` blocks are there. Blocks from BATCH_FROM on are those of a batch job.
"""

from __future__ import annotations

from p2pkv.clock import MILLISECOND_NS, SECOND_NS
from p2pkv.protocol.replica_messages import BATCH
from p2pkv.store.arena import Arena
from p2pkv.store.objects import Object, extent_bytes
from p2pkv.store.store import Store

BATCH_FROM = 1 << 40
VALUE_BYTES = 1


class RealStore:
    order = "leaf"
    now_ms = 0

    def __init__(self, capacity: int) -> None:
        arena = Arena.create(capacity * extent_bytes(VALUE_BYTES), prefault=True)
        self._store = Store(arena, bucket_count=1, metadata_limit_bytes=1 << 30)
        self._store.open_bucket(0)
        arena.path.unlink()

    @property
    def _now(self) -> int:
        return SECOND_NS + self.now_ms * MILLISECOND_NS

    def _allocate(self, key: bytes, flags: int = 0) -> list[Object]:
        [item] = self._store.allocate_batch([0], [key], [VALUE_BYTES], self._now, flags=flags)
        assert isinstance(item, Object), item
        return [item]

    def hit(self, block: int) -> None:
        self._store.find_batch([0], [b"%d" % block], self._now, use=True)

    def insert(self, block: int) -> None:
        made = self._allocate(b"%d" % block, BATCH * (block >= BATCH_FROM))
        self._store.commit_batch(made, self._now)

    def evict(self) -> int:
        self._store.abort_batch(self._allocate(b"room"))
        [loss] = self._store.take_losses()
        return int(loss.key)
