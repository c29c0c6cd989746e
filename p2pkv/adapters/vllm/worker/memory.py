"""What a worker of vLLM holds of each group of layers, and how its bytes are ordered."""

from __future__ import annotations

import platform
from collections.abc import Mapping
from typing import Any

import torch

from p2pkv.adapters import logs
from p2pkv.adapters.fingerprint.settings import digest_of
from p2pkv.adapters.vllm import internals
from p2pkv.adapters.vllm.identity.naming import BlockNaming
from p2pkv.adapters.vllm.metadata import LOG, WorkerFacts
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.vllm.worker import shards
from p2pkv.adapters.vllm.worker.batches import GroupMemory
from p2pkv.adapters.vllm.worker.finite_check import FiniteCheck
from p2pkv.adapters.vllm.worker.pages import TorchPages, pages_by_head, pages_of
from p2pkv.adapters.vllm.worker.shards import HeldShards
from p2pkv.transport.shared_memory import host_id

log = logs.logger(LOG)

BACKENDS_BY_HEAD = ("CPU_ATTN", "FLASH_ATTN", "FLASHINFER", "TRITON_ATTN")
"""These keep all that belongs to a KV head under that head's index in the cache's tensor."""
QUANTIZATIONS_BY_HEAD = ("NONE", "FP8_PER_TENSOR")
"""These keep no scales in the cache."""
ALL_LAYERS_ALIKE = (
    "gemma2",
    "gemma3_text",
    "glm4_moe",
    "gpt_oss",
    "llama",
    "llama4_text",
    "ministral",
    "mistral",
    "mixtral",
    "qwen2",
    "qwen2_moe",
    "qwen3",
    "qwen3_moe",
)
"""In these kinds of models every layer has the same number of KV heads."""


