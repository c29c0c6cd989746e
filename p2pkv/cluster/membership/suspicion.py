"""Suspicion timeouts, and the local health score that scales a node's probe timeouts. Does no I/O.

Both come from Lifeguard (Dadgar, Phillips, Currey: "Lifeguard: Local Health Awareness for More
Accurate Failure Detection", 2018), which keeps a slow SWIM node from falsely accusing healthy
members.
"""

from __future__ import annotations

from math import ceil, log, log10

from p2pkv.types import NodeId

CONFIRMATIONS = 2
"""The number of further accusers at which a suspicion reaches its shortest duration."""


def retransmits(multiplier: int, members: int) -> int:
    """Returns how often one node passes a rumor on, which grows with the log of its peers."""
    return multiplier * ceil(log10(members + 1))


def shortest_ns(multiplier: int, members: int, probe_interval_ns: int) -> int:
    """Returns the shortest duration of a suspicion, which grows with the log of the members."""
    return round(multiplier * max(1.0, log10(max(1, members))) * probe_interval_ns)


class Suspicion:
    """The suspicion timeout of one member, which shrinks logarithmically with each new accuser.

    With one accuser it is ``longest_ns``. It reaches ``shortest_ns`` with ``CONFIRMATIONS``
    additional accusers or, in a small cluster, when all other members are accusers.
    """

    __slots__ = (
        "_accusers",
        "_longest_ns",
        "_possible",
        "_shortest_ns",
        "_started_ns",
        "call_ns",
    )

    def __init__(
        self, by: NodeId, now: int, shortest_ns: int, longest_ns: int, members: int
    ) -> None:
        self._accusers = {by}
        self._started_ns = now
        self._shortest_ns = shortest_ns
        self._longest_ns = longest_ns
        self._possible = max(0, min(CONFIRMATIONS, members - 2))
        self.call_ns = now + shortest_ns // 2
        """When this node next notifies the suspect itself of the suspicion."""

    def confirm(self, by: NodeId) -> bool:
        """Adds an accuser. Returns False if it was one already, or if enough are known."""
        if by in self._accusers or len(self._accusers) > self._possible:
            return False
        self._accusers.add(by)
        return True

    def extend(self, by_ns: int) -> None:
        """Adds ``by_ns`` to the suspicion, as this node could not hear a refutation meanwhile."""
        self._started_ns += by_ns
        self.call_ns += by_ns

    @property
    def ends_ns(self) -> int:
        return self._started_ns + self._duration_ns()

    def _duration_ns(self) -> int:
        further = len(self._accusers) - 1
        if further >= self._possible:
            return self._shortest_ns
        shortened = log(further + 1) / log(self._possible + 1)
        return round(self._longest_ns - shortened * (self._longest_ns - self._shortest_ns))


class Awareness:
    """This node's local health, from 0 (healthy) to ``score_max``. It scales timeouts."""

    __slots__ = ("_max", "score")

    def __init__(self, score_max: int) -> None:
        self._max = score_max
        self.score = 0

    def worse(self, by: int = 1) -> None:
        self.score = min(self._max, self.score + by)

    def better(self) -> None:
        self.score = max(0, self.score - 1)

    def scale(self, duration_ns: int) -> int:
        return duration_ns * (self.score + 1)
