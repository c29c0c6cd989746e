"""Rebalancing: computes the changes in etcd that move buckets to their planned nodes. Does no I/O.

The planner runs on the elected node. It never moves data, and never takes a bucket from a primary
that may be alive. It only writes the target nodes into the field ``assigned`` of the bucket's
record. The primary copies the bucket to those nodes, and then updates the record itself. If the
primary is to change, the current primary writes the record of the next epoch, which names its
successor. The planner appoints a primary only for a bucket that has none, or whose copies are all
provably lost.

A node that has announced a restart (``Restart`` in ``records.py``) stays in the plan, so its
absence causes no moves. Its copies are not rebuilt on other nodes, and buckets of which it is the
primary are not recreated empty. If the plan assigns it a new copy, another node substitutes for it,
if one is available.

Buckets go only where they fit (``room.py``), so a plan waits for the nodes' usage reports.

Each planning step examines only the buckets that need attention. Long computations are spread over
several steps, because the planner's node must keep renewing its leases on the same event loop.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Generator, Iterable, Iterator, Mapping, Sequence, Set
from functools import partial

import msgspec
from xxhash import xxh3_64_intdigest

from p2pkv.clock import MILLISECOND_NS, Clock, seconds
from p2pkv.cluster.links.partition_avoidance import PartitionAvoidance
from p2pkv.cluster.metadata.bucket_index import BucketIndex, in_flight, of_any
from p2pkv.cluster.metadata.histories import counts, next_epoch
from p2pkv.cluster.metadata.provisional import Provisional
from p2pkv.cluster.metadata.records import (
    BucketChange,
    BucketRecord,
    EtcdHistory,
    Versioned,
    View,
    copies,
    registered,
)
from p2pkv.cluster.planning.room import ReportedRoom
from p2pkv.cluster.planning.usage_schedule import UsageSchedule
from p2pkv.cluster.planning.weights import specs
from p2pkv.config import NodeConfig, default
from p2pkv.errors import InvalidArgument
from p2pkv.protocol.wire import UsageReport
from p2pkv.ring import Factors, NodeSpec, Placement, sample
from p2pkv.types import BootId, BucketId, Epoch, Member, NodeId, Revision

SLICE_NS = 10 * MILLISECOND_NS
"""The time slice of one step for reading records. Planning gets another of the same length."""
RUSH, RUSH_SETTLES_MAX = 4, 30
"""When ``RUSH`` nodes join concurrently, more are expected. The plan then waits for a lull, but for
no more than ``RUSH_SETTLES_MAX`` times ``settle_s``."""
ROUND_BUCKETS = 1024
"""If more buckets than this need the same action, they are spread over several planning rounds."""


def _involves(record: BucketRecord, member: Member) -> bool:
    return member in record.in_sync or member.node in record.assigned


def needs_moves(member: Member, view: View, live: Set[Member]) -> bool:
    """Returns True if a bucket of ``member`` is assigned to a node that drains or is not live."""
    staying = {m.node for m in registered(view) & live if not view.nodes[m.node].draining}
    records = (found.record for found in view.buckets.values())
    return any(not staying.issuperset(r.assigned) and _involves(r, member) for r in records)


def moves_away(member: Member, view: View, changes: Iterable[BucketChange]) -> list[BucketChange]:
    """Returns the changes that only reassign a bucket which ``member`` holds or is to receive."""
    return [
        change
        for change in changes
        if (found := view.buckets.get(change.bucket))
        and _involves(found.record, member)
        and change.record == msgspec.structs.replace(found.record, assigned=change.record.assigned)
    ]


# -- planning --------------------------------------------------------------------------------------


class PlannerLimits(msgspec.Struct, frozen=True, kw_only=True):
    """How fast the planner acts."""

    moves_in_flight: int = 256
    """The most buckets in the cluster with an unfinished move. Each primary copies ``moves_max``
    buckets concurrently and queues the rest, so that the next move need not wait for a planning
    round.
    """
    moves_per_node: int = 32
    """The most buckets that move from one node at the same time, and the most that move to it."""
    settle_s: float = 0.5
    """The planner waits this long after a change of the nodes, as more changes may follow."""
    rebuild_delay_s: float = default(NodeConfig, "rebuild_delay_s")
    """How long an absent node stays assigned to its buckets, if they have other copies. If it
    returns within this time, its copies need not be rebuilt on other nodes.
    """
    return_s: float = 20.0
    """The nodes have this long to write back records that etcd has lost (``histories``), but no
    longer than ``reset_after_s``.
    """
    reset_after_s: float = default(NodeConfig, "reset_after_s")
    """A written-back record is not reset before this time has passed (``provisional``)."""

    def __post_init__(self) -> None:
        for field in ("moves_in_flight", "moves_per_node"):
            if getattr(self, field) < 1:
                raise InvalidArgument(f"{field} = {getattr(self, field)}: must be at least 1")
        for field in ("settle_s", "rebuild_delay_s", "return_s", "reset_after_s"):
            if getattr(self, field) < 0:
                raise InvalidArgument(f"{field} = {getattr(self, field)}: must not be negative")


class _Inputs(msgspec.Struct, frozen=True):
    """Everything that the plan depends on, apart from the previous table."""

    nodes: dict[NodeId, NodeSpec]
    bucket_count: int
    replication_factor: int


class Planner:
    """Keeps the plan of a cluster, and proposes the changes that lead to it.

    A planner can be recreated at any time, such as after an election, because it starts from the
    assignments in the bucket records. With a ``clock``, long computations are time-sliced; without
    one, each step runs to completion. If the node's own ``provisional`` is passed, the waits after
    an etcd data loss start when the node detected the loss, rather than at the election. With
    ``needs_usage``, the caller must serve ``usage``.
    """

    def __init__(
        self,
        limits: PlannerLimits | None = None,
        clock: Clock = lambda: 0,
        provisional: Provisional | None = None,
        needs_usage: bool = False,
    ) -> None:
        self.limits = limits or PlannerLimits()
        self.bucket_index = BucketIndex()
        self.placement = Placement(0)
        self.astray: set[int] = set()
        """The buckets whose assigned nodes differ from the plan."""
        self.missing: set[int] = set()
        """The buckets that have no record."""
        self.rounds = 0
        self.busy = False
        """True if the last step left work for the next one, which should follow immediately."""
        self.at_rest = False
        """True if the cluster matched the plan at the last step, and no timeout is pending."""
        self.is_settled = False
        """Like ``at_rest``, but ignores the buckets that wait for restarting nodes."""
        self.room = ReportedRoom({})
        self.usage = UsageSchedule(needs_usage)
        self._clock = clock
        self._requested_moves: list[int] = []
        self._filling: set[int] = set()
        """The buckets that ``wish`` has sent to a node which evicts anyway."""
        self._planning: Iterator[None] = iter(())
        self._settle_ns = seconds(self.limits.settle_s)
        self._rebuild_ns = seconds(self.limits.rebuild_delay_s)
        self.avoidance = PartitionAvoidance(self._rebuild_ns)
        self._gone_since: dict[NodeId, int] = {}
        """Since when each node that should hold copies has been absent."""
        self._reset_ns = seconds(self.limits.reset_after_s)
        self._return_ns = min(seconds(self.limits.return_s), self._reset_ns)
        self._returned = EtcdHistory()
        """The last history whose waiting period for restored records (``return_s``) is over."""
        self.provisional = provisional or Provisional(self._reset_ns)
        self._inputs: _Inputs | None = None
        self._changed_ns: int | None = None
        self._joined = self._joined_ns = 0
        self._overtaken = False
        """True if a bucket has begun a move that the plan does not have."""

    @property
    def target(self) -> Sequence[tuple[NodeId, ...]]:
        """The planned nodes of each bucket, primary first. It is empty before the first plan."""
        return self.placement.table

    @property
    def holders(self) -> Collection[Member]:
        """The members that hold a copy, as of the last step."""
        return self.bucket_index.held.keys()

    def allows(self, bucket: int, nodes: tuple[NodeId, ...], evicts: bool = False) -> bool:
        """Returns True if these nodes satisfy the placement constraints, and have room.

        Set ``evicts`` if the node that gets the copy, or becomes the primary, evicts anyway.
        """
        incoming = set(nodes).difference(self.target[bucket])
        return (
            self.placement.allows(nodes)
            and all(self.room.allows(bucket, node, evicts) for node in incoming)
            and self.room.may_lead(bucket, nodes[0], evicts)
        )

    def wish(self, bucket: int, nodes: tuple[NodeId, ...], evicts: bool = False) -> bool:
        """Overrides the plan for one bucket with ``nodes``, primary first.

        Returns False if the planner is ``busy``, or does not allow the move.
        """
        if self.busy or not self.allows(bucket, nodes, evicts):
            return False
        if not _same(nodes, self.target[bucket]):
            self.placement.put(bucket, nodes)
            self._requested_moves.append(bucket)
            (self._filling.add if evicts else self._filling.discard)(bucket)
            self.at_rest = self.is_settled = False
        return True

    def step(
        self,
        view: View,
        live: Collection[Member],
        lost: Collection[Member],
        now: int,
        untried: Set[NodeId] = frozenset(),
        factors: Factors | None = None,
    ) -> list[BucketChange]:
        """Returns the changes to propose now, each guarded by its bucket's revision in ``view``.

        ``live`` has the responsive members, and ``lost`` the members whose buckets may be reset
        (``Fencing.lost``). Call this whenever ``view``, ``live`` or ``lost`` changes, and at least
        once per ``settle_s`` while ``pending``. A proposal is repeated until it appears in
        ``view``. ``untried`` nodes are assigned no buckets yet, since their reachability is
        unknown. ``factors`` scale the weights in the next plan, but do not trigger replanning.
        """
        self.busy = self.at_rest = self.is_settled = False
        self.provisional.follow(view, now)
        if view.meta is None or self._returning(view, now):
            return []
        if not (self._finishes(self._planning) and self._finishes(self._follow(view))):
            return []
        restarting = view.restarting
        present = set(live).difference(restarting.values())
        members = {m.node: m for m in registered(view) & present}
        orphans = self._orphans(view, lost, now)
        expected = self._expected_back(view, members, orphans, now) - restarting.keys()
        inputs = _Inputs(specs(view, members), view.meta.bucket_count, view.replication_factor)
        self._planning = self._update(view, members, inputs, factors or {}, not expected, now)
        if not self._finishes(self._planning):
            return []
        self.rounds += 1
        self.avoidance.adopt(view, now)
        takers = {node for node in members if inputs.nodes[node].weight > 0}
        round_ = _Round(self, view, members, takers, present, set(lost), orphans, expected, now)
        changes = round_.changes()
        waits = round_.waits or not present.union(restarting.values()).issuperset(self.holders)
        awaited = of_any(self.bucket_index.assigned, restarting)
        awaited |= of_any(self.placement.held, restarting)
        moving = (self.astray | self.bucket_index.in_flight) - awaited
        if moving and not self.usage.is_recent(now):
            self.usage.request()
        unplaced = changes or waits or moving or self.missing or self.usage.is_wanted
        self.is_settled = not (unplaced or self.pending or expected or self.avoidance.ends)
        self.at_rest = self.is_settled and not restarting
        untried = untried - view.restarts.keys()  # They were reached before their restart.
        return [change for change in changes if untried.isdisjoint(change.record.assigned)]

    @property
    def pending(self) -> bool:
        """True while a change of the nodes waits for ``settle_s`` to pass."""
        return self._changed_ns is not None

    def queued(self, view: View) -> int:
        """Returns how many buckets have all their copies, and wait to be moved."""
        records = ((view.buckets.get(BucketId(b)), self.target[b]) for b in self.astray)
        return sum(
            len(found.record.in_sync) >= len(wanted) and not _same(wanted, found.record.assigned)
            for found, wanted in records
            if found and wanted and wanted != found.record.assigned
        )

    def _finishes(self, work: Iterator[None]) -> bool:
        """Runs ``work`` for one time slice. Returns True if it has finished."""
        next(work, None)  # Finding where to resume must not use up the time slice.
        end = self._clock() + SLICE_NS
        self.busy = any(self._clock() > end for _ in work)
        return not self.busy

    def _follow(self, view: View) -> Iterator[None]:
        while self._requested_moves:
            self._compare(view, self._requested_moves.pop())
        for bucket in self.bucket_index.follow(view.buckets):
            if bucket < len(self.target):
                self._compare(view, bucket)
                self._overtaken |= self._is_reclaimed(view, bucket)
            yield

    def _is_reclaimed(self, view: View, bucket: int) -> bool:
        """Returns True if the bucket moves to an unplanned primary, and this is not a detour.

        This is how a node that returns late reclaims its former buckets. Without replanning, those
        buckets would move on, and other buckets would arrive and evict the node's values.
        """
        if bucket not in self.astray or self.avoidance.ends or view.restarting:
            return False
        record = view.buckets[BucketId(bucket)].record
        expected = (record.primary.node, *self.target[bucket][:1])
        return bool(record.assigned) and record.assigned[0] not in expected

    def _compare(self, view: View, bucket: int) -> None:
        found = view.buckets.get(BucketId(bucket))
        is_misplaced = found is not None and not _same(self.target[bucket], found.record.assigned)
        (self.astray.add if is_misplaced else self.astray.discard)(bucket)
        (self.missing.discard if found else self.missing.add)(bucket)

    def _returning(self, view: View, now: int) -> bool:
        """Returns True while nodes may still write back what etcd has lost, and register again."""
        history = view.history
        if not history.mark or history == self._returned:
            return False
        wanted = view.meta.bucket_count if view.meta else 0
        there = sum(counts(record, history) for record in view.buckets.values())
        # There is a short wait even if all records are present, since a node may know a newer
        # record.
        time_ns = self._return_ns if there < wanted else self._return_ns // 10
        if now - self.provisional.began_ns <= time_ns:
            return True
        self._returned = history
        return False

    def this_round(self, buckets: Set[int]) -> list[BucketId]:
        """Returns as many of the buckets as one round handles. Rounds rotate through them."""
        most = max(ROUND_BUCKETS, 4 * self.limits.moves_in_flight)
        return [BucketId(bucket) for bucket in sample(sorted(buckets), most, self.rounds)]

    def _orphans(self, view: View, lost: Collection[Member], now: int) -> set[int]:
        """Returns buckets whose copies are all gone, and which wait for no restart."""
        held, restarting = self.bucket_index.held, view.restarting
        gone = {member for member in held if _superseded(view, member)}.union(lost)
        # etcd has lost the voters of members that were absent then, so ``provisional`` decides when
        # they are lost.
        absent = held.keys() - registered(view) if self.provisional.may_reset(now) else set()
        unserving, orphans = gone | absent, set[int]()
        unserved = of_any(held, unserving)
        if unserved:
            unserved -= of_any(held, held.keys() - unserving)
        for bucket in self.this_round(unserved):
            found = view.buckets[bucket]
            record = found.record
            if record.primary.node in restarting:
                continue  # Only this node can inherit the values, so the bucket waits for it.
            if found.mod_revision > view.revision:
                continue  # A holder may be back and have written it, as the watch has yet to show.
            if self.provisional.covers(record) or copies(record) <= gone:
                orphans.add(bucket)
        return orphans

    def _expected_back(
        self, view: View, members: dict[NodeId, Member], orphans: Set[int], now: int
    ) -> set[NodeId]:
        """Returns the nodes absent for less than ``rebuild_delay_s``, or none without replication.

        Replanning is postponed while such a node is expected back, but ``orphans`` (buckets that
        have lost all copies) need a new plan. With orphans, the delay is therefore capped at
        ``reset_after_s``, and is skipped if an orphan has already waited that long for an absent
        replica. A planner election does not restart this wait.
        """
        if view.replication_factor == 1:
            return set()
        named, since = self.bucket_index.assigned.keys(), self._gone_since
        self._gone_since = {node: since.get(node, now) for node in named - members.keys()}
        delay_ns = min(self._rebuild_ns, self._reset_ns) if orphans else self._rebuild_ns
        for member, buckets in self.bucket_index.held.items():
            if not _superseded(view, member) and not orphans.isdisjoint(buckets):
                delay_ns = 0
        absent = self.provisional.absent_since if orphans else {}
        overdue = {node for node, at in absent.items() if now - at >= self._reset_ns}
        return {n for n, at in self._gone_since.items() if now - at < delay_ns} - overdue

    def _update(
        self,
        view: View,
        members: dict[NodeId, Member],
        inputs: _Inputs,
        factors: Factors,
        may_plan: bool,
        now: int,
    ) -> Iterator[None]:
        """Applies new usage reports, and replans or requests the usage if that is due."""
        usage = self.usage
        usage.note_members(members.values() if view.buckets else ())
        is_changed = may_plan and self._is_plan_due(view, inputs, now)
        may_repeat = may_plan and not self.pending
        is_due = is_changed or (may_repeat and usage.is_retry_due(now))
        if (reports := usage.pop()) is not None:
            yield from self._load_usage(view, inputs, reports)
            is_due |= may_repeat and (yield from self._is_misplanned(view))
        if not is_due:
            if usage.misses_member and self.astray:
                usage.request()
        elif reports is not None or not (view.buckets and usage.request()):
            yield from self._replan(view, inputs, factors)
            lacks_room = self.placement.lacked_room and not self.placement.is_balanced
            usage.note_plan(now, lacks_room=lacks_room, is_retry=not is_changed)

    def _load_usage(
        self, view: View, inputs: _Inputs, reports: Mapping[NodeId, UsageReport]
    ) -> Iterator[None]:
        room = ReportedRoom(reports)
        yield from room.load(view, {node for node, spec in inputs.nodes.items() if spec.weight})
        self.room = self.placement.room = room
        for bucket, record in self._unplaced(view):
            room.note(bucket, _holders(record), self.target[bucket])
            yield

    def _unplaced(self, view: View) -> Iterator[tuple[BucketId, BucketRecord]]:
        """Yields the buckets that are moving or will move."""
        for bucket in map(BucketId, self.astray | self.bucket_index.in_flight):
            if bucket < len(self.target) and (found := view.buckets.get(bucket)):
                yield bucket, found.record

    def _is_misplanned(self, view: View) -> Generator[None, None, bool]:
        """Returns True if a move that can still be called off no longer fits."""
        for bucket, record in self._unplaced(view):
            planned = self.target[bucket] if bucket in self.astray else ()
            if any(
                self.room.is_exceeded(bucket, node, bucket in self._filling) for node in planned
            ):
                return True
            if _is_rejected(self.room, bucket, record):
                return True
            yield
        return False

    def _is_plan_due(self, view: View, inputs: _Inputs, now: int) -> bool:
        if inputs == self._inputs:
            self._changed_ns = None
            return self._overtaken
        known = inputs.nodes.keys() == self.bucket_index.assigned.keys()
        if self._inputs is None and known and view.restarts:
            return True  # The last planner has restarted, and its buckets wait for this plan.
        if self._changed_ns is None:
            self._changed_ns, self._joined = now, 0
        joined = len(inputs.nodes.keys() - self.bucket_index.assigned.keys())
        if joined > self._joined:
            self._joined, self._joined_ns = joined, now
        rush = now - self._joined_ns < self._settle_ns * min(RUSH, joined // RUSH)
        return now - self._changed_ns >= self._settle_ns * (RUSH_SETTLES_MAX if rush else 1)

    def _replan(self, view: View, inputs: _Inputs, factors: Factors) -> Iterator[None]:
        """Replans from the assigned nodes, and forgets planned moves that have not begun."""
        self._overtaken = False
        self._filling.clear()
        stale: Iterable[int] = self.astray | self.missing
        if len(self.target) != inputs.bucket_count:
            self.placement, stale = Placement(inputs.bucket_count), range(inputs.bucket_count)
        placement, room = self.placement, self.room
        placement.room = room
        for bucket in stale:
            found = view.buckets.get(BucketId(bucket))
            placement.put(bucket, found.record.assigned if found else ())
            yield
        for bucket, record in self._unplaced(view):
            if _is_rejected(room, bucket, record):
                placement.put(bucket, _holders(record))
        changed = yield from placement.replan(inputs.nodes, inputs.replication_factor, factors)
        for bucket in changed:
            if found := view.buckets.get(BucketId(bucket)):
                self._keep_pins(bucket, _holders(found.record), inputs)
            self._compare(view, bucket)
            yield
        self._inputs, self._changed_ns = inputs, None

    def _keep_pins(self, bucket: int, holders: tuple[NodeId, ...], inputs: _Inputs) -> None:
        """Leaves a bucket with its holders if the plan would drop its hard pins and need not.

        The plan gives up a copy only to separate the copies, but hard pins come first.
        """
        planned = self.target[bucket]
        may_stay = all(node in inputs.nodes and inputs.nodes[node].weight for node in holders)
        drops = any(self.room.drops_pins(bucket, node) for node in set(planned) - set(holders))
        if drops and may_stay and len(holders) == len(planned):
            self.placement.put(bucket, holders)
            self.placement.lacked_room, self.placement.is_balanced = True, False

    def validate(self) -> None:
        """Raises a descriptive AssertionError if the plan violates its invariants."""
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


class _Round:
    """One step of planning, which counts the moves in progress and starts those that fit."""

    def __init__(
        self,
        planner: Planner,
        view: View,
        members: dict[NodeId, Member],
        takers: set[NodeId],
        live: set[Member],
        lost: set[Member],
        orphans: set[int],
        expected: set[NodeId],
        now: int,
    ) -> None:
        self.planner = planner
        self.limits = planner.limits
        self.target = planner.target
        self.avoidance = planner.avoidance
        self.view = view
        self.members = members
        """The members that are registered and heard from. They may be given buckets."""
        self.takers = takers
        self.newcomers = self.takers - planner.placement.held.keys()
        """The nodes that joined after the plan was computed. Their buckets are not moved away."""
        self.expected = expected
        """The absent nodes that are expected back. Their buckets wait for them."""
        self.restarting = view.restarting
        self.awaited = expected.union(self.restarting)
        self.live = live
        self.gone = {m for m in planner.holders if _superseded(view, m)} | lost
        self.orphans = orphans
        self.now = now
        self.waits = False
        """True if a bucket without copies may not be reset yet."""
        self.moves = 0
        self.sources: Counter[NodeId] = Counter()
        self.targets: Counter[NodeId] = Counter()

    def changes(self) -> list[BucketChange]:
        planner, bucket_index = self.planner, self.planner.bucket_index
        doubtful = (
            bucket_index.assigned.keys() - self.takers - self.expected
        ) | self.avoidance.ends
        rejected = {bucket for bucket, _ in planner.room.rejected}
        hindered = bucket_index.in_flight & (of_any(bucket_index.assigned, doubtful) | rejected)
        due = (
            planner.astray | self.avoidance.concerned(planner.placement.held)
        ) - bucket_index.in_flight
        if hindered or due:
            moving = bucket_index.in_flight - of_any(bucket_index.assigned, self.awaited)
            for _, versioned in self._owned(moving):
                self._count(versioned.record, versioned.record.assigned, 1)
        changes = [self._move(*found) for found in self._owned(hindered | due)]
        changes += map(self._start, self._this_round(planner.missing | self.orphans))
        return [change for change in changes if change is not None]

    def _this_round(self, buckets: Set[int]) -> list[BucketId]:
        return [bucket for bucket in self.planner.this_round(buckets) if bucket < len(self.target)]

    # -- buckets without an owner

    def _start(self, bucket: BucketId) -> BucketChange | None:
        """Creates the bucket's record, or resets the bucket, whose copies are all gone."""
        versioned = self.view.buckets.get(bucket)
        wanted = self.target[bucket]
        if versioned is not None and (last := versioned.record.primary.node) in self.takers:
            # The last primary has restarted, and may have kept the values.
            wanted = tuple(dict.fromkeys((last, *wanted)))[: len(wanted)]
        wanted = self._around_restarts(bucket, versioned.record if versioned else None, wanted)
        wanted = tuple(sorted(wanted, key=self.restarting.__contains__))
        wanted = self.avoidance.around(bucket, None, wanted, self.takers)
        home = self.members.get(wanted[0]) if wanted else None
        if home is None:
            return None  # The next plan will name a node that is present.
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

    # -- restarting nodes

    def _reserved(self, record: BucketRecord) -> set[NodeId]:
        """Returns the restarting nodes that stay assigned to this bucket until they return.

        There are none if the bucket is fully replicated without them, because they were then only
        the targets of an unfinished move.
        """
        others = sum(member.node not in self.restarting for member in record.in_sync)
        return self.restarting.keys() & record.assigned if others < len(record.assigned) else set()

    def _around_restarts(
        self, bucket: BucketId, record: BucketRecord | None, planned: tuple[NodeId, ...]
    ) -> tuple[NodeId, ...]:
        """Returns ``planned``, with substitutes for restarting nodes that would get a new copy.

        The preferred substitute already has the bucket or is receiving it. The next criterion is
        that it satisfies the zone and host limits. If no substitute is available, the restarting
        node stays in the list.
        """
        if self.restarting.keys().isdisjoint(planned):
            return planned
        reserved = self._reserved(record) if record else set()
        holders = {*record.assigned, *(m.node for m in record.in_sync)} if record else set()
        nodes = list(planned)

        def cost(at: int, node: NodeId) -> tuple[bool, bool, int]:
            legal = self.planner.placement.allows((*nodes[:at], node, *nodes[at + 1 :]))
            return node not in holders, not legal, xxh3_64_intdigest(node.encode(), bucket)

        for at, node in enumerate(planned):
            if node in self.restarting and node not in reserved:
                nodes[at] = min(self.takers.difference(nodes), key=partial(cost, at), default=node)
        return tuple(nodes)

    # -- buckets with an owner

    def _owned(self, buckets: Set[int]) -> list[tuple[BucketId, Versioned]]:
        found = (
            (bucket, self.view.buckets[bucket])
            for bucket in self._this_round(buckets - self.planner.missing)
        )
        return [(bucket, v) for bucket, v in found if self._is_owned(v.record)]

    def _is_owned(self, record: BucketRecord) -> bool:
        return record.primary in self.live and record.primary not in self.gone

    def _move(self, bucket: BucketId, versioned: Versioned) -> BucketChange | None:
        record = versioned.record
        wanted = self._around_restarts(bucket, record, self.target[bucket])
        wanted = self.avoidance.around(bucket, record, wanted, self.takers)
        if not wanted:
            return None
        if in_flight(record, record.assigned):
            assigned = self._redirected(bucket, record, wanted)
        elif record.primary.node in self.newcomers or self.planner.usage.misses_member:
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

    def _redirected(
        self, bucket: BucketId, record: BucketRecord, wanted: tuple[NodeId, ...]
    ) -> tuple[NodeId, ...]:
        """Returns where a moving bucket should go.

        The move continues while its targets are present and reachable, and take its hard pins.
        Otherwise it is redirected to ``wanted``, or called off. A bucket that waits for a
        restarting node is also redirected when one of its holders drains, since the wait may be
        long.
        """
        reserved = self._reserved(record)
        needed = set(record.assigned) - reserved if reserved else _incoming(record, record.assigned)
        there = self.takers.issuperset(needed - self.expected)
        blocked = wanted != record.assigned and (
            self.avoidance.blocks(record, record.assigned)
            or _is_rejected(self.planner.room, bucket, record)
        )
        if there and not blocked:
            return record.assigned
        self._count(record, record.assigned, -1)
        if not self._affordable(record, wanted):
            wanted = tuple(dict.fromkeys((*_holders(record), *sorted(reserved))))
        self._count(record, wanted, 1)
        return wanted

    def _affordable(self, record: BucketRecord, wanted: tuple[NodeId, ...]) -> bool:
        """Returns True if the bucket may start to move: its targets are up and no limit is hit."""
        incoming = _incoming(record, wanted) - self._reserved(record)
        most = self.limits.moves_per_node
        return (
            self.takers.issuperset(incoming)
            and self.moves < self.limits.moves_in_flight
            and self.sources[record.primary.node] < most
            and all(self.targets[node] < most for node in incoming)
        )

    def _count(self, record: BucketRecord, assigned: tuple[NodeId, ...], by: int) -> None:
        waits = self.awaited.intersection(assigned) or self.avoidance.blocks(record, assigned)
        if in_flight(record, assigned) and not waits:
            self.moves += by
            self.sources[record.primary.node] += by
            for node in _incoming(record, assigned):
                self.targets[node] += by


