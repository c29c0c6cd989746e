"""Collects a node's events, rates and reports, on its event loop.

All results are copies, so they are safe to use from other threads.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections import Counter, deque
from collections.abc import Mapping
from itertools import islice
from statistics import median

import msgspec

from p2pkv import clock, ring
from p2pkv.calls.drivers.async_driver import AsyncDriver
from p2pkv.cluster.membership import members
from p2pkv.cluster.membership.timer_coalescing import Pause
from p2pkv.cluster.metadata.records import copies, registered
from p2pkv.protocol import wire
from p2pkv.protocol.replica_messages import HARD_PIN, SOFT_PIN, WRITE_ONCE
from p2pkv.protocol.responses import Response
from p2pkv.protocol.tenant_metrics import figure_name
from p2pkv.protocol.tenants import Tenant
from p2pkv.protocol.wire import Kind
from p2pkv.server.lifecycle.parts import Resources
from p2pkv.server.monitoring import logs
from p2pkv.server.monitoring.engines import Engines
from p2pkv.server.monitoring.etcd_alarms import EtcdAlarms
from p2pkv.server.monitoring.event_log import EventLog, News
from p2pkv.server.monitoring.metrics import Metrics
from p2pkv.server.monitoring.observation import Observation, control_endpoints, moving
from p2pkv.server.monitoring.polling import Poller
from p2pkv.server.monitoring.prometheus import Scrape
from p2pkv.server.monitoring.reports import HOT_COPY, EngineList, KeyTrace, NodeReport
from p2pkv.server.monitoring.running_engines import RunningEngines
from p2pkv.server.monitoring.transports import BYTES_BY
from p2pkv.server.monitoring.vllm_counters import VllmCounters
from p2pkv.server.requests.responses import Frames, Handler
from p2pkv.server.requests.sessions import Session
from p2pkv.server.requests.traffic import Flows, TrafficFlow
from p2pkv.store.objects import RemovalReason
from p2pkv.transport.guard import Refusal
from p2pkv.transport.rdma.remote_memory import LOCATE_MIN
from p2pkv.transport.shared_memory import RDMA_VALUE_MIN, SHARED_PUT_MIN

TICK_S = 0.1
POLL_TIMEOUT_S = 1.0
SAMPLES = 5
"""Rates are computed over this many samples, which are taken one second apart."""
ROUND_TRIPS_MAX = 16
"""A node reports its round-trip times to at most this many members: those that follow it in name
order, wrapping around. Every member therefore appears in the same number of reports."""
FALLBACKS_MAX = 16
ENGINES_MAX = 32
"""A report, for which the status page polls, has this many engines. ENGINES returns all."""
LINES_PER_CHUNK = 16
_OPTIONS = {"write_once": WRITE_ONCE, "soft_pin": SOFT_PIN, "hard_pin": HARD_PIN}


class Monitor:
    """Monitors one node. ``parts`` are its components, and ``url`` is its HTTP address or ""."""

    def __init__(self, parts: Metrics, driver: AsyncDriver, resources: Resources, url: str) -> None:
        self._parts = parts
        self._url = url
        self._me, self._view = parts.cluster_view.me, parts.cluster_view.view
        self._event_log = EventLog(self._me, self._view, parts.listeners.gossip.is_refused_by)
        self._event_log.note_start(resources.buckets_at_start)
        self._engines = Engines()
        self._running = RunningEngines(self._me)
        self._vllm = VllmCounters()
        self.etcd_alarms = EtcdAlarms(resources.authority)
        self._etcd_switchover = resources.following
        self._poller = Poller(driver, POLL_TIMEOUT_S)
        self._start_time = time.time()
        self._changed_ns = 0
        self._keeps_memory = parts.config.on_stop == "keep"
        """True after a warm restart, until a readiness check finds that all buckets are back."""
        self._samples = deque([(clock.monotonic(), self._activity())], maxlen=SAMPLES)
        parts.detector.subscribe(self.hear)

    def hear(self, news: News | members.Event) -> None:
        self._event_log.hear(news, clock.monotonic())

    async def run(self, pause: Pause) -> None:
        """Updates the event log and the rates until it is cancelled."""
        try:
            while True:
                await self._tick(clock.monotonic())
                await pause(TICK_S)
        finally:
            self._poller.close()

    async def _tick(self, now: int) -> None:
        if now - self._samples[-1][0] >= clock.SECOND_NS:
            self._samples.append((now, self._activity()))
        if not (store := self._parts.store).backlog:
            self._event_log.record_recovery(store.recovered_buckets, time.time())
        events = self._event_log.tick(
            now,
            time.time(),
            etcd_lost=self._is_without_etcd(now),
            fenced=not self._parts.may_serve(now),
            draining=self._is_draining(),
            key_refused=self._is_shut_out(),
        )
        events += self._running.tick(now, time.time())
        if any(event.bucket is None for event in events):
            # Invalidate cached poll results one tick from now, when the other nodes have also
            # recorded the event.
            self._changed_ns = now + clock.seconds(TICK_S)
        for number, event in enumerate(events, 1):
            logs.write(event)
            if number % LINES_PER_CHUNK == 0:
                await asyncio.sleep(0)

    # -- this node's state

    def _is_without_etcd(self, now: int) -> bool:
        return now - self._parts.contact_ns() > clock.seconds(self._parts.config.peer_contact_s)

    def _is_draining(self) -> bool:
        record = self._view.nodes.get(self._me.node)
        return record is not None and record.draining

    def _is_shut_out(self) -> bool:
        gossip = self._parts.listeners.gossip
        return gossip.has_refusals and gossip.is_shut_out(registered(self._view) - {self._me})

    def _stalled(self, now: int) -> int:
        """Returns how many of its buckets this node cannot serve as their primary.

        Buckets in a planned handover are expected to pause, and are not counted.
        """
        records = ((bucket, found.record) for bucket, found in self._view.buckets.items())
        ours = [bucket for bucket, r in records if r.primary == self._me and not moving(r)]
        return sum(map(bool, self._parts.handlers.admission.refusals(ours, now)))

    def _awaits_buckets(self) -> bool:
        """Returns True if this node has yet to regain a replica that it held before its restart.

        A bucket that waits for another unavailable node is ignored, because this node cannot copy
        it from anywhere.
        """
        me, present = self._me, registered(self._view)
        for found in self._view.buckets.values():
            record, held = found.record, copies(found.record)
            if me not in held and me.node in record.assigned:
                living = len(held & present)
                if 0 < living < len(record.assigned) or {m.node for m in held} == {me.node}:
                    return True
        return False

    def why_not_ready(self) -> str:
        """Returns the reason why the node is not ready, or "" if it is ready."""
        now = clock.monotonic()
        if self._is_draining():
            return "draining"
        if self._me.node in self._view.restarting:
            return "restarting"
        if self._is_shut_out():
            return "key refused"
        if not self._parts.may_serve(now):
            return "fenced"
        placed = len(self._view.buckets) >= self._parts.cluster_view.bucket_count
        if not placed or self._parts.cluster_view.member_of(self._me.node) != self._me:
            return "joining"
        is_waking = bool(self._parts.store.backlog)
        self._keeps_memory = self._keeps_memory and (is_waking or self._awaits_buckets())
        if self._keeps_memory:
            return "catching up"
        return "stalled" if self._stalled(now) else ""

    def _flows(self) -> Flows:
        parts = self._parts
        return parts.handlers.traffic.flows(
            parts.listeners.data.request_counters(), parts.store.stats().readers
        )

    def _activity(self) -> dict[str, int]:
        """Returns the counters from which the rates are computed."""
        stats, by_name = self._parts.store.stats(), self._flows()
        flows = by_name.items()
        counters, guard, tier = stats.counters, self._parts.listeners.guard, self._parts.store.tier
        return {
            "hits": counters.hits + stats.readers.hits,
            "misses": counters.misses + stats.readers.misses,
            "puts": sum(flow.keys for (name, _), flow in flows if name == "put"),
            "get_bytes": sum(flow.bytes for (name, _), flow in flows if name in ("get", "read")),
            "put_bytes": sum(flow.bytes for (name, _), flow in flows if name == "put"),
            **{BYTES_BY + label: n for label, n in _bytes_by_transport(by_name).items()},
            "large_tcp_bytes": _large_tcp_bytes(by_name),
            "evictions": counters.lost[RemovalReason.EVICTED],
            "out_of_order_evictions": counters.out_of_order_evictions,
            "disk_skipped": tier.counts().skipped if tier else 0,
            "refused_puts": counters.refused_memory + counters.refused_quota,
            "refused_pins": counters.refused_quota,
            "refused_peers": guard.refused(Refusal.NO_KEY) + guard.refused(Refusal.WRONG_KEY),
            "wrong_keys": guard.refused(Refusal.WRONG_KEY),
            **self._refusals_of_tenants(),
        }

    def _refusals_of_tenants(self) -> dict[str, int]:
        store, counts = self._parts.store, {}
        tenants = store.tenants.present
        for tenant, account in zip(tenants, store.accounts([t.slot for t in tenants]), strict=True):
            counts[figure_name(tenant.name, "refused_memory")] = account.refused_memory_total
            counts[figure_name(tenant.name, "refused_quota")] = account.refused_quota_total
        return {name: count for name, count in counts.items() if count}

    def _rates(self) -> dict[str, float]:
        (began, first), (ended, last) = self._samples[0], self._samples[-1]
        seconds = max(1.0, (ended - began) / clock.SECOND_NS)
        return {name: max(0, last[name] - first.get(name, 0)) / seconds for name in last}

    def stats(self) -> wire.NodeStats:
        now, counts = clock.monotonic(), self._event_log.counts
        stats = self._parts.collect(now)
        stats.labels["http"] = self._url
        stats.figures.update(
            start_time_s=self._start_time,
            engines=self._running.count,
            buckets_reset_total=counts["bucket_reset"],
            buckets_moved_total=counts["bucket_moved"],
            fences_total=counts["fenced"],
            fenced_s_total=self._event_log.spent_s("fenced", now),
            etcd_lost_s_total=self._event_log.spent_s("etcd_lost", now),
        )
        return stats

    def stats_for(self, tenant: Tenant, now: int) -> wire.NodeStats:
        return self._parts.collect_for(tenant, now)

    def scrape(self) -> Scrape:
        now, store = clock.monotonic(), self._parts.store.stats()
        engines, vllm = self._engines.busiest(now), self._vllm.snapshot(now)
        cluster, ready = self._parts.config.cluster, not self.why_not_ready()
        return Scrape(cluster, self.stats(), ready, store.counters, self._flows(), engines, vllm)

    async def observe(self) -> Observation:
        """Polls all nodes, and returns the state of the whole cluster."""
        view = self._view
        view = msgspec.structs.replace(
            view,
            nodes=dict(view.nodes),
            boots=dict(view.boots),
            buckets=dict(view.buckets),
            links=dict(view.links),
            restarts=dict(view.restarts),
        )
        places = control_endpoints(view) | {self._me: self._parts.listeners.control_endpoint}
        responses = await self._poller.latest(places.values(), self._changed_ns)
        earlier = dict(self._poller.engines)
        return Observation(self._parts.config.cluster, view, responses, "", earlier, time.time())

    # -- queries

    @property
    def handlers(self) -> Mapping[Kind, Handler]:
        return {
            Kind.INSPECT: self._on_inspect,
            Kind.TRACE: self._on_trace,
            Kind.USAGE: self._on_usage,
            Kind.ENGINES: self._on_engines,
        }

    def _on_inspect(
        self, session: Session, body: wire.Inspect, frames: Frames, now: int
    ) -> Response:
        event_log, arena = self._event_log, self._parts.store.arena
        shm, without_etcd = os.fstatvfs(arena.fd), self._is_without_etcd(now)
        probed = [e for e in self._parts.detector.entries() if e.status in members.PRESENT]
        probed.sort(key=lambda entry: (entry.member <= self._me, entry.member))
        fallbacks = fabric.rdma.fallbacks() if (fabric := self._parts.fabric) else {}
        report = NodeReport(
            without_etcd=without_etcd,
            etcd_alarms=self.etcd_alarms.raised,
            etcd_url=self._etcd_switchover.etcd_url if self._etcd_switchover else "",
            take_over_trouble=self._etcd_switchover.trouble if self._etcd_switchover else "",
            stalled=self._stalled(now) if without_etcd else 0,
            rates=self._rates(),
            bytes_by_transport=_bytes_by_transport(self._flows()),
            rdma_fallbacks=dict(islice(fallbacks.items(), FALLBACKS_MAX)),
            round_trips_s={
                str(entry.member): median(entry.round_trips_ns) / clock.SECOND_NS
                for entry in probed[:ROUND_TRIPS_MAX]
                if len(entry.round_trips_ns) >= 3
            },
            shm_free_bytes=shm.f_bavail * shm.f_frsize if shm.f_blocks else None,
            shm_device=os.fstat(arena.fd).st_dev,
            engines=self._engines.busiest(now),
            listed_engines=self._running.sample(now, ENGINES_MAX),
            engine_events=list(self._running.events),
            recalls=self._vllm.total("recalls"),
            recall_s=self._vllm.total("recall_seconds") / 1e6,
            curve=self._parts.store.curve(now),
            dead=event_log.dead,
            settled_per_s=event_log.settled_per_s(now),
            moves_queued=self._parts.planner.queued() if event_log.is_moving else 0,
            events=list(event_log.events),
            own_events=list(event_log.own_events),
            view=self._view if body.records else None,
        )
        return _document(report)

    def _on_trace(self, session: Session, body: wire.Trace, frames: Frames, now: int) -> Response:
        store = self._parts.store
        bucket = ring.bucket_of(body.key, self._parts.cluster_view.bucket_count)
        trace = KeyTrace(events=[] if session.tenant else self._event_log.of_bucket(bucket))
        found = store.find(bucket, body.key, now)
        block = None if found or not store.tier else store.tier.disk.find(bucket, body.key, now)
        if value := found or (store.presence([bucket], [body.key], now)[0] and block):
            trace.bytes, trace.options = value.size, [] if found else ["on disk"]
            trace.options += [name for name, flag in _OPTIONS.items() if value.flags & flag]
            if value.expires_at:
                trace.expires_s = (value.expires_at - now) / clock.SECOND_NS
            if (pin_ends := self._parts.sessions.pins.last_end(body.key)) > now:
                trace.pinned_s = (pin_ends - now) / clock.SECOND_NS
        elif copy := store.find(store.hot_bucket, body.key, now):
            trace.bytes, trace.options = copy.size, [HOT_COPY]
        if past := store.history(bucket, body.key, now):
            trace.written_s, trace.read_s, trace.left_s = past.written_s, past.read_s, past.left_s
            trace.loaded_s = past.loaded_s
            trace.reason = "" if past.reason is None else past.reason.name.lower()
        return _document(trace)

    def _on_usage(self, session: Session, body: wire.Usage, frames: Frames, now: int) -> Response:
        tenant = session.tenant.name if session.tenant else ""
        self._engines.take(body, now, tenant)
        self._running.take(body, tenant, now, time.time())
        self._vllm.take(body, now, tenant)
        return Kind.PONG, wire.Empty(), ()

    def _on_engines(
        self, session: Session, body: wire.EngineQuery, frames: Frames, now: int
    ) -> Response:
        tenant = session.tenant.name if session.tenant else None
        if body.request is None:
            return _document(EngineList(list(self._running.reports(now, tenant))))
        return _document(EngineList(requests=self._running.requests(body.request, tenant)))


def _bytes_by_transport(flows: Flows) -> dict[str, int]:
    totals: Counter[str] = Counter()
    for (operation, transport), flow in flows.items():
        if operation in ("get", "read", "put"):
            totals[transport] += flow.bytes
    return dict(totals)


def _large_tcp_bytes(flows: Flows) -> int:
    """Returns a counter whose growth is a lower bound for the bytes that went by TCP, although RDMA
    would have carried them.

    Small gets and puts always use TCP, so their largest size is deducted for each.
    """
    gets, puts = (flows.get((operation, "tcp"), TrafficFlow()) for operation in ("get", "put"))
    small_puts = puts.requests * SHARED_PUT_MIN + puts.keys * RDMA_VALUE_MIN
    return gets.bytes - gets.keys * LOCATE_MIN + puts.bytes - small_puts


def _document(content: NodeReport | KeyTrace | EngineList) -> Response:
    return Kind.DOCUMENT, wire.Document(msgspec.msgpack.encode(content)), ()
