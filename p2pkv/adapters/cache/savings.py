"""Estimates the prefill time that the store saves, for the log and the engine and cluster metrics.

The estimate is the number of loaded tokens times the engine's recent prefill time per token.
Lookup, recall and load times are reported separately and are not subtracted, since they overlap
with each other and with the engine's steps.

As vLLM's offloading tier, the estimate also includes the time that a prompt waited while other
requests decoded. SGLang, and an engine that has not yet timed the prefill of a similarly long
prompt, report only the loaded tokens. LMCache and the Mooncake shim report nothing.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable

from p2pkv.adapters import logs
from p2pkv.adapters.cache.hit_counts import REPORT_NS
from p2pkv.adapters.cache.usage import Reporter
from p2pkv.server.monitoring.formatting import savings_in_words

log = logs.logger(__name__)

FIGURES = "loaded_tokens", "avoided_microseconds", "overhead_microseconds"


class Savings:
    """Accumulates loaded tokens, saved prefill time, and lookup and load time. Thread-safe."""

    def __init__(self, usage: Reporter) -> None:
        self._usage = usage
        self.listener: Callable[..., None] = lambda **counts: None
        """Called with each increment, as keyword arguments named after vLLM's metrics."""
        self.estimates_time = True
        """Set this to False if the engine's prefill cannot be timed. Only tokens then count."""
        self._lock = threading.Lock()
        self._totals: Counter[str] = Counter()
        self._unvalued = 0
        """Tokens loaded before the prefill speed was known. Their saved time is added later."""
        self._log_at = 0

    def spent(self, seconds: float) -> None:
        """Counts the time of a lookup, a recall or a load."""
        self.listener(overhead_seconds=seconds)
        with self._lock:
            self._add(overhead_microseconds=round(seconds * 1e6))

    def loaded(self, tokens: int, token_s: float | None, now: int) -> None:
        """Counts tokens that were loaded. Computing one takes ``token_s``, if that is known."""
        if not tokens:
            return
        if not self.estimates_time:
            token_s = None
        with self._lock:
            self._unvalued += tokens
            avoided_s = self._unvalued * (token_s or 0.0)
            if token_s:
                self._unvalued = 0
            self._add(loaded_tokens=tokens, avoided_microseconds=round(avoided_s * 1e6))
            self.listener(loaded_tokens=tokens, avoided_seconds=avoided_s)
            if now < self._log_at:
                return
            self._log_at, text = now + REPORT_NS, savings_in_words(self._totals)
        log.info("since the start, %s", text)

    def _add(self, **counts: int) -> None:
        self._totals.update(counts)
        self._usage.add_counts(counts)

    def figures(self) -> dict[str, int]:
        """Returns the totals by the names of their metrics."""
        with self._lock:
            return {f"{name}_total": self._totals[name] for name in FIGURES}
