"""Simulations in which etcd is twice replaced on another host, and its former host returns.

Each replacement (a *take-over*) starts a new *term*, which identifies the current etcd. The
nodes that the take-over command reaches are the *founders*. The other nodes stay with the former
etcd, which may keep running, and form a separate cluster until they learn the new term. That
cluster's writes are audited only if they reach the founders' cluster.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from random import Random

from msgspec.structs import replace
from xxhash import xxh3_64_intdigest

from p2pkv.cluster.etcd.terms import Term, TermStep, step_for
from p2pkv.cluster.metadata.cluster_view import News
from p2pkv.cluster.metadata.histories import counts
from p2pkv.cluster.metadata.records import BucketRecord
from p2pkv.protocol.replica_messages import OpKind
from p2pkv.replication import Replica
from p2pkv.store.recovery import Lineage
from p2pkv.store.replication_log import Traced
from p2pkv.store.tier import TierOptions
from p2pkv.types import Member, NodeId
from simulators.replication import plan as measures
from simulators.replication.audit import Audited, Auditor, InvariantViolation
from simulators.replication.clients import ONCE
from simulators.replication.disks import DiskLife, DiskNode, DiskObjects, Disks
from simulators.replication.etcd_model import EtcdModel
from simulators.replication.kept_memory import CALLS
from simulators.replication.node import Life, SimNode
from simulators.replication.objects import VALUE_BYTES, Content, changed
from simulators.replication.planning import Planning
from simulators.replication.simulation import Simulation
from simulators.replication.voting import VotingLife
from simulators.replication.world import REQUESTS, WAYS

WRITE_ONCE = {xxh3_64_intdigest((ONCE + n).to_bytes(VALUE_BYTES)) for n in range(measures.KEYS)}
"""The checksums of the clients' write-once values."""


def _write_once(content: Content) -> Content:
    return {key: held for key, held in content.items() if held[0] in WRITE_ONCE}


class KeepAuditor(Auditor):
    """Also checks which values survive when a bucket is reset after a take-over (I17)."""

    def __init__(self, etcd: EtcdModel, disks: bool) -> None:
        super().__init__(etcd, disks)
        self.expects_all = False
        """True if no other faults are injected, so a reset must keep every write-once value."""
        self.founders_without_etcd: set[NodeId] = set()
        """The founders (the nodes that the take-over reached), until the new etcd starts."""
        self._deleted_on: dict[bytes, set[Member]] = {}
        """For each deleted key that has not been put again, the members that saw the delete."""
        self.committed_alone: list[tuple[int, int, object]] = []
        """The (bucket, generation, entry) of commits that involved only the former etcd's nodes."""

    def _applied(self, life: Audited, generation: int, event: Traced) -> None:
        # A node that the former cluster has removed from the ack set can still learn of that
        # cluster's commits, until it reads the new etcd. Add such a commit to the reference log.
        if not event.as_primary and (event.bucket, generation, event.entry) in self.committed_alone:
            self.note_foreign_commit(generation, event)
        states = self._history(event.bucket, generation).states
        before = states[-1]
        super()._applied(life, generation, event)
        followers = life.replicas.by_bucket[event.bucket].followers
        for key in before.keys() - states[-1].keys() if event.entry.op.kind != OpKind.EVICT else ():
            self._deleted_on[key] = {life.me, *followers}
        if states[-1] is not before and event.entry.op.kind == OpKind.PUT:
            self._deleted_on.pop(event.entry.op.key, None)

    def _members_have(self, bucket: int, record: BucketRecord) -> None:
        # Skip provisional records. After etcd is lost twice, an outdated record can have a higher
        # epoch than the newer, lost one. That is harmless, because it is not served.
        if record.epoch > self.etcd.view.history.base:
            super()._members_have(bucket, record)

    def note_foreign_commit(self, generation: int, event: Traced) -> None:
        """Adds a commit by the former cluster to the reference log, since a founder received it."""
        history = self._history(event.bucket, generation)
        if event.entry.seq == len(history.operations) + 1:
            history.operations.append(event.entry)
            history.states.append(changed(history.states[-1], event.entry.op))
            self._deleted_on.pop(event.entry.op.key, None)

    def check_reset(self, life: Audited, bucket: int, had: Content, putting: set[bytes]) -> None:
        """Checks that a reset kept only write-once values, and none that a live node saw deleted.

        ``had`` is the replica's content before the reset, including its prepared writes.
        ``putting`` holds the keys with prepared puts, which may legitimately recreate a deleted
        key.
        """
        kept, allowed = life.objects.content(bucket), _write_once(had)
        if kept != _write_once(kept) or kept.keys() - allowed.keys():
            raise InvariantViolation(f"kept: {life.me} keeps {kept} of {had} (I17)")
        if self._must_keep_all(life) and kept.keys() != allowed.keys():
            raise InvariantViolation(f"dropped: {life.me} keeps only {kept} of {had}")
        for key in kept:
            witnesses = self._deleted_on.pop(key, set()) & self.lives.keys()
            if witnesses and key not in putting:
                raise InvariantViolation(f"undeleted: {life.me} keeps {key!r} despite {witnesses}")
        self._history(bucket, life.replicas.by_bucket[bucket].generation).states[0] = kept

    def _must_keep_all(self, life: Audited) -> bool:
        # Exempt a host that is partitioned together with the former etcd. It sees the other nodes'
        # sessions expire, so it considers them absent but not forgotten, and its resets keep
        # nothing (I17). That is harmless, since it will rejoin the cluster empty anyway.
        founders = self.founders_without_etcd
        is_left_behind = life.me.node not in founders and founders - self.etcd.view.nodes.keys()
        return self.expects_all and not is_left_behind


