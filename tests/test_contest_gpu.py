"""The parts of the engines' benchmark for a real GPU that need none."""

import json
import re
import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parent.parent / "benchmarks"))

import engines
from lib.contest.busy import turns
from lib.contest.gpu import model, report, running, workloads
from lib.contest.gpu.engines import transfer_config


def test_p2pkv_runs_with_exactly_the_readmes_flag():
    (flag,) = re.findall(
        r"--kv-transfer-config '(.*?)'", (Path(__file__).parents[1] / "README.md").read_text()
    )
    assert transfer_config("p2pkv", 1 << 30) == json.loads(flag)


def test_the_stores_have_the_simulations_sizes_in_tokens():
    assert model.TOKEN_BYTES == 144 << 10
    stores = [setup.memory_bytes / model.TOKEN_BYTES for setup in (model.TIGHT, model.QUEUED)]
    assert stores == [model.CACHE_TOKENS, 2.25 * model.CACHE_TOKENS]
    assert len(turns.plan_of(model.TIGHT, 0).measured) == 200


def test_each_timed_hit_has_left_the_engine_and_fits_into_the_store():
    sizes = [*workloads.LONE_TOKENS, workloads.BURST_PROMPTS * workloads.BURST_TOKENS]
    cycle = sum(sizes) + workloads.FILLER_TOKENS
    assert cycle - max(sizes) > model.CACHE_TOKENS
    assert cycle * model.TOKEN_BYTES < running.AMPLE.store_bytes


def hit_rows(arm, *times_ms):
    figures = [line.figure for line in report.LINES if line.workload == "hits"]
    return [
        {"workload": "hits", "arm": arm, "pair": pair} | dict.fromkeys(figures, ms)
        for pair, ms in enumerate(times_ms)
    ]


def test_p2pkv_is_compared_with_the_better_rival_pair_by_pair():
    rows = hit_rows("p2pkv", 10, 30, 30) + hit_rows("lazy_offload", 90, 90, 5)
    first, *_ = report.comparisons(rows + hit_rows("offloading", 20, 20, 25))
    assert (first["ratios"], first["met"]) == ([0.5, 1.5, 1.2], False)
    assert "| 1.20 (0.50 to 1.50) | at most 1 | NO |" in report.table(
        rows + hit_rows("offloading", 20, 20, 25)
    )


def test_a_target_is_not_judged_without_a_rival():
    assert {each["met"] for each in report.comparisons(hit_rows("p2pkv", 10))} == {None}


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("--rounds=gpu,busy", "gpu runs without other rounds"),
        ("--rounds=gpu --arms=mooncake", "mooncake takes no part in gpu"),
        ("--rounds=gpu --workloads=decode", "decode is no part of gpu"),
        ("--rounds=gpu --gpu-slowdown=0.4", "needs --rounds busy or sglang"),
        ("--rounds=busy --vllm-options=--enforce-eager", "needs --rounds gpu"),
    ],
)
def test_arguments_that_do_not_fit_the_round_are_refused(words, said, capsys):
    with pytest.raises(SystemExit):
        engines.arguments(words.split())
    assert said in capsys.readouterr().err
