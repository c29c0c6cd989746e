"""The caches of models that need GPUs, as vLLM's own layers describe them and its planning lays
them out. No model is made, so the numbers of layers and heads are given here.
"""

from types import SimpleNamespace as Fields
from typing import Any, NamedTuple
from unittest import mock

import torch
from vllm.model_executor.layers.attention.attention import Attention
from vllm.model_executor.layers.attention.mla_attention import MLAAttention
from vllm.model_executor.layers.mamba.mamba_utils import MambaStateShapeCalculator as StateShapes
from vllm.v1.core import kv_cache_planning as planning
from vllm.v1.core import single_type_kv_cache_manager as managers
from vllm.v1.core.kv_cache_manager import KVCacheManager
from vllm.v1.kv_cache_interface import MambaSpec
from vllm.v1.kv_cache_layout import KVCacheLayout
from vllm.v1.worker.utils import allocate_kv_cache

from p2pkv.adapters.vllm.cacheable import check_cacheable, layer_groups
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.vllm.worker.memory import WorkerMemory


class Model(NamedTuple):
    kv_heads: int
    layers: dict[str, Any]
    """The KVCacheLayerConfig of each layer on one rank."""
    layout: str = "LBNHC"
    draft: "Model | None" = None
    has_qkv_projections: bool = True

    @property
    def config(self):
        return Fields(
            get_total_num_kv_heads=lambda: self.kv_heads,
            get_total_num_hidden_layers=lambda: len(self.layers),
        )

    @property
    def all_layers(self):
        return self.layers | (self.draft.layers if self.draft else {})


def _engine_with(tokens, cache_dtype="auto"):
    return Fields(
        cache_config=Fields(block_size=tokens, cache_dtype=cache_dtype),
        model_config=Fields(dtype=torch.bfloat16),
        compilation_config=Fields(static_forward_context={}),
    )


