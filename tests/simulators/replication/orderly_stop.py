"""Models a node's graceful stop for a restart, following ``server/lifecycle/restarting.py``."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from simulators.replication import plan as measures

if TYPE_CHECKING:
    from simulators.replication.node import Life


class OrderlyStop:
    """Stops ``life``, and boots its node again ``away_ns`` later.

    The node announces that the cluster should wait ``timeout_ns`` for it. It keeps running instead
    if ``may_stop`` returns False when it is about to exit.
    """

    def __init__(
        self, life: Life, away_ns: float, timeout_ns: int, may_stop: Callable[[], bool]
    ) -> None:
        self.life = life
        self.done = False
        self._downtime_ns = away_ns
        self._timeout_ns = timeout_ns
        self._may_stop = may_stop

    def prepare(self) -> None:
        """Announces the restart, hands the buckets over, and then stops, as on SIGTERM."""
        life = self.life
        life.world.note(life.me, "prepares a restart")
        end = life.world.now + measures.HAND_OVER_NS
        life.ask_etcd(self._announce, lambda _: self._hand_over(end), lambda _: self.finish())

    def _announce(self) -> None:
        self.life.etcd.announce_restart(self.life.me, self._timeout_ns)

    def _hand_over(self, end: int) -> None:
        life, replicas = self.life, self.life.replicas
        if life.world.now < end and (replicas.await_learners or replicas.are_needed):
            life.world.after(measures.TICK_NS, life.node.do, life, self._hand_over, end)
        else:
            self.finish()

    def finish(self) -> None:
        """Stops without a handover, as on SIGINT. Announces the restart if etcd is reachable."""
        life, node, etcd = self.life, self.life.node, self.life.etcd
        done, self.done = self.done, True
        if done or life.over or not self._may_stop():
            return
        life.replicas.close(life.now)
        life.flush()
        if life.over:
            return
        if etcd.reached_by(node.number):
            self._announce()
            etcd.deregister(life.me)
        node.stop()
        life.world.after(self._downtime_ns, node.boot)
