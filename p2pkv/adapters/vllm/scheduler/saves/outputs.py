"""Decides whether a request's generated tokens are saved. Does no I/O.

Many chat templates drop the model's reasoning from the next prompt. All blocks of that output then
get different hashes, and the saved blocks are never read. An output is therefore not saved if the
conversation's previous output was not reused. Where most outputs are reused, that takes two in a
row, since a user message or a sub-agent drops a single one. If the conversation is new to the
engine, its output is saved unless all recently checked outputs (up to ``RECENT``) went unused.

Reuse is detected from block hashes alone, so an engine that has stopped saving outputs still
notices when they are reused.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Sequence

from p2pkv.adapters.cache.bounds import REMEMBERED_MAX

RECENT = 8
"""A new conversation's output is saved if any of this many recent outputs was reused."""
AFTER_UNUSED_MAX = 1024


class OutputHistory:
    def __init__(self) -> None:
        self._outputs: OrderedDict[bytes, bytes] = OrderedDict()
        """Maps the hash of the last prompt-only block to the hash of the first output-only
        block."""
        self._after_unused: deque[bytes] = deque(maxlen=AFTER_UNUSED_MAX)
        """The last hashes of the prompts that have left the previous output out."""
        self._came_back: deque[bool] = deque(maxlen=RECENT)

    def ended(self, hashes: Sequence[bytes], prompt: int, reused: int) -> None:
        """Remembers a finished request's output, so that ``will_return`` can detect its reuse.

        The first ``prompt`` of the ``hashes`` cover the prompt, and the first ``reused`` were cache
        hits. The record is keyed by the prompt's last hash. A fully cached prompt is skipped: many
        conversations may share it, so that hash would not identify this one.
        """
        if reused < prompt < len(hashes) - 1:
            self._outputs[hashes[prompt - 1]] = hashes[prompt + 1]
            if len(self._outputs) > REMEMBERED_MAX:
                self._outputs.popitem(last=False)

    def will_return(self, hashes: Sequence[bytes]) -> bool:
        """Predicts whether the output for the new prompt with these ``hashes`` will be reused."""
        if self._outputs:
            # Skip the last hash. A match there is a repeat of an earlier prompt, not its next turn.
            for at in range(len(hashes) - 2, -1, -1):
                if hashes[at] in self._outputs:
                    came_back = self._outputs.pop(hashes[at]) in hashes[at + 2 : at + 3]
                    is_usual = 2 * sum(self._came_back) > len(self._came_back)
                    self._came_back.append(came_back)
                    if not came_back:
                        self._after_unused.append(hashes[-1])
                    return came_back or (is_usual and hashes[at] not in self._after_unused)
        return any(self._came_back) or not self._came_back
