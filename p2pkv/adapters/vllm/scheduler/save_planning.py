"""Decides which blocks and recurrent states of a request are saved in each step.

Full-attention blocks are saved at every position, unless the store already has them or the request
may not save them (``savable_blocks``). A sliding window serves only a hit that ends where the
window ends, so it is saved only where a later prompt can continue. That is at the end of the
prompt, at the end of the output, where the prompt diverges from another prompt, and at multiples of
vLLM's ``prefix_cache_retention_interval`` (see ``LayerGroups.window_interval``).

Prompt blocks are saved in the step that computes them. Output blocks are batched, since a put's
fixed cost equals that of dozens of blocks. They wait until ``RUN_BLOCKS`` of them have accumulated,
or until the request finishes or is at risk of preemption. The request holds them in the
meantime.

Under exclusive caching, the store would evict a new full-attention block almost immediately. Its
save is therefore *deferred* to its write-back, and the request only chooses its home.
"""

from __future__ import annotations

import sys
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from p2pkv.adapters.blocks.layer_groups import Held, LayerGroup, LayerGroups, LayerKind, Needed
from p2pkv.adapters.blocks.plans import Ageing, Run, Transfer
from p2pkv.adapters.blocks.request_blocks import RequestBlocks
from p2pkv.adapters.cache.cost_model import CostModel
from p2pkv.adapters.reasons import NotSaved
from p2pkv.adapters.vllm.identity.block_names import BlockNames
from p2pkv.adapters.vllm.scheduler.saving import InFlightSaves
from p2pkv.adapters.vllm.scheduler.tracking import RequestState, State, Tables, VllmRequest, held

LIMIT_PARAM = "max_offload_tokens"
"""The ``kv_transfer_params`` entry that limits how many of a request's tokens are saved."""
RUN_BLOCKS = 64
"""Output blocks are saved when this many are waiting."""
TEMPLATE_TOKENS = 16
"""A chat template may leave this many of a prompt's last tokens out of the next prompt."""

TablesOf = Callable[[str], Tables | None]
"""Returns a request's block tables. vLLM copies them on each call, so call it only when needed."""
HomesOf = Callable[[Iterable[int]], Mapping[int, int]]
"""Returns the home of each of these blocks of vLLM that is a candidate for a write-back."""


class InStore(NamedTuple):
    """Records that a request's blocks ``start:stop`` are stored, at the locations in ``blocks``."""

    request: VllmRequest
    blocks: RequestBlocks
    start: int
    stop: int


