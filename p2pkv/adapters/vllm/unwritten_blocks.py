"""Decides when a save may begin, since it knows which of vLLM's blocks have no contents yet.

vLLM hashes a block, and lets other requests hit it, as soon as it *plans* the step that fills it.
So neither a block's hash nor a hit on it shows that it is computed. The rule is instead: while a
step is being planned, the blocks at or beyond a request's ``num_computed_tokens`` are *unwritten*,
whoever else holds them. vLLM advances that count only after the connector has made its plan.

* If the request runs, this step writes them. A save of them must begin after the forward pass.
* If vLLM preempts the request instead, no step writes them. They must lose their hashes, or a later
  request would hit them, and save them.

Earlier steps need no rule, since a worker begins each save with a CUDA event that waits for all
work that is queued. So between two steps, as at a flush, no hashed block is unwritten.

``tests/combinations/oracle.py`` checks the result against every timing that a GPU allows.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from p2pkv.adapters.blocks.plans import Transfer
from p2pkv.adapters.vllm import internals, patches


class UnwrittenBlocks:
    """Reads the block tables of vLLM's KVCacheManager. Call it on the scheduler's thread."""

    def __init__(self, manager: Any) -> None:
        self._manager, self._groups = manager, internals.group_managers(manager)

    def _of(self, request: Any) -> Iterator[Any]:
        for group in self._groups:
            table = group.req_to_blocks.get(request.request_id, ())
            yield from table[request.num_computed_tokens // group.block_size :]

    def timed(self, saves: Sequence[Transfer], running: Iterable[Any]) -> list[Transfer]:
        """Returns a step's saves, with ``begins_early`` set for the urgent ones that need not wait
        for its forward pass. The step computes tokens of the ``running`` requests."""
        if not any(save.is_urgent for save in saves):
            return list(saves)
        unwritten = {block.block_id for request in running for block in self._of(request)}
        return [
            save._replace(begins_early=save.is_urgent and unwritten.isdisjoint(save.blocks))
            for save in saves
        ]

    def withdraw(self, request: Any) -> None:
        """Takes a request's unwritten blocks out of vLLM's prefix cache, before a preemption.

        The first of them may be cached for its computed part, which stays right.
        """
        tokens = request.num_computed_tokens
        hashed = {b.block_id for b in self._of(request) if (b.block_hash_num_tokens or 0) > tokens}
        if hashed:
            patches.evict_blocks(self._manager, hashed)


def withdraw_at_preemptions(core: patches.PatchableCore) -> None:
    """Has ``withdraw`` called for each request that this engine preempts.

    The patch waits for the first request, since vLLM creates its KVCacheManager after the adapters.
    """
    is_patched = False

    def add_request(call: patches.Call, _: object) -> Any:
        nonlocal is_patched
        if not is_patched:
            is_patched, unwritten = True, UnwrittenBlocks(core.cache_manager)
            patches.wrap_preemption(core.cache_manager, unwritten.withdraw)
        return call()

    core.wrap_add_request(add_request)
