"""The Self-fence and the Reset rule together: simulated nodes, network and etcd, under faults.

At no time may two members act as owner of one bucket. Every node applies the Reset rule, not only
an elected one; clocks have offsets and rates of their own; a paused node wakes with all that was
sent to it in its queue, and is asked whether it may serve before and after it reads that.
"""

from __future__ import annotations

import random
from collections import Counter
from typing import Any, NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from seeds import amount, schedules

from p2pkv.clock import SECOND_NS
from p2pkv.cluster.membership.fencing import Fencing
from p2pkv.config import local
from p2pkv.types import BootId, Member, NodeId, Revision

TICK_NS = SECOND_NS // 4
TICKS_PER_S = 4
ETCD = "etcd"
CONFIG = local()
Fault = tuple[float, str, Any]
"""Second, kind, arguments."""


class Told(NamedTuple):
    member: Member
    revision: Revision


class Etcd:
    """Registrations under leases, and one bucket for each of the first nodes."""

    def __init__(self, ttl_ticks: int) -> None:
        self.ttl_ticks = ttl_ticks
        self.up = True
        self.revision = 1
        self.leases: dict[Member, int] = {}
        self.boots: dict[str, int] = {}
        self.buckets: dict[int, tuple[Member, int]] = {}
        self.voters: dict[Member, frozenset[NodeId]] = {}
        self.log: list[tuple[int, frozenset[Member]]] = [(1, frozenset())]
        self.data = 0
        """Rises when the data are replaced by those of the backup."""
        self.ranks: dict[int, int] = {}
        """Since then: the revision of the memory that a bucket was written back from."""
        self.backup: tuple[dict[int, Member], list[Member], dict[str, int]] = ({}, [], {})

    def back_up(self) -> None:
        owners = {bucket: owner for bucket, (owner, _) in self.buckets.items()}
        self.backup = owners, list(self.leases), dict(self.boots)

    def restore(self, tick: int) -> None:
        """Revisions go on, as the nodes count them; what came back is no memory of anybody."""
        owners, leases, boots = self.backup
        self.data += 1
        self.ranks.clear()
        self.voters.clear()  # Those of the backup are of another history.
        self.boots = dict(boots)
        self.leases = dict.fromkeys(leases, tick + self.ttl_ticks)
        self._changed()
        self.buckets = {bucket: (owner, self.revision) for bucket, owner in owners.items()}

    def write_back(self, bucket: int, owner: Member, remembered: int) -> None:
        if remembered > self.ranks.get(bucket, 0):
            self.ranks[bucket] = remembered
            self.revision += 1
            self.buckets[bucket] = (owner, self.revision)

    def _changed(self) -> None:
        self.revision += 1
        self.log.append((self.revision, frozenset(self.leases)))

    def register(self, member: Member, tick: int) -> bool:
        if self.boots.get(member.node, 0) > member.boot:
            return False
        if any(m.node == member.node and m != member for m in self.leases):
            return False
        if self.boots.get(member.node, 0) < member.boot:
            self.voters[member] = frozenset()
        self.boots[member.node] = member.boot
        self.leases[member] = tick + self.ttl_ticks
        self._changed()
        return True

    def keep_alive(self, member: Member, tick: int) -> bool:
        if member not in self.leases:
            return False
        self.leases[member] = tick + self.ttl_ticks
        return True

    def expire(self, tick: int) -> None:
        for member in [m for m, end in self.leases.items() if end <= tick]:
            del self.leases[member]
            self._changed()

    def lose_leases(self) -> None:
        """As when the leader's disk stalls: all sessions end although their nodes live."""
        self.leases.clear()
        self._changed()

    def lose_lease(self, name: str) -> None:
        for member in [m for m in self.leases if m.node == name]:
            del self.leases[member]
            self._changed()

    def recover(self, tick: int) -> None:
        """A new leader gives each lease its full time again."""
        self.up = True
        self.leases = dict.fromkeys(self.leases, tick + self.ttl_ticks)

    def put(self, bucket: int, owner: Member, expected: int) -> bool:
        if self.buckets[bucket][1] != expected:
            return False
        self.revision += 1
        self.buckets[bucket] = (owner, self.revision)
        return True


