"""Copies blocks from the local nodes' shared memory directly into a CPU engine's KV cache.

One native call looks up a *slice* of the load's values (up to ``SLICE_BYTES``), copies them on
several threads, and checks in their headers that the node did not evict them meanwhile. These
threads do not need the GIL, and use no staging buffer that a shorter load would have to wait for.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from itertools import product

from p2pkv.adapters.cache import Cache
from p2pkv.adapters.worker.batches import LoadPart
from p2pkv.client_access import ClientAccess, PieceTable

SLICE_BYTES = 256 << 20
"""Slices are bounded, because a call holds the GIL while it lists a slice's pieces."""


def copy_local(cache: Cache, part: LoadPart, tables: Sequence[PieceTable]) -> list[int]:
    """Copies the blocks that local nodes have, and returns the indices of all other blocks.

    The pages of those other blocks may now hold arbitrary bytes. ``tables`` has each shard's memory
    layout.
    """
    shards, size = len(tables), tables[0].value_bytes
    rows = max(1, SLICE_BYTES // (shards * size))
    threads = min(cache.config.load_batches, len(os.sched_getaffinity(0)))
    sizes: list[int | None] = []
    for low in range(0, len(part.blocks), rows):
        keys = part.keys[low * shards : (low + rows) * shards]
        targets = list(product(part.blocks[low : low + rows], tables))
        sizes += ClientAccess(cache.client).copy_from_index(keys, targets, threads)
    if sizes.count(size) == len(sizes):
        return []
    return sorted({at // shards for at, came in enumerate(sizes) if came != size})
