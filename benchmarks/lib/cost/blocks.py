"""Samples the blocks of the engine's cache and of its node, between two steps.

The counts are summed over the samples, and become a row's ``counters`` per request. So only their
ratios mean something.
"""

from __future__ import annotations

from typing import Any

from lib.cost.connectors import PRESENT
from p2pkv.adapters.keys import heads_of

SAMPLE_STEPS = 10


def sample_blocks(scheduler: Any, worker: Any) -> dict[str, int]:
    """Counts the blocks that await their write-back, and those of them that a node has.

    ``scheduler`` is vLLM's, and ``worker`` is the worker's instance of the connector.
    """
    ours = scheduler.connector._scheduler
    selector, shards = ours.caching._selector, ours._context.keys._keys[0]
    dirty = [each for block, each in selector._candidates.items() if selector._is_dirty(block)]
    spans = [(heads_of(shards, at.run.first, at.run.home), [name]) for _, name, at in dirty]
    states = worker._cache.client.router.published.blocks(spans, False)
    return {"dirty": len(states), "dirty_in_store": states.count(PRESENT)}
