"""Detects broken network links between this node and its peers. Does no I/O.

This module also decides when to apply the rule in ``cluster/links/partitions.py``, which selects
the end of a broken link that keeps serving.

Each peer is probed on both replication connections: with a *beacon* (the replication heartbeat) on
the control connection, and with a PING on the data connection. If a peer does not respond, this
node writes a numbered challenge (a *question*) into its link report in etcd, and the peer
acknowledges the number (the *answer*) in its own report. This distinguishes a broken link from a
dead peer.

Every node reads every report, so one node's death must not cause all nodes to write a report. A
node therefore tests each new peer once. After that it monitors only its *partners* (peers that
share a bucket with it), its *learners* (peers to which it is copying a bucket), a few fixed
neighbours, and links that have failed. A node with ``BROKEN_FOR_ALL`` or more broken links monitors
all peers, since the number of broken links determines its rank in ``partitions.py``, and whether it
counts as isolated (``Links.is_cut_off``).

A probe may need a new connection, and a thousand new connections would stall the event loop. So the
peers other than partners, learners and neighbours are probed round robin, at a limited rate.
Retries of an unanswered probe are exempt from this limit until the link is reported as broken.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Set
from typing import Protocol

import msgspec
from xxhash import xxh3_64_intdigest

from p2pkv.cluster.links.partitions import Links, LinkVerdict
from p2pkv.cluster.membership.read_leases import ReadLeases
from p2pkv.cluster.metadata.records import LinkReport, View
from p2pkv.types import Member, NodeId

NEIGHBOURS = 16
"""A node always monitors this many peers, and they monitor it."""
BROKEN_FOR_ALL = 4
"""A node with this many broken links monitors all peers."""
OTHERS_PER_INTERVAL = 16
"""At most this many round-robin peers are probed in each ``probe_ns``."""
PROBES_AT_ONCE = 4
"""About this many of the peers that share no bucket with this node are probed per ``probe_ns``."""
CROWD_MAX = 8
"""The greatest factor by which a large cluster stretches the timeouts of new links, and the pause
between two probes of all peers. Without it, nodes that start together would be too busy with probes
to respond to them."""
IDLE_STRETCH = 8
"""An idle node probes this many times less often, except for partners with overdue responses."""

_NEVER = 1 << 62


class Beacons(Protocol):
    """The replicas of this node, which send the beacons for the monitor and get the responses."""

    me: Member
    leases: ReadLeases
    dead: set[Member]
    """Peers that are thought to be gone."""

    @property
    def partners(self) -> set[Member]:
        """Returns the peers that share a bucket with this node."""

    @property
    def learners(self) -> set[Member]:
        """Returns the peers to which this node has to copy a bucket next."""

    def probe(self, member: Member, now: int) -> None:
        """Makes sure that the member is sent a beacon."""


class LinkTimeouts(msgspec.Struct, frozen=True, kw_only=True):
    """The time for each step. ``probe_ns``, ``mute_ns`` and ``settle_ns`` add up to ``slow_ns``."""

    probe_ns: int
    """The time between two probes of a peer that shares a bucket with this node."""
    mute_ns: int
    """A link is reported when probes have had no response for this long."""
    settle_ns: int
    """The delay from the peer's report to the verdict, for other broken links to show up."""
    answer_ns: int
    """The timeout for a peer to acknowledge a challenge, from when this node sees it in etcd."""
    slow_ns: int
    """Replaces ``answer_ns`` if this node may itself be isolated. It is also the interval at which
    a challenge is repeated, in case the peer has died since acknowledging it.
    """

    @classmethod
    def within(cls, slow_ns: int, beacon_ns: int) -> LinkTimeouts:
        """Returns timeouts that give a verdict ``slow_ns`` after a failure, if beacons allow it."""
        return cls(
            probe_ns=min(slow_ns // 8, 2 * beacon_ns),
            mute_ns=max(3 * slow_ns // 8, 3 * beacon_ns),
            settle_ns=slow_ns // 2,
            answer_ns=12 * beacon_ns // 5,
            slow_ns=slow_ns,
        )


class _Link(msgspec.Struct):
    """What is known of one peer. Times are those of ``LinkMonitor._now``."""

    granted_ns: int
    """The value of ``ReadLeases.last_seen_ns`` for the peer at the last tick."""
    met_ns: int
    order: int
    """A per-node tie-breaker for round-robin probing, so that nodes start with different peers."""
    probed_ns: int = -_NEVER
    beacon_ns: int = _NEVER
    """The time since which beacons have had no response."""
    ping_ns: int = _NEVER
    """The time since which PINGs have had no response."""
    tried: bool = False
    """True once the peer has responded to both probes, or is known cluster-wide not to respond."""
    trusted_ns: int = _NEVER
    """When the OPEN verdict is lifted, so that the replicas' ordinary timeouts apply to the peer
    again. The delay gives the replicas time to hear from it.
    """
    question: int = 0
    """The number of this node's challenge to the peer in etcd, or 0 while the peer responds."""
    refuses: bool = False
    """True if the peer refused a connection, and so was challenged before ``mute_ns`` passed."""
    questioned_ns: int = _NEVER
    """When this node decided to issue that challenge."""
    asked_ns: int = _NEVER
    """The time at which this node saw that challenge in etcd."""
    answer: int = 0
    """The number of the last challenge that the peer has acknowledged."""
    asks: int = 0
    """The number of the peer's challenge to this node, or 0."""
    spoke_ns: int = _NEVER
    """The time since which the peer's report in etcd names this broken link."""
    outranked_ns: int = -_NEVER
    """The time at which the peer last ranked above this node."""

    def is_well(self, now: int) -> bool:
        """Returns True if the link is trusted, and no probe or challenge is open."""
        has_responded = self.beacon_ns == self.ping_ns == _NEVER
        return has_responded and self.trusted_ns <= now and not (self.question or self.asks)

    @property
    def is_awaited(self) -> bool:
        """True if a probe is outstanding, and the link is not yet reported."""
        return not (self.question or self.beacon_ns == self.ping_ns == _NEVER)


def neighbours_of(me: Member, peers: Iterable[Member]) -> set[Member]:
    """Returns the peers on both sides of ``me`` in the order of hashes, which mixes the racks."""
    ring = sorted([me, *peers], key=lambda member: xxh3_64_intdigest(member.node.encode()))
    place, reach = ring.index(me), NEIGHBOURS // 2
    return {ring[(place + step) % len(ring)] for step in range(-reach, reach + 1)} - {me}


class LinkMonitor:
    """Probes the peers of one node, and keeps a verdict on each whose link is not known to work.

    ``clients_ns()`` returns the time at which a client of another host was last heard.
    """

    def __init__(
        self, replicas: Beacons, timeouts: LinkTimeouts, clients_ns: Callable[[], int], now: int
    ) -> None:
        self.verdicts: dict[Member, LinkVerdict] = {}
        self.calm = False
        """True if the last tick had no verdicts, and all earlier probes got responses."""
        self.links = Links(View())
        self._me = replicas.me
        self._replicas = replicas
        self._timeouts = timeouts
        self._clients_ns = clients_ns
        self._peers: dict[Member, _Link] = {}
        self._monitored: dict[Member, _Link] = {}
        """The peers that are probed. The links of all others were healthy when last probed."""
        self._neighbours: set[Member] = set()
        self._now = 0
        """This clock stops while the process is paused, so that a pause counts against no peer."""
        self._ticked_ns = now
        self._last_seen_ns = 0
        """The time at which any peer last responded to a beacon."""
        self._challenges = 0
        self._written: LinkReport | None = None
        self._written_ns = 0
        self._alarm_ns = 0
        """The time at which a link last began to fail. All monitored peers are probed then."""
        self._swept_ns = -_NEVER
        self._interval_ns = -_NEVER
        self._turns = 0
        """How many round-robin probes are left in the interval that began at ``_interval_ns``."""
        self._crowd = self._groups = 1
        self._clients = False
        """True if a client on another host has reached this node since ``_alarm_ns``."""

    @property
    def untried(self) -> set[NodeId]:
        """Returns the nodes that are not yet known to be reachable or unreachable.

        The local node is included while none of its links has been tested.
        """
        untried = {member.node for member, link in self._peers.items() if not link.tried}
        return untried | {self._me.node} if 0 < len(untried) == len(self._peers) else untried

    # -- etcd

    def adopt(self, view: View) -> None:
        """Takes a view in which the nodes or their reports have changed."""
        self.links = Links(view)
        members = (Member(n, r.boot) for n, r in view.nodes.items() if n != self._me.node)
        known = self._peers
        self._peers = {m: known.get(m) or self._new_link(m) for m in members}
        if self._peers.keys() != known.keys():
            self._neighbours = neighbours_of(self._me, self._peers)
        self._crowd = min(CROWD_MAX, max(1, len(self._peers) // PROBES_AT_ONCE))
        challenged = dict(self._reported.unheard) if self._reported else {}
        for member, link in self._peers.items():
            if challenged.get(member) == link.question:
                link.asked_ns = min(link.asked_ns, self._now)
            theirs = self.links.reports.get(member.node)
            challenge = dict(theirs.unheard).get(self._me, 0) if theirs else 0
            if challenge and not link.asks and min(link.beacon_ns, link.ping_ns) == _NEVER:
                self._alarm()
            link.asks = challenge
            link.answer = dict(theirs.answers).get(self._me, 0) if theirs else 0
        self._monitored = {
            member: link
            for member, link in self._peers.items()
            if member in self._neighbours or not link.is_well(self._now)
        }

    def _new_link(self, member: Member) -> _Link:
        order = xxh3_64_intdigest(f"{self._me.node} {member.node}".encode())
        return _Link(self._replicas.leases.last_seen_ns(member), self._now, order)

    @property
    def _reported(self) -> LinkReport | None:
        """Returns this node's report as etcd has it."""
        return self.links.reports.get(self._me.node)

    @property
    def report(self) -> LinkReport | None:
        """Returns the report that etcd should have for this node, or None while all links work."""
        if not self.verdicts:
            return None
        links = sorted(
            (m, link) for m, link in self._monitored.items() if link.question or link.asks
        )
        unheard = tuple((m, link.question) for m, link in links if link.question)
        responses = tuple((m, link.asks) for m, link in links if link.asks)
        if not unheard and not responses:
            return None
        return LinkReport(
            boot=self._me.boot,
            unheard=unheard,
            refusing=tuple(m for m, link in links if link.refuses),
            answers=responses,
            clients=self._clients,
        )

    def is_report_due(self) -> bool:
        """Returns True if ``report`` is new, or was written and has not shown up in etcd."""
        report = self.report
        late = self._now - self._written_ns > self._timeouts.answer_ns
        if report == self._written and (report == self._reported or not late):
            return False
        self._written, self._written_ns = report, self._now
        return True

    # -- probing

    def take_pong(self, member: Member) -> None:
        """Notes that the member responded to a PING, or makes progress on the data ahead of it."""
        link = self._peers.get(member)
        if link is not None:
            link.ping_ns = _NEVER

    def tick(self, now: int, late: Set[Member] | None = None) -> list[Member]:
        """Updates the verdicts, and returns the peers that are to be sent a PING.

        Call it before each tick of the replicas. An idle node passes its ``late`` partners.
        """
        partners, close = self._replicas.partners, self._neighbours
        if len(self._neighbours) < len(self._peers):
            close = close.union(partners, self._replicas.learners)
            self._choose_monitored(close)
        self._groups = max(1, len(self._monitored) // PROBES_AT_ONCE)
        self._advance(now, dozing=late is not None and self.calm and not partners)
        watched, stretch = (partners, 1) if late is None else (late, IDLE_STRETCH)
        probed, waiting = [], []
        self.verdicts, self.calm = {}, True
        for member, link in self._monitored.items():
            self._listen(member, link)
            if link.question or link.asks:
                self.verdicts[member] = self._judge(member, link, member in partners)
            elif self._now < link.trusted_ns:
                self.verdicts[member] = LinkVerdict.OPEN
            if self.verdicts or link.beacon_ns != _NEVER or link.ping_ns != _NEVER:
                self.calm = False
            if not self._is_due(link, member in watched, stretch):
                continue
            # Probes can be lost, so retries bypass the round-robin limit until the link is reported
            # as broken.
            if member in close or link.is_awaited:
                self._probe(member, link, now)
                probed.append(member)
            else:
                waiting.append((link.probed_ns, link.order, member))
        if waiting:
            probed += self._probe_in_turn(waiting, now)
        if self.verdicts and not self._clients:
            self._clients = now - self._clients_ns() < self._now - self._alarm_ns
        return probed

    def _probe_in_turn(self, waiting: list[tuple[int, int, Member]], now: int) -> list[Member]:
        """Probes and returns the longest-waiting peers, within the round-robin limit."""
        if self._now - self._interval_ns >= self._timeouts.probe_ns:
            self._interval_ns, self._turns = self._now, OTHERS_PER_INTERVAL
        chosen = [member for *_, member in heapq.nsmallest(self._turns, waiting)]
        self._turns -= len(chosen)
        for member in chosen:
            link = self._peers[member]
            if not link.tried and link.probed_ns == -_NEVER:
                link.met_ns = self._now  # The wait must not use up a new link's longer timeouts.
            self._probe(member, link, now)
        return chosen

    def _choose_monitored(self, close: Set[Member]) -> None:
        unhealthy = {m: link for m, link in self._monitored.items() if not link.is_well(self._now)}
        if sum(bool(link.question or link.asks) for link in unhealthy.values()) >= BROKEN_FOR_ALL:
            self._monitored = self._peers
            return
        self._monitored = {m: self._peers[m] for m in close if m in self._peers} | unhealthy

    def _advance(self, now: int, dozing: bool) -> None:
        """Advances the monitor's clock. ``dozing`` means that ticks are far apart on purpose."""
        passed, self._ticked_ns = now - self._ticked_ns, now
        timeouts = self._timeouts
        self._now += min(passed, (timeouts.mute_ns if dozing else timeouts.answer_ns) // 2)
        if passed > timeouts.mute_ns and not dozing:  # All peers seem unresponsive to the replicas.
            for link in self._monitored.values():
                link.trusted_ns, link.probed_ns = _NEVER, -_NEVER

    def _leniency(self, link: _Link) -> int:
        """Returns the factor on this link's timeouts: see ``CROWD_MAX``."""
        is_new = self._now - link.met_ns < self._crowd * self._timeouts.slow_ns
        return self._crowd if is_new else 1

    def _is_due(self, link: _Link, watched: bool, stretch: int) -> bool:
        interval = self._timeouts.probe_ns * self._leniency(link)
        if not link.tried:
            interval //= 4  # the planner waits for it
        elif not watched and link.beacon_ns == link.ping_ns == _NEVER:
            interval = self._timeouts.probe_ns * stretch * self._groups
        return self._now - link.probed_ns >= interval or link.probed_ns < self._swept_ns

    def _probe(self, member: Member, link: _Link, now: int) -> None:
        missed = min(link.beacon_ns, link.ping_ns) == link.probed_ns
        if (
            missed
            and self._leniency(link) == 1
            and self._now - link.probed_ns >= self._timeouts.probe_ns
        ):
            self._alarm()
        link.probed_ns = self._now
        link.beacon_ns = min(link.beacon_ns, self._now)
        link.ping_ns = min(link.ping_ns, self._now)
        self._replicas.probe(member, now)

    def _alarm(self) -> None:
        self._alarm_ns, self._clients = self._now, False
        if self._now - self._swept_ns >= (self._crowd - 1) * self._timeouts.probe_ns:
            self._swept_ns = self._now

    def _listen(self, member: Member, link: _Link) -> None:
        """Starts challenging an unresponsive peer, or stops when it responds again."""
        granted_ns = self._replicas.leases.last_seen_ns(member)
        if granted_ns > link.granted_ns:
            link.granted_ns, link.beacon_ns, self._last_seen_ns = granted_ns, _NEVER, self._now
        mute_since = self._now - self._timeouts.mute_ns * self._leniency(link)
        if link.beacon_ns > mute_since and member in self._replicas.dead:
            link.beacon_ns = mute_since
            link.refuses |= not link.question
            self._alarm()
        if link.beacon_ns <= mute_since or link.ping_ns <= mute_since:
            if not link.question:
                self._challenge(link)
            return
        link.question, link.refuses = 0, False
        if link.trusted_ns == _NEVER and link.probed_ns != -_NEVER and not link.asks:
            link.spoke_ns = _NEVER
            if link.beacon_ns == link.ping_ns == _NEVER or link.tried:
                link.tried, link.trusted_ns = True, self._now + self._timeouts.settle_ns

    # -- judging

    def _challenge(self, link: _Link) -> None:
        self._challenges += 1
        link.question, link.questioned_ns, link.asked_ns = self._challenges, self._now, _NEVER

    def _judge(self, member: Member, link: _Link, partner: bool) -> LinkVerdict:
        """Returns the verdict on a peer whose link is broken."""
        now, timeouts = self._now, self._timeouts
        link.trusted_ns = _NEVER
        if not link.question or link.answer == link.question:
            link.spoke_ns = min(link.spoke_ns, now + self._head_start(member, link))
            if link.question and partner and now - link.asked_ns > timeouts.slow_ns:
                self._challenge(link)  # The peer may have died since its last acknowledgement.
        elif now - link.asked_ns > self._response_time(link):
            link.tried, link.spoke_ns = True, _NEVER
            return LinkVerdict.SILENT
        return self._rank(member, link)

    def _rank(self, member: Member, link: _Link) -> LinkVerdict:
        """Compares the peer's rank with this node's, or returns OPEN during ``settle_ns``.

        Links fail and recover one by one, so an earlier comparison could be misleading.
        """
        verdict, since = self.links.compare(self._me.node, member.node), link.spoke_ns
        if verdict is LinkVerdict.STRONGER:
            link.outranked_ns = self._now
        else:
            since = max(since, link.outranked_ns)
        if self._now - since < self._timeouts.settle_ns:
            return LinkVerdict.OPEN
        link.tried = True
        return verdict

    def _head_start(self, member: Member, link: _Link) -> int:
        """Returns how early the link was reported because a refused connection cut the timeout."""
        theirs = self.links.reports.get(member.node)
        early = link.refuses or (theirs is not None and self._me in theirs.refusing)
        return self._timeouts.mute_ns if early else 0

    def _response_time(self, link: _Link) -> int:
        """Returns how long the peer may take to respond in etcd before it counts as unresponsive.

        The short timeout applies if this node's own links are known to work, because some peer
        responded to a beacon after the challenge. Reports alone do not show this: a refused
        connection is noticed long before the other links of the same failure are reported.
        """
        receives_from_others = self._last_seen_ns > link.questioned_ns or len(self._peers) == 1
        if receives_from_others and not self.links.is_cut_off(self._me.node):
            return self._timeouts.answer_ns
        return self._timeouts.slow_ns
