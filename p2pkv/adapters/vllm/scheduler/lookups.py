"""Runs lookups in the background, so that they never block the scheduler, which polls for them."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from p2pkv.adapters.cache import Cache
from p2pkv.adapters.cache.job_pool import Job
from p2pkv.adapters.placement.placer import Placer
from p2pkv.adapters.vllm import hinted
from p2pkv.adapters.vllm.identity.sequence_keys import SequenceKeys
from p2pkv.adapters.vllm.layer_groups import LayerGroups, Presence
from p2pkv.adapters.vllm.request_blocks import RequestBlocks
from p2pkv.adapters.vllm.tally import Tally
from p2pkv.clock import MILLISECOND_NS
from p2pkv.errors import P2PKVError

FRESH_NS = 250 * MILLISECOND_NS
"""A request that has been queued for longer than this is looked up again at its turn."""


class Question(NamedTuple):
    """What is asked for one request."""

    request: str
    layers: LayerGroups
    keys: SequenceKeys
    hashes: Sequence[bytes]
    tokens_max: int
    """No hit may be longer."""
    within_s: float | None = None
    """Blocks that would take longer to come up from disk are misses."""
    promised: int = 0
    """A producer has said that it is saving so many blocks of the request."""
    own_tokens: int = 0
    """The engine has so many tokens itself."""
    hinted_tokens: int = 0
    """A hint asks to fetch what a hit of so many tokens needs."""
    asks_all: bool = False
    """True if the engine's own blocks must be asked for, even if they were found lately."""


class Found:
    """What a lookup found, once ``ready``."""

    def __init__(self, question: Question, blocks: RequestBlocks, now: int) -> None:
        self.question = question
        self.blocks = blocks
        self.asked_at = now
        self.ready = threading.Event()
        self.tokens = 0
        """Where the hit ends. It goes on from the engine's own blocks, if the store lacks those."""
        self.full_prefix = 0
        """See ``LayerGroups.full_prefix``. It too goes on from the engine's own blocks."""
        self.stored_tokens = self.stored_prefix = 0
        """The same two lengths for an engine that has nothing itself."""
        self.there: Presence = ()
        """What was found, and need not be saved."""
        self.saved_tokens = 0
        """No block before this token needs to be saved."""
        self.complete = False
        """True if the blocks that were not found are known to be absent."""
        self.saves_own = False
        """True if those of the engine's own blocks that were not found are to be saved."""
        self.waits_for_own_node = False
        """True if nothing of the request is to be saved while this host's node is away."""
        self.early = False
        """True if the producer has yet to save some of the promised blocks."""
        self.uncounted: list[Any] | None = None
        """For the metrics, this has True for each block of the hit, and False or the error for each
    later one. It is None once ``Lookups.accept`` has counted them."""


@dataclass(slots=True)
class RequestLookups:
    """The part of a request's record that ``Lookups`` writes."""

    ahead: Found | None = None
    """The lookup that was begun before the request's turn."""
    at_turn: Found | None = None
    """The lookup that serves the request's turn."""
    blocks: RequestBlocks | None = None
    """Where the request's blocks lie, as far as its last lookup and its saves tell."""

    @property
    def answer(self) -> Found | None:
        """Returns the lookup of the request's turn if it is ready, and asks nothing."""
        found = self.at_turn
        return found if found is not None and found.ready.is_set() else None

    def forget_answers(self) -> None:
        """Has the request's next question asked anew."""
        self.ahead = self.at_turn = None


