"""Runs vLLM on a small model with random weights, and verifies the output after a hit in p2pkv.

The reference is the output after a hit in vLLM's own prefix cache, which runs the same kernels on
the same shapes. A full prefill rounds differently, and may generate different tokens.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable
from functools import partial
from importlib import import_module
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from p2pkv.commands.gpu.checks.rank import GpuRank, comes_true
from p2pkv.commands.gpu.plan import CLUSTER
from p2pkv.errors import DeadlineExceeded

VOCABULARY, LAYERS, HEADS, KV_HEADS, HEAD_SIZE, MLP_SIZE = 512, 4, 4, 2, 128, 512
"""With this shape, one KV head of a 16-token block has 32 KiB, enough to use the mirrored path."""
WEIGHT_SPREAD = 0.1
"""The weights' standard deviation, large enough for the output to depend on the whole prompt."""
PREFIX_TOKENS, TAIL_TOKENS, OUTPUT_TOKENS = 512, 8, 16
ROUNDS = 3
HITS_S = 60.0
"""The timeout for the first saves and hits, which begin only after the weights are hashed."""
VARIABLES = {
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",  # A hang then shows the engine's own stacks.
    "VLLM_NO_USAGE_STATS": "1",
    "HF_HUB_OFFLINE": "1",
    "VLLM_USE_FLASHINFER_SAMPLER": "0",  # Building it can take minutes.
}


class Generated(NamedTuple):
    tokens: list[int]
    cached: int
    """The tokens of the prompt that were not computed."""


class HitTrial(NamedTuple):
    """An engine's outputs for one prompt, after a hit in its own cache and after one in p2pkv."""

    own: Generated
    loaded: Generated
    unrelated: Generated
    """The output for another prefix. Unless it differs, a broken load could not show either."""

    @property
    def has_hit(self) -> bool:
        return self.loaded.cached == self.own.cached > 0


def try_hit(
    generate: Callable[[list[int]], Generated],
    forget: Callable[[], object],
    chance: Random,
    prefix_tokens: int = PREFIX_TOKENS,
) -> HitTrial:
    """Sends a new prompt to an engine several times. ``forget`` empties the engine's own cache."""
    prefix, other = (chance.choices(range(3, VOCABULARY), k=prefix_tokens) for _ in range(2))
    tail = chance.choices(range(3, VOCABULARY), k=TAIL_TOKENS)
    generate(prefix + tail)
    own = generate(prefix + tail)
    forget()
    # This also overwrites the blocks that vLLM allocates first, so that leftover KV data cannot
    # hide a broken load.
    unrelated = generate(other + tail)
    return HitTrial(own, generate(prefix + tail), unrelated)


def _write_model(folder: Path) -> None:
    """Writes a Llama with random weights, and without a tokenizer."""
    torch, safetensors = import_module("torch"), import_module("safetensors.torch")
    hidden, kv_size = HEADS * HEAD_SIZE, KV_HEADS * HEAD_SIZE
    config = {
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        "torch_dtype": "bfloat16",
        "vocab_size": VOCABULARY,
        "hidden_size": hidden,
        "intermediate_size": MLP_SIZE,
        "num_hidden_layers": LAYERS,
        "num_attention_heads": HEADS,
        "num_key_value_heads": KV_HEADS,
        "head_dim": HEAD_SIZE,
        "max_position_embeddings": 1024,
        "tie_word_embeddings": False,
    }
    projections = {
        "self_attn.q": (hidden, hidden),
        "self_attn.o": (hidden, hidden),
        "mlp.gate": (MLP_SIZE, hidden),
        "mlp.up": (MLP_SIZE, hidden),
        "mlp.down": (hidden, MLP_SIZE),
        "self_attn.k": (kv_size, hidden),
        "self_attn.v": (kv_size, hidden),
    }
    matrices = dict.fromkeys(("model.embed_tokens", "lm_head"), (VOCABULARY, hidden))
    norms = ["model.norm"]
    for number in range(LAYERS):
        layer = f"model.layers.{number}"
        norms += [f"{layer}.input_layernorm", f"{layer}.post_attention_layernorm"]
        matrices |= {f"{layer}.{name}_proj": size for name, size in projections.items()}
    chance = torch.Generator().manual_seed(0)
    tensors = {f"{name}.weight": torch.ones(hidden).bfloat16() for name in norms}
    for name, size in matrices.items():
        tensors[f"{name}.weight"] = (WEIGHT_SPREAD * torch.randn(size, generator=chance)).bfloat16()
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps(config))
    safetensors.save_file(tensors, folder / "model.safetensors", metadata={"format": "pt"})


