"""The gossip membership list: tracks each member's presumed status, and applies rumors.

Statuses and incarnations follow SWIM (Das, Gupta, Motivala: "SWIM: Scalable Weakly-consistent
Infection-style Process Group Membership Protocol", 2002). A *rumor* is a gossiped status update. A
*member* is one run (*boot*) of a node's process. A later boot replaces an earlier one, whatever its
status was.

Does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgspec

from p2pkv.clock import seconds
from p2pkv.cluster.membership.dissemination import Rumors
from p2pkv.cluster.membership.messages import (
    INCARNATION_MAX,
    MEMBERS_MAX,
    Digest,
    MemberStatus,
    Rumor,
)
from p2pkv.cluster.membership.suspicion import Suspicion, shortest_ns
from p2pkv.config import SwimConfig
from p2pkv.types import BootId, Member, NodeId


class Alive(msgspec.Struct, frozen=True):
    """A member is alive. It is new, or was suspected or presumed dead before."""

    member: Member


class Suspect(msgspec.Struct, frozen=True):
    """A member may have died. Alive, Dead or Left follows."""

    member: Member


class Dead(msgspec.Struct, frozen=True):
    """A member did not refute that it is dead, or its node has restarted."""

    member: Member


class Left(msgspec.Struct, frozen=True):
    """A member announced that it leaves."""

    member: Member


Event = Alive | Suspect | Dead | Left
_EVENTS: dict[MemberStatus, type[Event]] = {
    MemberStatus.ALIVE: Alive,
    MemberStatus.SUSPECT: Suspect,
    MemberStatus.DEAD: Dead,
    MemberStatus.LEFT: Left,
}

PRESENT = (MemberStatus.ALIVE, MemberStatus.SUSPECT)

LEAP_MAX = 1 << 20
"""The largest accepted jump in a rumor's incarnation number. Members raise their incarnation by one
at a time, and a bogus huge value would leave no higher number with which to refute the rumor.
"""


class MemberEntry:
    """What is believed of one member. Times are this node's monotonic nanoseconds."""

    __slots__ = (
        "address",
        "by",
        "digest",
        "incarnation",
        "member",
        "round_trips_ns",
        "since_ns",
        "status",
    )

    def __init__(self, rumor: Rumor, now: int) -> None:
        self.member = rumor.member
        self.address = rumor.address
        self.status = rumor.status
        self.incarnation = rumor.incarnation
        self.since_ns = now
        """When the member's status last changed."""
        self.by = NodeId("")
        """The last node that was heard to suspect the member."""
        self.digest = Digest()
        self.round_trips_ns: tuple[int, ...] = ()
        """The round trips of the latest probes. A failed probe counts with its timeout."""

    def note_round_trip(self, took_ns: int) -> None:
        self.round_trips_ns = (*self.round_trips_ns[-6:], took_ns)

    def rumor(self) -> Rumor:
        """Returns the rumor that reports the member's presumed status to other nodes."""
        return Rumor(self.member, self.status, self.incarnation, self.address, self.by)