class Lookups:
    """Looks requests up, and keeps the answers in each one's ``record``. One thread calls it.

    A question that starts a lookup waits for its answer for up to ``wait_s``, which most answers
    need less than; any other does not wait at all.
    """

    def __init__(
        self, cache: Cache, wait_s: float, tally: Tally, placer: Placer | None = None
    ) -> None:
        self._cache = cache
        self._wait_s = wait_s
        self._tally = tally
        self._placer = placer or Placer(cache, by_host=False)

    def queued(self, record: RequestLookups, question: Question, now: int) -> None:
        """Looks a request up ahead of its turn, which marks its blocks and brings them up from
        disk."""
        record.ahead = self._ask(record, question, now, ahead=True)

    def found(self, record: RequestLookups, question: Question, now: int) -> Found | None:
        """Starts the request's lookup unless it has a fresh one.

        Returns its answer, or None if that has not come.
        """
        found = record.at_turn
        if found is None:
            found, record.ahead = record.ahead, None
            if found is None or not _answers(found, question, now):
                found = self._ask(record, question, now, ahead=False)
            record.at_turn = found
            found.ready.wait(self._wait_s)
        if not found.ready.is_set():
            return None
        if not _holds_with(found, question.own_tokens):
            # An engine that evicts the request's blocks may evict more, so all are asked for.
            asks_all = question.asks_all or question.own_tokens < found.question.own_tokens
            found = self._ask(record, question._replace(asks_all=asks_all), now, ahead=False)
            record.at_turn = found
            if not found.ready.wait(self._wait_s):
                return None
        if not found.early:
            self.accept(found)
        return found

    def accept(self, found: Found) -> None:
        """Takes an answer as the last one, and counts it for the log, the cluster and vLLM."""
        outcomes, found.uncounted = found.uncounted, None
        if outcomes is None:
            return
        request, layers, keys, hashes = found.question[:4]
        first = layers.groups[0]
        # The keys of any one block tell how many keys and tokens each block counts for.
        sample = keys.of(first, hashes, 0, 1) * (layers.block_tokens // first.block_tokens)
        hits, misses = self._cache.count(outcomes, request=request, keys_of_one=sample)
        self._tally.add(hit_blocks=hits, missed_blocks=misses)

    def blocks(self, record: RequestLookups, keys: SequenceKeys) -> RequestBlocks:
        """Returns where the request's blocks lie, also if it was never looked up."""
        if record.blocks is None:
            record.blocks = RequestBlocks(self._placer, keys)
        return record.blocks

    def forget_all(self, records: Iterable[RequestLookups]) -> None:
        for record in records:
            record.forget_answers()
            record.blocks = None
        self._placer.forget()

    def finished(self, request: str) -> None:
        self._cache.finished(request)

    def _ask(self, record: RequestLookups, question: Question, now: int, *, ahead: bool) -> Found:
        blocks = record.blocks = RequestBlocks(self._placer, question.keys)
        found = Found(question._replace(hashes=list(question.hashes)), blocks, now)
        end = partial(self._end, found, time.perf_counter())

        def run() -> None:
            try:
                self._look_up(found)
            except P2PKVError:
                found.complete = found.saves_own = False
            finally:
                end()

        self._cache.submit_lookup(Job(run, lambda why: end()), ahead=ahead)
        return found

    # -- on the threads of the cache

    def _look_up(self, found: Found) -> None:
        question, blocks, layers = found.question, found.blocks, found.question.layers
        # A hit of a hybrid model needs few of these blocks. The others are not to count as used,
        # nor to be read from disk.
        within = question.within_s if layers.plain else None
        there = blocks.find(
            question.hashes,
            question.own_tokens,
            recalls=not question.asks_all,
            prefetch=layers.plain,
            within=within,
        )
        _measure(found, there)
        found.there, found.saved_tokens = blocks.needing_no_save(there), found.stored_tokens
        if found.there is not there:
            found.saved_tokens = min(found.stored_tokens, layers.full_prefix(found.there))
        errors, own = blocks.errors(), question.own_tokens // layers.block_tokens
        found.complete = not errors
        found.saves_own = self._placer.can_replace(e for at, e in errors.items() if at < own)
        found.waits_for_own_node = bool(errors) and blocks.wait_for_own_node(question.hashes)
        found.early = found.complete and found.tokens // layers.block_tokens < question.promised
        length = len(question.hashes) * layers.hash_tokens // layers.block_tokens
        hits = (found.full_prefix if layers.plain else found.tokens) // layers.block_tokens
        found.uncounted = [True] * hits + [errors.get(at, False) for at in range(hits, length)]
        if not layers.plain:
            ends = found.tokens, question.hinted_tokens
            if keys := hinted.keys_of_hits(blocks, layers, question.hashes, ends):
                self._cache.submit_prefetch(keys)

    def _end(self, found: Found, begin: float) -> None:
        seconds, unavailable = time.perf_counter() - begin, int(not found.complete)
        self._cache.savings.spent(seconds)
        self._tally.add(lookups=1, lookups_unavailable=unavailable, lookup_seconds=seconds)
        found.ready.set()


def _measure(found: Found, there: Presence) -> None:
    """Works out the lengths of the hit from the blocks that are there."""
    layers, limit, own = found.question.layers, found.question.tokens_max, found.question.own_tokens
    found.tokens = found.stored_tokens = layers.longest_hit(there, limit)
    found.full_prefix = found.stored_prefix = layers.full_prefix(there)
    if found.stored_tokens < own:
        there = layers.with_own(there, own - own % layers.block_tokens)
        if (tokens := layers.longest_hit(there, limit)) > own:
            found.tokens = tokens
        if (full_prefix := layers.full_prefix(there)) > own:
            found.full_prefix = full_prefix


def _holds_with(found: Found, own_tokens: int) -> bool:
    """Returns True if an answer is still right now that the engine has so many tokens itself."""
    asked = found.question
    if own_tokens < asked.own_tokens:
        return asked.asks_all and found.tokens == found.stored_tokens
    return own_tokens == asked.own_tokens or max(found.tokens, found.full_prefix) >= own_tokens


def _answers(ahead: Found, question: Question, now: int) -> bool:
    """Returns True if a lookup that was begun ahead of a request's turn can serve at its turn."""
    asked = ahead.question
    is_same = asked.tokens_max == question.tokens_max and asked.hashes[-1] == question.hashes[-1]
    has_failed = ahead.ready.is_set() and not ahead.complete
    is_enough = asked.own_tokens <= question.own_tokens
    return is_same and is_enough and not has_failed and now - ahead.asked_at < FRESH_NS
