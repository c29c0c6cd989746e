"""Configures an arm's connector, counts its work, and decides when its background jobs run.

Those jobs keep their threads, so that their hand-offs cost what they do in a server. Each class
changes its connector's modules, so a process creates only one, before it starts vLLM.
"""

from __future__ import annotations

import sys
import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from lib.contest import lazy_offload
from lib.contest.arms import Connection, fair_connection, lazy_offload_connection
from lib.contest.busy.workloads import BLOCK_TOKENS, TOKEN_BYTES
from lib.cost.meter import Meter
from lib.cost.node_counts import HOST, TIMEOUT_S, Address
from lib.cost.report import COUNTER
from lib.playback.timing import VirtualTime
from p2pkv._native.index import Reader
from p2pkv.adapters.cache.job_pool import Job, JobPool
from p2pkv.adapters.nodes import survey
from p2pkv.adapters.nodes.node_choice import NodeChoice
from p2pkv.adapters.vllm import connector

OPTIONS = {
    "host": HOST,
    "connect_timeout_s": TIMEOUT_S,
    "lookup_wait_s": 0,
    "cache": {
        **dict.fromkeys(("lookup_timeout_s", "transfer_timeout_s", "probe_timeout_s"), TIMEOUT_S),
        "compute_bytes_per_s": 1024,  # A load is then always faster than computing.
    },
}
JOB_TIMEOUT_S = 2 * TIMEOUT_S
PRESENT = 1
"""The index reports this for a block that the node has."""


class NoStore:
    connection = Connection()
    has_real_bytes = True
    """Otherwise a hit leaves its blocks as they were, so they cannot be compared."""

    def finish_copies(self) -> None:
        """Waits for the copies that may still read the blocks which a new step reuses."""

    def settle(self) -> None:
        """Returns when no background job is left, also none that another job has started."""


class Fair(NoStore):
    has_real_bytes = False

    def __init__(self, blocks: int) -> None:
        self.connection = fair_connection(blocks)


class LazyOffload(NoStore):
    def __init__(self, meter: Meter, memory_bytes: int) -> None:
        self.connection = lazy_offload_connection(memory_bytes)
        self._copies: list[lazy_offload.CopyEvent] = []
        launch = lazy_offload.PlainCopyBackend.launch_copy

        def launch_copy(
            backend: Any,
            sources: list[int],
            targets: list[int],
            is_store: bool,
            event_idx: int,
            events_list: list[tuple[int, lazy_offload.CopyEvent]],
            wait_event: Any = None,
        ) -> None:
            launch(backend, sources, targets, is_store, event_idx, events_list, wait_event)
            self._copies.append(events_list[-1][1])
            name = "saved_bytes" if is_store else "loaded_bytes"
            meter.counts[COUNTER + name] += len(sources) * BLOCK_TOKENS * TOKEN_BYTES
            meter.counts["jobs"] += 1

        lazy_offload.PlainCopyBackend.launch_copy = launch_copy

    def finish_copies(self) -> None:
        while self._copies:
            self._copies.pop().synchronize()

    def settle(self) -> None:
        self.finish_copies()


class P2PKV(NoStore):
    """Its jobs wait for ``settle``, and run one at a time, so their order never varies."""

    def __init__(self, meter: Meter, time: VirtualTime, nodes: Address, **options: Any) -> None:
        address = {"cluster": nodes.cluster, "etcd_endpoints": nodes.etcd_endpoints}
        self.connection = Connection("P2PKVConnector", OPTIONS | address | options)
        self._meter = meter
        self._waiting: deque[Callable[[], bool]] = deque()
        self._ended = threading.Semaphore(0)
        time.replace_clocks()
        survey.clock = connector.clock
        connector.LAUNCH_S = connector.IDLE_WAIT_S = 1e-9  # These would wait in real time.
        # The neighbour has no engine, and would therefore attract the blocks.
        choose = NodeChoice.of
        NodeChoice.of = lambda *arguments: choose(*arguments)._replace(overflowing=())
        self._hold_jobs_back()
        self._count_probes()
        self._count_stats()

    def settle(self) -> None:
        while self._waiting:
            with self._meter:
                is_accepted = self._waiting.popleft()()
            if not is_accepted:
                raise RuntimeError("a pool of the connector has rejected a job")
            if not self._ended.acquire(timeout=JOB_TIMEOUT_S):
                raise TimeoutError(f"a job of the connector has not ended in {JOB_TIMEOUT_S} s")

    def _hold_jobs_back(self) -> None:
        submit = JobPool.submit

        def hold_back(pool: JobPool, job: Job, size: int = 0) -> bool:
            if "fetches" in pool._name:  # Another job waits for this one.
                return submit(pool, job, size)
            self._meter.counts["jobs"] += 1
            watched = job._replace(run=partial(self._run, job))
            self._waiting.append(partial(submit, pool, watched, size))
            return True

        JobPool.submit = hold_back

    def _run(self, job: Job) -> None:
        sys.setprofile(self._meter.profile)
        try:
            job.run()
        finally:
            sys.setprofile(None)
            self._ended.release()

    def _count_probes(self) -> None:
        blocks, counts = Reader.blocks, self._meter.counts

        def probe(reader: Reader, spans: Any, *arguments: Any, **keywords: Any) -> bytes:
            spans, start = list(spans), 0
            states = blocks(reader, spans, *arguments, **keywords)
            for shards, names in spans:  # A block's further shards are looked up only after a hit.
                hits = states.count(PRESENT, start, start + len(names))
                counts["probed"] += len(names) + (len(shards) - 1) * hits
                start += len(names)
            return states

        Reader.blocks = probe

    def _count_stats(self) -> None:
        """Adds up the counters that the connector gives vLLM for its metrics."""
        take, counts = connector.P2PKVConnector.get_kv_connector_stats, self._meter.counts

        def take_and_count(instance: Any) -> Any:
            if (stats := take(instance)) is not None:
                for name, count in stats.data.items():
                    counts[COUNTER + name] += count
            return stats

        connector.P2PKVConnector.get_kv_connector_stats = take_and_count
