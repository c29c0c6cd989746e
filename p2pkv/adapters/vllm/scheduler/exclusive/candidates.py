"""Makes a request's blocks candidates for a write-back, together with their checkpoints.

A hybrid model has sliding-window or recurrent layers besides full attention. It can use
full-attention blocks only together with a *checkpoint*: the windows or states at the prompt's end.
vLLM releases the checkpoint during decoding and would evict it first. Under exclusive caching,
neither vLLM's cache nor the store would then have a complete hit. So when the request finishes, its
checkpoint is marked as recently used in both. vLLM cannot use a conversation's start once it has
evicted the end, so a conversation is written back whole, with the window at its prompt's end.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import chain

from p2pkv.adapters.blocks.layer_groups import LayerKind
from p2pkv.adapters.blocks.plans import Run
from p2pkv.adapters.blocks.recalling import names_from
from p2pkv.adapters.exclusive.recalls import Recall
from p2pkv.adapters.placement.toucher import Toucher
from p2pkv.adapters.vllm.scheduler.exclusive.record import CachedBlock, CachingRecord
from p2pkv.adapters.vllm.scheduler.exclusive.selection import WriteBackSelector
from p2pkv.adapters.vllm.scheduler.saves.planning import SavePlanner
from p2pkv.adapters.vllm.scheduler.tracking import SchedulerContext, State, Tables, TablesOf, held
from p2pkv.protocol.wire import TouchSpan


class Candidates:
    def __init__(
        self,
        context: SchedulerContext,
        planner: SavePlanner,
        selector: WriteBackSelector,
        toucher: Toucher,
    ) -> None:
        self._layers, self._names, self._blocks_of = (
            context.layers,
            context.names,
            context.blocks_of,
        )
        self._held_blocks, self._block = context.held_blocks, context.layers.block_tokens
        self._pool, self._planner = context.held_blocks.pool, planner
        self._selector, self._toucher = selector, toucher

    def note_states(self, record: CachingRecord, states: Iterable[State]) -> None:
        """Records the latest recurrent states of a prompt as its checkpoint."""
        for number, block, tokens in sorted(states, key=lambda state: state[2]):
            if tokens <= record.request.num_prompt_tokens:
                record.checkpoint[number] = [self._cached(-1, block)]

    def note_windows(self, record: CachingRecord, tables_of: TablesOf) -> None:
        """Records the windows at a prompt's end as its checkpoint."""
        request, layers = record.request, self._layers
        if not (layers.windows and (tables := tables_of(request.request_id))):
            return
        prompt, null = request.num_prompt_tokens, self._held_blocks.null_block
        for group in layers.windows:
            blocks: dict[int, int] = {}
            for end in (prompt - 1, prompt):
                window = layers.needed(group, 0, end - end % self._block)
                blocks |= held(window, tables[group.number], null)
            record.checkpoint[group.number] = [self._cached(*item) for item in blocks.items()]

    def _cached(self, name: int, block: int) -> CachedBlock:
        return CachedBlock(name, block, self._pool.blocks[block].block_hash)

    def _is_cached(self, each: CachedBlock) -> bool:
        return each.cached_as is self._pool.blocks[each.block].block_hash is not None

    def place(self, record: CachingRecord, tables: Tables, stop: int) -> set[int]:
        """See ``SavePlanner.place_deferred``."""
        return self._planner.place_deferred(record.saves, tables, stop, self._selector.homes_of)

    def add(
        self,
        record: CachingRecord,
        tables: Tables,
        stop: int,
        unsaved: set[int],
        earlier: Sequence[TouchSpan] = (),
        offer: int | None = None,
    ) -> None:
        """Registers a request's blocks before ``stop`` for a write-back."""
        tokens, saves = stop * self._block, record.saves
        runs, names = self._runs(record, tables, tokens), self._names.of(record.request)
        ends = [*self._planner.window_ends(saves), saves.last_state, tokens]
        full = {group.number for group in self._layers.full}
        companions = [*self._blocks_of(record.progress).checkpoint_spans(names, ends), *earlier]
        self._selector.add(
            runs,
            is_redundant=record.is_redundant,
            companions=companions,
            offer=offer,
            unsaved=unsaved,
            windows=[block for run in runs if run.group not in full for block in run.blocks],
        )
        if companions and record.is_redundant:
            self._toucher.submit(lambda: [companions])

    def refresh_checkpoint(self, record: CachingRecord) -> None:
        """Makes vLLM keep a finishing request's checkpoint as long as its other blocks."""
        cached = [b.block for b in chain(*record.checkpoint.values()) if self._is_cached(b)]
        self._selector.note_taken(cached)
        self._held_blocks.refresh(cached)

    def _runs(self, record: CachingRecord, tables: Tables, tokens: int) -> list[Run]:
        """Returns the request's found or saved full blocks among its first ``tokens``."""
        layers, names, runs = self._layers, self._names.of(record.request), []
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
                window = filter(self._is_cached, record.checkpoint.get(group.number, ()))
                names_max = tokens // layers.name_tokens(group)
                blocks = {each.name: each.block for each in window if each.name < names_max}
            if (step := layers.name_tokens(group)) < group.block_tokens:
                pool = self._pool.blocks  # A block may still be cached under a partial hash.
                ends = {at: pool[block].block_hash_num_tokens for at, block in blocks.items()}
                blocks = {at: b for at, b in blocks.items() if ends[at] == (at + 1) * step}
            runs += self._blocks_of(record.progress).known_runs(group, names, blocks)
        return runs

    def add_running(
        self, running: Iterable[CachingRecord], tables_of: TablesOf, recall: Recall
    ) -> None:
        """Registers the computed blocks of the requests that have a recall's first block."""
        end = recall.start + self._block
        for record in (each for each in running if not each.progress.is_for_others):
            stop = self._planner.saved_blocks(record.saves)
            first = names_from(self._layers, self._names.of(record.request), recall.start, end)
            is_recalled = end <= stop * self._block and first == recall.names[: len(first)]
            if is_recalled and (tables := tables_of(record.request.request_id)):
                self.add(record, tables, stop, self.place(record, tables, stop))
