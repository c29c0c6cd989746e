"""Gossip-based failure detection: SWIM with the Lifeguard extensions. Does no I/O.

Each node probes one peer per probe interval, in shuffled round-robin order. A member that responds
neither to the direct probe nor to indirect probes through other members (helpers) is *suspected*.
The suspicion spreads as a rumor, piggybacked on other probes. Unless the suspect refutes it in time
with a higher incarnation number, it is declared dead. A node's probe rate does not grow with the
cluster.

Additions to SWIM and Lifeguard:

* When the kernel reports a broken connection, the peer is suspected immediately, and indirect
  probes start immediately. Since all nodes are connected to each other, a killed process is
  suspected everywhere within milliseconds.
* A packet to a suspected or dead member carries that status first, so that the member can refute
  it.
* A node that was stalled (paused, or with a blocked event loop) does not blame its peers for the
  responses it missed. It abandons its probes, and the stall does not count towards suspicion
  timeouts.
* Once half of the minimum suspicion timeout has passed, a node pings the suspect periodically, so
  that a lost refutation does not get a member declared dead.
* Dead members that are still registered in etcd are pinged occasionally, so that the two sides of a
  partition find each other again.

All results are only hints, and never change bucket ownership.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from math import ceil, log2
from random import Random

import msgspec

from p2pkv.clock import seconds
from p2pkv.cluster.membership.members import PRESENT, Event, MemberEntry, Roster, refuted
from p2pkv.cluster.membership.messages import (
    RUMORS_MAX,
    Ack,
    AnyPacket,
    Digest,
    Gossip,
    MemberState,
    MemberStatus,
    Nack,
    Ping,
    PingRequest,
    Rumor,
    Sync,
)
from p2pkv.cluster.membership.probing import PendingPing, Probing, Relay
from p2pkv.cluster.membership.suspicion import Awareness, retransmits
from p2pkv.config import SwimConfig
from p2pkv.types import Member

RECONNECT_PROBES = 5
"""The number of probe intervals between two pings to members that are presumed dead."""
NACK_FRACTION = 0.8
"""The fraction of the probe timeout after which a helper reports the target as unresponsive."""
AWAY_WORSE_MAX = 2
SCALE_FROM = 32
"""Above this many members, full state exchanges (``Sync``) become less frequent."""


class Send(msgspec.Struct, frozen=True):
    """Instructs the driver to send a packet, which may get lost."""

    to: Member
    packet: AnyPacket


Action = Send | Event


class Swim:
    """One node's SWIM state machine. Its event methods return packets to send and status changes.

    Each ``now`` is in monotonic nanoseconds. ``tick`` is to be called at ``due_ns``, or soon after.
    If any call comes more than half a probe timeout later, this node counts as having been stalled.

    ``may_live`` decides whether a previously unknown member is plausible. If it returns False,
    packets from that member and rumors about it are ignored.
    """

    def __init__(
        self,
        config: SwimConfig,
        me: Member,
        address: str,
        rng: Random,
        now: int,
        may_live: Callable[[Member], bool] = lambda _: True,
    ) -> None:
        config = config.resolved()
        self.me = me
        self.digest = Digest()
        """This node's own state, as sent from the next packet on."""
        self.left = False
        self.away_total = 0
        self.refuted_total = 0
        self.sent_total = 0
        self._config = config
        self._address = address
        self._may_live = may_live
        self._rng = rng
        self._incarnation = 0
        self._roster = Roster(config, me)
        self._probing = Probing(self._roster, rng)
        self._awareness = Awareness(config.awareness_max)
        self._interval_ns = seconds(config.probe_interval_s)
        self._timeout_ns = seconds(config.probe_timeout_s)
        self._gossip_ns = seconds(config.gossip_interval_s)
        self._actions: list[Action] = []
        self._probe_at_ns = now + round(rng.random() * self._interval_ns)
        self._gossip_at_ns = now
        self._sync_at_ns = now
        self._probes_started = 0
        self._roster.rumors.put(self._own(MemberStatus.ALIVE))
        self.due_ns = now
        """When ``tick`` is to be called next."""
        self._ticked = False

    # -- queries

    def entries(self) -> list[MemberEntry]:
        """Returns all other known members, including those that died or left lately."""
        return list(self._roster.entries.values())

    def status(self, member: Member) -> MemberStatus | None:
        """Returns the believed status of a member, or None if the member is unknown."""
        if member == self.me:
            return MemberStatus.LEFT if self.left else MemberStatus.ALIVE
        entry = self._roster.find(member)
        return entry.status if entry is not None else None

    @property
    def present(self) -> int:
        """The number of members that are alive or suspected, including this one."""
        return self._roster.size

    @property
    def awareness(self) -> int:
        """This node's local health score. It is 0 if the node is healthy."""
        return self._awareness.score

    # -- events

    def register(self, addresses: Mapping[Member, str], now: int) -> list[Action]:
        """Sets the members that are registered in etcd, with their gossip endpoints."""
        self._catch_up(now)
        others = {m: a for m, a in addresses.items() if m.node != self.me.node}
        self._roster.register(others, now)
        return self._taken(now)

    def receive(self, packet: AnyPacket, now: int) -> list[Action]:
        """Handles a packet. If the sender is not in the roster, only its rumors are applied."""
        self._catch_up(now)
        if self.left or packet.sender.node == self.me.node or not self._is_one(packet.sender):
            return []
        for rumor in packet.rumors:
            self._apply_rumor(rumor, now)
        sender = self._roster.find(packet.sender)
        if sender is not None:
            self._roster.hear_itself(sender, packet.incarnation, now)
            if sender.status != MemberStatus.LEFT:
                self._on_packet_from(sender, packet, now)
            else:  # These are its last packets, or it has not left and has to hear that rumor.
                self._send(sender, Gossip(*self._header(sender)))
        return self._taken(now)

    def _is_one(self, member: Member) -> bool:
        return self._roster.find(member) is not None or self._may_live(member)

    def connection_broke(self, member: Member, now: int) -> list[Action]:
        """Suspects and probes a member whose connection was refused, closed or reset."""
        self._catch_up(now)
        entry = self._roster.find(member)
        if not self.left and entry is not None and entry.status in PRESENT:
            self._roster.suspect(entry, now)
            if not self._probing.is_probed(member):
                self._probe(entry, now, indirect_after_ns=0)
        return self._taken(now)

    def tick(self, now: int) -> list[Action]:
        """Ends overdue suspicions and probes, and sends the probes and gossip that are due."""
        self._catch_up(now)
        self._ticked = True
        if self.left:
            self._sync_at_ns = now + seconds(self._config.push_pull_interval_s)
            return self._taken(now)
        self._roster.declare_dead(now)
        for suspect in self._roster.to_be_called(now, self._interval_ns):
            self._call(suspect)
        self._conclude(now)
        if now >= self._probe_at_ns:
            self._probe_next(now)
        if now >= self._gossip_at_ns and self._roster.rumors:
            self._gossip(now)
        if now >= self._sync_at_ns:
            self._sync(now)
        return self._taken(now)

    def leave(self, now: int) -> list[Action]:
        """Announces to all members that this node leaves, before its connections close."""
        self._catch_up(now)
        self._roster.rumors.put(self._own(MemberStatus.LEFT))
        for entry in self._roster.those(PRESENT):
            self._send(entry, Gossip(*self._header(entry, first=self._own(MemberStatus.LEFT))))
        self._probing.abandon()
        self.left = True
        return self._taken(now)

    def _taken(self, now: int) -> list[Action]:
        actions: list[Action] = [*self._roster.events, *self._actions]
        self._roster.events.clear()
        self._actions.clear()
        self.due_ns = max(now, self._next_ns())
        return actions

    def _next_ns(self) -> int:
        if self.left:
            return self._sync_at_ns
        times = [self._probe_at_ns, self._sync_at_ns]
        if self._roster.rumors:
            times.append(self._gossip_at_ns)
        others = (self._probing.next_due_ns(), self._roster.next_due_ns())
        return min(*times, *(t for t in others if t is not None))

    def _catch_up(self, now: int) -> None:
        """Detects that this node was stalled, so that it blames no peer for missed responses."""
        late_ns = now - self.due_ns
        if late_ns <= self._timeout_ns // 2 or self.left or not self._ticked:
            return
        self.away_total += 1
        self._awareness.worse(min(AWAY_WORSE_MAX, 1 + late_ns // self._interval_ns))
        self._probing.abandon()
        self._roster.excuse(late_ns)
        self._probe_at_ns = now + self._timeout_ns
        self._sync_at_ns = max(self._sync_at_ns, now)
        self._gossip_at_ns = now

    # -- packets

    def _own(self, status: MemberStatus) -> Rumor:
        return Rumor(self.me, status, self._incarnation, self._address)

    def _header(
        self, to: MemberEntry, first: Rumor | None = None
    ) -> tuple[Member, int, Digest, tuple[Rumor, ...]]:
        """Returns the common packet fields, including piggybacked rumors.

        By default, a receiver that is not presumed alive gets that rumor first, so it can refute
        it.
        """
        if first is None and to.status != MemberStatus.ALIVE:
            first = to.rumor()
        limit = retransmits(self._config.retransmit_mult, self._roster.size)
        rumors = self._roster.rumors.take(RUMORS_MAX - 1, limit)
        carried = (first, *rumors) if first is not None else tuple(rumors)
        return self.me, self._incarnation, self.digest, carried

    def _send(self, to: MemberEntry, packet: AnyPacket) -> None:
        self.sent_total += 1
        self._actions.append(Send(to.member, packet))

    def _apply_rumor(self, rumor: Rumor, now: int) -> None:
        if rumor.member.node != self.me.node:
            if self._is_one(rumor.member):
                self._roster.hear(rumor, now)
        elif rumor.member == self.me:
            incarnation = refuted(rumor, self._incarnation)
            if incarnation is not None:
                self._incarnation = incarnation
                self.refuted_total += 1
                self._awareness.worse()
                self._roster.rumors.put(self._own(MemberStatus.ALIVE))

    def _on_packet_from(self, sender: MemberEntry, packet: AnyPacket, now: int) -> None:
        self._roster.believe(sender.member, packet.digest, itself=True)
        match packet:
            case Ping():
                self._pinged(sender, packet)
            case PingRequest():
                self._on_ping_request(sender, packet, now)
            case Ack():
                self._acknowledged(packet, now)
            case Nack():
                self._denied(packet)
            case Sync():
                self._merge(sender, packet, now)
            case _:  # A Gossip packet has only rumors, which were handled already.
                pass

    # -- probes

    def _probe_next(self, now: int) -> None:
        self._probe_at_ns = now + self._awareness.scale(self._interval_ns)
        self._roster.forget(now)
        entry = self._probing.next_target()
        if entry is not None and not self._probing.is_probed(entry.member):
            self._probe(entry, now, self._awareness.scale(self._timeout_ns))
        self._probes_started += 1
        if self._probes_started % RECONNECT_PROBES == 0:
            self._call_back()

    def _call_back(self) -> None:
        """Pings one member that is presumed dead, in case a partition is over."""
        dead = [
            e
            for e in self._roster.those([MemberStatus.DEAD])
            if self._roster.is_registered(e.member)
        ]
        if dead:
            self._call(self._rng.choice(dead))

    def _call(self, entry: MemberEntry) -> None:
        """Sends a suspected or dead member its status in a ping, and awaits no response."""
        self._send(entry, Ping(*self._header(entry), 0, entry.member))

    def _probe(self, entry: MemberEntry, now: int, indirect_after_ns: int) -> None:
        ends_ns = now + self._awareness.scale(self._interval_ns)
        probe = PendingPing(entry.member, now + indirect_after_ns, ends_ns, now)
        seq = self._probing.begin(probe)
        self._send(entry, Ping(*self._header(entry), seq, entry.member))
        if not indirect_after_ns:
            self._probe_indirectly(seq, probe, entry)

    def _conclude(self, now: int) -> None:
        """Handles the probes and relays whose time is over."""
        probes, relays = self._probing.due(now)
        for seq, probe in probes:
            entry = self._roster.find(probe.target)
            if entry is None or entry.status not in PRESENT:
                del self._probing.probes[seq]
            elif probe.indirect_ns is not None:
                self._send(entry, Ping(*self._header(entry), seq, entry.member))
                self._probe_indirectly(seq, probe, entry)
            else:
                self._fail(seq, probe, entry, now)
        for seq, relay in relays:
            del self._probing.relays[seq]
            requester = self._roster.find(relay.asker)
            if requester is not None:
                self._send(requester, Nack(*self._header(requester), relay.seq))

    def _probe_indirectly(self, seq: int, probe: PendingPing, entry: MemberEntry) -> None:
        probe.indirect_ns = None
        others = [e for e in self._roster.those([MemberStatus.ALIVE]) if e is not entry]
        helpers = self._rng.sample(others, min(self._config.indirect_probes, len(others)))
        probe.asked = len(helpers)
        accusation = entry.rumor() if entry.status == MemberStatus.SUSPECT else None
        for helper in helpers:
            header = self._header(helper, first=accusation)
            self._send(helper, PingRequest(*header, seq, entry.member))

    def _fail(self, seq: int, probe: PendingPing, entry: MemberEntry, now: int) -> None:
        """Suspects the target of a failed probe. Unresponsive helpers worsen the local health."""
        del self._probing.probes[seq]
        entry.note_round_trip(now - probe.began_ns)
        self._awareness.worse(probe.asked - probe.nacks if probe.asked else 1)
        self._roster.suspect(entry, now)

    def _pinged(self, sender: MemberEntry, ping: Ping) -> None:
        if ping.target == self.me:
            self._send(sender, Ack(*self._header(sender), ping.seq))
        elif ping.target.node == self.me.node:
            self._send(sender, Gossip(*self._header(sender, first=self._own(MemberStatus.ALIVE))))

    def _on_ping_request(self, requester: MemberEntry, request: PingRequest, now: int) -> None:
        target = self._roster.find(request.target)
        if target is None:
            return
        ends_ns = now + round(NACK_FRACTION * self._timeout_ns)
        seq = self._probing.relay(Relay(requester.member, request.seq, ends_ns))
        if seq is not None:
            self._send(target, Ping(*self._header(target), seq, target.member))

    def _acknowledged(self, ack: Ack, now: int) -> None:
        relay = self._probing.relays.pop(ack.seq, None)
        requester = self._roster.find(relay.asker) if relay is not None else None
        if relay is not None and requester is not None:
            alive = self._roster.find(ack.sender)
            first = (
                alive.rumor() if alive is not None and alive.status == MemberStatus.ALIVE else None
            )
            self._send(requester, Ack(*self._header(requester, first), relay.seq))
        if probe := self._probing.probes.pop(ack.seq, None):
            self._awareness.better()
            if target := self._roster.find(probe.target):
                target.note_round_trip(now - probe.began_ns)

    def _denied(self, nack: Nack) -> None:
        probe = self._probing.probes.get(nack.seq)
        if probe is not None and probe.nacks < probe.asked:
            probe.nacks += 1

    # -- rumors, and all states

    def _gossip(self, now: int) -> None:
        self._gossip_at_ns = now + self._gossip_ns
        there = self._roster.those((*PRESENT, MemberStatus.DEAD))
        for entry in self._rng.sample(there, min(self._config.gossip_nodes, len(there))):
            header = self._header(entry)
            if header[3]:
                self._send(entry, Gossip(*header))

    def _sync(self, now: int) -> None:
        interval_ns = seconds(self._config.push_pull_interval_s)
        if self._roster.size > SCALE_FROM:
            interval_ns *= 1 + ceil(log2(self._roster.size / SCALE_FROM))
        self._sync_at_ns = now + round(interval_ns * self._rng.uniform(0.8, 1.2))
        there = self._roster.those([MemberStatus.ALIVE])
        if there:
            entry = self._rng.choice(there)
            self._send(entry, Sync(*self._header(entry), self._states(), answer=False))

    def _states(self) -> tuple[MemberState, ...]:
        own = MemberState(self._own(MemberStatus.ALIVE), self.digest)
        others = list(self._roster.entries.values())
        return (own, *(MemberState(e.rumor(), e.digest) for e in others))

    def _merge(self, sender: MemberEntry, sync: Sync, now: int) -> None:
        """Merges a peer's membership list.

        DEAD is downgraded to SUSPECT, since the peer may have missed the member's refutation.
        """
        for state in sync.states:
            rumor = state.rumor
            # Downgrade only known members. A member that was already dropped from the roster would
            # be added again as a suspect, and its rumor would circulate forever.
            if rumor.status == MemberStatus.DEAD and rumor.member.node in self._roster.entries:
                rumor = msgspec.structs.replace(
                    rumor, status=MemberStatus.SUSPECT, by=sender.member.node
                )
            self._apply_rumor(rumor, now)
            self._roster.believe(rumor.member, state.digest)
        if not sync.answer:
            self._send(sender, Sync(*self._header(sender), self._states(), answer=True))