class Roster:
    """The other members. Each change is appended to ``events`` and queued in ``rumors``."""

    def __init__(self, config: SwimConfig, me: Member) -> None:
        self.me = me
        self.rumors = Rumors()
        self.events: list[Event] = []
        self.entries: dict[NodeId, MemberEntry] = {}
        self.suspicions: dict[NodeId, Suspicion] = {}
        """The suspicion of each member that is suspected."""
        self.present = 0
        """The number of other members that are alive or suspected."""
        self._registered: dict[NodeId, BootId] = {}
        self._suspicion_mult = config.suspicion_mult
        self._suspicion_max_mult = config.suspicion_max_mult
        self._probe_interval_ns = seconds(config.probe_interval_s)
        self._dead_keep_ns = seconds(config.dead_keep_s)

    @property
    def size(self) -> int:
        """The number of members that are alive or suspected, including this one."""
        return self.present + 1

    def find(self, member: Member) -> MemberEntry | None:
        entry = self.entries.get(member.node)
        return entry if entry is not None and entry.member == member else None

    # -- who is registered

    def register(self, addresses: Mapping[Member, str], now: int) -> None:
        """Sets the other members that are registered in etcd. A new member starts as alive.

        A registered member's address comes from its node record, and rumors cannot change it.
        """
        self._registered = {member.node: member.boot for member in addresses}
        for member, address in addresses.items():
            entry = self.entries.get(member.node)
            if entry is None or entry.member.boot < member.boot:
                self.hear(Rumor(member, MemberStatus.ALIVE, 0, address), now)
            elif entry.member == member:
                entry.address = address

    def is_registered(self, member: Member) -> bool:
        return self._registered.get(member.node) == member.boot

    def forget(self, now: int) -> None:
        """Drops the members that died or left long ago and are not registered any more."""
        for entry in list(self.entries.values()):
            if entry.status in PRESENT or self.is_registered(entry.member):
                continue
            if now - entry.since_ns >= self._dead_keep_ns:
                del self.entries[entry.member.node]
                self.rumors.drop(entry.member.node)

    # -- rumors

    def hear(self, rumor: Rumor, now: int) -> bool:
        """Applies a rumor about another member. Returns True if it was news."""
        entry = self.entries.get(rumor.member.node)
        if entry is None or entry.member.boot < rumor.member.boot:
            return rumor.incarnation <= LEAP_MAX and self._meet(entry, rumor, now)
        if entry.member != rumor.member or rumor.incarnation > entry.incarnation + LEAP_MAX:
            return False
        if rumor.status == entry.status == MemberStatus.SUSPECT:
            return self._suspect_again(entry, rumor, now)
        if not self._is_news(entry, rumor):
            return False
        entry.incarnation = rumor.incarnation
        if rumor.address and not self.is_registered(entry.member):
            entry.address = rumor.address
        self._change(entry, rumor.status, rumor.by, now)
        return True

    def hear_itself(self, entry: MemberEntry, incarnation: int, now: int) -> None:
        """Notes the incarnation that a member named in a packet of its own.

        A higher incarnation marks the member as alive, even if its status was LEFT, because a
        member that is really leaving no longer raises its incarnation.
        """
        if incarnation <= entry.incarnation:
            return
        near = min(incarnation, entry.incarnation + LEAP_MAX)
        if near == incarnation or entry.status != MemberStatus.ALIVE:
            entry.incarnation = near
            self._change(entry, MemberStatus.ALIVE, NodeId(""), now)

    @staticmethod
    def _is_news(entry: MemberEntry, rumor: Rumor) -> bool:
        """Returns True if the rumor overrides the entry.

        A worse status needs at least the entry's incarnation, and ALIVE needs a higher incarnation.
        """
        if rumor.status == MemberStatus.ALIVE:
            return rumor.incarnation > entry.incarnation and entry.status != MemberStatus.LEFT
        return rumor.incarnation >= entry.incarnation and rumor.status > entry.status

    def _meet(self, former: MemberEntry | None, rumor: Rumor, now: int) -> bool:
        if former is None and (
            rumor.status > MemberStatus.SUSPECT or len(self.entries) >= MEMBERS_MAX
        ):
            return False
        if former is not None and former.status in PRESENT:
            self._change(former, MemberStatus.DEAD, NodeId(""), now)
        entry = self.entries[rumor.member.node] = MemberEntry(rumor, now)
        entry.status = MemberStatus.ALIVE
        self.present += 1
        self.events.append(Alive(entry.member))
        self.rumors.put(entry.rumor())
        if rumor.status != MemberStatus.ALIVE:
            self._change(entry, rumor.status, rumor.by, now)
        return True

    def _suspect_again(self, entry: MemberEntry, rumor: Rumor, now: int) -> bool:
        """Applies a suspicion of a member that is already suspected. Returns True if it is news.

        An additional accuser shortens the suspicion timeout. A higher incarnation means that the
        member has refuted the earlier suspicion, so the timeout restarts.
        """
        if rumor.incarnation > entry.incarnation:
            entry.incarnation = rumor.incarnation
            self._change(entry, MemberStatus.SUSPECT, rumor.by, now)
            return True
        suspicion = self.suspicions[entry.member.node]
        if rumor.incarnation < entry.incarnation or not suspicion.confirm(rumor.by):
            return False
        entry.by = rumor.by
        self.rumors.put(entry.rumor())
        return True

    def _change(self, entry: MemberEntry, status: MemberStatus, by: NodeId, now: int) -> None:
        if entry.status != status:
            self.present += (status in PRESENT) - (entry.status in PRESENT)
            entry.status, entry.since_ns = status, now
            self.events.append(_EVENTS[status](entry.member))
        self.suspicions.pop(entry.member.node, None)
        if status == MemberStatus.SUSPECT:
            self.suspicions[entry.member.node] = self._suspicion(by, now)
        entry.by = by
        self.rumors.put(entry.rumor())

    def _suspicion(self, by: NodeId, now: int) -> Suspicion:
        shortest = shortest_ns(self._suspicion_mult, self.size, self._probe_interval_ns)
        return Suspicion(by, now, shortest, shortest * self._suspicion_max_mult, self.size)

    # -- local observations

    def suspect(self, entry: MemberEntry, now: int) -> None:
        """Suspects a member that did not respond to this node, or whose connection broke."""
        accusation = Rumor(
            entry.member, MemberStatus.SUSPECT, entry.incarnation, entry.address, self.me.node
        )
        self.hear(accusation, now)

    def declare_dead(self, now: int) -> None:
        """Declares dead the suspects whose time to refute is over."""
        for node in [n for n, suspicion in self.suspicions.items() if suspicion.ends_ns <= now]:
            self._change(self.entries[node], MemberStatus.DEAD, NodeId(""), now)

    def excuse(self, by_ns: int) -> None:
        """Extends all suspicions by ``by_ns``, a time during which this node was paused."""
        for suspicion in self.suspicions.values():
            suspicion.extend(by_ns)

    def to_be_called(self, now: int, again_after_ns: int) -> list[MemberEntry]:
        """Returns the suspects to ping again, so that they can refute before it is too late.

        The first ping is due after half of the minimum suspicion timeout, and further pings every
        ``again_after_ns``.
        """
        due = [node for node, suspicion in self.suspicions.items() if suspicion.call_ns <= now]
        for node in due:
            self.suspicions[node].call_ns = now + again_after_ns
        return [self.entries[node] for node in due]

    def next_due_ns(self) -> int | None:
        """Returns when ``declare_dead`` or ``to_be_called`` next has work, or None if never."""
        suspicions = self.suspicions.values()
        return min((min(s.ends_ns, s.call_ns) for s in suspicions), default=None)

    def believe(self, member: Member, digest: Digest, itself: bool = False) -> None:
        """Stores a member's digest if it came from the member ``itself``, or is newer."""
        entry = self.find(member)
        if entry is not None and (itself or digest.serial > entry.digest.serial):
            entry.digest = digest

    def those(self, statuses: Iterable[MemberStatus]) -> list[MemberEntry]:
        wanted = set(statuses)
        return [entry for entry in self.entries.values() if entry.status in wanted]


def refuted(rumor: Rumor, incarnation: int) -> int | None:
    """Returns the incarnation that refutes a rumor about this node, or None if none is due."""
    if rumor.incarnation < incarnation or rumor.incarnation == INCARNATION_MAX:
        return None
    if rumor.status == MemberStatus.ALIVE and rumor.incarnation == incarnation:
        return None
    return rumor.incarnation + 1
