"""Runs lookups in the background, so that they never block the scheduler, which polls for them.

When a request is told to come back later, vLLM asks about the next one, and so on through its whole
queue. A step therefore looks up only as many requests as the engine could admit. Answers expire,
so that a request finds what was saved while it waited; ``waiting`` has them renewed in time.
"""

from __future__ import annotations

import threading
import time
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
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
from p2pkv.errors import DeadlineExceeded, P2PKVError
from p2pkv.operations.deferred_loads import deferred_loads

FRESH_NS = 250 * MILLISECOND_NS
"""An answer is renewed when it is this old, and serves until it is twice as old."""
FRESH_TOKENS = 8192
"""The answer for a longer prompt lasts longer in proportion, since its lookup costs more."""
LOOKUPS_MAX, TOKENS_MAX = 32, 16384
"""A step begins no further lookup once so many are under way, or it has asked for so many tokens.
Lookups share the interpreter with the engine."""
SHORT_TOKENS = 2048
"""At its turn, a prompt of up to this length is looked up beside long ones."""
LAUNCH_S = 0.015
"""An engine needs the interpreter for about this long to launch a step, and then waits for it."""
SAVES_KEPT = 4096
"""This many of the engine's last saves are remembered, for the answers that they outdate."""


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

    def __init__(self, question: Question, blocks: RequestBlocks, now: int, step: int) -> None:
        self.question = question
        self.blocks = blocks
        self.asked_at = now
        self.asked_in = self.answered_in = step
        """The numbers of the engine's steps in which the lookup began and ended."""
        self.ready, self.wanted = threading.Event(), threading.Event()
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
        self.timed_out = False
        """True if a node has not answered in time."""
        self.lacking: Sequence[bytes] = ()
        """The names of the blocks with which the hit would go on."""
        self.saves_own = False
        """True if those of the engine's own blocks that were not found are to be saved."""
        self.waits_for_own_node = False
        """True if nothing of the request is to be saved while this host's node is away."""
        self.early = False
        """True if the producer has yet to save some of the promised blocks."""
        self.is_announced = False
        """True if the hit ends within generated text whose engine is about to save the rest."""
        self.uncounted: list[Any] | None = None
        """For the metrics, this has True for each block of the hit, and False or the error for each
        later one. It is None once ``Lookups.accept`` has counted them."""
        self._local: tuple[tuple[int, int], list[bool]] | None = None

    @property
    def fresh_ns(self) -> int:
        """Returns the age at which the answer is renewed."""
        return FRESH_NS * max(FRESH_TOKENS, self.question.tokens_max) // FRESH_TOKENS

    def local_blocks(self, start: int, end: int) -> list[bool]:
        """Keeps ``RequestBlocks.local_blocks``, for which a waiting request asks in every step."""
        if self._local is None or self._local[0] != (start, end):
            self._local = (start, end), self.blocks.local_blocks(self.question.hashes, start, end)
        return self._local[1]


@dataclass(slots=True)
class RequestLookups:
    """The part of a request's record that ``Lookups`` writes."""

    ahead: Found | None = None
    """The lookup that was begun before the request's turn."""
    at_turn: Found | None = None
    """The lookup that serves the request's turn."""
    renewal: Found | None = None
    """The lookup that replaces that one when it is ready."""
    may_retry: bool = True
    """True until a lookup has been repeated for a timeout."""
    blocks: RequestBlocks | None = None
    """Where the request's blocks lie, as far as its last lookup and its saves tell."""

    @property
    def answer(self) -> Found | None:
        """Returns the lookup of the request's turn if it is ready, and asks nothing."""
        found = self.at_turn
        return found if found is not None and found.ready.is_set() else None

    def take_renewal(self, now: int) -> None:
        """Replaces the answer by its renewal. A failed one waits until a good answer expires."""
        old, new = self.at_turn, self.renewal
        if old is None or new is None or not new.ready.is_set():
            return
        if new.complete or not old.complete or now - old.asked_at >= 2 * old.fresh_ns:
            self.at_turn, self.blocks, self.renewal = new, new.blocks, None

    def forget_answers(self) -> None:
        """Has the request's next question asked anew."""
        self.ahead = self.at_turn = self.renewal = None


