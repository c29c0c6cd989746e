"""Exchanges the heartbeats that report when nodes were last in contact with etcd.

``cluster/membership/fencing.py`` uses them to decide whether a node without etcd may keep serving,
and when other nodes may reset its buckets (recreate them empty).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from p2pkv import clock
from p2pkv.cluster.membership.failure_detector import FailureDetector
from p2pkv.cluster.membership.fencing import HEARTBEAT, Fencing, decode, encode
from p2pkv.cluster.membership.timer_coalescing import TimerCoalescer
from p2pkv.transport.datagrams import GossipSocket
from p2pkv.types import Member, Revision


class Heartbeats:
    """Sends and receives heartbeats on behalf of ``Fencing``. Delivery is not guaranteed.

    ``contact_ns`` returns when this node was last in contact with etcd. ``is_newest`` returns True
    if etcd knows a member as the current boot of its node.
    """

    def __init__(
        self,
        contact_ns: Callable[[], int],
        fencing: Fencing,
        detector: FailureDetector,
        gossip: GossipSocket,
        every_s: float,
        is_newest: Callable[[Member], bool],
    ) -> None:
        self.sent_total = 0
        self._contact_ns = contact_ns
        self._fencing = fencing
        self._detector = detector
        self._gossip = gossip
        self._every_s = every_s
        self._is_newest = is_newest

    async def run(self, timer_coalescer: TimerCoalescer, at_rest_s: float) -> None:
        """Polls the other nodes about their etcd contacts whenever needed, until cancelled.

        An idle node checks every ``at_rest_s`` whether it has to poll.
        """
        pause = (
            timer_coalescer.stretched(at_rest_s / self._every_s)
            if timer_coalescer.beat_s <= at_rest_s
            else asyncio.sleep
        )
        was_vouched = False
        while True:
            for entry in self._detector.entries():
                self._fencing.note_revision(entry.member, Revision(entry.digest.revision))
            now = clock.monotonic()
            due = self._fencing.beat(now, self._contact_ns())
            is_vouched = self._fencing.is_well_vouched(now)
            # During a long etcd outage, let the other periodic tasks stay at their idle rate while
            # a majority vouches. Wake them when the outage is over or the vouching grows old.
            if (due or was_vouched) and not is_vouched:
                timer_coalescer.wake()
            was_vouched = is_vouched
            self.sent_total += bool(due)
            for member, heartbeat in due.items():
                self._gossip.send(member, HEARTBEAT, encode(heartbeat))
            await (asyncio.sleep if due else pause)(self._every_s)

    def take(self, frame: bytes) -> None:
        """Handles another node's heartbeat. Raises ProtocolError if it is malformed."""
        heartbeat, now = decode(frame), clock.monotonic()
        if self._is_newest(heartbeat.sender) and self._fencing.heard(heartbeat, now):
            response = self._fencing.answer(heartbeat, now, self._contact_ns())
            if response is not None:
                self.sent_total += 1
                self._gossip.send(heartbeat.sender, HEARTBEAT, encode(response))
