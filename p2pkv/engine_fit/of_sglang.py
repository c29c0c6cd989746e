"""What the adapter for SGLang relies on. A new use of one of SGLang's objects gets a name here."""

from __future__ import annotations

from p2pkv.engine_fit.rules import Contains, ContainsOnly, FitRule, Implements, Uses

_SRT = "sglang.srt"
_STORAGE = f"{_SRT}.mem_cache.hicache_storage"
_POOLS = f"{_SRT}.mem_cache.pool_host"
_SCHEDULER = f"{_SRT}.managers.scheduler"

REQUESTS_THAT_WRITE = """UpdateWeightFromDiskReqInput UpdateWeightsFromDistributedReqInput
    UpdateWeightsFromTensorReqInput UpdateWeightsFromIPCReqInput BeginWeightUpdateReqInput
    PluginWeightUpdateReqInput"""
"""These control requests reach SGLang's weight updater, and bring new weights."""
REQUESTS_THAT_DO_NOT_WRITE = """InitWeightsUpdateGroupReqInput DestroyWeightsUpdateGroupReqInput
    EndWeightUpdateReqInput GetWeightsByNameReqInput CheckWeightsReqInput
    ReleaseMemoryOccupationReqInput ResumeMemoryOccupationReqInput"""
"""These control requests reach it too, and bring none."""

_INTERFACE: list[FitRule] = [
    Implements(
        f"{_STORAGE}:HiCacheStorage",
        by="p2pkv.adapters.sglang.storage:P2PKVStorage",
        own="figures why_miss close",
        hooks_since={"consumes_kv_hints": (1, 0), "rank_keyed_mha_drafts": (1, 0)},
    ),
    Uses(
        f"{_STORAGE}:HiCacheStorageConfig",
        """model_name extra_config tp_rank tp_size pp_rank pp_size attn_cp_rank attn_cp_size
        dcp_rank dcp_size is_mla_model should_split_heads tp_lcm_size enable_storage_metrics""",
    ),
    Uses(
        f"{_STORAGE}:HiCacheStorageConfig",
        "is_rank_replicated kv_sharded_store unified_suffixes unified_pool_plans",
        since=(1, 0),
    ),
    Uses(f"{_STORAGE}:HiCacheStorageExtraInfo", "prefix_keys extra_info"),
    Uses(f"{_STORAGE}:PoolTransfer", "name keys host_indices hit_policy indices_from_pool"),
    Uses(f"{_STORAGE}:PoolTransfer", "block_pages", since=(1, 0)),
    Uses(
        _STORAGE, "PoolTransferResult(kv_hit_pages, extra_pool_hit_pages, restorable_prefix_pages)"
    ),
    Uses(
        f"{_POOLS}.mha:MHATokenToKVPoolHost",
        """page_size layout dtype kv_buffer get_page_buffer_meta(indices)
        get_split_heads_page_buffer_meta(indices, split_factor) get_data_page(index, flat=)
        get_dummy_flat_data_page() set_from_flat_data_page(index, data_page)""",
    ),
    Uses(f"{_POOLS}.mha:MHATokenToKVPoolHost", "layer_num target_layer_num"),
    Uses(f"{_POOLS}.mha:MHATokenToKOnlyPoolHost", "k_buffer"),
    Uses(
        f"{_POOLS}.mla:MLATokenToKVPoolHost",
        """kv_buffer k_buffer v_buffer layer_num target_layer_num kv_lora_rank
        dsa_kv_cache_store_fp8""",
    ),
    Uses(f"{_POOLS}.mamba:MambaPoolHost", "temporal_buffer conv_buffer mtp_draft_buffer_infos"),
    Uses(
        f"{_POOLS}.base:HostKVCache",
        "logical_page_size storage_format_tag",
        since=(1, 0),
    ),
    Uses(f"{_SRT}.observability.metrics_collector", "StorageMetrics()"),
]

