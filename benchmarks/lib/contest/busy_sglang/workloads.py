"""The model's sizes, the workloads, the order of the runs, and what p2pkv should reach.

Does no I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from ..busy.report import CPU_COSTS, NO_REGRESSION, SHOWN, Comparison, Layout
from ..busy.steps import SLEEP_FORMULA
from ..busy.workloads import TOKEN_BYTES, Run
from ..report import EARLIER
from . import NAME

VOCABULARY = 200
"""bfloat16 holds each of so many tokens exactly, as the marks of ``gpu`` need."""
MODEL_TOKENS_MAX = 16_384
GPU_TOKENS = 32_768
GPU_BYTES = GPU_TOKENS * TOKEN_BYTES

PREFIXES_PER_ENGINE, PREFIX_TOKENS, PROMPTS_PER_PREFIX = 25, 4000, 12
PREFIX_ANSWER_TOKENS = (2, 14)
"""With equal lengths, a batch would end all at once, and no prefill would interrupt a decode."""
QUESTION_TOKENS = 64

HICACHE, MOONCAKE = "hicache", "mooncake"
HICACHE_OPTIONS = {
    HICACHE: {},
    "hicache_lpm": {"schedule_policy": "lpm"},
    "hicache_write_back": {"hicache_write_policy": "write_back"},
}
"""The arms without a store, and the options of SGLang in which they differ."""
ARMS = (*HICACHE_OPTIONS, "p2pkv", MOONCAKE)
QUICK_ARMS = (HICACHE, "p2pkv")
PAIRS = 3


class Setup(NamedTuple):
    """All that a run depends on, apart from its arm and its seed."""

    turns: int = 0
    """A conversation has so many turns. With 0, the requests share prefixes instead."""
    engines: int = 1
    """Several engines get the requests by turns."""
    clients: int = 128
    """So many requests are under way at once."""
    pools: float = 4
    """Each engine brings host memory of so many times its GPU's pool."""
    idle_conversations: int = 0
    """So many more conversations than clients are open. Each turn goes to a random idle one."""
    system_tokens: int = 0
    first_tokens: int = 448
    answer_tokens: tuple[int, int] = (16, 48)
    gpu_slowdown: float = 1.0
    """The GPU is this many times slower."""

    @property
    def memory_bytes(self) -> int:
        return round(self.engines * self.pools * GPU_BYTES)


_TIGHT = Setup(
    turns=16,
    clients=3,
    pools=1.25,
    idle_conversations=17,
    system_tokens=256,
    first_tokens=1920,
    answer_tokens=(4, 12),
)
TURNS_VARIANTS = {"turns_tight": _TIGHT, "turns_large_store": _TIGHT._replace(pools=4)}
WORKLOADS = {
    "prefixes": Setup(),
    "turns": Setup(turns=5),
    "two_engines": Setup(engines=2, clients=200),
    "two_engines_turns": Setup(turns=5, engines=2, clients=200),
    **TURNS_VARIANTS,
}
QUICK_WORKLOADS = [name for name in WORKLOADS if name not in TURNS_VARIANTS]
_FINDS_AS_MUCH = Comparison("found_share", "less", "at least", -0.03)
COMPARISONS = {
    "prefixes": [_FINDS_AS_MUCH, Comparison("tokens_per_s", "over", "at least", 0.95)],
    "turns": [_FINDS_AS_MUCH, Comparison("tokens_per_s", "over", "at least", 0.91)],
    "two_engines": [
        Comparison("found_share", "itself", "at least", 0.85),
        Comparison("tokens_per_s", "over", "at least", 1.5),
    ],
    "two_engines_turns": [
        Comparison("found_share", "itself", "at least", 0.7),
        Comparison("tokens_per_s", "over", "above", 1.0),
    ],
    **{name: [Comparison("tokens_per_s", "over")] for name in TURNS_VARIANTS},
}
_OVER_OTHERS = [
    Comparison("tokens_per_s", "over", other_arm=arm) for arm in ARMS if arm not in QUICK_ARMS
]
LAYOUT = Layout(
    NAME,
    dict.fromkeys(WORKLOADS, HICACHE),
    {name: [*own, *_OVER_OTHERS, NO_REGRESSION, *CPU_COSTS] for name, own in COMPARISONS.items()},
    {"requests_per_s": "{:.1f}", **SHOWN, "wrong_pages": "{:.0f}"},
    SLEEP_FORMULA,
)


def runs(
    workloads: Sequence[str], arms: Collection[str], pairs: int, has_earlier: bool = False
) -> Iterator[Run]:
    """Yields the runs, in the opposite order in every other pair."""
    each = [(name, arm) for name in workloads for arm in [*arms, *[EARLIER] * has_earlier]]
    # With SGLang's default host pool, a tight host has no memory left for Mooncake.
    each = [(name, arm) for name, arm in each if (name, arm) != ("turns_tight", MOONCAKE)]
    for pair in range(pairs):
        for name, arm in reversed(each) if pair % 2 else each:
            yield Run(arm, WORKLOADS[name], pair, [name])
