"""Drains a node: hands over all its buckets, at the request of its program or an operator.

A drained node keeps redirecting clients to the new primaries until requests stop arriving, for at
most 2 s, so that they need not find out by a lost connection. If no other node is
registered in etcd, the drain waits for the peers that may return. The reason is that all
registrations expire together when etcd's leader stalls, and are restored a moment later.

Each bucket moves once, with both its in-memory values and its on-disk values (*disk blocks*). A
drain has a deadline if the node stops afterwards, or if a command has set one (``DRAIN_WITHIN``).
Disk blocks are then sent only if enough time remains for the other buckets' in-memory values. The
timeout of ``Node.drain`` is no such deadline, because the drain continues after it.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Mapping
from random import Random

from p2pkv.clock import MILLISECOND_NS, SECOND_NS, monotonic, seconds
from p2pkv.cluster.membership.failure_detector import FailureDetector
from p2pkv.cluster.membership.members import PRESENT, Event, Left, MemberEntry
from p2pkv.cluster.metadata.authority import Authority
from p2pkv.cluster.metadata.cluster_view import ClusterView, News
from p2pkv.cluster.metadata.records import NodeRecord, holders, registered
from p2pkv.cluster.planning.forecast import DrainForecast
from p2pkv.errors import AuthorityUnavailable, Conflict
from p2pkv.host.listening import is_any_listening
from p2pkv.protocol import wire
from p2pkv.protocol.responses import Response
from p2pkv.protocol.wire import Kind
from p2pkv.server.replicas.backup_check import BackupCheck
from p2pkv.server.requests.responses import Frames, Handler
from p2pkv.server.requests.sessions import Session, Sessions
from p2pkv.store.store import Store
from p2pkv.types import Member, NodeId

log = logging.getLogger("p2pkv.node")

QUIET_NS = 200 * MILLISECOND_NS
"""A drained node leaves once no client has sent it a request for this long."""
FORGOTTEN_MAX_NS = 2 * SECOND_NS
"""A drained node leaves after this long even if clients still send requests."""
MEMORY_MARGIN = 2
"""A drain with a deadline reserves this multiple of the in-memory values' transfer time."""
HANDOVER_S = 0.1
"""The time that a drain with a deadline reserves per bucket, for planning and etcd writes."""
SCHEDULE_MARGIN = 1.25
"""A drain skips nothing while it has this multiple of the time that all its values need."""
PROGRESS_MIN = 0.1
"""A drain's pace is computed as if at least this fraction were done, since its start is slow."""
SLACK_MAX_S, SLACK_SHARE = 5.0, 0.2
"""A stopping node plans to finish early, since disk blocks in flight delay the last buckets."""
CHECK_MAX_S, CHECK_SHARE = 10.0, 0.25
"""Checking the backups delays a drain by at most this long, and this fraction of its time limit."""
RECOUNT_NS = 200 * MILLISECOND_NS
"""How long the total size of the values is cached between snapshot pieces."""
PROBE_EVERY_NS, PROBED_MAX = SECOND_NS, 16
"""How often a stalled exit checks whether its peers' processes exist, and how many it checks."""


