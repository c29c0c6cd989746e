"""Counts the distinct KV heads of MiniMax M3's and Qwen3.8-Flash-Next's sparse attention layers.

Such a layer owns its QKV projection, and an indexer with a cache of its own. vLLM's specs do not
say which ranks hold the same bytes, but the sources of vLLM 0.32 to 0.36 show it:

- Every rank projects all tokens. Sequence parallelism gathers them before the attention.
- The projection loads the same K and V weights on ``num_kv_head_replicas`` consecutive ranks, and
  the same index key weights on all ranks. The norms and the rotary embedding are not sharded.
- Quantization is deterministic. Its scales are either one constant per layer, or computed from the
  values of one token and head, as in NVFP4.
- The indexer's own context parallelism divides only the reads of its cache among the ranks.

Before you add a class or a backend, check these points in its source. For any other, each rank
stores its own copy. Untested on GPUs.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pkv.adapters.vllm import internals

_LAYERS = ("MiniMaxM3SparseAttention", "Qwen4ExpQSAAttention")
_BACKENDS = ("MINIMAX_M3_SPARSE", "QWEN4_EXP_QSA_TRITON")
_INDEXER_BACKENDS = (
    "MINIMAX_M3_SPARSE_INDEXER",
    "QWEN4_EXP_QSA_INDEXER",
    "QWEN4_EXP_EXP_QSA_STATE",  # before vLLM 0.34
)


def heads(model: Any, names: Mapping[int, str], ranks: int) -> dict[str, int]:
    """Returns the number of distinct KV heads of each sparse layer and indexer cache, by name.

    ``names`` maps the ``id`` of each layer in vLLM's forward context to its name.
    """
    found = {}
    for layer in model.modules():
        if type(layer).__name__ not in _LAYERS or id(layer) not in names:
            continue
        qkv = getattr(layer, "qkv_proj", None)
        qkv = getattr(qkv, "base_layer", qkv)  # With LoRA enabled, vLLM wraps each linear layer.
        replicas = getattr(qkv, "num_kv_head_replicas", 0)
        if not replicas or getattr(qkv, "tp_size", 0) != ranks or _backend(layer) not in _BACKENDS:
            continue
        found[names[id(layer)]] = layer.num_kv_heads * ranks // replicas
        for cache in layer.modules():
            if id(cache) in names and _backend(cache) in _INDEXER_BACKENDS:
                found[names[id(cache)]] = 1
    return found


def includes(engine: Any, name: str) -> bool:
    """Returns True if a layer has the backend of a sparse layer or its indexer cache."""
    return _backend(internals.model_layers(engine).get(name)) in _BACKENDS + _INDEXER_BACKENDS


def _backend(module: Any) -> str:
    return str(module.get_attn_backend().get_name()) if hasattr(module, "get_attn_backend") else ""
