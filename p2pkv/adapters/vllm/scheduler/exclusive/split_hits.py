"""Completes hits whose blocks are split between vLLM's cache and the store.

vLLM takes one prefix from its own cache, and loads all the rest. So it cannot use its
full-attention blocks if only the store has their checkpoint, or a block before them. Those blocks
are written back, and the request's next lookup finds the whole hit in the store.
"""

from __future__ import annotations

from p2pkv.adapters.blocks.hits import Found
from p2pkv.adapters.placement.remote_search import SHORT_TOKENS
from p2pkv.adapters.vllm.scheduler.exclusive.checkpoints import Checkpoints
from p2pkv.adapters.vllm.scheduler.exclusive.record import CachingRecord
from p2pkv.adapters.vllm.scheduler.exclusive.write_backs import WriteBacks, WriteState
from p2pkv.adapters.vllm.scheduler.tracking import SchedulerContext


class SplitHits:
    def __init__(
        self, context: SchedulerContext, checkpoints: Checkpoints, write_backs: WriteBacks
    ) -> None:
        self._context, self._layers = context, context.layers
        self._checkpoints, self._write_backs = checkpoints, write_backs

    def must_wait(self, record: CachingRecord, found: Found, own: int) -> bool:
        """Returns True while a request waits for that write-back, or for a lookup that tells
        whether the store has a checkpoint. ``own`` of its tokens are a hit in vLLM's cache."""
        layers, hashes, lookups = self._layers, record.request.block_hashes, record.progress.lookups
        start = max(own, found.full_prefix)
        if not layers.full or (layers.plain and start == own):
            return False
        cached, reach = self._context.cached_blocks(
            record.request, start, found.question.tokens_max
        )
        end = reach
        if not layers.plain:
            size = layers.hash_tokens
            end = self._checkpoints.last(hashes[: reach // size], start // size) * size
            end = max(end, found.checkpoint if found.checkpoint <= reach else 0)
            # Another engine may have saved a checkpoint that this one does not know.
            if reach - max(start, end) > SHORT_TOKENS and not lookups.gpu_tokens:
                lookups.look_for_checkpoint(reach)
                return True
        due: list[int] = []
        for group, blocks in zip(layers.full, cached, strict=True):
            due += blocks[: max(0, end // group.block_tokens - start // group.block_tokens)]
        state = due and self._write_backs.write_now(due, record.written_back)
        return state is WriteState.WRITING
