"""Computes the rows of the round, and compares p2pkv with the other arms pair by pair.

Does no I/O.
"""

from __future__ import annotations

import math
import operator
import re
import statistics
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from ..report import BASELINE, EARLIER, Row, percentile
from . import NAME, cpu_bound
from .steps import FORMULA, StepCounters
from .workloads import (
    FAIR,
    FAST_DISK,
    FILE_TIER,
    IDEAL,
    LAZY_OFFLOAD,
    MOONCAKE,
    OFFLOADING,
    OUR_ARMS,
    SHARING_RIVALS,
    SLOW_DISK,
    SLOW_FILE_TIER,
    STICKY_TWINS,
    TURNS_VARIANTS,
    WORKLOADS,
    WORN_DISK,
    Request,
    Run,
)

SHOWN = {
    "found_share": "{:.3f}",
    "tokens_per_s": "{:,.0f}",
    "ttft_median_s": "{:.3f}",
    "ttft_mean_s": "{:.3f}",
    "ttft_p99_s": "{:.3f}",
    "itl_p99_s": "{:.3f}",
    "stall_s": "{:.3f}",
    "engine_cpu_s": "{:.1f}",
    "node_cpu_s": "{:.1f}",
    "cpu_ms_per_request": "{:.1f}",
    "gpu_busy_share": "{:.2f}",
    "gpu_starved_share": "{:.2f}",
    "cores_idle_share": "{:.2f}",
    "seconds": "{:.1f}",
    "waiting_median": "{:.0f}",
    "preemptions": "{:.0f}",
    "failed": "{:.0f}",
}
"""The table has these figures, in these formats."""
FIELDS = (
    *SHOWN,
    "cpu_bound",
    "requests",
    "requests_by_engine",
    "itl_median_s",
    "stall_at_s",
    "steps",
    "running_share",
    "prefill_tokens",
    "link_bytes_per_s",
    "file_bytes",
    "metrics",
    "disk",
    "reason",
)
"""Every row has these fields, which are None where there is nothing to tell."""
RELATIONS = {
    "over": lambda ours, theirs: ours / (theirs or math.nan),
    "less": operator.sub,
    "itself": lambda ours, theirs: ours,
}
BOUNDS = {"at least": operator.ge, "at most": operator.le, "above": operator.gt}


class Comparison(NamedTuple):
    """A figure of p2pkv itself, over that of its rival or less it, and the bound for that."""

    figure: str
    relation: str
    bound: str = ""
    limit: float = 0.0
    own_workload: str = ""
    """If this is given, p2pkv's own row of that workload takes the rival's place."""
    in_every_pair: bool = False
    """Otherwise the bound is for the median."""
    other_arm: str = ""
    """If this is given, that arm takes the rival's place."""


class Layout(NamedTuple):
    """What the report of a round shows."""

    round: str
    rivals: Mapping[str, str]
    """The arm that p2pkv is compared with, for each workload in the order of the tables."""
    comparisons: Mapping[str, Sequence[Comparison]]
    shown: Mapping[str, str]
    formula: str
    our_arms: Collection[str] = OUR_ARMS
    """The comparisons are made for each of these."""

    def slowed(self, gpu_slowdown: float) -> Layout:
        if gpu_slowdown == 1:
            return self
        note = f"**Here the GPU's times are multiplied by {gpu_slowdown:g}.**"
        if gpu_slowdown > 1:
            note += " That hides CPU time, so compare cpu_ms_per_request too."
        return self._replace(formula=f"{self.formula} {note}")