class Node:
    """A node's loop around its Fencing."""

    def __init__(self, sim: Sim, member: Member, rule: type[Fencing]) -> None:
        self.sim = sim
        self.member = member
        self.fencing = rule(CONFIG, member)
        self.fencing.propose_voters(frozenset())
        self.offset = sim.rng.randrange(1 << 50)
        self.rate = sim.rng.choice([0.99, 1.0, 1.01])
        self.paused_until = 0
        self.queue: list[Any] = []
        self.contact = -(1 << 62)
        self.view_revision = sim.etcd.log[-1][0] - 1
        """A new process knows nothing of the members that have left before it."""
        self.members: frozenset[Member] = frozenset()
        self.watch_stalled_until = 0
        self.owned: dict[int, int] = {}
        """Buckets we believe to own, with the revision of the record."""
        self.table: dict[int, tuple[Member, int]] = {}
        self.confirmed = False
        self.data = sim.etcd.data
        self.proposals: list[tuple[int, int, int]] = []

    @property
    def now(self) -> int:
        return self.offset + int(self.rate * self.sim.tick * TICK_NS)

    def serving(self) -> set[int]:
        return set(self.owned) if self.fencing.may_serve(self.now, self.contact) else set()

    def step(self) -> None:
        for message in self.queue:
            self._receive(message)
        self.queue.clear()
        if self.sim.linked(self.member.node, ETCD) and self.sim.etcd.up:
            self._talk_to_etcd()
        if self.sim.tick % 2 == 0:
            for peer, heartbeat in sorted(self.fencing.beat(self.now, self.contact).items()):
                self.sim.counts["heartbeats"] += 1
                self.sim.send(self.member.node, peer, heartbeat)
        if self.sim.tick % TICKS_PER_S == 0:
            self._tell_one()

    def _receive(self, message: Any) -> None:
        if isinstance(message, Told):
            self.fencing.note_revision(*message)
        elif self.fencing.heard(message, self.now):
            answer = self.fencing.answer(message, self.now, self.contact)
            if answer is not None:
                self.sim.counts["answers"] += 1
                self.sim.send(self.member.node, message.sender, answer)

    def _tell_one(self) -> None:
        """What the digests of ``swim`` carry."""
        peers = sorted(self.fencing.peers())
        if peers:
            peer = peers[self.sim.tick // TICKS_PER_S % len(peers)]
            told = Told(self.member, self.fencing.reported_revision(self.now))
            self.sim.send(self.member.node, peer, told)

    def _talk_to_etcd(self) -> None:
        etcd, tick = self.sim.etcd, self.sim.tick
        if tick >= self.watch_stalled_until:
            self._watch()
        if tick % TICKS_PER_S == 0:
            if etcd.keep_alive(self.member, tick):
                if self._may_be_given_up():
                    return
                if not self.confirmed:
                    self._confirm()
                self.contact = self.now
            else:
                self.confirmed = False
                etcd.register(self.member, tick)
        self._commit()
        owners = {owner for owner, _ in self.table.values()}
        self._record_voters(owners)
        for owner in self.fencing.unread_voters():
            self.fencing.note_voters(owner, etcd.voters.get(owner), self.now, self.now)
        for lost in sorted(self.fencing.lost(self.now, owners)):
            for bucket, (owner, revision) in self.table.items():
                if owner == lost:
                    delay = self.sim.rng.choice(self.sim.commit_delays)
                    self.proposals.append((tick + delay, bucket, revision))

    def _record_voters(self, owners: set[Member]) -> None:
        etcd = self.sim.etcd
        voters = frozenset(member.node for member in owners | self.members)
        if self.data != etcd.data or etcd.boots.get(self.member.node) != self.member.boot:
            return
        if etcd.voters.get(self.member) != voters:
            self.fencing.propose_voters(voters)
            etcd.voters[self.member] = voters
            self.fencing.confirm_voters(voters, self.now)

    def _may_be_given_up(self) -> bool:
        """The session came back with a backup, maybe, and the watch has not told yet."""
        lasting = self.sim.etcd.ttl_ticks * TICK_NS
        return self.data != self.sim.etcd.data and self.now - self.contact > lasting

    def _watch(self) -> None:
        if self.data != self.sim.etcd.data:
            self.data, self.confirmed = self.sim.etcd.data, False
            for bucket, (owner, revision) in self.table.items():
                self.sim.etcd.write_back(bucket, owner, revision)
        for revision, members in self.sim.etcd.log:
            if revision > self.view_revision:
                self.fencing.register(members, Revision(revision))
        self.view_revision, self.members = self.sim.etcd.log[-1]
        self.table = dict(self.sim.etcd.buckets)
        self.owned = {b: rev for b, (owner, rev) in self.table.items() if owner == self.member}

    def _confirm(self) -> None:
        """Write again what we own, before a new session counts as a contact."""
        self.confirmed = True
        etcd = self.sim.etcd
        for bucket, revision in list(self.owned.items()):
            if etcd.put(bucket, self.member, revision):
                self.owned[bucket] = etcd.buckets[bucket][1]
            else:
                del self.owned[bucket]

    def _commit(self) -> None:
        due = [p for p in self.proposals if p[0] <= self.sim.tick]
        self.proposals = [p for p in self.proposals if p[0] > self.sim.tick]
        for _, bucket, revision in due:
            old = self.sim.etcd.buckets[bucket][0]
            if self.sim.etcd.put(bucket, self.member, revision):
                self.sim.counts["resets"] += 1
                if old in self.sim.nodes_by_member():
                    self.sim.counts["resets of living owners"] += 1


class Sim:
    """Runs nodes and etcd tick by tick, injects the faults, and checks that owners are unique."""

    def __init__(
        self,
        count: int,
        faults: list[Fault],
        seed: int = 0,
        rule: type[Fencing] = Fencing,
        node: type[Node] = Node,
        ttl_s: int = 5,
        commit_delays: tuple[int, ...] = (0, 0, 1, 8, 60),
    ) -> None:
        self.rng = random.Random(seed)
        self.rule = rule
        self.node = node
        self.commit_delays = commit_delays
        self.faults = faults
        self.tick = 0
        self.etcd = Etcd(ttl_s * TICKS_PER_S)
        self.cut: set[tuple[str, str]] = set()
        self.slow: dict[tuple[str, str], int] = {}
        self.loss = 0.0
        self.flying: list[tuple[int, Member, Any]] = []
        self.counts: Counter[str] = Counter()
        self.nodes: dict[str, Node] = {}
        for i in range(count):
            self.join(f"n{i}")
        for i, node in enumerate(list(self.nodes.values())):
            self.etcd.buckets[i] = (node.member, 1)
        self.etcd.back_up()

    def join(self, name: str) -> None:
        boot = BootId(self.etcd.boots.get(name, 0) + 1)
        member = Member(NodeId(name), boot)
        self.nodes[name] = self.node(self, member, self.rule)

    def nodes_by_member(self) -> dict[Member, Node]:
        return {node.member: node for node in self.nodes.values()}

    def linked(self, a: str, b: str) -> bool:
        return (a, b) not in self.cut

    def send(self, source: str, target: Member, heartbeat: Any) -> None:
        if self.linked(source, target.node) and self.rng.random() >= self.loss:
            delay = self.slow.get((source, target.node), 0)
            self.flying.append((self.tick + delay, target, heartbeat))

    def run(self, ticks: int) -> None:
        for _ in range(ticks):
            self.tick += 1
            for at_s, kind, arguments in self.faults:
                if round(at_s * TICKS_PER_S) == self.tick:
                    self._inject(kind, arguments)
            if self.etcd.up:
                self.etcd.expire(self.tick)
            self._deliver()
            self.check()
            for node in list(self.nodes.values()):
                if node.paused_until <= self.tick:
                    node.step()
                    self.check()

    def _deliver(self) -> None:
        here = [f for f in self.flying if f[0] <= self.tick]
        self.flying = [f for f in self.flying if f[0] > self.tick]
        for _, target, heartbeat in here:
            node = self.nodes.get(target.node)
            if node is not None:
                node.queue.append(heartbeat)

    def check(self) -> None:
        owner_of: dict[int, Member] = {}
        for node in self.nodes.values():
            if node.paused_until > self.tick:
                continue
            serving = node.serving()
            if serving and node.now - node.contact > 10 * SECOND_NS:
                self.counts["served on the word of a majority"] += 1
            if node.owned and not serving:
                self.counts["fenced"] += 1
            for bucket in serving:
                other = owner_of.setdefault(bucket, node.member)
                assert other == node.member, (
                    f"tick {self.tick}: bucket {bucket} is served by {other} and {node.member}"
                )

    def _inject(self, kind: str, arguments: Any) -> None:
        getattr(self, "_" + kind)(arguments)

    def _partition(self, groups: dict[str, int]) -> None:
        names = [*self.nodes, ETCD]
        group = {name: groups.get(name, 0) for name in names}
        self.cut = {(a, b) for a in names for b in names if group[a] != group[b]}

    def _one_way(self, links: list[tuple[str, str]]) -> None:
        self.cut |= set(links)

    def _open_one_way(self, link: tuple[str, str]) -> None:
        self.cut.discard(link)

    def _old_news(self, name: str) -> None:
        """A member of etcd that lags behind delivers changes, and no contact."""
        node = self.nodes[name]
        for revision, members in self.etcd.log:
            if revision > node.view_revision and node.member in members:
                node.fencing.register(members, Revision(revision))

    def _back_up(self, _: Any) -> None:
        self.etcd.back_up()

    def _restore(self, _: Any) -> None:
        self.etcd.restore(self.tick)

    def _heal(self, _: Any) -> None:
        self.cut.clear()
        self.slow.clear()
        self.loss = 0.0

    def _delay(self, arguments: tuple[str, str, int]) -> None:
        source, target, ticks = arguments
        self.slow[source, target] = ticks

    def _lossy(self, loss: float) -> None:
        self.loss = loss

    def _pause(self, arguments: tuple[str, int]) -> None:
        name, ticks = arguments
        if name in self.nodes:
            self.nodes[name].paused_until = self.tick + ticks

    def _stall_watch(self, arguments: tuple[str, int]) -> None:
        name, ticks = arguments
        if name in self.nodes:
            self.nodes[name].watch_stalled_until = self.tick + ticks

    def _etcd_down(self, _: Any) -> None:
        self.etcd.up = False

    def _etcd_up(self, _: Any) -> None:
        self.etcd.recover(self.tick)

    def _leases_lost(self, _: Any) -> None:
        self.etcd.lose_leases()

    def _lease_lost(self, name: str) -> None:
        self.etcd.lose_lease(name)

    def _crash(self, name: str) -> None:
        self.nodes.pop(name, None)

    def _restart(self, name: str) -> None:
        if name in self.nodes:
            self.join(name)

    def _start(self, name: str) -> None:
        if name not in self.nodes:
            self.join(name)


NAMES = [f"n{i}" for i in range(5)]
JOINERS = [f"j{i}" for i in range(4)]
ENDS = [*NAMES, *JOINERS, ETCD]
DURATION_S = 110

KINDS: dict[str, Any] = {
    "partition": lambda r: {name: int(r.random() < 0.5) for name in ENDS},
    "one_way": lambda r: [tuple(r.sample(ENDS, 2)) for _ in range(r.randint(1, 5))],
    "heal": lambda r: None,
    "delay": lambda r: (*r.sample(NAMES, 2), r.choice([1, 4, 40, 160])),
    "lossy": lambda r: r.choice([0.1, 0.5]),
    "pause": lambda r: (r.choice(NAMES), r.choice([8, 30, 60, 120, 200])),
    "stall_watch": lambda r: (r.choice(NAMES), r.choice([8, 60, 120])),
    "etcd_down": lambda r: None,
    "etcd_up": lambda r: None,
    "leases_lost": lambda r: None,
    "back_up": lambda r: None,
    "restore": lambda r: None,
    "lease_lost": lambda r: r.choice(NAMES),
    "crash": lambda r: r.choice(NAMES),
    "restart": lambda r: r.choice(NAMES),
    "start": lambda r: r.choice(NAMES + JOINERS),
}


def run_seed(seed: int, **options: Any) -> Counter[str]:
    rng = random.Random(seed)
    faults: list[Fault] = []
    for _ in range(rng.randint(2, 9)):
        kind = rng.choice(list(KINDS))
        faults.append((rng.uniform(5, DURATION_S - 3), kind, KINDS[kind](rng)))
    sim = Sim(rng.randint(2, 5), faults, seed, ttl_s=rng.choice([5, 5, 40]), **options)
    sim.run(DURATION_S * TICKS_PER_S)
    return sim.counts


# -- random schedules ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "first", [0, *(pytest.param(n, marks=pytest.mark.long) for n in (40, 80, 120))]
)
def test_no_two_owners_in_random_schedules(first: int) -> None:
    counts: Counter[str] = Counter()
    for seed in schedules(40, first):
        try:
            counts += run_seed(seed)
        except AssertionError as e:
            raise AssertionError(f"seed {seed}: {e}") from e
    assert counts["resets"] > 0, "too little happened"
    assert counts["served on the word of a majority"] > 0, "too little happened"
    assert counts["fenced"] > 0, "too little happened"


