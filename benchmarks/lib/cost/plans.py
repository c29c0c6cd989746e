"""Keeps a checksum of the connector's decisions, by which a refactoring shows that it changes none.

Block ids, job numbers and keys are left out, since they depend on how long the engine took to
start.
"""

from __future__ import annotations

from collections import Counter
from typing import Any
from zlib import crc32

from p2pkv.adapters.placement.toucher import Toucher
from p2pkv.adapters.vllm.connector import P2PKVConnector


def _shape_of(transfer: Any) -> object:
    runs, ageing = [(run.group, len(run.blocks)) for run in transfer.runs], transfer.ageing
    how = ageing and (ageing.how, bool(ageing.before), len(ageing.companions), len(ageing.unsaved))
    return runs, transfer.length, transfer.is_urgent, transfer.begins_early, how


def checksum_plans(counts: Counter[str]) -> None:
    """Makes ``counts["plans"]`` cover each later step plan and recency update."""
    build, send = P2PKVConnector.build_connector_meta, Toucher.send

    def add(*decisions: object) -> None:
        counts["plans"] = crc32(repr(decisions).encode(), counts["plans"])

    def build_and_add(connector: Any, step: Any) -> Any:
        plan = (metadata := build(connector, step)).step
        loads, saves = (list(map(_shape_of, each)) for each in (plan.loads, plan.saves))
        add(step.total_num_scheduled_tokens, loads, saves, len(plan.cancelled))
        return metadata

    def add_and_send(toucher: Any, prompts: Any, *arguments: Any, **keywords: Any) -> Any:
        add([[(span.how, span.block_count) for span in prompt] for prompt in prompts])
        return send(toucher, prompts, *arguments, **keywords)

    P2PKVConnector.build_connector_meta, Toucher.send = build_and_add, add_and_send