STALL = Comparison("stall_s", "less", "at most", 0.05, in_every_pair=True)
NO_REGRESSION = Comparison("tokens_per_s", "over", "at least", 0.97, other_arm=EARLIER)
"""The bound allows for the noise between two runs."""
CPU_COSTS = [Comparison("cpu_ms_per_request", "less", other_arm=arm) for arm in ("", EARLIER)]
LIMITS = {
    FAIR: ("tokens_per_s", "ttft_mean_s", "prefill_tokens"),
    IDEAL: ("tokens_per_s", "prefill_tokens"),
}
TO_LIMITS = [Comparison(name, "over", other_arm=arm) for arm in LIMITS for name in LIMITS[arm]]
"""These have no bounds, since a limit is not a rival."""
COMPARISONS = {
    "prefixes": [
        Comparison("found_share", "less", "at least", -0.01),
        Comparison("tokens_per_s", "over", "at least", 0.99),
    ],
    "decode": [
        Comparison("tokens_per_s", "over", "at least", 0.99),
        Comparison("tokens_per_s", "over", other_arm=OFFLOADING),
        Comparison("ttft_median_s", "over"),
        Comparison("itl_p99_s", "over", "at most", 1.1),
        Comparison("engine_cpu_s", "over", "at most", 1.15),
    ],
    "slow_link": [Comparison("tokens_per_s", "over", "at least", 0.85)],
    "pauses": [
        Comparison("found_share", "over", "at least", 0.7, own_workload="prefixes"),
        Comparison("tokens_per_s", "over", "at least", 1.0),
    ],
    "two_engines": [Comparison("tokens_per_s", "over", "above", 1.0)],
    "two_engines_sticky": [Comparison("tokens_per_s", "over")],
    "two_hosts": [Comparison("tokens_per_s", "over", "above", 1.0)],
    "turns": [
        Comparison("tokens_per_s", "over", "at least", 1.5),
        Comparison("tokens_per_s", "over", "above", 1.0, other_arm=LAZY_OFFLOAD),
        Comparison("tokens_per_s", "over", other_arm=BASELINE),
    ],
    "turns_saturated": [
        Comparison("tokens_per_s", "over", "at least", 1.3),
        Comparison("tokens_per_s", "over", "at least", 1.4, other_arm=LAZY_OFFLOAD),
    ],
    "turns_hybrid": [
        Comparison("tokens_per_s", "over", "above", 1.0),
        Comparison("tokens_per_s", "over", "above", 1.0, other_arm=OFFLOADING),
    ],
    "turns_busy_holder": [
        Comparison("ttft_median_s", "over", "at most", 1.0),
        Comparison("ttft_mean_s", "over", "at most", 1.0),
        Comparison("ttft_p99_s", "over"),
        Comparison("found_share", "itself", "above", 0.5),
    ],
    "turns_queued": [
        Comparison("tokens_per_s", "over", "at least", 1.2),
        Comparison("engine_cpu_s", "over", "at most", 1.6),
        Comparison("waiting_median", "itself", "at least", 160, in_every_pair=True),
    ],
    **{
        name: [
            Comparison("tokens_per_s", "over"),
            Comparison("tokens_per_s", "over", other_arm=LAZY_OFFLOAD),
        ]
        for name in TURNS_VARIANTS
    },
}
COMPARISONS["turns_large_store"] = [
    Comparison("tokens_per_s", "over", "at least", 1.0),
    Comparison("ttft_median_s", "over", "at most", 1.0),
    Comparison("tokens_per_s", "over", other_arm=LAZY_OFFLOAD),
]
COMPARISONS["turns_round_robin"] += [
    Comparison("found_share", "itself", "at least", 0.8),
    Comparison("tokens_per_s", "over", "at least", 1.3, other_arm=MOONCAKE),
]
for _name, _sticky in STICKY_TWINS.items():
    COMPARISONS[_name] += [
        Comparison("found_share", "less", "at least", -0.05, own_workload=_sticky),
        Comparison("itl_p99_s", "over", own_workload=_sticky),
    ]
for _name, _workload in WORKLOADS.items():
    # Only p2pkv's node is slowed down or paused, so those workloads say nothing of other stores.
    if not (_workload.setup.has_slow_link or _workload.setup.has_pauses):
        _compared = {each.other_arm for each in COMPARISONS[_name]}
        COMPARISONS[_name] += [
            Comparison("tokens_per_s", "over", other_arm=arm)
            for arm in SHARING_RIVALS
            if arm not in _compared
        ]
        COMPARISONS[_name] += TO_LIMITS
DISK_COMPARISONS = {
    WORN_DISK: [Comparison("tokens_per_s", "over", "at least", 0.97, other_arm="p2pkv")],
    SLOW_DISK: [
        Comparison("tokens_per_s", "over", "at least", 1.1, other_arm="p2pkv"),
        Comparison("tokens_per_s", "over", "above", 1.0, other_arm=SLOW_FILE_TIER),
    ],
    FAST_DISK: [
        Comparison("tokens_per_s", "over", other_arm="p2pkv"),
        Comparison("tokens_per_s", "over", "at least", 1.0, other_arm=FILE_TIER),
    ],
}
"""For the arms with a disk, these replace a workload's comparisons."""
BUSY = Layout(
    NAME,
    {name: workload.rival for name, workload in WORKLOADS.items()},
    {name: [*own, STALL, NO_REGRESSION, *CPU_COSTS] for name, own in COMPARISONS.items()},
    SHOWN,
    FORMULA,
)