@pytest.mark.long
@settings(max_examples=amount(30, 200), deadline=None)
@given(data=st.data())
def test_no_two_owners_in_searched_schedules(data: st.DataObject) -> None:
    end = st.sampled_from(ENDS)
    name = st.sampled_from(NAMES)
    fault = st.one_of(
        st.tuples(st.just("partition"), st.dictionaries(end, st.integers(0, 2))),
        st.tuples(st.just("one_way"), st.lists(st.tuples(end, end), max_size=6)),
        st.tuples(st.just("delay"), st.tuples(name, name, st.integers(1, 160))),
        st.tuples(st.just("lossy"), st.sampled_from([0.1, 0.5, 0.8])),
        st.tuples(st.just("pause"), st.tuples(name, st.integers(1, 200))),
        st.tuples(st.just("stall_watch"), st.tuples(name, st.integers(1, 120))),
        st.tuples(st.sampled_from(["heal", "etcd_down", "etcd_up", "leases_lost"]), st.none()),
        st.tuples(st.sampled_from(["back_up", "restore"]), st.none()),
        st.tuples(st.sampled_from(["crash", "start", "lease_lost"]), st.sampled_from(ENDS[:-1])),
    )
    times = st.integers(16, 75 * TICKS_PER_S)
    drawn = data.draw(st.lists(st.tuples(times, fault), max_size=12))
    faults = [(tick / TICKS_PER_S, kind, arguments) for tick, (kind, arguments) in drawn]
    sim = Sim(
        data.draw(st.integers(3, 5)),
        faults,
        data.draw(st.integers(0, 1 << 16)),
        ttl_s=data.draw(st.sampled_from([5, 40])),
    )
    sim.run(80 * TICKS_PER_S)


