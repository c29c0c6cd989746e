"""Exports p2pkv's metrics through vLLM's hooks, to its log and its /metrics endpoint."""

from __future__ import annotations

from collections import Counter
from typing import Any

import prometheus_client
from vllm.distributed.kv_transfer.kv_connector.v1.metrics import (
    KVConnectorPromMetrics,
    KVConnectorStats,
)

from p2pkv.adapters.blocks.tally import BY_OUTCOME, BY_REASON, BY_STATE, COUNTS, ENCODER_COUNTS

LABELS = dict.fromkeys(BY_REASON, ("reason",)) | dict.fromkeys(BY_STATE, ("state",))
LABELS |= dict.fromkeys(BY_OUTCOME, ("outcome",))


class Stats(KVConnectorStats):
    """Counter increments by name (see ``tally.COUNTS``), summed over workers and scheduler."""

    def reset(self) -> None:
        self.data: dict[str, float] = {}

    def aggregate(self, other: KVConnectorStats) -> KVConnectorStats:
        self.data = dict(Counter(self.data) + Counter(other.data))
        return self

    def reduce(self) -> dict[str, int | float]:
        """Returns the counts and rates for vLLM's log line."""
        counts: dict[str, int | float] = {name: round(self.data[name], 4) for name in self.data}
        for what, size in (("load", "loaded_bytes"), ("save", "saved_bytes")):
            seconds = self.data.get(f"{what}_seconds", 0)
            if seconds:
                counts[f"{what}_gb_per_s"] = round(self.data.get(size, 0) / seconds / 1e9, 3)
        return counts

    def is_empty(self) -> bool:
        return not self.data


class PromMetrics(KVConnectorPromMetrics):
    """A counter ``vllm:p2pkv_<name>`` for each of COUNTS, BY_REASON, BY_STATE and BY_OUTCOME."""

    _counts = COUNTS | BY_REASON | BY_STATE | BY_OUTCOME

    def __init__(
        self,
        vllm_config: Any,
        metric_types: dict[Any, Any],
        labelnames: list[str],
        per_engine_labelvalues: dict[int, list[object]],
    ) -> None:
        super().__init__(vllm_config, metric_types, labelnames, per_engine_labelvalues)
        counter = metric_types[prometheus_client.Counter]
        self._counters = {
            name: counter(
                name=f"vllm:p2pkv_{name}",
                documentation=f"p2pkv: {text}.",
                labelnames=[*labelnames, *LABELS.get(name, ())],
            )
            for name, text in self._counts.items()
        }

    def observe(self, transfer_stats_data: dict[str, Any], engine_idx: int = 0) -> None:
        labels = self.per_engine_labelvalues[engine_idx]
        for key, count in transfer_stats_data.items():
            name, *reason = key.split(":")
            if name in self._counters:
                self._counters[name].labels(*labels, *reason).inc(count)


class EncoderPromMetrics(PromMetrics):
    """The encoder connector's counters. vLLM uses the same interface as for a KV connector."""

    _counts = ENCODER_COUNTS
