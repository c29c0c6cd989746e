"""Works out where a request's prompt tokens came from, and why the rest was computed.

The evidence is the request's lookup, recalls and load, the directory entries that the lookup has
read, and the engine's own record of what it has computed. Does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Protocol

from p2pkv.adapters.blocks.computed_blocks import ComputedBlocks, RecentNames
from p2pkv.adapters.blocks.hits import Found
from p2pkv.adapters.blocks.layer_groups import LayerGroups
from p2pkv.adapters.cache.prompts import PromptCounter
from p2pkv.adapters.exclusive.recalls import Outcome, RecallWait
from p2pkv.adapters.placement.lookup import NotAwaited
from p2pkv.clock import SECOND_NS
from p2pkv.errors import DeadlineExceeded
from p2pkv.protocol.prompt_tokens import MissReason, TokenSource

MOVING_REQUESTS = 64
"""After a request has found another engine's blocks, conversations count as moving between engines
for this many more."""


@dataclass(slots=True)
class HitAttempt:
    """What a request has tried in order to avoid computing its prompt. Positions are tokens."""

    found: Found | None = None
    recalls: RecallWait | None = None
    loaded: range = range(0)
    """The tokens of its load, even if that has failed."""
    load_ns: int = 0


class LocalNodes(Protocol):
    @property
    def is_full(self) -> bool: ...
    @property
    def has_disk(self) -> bool: ...


class PromptAccounts:
    def __init__(self, layers: LayerGroups, counter: PromptCounter, nodes: LocalNodes) -> None:
        self._layers, self._counter, self._nodes = layers, counter, nodes
        self.history = ComputedBlocks()
        self._hit_ends = RecentNames()
        self._moving_left = 0

    def started(
        self,
        request: str,
        hashes: Sequence[bytes],
        attempt: HitAttempt,
        now: int,
        *,
        prompt: int,
        own: int,
        cached: int,
        in_gpu: Callable[[int], int],
    ) -> None:
        """Counts a request whose first step computes its ``prompt`` from the token ``cached`` on.

        The engine's cache had ``own`` tokens. ``in_gpu`` returns how far that cache has the
        request's full-attention blocks from a token on.
        """
        found, recalls = attempt.found, attempt.recalls
        self._moving_left -= 1
        if found and found.blocks.foreign_tokens(own):
            self._moving_left = MOVING_REQUESTS
        computed, start = dict[MissReason, int](), cached
        for reason, end in self._reasons(hashes, attempt, cached, prompt, in_gpu):
            if reason is MissReason.SLOWER and cached > own and not attempt.loaded:
                reason = MissReason.UNKNOWN  # The engine has preferred another connector's hit.
            if (end := min(end, prompt)) > start:
                computed[reason], start = computed.get(reason, 0) + end - start, end
        seconds = (
            found.seconds if found else 0,
            recalls.waited_ns / SECOND_NS if recalls else 0,
            attempt.load_ns / SECOND_NS,
        )
        self._counter.count(request, _sources(attempt, own, cached), computed, now, seconds)

    def _reasons(
        self,
        hashes: Sequence[bytes],
        attempt: HitAttempt,
        cached: int,
        prompt: int,
        in_gpu: Callable[[int], int],
    ) -> Iterator[tuple[MissReason, int]]:
        """Yields reasons, each with the token up to which it applies unless an earlier one does."""
        layers, found = self._layers, attempt.found
        usable = self._whole(prompt - 1)
        named = min(usable, self._whole(len(hashes) * layers.hash_tokens))
        yield MissReason.LOAD_FAILED, attempt.loaded.stop
        hit = max(cached, attempt.loaded.stop)
        if found:
            hit = max(hit, min(named, found.tokens))
            hit = min(named, hit + found.disk.declined_tokens)
            yield MissReason.SLOWER, hit
        missed = self._beyond_hit(hashes, attempt, hit, named, in_gpu) if hit < named else ()
        for reason, end in missed:
            # What follows a new block is new too.
            is_new = reason is MissReason.NEVER_SEEN and hit < end == usable
            yield reason, prompt if is_new else end
            hit = max(hit, end)
        yield MissReason.NOT_SEARCHED, usable
        yield MissReason.LAST_BLOCK, prompt

    def _whole(self, tokens: int) -> int:
        return tokens - tokens % self._layers.hit_tokens

    def _beyond_hit(
        self,
        hashes: Sequence[bytes],
        attempt: HitAttempt,
        hit: int,
        end: int,
        in_gpu: Callable[[int], int],
    ) -> Iterator[tuple[MissReason, int]]:
        """Explains the tokens ``hit:end``, for which the lookup has found no hit."""
        layers, found, size = self._layers, attempt.found, self._layers.hash_tokens
        seen = min(end, self._whole(size * self.history.seen(hashes, hit // size)))
        if found is None:
            yield MissReason.NOT_SEARCHED, seen
            yield MissReason.UNKNOWN if self._moving_left > 0 else MissReason.NEVER_SEEN, end
            return
        if errors := set(map(type, found.blocks.errors().values())):
            is_late = errors <= {DeadlineExceeded, NotAwaited}
            yield MissReason.TIMEOUT if is_late else MissReason.UNAVAILABLE, end
        elif not found.complete:
            yield MissReason.UNAVAILABLE, end
        # The directory's entries reach only about two runs beyond the hit.
        elsewhere = min(end, self._whole(found.blocks.foreign_tokens(hit)))
        known = max(seen, elsewhere)
        reach = max(hit, found.full_prefix, 0 if layers.plain else found.prefix_with_disks)
        # The history is a sample, and may lack blocks that a hybrid model's GPU has but cannot use.
        reach = self._whole(in_gpu(reach) if known > reach or not layers.plain else reach)
        if reach >= known:
            yield self._reason_for_unusable(found), min(end, reach)
        else:
            gap = hashes[reach // size : (reach + layers.block_tokens) // size]
            yield self._reason_for_gap(found, attempt.recalls, gap), known
        is_new = elsewhere <= seen and self._would_know(found, hashes, hit)
        yield MissReason.NEVER_SEEN if is_new else MissReason.UNKNOWN, end

    def _reason_for_unusable(self, found: Found) -> MissReason:
        """Returns why cached full-attention blocks have made no hit."""
        if self._layers.plain:
            return MissReason.UNKNOWN
        return MissReason.NOT_SEARCHED if self._may_overlook(found) else MissReason.NO_CHECKPOINT

    def _may_overlook(self, found: Found) -> bool:
        return found.has_unsearched_tail and (self._moving_left > 0 or self._nodes.has_disk)

    def _reason_for_gap(
        self, found: Found, recalls: RecallWait | None, names: Sequence[bytes]
    ) -> MissReason:
        """Returns why neither cache has a block that has been computed before."""
        outcome = recalls.outcome if recalls else None
        if outcome and outcome.has_failed:
            return MissReason.RECALL_FAILED
        if found.is_announced or found.is_being_saved or self.history.unsaved.among(names):
            return MissReason.NOT_SAVED
        if self._may_overlook(found):
            return MissReason.NOT_SEARCHED
        # Without a recall, the holder may or may not have it.
        return MissReason.UNKNOWN if found.holder and not outcome else MissReason.EVICTED

    def _would_know(self, found: Found, hashes: Sequence[bytes], hit: int) -> bool:
        """Returns True if the lookup would have noticed that another engine has served more of a
        prompt. A full node evicts directory entries too. But those of a later turn outlast the
        entry at the hit's end, unless many prompts keep reading that one."""
        if self._moving_left <= 0:
            return True
        if found.has_unsearched_tail:
            return False
        last = hashes[: hit // self._layers.hash_tokens][-1:]
        is_shared = bool(self._hit_ends.among(last))
        self._hit_ends.add(last)
        return not self._nodes.is_full or (found.blocks.seen_tokens >= hit > 0 and not is_shared)


def _sources(attempt: HitAttempt, own: int, cached: int) -> dict[TokenSource, int]:
    """Divides a request's first ``cached`` tokens."""
    found, loaded, recalls = attempt.found, attempt.loaded, attempt.recalls
    if cached <= own or not (found and loaded):
        return {TokenSource.OWN: min(own, cached), TokenSource.OTHER: max(0, cached - own)}
    recalled = cached
    if recalls and (recalls.end or recalls.outcome is Outcome.WRITTEN):
        recalled = min(cached, max(own, min(start for _, start in recalls.asked)))
    # The tokens after the first block on disk would have missed without it.
    on_disk = min(recalled, max(own, found.disk.memory_prefix))
    are_local = found.local_blocks(loaded.start, loaded.stop)
    are_local = are_local[: -(-len(are_local) * (on_disk - own) // len(loaded))]
    local = (on_disk - own) * sum(are_local) // max(1, len(are_local))
    return {
        TokenSource.OWN: own,
        TokenSource.LOCAL: local,
        TokenSource.REMOTE: on_disk - own - local,
        TokenSource.DISK: recalled - on_disk,
        TokenSource.RECALL: cached - recalled,
    }