def counters_in(exposition: str, rank: int | None = None) -> Counter[str]:
    """Returns vLLM's counters on a page of metrics, each summed over its labels.

    The connector's are also listed by reason or state. ``rank`` selects a data-parallel engine.
    """
    if rank is not None:
        exposition = "\n".join(x for x in exposition.splitlines() if f'engine="{rank}"' in x)
    counts: Counter[str] = Counter()
    for name, value in re.findall(r"^vllm:(\w+)_total\{.*\} (\S+)$", exposition, re.MULTILINE):
        counts[name] += float(value)
    labelled = r'^vllm:(p2pkv\w+)_total\{.*(?:reason|state)="(\w+)".*\} (\S+)$'
    for name, label, value in re.findall(labelled, exposition, re.MULTILINE):
        counts[f"{name}:{label}"] += float(value)
    return counts


def figures_of(
    requests: Sequence[Sequence[Request]],
    results: Sequence[Mapping[str, Any]],
    counters: Sequence[StepCounters],
    counts: Counter[str],
    core_times: Sequence[cpu_bound.CoreTimes],
) -> Row:
    """Takes the requests and the result of each load generator, and each engine's step counters.

    ``counts`` says how much the CPU times and vLLM's counters have grown.
    """

    def joined(field: str) -> list[Any]:
        return [value for result in results for value in result[field]]

    sent = [request for own in requests for request in own]
    lengths = zip(sent, joined("output_lens"), strict=True)
    answered = [request for request, length in lengths if length == request.answer_tokens]
    began = min(joined("start_times"))
    seconds = max(map(operator.add, joined("start_times"), joined("latencies"))) - began
    latencies = sorted(latency for own in joined("itls") for latency in own)
    # A request that has failed before its first token has a time of 0.
    ttfts = sorted(filter(None, joined("ttfts")))
    # vLLM's count of cached tokens includes failed loads, and ignores what a preemption costs.
    prefilled = sum(own.prefill_tokens for own in counters)
    stalled = max(counters, key=operator.attrgetter("stall_s"))
    figures = {"requests": len(sent), "failed": len(sent) - len(answered)}
    if not answered:
        return figures | {"reason": f"every request has failed: {joined('errors')[0]}"}
    starved_share = max(own.starved_s for own in counters) / seconds
    idle_share = cpu_bound.idle_share(core_times, began, began + seconds)
    return figures | {
        "found_share": max(0.0, 1 - prefilled / sum(len(request.prompt) for request in sent)),
        "tokens_per_s": sum(len(prompt) + answer for prompt, answer in answered) / seconds,
        "ttft_median_s": percentile(ttfts, 50),
        "ttft_mean_s": statistics.fmean(ttfts),
        "ttft_p99_s": percentile(ttfts, 99),
        "itl_p99_s": percentile(latencies, 99),
        "itl_median_s": percentile(latencies, 50),
        "stall_s": stalled.stall_s,
        "stall_at_s": stalled.stall_ended - began,
        "engine_cpu_s": counts["engine_cpu_s"],
        "node_cpu_s": counts["node_cpu_s"],
        "cpu_ms_per_request": 1e3 * (counts["engine_cpu_s"] + counts["node_cpu_s"]) / len(sent),
        "gpu_busy_share": statistics.fmean(own.busy_s for own in counters) / seconds,
        "gpu_starved_share": starved_share,
        "cores_idle_share": idle_share,
        "cpu_bound": cpu_bound.is_cpu_bound(starved_share, idle_share),
        "seconds": seconds,
        "preemptions": round(counts["num_preemptions"]),
        "steps": sum(own.steps for own in counters),
        "running_share": statistics.fmean(own.running_share for own in counters),
        "waiting_median": statistics.fmean(own.waiting_median for own in counters),
        "prefill_tokens": prefilled,
        "metrics": {name: count for name, count in counts.items() if name.startswith("p2pkv_")},
    }


def rows_of(run: Run, figures: Row, layout: Layout = BUSY) -> list[Row]:
    memory_bytes = 0 if run.arm == BASELINE else run.setup.memory_bytes
    first = {"arm": run.arm, "round": layout.round}
    rest = {"pair": run.pair, "memory_bytes": memory_bytes, "gpu_slowdown": run.setup.gpu_slowdown}
    rest |= dict.fromkeys([*FIELDS, *layout.shown]) | figures
    return [first | {"workload": name} | rest for name in run.workloads]