def _has_gpu() -> bool:
    return bool(import_module("torch").cuda.device_count())


def _start(folder: Path, endpoint: str) -> Any:
    """Starts vLLM in this process, with the node at this endpoint."""
    os.environ.update(VARIABLES)
    of_device: dict[str, Any] = {"gpu_memory_utilization": 0.3}
    if not _has_gpu():
        os.environ.setdefault("VLLM_CPU_OMP_THREADS_BIND", "nobind")
        of_device = {
            "dtype": "float32",
            "kv_cache_memory_bytes": 64 << 20,
            "distributed_executor_backend": "uni",
        }
    # Force loads. Otherwise the cost model would skip them, since this model prefills so fast.
    options = {"cluster": CLUSTER, "seeds": endpoint, "cache": {"compute_bytes_per_s": 0}}
    return import_module("vllm").LLM(
        model=str(folder),
        skip_tokenizer_init=True,
        enforce_eager=True,  # Compiling would take longer than all other checks together.
        max_model_len=1024,
        max_num_seqs=4,
        enable_prefix_caching=True,
        disable_log_stats=False,
        kv_transfer_config={
            "kv_connector": "P2PKVConnector",
            "kv_connector_module_path": "p2pkv.adapters.vllm",
            "kv_role": "kv_both",
            "kv_load_failure_policy": "recompute",
            "kv_connector_extra_config": options,
        },
        **of_device,
    )


def _generate(llm: Any, prompt: list[int], tokens: int = OUTPUT_TOKENS) -> Generated:
    sampling = import_module("vllm").SamplingParams(
        temperature=0, max_tokens=tokens, ignore_eos=True, detokenize=False
    )
    (output,) = llm.generate([{"prompt_token_ids": prompt}], sampling, use_tqdm=False)
    return Generated(list(output.outputs[0].token_ids), output.num_cached_tokens or 0)


def _forget(llm: Any) -> None:
    """Resets vLLM's prefix cache.

    The reset fails while saves pin blocks, and only a later step unpins them. So this runs dummy
    requests until the reset succeeds.
    """
    if not comes_true(lambda: _generate(llm, [3], 1) and llm.reset_prefix_cache()):
        raise DeadlineExceeded("the engine's saves did not release their blocks")


def check_hit(rank: GpuRank) -> None:
    _write_model(folder := Path(rank.setup.folder) / "model")
    llm, chance = _start(folder, rank.setup.endpoint), Random(0)
    hits, end = list[HitTrial](), time.monotonic() + HITS_S
    while len(hits) < ROUNDS and time.monotonic() < end:
        if (trial := try_hit(partial(_generate, llm), partial(_forget, llm), chance)).has_hit:
            hits.append(trial)
    same = all(hit.loaded.tokens == hit.own.tokens for hit in hits)
    are_conclusive = all(hit.unrelated.tokens != hit.own.tokens for hit in hits)
    rank.add(
        "vLLM's tokens after a hit",
        0,
        device="GPU" if _has_gpu() else "CPU",
        hits=len(hits),
        same_tokens=same,
        prefix_matters=are_conclusive,
        metrics=_metrics(llm),
        right=len(hits) == ROUNDS and same and are_conclusive,
    )


def _metrics(llm: Any) -> dict[str, float]:
    ours = [metric for metric in llm.get_metrics() if metric.name.startswith("vllm:p2pkv_")]
    return {metric.name: metric.value for metric in ours if getattr(metric, "value", 0)}
