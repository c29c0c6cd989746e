"""Connects the leader to its mailbox, and serves the recalls of other engines."""

from __future__ import annotations

from collections.abc import Callable

from p2pkv import clock
from p2pkv.adapters.blocks.recalling import recall_counter
from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.exclusive.mailbox import Mailbox
from p2pkv.adapters.exclusive.recalls import AcceptedRecall, Message, Outcome, Recalls
from p2pkv.adapters.sglang.linker.conversations import Conversations
from p2pkv.adapters.sglang.linker.records import Recalled


class RecallServer:
    """``is_paused`` and ``wake`` are called on the mailbox's thread. The latter ends the sleep of
    an idle scheduler."""

    def __init__(
        self,
        cache: Cache,
        engine: int,
        tally: Tally,
        is_paused: Callable[[], bool],
        wake: Callable[[], None],
    ) -> None:
        self._is_paused, self._wake = is_paused, wake
        self.recalls = Recalls(engine, self._post, recall_counter(cache, tally))
        self.mailbox = Mailbox(cache, engine, self._received, self.recalls.undelivered)
        self._begun: dict[int, AcceptedRecall] = {}
        self._count = 0

    def _post(self, engine: int, message: Message) -> None:
        self.mailbox.post(engine, message)

    def _received(self, message: Message) -> None:
        refusal = Outcome.REFUSED if self._is_paused() else None
        if self.recalls.received(message, refusal, clock.monotonic()):
            self._wake()

    def take_due(
        self, conversations: Conversations, digest: str, page_tokens: int, now: int
    ) -> list[Recalled]:
        """Answers the new recalls that cannot be served, and returns the others."""
        due = []
        for accepted in self.recalls.accepted[:]:
            if accepted in self._begun.values():
                continue
            recall = accepted.recall
            held = conversations.holding(recall.names, max(0, recall.start) // page_tokens)
            if recall.digest != digest or held is None:
                self.recalls.answer(accepted, Outcome.NOT_HELD)
            elif now >= accepted.deadline:
                self.recalls.answer(accepted, Outcome.TIMED_OUT)
            else:
                self._count += 1
                self._begun[self._count] = accepted
                self.recalls.announce(accepted, held[1] * page_tokens)
                due.append(Recalled(held[0].node, held[1], self._count))
        return due

    def answer(self, number: int, outcome: Outcome) -> None:
        if accepted := self._begun.pop(number, None):
            self.recalls.answer(accepted, outcome)
