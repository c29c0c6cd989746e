"""Which blocks and recurrent states of a request are saved in a step. Pure.

Full attention is saved whole. A window serves only a hit that ends where it does, so it is saved
only where a later prompt can go on: at the end of the prompt and of the answer, where the prompt
has parted from another, and at vLLM's retention interval.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from p2pkv.adapters.cache.pace import Pace
from p2pkv.adapters.vllm.identity.block_names import BlockNames
from p2pkv.adapters.vllm.layer_groups import LayerGroup, LayerGroups, LayerKind, Needed
from p2pkv.adapters.vllm.metadata import Run, Transfer
from p2pkv.adapters.vllm.request_blocks import Held, RequestBlocks
from p2pkv.adapters.vllm.scheduler.saving import Saving
from p2pkv.adapters.vllm.scheduler.tracking import State, Tables, Tracked, VllmRequest, held

LIMIT_PARAM = "max_offload_tokens"
"""By this entry of its ``kv_transfer_params``, a request limits what is stored of it."""

TablesOf = Callable[[str], Tables | None]
"""Gives the tables of a request. vLLM copies them for that, so they are asked for only at need."""
InStore = tuple[VllmRequest, RequestBlocks, int, int]
"""Says that a request's blocks from one to another are in the store, and where."""


class SavePlanner:
    """Adds saves to ``saving``, each noted with its request and from which block to which."""

    def __init__(
        self,
        layers: LayerGroups,
        blocks_of: Callable[[Tracked], RequestBlocks],
        names: BlockNames,
        saving: Saving[InStore],
        pace: Pace,
    ) -> None:
        self._blocks_of = blocks_of
        self._layers = layers
        self._block = layers.block_tokens
        self._names = names
        self._saving = saving
        self._held_blocks = saving.held_blocks
        self._pace = pace
        self._homes: dict[int, int] = {}
        """Where each of the engine's blocks was last saved as a full block."""
        self._dropped = 0
        self._has_room: bool | None = None

    def begin_step(self) -> None:
        self._saving.begin_step()
        self._has_room = None

    def _may_save(self) -> bool:
        """Asks for room once in a step, since that may have to look at every block."""
        if self._has_room is None:
            self._has_room = self._held_blocks.have_room
        return self._has_room

    def finished(self, tracked: Tracked) -> None:
        """Drops the blocks of a request that were still waiting for room."""
        self._dropped += max(0, tracked.postponed - tracked.saved)

    def take_dropped(self) -> int:
        """Returns how many blocks were not saved for want of room, since the last call."""
        dropped, self._dropped = self._dropped, 0
        return dropped

    def _limit(self, tracked: Tracked) -> int:
        """Returns the tokens beyond which the request's blocks are not wanted in the store."""
        if tracked.waits_for_own_node:
            return 0
        request = tracked.request
        limit = sys.maxsize if tracked.saves_answer else request.num_prompt_tokens
        given: Any = (request.kv_transfer_params or {}).get(LIMIT_PARAM)
        # Some proxies turn every number into a float.
        if type(given) in (int, float) and given >= 0:
            return int(min(limit, given))
        if given is not None:
            self._names.warn_once(f"{LIMIT_PARAM} is ignored unless it is a number from 0 on")
        return limit

    def _savable(self, tracked: Tracked) -> tuple[Sequence[bytes], int]:
        """Returns the request's hashes, and the tokens up to which its blocks may be saved."""
        request = tracked.request
        if tracked.origin != self._names.origin(request):
            tracked.origin = None
            return (), 0
        chain = self._names.savable(request)
        return chain, min(len(chain) * self._layers.hash_tokens, self._limit(tracked))

    def _window_ends(self, tracked: Tracked) -> list[int]:
        """Returns the tokens at which a later prompt can go on, as far as they are known ahead."""
        request, limit = tracked.request, self._limit(tracked)
        prompt = request.num_prompt_tokens
        ends = prompt - 1, prompt, request.shared_prefix_boundary, tracked.parts_at
        return [min(end, limit) for end in ends]

    def _unsaved(self, tracked: Tracked, group: LayerGroup, blocks: Held) -> Held:
        """Leaves out the blocks that the request's lookup has found."""
        there = tracked.there[self._layers.groups.index(group)] if tracked.there else ()
        return {name: b for name, b in blocks.items() if name >= len(there) or not there[name]}

    def save_blocks(self, tracked: Tracked, tokens: int, tables_of: TablesOf) -> None:
        """Saves the unsaved blocks of attention that are full after this step.

        Without room they wait for a later step of the request, which holds them anyway.
        """
        name = tracked.request.request_id
        start, full = tracked.saved, (tracked.request.num_computed_tokens + tokens) // self._block
        if full <= start or tracked.origin is None or self._limit(tracked) // self._block <= start:
            return
        (chain, savable), tables = self._savable(tracked), tables_of(name)
        full = min(full, savable // self._block)
        if full <= start or not tables:
            return
        if not self._may_save():
            tracked.postponed = full
            return
        tracked.saved = tracked.computed = full
        wanted: list[tuple[LayerGroup, Held]] = []
        ends = self._window_ends(tracked)
        for group in self._layers.groups:
            if group.kind is not LayerKind.RECURRENT:
                useful = self._layers.useful(group, start * self._block, full * self._block, ends)
                blocks = self._unsaved(
                    tracked, group, held(useful, tables[group.number], self._held_blocks.null_block)
                )
                if group.kind is LayerKind.LOCAL:
                    blocks = dict(
                        sorted({**self._fleeting(tracked, group, tables), **blocks}.items())
                    )
                # A block that is held is being saved for another request that begins alike.
                shared = {at: self._homes[b] for at, b in blocks.items() if b in self._held_blocks}
                self._blocks_of(tracked).note_saved(group, shared)
                if own := {at: block for at, block in blocks.items() if at not in shared}:
                    wanted.append((group, own))
        if wanted:
            note = tracked.request, self._blocks_of(tracked), start, full
            save = self._transfer(tracked, chain, wanted)
            self._saving.add(save, note)
            for run in save.runs:
                self._homes.update(dict.fromkeys(run.blocks, run.home))

    def _lacking(self, tracked: Tracked, group: LayerGroup, window: Needed) -> Needed:
        """Leaves out the blocks of a window that were found or saved."""
        saved = self._blocks_of(tracked).saved(group)
        places = self._unsaved(tracked, group, dict(zip(*window, strict=True)))
        names = [name for name in places if name not in saved]
        return Needed(names, [places[name] for name in names])

    def _fleeting(self, tracked: Tracked, group: LayerGroup, tables: Tables) -> Held:
        """Returns the start of the answer's present window, as far as vLLM will have freed it
        before the next block of the sequence is full.

        That is nothing for most models, whose windows consist of whole such blocks.
        """
        end = tracked.computed * self._block
        if end <= tracked.request.num_prompt_tokens:
            return {}
        names, positions = self._layers.needed(group, 0, end)
        freed = 0
        if positions:
            first_kept = group.skipped(end + self._block - 2) // group.block_tokens
            freed = max(0, first_kept - positions[0])
        start = self._lacking(tracked, group, Needed(names[:freed], positions[:freed]))
        return held(start, tables[group.number], self._held_blocks.null_block)

    def save_last_window(self, tracked: Tracked, tables: Tables) -> None:
        """Saves the windows at the end of a request's answer, which is known only when it ends."""
        request, layers = tracked.request, self._layers
        groups = [group for group in layers.groups if group.kind is LayerKind.LOCAL]
        end = min(tracked.computed, request.num_computed_tokens // self._block) * self._block
        if not groups or end <= request.num_prompt_tokens:
            return
        chain, savable = self._savable(tracked)
        if end > savable or not self._held_blocks.have_room:
            return
        wanted: list[tuple[LayerGroup, Held]] = []
        for group in groups:
            lacking = self._lacking(tracked, group, layers.needed(group, 0, end))
            blocks = held(lacking, tables[group.number], self._held_blocks.null_block)
            if len(blocks) < len(lacking.names):
                return  # vLLM has already freed the window's first block.
            if blocks:
                wanted.append((group, blocks))
        if wanted:
            self._saving.add_after_step(self._transfer(tracked, chain, wanted))

    def _transfer(
        self, tracked: Tracked, chain: Sequence[bytes], wanted: Iterable[tuple[LayerGroup, Held]]
    ) -> Transfer:
        name, place = tracked.request.request_id, self._blocks_of(tracked).place
        runs: list[Run] = []
        for group, blocks in wanted:
            runs += place(group, chain, blocks)
        return Transfer(self._saving.job(), name, runs, cost_s=self._pace.cost_s(0))

    def save_states(
        self, tracked: Tracked, states: Sequence[State], step_tokens: int, tables_of: TablesOf
    ) -> None:
        """Saves recurrent states. Where they lie within a block, a hit that ends there needs the
        start of that block in the groups of attention too."""
        name, layers = tracked.request.request_id, self._layers
        (chain, savable), tables = self._savable(tracked), tables_of(name)
        for end in sorted({tokens for _, _, tokens in states}):
            if end > savable or end % layers.hit_tokens or not tables:
                continue
            offered = {number: block for number, block, tokens in states if tokens == end}
            sizes = (group.block_tokens for group in layers.groups if group.number in offered)
            if not all(_is_certain(tracked.request, step_tokens, end, size) for size in sizes):
                continue
            wanted: list[tuple[LayerGroup, Held]] = []
            for group in layers.groups:
                if group.kind is not LayerKind.RECURRENT:
                    begun = layers.needed(group, end - end % self._block, end)
                    blocks = held(begun, tables[group.number], self._held_blocks.null_block)
                elif group.number in offered:
                    blocks = {layers.needed(group, 0, end).names[-1]: offered[group.number]}
                else:
                    continue
                if unsaved := self._unsaved(tracked, group, blocks):
                    wanted.append((group, unsaved))
            if wanted and not self._may_save():
                self._dropped += 1
                continue
            if wanted:
                self._saving.add_after_step(self._transfer(tracked, chain, wanted))
            tracked.last_state = max(tracked.last_state, end)


def _is_certain(request: VllmRequest, step_tokens: int, end: int, block_tokens: int) -> bool:
    """Returns True if the state that vLLM names by ``end`` tokens is in its block after the step.

    With draft tokens and pipeline stages, a state behind the prompt gets there some steps later. A
    step that begins within a block and runs past its end may leave its first state there.
    """
    start = request.num_computed_tokens
    runs_past = start % block_tokens and end == start - start % block_tokens + block_tokens
    return end < request.num_prompt_tokens and not (runs_past and start + step_tokens > end)
