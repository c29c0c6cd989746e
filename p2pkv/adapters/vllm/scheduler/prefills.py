"""Times the engine's prefills, each from its first step to its first token. Does no I/O.

The cost model in ``adapters/cache/cost_model.py`` uses these times to decide whether loading a hit
is faster than recomputing it. vLLM's steps overlap, so timing single steps would make the engine
seem faster than it is.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from p2pkv.adapters.cache.cost_model import MUCH_LONGER, CostModel
from p2pkv.adapters.vllm.scheduler.tracking import VllmRequest
from p2pkv.clock import SECOND_NS

LONG_TOKENS = 2048
"""In a prefill of this length, the per-step overhead is negligible."""


@dataclass(slots=True)
class Prefill:
    request: VllmRequest
    length: int
    """The request's token count when the prefill began. A further token marks its completion."""
    tokens: int
    """The number of tokens that the prefill computes."""
    preemptions: int
    """How often the request had been preempted then."""
    step_tokens: int
    """Its latest step computes this many tokens."""
    own_ns: float = 0.0
    """Its share of the elapsed time. Concurrent prefills split the time by their
    ``step_tokens``."""


class PrefillTimes:
    """Reports the engine's prefill times to ``pace``."""

    def __init__(self, pace: CostModel, block_tokens: int) -> None:
        self._cost_model = pace
        self._block = block_tokens
        self._running: dict[str, Prefill] = {}
        self._last = 0

    def token_s(self, hit_tokens: int) -> float | None:
        """Returns the estimated prefill seconds per token for a hit of ``hit_tokens``, or None if
        the measured prefills are too few or too short to be representative."""
        cost_model, min_tokens = self._cost_model, min(LONG_TOKENS, hit_tokens / MUCH_LONGER)
        if cost_model.longest_prefill * self._block < min_tokens:
            return None
        return (block_s := cost_model.warm_block_s) and block_s / self._block

    @property
    def any_token_s(self) -> float:
        """Works like ``token_s``, but accepts any prefill, and is 0 before the first."""
        return (self._cost_model.block_s or 0) / self._block

    def step(
        self, scheduled: Mapping[str, int], alive: Callable[[str], VllmRequest | None], now: int
    ) -> None:
        """Updates the prefill timers before a step that computes the ``scheduled`` tokens of each
        request. ``alive`` returns a request unless it has finished."""
        total = sum(prefill.step_tokens for prefill in self._running.values())
        for name, prefill in list(self._running.items()):
            prefill.own_ns += (now - self._last) * prefill.step_tokens / total
            if prefill.request.num_tokens > prefill.length:
                self._cost_model.computed(prefill.tokens / self._block, prefill.own_ns / SECOND_NS)
            elif alive(name) and prefill.request.num_preemptions == prefill.preemptions:
                continue
            del self._running[name]
        self._last = now
        for name, tokens in scheduled.items():
            if tokens > 1 and (request := alive(name)):
                self._schedule(request, tokens)

    def _schedule(self, request: VllmRequest, tokens: int) -> None:
        name, left = request.request_id, request.num_tokens - request.num_computed_tokens
        if name in self._running:
            self._running[name].step_tokens = tokens
        elif left > self._block:
            length, preemptions = request.num_tokens, request.num_preemptions
            self._running[name] = Prefill(request, length, left, preemptions, tokens)

    def forget_running(self) -> None:
        """Forgets the running prefills, whose times would include a pause."""
        self._running.clear()
