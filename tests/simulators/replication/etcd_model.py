"""The simulator's model of etcd: conditional transactions, sessions, and watchable revisions.

Its data may be restored from a backup, or erased. After such a rollback, the nodes start a new
*history*, which is the period until the next rollback. A history has a unique id (its *mark*) and
an offset that keeps revisions increasing (``p2pkv.cluster.metadata.histories``). The revisions in
``view`` are etcd's raw ones, without that offset.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from p2pkv.cluster.metadata.etcd_view import copy
from p2pkv.cluster.metadata.histories import counts, replaces
from p2pkv.cluster.metadata.records import (
    BucketChange,
    EtcdHistory,
    LinkReport,
    Meta,
    NodeRecord,
    Restart,
    Versioned,
    View,
)
from p2pkv.types import BootId, BucketId, Member, NodeId, Revision
from simulators.replication.plan import BUCKETS, RESET_NS, RETURN_NS, SESSION_NS, SchedulePlan
from simulators.replication.world import World

Event = tuple[Revision, str, Any, Any]
"""A watch event: the revision, the View field's name, the key, and the value (None if deleted)."""
CALENDAR = 1000
"""The initial simulated Unix time, which exceeds any node's boot count.

After etcd is restored, nodes use the Unix time as their boot number, so that none is reused.
"""


