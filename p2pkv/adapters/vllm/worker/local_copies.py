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
from p2pkv.client_access import ClientAccess
from p2pkv.operations.piece_tables import PieceTable

SLICE_BYTES = 256 << 20
"""A call keeps the interpreter's lock while it lists the pieces of a slice, so that is limited."""


def copy_local(cache: Cache, part: LoadPart, tables: Sequence[PieceTable]) -> list[int]:
    """Returns the places of the blocks that have not come, whose pages may hold any bytes.

    ``tables`` has the pieces of each shard.
    """
    shards, size = len(tables), tables[0].value_bytes
    rows = max(1, SLICE_BYTES // (shards * size))
    threads = min(cache.config.load_batches, len(os.sched_getaffinity(0)))
    sizes: list[int | None] = []
    for low in range(0, len(part.blocks), rows):
        keys = part.keys[low * shards : (low + rows) * shards]
        targets = list(product(part.blocks[low : low + rows], tables))
        sizes += ClientAccess(cache.client).copy_from_index(keys, targets, threads)
    return sorted({at // shards for at, came in enumerate(sizes) if came != size})
