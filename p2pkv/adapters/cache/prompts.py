"""Reports where each request's prompt tokens came from, to a node and in the log."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Mapping

from p2pkv.adapters import logs
from p2pkv.adapters.cache.hit_counts import REPORT_NS
from p2pkv.adapters.cache.usage import Reporter
from p2pkv.protocol.prompt_tokens import (
    BY_REASON,
    BY_SOURCE,
    ID_CHARACTERS_MAX,
    MissReason,
    TokenSource,
)
from p2pkv.protocol.wire import RequestUsage
from p2pkv.server.monitoring.formatting import printable
from p2pkv.server.monitoring.shares import PromptTokens

log = logs.logger(__name__)


class PromptCounter:
    """Use it from one thread."""

    def __init__(self, usage: Reporter) -> None:
        self._usage = usage
        self.totals = Counter[str]()
        self._log_at = 0

    def count(
        self,
        request: str,
        cached: Mapping[TokenSource, int],
        computed: Mapping[MissReason, int],
        now: int,
        seconds: tuple[float, float, float] = (0, 0, 0),
    ) -> None:
        """Counts a request that begins to run. ``seconds`` has its lookup, recalls and load."""
        tokens = {**cached, TokenSource.COMPUTED: sum(computed.values())}
        counts = {BY_SOURCE[source]: n for source, n in tokens.items()}
        counts.update({BY_REASON[reason]: n for reason, n in computed.items()})
        self.totals.update(counts)
        name = printable(request)[:ID_CHARACTERS_MAX]
        by_source = {source.value: n for source, n in tokens.items() if n}
        by_reason = {reason.value: n for reason, n in computed.items() if n}
        self._usage.add_counts(
            counts, RequestUsage(name, time.time(), by_source, by_reason, *seconds)
        )
        if now >= self._log_at:
            self._log_at, totals = now + REPORT_NS, PromptTokens.of([self.totals])
            log.info("prompt tokens since the start: %s (%s)", totals, totals.reasons_in_words())
