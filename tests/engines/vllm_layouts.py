"""Workers without kernels that give a plain model the cache layout of newer ones.

vLLM's own planning, scheduler and cache manager then treat it as they treat those models.
"""

import dataclasses
import os
from unittest import mock

import torch
import vllm_stand_ins
from vllm.v1 import kv_cache_interface as specs
from vllm.v1.core import single_type_kv_cache_manager as managers
from vllm_stand_ins import WorkerWithoutKernels

WINDOW = 64


def _fields(spec):
    return {
        field.name: getattr(spec, field.name) for field in dataclasses.fields(specs.AttentionSpec)
    }


def _ring(layer):
    """One block for each request, as the indexers of GLM-5.3-Flash and Qwen3.8-Flash-Next have."""
    if hasattr(layer, "spec"):  # since 0.35
        return managers.CircularBufferManager.layer_config(layer.spec)
    return specs.CircularBufferSpec(**_fields(layer))


def _replayed(layer):
    """A window that is computed again after a hit, as that of DeepSeek V4.1 is."""
    window = {"sliding_window": WINDOW, "bounded_replay": True}
    if hasattr(layer, "spec"):
        return managers.SlidingWindowManager.layer_config(layer.spec, **window)
    latent = {"head_size": 2 * layer.head_size, "head_size_v": 0}  # The page keeps its size.
    return specs.SlidingWindowMLASpec(**_fields(layer) | latent | window)


def _sliding(layer, window=WINDOW):
    if hasattr(layer, "spec"):
        return managers.SlidingWindowManager.layer_config(layer.spec, sliding_window=window)
    return specs.SlidingWindowSpec(**_fields(layer), sliding_window=window)


def _chunked(layer):
    chunks = {"attention_chunk_size": WINDOW}
    if hasattr(layer, "spec"):
        return managers.ChunkedLocalAttentionManager.layer_config(layer.spec, **chunks)
    return specs.ChunkedLocalAttentionSpec(**_fields(layer), **chunks)


def _draft_window(layer):
    return managers.DFlashSlidingWindowManager.layer_config(layer.spec, sliding_window=WINDOW)


def _change_layer(worker, place, change):
    layer = list(worker.vllm_config.compilation_config.static_forward_context.values())[place]
    name = "get_kv_cache_config" if hasattr(layer, "get_kv_cache_config") else "get_kv_cache_spec"
    usual = getattr(layer, name)
    setattr(layer, name, lambda config: change(usual(config)))


def reshape_layer(worker, place, block_tokens, window=None):
    """Gives a layer another block size and a sliding window. Its page keeps its bytes."""

    def reshaped(layer):
        spec = getattr(layer, "spec", layer)
        size = spec.head_size * spec.block_size // block_tokens
        new = dataclasses.replace(spec, block_size=block_tokens, head_size=size, head_size_v=size)
        assert new.page_size_bytes == spec.page_size_bytes
        layer = new if layer is spec else dataclasses.replace(layer, spec=new)
        return _sliding(layer, window) if window else layer

    _change_layer(worker, place, reshaped)


class WorkerWithWindow(WorkerWithoutKernels):
    """Gives the first layer a sliding window or chunked attention, as the variable WINDOW says."""

    def load_model(self, **options):
        super().load_model(**options)
        _change_layer(self, 0, {"sliding": _sliding, "chunked": _chunked}[os.environ["WINDOW"]])


class WorkerWithDraftWindow(WorkerWithoutKernels):
    """Keeps the last layer as that of a DFlash draft, but lets it decide the answer."""

    def load_model(self, **options):
        super().load_model(**options)
        _change_layer(self, -1, _draft_window)

    def _next_token(self, name, new_tokens):
        attend = vllm_stand_ins._attend

        def as_a_draft(cache, manager, table, numbers, end):
            seen = attend(cache, manager, table, numbers, end)
            # A draft's first token comes behind the target's last, and so does its window.
            return seen[1:] if manager.get_num_skipped_tokens(end) else seen

        with mock.patch.object(vllm_stand_ins, "_attend", as_a_draft):
            return super()._next_token(name, new_tokens)


class WorkerWithScratch(WorkerWithoutKernels):
    """Makes scratch of the first layer, of the kind that the variable SCRATCH names."""

    def load_model(self, **options):
        super().load_model(**options)
        _change_layer(self, 0, {"ring": _ring, "replayed": _replayed}[os.environ["SCRATCH"]])

    def _next_token(self, name, new_tokens):
        attend = vllm_stand_ins._attend

        def or_scribble(cache, manager, table, numbers, end):
            if type(manager) is managers.FullAttentionManager:
                return attend(cache, manager, table, numbers, end)
            cache[[block for block in table if block]] = float("nan")
            return torch.zeros(0)

        with mock.patch.object(vllm_stand_ins, "_attend", or_scribble):
            return super()._next_token(name, new_tokens)


class WorkerWithLookahead(WorkerWithoutKernels):
    """Has the hash of a block cover the token behind it, as MTP and EAGLE do since 0.33."""

    def load_model(self, **options):
        super().load_model(**options)
        self.vllm_config.num_hash_lookahead_tokens = 1
