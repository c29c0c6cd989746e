"""Turns counts into rows, and judges them by the targets."""

from __future__ import annotations

from collections import Counter
from typing import Any, NamedTuple

from lib.playback.scale import BLOCK_BYTES, Case

Row = dict[str, Any]


class Target(NamedTuple):
    found_share_min: float
    saved_share_max: float = float("inf")

    def met(self, row: Row) -> bool:
        return (
            row["found_share"] >= self.found_share_min
            and row["saved_share"] <= self.saved_share_max
            and not row["wrong"]
        )

    def __str__(self) -> str:
        saved = f", saved ≤ {self.saved_share_max}" if self.saved_share_max < float("inf") else ""
        return f"found ≥ {self.found_share_min}{saved}"


CASES = (
    Case(1, 450, 256, 0),
    Case(1, 450, 512, 0),
    Case(1, 950, 1024, 0),
    Case(1, 450, 2048, 0),
    Case(2, 950, 1024, 1),
)
TARGETS = {
    "agentic": {
        CASES[0]: Target(0.52),
        CASES[1]: Target(0.72),
        CASES[2]: Target(0.92),
        CASES[3]: Target(0.94, saved_share_max=1.2),
        CASES[4]: Target(0.865),
    },
    "conversation": {CASES[0]: Target(0.071), CASES[1]: Target(0.117), CASES[2]: Target(0.216)},
    "synthetic": {CASES[0]: Target(0.272), CASES[1]: Target(0.345), CASES[2]: Target(0.523)},
}
"""The targets hold for whole traces under the default conditions, by the first word of a trace's
name. Where sessions move, the target is what release 0.6 finds, less 0.015. Those of the last
two traces lie 0.02 below a simulated store that saves a block just before its engine evicts it."""
COLUMNS = (
    *Case._fields,
    "found_share",
    "saved_share",
    "running_share",
    "preemptions",
    "wrong",
    "seconds",
)
AFTER_DEATH = "found_after_death_share"


def row_of(case: Case, counts: Counter[str], stored_blocks: int, seconds: float) -> Row:
    def share(part: float, whole: float) -> float:
        return round(part / whole, 4) if whole else 0.0

    row = case._asdict() | {
        "found_share": share(counts["found"], counts["asked"]),
        "saved_share": share(
            counts["connector_saved_bytes"], counts["computed_blocks"] * BLOCK_BYTES
        ),
        "wrong": counts["wrong"],
        "running_share": share(counts["running_s"], counts["sampled_s"]),
        "filled_share": share(stored_blocks, case.hosts * case.store_blocks),
        "preemptions": counts["preemptions"],
        "steps": counts["steps"],
        "virtual_s": round(counts["virtual_s"]),
        "seconds": round(seconds, 1),
    }
    if counts["asked_after_death"]:
        row[AFTER_DEATH] = share(counts["found_after_death"], counts["asked_after_death"])
    ours = (name for name in sorted(counts) if name.startswith("connector_"))
    row["connector"] = {
        name.removeprefix("connector_"): counts[name] for name in ours if "seconds" not in name
    }
    return row


def verdict(row: Row, target: Target | None) -> Row:
    return {"wanted": str(target), "met": target.met(row)} if target else {}


def line_of(row: Row, columns: tuple[str, ...]) -> str:
    cells = [f"{row.get(name, '-'):>{len(name)}}" for name in columns]
    if "met" in row:
        cells.append(f"{row['wanted']}: {'met' if row['met'] else 'NOT met'}")
    return "  ".join(cells)