# -- the races that the rules are made for ---------------------------------------------------------


class SeesNow(Fencing):
    """Serves whenever a majority is seen none of which had contact: the rule at its simplest."""

    def may_serve(self, now: int, last_etcd_contact_ns: int) -> bool:
        if now - last_etcd_contact_ns <= self._fence_ns:
            return True
        members = [
            node for node in self._base if (p := self._peers.get(node)) and self._fresh(p, now)
        ]
        recent = any(now - p.contact_at_ns < self._recent_ns for p in self._peers.values())
        return 2 * (len(members) + 1) > len(self._base) and not recent


class TakesOldNews(Fencing):
    """Dates a heartbeat by its arrival."""

    def _record_response(self, peer: Any, report: Any, now: int) -> None:
        super()._record_response(peer, report, now)
        peer.echo_ns = now


class IgnoresContacts(Fencing):
    def _is_recent(self, report: Any) -> bool:
        return False


class RelaysNothing(Fencing):
    def _relayed(self) -> list[NodeId]:
        return []


class SeesOneWay(Fencing):
    """Counts who is heard, not who has heard."""

    def _is_informed(self, node: NodeId, now: int) -> bool:
        peer = self._peers.get(node)
        return peer is None or self._fresh(peer, now)


class InformedJustNow(Fencing):
    def _is_informed(self, node: NodeId, now: int) -> bool:
        peer = self._peers.get(node)
        return peer is None or now <= peer.informed_until_ns


