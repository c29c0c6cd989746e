"""Turns counts into rows, and checks them against the targets."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

from lib import block_usage
from lib.playback.scale import (
    BLOCK_BYTES,
    INCLUSIVE,
    LAZY_OFFLOAD,
    NEXT_HOST,
    SHORT_IN_FLIGHT,
    Case,
    Conditions,
)

Row = dict[str, Any]


CASES = (
    Case(1, 450, 256, 0),
    Case(1, 450, 512, 0),
    Case(1, 950, 1024, 0),
    Case(1, 450, 2048, 0),
    Case(2, 950, 1024, 1),
)
DISK_CASES = Case(1, 450, 512, 0, 4), Case(1, 450, 512, 0, 30)
MOVING_CASES = Case(2, 450, 1024, 0.07), Case(2, 450, 1024, 0.15)
ROUND_ROBIN_CASE, ROUND_ROBIN_FOUND_MIN = Case(2, 450, 512, NEXT_HOST), 0.84
"""This target is for the agentic trace."""
SHORT_OUTPUTS = Conditions(in_flight=SHORT_IN_FLIGHT, short_outputs=True)
FOUND_MIN = {
    "agentic": (0.57, 0.74, 0.92, 0.94, 0.881),
    "conversation": (0.071, 0.12, 0.22),
    "synthetic": (0.28, 0.37, 0.55),
}
"""The targets for CASES with short outputs, by the first word of a trace's name. None is more
than 0.02 below the result of release 0.7."""
MISSES_MAX = (
    (CASES[0], Conditions(), 0.7),
    (CASES[1], Conditions(), 0.7),
    (CASES[1], Conditions(is_crowded=True), 0.7),
    (CASES[1], Conditions(model="window"), 0.85),
)
"""The targets on the agentic trace, as fractions of the misses of lazy offloading."""
AMPLE_SAVED_MAX = 1.2
BELOW_INCLUSIVE_MAX = 0.01
COLUMNS = (
    *Case._fields,
    "link_gb_per_s",
    "model",
    "arm",
    "found_share",
    "saved_share",
    "running_share",
    "preemptions",
    "wrong",
    "seconds",
)
WIDTHS = {"model": 9, "arm": 12}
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
    row |= block_usage.shares_of(counts)
    ours = (name for name in sorted(counts) if name.startswith("connector_"))
    row["connector"] = {
        name.removeprefix("connector_"): counts[name] for name in ours if "seconds" not in name
    }
    return row


def _found_minimums(
    trace: str, case: Case, conditions: Conditions, others: Mapping[str, Row]
) -> Iterator[float]:
    if conditions == SHORT_OUTPUTS:
        targets = zip(CASES, FOUND_MIN.get(trace, ()), strict=False)
        yield from (found for each, found in targets if each == case)
    if (trace, case, conditions) == ("agentic", ROUND_ROBIN_CASE, Conditions()):
        yield ROUND_ROBIN_FOUND_MIN
    if INCLUSIVE in others:
        yield others[INCLUSIVE]["found_share"] - BELOW_INCLUSIVE_MAX
    if LAZY_OFFLOAD in others and trace == "agentic":
        misses = 1 - others[LAZY_OFFLOAD]["found_share"]
        yield from (1 - part * misses for *key, part in MISSES_MAX if key == [case, conditions])


def verdict(row: Row, trace: str, conditions: Conditions, others: Mapping[str, Row]) -> Row:
    """Judges p2pkv's row for a whole trace. ``others`` has the same case's rows by arm."""
    case, checks = Case(*(row[field] for field in Case._fields)), {}
    if found := round(max(_found_minimums(trace, case, conditions, others), default=0), 4):
        checks[f"found ≥ {found}"] = row["found_share"] >= found
    if (trace, case, conditions.model) == ("agentic", CASES[3], "full"):
        checks[f"saved ≤ {AMPLE_SAVED_MAX}"] = row["saved_share"] <= AMPLE_SAVED_MAX
    met = all(checks.values()) and not row["wrong"]
    return {"wanted": ", ".join(checks), "met": met} if checks else {}


def line_of(row: Row, columns: tuple[str, ...]) -> str:
    cells = [f"{row.get(name, '-'):>{WIDTHS.get(name, len(name))}}" for name in columns]
    if "met" in row:
        cells.append(f"{row['wanted']}: {'met' if row['met'] else 'NOT met'}")
    return "  ".join(cells)
