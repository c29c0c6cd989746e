"""Turns the counts of runs into rows, and judges them. Does no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from typing import Any

from lib import block_usage
from lib.cost.arms import FAIR, IDEAL, LAZY_OFFLOAD, P2PKV
from lib.cost.workloads import WORKLOADS, Run

Row = dict[str, Any]
"""The row of a run that has failed is empty."""
Outcome = Counter[str] | str
"""The counts of a run, or why it has failed."""

OPERATION_NS, OPERATION_CALLS, MESSAGE, COUNTER = "ns.", "calls.", "message.", "counter."
"""The counts whose names have such a prefix form one of a row's parts."""
STATE = "exclusive_caching_requests:"
"""The connector has a counter with this prefix for each state of its policy."""
REFERENCE_US = 3.0
"""A virtual core's speed drifts, so times are scaled to one on which vLLM hashes a block in this
time."""
EXCLUSIVE_SHARE_MIN = 0.9
WRONG, FAILED = 1, 2
"""These are exit codes."""
RATIOS = {
    "gil_over_lazy": ("gil_ms", LAZY_OFFLOAD),
    "computed_over_ideal": ("computed", IDEAL),
    "computed_over_fair": ("computed", FAIR),
    "gpu_s_over_fair": ("gpu_s", FAIR),
    "ttft_over_fair": ("ttft_mean_ms", FAIR),
}
"""Each of these fields divides a row's figure by that of an arm which has run before."""


def row_of(counts: Counter[str]) -> Row:
    reference_us = counts["hashing_ns"] / counts["hashed_blocks"] / 1e3
    ms = 1e6 * reference_us / REFERENCE_US

    def each(total: float, digits: int = 2) -> float:
        return round(total / counts["requests"], digits)

    def part(prefix: str, unit: float = 1) -> dict[str, float]:
        names = sorted(name for name in counts if name.startswith(prefix) and counts[name])
        return {name.removeprefix(prefix): each(counts[name] / unit) for name in names}

    events = "takes", "jobs", "tries", "probed", "calls", "keys"
    return {
        "exclusive": each(counts[f"{COUNTER}{STATE}exclusive"]),
        "wrong": counts["wrong"],
        "gpu_s": round(counts["gpu_s"], 1),
        "ttft_mean_ms": each(counts["ttft_s"] * 1e3, 1),
        "computed": each(counts["computed"], 1),
        "prompt": each(counts["prompt_tokens"], 1),
        "gil_ms": each((counts["step_ns"] + counts["threads_ns"]) / ms),
        **{f"{name}_ms": each(counts[f"{name}_ns"] / ms) for name in ("step", "cpu", "node")},
        "worst_step_ms": round(counts["worst_step_ns"] / ms),
        **{name: each(counts[name], 1) for name in events},
        "messages": round(sum(part(MESSAGE).values()), 1),
        "saved_mib": each(counts[f"{COUNTER}saved_bytes"] / 2**20),
        "loaded_mib": each(counts[f"{COUNTER}loaded_bytes"] / 2**20),
        "steps": counts["steps"],
        "preemptions": counts["preemptions"],
        "plans": counts["plans"],
        "reference_us": round(reference_us, 2),
        **block_usage.shares_of(counts),
        "parts": {
            "ms": part(OPERATION_NS, ms),
            "calls": part(OPERATION_CALLS),
            "messages": part(MESSAGE),
            "counters": part(COUNTER),
        },
    }


def why_invalid(run: Run, row: Row) -> str:
    """Returns why a row does not measure what its workload is for, or an empty string."""
    needs_exclusive = run.arm.kind == P2PKV and WORKLOADS[run.workload].is_exclusive
    if not needs_exclusive or row["exclusive"] >= EXCLUSIVE_SHARE_MIN:
        return ""
    counters = row["parts"]["counters"].items()
    states = [f"{n:.0%} {name.removeprefix(STATE)}" for name, n in counters if STATE in name]
    return (
        f"this workload needs exclusive caching, which was on for only {row['exclusive']:.0%} of "
        f"the requests (by state: {', '.join(states) or 'none was counted'})"
    )


def _means(rows: Sequence[Row]) -> Row:
    """A number that a row lacks counts as 0."""
    means = {}
    for name, first in {name: n for row in rows for name, n in row.items()}.items():
        if isinstance(first, dict):
            means[name] = _means([row[name] for row in rows])
        else:
            digits = 4 if name in block_usage.KINDS else 2
            means[name] = round(sum(row.get(name, 0) for row in rows) / len(rows), digits)
    return means


def mean_of(rows: Sequence[Row]) -> Row:
    """Wrong blocks are added up instead, so that none is lost by rounding."""
    if not all(rows):
        return {}
    return rows[0] if len(rows) == 1 else _means(rows) | {"wrong": sum(r["wrong"] for r in rows)}


class Results:
    """Collects the rows of the runs."""

    def __init__(self) -> None:
        self._rows: dict[str, dict[int, Row]] = {}
        """The rows by title and seed."""

    def add(self, run: Run, outcome: Outcome) -> tuple[Row, str]:
        """Returns what the run has measured, and why it counts as failed, if it does."""
        if isinstance(outcome, str):
            row, problem = {}, outcome
        else:
            row = row_of(outcome)
            problem = why_invalid(run, row)
        self._rows.setdefault(run.title, {})[run.seed] = {} if problem else row
        for name, (figure, arm) in RATIOS.items():
            other = self._rows.get(f"{run.workload} {arm}", {}).get(run.seed)
            if row and other and other[figure]:
                row[name] = round(row[figure] / other[figure], 3)
        return row, problem

    def means(self) -> dict[str, Row]:
        return {title: mean_of(list(rows.values())) for title, rows in self._rows.items()}


def text_of(title: str, row: Row, with_parts: bool) -> str:
    shown = (name for name in row if name != "parts" and (row[name] or name == "wrong"))
    fields = (f"{name}={row[name]}" for name in shown)
    lines = [" ".join([title, *fields])]
    for kind, part in row["parts"].items() if row and with_parts else ():
        lines.append(f"  {kind}: " + "; ".join(f"{name} {n}" for name, n in part.items() if n))
    return "\n".join(lines)


def exit_code(rows: Collection[Row]) -> int:
    if not all(rows):
        return FAILED
    return WRONG if any(row["wrong"] for row in rows) else 0
