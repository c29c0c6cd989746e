"""Copies the blocks that lie in the memory of this host's nodes into the pages of a CPU.

One native call looks the values of a *slice* up, copies them on several threads, and checks their
headers. None of those threads needs the interpreter's lock, and a load holds nothing that a shorter
one would wait for.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from itertools import product

from p2pkv.adapters.cache import Cache
from p2pkv.adapters.vllm.worker.batches import LoadPart
from p2pkv.operations.piece_tables import PieceTable

SLICE_BYTES = 256 << 20
"""A call keeps the interpreter's lock while it lists the pieces of a slice, so that is limited."""


def are_readable(cache: Cache) -> bool:
    """Returns True if the client reads some node's index. It would verify checksums on one thread
    only, so a client that does that is faster with batches."""
    ops = cache.client._ops
    return bool(ops.router.published) and not ops.verifies_all


def copy_local(cache: Cache, part: LoadPart, tables: Sequence[PieceTable]) -> list[int]:
    """Returns the places of the blocks that have not come, whose pages may hold any bytes.

    ``tables`` has the pieces of each shard.
    """
    ops, shards, size = cache.client._ops, len(tables), tables[0].value_bytes
    published, rows = ops.router.published, max(1, SLICE_BYTES // (shards * size))
    assert published is not None
    threads = min(cache.config.load_batches, len(os.sched_getaffinity(0)))
    sizes: list[int | None] = []
    for low in range(0, len(part.blocks), rows):
        keys = ops.stored_keys(part.keys[low * shards : (low + rows) * shards])
        targets = list(product(part.blocks[low : low + rows], tables))
        sizes += published.copy(keys, targets, ops.memory.pools, threads)
    return sorted({at // shards for at, came in enumerate(sizes) if came != size})
