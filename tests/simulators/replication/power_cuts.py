"""Simulations in which etcd is replaced (a take-over) while some or all nodes are stopped.

The stopped nodes return later with their disks. The rules in ``cluster/metadata/local_metadata.py``
and the real store decide which values on those disks are still valid.
"""

from __future__ import annotations

from collections.abc import Callable

from xxhash import xxh3_64_intdigest

from p2pkv.cluster.metadata.histories import following
from p2pkv.cluster.metadata.local_metadata import (
    Claims,
    HeldBucket,
    claims_of_founder,
    held_by,
    homecomings,
)
from p2pkv.cluster.metadata.records import Versioned, View
from p2pkv.store.recovery import Lineage
from p2pkv.types import BucketId, Member, Revision
from simulators.replication import plan as measures
from simulators.replication.audit import CommitHistory, InvariantViolation
from simulators.replication.clients import ONCE, key_of
from simulators.replication.node import Life, Surroundings
from simulators.replication.objects import VALUE_BYTES
from simulators.replication.take_overs import Host, HostLife, KeepAuditor, TakeOvers


class ReturnAuditor(KeepAuditor):
    """Allows returning nodes to bring back write-once values, but no others, after a take-over.

    This applies to buckets whose data no founder (a node running during the take-over) has kept.
    """

    def _history(self, bucket: int, generation: int) -> CommitHistory:
        is_new = (bucket, generation) not in self.histories
        history = super()._history(bucket, generation)
        if is_new and 1 < generation == self.etcd.view.history.base + 1:
            values = {key_of(bucket, n): ONCE + n for n in range(measures.KEYS)}
            history.states[0] = {
                key: (xxh3_64_intdigest(value.to_bytes(VALUE_BYTES)), False)
                for key, value in values.items()
            }
        return history

    def recorded(self, bucket: BucketId, old: Versioned | None, new: Versioned) -> None:
        # Skip the one-primary-per-epoch check for a provisional record (restored to etcd, but not
        # ratified). It is never served, so a returning node may become its primary in the same
        # epoch.
        is_final = new.record.epoch > self.etcd.view.history.base
        super().recorded(bucket, old if is_final else None, new)

    def deleted_on_the_living(self) -> set[bytes]:
        return {key for key, members in self._deleted_on.items() if members & self.lives.keys()}


class NotingLife(HostLife):
    node: NotingHost

    def tick(self) -> None:
        super().tick()
        if not (self.over or self.view.history.mark) and self.world.rng.random() < 0.3:
            if self.tier:
                self.tier.disk.settle()
            node = self.node
            node.held = held_by(self.me, self.view, self.objects.store.buckets, node.held)
            node.noted_by, node.revision = self.me, self.view.revision


class NotingHost(Host):
    disk_chance = 1.0

    def __init__(self, around: Surroundings, number: int) -> None:
        super().__init__(around, number)
        self.held: dict[BucketId, HeldBucket] = {}
        self.noted_by: Member | None = None
        self.revision = Revision(0)
        self.on_return: list[Callable[[NotingLife], None]] = []

    def new_life(self, member: Member) -> Life:
        life = NotingLife(self, member)
        while self.on_return:
            self.on_return.pop()(life)
        return life


class PowerCuts(TakeOvers):
    """Crashes hosts, replaces etcd, and restarts them before or after their buckets are reset."""

    node_type = NotingHost
    auditor_type = ReturnAuditor
    auditor: ReturnAuditor

    def go_wrong(self) -> None:
        rng, hosts = self.world.rng, [n for n in self.nodes if isinstance(n, NotingHost)]
        for host in hosts:
            host.boot()
        self._await(self.complaint, measures.HEALING_NS, "not-well")
        self._wait(measures.FENCE_NS)
        stopped = rng.sample(hosts, rng.choice([len(hosts), rng.randint(1, len(hosts))]))
        for host in stopped:
            host.stays_away = True
            host.crash()
            self._wait(rng.choice([0, 0, 2]) * rng.random() * measures.RESET_AFTER_NS)
        self._replace_etcd(rng.choice(stopped))
        for host in stopped:
            self.etcd.forget(host.name)
        for host in rng.sample(stopped, len(stopped)):
            host.stays_away = False
            host.on_return.append(self._carry_over)
            host.boot()
            self._wait(rng.choice([0, 2]) * rng.random() * measures.RESET_AFTER_NS)
        self._wait(measures.RESET_AFTER_NS)

    def _replace_etcd(self, heir: NotingHost) -> None:
        self._claims, self._deleted = Claims(), self.auditor.deleted_on_the_living()
        founders, meta = {life.me.node: life for life in self.lives()}, self.etcd.view.meta
        for life in founders.values():
            self._claims = self._claims.raised(claims_of_founder(life.view, founders))
        self.etcd.replace(empty=True)
        if founders:
            self._await(self._unwritten, 2 * measures.HEALING_NS, "not-well")
        else:
            known = View(revision=heir.revision, meta=meta)
            self.etcd.declare(known, self.etcd.view.history, following(known, "from notes"))

    def _carry_over(self, life: NotingLife) -> None:
        host, history = life.node, self.etcd.view.history
        assert life.tier
        assert host.noted_by
        self._claims = self._claims.raised({b: own.revision for b, own in host.held.items()})
        kept = {b: host.held[b] for b in self._claims.unrivalled(host.held)}
        life.objects.store.carry_over(kept, Lineage("", 0), Lineage(history.mark, 0), history.base)
        if back := self._deleted & {block.key for block in life.tier.disk.blocks(None, 0)}:
            raise InvariantViolation(f"undeleted: {life.me} keeps {back} despite a founder")
        kept = {b: own for b, own in kept.items() if life.tier.disk.count(b)}
        for change in homecomings(host.noted_by, kept, self.etcd.snapshot()):
            self.etcd.change(change, history)