class EtcdModel:
    """The etcd that all nodes share. ``on_record`` callbacks run when ``in_force`` changes."""

    def __init__(self, world: World, plan: SchedulePlan) -> None:
        self.world = world
        self.view = View(
            revision=Revision(1),
            meta=Meta(
                bucket_count=BUCKETS,
                hash_scheme="sim",
                replication_factor=plan.replication_factor,
                min_in_sync=plan.min_in_sync,
                cluster_id="sim",
            ),
        )
        self.events: list[Event] = []
        self.watchers: list[Callable[[], None]] = []
        """One-shot callbacks for the next change."""
        self._calendar = CALENDAR
        self.down = False
        self.cut: set[int] = set()
        """The numbers of the nodes that are partitioned from etcd."""
        self.left: set[int] = set()
        """The numbers of the nodes that have no etcd until a take-over starts the replacement."""
        self.data = 0
        """Incremented when the data is replaced, which closes all connections."""
        self.in_force: dict[BucketId, Versioned] = {}
        """The auditor's ground truth: each bucket's newest record, even if etcd has lost it."""
        self.on_record: list[Callable[[BucketId, Versioned | None, Versioned], None]] = []
        self.lineage = ""
        """The id (mark) of the latest etcd history whose declaring node knew the preceding one."""
        self.backed_up = 0
        """All data up to this raw etcd revision comes from a backup."""
        self.returning_until: dict[str, int] = {}
        """By etcd history id, the time until which the planner must wait for lost records."""
        self.voters: dict[tuple[Member, str], frozenset[NodeId]] = {}
        """The recorded fencing voters, keyed by member and etcd history id (mark)."""
        self._backups: list[tuple[View, dict[tuple[Member, str], frozenset[NodeId]]]] = []
        self._sessions: dict[Member, int] = {}
        self._gone_ns: dict[Member, int] = {}

    def reached_by(self, number: int) -> bool:
        return not self.down and number not in self.cut and number not in self.left

    @property
    def revision(self) -> Revision:
        """Returns the raw revision plus the offset that the nodes add after an etcd rollback."""
        return Revision(self.view.history.base + self.view.revision)

    @property
    def is_whole(self) -> bool:
        """Returns True if etcd has every bucket's newest record, so none needs restoring."""
        history = self.view.history
        stands = {b: record for b in self.in_force if (record := self.read(b)) is not None}
        return (
            history.mark == self.lineage
            and stands == self.in_force
            and all(counts(record, history) for record in stands.values())
        )

    # -- losing data

    def back_up(self) -> None:
        """Saves a backup of the present state."""
        self._backups.append((copy(self.view), dict(self.voters)))

    def replace(self, empty: bool) -> None:
        """Rolls etcd back to a random backup. Erases it if ``empty`` is set or no backup exists."""
        restores = self._backups and not empty
        old, voters = self.world.rng.choice(self._backups) if restores else (None, {})
        self.data += 1
        self.events = []
        self.voters = dict(voters)
        self._notify_watchers()
        self.view = copy(old) if old is not None else View(revision=Revision(1))
        self.backed_up = self.view.revision if old is not None else 0
        registered = {Member(node, r.boot) for node, r in self.view.nodes.items()}
        now = self.world.now
        for member in (self._sessions.keys() | self._gone_ns.keys()) - registered:
            self._gone_ns.setdefault(member, now + SESSION_NS)
        self._sessions = {}
        for member in registered:
            self._gone_ns.pop(member, None)
            self._keep(member)
        for node, restart in self.view.restarts.items():
            self.world.after(RESET_NS, self._end_restart, node, restart)

    def fork(self, plan: SchedulePlan) -> EtcdModel:
        """Returns an independent etcd that starts from the current state."""
        other = EtcdModel(self.world, plan)
        other.view, other.events = copy(self.view), list(self.events)
        other.in_force, other.voters = dict(self.in_force), dict(self.voters)
        other.data, other.down, other.lineage = self.data, self.down, self.lineage
        for member in self._sessions:
            other._keep(member)
        return other

    def declare(self, known: View, before: EtcdHistory, history: EtcdHistory) -> None:
        """Declares ``history`` after a rollback, unless the current one is no longer ``before``.

        Also restores the boot numbers and ``meta`` from ``known``, the declaring node's cached
        view.
        """
        for node, boot in known.boots.items():
            if boot > self.view.boots.get(node, 0):
                self._put("boots", node, boot)
        if self.view.history != before:
            return
        if self.view.meta != known.meta:
            self._put("meta", None, known.meta)
        # Before any bucket record exists, etcd may lose a history that no node has seen yet. In
        # that case, accept the new history even though it does not descend from the lost one.
        if (history.line or ("",))[-1] == self.lineage or not self.in_force:
            self.lineage = history.mark
        self.returning_until[history.mark] = self.world.now + RETURN_NS
        since = Revision(history.base + self.view.revision + 1)
        self._put("history", None, msgspec.structs.replace(history, since=since))

    # -- nodes

    def register(self, node: NodeId) -> Member:
        """Registers a new boot of the node, and returns its member."""
        boot = self.view.boots.get(node, 0) + 1
        self._calendar += 1  # ``Registration`` assumes at most one start per second.
        if self.backed_up:
            boot = max(boot, self._calendar)
        member = Member(node, BootId(boot))
        self._put("boots", node, member.boot)
        self._open_session(member, draining=False)
        return member

    def keep_alive(self, member: Member) -> Revision:
        """Extends the member's session, or reopens a lapsed one.

        Returns the revision afterwards.
        """
        boot = self.view.boots.get(member.node, 0)
        if boot < member.boot:
            self._put("boots", member.node, member.boot)
        if boot <= member.boot:
            if member in self._sessions:
                self._sessions[member] = self.world.now + SESSION_NS
            else:
                self._open_session(member, draining=False)
        return self.revision

    def forget(self, node: NodeId) -> None:
        """Declares a node permanently dead, like ``Authority.forget`` after etcd data loss."""
        self._calendar += CALENDAR
        self.world.note(node, "is forgotten")
        self._put("boots", node, self._calendar)
        self._put("forgotten", node, self._calendar)

    def drain(self, node: NodeId, draining: bool) -> None:
        record = self.view.nodes.get(node)
        if record is not None and record.draining != draining:
            self._put("nodes", node, NodeRecord(boot=record.boot, control=(), draining=draining))

    def announce_restart(self, member: Member, timeout_ns: int) -> None:
        """Announces a restart, with a TTL of ``timeout_ns``, unless a newer boot exists."""
        if self.view.boots.get(member.node) == member.boot:
            restart = Restart(boot=member.boot, until=self.world.now + timeout_ns)
            self._put("restarts", member.node, restart)
            self.world.after(timeout_ns, self._end_restart, member.node, restart)

    def record_voters(self, member: Member, mark: str, voters: frozenset[NodeId]) -> bool:
        """Stores the member's voters, or returns False if it is not the node's current boot."""
        if self.view.boots.get(member.node) != member.boot:
            return False
        self.voters[member, mark] = voters
        return True

    def _end_restart(self, node: NodeId, restart: Restart) -> None:
        if self.view.restarts.get(node) == restart:
            self._put("restarts", node, None)

    def report_links(self, member: Member, report: LinkReport | None) -> None:
        if member in self._sessions and self.view.links.get(member.node) != report:
            self.world.note(member, "reports", report)
            self._put("links", member.node, report)

    def _open_session(self, member: Member, draining: bool) -> None:
        for old in [m for m in self._sessions if m.node == member.node]:
            del self._sessions[old]
        self._gone_ns.pop(member, None)
        self._put("nodes", member.node, NodeRecord(boot=member.boot, control=(), draining=draining))
        self._keep(member)

    def _keep(self, member: Member) -> None:
        self._sessions[member] = self.world.now + SESSION_NS
        self.world.after(SESSION_NS, self._expire, member, self.data)

    def _expire(self, member: Member, data: int) -> None:
        end = self._sessions.get(member)
        if end is None or data != self.data:
            return
        if end > self.world.now or self.down:
            # no lease expires while etcd is down
            delay = max(end - self.world.now, SESSION_NS // 4)
            self.world.after(delay, self._expire, member, data)
            return
        self.deregister(member)

    def deregister(self, member: Member) -> None:
        """Ends the member's session, if it has one."""
        if member not in self._sessions:
            return
        self.report_links(member, None)
        del self._sessions[member]
        self._gone_ns[member] = self.world.now
        if self.view.nodes[member.node].boot == member.boot:
            self._put("nodes", member.node, None)

    def lost(self) -> set[Member]:
        """Returns the members without a session for over RESET_NS, whose buckets may be reset."""
        return {m for m, since in self._gone_ns.items() if self.world.now - since > RESET_NS}

    # -- buckets

    def change(self, change: BucketChange, history: EtcdHistory) -> tuple[bool, Versioned | None]:
        """Compare-and-swaps a bucket record. Returns (outcome is definite, current record).

        ``history`` is the etcd history to which the change's expected revision refers. If a
        rollback has replaced that history, nothing is written and the result is (False, None).
        """
        if history != self.view.history:
            return False, None
        current = self.read(change.bucket)
        if (current.mod_revision if current else 0) != change.expected:
            return True, current
        self._put("buckets", change.bucket, change.record)
        new = Versioned(change.record, self.revision)
        known = self.in_force.get(change.bucket)
        if history.mark == self.lineage and (known is None or replaces(new, known, history)):
            self.in_force[change.bucket] = new
            for notify in self.on_record:
                notify(change.bucket, known, new)
        return True, new

    def restart_lost(
        self, change: BucketChange, history: EtcdHistory
    ) -> tuple[bool, Versioned | None]:
        """Applies a planner's change, but rejects a bucket reset while a replica has a session."""
        current = self.read(change.bucket)
        if current is not None and current.record.generation < change.record.generation:
            named = (*current.record.in_sync, *current.record.eligible)
            if any(member in self._sessions for member in named):
                return False, None
        return self.change(change, history)

    def read(self, bucket: BucketId) -> Versioned | None:
        """Returns the bucket's record, or None."""
        return _counted(self.view.buckets.get(bucket), self.view.history)

    def _put(self, field: str, key: Any, value: Any) -> None:
        revision = Revision(self.view.revision + 1)
        self.view.revision = revision
        if field == "buckets":
            value = Versioned(value, revision)
        self.events.append((revision, field, key, value))
        self._notify_watchers()
        if key is None:
            setattr(self.view, field, value)
            return
        target = getattr(self.view, field)
        if value is None:
            target.pop(key, None)
        else:
            target[key] = value

    def _notify_watchers(self) -> None:
        while self.watchers:
            self.watchers.pop()()

    def snapshot(self, history: EtcdHistory | None = None) -> View:
        """Returns a copy of all records, with the history's offset added to their revisions."""
        view, history = copy(self.view), history or self.view.history
        view.revision = Revision(history.base + view.revision)
        view.buckets = {b: _counted(v, history) for b, v in view.buckets.items()}  # type: ignore[misc]
        view.history = history
        return view


def _counted(record: Versioned | None, history: EtcdHistory) -> Versioned | None:
    if record is None:
        return None
    return Versioned(record.record, Revision(history.base + record.mod_revision))
