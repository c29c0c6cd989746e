"""Writes docs/metrics.md from p2pkv/server/monitoring/catalog.py. With --check it only compares
them."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from p2pkv.adapters.blocks.tally import (
    BY_OUTCOME,
    BY_REASON,
    BY_STATE,
    COUNTS,
    ENCODER_COUNTS,
    TIER_COUNTS,
)
from p2pkv.adapters.reasons import MEANINGS, NotLoaded, NotSaved
from p2pkv.protocol import prompt_tokens
from p2pkv.protocol.vllm_usage import COMMON
from p2pkv.server.monitoring.catalog import PREFIX, TOPICS, MetricDescription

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
        "A node exports these metrics only if the cluster has tenants, whose\n"
        "[shares](tenants.md#shares) they show. The tenant `(cluster)` stands for the holders of\n"
        "the cluster's key. Sizes include all copies and unfinished writes. Hits and misses omit\n"
        "a trusted tenant's reads through shared memory. In `Client.stats()`, the names have the\n"
        "form `tenant/team-a/hits_total`.\n\n"
        "A request is rejected as `read_only` if such a key writes, as `foreign_key` if it names\n"
        "a key outside the tenant, and as `untrusted` if it needs shared memory or RDMA.\n"
        "`request`, `identity` and `port` mean that the peer acted as an administrator, a node or\n"
        "another client. After `connections`, raise `sessions_max`. A retired or removed key\n"
        "counts as `wrong_key` in `p2pkv_refusals_total`."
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

REASONS_NOTE = """\
`p2pkv_vllm_unloaded_blocks_total` and `sglang:p2pkv_unloaded_pages_total` count what was found and
not loaded. `p2pkv_vllm_unsaved_blocks_total` and `sglang:p2pkv_unsaved_pages_total` count what was
computed and not saved. Each rank counts the failures of its own transfers."""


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


def reasons_section() -> str:
    loads, saves = set(map(str, NotLoaded)), set(map(str, NotSaved))
    columns = {
        "reason": [f"`{reason}`" for reason in MEANINGS],
        "applies to": [
            "saves" if reason not in loads else "both" if reason in saves else "loads"
            for reason in MEANINGS
        ],
        "meaning": list(MEANINGS.values()),
    }
    return section("Why a block was not loaded or saved", REASONS_NOTE, columns)


def misses_section() -> str:
    reasons = prompt_tokens.MEANINGS
    columns = {
        "reason": [f"`{reason}`" for reason in reasons],
        "meaning": list(reasons.values()),
        "cure": [prompt_tokens.CURES.get(reason, "") for reason in reasons],
    }
    note = "`p2pkv_engine_computed_tokens_total` and `p2pkv explain` give these reasons."
    return section("Why tokens were computed", note, columns)


def page() -> str:
    parts = [node_section(title, rows) for title, rows in TOPICS.items()]
    reasons = "by [`reason`](#why-a-block-was-not-loaded-or-saved)"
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
    return "\n".join(
        [
            INTRODUCTION,
            *parts,
            section("In vLLM", VLLM_NOTE, vllm),
            reasons_section(),
            misses_section(),
        ]
    )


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
