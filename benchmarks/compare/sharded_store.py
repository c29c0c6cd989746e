"""Several servers of a peer as one store.

All keys of a batch have one hash tag, so the first says where the batch goes. That spares Redis the
work that redis-py's cluster client does for each key, and memcached a request to every server.
"""

from __future__ import annotations

from binascii import crc_hqx
from collections.abc import Sequence
from typing import Any

from .memcached_store import Pylibmc
from .redis_store import Redis
from .work import Store, Work

SLOTS = 16384
"""Of a Redis cluster. Each server has an equal run of them."""


class Sharded(Store):
    def __init__(self, kind: str, ports: list[int]) -> None:
        self.shards = [{"redis": Redis, "memcached": Pylibmc}[kind](port) for port in ports]

    def load(self, work: Work) -> None:
        super().load(work)
        for shard in self.shards:
            shard.load(work)

    def batch_put(self, low: int, high: int) -> None:
        self._shard_of(low).batch_put(low, high)

    def batch_get(self, low: int, high: int) -> Sequence[Any]:
        return self._shard_of(low).batch_get(low, high)

    def close(self) -> None:
        for shard in self.shards:
            shard.close()

    def _shard_of(self, i: int) -> Store:
        tag = self.w.keys[i].partition("{")[2].partition("}")[0]
        slot = crc_hqx(tag.encode(), 0) % SLOTS
        return self.shards[slot * len(self.shards) // SLOTS]
