"""Writes docs/metrics.md from p2pkv/monitoring/catalog.py. With --check it only compares them."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from p2pkv.adapters.vllm.tally import (
    BY_OUTCOME,
    BY_REASON,
    BY_STATE,
    COUNTS,
    ENCODER_COUNTS,
    TIER_COUNTS,
)
from p2pkv.monitoring.catalog import PREFIX, TOPICS, MetricDescription
from p2pkv.protocol.vllm_usage import COMMON

PAGE = Path(__file__).parent.parent / "docs" / "metrics.md"

INTRODUCTION = """\
# Metrics

This page lists all node and vLLM connector metrics. [Monitoring](monitoring.md) shows how to
scrape them. `scripts/gen_metrics.py` generates this page.

A metric describes only the node that exports it, unless its row says otherwise, and counters start
at 0 when the node starts. Nodes also export Prometheus' usual `process_*` metrics.

`Client.stats()` returns most of these numbers too, without the prefix `p2pkv_`. There, a name ends
in `_s` instead of `_seconds`, and a label's value is part of the name. For example,
`p2pkv_objects_removed_total{reason="evicted"}` is `objects_evicted_total`.
"""

NOTES = {
    "The shared-memory index": (
        "Local clients look up keys in this index without contacting the node. A node\n"
        "exports these metrics unless `published_index` is off."
    ),
    "Replication": "Most of these metrics stay at 0 with one copy, which is the default.",
    "The disk tier": "A node exports these metrics only if it has a [disk tier](disk.md).",
    "Tenants": (
        "A node exports these metrics only if the cluster has tenants, whose [shares](shares.md)\n"
        "they show. The tenant `(cluster)` stands for the holders of the cluster's key. In\n"
        "`Client.stats()`, the names have the form `tenant/team-a/hits_total`."
    ),
}

VLLM_NOTE = """\
The counters of p2pkv's [adapters for vLLM](vllm.md) are exported in two places. Both count the same
events, so do not add them up.

- **The nodes** export them with [either of vLLM's frontends](monitoring.md#vllms-rust-frontend).
    Each engine process reports to one node, preferably a local one, so sum over the nodes.
    `p2pkv_vllm_*` has the labels `model` and `tenant`, which is `(cluster)` for the cluster's key.
    A node keeps up to 64 such pairs. `p2pkv_engine_*` includes the other adapters.
- **vLLM's Python frontend** exports them for each engine at its own `/metrics`, with the labels
    `model_name` and `engine`."""


def node_section(title: str, metrics: Sequence[MetricDescription]) -> str:
    columns = {
        "metric": [f"`{PREFIX}{m.name}`" for m in metrics],
        "type": [m.type for m in metrics],
        "labels": [", ".join(f"`{label}`" for label in m.labels) for m in metrics],
        "meaning": [m.help for m in metrics],
    }
    if not any(columns["labels"]):
        del columns["labels"]
    return section(title, NOTES.get(title, ""), columns)


def section(title: str, note: str, columns: dict[str, list[str]]) -> str:
    rows = "".join(f"| {' | '.join(row)} |\n" for row in zip(*columns.values(), strict=True))
    table = f"| {' | '.join(columns)} |\n{'|---' * len(columns)}|\n{rows}"
    return "\n\n".join(filter(None, [f"## {title}", note, table]))


def page() -> str:
    parts = [node_section(title, rows) for title, rows in TOPICS.items()]
    reasons = "by [`reason`](engines.md#why-a-block-was-not-loaded-or-saved)"
    by_reason = {name: f"{text}, {reasons}" for name, text in BY_REASON.items()}
    states = "by [`state`](exclusive-caching.md#check-whether-it-is-on)"
    by_state = {name: f"{text}, {states}" for name, text in BY_STATE.items()}
    outcomes = "by [`outcome`](exclusive-caching.md#conversations-that-move)"
    by_state |= {name: f"{text}, {outcomes}" for name, text in BY_OUTCOME.items()}
    counts = COUNTS | by_reason | by_state | ENCODER_COUNTS | TIER_COUNTS
    vllm = {
        "on a node": [f"`{PREFIX}{COMMON.get(name, f'vllm_{name}_total')}`" for name in counts],
        "in the Python frontend": [f"`vllm:p2pkv_{name}_total`" for name in counts],
        "meaning": [f"{text}." for text in counts.values()],
    }
    return "\n".join([INTRODUCTION, *parts, section("In vLLM", VLLM_NOTE, vllm)])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="write nothing, and fail if outdated")
    if parser.parse_args().check:
        if PAGE.read_text() != page():
            sys.exit(f"{PAGE} is not up to date: run scripts/gen_metrics.py")
        return
    PAGE.write_text(page())


if __name__ == "__main__":
    main()
