"""Simulations in which nodes have disks, and may crash or lose power at any write or sync.

They run the production code of the disk tier and of snapshots. A replica may legitimately lose any
value in these runs, so missing values are not checked. But each value that it does store must match
the key's last committed write, even if that write preceded a reset, which recreates a bucket that
has lost all its replicas.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import Any

from msgspec.structs import replace
from xxhash import xxh3_64_intdigest

from p2pkv.clock import MILLISECOND_NS
from p2pkv.cluster.metadata.cluster_view import News
from p2pkv.cluster.metadata.records import Versioned
from p2pkv.protocol.requests import Exchange, Pause, Reply, Request
from p2pkv.protocol.wire import Abilities, Kind
from p2pkv.replication import Copy, Replica
from p2pkv.server.lifecycle.starting import confirm_successions
from p2pkv.server.replicas.snapshot_receiver import SnapshotReceiver
from p2pkv.server.replicas.snapshots import Failed, OutgoingSnapshot, Steps, Wait
from p2pkv.store.recovery import Lineage, is_heir
from p2pkv.store.replication_log import Row
from p2pkv.store.tier import Tier, TierOptions
from p2pkv.types import Member
from simulators.memory_device import Fault, MemoryDevice
from simulators.replication import plan as measures
from simulators.replication.audit import InvariantViolation
from simulators.replication.clients import key_of
from simulators.replication.node import Answer, Life, SimNode, Surroundings
from simulators.replication.objects import VALUE_BYTES, Content, SimObjects
from simulators.replication.simulation import ScheduleVerdict, Simulation

WALL_NS = 10**18
HASTE = 500
"""The speed-up of the disk tier's clock. Without it, buckets would stay marked dirty throughout."""
FAULTS: tuple[Fault, ...] = ("kill", "kill", "kill", "kill", "short", "eio", "enospc", "broken")


class DiskObjects(SimObjects):
    """Identifies values by their real XXH3 checksum, because the disk tier verifies it."""

    def stage(self, bucket: int, key: bytes, value: int, flags: int = 0) -> Row | None:
        row = super().stage(bucket, key, value, flags)
        return row and (*row[:3], xxh3_64_intdigest(value.to_bytes(VALUE_BYTES)))

    def content(self, bucket: int) -> Content:
        """Returns a bucket's values from memory and disk.

        If a key is in both, the disk's value is returned, because it would be served after an
        eviction. This exposes stale blocks on disk.
        """
        store, tier = self.store, self.store.tier
        found = {o.key: (bytes(store.value(o)), o.expires_at) for o in store.objects(bucket, 0)}
        for number in range(measures.KEYS):
            value = bytearray(VALUE_BYTES)
            block = tier.disk.find(bucket, key_of(bucket, number), 0) if tier else None
            if tier and block and tier.disk.read([block], [value]) != [None]:
                found[block.key] = bytes(value), block.expires_at
        return {key: (xxh3_64_intdigest(value), end > 0) for key, (value, end) in found.items()}


