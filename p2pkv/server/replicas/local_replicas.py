"""Holds all replicas of one node, and batches their messages to each peer. Does no I/O.

The inputs are bucket records from etcd, and messages from peers. Nothing here blocks: all slow work
is queued in lists that ``replicator.py`` consumes, namely messages to peers, proposals to etcd, and
snapshots to send. The messages to one peer are batched across all buckets. Client writes go through
the native replication logs (the attribute ``logs``).
"""

from __future__ import annotations

import logging
from array import array
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, Protocol

import msgspec

from p2pkv.clock import seconds
from p2pkv.cluster.links.partitions import ALL_WELL, Verdicts, goes_on_without
from p2pkv.cluster.membership.read_leases import ReadLeases
from p2pkv.cluster.metadata.records import BucketChange, BucketRecord, Versioned, View, copies
from p2pkv.config import NodeConfig, default
from p2pkv.protocol.replica_messages import (
    CONTROL_ITEMS_MAX,
    Beacon,
    CommitNotice,
    ControlMessage,
    Grant,
    Handover,
    HandoverAck,
    NewEpoch,
    NewEpochAck,
    PrepareAck,
    SteppedDown,
    SyncSession,
)
from p2pkv.protocol.wire import Status
from p2pkv.replication import (
    Changed,
    CheckPins,
    Copy,
    Instruction,
    Notify,
    Propose,
    Replica,
    Settings,
)
from p2pkv.server.replicas.buckets_by_peer import BucketsByPeer
from p2pkv.store.replication_log import Drained, Event, Log, LogOptions, Logs
from p2pkv.store.store import Store
from p2pkv.types import BucketId, Member, NodeId

log = logging.getLogger("p2pkv.replicas")

QUEUED_TICKS_MAX = 32
"""If more replicated buckets than this are waiting for a snapshot, they are ticked round robin.
Ticking hundreds each time would saturate the event loop, which also sends the snapshots.
"""


class Objects(Protocol):
    """The node's store, and the receiver of the events that the logs report about its objects."""

    store: Store

    def take(self, event: Event, now: int) -> None: ...

    def release_pins(self, bucket: int) -> None: ...


class ReplicaPace(msgspec.Struct, frozen=True, kw_only=True):
    """How often the replicas send beacons, and how much work they do concurrently."""

    beacon_ns: int = seconds(default(NodeConfig, "beacon_s"))
    log: LogOptions = LogOptions()
    copies_max: int = default(NodeConfig, "moves_max")
    """The most buckets that this node copies to learners at the same time."""


