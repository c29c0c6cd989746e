"""The connector of the arm ``fair``: the limit of a store beside an unchanged GPU cache.

A hit copies nothing, and its request runs in the step that admits it. The blocks of a hit thus have
wrong bytes, which no simulated GPU reads. Only an engine imports this module.
"""

from __future__ import annotations

import uuid
from typing import Any

from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorBase_V1,
    KVConnectorMetadata,
    SupportsHMA,
)
from vllm.v1.core.kv_cache_utils import get_block_hash

from .fair_store import Change, open_store


class NoTransfers(KVConnectorMetadata):
    """The worker has nothing to do."""


class FairConnector(KVConnectorBase_V1, SupportsHMA):
    """It needs a model whose layers all have full attention."""

    requires_kv_delivery = False

    def bind_kv_cache_manager(self, manager: Any) -> None:
        """vLLM calls this only on the scheduler's instance."""
        super().bind_kv_cache_manager(manager)
        (group,) = manager.coordinator.single_type_managers
        self._pool, self._block_tokens = manager.block_pool, group.block_size
        self._store = open_store(self._kv_transfer_config.kv_connector_extra_config)
        self._engine = uuid.uuid4().hex
        self._changes: list[Change] = []
        self._watch_prefix_cache()

    def _watch_prefix_cache(self) -> None:
        cached = self._pool.cached_block_hash_to_block
        insert, pop = cached.insert, cached.pop

        def insert_and_note(key: Any, block: Any) -> None:
            insert(key, block)
            self._changes.append(Change(get_block_hash(key), is_cached=True))

        def pop_and_note(key: Any, block_id: int) -> Any:
            block = pop(key, block_id)
            if cached.get_one_block(key) is None:  # Two blocks may have the same hash.
                self._changes.append(Change(get_block_hash(key), is_cached=False))
            return block

        cached.insert, cached.pop = insert_and_note, pop_and_note

    def _cached_block(self, block_hash: bytes) -> Any:
        blocks = self._pool.get_cached_block(block_hash, [0])
        return blocks[0] if blocks else None

    def _update_store(self) -> None:
        """Reports the changes, and moves redundant blocks to the front of vLLM's free queue."""
        changes, self._changes = self._changes, []
        redundant = map(self._cached_block, self._store.update(self._engine, changes))
        free = [block for block in redundant if block and not block.ref_cnt]
        self._pool.touch(free)
        self._pool.free_blocks(reversed(free), evict_first=True)

    def on_new_request(self, request: Any) -> None:
        """As in a real store, a lookup on arrival protects the blocks of a queued request."""
        self._store.touch(request.block_hashes)
        self._update_store()  # An idle engine has no steps in which it would do this.

    def get_num_new_matched_tokens(self, request: Any, own_tokens: int) -> tuple[int, bool]:
        size = self._block_tokens
        # vLLM always computes the last token.
        lacking = request.block_hashes[own_tokens // size : (request.num_tokens - 1) // size]
        return self._store.find(lacking) * size, False

    def update_state_after_alloc(self, request: Any, blocks: Any, external_tokens: int) -> None:
        """A block that the request reuses may have been redundant, and no longer is."""
        own = filter(self._cached_block, request.block_hashes)
        self._changes += [Change(block_hash, is_cached=True) for block_hash in own]

    def build_connector_meta(self, scheduler_output: Any) -> NoTransfers:
        self._update_store()
        return NoTransfers()

    def request_finished_all_groups(self, request: Any, block_ids: Any) -> tuple[bool, None]:
        return False, None

    def start_load_kv(self, *arguments: Any, **keywords: Any) -> None:
        """Nothing is copied."""

    wait_for_layer_load = save_kv_layer = wait_for_save = start_load_kv
