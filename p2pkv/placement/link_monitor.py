"""Whom this node hears, what it says of that in etcd, and when ``links`` may be applied. Pure.

Each peer is probed on both ways that replicas use: by a beacon among the small messages, and by a
PING where values go. Both are round trips, and nodes of every version answer them.
"""

from __future__ import annotations

from collections.abc import Callable, Set
from typing import Protocol

import msgspec

from p2pkv.membership.read_leases import ReadLeases
from p2pkv.placement.links import Links, LinkVerdict
from p2pkv.placement.records import LinkReport, View
from p2pkv.types import Member, NodeId

PROBES_AT_ONCE = 4
"""Of the peers that share no bucket with us, about so many are probed in one ``probe_ns``."""
CROWD_MAX = 8
"""Among many peers, new links get up to so many times as long, and all are probed at once so many
times more seldom: else the probes of nodes that start together would keep them from answering."""
IDLE_STRETCH = 8
"""An idle node probes so many times fewer, and partners like the others unless they are late."""

_NEVER = 1 << 62


class Beacons(Protocol):
    """The replicas of this node, as far as they send beacons and hear the answers."""

    me: Member
    leases: ReadLeases
    dead: set[Member]
    """Peers that are thought to be gone."""

    @property
    def partners(self) -> set[Member]:
        """Peers that share a bucket with us."""

    def probe(self, member: Member, now: int) -> None:
        """See to it that it gets a beacon."""


class LinkTimeouts(msgspec.Struct, frozen=True, kw_only=True):
    """How long each step takes. ``probe_ns``, ``mute_ns`` and ``settle_ns`` make ``slow_ns``."""

    probe_ns: int
    """Between two probes of a peer that shares a bucket with us."""
    mute_ns: int
    """A link is reported when probes have had no answer for so long."""
    settle_ns: int
    """From the peer's word in etcd to the verdict: other links of the same fault are reported."""
    answer_ns: int
    """For the peer's word, from when we see our question in etcd."""
    slow_ns: int
    """The same if we are cut off, as the fault is likely ours; and how long a word is good for."""

    @classmethod
    def within(cls, slow_ns: int, beacon_ns: int) -> LinkTimeouts:
        """For a verdict ``slow_ns`` after a fault, if beacons are frequent enough for that."""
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
    """The last that was seen of ``ReadLeases.heard_ns``."""
    met_ns: int
    probed_ns: int = -_NEVER
    beacon_ns: int = _NEVER
    """Since when beacons have had no answer."""
    ping_ns: int = _NEVER
    """The same for PINGs."""
    tried: bool = False
    """It has answered on both ways, or the cluster has had time to hear that it does not."""
    trusted_ns: int = _NEVER
    """From when the replicas may judge it by themselves: they have had time to hear it, too."""
    question: int = 0
    """What we ask it in etcd; 0: nothing, we hear it."""
    refuses: bool = False
    """We asked without waiting for ``mute_ns``."""
    asked_ns: int = _NEVER
    """When we saw that question in etcd."""
    answer: int = 0
    """The question of ours that it has answered."""
    asks: int = 0
    """Its own question to us."""
    spoke_ns: int = _NEVER
    """Since when it speaks in etcd of this broken link."""
    outranked_ns: int = -_NEVER
    """When it last ranked above us."""