class CountsNewcomers(Fencing):
    """Takes the majority of those that are registered now."""

    def _half_informed(self, revision: Revision, now: int) -> bool:
        informed = [self._is_informed(node, now) for node in self._registered]
        return 2 * sum(informed) > len(informed)


class NeedsNoMajority(Fencing):
    def _half_informed(self, revision: Revision, now: int) -> bool:
        return True


class NeedsNoVoters(Fencing):
    def note_voters(self, owner: Member, voters: Any, asked_ns: int, now: int) -> None:
        super().note_voters(owner, frozenset(), asked_ns, now)


class TakesTheRegisteredForVoters(Fencing):
    def note_voters(self, owner: Member, voters: Any, asked_ns: int, now: int) -> None:
        super().note_voters(owner, self._registered.keys(), asked_ns, now)


class IgnoresItsVoters(Fencing):
    """Serves on the word of a majority of those that were registered last."""

    def propose_voters(self, voters: frozenset[NodeId]) -> None:
        pass


class TellsTheNewestSet(Fencing):
    """Also while it serves on the word of a majority of an older one."""

    def reported_revision(self, now: int) -> Revision:
        return self._base_revision


class NeverConfirms(Node):
    """Goes on under a new session without writing its records again."""

    def _confirm(self) -> None:
        self.confirmed = True


