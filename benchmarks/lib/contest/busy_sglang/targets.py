"""What p2pkv should reach in each workload, and what the report shows. Does no I/O."""

from __future__ import annotations

from ..busy.report import CPU_COSTS, NO_REGRESSION, SHOWN, Comparison, Layout
from ..busy.steps import SLEEP_FORMULA
from . import NAME
from .workloads import (
    ARMS,
    HICACHE,
    IDEAL,
    MOONCAKE,
    OUR_ARMS,
    QUICK_ARMS,
    TURNS_VARIANTS,
    WORKLOADS,
    WRITE_BACK,
    Setup,
)

_FINDS_AS_MUCH = Comparison("found_share", "less", "at least", -0.03)
_WITH_FIXED_CONVERSATIONS = {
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
_NO_ERRORS = [
    Comparison(name, "itself", "at most", 0, in_every_pair=True)
    for name in ("wrong_pages", "failed")
]
_WITH_A_FAULT = [
    Comparison("stall_s", "itself", "at most", 0.1, in_every_pair=True),
    Comparison("ttft_max_s", "itself"),
]
_STICKY = [Comparison("found_share", "less", "at least", -0.02, other_arm=IDEAL)]
_ROUND_ROBIN = [
    Comparison("found_share", "less", "at least", -0.03, other_arm=IDEAL),
    Comparison("prefill_tokens", "over", "at most", 0.3, other_arm=MOONCAKE),
    Comparison("tokens_per_s", "over", "at least", 2.0, other_arm=MOONCAKE),
]
_ONE_ENGINE = [
    Comparison("tokens_per_s", "over", "at least", 0.98),
    Comparison("found_share", "less"),
]
_CPU_TIMES = [
    Comparison("scheduler_cpu_ms", "over", "at most", 1.3),
    Comparison("process_cpu_ms", "over"),
]


def _own_comparisons(name: str, setup: Setup) -> list[Comparison]:
    if not setup.is_lasting:
        return [*_WITH_FIXED_CONVERSATIONS[name], *_OVER_OTHERS]
    if setup.fault:
        return _WITH_A_FAULT
    if setup.engines == 1:
        return [*_ONE_ENGINE, *_CPU_TIMES]
    return [*(_STICKY if setup.is_sticky else _ROUND_ROBIN), *_CPU_TIMES]


LAYOUT = Layout(
    NAME,
    {name: WRITE_BACK if setup.is_lasting else HICACHE for name, setup in WORKLOADS.items()},
    {
        name: [*_own_comparisons(name, setup), *_NO_ERRORS, NO_REGRESSION, *CPU_COSTS]
        for name, setup in WORKLOADS.items()
    },
    {
        "requests_per_s": "{:.1f}",
        **SHOWN,
        "wrong_pages": "{:.0f}",
        "prefill_tokens": "{:,.0f}",
        "ttft_max_s": "{:.3f}",
        "scheduler_cpu_ms": "{:.1f}",
        "process_cpu_ms": "{:.1f}",
    },
    SLEEP_FORMULA,
    OUR_ARMS,
)
