"""Follows a request from its arrival to the end of its load.

Other requests keep running during its lookup and load. vLLM computes the blocks of a failed load
if ``kv_load_failure_policy`` is "recompute", and otherwise fails the request. With a hybrid model,
one evicted block fails the whole load. The request is then looked up once more, and loads the rest.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection

from p2pkv.adapters.blocks import hinted
from p2pkv.adapters.blocks.plans import Run, Transfer
from p2pkv.adapters.blocks.prompt_accounts import HitAttempt
from p2pkv.adapters.blocks.recalling import RecallRequester
from p2pkv.adapters.exclusive.recalls import Recalls
from p2pkv.adapters.reasons import NotLoaded
from p2pkv.adapters.vllm.scheduler.hits.accounting import HitAccounting
from p2pkv.adapters.vllm.scheduler.hits.loads import InFlightLoads
from p2pkv.adapters.vllm.scheduler.hits.matching import Matcher
from p2pkv.adapters.vllm.scheduler.hits.record import HitRecord
from p2pkv.adapters.vllm.scheduler.hits.waiting import WaitingRequests
from p2pkv.adapters.vllm.scheduler.tracking import (
    RequestAdmission,
    SchedulerContext,
    Tables,
    VllmRequest,
    held,
)

LOAD_MIN_S = 0.25
"""The minimum load deadline, which is about TCP's retransmission timeout."""
NO_NAME = b"\0"
"""No block is saved under this name."""


