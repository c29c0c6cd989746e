"""Sets the order in which the store evicts the blocks of vLLM's requests.

The order is set by recency updates (*touches*), and depends on the mode that ``adapters.exclusive``
has chosen. With *inclusive* caching, the store duplicates the GPU's blocks. A prompt is touched
when its request finishes, so that all its blocks age from then on. With *exclusive* caching, a
request's stored full-attention blocks are marked as *redundant* as soon as it runs, so that the
store evicts them first, and its new ones are not saved, unless a local disk would keep them.
``write_backs.py`` saves them before vLLM evicts them. Blocks that other engines or several
running requests need are exempt.

With a hybrid model, a prefix that conversations share is never marked as redundant: vLLM may have
no checkpoint (see ``candidates.py``) at the prefix's end, and each conversation then needs the
prefix from the store.

When a conversation has moved here from an engine that can recall it, this engine takes it over: it
rewrites the directory entries, and treats the blocks as its own.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import NamedTuple

from p2pkv.adapters.blocks.hits import Found
from p2pkv.adapters.blocks.plans import Ageing, Transfer
from p2pkv.adapters.exclusive.policy import Hit, Policy
from p2pkv.adapters.exclusive.recalls import Outcome, Recalls
from p2pkv.adapters.exclusive.reporting import StateReporter
from p2pkv.adapters.placement.toucher import Toucher
from p2pkv.adapters.vllm.scheduler.block_states import ONLY_IN_ENGINE, BlockEvent
from p2pkv.adapters.vllm.scheduler.candidates import Candidates, Parts
from p2pkv.adapters.vllm.scheduler.recalling import RecallHolder
from p2pkv.adapters.vllm.scheduler.save_planning import TablesOf
from p2pkv.adapters.vllm.scheduler.split_hits import SplitHits
from p2pkv.adapters.vllm.scheduler.tracking import RequestState, State, Tables
from p2pkv.adapters.vllm.scheduler.write_back_selection import Selection, WriteBackSelector
from p2pkv.adapters.vllm.scheduler.write_backs import WriteBacks
from p2pkv.protocol.wire import Touching

MOVING_REQUESTS = 64


class Caching(NamedTuple):
    """The components of exclusive caching that the connector provides."""

    toucher: Toucher
    policy: Policy
    reporter: StateReporter
    recalls: Recalls | None = None
    can_recall: Callable[[], bool] = lambda: False
    """Returns True while the engine's mailbox is open."""


