"""Lets SGLang run on a machine without a GPU, when this directory is on PYTHONPATH.

Everything that a storage backend has to do with is SGLang's own: radix tree, controller, threads,
host pools, scheduler. Stood in for are the copies between device and host pools, the allocation
of pinned memory, and the operators of torchvision that its wheel for CUDA defines.
"""

from __future__ import annotations

import importlib.abc
import importlib.util
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from types import ModuleType
from typing import Any

TORCHVISION = (
    "roi_align",
    "_roi_align_backward",
    "ps_roi_align",
    "_ps_roi_align_backward",
    "roi_pool",
    "_roi_pool_backward",
    "ps_roi_pool",
    "_ps_roi_pool_backward",
    "deform_conv2d",
    "_deform_conv2d_backward",
    "nms",
    "qnms",
)


def copy_tokens(
    src_layers: Any, dst_layers: Any, src_indices: Any, dst_indices: Any, page_size: int
) -> None:
    for source, target in zip(src_layers, dst_layers, strict=True):
        target[dst_indices] = source[src_indices]


def layers_to_pages(
    src_ptrs: Any, dst_ptrs: Any, src_indices: Any, dst_indices: Any, page_size: int
) -> None:
    """From layers [tokens, ...], keys before values, to pages [pages, layers, page_size, ...]."""
    layers, pages = len(src_ptrs) // len(dst_ptrs), dst_indices[::page_size] // page_size
    for half, target in enumerate(dst_ptrs):
        for layer in range(layers):
            tokens = src_ptrs[half * layers + layer][src_indices]
            target[pages, layer] = tokens.view(len(pages), page_size, *tokens.shape[1:])


def pages_to_layer(
    src_ptrs: Any, dst_ptrs: Any, src_indices: Any, dst_indices: Any, layer_id: int, page_size: int
) -> None:
    pages = src_indices[::page_size] // page_size
    for source, target in zip(src_ptrs, dst_ptrs, strict=True):
        target[dst_indices] = source[pages, layer_id].reshape(-1, *target.shape[1:])


def stand_in_for_copies(module: Any) -> None:
    module.transfer_kv_direct = copy_tokens
    module.transfer_kv_all_layer_direct_lf_pf = layers_to_pages
    module.transfer_kv_per_layer_direct_pf_lf = pages_to_layer


def stand_in_for_pinned_memory(module: Any) -> None:
    import torch

    def allocate(dims: Any, dtype: Any, device: str, *_: Any, **__: Any) -> Any:
        return torch.zeros(dims, dtype=dtype, device=device)

    module.ALLOC_MEMORY_FUNCS["cpu"] = allocate


def never_pin(module: Any) -> None:
    module.HICACHE_HOST_MEMORY_RESERVE_BYTES = 0  # 10 GB, of what small machines have
    base = module.HostKVCache
    initialise = base.__init__

    def __init__(self: Any, *args: Any, **kwargs: Any) -> None:
        initialise(self, *args, **{**kwargs, "pin_memory": False})

    base.__init__ = __init__


class TorchWithoutPins:
    """Stands for ``torch`` in a module that asks for pinned tensors without looking for a GPU."""

    def __getattr__(self, name: str) -> Any:
        found = getattr(sys.modules["torch"], name)
        if name not in ("tensor", "zeros"):
            return found
        return lambda *args, **kwargs: found(*args, **{**kwargs, "pin_memory": False})


def never_pin_loras(module: Any) -> None:
    module.torch.Tensor.pin_memory = lambda tensor: tensor
    module.torch = TorchWithoutPins()


def skip_moves_within_the_cache(module: Any) -> None:
    """With this and the next, an engine with a draft model starts. See also sglang_kernels.py."""
    module.copy_all_layer_kv_cache_cpu = lambda *_, **__: None


def skip_attention_of_drafts(module: Any) -> None:
    module.DraftBackendFactory._create_backend = lambda *_, **__: None


