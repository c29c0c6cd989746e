"""Compares p2pkv with the better of its rivals, pair by pair. Does no I/O."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from ..busy.report import BOUNDS, markdown, spread
from ..report import Row
from .engines import ARMS, OURS
from .workloads import LONE_TOKENS


class Line(NamedTuple):
    """A figure of a workload. If other arms have it too, the bound is for p2pkv's ratio."""

    workload: str
    figure: str
    form: str
    bound: str = ""
    limit: float = 0.0


def _busy(workload: str, speedup: float, *itl_bound: str | float) -> list[Line]:
    return [
        Line(workload, "tokens_per_s", "{:,.0f}", "at least", speedup),
        Line(workload, "hit_percent", "{:.0f}"),
        Line(workload, "ttft_median_ms", "{:.0f}"),
        Line(workload, "itl_median_ms", "{:.1f}"),
        Line(workload, "itl_p99_ms", "{:.0f}", *itl_bound),
        Line(workload, "cpu_ms_per_request", "{:.1f}"),
    ]


_HITS = [*(f"lone_{tokens}" for tokens in LONE_TOKENS), "burst"]
_SHARES_OF_DMA = {"load": 0.9, "save": 0.9, "load_beside_prefill": 0.8}
_SHARES_OF_DMA |= {"put_tensor": 0.8, "get_tensor": 0.8}
_SHARES_OF_DMA |= {"batch_put_tensor": 0.5, "batch_get_tensor": 0.5}
LINES = (
    *_busy("turns_saturated", 2),
    *_busy("turns_queued", 1.3),
    *_busy("nothing_to_reuse", 0.98, "at most", 1.1),
    *(Line("hits", f"{name}_ms", "{:.1f}", "at most", 1) for name in _HITS),
    *(Line("hits", f"{name}_hit_percent", "{:.0f}") for name in _HITS),
    *(Line("misses", f"{name}_ms", "{:.0f}") for name in _HITS),
    Line("start", "direct_after_s", "{:.1f}", "at most", 15),
    *(Line("copies", f"dma_{way}_gb_per_s", "{:.1f}") for way in ("up", "down")),
    *(Line("copies", name, "{:.2f}", "at least", low) for name, low in _SHARES_OF_DMA.items()),
)


def comparisons(rows: Sequence[Row]) -> Iterator[Row]:
    """Yields each line that p2pkv has run, with the values of all arms."""
    for workload, figure, form, bound, limit in LINES:
        values: dict[str, dict[int, float]] = {}
        for row in rows:
            if row["workload"] == workload:
                values.setdefault(row["arm"], {})[row["pair"]] = row[figure]
        if not (ours := values.get(OURS)):
            continue
        ratios, judged = [], list(ours.values())
        if bound and workload not in ("start", "copies"):
            better = max if bound == "at least" else min
            rivals = [own for arm, own in values.items() if arm != OURS]
            rival = better(rivals, key=lambda own: statistics.median(own.values()), default={})
            ratios = judged = [ours[pair] / (theirs or math.nan) for pair, theirs in rival.items()]
        yield {
            "workload": workload,
            "figure": figure,
            "form": form,
            "values": {arm: list(own.values()) for arm, own in values.items()},
            "ratios": ratios,
            "wanted": f"{bound} {limit:g}" if bound else "",
            "met": BOUNDS[bound](statistics.median(judged), limit) if bound and judged else None,
        }


def table(rows: Sequence[Row]) -> str:
    def cell(values: Sequence[float] | None, form: str) -> str:
        return spread(values, form) if values else ""

    body = [
        [
            each["workload"],
            each["figure"],
            *(cell(each["values"].get(arm), each["form"]) for arm in ARMS),
            cell(each["ratios"], "{:.2f}"),
            each["wanted"],
            {True: "yes", False: "NO", None: ""}[each["met"]],
        ]
        for each in comparisons(rows)
    ]
    head = ["workload", "figure", *ARMS, "over the better rival", "wanted", "met"]
    note = "A figure is the median of the pairs, with their range. Copies are shares of one DMA."
    return f"{markdown(head, body)}\n\n{note}"