# The adapter finds the scheduler on the stack, and wraps some of its methods.
_WRAPPED: list[FitRule] = [
    Uses(
        f"{_SCHEDULER}:Scheduler",
        """tp_worker draft_worker tree_cache weight_updater forward_ct decode_offload_manager
        init_request_dispatcher _request_dispatcher _add_request_to_queue(req=, ...)
        _prefetch_kvcache(req=, ...) _record_kv_event_lora_name(req, name)""",
    ),
    Contains(_SCHEDULER, ("\nclass Scheduler(",)),
    Contains(f"{_SCHEDULER}:Scheduler", ("self._request_dispatcher(",)),
    Contains(f"{_SCHEDULER}:Scheduler", ("self._add_request_to_queue(",)),
    Contains(f"{_SCHEDULER}:Scheduler", ("self._prefetch_kvcache(",)),
    Contains(f"{_SCHEDULER}:Scheduler.flush_cache", ("self.tree_cache.reset()",)),
    Contains(
        f"{_SCHEDULER}:Scheduler.__init__",
        (
            "init_model_worker(",
            "build_kv_cache(",
            "init_weight_updater(",
            "init_request_dispatcher(",
        ),
    ),
    # An update of the weights that the adapter does not notice would lead to wrong pages.
    ContainsOnly(
        f"{_SCHEDULER}:Scheduler.init_request_dispatcher",
        pattern=r"(\w+),\s+self\.weight_updater\.",
        known=f"{REQUESTS_THAT_WRITE} {REQUESTS_THAT_DO_NOT_WRITE}",
    ),
    Uses(
        f"{_SRT}.mem_cache.unified_radix_cache:UnifiedRadixCache",
        """hicache_storage_pass_prefix_keys tree_core get_prefix_hash_values(node_id) enable_storage
        pp_size ongoing_write_through write_backup_storage(node_id)""",
    ),
    Uses(
        f"{_SRT}.mem_cache.unified_cache.unified_tree_core:UnifiedTreeCore",
        "get_hash_values(node_id) collect_path_info(end_node_ids)",
    ),
    Uses(f"{_SRT}.mem_cache.unified_cache.unified_tree_core_interface:TreePathNodeInfo", "node_id"),
    Contains(f"{_SCHEDULER}:Scheduler", ("tree_cache.get_prefix_hash_values(",)),
    Uses(f"{_SRT}.managers.io_struct", "PdRoleSwitchReqInput"),
    Contains(f"{_SRT}.constants:GPU_MEMORY_TYPE_WEIGHTS", ('"weights"',)),
]

_INSPECTED: list[FitRule] = [
    Uses(
        f"{_SCHEDULER}:Req",
        """extra_key lora_id input_embeds positional_embed_overrides multimodal_inputs
        origin_input_ids last_host_node""",
    ),
    Uses(f"{_SCHEDULER}:SchedulerWeightUpdaterManager", "_session offload_tags"),
    Uses(f"{_SRT}.managers.tp_worker:TpModelWorker", "model_runner weight_update_runners()"),
    Uses(f"{_SRT}.speculative.base_spec_worker:BaseSpecWorker", "weight_update_runners()"),
    Uses(
        f"{_SRT}.model_executor.model_runner:ModelRunner",
        "model model_config load_config kv_cache_dtype lora_manager",
    ),
    Uses(
        f"{_SRT}.configs.model_config:ModelConfig",
        "model_path revision hf_config hf_text_config context_len embedding_model_spec",
    ),
    Uses(f"{_SRT}.configs.embedding_model_spec:EmbeddingModelSpec", "bidirectional_attention"),
    Uses(f"{_SRT}.configs.load_config:LoadConfig", "load_format download_dir"),
    Uses(
        f"{_SRT}.disaggregation.decode_kvcache_offload_manager:DecodeKVCacheOffloadManager",
        "ongoing_backup",
    ),
    Uses(f"{_SRT}.model_loader.loader", "maybe_add_mtp_safetensors"),
    Uses(f"{_SRT}.model_loader.loader:DefaultModelLoader", "load_model _prepare_weights"),
    Uses(f"{_SRT}.model_loader.loader:RunaiModelStreamerLoader", "load_model _prepare_weights"),
    Uses(f"{_SRT}.lora.lora_manager:LoRAManager", "loras"),
    Uses(f"{_SRT}.lora.lora:LoRAAdapter", "config layers embedding_layers added_tokens_embeddings"),
    Uses(f"{_SRT}.lora.lora:LoRALayer", "weights"),
    Uses(f"{_SRT}.lora.lora_config:LoRAConfig", "hf_config added_tokens_config"),
    Uses(f"{_SRT}.managers.mm_schedule", "embedding_cache"),
    Uses(f"{_SRT}.mem_cache.multimodal_cache:MultiModalStaticCache", "clear()"),
    Uses(f"{_SRT}.runtime_context", "get_context()"),
    Uses(f"{_SRT}.runtime_context:RuntimeContext", "server_args resolved_server_args_dict()"),
    Uses(f"{_SRT}.arg_groups.arg_utils", "namespace_of(cls)"),
]

RELIED_ON = {"P2PKVStorage": [*_INTERFACE, *_WRAPPED, *_INSPECTED]}
