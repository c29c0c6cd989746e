"""Follows a request under exclusive caching, from its admission to its write-back.

A request's stored full-attention blocks are marked as *redundant* as soon as it runs, so that the
store evicts them first. Its new ones are not saved, unless a local disk would keep them. When it
finishes, they all become candidates, which are written back before vLLM evicts them. Blocks that
other engines or several running requests need are exempt. While the policy has exclusive caching
turned off, requests are cached inclusively, but still leave candidates.

With a hybrid model, a prefix that conversations share is never marked as redundant: vLLM may have
no checkpoint (see ``candidates.py``) at the prefix's end, and each conversation then needs the
prefix from the store.

When a conversation has moved here from an engine that can recall it, this engine takes it over: it
rewrites the directory entries, and treats the blocks as its own.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence, Set
from functools import partial
from itertools import chain
from typing import Any

from p2pkv.adapters.blocks.hits import Found
from p2pkv.adapters.blocks.plans import RecencyUpdate, Transfer
from p2pkv.adapters.blocks.prompt_accounts import MOVING_REQUESTS
from p2pkv.adapters.exclusive.policy import Hit
from p2pkv.adapters.exclusive.recalls import Outcome
from p2pkv.adapters.vllm.scheduler.exclusive.block_states import ONLY_IN_ENGINE, BlockEvent
from p2pkv.adapters.vllm.scheduler.exclusive.candidates import Candidates
from p2pkv.adapters.vllm.scheduler.exclusive.inclusive import CachingParts, InclusiveCaching
from p2pkv.adapters.vllm.scheduler.exclusive.recall_holder import RecallHolder
from p2pkv.adapters.vllm.scheduler.exclusive.record import CachingRecord
from p2pkv.adapters.vllm.scheduler.exclusive.selection import WriteBackSelector, names_of, offers_of
from p2pkv.adapters.vllm.scheduler.exclusive.split_hits import SplitHits
from p2pkv.adapters.vllm.scheduler.exclusive.swaps import Swaps
from p2pkv.adapters.vllm.scheduler.exclusive.write_backs import WriteBacks
from p2pkv.adapters.vllm.scheduler.saves.saves import BlockSaves
from p2pkv.adapters.vllm.scheduler.saves.stored import InStore
from p2pkv.adapters.vllm.scheduler.tracking import (
    RequestAdmission,
    SchedulerContext,
    State,
    Tables,
    TablesOf,
)
from p2pkv.protocol.wire import Touching


class ExclusiveCaching(InclusiveCaching):
    def __init__(self, context: SchedulerContext, saves: BlockSaves, parts: CachingParts) -> None:
        super().__init__(context, saves, parts)
        layers, pool, toucher = context.layers, context.held_blocks.pool, parts.toucher
        self.policy.capacity = lambda: toucher.capacity
        selector = self._selector = WriteBackSelector(pool)
        self._states = selector.states
        recency = RecencyUpdate(Touching.WRITTEN_BACK, toucher.engine, context.shards)
        write_backs = self.write_backs = WriteBacks(
            selector, self.policy, saves.in_flight, layers, context.pace, recency
        )
        self._candidates = Candidates(context, saves.planner, selector, toucher)
        self._split_hits = SplitHits(context, self._checkpoints.turns, write_backs)
        swaps = self._swaps = Swaps(selector, write_backs, len(pool.blocks), parts.cache_blocks)
        recalls = parts.recalls
        self._holder = recalls and RecallHolder(recalls, layers, selector, write_backs, swaps)
        self._moving_left = 0
        """Conversations count as moving between engines for this many more requests."""
        self._was_reset = False
        """True until the step after a reset, whose preemptions say nothing about capacity."""

    @property
    def is_exclusive(self) -> bool:
        return self.policy.is_exclusive

    # -- a waiting request

    def completes_hit(self, record: CachingRecord, found: Found, own: int) -> bool:
        """This needs no local node, since the wait holds up no other request."""
        is_possible = found.complete and not self.policy.is_backing_off
        return is_possible and self._split_hits.must_wait(record, found, own)

    def must_wait(
        self, record: CachingRecord, hit: Iterable[Any], requests: int, own_load: int
    ) -> bool:
        progress, swaps = record.progress, self._swaps
        at = progress.hit_tokens // self._layers.hash_tokens
        if swaps.is_writing(record.request.block_hashes[at : at + 1]):
            return True
        is_swap = (
            swaps.suits(own_load) and self._may_be_redundant(record) and self._moving_left <= 0
        )
        record.swapped_blocks = own_load * is_swap
        return self.write_backs.must_wait(progress, hit, requests, record.swapped_blocks)

    def allocating(self, record: CachingRecord, blocks: int) -> None:
        if record.swapped_blocks:
            self._swaps.allocating(record.request.request_id, blocks)

    def with_swap(self, record: CachingRecord, load: Transfer) -> Transfer:
        if not record.swapped_blocks:
            return load
        # The store may give up only blocks that this request is allowed to save again.
        savable = self._planner.savable_blocks(record.saves) * self._block
        is_own = savable >= record.progress.hit_tokens and not record.inclusive_blocks
        is_redundant = is_own and self._may_be_redundant(record)
        return self._swaps.start(record.request, load, is_redundant=is_redundant)

    def admitted(self, record: CachingRecord, admission: RequestAdmission) -> None:
        """Reports a request's hit to the policy."""
        progress, found, policy = record.progress, admission.found, self.policy
        record.checkpoint, record.written_back, record.has_run = {}, set(), False
        for table in admission.tables:
            self._selector.note_taken(table)
        names, own, hit = (
            self._block_names(record),
            progress.own_tokens,
            self._hit_of(record, admission),
        )
        if not (found and found.complete):
            hit = Hit(own, own) if own >= len(names) * self._block else None
        policy.store, in_use = self._toucher.store, 0
        if policy.may_become_exclusive:
            in_use = self._used_by_others(admission.tables, own // self._block)
        policy.admitted(names, None if progress.is_for_others else hit, in_use, time.time_ns())
        self._moving_left = MOVING_REQUESTS if record.has_moved else self._moving_left - 1
        if admission.is_new:
            self._reporter.count_request(policy)
            if self._has_checkpoints or self._moving_left > 0:
                record.inclusive_blocks = policy.shared_tokens(names, in_use) // self._block
        self.write_backs.admitted(progress)
        if found and admission.load and not record.swapped_blocks:
            self._load_started(record, found, own, admission.end)

    def _block_names(self, record: CachingRecord) -> Sequence[bytes]:
        step = self._block // self._layers.hash_tokens
        return self._names.of(record.request)[step - 1 :: step]

    def _hit_of(self, record: CachingRecord, admission: RequestAdmission) -> Hit | None:
        """Describes a request's hit, and notes whether its conversation has moved here."""
        foreign, entry = self._note_holder(record, admission)
        if (found := admission.found) is None:
            return None
        record.has_moved = bool(entry) and self.policy.may_become_exclusive
        if admission.recall in (Outcome.REFUSED, Outcome.TIMED_OUT):
            return None  # The holder's caching has caused this miss, so its policy counts it.
        return Hit(
            own := record.progress.own_tokens,
            max(own, min(found.full_prefix, found.disk.memory_prefix)),
            foreign,
            entry.written_ns if entry else 0,
            recall_failed=admission.recall is Outcome.UNREACHABLE,
        )

    def _load_started(self, record: CachingRecord, found: Found, start: int, end: int) -> None:
        """Write-backs may wait for a load only if it reads local memory, since it then is quick,
        and makes room in their node."""
        if self._may_be_redundant(record) and found.is_in_local_memory(start, end):
            blocks = self._layers.blocks(end - start) * self._layers.blocks_per_block
            self.write_backs.load_started(record.request.request_id, blocks)

    def loads_ended(self, requests: Collection[str], failed: Set[int]) -> None:
        self._swaps.loads_ended(requests, failed)
        for name in requests:
            self.write_backs.load_ended(name)

    # -- a running request

    @property
    def _has_checkpoints(self) -> bool:
        return not self._layers.plain and self.policy.may_become_exclusive

    def _may_be_redundant(self, record: CachingRecord) -> bool:
        is_needed = record.foreign_prefix or record.progress.is_for_others
        return self.policy.is_exclusive and not is_needed

    def scheduled(
        self,
        running: Sequence[CachingRecord],
        tokens: Mapping[str, int],
        states: Mapping[str, Sequence[State]],
        tables_of: TablesOf,
    ) -> None:
        """Decides which of the requests' saves are deferred, and records their checkpoints."""
        has_checkpoints = self._has_checkpoints
        for record in running:
            request, name = record.request, record.request.request_id
            to_prefill = request.num_prompt_tokens - request.num_computed_tokens
            if not record.has_run:
                self._begin(record, tables_of)
            elif to_prefill > 0 and record.is_redundant and (tables := tables_of(name)):
                start, stop = request.num_computed_tokens // self._block, record.progress.computed
                self._states.apply(BlockEvent.DEFER, self._full_blocks(tables, start, stop))
            if has_checkpoints:
                if name in states:
                    self._candidates.note_states(record, states[name])
                if 0 < to_prefill <= tokens[name]:
                    self._candidates.note_windows(record, tables_of)

    def _begin(self, record: CachingRecord, tables_of: TablesOf) -> None:
        """Handles a request's first step after admission. Under exclusive caching, this marks its
        stored blocks as redundant, and defers the saves of the others, unless other requests or
        engines need them."""
        saves, progress, planner = record.saves, record.progress, self._planner
        record.has_run, record.is_redundant = True, False
        planner.mark_redundant(saves, range(0))
        if record.has_moved and saves.origin is not None:
            self._take_over(record, planner.savable_blocks(saves))
        was_swapped = self._swaps.take_only_copy(record.request.request_id)
        if not ((was_swapped or self._may_be_redundant(record)) and saves.origin is not None):
            return
        if not (tables := tables_of(record.request.request_id)):
            return
        stop = planner.savable_blocks(saves)
        in_use = max(self._used_by_others(tables, stop), self._save_shared(record, tables, stop))
        start = max(record.inclusive_blocks, in_use)
        # vLLM keeps no sliding window at an output's end, so only the store can serve a hit there.
        prompt = record.request.num_prompt_tokens // self._block
        planner.mark_redundant(saves, range(start, prompt if self._layers.windows else sys.maxsize))
        record.is_redundant = True
        self._states.apply(BlockEvent.DEFER, self._full_blocks(tables, start, progress.computed))
        # A disk keeps the blocks that the memory evicts, so they outlast a crash of the engine.
        if not self._toucher.has_disk or self._context.blocks_of(progress).wants_offers:
            planner.defer(saves, tables, record.inclusive_blocks, self._selector.dirty_homes_of)
        if shared := min(stop, record.inclusive_blocks):
            self._touch(record, 0, shared, Touching.USED)()
        if start < stop:
            how = Touching.TAKEN if record.has_moved else Touching.REDUNDANT
            self._touch(record, start, stop, how)()

    def _take_over(self, record: CachingRecord, stop: int) -> None:
        """Makes the directory name this engine for a request's unshared blocks before ``stop``."""
        start, names = record.inclusive_blocks * self._block, self._names.of(record.request)
        self._context.blocks_of(record.progress).take_over(names, start, stop * self._block)

    def _save_shared(self, record: CachingRecord, tables: Tables, stop: int) -> int:
        """Has a request save the blocks before ``stop`` that it shares with running requests, and
        that only the engine has. A prefix in constant use would never be written back.

        Returns the position after the last of them. They may follow an unshared block, since vLLM
        can have two blocks with the same contents.
        """
        only_here = self._states.among(self._full_blocks(tables, 0, stop), ONLY_IN_ENGINE)
        if not (shared := set(only_here).difference(self._held_blocks.unshared(only_here))):
            return 0
        self._states.apply(BlockEvent.SAVE, shared)
        first, last = (
            next(at for at in order if shared & {*self._full_blocks(tables, at, at + 1)})
            for order in (range(stop), reversed(range(stop)))
        )
        if record.saves.there:
            self._touch(record, first, stop, Touching.USED)()
        if record.swapped_blocks or not record.saves.there:  # No lookup shows which it lacks.
            self._planner.save_from(record.saves, first)
        return last + 1

    def _full_blocks(self, tables: Tables, start: int, stop: int) -> list[int]:
        """Returns the ids of a request's full-attention blocks at positions ``start:stop``."""
        blocks: list[int] = []
        for group in self._layers.full:
            each = self._block // group.block_tokens
            blocks += tables[group.number][start * each : stop * each]
        return blocks

    # -- a request that gives up its blocks

    def preempting(self, record: CachingRecord, tables: Tables) -> None:
        stop = self._planner.saved_blocks(record.saves)
        if not (stop and record.has_run and record.is_redundant) or self._was_reset:
            return
        self.released(record)
        earlier = self._checkpoints.finished(record.saves, stop * self._block)
        self._candidates.add(
            record, tables, stop, self._candidates.place(record, tables, stop), earlier
        )
        if self.policy.trusts_write_backs:
            # A hybrid model resumes at its prompt's checkpoint, and needs every block before that.
            prompt = 0 if self._layers.plain else record.request.num_prompt_tokens // self._block
            needed, rest = (
                self._held_blocks.unshared(self._full_blocks(tables, *part))
                for part in ((0, min(prompt, stop)), (prompt, stop if self._layers.plain else 0))
            )
            self.write_backs.keep_preempted(needed, rest)

    def preempted(self, record: CachingRecord) -> None:
        """Reports a request's saved blocks to the policy. It must count those that are missing when
        the request resumes."""
        self.released(record)
        saves, progress = record.saves, record.progress
        is_saved = saves.origin is not None and not saves.has_gap
        if is_saved and not (progress.is_for_others or self._was_reset):
            stop = min(saves.saved, progress.computed)
            self.policy.finished(self._block_names(record), stop * self._block)

    def released(self, record: CachingRecord) -> None:
        self._swaps.take_only_copy(record.request.request_id)
        self.write_backs.released(record.progress)

    def finishing(self, record: CachingRecord, tables: Tables) -> None:
        saves, progress, policy = record.saves, record.progress, self.policy
        offer = self._saves.disk_admission.defer(saves, tables)
        self._swaps.finishing(record.request.request_id)
        self.write_backs.released(progress)
        stop = self._planner.saved_blocks(saves)
        if not stop or (saves.has_gap and not record.is_redundant):
            return
        unsaved = self._candidates.place(record, tables, stop)
        if self._moving_left > 0 and not record.has_moved:
            # Its lookup may have read no entry, although another engine has taken its hit over.
            self._take_over(record, min(stop, progress.reused_tokens // self._block))
        earlier = self._checkpoints.finished(saves, stop * self._block)
        if not (record.is_redundant and policy.is_exclusive):
            self._touch_after_saves(record, tables, stop)
        if earlier and not record.is_redundant:
            self._toucher.submit(lambda: [earlier])
        if record.is_redundant or (policy.may_become_exclusive and not progress.is_for_others):
            in_use = self._used_by_others(tables, stop)
            policy.finished(self._block_names(record), stop * self._block, in_use)
            self._candidates.add(record, tables, stop, unsaved, earlier, offer)
            if record.is_redundant:
                self._candidates.refresh_checkpoint(record)
        if saves.deferred:  # Its write-back no longer has the tokens that a KV event needs.
            blocks = self._context.blocks_of(progress)
            self._saves.stored.add(InStore(saves, blocks, saves.deferred.start, stop))

    # -- the engine

    def serve_recalls(
        self, running: Sequence[CachingRecord], tables_of: TablesOf, now: int
    ) -> None:
        if self._holder:
            offer = partial(self._candidates.add_running, running, tables_of)
            self._holder.step(self._context.keys.digest, offer, now)

    def end_step(self, loads: Sequence[Transfer], tokens: Mapping[str, int], now: int) -> None:
        """Starts the write-backs that are due. A dirty block counts as dropped if vLLM has
        reallocated it to one of the step's transfers."""
        self._was_reset, selector = False, self._selector
        self._swaps.end_step()
        missed = self._recalls.take_missed() if self._recalls else 0
        if missed and (self.policy.is_exclusive or selector.has_dirty):
            self.policy.recalls_failed(missed)
        if selector.has_dirty:
            transfers = *loads, *self._saves.in_flight.planned
            selector.note_reused(chain.from_iterable(each.blocks for each in transfers))
        self.write_backs.step(now, is_prefill=max(tokens.values(), default=0) > self._block)
        super().end_step(loads, tokens, now)

    def saves_ended(self, failed: Collection[int], requests: Iterable[str]) -> None:
        super().saves_ended(failed, requests)
        self._context.accounts.history.unsaved.add(self.write_backs.failed(failed))
        if written := self.write_backs.collect_ended():
            self._context.lookups.written.add(names_of(written))
            self._saves.disk_admission.written_back(offers_of(written))

    def forget(self) -> None:
        super().forget()
        self._selector.forget()
        self.write_backs.forget()
        self._swaps.forget()
        if self._holder:
            self._holder.forget()
        self.policy.reset()
        self._was_reset = True

    def flush(self) -> Iterator[Transfer]:
        super().flush()
        return self.write_backs.flush(int(self._toucher.capacity * self._held_blocks.pool_size))

    def take_dropped(self) -> int:
        if dropped := self._selector.take_dropped():
            self._context.accounts.history.unsaved.add(dropped)
        return len(dropped)
