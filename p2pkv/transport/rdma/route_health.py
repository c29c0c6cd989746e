"""Schedules health probes of an RDMA connection, and decides which changes to report.

Does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from p2pkv.clock import SECOND_NS

ANSWER_NS: Final = 5 * SECOND_NS
"""A probe without a response after this long counts as a fallback to TCP, but stays in flight."""
PAUSE_FIRST_NS: Final = SECOND_NS // 2
PAUSE_MAX_NS: Final = 30 * SECOND_NS
STEADY_NS: Final = 60 * SECOND_NS
"""A route that was up for this long is probed immediately after its next failure."""


class RouteHealth:
    """The health and probe backoff of one RDMA route. ``chance`` returns a random number from 0 to
    1, for jitter.

    The delay before the next probe doubles with each failure, and a successful probe does not reset
    it. So a network on which probes succeed but transfers fail is rarely retried, and delays few
    calls.
    """

    def __init__(self, chance: Callable[[], float]) -> None:
        self.has_link = self.is_up = False
        self.why = ""
        """Why transfers have fallen back to TCP, or "" if no fallback is currently reported."""
        self.fallbacks = 0
        self._chance = chance
        self._since_ns = self._due_ns = self._pause_ns = 0

    def is_due(self, now: int) -> bool:
        return not self.has_link and now >= self._due_ns

    def is_young(self, now: int) -> bool:
        """Returns True if a probe has been in flight for less than ANSWER_NS."""
        return self.has_link and not self.is_up and now - self._since_ns < ANSWER_NS

    def probed(self, now: int) -> None:
        self.has_link, self._since_ns = True, now

    def unanswered(self, now: int) -> bool:
        """Notes that the probe is still in flight. Returns True if that should be reported."""
        return not self.is_young(now) and self._falls_back("the node does not respond over RDMA")

    def came_up(self, now: int) -> bool:
        """Notes that the probe has succeeded. Returns True if that ends a reported fallback."""
        why, self.why = self.why, ""
        self.is_up, self._since_ns = True, now
        return bool(why)

    def closed(self) -> None:
        """Notes that the connection was closed on purpose, so that the next probe is due now."""
        self.has_link = self.is_up = False
        self._due_ns = 0

    def failed(self, why: str, now: int, for_long: bool = False) -> bool:
        """Records a lost or failed RDMA connection, and schedules the next probe. Returns True if
        this starts a new fallback to TCP, which the caller should log."""
        if self.is_up and now - self._since_ns >= STEADY_NS:
            self._pause_ns = 0
        pause_ns = PAUSE_MAX_NS if for_long else self._pause_ns
        self._due_ns = now + int(pause_ns * (0.5 + self._chance() / 2))
        self._pause_ns = min(max(2 * pause_ns, PAUSE_FIRST_NS), PAUSE_MAX_NS)
        self.has_link = self.is_up = False
        return self._falls_back(why)

    def _falls_back(self, why: str) -> bool:
        is_news, self.why = not self.why, why
        self.fallbacks += is_news
        return is_news
