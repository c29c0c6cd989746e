"""The workloads, which are derived from those of the round ``busy``. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple
from unittest import mock

from lib.contest.busy import turns
from lib.contest.busy import workloads as busy
from lib.cost import agents
from lib.cost.arms import IDEAL, Arm
from lib.playback.scale import BLOCK_BYTES, MODELS

CONTEXT_TOKENS = 65_536
"""The model's context has this length."""


class Workload(NamedTuple):
    setup: busy.Setup
    has_neighbour: bool = True
    """A second host has a node without an engine, which holds half of the directory entries."""
    is_exclusive: bool = True
    """The workload is meant to measure exclusive caching, so a run without it fails."""
    conversation_tokens_max: int = busy.MODEL_TOKENS_MAX
    agents_model: str = ""
    """If this is one of ``MODELS``, branching agents run on such a model, with small blocks."""
    user_share: float = agents.USER_MESSAGE_SHARE

    @property
    def token_bytes(self) -> int:
        """Returns the bytes of a token in the layers with full attention."""
        return BLOCK_BYTES // busy.BLOCK_TOKENS if self.agents_model else busy.TOKEN_BYTES

    @property
    def is_hybrid(self) -> bool:
        """Returns True if the model has windows or recurrent layers."""
        return self.agents_model not in ("", "full")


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
_BRANCHING = _SATURATED._replace(
    conversations=busy.Conversations(512, (600, 1800), (50, 300), (6, 16)),
    answer_tokens=(100, 500),
    clients_per_engine=8,
    settling_turns=100,
    measured_turns=300,
)


def _branching(model: str, store_caches: int) -> Workload:
    memory_bytes = store_caches * _BRANCHING.cache_tokens * BLOCK_BYTES // busy.BLOCK_TOKENS
    setup = _BRANCHING._replace(memory_bytes=memory_bytes)
    return Workload(setup, has_neighbour=False, is_exclusive=False, agents_model=model)


WORKLOADS = {
    "queued": Workload(busy.WORKLOADS["turns_queued"].setup, has_neighbour=False),
    "saturated": Workload(_SATURATED),
    "roomy": Workload(_ROOMY, is_exclusive=False),
    "agents": Workload(_AGENTS, conversation_tokens_max=40_000),
    **{f"branching_{model}": _branching(model, 1) for model in MODELS},
    "reasoning": _branching("full", 2)._replace(user_share=1),
    **{f"branching_{model}_ample": _branching(model, 16) for model in MODELS},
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
    checks_plans: bool = False

    @property
    def title(self) -> str:
        return f"{self.workload} {self.arm.name}"

    @property
    def setup(self) -> busy.Setup:
        setup = WORKLOADS[self.workload].setup
        return setup._replace(measured_turns=self.requests or setup.measured_turns)

    @property
    def store_blocks(self) -> int:
        return self.setup.memory_bytes // (busy.BLOCK_TOKENS * WORKLOADS[self.workload].token_bytes)

    @property
    def cache_tokens(self) -> int:
        """Returns the size of the engine's cache. The turns follow ``setup`` in all arms."""
        store_tokens = self.store_blocks * busy.BLOCK_TOKENS
        return self.setup.cache_tokens + (store_tokens if self.arm.kind == IDEAL else 0)

    def plan(self) -> agents.Plan:
        workload = WORKLOADS[self.workload]
        if workload.agents_model:
            return agents.plan_of(self.setup, self.seed, workload.user_share)
        with mock.patch.object(turns, "MODEL_TOKENS_MAX", workload.conversation_tokens_max):
            plan = turns.plan_of(self.setup, self.seed)
        system = bytes(turns.system_prompt(self.setup, self.seed))
        whole = list(_with_histories([*plan.opening, *plan.settling, *plan.measured], system))
        return agents.Plan(whole[: -len(plan.measured)], whole[-len(plan.measured) :])


def _with_histories(planned: Iterable[turns.Turn], system: bytes) -> Iterator[agents.Turn]:
    histories: dict[str, bytes] = {}
    for session, question, answer_tokens, _ in planned:
        prompt = histories.get(session, system) + bytes(question)
        histories[session] = prompt + bytes([agents.ANSWER_TOKEN] * answer_tokens)
        yield agents.Turn(session, prompt, answer_tokens)
