"""Collects a node's metrics by name, which ``stats()`` returns and ``p2pkv status`` shows.

To add a metric, count it in a public attribute of the component where it happens. Add a line to the
method for its topic here, add its help text to ``server/monitoring/catalog.py``, and run
``scripts/gen_metrics.py``. A name ends in its unit, and a counter's name ends in ``_total``. A
gauge without a unit, such as ``sessions``, must also be listed in ``tests/test_node_thread.py``.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property

from msgspec.structs import asdict

from p2pkv._version import __version__
from p2pkv.cluster.membership.failure_detector import FailureDetector
from p2pkv.cluster.membership.heartbeats import Heartbeats
from p2pkv.cluster.membership.messages import MemberStatus
from p2pkv.cluster.metadata.cluster_view import ClusterView
from p2pkv.cluster.planning.elected_planner import ElectedPlanner
from p2pkv.config import NodeConfig, may_use_rdma
from p2pkv.protocol import wire
from p2pkv.protocol.arena_layout import GRANULE
from p2pkv.protocol.tenant_metrics import CLUSTER_KEY, figure_name
from p2pkv.protocol.tenants import Tenant
from p2pkv.protocol.wire import Kind
from p2pkv.server.background.hot_holder import HotHolder
from p2pkv.server.background.hot_primary import HotPrimary
from p2pkv.server.background.load import LoadReporter
from p2pkv.server.background.reach_reports import ReachReports
from p2pkv.server.background.recency_sync import RecencySync
from p2pkv.server.background.scrub import Scrubber
from p2pkv.server.lifecycle.draining import LeftBehind
from p2pkv.server.lifecycle.warm_restart import WarmRestart
from p2pkv.server.monitoring import stderr
from p2pkv.server.monitoring.lifetimes import Lifetimes
from p2pkv.server.replicas.anti_entropy import AntiEntropy
from p2pkv.server.replicas.copier import Copier
from p2pkv.server.replicas.disk_check import DiskCheck
from p2pkv.server.replicas.snapshot_receiver import SnapshotReceiver
from p2pkv.server.replicas.state_machine import Journal
from p2pkv.server.requests.events import READS, RequestCounters
from p2pkv.server.requests.frontend import Frontend
from p2pkv.server.requests.handlers import Handlers
from p2pkv.server.requests.listeners import Listeners
from p2pkv.server.requests.one_sided import Fabric
from p2pkv.server.requests.sessions import Sessions
from p2pkv.server.requests.touch_handler import Touches
from p2pkv.store.objects import RemovalReason, StoreStats
from p2pkv.store.store import Store
from p2pkv.transport import tls
from p2pkv.transport.cluster_key import ids
from p2pkv.transport.guard import Refusal
from p2pkv.transport.paths import Ability
from p2pkv.transport.rdma import ucx_library
from p2pkv.transport.rdma.routes import metrics_of

NodeMetrics = dict[str, float]
_LABELS_FOR_TENANTS = ("version", "endpoint", "host", "zone", "ucx", "serving", "stopping")


@dataclass(frozen=True, kw_only=True)
class Metrics:
    """Reads the metrics from the components of one node."""

    config: NodeConfig
    cluster_view: ClusterView
    detector: FailureDetector
    heartbeats: Heartbeats
    store: Store
    warm_restart: WarmRestart
    journal: Journal
    copier: Copier
    left_behind: LeftBehind
    learning: SnapshotReceiver
    anti_entropy: AntiEntropy
    disk_check: DiskCheck
    recency_sync: RecencySync
    listeners: Listeners
    frontend: Frontend
    handlers: Handlers
    sessions: Sessions
    scrub: Scrubber
    reach: ReachReports
    planner: ElectedPlanner
    reporter: LoadReporter
    hot_primary: HotPrimary
    hot_holder: HotHolder
    fabric: Fabric | None
    touches: Touches
    lifetimes: Lifetimes
    started_ns: int
    contact_ns: Callable[[], int]
    """Returns the time of the last contact with etcd, or 0 if there has been none."""
    may_serve: Callable[[int], bool]

    def collect(self, now: int) -> wire.NodeStats:
        """Returns all labels and metrics. A metric that several topics report is their sum."""
        store, request_counters = self.store.stats(), self.listeners.data.request_counters()
        topics: tuple[NodeMetrics, ...] = (
            {"log_lines_dropped_total": stderr.dropped_lines()},
            self._membership(now),
            self._buckets(),
            self._copies(),
            self.reporter.metrics(),
            self.hot_primary.metrics(),
            self.hot_holder.metrics(),
            self._connections(),
            {f"refused_{why}_total": self.listeners.guard.refused(why) for why in Refusal},
            self._ucx(),
            self._memory(store),
            self._lifetime(0, now),
            self._disk(),
            self._requests(store),
            self._shared_index(store),
            self._read_threads(request_counters),
            self._by_kind(store, request_counters),
            self._tenants(),
        )
        metrics: NodeMetrics = {}
        for topic in topics:
            for name, value in topic.items():
                metrics[name] = metrics.get(name, 0) + value
        return wire.NodeStats(self.cluster_view.me, self._labels(now), metrics)

    def of_tenant(self, tenant: Tenant) -> NodeMetrics:
        """Returns one tenant's metrics, which reveal nothing about other tenants."""
        return self._accounts({tenant.slot: tenant.name})[tenant.name]

    def _tenants(self) -> NodeMetrics:
        names = {tenant.slot: tenant.name for tenant in self.store.tenants.present}
        return {
            figure_name(name, metric): value
            for name, metrics in self._accounts(names and {0: CLUSTER_KEY, **names}).items()
            for metric, value in metrics.items()
        }

    def _accounts(self, names: dict[int, str]) -> dict[str, NodeMetrics]:
        """Returns per-tenant metrics by tenant name. ``names`` maps each tenant's slot to its
        name."""
        disk = self.store.tier.tenant_bytes() if self.store.tier else {}
        found: dict[str, NodeMetrics] = {}
        for slot, account in zip(names, self.store.accounts(list(names)), strict=True):
            found[names[slot]] = asdict(account)
            if slot in disk:
                found[names[slot]]["disk_bytes"] = disk[slot]
        for (name, reason), count in self.listeners.guard.denials.items():
            if name in found:
                found[name][f"refused_{reason}_total"] = count
        return found

    def collect_for(self, tenant: Tenant, now: int) -> wire.NodeStats:
        """Returns the stats visible to a tenant: its own metrics, and the node metrics that its
        engines need for placement."""
        labels = self._labels(now)
        of_node = {
            "memory_limit_bytes": self.config.memory_limit_bytes,
            "load_ratio": self.reporter.ratio(now),
            "uptime_s": (now - self.started_ns) / 1e9,
            "draining": int(self.left_behind.is_counting),
            **self._lifetime(tenant.slot, now),
        }
        if tier := self.store.tier:
            of_node["disk_behind"] = int(tenant.slot in tier.prompts.behind())
        shown = {name: labels[name] for name in _LABELS_FOR_TENANTS}
        shown["trusted"] = str(tenant.trusted).lower()
        return wire.NodeStats(self.cluster_view.me, shown, of_node | self.of_tenant(tenant))

    def _labels(self, now: int) -> dict[str, str]:
        fabric, entries, tier = self.fabric, self.detector.entries(), self.store.tier
        return {
            "version": __version__,
            "endpoint": self.listeners.control_endpoint,
            "host": self.config.host,
            "zone": self.config.zone,
            "arena": str(self.store.arena.path),
            "memory_not_kept": self.warm_restart.why_empty(self.store),
            "ucx": (Ability.NONE if fabric is None else fabric.ability).name.lower(),
            "keys": ",".join(ids(self.listeners.guard.keys)),
            "tenants_version": str(self.listeners.guard.tenants.version),
            "tenants_erasing": str(self.store.erasing or bool(tier and tier.erasing)).lower(),
            "encrypt": tls.encryption_of(self.config).setting,
            "tls_lack": tls.lack_of(self.config),
            "limits_reached": ",".join(self.listeners.limits_reached(self.sessions, now)),
            "planner": str(self.cluster_view.view.planner == self.cluster_view.me).lower(),
            "serving": str(self.may_serve(now)).lower(),
            "stopping": str(self.store.keeps_dropped).lower(),
            "members": ",".join(f"{e.member}={e.status.name.lower()}" for e in entries),
        }

    def _membership(self, now: int) -> NodeMetrics:
        contact = self.contact_ns()
        swim, entries = self.detector.swim, self.detector.entries()
        return {
            "uptime_s": (now - self.started_ns) / 1e9,
            "etcd_contact_age_s": (now - contact) / 1e9 if contact else -1.0,
            "members_seen": swim.present,
            "members_suspected": sum(e.status == MemberStatus.SUSPECT for e in entries),
            "members_dead": sum(e.status == MemberStatus.DEAD for e in entries),
            "members_left": sum(e.status == MemberStatus.LEFT for e in entries),
            "nodes_restarting": len(self.cluster_view.view.restarting),
            "heartbeats_sent_total": self.heartbeats.sent_total,
            "gossip_awareness": swim.awareness,
            "gossip_away_total": swim.away_total,
            "gossip_refuted_total": swim.refuted_total,
            "gossip_sent_total": swim.sent_total,
            "gossip_dropped_total": self.listeners.gossip.dropped,
            "gossip_refused_total": self.listeners.gossip.refused,
        }

    def _buckets(self) -> NodeMetrics:
        replicas, factor = self.journal.replicas, self.cluster_view.view.replication_factor
        return {
            "replication_factor": factor,
            "buckets_owned": self.cluster_view.owned,
            "buckets_backed_up": self.cluster_view.held - self.cluster_view.owned,
            "buckets_served": len(replicas.served),
            "buckets_waiting": len(replicas.waiting),
            "buckets_lacking_copies": replicas.lacking(factor),
            "buckets_lacking_pins": replicas.lacking_only_pins(factor),
            "buckets_copying": self.copier.in_flight,
            "buckets_learning": len(self.learning.in_flight),
            "buckets_taken_away_total": replicas.lost_buckets,
            "buckets_copied_total": self.copier.copied_total,
            "buckets_copied_bytes_total": self.copier.copied_bytes_total,
            "buckets_copy_failures_total": self.copier.failed_total,
            "values_left_behind_total": self.copier.left_behind_total,
            "draining": int(self.left_behind.is_counting),
            "drain_values_left_behind": self.left_behind.values,
            "drain_unread_blocks_evicted": self.left_behind.unread_blocks,
            "buckets_balanced_total": self.planner.balanced_total,
            "buckets_promoted_total": replicas.promotions,
        }

    def _copies(self) -> NodeMetrics:
        sent = self.journal.logs.counters()
        return {
            "copies_dropped_total": self.journal.copies_dropped,
            "copies_missing": self.anti_entropy.missing,
            "copies_found_missing": self.anti_entropy.found_missing,
            "copies_on_disk_missing": self.disk_check.missing,
            "copies_on_disk_repaired_total": self.disk_check.repair.repaired_total,
            **self.recency_sync.metrics(),
            "copies_compared_total": self.anti_entropy.compared_total,
            "copies_differing_total": self.anti_entropy.differing_total,
            "copies_stale_total": self.anti_entropy.stale_total,
            "copies_extra_total": self.anti_entropy.extra_total,
            "copies_resent_total": self.anti_entropy.resent_total,
            "copies_resent_bytes_total": self.anti_entropy.resent_bytes_total,
            "copies_restored_total": self.anti_entropy.restored_total,
            "batches_replicated_total": sent.batches,
            "batches_lost_total": sent.batches_lost,
            "operations_replicated_total": sent.operations,
            "bytes_replicated_total": sent.value_bytes,
            "replicated_by_rdma_bytes_total": sent.rdma_bytes + self.learning.rdma_bytes,
            "replicated_by_tcp_bytes_total": sent.tcp_bytes + self.learning.tcp_bytes,
            "backups_pulling_by_rdma": self.listeners.data.streams_by_rdma,
            "values_staged": len(self.journal.oversized),
            "bytes_staged_total": self.journal.oversized.staged_bytes,
        }

    def _connections(self) -> NodeMetrics:
        return {
            "sessions": len(self.sessions),
            "sessions_reaped_total": self.sessions.reaped,
            "data_connections": len(self.listeners.data),
            "encryption": int(tls.encryption_of(self.config)),
            "data_connections_unencrypted": self.listeners.data.unencrypted,
            "data_connections_dropped_total": self.listeners.data.dropped,
            "hidden_from_clients": int(self.reach.hidden),
        }

    def _ucx(self) -> NodeMetrics:
        fabric = self.fabric
        return {
            "ucx_clients": fabric.clients if fabric is not None else 0,
            "ucx_workers": fabric.workers if fabric is not None else 0,
            "ucx_workers_replaced_total": fabric.workers_replaced_total
            if fabric is not None
            else 0,
            "rdma_unavailable": int(fabric is None and self._expects_rdma),
            **metrics_of(fabric.rdma if fabric is not None else None),
            "ucx_values_held_total": self.handlers.core.located_remotely_total,
            "ucx_values_allocated_total": self.handlers.core.allocated_remotely_total,
            "ucx_quarantine_bytes": self.handlers.sharing.quarantine.held_bytes,
            "ucx_quarantine_unproven_bytes": self.handlers.sharing.quarantine.unproven_bytes,
        }

    @cached_property
    def _expects_rdma(self) -> bool:
        """True if the settings allow RDMA, and the host has both an RDMA device and UCX."""
        is_allowed = self.config.ucx != "off" and may_use_rdma(self.config)
        return is_allowed and ucx_library.is_loaded() and bool(ucx_library.rdma_devices())

    def _memory(self, store: StoreStats) -> NodeMetrics:
        missing_bytes = (self.store.arena.size & -GRANULE) - store.size_bytes
        kept = self.store.dormant and self.store.dormant.recovery
        return {
            "pins": len(self.sessions.pins),
            "objects": store.objects,
            "allocations": store.allocated,
            "value_bytes": store.value_bytes,
            "memory_limit_bytes": store.size_bytes + missing_bytes,
            "memory_missing_bytes": missing_bytes,
            "memory_reserved_bytes": self.store.arena.reserve.taken,
            "memory_used_bytes": store.used_bytes,
            "memory_free_bytes": store.free_bytes,
            "memory_largest_free_bytes": store.largest_free_bytes,
            "memory_retiring_bytes": store.retiring_bytes,
            "memory_rooms_bytes": store.reserved_bytes,
            "memory_batch_bytes": store.batch_bytes,
            "memory_redundant_bytes": store.redundant_bytes,
            "engine_cache_bytes": self.touches.cache_bytes(),
            "memory_dormant_values": store.dormant,
            "memory_dormant_bytes": store.dormant_bytes,
            "memory_recovered_total": kept.recovered if kept else 0,
            "memory_outdated_total": kept.outdated if kept else 0,
            "memory_lent_bytes": self.warm_restart.lent_bytes,
            "memory_stranded_bytes": self.warm_restart.stranded_bytes,
            "memory_file_removed": int(self.store.arena.is_removed),
            "memory_not_kept": int(bool(self.warm_restart.why_empty(self.store))),
            "memory_fragmentation_ratio": store.fragmentation,
            "hard_pinned_bytes": store.hard_pinned_bytes,
            "hard_pin_quota_bytes": store.hard_pin_quota_bytes,
            "hard_pin_limit_bytes": store.hard_pin_limit_bytes,
            "hard_pins_softened": store.softened,
            "hard_pins_softened_total": store.counters.softened_pins,
            "hard_pins_evicted_total": store.counters.softened_evictions,
            "metadata_bytes": store.metadata_bytes,
            "metadata_limit_bytes": self.store.metadata_limit_bytes,
        }

    def _lifetime(self, slot: int, now: int) -> NodeMetrics:
        return self.lifetimes.of(slot, self.store.all_accounts(), now)._asdict()

    def _disk(self) -> NodeMetrics:
        tier, requests = self.store.tier, self.handlers.disk
        if tier is None or requests is None:
            return {}
        disk, counts = tier.disk.metrics(), tier.counts()
        blocks, value_bytes = tier.disk.held(self.store.buckets)
        return {
            "disk_errno": disk.error,
            "disk_limit_bytes": self.config.disk_limit,
            "disk_blocks": blocks,
            "disk_value_bytes": value_bytes,
            "disk_dormant_blocks": max(disk.blocks - blocks, 0),
            "disk_full": int(disk.full),
            "disk_uring": int(disk.uring),
            "disk_index_bytes": disk.index_bytes,
            "disk_read_queue_bytes": disk.queued_bytes,
            "disk_writes_waiting": counts.queued - counts.taken,
            "disk_behind": int(bool(tier.prompts.behind())),
            "disk_over_budget": counts.over_budget,
            "disk_written_total": disk.written_blocks,
            "disk_written_bytes_total": disk.written_bytes,
            "disk_skipped_total": counts.skipped,
            "disk_too_large_total": disk.refused_size,
            "disk_reads_total": disk.reads,
            "disk_read_bytes_total": disk.read_bytes,
            "disk_loaded_total": counts.loaded,
            "disk_loaded_bytes_total": counts.loaded_bytes,
            "disk_recomputed_total": counts.recomputed,
            "disk_recomputed_bytes_total": counts.recomputed_bytes,
            "disk_joined_total": tier.loads.joined,
            "disk_late_total": requests.late,
            "disk_evicted_total": disk.evicted,
            "disk_voided_total": disk.voided,
            "disk_corrupt_total": disk.corrupt,
            "disk_syncs_total": disk.syncs,
            "disk_recovered_total": tier.recovery.recovered,
            "disk_outdated_total": tier.recovery.outdated,
            "disk_dirty_buckets_dropped_total": disk.dirty_dropped,
        }

    def _requests(self, store: StoreStats) -> NodeMetrics:
        counters = store.counters
        return {
            "hits_total": counters.hits,
            "misses_total": counters.misses,
            "puts_total": counters.puts,
            "put_bytes_total": counters.put_bytes,
            "evicted_bytes_total": counters.lost_bytes[RemovalReason.EVICTED],
            "redundant_evicted_bytes_total": counters.redundant_evicted_bytes,
            "out_of_order_evictions_total": counters.out_of_order_evictions,
            "compaction_moved_bytes_total": counters.moved_bytes,
            "refused_memory_total": counters.refused_memory,
            "refused_quota_total": counters.refused_quota,
            "refused_size_total": counters.refused_size,
            "corrupt_arrivals_total": self.handlers.arrivals.corrupt_total
            + self.handlers.core.corrupt_total
            + self.learning.corrupt_arrivals,
            "scrubs_total": self.scrub.runs,
            "scrub_checked_bytes": self.scrub.checked_bytes,
            "garbage_total": self.frontend.garbage,
            "requests_refused_total": self.handlers.admission.refused,
            "answers_dropped_total": self.listeners.server.dropped,
        }

    def _shared_index(self, store: StoreStats) -> NodeMetrics:
        if not self.config.published_index:
            return {}
        index = store.readers
        return {
            "index_slots": store.index_entries,
            "index_objects": store.objects,
            "index_hits_total": index.hits + index.present,
            "index_misses_total": index.misses + index.absent,
            "hits_total": index.hits,
            "misses_total": index.misses,
            "index_torn_total": index.torn,
        }

    def _read_threads(self, request_counters: list[RequestCounters]) -> NodeMetrics:
        """Counts the reads that native threads served, and those that they left to Python."""
        reads = [counter for counter in request_counters if counter.kind in READS]
        return {
            "read_connections": self.listeners.data.survey().reading,
            "read_connections_dropped_total": self.listeners.data.readers_dropped,
            "read_requests_total": sum(t.requests for t in reads),
            "read_values_total": sum(t.keys - t.misses for t in reads if t.kind == Kind.GET),
            "read_value_bytes_total": sum(t.value_bytes for t in reads),
            "read_flags_total": sum(t.keys - t.misses for t in reads if t.kind != Kind.GET),
            "read_misses_total": sum(t.misses for t in reads),
            "read_asks_total": sum(t.passed for t in reads),
        }

    def _by_kind(self, store: StoreStats, request_counters: list[RequestCounters]) -> NodeMetrics:
        lost, requests = store.counters.lost, Counter(self.handlers.requests)
        for counter in request_counters:
            if counter.requests:
                requests[counter.kind] += counter.requests
        return {
            **{f"objects_{reason.name.lower()}_total": lost[reason] for reason in RemovalReason},
            **{f"requests_{Kind(kind).name.lower()}_total": n for kind, n in requests.items()},
        }