class FormerAuditor(Auditor):
    """Audits the nodes that still use a replaced etcd.

    It checks no values, and only reports these nodes' commits to the current cluster's auditor.
    """

    def __init__(self, etcd: EtcdModel, present: KeepAuditor) -> None:
        super().__init__(etcd, disks=True)
        self._present = present

    def stepped(self, life: Audited, generations: Mapping[int, int]) -> None:
        traced, life.objects.traced = life.objects.traced, []
        for event in traced:
            followers = life.replicas.by_bucket[event.bucket].followers
            if event.committed and followers.keys() & self._present.lives.keys():
                self._present.note_foreign_commit(generations[event.bucket], event)
            elif event.committed and event.as_primary:
                commit = event.bucket, generations[event.bucket], event.entry
                self._present.committed_alone.append(commit)

    def compare(self, life: Audited, bucket: int) -> None:
        """Does nothing, because the former cluster has no reference log to compare with."""


class HostLife(DiskLife, VotingLife):
    """A process with a disk and the real rules of fencing, whose resets are audited."""

    # Resets must finish within one step, because they are audited in the step that starts them.
    may_have_slow_store = False

    def _adopt(self, news: News) -> None:
        replicas = (self.replicas.get(bucket) for bucket in news)
        before = [
            (replica, replica.generation, self.prospect(replica.bucket), _putting(replica))
            for replica in replicas
            if replica and replica.provisional and replica.proposing
        ]
        super()._adopt(news)
        for replica, generation, had, putting in before:
            is_reset = replica.generation not in (0, generation)
            if is_reset and isinstance(self.auditor, KeepAuditor):
                self.auditor.check_reset(self, replica.bucket, had, putting)


def _putting(replica: Replica) -> set[bytes]:
    return {entry.op.key for entry in replica.log.entries() if entry.op.kind == OpKind.PUT}


class Host(DiskNode):
    disk_chance = 0.5
    term = Term()

    def new_life(self, member: Member) -> Life:
        return HostLife(self, member)

    def new_objects(self, tier: TierOptions | None, lineage: Callable[[], Lineage]) -> DiskObjects:
        return DiskObjects(measures.BUCKETS, tier, lineage)


