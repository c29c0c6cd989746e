"""Lets a load go into blocks that still await their write-back (a *swap*).

Otherwise a whole prompt's worth of blocks is written back before the load begins, and the load's
values become redundant only when its request runs. A full node evicts useful blocks for that peak.
In a swap, one job of each worker writes a slice back, loads into it, and marks the slice's values
as redundant, which makes room for the next slice.

The model must have a single group of full-attention layers, since a hybrid model's conversations
are written back whole. ``P2PKVConnector._can_swap`` has the other conditions.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence, Set
from dataclasses import dataclass

from p2pkv.adapters.blocks.plans import Swap, Transfer
from p2pkv.adapters.vllm.scheduler.exclusive.block_states import BlockEvent
from p2pkv.adapters.vllm.scheduler.exclusive.selection import Selection, WriteBackSelector, names_of
from p2pkv.adapters.vllm.scheduler.exclusive.write_backs import WriteBacks
from p2pkv.adapters.vllm.scheduler.tracking import VllmRequest

SLICE_SHARE = 0.02
"""A slice has at most this fraction of vLLM's blocks. A shorter load is not worth a swap."""

CacheBlocks = Callable[[VllmRequest, int], None]
"""Adds the blocks of a request's first tokens to vLLM's prefix cache."""


@dataclass(slots=True)
class _OnlyCopy:
    """A load whose values may have left the store, and whose request has yet to run."""

    request: VllmRequest
    load: Transfer
    tokens: int
    has_arrived: bool = False
    is_aborted: bool = False


class Swaps:
    """Requests are identified by their ids. Without ``cache_blocks``, no load is a swap."""

    def __init__(
        self,
        selector: WriteBackSelector,
        write_backs: WriteBacks,
        pool_size: int,
        cache_blocks: CacheBlocks | None,
    ) -> None:
        self._selector, self._write_backs, self._cache_blocks = selector, write_backs, cache_blocks
        self._slice_blocks = max(1, int(SLICE_SHARE * pool_size))
        self._unsent: dict[str, Selection] = {}
        """The blocks to write back for each request that this step has admitted."""
        self._leaving: dict[str, Set[bytes]] = {}
        """Their names, until the load has ended. Meanwhile they may be in neither cache."""
        self._only_copies: dict[str, _OnlyCopy] = {}

    def suits(self, blocks: int) -> bool:
        """Returns True if a load of this length can be a swap."""
        return self._cache_blocks is not None and blocks > self._slice_blocks

    def is_writing(self, names: Sequence[bytes]) -> bool:
        """Returns True if one of these blocks is on its way to the store."""
        return not all(leaving.isdisjoint(names) for leaving in self._leaving.values())

    def allocating(self, name: str, blocks: int) -> None:
        """Chooses the blocks that vLLM is about to allocate for a request's load."""
        selection = self._selector.take_for_swap(blocks, self._write_backs.demand)
        self._unsent[name], self._leaving[name] = selection, frozenset(names_of(selection))

    def start(self, request: VllmRequest, load: Transfer, *, is_redundant: bool) -> Transfer:
        """Returns a load with its write-back, if it has one. Without ``is_redundant``, the store
        keeps its values."""
        if (selection := self._unsent.pop(load.request, None)) is None:
            return load
        write_back = self._write_backs.start_swap(selection, load)
        if is_redundant:
            self._selector.states.apply(BlockEvent.DEFER, load.blocks)
            self._only_copies[load.request] = _OnlyCopy(request, load, request.num_computed_tokens)
        # A load that is dropped for its deadline would take the write-back with it.
        return load._replace(swap=Swap(write_back, self._slice_blocks, is_redundant), within_s=None)

    def end_step(self) -> None:
        """Drops the blocks that vLLM has not used for a load after all."""
        while self._unsent:
            name, selection = self._unsent.popitem()
            del self._leaving[name]
            self._selector.note_reused(selection)

    def loads_ended(self, names: Collection[str], failed: Set[int]) -> None:
        """Notes the requests whose loads all workers have finished, and the ``failed`` blocks."""
        for name, copy in list(self._only_copies.items()) if failed else ():
            if not failed.isdisjoint(copy.load.blocks):
                del self._only_copies[name]
        for name in names:
            self._leaving.pop(name, None)
            if name in self._only_copies:
                self._only_copies[name].has_arrived = True
                self._keep_if_due(name)

    def finishing(self, name: str) -> None:
        if name in self._only_copies:
            self._only_copies[name].is_aborted = True
            self._keep_if_due(name)

    def _keep_if_due(self, name: str) -> None:
        """vLLM would discard the load of an aborted request, which a client may send again."""
        if (copy := self._only_copies[name]).has_arrived and copy.is_aborted and self._cache_blocks:
            del self._only_copies[name]
            self._cache_blocks(copy.request, copy.tokens)
            self._selector.add(copy.load.runs, is_redundant=True)

    def take_only_copy(self, name: str) -> bool:
        """Forgets a request that begins to run, or starts over. Returns True if its load's values
        may have left the store."""
        return self._only_copies.pop(name, None) is not None

    def forget(self) -> None:
        for each in self._unsent, self._leaving, self._only_copies:
            each.clear()
