"""Simulates warm restarts: nodes keep their memory across graceful stops and long absences.

These runs extend those of ``disks.py``, with the same check: each stored value must match its key's
last committed write, even if the bucket has since been reset (recreated after losing all replicas).
Clients also put write-once values, to test *late heirs*: nodes that return with kept values after
their buckets were reset.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping
from functools import reduce
from random import Random

from msgspec.structs import replace

from p2pkv.clock import MILLISECOND_NS
from p2pkv.cluster.metadata.records import Versioned
from p2pkv.protocol import wire
from p2pkv.protocol.replica_messages import WRITE_ONCE, OpKind
from p2pkv.server.lifecycle.late_rejoin import reclaimed
from p2pkv.store.arena import Arena
from p2pkv.store.dormant_values import Earlier
from p2pkv.store.recovery import Lineage
from p2pkv.store.replication_log import LogEntry, Traced
from p2pkv.store.tier import TierOptions
from p2pkv.types import BucketId, Member
from simulators.replication import plan as measures
from simulators.replication.audit import Audited, Auditor, InvariantViolation
from simulators.replication.disks import DiskLife, DiskNode, DiskObjects, Disks
from simulators.replication.etcd_model import EtcdModel
from simulators.replication.node import Life, Surroundings
from simulators.replication.objects import Content, changed
from simulators.replication.simulation import ScheduleVerdict
from simulators.replication.world import REQUESTS

KINDS = (
    ["put_once"] * 12 + ["get"] * 8 + ["put", "put", "delete", "delete", "expire", "delete_range"]
)
CALLS = list(itertools.product(KINDS, range(measures.BUCKETS), range(measures.KEYS)))
AWAY_MS = (10, 100, 700, 1600, 1600)
"""The approximate downtimes of a stopped node. The longest causes its buckets to be reset."""


def _is_aimed(seed: int) -> bool:
    """Returns True for a schedule with the scenario of ``KeptMemory._outrun_a_backup``."""
    return seed % 4 == 1


class StopAuditor(Auditor):
    """Also tracks the writes that a stopping primary commits although a replica lacks them.

    These writes were never acknowledged to a client. They become part of the expected state if the
    next epoch resets the bucket. If that replica is promoted instead, the stopped node may bring
    back only the write-once values among them when it returns.
    """

    def __init__(self, etcd: EtcdModel, disks: bool) -> None:
        super().__init__(etcd, disks)
        self._bequests: dict[tuple[int, int], Content] = {}
        """By (bucket, epoch), the content after a stopping primary has committed its log alone."""
        self._write_once: set[int] = set()

    def _applied(self, life: Audited, generation: int, event: Traced) -> None:
        """Audits a commit, but keeps evicted write-once values in the expected state.

        A stopped node may legitimately bring such a value back from its kept memory.
        """
        super()._applied(life, generation, event)
        op, seq = event.entry.op, event.entry.seq
        states = self._history(event.bucket, generation).states
        if op.kind == OpKind.PUT and op.flags & WRITE_ONCE:
            self._write_once.add(op.checksum)
        elif op.kind == OpKind.EVICT and not op.flags and seq == len(states) - 1:
            held = states[seq - 1].get(op.key)
            if held and held[0] in self._write_once:
                states[seq][op.key] = held

    def bequeathed(self, life: Audited, bucket: int, prepared: list[LogEntry]) -> None:
        """Checks that a stopping primary committed exactly its ``prepared`` log entries.

        Then adds the write-once values among them to the expected state, since they may reappear.
        """
        replica, traced = life.replicas.by_bucket[bucket], life.objects.traced
        committed = [e.entry for e in traced if e.bucket == bucket and e.committed]
        traced[:] = [e for e in traced if e.bucket != bucket]
        if committed != prepared:
            raise InvariantViolation(f"bequest: {life.me} commits {committed} of {prepared}")
        history, base = self._history(bucket, replica.generation), prepared[0].seq - 1
        left = reduce(changed, (entry.op for entry in prepared), history.states[base])
        if not self._is_part(content := life.objects.content(bucket), left):
            raise InvariantViolation(f"bequest: {life.me} leaves {content}, not {left}")
        self._bequests[bucket, replica.primary_epoch] = left
        once = {e.op.key for e in prepared if e.op.flags & WRITE_ONCE} & left.keys()
        first = {key: left[key] for key in once} | history.states[base]
        later = (entry.op for entry in history.operations[base:])
        history.states[base:] = itertools.accumulate(later, changed, initial=first)

    def stepped(self, life: Audited, generations: Mapping[int, int]) -> None:
        """Audits a step, adding writes committed by a reset to the new generation's initial state.

        A reset that keeps write-once values first commits the unacknowledged writes in the log.
        """
        for event in life.objects.traced:
            if event.committed and self._is_carried_over(life, generations, event):
                bucket, entry = event.bucket, event.entry
                if entry.seq > len(self._history(bucket, generations[bucket]).operations):
                    anew = self._history(bucket, life.replicas.by_bucket[bucket].generation)
                    anew.states[0] = changed(anew.states[0], entry.op)
        super().stepped(life, generations)

    def recorded(self, bucket: BucketId, old: Versioned | None, new: Versioned) -> None:
        left = self._bequests.get((bucket, new.record.epoch - 1))
        if left is not None and (bucket, new.record.generation) not in self.histories:
            self._history(bucket, new.record.generation).states[0] = left
        super().recorded(bucket, old, new)


class KeepingLife(DiskLife):
    node: KeepingNode
    auditor: StopAuditor
    in_order = False
    """True if this process is stopping gracefully, and therefore keeps its memory."""

    def start(self) -> None:
        super().start()
        if self.over:
            return
        for recovery in self.objects.store.recoveries:
            for bucket in set(range(measures.BUCKETS)) - self.objects.store.buckets:
                if recovery.last_served(bucket) and self.world.now < measures.FAULTS_NS:
                    self._reclaim(BucketId(bucket))

    def _reclaim(self, bucket: BucketId) -> None:
        """Reassigns a former bucket to this node, even if its retained values are useless."""
        if found := self.view.buckets.get(bucket):
            change, history = reclaimed(bucket, found, self.me.node), self.view.history
            self.ask_etcd(lambda: self.etcd.change(change, history), lambda _: None)

    def abilities(self, member: Member) -> wire.Abilities:
        return wire.Abilities(dormant=1)

    def loses_tombstones(self) -> bool:
        return self.is_plain

    def end(self) -> None:
        store = self.objects.store
        assert store.dormant is not None
        self.node.recovered += store.dormant.recovery.recovered
        self.in_order &= not self.killed
        if self.in_order:
            store.dormant.freeze()
            ahead = self.ahead_of_others()
            self.replicas.bequeath(self.now)
            self.replicas.settle(self.now)
            for bucket, prepared in ahead.items():
                self.auditor.bequeathed(self, bucket, prepared)
            self._set_backups_commits_aside()
            generations = {b: replica.generation for b, replica in self.replicas.by_bucket.items()}
            self.auditor.stepped(self, generations)
        super().end()
        if self.in_order:
            store.close()

    def ahead_of_others(self) -> dict[int, list[LogEntry]]:
        """Returns, by bucket, the logs in which this new primary is ahead of a live replica.

        That is a follower or an eligible member. If the node stopped now, ``bequeath`` would commit
        entries that it lacks.
        """
        lives = self.auditor.lives
        return {
            bucket: replica.log.entries()
            for bucket, replica in self.replicas.by_bucket.items()
            if replica.log and not (replica.active or replica.inferior)
            for member in lives.keys() & {*replica.followers, *replica.eligible}
            if (other := lives[member].replicas.get(bucket)) and other.log.last < replica.log.last
        }

    def _set_backups_commits_aside(self) -> None:
        """Hides from the auditor the entries that this node committed as a backup at shutdown.

        A stopping backup commits its log in case it was promoted without knowing it. The auditor
        would report that as a backup committing before its primary.
        """
        traced = self.objects.traced
        self.node.unaudited = {e.bucket for e in traced if not e.as_primary}
        traced[:] = [e for e in traced if e.as_primary]

    def leave_memory(self) -> None:
        store = self.objects.store
        if not (self.in_order and store.dormant):
            super().leave_memory()
            return
        self.objects.close.detach()
        inventory, arena = store.dormant.inventory(self.now), store.arena
        listed = bytes(inventory.rows), inventory.version, store.dormant.notes, self.now
        self.node.kept = arena, Earlier(*listed, arena.address, arena.size)


class KeepingNode(DiskNode):
    life: KeepingLife | None

    def __init__(self, around: Surroundings, number: int) -> None:
        super().__init__(around, number)
        self.disk_chance = around.world.rng.choice([0, 0.9])
        self.kept: tuple[Arena, Earlier] | None = None

    def new_life(self, member: Member) -> Life:
        return KeepingLife(self, member)

    def new_objects(self, tier: TierOptions | None, lineage: Callable[[], Lineage]) -> DiskObjects:
        """Creates the store from the kept memory. 10 % of starts leave that for a later process."""
        kept = self.kept if self.around.world.rng.random() < 0.9 else None
        self.kept = None if kept else self.kept
        return DiskObjects(measures.BUCKETS, tier, lineage, kept)

    def stop_in_order(self, may_stop: Callable[[KeepingNode], bool]) -> None:
        """Stops gracefully after a random delay. Buckets dropped meanwhile keep their values."""
        world, life = self.around.world, self.life
        if life is not None:
            life.objects.store.keeps_dropped = True
            if world.rng.random() < 0.7:
                etcd, timeout_ns = self.around.etcd, world.rng.choice([200, 900]) * MILLISECOND_NS
                life.ask_etcd(lambda: etcd.announce_restart(life.me, timeout_ns), lambda _: None)
            world.after(world.rng.random() * measures.SLOW_NS, self.stop_now, life, may_stop)

    def stop_now(self, life: KeepingLife, may_stop: Callable[[KeepingNode], bool]) -> None:
        if life.over or not may_stop(self):
            return
        world, life.in_order = self.around.world, True
        self.drop_kept()
        self.crash()
        downtime_ns = world.rng.choice(AWAY_MS) * world.rng.uniform(0.7, 1.3) * MILLISECOND_NS
        world.after(downtime_ns, self.boot)

    def drop_kept(self) -> None:
        if self.kept:
            self.kept[0].close()
        self.kept = None


class KeptMemory(Disks):
    """Adds graceful stops of one node or all nodes to the faults of ``Disks``."""

    node_type = KeepingNode
    auditor_type = StopAuditor
    strikes = 2
    probed_key = measures.KEYS  # An extra key: the clients' keys may hold write-once values.

    @staticmethod
    def draw(rng: Random, seed: int) -> measures.SchedulePlan:
        plan = Disks.draw(rng, seed)
        return replace(
            plan,
            replication_factor=3 if _is_aimed(seed) else plan.replication_factor,
            clients=4,
            plain=rng.choice([0, 0, 0, 1]),
            fault_gap_ns=rng.choice([1, 4]) * plan.fault_gap_ns,
            rebuild_ns=measures.SLOW_NS,
        )

    def run(self) -> None:
        self._keepers = [node for node in self.nodes if isinstance(node, KeepingNode)]
        for client in self.clients:
            client.calls = CALLS
        for _ in range(4):
            self.world.after(self.world.rng.random() * measures.FAULTS_NS, self._stop_some)
        if _is_aimed(self.seed):
            self.world.after(0, self._outrun_a_backup)
        super().run()

    def _outrun_a_backup(self) -> None:
        """Tries to stop a newly promoted primary while it has a write that its follower lacks.

        Polls until a bucket's first backup is ahead of its second. Then it crashes the primary, and
        stops the first backup after its promotion.
        """
        if self.faults.weights["restore"] or self.world.now > measures.FAULTS_NS * 2 // 3:
            return
        lives = {node.life.me: node.life for node in self._keepers if node.life}
        for bucket, found in self.etcd.view.buckets.items():
            holders = [lives[m] for m in found.record.in_sync if m in lives]
            last = [r.log.last for life in holders if (r := life.replicas.get(bucket))]
            if len(last) == 3 and last[1] > last[2]:
                self._fail_over_and_stop(*(life.node for life in holders))
                self.world.after(2 * measures.SLOW_NS, self._outrun_a_backup)
                return
        self.world.after(MILLISECOND_NS, self._outrun_a_backup)

    def _fail_over_and_stop(self, primary: DiskNode, heir: KeepingNode, behind: DiskNode) -> None:
        wires = {(node.number, behind.number, REQUESTS) for node in (primary, heir)}
        self.network.part(wires)
        primary.restart()
        for after in range(0, 2 * measures.SLOW_NS, measures.TICK_NS):
            self.world.after(after, self._stop_if_ahead, heir)
        self.world.after(2 * measures.SLOW_NS, self.network.mend, wires)

    def _stop_if_ahead(self, node: KeepingNode) -> None:
        if node.life and node.life.ahead_of_others():
            node.stop_now(node.life, self._may_stop)

    def _stop_some(self) -> None:
        rng = self.world.rng
        chosen = self._keepers if rng.random() < 0.15 else [rng.choice(self._keepers)]
        for node in chosen:
            node.stop_in_order(self._may_stop)

    def _may_stop(self, node: KeepingNode) -> bool:
        """Returns True if stopping ``node`` cannot lose cluster metadata.

        In schedules that roll etcd back, other running nodes must be able to restore its records.
        """
        if not self.faults.weights["restore"]:
            return True
        return all(other.life for other in self.nodes) and self.faults.is_remembered_without(node)

    def verdict(self) -> ScheduleVerdict:
        verdict = super().verdict()
        for node in self._keepers:
            node.drop_kept()
        return verdict
