"""Names the counters of vLLM's adapters in a usage report. Does no I/O.

Nodes export these counters because vLLM's Rust frontend does not. They are further names in
``wire.Usage.counts``. ``adapters/blocks/tally.py`` describes them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

REPORT_NAMES_MAX = 64
"""Nodes reject a usage report with more names."""
NONFINITE_IN = "vllm_nonfinite_in:"
"""A name with this prefix continues with the process that has computed NaNs or infinities."""

_NONFINITE = "nonfinite_blocks", "encoder_nonfinite_outputs", "tier_nonfinite_blocks"
# fmt: off
_UNLABELLED = (
    "lookups", "lookups_local", "lookups_unavailable", "lookup_seconds",
    "hit_blocks", "missed_blocks", "unsearched_blocks", "declined_blocks",
    "loaded_blocks", "load_seconds", "load_failed_blocks",
    "saved_blocks", "saved_bytes", "save_seconds", "save_failed_blocks",
    "late_saved_blocks", "late_dropped_blocks", "recall_seconds", "entries_failed", "staged_bytes",
    "rdma_direct_bytes", "rdma_copied_bytes", "rdma_fallbacks", "rdma_refused_buffers",
    "hints", "hints_ignored", "retained_bytes", "released_bytes", "retain_refused_values",
    "encoder_hits", "encoder_misses", "encoder_loaded_bytes", *_NONFINITE,
)
_LABELLED = {
    ("unloaded_blocks", "reason"): (
        "too_short", "too_long", "slower", "queue_full", "late", "gone", "wrong_size",
        "node_failed", "error",
    ),
    ("unsaved_blocks", "reason"): (
        "not_wanted", "not_shareable", "nonfinite", "own_node_away", "too_slow", "queue_full",
        "after_gap", "refused", "node_failed", "error",
    ),
    ("exclusive_caching_requests", "state"): (
        "exclusive", "no_misses", "no_gain", "backoff", "large_store", "no_node", "disabled",
    ),
    ("recalls", "outcome"): ("written", "not_held", "refused", "unreachable", "timed_out"),
}
# fmt: on
COMMON = {
    "loaded_bytes": "engine_loaded_bytes_total",
    "loaded_tokens": 'engine_tokens_total{outcome="loaded"}',
    "avoided_seconds": "engine_avoided_seconds_total",
    "overhead_seconds": "engine_overhead_seconds_total",
}
"""The counters that ``wire.USAGE`` already covers, with the node's metric for each."""


class VllmSeries(NamedTuple):
    counter: str
    labels: Mapping[str, str]

    @property
    def metric(self) -> str:
        return f"vllm_{self.counter}_total"

    @property
    def scale(self) -> int:
        """Reports hold only integers, so they give times in microseconds."""
        return 1_000_000 if self.counter.endswith("_seconds") else 1


SERIES = {f"vllm_{counter}": VllmSeries(counter, {}) for counter in _UNLABELLED} | {
    f"vllm_{counter}:{value}": VllmSeries(counter, {label: value})
    for (counter, label), values in _LABELLED.items()
    for value in values
}
"""The series that nodes accept, by their names in a report."""


def to_report(counts: Mapping[str, float], process: str) -> dict[str, int]:
    """Converts the counts of a process's ``Tally`` to those of a usage report."""
    report = {
        name: round(count * SERIES[name].scale)
        for key, count in counts.items()
        if (name := f"vllm_{key}") in SERIES
    }
    if any(map(counts.get, _NONFINITE)):
        report[NONFINITE_IN + process] = 1
    return report
