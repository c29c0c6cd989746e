"""The models that the engines serve."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any, NamedTuple

from .conversations import BLOCK_TOKENS, Prompt, Tokenize
from .rounds import LARGE_PROMPTS, LARGE_TOKENS
from .workloads import VOCABULARY, WINDOW_TOKENS, Workload

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
OWN_CACHE_TOKENS = 3072
"""An engine's own cache holds so many tokens, which is less than two prompts."""
TINY_HEAD_SIZE = 64
TINY_LAYER_TOKEN_BYTES = 2 * TINY_HEAD_SIZE * 4
"""A layer of a tiny model has one head, with a key and a value in float32 for each token."""
ROUNDING = 0.01
"""Logits that are closer than this may come in either order."""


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
        vocab_size=49152,
        hidden_size=16,
        intermediate_size=32,
        num_hidden_layers=32,
        num_attention_heads=8,
        num_key_value_heads=8,
        head_dim=128,
        max_position_embeddings=8192,
    )
    one_prompt = LARGE_TOKENS + 2 * BLOCK_TOKENS  # Its last token takes a block, and vLLM another.
    return _saved(LlamaForCausalLM(config), source, folder, "bfloat16")._replace(
        cache_tokens=one_prompt, baseline_cache_tokens=LARGE_PROMPTS * one_prompt, answer_tokens=1
    )


class TinyModel:
    """A random model with the layers of a workload, which is written to ``folder``.

    Its weights are large, so that a wrong block changes the answer.
    """

    def __init__(self, workload: Workload, folder: Path) -> None:
        import torch
        import transformers

        transformers.logging.disable_progress_bar()
        torch.set_num_threads(1)
        torch.manual_seed(0)
        sizes = {
            "vocab_size": VOCABULARY,
            "hidden_size": 64,
            "intermediate_size": 64,
            "num_hidden_layers": workload.window_layers + workload.full_layers,
            "num_attention_heads": 1,
            "num_key_value_heads": 1,
            "head_dim": TINY_HEAD_SIZE,
            "max_position_embeddings": 4096,
            "initializer_range": 0.2,
            "tie_word_embeddings": False,
        }
        if workload.window_layers:
            kinds = ["sliding_attention"] * workload.window_layers
            kinds += ["full_attention"] * workload.full_layers
            config = transformers.Gemma3TextConfig(
                layer_types=kinds, sliding_window=WINDOW_TOKENS, query_pre_attn_scalar=16, **sizes
            )
        else:
            config = transformers.LlamaConfig(**sizes)
        self._model = transformers.AutoModelForCausalLM.from_config(config).eval()
        self._model.save_pretrained(folder)
        self.folder = str(folder)
        self._checked: list[tuple[Prompt, list[bool]]] = []
        """Sequences, and whether each of their tokens after the first is the likeliest one."""

    def would_answer(self, prompt: Prompt, answer: Prompt) -> bool:
        """Returns True if each token of the answer is the likeliest one without any cache.

        A sequence that begins an earlier one is not computed again, so ask for later turns first.
        """
        tokens = prompt + answer
        for longer, are_likeliest in self._checked:
            if longer[: len(tokens)] == tokens:
                return all(are_likeliest[len(prompt) - 1 : len(tokens) - 1])
        self._checked.append((tokens, self._are_likeliest(tokens)))
        return self.would_answer(prompt, answer)

    def _are_likeliest(self, tokens: Prompt) -> list[bool]:
        import torch

        with torch.inference_mode():
            logits = self._model(torch.tensor([tokens[:-1]]), use_cache=False).logits[0]
        behind = logits.amax(1) - logits[range(len(logits)), list(tokens[1:])]
        return (behind < ROUNDING).tolist()


def _saved(model: Any, source: Path, folder: Path, dtype: str) -> Model:
    import torch

    kind, config = getattr(torch, dtype), model.config
    model.to(kind).save_pretrained(folder)
    for name in ("tokenizer.json", "tokenizer_config.json"):
        shutil.copy(source / name, folder)
    numbers = 2 * config.num_hidden_layers * config.num_key_value_heads * config.head_dim
    return Model(str(folder), dtype, numbers * kind.itemsize)