class LeftBehind:
    """Decides when a drain must skip disk blocks, and counts the values not handed over.

    A drain lasts from its first request until it is undone, so a repeated request or a later stop
    reports the same loss.
    """

    def __init__(
        self,
        cluster_view: ClusterView,
        store: Store,
        has_disk: Callable[[Member], bool],
        backups: BackupCheck,
    ) -> None:
        self.backups = backups
        self._evicted = 0
        """The number of values only in memory that promoted backups had evicted."""
        self._cluster_view = cluster_view
        self._store = store
        self._has_disk = has_disk
        self._recorded = False
        """The ``draining`` flag last seen in this node's etcd record."""
        self._by_bucket: dict[int, int] | None = None
        """The number of values left behind in each bucket, or None unless the node drains."""
        self._unread: dict[int, int] = {}
        """The number of each bucket's unread blocks that have found no free memory."""
        self._only_on_disk: dict[int, int] = {}
        """The number of values only on disk, for each bucket that has no new primary yet."""
        self.deadline_ns: int | None = None
        """The time at which the drain must be over, if it has a limit."""
        self._memory_bytes = self._all_bytes = self._recount_ns = 0
        self._start: tuple[int, int, int] | None = None
        """The time, the number of buckets and their bytes when the first snapshot was sent."""

    def may_stay(self, member: Member) -> bool:
        """Returns True if the member is registered, and need not give up its buckets."""
        record = self._cluster_view.view.nodes.get(member.node)
        return record is not None and record.boot == member.boot and _takes(record)

    def finish_within(self, limit_s: float) -> None:
        """Sets the deadline for a stop, unless there is an earlier one."""
        deadline_ns = monotonic() + seconds(limit_s - min(SLACK_MAX_S, SLACK_SHARE * limit_s))
        self.deadline_ns = min(deadline_ns, self.deadline_ns or deadline_ns)

    def has_time_for_disk(self, bytes_per_s: float, now: int) -> bool:
        """Returns True if the drain's deadline leaves time to send disk blocks too.

        The remaining in-memory values have priority. Their transfer time is estimated from
        ``bytes_per_s``.
        """
        if self.deadline_ns is None:
            return True
        if now >= self._recount_ns:
            self._recount()
            self._recount_ns = now + RECOUNT_NS
        owned = self._cluster_view.owned
        needed_s = MEMORY_MARGIN * self._memory_bytes / bytes_per_s + HANDOVER_S * owned
        if self._store.tier:
            # That reserve is generous, and must not cost blocks in a drain that is on schedule.
            needed_s = min(needed_s, SCHEDULE_MARGIN * self._remaining_s(bytes_per_s, now))
        return now + needed_s * SECOND_NS < self.deadline_ns

    def _recount(self) -> None:
        view, tier = self._cluster_view, self._store.tier
        self._memory_bytes = self._all_bytes = 0
        for bucket, found in view.view.buckets.items():
            if found.record.primary == view.me and (summary := self._store.summary(bucket)):
                self._memory_bytes += summary.value_bytes
                # A value that is both in memory and on disk moves only once.
                disk_bytes = tier.disk.held([bucket])[1] if tier else 0
                self._all_bytes += max(summary.value_bytes, disk_bytes)

    def _remaining_s(self, bytes_per_s: float, now: int) -> float:
        """Estimates how long all remaining values need, from the rate and from the pace so far."""
        owned = self._cluster_view.owned
        self._start = self._start or (now, max(1, owned), max(1, self._all_bytes))
        began, buckets, all_bytes = self._start
        done = max(PROGRESS_MIN, 1 - owned / buckets, 1 - self._all_bytes / all_bytes)
        return max(self._all_bytes / bytes_per_s, (now - began) / SECOND_NS * (1 - done) / done)

    @property
    def values(self) -> int:
        return sum((self._by_bucket or {}).values())

    @property
    def unread_blocks(self) -> int:
        """The number of blocks that count as evicted, because they may take only free memory."""
        return sum(self._unread.values()) if self.is_counting else 0

    @property
    def is_counting(self) -> bool:
        """True while the node drains, or is drained."""
        return self._by_bucket is not None

    def begin(self) -> None:
        """Starts to count, unless the node drains already."""
        if self._by_bucket is not None:
            return
        self._by_bucket, self._unread, self._only_on_disk = {}, {}, {}
        self._start, self._evicted = None, 0
        self.backups.reset()
        me, tier = self._cluster_view.me, self._store.tier
        if tier:
            tier.set_draining(True)
        for bucket, found in self._cluster_view.view.buckets.items():
            if found.record.primary == me and (summary := self._store.summary(bucket)):
                on_disk = tier.disk.count(bucket) if tier else 0
                self._only_on_disk[bucket] = max(0, on_disk - summary.objects)

    def follow_record(self) -> None:
        """Starts or stops counting when the ``draining`` flag in this node's record changes.

        An administrator may also set the flag directly in etcd.
        """
        record = self._cluster_view.view.nodes.get(self._cluster_view.me.node)
        if record is not None and record.draining != self._recorded:
            self._recorded = record.draining
            if record.draining:
                self.begin()
            else:
                self._by_bucket = self.deadline_ns = None
                if self._store.tier:
                    self._store.tier.set_draining(False)

    def follow_buckets(self, news: News) -> None:
        """Counts the values that a promoted backup lacks, since it receives no snapshot.

        Values that were only in memory count as evicted. As with one copy, they fail no drain.
        """
        for bucket in news.keys() & self._only_on_disk.keys():
            found = news[bucket]
            if found and found.record.primary != self._cluster_view.me:
                blocks = self._only_on_disk.pop(bucket)
                is_counted = (bucket, found.record.primary) in self.backups.checked or (
                    self.backups.is_complete and bucket in (self._by_bucket or ())
                )
                # If neither the check nor a snapshot has counted, assume that no block survives.
                if not (is_counted or self._has_disk(found.record.primary)):
                    self.note(bucket, blocks)
                self.note(bucket, self.backups.on_disk[bucket, found.record.primary])
                self._evicted += self.backups.in_memory[bucket, found.record.primary]
                if self.is_counting and not self._only_on_disk:
                    self._warn_of_backups()

    def _warn_of_backups(self) -> None:
        if self._evicted:
            log.warning(
                "the drain loses %d values, because the backups that take over had already evicted "
                "them",
                self._evicted,
            )
        if not self.backups.is_complete:
            log.warning(
                "the drain could not check all backups in time, so it may lose more values than "
                "it reports"
            )

    def note(self, bucket: int, values: int, unread_blocks: int = 0) -> None:
        """Notes that a new holder of the bucket lacks this many values, and those blocks too."""
        if self._by_bucket is not None:
            self._by_bucket[bucket] = max(self._by_bucket.get(bucket, 0), values)
            self._unread[bucket] = max(self._unread.get(bucket, 0), unread_blocks)


