"""Gossip dissemination: queues rumors, and drops each after a few retransmissions. Does no I/O.

A *rumor* is an update of one node's status, which is piggybacked on SWIM's packets.
"""

from __future__ import annotations

from p2pkv.cluster.membership.messages import Rumor
from p2pkv.types import NodeId


class Rumors:
    """The retransmission queue: the newest rumor about each node, and how often it was sent.

    At most one rumor per node of the cluster is kept, so the queue needs no bound of its own.
    """

    __slots__ = ("_queued",)

    def __init__(self) -> None:
        self._queued: dict[NodeId, tuple[Rumor, int]] = {}

    def __len__(self) -> int:
        return len(self._queued)

    def put(self, rumor: Rumor) -> None:
        """Queues a rumor, in place of any earlier one about the same node."""
        self._queued[rumor.member.node] = (rumor, 0)

    def drop(self, node: NodeId) -> None:
        self._queued.pop(node, None)

    def take(self, count: int, times_max: int) -> list[Rumor]:
        """Returns at most ``count`` rumors, least often sent first, and counts each as sent.

        A rumor is dropped once it was sent ``times_max`` times.
        """
        if not self._queued:
            return []
        chosen = sorted(self._queued.values(), key=lambda queued: queued[1])[:count]
        for rumor, times in chosen:
            if times + 1 < times_max:
                self._queued[rumor.member.node] = (rumor, times + 1)
            else:
                del self._queued[rumor.member.node]
        return [rumor for rumor, _ in chosen]
