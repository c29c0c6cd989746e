"""The shape of Qwen3-8B, and the sizes of its caches. Does no I/O."""

from __future__ import annotations

from ..busy.workloads import TOKEN_BYTES as SIMULATED_TOKEN_BYTES
from ..busy.workloads import WORKLOADS, Setup

LAYERS, KV_HEADS, HEAD_SIZE = 36, 8, 128
HIDDEN_SIZE, MLP_SIZE = 4096, 12288
CONFIG = {
    "architectures": ["Qwen3ForCausalLM"],
    "model_type": "qwen3",
    "dtype": "bfloat16",
    "vocab_size": 151_936,
    "hidden_size": HIDDEN_SIZE,
    "intermediate_size": MLP_SIZE,
    "num_hidden_layers": LAYERS,
    "num_attention_heads": 32,
    "num_key_value_heads": KV_HEADS,
    "head_dim": HEAD_SIZE,
    "max_position_embeddings": 40_960,
    "rope_theta": 1e6,
    "tie_word_embeddings": False,
}
HEAD_BYTES = 2 * HEAD_SIZE * 2
"""A head has a key and a value in bfloat16 for each token."""
TOKEN_BYTES = LAYERS * KV_HEADS * HEAD_BYTES
BLOCK_TOKENS = 16
"""This is vLLM's default on a GPU."""
STEP_TOKENS = 8192
"""This is vLLM's default limit for a step on an H100 or H200."""


def conversations_of(workload: str) -> Setup:
    """Returns a workload of the round busy for one engine, with the same sizes in tokens."""
    setup = WORKLOADS[workload].setup
    store_tokens = setup.memory_bytes // setup.engines // SIMULATED_TOKEN_BYTES
    return setup._replace(engines=1, memory_bytes=store_tokens * TOKEN_BYTES)


TIGHT, QUEUED = conversations_of("turns_saturated"), conversations_of("turns_queued")
CACHE_TOKENS = TIGHT.cache_tokens
