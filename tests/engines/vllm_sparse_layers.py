"""Constructs vLLM's sparse attention layers for one tensor-parallel rank, without a GPU.

Their heads have the real sizes, but the hidden size is tiny.
"""

import sys
from contextlib import contextmanager
from functools import cache
from importlib import import_module
from importlib.util import find_spec, module_from_spec
from types import SimpleNamespace as Fields
from unittest import mock

import torch
import without_torchvision  # noqa: F401
from vllm.config import DeviceConfig, VllmConfig, set_current_vllm_config
from vllm.distributed import parallel_state

HIDDEN = 16
COMMON = {
    "hidden_size": HIDDEN,
    "rms_norm_eps": 1e-6,
    "max_position_embeddings": 64,
    "rope_parameters": {"rope_type": "default", "rope_theta": 1e6},
}


def text_module(path):
    """Imports a module of ``vllm.models`` without its image code, which needs torchvision."""
    package = f"vllm.models.{path.partition('.')[0]}"
    if package not in sys.modules:
        sys.modules[package] = module_from_spec(find_spec(package))
        for name in ("mm_preprocess", "vision_tower"):
            sys.modules[f"{package}.common.{name}"] = mock.MagicMock()
    return import_module(f"vllm.models.{path}")


@cache
def _config():
    return VllmConfig(device_config=DeviceConfig("cpu"))


@contextmanager
def as_rank(rank, ranks, tokens, dtype="auto"):
    """Yields the current VllmConfig, with blocks of this many tokens and no layers yet."""
    engine = _config()
    engine.model_config = Fields(dtype=torch.bfloat16, uses_mrope=False, multimodal_config=None)
    engine.cache_config.block_size, engine.cache_config.cache_dtype = tokens, dtype
    engine.compilation_config.static_forward_context = {}
    group = Fields(world_size=ranks, rank_in_group=rank)
    with mock.patch.object(parallel_state, "_TP", group), set_current_vllm_config(engine):
        yield engine


def minimax_m3(engine, number):
    heads = {"num_attention_heads": 64, "num_key_value_heads": 4, "head_dim": 128}
    index = {"n_heads": 4, "head_dim": 128, "topk_blocks": 16, "block_size": 128, "local_blocks": 1}
    config = Fields(**COMMON, **heads, **{f"index_{name}": index[name] for name in index})
    return text_module("minimax_m3.nvidia.model").MiniMaxM3SparseAttention(
        config, number, prefix=f"model.layers.{number}", cache_config=engine.cache_config
    )


def qwen38_flash_next(engine, number):
    heads = {"num_attention_heads": 24, "num_key_value_heads": 2, "head_dim": 256}
    index = {"n_heads": 4, "kv_heads": 1, "head_dim": 128, "budget": 2048, "compress_ratio": 4}
    return text_module("qwen4_exp.nvidia.model").Qwen4ExpQSAAttention(
        vllm_config=engine,
        config=Fields(**COMMON, **heads, **{f"indexer_{name}": index[name] for name in index}),
        layer_id=number,
        topk_indices_buffer=torch.empty(0),
        prefix=f"model.layers.{number}",
    )


def load_cached_weights(layer):
    """Loads a fixed checkpoint with the layer's own loader. Returns this rank's weights for the
    keys and values, and those for the index keys, by the names of their caches."""
    qkv, rows = layer.qkv_proj, layer.total_num_kv_heads * layer.head_dim
    is_minimax = hasattr(layer.indexer, "index_cache")
    index = layer.indexer.index_cache if is_minimax else layer.indexer.compressed_key_cache
    shards = {
        layer.layer_name: {"k": rows, "v": rows} if is_minimax else {1: rows, 2: rows},
        index.prefix: {"index_k": layer.idx_head_dim} if is_minimax else {3: layer.index_qk_size},
    }
    weights = {}
    for name, sizes in shards.items():
        qkv.weight.data.zero_()
        for shard, size in sizes.items():
            checkpoint = torch.arange(float(size * HIDDEN)).view(size, HIDDEN)
            qkv.weight.weight_loader(qkv.weight, checkpoint, shard)
        assert qkv.weight.any()
        weights[name] = qkv.weight.data.numpy().tobytes()
    return weights
