"""Divides ``staging_bytes`` into a worker's buffers. Pure."""

from __future__ import annotations

from typing import NamedTuple

from p2pkv.adapters.vllm.worker.pages import INDEX_BYTES
from p2pkv.adapters.vllm.worker.reserve import INDEXES_BYTES
from p2pkv.config import CacheConfig

ALLOCATION_BYTES = 2 << 20
"""torch rounds a large allocation on a GPU up to a multiple of this."""


class BufferPlan(NamedTuple):
    """How many buffers a worker has, each with ``rows`` of its largest blocks."""

    for_loads: int
    for_saves: int
    """If this is 0, any saves take the buffers of loads."""
    rows: int


def plan_buffers(
    config: CacheConfig, staging_bytes: int, block_bytes: int, *, writes: bool, on_gpu: bool
) -> BufferPlan:
    """Returns buffers that on a GPU fit into what ``reserve`` has set aside.

    If that is less than one block, the plan exceeds it with a single buffer of one block.
    """
    # Each thread has a buffer. One more is kept for loads from this host's memory, and with
    # another a save gathers its next batch.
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