def read_windows_from_their_pool(module: Any) -> None:
    """The backend writes a window's layers at the slots of their own pool, but reads them at those
    of full attention. The backends for GPUs translate both."""
    backend = module.TorchNativeAttnBackend

    def translating(attend: Any) -> Any:
        def run(
            self: Any, q: Any, o: Any, k: Any, v: Any, slots: Any, *more: Any, **named: Any
        ) -> Any:
            if self.use_sliding_window_kv_pool and named["sliding_window_size"] is not None:
                slots = self.token_to_kv_pool.translate_loc_from_full_to_swa(slots.long())
            return attend(self, q, o, k, v, slots, *more, **named)

        return run

    for name in ("_run_sdpa_forward_extend", "_run_sdpa_forward_decode"):
        setattr(backend, name, translating(getattr(backend, name)))


def always_attend_to_latents(module: Any) -> None:
    """The torch backend reads keys only from the pool, so it cannot prefill MLA as MHA."""
    method = module.AttnForwardMethod.MLA
    module.DeepseekV2AttentionMLA.dispatch_attn_forward_method = lambda *_, **__: method


def never_pad_heads(module: Any) -> None:
    """Ranks on a CPU would get empty heads where those on GPUs get copies."""
    module.adjust_config_with_unaligned_cpu_tp = lambda config, *_, **__: config


def find_ninja() -> None:
    """SGLang compiles its hash function, and the environment of a test is not activated."""
    with suppress(ImportError):
        os.environ["PATH"] += os.pathsep + importlib.import_module("ninja").BIN_DIR


def define_operators() -> None:
    import torch

    for name in TORCHVISION:
        try:
            torch.library.define(f"torchvision::{name}", "(Tensor a) -> Tensor")
        except RuntimeError:
            return  # they are there


def define_operators_of_qwen3_5() -> None:
    """The processor of all Qwen models imports this model, which looks its operators up at once."""
    import torch

    for name in (
        "fused_sigmoid_mul",
        "fused_qk_gemma_rmsnorm",
        "fused_qk_gemma_rmsnorm_with_gate",
        "fused_qkvzba_split_reshape_cat_contiguous",
    ):
        torch.library.define(f"sgl_kernel::{name}_cpu", "(Tensor a) -> Tensor")


AFTER: dict[str, Callable[[ModuleType], None]] = {
    "sglang.kernels.ops.kvcache.cache_move": skip_moves_within_the_cache,
    "sglang.srt.configs.update_config": never_pad_heads,
    "sglang.srt.speculative.draft_utils": skip_attention_of_drafts,
    "sglang.srt.layers.attention.torch_native_backend": read_windows_from_their_pool,
    "sglang.srt.lora.backend.torch_backend": never_pin_loras,
    "sglang.srt.lora.layers": never_pin_loras,
    "sglang.srt.mem_cache.pool_host.base": never_pin,
    "sglang.srt.mem_cache.pool_host.common": stand_in_for_pinned_memory,
    "sglang.srt.mem_cache.pool_host.mamba": stand_in_for_copies,
    "sglang.srt.mem_cache.pool_host.mha": stand_in_for_copies,
    "sglang.srt.mem_cache.pool_host.mla": stand_in_for_copies,
    "sglang.srt.models.deepseek_v2": always_attend_to_latents,
}
BEFORE: dict[str, Callable[[], None]] = {
    "sglang.srt.mem_cache.cpp_utils.native_hash": find_ninja,
    "sglang.srt.models.qwen3_5": define_operators_of_qwen3_5,
    "torchvision": define_operators,
}


class Finder(importlib.abc.MetaPathFinder):
    """Lets the changes follow, or go before, the execution of a module."""

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> Any:
        if before := BEFORE.pop(name, None):
            before()
        change = AFTER.pop(name, None)
        if change is None or (spec := importlib.util.find_spec(name)) is None:
            return None
        loader: Any = spec.loader
        execute = loader.exec_module

        def exec_module(module: ModuleType) -> None:
            execute(module)
            change(module)

        loader.exec_module = exec_module
        return spec


# A fixture runs this file before each test, until one of them has imported SGLang.
if not any(type(finder).__module__ == __name__ for finder in sys.meta_path):
    sys.meta_path.insert(0, Finder())
