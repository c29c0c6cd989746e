"""Thread-safe counters of scheduler and worker activity, for vLLM's metrics and the nodes'.

A new counter or label value must also be listed in ``protocol/vllm_usage.py``.
"""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Iterable, Mapping

from p2pkv.adapters.exclusive import recalls
from p2pkv.adapters.exclusive.policy import State
from p2pkv.adapters.exclusive.reporting import METRIC, METRIC_HELP
from p2pkv.adapters.hints import retention
from p2pkv.adapters.reasons import NotLoaded, NotSaved
from p2pkv.clock import SECOND_NS
from p2pkv.protocol.vllm_usage import to_report

RDMA_COUNTS = {
    "rdma_direct_bytes": "Bytes that workers moved by RDMA straight to or from their memory",
    "rdma_copied_bytes": "Bytes that workers moved by RDMA through a staging buffer",
    "rdma_fallbacks": "Times that a worker fell back from RDMA to TCP for a node",
}
COUNTS = {
    "lookups": "Lookups of a request's blocks in the store",
    "lookups_local": "Lookups that needed only the shared memory of the local nodes",
    "lookups_unavailable": "Lookups that got no complete response from the store",
    "lookup_seconds": "Time spent in lookups",
    "hit_blocks": "Leading blocks that the engine had or lookups found, once for each request",
    "missed_blocks": "Blocks that lookups did not find, counted once for each request",
    "unsearched_blocks": "Missed blocks for which no other host or disk was searched",
    "declined_blocks": "Blocks that were found but recomputed, because that is faster than loading",
    "loaded_blocks": "Blocks that were loaded, counted once for each worker",
    "loaded_bytes": "Bytes of the blocks that were loaded",
    "load_seconds": "Time spent loading blocks, including the queue",
    "load_failed_blocks": "Blocks that were found, but whose load has failed",
    "loaded_tokens": "Tokens of prompts that were loaded instead of computed",
    "avoided_seconds": "The estimated time that computing the loaded tokens would have taken",
    "overhead_seconds": "The summed time of lookups, recalls and loads, while the engine computes",
    "saved_blocks": "Blocks that were saved, counted once for each worker",
    "saved_bytes": "Bytes of the blocks that were saved",
    "save_seconds": "Time spent saving blocks",
    "save_failed_blocks": "Blocks that the store rejected, or that were dropped before saving",
    "late_saved_blocks": "Saved blocks that were written back for exclusive caching",
    "late_dropped_blocks": "Blocks that vLLM evicted before they could be written back",
    "recall_seconds": "Time that requests have waited for recalls from other engines",
    "nonfinite_blocks": "Blocks not saved because they or earlier blocks had NaNs or infinities",
    "entries_failed": "Directory entries that were rejected or dropped",
    "staged_bytes": "Bytes of loads and saves that went through a worker's buffers in host memory",
    **RDMA_COUNTS,
    "rdma_refused_buffers": "GPU buffers that no RDMA NIC could register, so GPUDirect is off",
    **retention.COUNTS,
}
"""The counters' names and descriptions."""
BY_REASON = {
    "unloaded_blocks": "Blocks that were found and not loaded",
    "unsaved_blocks": "Blocks that were computed and not saved",
}
"""Counters with a ``reason`` label. Their keys in a ``Tally`` are ``name:reason``."""
BY_STATE = {METRIC: METRIC_HELP}
"""Counters with a ``state`` label. Their keys in a ``Tally`` are ``name:state``."""
BY_OUTCOME = {recalls.METRIC: recalls.METRIC_HELP}
"""Counters with an ``outcome`` label. Their keys in a ``Tally`` are ``name:outcome``."""
ENCODER_COUNTS = {
    "encoder_hits": "Multimodal inputs that were not encoded, because the store had their output",
    "encoder_misses": "Multimodal inputs that the engine has encoded itself",
    "encoder_loaded_bytes": "Bytes of the encoders' outputs that were loaded",
    "encoder_nonfinite_outputs": "Outputs that were not saved, because of NaNs or infinities",
}
TIER_COUNTS = {
    "tier_nonfinite_blocks": ("Chunks that the tier did not save, because of NaNs or infinities")
}


class Tally:
    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._counts: dict[str, float] = {}
        self._unreported: dict[str, float] = {}
        self._followed: dict[str, int] = {}

    def follow_rdma(self, metrics: Mapping[str, int]) -> None:
        """Adds what the counters in a client's ``rdma_metrics`` have gained since the last call."""
        self.add(**self._gains(metrics, RDMA_COUNTS))

    def follow_refusals(self, buffers: int) -> None:
        """Adds the buffers that RDMA NICs have rejected since the last call."""
        self.add(**self._gains({"rdma_refused_buffers_total": buffers}, ["rdma_refused_buffers"]))

    def _gains(self, metrics: Mapping[str, int], names: Iterable[str]) -> dict[str, int]:
        gains = {}
        with self._lock:
            for name in names:
                gains[name] = max(0, metrics[f"{name}_total"] - self._followed.get(name, 0))
                self._followed[name] = self._followed.get(name, 0) + gains[name]
        return gains

    def add(self, **counts: float) -> None:
        """Increments counters, given by their names in COUNTS, ENCODER_COUNTS or TIER_COUNTS."""
        with self._lock:
            for name, count in counts.items():
                if count:
                    self._counts[name] = self._counts.get(name, 0) + count
                    self._unreported[name] = self._unreported.get(name, 0) + count

    def skip(self, reason: NotLoaded | NotSaved, blocks: int) -> None:
        name = "unloaded_blocks" if type(reason) is NotLoaded else "unsaved_blocks"
        self.add(**{f"{name}:{reason}": blocks})

    def count_state(self, state: State) -> None:
        self.add(**{f"{METRIC}:{state}": 1})

    def count_recall(self, outcome: recalls.Outcome, waited_ns: int) -> None:
        self.add(**{f"{recalls.METRIC}:{outcome}": 1}, recall_seconds=waited_ns / SECOND_NS)

    @property
    def is_empty(self) -> bool:
        return not self._counts

    def take(self) -> dict[str, float]:
        """Returns the counts that were added since the last call, without those that are 0."""
        with self._lock:
            counts, self._counts = self._counts, {}
        return counts

    def take_usage(self) -> dict[str, int]:
        """Returns the counts for the next usage report to a node. It is independent of ``take``."""
        with self._lock:
            counts, self._unreported = self._unreported, {}
        # vLLM's log lines begin with the process id in this form.
        return to_report(counts, f"{socket.gethostname()} pid={os.getpid()}")