class TrustsItsSession(Node):
    """Counts a contact although its session may have come back with a backup."""

    def _may_be_given_up(self) -> bool:
        return False


def both_ways(a: str, *others: str) -> list[tuple[str, str]]:
    return [link for b in others for link in ((a, b), (b, a))]


CUT_N0 = ("one_way", both_ways("n0", "n1", "n2", ETCD))
RACES: dict[str, tuple[list[Fault], dict[str, Any], dict[str, Any]]] = {
    "etcd dies after the reset, and the old owner sees a quiet majority": (
        [(10, *CUT_N0), (40, "etcd_down", None), (47, "heal", None)],
        {},
        {"rule": SeesNow},
    ),
    "heartbeats of an earlier outage arrive when etcd is back": (
        [
            (10, "etcd_down", None),
            (16, "delay", ("n1", "n0", 10 * TICKS_PER_S)),
            (17, "delay", ("n1", "n0", 17 * TICKS_PER_S)),
            (18, "delay", ("n1", "n0", 24 * TICKS_PER_S)),
            (19, "delay", ("n1", "n0", 31 * TICKS_PER_S)),
            (20, *CUT_N0),
            (20, "etcd_up", None),
        ],
        {},
        {"rule": TakesOldNews},
    ),
    "an owner is cut off from etcd alone": (
        [(10, "one_way", both_ways("n0", ETCD))],
        {},
        {"rule": IgnoresContacts},
    ),
    "an owner hears only a member that has no contact, but knows of one": (
        [(10, "one_way", [*both_ways("n0", ETCD, "n2"), *both_ways("n1", ETCD)])],
        {},
        {"rule": RelaysNothing},
    ),
    "a member that is heard does not hear that there is contact": (
        [
            # n0 and n1 both count n0, vouch for each other, and so go on asking n2.
            (10, "one_way", [*both_ways("n0", ETCD), *both_ways("n1", ETCD)]),
            (10, "lease_lost", "n0"),
            (12.5, "one_way", [("n2", "n0"), ("n2", "n1")]),
        ],
        {"ttl_s": 40},
        {"rule": SeesOneWay},
    ),
    "a member hears of the contact only just before the reset": (
        [
            (10, "one_way", both_ways("n0", ETCD)),
            (10, "lease_lost", "n0"),
            (12.5, "one_way", [*both_ways("n1", ETCD), ("n2", "n0"), ("n2", "n1")]),
            (29, "heal", None),
            (29, "one_way", [*both_ways("n0", ETCD, "n2"), *both_ways("n1", ETCD)]),
        ],
        {"ttl_s": 40},
        {"rule": InformedJustNow},
    ),
    "members that join outvote those that are cut off": (
        [
            (5, "start", "j0"),
            (15, "partition", {"n0": 1, "n1": 1, "n2": 1}),
            (16, "start", "j1"),
            (16, "start", "j2"),
            (16, "start", "j3"),
        ],
        {},
        {"rule": CountsNewcomers},
    ),
    "a node that is vouched for learns late of members that joined": (
        [
            (6, "stall_watch", ("n0", 400)),
            (7, "start", "j0"),
            (7, "start", "j1"),
            (7, "start", "j2"),
            (12, "partition", {"n0": 1, "n1": 1}),
            (45, "old_news", "n0"),
            (45, "open_one_way", ("n0", "j0")),
        ],
        {},
        {"rule": TellsTheNewestSet},
    ),
    "a minority keeps contact": (
        [(10, "partition", {"n0": 1, "n1": 1})],
        {},
        {"rule": NeedsNoMajority},
    ),
    "a minority restarts while a majority is cut off": (
        [(10, "partition", {"n0": 1, "n1": 1}), (20, "restart", "n2")],
        {},
        {"rule": NeedsNoVoters},
    ),
    "a minority restarts, and members join, while a majority is cut off": (
        [(10, "partition", {"n0": 1, "n1": 1}), (20, "restart", "n2"), (20, "start", "j0")],
        {},
        {"rule": TakesTheRegisteredForVoters},
    ),
    "the last node of a power cut is only cut off, and the others start again": (
        [
            (10, "crash", "n1"),
            (10, "crash", "n2"),
            (18, *CUT_N0),
            (25, "start", "n1"),
            (25, "start", "n2"),
        ],
        {},
        {"rule": IgnoresItsVoters},
    ),
    "a reset is carried out late, when the owner is back": (
        [(10, *CUT_N0), (35, "stall_watch", ("n0", 160)), (38, "heal", None)],
        {"commit_delays": (60,)},
        {"node": NeverConfirms},
    ),
    "etcd is restored to a time before the reset, and the old owner is back": (
        [
            (8, "back_up", None),
            (10, *CUT_N0),
            (45, "restore", None),
            (45, "stall_watch", ("n0", 60)),
            (46, "heal", None),
        ],
        {},
        {"node": TrustsItsSession},
    ),
}


