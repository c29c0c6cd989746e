"""Sets the order in which the store evicts the blocks of vLLM's requests.

The order is set by recency updates (*touches*), and depends on the mode that ``adapters.exclusive``
has chosen. With *inclusive* caching, the store duplicates the GPU's blocks. A prompt is touched
when its request finishes, so that all its blocks age from then on. With *exclusive* caching, a
request's full-attention blocks are marked as *redundant* as soon as it runs, so that the store
evicts them first. Blocks that other engines need are not marked. ``write_backs.py`` saves the
marked blocks again before vLLM evicts them.

A hybrid model has sliding-window or recurrent layers besides full attention. It can use
full-attention blocks only together with a *checkpoint*: the windows or states at the prompt's end.
vLLM releases the checkpoint during decoding and would evict it first. Under exclusive caching,
neither vLLM's cache nor the store would then have a complete hit. So when the request finishes, its
checkpoint is marked as recently used in both. With a hybrid model, a prefix that conversations
share is also never marked as redundant: vLLM may have no checkpoint at the prefix's end, and each
conversation then needs the prefix from the store.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from typing import NamedTuple

from p2pkv.adapters.cache.cost_model import CostModel
from p2pkv.adapters.exclusive.policy import Hit, Policy
from p2pkv.adapters.exclusive.reporting import StateReporter
from p2pkv.adapters.placement.touches import Toucher
from p2pkv.adapters.vllm.identity.block_names import BlockNames
from p2pkv.adapters.vllm.layer_groups import LayerGroups, LayerKind
from p2pkv.adapters.vllm.metadata import Ageing, Run, Transfer
from p2pkv.adapters.vllm.request_blocks import RequestBlocks
from p2pkv.adapters.vllm.scheduler.hits import Found
from p2pkv.adapters.vllm.scheduler.save_planning import InStore, SavePlanner, TablesOf
from p2pkv.adapters.vllm.scheduler.saving import InFlightSaves
from p2pkv.adapters.vllm.scheduler.tracking import CachedBlock, RequestState, State, Tables, held
from p2pkv.adapters.vllm.scheduler.write_back_selection import WriteBackSelector
from p2pkv.adapters.vllm.scheduler.write_backs import WriteBacks
from p2pkv.protocol.wire import Touching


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


class Caching(NamedTuple):
    """The components of exclusive caching that the connector provides."""

    toucher: Toucher
    policy: Policy
    reporter: StateReporter


@dataclass
class _Ended:
    """A request that has finished, while its last saves are in flight."""

    actions: list[Callable[[], None]] = field(default_factory=list)
    kept: int | None = None
    """The job that pins the request's blocks for a write-back, if any."""