class StoreHits:
    """``new_job`` numbers a transfer, and ``is_being_saved`` tells whether a save begins at the
    block of a name. ``ConnectorScheduler`` documents the other arguments."""

    def __init__(
        self,
        context: SchedulerContext,
        new_job: Callable[[], int],
        is_being_saved: Callable[[bytes], bool],
        recalls: Recalls | None,
        refused: Callable[[str, str], None],
        *,
        recomputes: bool,
        caches_prefixes: bool,
    ) -> None:
        self._context, self._layers, self._lookups = context, context.layers, context.lookups
        self._new_job, self._recomputes = new_job, recomputes
        self.loads = InFlightLoads(context.layers, shared=caches_prefixes)
        self._requester = RecallRequester(recalls, self._layers, context.pace) if recalls else None
        self._matcher = Matcher(context, self.loads, refused, is_being_saved, self._requester)
        self._waiting = WaitingRequests(context.lookups, self._matcher)
        self.accounting = HitAccounting(context)
        self._tried: set[str] = set()
        """The unfinished requests that vLLM has tried to schedule."""
        self._unsent: list[Transfer] = []
        """These loads go to the workers with the next plan."""
        self._loaded_tokens: list[int] = []
        self.declined: Counter[NotLoaded] = Counter()
        """The blocks that were found and not loaded."""

    def arriving(self, record: HitRecord, own_tokens: int, now: int) -> None:
        """Starts a request's lookup if the waiting queue is short. Thread-safe."""
        record.lookups.cached_tokens = own_tokens
        if self._waiting.is_short:
            due_at = now + self._waiting.wait_ns
            self._matcher.look_ahead(record, now, own_tokens, is_due=True, due_at=due_at)

    def queued(self, record: HitRecord, fetches: Collection[int], now: int) -> None:
        if fetches:
            named = hinted.named_hashes(record.progress.request.block_hashes, fetches)
            record.hinted_tokens = named * self._layers.hash_tokens
        self._waiting.add(record, now)

    def matched(self, record: HitRecord, own_tokens: int, now: int) -> int | None:
        """Returns the loadable tokens beyond the engine's own, or None to retry in a later step."""
        name, layers = record.progress.request.request_id, self._layers
        self.loads.take(name)  # If it had a load, that has failed as a whole.
        self._tried.add(name)
        record.is_matched = True
        free = self._context.held_blocks.free * layers.block_tokens // layers.blocks_per_block
        return self._matcher.matched(record, own_tokens, now, free)

    def own_load(self, record: HitRecord) -> int:
        """Returns the length in blocks of the load that ``matched`` has offered, if this engine
        has saved it in local memory and no other load reads it. Otherwise returns 0."""
        progress, found = record.progress, record.found
        start, end = progress.own_tokens, progress.hit_tokens
        if not (found and found.is_in_local_memory(start, end)):
            return 0
        if found.blocks.foreign_tokens(start) or self.loads.has_any_from(progress.request, start):
            return 0
        return self._layers.blocks(end - start)

    def allocated(
        self, record: HitRecord, tables: Tables, tokens: int, now: int, *, is_swap: bool = False
    ) -> RequestAdmission | None:
        """Plans the load of this many ``tokens``. Returns None if the request was admitted before,
        and now runs after its load."""
        progress, found, is_matched = record.progress, record.found, record.is_matched
        self._waiting.remove(record, now)
        if ended := self.loads.take(progress.request.request_id):
            # ``num_computed_tokens`` excludes the tokens that failed to load or are replayed.
            end = min(ended.end, progress.request.num_computed_tokens)
            self._loaded_tokens.append(max(0, end - ended.start))
        if record.declined:
            self.declined[record.declined[0]] += record.declined[1]
        record.is_matched = False
        record.found = record.declined = record.awaits_saves_since = None
        if not tokens:
            self._lookups.cancel_prefetches(record.lookups.disk)
        record.lookups.forget_results()
        if found is not None:
            self._lookups.accept(found)
            if slower := found.disk.declined_tokens:
                self.declined[NotLoaded.SLOWER] += self._layers.blocks(slower)
        if not is_matched:
            return None
        recall, end = (
            record.recalls.outcome if record.recalls else None,
            progress.own_tokens + tokens,
        )
        if not progress.is_allocated:
            attempt = HitAttempt(found, record.recalls, range(progress.own_tokens, end))
            self.accounting.admitted(record, attempt, now)
        if self._requester:
            self._requester.end(record)
        load = self._load(record, tables, progress.own_tokens, end) if tokens else None
        if load:
            self.loads.add(progress.request, progress.own_tokens, end, is_swap=is_swap)
        return RequestAdmission(not progress.is_allocated, tables, found, recall, load, end)

    def _load(self, record: HitRecord, tables: Tables, start: int, end: int) -> Transfer:
        """Plans the load of tokens ``start:end``.

        It covers every block that vLLM has allocated in that range, even outside a sliding window,
        since vLLM treats them all as computed.
        """
        request, layers, context = record.progress.request, self._layers, self._context
        # Pad with NO_NAME, so that blocks that became unshareable since the lookup miss and are
        # recomputed.
        chain = list(context.names.of(request)) + [NO_NAME] * (end // layers.hash_tokens)
        runs: list[Run] = []
        for group in layers.groups:
            every = layers.needed(group._replace(skipped=lambda tokens: 0), start, end)
            blocks = held(every, tables[group.number], context.held_blocks.null_block)
            runs += context.blocks_of(record.progress).runs(group, chain, blocks)
        length = layers.blocks(end - start)
        # The budget includes the loads queued ahead, since recomputing would also have to wait for
        # those prompts.
        with_queue = length + layers.blocks(self.loads.tokens_in_flight)
        budget = self._matcher.budget_s(record, with_queue) if self._recomputes else None
        within_s = budget and max(budget, LOAD_MIN_S)
        load = Transfer(self._new_job(), request.request_id, runs, within_s, length=length)
        self._unsent.append(load)
        record.retry_below = 0 if record.has_failed else end
        record.loaded_at = request.num_preemptions
        return load

    def end_step(self, blocked: HitRecord | None, now: int) -> None:
        self._waiting.end_step(now, blocked)

    def finished(self, record: HitRecord, now: int) -> None:
        name = record.progress.request.request_id
        self._tried.discard(name)
        self._waiting.remove(record, now)
        if self._requester:
            self._requester.end(record)
        self._lookups.cancel_prefetches(record.lookups.disk)
        self.loads.finished(name)
        self.accounting.finished(name)
        self._lookups.finished(name)

    # -- the engine

    def take_loads(self) -> list[Transfer]:
        loads, self._unsent = self._unsent, []
        return loads

    def take_loaded(self) -> list[int]:
        """Returns the loaded tokens of each request that has begun to run since the last call."""
        loaded, self._loaded_tokens = self._loaded_tokens, []
        return loaded

    @property
    def only_loads(self) -> bool:
        return self.loads.hold_up_all(self._tried)

    def cancel_loads(self) -> list[VllmRequest]:
        """Returns the requests that had loads. Those loads are still reported."""
        self._unsent = [load._replace(runs=[]) for load in self._unsent]
        return [load.request for load in self.loads.take_all()]

    @staticmethod
    def load_cancelled(record: HitRecord) -> None:
        record.loaded_at = -1
