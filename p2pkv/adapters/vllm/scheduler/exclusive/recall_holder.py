"""Serves the recalls of other engines from vLLM's cache.

``adapters/exclusive/recalls.py`` has the messages and the decisions that need no vLLM.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from p2pkv.adapters.blocks.layer_groups import LayerGroups
from p2pkv.adapters.blocks.recalling import name_tokens
from p2pkv.adapters.exclusive.recalls import AcceptedRecall, Outcome, Recall, Recalls
from p2pkv.adapters.vllm.scheduler.exclusive.selection import STEP_BLOCKS_MAX, WriteBackSelector
from p2pkv.adapters.vllm.scheduler.exclusive.swaps import Swaps
from p2pkv.adapters.vllm.scheduler.exclusive.write_backs import WriteBacks, WriteState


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
        swaps: Swaps,
    ) -> None:
        self._recalls, self._layers = recalls, layers
        self._selector, self._write_backs, self._swaps = selector, write_backs, swaps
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
        if self._swaps.is_writing(accepted.recall.names):
            return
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
            each = group.block_tokens // name_tokens(self._layers)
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
