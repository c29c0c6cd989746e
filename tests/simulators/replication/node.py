"""A simulated node, which runs the production replication code.

A *life* is one process of the node, from boot to exit.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import reduce
from typing import Any

import msgspec
from msgspec.structs import replace

from p2pkv.cluster.links.link_monitor import LinkMonitor, LinkTimeouts
from p2pkv.cluster.links.partitions import Verdicts
from p2pkv.cluster.membership.timer_coalescing import TimerCoalescer
from p2pkv.cluster.metadata.cluster_view import ClusterView, News
from p2pkv.cluster.metadata.histories import brought_back, following, is_ahead
from p2pkv.cluster.metadata.provisional import Provisional
from p2pkv.cluster.metadata.records import (
    BucketChange,
    Delta,
    EtcdHistory,
    LinkReport,
    Versioned,
    View,
    difference,
)
from p2pkv.protocol.replica_messages import (
    ControlMessage,
    LeaseMessage,
    PrepareAck,
    decode,
    decode_lease_message,
    encode,
)
from p2pkv.protocol.wire import Replicate, Status
from p2pkv.replication import Copy, Settings, Timing
from p2pkv.server.replicas.local_replicas import ReplicaPace, Replicas
from p2pkv.server.replicas.quorum_leases import QuorumLeases
from p2pkv.server.replicas.ticker import Ticker
from p2pkv.store.replication_log import Arrival, Batch, LogOptions
from p2pkv.types import BucketId, Member, NodeId, Revision
from simulators.replication import plan as measures
from simulators.replication.audit import Auditor, InvariantViolation
from simulators.replication.beliefs import Beliefs
from simulators.replication.copying import SimCopier, SnapshotPiece, Student
from simulators.replication.etcd_model import EtcdModel
from simulators.replication.objects import VALUE_BYTES, Content, FullObjects, SimObjects, changed
from simulators.replication.world import (
    CONTROL_MESSAGES,
    REPLIES,
    REQUESTS,
    Network,
    Pending,
    World,
)

LOG = LogOptions(entries_max=3, batch_bytes=4 * VALUE_BYTES, traced=True)

WAY_OF = {
    "take_control_message": CONTROL_MESSAGES,
    "take_lease_message": CONTROL_MESSAGES,
    "take_heartbeat": CONTROL_MESSAGES,
    "take_batch": REQUESTS,
    "take_piece": REQUESTS,
    "take_acks": REPLIES,
    "take_piece_ack": REPLIES,
    "take_request": REQUESTS,
    "take_reply": REPLIES,
}
WATCHED = "nodes", "boots", "buckets", "links", "restarts", "forgotten"
NUMBERS = {f"n{number}": number for number in range(10)}
LINK_TIMEOUTS = replace(
    LinkTimeouts.within(measures.SLOW_NS, measures.BEACON_NS), probe_ns=measures.PROBE_EVERY_NS
)

Answer = Callable[[Any], None]


class Surroundings(msgspec.Struct):
    """The simulated environment that all nodes share."""

    world: World
    network: Network
    etcd: EtcdModel
    auditor: Auditor
    plan: measures.SchedulePlan


class SimNode:
    """A host that runs one node process at a time. It has a clock, and may be paused."""

    def __init__(self, around: Surroundings, number: int) -> None:
        rng = around.world.rng
        self.around = around
        self.number = number
        self.name = NodeId(f"n{number}")
        self.life: Life | None = None
        self.others: list[SimNode] = []
        self.paused_until = self.rests = 0
        self.stays_away = False
        self.rate = 1 + rng.uniform(-measures.RATE_ERROR, measures.RATE_ERROR)
        self._offset = rng.randrange(1, 10**12)
        self._waiting: list[tuple[Callable[..., None], tuple[Any, ...]]] = []

    def clock(self) -> int:
        return self._offset + int(self.around.world.now * self.rate)

    @property
    def paused(self) -> bool:
        return self.paused_until > self.around.world.now

    def do(self, life: Life, what: Callable[..., None], *arguments: Any) -> None:
        """Runs ``what(*arguments)`` in the process ``life``, and sends the resulting messages.

        The action is deferred while the node is paused, and dropped if the process has exited.
        """
        if self.do_aside(life, what, arguments):
            life.flush()

    def do_aside(self, life: Life, what: Callable[..., None], arguments: tuple[Any, ...]) -> bool:
        """Like ``do``, but leaves outgoing messages queued. Returns True if the action ran now."""
        if life is not self.life:
            return False
        if self._waiting or self.paused_until > life.world.now:
            self._waiting.append((what, arguments))
            return False
        what(*arguments)
        return True

    def receive(self, what: str, *arguments: Any) -> None:
        """Delivers a message to the handler named ``what``, if the node is running."""
        if (life := self.life) and self.do_aside(life, getattr(life, what), arguments):
            life.flush()

    def pause(self, duration_ns: float) -> None:
        world = self.around.world
        if self.life is not None and not self.paused:
            world.note(self.name, "paused for", int(duration_ns) // 1_000_000, "ms")
            self.paused_until = world.now + int(duration_ns)
            world.after(duration_ns, self.wake)

    def wake(self) -> None:
        """Resumes after a pause. Queued events arrive together, possibly after the timers fire."""
        if self.paused:
            return
        if self.life is not None and self.around.world.rng.random() < 0.5:
            self.life.tick()
        waiting, self._waiting = self._waiting, []
        for what, arguments in waiting:
            if (life := self.life) is not None:
                what(*arguments)
                life.flush()

    def boot(self) -> None:
        """Starts a new process with empty memory, once the node reaches etcd."""
        if self.life is not None or self.stays_away:
            return
        etcd = self.around.etcd
        if not etcd.reached_by(self.number) or etcd.view.meta is None:
            # Retry later. With an empty etcd, a real node would create a second cluster, only to
            # abandon it once this cluster's metadata is restored.
            self.around.world.after(50 * measures.TICK_NS // 15, self.boot)
            return
        member = etcd.register(self.name)
        self.around.world.note(member, "boots")
        self.life = self.new_life(member)
        self.life.start()

    def new_life(self, member: Member) -> Life:
        objects = FullObjects if self.around.plan.full else SimObjects
        return Life(self, member, objects(measures.BUCKETS))

    def move_to(self, around: Surroundings) -> None:
        """Switches the node and its process to another etcd and auditor, for a take-over."""
        self.around = around
        if self.life is not None:
            self.life.move_to(around)

    def stop(self) -> None:
        """Exits after an ``OrderlyStop``. Without kept memory, that is the same as a crash."""
        self.crash()

    def crash(self) -> None:
        if self.life is not None:
            self.around.world.note(self.life.me, "crashes")
            self.around.auditor.lives.pop(self.life.me, None)
            self.life.end()
            self.life.over, self.life = True, None
            self._waiting.clear()
            self.paused_until = 0


class SimProber:
    """Does the I/O of a node's LinkMonitor: pings peers, and writes link reports to etcd."""

    def __init__(self, life: Life) -> None:
        self._life = life
        self._reported_ns = 0
        self.calm = True

    def tick(self, now: int, late: set[Member] | None) -> Verdicts:
        life, monitor = self._life, self._life.link_monitor
        if life.is_plain:
            return monitor.verdicts
        for member in monitor.tick(now, late):
            if other := life.node.others[NUMBERS[member.node]].life:
                self._send(life, other, REQUESTS, self._respond_to_ping, other, member)
        if monitor.is_report_due():
            report = monitor.report
            life.ask_etcd(lambda: self._write_report(report, now), lambda _: None)
        self.calm = monitor.calm
        return monitor.verdicts

    def _send(self, sender: Life, to: Life, way: str, what: Any, *arguments: Any) -> None:
        wire = sender.node.number, to.node.number, way
        sender.network.send(wire, to.node.do_aside, to, what, arguments)

    def _respond_to_ping(self, other: Life, member: Member) -> None:
        if other.me == member:
            self._send(other, self._life, REPLIES, self._life.link_monitor.take_pong, member)

    def _write_report(self, report: LinkReport | None, sent_ns: int) -> None:
        """Writes a link report to etcd.

        The ``bad_links`` schedules assume a low-latency etcd, so there a delayed report never
        overwrites a newer one.
        """
        if sent_ns >= self._reported_ns or not self._life.plan.short:
            self._reported_ns = sent_ns
            self._life.etcd.report_links(self._life.me, report)