class LinkMonitor:
    """See the module. ``clients_ns()``: when a client of another host was last heard."""

    def __init__(
        self, replicas: Beacons, timeouts: LinkTimeouts, clients_ns: Callable[[], int], now: int
    ) -> None:
        self.verdicts: dict[Member, LinkVerdict] = {}
        self.calm = False
        """Whether all was well at the last tick, and all earlier probes were answered."""
        self.links = Links(View())
        self._me = replicas.me
        self._replicas = replicas
        self._timeouts = timeouts
        self._clients_ns = clients_ns
        self._peers: dict[Member, _Link] = {}
        self._now = 0
        """Stands still while this process does: who was away blames no one."""
        self._ticked_ns = now
        self._questions = 0
        self._written: LinkReport | None = None
        self._written_ns = 0
        self._alarm_ns = 0
        """When a link last began to fail. Everybody is probed then, to see how far that goes."""
        self._swept_ns = -_NEVER
        self._crowd = self._turns = 1
        self._clients = False
        """Whether a client of another host was heard since."""

    @property
    def untried(self) -> set[NodeId]:
        """The nodes of which it is not known yet whether they can be reached: this one, too, while
        it knows that of no other."""
        untried = {member.node for member, link in self._peers.items() if not link.tried}
        return untried | {self._me.node} if 0 < len(untried) == len(self._peers) else untried

    # -- etcd

    def adopt(self, view: View) -> None:
        """Nodes or their reports have changed."""
        self.links = Links(view)
        members = (Member(n, r.boot) for n, r in view.nodes.items() if n != self._me.node)
        heard_ns = self._replicas.leases.heard_ns
        self._peers = {m: self._peers.get(m) or _Link(heard_ns(m), self._now) for m in members}
        self._turns = max(1, len(self._peers) // PROBES_AT_ONCE)
        self._crowd = min(CROWD_MAX, self._turns)
        asked = dict(self._reported.unheard) if self._reported else {}
        for member, link in self._peers.items():
            if asked.get(member) == link.question:
                link.asked_ns = min(link.asked_ns, self._now)
            theirs = self.links.reports.get(member.node)
            asks = dict(theirs.unheard).get(self._me, 0) if theirs else 0
            if asks and not link.asks and min(link.beacon_ns, link.ping_ns) == _NEVER:
                self._alarm()
            link.asks = asks
            link.answer = dict(theirs.answers).get(self._me, 0) if theirs else 0

    @property
    def _reported(self) -> LinkReport | None:
        """What etcd has of us."""
        return self.links.reports.get(self._me.node)

    @property
    def report(self) -> LinkReport | None:
        """What it should have: nothing while all is well."""
        if not self.verdicts:
            return None
        unheard = tuple((m, link.question) for m, link in self._peers.items() if link.question)
        answers = tuple((m, link.asks) for m, link in self._peers.items() if link.asks)
        if not unheard and not answers:
            return None
        return LinkReport(
            boot=self._me.boot,
            unheard=unheard,
            refusing=tuple(m for m, link in self._peers.items() if link.refuses),
            answers=answers,
            clients=self._clients,
        )

    def is_report_due(self) -> bool:
        """Whether to write ``report`` now: it is new, or was written and has not shown up."""
        report = self.report
        late = self._now - self._written_ns > self._timeouts.answer_ns
        if report == self._written and (report == self._reported or not late):
            return False
        self._written, self._written_ns = report, self._now
        return True

    # -- probing

    def take_pong(self, member: Member) -> None:
        """A PING was answered, or what is ahead of it gets on."""
        link = self._peers.get(member)
        if link is not None:
            link.ping_ns = _NEVER

    def tick(self, now: int, late: Set[Member] | None = None) -> list[Member]:
        """To be called before each tick of the replicas. Returns who is to be sent a PING.

        An idle node tells which of its partners are ``late``.
        """
        partners = self._replicas.partners
        self._advance(now, dozing=late is not None and self.calm and not partners)
        watched, stretch = (partners, 1) if late is None else (late, IDLE_STRETCH)
        probed = []
        self.verdicts, self.calm = {}, True
        for member, link in self._peers.items():
            self._listen(member, link)
            if link.question or link.asks:
                self.verdicts[member] = self._judge(member, link, member in partners)
            elif self._now < link.trusted_ns:
                self.verdicts[member] = LinkVerdict.OPEN
            if self.verdicts or link.beacon_ns != _NEVER or link.ping_ns != _NEVER:
                self.calm = False
            if self._is_due(link, member in watched, stretch):
                self._probe(member, link, now)
                probed.append(member)
        if self.verdicts and not self._clients:
            self._clients = now - self._clients_ns() < self._now - self._alarm_ns
        return probed

    def _advance(self, now: int, dozing: bool) -> None:
        """``dozing``: ticks are far apart on purpose."""
        passed, self._ticked_ns = now - self._ticked_ns, now
        timeouts = self._timeouts
        self._now += min(passed, (timeouts.mute_ns if dozing else timeouts.answer_ns) // 2)
        if passed > timeouts.mute_ns and not dozing:  # to the replicas everybody seems silent
            for link in self._peers.values():
                link.trusted_ns, link.probed_ns = _NEVER, -_NEVER

    def _leniency(self, link: _Link) -> int:
        """See ``CROWD_MAX``."""
        is_new = self._now - link.met_ns < self._crowd * self._timeouts.slow_ns
        return self._crowd if is_new else 1

    def _is_due(self, link: _Link, watched: bool, stretch: int) -> bool:
        interval = self._timeouts.probe_ns * self._leniency(link)
        if not link.tried:
            interval //= 4  # the planner waits for it
        elif not watched and link.beacon_ns == link.ping_ns == _NEVER:
            interval = self._timeouts.probe_ns * stretch * self._turns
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
        """Begin to ask in etcd for a peer that is not heard, or cease to."""
        granted_ns = self._replicas.leases.heard_ns(member)
        if granted_ns > link.granted_ns:
            link.granted_ns, link.beacon_ns = granted_ns, _NEVER
        mute_since = self._now - self._timeouts.mute_ns * self._leniency(link)
        if link.beacon_ns > mute_since and member in self._replicas.dead:
            link.beacon_ns = mute_since
            link.refuses |= not link.question
            self._alarm()
        if link.beacon_ns <= mute_since or link.ping_ns <= mute_since:
            if not link.question:
                self._ask(link)
            return
        link.question, link.refuses = 0, False
        if link.trusted_ns == _NEVER and link.probed_ns != -_NEVER and not link.asks:
            link.spoke_ns = _NEVER
            if link.beacon_ns == link.ping_ns == _NEVER or link.tried:
                link.tried, link.trusted_ns = True, self._now + self._timeouts.settle_ns

    # -- judging

    def _ask(self, link: _Link) -> None:
        self._questions += 1
        link.question, link.asked_ns = self._questions, _NEVER

    def _judge(self, member: Member, link: _Link, partner: bool) -> LinkVerdict:
        """Of a peer whose link is broken."""
        now, timeouts = self._now, self._timeouts
        link.trusted_ns = _NEVER
        if not link.question or link.answer == link.question:
            link.spoke_ns = min(link.spoke_ns, now + self._head_start(member, link))
            if link.question and partner and now - link.asked_ns > timeouts.slow_ns:
                self._ask(link)  # we may be waiting for one that has died since
        elif now - link.asked_ns > self._time_to_answer():
            link.tried, link.spoke_ns = True, _NEVER
            return LinkVerdict.SILENT
        return self._rank(member, link)

    def _rank(self, member: Member, link: _Link) -> LinkVerdict:
        """Links fail one by one and come back one by one: the ranks in between do not count."""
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
        """A link that refuses is reported so much sooner than others, which fail in silence."""
        theirs = self.links.reports.get(member.node)
        early = link.refuses or (theirs is not None and self._me in theirs.refusing)
        return self._timeouts.mute_ns if early else 0

    def _time_to_answer(self) -> int:
        cut_off = self.links.is_cut_off(self._me.node)
        return self._timeouts.slow_ns if cut_off else self._timeouts.answer_ns
