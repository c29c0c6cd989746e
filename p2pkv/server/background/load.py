"""Measures a node's load, and reports it by gossip and in etcd."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from random import Random

from p2pkv.calls.drivers.async_driver import AsyncDriver
from p2pkv.clock import SECOND_NS, monotonic
from p2pkv.cluster.membership.messages import Digest
from p2pkv.cluster.metadata.bucket_index import in_flight
from p2pkv.cluster.metadata.cluster_view import ClusterView
from p2pkv.cluster.metadata.load_board import LoadBoard
from p2pkv.cluster.metadata.load_reports import LoadReport, Meter, Sample
from p2pkv.config import NodeConfig, default
from p2pkv.errors import AuthorityUnavailable, Conflict
from p2pkv.host.network import is_loopback, link_bytes_per_s
from p2pkv.server.requests.data_connections import DataServer
from p2pkv.store.objects import RemovalReason, StoreStats
from p2pkv.store.store import Store
from p2pkv.types import BucketId

log = logging.getLogger("p2pkv.node")

IDLE = 0.02
REFUSED_ROUNDS = 12
"""After etcd has rejected a report, the node sends none for this many rounds."""
RENEW_NS = SECOND_NS
"""Rates are measured over at least this long."""


class Load:
    """Builds a gossip digest from the node's counters each second."""

    def __init__(self, store: Store, data: DataServer, driver: AsyncDriver) -> None:
        self._store = store
        self._data = data
        self._driver = driver
        self._last = Digest()
        self._last_ns = 0
        self._put_bytes = 0
        self._reads = 0

    def digest(self, revision: int, now: int) -> Digest:
        """Returns the load summary for gossip. ``revision`` is ``Fencing.reported_revision``."""
        if now - self._last_ns >= RENEW_NS or revision != self._last.revision:
            self._last = self._made(revision, now)
        return self._last

    def _made(self, revision: int, now: int) -> Digest:
        stats = self._store.stats()
        counters = stats.counters
        elapsed_ns = max(RENEW_NS, now - self._last_ns)
        put_bytes, self._put_bytes = counters.put_bytes - self._put_bytes, counters.put_bytes
        reads, self._reads = counters.hits - self._reads, counters.hits
        self._last_ns = now
        return Digest(
            serial=self._last.serial + 1,
            put_bytes_per_s=put_bytes * SECOND_NS // elapsed_ns,
            reads_per_s=reads * SECOND_NS // elapsed_ns,
            queue_depth=self._data.survey().busy,
            memory_permille=min(1000, 1000 * stats.used_bytes // stats.size_bytes),
            revision=revision,
            paths_broken=self._driver.paths_broken,
        )


class LoadReporter:
    """Feeds a meter with the store's and threads' counters, and publishes its reports."""

    def __init__(
        self,
        config: NodeConfig,
        store: Store,
        data: DataServer,
        cluster_view: ClusterView,
        board: LoadBoard,
        chance: Random,
    ) -> None:
        self._config = config
        self._store = store
        self._data = data
        self._cluster_view = cluster_view
        self._board = board
        self._random = chance
        link = math.inf if is_loopback(config.bind) else link_bytes_per_s()
        self._round_s = config.balance_every_s or default(NodeConfig, "balance_every_s")
        self._meter = Meter(self._round_s, config.network_bytes_per_s or link)
        self._report = LoadReport()
        self._refused = False
        """True if etcd has rejected the last report."""
        self._counters = store.stats().counters
        self._busy_s = self._busy()
        self._at_ns = monotonic()
        self._still_at: int | None = None
        """The ring revision at which an idle sample last left the report unchanged, or None."""

    @property
    def speed(self) -> int:
        """The estimated bytes per second at full load (``cluster/metadata/load_reports.py``), or 0
        if unknown."""
        return self._report.speed

    def metrics(self) -> dict[str, float]:
        """Returns the metrics of the load, which are at most one round old."""
        return {
            "load_ratio": self._meter.load,
            "load_mean_ratio": min(1.0, self._report.load),
            "load_unreported": int(self._refused),
        }

    def ratio(self, now: int) -> float:
        """Returns the node's recent network or thread utilization, whichever is higher."""
        if now - self._at_ns >= RENEW_NS:
            self._measure(now)
        return self._meter.load

    async def run(self) -> None:
        """Measures and reports the load in each round, until cancelled."""
        while True:
            await asyncio.sleep(self._round_s * self._random.uniform(0.8, 1.0))
            if monotonic() - self._at_ns >= min(RENEW_NS, self._round_s * SECOND_NS / 2):
                self._measure(monotonic())
            try:
                if self._config.balance_every_s:
                    await self._board.publish(self._cluster_view.me.node, self._report)
                self._refused = False
            except (AuthorityUnavailable, Conflict) as e:
                notify = log.debug if self._refused else log.warning
                notify("this node's load is not balanced: %s", e)
                self._refused = True
                await asyncio.sleep(REFUSED_ROUNDS * self._round_s)

    def _measure(self, now: int) -> None:
        """Updates the load report. An idle node skips the per-bucket sampling."""
        stats, busy_s, revision = self._store.stats(), self._busy(), self._cluster_view.revision
        seconds, worked_s = (now - self._at_ns) / SECOND_NS, busy_s - self._busy_s
        if (stats.counters, revision) != (
            self._counters,
            self._still_at,
        ) or worked_s > IDLE * seconds:
            self._meter.take(self._sample(stats, seconds, worked_s))
            before, self._report = self._report, self._meter.report()
            self._still_at = (
                revision if self._report == before and self._meter.load <= IDLE else None
            )
        self._counters, self._busy_s, self._at_ns = stats.counters, busy_s, now

    def _busy(self) -> float:
        return self._data.busy_ns() / SECOND_NS if self._config.read_threads else time.thread_time()

    def _sample(self, stats: StoreStats, seconds: float, busy_s: float) -> Sample:
        carried, view, me = (
            self._store.take_carried(),
            self._cluster_view.view,
            self._cluster_view.me,
        )
        records = {b: found.record for b in carried if (found := view.buckets.get(BucketId(b)))}
        new, old = stats.counters, self._counters
        evicted = new.lost[RemovalReason.EVICTED] - old.lost[RemovalReason.EVICTED]
        whole_seconds = new.age_sums[RemovalReason.EVICTED] - old.age_sums[RemovalReason.EVICTED]
        # With this much free memory, evictions only mirror those of fuller replicas, and do not
        # indicate local memory pressure.
        if stats.free_bytes > stats.size_bytes // 4:
            evicted = whole_seconds = 0
        memory = max(1, stats.size_bytes - stats.hard_pinned_bytes)
        capacity = max(memory, self._config.disk_limit)  # A disk extends the blocks' lifetime.
        led = {}
        for bucket, record in records.items():
            if me in record.in_sync:
                led[bucket] = len(record.in_sync) if record.primary == me else 0
        return Sample(
            seconds=seconds,
            carried=carried,
            led=led,
            disk_bytes=self._disk_bytes(),
            moving=any(in_flight(record, record.assigned) for record in records.values()),
            hot_bytes=self._store.take_hot_carried().read_bytes,
            busy_s=busy_s,
            capacity_bytes=capacity,
            evicted=evicted,
            evicted_ages_s=(whole_seconds + evicted / 2) * capacity / memory,
        )

    def _disk_bytes(self) -> dict[int, int]:
        """Returns each bucket's bytes on disk, estimated from its number of blocks."""
        if not (tier := self._store.tier):
            return {}
        metrics = tier.disk.metrics()
        each = metrics.value_bytes // max(1, metrics.blocks)
        return {bucket: tier.disk.count(bucket) * each for bucket in self._store.buckets}