class Draining:
    """Sets ``draining`` in the node's record, and waits for the planner to move its buckets."""

    def __init__(
        self,
        authority: Authority,
        cluster_view: ClusterView,
        sessions: Sessions,
        detector: FailureDetector,
        left_behind: LeftBehind,
        chance: Random,
        announce: Callable[[], Awaitable[None]],
    ) -> None:
        self._announce = announce
        """Says what the drain will lose, before it starts."""
        self._left_behind = left_behind
        self._authority = authority
        self._cluster_view = cluster_view
        self._sessions = sessions
        self._detector = detector
        self._random = chance
        self._change_requested = asyncio.Event()
        self._wanted = False
        self._check_s = CHECK_MAX_S
        self._published = False
        """The value of ``draining`` that was last written to this node's record."""
        self._running = False
        self._left: dict[NodeId, Member] = {}
        """The last boot of each node that announced that it leaves."""
        self._gossiped: dict[NodeId, MemberEntry] = {}
        self._probe_ns, self._has_live_peer = 0, False
        detector.subscribe(self._on_member)

    @property
    def is_wanted(self) -> bool:
        """True if this node was asked to drain, by a request or through its record in etcd."""
        record = self._cluster_view.view.nodes.get(self._cluster_view.me.node)
        return self._wanted or (record is not None and record.draining)

    @property
    def handlers(self) -> Mapping[Kind, Handler]:
        """The handlers of the requests that administrators send."""
        return {Kind.DRAIN: self._on_drain, Kind.DRAIN_WITHIN: self._on_drain_within}

    def _on_drain(self, session: Session, body: wire.Drain, frames: Frames, now: int) -> Response:
        self._left_behind.deadline_ns = None
        self._set_draining(body.draining)
        return Kind.PONG, wire.Empty(), ()

    def _on_drain_within(
        self, session: Session, body: wire.DrainWithin, frames: Frames, now: int
    ) -> Response:
        self._left_behind.deadline_ns = now + body.limit_ms * MILLISECOND_NS
        self._set_draining(True, body.limit_ms / 1000)
        return Kind.PONG, wire.Empty(), ()

    def _set_draining(self, draining: bool, limit_s: float = math.inf) -> None:
        self._check_s = min(CHECK_MAX_S, CHECK_SHARE * limit_s)
        if draining:
            self._left_behind.begin()
        self._wanted = draining
        self._change_requested.set()

    def _on_member(self, event: Event) -> None:
        if isinstance(event, Left):
            view, gossip_members = (
                self._cluster_view.view,
                (e.member for e in self._detector.entries()),
            )
            known = {*gossip_members, *holders(view), *registered(view), *view.restarting.values()}
            self._left = {node: member for node, member in self._left.items() if member in known}
            self._left[event.member.node] = event.member

    async def run(self) -> None:
        """Writes each requested state of ``draining`` to this node's record, until cancelled."""
        self._running, is_announced = True, False
        try:
            while True:
                await self._change_requested.wait()
                self._change_requested.clear()
                if (wanted := self._wanted) and not is_announced:
                    await self._announce()
                if is_announced := wanted:
                    await self._left_behind.backups.run(self._check_s)
                try:
                    await self._authority.update_node(draining=wanted)
                    self._published = wanted
                except (AuthorityUnavailable, Conflict) as e:
                    log.debug("the drain is waiting for etcd: %s", e)
                    self._change_requested.set()
                    await asyncio.sleep(self._random.uniform(0.5, 1.0))
        finally:
            self._running = False

    async def drain(self, limit_s: float, *, at_exit: bool = False) -> bool:
        """Returns True if all buckets were handed over in time, and with all their values.

        With ``at_exit`` it does not wait for nodes that are dead.
        """
        return await self._hand_over_buckets(limit_s, at_exit) and not self._left_behind.values

    async def _hand_over_buckets(self, limit_s: float, at_exit: bool) -> bool:
        """Returns True once all buckets are handed over.

        Returns False if that takes longer than ``limit_s``, or if no node can take them.
        """
        self._set_draining(True, limit_s)
        waits = False
        try:
            async with asyncio.timeout(limit_s):
                while self._cluster_view.held or self._is_awaited() or not self._published:
                    absent = self._absent()
                    takers = self.live_takers() if at_exit else absent or self._others()
                    may_move = takers or (at_exit and await self.awaits_live_peer())
                    if not (self._running and may_move):
                        return not self._cluster_view.held
                    if absent and not (waits or at_exit):
                        waits = True
                        names = ", ".join(sorted(map(str, absent)))
                        log.warning(
                            "the drain is waiting for %s to restart and take over the buckets",
                            names,
                        )
                    await asyncio.sleep(0.05)
                await until_forgotten(self._sessions, FORGOTTEN_MAX_NS)
        except TimeoutError:
            return not self._cluster_view.held
        return True

    def _is_awaited(self) -> bool:
        """Returns True if a live primary may still be transferring a bucket to this node.

        The drain must wait, or the previous holder would drop the bucket just as this node stops.
        """
        me, member_of = self._cluster_view.me.node, self._cluster_view.member_of
        records = (versioned.record for versioned in self._cluster_view.view.buckets.values())
        return any(me in r.assigned and member_of(r.primary.node) == r.primary for r in records)

    def dead(self) -> set[Member]:
        """Returns the members that gossip reports as dead or as having left."""
        return {e.member for e in self._detector.entries() if e.status not in PRESENT}

    def live_takers(self) -> set[Member]:
        """Returns the members that can receive buckets now or soon.

        Members that gossip reports as dead are excluded, unless they have announced a restart.
        """
        restarting = self._cluster_view.view.restarting.values()
        return (self._others() or self._absent()) - self.dead().difference(restarting)

    async def awaits_live_peer(self) -> bool:
        """Returns True if the drain waits for a node whose process exists, but may be paused.

        Gossip and etcd cannot tell, since both give up on a paused node after about 5 s.
        """
        if self._wanted and monotonic() >= self._probe_ns:
            view = self._cluster_view
            takers = (self._others() or self._absent()).difference(self._left.values())
            records = (found.record for found in view.view.buckets.values())
            assigned = {node for r in records if view.me in r.in_sync for node in r.assigned}
            awaited = {member for member in takers if member.node in assigned} or takers
            urls = [url for r in map(view.address_of, awaited) if r for url in r.control[:1]]
            urls = urls or self._failed_over()
            self._has_live_peer = await is_any_listening(urls[:PROBED_MAX])
            self._probe_ns = monotonic() + PROBE_EVERY_NS
        return self._has_live_peer

    def _failed_over(self) -> list[str]:
        """Returns the addresses of vanished members that hold no buckets, but may be paused.

        With two copies, only gossip remembers such a member, and only for ``swim.dead_keep_s``.
        """
        view = self._cluster_view
        self._gossiped |= {entry.member.node: entry for entry in self._detector.entries()}
        return [
            entry.address
            for entry in self._gossiped.values()
            if entry.member.node not in view.view.nodes
            and entry.member != self._left.get(entry.member.node)
            and entry.member.boot == view.view.boots.get(entry.member.node)
            and ((last := view.address_of(entry.member)) is None or _takes(last))
        ]

    def is_last(self) -> bool:
        """Returns True if every other node has left gracefully, is draining, or has weight 0."""
        is_paused = self._has_live_peer and self._failed_over()
        return not (self._others().difference(self._left.values()) or self._absent() or is_paused)

    def _others(self) -> set[Member]:
        """Returns the other registered members that accept buckets."""
        me, nodes = self._cluster_view.me.node, self._cluster_view.view.nodes
        return {Member(n, r.boot) for n, r in nodes.items() if n != me and _takes(r)}

    def _absent(self) -> set[Member]:
        """Returns the unregistered members to wait for, if no registered node accepts buckets.

        When etcd's leader stalls, all registrations expire together although every node is alive.
        So the drain waits for each member that gossip reports as alive, or that holds buckets,
        unless it has announced its departure. It also waits for restarting nodes.
        """
        if self._others():
            return set()
        view, me = self._cluster_view.view, self._cluster_view.me.node
        gossip_members = {e.member for e in self._detector.entries() if e.status in PRESENT}
        absent = {m for n, m in view.restarting.items() if n != me and view.restarts[n].weight}
        for member in (holders(view) | gossip_members).difference(self._left.values()):
            last = self._cluster_view.address_of(member)
            gone = view.boots.get(member.node, member.boot) > member.boot
            there = member.node == me or member.node in view.nodes
            if not gone and not there and (last is None or _takes(last)):
                absent.add(member)
        return absent


async def warn_of_pins(
    store: Store, forecast: Callable[[], Awaitable[DrainForecast | None]]
) -> None:
    """Warns if the other nodes have no room for this node's hard pins."""
    found = await forecast() if store.stats().hard_pinned_bytes else None
    if found and (pinned_bytes := found.possible.pinned_bytes):
        log.warning(
            "the other nodes lack room for this drain: about %d bytes of hard-pinned values will "
            "lose their pins, and may be evicted. Cancel the drain, and add a node or unpin values",
            pinned_bytes,
        )


async def until_forgotten(sessions: Sessions, limit_ns: int) -> None:
    """Waits, for at most ``limit_ns``, until clients with a stale ring stop sending requests.

    If the node exited during such a request, only its BYE would show that the request has not run.
    """
    end = monotonic() + limit_ns
    while True:
        rest_ns = min(end, sessions.asked_ns + QUIET_NS) - monotonic()
        if rest_ns <= 0:
            return
        await asyncio.sleep(rest_ns / SECOND_NS)


def _takes(record: NodeRecord) -> bool:
    return record.weight > 0 and not record.draining