@pytest.mark.parametrize("race", RACES)
def test_race_leaves_one_owner(race: str) -> None:
    faults, options, _ = RACES[race]
    Sim(3, faults, **options).run(70 * TICKS_PER_S)


@pytest.mark.parametrize("race", RACES)
def test_race_would_leave_two_owners_without_the_measure_against_it(race: str) -> None:
    faults, options, mutant = RACES[race]
    with pytest.raises(AssertionError, match="is served by"):
        Sim(3, faults, **options, **mutant).run(70 * TICKS_PER_S)


# -- what the rules must allow ---------------------------------------------------------------------


def run(count: int, faults: list[Fault], duration_s: float) -> Sim:
    sim = Sim(count, faults)
    sim.run(round(duration_s * TICKS_PER_S))
    return sim


def serving(sim: Sim) -> dict[str, set[int]]:
    return {name: node.serving() for name, node in sim.nodes.items()}


def test_all_serve_through_a_long_outage_of_etcd() -> None:
    sim = run(5, [(10, "etcd_down", None)], 10)
    for _ in range(120):
        sim.run(TICKS_PER_S)
        assert serving(sim) == {f"n{i}": {i} for i in range(5)}


def test_the_others_serve_when_a_node_is_killed_during_an_outage_of_etcd() -> None:
    sim = run(5, [(10, "etcd_down", None), (20, "crash", "n4")], 80)
    assert serving(sim) == {f"n{i}": {i} for i in range(4)}


