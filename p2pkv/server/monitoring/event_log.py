"""Turns gossip and etcd updates into a human-readable event log. Does no I/O.

To avoid delaying a failover, ``hear()`` only queues each update. ``tick()`` processes the queue
later.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from msgspec.structs import replace

from p2pkv.clock import SECOND_NS
from p2pkv.cluster.membership import members
from p2pkv.cluster.metadata.records import BucketRecord, Versioned, View, registered
from p2pkv.server.monitoring.formatting import OTHER_KEY, counted, duration, listed
from p2pkv.server.monitoring.observation import unsettled
from p2pkv.server.monitoring.reports import Event
from p2pkv.types import BucketId, Member

EVENTS_MAX, OWN_EVENTS_MAX, BUCKET_EVENTS_MAX = 30, 10, 8
REMEMBER_NS = 3600 * SECOND_NS
"""A node that died is remembered for this long, unless it is restarted or forgotten first."""
PACE_NS = 60 * SECOND_NS
"""The window over which the rate of completed bucket moves is measured."""
QUIET_NS = SECOND_NS
"""Rebalancing counts as finished only when no bucket move has completed for this long, because the
planner assigns moves in batches."""

News = Mapping[BucketId, Versioned | None]

_CONDITIONS = {
    "etcd_lost": (
        "warning",
        "has lost contact with etcd; check etcd and the network",
        "etcd_back",
        "reconnected to etcd",
    ),
    "fenced": (
        "warning",
        "is fenced, so it limits what it serves; restore its access to etcd",
        "unfenced",
        "is no longer fenced",
    ),
    "key_refused": (
        "warning",
        "is rejected by its peers because its cluster key differs; update its key_file",
        "key_accepted",
        "is accepted by its peers again",
    ),
    "draining": ("info", "is draining", "undrained", "accepts buckets again"),
}


@dataclass
class _Outage:
    since: int
    unserved: set[BucketId]
    """The buckets of the unresponsive member that have not failed over yet."""
    taken_over: int = 0
    served_at: int = 0
    dead: bool = False
    event: Event | None = None


class EventLog:
    """Keeps the recent events of the cluster, of this node, and of each bucket.

    ``view`` is the node's local copy of the cluster metadata, which is updated in place.
    ``refuses`` returns True if a member rejects this node's cluster key. Gossip reports such a
    member as dead, but the log reports a key mismatch instead.
    """

    def __init__(
        self, me: Member, view: View, refuses: Callable[[Member], bool] = lambda _: False
    ) -> None:
        self._refuses = refuses
        self.events: deque[Event] = deque(maxlen=EVENTS_MAX)
        self.own_events: deque[Event] = deque(maxlen=OWN_EVENTS_MAX)
        self.counts: Counter[str] = Counter()
        """The number of events so far, by event name."""
        self._me = me
        self._view = view
        self._received: list[tuple[News | members.Event, int]] = []
        self._new: list[Event] = []
        self._time = 0.0
        self._records = {bucket: found.record for bucket, found in view.buckets.items()}
        self._of_bucket: dict[int, list[Event]] = defaultdict(list)
        self._boots = {m.node: m.boot for m in registered(view) if m != me}
        self._outages: dict[Member, _Outage] = {}
        self._restarting: set[Member] = set()
        self._hurt_at: int | None = None
        """The start of the outage that left buckets under-replicated, or None once it is
        repaired."""
        self._emptied: list[BucketRecord] = []
        self._reopened: Counter[Member] = Counter()
        """The number of buckets that were just reset on each other node after its crash."""
        self._recovering: dict[BucketId, BucketRecord] = {}
        """The former records of such buckets on this node, until their outcome is recorded."""
        self._unsettled = {bucket for bucket, record in self._records.items() if unsettled(record)}
        self._settled_at: deque[int] = deque(maxlen=256)
        self._settled = self._settled_in_row = 0
        self._began: dict[str, int] = {}
        self._spent_ns: Counter[str] = Counter()

    def hear(self, news: News | members.Event, now: int) -> None:
        self._received.append((news, now))

    def note_start(self, before: Mapping[BucketId, Versioned]) -> None:
        """Notes the buckets that were reset on this node between its registration and now."""
        for bucket, found in before.items():
            if (record := self._records.get(bucket)) and record.primary == self._me:
                self._note_reset(bucket, found.record, record)

    def record_recovery(self, recovered: Mapping[int, int], time: float) -> None:
        """Records the outcome of a restart after a crash, which only the restarted node knows.

        No bucket may be in the backlog. ``recovered`` is ``Store.recovered_buckets``.
        """
        if not self._recovering:
            return
        self._time = time
        me, records, self._recovering = self._me, self._recovering, {}
        kept = records.keys() & recovered.keys() if any(recovered.values()) else set()
        if kept:
            values = counted(sum(recovered[bucket] for bucket in kept), "value", "values")
            message = f"{me.node} recovered {counted(len(kept), 'bucket', 'buckets')} with {values}"
            self._record("info", "buckets_recovered", me, message, own=True)
        if lost := [record for bucket, record in records.items() if bucket not in kept]:
            self._record("warning", "values_lost", lost[0].primary, _loss(lost), own=True)

    def tick(self, now: int, time: float, **conditions: bool) -> list[Event]:
        """Processes the queued gossip and etcd updates, and returns the new events to log.

        ``time`` is the wall-clock time. ``conditions`` says which of ``_CONDITIONS`` hold now.
        """
        self._time = time
        received, self._received = self._received, []
        self._record_restarts()
        for news, then in received:
            if isinstance(news, Mapping):
                self._take_records(news, then)
            else:
                self._take_gossip(news, then)
        self._record_outages(now)
        self._record_arrivals()
        if received:
            self._record_emptied()
            self._record_reopened()
            self._record_healed(now)
        self._record_settled(now)
        for name, holds in conditions.items():
            self._record_condition(name, holds, now)
        new, self._new = self._new, []
        return new

    # -- queries

    @property
    def dead(self) -> list[Member]:
        return [m for m, outage in self._outages.items() if outage.dead and not self._refuses(m)]

    @property
    def is_moving(self) -> bool:
        return bool(self._unsettled or self._settled_at)

    def of_bucket(self, bucket: int) -> list[Event]:
        return self._of_bucket.get(bucket, [])

    def settled_per_s(self, now: int) -> float:
        recent = [then for then in self._settled_at if now - then < PACE_NS]
        return len(recent) * SECOND_NS / max(now - recent[0], SECOND_NS) if recent else 0.0

    def spent_s(self, condition: str, now: int) -> float:
        """Returns the total number of seconds for which the condition has held."""
        return (self._spent_ns[condition] + now - self._began.get(condition, now)) / SECOND_NS

    def _record(self, level: str, name: str, who: Member, message: str, own: bool = False) -> Event:
        event = Event(self._time, level, name, message, str(who))
        (self.own_events if own else self.events).append(event)
        self._new.append(event)
        self.counts[name] += 1
        return event

    # -- nodes

    def _has_announced_restart(self, who: Member) -> bool:
        restart = self._view.restarts.get(who.node)
        return restart is not None and restart.boot == who.boot

    def _record_restarts(self) -> None:
        restarting = set(self._view.restarting.values())
        for who in restarting - self._restarting:
            self._record(
                "info", "node_restarting", who, f"{who.node} is stopping for a warm restart"
            )
        for who in self._restarting - restarting:
            if self._view.boots.get(who.node) == who.boot:
                message = (
                    f"{who.node} did not return within its restart_timeout_s, so the cluster "
                    "stopped waiting for it"
                )
                self._record("warning", "node_overdue", who, message)
        self._restarting = restarting

    def _is_resumed(self, old: BucketRecord, new: BucketRecord) -> bool:
        """Returns True if a bucket's new generation results from its primary's warm restart."""
        return new.primary.node == old.primary.node and self._has_announced_restart(old.primary)

    def _take_gossip(self, news: members.Event, now: int) -> None:
        who = news.member
        if isinstance(news, members.Left):
            self._outages.pop(who, None)
            self._record("info", "node_left", who, f"{who.node} left")
        elif isinstance(news, members.Alive):
            outage = self._outages.pop(who, None)
            if outage and outage.event:
                message = f"{who.node} is responding again after {_span(now - outage.since)}"
                self._record("info", "node_back", who, message)
        else:
            if who not in self._outages:
                owned = {bucket for bucket, r in self._records.items() if r.primary == who}
                self._outages[who] = _Outage(now, owned)
            self._outages[who].dead |= isinstance(news, members.Dead)

    def _record_outages(self, now: int) -> None:
        for who, outage in list(self._outages.items()):
            replaced = self._view.boots.get(who.node, 0) > who.boot
            outage.dead |= replaced or who.node not in self._view.nodes
            self._record_outage(who, outage)
            if not outage.unserved and (replaced or now - outage.since > REMEMBER_NS):
                del self._outages[who]

    def _record_outage(self, who: Member, outage: _Outage) -> None:
        """Keeps one event per outage, and updates it as the member dies or its buckets fail
        over."""
        if self._refuses(who):
            level, name, message = "warning", "node_has_other_key", f"{who.node} {OTHER_KEY}"
        elif outage.dead:
            level, name, message = "warning", "node_died", f"{who.node} died"
        else:
            level, name, message = "info", "node_silent", f"{who.node} is not responding"
        if outage.taken_over and not outage.unserved:
            buckets = counted(outage.taken_over, "bucket was", "buckets were")
            message += f"; its {buckets} served again after "
            message += _span(outage.served_at - outage.since)
        if outage.event is None or outage.event.message != message:
            if outage.event and outage.event in self.events:
                self.events.remove(outage.event)
            began = outage.event.time if outage.event else self._time
            event = self._record(level, name, who, message)
            outage.event = self.events[-1] = replace(event, time=began)

    def _record_arrivals(self) -> None:
        for node, record in self._view.nodes.items():
            if self._boots.get(node) != record.boot:
                message = f"{node} {'restarted' if node in self._boots else 'joined'}"
                self._record("info", "node_joined", Member(node, record.boot), message)
                self._boots[node] = record.boot

    def _record_condition(self, name: str, holds: bool, now: int) -> None:
        level, begins, end_name, ends = _CONDITIONS[name]
        me = self._me
        if holds and name not in self._began:
            self._began[name] = now
            self._record(level, name, me, f"{me.node} {begins}", own=True)
        elif not holds and name in self._began:
            lasted = now - self._began.pop(name)
            self._spent_ns[name] += lasted
            self._record("info", end_name, me, f"{me.node} {ends} after {_span(lasted)}", own=True)

    # -- buckets

    def _take_records(self, news: News, now: int) -> None:
        for bucket, found in news.items():
            if found is None or (before := self._records.get(bucket)) == found.record:
                continue
            record = self._records[bucket] = found.record
            if before is not None:
                self._note_losses(bucket, before, record, now)
                self._record_change(bucket, before, record)
            if unsettled(record):
                self._unsettled.add(bucket)
            elif bucket in self._unsettled:
                self._unsettled.remove(bucket)
                # The move was completed, not cancelled.
                if before and before.assigned == record.assigned:
                    self._settled_at.append(now)
                    self._settled += 1

    def _note_reset(self, bucket: BucketId, old: BucketRecord, new: BucketRecord) -> None:
        if new.generation <= old.generation or self._is_resumed(old, new):
            return
        if not _is_next_boot(old, new):
            self._emptied.append(old)
        elif new.primary == self._me:
            self._recovering[bucket] = old
        else:
            self._reopened[new.primary] += 1

    def _note_losses(
        self, bucket: BucketId, old: BucketRecord, new: BucketRecord, now: int
    ) -> None:
        self._note_reset(bucket, old, new)
        for who, outage in self._outages.items():
            if bucket in outage.unserved and new.primary != who:
                outage.unserved.remove(bucket)
                outage.taken_over += 1
                outage.served_at = now
            if self._hurt_at is None and who in old.in_sync and who not in new.in_sync:
                self._hurt_at = outage.since

    def _record_change(self, bucket: BucketId, old: BucketRecord, new: BucketRecord) -> None:
        """Records a change of a bucket. Every node remembers it, but only the primary logs it."""
        planned = old.primary not in self._outages
        wanted = old.assigned[0] == new.primary.node or self._has_announced_restart(old.primary)
        if change := _change(old, new, planned and wanted, self._is_resumed(old, new)):
            level, name, what = change
            message = f"bucket {bucket} {what}"
            event = Event(self._time, level, name, message, str(new.primary), bucket, new.epoch)
            self._of_bucket[bucket] = [*self._of_bucket[bucket], event][-BUCKET_EVENTS_MAX:]
            self.counts[name] += 1
            if new.primary == self._me:
                self._new.append(event)

    def _record_emptied(self) -> None:
        if self._emptied:
            message = (
                f"{_loss(self._emptied)}. A node that rejoins may still recover values from its "
                "disk tier"
            )
            if any(self._me in record.in_sync for record in self._emptied):
                message += (
                    ". Running nodes keep their write-once values if all absent nodes were "
                    "forgotten"
                )
            self._record("warning", "values_lost", self._emptied[0].primary, message)
            self._emptied.clear()

    def _record_reopened(self) -> None:
        for who, count in self._reopened.items():
            message = f"{who.node} reopened {counted(count, 'bucket', 'buckets')} after an "
            message += "unplanned restart, with only the values that it can recover"
            self._record("info", "buckets_reopened", who, message)
        self._reopened.clear()

    def _record_healed(self, now: int) -> None:
        if self._hurt_at is not None and not self._unsettled and self._is_whole():
            message = "healed: all buckets are served and fully replicated, "
            message += f"{_span(now - self._hurt_at)} after the failure"
            self._record("info", "healed", self._me, message)
            self._hurt_at, self._settled = None, 0

    def _record_settled(self, now: int) -> None:
        if self._settled_at and not self._unsettled and now - self._settled_at[-1] > QUIET_NS:
            if self._settled:
                self._record_moves()
            self._settled = 0
            self._settled_at.clear()

    def _record_moves(self) -> None:
        """Merges consecutive bucket moves into one event, so that rebalancing does not push other
        events out of the bounded log."""
        if self.events and self.events[-1].event == "settled":
            self.events.pop()
        else:
            self._settled_in_row = 0
        self._settled_in_row += self._settled
        event = self._record("info", "settled", self._me, _moves_ended(self._settled))
        self.events[-1] = replace(event, message=_moves_ended(self._settled_in_row))

    def _is_whole(self) -> bool:
        factor = self._view.replication_factor
        in_sync = {record.in_sync for record in self._records.values()}
        return all(len(set(copies) - self._outages.keys()) >= factor for copies in in_sync)


def _is_next_boot(old: BucketRecord, new: BucketRecord) -> bool:
    return new.primary.node == old.primary.node and new.primary != old.primary


def _loss(records: list[BucketRecord]) -> str:
    holders = listed({member for record in records for member in record.in_sync})
    buckets = counted(len(records), "bucket was", "buckets were")
    return f"{buckets} reset to empty: the values on {holders} were lost"


def _change(
    old: BucketRecord, new: BucketRecord, planned: bool, resumed: bool
) -> tuple[str, str, str] | None:
    """Returns the event's level, name and text for a bucket record change, or None for no event.

    Planned changes use the debug level, because rebalancing causes thousands of them.
    """
    if new.generation > old.generation and resumed:
        return "debug", "bucket_resumed", f"resumed on {new.primary} after a warm restart"
    if new.generation > old.generation and new.primary in old.in_sync:
        return (
            "info",
            "bucket_reset",
            f"was reset on {new.primary}, keeping at most its write-once values",
        )
    if new.generation > old.generation:
        how = "was reopened" if _is_next_boot(old, new) else "was reset to empty"
        return "info", "bucket_reset", f"{how} on {new.primary}"
    if new.primary != old.primary:
        way = f"from {old.primary} to {new.primary}"
        if planned:
            return "debug", "bucket_moved", f"moved {way}"
        return "info", "bucket_failed_over", f"failed over {way}"
    if added := set(new.in_sync) - set(old.in_sync):
        return "debug", "copy_added", f"was copied to {listed(added)}"
    if dropped := set(old.in_sync) - set(new.in_sync):
        return "debug", "copy_dropped", f"dropped its copy on {listed(dropped)}"
    return None


def _moves_ended(count: int) -> str:
    return f"{counted(count, 'bucket move', 'bucket moves')} completed"


def _span(ns: int) -> str:
    return duration(ns / SECOND_NS)
