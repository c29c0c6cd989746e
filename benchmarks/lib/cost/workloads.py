"""The workloads, which are derived from those of the round ``busy``. Does no I/O."""

from __future__ import annotations

from typing import NamedTuple
from unittest import mock

from lib.contest.busy import turns
from lib.contest.busy import workloads as busy
from lib.cost.arms import IDEAL, Arm

CONTEXT_TOKENS = 65_536
"""The model's context has this length."""


class Workload(NamedTuple):
    setup: busy.Setup
    has_neighbour: bool = True
    """A second host has a node without an engine, which holds half of the directory entries."""
    is_exclusive: bool = True
    """The workload is meant to measure exclusive caching, so a run without it fails."""
    conversation_tokens_max: int = busy.MODEL_TOKENS_MAX


_BOTH = busy.WORKLOADS["turns_saturated"].setup
_SATURATED = _BOTH._replace(engines=1, memory_bytes=_BOTH.memory_bytes // 2, measured_turns=400)
_ROOMY = _SATURATED._replace(memory_bytes=4 * _SATURATED.memory_bytes, clients_per_engine=5)
_AGENTS = _SATURATED._replace(
    cache_tokens=2 * _SATURATED.cache_tokens,
    memory_bytes=2 * _SATURATED.memory_bytes,
    conversations=busy.Conversations(4096, (16_000, 28_000), (400, 1200), (8, 16)),
    clients_per_engine=3,
    settling_turns=60,
    measured_turns=80,
)
WORKLOADS = {
    "queued": Workload(busy.WORKLOADS["turns_queued"].setup, has_neighbour=False),
    "saturated": Workload(_SATURATED),
    "roomy": Workload(_ROOMY, is_exclusive=False),
    "agents": Workload(_AGENTS, conversation_tokens_max=40_000),
}


class Run(NamedTuple):
    workload: str
    arm: Arm
    seed: int = 0
    requests: int | None = None
    """This many requests are measured, instead of the workload's number."""
    times_operations: bool = False
    counts_calls: bool = False
    counts_usage: bool = False

    @property
    def title(self) -> str:
        return f"{self.workload} {self.arm.name}"

    @property
    def setup(self) -> busy.Setup:
        setup = WORKLOADS[self.workload].setup
        return setup._replace(measured_turns=self.requests or setup.measured_turns)

    @property
    def cache_tokens(self) -> int:
        """Returns the size of the engine's cache. The turns follow ``setup`` in all arms."""
        store_tokens = self.setup.memory_bytes // busy.TOKEN_BYTES
        return self.setup.cache_tokens + (store_tokens if self.arm.kind == IDEAL else 0)

    def plan(self) -> turns.Plan:
        tokens_max = WORKLOADS[self.workload].conversation_tokens_max
        with mock.patch.object(turns, "MODEL_TOKENS_MAX", tokens_max):
            return turns.plan_of(self.setup, self.seed)
