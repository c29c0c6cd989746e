"""Remembers where recent turns of a hybrid model have left checkpoints in the store. Does no I/O.

A *checkpoint* is the windows or recurrent states at one position, and a hit must end at one. A tool
call continues the previous turn, and so needs only the latest. But at a new user message, many chat
templates drop the reasoning since the last user message. The prompt then continues that message's
prompt, whose checkpoint no turn has used since. So the turns in between keep it from aging.

That costs a checkpoint for each conversation, so it is done only while such prompts occur.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from p2pkv.protocol.wire import TouchSpan

if TYPE_CHECKING:
    from p2pkv.adapters.vllm.scheduler.saves.planning import SavePlanner
    from p2pkv.adapters.vllm.scheduler.saves.record import SaveRecord
    from p2pkv.adapters.vllm.scheduler.tracking import SchedulerContext

RECENT_TURNS = 512
"""Earlier checkpoints are kept for this many turns after a prompt has continued one."""
POSITIONS_MAX = 1 << 13


@dataclass(eq=False, slots=True)
class _Turn:
    hashes: int
    """The number of hashes of its prompt and output."""
    last_hash: bytes
    user_checkpoint: Sequence[TouchSpan]
    """The checkpoint at the end of the conversation's last user message."""
    is_continued: bool = False


class Checkpoints:
    """Positions count a request's block ``hashes``."""

    def __init__(self) -> None:
        self._turns: OrderedDict[bytes, _Turn | None] = OrderedDict()
        """The turn by the last hash before each checkpoint, or None for a shared prefix."""
        self._kept_turns = 0

    def last(self, hashes: Sequence[bytes], start: int = 0) -> int:
        """Returns the position of the last checkpoint after ``start``, or 0."""
        ends = range(len(hashes), start, -1)
        return next((end for end in ends if hashes[end - 1] in self._turns), 0)

    def finished(
        self,
        hashes: Sequence[bytes],
        prompt: int,
        own: Iterable[int],
        shared: Iterable[int],
        at_prompt: Callable[[], Sequence[TouchSpan]],
    ) -> Sequence[TouchSpan]:
        """Notes a turn's ``own`` checkpoints, and those where it parts from other prompts. Returns
        the earlier checkpoint that must age with the turn, if any.

        ``at_prompt`` describes the checkpoint at the end of its ``prompt``.
        """
        end = self.last(hashes[:prompt])
        former, inherited = self._turns[hashes[end - 1]] if end else None, None
        self._kept_turns -= 1
        if former and former.last_hash in hashes[former.hashes - 1 : former.hashes]:
            inherited, former.is_continued = former.user_checkpoint, True
        elif former and former.is_continued:
            self._kept_turns = RECENT_TURNS
        is_kept = self._kept_turns > 0
        own_checkpoint = at_prompt() if is_kept and inherited is None else ()
        turn = _Turn(len(hashes), hashes[-1], inherited or own_checkpoint)
        # With a draft model, the hashes may end before the prompt does.
        is_hashed = range(1, len(hashes) + 1).__contains__
        for end in filter(is_hashed, shared):
            self._note(hashes[end - 1], self._turns.get(hashes[end - 1]))
        for end in filter(is_hashed, own):
            self._note(hashes[end - 1], turn)
        return inherited if inherited and is_kept else ()

    def _note(self, name: bytes, turn: _Turn | None) -> None:
        self._turns[name] = turn
        self._turns.move_to_end(name)
        if len(self._turns) > POSITIONS_MAX:
            self._turns.popitem(last=False)

    def forget(self) -> None:
        self._turns.clear()


class RequestCheckpoints:
    """Tells ``Checkpoints`` where requests have saved theirs."""

    def __init__(self, context: SchedulerContext, planner: SavePlanner) -> None:
        self._context, self._planner, self.turns = context, planner, Checkpoints()

    def finished(self, record: SaveRecord, tokens: int) -> Sequence[TouchSpan]:
        """Notes where a finishing request's first ``tokens`` have checkpoints. Returns the earlier
        one that must age with them."""
        context, layers, request = self._context, self._context.layers, record.request
        if layers.plain:
            return ()
        ends = self._planner.prompt_ends(record) if layers.windows else [record.last_state]
        shared = request.shared_prefix_boundary, record.parts_at

        def positions(some: Iterable[int]) -> set[int]:
            hits = (end - end % layers.hit_tokens for end in some)
            return {hit // layers.hash_tokens for hit in hits if hit < tokens + layers.block_tokens}

        spans = partial(
            context.blocks_of(record.progress).checkpoint_spans, context.names.of(request), ends
        )
        prompt = request.num_prompt_tokens // layers.hash_tokens
        own = positions([*ends, tokens] if layers.windows or record.has_output_state else ends)
        return self.turns.finished(request.block_hashes, prompt, own, positions(shared), spans)