class DiskLife(Life):
    objects: DiskObjects
    node: DiskNode
    may_have_slow_store = True
    """If True, every eighth schedule opens and drops buckets incrementally, like a large node."""

    def __init__(self, node: DiskNode, me: Member) -> None:
        world, restored = node.around.world, node.around.etcd.backed_up
        options = None

        def lineage() -> Lineage:
            return Lineage(self.view.history.mark, restored)

        if world.rng.random() < node.disk_chance:
            disk = node.device.open(measures.BUCKETS, node.clock(), WALL_NS + world.now)
            admission = world.rng.choice(["all", "all", "all", "second_use"])
            options = TierOptions(disk, lineage, admission, threaded=False)
        super().__init__(node, me, node.new_objects(options, lineage))
        self.tier = self.objects.store.tier
        self._snapshot_receiver = SnapshotReceiver(self.objects.store, self.replicas)
        self._copies: dict[Copy, Steps] = {}
        if self.may_have_slow_store and world.seed % 8 == 4:
            backlog = self.objects.store.backlog
            backlog.values_max = 1
            backlog.call_soon = lambda call: world.after(
                world.rng.random() * measures.BEACON_NS, node.do, self, call
            )

    def must_prepare(self, member: Member) -> bool:
        return True

    def _adopt(self, news: News) -> None:
        audited = {b: found for b, found in news.items() if b not in self.node.unaudited}
        confirm_successions(self.objects.store, self.me.node, audited)
        super()._adopt(news)

    @property
    def killed(self) -> bool:
        """Returns True if the drive injected a kill mid-step, which voids the step's output."""
        return self.tier is not None and self.node.device.killed

    def flush(self) -> None:
        if self.over:
            return
        if self.tier and any(e.bucket in self.replicas.served for e in self.objects.traced):
            self.tier.disk.settle()  # A real node syncs before it acknowledges a write.
            if self.world.now < self.node.frail_until and self.world.rng.random() < 0.05:
                self.world.after(0, self.node.restart)
        if self.killed:
            self.node.restart()
        else:
            super().flush()

    def end(self) -> None:
        for steps in self._copies.values():
            steps.close()
        for incoming in self._snapshot_receiver.in_flight.values():
            incoming.give_up_large()
        if self.tier:
            self.world.rng.choice([self.node.device.kill] * 2 + [self.node.device.power_cut])()
            self.tier.disk.work(self.now)
            self.tier.loads.finish(self.now)
            self.node.recovered += self.tier.recovery.recovered
        super().end()
        if self.tier:
            self.objects.store.close()
            self.tier.disk.close()

    def tick(self) -> None:
        rng, now = self.world.rng, self.now
        bucket = rng.randrange(measures.BUCKETS)
        self._snapshot_receiver.reap(now)
        if tier := self.tier:
            wanted = {(bucket, key_of(bucket, rng.randrange(measures.KEYS))): VALUE_BYTES}
            match rng.randrange(8):
                case 0 if self.world.now < measures.FAULTS_NS:
                    self.objects.evict(now)
                case 1 if bucket in self.replicas.served:
                    tier.loads.ask(wanted, lambda _: None, now)
                case 2:
                    tier.loads.finish(now)
                case 3 | 4:
                    tier.write(now)
                case _:
                    tier.disk.work(now + HASTE * self.world.now)
        super().tick()
        if not self.over and (replica := self.replicas.get(bucket)) and replica.synced:
            self.auditor.compare(self, bucket)
            if tier:
                self._check_legacy(tier, replica)

    def _check_legacy(self, tier: Tier, replica: Replica) -> None:
        """Checks the disk state that the node would recover after a restart.

        A new primary must not record its epoch on disk before it has committed its log. Once all
        buckets are synced, no unverified blocks may remain.
        """
        disk, bucket = tier.disk, replica.bucket
        if (
            not replica.active
            and replica.log
            and is_heir(disk.note(bucket), replica.primary_epoch + 1)
        ):
            raise InvariantViolation(
                f"legacy: {self.me} vouches for {bucket} before it has committed all"
            )
        whole = sum(r.synced > 0 for r in self.replicas.by_bucket.values()) == measures.BUCKETS
        whole = whole and not self.objects.store.backlog
        if whole and disk.metrics().blocks > sum(map(disk.count, range(measures.BUCKETS))):
            raise InvariantViolation(f"legacy: {self.me} hides blocks")

    # -- snapshots

    def _has_disk(self, member: Member) -> bool:
        life = self.auditor.lives.get(member)
        return life is not None and life.objects.store.tier is not None

    def abilities(self, member: Member) -> Abilities:
        """Returns the features in a member's WELCOME message: none, so no kept memory."""
        return Abilities()

    def loses_tombstones(self) -> bool:
        """Returns True to drop all TOMBSTONES requests, which snapshot transfer must tolerate."""
        return True

    def start_copy(self, copy: Copy) -> None:
        store, replica = self.objects.store, self.replicas.by_bucket[copy.bucket]
        pieces = self.world.rng.choice([(VALUE_BYTES - 1, 1), (VALUE_BYTES, 1), (64, 8)])
        outgoing = OutgoingSnapshot(
            store, replica, copy, 1 << 30, *pieces, self._has_disk, None, self.abilities
        )
        self._copies[copy] = outgoing.run(self.node.clock)
        self._later(0, copy, None)

    def _later(self, delay_ns: float, copy: Copy, result: object) -> None:
        self.world.after(delay_ns, self.node.do, self, self._go_on, copy, result)

    def _go_on(self, copy: Copy, result: object) -> None:
        try:
            effect = self._copies[copy].send(result)
        except (StopIteration, Failed) as end:
            notify = (
                self.replicas.copy_failed if isinstance(end, Failed) else self.replicas.copy_done
            )
            notify(copy.bucket, copy.session, self.now)
            return
        if isinstance(effect, Exchange):
            self._exchange(copy, effect.requests[0])
        elif isinstance(effect, Wait):
            self._later(4 * self.network.delay_ns(), copy, effect.call())
        elif isinstance(effect, Pause):
            self._later(effect.duration_ns, copy, None)
        else:
            self._go_on(copy, self.replicas.copy_cut(copy.bucket, copy.session, self.now))

    def _exchange(self, copy: Copy, request: Request) -> None:
        if request.kind == Kind.TOMBSTONES and self.loses_tombstones():
            self._go_on(copy, [None])
            return
        waiting = [copy]
        # The message may arrive after the sender has released its values.
        request.payload = [bytes(buffer) for buffer in request.payload]

        def on_response(reply: Reply | None) -> None:
            if waiting:
                self._later(0, waiting.pop(), [reply])

        self.send(copy.to, "take_request", self.me, request, on_response)
        self.world.after(2 * measures.PIECE_TIMEOUT_NS, on_response, None)

    def take_request(self, sender: Member, request: Request, response: Answer) -> None:
        if request.to == self.me:
            self.send(sender, "take_reply", response, Reply(*self._respond(sender, request), (), 0))

    def _respond(self, sender: Member, request: Request) -> tuple[Kind, Any]:
        body: Any = request.body
        match request.kind:
            case Kind.OFFER:
                return Kind.STATUSES, self._snapshot_receiver.take_offer(body, sender, self.now)
            case Kind.OFFER_VALUES:
                return Kind.STATUSES, self._snapshot_receiver.take_values_offer(
                    body, sender, self.now
                )
            case Kind.TOMBSTONES:
                return Kind.STATUSES, self._snapshot_receiver.take_tombstones(body, sender)
        return Kind.SNAPSHOT_ACK, self._snapshot_receiver.take(
            body, sender, request.payload, self.now
        )

    def take_reply(self, response: Answer, reply: Reply) -> None:
        response(reply)