class WorkerMemory:
    """Describes one worker's cache memory. Raises ConfigError if blocks do not lie whole in it.

    ``caches`` has the tensor of each layer, ``config`` is the KVCacheConfig, and ``engine`` the
    VllmConfig.
    """

    def __init__(
        self, caches: Mapping[str, Any], config: Any, engine: Any, options: Options
    ) -> None:
        self._caches, self._config, self._engine = caches, config, engine
        parallel = engine.parallel_config
        self._rank = parallel.rank % parallel.world_size
        every = config.kv_cache_groups
        kept = [number for number, group in enumerate(every) if not internals.is_scratch(group)]
        groups = [every[number] for number in kept]
        whole = [self._whole_pages(group) for group in groups]
        layout = "+".join(map(self._layout_of_rank, groups, whole))
        cut = [self._by_head(group, options.shards_per_block) for group in groups]
        held = [shard for shard in cut if shard is not None]
        if len(held) == len(groups) and BlockNaming(options).cuts_by_head:
            pages = list(map(self._pages_by_head, groups, held, whole))
            layout_by_head = "+".join(map(self._layout_of_shard, groups, pages))
        else:
            # The stages of a hybrid model may differ in their replicas, and so in their numbering.
            staged = parallel.pipeline_parallel_size > 1 and len(groups) > 1
            replicas = 1 if staged else int(getattr(config, "kv_tp_replicas", 1))
            own = shards.by_rank(self._rank, replicas)
            held, pages, layout_by_head = [own] * len(groups), whole, ""
        # A scratch group has no pages here, so nothing can touch its blocks.
        self.groups = [GroupMemory(TorchPages([]), 0, writer=False)] * len(every)
        for number, own_pages, shard in zip(kept, pages, held, strict=True):
            check = self._check(every[number])
            self.groups[number] = GroupMemory(
                own_pages, shard.first, shard.writes, shard.replicas, check
            )
        if kernels := [each.kernels for each in pages if each.on_gpu]:
            log.info("kernels for a batch of blocks, by group of layers: %s", kernels)
        ranges = [range(g.first_shard, g.first_shard + g.pages.shards) for g in self.groups]
        host = str(host_id() or platform.node())
        self.facts = WorkerFacts(ranges, layout, layout_by_head, self._rank, host)

    def _whole_pages(self, group: Any) -> TorchPages:
        sizes = {name: spec.page_size_bytes for name, spec in internals.layer_specs(group).items()}
        return pages_of(self._caches, group.layer_names, self._config.num_blocks, sizes)

    def _check(self, group: Any) -> FiniteCheck | None:
        """A draft model's layers come last, and may not depend on the last one of its target."""
        layers = internals.model_layers(self._engine)
        numbers: dict[tuple[int, int], tuple[Any, Any]] = {}
        for name in group.layer_names:
            # The second state of a recurrent layer sums up all tokens, and is written whole.
            layer = layers.get(name)
            tensors = internals.cached_numbers(layer, self._caches[name])[:2]
            # With drafts, the first one has columns that a prefill leaves as they were.
            if self._engine.speculative_config and internals.is_recurrent(layer):
                tensors = tensors[1:]
            for tensor, dtype in tensors[-1:]:
                numbers.setdefault((tensor.data_ptr(), tensor.stride(0)), (tensor, dtype))
        last = 1 + internals.draft_layers(self._engine)
        return FiniteCheck.of(list(numbers.values()), self._config.num_blocks, last)

    # -- by KV head

    def _by_head(self, group: Any, shards_max: int) -> HeldShards | None:
        parallel = self._engine.parallel_config
        ranks = parallel.tensor_parallel_size
        if parallel.world_size != ranks or parallel.decode_context_parallel_size > 1:
            return None
        heads = [self._total_heads(*layer) for layer in internals.layer_specs(group).items()]
        return shards.by_head(heads, shards_max, self._rank, ranks)

    def _total_heads(self, name: str, spec: Any) -> int | None:
        """Returns the KV heads of a layer over all ranks, or None if it cannot be cut by them."""
        if getattr(spec, "max_tp_shards", None) == 1:
            return 1
        cache = self._caches[name]
        separable = (
            hasattr(spec, "num_kv_heads")
            and spec.num_head_slots is None
            and spec.kv_quant_mode.name in QUANTIZATIONS_BY_HEAD
            and self._backend(name).partition("/")[0] in BACKENDS_BY_HEAD
            and cache.dim() == 4
            and cache.shape[1] == spec.num_kv_heads
            and cache.nbytes == self._config.num_blocks * spec.unpadded_page_size_bytes
        )
        if not separable:
            return None
        of_model = self._engine.model_config.get_total_num_kv_heads()
        ranks = self._engine.parallel_config.tensor_parallel_size
        return shards.total_heads(spec.num_kv_heads, of_model, ranks, all_alike=self._all_alike())

    def _all_alike(self) -> bool:
        model = self._engine.model_config.hf_text_config
        return (
            model.model_type in ALL_LAYERS_ALIKE
            and not getattr(model, "is_heterogeneous", False)
            and self._engine.speculative_config is None
        )

    def _pages_by_head(self, group: Any, held: HeldShards, whole: TorchPages) -> TorchPages:
        specs = internals.layer_specs(group).values()
        if any(getattr(spec, "max_tp_shards", None) == 1 for spec in specs):
            return whole
        return pages_by_head(self._caches, group.layer_names, self._config.num_blocks, held.number)

    # -- layouts, which are part of fingerprints

    def _layout_of_rank(self, group: Any, pages: TorchPages) -> str:
        """Returns the layout of a rank's whole blocks.

        With one group it must stay that of p2pkv 0.2.0.
        """
        if not group.layer_names:
            return "no layers"
        cache = self._caches[group.layer_names[0]]
        shape = f"{tuple(cache.shape[1:])}/{cache.stride()[1:]}/{cache.dtype}"
        return self._layout(group, pages, shape, pages.block_bytes)

    def _layout_of_shard(self, group: Any, pages: TorchPages) -> str:
        cache = self._caches[group.layer_names[0]]
        shape = f"{tuple(cache.shape[2:])}/{cache.dtype}"
        return self._layout(group, pages, shape, pages.block_bytes // pages.shards)

    def _layout(self, group: Any, pages: TorchPages, shape: str, value_bytes: int) -> str:
        facts = [
            pages.device.type,
            str(getattr(self._config, "kv_cache_layout", "")),
            self._backend(group.layer_names[0]),
            shape,
            f"{len(group.layer_names)}x{value_bytes}",
        ]
        if pages.device.type == "cpu":
            facts.append(f"{platform.machine()}/{torch.backends.cpu.get_cpu_capability()}")
        if len(self._config.kv_cache_groups) > 1:
            facts.append(digest_of({"layers": " ".join(group.layer_names)}))
        return ",".join(facts)

    def _backend(self, name: str) -> str:
        layer = internals.model_layers(self._engine).get(name)
        backend = layer.get_attn_backend().get_name() if layer is not None else ""
        return f"{backend}/{getattr(layer, 'isa', '')}"