class EvictionOrder:
    def __init__(self, parts: Parts, caching: Caching) -> None:
        self._layers, self._names, self._planner = parts.layers, parts.names, parts.planner
        self._in_flight_saves, self._blocks_of, self._shards = (
            parts.saving,
            parts.blocks_of,
            parts.shards,
        )
        self._held_blocks, self._block = parts.saving.held_blocks, parts.layers.block_tokens
        self._toucher, self.policy, self._reporter = caching
        self.policy.capacity = lambda: self._toucher.capacity
        self._pool = self._held_blocks.pool
        self._write_back_selector = WriteBackSelector(self._pool)
        late = Ageing(Touching.SAVED_LATE, self._toucher.engine, self._shards)
        self.write_backs = WriteBacks(
            self._write_back_selector,
            self.policy,
            self._in_flight_saves,
            self._layers,
            parts.pace,
            late,
        )
        self._ended: dict[str, _Ended] = {}
        self._was_reset = False
        """True until the step after a reset, whose preemptions say nothing about capacity."""

    def forget(self) -> None:
        """Forgets all that was to be written back, since vLLM's cache or its keys have changed."""
        for name in list(self._ended):
            self._abandon(name)
        self._write_back_selector.forget()
        self.write_backs.forget()
        self.policy.reset()
        self._was_reset = True

    def take_dropped(self) -> int:
        return self._write_back_selector.take_dropped()

    # -- a request

    def _block_names(self, tracked: RequestState) -> Sequence[bytes]:
        step = self._block // self._layers.hash_tokens
        return self._names.of(tracked.request)[step - 1 :: step]

    def admitted(
        self, tracked: RequestState, own: int, found: Found | None, tables: Tables, *, is_new: bool
    ) -> None:
        """Reports a request's admission to the caching policy. ``own`` of its tokens were in vLLM's
        prefix cache."""
        tracked.checkpoint = {}
        for table in tables:
            self._write_back_selector.note_taken(table)
        foreign = found.blocks.foreign_tokens(own) if found else 0
        if is_new and found:
            tracked.foreign_prefix = found.blocks.end_of_run(foreign)
        names, hit = self._block_names(tracked), None
        if found and found.complete:
            hit = Hit(own, max(own, min(found.full_prefix, found.disk.memory_prefix)), foreign)
        elif own >= len(names) * self._block:
            hit = Hit(own, own)
        self.policy.store = self._toucher.store
        self.policy.admitted(names, None if tracked.is_for_others else hit)
        if is_new:
            self._reporter.count_request(self.policy)
        if is_new and self._has_checkpoints:
            tracked.inclusive_blocks = self.policy.shared_tokens(names) // self._block
        self.write_backs.admitted(tracked)

    def preempted(self, tracked: RequestState) -> None:
        """Reports a preempted request's saved blocks to the policy. They are not written back, so
        it must count those that are missing when the request resumes."""
        self.write_backs.released(tracked)
        is_saved = tracked.origin is not None and not tracked.has_gap
        if is_saved and not (tracked.is_for_others or self._was_reset):
            stop = min(tracked.saved, tracked.computed)
            self.policy.finished(self._block_names(tracked), stop * self._block)

    @property
    def _has_checkpoints(self) -> bool:
        return not self._layers.plain and self.policy.may_become_exclusive

    def scheduled(
        self,
        running: Iterable[RequestState],
        tokens: Mapping[str, int],
        states: Mapping[str, Sequence[State]],
        tables_of: TablesOf,
    ) -> None:
        """Handles a step's requests: calls ``begins`` for new ones, and records their
        checkpoints."""
        has_checkpoints = self._has_checkpoints
        for tracked in running:
            if not tracked.has_run:
                self.begins(tracked, tables_of)
            if has_checkpoints:
                request, name = tracked.request, tracked.request.request_id
                if name in states:
                    self._note_states(tracked, states[name])
                if 0 < request.num_prompt_tokens - request.num_computed_tokens <= tokens[name]:
                    self._note_windows(tracked, tables_of)

    def begins(self, tracked: RequestState, tables_of: TablesOf) -> None:
        """Handles a request's first step after admission. Under exclusive caching, this marks its
        stored blocks as redundant, unless other engines need them."""
        tracked.has_run = True
        is_private = not (tracked.foreign_prefix or tracked.is_for_others)
        if not (self.policy.is_exclusive and is_private and tracked.origin is not None):
            return
        if not (tables := tables_of(tracked.request.request_id)):
            return
        tracked.is_redundant, stop = True, self._planner.savable_blocks(tracked)
        self._planner.leave_unsaved(tracked, tables, stop, self._write_back_selector.home_of)
        if shared := min(stop, tracked.inclusive_blocks):
            self._touch(tracked, 0, shared, Touching.USED)()
        start = max(shared, self._used_by_others(tables, stop))
        self._touch(tracked, start, stop, Touching.REDUNDANT)()

    def of_save(self, tracked: RequestState, start: int) -> Ageing | None:
        """Returns the recency update for a save that begins at block ``start``, or None for
        none."""
        layers, request, engine = self._layers, tracked.request, self._toucher.engine
        is_redundant = tracked.is_redundant and self.policy.is_exclusive
        if layers.names_are_blocks:
            before = self._blocks_of(tracked).run_before(self._names.of(request), start)
            how = Touching.REDUNDANT if is_redundant else Touching.USED
            return Ageing(how, engine, self._shards, before)
        # Output blocks are not redundant with sliding windows: vLLM keeps no window at an output's
        # end, so only the store can serve a hit there.
        is_output = tracked.saved * self._block > request.num_prompt_tokens
        is_shared = (
            start * layers.name_tokens(layers.groups[0]) < tracked.inclusive_blocks * self._block
        )
        if not is_redundant or is_shared or (is_output and layers.windows):
            return None
        shards = {group.number: self._shards[group.number] for group in layers.full}
        return Ageing(Touching.REDUNDANT, engine, shards)

    def _note_states(self, tracked: RequestState, states: Iterable[State]) -> None:
        """Records the latest recurrent states of a prompt as its checkpoint."""
        for number, block, tokens in sorted(states, key=lambda state: state[2]):
            if tokens <= tracked.request.num_prompt_tokens:
                tracked.checkpoint[number] = [self._cached(-1, block)]

    def _note_windows(self, tracked: RequestState, tables_of: TablesOf) -> None:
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

    def ends(self, tracked: RequestState, tables: Tables) -> None:
        """Schedules a finished request's recency update and write-back, to run after its saves.

        Call it after the request's last save is planned, and before vLLM frees its blocks.
        """
        self.write_backs.released(tracked)
        stop = min(self._planner.savable_blocks(tracked), tracked.saved, tracked.computed)
        if tracked.has_gap or not stop:
            return
        self._abandon(tracked.request.request_id)  # A client may reuse an id.
        ended = self._ended[tracked.request.request_id] = _Ended()
        if not (tracked.is_redundant and self.policy.is_exclusive):
            start = self._used_by_others(tables, tracked.shared_blocks)
            ended.actions.append(self._touch(tracked, start, stop, Touching.USED))
        if tracked.is_redundant or (self.policy.may_become_exclusive and not tracked.is_for_others):
            self.policy.finished(self._block_names(tracked), stop * self._block)
            self._prepare_write_back(tracked, tables, stop, ended)
        self.saves_ended()

    def _prepare_write_back(
        self, tracked: RequestState, tables: Tables, stop: int, ended: _Ended
    ) -> None:
        late, places, tokens = (
            self._write_back_selector,
            self._blocks_of(tracked),
            stop * self._block,
        )
        names, runs = self._names.of(tracked.request), self._candidate_runs(tracked, tables, tokens)
        ends = [*self._planner.window_ends(tracked), tracked.last_state, tokens]
        companions = places.checkpoint_spans(names, ends)
        add = partial(late.add, is_redundant=tracked.is_redundant, companions=companions)
        ended.actions.append(partial(add, runs, late.hashes_of(runs)))
        if not tracked.is_redundant:
            return
        checkpoint = [b for b in chain(*tracked.checkpoint.values()) if b.cached_as is not None]
        cached = [each.block for each in checkpoint if self._is_cached(each)]
        late.note_taken(cached)
        self._held_blocks.refresh(cached)
        if companions:
            self._toucher.submit(lambda: [companions])
        if self.policy.trusts_write_backs:
            blocks = self._held_blocks.unshared(chain.from_iterable(run.blocks for run in runs))
            is_urgent = len(cached) < len(checkpoint)
            ended.kept = self.write_backs.keep(blocks, is_urgent=is_urgent)

    def _candidate_runs(self, tracked: RequestState, tables: Tables, tokens: int) -> list[Run]:
        """Returns the request's found or saved full blocks among its first ``tokens``."""
        layers, names, runs = self._layers, self._names.of(tracked.request), []
        for group in reversed(layers.groups):  # The windows come first, so they are evicted last.
            if group.kind is LayerKind.FULL:
                # A dirty prefix that is still in use is registered again by its last request.
                table = tables[group.number]
                start = self._held_blocks.used_by_others(
                    table[: self._write_back_selector.dirty_prefix(table)]
                )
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

    def _used_by_others(self, tables: Tables, stop: int) -> int:
        """Returns how many of a request's blocks before ``stop`` other requests hold too."""
        group = self._layers.groups[0]
        each = self._block // group.block_tokens
        return self._held_blocks.used_by_others(tables[group.number][: stop * each]) // each

    def _touch(
        self, tracked: RequestState, start: int, stop: int, how: Touching
    ) -> Callable[[], None]:
        """Returns a callable that sends the recency update for the request's blocks ``start:stop``.

        Callers use ``start`` to skip blocks that other requests still use, so that a popular prefix
        is not updated with every request.
        """
        request, blocks = tracked.request, self._blocks_of(tracked)
        hashes = list(self._names.of(request)[: stop * self._block // self._layers.hash_tokens])
        shared = stop if tracked.is_for_others else tracked.foreign_prefix
        describe = partial(blocks.to_touch, hashes, start, tracked.shared_blocks, shared, how)
        return partial(self._toucher.submit, describe)

    def _abandon(self, request: str) -> None:
        if (ended := self._ended.pop(request, None)) and ended.kept:
            self._held_blocks.release(ended.kept)

    def saves_failed(self, jobs: Collection[int], requests: Iterable[str]) -> None:
        """Handles failed save ``jobs``, and drops the deferred actions of their ``requests``."""
        for name in requests:
            self._abandon(name)
        self.write_backs.failed(jobs)

    def saves_ended(self) -> None:
        """Runs the deferred actions of finished requests whose saves have completed."""
        self.write_backs.collect_ended()
        saving = self._in_flight_saves.requests if self._ended else ()
        for name in [name for name in self._ended if name not in saving]:
            ended = self._ended.pop(name)
            for action in ended.actions:
                action()
            if ended.kept:
                self.write_backs.start_kept(ended.kept)

    # -- the engine

    def step(self, transfers: Iterable[Transfer], tokens: Mapping[str, int], now: int) -> None:
        """Starts due write-backs at the end of a step.

        A dirty block counts as dropped if vLLM has reallocated it to one of the step's
        ``transfers``.
        """
        self._was_reset = False
        if self._write_back_selector.has_dirty:
            self._write_back_selector.note_reused(
                chain.from_iterable(each.blocks for each in transfers)
            )
        self.write_backs.step(now, is_prefill=max(tokens.values(), default=0) > self._block)
        self._reporter.log_change(self.policy)

    def flush(self) -> Iterator[Transfer]:
        """Yields the write-backs of an engine that is about to give up its cache."""
        for name, ended in list(self._ended.items()):  # No further step will report their saves.
            for action in ended.actions:
                action()
            self._abandon(name)
        return self.write_backs.flush(int(self._toucher.capacity * self._held_blocks.pool_size))
