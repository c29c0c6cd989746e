"""Tiny models whose only purpose is to give vLLM's cache a layout. Needs transformers.

Each layer forms a KV cache group of its own, whose blocks have ``BLOCK_BYTES`` per KV head.
"""

from __future__ import annotations

from pathlib import Path

import torch
import transformers

from lib.playback.scale import BLOCK_BYTES, BLOCK_TOKENS
from lib.traces import TRACE_BLOCK_TOKENS

WIDTH = BLOCK_BYTES // (2 * BLOCK_TOKENS * torch.float32.itemsize)
SIZES = {
    "vocab_size": 64,
    "hidden_size": WIDTH,
    "intermediate_size": WIDTH,
    "head_dim": WIDTH,
    "max_position_embeddings": 1 << 17,
}
WINDOW = {
    "num_hidden_layers": 2,
    "layer_types": ["sliding_attention", "full_attention"],
    "sliding_window": 128 * BLOCK_TOKENS // TRACE_BLOCK_TOKENS,
}
"""As in gpt-oss, every second layer has a window of 128 tokens."""
RECURRENT = {
    "hybrid_override_pattern": "MMM*",
    "mamba_num_heads": 2,
    "mamba_head_dim": WIDTH,
    "ssm_state_size": 16,
    "n_groups": 1,
    "chunk_size": BLOCK_TOKENS,
}
"""As in Qwen3.5, three of four layers are recurrent, and a state takes one block."""
ARCHITECTURES = {
    "full": ("Llama", {"num_hidden_layers": 1}),
    "window": ("Ministral", WINDOW),
    "recurrent": ("NemotronH", RECURRENT),
}


def write_model(folder: Path, kind: str, heads: int, layers: int | None, **changes: int) -> None:
    architecture, fields = ARCHITECTURES[kind]
    fields = fields | changes
    if layers:
        fields = fields | {"num_hidden_layers": layers}
    model = getattr(transformers, f"{architecture}ForCausalLM")
    sizes = SIZES | {"num_attention_heads": heads, "num_key_value_heads": heads}
    model(model.config_class(**sizes | fields)).save_pretrained(folder)
