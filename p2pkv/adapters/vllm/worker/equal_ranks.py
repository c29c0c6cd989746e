"""Finds how many consecutive ranks hold the same bytes of a layer. In doubt the answer is one.

vLLM's spec of a layer tells that for MLA and for recurrent states. Of ordinary attention it has
only the heads of one rank. If that is one head, it may be the rank's own or a copy of the next
rank's, and only the model's number of heads can decide.
"""

from __future__ import annotations

from typing import Any

from p2pkv.adapters.vllm import internals

BACKENDS_BY_HEAD = ("CPU_ATTN", "FLASH_ATTN", "FLASHINFER", "TRITON_ATTN")
"""These keep all that belongs to a KV head under that head's index in the cache's tensor."""
ALL_LAYERS_ALIKE = (
    "falcon_h1",
    "gemma2",
    "gemma3_text",
    "glm4_moe",
    "glm4_moe_mtp",
    "gpt_oss",
    "granitemoehybrid",
    "llama",
    "llama4_text",
    "ministral",
    "mistral",
    "mixtral",
    "nemotron_h",
    "nemotron_h_mtp",
    "qwen2",
    "qwen2_moe",
    "qwen3",
    "qwen3_5_moe_text",
    "qwen3_5_mtp",
    "qwen3_5_text",
    "qwen3_moe",
    "qwen3_next",
    "qwen3_next_mtp",
)
"""In these kinds of models, every layer of attention has the KV heads of the model's config."""


def replicas(engine: Any, name: str, spec: Any) -> int:
    """Returns the ranks that hold the same bytes of a layer. ``engine`` is the VllmConfig."""
    parallel = engine.parallel_config
    ranks: int = parallel.tensor_parallel_size
    divides_tokens = parallel.decode_context_parallel_size > 1
    if divides_tokens and getattr(spec, "dcp_sharded", True):
        return 1
    shards = 1 if getattr(spec, "tp_replicated", False) else getattr(spec, "max_tp_shards", None)
    if shards is None and _has_one_head(spec) and has_plain_heads(engine, name, spec):
        shards = None if divides_tokens else certain_heads(engine, name)
    return ranks // shards if shards and ranks % shards == 0 else 1


def may_be_copied(engine: Any, name: str, spec: Any) -> bool:
    """Returns True if each rank stores a layer, although the model has more ranks than KV heads."""
    parallel = engine.parallel_config
    ranks = parallel.tensor_parallel_size // parallel.decode_context_parallel_size
    return (
        _has_one_head(spec)
        and ranks > engine.model_config.get_total_num_kv_heads()
        and not internals.is_draft(internals.model_layers(engine).get(name))
        and replicas(engine, name, spec) == 1
    )


def has_plain_heads(engine: Any, name: str, spec: Any) -> bool:
    """Returns True if a layer's cache has the bytes of each KV head by themselves."""
    return (
        hasattr(spec, "num_kv_heads")
        and spec.num_head_slots is None
        and internals.backend_name(engine, name) in BACKENDS_BY_HEAD
    )


def certain_heads(engine: Any, name: str) -> int | None:
    """Returns the KV heads of a layer over all ranks, or None if they are not certain."""
    layers, owners = internals.model_layers(engine), [engine.model_config]
    if draft := internals.draft_model(engine):
        if internals.is_draft(layers.get(name)):
            owners = [draft]
        elif not any(map(internals.is_draft, layers.values())):  # This vLLM may mark no layer.
            owners.append(draft)
    heads = set(map(_heads_of_all_layers, owners))
    return heads.pop() if len(heads) == 1 else None


def _heads_of_all_layers(model: Any) -> int | None:
    config = model.hf_text_config
    if config.model_type not in ALL_LAYERS_ALIKE or getattr(config, "is_heterogeneous", False):
        return None
    return int(model.get_total_num_kv_heads())


def _has_one_head(spec: Any) -> bool:
    return getattr(spec, "num_kv_heads", None) == 1
