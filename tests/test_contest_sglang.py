"""The parts of the round ``sglang`` of ``benchmarks/engines.py`` that need no engine."""

from __future__ import annotations

import sys
import time
from pathlib import Path
from unittest.mock import Mock

import pytest

sys.path.insert(0, str(Path(__file__).parents[1] / "benchmarks"))

import engines
from lib.compare.processes import StoreFailed
from lib.contest.busy import report
from lib.contest.busy_sglang import arms, faults, lasting, manual, workloads
from lib.contest.busy_sglang.counters import Counters
from lib.contest.busy_sglang.models import GPU_TOKENS, MODELS
from lib.contest.busy_sglang.targets import LAYOUT

from p2pkv.adapters.sglang.host_pool import ADVISED
from p2pkv.adapters.sglang.options import read


def test_the_manuals_hicache_command_has_what_the_log_advises_and_valid_options():
    options = manual.first_command(manual.HICACHE_PAGE)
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
    assert size == pytest.approx(pools * MODELS["full"].gpu_bytes)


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
        own = dict.fromkeys(LAYOUT.shown, 0) | {
            "found_share": found,
            "tokens_per_s": speed,
        }
        rows += report.rows_of(run, own, LAYOUT)
    assert rows[0].keys() >= {*report.FIELDS, "arm", "round", "workload", "pair", "memory_bytes"}
    assert rows[0]["memory_bytes"] == rows[1]["memory_bytes"]
    verdicts = {each["what"]: each["met"] for each in report.comparisons(rows, LAYOUT)}
    assert verdicts == {
        "found_share": False,
        "tokens_per_s over that of hicache": True,
        "wrong_pages": True,
        "failed": True,
        "cpu_ms_per_request less that of hicache": None,
    }


@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("arm", workloads.ARMS)
def test_all_arms_have_the_same_memory(model, arm):
    setup = workloads.WORKLOADS[f"{model}_round_robin"]
    options, gpu_bytes = arms.options_of(arm, setup, {}), MODELS[model].gpu_bytes
    scale = options["max_total_tokens"] / GPU_TOKENS
    assert options.get("max_mamba_cache_size", 0) == scale * MODELS[model].states
    own = arms.engines_of(arm, setup) * gpu_bytes * (scale + options.get("hicache_ratio", 0))
    has_store = arm in (*workloads.OUR_ARMS, workloads.MOONCAKE)
    store = arms.store_bytes(options, setup) if has_store else 0
    assert own + store == pytest.approx(2 * 2.25 * gpu_bytes)


def test_the_linker_and_the_backend_each_get_the_address_where_they_read_it():
    setup, address = workloads.WORKLOADS["turns"], {"cluster": "c"}
    linker, backend, earlier = (
        arms.with_address(arms.options_of(arm, setup, {"hicache_ratio": 1}), address)
        for arm in workloads.OUR_ARMS
    )
    assert linker[manual.LINKER_CONFIG]["linker_extra_config"]["cluster"] == "c"
    assert not [name for name in linker if "hicache" in name or "hierarchical" in name]
    assert backend[manual.BACKEND_CONFIG]["p2pkv"] == address
    assert earlier == backend


def test_a_lasting_load_keeps_its_conversations_open_and_depends_only_on_its_seed():
    setup = workloads.WORKLOADS["full_sticky"]
    plan = lasting.plan_of(setup, 1)
    assert plan == lasting.plan_of(workloads.WORKLOADS["recurrent_round_robin"], 1)
    assert plan != lasting.plan_of(setup, 2)
    assert (len(plan.warm_up), len(plan.measured)) == (208, 300)
    latest = {}
    for turn in (*plan.warm_up, *plan.measured):
        earlier = latest.get(turn.conversation)
        assert turn.number == (earlier.number + 1 if earlier else 0)
        if earlier:
            assert turn.route(is_sticky=True) == earlier.route(is_sticky=True)
            assert turn.route(is_sticky=False) == earlier.route(is_sticky=False) + 1
        latest[turn.conversation] = turn
    assert len(latest) > 48


def test_the_lasting_loads_run_only_the_arms_that_their_targets_need():
    names = engines.arguments(["--rounds=sglang", "--workloads=lasting"]).workloads
    runs = list(workloads.runs(names, None, 1))
    assert (len(names), len(runs)) == (14, 26)
    ideal = next(run for run in runs if run.arm == "ideal")
    assert ideal.workloads == ["full_sticky", "full_round_robin"]


def verdicts_of(workload, ours):
    """All figures of the other arms are 1."""
    rows = []
    for run in workloads.runs([workload], None, 1):
        figures = dict.fromkeys(LAYOUT.shown, 1) | {"wrong_pages": 0, "failed": 0}
        rows += report.rows_of(run, figures | (ours if run.arm == "p2pkv" else {}), LAYOUT)
    return [each["met"] for each in report.comparisons(rows, LAYOUT)]


@pytest.mark.parametrize(
    ("workload", "figure", "meets", "misses"),
    [
        ("full_sticky", "found_share", 0.981, 0.979),
        ("windows_round_robin", "found_share", 0.971, 0.969),
        ("windows_round_robin", "prefill_tokens", 0.3, 0.31),
        ("recurrent_round_robin", "tokens_per_s", 2, 1.99),
        ("full_one_engine", "tokens_per_s", 0.98, 0.979),
        ("recurrent_saturated", "tokens_per_s", 0.98, 0.979),
        ("windows_saturated", "scheduler_cpu_ms", 1.3, 1.31),
        ("recurrent_sticky", "wrong_pages", 0, 1),
        ("killed_node", "failed", 0, 1),
        ("paused_node", "stall_s", 0.1, 0.101),
    ],
)
def test_each_target_is_judged_with_the_default_arms(workload, figure, meets, misses):
    good = {"prefill_tokens": 0.1, "tokens_per_s": 3, "stall_s": 0}
    assert False not in verdicts_of(workload, good | {figure: meets})
    assert verdicts_of(workload, good | {figure: misses}).count(False) == 1


def test_a_paused_node_is_resumed_when_the_requests_end():
    store = Mock()
    with faults.injected(workloads.PAUSED, store, Counters(steps=faults.BEGINS_AT_STEP)):
        while not store.mock_calls:
            time.sleep(0.01)
    assert [name for name, *_ in store.mock_calls] == ["node.pause", "node.resume"]


def test_a_run_that_ends_before_its_fault_has_no_figures():
    with (
        pytest.raises(StoreFailed, match="before the node was killed"),
        faults.injected(workloads.KILLED, Mock(), Counters()),
    ):
        pass
