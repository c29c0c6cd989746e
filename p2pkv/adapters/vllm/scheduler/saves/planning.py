"""Decides which blocks and recurrent states of a request are saved in each step.

Full-attention blocks are saved at every position, unless the store already has them or the request
may not save them (``savable_blocks``). A sliding window serves only a hit that ends where the
window ends, so it is saved only where a later prompt can continue. That is at the end of the
prompt, at the end of the output, where the prompt diverges from another prompt, and at multiples of
vLLM's ``prefix_cache_retention_interval`` (see ``LayerGroups.window_interval``).

Prompt blocks are saved in the step that computes them. Output blocks are batched, since a put's
fixed cost equals that of dozens of blocks. They wait until ``RUN_BLOCKS`` of them have accumulated,
or until the request finishes. It holds them in the meantime, and a preemption may lose them.

Under exclusive caching, the store would evict a new full-attention block almost immediately. Its
save is therefore *deferred* to its write-back, and the request only chooses its home.
"""

from __future__ import annotations

import sys
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from typing import Any

from p2pkv.adapters.blocks.layer_groups import Held, LayerGroup, LayerKind, Needed
from p2pkv.adapters.blocks.plans import RecencyUpdate, Run, Transfer
from p2pkv.adapters.blocks.request_blocks import RequestBlocks
from p2pkv.adapters.reasons import NotSaved
from p2pkv.adapters.vllm.scheduler.saves.in_flight import InFlightSaves
from p2pkv.adapters.vllm.scheduler.saves.origins import Origins
from p2pkv.adapters.vllm.scheduler.saves.record import SaveRecord
from p2pkv.adapters.vllm.scheduler.saves.stored import InStore
from p2pkv.adapters.vllm.scheduler.tracking import (
    RequestAdmission,
    SchedulerContext,
    State,
    Tables,
    TablesOf,
    VllmRequest,
    held,
)
from p2pkv.protocol.wire import Touching

LIMIT_PARAM = "max_offload_tokens"
"""The ``kv_transfer_params`` entry that limits how many of a request's tokens are saved."""
RUN_BLOCKS = 64
"""Output blocks are saved when this many are waiting."""
TEMPLATE_TOKENS = 16
"""A chat template may leave this many of a prompt's last tokens out of the next prompt."""

HomesOf = Callable[[Iterable[int]], Mapping[int, int]]
"""Returns the home of each of these blocks of vLLM that is a candidate for a write-back."""