class Lookups:
    """Looks requests up, and keeps the answers in each one's ``record``. One thread calls it.

    The questions of one step together wait up to ``wait_s`` for the lookups that they start. A
    lookup that the step cannot use begins ``launch_s`` after it, or at its request's next turn.
    """

    def __init__(
        self,
        cache: Cache,
        wait_s: float,
        tally: Tally,
        placer: Placer | None = None,
        launch_s: float = 0.0,
    ) -> None:
        self._cache = cache
        self._wait_s = self._wait_left_s = wait_s
        self._launch_s = launch_s
        self._tally = tally
        self._placer = placer or Placer(cache, by_host=False)
        self._step = 0
        self._deferred = self._deferred_tokens = 0
        """So many requests were passed over in this step since their lookups are under way, and
        need room for so many tokens."""
        self._asked_tokens = 0
        """The tokens of the lookups that requests have begun at their turn in this step."""
        self._ahead: list[Found] = []
        """The lookups that nobody waits for, if they were under way in this step."""
        self._after_launch: list[tuple[Found, bool]] = []
        """This step cannot use these lookups. Each says whether it is ahead of its turn."""
        self._saved_in: OrderedDict[bytes, int] = OrderedDict()
        """The step in which each save was reported, by the name of its first block."""

    def end_step(self) -> None:
        for found, ahead in self._after_launch:
            self._submit(found, self._launch_s, ahead=ahead)
        self._after_launch.clear()
        self._step += 1
        self._wait_left_s = self._wait_s
        self._deferred = self._deferred_tokens = self._asked_tokens = 0
        self._ahead = [found for found in self._ahead if not found.ready.is_set()]

    def note_saved(self, first_name: bytes) -> None:
        """Outdates the answers that lack the first block of a save that has ended."""
        self._saved_in[first_name] = self._step
        if len(self._saved_in) > SAVES_KEPT:
            self._saved_in.popitem(last=False)

    @property
    def may_look_ahead(self) -> bool:
        tokens = sum(found.question.tokens_max for found in self._ahead)
        return len(self._ahead) < LOOKUPS_MAX and tokens < TOKENS_MAX

    def queued(self, record: RequestLookups, question: Question, now: int) -> None:
        """Looks a request up ahead of its turn, which marks its blocks and brings them up from
        disk."""
        found = self._ask(question, now, ahead=True)
        record.ahead, record.blocks = found, found.blocks
        self._ahead.append(found)

    def found(
        self, record: RequestLookups, question: Question, now: int, free_tokens: int
    ) -> Found | None:
        """Returns an answer that is fresh enough for the request's turn, or None for "later".

        The engine's free blocks have room for ``free_tokens``.
        """
        found = self._latest(record, question, now)
        if found and (found.question.asks_all or question.own_tokens < found.question.own_tokens):
            # An engine that evicts the request's blocks may evict more, so all are asked for.
            question = question._replace(asks_all=True)
        is_ready = found is not None and found.ready.is_set()
        if found and not is_ready:
            found.wanted.set()
        if found is None or (is_ready and not self._serves(found, question, now)):
            if not self.may_ask(question.tokens_max, free_tokens):
                return None
            found = self._ask(question, now)
            self._asked_tokens += question.tokens_max
            record.renewal, is_ready = None, self._wait_for(found)
        if is_ready and found.timed_out and record.may_retry:
            # One timeout should not cost a whole prompt. Two of them open the node's breaker.
            found, record.may_retry, is_ready = self._ask(question, now), False, False
        record.at_turn, record.blocks = found, found.blocks
        if not is_ready:
            self._deferred += 1
            self._deferred_tokens += question.tokens_max - question.own_tokens
            return None
        return found

    def renew(self, record: RequestLookups, now: int) -> None:
        """Asks again if that is due, for a request that is next in line."""
        record.take_renewal(now)
        found = record.at_turn or record.ahead
        if found is None or record.renewal or not found.ready.is_set():
            return
        if now - found.asked_at < found.fresh_ns and not self._is_outdated(found):
            return
        if found is record.at_turn:
            record.renewal = self._ask(found.question, now, ahead=True)
            self._ahead.append(record.renewal)
        elif found.complete:  # A store in trouble is asked again only at the request's turn.
            self.queued(record, found.question, now)

    def _latest(self, record: RequestLookups, question: Question, now: int) -> Found | None:
        ahead, record.ahead = record.ahead, None
        record.take_renewal(now)
        if record.at_turn is None and ahead and _answers(ahead, question):
            record.at_turn = ahead
            ahead.wanted.set()
            self._wait_for(ahead)
        return record.at_turn

    def _serves(self, found: Found, question: Question, now: int) -> bool:
        # A step may take longer than an answer lasts, and the next one must be able to use it.
        if now - found.asked_at >= 2 * found.fresh_ns and self._step > found.answered_in + 1:
            return False
        return not self._is_outdated(found) and _holds_with(found, question.own_tokens)

    def _is_outdated(self, found: Found) -> bool:
        return any(self._saved_in.get(name, 0) > found.asked_in for name in found.lacking)

    def may_ask(self, tokens: int, free_tokens: int) -> bool:
        """Returns True if this step may begin another lookup of so many tokens."""
        if not self._deferred:
            return True
        if self._deferred >= LOOKUPS_MAX or self._deferred_tokens >= free_tokens:
            return False
        return tokens <= SHORT_TOKENS or self._asked_tokens < TOKENS_MAX

    def _wait_for(self, found: Found) -> bool:
        if self._wait_left_s <= 0:
            return found.ready.is_set()
        begin = time.perf_counter()
        is_ready = found.ready.wait(self._wait_left_s)
        self._wait_left_s -= time.perf_counter() - begin
        return is_ready

    def accept(self, found: Found) -> None:
        """Counts the answer with which a request is admitted, for the log, the cluster and vLLM."""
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

    def _ask(self, question: Question, now: int, *, ahead: bool = False) -> Found:
        blocks = RequestBlocks(self._placer, question.keys)
        found = Found(question._replace(hashes=list(question.hashes)), blocks, now, self._step)
        if self._launch_s and (ahead or self._wait_left_s <= 0):
            self._after_launch.append((found, ahead))
        else:
            self._submit(found, 0.0, ahead=ahead)
        return found

    def _submit(self, found: Found, delay_s: float, *, ahead: bool) -> None:
        due = time.perf_counter() + delay_s

        def run() -> None:
            if (left_s := due - time.perf_counter()) > 0:
                found.wanted.wait(left_s)
            begin = min(due, time.perf_counter())
            try:
                self._look_up(found)
            except P2PKVError:
                found.complete = found.saves_own = False
            finally:
                self._end(found, begin)

        self._cache.submit_lookup(
            Job(run, lambda why: self._end(found, min(due, time.perf_counter()))), ahead=ahead
        )

    # -- on the threads of the cache

    def _look_up(self, found: Found) -> None:
        question, blocks, layers = found.question, found.blocks, found.question.layers
        # A hit of a hybrid model needs few of these blocks. The others are not to count as used,
        # nor to be read from disk.
        within = question.within_s if layers.plain else None
        with deferred_loads() as on_disk:
            there = blocks.find(
                question.hashes,
                question.own_tokens,
                question.tokens_max,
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
        found.timed_out = DeadlineExceeded in map(type, errors.values())
        found.lacking = _lacking(question, there)
        behind = max(found.full_prefix, question.own_tokens)
        found.is_announced = behind < question.tokens_max and blocks.is_announced(behind)
        found.saves_own = self._placer.can_replace(e for at, e in errors.items() if at < own)
        found.waits_for_own_node = bool(errors) and blocks.wait_for_own_node(question.hashes)
        found.early = found.complete and found.tokens // layers.block_tokens < question.promised
        length = len(question.hashes) * layers.hash_tokens // layers.block_tokens
        hits = (found.full_prefix if layers.plain else found.tokens) // layers.block_tokens
        found.uncounted = [True] * hits + [errors.get(at, False) for at in range(hits, length)]
        if keys := _to_prefetch(found, on_disk):
            self._cache.submit_prefetch(keys)

    def _end(self, found: Found, begin: float) -> None:
        seconds, unavailable = time.perf_counter() - begin, int(not found.complete)
        self._cache.savings.spent(seconds)
        self._tally.add(lookups=1, lookups_unavailable=unavailable, lookup_seconds=seconds)
        found.answered_in = self._step
        found.ready.set()


def _to_prefetch(found: Found, on_disk: set[bytes]) -> list[bytes]:
    """Returns the keys of the hit that are yet to be marked, or to be brought up from disk."""
    question, layers = found.question, found.question.layers
    if layers.plain and not on_disk:
        return []
    if layers.plain and not question.hinted_tokens:
        own = question.own_tokens - question.own_tokens % layers.block_tokens
        keys = found.blocks.keys_of_hit(question.hashes, found.tokens, own)
    else:
        ends = found.tokens, question.hinted_tokens
        keys = hinted.keys_of_hits(found.blocks, layers, question.hashes, ends)
    return [key for key in keys if key in on_disk] if layers.plain else keys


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


def _lacking(question: Question, there: Presence) -> list[bytes]:
    """Returns the names of the first block that is not there, and the first behind the engine's."""
    layers, row = question.layers, there[0]
    group = layers.groups[0]
    names = layers.names(group, question.hashes)
    starts = {0, question.own_tokens // layers.name_tokens(group)}
    return [names[row.index(False, start)] for start in starts if False in row[start:]]


def _holds_with(found: Found, own_tokens: int) -> bool:
    """Returns True if an answer is still right now that the engine has so many tokens itself."""
    asked = found.question
    if own_tokens < asked.own_tokens:
        return asked.asks_all and found.tokens == found.stored_tokens
    return own_tokens == asked.own_tokens or max(found.tokens, found.full_prefix) >= own_tokens


def _answers(ahead: Found, question: Question) -> bool:
    """Returns True if a lookup that was begun ahead of a request's turn can serve at its turn."""
    asked = ahead.question
    is_same = asked.tokens_max == question.tokens_max and asked.hashes[-1] == question.hashes[-1]
    has_failed = ahead.ready.is_set() and not ahead.complete
    is_enough = asked.own_tokens <= question.own_tokens
    return is_same and is_enough and not has_failed
