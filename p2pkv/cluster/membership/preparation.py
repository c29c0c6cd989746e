"""A primary's record of how far a follower has prepared its disk for a handover. Does no I/O.

``store/succession.py`` describes the two steps, and implements the follower's side.

Clients wait during the second step. If it is slow, the follower's drive may hang, so the primary
serves again and repeats the first step. The response to that shows that the drive is only slow. The
next pause then lasts as long as the drive needs, since under steady deletes no shorter one would
ever succeed.
"""

from __future__ import annotations

from p2pkv.clock import SECOND_NS
from p2pkv.protocol.replica_messages import Handover

SYNCS_MAX_NS = 60 * SECOND_NS
"""The second step waits for at most two syncs, and a disk turns off if one takes half as long."""


class Preparation:
    def __init__(self) -> None:
        self._done: Handover | None = None
        """The last request that the follower has acknowledged."""
        self._asked_ns = 0
        """When it was first sent the request that it has not acknowledged yet, or 0."""
        self._has_timed_out = False

    def covers(self, last: int | None) -> bool:
        """Returns True if the follower has acknowledged the request with this ``last``."""
        return self._done is not None and last in (None, self._done.last)

    def note_request(self, now: int) -> None:
        self._asked_ns = self._asked_ns or now

    def take_ack(self, request: Handover) -> bool:
        """Returns False for an acknowledgement that says nothing new."""
        if self.covers(request.last):
            return False
        self._done, self._asked_ns = request, 0
        return True

    def is_slow(self, now: int, slow_ns: int) -> bool:
        return now - self._asked_ns > slow_ns

    def time_out(self, now: int, slow_ns: int) -> bool:
        """Returns True, and goes back to the first step, if clients have waited long enough."""
        if not self.is_slow(now, SYNCS_MAX_NS if self._has_timed_out else slow_ns):
            return False
        self._done, self._has_timed_out = None, True
        return True
