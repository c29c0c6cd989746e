"""A whole SGLang engine with the manual's command, for each kind of KV cache."""

from __future__ import annotations

import random
import re
from contextlib import closing

import pytest
from clusters import Cluster
from sglang_engine import Engine, as_in_the_manual, tiny_model_of
from vllm_models import LATENT, QWEN, SLIDING

from p2pkv.adapters.sglang.locator import RUN_TOKENS

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("default"), pytest.mark.timeout(900)]

HIT = RUN_TOKENS + 256
"""The last page is in another run than the first, so a wrong position gives it a wrong key."""
TURN = 320
TEXT = random.Random(0).choices(range(2, 512), k=HIT + TURN + 9)
SIZES = {"max_total_tokens": 16384, "context_length": 2048}

YARN = {"rope_type": "yarn", "factor": 2.0, "original_max_position_embeddings": 2048}
MLA = LATENT | {"rope_scaling": YARN, "moe_layer_freq": 1}
WINDOWS = SLIDING | {"sliding_window": 128, "head_dim": 32, "mlp_layer_types": ["dense"] * 2}
RECURRENT = QWEN | {
    "full_attention_interval": 2,
    "linear_num_key_heads_cpu": QWEN["linear_num_key_heads"],
    "linear_num_value_heads_cpu": QWEN["linear_num_value_heads"],
    "num_experts": 2,
    "num_experts_per_tok": 1,
    "moe_intermediate_size": 32,
    "shared_expert_intermediate_size": 32,
}
DRAFT = {
    "speculative_algorithm": "STANDALONE",
    "speculative_num_steps": 1,
    "speculative_eagle_topk": 1,
    "speculative_num_draft_tokens": 2,
}
KINDS = {
    "full_attention": ("Llama", {}, {}, {"kv": "MHA"}),
    "mla": ("DeepseekV3", MLA, {}, {"kv": "MLA"}),
    "sliding_windows": ("Mellum", WINDOWS, {}, {"kv": "MHA", "swa": "MHA"}),
    "recurrent_state": (
        "Qwen3Next",
        RECURRENT,
        {"max_mamba_cache_size": 64},
        {"kv": "MHA", "mamba": "Mamba"},
    ),
    "draft_model": ("Llama", {}, DRAFT, {"kv": "MHA", "draft": "MHA"}),
}
"""The model's family and config, the engine's arguments, and the class of each host pool."""


def generate(engine, tokens):
    """Returns the output with its number of verification steps, and the loaded tokens.

    Wrong pages of a draft model change only the number of steps.
    """
    answer, steps = engine.call("generate_with_steps", input_ids=TEXT[: tokens + 9], new_tokens=24)
    engine.flush()
    return (answer.tokens, steps), answer.loaded


@pytest.mark.parametrize("kind", KINDS)
def test_the_manuals_command_hits_with_the_right_output(etcd, tmp_path, kind):
    family, config, arguments, classes = KINDS[kind]
    model = tiny_model_of(tmp_path / "model", family, **config)
    if arguments is DRAFT:
        arguments = DRAFT | {"speculative_draft_model_path": str(model)}
    with (
        Cluster(1, etcd=etcd, memory_limit_bytes=128 << 20) as cluster,
        cluster.client(timeout=60.0) as kv,
        closing(
            Engine(model, tmp_path / "log", **as_in_the_manual(cluster) | SIZES | arguments)
        ) as engine,
    ):
        engine.wait_for_fingerprint()
        of_next_turn, loaded = generate(engine, HIT + TURN)
        assert loaded == 0
        kv.delete_range("kv:")
        computed, loaded = generate(engine, HIT)
        assert loaded == 0

        assert generate(engine, HIT) == (computed, HIT)
        assert generate(engine, HIT + TURN) == (of_next_turn, HIT)
        assert generate(engine, HIT + TURN) == (of_next_turn, HIT + TURN)
        assert "Traceback" not in engine.log

        # The output must depend on the pages of each pool, or the checks above prove nothing.
        for pool, name in classes.items():
            (prefix,) = re.findall(rf"pool {pool}: keys begin with (\S+);.*{name}", engine.log)
            pages = {key: bytes(kv.get(key)) for key, _ in kv.scan_keys(prefix)}
            assert all(b"@host}" in key for key in pages)
            kv.delete_range(prefix)
            kv.batch_put({key: bytes(len(page)) for key, page in pages.items()})
            corrupted, loaded = generate(engine, HIT)
            assert loaded == HIT
            assert corrupted != computed, pool
            kv.batch_put(pages)
