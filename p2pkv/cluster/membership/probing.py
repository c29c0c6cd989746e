"""Chooses the next node for SWIM to probe, and tracks direct and indirect probes. Does no I/O."""

from __future__ import annotations

from random import Random

from p2pkv.cluster.membership.members import PRESENT, MemberEntry, Roster
from p2pkv.types import Member

RELAYS_MAX = 256
"""The most probes that a node has in flight for others. Further requests are ignored."""


class PendingPing:
    """A ping that waits for its response."""

    __slots__ = ("asked", "began_ns", "ends_ns", "indirect_ns", "nacks", "target")

    def __init__(self, target: Member, indirect_ns: int, ends_ns: int, began_ns: int = 0) -> None:
        self.target = target
        self.began_ns = began_ns
        self.indirect_ns: int | None = indirect_ns
        """When indirect probes are requested from other members, or None once they were."""
        self.ends_ns = ends_ns
        self.asked = 0
        """The number of helpers. Each should respond with an Ack or a Nack."""
        self.nacks = 0

    @property
    def due_ns(self) -> int:
        return self.ends_ns if self.indirect_ns is None else self.indirect_ns


class Relay:
    """A ping on behalf of another member."""

    __slots__ = ("asker", "ends_ns", "seq")

    def __init__(self, asker: Member, seq: int, ends_ns: int) -> None:
        self.asker = asker
        self.seq = seq
        """The sequence number of the requester's probe."""
        self.ends_ns = ends_ns


class Probing:
    """Probes and relays in flight by their sequence number, and the order of the next targets.

    Each shuffled round probes every live or suspected member once, which bounds the time until a
    dead member is first probed.
    """

    def __init__(self, roster: Roster, rng: Random) -> None:
        self._roster = roster
        self._rng = rng
        self._round: list[Member] = []
        self._seq = 0
        self.probes: dict[int, PendingPing] = {}
        self.relays: dict[int, Relay] = {}

    def next_target(self) -> MemberEntry | None:
        """Returns the next member to probe, or None if no other member is present."""
        for _ in range(2):
            while self._round:
                entry = self._roster.find(self._round.pop())
                if entry is not None and entry.status in PRESENT:
                    return entry
            self._round = [entry.member for entry in self._roster.those(PRESENT)]
            self._rng.shuffle(self._round)
        return None

    def begin(self, probe: PendingPing) -> int:
        self._seq += 1
        self.probes[self._seq] = probe
        return self._seq

    def relay(self, relay: Relay) -> int | None:
        """Adds a relay and returns its sequence number, or None if too many are in flight."""
        if len(self.relays) >= RELAYS_MAX:
            return None
        self._seq += 1
        self.relays[self._seq] = relay
        return self._seq

    def is_probed(self, member: Member) -> bool:
        return any(probe.target == member for probe in self.probes.values())

    def abandon(self) -> None:
        """Drops all probes and relays, since a node that was paused may have missed responses."""
        self.probes.clear()
        self.relays.clear()

    def due(self, now: int) -> tuple[list[tuple[int, PendingPing]], list[tuple[int, Relay]]]:
        probes = [(seq, probe) for seq, probe in self.probes.items() if probe.due_ns <= now]
        relays = [(seq, relay) for seq, relay in self.relays.items() if relay.ends_ns <= now]
        return probes, relays

    def next_due_ns(self) -> int | None:
        deadlines = [probe.due_ns for probe in self.probes.values()]
        deadlines += [relay.ends_ns for relay in self.relays.values()]
        return min(deadlines, default=None)