class DiskNode(SimNode):
    disk_chance = 0.9
    """The probability that the drive is available when the node starts."""

    def __init__(self, around: Surroundings, number: int) -> None:
        super().__init__(around, number)
        self.device = MemoryDevice(around.world.rng)
        self.recovered = 0
        self.unaudited: set[int] = set()
        """The buckets whose commits at the last graceful stop were hidden from the auditor.

        The next process does not pass them to ``confirm_successions``.
        """
        self.frail_until = 0
        """Until this time the node may die right after it has acknowledged a write."""

    def new_life(self, member: Member) -> Life:
        return DiskLife(self, member)

    def new_objects(self, tier: TierOptions | None, lineage: Callable[[], Lineage]) -> DiskObjects:
        return DiskObjects(measures.BUCKETS, tier)

    def restart(self) -> None:
        world = self.around.world
        self.crash()
        world.after(
            world.rng.choice([10, 100, 700]) * world.rng.random() * MILLISECOND_NS, self.boot
        )


class Disks(Simulation):
    """Adds device faults, and simultaneous crashes of all nodes, to the default faults."""

    node_type = DiskNode
    strikes = 6

    @staticmethod
    def draw(rng: Random, seed: int) -> measures.SchedulePlan:
        plan, copies = measures.draw(rng, seed), rng.choice([1, 1, 2, 2, 3])
        return replace(
            plan,
            nodes=3,
            replication_factor=copies,
            min_in_sync=min(plan.min_in_sync, copies),
            clients=rng.choice([1, 2]),
            fault_gap_ns=2 * plan.fault_gap_ns,
            lull=range(0),
            evictions=False,
            range_chunks=True,
            disks=True,
        )

    def run(self) -> None:
        self._disks = [node for node in self.nodes if isinstance(node, DiskNode)]
        # Inject either drive faults and mass crashes, or etcd data loss, but not both: records that
        # etcd loses can be recovered only from running nodes.
        if self.world.rng.random() < 0.75:
            self.faults.weights |= {"restore": 0, "empty": 0}
            if self.plan.ambushes:
                self.etcd.on_record.append(self._inject_on_change)
            for _ in range(self.strikes):
                self.world.after(self.world.rng.random() * measures.FAULTS_NS, self.strike)
            for node in self._disks:
                node.frail_until = measures.FAULTS_NS
                # Replaces any pending drive fault with a harmless short write.
                self.world.after(measures.FAULTS_NS, node.device.fail, 0, "short")
        super().run()

    def _inject_on_change(self, bucket: int, old: Versioned | None, new: Versioned) -> None:
        """Crashes all nodes soon after a bucket moves, so it may be reset on its former node."""
        moved = old and old.record.primary.node != new.record.primary.node
        if moved and self.world.now < measures.FAULTS_NS - measures.SLOW_NS:
            for node in self._disks:
                self.world.after(measures.SLOW_NS / 2, node.restart)

    def strike(self) -> None:
        rng = self.world.rng
        if rng.random() < 0.3:
            for node in self._disks:
                self.world.after(rng.choice([0, 300]) * rng.random() * MILLISECOND_NS, node.restart)
        else:
            rng.choice(self._disks).device.fail(rng.randrange(12), rng.choice(FAULTS))

    def verdict(self) -> ScheduleVerdict:
        verdict = super().verdict()
        if verdict.violation:
            for life in self.lives():
                with suppress(Exception):  # Close each Disk while its MemoryDevice still exists.
                    life.end()
        return dataclasses.replace(verdict, recovered=sum(node.recovered for node in self._disks))
