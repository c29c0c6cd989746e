"""The three kinds of model, and the sizes of their pools. Does no I/O."""

from __future__ import annotations

from typing import Any, NamedTuple

from ..busy.workloads import HEAD_SIZE, KV_HEADS, LAYERS, TOKEN_BYTES, WINDOW_TOKENS

VOCABULARY = 200
"""bfloat16 holds each of so many tokens exactly, as the ``marks`` need."""
MODEL_TOKENS_MAX = 16_384
GPU_TOKENS = 32_768
WINDOW_POOL_SHARE = 0.8
"""By default, SGLang's pool for windows has this share of the tokens of its main pool."""
_KEY_HEADS, _VALUE_HEADS, _CONVOLVED_TOKENS = 2, 16, 3
STATE_BYTES = LAYERS * (
    _VALUE_HEADS * HEAD_SIZE * HEAD_SIZE * 4
    + (2 * _KEY_HEADS + _VALUE_HEADS) * HEAD_SIZE * _CONVOLVED_TOKENS * 2
)
"""Each recurrent layer has a matrix in float32 for each head, and its last inputs in bfloat16."""
SIZES = {
    "vocab_size": VOCABULARY,
    "hidden_size": 32,
    "intermediate_size": 32,
    "num_attention_heads": KV_HEADS,
    "num_key_value_heads": KV_HEADS,
    "head_dim": HEAD_SIZE,
    "max_position_embeddings": MODEL_TOKENS_MAX,
}


class Model(NamedTuple):
    family: str
    """The name of its class in transformers begins with this."""
    config: dict[str, Any]
    has_windows: bool = False
    states: int = 0
    """The GPU has room for so many recurrent states."""

    @property
    def gpu_bytes(self) -> int:
        """Returns the size of all of an engine's pools on the GPU."""
        tokens = GPU_TOKENS * (1 + WINDOW_POOL_SHARE * self.has_windows)
        return round(tokens * TOKEN_BYTES) + self.states * STATE_BYTES

    def pool_options(self, factor: float = 1.0) -> dict[str, int]:
        """Returns SGLang's options for pools of this many times the usual size."""
        sizes = {"max_total_tokens": GPU_TOKENS, "max_mamba_cache_size": self.states}
        return {name: round(size * factor) for name, size in sizes.items() if size}


def _alternating(kind: str) -> dict[str, Any]:
    layers = [kind, "full_attention"] * LAYERS
    return SIZES | {"num_hidden_layers": len(layers), "layer_types": layers}


_WINDOWS = {"sliding_window": WINDOW_TOKENS, "mlp_layer_types": ["dense"] * 2 * LAYERS}
_RECURRENT = {
    "full_attention_interval": 2,
    "linear_key_head_dim": HEAD_SIZE,
    "linear_value_head_dim": HEAD_SIZE,
    "linear_num_key_heads": _KEY_HEADS,
    "linear_num_value_heads": _VALUE_HEADS,
    # SGLang reads these two on a CPU.
    "linear_num_key_heads_cpu": _KEY_HEADS,
    "linear_num_value_heads_cpu": _VALUE_HEADS,
    "num_experts": 2,
    "num_experts_per_tok": 1,
    "moe_intermediate_size": 32,
    "shared_expert_intermediate_size": 32,
}
MODELS = {
    "full": Model("Llama", SIZES | {"num_hidden_layers": LAYERS}),
    "windows": Model("Mellum", _alternating("sliding_attention") | _WINDOWS, has_windows=True),
    "recurrent": Model("Qwen3Next", _alternating("linear_attention") | _RECURRENT, states=64),
}
