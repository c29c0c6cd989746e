"""Recalls blocks from other engines for waiting requests.

``adapters/exclusive/recalls.py`` has the messages, and each adapter serves the recalls of others.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Protocol

from p2pkv.adapters.blocks.hits import Found, RequestLookups
from p2pkv.adapters.blocks.layer_groups import LayerGroups
from p2pkv.adapters.blocks.request_blocks import RequestBlocks
from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.cache.cost_model import CostModel
from p2pkv.adapters.exclusive.recalls import Outcome, Recalls, RecallWait
from p2pkv.clock import SECOND_NS


class Recalling(Protocol):
    """The part of a request's record that ``RecallRequester`` uses."""

    recalls: RecallWait | None
    before_recall: RequestBlocks | None

    @property
    def lookups(self) -> RequestLookups: ...


def name_tokens(layers: LayerGroups) -> int:
    """A recall has a name for each block of this size, and so for each full-attention block."""
    return math.gcd(*(group.block_tokens for group in layers.full))


def names_from(layers: LayerGroups, hashes: Sequence[bytes], start: int, end: int) -> list[bytes]:
    """Returns the names that a recall has for a prompt's tokens ``start:end``."""
    each, size = name_tokens(layers) // layers.hash_tokens, layers.hash_tokens
    return list(hashes[start // size + each - 1 : end // size : each])


def recall_counter(cache: Cache, tally: Tally) -> Callable[[Outcome, int], None]:
    """Returns the ``count`` of ``Recalls``."""

    def count(outcome: Outcome, waited_ns: int) -> None:
        tally.count_recall(outcome, waited_ns)
        cache.savings.spent(waited_ns / SECOND_NS)

    return count


class RecallRequester:
    """Makes a request wait for the blocks that the directory expects in another engine."""

    def __init__(self, recalls: Recalls, layers: LayerGroups, pace: CostModel) -> None:
        self._recalls, self._layers, self._cost_model = recalls, layers, pace

    def is_waiting(self, tracked: Recalling, now: int) -> bool:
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

    def asks(self, tracked: Recalling, found: Found, own: int, now: int, delayed: int = 1) -> bool:
        """Recalls the blocks after a hit. Returns True if the request must wait for them.

        Computing them instead would delay this many requests, so the wait may be as much longer.
        """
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
        wait = tracked.recalls = tracked.recalls or Recalls.begin(
            self._wait_s(blocks, now, delayed)
        )
        tokens = range(start, query.tokens_max)
        names = names_from(layers, query.hashes, start, query.tokens_max)
        is_sent = self._recalls.ask(wait, found.holder, query.keys.digest, tokens, names, now)
        tracked.before_recall = found.blocks
        return is_sent and (wait.left_ns > 0 or self.is_waiting(tracked, now))

    def _wait_s(self, blocks: int, now: int, delayed: int) -> float | None:
        """Returns how long a recall may take, so that the load after it still beats computing."""
        if self._cost_model.always_loads:
            return math.inf
        budget_s = self._cost_model.budget_s(blocks)
        return budget_s and delayed * budget_s - self._cost_model.remote_s(blocks, now)

    def end(self, tracked: Recalling) -> None:
        """Notes that a request has left the queue."""
        if wait := tracked.recalls:
            self._recalls.cancel(wait)
        tracked.recalls = tracked.before_recall = None
