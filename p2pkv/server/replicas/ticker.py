"""Runs the periodic timer of replication and link monitoring, and decides when it may slow down."""

from __future__ import annotations

from typing import Protocol

from p2pkv.clock import seconds
from p2pkv.cluster.links.partitions import Verdicts
from p2pkv.cluster.membership.timer_coalescing import Timer, TimerCoalescer
from p2pkv.protocol.replica_messages import ControlMessage
from p2pkv.server.replicas.local_replicas import Replicas
from p2pkv.types import Member

ALONE_STRETCH = 50
"""A resting node that shares no bucket has no lease to renew, so its ticks slow by this factor."""


class LinkMonitorDriver(Protocol):
    """Drives a ``LinkMonitor``."""

    @property
    def calm(self) -> bool: ...

    def tick(self, now: int, late: set[Member] | None) -> Verdicts: ...


class Ticker:
    """Runs the ticks. Its only clock is ``timer_coalescer``, so the simulator can run it too."""

    def __init__(
        self,
        replicas: Replicas,
        prober: LinkMonitorDriver,
        timer_coalescer: TimerCoalescer,
        beacon_s: float,
    ) -> None:
        self._replicas = replicas
        self._prober = prober
        self._timer_coalescer = timer_coalescer
        self._leeway_s = beacon_s / 2
        self._beats = 0
        self._watchdog: Timer | None = None
        """A timer that restores the normal tick rate unless all beacons get timely responses."""

    @property
    def stretch(self) -> int:
        """Returns the factor by which an idle node stretches the pause between two ticks."""
        return 1 if self._replicas.partners else ALONE_STRETCH

    @property
    def may_nap(self) -> bool:
        """True if a node that is not idle may tick less often, until ``TimerCoalescer.wake``.

        The node then shares no bucket, so it has no lease to renew and no write to send again.
        A tick that finds anything amiss calls ``wake``, which restores the full pace.
        """
        return self._timer_coalescer.undisturbed and not (
            self._timer_coalescer.idle or self._replicas.partners
        )

    def tick(self, now: int, etcd_responds: bool) -> bool:
        """Ticks the link monitor and the replicas. Returns True if a partner may be down."""
        replicas, timer_coalescer = self._replicas, self._timer_coalescer
        idle = timer_coalescer.idle
        late = (
            replicas.late(now, seconds(timer_coalescer.beat_s + self._leeway_s)) if idle else None
        )
        if idle and self._beats != timer_coalescer.beats:
            self._beats = timer_coalescer.beats
            replicas.renew_leases()
        replicas.tick(now, etcd_responds, self._prober.tick(now, late), idle)
        if late or not (replicas.calm and self._prober.calm):
            timer_coalescer.wake()
        elif timer_coalescer.resting and replicas.unanswered:
            self._watchdog = timer_coalescer.timers.call_later(self._leeway_s, timer_coalescer.wake)
        return bool(late) or not idle

    def take_control_message(self, control_message: ControlMessage, now: int) -> bool:
        """Handles a control message.

        Returns True if the node is idle, and the message granted the last outstanding read lease.
        """
        self._replicas.take_control_message(control_message, now)
        if not self._timer_coalescer.idle:
            return False
        if control_message.beacon:
            self._timer_coalescer.join_in()
        renewed = control_message.grant is not None and not self._replicas.unanswered
        if renewed and self._watchdog:
            self._watchdog.cancel()
        return renewed
