"""Data types for a request's lookup in the store and for its result. Does no I/O.

A request may wait in the engine's queue long after its lookup, so this module also decides when a
result is stale and the lookup must be repeated.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from p2pkv.adapters.blocks.layer_groups import LayerGroups, Presence
from p2pkv.adapters.cache.cost_model import MARGIN_S
from p2pkv.clock import MILLISECOND_NS

if TYPE_CHECKING:
    from p2pkv.adapters.blocks.request_blocks import RequestBlocks
    from p2pkv.adapters.blocks.sequence_keys import SequenceKeys
    from p2pkv.client_access import Prompts

FRESH_NS = 250 * MILLISECOND_NS
"""At this age, a lookup result is refreshed in the background. At twice this age, it is stale."""
FRESH_TOKENS = 8192
"""Above this prompt length, ``FRESH_NS`` grows in proportion, since the lookup costs more."""
COMPLETE_SHARE, COMPLETE_FACTOR = 0.85, 8
"""A result that covers COMPLETE_SHARE of its prompt stays fresh COMPLETE_FACTOR times as long.
Another lookup could add little, and its blocks were just marked as used."""


class LookupQuery(NamedTuple):
    """The lookup query of one request."""

    request: str
    keys: SequenceKeys
    hashes: Sequence[bytes]
    tokens_max: int
    """No hit may be longer."""
    own_tokens: int
    """The number of tokens in the engine's own cache."""
    within_s: float | None
    """The time to compute the tokens after ``own_tokens``, or None if every hit is loaded."""
    compute_s: float | None
    """See ``Placer.find``."""
    promised: int
    """The number of the request's blocks that a prefill engine has promised to save."""
    hinted_tokens: int
    """The prefix length that a ``kv.fetch`` hint asks to prefetch."""
    asks_all: bool
    """True if the engine's own blocks must be queried, even if they were found recently."""
    request_tokens: int = 0
    cached_tokens: int = 0
    """The engine's cache probably has this many tokens, so they are not read from disk."""
    due_at: int = 0
    """The time at which the request will probably leave the engine's queue."""
    gpu_tokens: int = 0
    """The engine has the full-attention blocks up to here, so a checkpoint for them is wanted
    too."""

    @property
    def layers(self) -> LayerGroups:
        return self.keys.layers

    def longest_hit(self, there: Presence) -> int:
        return self.layers.longest_hit(there, self.tokens_max, self.request_tokens)


@dataclass(slots=True)
class DiskDecision:
    """What a request's lookups have decided about its blocks on disk."""

    memory_prefix: int = sys.maxsize
    """Without the prefetches from disk, ``Found.full_prefix`` would be at most this long."""
    declined_tokens: int = 0
    """A disk was too slow for this many tokens. Later lookups then ignore the disks."""
    prefetches: dict[tuple[int, int], Callable[[], Prompts]] = field(default_factory=dict)
    """Builds the cancellation of each prefetch, by its range of tokens."""
    is_unwanted: bool = False
    """True once the request has left the queue without a load."""