class EvictionOrder:
    def __init__(self, parts: Parts, caching: Caching) -> None:
        self._layers, self._names, self._planner = parts.layers, parts.names, parts.planner
        self._in_flight_saves, self._blocks_of, self._shards = (
            parts.saving,
            parts.blocks_of,
            parts.shards,
        )
        self._held_blocks, self._block = parts.saving.held_blocks, parts.layers.block_tokens
        self._toucher, self.policy, self._reporter, recalls, self._can_recall = caching
        self._recalls = recalls
        self.policy.capacity = lambda: self._toucher.capacity
        self._pool = self._held_blocks.pool
        self._write_back_selector = WriteBackSelector(self._pool)
        self._states = self._write_back_selector.states
        full = {group.number: self._shards[group.number] for group in self._layers.full}
        self._redundant = Ageing(Touching.REDUNDANT, self._toucher.engine, full)
        late = Ageing(Touching.SAVED_LATE, self._toucher.engine, self._shards)
        self.write_backs = WriteBacks(
            self._write_back_selector,
            self.policy,
            self._in_flight_saves,
            self._layers,
            parts.pace,
            late,
        )
        self._candidates = Candidates(
            parts, self._write_back_selector, self.write_backs, self._toucher, self.policy
        )
        self._split_hits = SplitHits(
            self._layers, self._pool, self._candidates.checkpoints, self.write_backs
        )
        self._holder = recalls and RecallHolder(
            recalls, self._layers, self._write_back_selector, self.write_backs
        )
        self._ended: dict[str, Callable[[], None]] = {}
        """Sends the recency update of each finished request whose last saves are in flight."""
        self._moving_left = 0
        """Conversations count as moving between engines for this many more requests."""
        self._was_reset = False
        """True until the step after a reset, whose preemptions say nothing about capacity."""

    def forget(self) -> None:
        """Forgets all that was to be written back, since vLLM's cache or its keys have changed."""
        self._ended.clear()
        self._write_back_selector.forget()
        self._candidates.checkpoints.forget()
        self.write_backs.forget()
        if self._holder:
            self._holder.forget()
        self.policy.reset()
        self._was_reset = True

    def take_dropped(self) -> int:
        return self._write_back_selector.take_dropped()

    # -- a request

    def _block_names(self, tracked: RequestState) -> Sequence[bytes]:
        step = self._block // self._layers.hash_tokens
        return self._names.of(tracked.request)[step - 1 :: step]

    def completes_hit(self, tracked: RequestState, found: Found, own: int) -> bool:
        """Returns True while a request waits for blocks that it can use only by loading them.

        This needs no local node, since the wait holds up no other request.
        """
        is_possible = found.complete and not self.policy.is_backing_off
        return is_possible and self._split_hits.must_wait(tracked, found, own)

    def admitted(
        self, tracked: RequestState, own: int, found: Found | None, tables: Tables, *, is_new: bool
    ) -> None:
        """Reports a request's admission to the caching policy. ``own`` of its tokens were in vLLM's
        prefix cache."""
        tracked.checkpoint, tracked.written_back = {}, set()
        for table in tables:
            self._write_back_selector.note_taken(table)
        names, policy = self._block_names(tracked), self.policy
        hit = self._hit_of(tracked, own, found, is_new=is_new)
        if not (found and found.complete):
            hit = Hit(own, own) if own >= len(names) * self._block else None
        policy.store = self._toucher.store
        own_blocks = own // self._block
        in_use = self._used_by_others(tables, own_blocks) if policy.may_become_exclusive else 0
        policy.admitted(names, None if tracked.is_for_others else hit, in_use, time.time_ns())
        if is_new:
            self._reporter.count_request(policy)
        self._moving_left = MOVING_REQUESTS if tracked.has_moved else self._moving_left - 1
        if is_new and (self._has_checkpoints or self._moving_left > 0):
            tracked.inclusive_blocks = policy.shared_tokens(names, in_use) // self._block
        self.write_backs.admitted(tracked)

    def _hit_of(
        self, tracked: RequestState, own: int, found: Found | None, *, is_new: bool
    ) -> Hit | None:
        """Describes a request's hit, and notes whether its conversation has moved here."""
        if can_recall := self._can_recall():
            self._blocks_of(tracked).allow_recalls()
        if found is None:
            return None
        foreign = found.blocks.foreign_tokens(own)
        entry = found.blocks.holder(own) if foreign and can_recall else None
        tracked.has_moved = bool(entry) and self.policy.may_become_exclusive
        if is_new:
            tracked.foreign_prefix = 0 if entry else found.blocks.end_of_run(foreign)
        outcome = tracked.recalls and tracked.recalls.outcome
        if outcome in (Outcome.REFUSED, Outcome.TIMED_OUT):
            return None  # The holder's caching has caused this miss, so its policy counts it.
        return Hit(
            own,
            max(own, min(found.full_prefix, found.disk.memory_prefix)),
            foreign,
            entry.written_ns if entry else 0,
            recall_failed=outcome is Outcome.UNREACHABLE,
        )

    def load_started(self, tracked: RequestState, found: Found, start: int, end: int) -> None:
        """Reports the load of a request's tokens ``start:end``.

        Write-backs may wait for it only if it reads local memory, since it then is quick, and makes
        room in their node.
        """
        is_in_memory = end <= found.disk.memory_prefix
        if self._may_be_redundant(tracked) and is_in_memory and all(found.local_blocks(start, end)):
            blocks = self._layers.blocks(end - start) * self._layers.blocks_per_block
            self.write_backs.load_started(tracked, blocks)

    def preempting(self, tracked: RequestState, tables: Tables) -> None:
        """Writes back the blocks of a request that vLLM is about to free, and to reuse at once."""
        stop = min(self._planner.savable_blocks(tracked), tracked.saved, tracked.computed)
        if not (stop and tracked.has_run and tracked.is_redundant) or self._was_reset:
            return
        self.write_backs.released(tracked)
        earlier = self._candidates.note_checkpoints(tracked, stop * self._block)
        unsaved = self._planner.place_deferred(
            tracked, tables, stop, self._write_back_selector.homes_of
        )
        self._candidates.add(tracked, tables, stop * self._block, None, unsaved, earlier)
        if self.policy.trusts_write_backs:
            # A hybrid model resumes at its prompt's checkpoint, and needs every block before that.
            prompt = 0 if self._layers.plain else tracked.request.num_prompt_tokens // self._block
            needed, rest = (
                self._held_blocks.unshared(self._full_blocks(tables, *part))
                for part in ((0, min(prompt, stop)), (prompt, stop if self._layers.plain else 0))
            )
            self.write_backs.keep_preempted(needed, rest)

    def preempted(self, tracked: RequestState) -> None:
        """Reports a preempted request's saved blocks to the policy. It must count those that are
        missing when the request resumes."""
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
        """Handles a step's requests: decides which of their saves are deferred, and records their
        checkpoints."""
        has_checkpoints = self._has_checkpoints
        for tracked in running:
            request, name = tracked.request, tracked.request.request_id
            to_prefill = request.num_prompt_tokens - request.num_computed_tokens
            if not tracked.has_run:
                self.begins(tracked, tables_of)
            elif to_prefill > 0 and tracked.is_redundant and (tables := tables_of(name)):
                start = request.num_computed_tokens // self._block
                self._states.apply(
                    BlockEvent.DEFER, self._full_blocks(tables, start, tracked.computed)
                )
            if has_checkpoints:
                if name in states:
                    self._candidates.note_states(tracked, states[name])
                if 0 < to_prefill <= tokens[name]:
                    self._candidates.note_windows(tracked, tables_of)

    def begins(self, tracked: RequestState, tables_of: TablesOf) -> None:
        """Handles a request's first step after admission. Under exclusive caching, this marks its
        stored blocks as redundant, and defers the saves of the others, unless other requests or
        engines need them."""
        tracked.has_run, tracked.is_redundant = True, False
        tracked.exclusive = tracked.deferred = range(0)
        if tracked.has_moved and tracked.origin is not None:
            self._take_over(tracked, self._planner.savable_blocks(tracked))
        if not (self._may_be_redundant(tracked) and tracked.origin is not None):
            return
        if not (tables := tables_of(tracked.request.request_id)):
            return
        stop = self._planner.savable_blocks(tracked)
        in_use = max(self._used_by_others(tables, stop), self._save_shared(tracked, tables, stop))
        start = max(tracked.inclusive_blocks, in_use)
        # vLLM keeps no sliding window at an output's end, so only the store can serve a hit there.
        prompt = tracked.request.num_prompt_tokens // self._block
        tracked.exclusive = range(start, prompt if self._layers.windows else sys.maxsize)
        tracked.is_redundant = True
        self._states.apply(BlockEvent.DEFER, self._full_blocks(tables, start, tracked.computed))
        # A disk keeps the blocks that the memory evicts, so they outlast a crash of the engine.
        if not self._toucher.has_disk or self._blocks_of(tracked).wants_offers:
            self._planner.defer(tracked, tables, self._write_back_selector.dirty_homes_of)
        if shared := min(stop, tracked.inclusive_blocks):
            self._touch(tracked, 0, shared, Touching.USED)()
        if start < stop:
            self._touch(
                tracked, start, stop, Touching.TAKEN if tracked.has_moved else Touching.REDUNDANT
            )()

    def _take_over(self, tracked: RequestState, stop: int) -> None:
        """Makes the directory name this engine for a request's unshared blocks before ``stop``."""
        start, names = tracked.inclusive_blocks * self._block, self._names.of(tracked.request)
        self._blocks_of(tracked).take_over(names, start, stop * self._block)

    def _save_shared(self, tracked: RequestState, tables: Tables, stop: int) -> int:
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
        if tracked.there:
            self._touch(tracked, first, stop, Touching.USED)()
        else:  # No lookup has shown that the store lacks them.
            tracked.saved = min(tracked.saved, first)
        return last + 1

    def _full_blocks(self, tables: Tables, start: int, stop: int) -> list[int]:
        """Returns the ids of a request's full-attention blocks at positions ``start:stop``."""
        blocks: list[int] = []
        for group in self._layers.full:
            each = self._block // group.block_tokens
            blocks += tables[group.number][start * each : stop * each]
        return blocks

    def _may_be_redundant(self, tracked: RequestState) -> bool:
        return self.policy.is_exclusive and not (tracked.foreign_prefix or tracked.is_for_others)

    def of_save(self, tracked: RequestState, start: int, first: int) -> Ageing | None:
        """Returns the recency update for a save of blocks from position ``start`` on, of which
        ``first`` is the first that the store lacks. None is for no update."""
        if start in tracked.exclusive and not tracked.deferred:
            return self._redundant
        if not self._layers.names_are_blocks:
            return None
        before = self._blocks_of(tracked).run_before(self._names.of(tracked.request), first)
        return Ageing(Touching.USED, self._toucher.engine, self._shards, before)

    def ends(self, tracked: RequestState, tables: Tables, offer: int | None) -> int:
        """Prepares a finished request's write-back, and schedules its recency update to run after
        its saves. Returns how many of its blocks are saved, or will be.

        Call it after the request's last save is planned, and before vLLM frees its blocks.
        """
        self.write_backs.released(tracked)
        stop = min(self._planner.savable_blocks(tracked), tracked.saved, tracked.computed)
        if not stop or (tracked.has_gap and not tracked.is_redundant):
            return 0
        homes_of = self._write_back_selector.homes_of
        unsaved = self._planner.place_deferred(tracked, tables, stop, homes_of)
        if self._moving_left > 0 and not tracked.has_moved:
            # Its lookup may have read no entry, although another engine has taken its hit over.
            self._take_over(tracked, min(stop, tracked.reused_tokens // self._block))
        earlier = self._candidates.note_checkpoints(tracked, stop * self._block)
        if not (tracked.is_redundant and self.policy.is_exclusive):
            start = self._used_by_others(tables, tracked.shared_blocks)
            self._ended[tracked.request.request_id] = self._touch(
                tracked, start, stop, Touching.USED
            )
            self._send_touches()
        if earlier and not tracked.is_redundant:
            self._toucher.submit(lambda: [earlier])
        if tracked.is_redundant or (self.policy.may_become_exclusive and not tracked.is_for_others):
            in_use = self._used_by_others(tables, stop)
            self.policy.finished(self._block_names(tracked), stop * self._block, in_use)
            runs = self._candidates.add(
                tracked, tables, stop * self._block, offer, unsaved, earlier
            )
            if tracked.is_redundant:
                self._candidates.keep_usable(tracked, runs)
        return stop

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
        own = 0 if how is Touching.TAKEN else tracked.shared_blocks
        describe = partial(blocks.to_touch, hashes, start, own, shared, how)
        return partial(self._toucher.submit, describe)

    def saves_failed(self, jobs: Collection[int], requests: Iterable[str]) -> None:
        """Handles failed save ``jobs``, and drops the recency updates of their ``requests``."""
        for name in requests:
            self._ended.pop(name, None)
        self.write_backs.failed(jobs)

    def saves_ended(self) -> Selection:
        """Handles completed saves, and returns the blocks whose write-back has ended."""
        self._send_touches()
        return self.write_backs.collect_ended()

    def _send_touches(self) -> None:
        """Sends the recency updates of the finished requests whose saves have completed."""
        saving = self._in_flight_saves.requests if self._ended else ()
        for name in [name for name in self._ended if name not in saving]:
            self._ended.pop(name)()

    # -- the engine

    def serve_recalls(
        self, digest: str, running: Sequence[RequestState], tables_of: TablesOf, now: int
    ) -> None:
        """Starts the write-backs that other engines with this fingerprint ``digest`` wait for."""

        if self._holder:
            offer = partial(self._candidates.add_running, running, tables_of)
            self._holder.step(digest, offer, now)

    def step(self, transfers: Iterable[Transfer], tokens: Mapping[str, int], now: int) -> None:
        """Starts due write-backs at the end of a step.

        A dirty block counts as dropped if vLLM has reallocated it to one of the step's
        ``transfers``.
        """
        self._was_reset = False
        missed = self._recalls.take_missed() if self._recalls else 0
        if missed and (self.policy.is_exclusive or self._write_back_selector.has_dirty):
            self.policy.recalls_failed(missed)
        if self._write_back_selector.has_dirty:
            self._write_back_selector.note_reused(
                chain.from_iterable(each.blocks for each in transfers)
            )
        self.write_backs.step(now, is_prefill=max(tokens.values(), default=0) > self._block)
        self._reporter.log_change(self.policy)

    def flush(self) -> Iterator[Transfer]:
        """Yields the write-backs of an engine that is about to give up its cache."""
        while self._ended:  # No further step will report their saves.
            self._ended.pop(next(iter(self._ended)))()
        return self.write_backs.flush(int(self._toucher.capacity * self._held_blocks.pool_size))