class SavePlanner:
    """Plans saves, and adds each to ``saving`` with an ``InStore`` record of its block range."""

    def __init__(
        self,
        layers: LayerGroups,
        blocks_of: Callable[[RequestState], RequestBlocks],
        names: BlockNames,
        saving: InFlightSaves[InStore],
        pace: CostModel,
        ageing_of: Callable[[RequestState, int, int], Ageing | None],
    ) -> None:
        self._eviction_position_of = ageing_of
        self._blocks_of = blocks_of
        self._layers = layers
        self._block = layers.block_tokens
        self._windows = layers.windows
        self._names = names
        self._in_flight_saves = saving
        self._held_blocks = saving.held_blocks
        self._cost_model = pace
        self._homes: dict[int, int] = {}
        """Where each of the engine's blocks was last saved as a full block."""
        self.unsaved: Counter[NotSaved] = Counter()
        """The computed blocks for which no save was planned."""
        self._has_room: bool | None = None

    def begin_step(self, *, lacks_blocks: bool) -> None:
        self._in_flight_saves.begin_step(lacks_blocks=lacks_blocks)
        self._has_room = None

    def _may_save(self) -> bool:
        """Returns True if saves are below their limits on pinned blocks.

        ``have_room`` may scan every pinned block, so it is evaluated only once per step.
        """
        if self._has_room is None:
            self._has_room = self._held_blocks.have_room
        return self._has_room and self._in_flight_saves.room > 0

    def finished(self, tracked: RequestState) -> None:
        """Counts the blocks of a request that remain unsaved."""
        request = tracked.request
        self._held_blocks.keep_window(request.request_id, {})
        waiting = max(0, tracked.postponed - tracked.saved)
        self.unsaved[NotSaved.AFTER_GAP if tracked.has_gap else NotSaved.TOO_SLOW] += waiting
        computed = min(tracked.computed, request.num_computed_tokens // self._block)
        if (rest := computed - tracked.saved - waiting) <= 0:
            return
        if tracked.waits_for_own_node:
            self.unsaved[NotSaved.OWN_NODE_AWAY] += rest
        elif computed - rest >= self._limit(tracked) // self._block:
            self.unsaved[NotSaved.NOT_WANTED] += rest
        else:
            self.unsaved[NotSaved.NOT_SHAREABLE] += rest

    def _limit(self, tracked: RequestState) -> int:
        """Returns the tokens beyond which the request's blocks are not wanted in the store."""
        if tracked.waits_for_own_node:
            return 0
        request = tracked.request
        limit = sys.maxsize if tracked.saves_output else request.num_prompt_tokens
        given: Any = (request.kv_transfer_params or {}).get(LIMIT_PARAM)
        # Some proxies turn every number into a float.
        if type(given) in (int, float) and given >= 0:
            return int(min(limit, given))
        if given is not None:
            self._names.warn_once(f"{LIMIT_PARAM} is ignored unless it is a non-negative number")
        return limit

    def _savable(self, tracked: RequestState) -> tuple[Sequence[bytes], int]:
        """Returns the request's hashes, and the tokens up to which its blocks may be saved."""
        request = tracked.request
        if tracked.origin != self._names.origin(request):
            tracked.origin = None
            return (), 0
        chain = self._names.savable(request)
        return chain, min(len(chain) * self._layers.hash_tokens, self._limit(tracked))

    def savable_blocks(self, tracked: RequestState) -> int:
        """Returns how many of the request's blocks are computed, and allowed in the store."""
        return min(tracked.request.num_computed_tokens, self._savable(tracked)[1]) // self._block

    def defer(self, tracked: RequestState, tables: Tables, homes_of: HomesOf) -> None:
        """Leaves a request's ``exclusive`` blocks to their write-back. So it does with earlier ones
        that await theirs already, unless they are never redundant."""
        tracked.deferred, start = tracked.exclusive, tracked.exclusive.start
        first = max(tracked.saved, tracked.inclusive_blocks)
        if not (tracked.there and first < start):
            return
        rows, lacking = [list(row) for row in tracked.there], list[int]()
        for group, row in zip(self._layers.full, rows, strict=False):
            homes, others = self._homes_of_unsaved(tracked, tables, group, first, start, homes_of)
            for at in filter(range(len(row)).__contains__, homes):
                row[at] = True
            lacking += others
        tracked.there = rows
        if self._layers.names_are_blocks:
            tracked.saved = min(lacking, default=start)

    def place_deferred(
        self, tracked: RequestState, tables: Tables, stop: int, homes_of: HomesOf
    ) -> set[int]:
        """Gives homes and directory entries to a finishing request's deferred blocks before
        ``stop``. Other engines recognize a conversation that has moved to them by its entries.

        Returns the ids of the blocks that no earlier request has had.
        """
        request, unsaved = tracked.request, set[int]()
        start, stop = tracked.deferred.start, min(stop, tracked.deferred.stop)
        for group in self._layers.full if start < stop else ():
            _, blocks = self._homes_of_unsaved(tracked, tables, group, start, stop, homes_of)
            new, unsaved = list(blocks), unsaved.union(blocks.values())
            chain, step = self._names.savable(request), self._layers.name_tokens(group)
            # Each part gets an entry at its end, since the next prompt may leave the output out.
            output = bisect_left(new, request.num_prompt_tokens // step)
            for part in new[:output], new[output:]:
                self._blocks_of(tracked).choose_homes(group, chain, part)
        return unsaved

    def _homes_of_unsaved(
        self,
        tracked: RequestState,
        tables: Tables,
        group: LayerGroup,
        start: int,
        stop: int,
        homes_of: HomesOf,
    ) -> tuple[list[int], Held]:
        """Gives the blocks ``start:stop`` that the store lacks the homes that earlier requests have
        chosen. Returns the names that got one, and the other blocks."""
        needed = self._layers.needed(group, start * self._block, stop * self._block)
        blocks = held(needed, tables[group.number], self._held_blocks.null_block)
        blocks = self._unsaved(tracked, group, blocks)
        by_block = homes_of(blocks.values())
        homes = {at: by_block[block] for at, block in blocks.items() if block in by_block}
        self._blocks_of(tracked).note_saved(group, homes)
        return list(homes), {at: block for at, block in blocks.items() if at not in homes}

    def window_ends(self, tracked: RequestState) -> list[int]:
        """Returns the token positions at which to save sliding windows, because a later prompt may
        resume there. The output's end is not known yet, so it is not included."""
        limit, shared = self._limit(tracked), tracked.request.shared_prefix_boundary
        return [*self.prompt_ends(tracked), min(shared, limit), min(tracked.parts_at, limit)]

    def prompt_ends(self, tracked: RequestState) -> list[int]:
        """Returns those of the ``window_ends`` at which a prompt that extends this one resumes."""
        prompt, limit = tracked.request.num_prompt_tokens, self._limit(tracked)
        ends = max(0, prompt - min(TEMPLATE_TOKENS, self._block)), prompt - 1, prompt
        return [min(end, limit) for end in ends]

    def _unsaved(self, tracked: RequestState, group: LayerGroup, blocks: Held) -> Held:
        """Returns ``blocks`` without those that the request's lookup found in the store."""
        there = tracked.there[self._layers.groups.index(group)] if tracked.there else ()
        return {name: b for name, b in blocks.items() if name >= len(there) or not there[name]}

    def save_blocks(self, running: Sequence[RequestState], tables_of: TablesOf) -> None:
        """Plans the saves of attention-layer blocks that are ready to be saved after this step.

        If saves have reached their limit on pinned blocks, the remaining blocks are postponed to a
        later step. They stay valid, since their running request still holds them.
        """
        endangered = self._endangered(running)
        for tracked in running:
            full, is_endangered = tracked.computed, tracked in endangered
            if full > tracked.saved and (full > tracked.considered or is_endangered):
                self._consider(tracked, tables_of, is_endangered=is_endangered)

    def _endangered(self, running: Sequence[RequestState]) -> set[RequestState]:
        """Returns the requests that vLLM would preempt to give each running one its next block.

        It reuses their blocks immediately, so afterwards it is too late to save them.
        """
        lacking = len(running) - self._held_blocks.free // self._layers.blocks_per_block
        endangered: set[RequestState] = set()
        if lacking > 0:
            order = sorted(running, key=lambda tracked: tracked.request.priority)
            while lacking > 0:
                endangered.add(tracked := order.pop())
                lacking -= max(1, tracked.computed - tracked.shared_blocks)
        return endangered

    def _consider(self, tracked: RequestState, tables_of: TablesOf, *, is_endangered: bool) -> None:
        """Saves the request's new full blocks, or postpones output blocks to batch them."""
        request, start, limit = tracked.request, tracked.saved, self._limit(tracked)
        if tracked.origin is None or limit // self._block <= start:
            return
        chain, savable = self._savable(tracked)
        full = min(tracked.computed, savable // self._block)
        if full <= start or self._skips_deferred(tracked, full):
            return
        # The last output token is never computed.
        last = min(limit, request.num_prompt_tokens + request.max_tokens - 1) // self._block
        is_due = (
            start < request.num_prompt_tokens // self._block
            or full >= min(start + RUN_BLOCKS, last)
            or is_endangered
            or self._loses_window(tracked, full)
        )
        if self._windows and full > max(tracked.considered, tracked.postponed):
            self._keep_window(tracked, full, tables_of)
        if not is_due:
            if tracked.considered <= start and not tracked.has_gap:
                self._blocks_of(tracked).announce(chain, start * self._block)
            tracked.considered = full
            return
        stop = self._within_room(tracked, full)
        if stop > start and (tables := tables_of(request.request_id)):
            self._save(tracked, chain, tables, stop, is_last=stop == last)

    def _skips_deferred(self, tracked: RequestState, full: int) -> bool:
        """Advances to block ``full`` and returns True, if nothing on the way is saved now."""
        if self._windows or tracked.saved not in tracked.deferred:
            return False
        tracked.saved = tracked.considered = full
        return True

    def _within_room(self, tracked: RequestState, full: int) -> int:
        """Returns how far, up to block ``full``, the request can be saved within the limit on
        pinned blocks. The rest is recorded as postponed."""
        stop = tracked.saved
        if not tracked.has_gap and self._may_save():
            stop = min(
                full, stop + max(1, self._in_flight_saves.room // self._layers.blocks_per_block)
            )
        if stop < full:
            tracked.postponed = full
        return stop

    def _first_safe(self, group: LayerGroup, full: int) -> int:
        """Returns the index of the first sliding-window block that vLLM will not free before the
        next ``_consider`` call for a request with ``full`` full blocks.

        That call is due one block later. Draft tokens and overlapping steps can delay it by part of
        another block, so two blocks are allowed for.
        """
        return group.skipped((full + 2) * self._block) // group.block_tokens

    def _loses_window(self, tracked: RequestState, full: int) -> bool:
        """Returns True if vLLM is about to free a block of a window that waits to be saved."""
        for group in self._windows:
            span = tracked.saved * self._block, full * self._block
            waiting = self._layers.useful(group, *span, self.window_ends(tracked)).positions
            if waiting and waiting[0] < self._first_safe(group, full):
                return True
        return False

    def _keep_window(self, tracked: RequestState, full: int, tables_of: TablesOf) -> None:
        """Pins the oldest blocks of the current sliding windows during decoding.

        vLLM frees them before the next block is full. If the output ends in between, they must
        still be saved, since the next turn resumes at the last full block.
        """
        name, end = tracked.request.request_id, full * self._block
        if end <= tracked.request.num_prompt_tokens or not (tables := tables_of(name)):
            return
        kept = {}
        for group in self._windows:
            first = group.skipped(end) // group.block_tokens
            places = range(first, min(self._first_safe(group, full), end // group.block_tokens))
            table, null = tables[group.number], self._held_blocks.null_block
            for place, block in held(Needed(places, places), table, null).items():
                kept[group.number, place] = block
        self._held_blocks.keep_window(name, kept)

    def save_rest(self, tracked: RequestState, tables: Tables) -> None:
        """Saves a finished request's remaining blocks, and the sliding windows at its output's
        end."""
        request = tracked.request
        chain, savable = self._savable(tracked)
        full = min(tracked.computed, min(request.num_computed_tokens, savable) // self._block)
        if not full or full < tracked.saved or (full == tracked.saved and not self._windows):
            return
        if self._skips_deferred(tracked, full):
            return
        if kept := self._held_blocks.kept_window(request.request_id):
            tables = whole = [list(table) for table in tables]
            for (number, place), block in kept.items():
                if whole[number][place : place + 1] == [self._held_blocks.null_block]:
                    whole[number][place] = block
        stop = self._within_room(tracked, full)
        if not tracked.has_gap and self._may_save():
            self._save(tracked, chain, tables, stop, is_last=stop == full, is_urgent=True)

    def _save(
        self,
        tracked: RequestState,
        chain: Sequence[bytes],
        tables: Tables,
        stop: int,
        *,
        is_last: bool,
        is_urgent: bool = False,
    ) -> None:
        """Plans one save of the unsaved attention-layer blocks before block ``stop``."""
        start, places = tracked.saved, self._blocks_of(tracked)
        tracked.saved = tracked.considered = stop
        ends, null = self.window_ends(tracked), self._held_blocks.null_block
        last_windows = self._last_windows(tracked, tables, stop) if is_last else {}
        wanted: list[tuple[LayerGroup, Held]] = []
        for group in self._layers.groups:
            if group.kind is LayerKind.RECURRENT:
                continue
            useful = self._layers.useful(group, start * self._block, stop * self._block, ends)
            blocks = self._unsaved(tracked, group, held(useful, tables[group.number], null))
            if tracked.deferred and group.kind is LayerKind.FULL:
                each = self._block // self._layers.name_tokens(group)
                blocks = {at: b for at, b in blocks.items() if at // each not in tracked.deferred}
            if window := last_windows.get(group.number):
                blocks = dict(sorted({**window, **blocks}.items()))
            # A block that is held is being saved for another request with the same prefix.
            shared = {at: self._homes[b] for at, b in blocks.items() if b in self._held_blocks}
            places.note_saved(group, shared)
            if own := {at: block for at, block in blocks.items() if at not in shared}:
                wanted.append((group, own))
        if wanted:
            save = self._transfer(tracked, chain, wanted)
            note = InStore(tracked.request, places, start, stop)
            if is_urgent:
                # The next turn stops waiting once it finds the first group's blocks, so those are
                # stored last.
                first = self._layers.groups[0].number
                save.runs.sort(key=lambda run: run.group == first)
            eviction_position = self._eviction_position_of(tracked, start, next(iter(wanted[0][1])))
            save = save._replace(is_urgent=is_urgent, length=stop, ageing=eviction_position)
            self._in_flight_saves.add(save, note)
            for run in save.runs:
                self._homes.update(dict.fromkeys(run.blocks, run.home))

    def _last_windows(self, tracked: RequestState, tables: Tables, stop: int) -> dict[int, Held]:
        """Returns the unsaved blocks of the sliding windows at the output's end, by layer group."""
        windows: dict[int, Held] = {}
        if stop * self._block <= tracked.request.num_prompt_tokens:
            return windows
        for group in self._windows:
            window = self._layers.needed(group, 0, stop * self._block)
            saved = self._blocks_of(tracked).saved(group)
            places = self._unsaved(tracked, group, dict(zip(*window, strict=True)))
            names = [name for name in places if name not in saved]
            lacking = Needed(names, [places[name] for name in names])
            blocks = held(lacking, tables[group.number], self._held_blocks.null_block)
            if len(blocks) < len(names) and group.kind is LayerKind.LOCAL:
                return {}  # No hit can use a part of such a window.
            windows[group.number] = blocks
        return windows

    def _transfer(
        self,
        tracked: RequestState,
        chain: Sequence[bytes],
        wanted: Iterable[tuple[LayerGroup, Held]],
    ) -> Transfer:
        name, place = tracked.request.request_id, self._blocks_of(tracked).place
        runs: list[Run] = []
        for group, blocks in wanted:
            runs += place(group, chain, blocks)
        return Transfer(self._in_flight_saves.job(), name, runs, cost_s=self._cost_model.cost_s(0))

    def save_states(
        self, tracked: RequestState, states: Sequence[State], step_tokens: int, tables_of: TablesOf
    ) -> None:
        """Plans the saves of the recurrent states that vLLM keeps in this step."""
        request = tracked.request
        tables = tables_of(request.request_id)
        for end in sorted({tokens for _, _, tokens in states}):
            offered = {number: block for number, block, tokens in states if tokens == end}
            groups = (group for group in self._layers.groups if group.number in offered)
            is_certain = all(_is_certain(request, step_tokens, end, group) for group in groups)
            if is_certain and tables and self._save_states_at(tracked, end, offered, tables):
                tracked.last_state = max(tracked.last_state, end)

    def save_output_states(
        self, tracked: RequestState, states: Sequence[State], tables: Tables
    ) -> None:
        """Plans the save of the recurrent states that vLLM keeps at a finished output's end."""
        ends = {tokens for _, _, tokens in states}
        # A request that is aborted during its load has computed nothing, although it has blocks.
        stop = min(tracked.saved, tracked.computed) * self._block
        if len(ends) == 1 and (end := ends.pop()) <= stop:
            offered = {number: block for number, block, _ in states}
            tracked.has_output_state = self._save_states_at(tracked, end, offered, tables)

    def _save_states_at(
        self, tracked: RequestState, end: int, offered: Mapping[int, int], tables: Tables
    ) -> bool:
        """Saves the ``offered`` block of each recurrent group as its state after ``end`` tokens.
        Returns True if the store has the states, or will.

        If that position is inside a block, the partly filled attention-layer blocks are saved too,
        since a hit there needs both.
        """
        layers, (chain, savable) = self._layers, self._savable(tracked)
        if end > savable or end % layers.hit_tokens:
            return False
        wanted: list[tuple[LayerGroup, Held]] = []
        for group in layers.groups:
            if group.kind is not LayerKind.RECURRENT:
                partial_block = layers.needed(group, end - end % self._block, end)
                blocks = held(partial_block, tables[group.number], self._held_blocks.null_block)
            elif group.number in offered:
                blocks = {layers.needed(group, 0, end).names[-1]: offered[group.number]}
            else:
                continue
            if unsaved := self._unsaved(tracked, group, blocks):
                wanted.append((group, unsaved))
        if wanted and not self._may_save():
            self.unsaved[NotSaved.TOO_SLOW] += 1
            return False
        if wanted:
            self._in_flight_saves.add_after_step(self._transfer(tracked, chain, wanted))
        return True


def _is_certain(request: VllmRequest, step_tokens: int, end: int, group: LayerGroup) -> bool:
    """Returns True if, after this step, the block is certain to hold the recurrent state for token
    position ``end``, as vLLM reports.

    Two cases are uncertain. With draft tokens and pipeline parallelism, a state beyond the prompt
    is written some steps later. And a step that starts inside a block and crosses its end may leave
    the step's initial state in that block, which vLLM before 0.35 still offers.
    """
    if end >= request.num_prompt_tokens:
        return False
    start, block_tokens = request.num_computed_tokens, group.block_tokens
    runs_past = start % block_tokens and end == start - start % block_tokens + block_tokens
    return group.tracks_mid_block_states or not (runs_past and start + step_tokens > end)
