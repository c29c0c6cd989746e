"""Publishes the store's blocks as vLLM KV cache events. Needs vLLM.

Routers subscribe to one stream per engine, so these events use vLLM's own publisher, with its
sequence numbers and replay. They leave the field ``locality`` unset, because Dynamo's router drops
events that are marked as remote.

``BlockStored`` is sent when all ranks have saved a block or a lookup has found it, and for a block
that will be written back when its request finishes. ``BlockRemoved`` is sent when it was evicted,
deleted or lost, has expired, or its node has been unresponsive for 10 s. A block that is still on
disk is not removed. ``AllBlocksCleared`` is sent at startup and at a prefix cache reset.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from vllm.distributed.kv_events import AllBlocksCleared, BlockRemoved, BlockStored
from vllm.v1.core import kv_cache_utils as hashing

from p2pkv.adapters.blocks.layer_groups import LayerGroups, LayerKind
from p2pkv.adapters.events.watching import Watcher
from p2pkv.adapters.vllm import internals, patches
from p2pkv.adapters.vllm.scheduler.saves.stored import Stored
from p2pkv.errors import ConfigError


class Events:
    """Adds the store's blocks to vLLM's KV events, on the scheduler's thread.

    ``pool`` is vLLM's block pool, which queues the events of its own cache. Events describe the
    first full-attention group. Raises ConfigError if there is no such group, or if the block size
    differs from the hash size. If ``medium`` is "by_host", blocks on the engine's host are
    announced as CPU, and the others as STORAGE.
    """

    def __init__(self, watcher: Watcher, pool: Any, layers: LayerGroups, medium: str) -> None:
        first = layers.groups[0]
        if first.kind is not LayerKind.FULL or layers.block_tokens != layers.hash_tokens:
            raise ConfigError(
                f"events_medium = {medium!r}: events need full-attention layers and one size for "
                f"all blocks and hashes, but the model has {layers.describe()}; leave it out",
                "events_medium",
            )
        self._group = None if layers.plain else first.number
        self._watcher = watcher
        self._pool = pool
        self._block = layers.block_tokens
        self._medium = medium
        # Retract the blocks that this engine announced before a restart.
        patches.queue_event(pool, AllBlocksCleared())
        watcher.start()

    def begin_step(self) -> None:
        """Forgets all announced blocks if vLLM has cleared its cache, since routers then
        do so too.
        """
        if any(
            isinstance(event, AllBlocksCleared) for event in internals.queued_events(self._pool)
        ):
            self.forget_all()

    def forget_all(self) -> None:
        """Retracts all blocks that were announced to routers."""
        self._watcher.remove_all()

    def take(self, stored: Iterable[Stored], is_exclusive: bool = False) -> list[Any]:
        """Returns a step's BlockStored and BlockRemoved events.

        Under exclusive caching, a block that the store evicts stays announced while
        vLLM caches it, since it will be written back. The write-back could not announce it again,
        because its tokens are no longer known then.

        Pending removals come first, so that a block found after a cache clear is announced again.
        The new announcements can cause further removals, which come last: a block may have changed
        its medium, or ``events_blocks_max`` may be exceeded.
        """
        events = self._removed(is_exclusive)
        for each in stored:
            request, start, media = each.request, each.start, self._media(each)
            blocks = request.block_hashes[start : start + len(each.keys)]
            for run in self._watcher.stored(blocks, each.keys, start, media):
                events.append(self._stored(request, run, media[run.start - start]))
        return events + self._removed(is_exclusive)

    def _media(self, stored: Stored) -> list[str]:
        if self._medium == "by_host":
            return ["CPU" if local else "STORAGE" for local in stored.local]
        return [self._medium] * len(stored.keys)

    def _is_cached(self, block: bytes) -> bool:
        return bool(self._pool.get_cached_block(block, [self._group or 0]))

    def _removed(self, is_exclusive: bool) -> list[Any]:
        convert = hashing.maybe_convert_block_hash
        removed = self._watcher.take_removed_by_medium(self._is_cached if is_exclusive else None)
        return [
            BlockRemoved(list(map(convert, blocks)), medium, group_idx=self._group)
            for medium, blocks in removed.items()
        ]

    def _stored(self, request: Any, run: range, medium: str) -> Any:
        chain, lora = request.block_hashes, request.lora_request
        convert = hashing.maybe_convert_block_hash
        ends = range((run.start + 1) * self._block, (run.stop + 1) * self._block, self._block)
        return BlockStored(
            block_hashes=[convert(chain[i]) for i in run],
            parent_block_hash=convert(chain[run.start - 1]) if run.start else None,
            token_ids=request.all_token_ids[run.start * self._block : run.stop * self._block],
            block_size=self._block,
            lora_id=lora and lora.adapter_id,
            medium=medium,
            lora_name=lora and lora.name,
            extra_keys=self._extra_keys(request, run),
            group_idx=self._group,
            **internals.event_fields(self._pool, request, ends),
        )

    def _extra_keys(self, request: Any, run: range) -> Any:
        """Returns what each block's hash covers besides its tokens: images, salt and adapter."""
        extras, image = [], 0
        for i in run:
            tokens = i * self._block, (i + 1) * self._block
            extra, image = internals.extra_hash_keys(self._pool, request, *tokens, image)
            extras.append(extra)
        return hashing.to_event_extra_keys(extras)

    def close(self) -> None:
        self._watcher.close()