def _superseded(view: View, member: Member) -> bool:
    """Returns True if a newer boot of the node exists, so that this member's memory is gone."""
    return view.boots.get(member.node, BootId(0)) > member.boot


def _fresh(home: Member, wanted: tuple[NodeId, ...], epoch: Epoch, generation: int) -> BucketRecord:
    return BucketRecord(
        epoch=epoch, generation=generation, primary=home, in_sync=(home,), assigned=wanted
    )


def _holders(record: BucketRecord) -> tuple[NodeId, ...]:
    """Returns the nodes that are in sync, primary first."""
    return tuple(dict.fromkeys(member.node for member in (record.primary, *record.in_sync)))


def _is_rejected(room: ReportedRoom, bucket: int, record: BucketRecord) -> bool:
    """Returns True if the bucket is to move to a node that cannot keep its hard pins."""
    targets = {record.assigned[0], *_incoming(record, record.assigned)}
    return any((bucket, node) in room.rejected for node in targets)


def _incoming(record: BucketRecord, assigned: Iterable[NodeId]) -> set[NodeId]:
    """Returns the assigned nodes that are not in sync yet."""
    return set(assigned) - {member.node for member in record.in_sync}


def _same(a: tuple[NodeId, ...], b: tuple[NodeId, ...]) -> bool:
    """Returns True if both name the same nodes and the same primary."""
    return a[:1] == b[:1] and set(a) == set(b)
