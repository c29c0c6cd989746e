"""The parts of the round ``sglang`` of ``benchmarks/engines.py`` that need no engine."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parents[1] / "benchmarks"))

import engines
from lib.contest.busy import report
from lib.contest.busy_sglang import arms, manual, workloads

from p2pkv.adapters.sglang.host_pool import ADVISED
from p2pkv.adapters.sglang.options import read


def test_the_manuals_hicache_command_has_what_the_log_advises_and_valid_options():
    page = Path(__file__).parents[1] / "docs/sglang-hicache.md"
    options = manual.options_in(page.read_text().split("```")[1])
    assert manual.options_in(ADVISED).items() <= options.items()
    assert read(options[manual.BACKEND_CONFIG])[1]
    assert options["enable_hierarchical_cache"] is True
    assert "--page-size=64" in manual.words_of(options)


@pytest.mark.parametrize(
    ("words", "pools"),
    [("", 4.0), ("--hicache-host-memory-mode buffer_only", 5.6), ("--hicache-ratio=0.25", 7.5)],
)
def test_a_store_gets_the_memory_that_the_host_pools_leave(words, pools):
    size = arms.store_bytes(manual.options_in(words), workloads.WORKLOADS["two_engines"])
    assert size == pytest.approx(pools * workloads.GPU_BYTES)


def test_a_quick_run_has_one_pair_and_a_full_run_three_interleaved_pairs():
    quick, full = (engines.arguments(["--rounds=sglang", *more]) for more in (["--quick"], []))
    assert quick.workloads == ["prefixes", "turns", "two_engines", "two_engines_turns"]
    assert (quick.pairs, full.pairs) == (1, 3)
    runs = workloads.runs(["turns"], workloads.ARMS, 2)
    assert [run.arm for run in runs] == [*workloads.ARMS, *reversed(workloads.ARMS)]


def test_the_rows_have_the_fields_of_the_round_busy_and_are_judged_by_their_bounds():
    figures = {"hicache": (0.6, 100), "p2pkv": (0.84, 160)}
    rows = []
    for run in workloads.runs(["two_engines"], list(figures), 1):
        found, speed = figures[run.arm]
        own = dict.fromkeys(workloads.LAYOUT.shown, 0) | {
            "found_share": found,
            "tokens_per_s": speed,
        }
        rows += report.rows_of(run, own, workloads.LAYOUT)
    assert rows[0].keys() >= {*report.FIELDS, "arm", "round", "workload", "pair", "memory_bytes"}
    assert rows[0]["memory_bytes"] == rows[1]["memory_bytes"]
    verdicts = {each["what"]: each["met"] for each in report.comparisons(rows, workloads.LAYOUT)}
    assert verdicts == {
        "found_share": False,
        "tokens_per_s over that of hicache": True,
        "cpu_ms_per_request less that of hicache": None,
    }
