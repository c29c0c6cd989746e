"""Chooses the number and size of a worker's staging buffers, within ``staging_bytes``. Does no I/O.

Blocks pass through these buffers between the engine's KV cache and the store.

If one rank's part of a block exceeds an eighth of ``staging_bytes``, fewer transfers overlap. Below
one block, the connector warns and still allocates one block, which can exceed the memory that it
reserved.
"""

from __future__ import annotations

from typing import NamedTuple

from p2pkv.adapters.worker.pages import INDEX_BYTES
from p2pkv.config import CacheConfig

INDEXES_BYTES = 16 << 20
"""GPU memory reserved beyond ``staging_bytes``, for buffer indices and torch's rounding."""
ALLOCATION_BYTES = 2 << 20
"""torch rounds a large allocation on a GPU up to a multiple of this."""


class BufferPlan(NamedTuple):
    """A worker's staging buffer counts. Each buffer holds ``rows`` blocks of the largest size."""

    for_loads: int
    for_saves: int
    """If this is 0, saves share the load buffers."""
    rows: int


def plan_buffers(
    config: CacheConfig, staging_bytes: int, block_bytes: int, *, writes: bool, on_gpu: bool
) -> BufferPlan:
    """Chooses the number and size of the staging buffers.

    On a GPU, they fit into the memory that was set aside for them. If that is less than one
    block, the plan exceeds it with a single buffer of one block.
    """
    # Each thread gets a buffer. One extra buffer is reserved for loads from local memory, and
    # another lets a save gather its next batch during a put.
    for_loads, for_saves = max(config.threads, config.load_batches) + 1, config.threads + 1
    rows = max(1, staging_bytes // (for_loads + for_saves) // block_bytes)
    for_saves = for_saves if writes else 0
    if not on_gpu:
        return BufferPlan(for_loads, for_saves, rows)
    for count in range(for_loads + for_saves, 0, -1):
        each = (staging_bytes + INDEXES_BYTES) // count // ALLOCATION_BYTES * ALLOCATION_BYTES
        if (fitting := (each - INDEX_BYTES) // block_bytes) > 0:
            saves = min(for_saves, max(1, count * for_saves // (for_loads + for_saves)), count - 1)
            return BufferPlan(count - saves, saves, min(rows, fitting))
    return BufferPlan(1, 0, 1)
