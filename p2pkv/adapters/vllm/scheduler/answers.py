"""Decides whether the blocks of an answer are worth saving. Pure.

Many chat templates drop a model's thinking from the next prompt. All blocks of that answer then
have other names, and nobody ever asks for the saved ones. So an answer is not saved if the previous
one of its conversation did not come back. A conversation that the engine has not seen before goes
by the recent ones of others.

This needs only the blocks' hashes, so an engine that saves no answer still sees them come back.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Sequence

from p2pkv.adapters.cache.bounds import REMEMBERED_MAX

RECENT = 8
"""The answers of unknown conversations are saved if any of so many recent ones came back."""


class AnswerHistory:
    def __init__(self) -> None:
        self._answers: OrderedDict[bytes, bytes] = OrderedDict()
        """The first hash that is all answer, by the last hash that is all prompt."""
        self._came_back: deque[bool] = deque(maxlen=RECENT)

    def ended(self, hashes: Sequence[bytes], prompt: int, reused: int) -> None:
        """Notes a turn whose prompt has so many hashes, of which it has ``reused`` some.

        A prompt without a block of its own ends where many conversations part, and tells nothing.
        """
        if reused < prompt < len(hashes) - 1:
            self._answers[hashes[prompt - 1]] = hashes[prompt + 1]
            if len(self._answers) > REMEMBERED_MAX:
                self._answers.popitem(last=False)

    def will_return(self, hashes: Sequence[bytes]) -> bool:
        """Takes the hashes of a new prompt. Returns True if its answer is expected to come back."""
        if self._answers:
            # A prompt that is merely asked again ends within a block of the earlier one.
            for at in range(len(hashes) - 2, -1, -1):
                if hashes[at] in self._answers:
                    came_back = self._answers.pop(hashes[at]) in hashes[at + 2 : at + 3]
                    self._came_back.append(came_back)
                    return came_back
        return any(self._came_back) or not self._came_back
