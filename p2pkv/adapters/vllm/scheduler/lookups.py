"""Runs lookups in the background, so that they never block the scheduler, which polls for them."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from p2pkv.adapters.cache import Cache
from p2pkv.adapters.vllm.identity.sequence_keys import SequenceKeys
from p2pkv.adapters.vllm.layer_groups import LayerGroups, Presence
from p2pkv.adapters.vllm.tally import Tally
from p2pkv.errors import P2PKVError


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


class Found:
    """What a lookup found, once ``ready``."""

    __slots__ = ("complete", "count", "early", "full_prefix", "ready", "there", "tokens")

    def __init__(self) -> None:
        self.ready = threading.Event()
        self.tokens = 0
        """The length of the hit."""
        self.full_prefix = 0
        """See ``LayerGroups.full_prefix``."""
        self.there: Presence = ()
        self.complete = False
        """True if the blocks that were not found are known to be absent."""
        self.early = False
        """True if the producer has yet to save some of the promised blocks."""
        self.count: Callable[[Found], None] | None = None
        """Counts an early answer. That waits for ``accept``, since a later one may replace it."""


class Lookups:
    """The lookups of requests, by the requests' ids.

    The first question of a request waits for its answer for up to ``wait_s``, which most answers
    need less than; later ones do not wait at all.
    """

    def __init__(self, cache: Cache, wait_s: float, tally: Tally) -> None:
        self._cache = cache
        self._wait_s = wait_s
        self._tally = tally
        self._found: dict[str, Found] = {}

    def found(self, question: Question) -> Found | None:
        """Starts the request's lookup if it is new.

        Returns its answer, or None if that has not come.
        """
        found = self._found.get(question.request)
        if found is None:
            found = self._found[question.request] = Found()
            self._ask(question._replace(hashes=list(question.hashes)), found)
            found.ready.wait(self._wait_s)
        return found if found.ready.is_set() else None

    @staticmethod
    def accept(found: Found) -> None:
        """Takes an early answer as the last one, and counts it."""
        count, found.count = found.count, None
        if count is not None:
            count(found)

    def prefetch(self, keys: list[bytes]) -> None:
        self._cache.submit_prefetch(keys)

    def known(self, request: str) -> Found | None:
        """Returns the answer to the request's lookup if there is one, and asks nothing."""
        found = self._found.get(request)
        return found if found is not None and found.ready.is_set() else None

    def forget(self, request: str) -> None:
        """Forgets the request's answer, so that its next question is asked anew."""
        self._found.pop(request, None)

    def forget_all(self) -> None:
        self._found.clear()

    def finished(self, request: str) -> None:
        self.forget(request)
        self._cache.finished(request)

    def _ask(self, question: Question, found: Found) -> None:
        begin, keys = time.perf_counter(), question.keys.of_all(question.hashes)

        def done(outcomes: list[Any]) -> None:
            self._answer(question, keys, found, outcomes, begin)

        # A hit of a hybrid model needs few of these keys. The others are not to count as used,
        # nor to be read from disk.
        plain = question.layers.plain
        within = question.within_s if plain else None
        if not self._cache.submit_presence(keys, done, prefetch=plain, within=within):
            done([])

    def _answer(
        self, question: Question, keys: list[bytes], found: Found, outcomes: list[Any], begin: float
    ) -> None:
        layers = question.layers
        found.complete = bool(outcomes) and _first_error(outcomes) is None
        if outcomes:
            found.there = question.keys.presence(len(question.hashes), outcomes)
            found.tokens = layers.longest_hit(found.there, question.tokens_max)
            found.full_prefix = layers.full_prefix(found.there)
            count = partial(self._count, question, keys, outcomes)
            if found.complete and found.tokens // layers.block_tokens < question.promised:
                found.early, found.count = True, count
            else:
                count(found)
        found.ready.set()
        seconds, unavailable = time.perf_counter() - begin, int(not found.complete)
        self._cache.savings.spent(seconds)
        self._tally.add(lookups=1, lookups_unavailable=unavailable, lookup_seconds=seconds)

    def _count(
        self, question: Question, keys: list[bytes], outcomes: list[Any], found: Found
    ) -> None:
        """Counts an answer in blocks of the sequence, for the log, the cluster and vLLM alike."""
        layers, first = question.layers, question.layers.groups[0]
        blocks = len(question.hashes) * layers.hash_tokens // layers.block_tokens
        hits = (found.full_prefix if layers.plain else found.tokens) // layers.block_tokens
        # The first group's keys come first, and each block of the sequence has ``width`` of them.
        shards, name_tokens = question.keys.shards(first), layers.name_tokens(first)
        width = shards * layers.block_tokens // name_tokens
        misses: list[Any] = [False] * (blocks - hits)
        if not found.complete:
            of_others = _first_error(outcomes[blocks * width :]) or False
            starts = range(hits * width, blocks * width, width)
            misses = [_first_error(outcomes[at : at + width]) or of_others for at in starts]
        step = shards * first.block_tokens // name_tokens
        counted = [key for shard in range(shards) for key in keys[shard : blocks * width : step]]
        hit_blocks, missed_blocks = self._cache.count(
            [True] * hits + misses, request=question.request, keys=counted
        )
        self._tally.add(hit_blocks=hit_blocks, missed_blocks=missed_blocks)


def _first_error(outcomes: list[Any]) -> P2PKVError | None:
    return next((outcome for outcome in outcomes if isinstance(outcome, P2PKVError)), None)