class Life:
    """One node process, from boot to exit: the real replication code with simulated I/O."""

    def __init__(self, node: SimNode, me: Member, objects: SimObjects) -> None:
        around = node.around
        self.node = node
        self.me = me
        self.world, self.network = around.world, around.network
        self.etcd, self.auditor = around.etcd, around.auditor
        self.plan = around.plan
        self.is_plain = node.number < around.plan.plain
        self.over = False
        self.objects = objects
        self._generations: dict[int, int] = {}
        """The generation of each local replica after the last step, used to detect resets."""
        timing = Timing(
            resend_ns=measures.RESEND_NS,
            slow_ns=measures.SLOW_NS,
            promote_step_ns=measures.PROMOTE_STEP_NS,
        )
        self.provisional = Provisional(measures.RESET_AFTER_NS)
        settings = Settings(
            me=me,
            min_in_sync=around.plan.min_in_sync,
            timing=timing,
            provisional=self.provisional,
            must_prepare=self.must_prepare,
        )
        options = ReplicaPace(beacon_ns=measures.BEACON_NS, log=LOG, copies_max=2)
        self.replicas = Replicas(
            settings,
            options,
            measures.LEASE_NS,
            self.objects,
            self._member_of,
            lambda now: not self.fenced(now),
        )
        self.cluster_view = ClusterView(
            me,
            around.etcd.snapshot(),
            "sim",
            on_news=self._adopt,
            proposed=self.replicas.proposed,
        )
        self.asked_ns = 0
        """The time of the last client request."""
        self.link_monitor = LinkMonitor(
            self.replicas, LINK_TIMEOUTS, lambda: self.asked_ns, node.clock()
        )
        self._timer_coalescer = TimerCoalescer(measures.BEAT_NS / 1e9, lambda: self.asked_ns, self)
        self._ticker = Ticker(
            self.replicas, SimProber(self), self._timer_coalescer, measures.BEACON_NS / 1e9
        )
        self.quorum_leases = QuorumLeases(
            self.replicas,
            lambda: self.contact_ns,
            lambda now: not self.fenced(now),
            measures.AWAY_NS,
            measures.TERM_NS,
        )
        self._beliefs = Beliefs(self, self.auditor)
        self._echoes: dict[int, dict[object, tuple[Any, ...]]] = {}
        """Messages to replay: per bucket, the latest of each kind, sender and session."""
        self._timeouts: Counter[Member] = Counter()
        """How many batches to each member are about to time out."""
        self.arriving: set[Arrival] = set()
        self.copiers: dict[int, SimCopier] = {}
        self.students: dict[int, Student] = {}
        self.contact_ns = node.clock()
        """The send time of the last keep-alive that etcd confirmed."""
        self._fencing: list[tuple[int, int]] = []
        """The (send time, revision) of confirmed keep-alives that the watch has not caught up with.

        They advance ``contact_ns`` only once the local view has reached that revision.
        """
        self._seen = len(self.etcd.events)
        """The number of etcd events that this node's watch has consumed."""
        self.born = self._data = self.etcd.data
        """etcd's rollback counter at boot (``born``), and when the current watch started."""
        self.newcomer = bool(self.etcd.backed_up)
        self._looking = False
        self._restoring: set[BucketId] = set()
        """The buckets whose records this node is currently restoring to etcd."""

    def start(self) -> None:
        self.auditor.booted(self)
        if self.plan.lull:
            self._timer_coalescer.beat()
        self.call_later(measures.SESSION_NS / 4e9, self._keep_alive)
        self.cluster_view.begin()
        self._adopt_links()
        self.world.after(self.world.rng.random() * measures.TICK_NS, self._ticking)
        self.world.after(self.network.delay_ns(), self._watching)
        self.flush()

    def move_to(self, around: Surroundings) -> None:
        around.auditor.lives[self.me] = self.auditor.lives.pop(self.me)
        self.etcd, self.auditor = around.etcd, around.auditor
        self._beliefs.auditor = around.auditor

    def end(self) -> None:
        for arrival in self.arriving:
            arrival.abort()
        self.auditor.check_memory(self)
        self.leave_memory()

    def leave_memory(self) -> None:
        self.objects.close()

    @property
    def now(self) -> int:
        return self.node.clock()

    def left_ns(self, until: int) -> float:
        """Returns the time in the simulator's clock until this node's clock reaches ``until``."""
        return (until - self.now) / self.node.rate

    @property
    def view(self) -> View:
        return self.cluster_view.view

    def must_prepare(self, member: Member) -> bool:
        return False

    def _member_of(self, node: NodeId) -> Member | None:
        record = self.view.nodes.get(node)
        return Member(node, record.boot) if record is not None else None

    def fenced(self, now: int) -> bool:
        return now - self.contact_ns > measures.FENCE_NS

    def lost(self) -> set[Member]:
        """Returns the members that this node declares dead: all that are certainly fenced."""
        return self.etcd.lost()

    # -- time

    def time(self) -> float:
        return self.now / 1e9

    def call_later(self, delay_s: float, call: Callable[[], object]) -> Pending:
        pending = Pending(call)
        self.world.after(delay_s * 1e9, self.node.do_aside, self, pending, ())
        return pending

    def _ticking(self) -> None:
        if self.over:
            return
        world = self.world
        if not self.node.paused:
            self.tick()
        if self._timer_coalescer.resting:
            self.node.rests += 1
            pause_s = measures.TICK_NS / 1e9 * self._ticker.stretch
            self._timer_coalescer.doze(pause_s, lambda: world.after(0, self._ticking))
        else:
            world.after(measures.TICK_NS * (0.7 + 0.6 * world.rng.random()), self._ticking)

    def tick(self) -> None:
        now, plan, random = self.now, self.plan, self.world.rng.random
        self._write_back()
        if plan.evictions and self.world.now < measures.FAULTS_NS and random() < 0.03:
            self._evict()
        self.objects.top_up(now)
        if not self.is_plain:
            self._say(self.quorum_leases.tick(self.view, now))
        self._ticker.tick(now, now - self.contact_ns < measures.AWAY_NS)
        for copier in list(self.copiers.values()):
            copier.tick(now)
        for receiver in list(self.students.values()):
            receiver.tick(now)
        self.flush()
        if not self.over and (not plan.short or random() < 0.1):
            self.auditor.check(self)
            self._beliefs.check(self.link_monitor.verdicts)

    def _evict(self) -> None:
        for bucket in self.objects.store.buckets:
            self.auditor.evicted.update(value for value, _ in self.objects.content(bucket).values())
            # Backups apply an eviction before it commits, so they may also drop values whose put
            # and later removal are both still in the log. Allow those to be missing too.
            ops = (entry.op for entry in self.replicas.by_bucket[bucket].log.entries())
            staying = self.prospect(bucket)
            self.auditor.evicted.update(
                op.checksum for op in ops if op.size and op.key not in staying
            )
        self.objects.evict(self.now)

    def _adopt(self, news: News) -> None:
        may_be_lost = self.now - self.contact_ns > 0.9 * measures.RESET_AFTER_NS
        self.replicas.follow_history(self.view, self.now, may_be_lost)
        self.replicas.follow_restarts(self.view.restarting)
        self.replicas.adopt(news, self.now)
        self._timer_coalescer.wake()
        for bucket in news:
            self._echo(bucket)

    def _adopt_links(self) -> None:
        if not self.is_plain:
            self.link_monitor.adopt(self.view)

    def _keep_alive(self) -> None:
        now = self.now
        self.ask_etcd(lambda: self.etcd.keep_alive(self.me), lambda r: self._in_contact(now, r))
        self._write_back()
        self.call_later(measures.SESSION_NS / 4e9, self._keep_alive)

    def _in_contact(self, sent_ns: int, revision: int) -> None:
        """Handles a keep-alive response, which defers fencing once ``revision`` is seen."""
        self._fencing.append((sent_ns, revision))
        self._count_contacts()

    def _count_contacts(self) -> None:
        if self._data and self.cluster_view.memories():
            return
        while self._fencing and self._fencing[0][1] <= self.view.revision:
            self.contact_ns = max(self.contact_ns, self._fencing.pop(0)[0])

    # -- sending

    def flush(self) -> None:
        """Audits the last step, and sends all queued messages, etcd proposals and snapshots."""
        if self.over:
            return
        self._audit()
        replicas = self.replicas
        if replicas.shared:
            for member in replicas.due:
                while batch := replicas.logs.next_batch(member, self.now):
                    self._send_batch(batch)
        if not (replicas.control_messages or replicas.proposals or replicas.copies):
            return
        for control_message in replicas.drain_control_messages():
            if control_message.grant and self.fenced(self.now):
                raise InvariantViolation(f"fenced: {self.me} grants")
            self.send(
                control_message.to,
                "take_control_message",
                decode(encode(control_message)) if self.plan.round_trips else control_message,
            )
        proposals, self.replicas.proposals = self.replicas.proposals, []
        for change in proposals:
            self.propose(change)
        copies, self.replicas.copies = self.replicas.copies, []
        for copy in copies:
            self.start_copy(copy)

    def start_copy(self, copy: Copy) -> None:
        self.copiers[copy.bucket] = SimCopier(self, copy)

    def _audit(self) -> None:
        if self.objects.traced:
            self.auditor.stepped(self, self._generations)
        for bucket, replica in self.replicas.by_bucket.items():
            if replica.generation != (before := self._generations.get(bucket, 0)):
                self._generations[bucket] = replica.generation
                if before:
                    self.students.pop(bucket, None)
                    self.auditor.dropped(self, bucket)

    def _keep_echo(self, bucket: int, name: object, *message: Any) -> None:
        if self.plan.echoes:
            self._echoes.setdefault(bucket, {})[name] = message

    def _echo(self, bucket: int) -> None:
        """Replays a bucket's old messages, to test that they are rejected as stale.

        Called after a record change or during a snapshot, when they are most easily taken for new.
        """
        if bucket in self._echoes and self.network.twice:
            for message in self._echoes[bucket].values():
                if self.world.rng.random() < 0.5:
                    self.world.after(self.network.delay_ns(), self.node.do, self, *message)

    def send(self, to: Member, what: str, *arguments: Any) -> None:
        target = NUMBERS[to.node]
        peer = self.node.others[target]
        self.network.send((self.node.number, target, WAY_OF[what]), peer.receive, what, *arguments)

    def hear_of_death(self, member: Member) -> None:
        self.replicas.suspect(member)
        self._timer_coalescer.wake()

    def take_control_message(self, control_message: ControlMessage) -> None:
        for lease_message in control_message.stepped_down:
            self._beliefs.released.add((lease_message.bucket, lease_message.epoch + 1))
        message: Any
        for message in (
            *control_message.new_epochs,
            *control_message.new_epoch_acks,
            *control_message.stepped_down,
        ):
            self._keep_echo(
                message.bucket,
                (type(message), message.epoch, control_message.sender),
                self.take_control_message,
                control_message,
            )
        self._ticker.take_control_message(control_message, self.now)

    def take_lease_message(self, lease_message: LeaseMessage) -> None:
        if not self.is_plain and self.cluster_view.is_newest(lease_message.sender):
            self._say(self.quorum_leases.take(lease_message, self.view, self.now))

    def _say(self, words: list[LeaseMessage]) -> None:
        for lease_message in words:
            self.send(
                lease_message.to, "take_lease_message", decode_lease_message(encode(lease_message))
            )
        if self.quorum_leases.bound:
            self._timer_coalescer.wake()

    def _send_batch(self, batch: Batch) -> None:
        logs = self.replicas.logs
        self.send(batch.to, "take_batch", self.me, batch.to, batch.body, b"".join(batch.payload))
        logs.release(batch)
        # Inject spurious timeouts, to test that resending a delivered batch is harmless.
        if self.world.rng.random() < 0.2 and self._timeouts[batch.to] < measures.TIMEOUTS_MAX:
            self._timeouts[batch.to] += 1
            timeout = measures.PREPARE_TIMEOUT_NS
            self.world.after(timeout, self.node.do, self, self._time_out_batch, batch.to)

    def _time_out_batch(self, to: Member) -> None:
        self._timeouts[to] -= 1
        self.replicas.logs.not_delivered(to)

    def take_batch(self, sender: Member, to: Member, body: Replicate, payload: bytes) -> None:
        if to != self.me:
            return
        arrival = Arrival(self.replicas.logs, sender, body, len(payload), self.now)
        self.replicas.settle(self.now)
        self.arriving.add(arrival)
        if self.network.straggling and self.world.rng.random() < 0.1:  # simulates the transfer time
            delay = 4 * self.network.delay_ns()
            self.world.after(delay, self.node.do, self, self._accept, sender, arrival, payload)
        else:
            self._accept(sender, arrival, payload)

    def _accept(self, sender: Member, arrival: Arrival, payload: bytes) -> None:
        self.arriving.remove(arrival)
        if payload:
            arrival.fill([payload])
        self.send(sender, "take_acks", self.me, sender, arrival.accept().acks)

    def take_acks(self, sender: Member, to: Member, acks: Sequence[PrepareAck]) -> None:
        if to != self.me:
            return
        self.replicas.take_prepare_acks(sender, acks, self.now)
        if not self.plan.echoes:
            return
        for ack in acks:
            self._keep_echo(ack.bucket, (sender, ack.session), self.take_acks, sender, to, [ack])
            if sender in (replica := self.replicas.by_bucket[ack.bucket]).followers:
                self._beliefs.check_acked(replica, sender, replica.log.progress(sender))

    # -- etcd

    def ask_etcd(
        self, request: Callable[[], Any], response: Answer, lost: Answer | None = None
    ) -> None:
        """Executes ``request`` in etcd. The request and its response may be delayed or lost."""
        self._send_request(self._data, request, response, lost)

    def _send_request(
        self, data: int, request: Callable[[], Any], response: Answer, lost: Answer | None
    ) -> None:
        rng, number = self.world.rng, self.node.number
        open_ = [True]

        def close(how: Answer | None, value: Any) -> None:
            if open_:
                open_.clear()
                if how is not None:
                    how(value)

        def arrive() -> None:
            if not self.etcd.reached_by(number) or data != self.etcd.data:
                return  # the connection has ended, and with it the watch
            value = request()
            if self.etcd.reached_by(number) and rng.random() >= self.network.loss:
                self.world.after(
                    self.network.delay_ns(), self.node.do, self, close, response, value
                )

        if rng.random() >= self.network.loss:
            self.world.after(self.network.delay_ns(), arrive)
        timeout = measures.ETCD_TIMEOUT_NS * rng.uniform(0.8, 1.2)
        self.world.after(timeout, self.node.do_aside, self, close, (lost, None))

    def propose(self, change: BucketChange) -> None:
        """Submits a bucket record change to etcd, and retries until its outcome is known (I12)."""

        history = self.view.history

        def decided(outcome: tuple[bool, Versioned | None]) -> None:
            definite, current = outcome
            if not definite:
                self.world.after(measures.TICK_NS, self.node.do, self, self.propose, change)
                return
            self.world.note(self.me, "proposed", change.record, "stands", current)
            self.cluster_view.take_records([(change.bucket, current)])
            known = self.view.buckets.get(change.bucket)
            self.replicas.decided(change, known, self.now)
            self._beliefs.check_leases(self.replicas.by_bucket[change.bucket])

        self.ask_etcd(
            lambda: self.etcd.change(change, history), decided, lambda _: self.propose(change)
        )

    def issue(self, change: BucketChange) -> None:
        """Submits a planner's change to etcd, without retrying."""
        history = self.view.history

        def done(outcome: tuple[bool, Versioned | None]) -> None:
            if outcome[0]:
                self.cluster_view.take_records([(change.bucket, outcome[1])])

        self.ask_etcd(lambda: self.etcd.restart_lost(change, history), done)

    def _watching(self) -> None:
        """Simulates a watch of etcd: in order, but late, and skipping some versions of a key."""
        if self.over:
            return
        if not self.etcd.reached_by(self.node.number) or self.node.paused:
            pass
        elif self._data != self.etcd.data:
            self._look_again()
        elif self._seen == len(self.etcd.events):
            self.etcd.watchers.append(self._watch_on)
            return
        else:
            events = self.etcd.events
            limit = len(events)
            if not self.plan.short and self.world.rng.random() < 0.5:
                limit = min(limit, self._seen + 1)
                if events[limit - 1][1] == "boots" and (self.view.restarts or self.plan.disks):
                    limit = min(len(events), limit + 1)  # One transaction writes boot and node.
            if limit > self._seen:
                news, self._seen = events[self._seen : limit], limit
                self.world.after(0, self.node.do, self, self._take_news, news)
        self._watch_on()

    def _watch_on(self) -> None:
        self.world.after(self.network.delay_ns() + measures.TICK_NS / 3, self._watching)

    def _take_news(self, news: Sequence[Any]) -> None:
        changes: dict[str, Any] = {field: {} for field in WATCHED}
        base = self.view.history.base
        for _, field, key, value in news:
            if field == "history":
                self._declared()
                return
            if field == "buckets":
                value = Versioned(value.record, Revision(base + value.mod_revision))
            if field in changes:
                changes[field][key] = value
        self._take_delta(Delta(revision=Revision(base + news[-1][0]), **changes))

    def _take_delta(self, delta: Delta) -> None:
        self.cluster_view.take_delta(delta)
        if delta.nodes or delta.links:
            self._adopt_links()
        boots = self.view.boots
        self.replicas.forget(
            [m for m in self.replicas.remembered if boots.get(m.node, m.boot) > m.boot]
        )
        self._count_contacts()

    # -- when etcd's data are replaced; see p2pkv.cluster.metadata.etcd_follower

    def _declared(self) -> None:
        """Handles a new etcd history that was declared while this node's watch stayed open."""
        self._seen = len(self.etcd.events)
        fresh = self.etcd.snapshot()
        newcomer, self.newcomer = self.newcomer, False
        self._take_delta(replace(difference(self.view, fresh), newcomer=newcomer))

    def _look_again(self) -> None:
        """Rereads etcd after a rollback, and declares a new history if the cached view is newer."""
        if self._looking:
            return
        self._looking = True
        data = self.etcd.data

        def again(_: Any) -> None:
            self._looking = False

        def look() -> tuple[int, View, int]:
            return len(self.etcd.events), self.etcd.snapshot(), self.etcd.backed_up

        def found(response: tuple[int, View, int]) -> None:
            self._looking = False
            seen, fresh, backed_up = response
            known = self.view
            if newer := brought_back(known, fresh, backed_up):
                self._take_delta(Delta(revision=known.revision, buckets={**newer}))
            if is_ahead(known, fresh):
                self._looking = True
                declared = following(known, f"{self.me} {self.world.now}")
                self.world.note(self.me, "declares", declared)
                self._send_request(
                    data, lambda: self.etcd.declare(known, fresh.history, declared), again, again
                )
                return
            self._data, self._seen, self.newcomer = data, seen, False
            self._take_delta(difference(known, fresh))

        self._send_request(data, look, found, again)

    def _write_back(self) -> None:
        """Writes back the records that etcd has lost."""
        history = self.view.history
        if not history.mark or self._data != self.etcd.data:
            return
        for change in self.cluster_view.memories():
            if change.bucket not in self._restoring:
                self._restoring.add(change.bucket)
                self._return(change, history)

    def _return(self, change: BucketChange, history: EtcdHistory) -> None:
        def done(outcome: tuple[bool, Versioned | None] | None) -> None:
            self._restoring.discard(change.bucket)
            if outcome is not None and outcome[0]:
                self.cluster_view.take_records([(change.bucket, outcome[1])])

        self.ask_etcd(lambda: self.etcd.change(change, history), done, done)

    # -- reading and writing

    def may_read(self, bucket: int) -> bool:
        """Returns True if the read path would serve the bucket now."""
        replicas = self.replicas
        if bucket not in replicas.served or self.fenced(now := self.now):
            return False
        return now < replicas.read_limit(now) or replicas.status(bucket, now) == Status.OK

    def has_quorum_lease(self, bucket: int) -> bool:
        return self.quorum_leases.covers(bucket, self.now)

    def prospect(self, bucket: int) -> Content:
        """Returns the content that the bucket will have once its whole log is committed."""
        ops = [entry.op for entry in self.replicas.by_bucket[bucket].log.entries()]
        return reduce(changed, ops, self.objects.content(bucket))

    # -- snapshots

    def take_piece(self, piece: SnapshotPiece) -> None:
        if piece.to != self.me:
            return
        receiver = self.students.get(piece.bucket)
        if piece.index == 0 and (receiver is None or receiver.session != piece.session):
            if not self.replicas.may_learn(piece.bucket, piece.session, piece.sender):
                return
            self.replicas.begin_learning(piece.bucket, piece.session, self.now)
            self.auditor.dropped(self, piece.bucket)
            receiver = self.students[piece.bucket] = Student(self, piece, receiver)
            self._echo(piece.bucket)
            self._keep_echo(piece.bucket, piece.session, self.take_piece, piece)
        if receiver is not None and receiver.session == piece.session:
            receiver.take(piece)

    def take_piece_ack(self, bucket: int, to: Member, session: Any, index: int) -> None:
        copier = self.copiers.get(bucket)
        if to == self.me and copier is not None and copier.session == session:
            copier.acknowledged(index)
            self._echo(bucket)
