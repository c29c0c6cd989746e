"""Times the engine's prefills, each from its first step to its first token. Pure.

Steps overlap, so their own times would make the engine seem faster than it is.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from p2pkv.adapters.cache.pace import Pace
from p2pkv.adapters.vllm.scheduler.tracking import Tracked, VllmRequest
from p2pkv.clock import SECOND_NS

SAMPLES_MAX = 64


@dataclass(slots=True)
class Prefill:
    request: VllmRequest
    length: int
    """The request's tokens when the prefill began. One more shows that it has ended."""
    tokens: int
    """So many of them are computed."""
    since: int
    own_ns: float = 0.0
    """Its part of the time so far, which prefills that run together divide by their tokens."""


class PrefillTimes:
    """Tells ``pace`` how long a request waits for its prefill, and estimates what a token costs the
    engine."""

    def __init__(self, pace: Pace, block_tokens: int) -> None:
        self._pace = pace
        self._block = block_tokens
        self._running: dict[str, Prefill] = {}
        self._samples: deque[tuple[int, float]] = deque(maxlen=SAMPLES_MAX)
        self._last = 0

    @property
    def token_s(self) -> float | None:
        """Returns the engine's time for a token of the last prefills, or None if there was none."""
        tokens = sum(tokens for tokens, _ in self._samples)
        return sum(ns for _, ns in self._samples) / SECOND_NS / tokens if tokens else None

    def step(self, scheduled: Iterable[str], alive: Mapping[str, Tracked], now: int) -> None:
        """Notes the requests that the next step computes. ``alive`` has those that go on."""
        tokens = sum(prefill.tokens for prefill in self._running.values())
        for name, prefill in list(self._running.items()):
            prefill.own_ns += (now - self._last) * prefill.tokens / tokens
            has_ended = prefill.request.num_tokens > prefill.length
            if has_ended:
                self._pace.computed(prefill.tokens / self._block, (now - prefill.since) / SECOND_NS)
                self._samples.append((prefill.tokens, prefill.own_ns))
            if has_ended or name not in alive or not alive[name].is_allocated:
                del self._running[name]
        self._last = now
        for name in alive.keys() & scheduled:
            request = alive[name].request
            left = request.num_tokens - request.num_computed_tokens
            if left > self._block and name not in self._running:
                self._running[name] = Prefill(request, request.num_tokens, left, now)

    def forget_running(self) -> None:
        """Forgets the prefills under way, whose times would include a pause."""
        self._running.clear()
