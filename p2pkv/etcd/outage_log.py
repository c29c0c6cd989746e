"""What a running node says of etcd's troubles, and for how long they have lasted."""

from __future__ import annotations

import logging
import re

from p2pkv.clock import SECOND_NS, Clock, seconds

log = logging.getLogger("p2pkv.etcd")

TIMEOUT_NS = seconds(2)
"""An outage without a refusal is told after this long: members restart, and elect a leader."""
NEWS_NS = seconds(10)
"""At least so long between two lines."""
REMINDER_NS = seconds(300)
"""Between two lines that give the same reason."""
QUIET_NS = seconds(3)
"""An outage is over when nothing has failed for so long: one kind of call may be served while
another is refused."""
FORGOTTEN_NS = seconds(30)
"""A call that was not tried for so long is not wanted any more."""
_NUMBERS = re.compile(r"\d+")


class Outage:
    """Calls are known by their names. Nothing is logged while ``silent``."""

    def __init__(self, clock: Clock) -> None:
        self.silent = True
        self._clock = clock
        self._failing: dict[str, tuple[int, int]] = {}
        """By call: since when it fails, and when it did so last."""
        self._failed_ns = 0
        self._began_ns: int | None = None
        """When the outage began that was told of."""
        self._told: dict[str, int] = {}
        """When each reason of it was given last."""
        self._told_ns: int | None = None

    def failed(self, call: str, reason: str, refused: bool) -> float:
        """An attempt brought nothing; returns for how many seconds no attempt of this call has."""
        now = self._failed_ns = self._clock()
        since_ns, last_ns = self._failing.get(call, (now, now))
        if now - last_ns > FORGOTTEN_NS:
            since_ns = now
        self._failing[call] = since_ns, now
        if not self.silent and (refused or now - since_ns >= TIMEOUT_NS):
            self._tell(reason, since_ns, now)
        return (now - since_ns) / SECOND_NS

    def _tell(self, reason: str, since_ns: int, now: int) -> None:
        """Messages that differ in numbers alone are one."""
        known = self._told.get(_NUMBERS.sub("", reason))
        if known is not None and now - known < REMINDER_NS:
            return
        if self._told_ns is not None and now - self._told_ns < NEWS_NS:
            return
        self._told[_NUMBERS.sub("", reason)] = self._told_ns = now
        if self._began_ns is None:
            self._began_ns = since_ns
        log.warning(
            "etcd does not serve this node, which goes on with what it has and tries again: %s",
            reason,
        )

    def answered(self, call: str) -> None:
        """A call was served."""
        self._failing.pop(call, None)
        now = self._clock()
        if self._began_ns is None or now - self._failed_ns < QUIET_NS:
            return
        if any(now - last_ns < FORGOTTEN_NS for _, last_ns in self._failing.values()):
            return
        log.warning("etcd serves this node again, after %d s", (now - self._began_ns) // SECOND_NS)
        self._began_ns = None
        self._told.clear()
