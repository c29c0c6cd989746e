"""Runs lookups in the background, so that they never block the scheduler, which polls for them."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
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


class Found:
    """What a lookup found, once ``ready``."""

    __slots__ = ("complete", "full_prefix", "ready", "there", "tokens")

    def __init__(self) -> None:
        self.ready = threading.Event()
        self.tokens = 0
        """The length of the hit."""
        self.full_prefix = 0
        """See ``LayerGroups.full_prefix``."""
        self.there: Presence = ()
        self.complete = False
        """True if the blocks that were not found are known to be absent."""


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
        if outcomes:
            found.there = question.keys.presence(len(question.hashes), outcomes)
            found.tokens = layers.longest_hit(found.there, question.tokens_max)
            found.full_prefix = layers.full_prefix(found.there)
        errors = [outcome for outcome in outcomes if isinstance(outcome, P2PKVError)]
        found.complete = bool(outcomes) and not errors
        tokens = found.full_prefix if layers.plain else found.tokens
        if outcomes and layers.plain:
            self._cache.count(outcomes, request=question.request, keys=keys)
        elif outcomes:
            self._count(question, keys, tokens, errors)
        found.ready.set()
        asked = len(question.hashes) * layers.hash_tokens if outcomes else 0
        self._tally.add(
            lookups=1,
            lookups_unavailable=int(not found.complete),
            lookup_seconds=time.perf_counter() - begin,
            hit_blocks=tokens // layers.block_tokens,
            missed_blocks=asked // layers.block_tokens - tokens // layers.block_tokens,
        )

    def _count(self, question: Question, keys: list[bytes], tokens: int, errors: list[Any]) -> None:
        """Counts a lookup of several groups by the blocks of the first one."""
        layers, first = question.layers, question.layers.groups[0]
        blocks = len(question.hashes) * layers.hash_tokens // first.block_tokens
        hits = tokens // first.block_tokens
        outcomes = [True] * hits + [errors[0] if errors else False] * (blocks - hits)
        step = question.keys.shards(first) * first.block_tokens // layers.name_tokens(first)
        self._cache.count(outcomes, request=question.request, keys=keys[: blocks * step : step])
