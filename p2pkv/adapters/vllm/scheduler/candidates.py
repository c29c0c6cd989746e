"""Makes a request's blocks candidates for a write-back, together with their checkpoints.

A hybrid model has sliding-window or recurrent layers besides full attention. It can use
full-attention blocks only together with a *checkpoint*: the windows or states at the prompt's end.
vLLM releases the checkpoint during decoding and would evict it first. Under exclusive caching,
neither vLLM's cache nor the store would then have a complete hit. So when the request finishes, its
checkpoint is marked as recently used in both. vLLM cannot use a conversation's start once it has
evicted the end, so a conversation is written back whole, with the window at its prompt's end.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import chain
from typing import NamedTuple

from p2pkv.adapters.blocks.layer_groups import LayerGroups, LayerKind
from p2pkv.adapters.blocks.plans import Run
from p2pkv.adapters.blocks.recalling import names_from
from p2pkv.adapters.blocks.request_blocks import RequestBlocks
from p2pkv.adapters.cache.cost_model import CostModel
from p2pkv.adapters.exclusive.policy import Policy
from p2pkv.adapters.exclusive.recalls import Recall
from p2pkv.adapters.placement.toucher import Toucher
from p2pkv.adapters.vllm.identity.block_names import BlockNames
from p2pkv.adapters.vllm.scheduler.checkpoints import Checkpoints
from p2pkv.adapters.vllm.scheduler.save_planning import InStore, SavePlanner, TablesOf
from p2pkv.adapters.vllm.scheduler.saving import InFlightSaves
from p2pkv.adapters.vllm.scheduler.tracking import CachedBlock, RequestState, State, Tables, held
from p2pkv.adapters.vllm.scheduler.write_back_selection import WriteBackSelector
from p2pkv.adapters.vllm.scheduler.write_backs import WriteBacks
from p2pkv.protocol.wire import TouchSpan


class Parts(NamedTuple):
    """The parts of the connector's scheduler that ``EvictionOrder`` works with."""

    layers: LayerGroups
    names: BlockNames
    planner: SavePlanner
    saving: InFlightSaves[InStore]
    pace: CostModel
    blocks_of: Callable[[RequestState], RequestBlocks]
    shards: dict[int, list[int]]
    """The shards of a block on all ranks, by the number of the group of layers."""


