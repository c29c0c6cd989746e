"""Circuit breakers: a peer that has failed several times is not asked for a while. Pure.

The pattern is Michael Nygard's ("Release It!", 2007). A call of an engine is never the one that
finds out whether a peer is back: probes are made beside the calls, and until one has succeeded
every call is answered at once.

::

    CLOSED --- failures_max failures in a row ---> OPEN --- its time is over ---> PROBING
       ^                                            ^                                |
       |                                            +----- the probe failed ---------+
       +--------------------------- it succeeded ------------------------------------+
"""

from __future__ import annotations

import enum
from collections.abc import Hashable, Iterable
from random import Random
from typing import Generic, NamedTuple, TypeVar

from p2pkv.clock import SECOND_NS

P = TypeVar("P", bound=Hashable)

SHIFT_MAX = 16


class BreakerState(enum.Enum):
    CLOSED = enum.auto()
    OPEN = enum.auto()
    PROBING = enum.auto()


class BreakerPolicy(NamedTuple):
    """When breakers open, and for how long."""

    failures_max: int = 2
    """This many failures in a row open a breaker."""
    open_first_ns: int = SECOND_NS // 2
    """The time until the first probe. It doubles after each probe that fails."""
    open_last_ns: int = 10 * SECOND_NS
    probe_ns: int = SECOND_NS
    """A probe that has not ended after this time has failed."""


class Breaker:
    """The circuit breaker of one peer. ``now`` is in monotonic nanoseconds."""

    __slots__ = ("failures", "policy", "reason", "rounds", "since", "state", "until")

    def __init__(self, policy: BreakerPolicy) -> None:
        self.policy = policy
        self.state = BreakerState.CLOSED
        self.failures = 0
        self.rounds = 0
        """The number of probes that have failed since the breaker opened."""
        self.since = 0
        """The time at which the breaker opened."""
        self.until = 0
        """While open, the time of the next probe. While probing, that probe's deadline."""
        self.reason = ""

    def failed(self, reason: str, now: int, random: Random) -> bool:
        """Records a failed call, and returns True if that has opened the breaker.

        An open breaker ignores failures, since those calls were under way before it opened.
        """
        if self.state is not BreakerState.CLOSED:
            return False
        self.failures += 1
        self.reason = reason
        if self.failures < self.policy.failures_max:
            return False
        self.since = now
        self._open(now, random)
        return True

    def probe(self, now: int) -> bool:
        """Returns True if a probe is due. The caller must then report its outcome."""
        if self.state is BreakerState.CLOSED or now < self.until:
            return False
        self.state, self.until = BreakerState.PROBING, now + self.policy.probe_ns
        return True

    def probe_failed(self, reason: str, now: int, random: Random) -> None:
        self.rounds += 1
        self.reason = reason
        self._open(now, random)

    def _open(self, now: int, random: Random) -> None:
        policy = self.policy
        wait = min(policy.open_last_ns, policy.open_first_ns << min(self.rounds, SHIFT_MAX))
        self.state, self.until = BreakerState.OPEN, now + random.randint(wait // 2, wait)


class PeerTrouble(NamedTuple):
    """What is known of a peer that is not asked."""

    reason: str
    since: int
    probes: int


class Breakers(Generic[P]):
    """The breakers of the peers that have failed lately. Healthy peers have none.

    At most ``peers_max`` are kept. A further peer takes the place of the oldest, which is then
    asked again.
    """

    def __init__(self, policy: BreakerPolicy, random: Random, peers_max: int = 1024) -> None:
        self._policy = policy
        self._random = random
        self._peers_max = peers_max
        self._breakers: dict[P, Breaker] = {}
        self._keys: dict[P, bytes] = {}
        self.failing = self._breakers.keys()
        """The peers that have failed lately. This view follows all changes."""
        self.opened_total = 0

    def refuses(self, peer: P) -> bool:
        """Returns True if the peer is not to be asked."""
        breaker = self._breakers.get(peer)
        return breaker is not None and breaker.state is not BreakerState.CLOSED

    def trouble(self, peer: P) -> PeerTrouble | None:
        """Returns why the peer is not to be asked, or None if it may be."""
        breaker = self._breakers.get(peer)
        if breaker is None or breaker.state is BreakerState.CLOSED:
            return None
        return PeerTrouble(breaker.reason, breaker.since, breaker.rounds)

    def refused(self) -> int:
        """Returns the number of peers that are not to be asked."""
        return sum(b.state is not BreakerState.CLOSED for b in self._breakers.values())

    def failed(self, peer: P, key: bytes, reason: str, now: int) -> bool:
        """Records a failed call, with a ``key`` to probe by. Returns True if the breaker opened."""
        breaker = self._breakers.get(peer)
        if breaker is None:
            if len(self._breakers) >= self._peers_max:
                self.succeeded((next(iter(self._breakers)),))
            breaker = self._breakers[peer] = Breaker(self._policy)
        self._keys[peer] = key
        opened = breaker.failed(reason, now, self._random)
        self.opened_total += opened
        return opened

    def succeeded(self, peers: Iterable[P]) -> None:
        """Forgets the failures of these peers, which have answered."""
        for peer in peers:
            self._breakers.pop(peer, None)
            self._keys.pop(peer, None)

    def probes(self, now: int) -> list[tuple[P, bytes]]:
        """Returns the peers to probe now, each with its key."""
        return [(peer, self._keys[peer]) for peer, b in self._breakers.items() if b.probe(now)]

    def probe_failed(self, peer: P, reason: str, now: int) -> None:
        breaker = self._breakers.get(peer)
        if breaker is not None:
            breaker.probe_failed(reason, now, self._random)

    def next_probe(self) -> int | None:
        """Returns the time of the next probe, or None if no breaker is open."""
        return min(
            (b.until for b in self._breakers.values() if b.state is not BreakerState.CLOSED),
            default=None,
        )
