"""Keeps a checksum of the connector's decisions, by which a refactoring shows that it changes none.

Block ids, job numbers and keys are left out, since they depend on how long the engine took to
start.
Evictions and placement by host depend on real clocks. So the node must be ample, blocks are placed
by hash, and the caching mode follows a fixed schedule.
"""

from __future__ import annotations

from collections import Counter
from typing import Any
from zlib import crc32

from p2pkv.adapters.blocks.request_blocks import RequestBlocks
from p2pkv.adapters.exclusive.policy import Policy, State
from p2pkv.adapters.vllm.connector import P2PKVConnector

MODES, MODE_REQUESTS = (State.EXCLUSIVE, State.EXCLUSIVE, State.NO_MISSES), 40


def _shape_of(transfer: Any) -> object:
    runs, recency = [(run.group, len(run.blocks)) for run in transfer.runs], transfer.recency
    how = recency and (
        recency.how,
        bool(recency.before),
        len(recency.companions),
        len(recency.unsaved),
    )
    return runs, transfer.length, transfer.is_urgent, transfer.begins_early, how


def checksum_plans(counts: Counter[str]) -> dict[str, Any]:
    """Makes ``counts["plans"]`` cover each later step plan and recency update. Returns the options
    that the connector needs."""
    build, to_touch = P2PKVConnector.build_connector_meta, RequestBlocks.to_touch

    def add(*decisions: object) -> None:
        counts["plans"] = crc32(repr(decisions).encode(), counts["plans"])

    def build_and_add(connector: Any, step: Any) -> Any:
        plan = (metadata := build(connector, step)).step
        loads, saves = (list(map(_shape_of, each)) for each in (plan.loads, plan.saves))
        add(step.total_num_scheduled_tokens, loads, saves, len(plan.cancelled))
        return metadata

    def add_and_touch(blocks: Any, hashes: Any, *arguments: Any) -> Any:
        add(len(hashes), *arguments)
        return to_touch(blocks, hashes, *arguments)

    def add_admission(policy: Any, names: Any, hit: Any, in_use: int, now_ns: int) -> None:
        add(len(names), hit, in_use)
        admitted(policy, names, hit, in_use, now_ns)

    P2PKVConnector.build_connector_meta, RequestBlocks.to_touch = build_and_add, add_and_touch
    admitted, Policy.admitted = Policy.admitted, add_admission
    Policy.state = property(lambda _: MODES[counts["requests"] // MODE_REQUESTS % len(MODES)])
    Policy.trusts_write_backs = True
    P2PKVConnector._why_inclusive = lambda *_: ""
    return {"placement": "hash"}
