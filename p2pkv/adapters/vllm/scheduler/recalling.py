"""Recalls blocks from other engines for vLLM's waiting requests, and serves their recalls.

``adapters/exclusive/recalls.py`` has the messages and the decisions that need no vLLM.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from p2pkv.adapters.cache.cost_model import CostModel
from p2pkv.adapters.exclusive.recalls import AcceptedRecall, Outcome, Recall, Recalls
from p2pkv.adapters.vllm.layer_groups import LayerGroups
from p2pkv.adapters.vllm.scheduler.hits import Found
from p2pkv.adapters.vllm.scheduler.tracking import RequestState
from p2pkv.adapters.vllm.scheduler.write_back_selection import STEP_BLOCKS_MAX, WriteBackSelector
from p2pkv.adapters.vllm.scheduler.write_backs import WriteBacks, WriteState


def _name_tokens(layers: LayerGroups) -> int:
    """A recall has a name for each block of this size, and so for each full-attention block."""
    return math.gcd(*(group.block_tokens for group in layers.full))


def names_from(layers: LayerGroups, hashes: Sequence[bytes], start: int, end: int) -> list[bytes]:
    """Returns the names that a recall has for a prompt's tokens ``start:end``."""
    each, size = _name_tokens(layers) // layers.hash_tokens, layers.hash_tokens
    return list(hashes[start // size + each - 1 : end // size : each])


class RecallRequester:
    """Makes a request wait for the blocks that the directory expects in another engine."""

    def __init__(self, recalls: Recalls, layers: LayerGroups, pace: CostModel) -> None:
        self._recalls, self._layers, self._cost_model = recalls, layers, pace

    def is_waiting(self, tracked: RequestState, now: int) -> bool:
        """Returns True while the request's recall is in flight, and no lookup is due. One is due
        after an answer, and now and then while the holder writes."""
        if not (wait := tracked.recalls) or not wait.number:
            return False
        record = tracked.lookups
        if self._recalls.has_ended(wait, now):
            # Some blocks may have arrived even after a failure.
            if wait.end or (wait.outcome and not wait.outcome.has_failed):
                record.in_flight = record.last = None
            return False
        if not wait.end or now < wait.look_at:
            return True
        if record.last and record.last.asked_at < wait.look_at:
            record.last = None
        return False

    def asks(self, tracked: RequestState, found: Found, own: int, now: int) -> bool:
        """Recalls the blocks after a hit. Returns True if the request must wait for them."""
        if tracked.before_recall:  # The later lookup may have needed no directory entry.
            found.blocks.add_entries_of(tracked.before_recall)
        if (wait := tracked.recalls) and wait.number:
            has_arrived = found.tokens >= min(wait.end, found.question.tokens_max)
            self._recalls.looked(wait, now, has_arrived=has_arrived)
            if not (has_arrived and self._recalls.has_ended(wait, now)):
                return True
        if not (found.holder and found.complete):
            return False
        layers, query = self._layers, found.question
        start = max(own, found.full_prefix) // layers.block_tokens * layers.block_tokens
        blocks = (query.tokens_max - start) // layers.block_tokens
        if blocks <= 0 or not self._cost_model.pays(blocks, now):
            return False
        wait = tracked.recalls = tracked.recalls or Recalls.begin(self._wait_s(blocks, now))
        tokens = range(start, query.tokens_max)
        names = names_from(layers, query.hashes, start, query.tokens_max)
        is_sent = self._recalls.ask(wait, found.holder, query.keys.digest, tokens, names, now)
        tracked.before_recall = found.blocks
        return is_sent and (wait.left_ns > 0 or self.is_waiting(tracked, now))

    def _wait_s(self, blocks: int, now: int) -> float | None:
        """Returns how long a recall may take, so that the load after it still beats computing."""
        if self._cost_model.always_loads:
            return math.inf
        budget_s = self._cost_model.budget_s(blocks)
        return budget_s and budget_s - self._cost_model.remote_s(blocks, now)

    def end(self, tracked: RequestState) -> None:
        """Notes that a request has left the queue."""
        if wait := tracked.recalls:
            self._recalls.cancel(wait)
        tracked.recalls = tracked.before_recall = None


@dataclass
class _Recalled:
    blocks: list[int]
    end: int
    """The token position after them."""
    written: set[int] = field(default_factory=set)
    is_announced: bool = False


class RecallHolder:
    """Writes back the blocks that other engines recall, within the limits of any write-back."""

    def __init__(
        self,
        recalls: Recalls,
        layers: LayerGroups,
        selector: WriteBackSelector,
        write_backs: WriteBacks,
    ) -> None:
        self._recalls, self._layers = recalls, layers
        self._selector, self._write_backs = selector, write_backs
        self._begun: dict[AcceptedRecall, _Recalled] = {}

    def step(self, digest: str, offer_running: Callable[[Recall], None], now: int) -> None:
        """Advances the oldest recalls. ``offer_running`` makes candidates of those of a recall's
        blocks that running requests hold."""
        budget = STEP_BLOCKS_MAX
        for accepted in self._recalls.accepted[:]:
            if accepted.recall.digest != digest:
                self._end(accepted, Outcome.NOT_HELD)
            elif now >= accepted.deadline:
                self._end(accepted, Outcome.TIMED_OUT)
            elif budget > 0:
                budget -= len(accepted.recall.names)
                self._advance(accepted, offer_running)

    def _advance(self, accepted: AcceptedRecall, offer_running: Callable[[Recall], None]) -> None:
        if accepted not in self._begun:
            offer_running(accepted.recall)
            self._begun[accepted] = self._recalled(accepted.recall)
        recalled = self._begun[accepted]
        state = self._write_backs.write_now(recalled.blocks, recalled.written)
        if state is WriteState.DONE:
            self._end(accepted, Outcome.WRITTEN if recalled.blocks else Outcome.NOT_HELD)
        elif state is WriteState.WRITING and not recalled.is_announced:
            recalled.is_announced = True
            self._recalls.announce(accepted, recalled.end)

    def _recalled(self, recall: Recall) -> _Recalled:
        blocks: list[int] = []
        tokens = 0
        for group in self._layers.full:
            each = group.block_tokens // _name_tokens(self._layers)
            own = self._selector.named(group.number, recall.names[each - 1 :: each])
            blocks, tokens = blocks + own, max(tokens, len(own) * group.block_tokens)
        windows = self._selector.windows_at(blocks[-1]) if blocks else ()
        return _Recalled([*windows, *blocks], recall.start + tokens)

    def _end(self, accepted: AcceptedRecall, outcome: Outcome) -> None:
        self._begun.pop(accepted, None)
        self._recalls.answer(accepted, outcome)

    def forget(self) -> None:
        """Answers all recalls, since the engine's cache or its keys have changed."""
        for accepted in self._recalls.accepted[:]:
            self._end(accepted, Outcome.NOT_HELD)