def _heads(tokens, heads, size, ranks):
    layer = Fields(attn_type="decoder", sliding_window=None, kv_cache_dtype="auto")
    layer.num_kv_heads, layer.kv_cache_torch_dtype = max(1, heads // ranks), torch.bfloat16
    layer.head_size = layer.head_size_v = size
    return Attention.get_kv_cache_config(layer, _engine_with(tokens))


def _latent(tokens):
    layer = Fields(head_size=512 + 64, kv_cache_dtype="auto")
    layer.sliding_window = layer.topk_buffer_width = layer.indexer = None
    return MLAAttention.get_kv_cache_config(layer, _engine_with(tokens))


def _named(layer, numbers, name="attn"):
    return {f"model.layers.{number}.{name}": layer for number in numbers}


def _hybrid(full, linear, shapes, attention):
    """vLLM lengthens a block until a page of attention holds one recurrent state."""
    state = {"shapes": shapes, "dtypes": (torch.bfloat16, torch.float32)}
    size = MambaSpec(block_size=1, **state).page_size_bytes
    tokens = 16 * -(-size // attention(16).spec.page_size_bytes)
    page = attention(tokens)
    spec = MambaSpec(block_size=tokens, page_size_padded=page.spec.page_size_bytes, **state)
    recurrent = managers.MambaManager.layer_config(spec, enable_prefix_caching=True)
    return _named(page, range(full)) | _named(recurrent, range(full, full + linear), "linear")


def llama_3_70b(ranks):
    return Model(8, _named(_heads(16, 8, 128, ranks), range(80)))


def deepseek_v3(ranks):
    return Model(128, _named(_latent(64), range(61)))


def deepseek_v3_with_a_draft(ranks):
    draft = Model(8, _named(_heads(64, 8, 128, ranks), [61]))
    return deepseek_v3(ranks)._replace(draft=draft)


def qwen35_397b(ranks):
    shapes = StateShapes.gated_delta_net_state_shape(ranks, 16, 64, 128, 128, 4)
    layers = _hybrid(15, 45, shapes, lambda tokens: _heads(tokens, 2, 256, ranks))
    return Model(2, layers)


def qwen35_397b_with_mtp(ranks):
    target = qwen35_397b(ranks)
    layers = _named(target.layers["model.layers.0.attn"], [60])
    return target._replace(draft=Model(2, layers))


def kimi_linear(ranks):
    shapes = StateShapes.kda_state_shape(ranks, 32, 128)
    return Model(32, _hybrid(7, 20, shapes, _latent))


def qwen3_14b_with_dflash(ranks):
    page = _heads(16, 8, 128, ranks)
    window = managers.DFlashSlidingWindowManager.layer_config(page.spec, sliding_window=2048)
    draft = Model(8, _named(window, range(40, 45)))
    return Model(8, _named(page, range(40)), draft=draft)


def deepseek_v4_flash(ranks):
    """This is the format fp8_ds_mla with blocks of 256 tokens, as in vLLM's recipe."""
    from vllm.models.deepseek_v4 import attention, compressor
    from vllm.v1.attention.backends.mla.sparse_swa import DeepseekV4SWACache

    engine, layers = _engine_with(256, "fp8_ds_mla"), {}
    packed = {"dtype": torch.uint8, "cache_config": engine.cache_config}

    def add(kind, name, **arguments):
        with mock.patch(f"{kind.__module__}.get_current_vllm_config", return_value=engine):
            layers[name] = kind(prefix=name, **arguments).get_kv_cache_config(engine)

    def add_state(name, size, ratio):
        state = {"state_dim": 2 * size * (2 if ratio == 4 else 1), "dtype": torch.float32}
        with mock.patch.object(compressor, "dsv4_swa_replay_enabled", return_value=False):
            add(compressor.CompressorStateCache, f"{name}.state", compress_ratio=ratio, **state)

    for number, ratio in enumerate([0, 0, *[4, 128] * 20, 4]):
        name = f"model.layers.{number}.attn"
        add(DeepseekV4SWACache, f"{name}.swa", head_dim=512, window_size=128, **packed)
        if ratio:
            layer = Fields(compress_ratio=ratio, kv_cache_dtype="fp8_ds_mla", head_dim=512)
            layers[name] = attention.DeepseekV4Attention.get_kv_cache_config(layer, engine)
            add_state(name, 512, ratio)
        if ratio == 4:
            index = f"{name}.index"
            add(attention.DeepseekV4IndexerCache, index, head_dim=132, compress_ratio=4, **packed)
            add_state(index, 128, ratio)
    return Model(1, layers, "BLHNC")


def engine_of(model, ranks, rank=0):
    """Returns as much of a VllmConfig as the planning and the connector's worker read."""
    backend = Fields(get_name=lambda: "FLASH_ATTN")
    layers = {name: Fields(get_attn_backend=lambda: backend) for name in model.all_layers}
    for name, layer in layers.items():
        layer.is_draft_layer = name not in model.layers
    drafts = model.draft and Fields(draft_model_config=model.draft.config, target_model_config=None)
    return Fields(
        scheduler_config=Fields(disable_hybrid_kv_cache_manager=False),
        attention_config=Fields(hisparse_config=None),
        cache_config=Fields(
            get_resolved_kv_cache_layout=lambda: KVCacheLayout[model.layout],
            prefix_cache_retention_interval=0,
            enable_prefix_caching=True,
        ),
        parallel_config=Fields(
            rank=rank,
            world_size=ranks,
            tensor_parallel_size=ranks,
            pipeline_parallel_size=1,
            decode_context_parallel_size=1,
        ),
        model_config=model.config,
        speculative_config=drafts,
        compilation_config=Fields(static_forward_context=layers),
    )


def planned(model, ranks, naming="content"):
    """Returns the connector's LayerGroups, and the WorkerMemory of each rank."""
    engines = [engine_of(model, ranks, rank) for rank in range(ranks)]
    groups = planning.get_kv_cache_groups(engines[0], model.all_layers)
    config = planning.get_kv_cache_config_from_groups(engines[0], groups, 3)
    config.kv_tp_replicas = planning.kv_cache_groups_tp_replicas(groups, ranks)
    check_cacheable(config, engines[0])
    sizes = [group.block_size for group in groups]
    manager = KVCacheManager(
        config, 1 << 17, scheduler_block_size=max(sizes), hash_block_size=min(sizes)
    )
    caches = allocate_kv_cache(config, torch.device("cpu"), KVCacheLayout[model.layout])
    loaded = [each for each in (model, model.draft) if each and each.has_qkv_projections]
    heads = [dict.fromkeys(each.layers, each.kv_heads) for each in loaded]
    workers = [WorkerMemory(caches, config, e, Options(naming=naming), heads) for e in engines]
    return layer_groups(config, manager, min(sizes), 0), workers