class Replicas:
    """All replicas of one node, with their read leases and their outgoing messages.

    ``may_grant(now)`` returns True if this node may grant read leases. A fenced node may not,
    because its grant would keep a bucket alive that others are resetting.
    """

    def __init__(
        self,
        settings: Settings,
        pace: ReplicaPace,
        lease_ns: int,
        objects: Objects,
        member_of: Callable[[NodeId], Member | None],
        may_grant: Callable[[int], bool],
    ) -> None:
        self.me = settings.me
        self.logs = Logs(objects.store, settings.min_in_sync, pace.log)
        self.leases = ReadLeases(lease_ns)
        self.hot_leases = settings.hot_leases
        self.served: set[int] = set()
        """Buckets that this node is primary of and may serve, as far as etcd and peers agree."""
        self.shared: set[int] = set()
        """The buckets that this node leads and whose writes must reach other members too."""
        self.waiting: set[int] = set()
        """The buckets that this node leads but does not serve, as during a change of primary."""
        self.proposals: list[BucketChange] = []
        self.copies: list[Copy] = []
        self.control_messages: dict[Member, list[Any]] = {}
        self.dead: set[Member] = set()
        """The members that are thought to be gone. A suspicion expires after ``slow_ns``."""
        self._suspected: dict[Member, int] = {}
        self._verdicts, self._etcd_responds = ALL_WELL, True
        self.by_bucket: dict[int, Replica] = {}
        """The replica of each bucket whose record has ever named this node."""
        self.unanswered: set[Member] = set()
        """The members that have not yet responded to the last beacon with a grant."""
        self.reads_until = 0
        """All served buckets may be read until this time. After it, call ``serve_until``."""
        self.is_postponed: Callable[[int, Member], bool] = lambda _bucket, _learner: False
        """Returns True if a bucket's copy to this learner must not start yet."""
        self.check_pins: Callable[[int, bool], None] = lambda _bucket, _for_handover: None
        """Carries out ``CheckPins``. It is set by ``pin_check.PinCheck``."""
        self.promotions = 0
        self.lost_buckets = 0
        self._settings = settings
        self._options = pace
        self._objects = objects
        self._member_of = member_of
        self._may_grant = may_grant
        self._out: list[Instruction] = []
        self._commit_sent: dict[Member, dict[int, int]] = {}
        """The last commit index that was sent to each follower, by bucket."""
        self._commit_unacked: dict[Member, dict[int, int]] = {}
        """When that index was first sent. It is sent again in every round of beacons, until the
        follower responds to a beacon sent at or after this time."""
        self._last_seen_ns: dict[Member, int] = {}
        self._buckets_by_peer = BucketsByPeer()
        self._committed: Sequence[int] = ()
        self._informed: set[Member] = set()
        """The followers that know all commits, and have granted all that this node claims."""
        self._checked: set[Member] = set()
        """The primaries whose lease requests have been validated since the last replica change."""
        self._covering: dict[Member, Mapping[int, int]] = {}
        """For each primary, the granted claims that are known to cover all buckets that this node
        backs up for it. This lets ``_orphans`` skip that primary.
        """
        self._renewing = self._closed = False
        self._writing_ticks = 0
        """The number of consecutive ticks that found operations in flight."""
        self._beacon_ns = self._swept_ns = 0
        self._fenced_ns = -(1 << 62)
        """When this node was last seen to be fenced."""
        self._with_pending_change: set[int] = set()
        """The buckets with a pending activation or member change (``Replica.restless``)."""
        self._ticking: set[int] = set()
        """The restless buckets that need ticks, as opposed to only waiting to be copied."""
        self._queued: dict[int, None] = {}
        """The ticking buckets that wait for a copy to start, least recently ticked first."""
        self._copying: set[int] = set()
        """Buckets that are being copied from here."""
        self._copied_ns: dict[int, int] = {}
        """When a snapshot or a repair last passed on values of each bucket."""
        self._with_silent_follower: set[int] = set()
        """The buckets with a follower that grants no leases, and may have to be removed."""

    # -- queries

    def get(self, bucket: int) -> Replica | None:
        return self.by_bucket.get(bucket)

    def status(self, bucket: int, now: int) -> Status:
        """Returns OK if the bucket may be read here now, else the status for the client.

        That is MOVING while its primary changes, STALLED if a read lease has expired, and
        NOT_PRIMARY if this node does not lead it.
        """
        if bucket not in self.served:
            return Status.MOVING if bucket in self.waiting else Status.NOT_PRIMARY
        until = self.by_bucket[bucket].serve_until()
        return Status.OK if now < until else Status.STALLED

    def serve_until(self, bucket: int) -> int:
        """Returns until when this node may serve reads of the bucket, or 0 if it may not.

        The caller checks the fence.
        """
        return self.by_bucket[bucket].serve_until() if bucket in self.served else 0

    def served_until(self, fence_ns: int, bucket_count: int) -> array[int]:
        """Returns the serving deadline of each bucket, or 0 where this node does not serve it.

        No other node can serve a bucket before its deadline. Buckets without other replicas get
        ``fence_ns``, the time at which this node would fence itself.
        """
        untils = array("Q", bytes(8 * bucket_count))
        for buckets, until in self._leased(fence_ns):
            if until > 0:
                for bucket in buckets:
                    untils[bucket] = until
        return untils

    def _leased(self, alone_ns: int) -> Iterator[tuple[Collection[int], int]]:
        """Yields the served buckets in groups, each with the ``serve_until`` that it shares.

        Buckets that need no grant get ``alone_ns``.
        """
        for grantors, buckets in self._buckets_by_peer.served.items():
            until = min(map(self._grants_all_until, grantors), default=alone_ns)
            if until or not grantors:
                yield buckets, until
            else:
                yield from (((b,), self.by_bucket[b].serve_until()) for b in buckets)

    def _grants_all_until(self, member: Member) -> int:
        return self.leases.all_held_until(member, self._buckets_by_peer.claims(member))

    @property
    def calm(self) -> bool:
        """True if the next tick has nothing to do but renew leases."""
        return (
            not (self._with_pending_change or self._with_silent_follower or self.dead)
            and self._writing_ticks < 2
        )

    def has_backups(self, bucket: int) -> bool:
        """Returns True if other members hold copies of the bucket that could be promoted."""
        replica = self.by_bucket.get(bucket)
        return replica is not None and bool(replica.grantors)

    def lacking(self, wanted: int) -> int:
        """Returns how many of the served buckets have fewer than ``wanted`` in-sync copies.

        A copy that lacks hard-pinned values does not count.
        """
        shared = self.served & self.shared
        sole_copies = len(self.served) - len(shared) if wanted > 1 else 0
        too_few = sum([self.by_bucket[bucket].copies < wanted for bucket in shared])
        return sole_copies + too_few + self.lacking_only_pins(wanted)

    def lacking_only_pins(self, wanted: int) -> int:
        """Returns how many of the ``lacking`` buckets have enough copies according to etcd."""
        buckets = self.served.intersection(bucket for bucket, _ in self.lacking_pins())
        served = (self.by_bucket[bucket] for bucket in buckets)
        return sum(r.copies - r.copies_lacking_pins < wanted <= r.copies for r in served)

    def lacking_pins(self) -> list[tuple[int, NodeId]]:
        """Returns the bucket and the node of each follower that lacks hard-pinned values."""
        return [
            (bucket, member.node)
            for bucket in sorted(self.shared)
            for member, follower in self.by_bucket[bucket].followers.items()
            if follower.pins.lacking
        ]

    @property
    def are_needed(self) -> bool:
        """True if stopping this node now would look like a failure to another replica.

        It is also True until the node's watch has delivered its own restart announcement, since the
        node may not have seen all earlier bucket records before that.
        """
        if self._settings.restarting.get(self.me.node) != self.me:
            return True
        return any(replica.is_needed for replica in self.by_bucket.values())

    @property
    def await_learners(self) -> bool:
        """True if a bucket that this node leads has a backup that is still catching up."""
        pending = (self.by_bucket[bucket] for bucket in self._with_pending_change)
        return any(r.awaits_learner(self._verdicts) and not self._must_wait(r) for r in pending)

    def _must_wait(self, replica: Replica) -> bool:
        learner = None if replica.copying else replica.missing(self._verdicts)
        return learner is not None and self.is_postponed(replica.bucket, learner)

    # -- records

    def follow_history(self, view: View, now: int, may_be_lost: bool) -> None:
        """Tracks etcd data losses. Call it after each change of the view, before ``adopt``.

        ``may_be_lost`` is True if other nodes may have declared this node lost
        (``Fencing.may_be_lost``). In a new history, the node is then *stale*, and accepts no
        provisional record. It is also stale if etcd loses data again before the previous loss is
        repaired, since an older record that was written back in between would outrank the node's
        cached record.
        """
        provisional = self._settings.provisional
        is_lost_again = 0 < provisional.base != view.history.base
        waiting = [r for r in self.by_bucket.values() if r.provisional] if is_lost_again else []
        outranked = any(provisional.stale or r.revision <= provisional.base for r in waiting)
        provisional.follow(view, now, may_be_lost or outranked, any(r.synced for r in waiting))

    def follow_restarts(self, restarting: Mapping[NodeId, Member]) -> None:
        """Takes the members that have announced a restart (``View.restarting``)."""
        known = self._settings.restarting
        if restarting != known:
            known.clear()
            known.update(restarting)
            for replica in self.by_bucket.values():
                self._follow_up(replica)

    def adopt(self, news: Mapping[BucketId, Versioned | None], now: int) -> None:
        """Passes new records from etcd to the replicas, creating those that a record names."""
        for bucket, versioned in news.items():
            if bucket in self.by_bucket or (versioned and self._is_named(versioned.record)):
                replica = self._replica(bucket)
                replica.adopt(versioned, now)
                self._follow_up(replica)
        self.settle(now)

    def close(self, now: int) -> None:
        """Stops serving all buckets, including those that come later, as the node will stop."""
        self._closed = True
        for replica in self.by_bucket.values():
            replica.close(now)
        self.settle(now)

    def bequeath(self, now: int) -> None:
        """Prepares all replicas' values for a warm restart. No other call may follow."""
        self.logs.store.backlog.finish()
        self.logs.store.expect_inheritance(self.me.boot)
        for replica in self.by_bucket.values():
            replica.bequeath(now)

    def _is_named(self, record: BucketRecord) -> bool:
        return self.me.node in record.assigned or self.me in copies(record)

    def decided(self, change: BucketChange, current: Versioned | None, now: int) -> None:
        """Handles the outcome of a proposal. ``current`` is the resulting record in etcd."""
        replica = self._replica(change.bucket)
        replica.decided(change, current, now)
        self.settle(now)

    def proposed(self, bucket: BucketId) -> BucketRecord | None:
        """Returns the record that this node has proposed, or None if no proposal is pending."""
        replica = self.by_bucket.get(bucket)
        change = replica.proposing if replica is not None else None
        return change.record if change is not None else None

    def _replica(self, bucket: BucketId) -> Replica:
        replica = self.by_bucket.get(bucket)
        if replica is None:
            replica = self.by_bucket[bucket] = Replica(
                bucket, Log(self.logs, bucket), self._settings, self.leases, self._alive, self._out
            )
            replica.closed = self._closed
        return replica

    def _alive(self, node: NodeId) -> Member | None:
        member = self._member_of(node)
        return None if member in self.dead else member

    def _follow_up(self, replica: Replica) -> None:
        has_pending_change = replica.restless
        (
            self._with_pending_change.add
            if has_pending_change
            else self._with_pending_change.discard
        )(replica.bucket)
        candidates_restart = self._settings.restarting and replica.grantors
        ticks = has_pending_change and (
            replica.followers or not replica.serving or candidates_restart
        )
        (self._ticking.add if ticks else self._ticking.discard)(replica.bucket)
        self._queued.pop(replica.bucket, None)
        is_busy = replica.copying or replica.proposing or candidates_restart
        if ticks and not is_busy and replica.serving and replica.missing(self._verdicts):
            self._queued[replica.bucket] = None

    # -- operations

    @property
    def due(self) -> list[Member]:
        """The members for which operations may be waiting to be sent."""
        return self.logs.due(self._buckets_by_peer.claimed)

    def follows(self, sender: Member, bucket: int, epoch: int) -> bool:
        """Returns True if this replica accepts operations from ``sender`` in ``epoch``."""
        replica = self.by_bucket.get(bucket)
        return replica is not None and replica.in_step(sender, epoch)

    def note_staged(self, to: Member, bucket: int, seq: int, filled: int, now: int) -> bool:
        """Notes the progress of a staged value. Returns False if it need not be sent further."""
        self._mark_seen(to, now)
        return self.by_bucket[bucket].note_staged(to, seq, filled, now)

    def note_arrival(self, to: Member, now: int) -> None:
        """Notes that more bytes of a slow batch have reached ``to``, which counts as progress."""
        for bucket in self._buckets_by_peer.claimed.get(to, ()):
            self.by_bucket[bucket].note_arrival(to, now)

    def take_prepare_acks(self, sender: Member, acks: Sequence[PrepareAck], now: int) -> None:
        self._mark_seen(sender, now)
        self.logs.take_acks(sender, acks, now)
        self.settle(now)

    # -- control messages

    def take_control_message(self, control_message: ControlMessage, now: int) -> None:
        """Handles all items of a member's control message.

        Items about buckets that have no replica here are ignored.
        """
        sender, by_bucket = control_message.sender, self.by_bucket
        if control_message.to != self.me:
            return
        self._mark_seen(sender, now)
        for commit in control_message.commits:
            if (replica := by_bucket.get(commit.bucket)) is not None:
                replica.take_commit(sender, commit.epoch, commit.commit, now)
        for offer in control_message.new_epochs:
            if (replica := by_bucket.get(offer.bucket)) is not None:
                replica.take_new_epoch(sender, offer, now)
        for ack in control_message.new_epoch_acks:
            if (replica := by_bucket.get(ack.bucket)) is not None:
                self._confirmed(replica, sender, ack, now)
        for notice in control_message.stepped_down:
            if (replica := by_bucket.get(notice.bucket)) is not None:
                replica.take_stepped_down(sender, notice, now)
        for request in control_message.handovers:
            if (replica := by_bucket.get(request.bucket)) is not None:
                replica.take_handover(sender, request, now)
        for done in control_message.handover_acks:
            replica = by_bucket.get(done.request.bucket)
            if replica is not None and replica.take_handover_ack(sender, done.request):
                self._tick(replica, now)  # Clients may be waiting, so do not wait for the timer.
        if control_message.beacon is not None:
            self._take_beacon(sender, control_message.beacon, now)
        if control_message.grant is not None:
            self._take_grant(sender, control_message.grant)
        self.settle(now)

    def _confirmed(self, replica: Replica, sender: Member, ack: NewEpochAck, now: int) -> None:
        replica.take_new_epoch_ack(sender, ack, now)
        self._commit_sent.get(sender, {}).pop(ack.bucket, None)
        self._informed.discard(sender)
        self._follow_up(replica)

    def _take_grant(self, sender: Member, grant: Grant) -> None:
        if not self.leases.take_grant(sender, grant):
            return
        self.reads_until = 0
        self.unanswered.discard(sender)
        if grant.refused:
            self._informed.discard(sender)
        unacked = self._commit_unacked.get(sender)
        if unacked:
            for bucket in [b for b, since in unacked.items() if since <= grant.sent_ns]:
                del unacked[bucket]

    def _take_beacon(self, sender: Member, beacon: Beacon, now: int) -> None:
        if not self._may_grant(now):
            return

        def accept(bucket: int, epoch: int) -> bool:
            replica = self.by_bucket.get(bucket)
            return replica is not None and replica.is_led_by(sender, epoch)

        grant = self.leases.extend(sender, beacon, now) if sender in self._checked else None
        grant = grant or self.leases.take_beacon(sender, beacon, accept, now)
        self._checked.add(sender)
        self.control_messages.setdefault(sender, []).append(grant)

    def drain_control_messages(self) -> list[ControlMessage]:
        """Removes the queued items and returns them as one message per peer, where they fit."""
        queued, self.control_messages = self.control_messages, {}
        return [
            _control_message(self.me, to, items[start : start + CONTROL_ITEMS_MAX])
            for to, items in queued.items()
            for start in range(0, len(items), CONTROL_ITEMS_MAX)
        ]

    # -- time

    def tick(
        self,
        now: int,
        etcd_responds: bool = True,
        verdicts: Verdicts = ALL_WELL,
        idle: bool = False,
    ) -> None:
        """Sends beacons, checks timeouts, and starts promotions and copies.

        The owner calls it a few times per beacon interval, unless the replicas are ``calm``.

        While the node is ``idle``, beacons that only renew leases wait for ``renew_leases``.
        """
        self._verdicts, self._etcd_responds = verdicts, etcd_responds
        if self.dead:
            self._forget_suspicions(now)
        self._note_silent_followers(now)
        sent_until = now - self._settings.timing.resend_ns
        written = self.logs.resend(sent_until) if self.shared else []
        self._writing_ticks = self._writing_ticks + 1 if written else 0
        ticking = self._ticking
        if len(self._queued) > QUEUED_TICKS_MAX:
            ticking = ticking.difference(islice(self._queued, QUEUED_TICKS_MAX // 4, None))
        for bucket in ticking.union(self._copying, written, self._with_silent_follower):
            self._tick(self.by_bucket[bucket], now)
        if self._renewing or now - self._beacon_ns >= self._options.beacon_ns:
            self._beacon_ns = now
            self._send_beacons(now, to_all=self._renewing or not idle)
            self._renewing = False
            self._promote(now)
            self._start_copies(now)
        self.settle(now)

    def _tick(self, replica: Replica, now: int) -> None:
        replica.tick(now, self.dead, self._etcd_responds, self._verdicts)
        self._follow_up(replica)

    def renew_leases(self) -> None:
        """Makes the next tick send a beacon to every follower."""
        self._renewing = True

    def _note_silent_followers(self, now: int) -> None:
        """Collects the buckets that have an unresponsive follower, so that they get a tick.

        A dead follower must be removed even from a bucket without writes. Without its read lease,
        the primary cannot serve reads, and no write would start that could detect the failure.
        """
        slow_ns = self._settings.timing.slow_ns
        self._with_silent_follower.clear()
        for member, claims in self._buckets_by_peer.claimed.items():
            overdue = member in self.dead or now - self.leases.last_seen_ns(member) > slow_ns
            if goes_on_without(self._verdicts.get(member), primary=True, overdue=overdue):
                self._with_silent_follower.update(claims)

    def _mark_seen(self, member: Member, now: int) -> None:
        self._last_seen_ns[member] = now
        if member in self.dead:
            self.dead.discard(member)
            self._suspected.pop(member, None)

    def _forget_suspicions(self, now: int) -> None:
        """Clears suspicions that are older than ``slow_ns``.

        A suspicion may be wrong, and this node may never hear from the member that would refute it.
        """
        for member in list(self.dead):
            since = self._suspected.setdefault(member, now)
            if now - since > self._settings.timing.slow_ns:
                self.dead.discard(member)
                del self._suspected[member]

    def _send_beacons(self, now: int, to_all: bool) -> None:
        self.unanswered.clear()
        if self._buckets_by_peer.claimed and (committed := self.logs.applied()) != self._committed:
            self._committed = committed
            self._informed.clear()
        for member in self._buckets_by_peer.claimed:
            claims = self._buckets_by_peer.claims(member)
            if to_all or member not in self._informed:
                self.unanswered.add(member)
                self.control_messages.setdefault(member, []).append(
                    self.leases.beacon(member, claims, now)
                )
            if member not in self._informed:
                self._notify_commits(member, claims, self._committed, now)
                if not self._commit_unacked.get(member) and self._grants_all_until(member):
                    self._informed.add(member)

    def _notify_commits(
        self, member: Member, claims: Mapping[int, int], committed: Sequence[int], now: int
    ) -> None:
        """Queues a commit notice for each bucket whose commit index ``member`` may not know."""
        sent = self._commit_sent.setdefault(member, {})
        unacked = self._commit_unacked.setdefault(member, {})
        for bucket, epoch in claims.items():
            applied = committed[bucket]
            if sent.get(bucket) != applied:
                unacked[bucket] = now
            if bucket in unacked:
                sent[bucket] = applied
                self.control_messages.setdefault(member, []).append(
                    CommitNotice(bucket, epoch, applied)
                )

    def _promote(self, now: int) -> None:
        if not self._may_grant(now):
            self._fenced_ns = now
        if now - self._fenced_ns <= self._settings.timing.slow_ns:
            # A fenced node grants no leases, so an expired lease does not show that the primary is
            # unresponsive. Wait ``slow_ns`` after fencing before promoting any replica.
            return
        if now - self._swept_ns > self._settings.timing.copy_ns // 2:
            self._swept_ns = now
            for replica in self.by_bucket.values():
                replica.drop_spared(now)
        for replica in self._orphans(now):
            if replica.may_promote(now, self.dead, self._verdicts):
                assert replica.record is not None
                self.promotions += 1
                log.info("bucket %d: taking over from %s", replica.bucket, replica.record.primary)
                replica.promote()

    def _orphans(self, now: int) -> Iterator[Replica]:
        """Yields failover candidates: backups whose primary lacks a lease or a healthy link."""
        for primary, buckets in self._buckets_by_peer.backed.items():
            leased = {} if primary in self._verdicts else self.leases.granted_to(primary, now)
            if self._covering.get(primary) is leased:
                continue
            if orphans := buckets.difference(leased):
                for bucket in orphans:
                    yield self.by_bucket[bucket]
            else:
                self._covering[primary] = leased

    def allow_copies(self, count: int) -> None:
        """Raises the limit on concurrent copies to ``count``."""
        self._options = msgspec.structs.replace(
            self._options, copies_max=max(count, self._options.copies_max)
        )

    def _start_copies(self, now: int) -> None:
        for bucket in self._with_pending_change:
            if len(self._copying) >= self._options.copies_max:
                return
            replica = self.by_bucket[bucket]
            may_start = replica.copying is None and not self._must_wait(replica)
            if may_start and replica.start_copy(now, self._verdicts):
                self._copying.add(bucket)

    # -- learning, on both sides; see Replica

    def copy_cut(self, bucket: int, session: SyncSession, now: int) -> int | None:
        base = self.by_bucket[bucket].copy_cut(session, now)
        self.settle(now)
        return base

    def copy_done(self, bucket: int, session: SyncSession, now: int) -> None:
        replica = self.by_bucket[bucket]
        if replica.copying is not None:
            self._commit_sent.get(replica.copying.member, {}).pop(bucket, None)
            self._informed.discard(replica.copying.member)
        replica.copy_done(session, now)
        self.note_copied(bucket, now)
        self._copying.discard(bucket)
        self._start_copies(now)
        self.settle(now)

    def copy_failed(self, bucket: int, session: SyncSession, now: int) -> None:
        self.by_bucket[bucket].copy_failed(session, now)
        self._copying.discard(bucket)
        self.settle(now)

    def note_copied(self, bucket: int, now: int) -> None:
        self._copied_ns[bucket] = now

    def copied_since(self, since: int) -> list[int]:
        """Returns the buckets whose values a snapshot or a repair has passed on, or is about to."""
        self._copied_ns = {bucket: at for bucket, at in self._copied_ns.items() if at >= since}
        return [*self._copying, *self._copied_ns]

    def may_learn(self, bucket: int, session: SyncSession, sender: Member) -> bool:
        replica = self.by_bucket.get(bucket)
        return replica is not None and replica.may_learn(session.epoch, session, sender)

    def begin_learning(self, bucket: int, session: SyncSession, now: int) -> None:
        self.by_bucket[bucket].begin_learning(session, now)
        self.settle(now)

    def learned(self, bucket: int, session: SyncSession, base: int, now: int) -> bool:
        if learned := self.by_bucket[bucket].learned(session, base, now):
            self._objects.release_pins(bucket)
        self.settle(now)
        return learned

    def stop_learning(self, bucket: int, session: SyncSession, now: int) -> None:
        self.by_bucket[bucket].stop_learning(session, now)
        self.settle(now)

    # -- members

    def silent(self, now: int, limit_ns: int) -> list[Member]:
        """Returns the unsuspected partners that were unresponsive for over ``limit_ns``."""
        last_seen_ns = self._last_seen_ns
        return [
            m
            for m in self.partners
            if now - last_seen_ns.get(m, 0) > limit_ns and m not in self.dead
        ]

    @property
    def partners(self) -> set[Member]:
        """The members that follow this node, and the primaries that it follows."""
        return {*self._buckets_by_peer.claimed, *self._buckets_by_peer.backed} - {self.me}

    @property
    def learners(self) -> set[Member]:
        """The members to which this node has to copy a bucket next."""
        missing = (
            self.by_bucket[bucket].missing(self._verdicts) for bucket in self._with_pending_change
        )
        return {member for member in missing if member is not None}

    def late(self, now: int, limit_ns: int) -> set[Member]:
        """Returns the partners that were unresponsive or granted nothing for over ``limit_ns``."""
        not_granting = (
            m for m in self._buckets_by_peer.claimed if now - self.leases.last_seen_ns(m) > limit_ns
        )
        return {*not_granting, *self.silent(now, limit_ns)}

    def probe(self, member: Member, now: int) -> None:
        """Makes sure that ``member`` gets a beacon, even if it is one that claims no bucket."""
        self._informed.discard(member)
        if member not in self._buckets_by_peer.claimed:
            self.control_messages.setdefault(member, []).append(self.leases.beacon(member, {}, now))

    def suspect(self, member: Member) -> None:
        """Treats ``member`` as gone, until it is heard from or the suspicion expires."""
        if member != self.me:
            self.dead.add(member)

    @property
    def remembered(self) -> set[Member]:
        """The members about which any state is kept here."""
        return {*self._last_seen_ns, *self._commit_sent, *self.dead, *self.leases.members}

    def forget(self, members: Collection[Member]) -> None:
        """Drops all state about these members, except the leases that they may still be using."""
        for member in members:
            self._last_seen_ns.pop(member, None)
            self._commit_sent.pop(member, None)
            self._commit_unacked.pop(member, None)
            self.dead.discard(member)
            self._suspected.pop(member, None)
            self._informed.discard(member)
            self._checked.discard(member)
            self.leases.forget(member)

    # -- executing instructions

    def settle(self, now: int) -> None:
        """Carries out the replicas' instructions, and passes on the events of the logs."""
        # Apply the instructions first. The events below complete requests, whose callers may
        # immediately send new ones.
        self._carry_out_all()
        for event in self.logs.events():
            if isinstance(event, Drained):
                self.by_bucket[event.bucket].activate(now)
                self._carry_out_all()
            else:
                self._objects.take(event, now)

    def _carry_out_all(self) -> None:
        for instruction in self._out:
            self._carry_out(instruction)
        self._out.clear()

    def _carry_out(self, instruction: Instruction) -> None:
        if isinstance(instruction, Notify):
            self.control_messages.setdefault(instruction.to, []).append(instruction.message)
        elif isinstance(instruction, Changed):
            self._changed(instruction.bucket)
        elif isinstance(instruction, Propose):
            self._unsettle_reads(instruction.change.bucket)
            self.proposals.append(instruction.change)
        elif isinstance(instruction, Copy):
            self.copies.append(instruction)
        elif isinstance(instruction, CheckPins):
            self.check_pins(instruction.bucket, instruction.for_handover)
        else:
            self._buckets_by_peer.follow(self.by_bucket[instruction.bucket])
            self.lost_buckets += instruction.lost

    def _changed(self, bucket: BucketId) -> None:
        replica = self.by_bucket[bucket]
        serving = replica.serving
        (self.served.add if serving else self.served.discard)(bucket)
        shared = bool(replica.primary_epoch) and (
            bool(replica.followers) or replica.min_in_sync > 1
        )
        (self.shared.add if shared else self.shared.discard)(bucket)
        waits = not serving and bool(replica.primary_epoch)
        (self.waiting.add if waits else self.waiting.discard)(bucket)
        self._checked.clear()
        self._covering.clear()
        if replica.primary_epoch and replica.record:
            self._informed.difference_update(replica.followers, replica.eligible)
        self._unsettle_reads(bucket)
        self._follow_up(replica)

    def _unsettle_reads(self, bucket: BucketId) -> None:
        """Clears the bucket's serving deadline, as the grants that a read needs have changed."""
        self.reads_until = 0
        self._objects.store.clear_serving_deadline(bucket)
        self._buckets_by_peer.follow(self.by_bucket[bucket])

    def read_limit(self, now: int) -> int:
        """Returns until when all served buckets may be read, renewing ``reads_until`` if over."""
        if self.reads_until <= now:
            self.reads_until = min((until for _, until in self._leased(1 << 62)), default=1 << 62)
        return self.reads_until

    def validate(self) -> None:
        """Raises AssertionError if the replicas and the tables about them disagree. For tests."""
        for bucket, replica in self.by_bucket.items():
            replica.validate()
            assert (bucket in self.served) == replica.serving, f"bucket {bucket}: served"
            assert self._buckets_by_peer.is_current(replica), f"bucket {bucket}: by peer"
        for buckets, until in self._leased(1 << 62):
            assert {self.serve_until(b) for b in buckets} == {until}, f"{buckets}: leases (I7)"


def _control_message(me: Member, to: Member, items: Sequence[Any]) -> ControlMessage:
    """Packs items into one control message. Later beacons and grants replace earlier ones."""
    of: dict[type, list[Any]] = defaultdict(list)
    for item in items:
        of[type(item)].append(item)
    beacon, grant = (of[kind][-1] if of[kind] else None for kind in (Beacon, Grant))
    lists = CommitNotice, NewEpoch, NewEpochAck, SteppedDown, Handover, HandoverAck
    return ControlMessage(me, to, beacon, grant, *(of[kind] for kind in lists))