class Candidates:
    def __init__(
        self,
        parts: Parts,
        selector: WriteBackSelector,
        write_backs: WriteBacks,
        toucher: Toucher,
        policy: Policy,
    ) -> None:
        self._layers, self._names, self._planner = parts.layers, parts.names, parts.planner
        self._held_blocks, self._blocks_of = parts.saving.held_blocks, parts.blocks_of
        self._pool, self._block = self._held_blocks.pool, parts.layers.block_tokens
        self._selector, self._write_backs = selector, write_backs
        self._toucher, self._policy = toucher, policy
        self.checkpoints = Checkpoints()

    def note_states(self, tracked: RequestState, states: Iterable[State]) -> None:
        """Records the latest recurrent states of a prompt as its checkpoint."""
        for number, block, tokens in sorted(states, key=lambda state: state[2]):
            if tokens <= tracked.request.num_prompt_tokens:
                tracked.checkpoint[number] = [self._cached(-1, block)]

    def note_windows(self, tracked: RequestState, tables_of: TablesOf) -> None:
        """Records the windows at a prompt's end as its checkpoint."""
        request, layers = tracked.request, self._layers
        if not (layers.windows and (tables := tables_of(request.request_id))):
            return
        prompt, null = request.num_prompt_tokens, self._held_blocks.null_block
        for group in layers.windows:
            blocks: dict[int, int] = {}
            for end in (prompt - 1, prompt):
                window = layers.needed(group, 0, end - end % self._block)
                blocks |= held(window, tables[group.number], null)
            tracked.checkpoint[group.number] = [self._cached(*item) for item in blocks.items()]

    def _cached(self, name: int, block: int) -> CachedBlock:
        return CachedBlock(name, block, self._pool.blocks[block].block_hash)

    def _is_cached(self, each: CachedBlock) -> bool:
        return each.cached_as is self._pool.blocks[each.block].block_hash is not None

    def note_checkpoints(self, tracked: RequestState, tokens: int) -> Sequence[TouchSpan]:
        """Notes where a finishing request's first ``tokens`` have checkpoints. Returns the earlier
        one that must age with them."""
        layers, request = self._layers, tracked.request
        if layers.plain:
            return ()
        ends = self._planner.prompt_ends(tracked) if layers.windows else [tracked.last_state]
        shared = request.shared_prefix_boundary, tracked.parts_at

        def positions(some: Iterable[int]) -> set[int]:
            hits = (end - end % layers.hit_tokens for end in some)
            return {hit // layers.hash_tokens for hit in hits if hit < tokens + self._block}

        spans = partial(self._blocks_of(tracked).checkpoint_spans, self._names.of(request), ends)
        prompt = request.num_prompt_tokens // layers.hash_tokens
        own = positions([*ends, tokens] if layers.windows or tracked.has_output_state else ends)
        return self.checkpoints.finished(
            request.block_hashes, prompt, own, positions(shared), spans
        )

    def add(
        self,
        tracked: RequestState,
        tables: Tables,
        tokens: int,
        offer: int | None,
        unsaved: set[int],
        earlier: Sequence[TouchSpan],
    ) -> list[Run]:
        """Registers a request's first ``tokens`` for a write-back, and returns their runs."""
        runs, names = self._runs(tracked, tables, tokens), self._names.of(tracked.request)
        ends = [*self._planner.window_ends(tracked), tracked.last_state, tokens]
        full = {group.number for group in self._layers.full}
        companions = [*self._blocks_of(tracked).checkpoint_spans(names, ends), *earlier]
        self._selector.add(
            runs,
            is_redundant=tracked.is_redundant,
            companions=companions,
            offer=offer,
            unsaved=unsaved,
            windows=[block for run in runs if run.group not in full for block in run.blocks],
        )
        if companions and tracked.is_redundant:
            self._toucher.submit(lambda: [companions])
        return runs

    def keep_usable(self, tracked: RequestState, runs: Sequence[Run]) -> None:
        """Makes vLLM keep a finishing request's checkpoint as long as its ``runs``. Writes those
        back if the checkpoint is gone, or if vLLM may evict them before a sweep."""
        checkpoint = [b for b in chain(*tracked.checkpoint.values()) if b.cached_as is not None]
        cached = [each.block for each in checkpoint if self._is_cached(each)]
        self._selector.note_taken(cached)
        self._held_blocks.refresh(cached)
        if self._policy.trusts_write_backs:
            blocks = chain.from_iterable(run.blocks for run in runs)
            own = partial(self._held_blocks.unshared, blocks)
            self._write_backs.keep(own, is_urgent=len(cached) < len(checkpoint))

    def _runs(self, tracked: RequestState, tables: Tables, tokens: int) -> list[Run]:
        """Returns the request's found or saved full blocks among its first ``tokens``."""
        layers, names, runs = self._layers, self._names.of(tracked.request), []
        for group in reversed(layers.groups):  # The windows come first, so they are evicted last.
            if group.kind is LayerKind.FULL:
                # A prefix that is still in use is registered again by its last request.
                table = tables[group.number]
                start = self._held_blocks.used_by_others(table[: self._selector.safe_prefix(table)])
                needed = layers.needed(group, start * group.block_tokens, tokens)
                blocks = held(needed, table, self._held_blocks.null_block)
            elif group.kind is not LayerKind.LOCAL:
                continue
            else:
                window = filter(self._is_cached, tracked.checkpoint.get(group.number, ()))
                names_max = tokens // layers.name_tokens(group)
                blocks = {each.name: each.block for each in window if each.name < names_max}
            if (step := layers.name_tokens(group)) < group.block_tokens:
                pool = self._pool.blocks  # A block may still be cached under a partial hash.
                ends = {at: pool[block].block_hash_num_tokens for at, block in blocks.items()}
                blocks = {at: b for at, b in blocks.items() if ends[at] == (at + 1) * step}
            runs += self._blocks_of(tracked).known_runs(group, names, blocks)
        return runs

    def add_running(
        self, running: Iterable[RequestState], tables_of: TablesOf, recall: Recall
    ) -> None:
        """Registers the computed blocks of the requests that have a recall's first block."""
        end = recall.start + self._block
        for tracked in (each for each in running if not each.is_for_others):
            stop = min(self._planner.savable_blocks(tracked), tracked.saved, tracked.computed)
            first = names_from(self._layers, self._names.of(tracked.request), recall.start, end)
            is_recalled = end <= stop * self._block and first == recall.names[: len(first)]
            if is_recalled and (tables := tables_of(tracked.request.request_id)):
                homes_of = self._selector.homes_of
                unsaved = self._planner.place_deferred(tracked, tables, stop, homes_of)
                self.add(tracked, tables, stop * self._block, None, unsaved, ())