@dataclass(eq=False)
class Found:
    """The result of a lookup. The defaults are those of one that has failed."""

    question: LookupQuery
    blocks: RequestBlocks
    asked_at: int
    disk: DiskDecision = field(default_factory=DiskDecision)
    write_backs: int = 0
    """``WrittenBlocks.count`` before the lookup began."""
    own_tokens_min: int = 0
    """If the engine's cache has fewer tokens, a new lookup may find more on disk."""
    tokens: int = 0
    """The hit's length. It may rely on the engine's cache for blocks that the store lacks."""
    full_prefix: int = 0
    """See ``LayerGroups.full_prefix``. Like ``tokens``, it may rely on the engine's cache."""
    prefix_with_disks: int = 0
    """Like ``full_prefix``, but also counting the blocks that stay on disk. 0 if none is there."""
    stored_tokens: int = 0
    """Like ``tokens``, but counting only blocks in the store."""
    stored_prefix: int = 0
    """Like ``full_prefix``, but counting only blocks in the store."""
    local_tokens: int | None = None
    """Like ``stored_tokens``, from the shared indexes alone. None if they were not used."""
    is_local: bool = False
    """True if the lookup has read only the shared indexes."""
    there: Presence = ()
    """What was found, and need not be saved."""
    saved_tokens: int = 0
    """No block before this token needs to be saved."""
    complete: bool = False
    """True if all queried nodes responded."""
    timed_out: bool = False
    """True if the lookup timed out."""
    saves_own: bool = False
    """True if those of the engine's own blocks that were not found are to be saved."""
    waits_for_own_node: bool = False
    """True if nothing of the request is to be saved while the local node is unavailable."""
    is_announced: bool = False
    """True if the hit ends within generated text whose engine is about to save the rest."""
    is_being_saved: bool = False
    """True if this engine was saving the block after the hit."""
    checkpoint: int = 0
    """The position of the store's last checkpoint within the query's ``gpu_tokens``, or 0."""
    holder: int = 0
    """The engine from which the blocks after the hit can be recalled, or 0."""
    outcomes: list[Any] = field(default_factory=list)
    """For the metrics, this has True for each block of the hit, and False or the error for each
    later one."""
    seconds: float = 0.0
    """The lookup's duration."""
    _are_local: tuple[tuple[int, int], list[bool]] | None = None

    def local_blocks(self, start: int, end: int) -> list[bool]:
        """Caches ``RequestBlocks.local_blocks``, which a waiting request needs in every step."""
        if self._are_local is None or self._are_local[0] != (start, end):
            self._are_local = (
                (start, end),
                self.blocks.local_blocks(self.question.hashes, start, end),
            )
        return self._are_local[1]

    def is_in_local_memory(self, start: int, end: int) -> bool:
        """Returns True if there are tokens ``start:end``, and loading them needs no disk and no
        other host."""
        return start < end <= self.disk.memory_prefix and all(self.local_blocks(start, end))

    def measure(self, there: Presence) -> None:
        """Works out the lengths of the hit from the blocks that are there."""
        query = self.question
        layers, own = query.layers, query.own_tokens
        self.tokens = self.stored_tokens = query.longest_hit(there)
        self.full_prefix = self.stored_prefix = layers.full_prefix(there)
        if self.stored_tokens < own:
            there = layers.with_own(there, own - own % layers.block_tokens)
            if (tokens := query.longest_hit(there)) > own:
                self.tokens = tokens
            if (full_prefix := layers.full_prefix(there)) > own:
                self.full_prefix = full_prefix

    @property
    def has_unsearched_tail(self) -> bool:
        return self.is_local and self.stored_tokens < self.question.tokens_max

    @property
    def is_early(self) -> bool:
        """Returns True if the producer has yet to save some of the promised blocks."""
        block_tokens = self.question.layers.block_tokens
        return self.complete and self.tokens // block_tokens < self.question.promised

    def age(self, now: int) -> float:
        """Returns the lookup's age, as a multiple of the age at which it is repeated."""
        wanted = self.question.tokens_max
        factor = COMPLETE_FACTOR if self.tokens >= COMPLETE_SHARE * wanted else 1
        return (now - self.asked_at) / FRESH_NS / max(factor, wanted / FRESH_TOKENS)

    def is_stale(self, now: int, within_s: float | None) -> bool:
        """Returns True if the request should wait for a new lookup instead of using this result.

        ``within_s`` is the current time budget for loading the request.
        """
        if within_s and within_s <= 2 * MARGIN_S and self.tokens <= self.question.own_tokens:
            return False  # It missed, and even a full hit would save less than MARGIN_S.
        return self.timed_out or self.age(now) >= 2

    def holds_for(self, question: LookupQuery) -> bool:
        """Returns True if this result is still valid for ``question``.

        It may be invalidated by a change of the request's tokens, the fingerprint, or the length of
        the hit in the engine's cache.
        """
        earlier, own = self.question, question.own_tokens
        is_same = earlier.keys is question.keys and earlier.hashes[-1] == question.hashes[-1]
        if not is_same or earlier.tokens_max != question.tokens_max or own < self.own_tokens_min:
            return False
        if own < earlier.own_tokens:
            return earlier.asks_all and self.tokens == self.stored_tokens
        return own == earlier.own_tokens or max(self.tokens, self.full_prefix) >= own


@dataclass(slots=True)
class RequestLookups:
    """The part of a request's record that ``Lookups`` writes."""

    in_flight: Found | None = None
    """The request's in-flight lookup, until its result is collected."""
    last: Found | None = None
    has_waited: bool = False
    """True once the request has waited for a lookup. It then accepts a stale result, since
    otherwise other requests would overtake it again and again."""
    blocks: RequestBlocks | None = None
    """The locations of the request's blocks, according to its last lookup and its saves."""
    cached_tokens: int = 0
    """An estimate of the request's hit in the engine's cache, from the time of its arrival."""
    gpu_tokens: int = 0
    """See ``LookupQuery``."""
    disk: DiskDecision = field(default_factory=DiskDecision)

    def look_for_checkpoint(self, gpu_tokens: int) -> None:
        """Makes the request wait for a new lookup, with these ``gpu_tokens``."""
        self.gpu_tokens, self.last, self.in_flight = gpu_tokens, None, None

    def forget_results(self) -> None:
        self.disk, self.gpu_tokens = DiskDecision(), 0
        self.in_flight, self.last, self.has_waited = None, None, False
