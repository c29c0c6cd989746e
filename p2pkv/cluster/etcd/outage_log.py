"""Logs the outages of etcd that a running node sees, and how long they last."""

from __future__ import annotations

import logging
import re

from p2pkv.clock import SECOND_NS, Clock, seconds

log = logging.getLogger("p2pkv.etcd")

TIMEOUT_NS = seconds(2)
"""An outage without a rejection is logged only after this long, since members restart and elect
leaders in normal operation."""
NEWS_NS = seconds(10)
"""The shortest time between two lines of the log."""
REMINDER_NS = seconds(300)
"""The shortest time between two lines that give the same reason."""
QUIET_NS = seconds(3)
"""An outage is over once nothing has failed for this long. One success is not enough, because one
kind of call may be served while another is rejected."""
FORGOTTEN_NS = seconds(30)
"""A failing call that has not been retried for this long counts as abandoned."""
_NUMBERS = re.compile(r"\d+")


class Outage:
    """Tracks failing calls by name, and logs outages. Nothing is logged while ``silent`` is set."""

    def __init__(self, clock: Clock) -> None:
        self.silent = True
        self._clock = clock
        self._failing: dict[str, tuple[int, int]] = {}
        """For each failing call: when it first failed, and when it last failed."""
        self._failed_ns = 0
        self._began_ns: int | None = None
        """When the outage that has been logged began, or None if there is none."""
        self._logged: dict[str, int] = {}
        """When each reason for this outage was last logged."""
        self._logged_ns: int | None = None

    def failed(self, call: str, reason: str, refused: bool) -> float:
        """Records a failed attempt. Returns for how many seconds this call has been failing."""
        now = self._failed_ns = self._clock()
        since_ns, last_ns = self._failing.get(call, (now, now))
        if now - last_ns > FORGOTTEN_NS:
            since_ns = now
        self._failing[call] = since_ns, now
        if not self.silent and (refused or now - since_ns >= TIMEOUT_NS):
            self._log(reason, since_ns, now)
        return (now - since_ns) / SECOND_NS

    def _log(self, reason: str, since_ns: int, now: int) -> None:
        """Logs the reason, rate-limited. Reasons that differ only in numbers count as equal."""
        known = self._logged.get(_NUMBERS.sub("", reason))
        if known is not None and now - known < REMINDER_NS:
            return
        if self._logged_ns is not None and now - self._logged_ns < NEWS_NS:
            return
        self._logged[_NUMBERS.sub("", reason)] = self._logged_ns = now
        if self._began_ns is None:
            self._began_ns = since_ns
        log.warning(
            "etcd is unavailable to this node; retrying. Meanwhile the node may become fenced, and "
            "should not be restarted: %s",
            reason,
        )

    def answered(self, call: str) -> None:
        """Records that a call succeeded, and logs the end of the outage if nothing else fails."""
        self._failing.pop(call, None)
        now = self._clock()
        if self._began_ns is None or now - self._failed_ns < QUIET_NS:
            return
        if any(now - last_ns < FORGOTTEN_NS for _, last_ns in self._failing.values()):
            return
        log.warning("etcd is available again after %d s", (now - self._began_ns) // SECOND_NS)
        self._began_ns = None
        self._logged.clear()
