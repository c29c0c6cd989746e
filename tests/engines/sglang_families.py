"""Builds one rank's attention layer and device pools for each kind of model, from SGLang's classes.

All sizes are real, except that one layer stands for those with recurrent states or plain windows.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from dataclasses import dataclass, field
from importlib import import_module
from types import SimpleNamespace
from typing import Any

PAGES = 2
HIDDEN = QUERY_HEADS = 16


def srt(path):
    module, name = path.split(":")
    return getattr(import_module(f"sglang.srt.{module}"), name)


def dtype(name):
    return getattr(import_module("torch"), name)


@dataclass(frozen=True)
class Family:
    pool: Callable
    """One of the functions below that build a device pool."""
    layers: int
    """The layers that cache every token."""
    attention: Callable | None = None
    """One of the functions below that build a layer, or None for MLA."""
    heads: int = 1
    width: int = 128
    page: int = 64
    dtype: str = "bfloat16"
    repeats: int = 1
    """The layers with a state, or those with a window times the window's pages."""
    state_heads: tuple[int, int] = (0, 0)
    """The key heads and value heads of a recurrent layer."""
    more_states: dict[str, Any] = field(default_factory=dict)
    """Further arguments of the class that holds the states."""
    more: dict[str, Any] = field(default_factory=dict)
    """Further arguments of the device pool's class."""

    @property
    def tokens(self):
        return PAGES * self.page


# -- attention layers


def plain_attention(family):
    """Has the two parts that decide a rank's heads in most models, such as Llama."""
    layer = import_module("torch").nn.Module()
    qkv = srt("layers.linear:QKVParallelLinear")(HIDDEN, family.width, QUERY_HEADS, family.heads)
    attention = srt("layers.radix_attention:RadixAttention")
    layer.qkv_proj, layer.attn = qkv, attention(qkv.num_heads, family.width, 1, qkv.num_kv_heads, 0)
    return layer


def _config(family):
    return {
        "hidden_size": HIDDEN,
        "intermediate_size": HIDDEN,
        "num_attention_heads": QUERY_HEADS,
        "num_key_value_heads": family.heads,
        "head_dim": family.width,
        "max_position_embeddings": family.tokens,
        "rms_norm_eps": 1e-6,
        "rope_parameters": {"rope_type": "default", "rope_theta": 1e4},
    }


def minimax_attention(family):
    sparse = {"sparse_num_index_heads": 4, "sparse_index_dim": 128}
    config = SimpleNamespace(
        **_config(family), qk_norm_type="per_head", sparse_attention_config=sparse
    )
    layer = srt("models.minimax_m3:MiniMaxM3Attention")
    return layer(config, is_sparse_attention_layer=True, disable_index_value=True)


def qwen_attention(family):
    config = srt("configs.qwen3_5:Qwen3_5TextConfig")(**_config(family), full_attention_interval=1)
    return srt("models.qwen3_5:Qwen3_5AttentionDecoderLayer")(config, 0, build_stages=False)


def qwen_sparse_attention(family):
    """Adds the indexer as SGLang's subclass does, which can be built only within a whole model."""
    sizes = {"n_heads": 4, "kv_heads": 1, "head_dim": 128, "budget": 2048, "compress_ratio": 4}
    config = SimpleNamespace(hidden_size=HIDDEN, **{f"indexer_{n}": v for n, v in sizes.items()})
    layer, indexer = qwen_attention(family), srt("layers.attention.qsa.qsa_indexer:QSAIndexer")
    layer.indexer = indexer(config, 0, rotary_emb=layer.rotary_emb)
    return layer


# -- device pools: each function returns the table of requests, and the pool's allocator


def _build(path, family, **arguments):
    """Passes those of the common arguments that the class takes in this release."""
    kind, ranks = srt(f"mem_cache.{path}"), srt("runtime_context:get_parallel")().tp_size
    common = {
        "size": family.tokens,
        "size_swa": family.tokens,
        "page_size": family.page,
        "dtype": dtype(family.dtype),
        "device": "cpu",
        "enable_memory_saver": False,
        "need_sort": False,
        "layer_num": family.layers,
        "start_layer": 0,
        "end_layer": family.layers,
        "full_attention_layer_ids": list(range(family.layers)),
        "head_num": max(1, family.heads // ranks),
        "head_dim": family.width,
        "row_width": family.tokens,
        "max_context_len": family.tokens,
    }
    taken = inspect.signature(kind).parameters
    if "device" not in taken:  # It forwards its arguments.
        taken = inspect.signature(kind.__base__).parameters
    return kind(**{name: common[name] for name in common if name in taken} | arguments)


def _paged(path, family, allocator="allocator:PagedTokenToKVPoolAllocator", **arguments):
    pool = _build(path, family, **arguments, **family.more)
    requests = _build("memory_pool:ReqToTokenPool", family, size=1)
    return requests, _build(allocator, family, kvcache=pool)


WINDOW_ALLOCATOR = "allocator.swa:SWATokenToKVPoolAllocator"


def heads(family):
    return _paged("memory_pool:MHATokenToKVPool", family)


def latents(family):
    return _paged("memory_pool:MLATokenToKVPool", family)


def sparse_latents(family):
    return _paged("memory_pool:DSATokenToKVPool", family)


def windows(family):
    one_layer = {"swa_attention_layer_ids": [family.layers]}
    return _paged("swa_memory_pool:SWAKVPool", family, WINDOW_ALLOCATOR, **one_layer)


def compressed(family):
    return _paged(
        "deepseek_v4_memory_pool:DeepSeekV4TokenToKVPool",
        family,
        WINDOW_ALLOCATOR,
        max_num_reqs=1,
        full_size=family.tokens,
        swa_size=family.tokens,
        swa_page_size=family.page,
        c4_size=family.tokens // 4,
        c128_size=family.tokens // 128,
        c4_state_pool_size=8 * PAGES,
        c128_state_pool_size=128,
        c4_state_dtype=dtype("float32"),
        c128_state_dtype=dtype("float32"),
        qk_nope_head_dim=448,
        qk_rope_head_dim=64,
        indexer_head_dim=128,
    )


def minimax(family, path="memory_pool:MiniMaxSparseKVPool"):
    sparse = list(range(len(family.more["dense_layer_ids"]), family.layers))
    return _paged(
        path,
        family,
        idx_head_dim=128,
        sparse_layer_ids=sparse,
        disable_value_sparse_layer_ids=sparse,
    )


def minimax_nvfp4(family):
    return minimax(family, "minimax_m3_nvfp4_pool:MiniMaxM3Nvfp4KVPool")


def recurrent(family, path="memory_pool:HybridLinearKVPool"):
    ranks, layers = srt("runtime_context:get_parallel")().tp_size, [family.layers]
    keys, values = family.state_heads
    shape = srt("configs.mamba_utils:KimiLinearStateShape").create(
        tp_world_size=ranks, num_k_heads=keys, num_heads=values, head_dim=128
    )
    requests = _build(
        "memory_pool:HybridReqToTokenPool",
        family,
        size=1,
        mamba_size=1,
        mamba_spec_state_size=1,
        cache_params=srt("configs.mamba_utils:KimiLinearCacheParams")(shape=shape, layers=layers),
        mamba_layer_ids=layers,
        enable_mamba_extra_buffer=True,
        **family.more_states,
    )
    state = getattr(requests, "state", None)  # new in SGLang 1.0
    _, allocator = _paged(path, family, mamba_pool=state.pool if state else requests.mamba_pool)
    allocator.state = state
    return requests, allocator


def qwen_sparse(family):
    return recurrent(family, "qsa_kv_pool:QSATokenToKVPool")
