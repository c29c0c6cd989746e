"""Whole engines with the options of the manual's command, for each kind of KV cache.

The connector keeps its defaults, apart from timeouts that allow for a slow machine.
"""

import json
import re
import shlex
from pathlib import Path

import pytest
import vllm_models
from clusters import Cluster
from vllm_async import CONFIRMATION
from vllm_forks import Engine, clear_own_caches, core_of, prompt, replace_values, stored
from vllm_traffic import differences, serve

pytestmark = pytest.mark.timeout(900)

MANUAL = Path(__file__).parents[2] / "docs/vllm.md"
PROMPT = prompt(tokens=1400)["prompt_token_ids"]
ENGINE = {"block_size": None, "max_model_len": 1536, "kv_cache_memory_bytes": 64 << 20}
BFLOAT = {"dtype": "bfloat16"}
GEMMA = vllm_models.SLIDING | {"head_dim": 32, "tie_word_embeddings": False}
CASES = {
    "full_attention": ("Llama", {}, {}),
    "mla": ("DeepseekV3", vllm_models.LATENT, BFLOAT),
    "sliding_windows": ("Gemma3", GEMMA, {}),
    "recurrent_state": ("Qwen3_5", vllm_models.QWEN, BFLOAT),
    "draft_model": ("Llama", {}, {}),
    "synchronous": ("Llama", {}, {"async_scheduling": False}),
}


def manuals_arguments():
    """Returns the flags of the manual's first ``vllm serve`` as arguments of ``vllm.LLM``."""
    text = MANUAL.read_text().replace("\\\n", "")
    flags = shlex.split(re.search(r"(?ms)^vllm serve \S+(.*?)^```", text)[1])
    pairs = zip(flags[::2], flags[1::2], strict=True)
    return {flag.removeprefix("--").replace("-", "_"): json.loads(value) for flag, value in pairs}


def modes(llm):
    """Returns the cases that the running engine is an example of."""
    core = core_of(llm)
    managers = str(core.scheduler.kv_cache_manager.coordinator.single_type_managers)
    found = {
        "mla": core.vllm_config.model_config.use_mla,
        "sliding_windows": "SlidingWindowManager" in managers,
        "recurrent_state": "MambaManager" in managers,
        "draft_model": core.use_spec_decode,
        "synchronous": core.batch_queue is None,
    }
    return [name for name in found if found[name]] or ["full_attention"]


def longest_hit(llm):
    block = core_of(llm).scheduler.block_size
    assert block < len(PROMPT)
    return (len(PROMPT) - 1) // block * block


@pytest.mark.parametrize("case", CASES)
def test_the_manuals_command_hits_and_keeps_the_output(etcd, tmp_path, case):
    kind, fields, arguments = CASES[case]
    model = vllm_models.tiny(tmp_path, kind, **fields)
    arguments = ENGINE | arguments | manuals_arguments()
    if case == "draft_model":
        draft = {"method": case, "model": str(model), "num_speculative_tokens": 3}
        arguments["speculative_config"] = draft
    with Cluster(1, etcd=etcd) as cluster:
        variables = {
            "P2PKV_CLUSTER": cluster.name,
            "P2PKV_ETCD__ENDPOINTS": ",".join(etcd.endpoints),
            "P2PKV_LOOKUP_TIMEOUT_S": "30",
            "P2PKV_TRANSFER_TIMEOUT_S": "30",
            "P2PKV_COMPUTE_BYTES_PER_S": "0",  # A tiny model computes faster than it loads.
        }
        with Engine(model, variables=variables, **arguments) as engine:
            assert engine.do(modes) == [case]
            assert (CONFIRMATION in engine.log()) == (case != "synchronous")

            def generate():
                return engine.do(serve, [PROMPT]).answers

            computed = generate()
            assert engine.do(clear_own_caches)
            loaded = generate()
            assert computed[0].cached == 0
            assert loaded[0].cached == engine.do(longest_hit)
            # A hit and a prefill round differently.
            tolerance = 0.1 if "dtype" in arguments else 0.001
            assert differences(loaded, computed, tolerance) == []

            replace_values(cluster, lambda value: bytes(len(value)), stored(cluster))
            assert engine.do(clear_own_caches)
            assert differences(generate(), computed, tolerance), "wrong blocks must be noticed"