class TakeOvers(Disks):
    """Replaces etcd twice in a cluster of two to five hosts. Odd seeds add random faults."""

    node_type = Host
    auditor_type = KeepAuditor
    auditor: KeepAuditor
    probed_key = measures.KEYS  # An extra key: the clients' keys may hold write-once values.

    @staticmethod
    def draw(rng: Random, seed: int) -> measures.SchedulePlan:
        plan, nodes = Disks.draw(rng, seed), rng.choice([2, 2, 3, 3, 3, 5])
        copies = min(nodes, rng.choice([1, 2, 2, 2, 3]))
        return replace(
            plan,
            nodes=nodes,
            replication_factor=copies,
            min_in_sync=min(plan.min_in_sync, copies),
            late_joiners=0,
            rebuild_ns=measures.SLOW_NS,
            ambushes=False,
            departures=True,
        )

    def run(self) -> None:
        self._hosts = [node for node in self.nodes if isinstance(node, Host)]
        self._disks = list(self._hosts)
        self._around = self.nodes[0].around
        self._first, self._term = self._hosts[0], Term()
        self._started = self._term
        """The last term whose etcd has been started."""
        self._planned = self.planning.nodes = list(self.nodes)
        """The nodes that use the present etcd."""
        self._former_clusters: list[list[SimNode]] = []
        for client in self.clients:
            client.calls = CALLS
        Simulation.run(self)

    def go_wrong(self) -> None:
        rng = self.world.rng
        self.auditor.expects_all = self.seed % 2 == 0
        if self.auditor.expects_all:
            self.network.calm()
        for node in self.nodes:
            node.boot()
        self._query_peers()
        self._wait(measures.FENCE_NS)
        if not self.auditor.expects_all:
            self.faults.weights |= dict.fromkeys(("restore", "empty", "etcd_down", "crash"), 0)
            self.faults.begin()
        for _ in range(2):
            self._take_over()
            self._wait(rng.choice([rng.random(), 1.5]) * measures.RESET_AFTER_NS)
        for host in self._hosts:
            host.stays_away = False
        self.faults.heal()
        self._await(self._hosts_in_other_terms, measures.HEALING_NS, "second-cluster")

    def _hosts_in_other_terms(self) -> str:
        return " ".join(host.name for host in self._hosts if host.term != self._term)

    # -- the take-over command

    def _take_over(self) -> None:
        rng = self.world.rng
        running = [host for host in self._hosts if host.life and host.term == self._term]
        successor = rng.choice([host for host in running if host is not self._first] or running)
        how = rng.choice(["moved", "lost", "lost", "cut off"])
        others = [host for host in running if host is not successor and how != "moved"]
        absent = [host for host in others if host is self._first or rng.random() < 0.25]
        founders = [host for host in running if host not in absent]
        self.world.note("etcd's host is", how, "with", [host.name for host in absent])
        self.auditor.founders_without_etcd = {host.name for host in founders}
        # Sometimes pause one founder when the new etcd starts, so that it connects late. If no host
        # is absent, that founder is first partitioned together with the former etcd.
        is_calm = self.auditor.expects_all
        late = [] if is_calm or (absent and rng.random() < 0.7) else [rng.choice(founders)]
        bring_back = self._lose(absent or late, dead=how == "lost" and bool(absent))
        self._wait(rng.choice([0, rng.random() * 2 * measures.RESET_AFTER_NS]))

        mark, names = f"{rng.getrandbits(32):08x}", {str(host.name): "" for host in founders}
        self._first, self._term = successor, self._term.taken_over(mark, successor.name, names)
        self.world.after(rng.choice([0.1, 1, 3]) * rng.random() * measures.FENCE_NS, bring_back)
        for host in rng.sample(founders, len(founders)):
            self._observe_term(host, self._term)
            self._wait(rng.random() * measures.BEACON_NS)
        self._start_etcd()
        for host in late:
            host.pause(rng.uniform(0.5, 2) * measures.RESET_AFTER_NS)
        self._await(self._unwritten, 2 * measures.HEALING_NS, "not-well")
        for host in self._hosts:
            if host not in founders:
                self.etcd.forget(host.name)
                if host.term == self._term:
                    # It has already rejoined, and forget() has invalidated that boot.
                    host.restart()
        self._await(self._behind, 2 * measures.HEALING_NS, "not-well")

    def _unwritten(self) -> str:
        history, records = self.etcd.view.history, self.etcd.snapshot().buckets.values()
        back = history.mark and sum(counts(r, history) for r in records) == measures.BUCKETS
        return "" if back else "records are not written back"

    def _behind(self) -> str:
        lives = (node.life for node in self._planned if node.life)
        view = self.etcd.view
        return " ".join(
            str(life.me)
            for life in lives
            if life.view.history != view.history
            or life.view.forgotten != view.forgotten
            or self._term.founders.keys() - life.view.nodes.keys()
        )

    def _lose(self, absent: list[Host], dead: bool) -> Callable[[], None]:
        """Separates these hosts and etcd from the others. Returns an action that undoes this."""
        unavailable = {host.number for host in absent}
        rest = {host.number for host in self._hosts} - unavailable
        wires = {
            (*ends, w) for a in unavailable for b in rest for ends in ((a, b), (b, a)) for w in WAYS
        }
        self.network.part(wires)
        if absent:
            self.etcd.left |= rest
            self.etcd.down = dead
        for host in absent if dead else ():
            host.stays_away = True
            host.crash()

        def bring_back() -> None:
            for host in absent:
                host.stays_away = host.around.etcd.down = False
                host.boot()
            alone_ns = self.world.rng.choice([0, 2]) * self.world.rng.random() * measures.FENCE_NS
            self.world.after(alone_ns, self.network.mend, wires)

        return bring_back

    def _start_etcd(self) -> None:
        """Starts the new, empty etcd. Hosts unaware of the take-over keep using the old one."""
        staying: list[SimNode] = [
            host for host in self._hosts if host in self._planned and host.term != self._term
        ]
        former = self.etcd.fork(self.plan)
        around = replace(self._around, etcd=former, auditor=FormerAuditor(former, self.auditor))
        for node in staying:
            self._planned.remove(node)
            node.move_to(around)
        self._former_clusters.append(staying)
        Planning(self.world, former, staying, self.plan)
        self.world.note("an empty etcd starts for", self._term)
        self.etcd.replace(empty=True)
        self.etcd.left, self.etcd.down = set(), False
        self.auditor.founders_without_etcd = set()
        self._started = self._term

    # -- terms

    def _query_peers(self) -> None:
        for host in self._hosts:
            peer = self.world.rng.choice(self._hosts)
            if peer.life and not peer.paused and peer.term != host.term:
                self.network.send(
                    (peer.number, host.number, REQUESTS), self._on_notified, host, peer.term
                )
        self.world.after(measures.HEARTBEAT_NS, self._query_peers)

    def _on_notified(self, host: Host, term: Term) -> None:
        # Ignore all but the latest term: joining an already replaced etcd is not modelled.
        if not (host.stays_away or host.paused) and term == self._term:
            self._observe_term(host, term)

    def _observe_term(self, host: Host, term: Term) -> None:
        step = step_for(host.name, host.term, term)
        if step is TermStep.STAY:
            return
        self.world.note(host.name, "hears of term", term.number, "and", step.value)
        host.term = term
        if term != self._started:
            self.etcd.left.add(host.number)
        if step is TermStep.REJOIN:
            host.restart()
        elif isinstance(host.life, VotingLife):
            host.life.fencing.count_founders(term.founders)
        for nodes in self._former_clusters:
            if host in nodes:
                nodes.remove(host)
                self._planned.append(host)
                host.move_to(self._around)
