"""The example with Hugging Face's transformers, as it stands."""

from __future__ import annotations

import importlib.util
import os
import subprocess
import sys
from pathlib import Path

import pytest
from clusters import Cluster
from vllm_models import LATENT, QWEN, SIZES, SLIDING

pytestmark = [
    pytest.mark.engines,
    pytest.mark.timeout(300),
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),  # Its dependencies cause some.
    pytest.mark.skipif(
        importlib.util.find_spec("transformers") is None
        or importlib.util.find_spec("torch") is None,
        reason="transformers or torch is not installed: scripts/test-engines transformers",
    ),
]

EXAMPLE = Path(__file__).parent.parent.parent / "examples" / "transformers_prefix_cache.py"


def test_another_process_gets_the_logits_from_the_stored_prefix() -> None:
    done = subprocess.run(
        [sys.executable, str(EXAMPLE)],
        capture_output=True,
        text=True,
        timeout=280,
        env={**os.environ, "OMP_NUM_THREADS": "1"},
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "10 of 10 blocks found and fetched" in done.stdout
    assert done.stdout.splitlines()[-1] == "equal"
    processes = {line.split(":")[0] for line in done.stdout.splitlines() if "process" in line}
    assert len(processes) == 2


@pytest.fixture(scope="module")
def example():
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(EXAMPLE.parent)
        return importlib.import_module(EXAMPLE.stem)


@pytest.fixture(scope="module")
def kv(etcd, example):
    config = example.CacheConfig(lookup_timeout_s=30, transfer_timeout_s=30)
    with Cluster(1, etcd=etcd) as nodes, example.Cache(nodes.client(), config, owned=True) as cache:
        cache.connect(60)
        yield cache


def tiny_model(kind, fields):
    import torch
    import transformers

    assert int(transformers.__version__.split(".")[0]) >= 5
    torch.set_num_threads(1)
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(kind, **SIZES | fields)
    return transformers.AutoModelForCausalLM.from_config(config).eval().requires_grad_(False)


SUPPORTED = {"qwen2": {}, "qwen3": {}, "phi3": {}, "gpt2": {}, "falcon": {}, "deepseek_v3": LATENT}


@pytest.mark.parametrize("kind", SUPPORTED)
def test_a_loaded_prefix_gives_the_same_logits(example, kv, kind):
    model, prompt = tiny_model(kind, SUPPORTED[kind]), example.make_prompt()
    prefixes = example.PrefixCache(kv, model, kind)
    computed = model(prompt[:, :170]).cache
    with pytest.raises(ValueError, match="the cache has 170 of 200 tokens"):
        prefixes.save(prompt, computed)
    prefixes.save(prompt[:, :170], computed)
    cache = prefixes.load(prompt)
    assert cache.get_seq_length() == 160
    logits = model(prompt[:, 160:], cache=cache).logits
    assert logits.allclose(model(prompt).logits[:, 160:], atol=1e-3)


@pytest.mark.parametrize(
    ("kind", "fields", "reason"),
    [
        ("mistral", {"sliding_window": 160}, "sliding windows"),
        ("gemma3_text", SLIDING, "sliding windows"),
        ("qwen3_5_text", QWEN, "recurrent state"),
        ("mamba", {}, "recurrent state"),
        ("llama", {"rope_parameters": {"rope_type": "dynamic", "factor": 2.0}}, "RoPE scaling"),
    ],
)
def test_a_model_whose_blocks_would_be_wrong_is_rejected(example, kv, kind, fields, reason):
    model = tiny_model(kind, fields)
    with pytest.raises(ValueError, match=reason):
        example.PrefixCache(kv, model, kind)