def line(row: Row, layout: Layout) -> str:
    title = f"{row['workload']}, {row['arm']}, pair {row['pair']}"
    if row["gpu_slowdown"] != 1:
        title += f", GPU slowdown {row['gpu_slowdown']:g}"
    if row["reason"]:
        return f"{title} could not run: {row['reason']}"
    if row["cpu_bound"]:
        title += ", CPU-bound"
    figures = (f"{name} {form.format(row[name])}" for name, form in layout.shown.items())
    return f"{title}: {', '.join(figures)}"


def _grouped(rows: Iterable[Row], layout: Layout) -> dict[tuple[str, str], dict[int, Row]]:
    """Returns the rows that have figures, by workload and arm, and then by pair."""
    groups: dict[tuple[str, str], dict[int, Row]] = {}
    for row in sorted(rows, key=lambda row: list(layout.rivals).index(row["workload"])):
        if not row["reason"]:
            groups.setdefault((row["workload"], row["arm"]), {})[row["pair"]] = row
    return groups


def comparisons(rows: Sequence[Row], layout: Layout = BUSY) -> Iterator[Row]:
    """Yields each comparison for which both sides have run, with a value for each pair."""
    groups = _grouped(rows, layout)
    for (workload, arm), ours in groups.items():
        if arm not in layout.our_arms:
            continue
        for wanted in DISK_COMPARISONS.get(arm, layout.comparisons[workload]):
            figure, relation, bound, limit, own_workload, in_every_pair, other_arm = wanted
            rival = other_arm or layout.rivals[workload]
            if rival == arm:
                continue
            theirs = groups.get((own_workload, arm) if own_workload else (workload, rival), {})
            if relation == "itself":  # This needs no other run.
                theirs = ours
            pairs = [(ours[pair], theirs[pair]) for pair in ours if pair in theirs]
            if not (values := [RELATIONS[relation](a[figure], b[figure]) for a, b in pairs]):
                continue
            judged = values if in_every_pair else [statistics.median(values)]
            related = "" if relation == "itself" else f" {relation} that of {own_workload or rival}"
            yield {
                "workload": workload,
                "arm": arm,
                "what": figure + related,
                "values": values,
                "wanted": f"{bound} {limit:g}" if bound else "",
                "met": all(BOUNDS[bound](value, limit) for value in judged) if bound else None,
                "cpu_bound": [any(row["cpu_bound"] for row in pair) for pair in pairs],
            }


def spread(values: Sequence[float], form: str) -> str:
    median, low, high = (form.format(of(values)) for of in (statistics.median, min, max))
    return median if low == high else f"{median} ({low} to {high})"


def _how_many(marks: Sequence[bool]) -> str:
    return f"**{sum(marks)} of {len(marks)}**" if any(marks) else "no"


def markdown(head: Sequence[str], body: Iterable[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(cells)} |" for cells in [head, ["---"] * len(head), *body])


def tables(rows: Sequence[Row], layout: Layout = BUSY) -> str:
    """Returns the figures and the comparisons as Markdown, and names the runs that went wrong."""
    shown = layout.shown
    figures = [
        [
            *names,
            *(spread([row[name] for row in own.values()], form) for name, form in shown.items()),
            _how_many([bool(row["cpu_bound"]) for row in own.values()]),
        ]
        for names, own in _grouped(rows, layout).items()
    ]
    verdicts = {True: "yes", False: "NO", None: ""}
    compared = [
        [
            *(each[name] for name in ("workload", "arm", "what")),
            spread(each["values"], "{:.3f}"),
            each["wanted"],
            verdicts[each["met"]],
            _how_many(each["cpu_bound"]),
        ]
        for each in comparisons(rows, layout)
    ]
    parts = [
        markdown(["workload", "arm", *shown, "CPU-bound"], figures),
        markdown(
            ["workload", "arm", "comparison", "value", "wanted", "met", "CPU-bound"], compared
        ),
        f"A figure is the median of the pairs, with their range. {layout.formula}",
    ]
    if any(row["cpu_bound"] for row in rows):
        advice = "Its times describe this machine. Repeat it with a larger --gpu-slowdown."
        parts.append(f"{cpu_bound.RULE} {advice}")
    for (workload, arm), own in _grouped(rows, layout).items():
        if sizes := [row["file_bytes"] / 2**30 for row in own.values() if row.get("file_bytes")]:
            files = f"{spread(sizes, '{:.2f}')} GiB of files"
            parts.append(f"In {workload}, {arm} took {files} in addition to its memory.")
    failures = [line(row, layout) for row in rows if row["reason"] or row["failed"]]
    return "\n\n".join([*parts, *(failures or ["No request has failed."])])
