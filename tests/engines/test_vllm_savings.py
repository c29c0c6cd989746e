"""The connector's estimate of the time saved, beside the times of a real engine."""

import time

import pytest
import vllm_models
from clusters import Cluster
from typer.testing import CliRunner
from vllm_forks import BLOCK, Engine, clear_own_caches, connector, end_saves, generate, prompt

from p2pkv.cli import app
from p2pkv.testing.waiting import wait_for

pytestmark = pytest.mark.timeout(900)

PROMPTS, TOKENS = 8, 1000


def first_tokens_s(llm):
    """Returns the time until the first tokens of all prompts, which come one after the other."""
    total = 0.0
    for seed in range(PROMPTS):
        began = time.perf_counter()
        generate(llm, [prompt(seed, TOKENS)], 1)
        total += time.perf_counter() - began
        end_saves(llm)
    return total


def metrics(llm):
    """Reads vLLM's registry, since ``get_metrics`` cuts the seconds to whole numbers."""
    from prometheus_client import REGISTRY

    samples = (sample for family in REGISTRY.collect() for sample in family.samples)
    ours = (sample for sample in samples if sample.name.startswith("vllm:p2pkv_"))
    return {s.name.removeprefix("vllm:p2pkv_").removesuffix("_total"): s.value for s in ours}


def status(cluster):
    where = ["--cluster", cluster.name, "--etcd-endpoints", ",".join(cluster.etcd.endpoints)]
    return CliRunner().invoke(app, ["status", *where], catch_exceptions=False).stdout


def test_the_estimated_time_saved_matches_the_measured_time(etcd, tmp_path):
    """Both sides come from the same run, so the machine's speed cancels out."""
    model = vllm_models.tiny(tmp_path, hidden_size=256, intermediate_size=4096)
    with Cluster(1, etcd=etcd) as cluster, Engine(model, connector(cluster)) as engine:
        computing_s = engine.do(first_tokens_s)
        assert engine.do(clear_own_caches)
        loading_s = engine.do(first_tokens_s)
        engine.ask(prompt(0, 8))  # vLLM publishes the last counts with a further step.
        counted, tokens = engine.do(metrics), PROMPTS * (TOKENS // BLOCK * BLOCK)
        assert counted["loaded_tokens"] == tokens
        estimate_s = counted["avoided_seconds"] - counted["overhead_seconds"]
        print(f"estimated {estimate_s:.2f} s, measured {computing_s:.2f} s - {loading_s:.2f} s")
        assert estimate_s == pytest.approx(computing_s - loading_s, abs=0.3 * computing_s)
        assert "prompt tokens were loaded instead of computed, which saved about" in engine.log()
        words = f"{tokens:,} prompt tokens were loaded"
        wait_for(lambda: words in status(cluster), "the status tells of the tokens")
