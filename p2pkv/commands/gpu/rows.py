"""Merges the results of all GPUs into rows, and marks the rows that miss their targets.

The rows form the report of ``p2pkv doctor --gpu``. A row has the name of its ``check``, the
``bytes`` of one transfer, and measurements. Rates are in GB/s per GPU. A transfer's ratio is its
rate over that of a single DMA copy from or to pinned memory, also measured on all GPUs
concurrently.

Does no I/O.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any, NamedTuple

from p2pkv.server.monitoring.formatting import size

GpuRow = dict[str, Any]

JUDGED_BYTES_MIN = 200 << 20
"""Smaller transfers are latency-bound, so the minimum bandwidth ratios do not apply to them."""
_MORE_IS_WORSE = ("_ms", "_share", "_minutes", "copied")
_NOT_SHOWN = ("check", "bytes", "right", "slow", "each", "log", "metrics", "skipped")


class GpuGoal(NamedTuple):
    checks: str
    figures: str
    """``checks`` and ``figures`` are glob patterns for check names and metric names."""
    limit: float


GOALS = (
    GpuGoal("copy, registered shared", "*_ratio", 0.9),
    GpuGoal("launches beside registering", "longest_ms", 5.0),
    GpuGoal("launches beside registering", "held_share", 0.33),
    GpuGoal("round trip, direct", "*_ratio", 0.8),
    GpuGoal("round trip, staged", "*_ratio", 0.1),
    GpuGoal("KV cache, rdma", "*_ratio", 0.7),
)
"""The performance targets, for a GPU on PCIe 5."""


def joined(found: Sequence[tuple[int, GpuRow]]) -> list[GpuRow]:
    """Merges (GPU number, row) pairs into one row per check and transfer size.

    A merged row has each metric's worst value over all GPUs. Its ``slow`` lists the missed targets,
    and its ``each`` lists the per-GPU results.
    """
    alike: dict[tuple[str, int], list[GpuRow]] = {}
    for gpu, row in found:
        metrics = {name: value for name, value in row.items() if name not in ("check", "bytes")}
        alike.setdefault((row["check"], row["bytes"]), []).append({"gpu": gpu, **metrics})
    rows = []
    for (check, count), each in alike.items():
        each.sort(key=lambda own: own["gpu"])
        row = {"check": check, "bytes": count}
        for name in dict.fromkeys(name for own in each for name in own if name != "gpu"):
            row[name] = _worst(name, [own[name] for own in each if name in own])
        rows.append(row | {"slow": missed_goals(row), "each": each})
    return rows


def _worst(name: str, values: list[Any]) -> Any:
    first = values[0]
    if isinstance(first, bool):
        return all(values)
    if isinstance(first, int | float):
        return max(values) if name.endswith(_MORE_IS_WORSE) else min(values)
    if isinstance(first, str):
        return "; ".join(dict.fromkeys(values))
    return first


def missed_goals(row: Mapping[str, Any]) -> list[str]:
    missed = []
    if row.get("refused", "no") != "no":
        missed.append("CUDA refuses to register shared memory, so values are staged")
    for goal in GOALS:
        if not fnmatchcase(row["check"], goal.checks):
            continue
        for name, value in row.items():
            if not fnmatchcase(name, goal.figures):
                continue
            if name.endswith(_MORE_IS_WORSE):
                if value > goal.limit:
                    missed.append(f"{name} should be at most {goal.limit:g}")
            elif value < goal.limit and not 0 < row["bytes"] < JUDGED_BYTES_MIN:
                missed.append(f"{name} should be at least {goal.limit:g}")
    return missed


def failure(check: str, error: str, log: Sequence[str] = ()) -> GpuRow:
    return {"check": check, "bytes": 0, "right": False, "error": error, "log": list(log)}


def state_of(row: Mapping[str, Any]) -> str:
    if not row.get("right", True):
        return "FAILED"
    if row.get("slow"):
        return "SLOW"
    return "skipped" if row.get("skipped") else "ok"


def in_words(row: Mapping[str, Any]) -> str:
    """Formats a result row as one line of the printed table."""
    words = [f"{name} {_shown(value)}" for name, value in row.items() if name not in _NOT_SHOWN]
    if wrong := [str(own["gpu"]) for own in row.get("each", ()) if not own.get("right", True)]:
        words.append(f"(on GPU {', '.join(wrong)})")
    words += [f"({missed})" for missed in row.get("slow", ())]
    if "skipped" in row:
        words.append(row["skipped"])
    count = size(row["bytes"]) if row["bytes"] else ""
    return f"{state_of(row):<8}{row['check']:<41}{count:>10}  {'  '.join(words)}".rstrip()


def _shown(value: Any) -> str:
    if isinstance(value, bool):
        return "yes" if value else "NO"
    return f"{value:.2f}" if isinstance(value, float) else str(value)