class SavePlanner:
    """Plans saves, and adds each to ``saving`` with an ``InStore`` note of its block range."""

    def __init__(
        self,
        context: SchedulerContext,
        origins: Origins,
        saving: InFlightSaves[InStore],
        engine: int | None,
    ) -> None:
        self._context, self._layers, self._names = context, context.layers, context.names
        self._block, self._windows = context.layers.block_tokens, context.layers.windows
        self._held_blocks, self._cost_model = context.held_blocks, context.pace
        self._origins, self._in_flight_saves = origins, saving
        self._used = (
            None if engine is None else RecencyUpdate(Touching.USED, engine, context.shards)
        )
        self._homes: dict[int, int] = {}
        """Where each of the engine's blocks was last saved as a full block."""
        self.unsaved: Counter[NotSaved] = Counter()
        """The computed blocks for which no save was planned."""
        self._has_room: bool | None = None

    def _blocks_of(self, record: SaveRecord) -> RequestBlocks:
        return self._context.blocks_of(record.progress)

    def admitted(
        self, record: SaveRecord, admission: RequestAdmission, *, saves_output: bool
    ) -> None:
        """Makes a request's saves begin after what either cache has."""
        found, own = admission.found, record.progress.own_tokens // self._block
        record.saves_output, record.considered, record.has_gap = saves_output, 0, False
        is_away = bool(found and found.waits_for_own_node)
        record.waits_for_own_node = is_away and not self._context.hands_over
        # After a preemption, the cached prefix may include output blocks that were not saved yet.
        record.saved = own if admission.is_new else min(own, record.saved)
        record.there, record.last_state, record.parts_at = (
            (found.there, found.tokens, found.full_prefix) if found else ((), 0, 0)
        )
        if found and found.saves_own:  # Blocks that the engine has and the store lacks.
            record.saved = found.saved_tokens // self._block
        if admission.load:
            record.loaded_from, record.loaded_blocks = own, admission.load.blocks

    @staticmethod
    def load_cancelled(record: SaveRecord) -> None:
        record.loaded_blocks = []

    @staticmethod
    def blocks_failed(record: SaveRecord, failed: Set[int]) -> None:
        """Marks a load's blocks from the first failed one on as unsaved, so that they are saved
        once recomputed.

        This applies only to models with a single full-attention group. For other models, vLLM
        discards the whole load and admits the request again.
        """
        for at, block in enumerate(record.loaded_blocks, record.loaded_from):
            if block in failed:
                record.saved, record.there = min(record.saved, at), ()
                return

    @staticmethod
    def save_failed(record: SaveRecord) -> None:
        record.has_gap = True

    @staticmethod
    def save_from(record: SaveRecord, start: int) -> None:
        record.saved, record.there = min(record.saved, start), ()

    def begin_step(self, *, lacks_blocks: bool) -> None:
        self._in_flight_saves.begin_step(lacks_blocks=lacks_blocks)
        self._has_room = None

    def _may_save(self, *, can_wait: bool = True) -> bool:
        """Returns True if saves are below their limits on pinned blocks. Without a backlog, a save
        that cannot wait, as of a state or a finished request, may exceed ``saving_share_max``.

        ``have_room`` may scan every pinned block, so it is evaluated only once per step.
        """
        held, saves = self._held_blocks, self._in_flight_saves
        if self._has_room is None:
            self._has_room = held.have_room
        is_exempt = not (self._has_room or can_wait or saves.has_backlog) and held.pin_under_half
        return (self._has_room or is_exempt) and saves.room > 0

    def finished(self, record: SaveRecord) -> None:
        """Counts the blocks of a request that remain unsaved."""
        request = record.request
        self._held_blocks.keep_window(request.request_id, {})
        waiting = max(0, record.postponed - record.saved)
        self.unsaved[NotSaved.AFTER_GAP if record.has_gap else NotSaved.TOO_SLOW] += waiting
        computed = min(record.progress.computed, request.num_computed_tokens // self._block)
        if (rest := computed - record.saved - waiting) <= 0:
            return
        if record.waits_for_own_node:
            self.unsaved[NotSaved.OWN_NODE_AWAY] += rest
        elif computed - rest >= self._limit(record) // self._block:
            self.unsaved[NotSaved.NOT_WANTED] += rest
        else:
            self.unsaved[NotSaved.NOT_SHAREABLE] += rest

    def _limit(self, record: SaveRecord) -> int:
        """Returns the tokens beyond which the request's blocks are not wanted in the store."""
        if record.waits_for_own_node:
            return 0
        request = record.request
        limit = sys.maxsize if record.saves_output else request.num_prompt_tokens
        given: Any = (request.kv_transfer_params or {}).get(LIMIT_PARAM)
        # Some proxies turn every number into a float.
        if type(given) in (int, float) and given >= 0:
            return int(min(limit, given))
        if given is not None:
            self._names.warn_once(f"{LIMIT_PARAM} is ignored unless it is a non-negative number")
        return limit

    def _savable(self, record: SaveRecord) -> tuple[Sequence[bytes], int]:
        """Returns the request's hashes, and the tokens up to which its blocks may be saved."""
        chain = self._origins.savable(record)
        if record.origin is None:
            return (), 0
        return chain, min(len(chain) * self._layers.hash_tokens, self._limit(record))

    def savable_blocks(self, record: SaveRecord) -> int:
        """Returns how many of the request's blocks are computed, and allowed in the store."""
        return min(record.request.num_computed_tokens, self._savable(record)[1]) // self._block

    def saved_blocks(self, record: SaveRecord) -> int:
        """Returns how many of those are in the store, on their way to it, or deferred."""
        return min(self.savable_blocks(record), record.saved, record.progress.computed)

    @staticmethod
    def mark_redundant(record: SaveRecord, blocks: range) -> None:
        """Has the store evict the new full-attention blocks at these positions first."""
        record.redundant, record.deferred = blocks, range(0)

    def defer(self, record: SaveRecord, tables: Tables, first: int, homes_of: HomesOf) -> None:
        """Leaves a request's ``redundant`` blocks to their write-back. So it does with earlier ones
        from position ``first`` on that await theirs already."""
        record.deferred, start = record.redundant, record.redundant.start
        first = max(record.saved, first)
        if not (record.there and first < start):
            return
        rows, lacking = [list(row) for row in record.there], list[int]()
        for group, row in zip(self._layers.full, rows, strict=False):
            homes, others = self._homes_of_unsaved(record, tables, group, first, start, homes_of)
            for at in filter(range(len(row)).__contains__, homes):
                row[at] = True
            lacking += others
        record.there = rows
        if self._layers.names_are_blocks:
            record.saved = min(lacking, default=start)

    def place_deferred(
        self, record: SaveRecord, tables: Tables, stop: int, homes_of: HomesOf
    ) -> set[int]:
        """Gives homes and directory entries to a finishing request's deferred blocks before
        ``stop``. Other engines recognize a conversation that has moved to them by its entries.

        Returns the ids of the blocks that no earlier request has had.
        """
        request, unsaved = record.request, set[int]()
        start, stop = record.deferred.start, min(stop, record.deferred.stop)
        for group in self._layers.full if start < stop else ():
            _, blocks = self._homes_of_unsaved(record, tables, group, start, stop, homes_of)
            new, unsaved = list(blocks), unsaved.union(blocks.values())
            chain, step = self._names.savable(request), self._layers.name_tokens(group)
            # Each part gets an entry at its end, since the next prompt may leave the output out.
            output = bisect_left(new, request.num_prompt_tokens // step)
            for part in new[:output], new[output:]:
                self._blocks_of(record).choose_homes(group, chain, part)
        return unsaved

    def _homes_of_unsaved(
        self,
        record: SaveRecord,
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
        blocks = self._unsaved(record, group, blocks)
        by_block = homes_of(blocks.values())
        homes = {at: by_block[block] for at, block in blocks.items() if block in by_block}
        self._blocks_of(record).note_saved(group, homes)
        return list(homes), {at: block for at, block in blocks.items() if at not in homes}

    def window_ends(self, record: SaveRecord) -> list[int]:
        """Returns the token positions at which to save sliding windows, because a later prompt may
        resume there. The output's end is not known yet, so it is not included."""
        limit, shared = self._limit(record), record.request.shared_prefix_boundary
        return [*self.prompt_ends(record), min(shared, limit), min(record.parts_at, limit)]

    def prompt_ends(self, record: SaveRecord) -> list[int]:
        """Returns those of the ``window_ends`` at which a prompt that extends this one resumes."""
        prompt, limit = record.request.num_prompt_tokens, self._limit(record)
        ends = max(0, prompt - min(TEMPLATE_TOKENS, self._block)), prompt - 1, prompt
        return [min(end, limit) for end in ends]

    def _unsaved(self, record: SaveRecord, group: LayerGroup, blocks: Held) -> Held:
        """Returns ``blocks`` without those that the request's lookup found in the store."""
        there = record.there[self._layers.groups.index(group)] if record.there else ()
        return {name: b for name, b in blocks.items() if name >= len(there) or not there[name]}

    def save_blocks(self, running: Sequence[SaveRecord], tables_of: TablesOf) -> None:
        """Plans the saves of attention-layer blocks that are ready to be saved after this step.

        If saves have reached their limit on pinned blocks, the remaining blocks are postponed to a
        later step. They stay valid, since their running request still holds them.
        """
        for record in running:
            if record.progress.computed > max(record.saved, record.considered):
                self._consider(record, tables_of)

    def _consider(self, record: SaveRecord, tables_of: TablesOf) -> None:
        """Saves the request's new full blocks, or postpones output blocks to batch them."""
        request, start, limit = record.request, record.saved, self._limit(record)
        if record.origin is None or limit // self._block <= start:
            return
        chain, savable = self._savable(record)
        full = min(record.progress.computed, savable // self._block)
        if full <= start or self._skips_deferred(record, full):
            return
        # The last output token is never computed.
        last = min(limit, request.num_prompt_tokens + request.max_tokens - 1) // self._block
        is_due = (
            start < request.num_prompt_tokens // self._block
            or full >= min(start + RUN_BLOCKS, last)
            or self._loses_window(record, full)
        )
        if self._windows and full > max(record.considered, record.postponed):
            self._keep_window(record, full, tables_of)
        if not is_due:
            if record.considered <= start and not record.has_gap:
                self._blocks_of(record).announce(chain, start * self._block)
            record.considered = full
            return
        stop = self._within_room(record, full)
        if stop > start and (tables := tables_of(request.request_id)):
            self._save(record, chain, tables, stop, is_last=stop == last)

    def _skips_deferred(self, record: SaveRecord, full: int) -> bool:
        """Advances to block ``full`` and returns True, if nothing on the way is saved now."""
        if self._windows or record.saved not in record.deferred:
            return False
        record.saved = record.considered = full
        return True

    def _within_room(self, record: SaveRecord, full: int, *, can_wait: bool = True) -> int:
        """Returns how far, up to block ``full``, the request can be saved within the limit on
        pinned blocks. The rest is recorded as postponed."""
        stop = record.saved
        if not record.has_gap and self._may_save(can_wait=can_wait):
            stop = min(
                full, stop + max(1, self._in_flight_saves.room // self._layers.blocks_per_block)
            )
        if stop < full:
            record.postponed = full
        return stop

    def _first_safe(self, group: LayerGroup, full: int) -> int:
        """Returns the index of the first sliding-window block that vLLM will not free before the
        next ``_consider`` call for a request with ``full`` full blocks.

        That call is due one block later. Draft tokens and overlapping steps can delay it by part of
        another block, so two blocks are allowed for.
        """
        return group.skipped((full + 2) * self._block) // group.block_tokens

    def _loses_window(self, record: SaveRecord, full: int) -> bool:
        """Returns True if vLLM is about to free a block of a window that waits to be saved."""
        for group in self._windows:
            span = record.saved * self._block, full * self._block
            waiting = self._layers.useful(group, *span, self.window_ends(record)).positions
            if waiting and waiting[0] < self._first_safe(group, full):
                return True
        return False

    def _keep_window(self, record: SaveRecord, full: int, tables_of: TablesOf) -> None:
        """Pins the oldest blocks of the current sliding windows during decoding.

        vLLM frees them before the next block is full. If the output ends in between, they must
        still be saved, since the next turn resumes at the last full block.
        """
        name, end = record.request.request_id, full * self._block
        if end <= record.request.num_prompt_tokens or not (tables := tables_of(name)):
            return
        kept = {}
        for group in self._windows:
            first = group.skipped(end) // group.block_tokens
            places = range(first, min(self._first_safe(group, full), end // group.block_tokens))
            table, null = tables[group.number], self._held_blocks.null_block
            for place, block in held(Needed(places, places), table, null).items():
                kept[group.number, place] = block
        self._held_blocks.keep_window(name, kept)

    def save_rest(self, record: SaveRecord, tables: Tables) -> None:
        """Saves a finished request's remaining blocks, and the sliding windows at its output's
        end."""
        request = record.request
        chain, savable = self._savable(record)
        full = min(
            record.progress.computed, min(request.num_computed_tokens, savable) // self._block
        )
        if not full or full < record.saved or (full == record.saved and not self._windows):
            return
        if self._skips_deferred(record, full):
            return
        if kept := self._held_blocks.kept_window(request.request_id):
            tables = whole = [list(table) for table in tables]
            for (number, place), block in kept.items():
                if whole[number][place : place + 1] == [self._held_blocks.null_block]:
                    whole[number][place] = block
        stop = self._within_room(record, full, can_wait=False)
        if not record.has_gap and self._may_save(can_wait=False):
            self._save(record, chain, tables, stop, is_last=stop == full, is_urgent=True)

    def _save(
        self,
        record: SaveRecord,
        chain: Sequence[bytes],
        tables: Tables,
        stop: int,
        *,
        is_last: bool,
        is_urgent: bool = False,
    ) -> None:
        """Plans one save of the unsaved attention-layer blocks before block ``stop``."""
        start, places = record.saved, self._blocks_of(record)
        record.saved = record.considered = stop
        ends, null = self.window_ends(record), self._held_blocks.null_block
        last_windows = self._last_windows(record, tables, stop) if is_last else {}
        wanted: list[tuple[LayerGroup, Held]] = []
        for group in self._layers.groups:
            if group.kind is LayerKind.RECURRENT:
                continue
            useful = self._layers.useful(group, start * self._block, stop * self._block, ends)
            blocks = self._unsaved(record, group, held(useful, tables[group.number], null))
            if record.deferred and group.kind is LayerKind.FULL:
                each = self._block // self._layers.name_tokens(group)
                blocks = {at: b for at, b in blocks.items() if at // each not in record.deferred}
            if window := last_windows.get(group.number):
                blocks = dict(sorted({**window, **blocks}.items()))
            # A block that is held is being saved for another request with the same prefix.
            shared = {at: self._homes[b] for at, b in blocks.items() if b in self._held_blocks}
            places.note_saved(group, shared)
            if own := {at: block for at, block in blocks.items() if at not in shared}:
                wanted.append((group, own))
        if wanted:
            save = self._transfer(record, chain, wanted)
            note = InStore(record, places, start, stop)
            if is_urgent:
                # The next turn stops waiting once it finds the first group's blocks, so those are
                # stored last.
                first = self._layers.groups[0].number
                save.runs.sort(key=lambda run: run.group == first)
            recency = self._recency_of(record, start, next(iter(wanted[0][1])))
            save = save._replace(is_urgent=is_urgent, length=stop, recency=recency)
            self._in_flight_saves.add(save, note)
            for run in save.runs:
                self._homes.update(dict.fromkeys(run.blocks, run.home))

    def _recency_of(self, record: SaveRecord, start: int, first: int) -> RecencyUpdate | None:
        """Returns the recency update for a save of blocks from position ``start`` on, of which
        ``first`` is the first that the store lacks. None is for no update."""
        if (used := self._used) and start in record.redundant and not record.deferred:
            full = {group.number: used.shards[group.number] for group in self._layers.full}
            return RecencyUpdate(Touching.REDUNDANT, used.engine, full)
        if not (used and self._layers.names_are_blocks):
            return None
        before = self._blocks_of(record).run_before(self._names.of(record.request), first)
        return used._replace(before=before)

    def _last_windows(self, record: SaveRecord, tables: Tables, stop: int) -> dict[int, Held]:
        """Returns the unsaved blocks of the sliding windows at the output's end, by layer group."""
        windows: dict[int, Held] = {}
        if stop * self._block <= record.request.num_prompt_tokens:
            return windows
        for group in self._windows:
            window = self._layers.needed(group, 0, stop * self._block)
            saved = self._blocks_of(record).saved(group)
            places = self._unsaved(record, group, dict(zip(*window, strict=True)))
            names = [name for name in places if name not in saved]
            lacking = Needed(names, [places[name] for name in names])
            blocks = held(lacking, tables[group.number], self._held_blocks.null_block)
            if len(blocks) < len(names) and group.kind is LayerKind.LOCAL:
                return {}  # No hit can use a part of such a window.
            windows[group.number] = blocks
        return windows

    def _transfer(
        self,
        record: SaveRecord,
        chain: Sequence[bytes],
        wanted: Iterable[tuple[LayerGroup, Held]],
    ) -> Transfer:
        name, place = record.request.request_id, self._blocks_of(record).place
        runs: list[Run] = []
        for group, blocks in wanted:
            runs += place(group, chain, blocks)
        return Transfer(self._in_flight_saves.job(), name, runs, cost_s=self._cost_model.cost_s(0))

    def save_states(
        self, record: SaveRecord, states: Sequence[State], step_tokens: int, tables_of: TablesOf
    ) -> None:
        """Plans the saves of the recurrent states that vLLM keeps in this step."""
        request = record.request
        tables = tables_of(request.request_id)
        for end in sorted({tokens for _, _, tokens in states}):
            offered = {number: block for number, block, tokens in states if tokens == end}
            groups = (group for group in self._layers.groups if group.number in offered)
            is_certain = all(_is_certain(request, step_tokens, end, group) for group in groups)
            if is_certain and tables and self._save_states_at(record, end, offered, tables):
                record.last_state = max(record.last_state, end)

    def save_output_states(
        self, record: SaveRecord, states: Sequence[State], tables: Tables
    ) -> None:
        """Plans the save of the recurrent states that vLLM keeps at a finished output's end."""
        ends = {tokens for _, _, tokens in states}
        # A request that is aborted during its load has computed nothing, although it has blocks.
        stop = min(record.saved, record.progress.computed) * self._block
        if len(ends) == 1 and (end := ends.pop()) <= stop:
            offered = {number: block for number, block, _ in states}
            record.has_output_state = self._save_states_at(record, end, offered, tables)

    def _save_states_at(
        self, record: SaveRecord, end: int, offered: Mapping[int, int], tables: Tables
    ) -> bool:
        """Saves the ``offered`` block of each recurrent group as its state after ``end`` tokens.
        Returns True if the store has the states, or will.

        If that position is inside a block, the partly filled attention-layer blocks are saved too,
        since a hit there needs both.
        """
        layers, (chain, savable) = self._layers, self._savable(record)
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
            if unsaved := self._unsaved(record, group, blocks):
                wanted.append((group, unsaved))
        if wanted and not self._may_save(can_wait=False):
            self.unsaved[NotSaved.TOO_SLOW] += 1
            return False
        if wanted:
            self._in_flight_saves.add_after_step(self._transfer(record, chain, wanted))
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
