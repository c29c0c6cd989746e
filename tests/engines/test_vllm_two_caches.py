"""benchmarks/two_caches.py on a trace of a few conversations that come in turn."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import p2pkv
from p2pkv.engine_fit.versions import version_of

pytestmark = pytest.mark.timeout(900)

SCRIPT = Path(__file__).parents[2] / "benchmarks/two_caches.py"
SESSIONS, TURNS, FIRST_BLOCKS = 12, 8, 20
"""Each turn adds a block. All prompts of a round take about 300 blocks, or 47 GiB."""
OUTPUT_TOKENS = 600
SMALL_ENGINE_GB, AMPLE = 20, 200
CARELESS_SAVES = """

_take = HeldBlocks.take
HeldBlocks.take = lambda self, job, blocks, **more: _take(self, job, [], **more)
"""
"""With this at the end of its module, the connector does not hold the blocks that it saves."""


@pytest.fixture(scope="module")
def trace(tmp_path_factory):
    rows = []
    for turn in range(TURNS):
        for session in range(SESSIONS):
            blocks = [1000 * session + block for block in range(FIRST_BLOCKS + turn)]
            rows.append(
                {
                    "timestamp": 100 * len(rows),
                    "input_length": 512 * len(blocks),
                    "output_length": OUTPUT_TOKENS,
                    "hash_ids": blocks,
                }
            )
    path = tmp_path_factory.mktemp("trace") / "made_up.jsonl"
    path.write_text("\n".join(map(json.dumps, rows)))
    return path


def play(trace, *options):
    """Returns the exit code and the rows."""
    command = [sys.executable, SCRIPT, "--trace", trace, "--json", *options]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.stdout, done.stderr
    return done.returncode, json.loads(done.stdout)["rows"]


def reusable_share():
    counted = [FIRST_BLOCKS + turn for turn in range(TURNS // 4, TURNS)]
    return 1 - len(counted) / sum(counted)


def test_a_large_store_hits_on_reused_prefixes_with_one_or_two_hosts(trace):
    code, (one, two) = play(
        trace,
        "--short-outputs",
        f"--row=1,{SMALL_ENGINE_GB},{AMPLE},0",
        f"--row=2,{SMALL_ENGINE_GB},{AMPLE},1",
    )
    assert (code, one["wrong"], two["wrong"], two["hosts"]) == (0, 0, 0, 2)
    assert one["found_share"] == pytest.approx(reusable_share(), abs=0.001)
    assert one["saved_share"] == pytest.approx(1, abs=0.2)
    assert one["connector"]["loaded_blocks"] > SESSIONS * FIRST_BLOCKS
    assert two["found_share"] > 0.8


def test_under_round_robin_each_turn_loads_what_the_other_host_has_computed(trace):
    code, (row,) = play(trace, "--short-outputs", "--round-robin", "--link-gb-per-s=50")
    assert (code, row["moves"], row["link_gb_per_s"]) == (0, "next", 50)
    assert row["found_share"] > 0.8
    # The engines' caches hold all conversations, so a session that stayed would load nothing.
    assert row["connector"]["loaded_blocks"] > SESSIONS * TURNS


@pytest.mark.parametrize("model", ["full", "window", "recurrent"])
def test_long_outputs_saturate_the_engine_and_every_arm_loads_right_blocks(trace, model):
    if version_of("vllm") < (0, 36):
        pytest.skip("the copies of lazy_offload are written for vLLM 0.36")
    arms = ["inclusive", "lazy_offload", *["lazy_tuned"] * (model == "full"), "p2pkv"]
    options = f"--row=1,{SMALL_ENGINE_GB},{AMPLE},0", f"--model={model}", f"--arms={','.join(arms)}"
    code, rows = play(trace, *options)
    assert code == 0
    assert [(r["arm"], r["model"], r["wrong"]) for r in rows] == [(arm, model, 0) for arm in arms]
    for row in rows:
        assert row["running_share"] > 0.7
        assert row["connector"]["loaded_blocks"] > 0
        # The cache has room for five prompts, and a token takes 25 ms.
        assert row["virtual_s"] > SESSIONS * TURNS / 5 * OUTPUT_TOKENS * 0.025


@pytest.mark.parametrize(("link_gb_per_s", "backs_off"), [(100, False), (1, True)])
def test_a_saturated_engine_uses_exclusive_caching_unless_its_link_is_slow(
    trace, link_gb_per_s, backs_off
):
    options = "--row=1,30,32,0", "--arms=inclusive,p2pkv", f"--link-gb-per-s={link_gb_per_s}"
    code, (inclusive, ours) = play(trace, *options)
    assert (code, ours["wrong"]) == (0, 0)
    assert ("exclusive_caching_requests:backoff" in ours["connector"]) == backs_off
    if not backs_off:
        assert ours["running_share"] > 0.7
        assert ours["found_share"] > inclusive["found_share"] + 0.3


def test_exclusive_caching_comes_close_to_an_ideal_cache_of_both_sizes(trace):
    code, rows = play(trace, "--row=1,30,32,0", "--arms=ideal,inclusive,p2pkv", "--usage")
    ideal, inclusive, ours = rows
    assert code == 0
    assert ideal["found_share"] == pytest.approx(reusable_share(), abs=0.001)
    assert "useful" not in ideal
    assert inclusive["twice_in_use"] + inclusive["twice_free"] > 0.3
    assert ours["useful"] > inclusive["useful"] + 0.1
    assert ours["found_share"] > ideal["found_share"] - 0.15


def test_a_disk_uses_its_small_budget_for_whole_prompts_under_exclusive_caching(trace):
    code, (row,) = play(trace, "--row=1,20,24,0,1")
    disk, budget_blocks = row["disk"], row["virtual_s"] * 3e12 / 86400 / (160 << 20)
    assert (code, disk["disk_behind"]) == (0, 1)
    assert row["connector"]["exclusive_caching_requests:exclusive"] > SESSIONS
    assert 0.5 < disk["disk_value_bytes"] / 8192 / budget_blocks < 1.5
    assert disk["disk_loaded_total"] >= FIRST_BLOCKS


def test_a_saturated_engine_dies_and_its_successor_loads_from_the_store(trace):
    code, (row,) = play(
        trace, f"--row=1,40,{AMPLE},0", "--short-outputs", "--crowded", "--deaths=1"
    )
    assert (code, row["wrong"]) == (0, 0)
    assert row["running_share"] > 0.7
    assert row["found_after_death_share"] > 0.9


def test_a_save_from_reused_memory_is_noticed(trace, tmp_path):
    package = shutil.copytree(Path(p2pkv.__file__).parent, tmp_path / "p2pkv")
    with (package / "adapters/vllm/scheduler/held_blocks.py").open("a") as module:
        module.write(CARELESS_SAVES)
    slow_link = "--link-gb-per-s=1"  # Saves then outlast their requests.
    row = f"--row=1,{SMALL_ENGINE_GB},{AMPLE},0"
    code, (row,) = play(trace, row, slow_link, "--short-outputs", "--commit", os.fspath(tmp_path))
    assert code == 1
    assert row["wrong"] > 0
