"""Finds how many consecutive ranks hold identical data for a layer. If unsure, the count is 1.

Data that several ranks share needs to be stored only once. vLLM's layer spec provides the number
for MLA and recurrent states. For ordinary attention, the spec has only the KV heads per rank. A
single head may be unique to the rank or replicated on the next rank, and only the layer's QKV
projection shows which.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pkv.adapters.vllm import internals
from p2pkv.adapters.vllm.worker import sparse_attention

BACKENDS_BY_HEAD = ("CPU_ATTN", "FLASH_ATTN", "FLASHINFER", "TRITON_ATTN")
"""The attention backends whose cache tensor can be split by KV head along its head dimension."""


def projected_heads(engine: Any, model: Any) -> dict[str, int]:
    """Returns each attention layer's number of distinct KV heads over all ranks, by layer name.

    A layer is included only if its QKV projection has the same head count and size, and is sharded
    over all tensor-parallel ranks. ``engine`` is the VllmConfig, and ``model`` a loaded module or
    None.
    """
    if model is None:
        return {}
    ranks = engine.parallel_config.tensor_parallel_size
    names = {id(layer): name for name, layer in internals.model_layers(engine).items()}
    return sparse_attention.heads(model, names, ranks) | {
        names[id(layer)]: qkv.num_kv_heads * ranks // qkv.num_kv_head_replicas
        for layer, qkv in internals.attention_projections(model)
        if id(layer) in names
        and qkv.tp_size == ranks
        and (qkv.num_kv_heads, qkv.head_size) == (layer.num_kv_heads, layer.head_size)
    }


def replicas(engine: Any, name: str, spec: Any, heads: Mapping[str, int]) -> int:
    """Returns how many ranks hold the same bytes of a layer, given the ``projected_heads``."""
    parallel = engine.parallel_config
    ranks: int = parallel.tensor_parallel_size
    divides_tokens = parallel.decode_context_parallel_size > 1
    if divides_tokens and getattr(spec, "dcp_sharded", True):
        return 1
    shards = 1 if getattr(spec, "tp_replicated", False) else getattr(spec, "max_tp_shards", None)
    if shards is None and _has_one_head(spec) and _is_known_format(engine, name, spec, heads):
        shards = None if divides_tokens else heads.get(name)
    return ranks // shards if shards and ranks % shards == 0 else 1


def may_be_copied(engine: Any, name: str, spec: Any, heads: Mapping[str, int]) -> bool:
    """Returns True if a layer is probably stored redundantly: there are more ranks than KV heads,
    but ``replicas`` cannot prove which ranks hold the same data."""
    parallel = engine.parallel_config
    ranks = parallel.tensor_parallel_size // parallel.decode_context_parallel_size
    return (
        _has_one_head(spec)
        and ranks > heads.get(name, engine.model_config.get_total_num_kv_heads())
        and not internals.is_draft(internals.model_layers(engine).get(name))
        and replicas(engine, name, spec, heads) == 1
    )


def has_plain_heads(engine: Any, name: str, spec: Any) -> bool:
    """Returns True if a layer's cache stores each KV head's data separately."""
    return (
        hasattr(spec, "num_kv_heads")
        and spec.num_head_slots is None
        and internals.backend_name(engine, name) in BACKENDS_BY_HEAD
    )


def _is_known_format(engine: Any, name: str, spec: Any, heads: Mapping[str, int]) -> bool:
    """Returns True if ranks with the same KV head of a layer are known to cache the same bytes."""
    if has_plain_heads(engine, name, spec) or sparse_attention.includes(engine, name):
        return True
    # FlashInfer's NVFP4 format depends only on the head and the checkpoint's scales. It is accepted
    # only beside sparse layers, so that other models keep their fingerprints and stored blocks.
    return (
        internals.backend_name(engine, name) == "FLASHINFER"
        and spec.kv_quant_mode.name == "NVFP4"
        and any(sparse_attention.includes(engine, other) for other in heads)
    )


def _has_one_head(spec: Any) -> bool:
    return getattr(spec, "num_kv_heads", None) == 1
