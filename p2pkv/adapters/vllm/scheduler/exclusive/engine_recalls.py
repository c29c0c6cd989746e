"""Connects a vLLM engine to its mailbox, and wakes it for the recalls that it can serve."""

from __future__ import annotations

from collections.abc import Mapping

from p2pkv import clock
from p2pkv.adapters.blocks.recalling import recall_counter
from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.exclusive.mailbox import Mailbox
from p2pkv.adapters.exclusive.policy import Policy
from p2pkv.adapters.exclusive.recalls import Message, Outcome, Recalls
from p2pkv.adapters.vllm.identity.engine import EngineIdentity
from p2pkv.adapters.vllm.internals import EngineCoreAccess
from p2pkv.adapters.vllm.scheduler.exclusive.queued_work import QueuedWork


class EngineRecalls:
    def __init__(
        self,
        cache: Cache,
        engine: int,
        core: EngineCoreAccess,
        identity: EngineIdentity,
        policy: Policy,
        tally: Tally,
    ) -> None:
        self._core, self._identity, self._policy = core, identity, policy
        self._queued_work = QueuedWork()
        self.recalls = Recalls(engine, self._post, recall_counter(cache, tally))
        self.mailbox = Mailbox(cache, engine, self._received, self.recalls.undelivered)

    def _post(self, engine: int, message: Message) -> None:
        self.mailbox.post(engine, message)

    def planned(self, scheduled: Mapping[str, int], token_s: float, now: int) -> None:
        """Notes that a step is sent to the workers. Prefills usually take ``token_s`` per token."""
        unreturned = self._core.unreturned_steps
        self._queued_work.planned(scheduled, unreturned, token_s * clock.SECOND_NS, now)

    @property
    def are_due(self) -> bool:
        """Returns True if the engine has recalls to serve, and may run a step for them."""
        return bool(self.recalls.accepted) and not self._is_unsafe

    @property
    def _is_unsafe(self) -> bool:
        """A sleep or a call to the workers may have changed the memory of the KV cache."""
        identity = self._identity
        return self._core.paused or identity.was_updated or identity.may_be_updated

    def _received(self, message: Message) -> None:
        """Runs on the mailbox's thread, so that an engine which runs no steps still answers."""
        refusal = None if self._policy.may_become_exclusive else Outcome.NOT_HELD
        refusal = refusal or (Outcome.REFUSED if self._is_unsafe else None)
        now = clock.monotonic()
        delay_ns = 0 if self._core.idle else self._queued_work.left_ns(now)
        if self.recalls.received(message, refusal, now, delay_ns):
            self._core.wake()
