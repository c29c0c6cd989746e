"""What the elected node proposes so that the buckets come to lie as planned. Pure.

The planner never moves data and never takes a bucket from an owner that may be alive: it writes
into ``assigned`` where the copies should be. The owner brings them there and then writes the next
epoch itself. Only a bucket that has no owner, or whose copies are all provably gone, gets its
primary from here.

A step looks only at buckets with which something is the matter, and long work is spread over
several steps: the node that plans has leases to renew meanwhile.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence, Set

import msgspec

from p2pkv.clock import MILLISECOND_NS, Clock, seconds
from p2pkv.config import NodeConfig, default
from p2pkv.errors import InvalidArgument
from p2pkv.placement.census import Census, in_flight, of_any
from p2pkv.placement.census import copies as copies
from p2pkv.placement.detours import Detours
from p2pkv.placement.histories import counts, next_epoch
from p2pkv.placement.provisional import Provisional
from p2pkv.placement.records import BucketChange, BucketRecord, EtcdHistory, Versioned, View
from p2pkv.ring import Factors, NodeSpec, Placement, sample
from p2pkv.types import BootId, BucketId, Epoch, Member, NodeId, Revision

SLICE_NS = 10 * MILLISECOND_NS
"""For taking in records, in one step; and as long for planning."""
RUSH, RUSH_SETTLES_MAX = 4, 30
"""Where so many nodes join at once, more will: the plan waits for a lull, but only so long."""
ROUND_BUCKETS = 1024
"""Where more buckets wait for the same thing, they take turns."""

# -- the table as nodes and clients read it --------------------------------------------------------


def holders(view: View) -> set[Member]:
    """All members that a bucket record names as holding a copy."""
    return {member for v in view.buckets.values() for member in copies(v.record)}


def registered(view: View) -> set[Member]:
    """The members that have a node record."""
    return {Member(node, record.boot) for node, record in view.nodes.items()}


# -- planning --------------------------------------------------------------------------------------


class PlannerLimits(msgspec.Struct, frozen=True, kw_only=True):
    """How fast the planner acts."""

    moves_in_flight: int = 256
    """Buckets that are assigned elsewhere at the same time, in the whole cluster. Their owners move
    ``moves_max`` of them at once; the others wait there, which spares a round of planning each."""
    moves_per_node: int = 32
    """The same for one node, as source and as target."""
    settle_s: float = 0.5
    """A change of the nodes is acted upon so much later: others may come or go with it."""
    rebuild_delay_s: float = default(NodeConfig, "rebuild_delay_s")
    """A node that is gone keeps its place for so long, where there are other copies: it may be
    back, and what it held need not be copied all over the cluster."""
    return_s: float = 20.0
    """So long the nodes have to write back records that etcd has lost (``histories``)."""
    reset_after_s: float = default(NodeConfig, "reset_after_s")
    """A record that was written back is not reset any sooner (``provisional``)."""

    def __post_init__(self) -> None:
        for field in ("moves_in_flight", "moves_per_node"):
            if getattr(self, field) < 1:
                raise InvalidArgument(f"{field} = {getattr(self, field)}: must be at least 1")
        for field in ("settle_s", "rebuild_delay_s", "return_s", "reset_after_s"):
            if getattr(self, field) < 0:
                raise InvalidArgument(f"{field} = {getattr(self, field)}: must not be negative")


class _Inputs(msgspec.Struct, frozen=True):
    """All that the plan depends on besides the table before."""

    nodes: dict[NodeId, NodeSpec]
    bucket_count: int
    replication_factor: int


class Planner:
    """Keeps the plan of a cluster, and proposes the changes that lead to it.

    It can be made anew at any time (another node was elected): everything that matters stands in
    the bucket records, and ``plan`` keeps what it finds there. Without a ``clock`` each step does
    all the work that there is.
    """

    def __init__(self, limits: PlannerLimits | None = None, clock: Clock = lambda: 0) -> None:
        self.limits = limits or PlannerLimits()
        self.census = Census()
        self.placement = Placement(0)
        self.astray: set[int] = set()
        """Buckets that are assigned otherwise than planned."""
        self.missing: set[int] = set()
        """Buckets without a record."""
        self.rounds = 0
        self.busy = False
        """Whether the last step has left work for the next, which should follow at once."""
        self.at_rest = False
        """Whether all was well, and as planned, at the last step: time alone changes nothing."""
        self._clock = clock
        self._wished: list[int] = []
        self._planning: Iterator[None] = iter(())
        self._settle_ns = seconds(self.limits.settle_s)
        self._rebuild_ns = seconds(self.limits.rebuild_delay_s)
        self.detours = Detours(self._rebuild_ns)
        self._gone_since: dict[NodeId, int] = {}
        """Nodes that ought to hold copies and are not there."""
        self._return_ns = seconds(self.limits.return_s)
        self._returned = EtcdHistory()
        """The history in which they had their time."""
        self._returning_to = EtcdHistory()
        self._returning_ns = 0
        self.provisional = Provisional(seconds(self.limits.reset_after_s))
        self._inputs: _Inputs | None = None
        self._changed_ns: int | None = None
        self._joined = self._joined_ns = 0

    @property
    def target(self) -> Sequence[tuple[NodeId, ...]]:
        """By bucket: where its copies should be, primary first. Empty before the first plan."""
        return self.placement.table

    @property
    def holders(self) -> Collection[Member]:
        """The members that hold a copy, as of the last step."""
        return self.census.held.keys()

    def wish(self, bucket: int, nodes: tuple[NodeId, ...]) -> bool:
        """Plan the bucket for these nodes, primary first. False: that is not legal, or not now."""
        if self.busy or not self.placement.allows(nodes):
            return False
        if not _same(nodes, self.target[bucket]):
            self.placement.put(bucket, nodes)
            self._wished.append(bucket)
            self.at_rest = False
        return True

    def step(
        self,
        view: View,
        live: Collection[Member],
        lost: Collection[Member],
        now: int,
        untried: Set[NodeId] = frozenset(),
        shares: Factors | None = None,
    ) -> list[BucketChange]:
        """The changes to propose now; each is guarded by what ``view`` shows of its bucket.

        ``live`` are the members that are heard from, ``lost`` those that the Reset rule gives up
        (``Fencing.lost``). To be called when one of the three changed, and at least once in
        ``settle_s`` as long as ``pending``. What it proposed and is not in ``view`` yet is
        proposed again. ``untried`` nodes get nothing yet: nobody knows if they can be reached.
        ``shares`` multiply the weights, should a plan be made; they are no reason for one.
        """
        self.busy = self.at_rest = False
        self.provisional.follow(view, now)
        if view.meta is None or self._returning(view, now):
            return []
        if not (self._finishes(self._planning) and self._finishes(self._follow(view))):
            return []
        members = {m.node: m for m in registered(view) & set(live)}
        expected = self._expected_back(view, members, now)
        if not expected and self._is_plan_due(inputs := _inputs(view, members), now):
            self._planning = self._replan(view, inputs, shares or {})
            if not self._finishes(self._planning):
                return []
        self.rounds += 1
        self.detours.adopt(view, now)
        round_ = _Round(self, view, members, set(live), set(lost), expected, now)
        changes = round_.changes()
        unplaced = changes or round_.waits or self.astray or self.missing or self.census.in_flight
        self.at_rest = not (unplaced or self.pending or expected or self.detours.ends)
        return [change for change in changes if untried.isdisjoint(change.record.assigned)]

    @property
    def pending(self) -> bool:
        """Whether a change of the nodes waits for ``settle_s`` to pass."""
        return self._changed_ns is not None

    def queued(self, view: View) -> int:
        """Buckets that have all their copies, and wait for their turn to move."""
        records = ((view.buckets.get(BucketId(b)), self.target[b]) for b in self.astray)
        return sum(
            len(found.record.in_sync) >= len(wanted) and not _same(wanted, found.record.assigned)
            for found, wanted in records
            if found and wanted and wanted != found.record.assigned
        )

    def _finishes(self, work: Iterator[None]) -> bool:
        """Go on with it for one slice of time."""
        next(work, None)  # finding where to go on must not use the slice up
        end = self._clock() + SLICE_NS
        self.busy = any(self._clock() > end for _ in work)
        return not self.busy

    def _follow(self, view: View) -> Iterator[None]:
        while self._wished:
            self._compare(view, self._wished.pop())
        for bucket in self.census.follow(view.buckets):
            if bucket < len(self.target):
                self._compare(view, bucket)
            yield

    def _compare(self, view: View, bucket: int) -> None:
        found = view.buckets.get(BucketId(bucket))
        astray = found is not None and not _same(self.target[bucket], found.record.assigned)
        (self.astray.add if astray else self.astray.discard)(bucket)
        (self.missing.discard if found else self.missing.add)(bucket)

    def _returning(self, view: View, now: int) -> bool:
        """Whether nodes may still write back what etcd has lost, and register again."""
        history = view.history
        if not history.mark or history == self._returned:
            return False
        if history != self._returning_to:
            self._returning_to, self._returning_ns = history, now
        wanted = view.meta.bucket_count if view.meta else 0
        there = sum(counts(record, history) for record in view.buckets.values())
        # Also if all are there: somebody may know a newer one.
        time_ns = self._return_ns if there < wanted else self._return_ns // 10
        if now - self._returning_ns <= time_ns:
            return True
        self._returned = history
        return False

    def _expected_back(self, view: View, members: dict[NodeId, Member], now: int) -> set[NodeId]:
        """Nodes that are gone for less than ``rebuild_delay_s``, if there are other copies."""
        if view.replication_factor == 1:
            return set()
        named, since = self.census.assigned.keys(), self._gone_since
        self._gone_since = {node: since.get(node, now) for node in named - members.keys()}
        return {n for n, at in self._gone_since.items() if now - at < self._rebuild_ns}

    def _is_plan_due(self, inputs: _Inputs, now: int) -> bool:
        if inputs == self._inputs:
            self._changed_ns = None
            return False
        if self._changed_ns is None:
            self._changed_ns, self._joined = now, 0
        joined = len(inputs.nodes.keys() - self.census.assigned.keys())
        if joined > self._joined:
            self._joined, self._joined_ns = joined, now
        rush = now - self._joined_ns < self._settle_ns * min(RUSH, joined // RUSH)
        return now - self._changed_ns >= self._settle_ns * (RUSH_SETTLES_MAX if rush else 1)

    def _replan(self, view: View, inputs: _Inputs, shares: Factors) -> Iterator[None]:
        """From what is assigned: moves of the last plan that have not begun are forgotten."""
        stale: Iterable[int] = self.astray | self.missing
        if len(self.target) != inputs.bucket_count:
            self.placement, stale = Placement(inputs.bucket_count), range(inputs.bucket_count)
        for bucket in stale:
            found = view.buckets.get(BucketId(bucket))
            self.placement.put(bucket, found.record.assigned if found else ())
            yield
        planning = self.placement.replan(inputs.nodes, inputs.replication_factor, shares)
        for bucket in (yield from planning):
            self._compare(view, bucket)
            yield
        self._inputs, self._changed_ns = inputs, None

    def validate(self) -> None:
        """Raises AssertionError, with what is wrong, if the plan breaks its own rules."""
        if self._inputs is None:
            assert not self.target, "a plan without nodes to plan for"
            return
        takers = {node for node, spec in self._inputs.nodes.items() if spec.weight > 0}
        width = min(self._inputs.replication_factor, len(takers))
        assert len(self.target) == self._inputs.bucket_count, "the plan misses buckets"
        for bucket, nodes in enumerate(self.target):
            assert len(set(nodes)) == len(nodes) == width, (
                f"bucket {bucket}: {nodes} are not {width}"
            )
            assert takers.issuperset(nodes), f"bucket {bucket}: not all of {nodes} take buckets"


def _inputs(view: View, members: dict[NodeId, Member]) -> _Inputs:
    assert view.meta is not None
    specs = {
        node: NodeSpec(0.0 if record.draining else record.weight, record.host, record.zone)
        for node, record in view.nodes.items()
        if node in members
    }
    return _Inputs(specs, view.meta.bucket_count, view.replication_factor)


class _Round:
    """One step: what is on the move already, and what may be started beside it."""

    def __init__(
        self,
        planner: Planner,
        view: View,
        members: dict[NodeId, Member],
        live: set[Member],
        lost: set[Member],
        expected: set[NodeId],
        now: int,
    ) -> None:
        self.planner = planner
        self.limits = planner.limits
        self.target = planner.target
        self.detours = planner.detours
        self.view = view
        self.members = members
        """Those that are registered and heard from: they may be given buckets."""
        self.takers = {
            n for n in members if view.nodes[n].weight > 0 and not view.nodes[n].draining
        }
        self.newcomers = self.takers - planner.placement.held.keys()
        """The plan is from before they came, so it takes nothing from them."""
        self.expected = expected
        """Not there at the moment: what they are to hold waits for them."""
        self.live = live
        self.gone = {m for m in planner.holders if _superseded(view, m)} | lost
        self.now = now
        self.waits = False
        """True if a bucket without copies may not be reset yet."""
        self.moves = 0
        self.sources: Counter[NodeId] = Counter()
        self.targets: Counter[NodeId] = Counter()

    def changes(self) -> list[BucketChange]:
        planner, census = self.planner, self.planner.census
        for _, versioned in self._owned(census.in_flight - of_any(census.assigned, self.expected)):
            self._count(versioned.record, versioned.record.assigned, 1)
        doubtful = (census.assigned.keys() - self.takers - self.expected) | self.detours.ends
        hindered = census.in_flight & of_any(census.assigned, doubtful)
        due = (planner.astray | self.detours.concerned(planner.placement.held)) - census.in_flight
        changes = [self._move(*found) for found in self._owned(hindered | due)]
        changes += map(self._start, self._in_turn(planner.missing | of_any(census.held, self.gone)))
        return [change for change in changes if change is not None]

    def _in_turn(self, buckets: Set[int]) -> list[BucketId]:
        most = max(ROUND_BUCKETS, 4 * self.limits.moves_in_flight)
        chosen = sample(sorted(buckets), most, self.planner.rounds)
        return [BucketId(bucket) for bucket in chosen if bucket < len(self.target)]

    # -- buckets without an owner

    def _start(self, bucket: BucketId) -> BucketChange | None:
        """Make the bucket's record, or start it again, empty, if all its copies are gone."""
        versioned = self.view.buckets.get(bucket)
        if versioned is not None and not self.gone.issuperset(copies(versioned.record)):
            return None
        wanted = self.target[bucket]
        if versioned is not None and (last := versioned.record.primary.node) in self.takers:
            # It has started again, and may have the values on its disk.
            wanted = tuple(dict.fromkeys((last, *wanted)))[: len(wanted)]
        wanted = self.detours.around(bucket, None, wanted, self.takers)
        home = self.members.get(wanted[0]) if wanted else None
        if home is None:
            return None  # the next plan will have a node that is there
        expected, record = Revision(0), _fresh(home, wanted, Epoch(1), 1)
        if versioned is not None:
            epoch = next_epoch(versioned, self.view.history)
            expected = versioned.mod_revision
            record = _fresh(home, wanted, epoch, versioned.record.generation + 1)
        provisional = self.planner.provisional
        if provisional.covers(versioned.record if versioned else record):
            if not provisional.may_reset(self.now):
                self.waits = True
                return None
            record = provisional.reset(home, wanted)
        return BucketChange(bucket, expected, record)

    # -- buckets with an owner

    def _owned(self, buckets: Set[int]) -> list[tuple[BucketId, Versioned]]:
        found = (
            (bucket, self.view.buckets[bucket])
            for bucket in self._in_turn(buckets - self.planner.missing)
        )
        return [(bucket, v) for bucket, v in found if self._is_owned(v.record)]

    def _is_owned(self, record: BucketRecord) -> bool:
        return record.primary in self.live and record.primary not in self.gone

    def _move(self, bucket: BucketId, versioned: Versioned) -> BucketChange | None:
        record = versioned.record
        wanted = self.detours.around(bucket, record, self.target[bucket], self.takers)
        if not wanted:
            return None
        if in_flight(record, record.assigned):
            assigned = self._redirected(record, wanted)
        elif record.primary.node in self.newcomers:
            return None
        elif not _same(wanted, record.assigned) and self._affordable(record, wanted):
            assigned = wanted
            self._count(record, wanted, 1)
        else:
            return None
        if assigned == record.assigned:
            return None
        changed = msgspec.structs.replace(record, assigned=assigned)
        return BucketChange(bucket, versioned.mod_revision, changed)

    def _redirected(self, record: BucketRecord, wanted: tuple[NodeId, ...]) -> tuple[NodeId, ...]:
        """A move goes on while its targets are there; else to the new ones, or it is called off."""
        there = self.takers.issuperset(_incoming(record, record.assigned) - self.expected)
        blocked = wanted != record.assigned and self.detours.blocks(record, record.assigned)
        if there and not blocked:
            return record.assigned
        self._count(record, record.assigned, -1)
        if not self._affordable(record, wanted):
            wanted = tuple(dict.fromkeys(m.node for m in (record.primary, *record.in_sync)))
        self._count(record, wanted, 1)
        return wanted

    def _affordable(self, record: BucketRecord, wanted: tuple[NodeId, ...]) -> bool:
        """Whether the bucket may start to move: targets are there, and none has too much to do."""
        incoming = _incoming(record, wanted)
        most = self.limits.moves_per_node
        return (
            self.takers.issuperset(incoming)
            and self.moves < self.limits.moves_in_flight
            and self.sources[record.primary.node] < most
            and all(self.targets[node] < most for node in incoming)
        )

    def _count(self, record: BucketRecord, assigned: tuple[NodeId, ...], by: int) -> None:
        waits = self.expected.intersection(assigned) or self.detours.blocks(record, assigned)
        if in_flight(record, assigned) and not waits:
            self.moves += by
            self.sources[record.primary.node] += by
            for node in _incoming(record, assigned):
                self.targets[node] += by


def _superseded(view: View, member: Member) -> bool:
    """A newer life of the node is registered: this one's memory is gone."""
    return view.boots.get(member.node, BootId(0)) > member.boot


def _fresh(home: Member, wanted: tuple[NodeId, ...], epoch: Epoch, generation: int) -> BucketRecord:
    return BucketRecord(
        epoch=epoch, generation=generation, primary=home, in_sync=(home,), assigned=wanted
    )


def _incoming(record: BucketRecord, assigned: Iterable[NodeId]) -> set[NodeId]:
    """The nodes that have to be brought up to date for ``assigned``."""
    return set(assigned) - {member.node for member in record.in_sync}


def _same(a: tuple[NodeId, ...], b: tuple[NodeId, ...]) -> bool:
    """Same nodes and same primary."""
    return a[:1] == b[:1] and set(a) == set(b)
