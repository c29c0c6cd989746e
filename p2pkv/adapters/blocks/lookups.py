"""Runs the lookups of an engine's requests.

A lookup first reads the local nodes' shared indexes on the caller's thread, which never blocks. If
that does not settle it, it searches the cluster in the background. A scheduler step waits at most
``lookup_wait_s`` for those searches.

If a request's result is not ready by then, the adapter defers the request to a later step. The
engine then tries the next request, and so on through its whole queue. To limit that work, a step
starts no further lookup for these requests once the deferred ones would fill the engine's free
blocks.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial

from p2pkv.adapters.blocks import hinted
from p2pkv.adapters.blocks.disk_hits import prefetch_hit
from p2pkv.adapters.blocks.hits import DiskDecision, Found, LookupQuery, RequestLookups
from p2pkv.adapters.blocks.layer_groups import LayerGroups, Presence
from p2pkv.adapters.blocks.prompt_accounts import PromptAccounts
from p2pkv.adapters.blocks.request_blocks import RequestBlocks
from p2pkv.adapters.blocks.sequence_keys import SequenceKeys
from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.blocks.written_blocks import WrittenBlocks
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.cache.disk_prefetcher import DiskPrefetcher
from p2pkv.adapters.cache.job_pool import Job
from p2pkv.adapters.cache.prompts import PromptCounter
from p2pkv.adapters.placement.lookup import NotAwaited
from p2pkv.adapters.placement.placer import Placer
from p2pkv.errors import DeadlineExceeded, P2PKVError

LOOKUPS_MAX = 64
"""A step has at most this many lookups, since they share the GIL with the engine."""
TOKENS_MAX = 16384
"""A step starts no further lookup once its lookups cover this many tokens."""
INLINE_KEYS_MAX = 1 << 16
"""The engine's threads look up about this many keys per step, which covers one prompt of 131,072
tokens with eight shards. Further lookups read the indexes in the background."""
WRITTEN_MAX = 1 << 15
"""A lookup is repeated if more blocks than these have been written back since."""
LAUNCH_S = 0.015
"""The approximate time for which the engine needs the GIL to launch a step. Non-urgent lookups are
delayed this long, so that they run while the engine waits for the step."""


class Lookups:
    """Runs requests' lookups, and stores the results in each request's ``record``.

    Call it from the scheduler's thread. The preprocessing thread may also use ``keeps_up``, and
    ``begin`` for a request that the scheduler has not received yet. A step waits up to ``wait_s``
    in total for lookups. Non-urgent lookups start after a delay of ``launch_s``.
    """

    def __init__(
        self,
        cache: Cache,
        wait_s: float,
        tally: Tally,
        placer: Placer | None = None,
        launch_s: float = 0.0,
    ) -> None:
        self._cache, self._disks = cache, DiskPrefetcher(cache)
        self._wait_s = self._wait_left_s = wait_s
        self._launch_s = launch_s
        self._tally = tally
        self._placer = placer or Placer(cache, by_host=False)
        self.written = WrittenBlocks(WRITTEN_MAX)
        self._ended = threading.Condition()
        self._running: set[Found] = set()
        self._of_step: set[Found] = set()
        self._inline_keys = 0
        self._deferred_tokens = 0
        """The total tokens of the requests that this step has deferred for their lookups."""

    def accounts(self, layers: LayerGroups) -> PromptAccounts:
        """Returns a new record of where the prompt tokens of requests came from."""
        return PromptAccounts(layers, PromptCounter(self._cache.usage), self._placer.toucher)

    def end_step(self) -> None:
        self._wait_left_s, self._deferred_tokens, self._of_step = self._wait_s, 0, set()
        self._inline_keys = 0

    @property
    def has_room(self) -> bool:
        """Returns True if this step may begin another lookup."""
        return _are_few(self._running | self._of_step)

    @property
    def keeps_up(self) -> bool:
        """Returns True if few lookups are in flight."""
        return _are_few(self._running.copy())

    def may_ask(self, free_tokens: int) -> bool:
        """Returns True if a lookup may start for the request that the engine is trying to schedule.

        None starts once this step's deferred requests would fill the ``free_tokens`` of vLLM's
        cache, or the step has reached its lookup limit.
        """
        return not self._deferred_tokens or (self._deferred_tokens < free_tokens and self.has_room)

    def at_turn(
        self, record: RequestLookups, question: LookupQuery, now: int, free_tokens: int
    ) -> Found | None:
        """Returns the lookup result for the request that the engine is trying to schedule, starting
        a lookup if needed. None defers the request to a later step."""
        for _ in range(2):  # The in-flight lookup may turn out to be outdated.
            last = self.last(record)
            is_stale = last and last.is_stale(now, question.within_s) and not record.has_waited
            if last and not is_stale and self._holds(last, question):
                return last
            if record.in_flight is None:
                if not self.may_ask(free_tokens):
                    return None
                # If the engine has evicted part of its cached prefix since the last lookup, it may
                # evict more. So the cached blocks are looked up too.
                last_query = last.question if last else question
                has_evicted = question.own_tokens < last_query.own_tokens
                queries_all = question.asks_all or last_query.asks_all or has_evicted
                self.begin(record, question._replace(asks_all=queries_all), now)
            record.last, record.has_waited = None, True
            if not self._wait_for(record):
                break
        if (last := self.last(record)) and self._holds(last, question):
            return last
        self.defer(question.tokens_max - question.own_tokens)
        return None

    def defer(self, tokens: int) -> None:
        """Notes that a request which needs this many tokens waits for a later step."""
        self._deferred_tokens += max(1, tokens)

    def _holds(self, found: Found, question: LookupQuery) -> bool:
        """Returns True unless the question has changed, or a write-back may extend the hit."""
        if not found.holds_for(question):
            return False
        if found.write_backs == self.written.count:
            return True
        hit = max(found.tokens, question.own_tokens) // question.layers.hash_tokens
        return not self.written.has_any(question.hashes[hit:], found.write_backs)

    def renew(self, record: RequestLookups, now: int) -> None:
        """Repeats a request's lookup before its result is stale."""
        last = self.last(record)
        if last and last.age(now) >= 1 and record.in_flight is None and self.has_room:
            self.begin(record, last.question, now, is_due=False)

    def begin(
        self, record: RequestLookups, question: LookupQuery, now: int, *, is_due: bool = True
    ) -> None:
        """Starts a request's lookup. Without ``is_due``, nothing waits for it yet, so it has a low
        priority and takes none of the caller's time."""
        blocks = RequestBlocks(self._placer, question.keys)
        query = question._replace(hashes=list(question.hashes))
        found = Found(query, blocks, now, record.disk, self.written.count)
        record.in_flight, record.blocks = found, record.blocks or blocks
        self._of_step.add(found)
        began = time.perf_counter()
        # A fetch hint asks for the blocks on disk, so its search is never skipped.
        reads_indexes = self._placer.reads_indexes(question.compute_s) and not (
            question.hinted_tokens or question.gpu_tokens
        )
        is_inline = reads_indexes and is_due and self._fits_inline(question)
        with suppress(P2PKVError):  # The search gets the same error, and reports a miss.
            if is_inline and self._look_up_locally(found):
                self._count(found, began)
                return
        self._running.add(found)
        began += 0 if is_due else self._launch_s

        def run() -> None:
            if (pause_s := began - time.perf_counter()) > 0:
                time.sleep(pause_s)
            try:
                if is_inline or not (reads_indexes and self._look_up_locally(found)):
                    self._search(found)
            except P2PKVError:
                found.complete = found.saves_own = False
            finally:
                self._end(found, began)

        self._cache.submit_lookup(Job(run, lambda why: self._end(found, began)), ahead=not is_due)

    def _fits_inline(self, query: LookupQuery) -> bool:
        """Returns True if the step's budget allows this lookup on the caller's thread, and charges
        it."""
        layers = query.layers
        keys = sum(
            query.tokens_max // group.block_tokens * query.keys.shards(group)
            for group in layers.full or layers.groups
        )
        total = self._inline_keys + max(keys, INLINE_KEYS_MAX // LOOKUPS_MAX)
        if total > INLINE_KEYS_MAX:
            return False
        self._inline_keys = total
        return True

    def last(self, record: RequestLookups) -> Found | None:
        """Returns the request's newest result."""
        if (found := record.in_flight) and found not in self._running:
            record.in_flight, record.last, record.blocks = None, found, found.blocks
        return record.last

    def _wait_for(self, record: RequestLookups) -> bool:
        began = time.perf_counter()
        with self._ended:
            has_ended = self._ended.wait_for(
                lambda: record.in_flight not in self._running, self._wait_left_s
            )
        self._wait_left_s -= time.perf_counter() - began
        return has_ended

    def accept(self, found: Found) -> None:
        """Adds the result with which a request was admitted to the hit and miss metrics."""
        request, keys, hashes = found.question[:3]
        first = keys.layers.groups[0]
        # The keys of any one block tell how many keys and tokens each block counts for.
        sample = keys.of(first, hashes, 0, 1) * (keys.layers.block_tokens // first.block_tokens)
        hits, misses = self._cache.count(found.outcomes, request=request, keys_of_one=sample)
        unsearched = misses if found.has_unsearched_tail else 0
        self._tally.add(hit_blocks=hits, missed_blocks=misses, unsearched_blocks=unsearched)

    def blocks(self, record: RequestLookups, keys: SequenceKeys) -> RequestBlocks:
        """Returns where the request's blocks are stored, even if it was never looked up."""
        if record.blocks is None:
            record.blocks = RequestBlocks(self._placer, keys)
        return record.blocks

    def shared_tokens(self, keys: SequenceKeys, hashes: Sequence[bytes], tokens: int) -> int:
        """Returns how many of the first ``tokens`` are a shared prefix on another host."""
        layers, group = keys.layers, keys.layers.groups[0]
        step = layers.name_tokens(group)
        shared = step * self._placer.shared_blocks(keys.chain(group, hashes), tokens // step)
        return shared - shared % layers.hit_tokens

    def forget_all(self, records: Iterable[RequestLookups]) -> None:
        for record in records:
            record.forget_results()
            record.blocks = None
        self._placer.forget()

    def finished(self, request: str) -> None:
        self._cache.finished(request)

    # -- on any thread

    def cancel_prefetches(self, disk: DiskDecision) -> None:
        """Tells the nodes that a request will not load what they prefetch for it, which would
        otherwise hold up other prefetches until its timeout."""
        disk.is_unwanted = True
        for tokens in list(disk.prefetches):
            if describe := disk.prefetches.pop(tokens, None):
                self._placer.toucher.cancel_prefetch(describe)

    def _look_up_locally(self, found: Found) -> bool:
        """Reads the shared indexes. Returns True if that has completed the lookup."""
        query, layers = found.question, found.question.layers
        there, plans = found.blocks.find_local(
            query.hashes,
            query.own_tokens,
            query.tokens_max,
            query.request_tokens,
            trusts_recent=not query.asks_all,
            marks=layers.plain,
        )
        if not plans:
            return False
        tokens = found.local_tokens = query.longest_hit(there)
        loads = tokens > query.own_tokens
        last = query.hashes[tokens // layers.hash_tokens - 1] if loads else b""
        tail = query.hashes[tokens // layers.hash_tokens : query.tokens_max // layers.hash_tokens]
        found.is_local = self._placer.skips_search(plans, query.tokens_max - tokens, last, tail)
        if found.is_local:
            self._conclude(found, there, set())
        return found.is_local

    def _search(self, found: Found) -> None:
        query, blocks, layers = found.question, found.blocks, found.question.layers
        on_disk: set[bytes] = set()
        # A hybrid model's hit needs few of the queried blocks, so its lookup does not mark blocks
        # as used. ``_to_prefetch`` selects the needed ones afterwards.
        find = partial(
            blocks.find,
            query.hashes,
            query.own_tokens,
            query.tokens_max,
            query.request_tokens,
            trusts_recent=not query.asks_all,
            compute_s=query.compute_s,
            prefetch=layers.plain,
        )
        there: Presence | None = None
        if not found.disk.declined_tokens:
            there = find(left_on_disk=on_disk)
            # A fetch hint asks for the blocks on disk, however long they take.
            if on_disk and not query.hinted_tokens:
                there = prefetch_hit(self._disks, found, there)
                if found.disk.is_unwanted:
                    self.cancel_prefetches(found.disk)
        if there is None:
            blocks.forget_disks()
            there = find(skips_disks=True)
        self._conclude(found, there, on_disk)
        if query.gpu_tokens > found.full_prefix:
            found.checkpoint = RequestBlocks(self._placer, query.keys).find_checkpoint(
                query.hashes, found.full_prefix, query.gpu_tokens, query.request_tokens
            )
        if (local := found.local_tokens) is not None:
            has_found = found.tokens > max(local, query.own_tokens) or found.is_announced
            has_found |= bool(found.holder)
            tail, is_foreign = query.tokens_max - local, blocks.foreign_tokens(0) > 0
            self._placer.note_search(tail, has_found=has_found, is_foreign=is_foreign)

    def _conclude(self, found: Found, there: Presence, on_disk: set[bytes]) -> None:
        query, blocks, layers = found.question, found.blocks, found.question.layers
        found.measure(there)
        found.there, found.saved_tokens = blocks.needing_no_save(there), found.stored_tokens
        if found.there is not there:
            found.saved_tokens = min(found.stored_tokens, layers.full_prefix(found.there))
        unknown, own = blocks.errors(), query.own_tokens // layers.block_tokens
        found.saves_own = self._placer.can_replace(e for at, e in unknown.items() if at < own)
        errors = {at: error for at, error in unknown.items() if type(error) is not NotAwaited}
        found.complete = not errors
        found.timed_out = DeadlineExceeded in map(type, errors.values())
        found.waits_for_own_node = bool(errors) and blocks.wait_for_own_node(query.hashes)
        behind = max(found.full_prefix, query.own_tokens)
        found.is_announced = behind < query.tokens_max and blocks.is_announced(behind)
        if behind < query.tokens_max and (entry := blocks.holder(behind)):
            found.holder = entry.engine
        length = len(query.hashes) * layers.hash_tokens // layers.block_tokens
        # Under exclusive caching, the store lacks the blocks that the engine has.
        hits = max(
            own, (found.full_prefix if layers.plain else found.tokens) // layers.block_tokens
        )
        found.outcomes = [True] * hits + [errors.get(at, False) for at in range(hits, length)]
        if keys := _to_prefetch(found, on_disk):
            self._cache.submit_prefetch(keys)

    def _count(self, found: Found, began: float) -> None:
        seconds, unavailable = max(0.0, time.perf_counter() - began), int(not found.complete)
        found.seconds = seconds
        self._cache.savings.spent(seconds)
        self._tally.add(
            lookups=1,
            lookups_local=int(found.is_local),
            lookups_unavailable=unavailable,
            lookup_seconds=seconds,
        )

    def _end(self, found: Found, began: float) -> None:
        self._count(found, began)
        with self._ended:
            self._running.remove(found)
            self._ended.notify()


def _are_few(lookups: set[Found]) -> bool:
    return len(lookups) < LOOKUPS_MAX and sum(f.question.tokens_max for f in lookups) < TOKENS_MAX


def _to_prefetch(found: Found, on_disk: set[bytes]) -> list[bytes]:
    """Returns the hit's keys that must still be marked as used, or that a hint prefetches."""
    query, layers = found.question, found.question.layers
    if not query.hinted_tokens:
        return [] if layers.plain else found.blocks.mark_hit(query.hashes, found.tokens)
    ends = found.tokens, query.hinted_tokens
    keys = hinted.keys_of_hits(found.blocks, layers, query.hashes, ends)
    return [key for key in keys if key in on_disk] if layers.plain else keys
