"""The models that the engines serve."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any, NamedTuple

from .conversations import BLOCK_TOKENS, Tokenize
from .rounds import LARGE_PROMPTS, LARGE_TOKENS

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
OWN_CACHE_TOKENS = 3072
"""An engine's own cache holds so many tokens, which is less than two prompts."""


class Model(NamedTuple):
    folder: str
    dtype: str
    token_bytes: int
    """The KV cache takes so much for each token."""
    cache_tokens: int = OWN_CACHE_TOKENS
    baseline_cache_tokens: int = OWN_CACHE_TOKENS
    """The engine without a store has this cache instead."""
    answer_tokens: int = 16


def fetch() -> tuple[Path, Tokenize]:
    """Returns the folder of MODEL and its tokenizer. The first call downloads 270 MB."""
    from huggingface_hub import snapshot_download
    from transformers import AutoTokenizer

    folder = snapshot_download(MODEL, allow_patterns=["*.json", "*.safetensors", "merges.txt"])
    template = AutoTokenizer.from_pretrained(folder).apply_chat_template
    return Path(folder), lambda chat: template(chat, add_generation_prompt=True, return_dict=False)


def chat_model(source: Path, folder: Path, layers: int) -> Model:
    """Returns the first layers of MODEL. Each layer adds as much time and cache as any other."""
    from transformers import LlamaForCausalLM

    model = LlamaForCausalLM.from_pretrained(source)
    del model.model.layers[layers:]
    model.config.num_hidden_layers = layers
    # Without instructions for bfloat16, that is several times slower than float32.
    is_native = "bf16" in Path("/proc/cpuinfo").read_text()
    return _saved(model, source, folder, "bfloat16" if is_native else "float32")


def large_model(source: Path, folder: Path) -> Model:
    """Returns a random model with the cache of Llama-3-8B and next to no weights."""
    import torch
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=49152, hidden_size=16, intermediate_size=32, num_hidden_layers=32,
        num_attention_heads=8, num_key_value_heads=8, head_dim=128, max_position_embeddings=8192,
    )  # fmt: skip
    one_prompt = LARGE_TOKENS + 2 * BLOCK_TOKENS  # Its last token takes a block, and vLLM another.
    return _saved(LlamaForCausalLM(config), source, folder, "bfloat16")._replace(
        cache_tokens=one_prompt, baseline_cache_tokens=LARGE_PROMPTS * one_prompt, answer_tokens=1
    )


def _saved(model: Any, source: Path, folder: Path, dtype: str) -> Model:
    import torch

    kind, config = getattr(torch, dtype), model.config
    model.to(kind).save_pretrained(folder)
    for name in ("tokenizer.json", "tokenizer_config.json"):
        shutil.copy(source / name, folder)
    numbers = 2 * config.num_hidden_layers * config.num_key_value_heads * config.head_dim
    return Model(str(folder), dtype, numbers * kind.itemsize)