def test_lossy_gossip_does_not_fence_during_an_outage_of_etcd() -> None:
    sim = run(5, [(10, "etcd_down", None), (10, "lossy", 0.5)], 120)
    assert serving(sim) == {f"n{i}": {i} for i in range(5)}


def test_round_robin_polling_avoids_fencing_in_an_outage_and_resets_a_dead_nodes_bucket(
    monkeypatch,
) -> None:
    monkeypatch.setattr("p2pkv.cluster.membership.fencing.ASKED_PER_BEAT", 1)
    faults = [(10, "etcd_down", None), (20, "crash", "n10"), (40, "etcd_up", None)]
    sim = run(11, faults, 5)
    sim.counts.clear()  # Nodes are fenced until their first contact.
    sim.run(67 * TICKS_PER_S)
    assert (sim.counts["fenced"], sim.counts["resets"]) == (0, 1)


def test_an_isolated_node_is_fenced_after_ten_seconds() -> None:
    sim = run(3, [(10, *CUT_N0)], 19)
    assert serving(sim)["n0"] == {0}
    sim.run(2 * TICKS_PER_S)
    assert serving(sim)["n0"] == set()


def test_a_paused_node_wakes_fenced() -> None:
    sim = run(3, [(10, "pause", ("n0", 15 * TICKS_PER_S))], 24.75)
    assert serving(sim)["n0"] == set()


def test_a_fenced_node_whose_buckets_were_not_reset_serves_again_after_contact() -> None:
    sim = run(3, [(10, *CUT_N0), (25, "heal", None)], 30)
    assert serving(sim)["n0"] == {0}


@pytest.mark.parametrize("count", [2, 3])
def test_the_bucket_of_a_dead_node_is_reset_once(count: int) -> None:
    sim = run(count, [(10, "crash", "n0")], 45)
    assert sim.counts["resets"] == 1
    assert sum(0 in buckets for buckets in serving(sim).values()) == 1


POWER_CUT: list[Fault] = [(10 + i, "crash", f"n{4 - i}") for i in range(5)]
RETURNS: list[Fault] = [(30, "start", f"n{i}") for i in range(1, 5)]
HISTORIES: dict[str, tuple[int, list[Fault]]] = {
    "a power cut": (5, [*POWER_CUT, *RETURNS]),
    "a power cut that it outlasts for a while": (
        5,
        [*POWER_CUT[:4], (22, "crash", "n0"), *RETURNS],
    ),
    "a power cut of two": (2, [*POWER_CUT, RETURNS[0]]),
    "a power cut with etcd": (
        3,
        [(9, "etcd_down", None), *POWER_CUT, (30, "etcd_up", None), *RETURNS[:2]],
    ),
    "all others restart in turn": (
        3,
        [(10, "crash", "n0"), (20, "restart", "n1"), (30, "restart", "n2")],
    ),
    "it dies before anybody has heard it": (3, [(1.25, "crash", "n0")]),
}


@pytest.mark.parametrize("history", HISTORIES)
def test_the_bucket_of_a_node_that_stays_unavailable_is_reset_in_time(history: str) -> None:
    count, faults = HISTORIES[history]
    sim = Sim(count, faults, commit_delays=(0,))
    limit_s = max(at_s for at_s, *_ in faults) + 5 + CONFIG.reset_after_s + 3
    sim.run(round(limit_s * TICKS_PER_S))
    assert sim.etcd.buckets[0][0].node != "n0"


def test_no_bucket_is_reset_within_twenty_seconds_of_session_expiry() -> None:
    sim = run(3, [(10, "crash", "n0")], 33)
    assert sim.counts["resets"] == 0
