"""The vLLM APIs that the adapters depend on. List every newly used vLLM name here."""

from __future__ import annotations

from p2pkv.engine_fit.rules import ContainsOnly, FitRule, Implements, Uses

_TRANSFER = "vllm.distributed.kv_transfer"
_CONNECTORS = f"{_TRANSFER}.kv_connector.v1"
_ENCODERS = "vllm.distributed.ec_transfer.ec_connector"
_CORE = "vllm.v1.core"
_OFFLOAD = "vllm.v1.kv_offload"
_TIERS = f"{_OFFLOAD}.tiering.base"

# All three adapters use these APIs to track weight updates and to derive block keys.
_IDENTITY: list[FitRule] = [
    Uses(
        "vllm.v1.engine.core:EngineCore",
        """vllm_config model_executor scheduler request_block_hasher is_sleeping()
        add_request(request=, ...) collective_rpc(method=, ...) _reset_caches
        reset_prefix_cache(reset_running_requests=, reset_connector=, ...)
        preprocess_add_request sleep(level=, ...)
        add_lora(lora_request=, ...) remove_lora(lora_id=, ...)""",
    ),
    Uses("vllm.v1.engine.core:EngineCoreProc", "input_queue"),
    Uses("vllm.v1.engine:EngineCoreRequestType", "WAKEUP"),
    Uses("vllm.v1.executor.abstract:Executor", "collective_rpc(method, args=)"),
    Uses(f"{_CORE}.sched.scheduler:Scheduler", "get_num_unfinished_requests()"),
    Uses(
        "vllm.v1.worker.gpu_worker:Worker",
        """vllm_config model_runner get_model() reload_weights update_weights
        finish_weight_update""",
    ),
    Uses("vllm.v1.worker.gpu.model_runner:GPUModelRunner", "execute_model execute_model_state"),
    Uses(
        "vllm.v1.worker.gpu.model_runner:ExecuteModelState", "hidden_states slot_mappings_by_layer"
    ),
    Uses("vllm.forward_context:ForwardContext", "slot_mapping"),
    Uses("vllm.v1.worker.worker_base:WorkerWrapperBase", "init_device() vllm_config worker"),
    Uses("vllm.model_executor.model_loader:DefaultModelLoader", "load_model _prepare_weights"),
    Uses(
        "vllm.model_executor.model_loader:RunaiModelStreamerLoader", "load_model _prepare_weights"
    ),
    Uses("vllm.v1.request:Request", "request_id block_hashes lora_request mm_features kv_hints"),
    Uses("vllm.v1.request:Request", "prompt_is_token_ids pooling_params kv_transfer_params"),
    Uses("vllm.pooling_params:PoolingParams", "extra_kwargs"),
    Uses("vllm.multimodal.inputs:MultiModalFeatureSpec", "data modality"),
    Uses("vllm.multimodal.inputs:MultiModalKwargsItem", "get_data()"),
    Uses("vllm.multimodal.hasher:MultiModalHasher", "hash_kwargs(algorithm)"),
    Uses("vllm.config:ECTransferConfig", "ec_connector is_ec_consumer"),
    Uses("vllm.config:VllmConfig", "_resolve_mm_embedding_inputs()"),
    Uses("vllm.config:VllmConfig", "_post_init_kv_transfer_config()"),
    Uses("vllm.v1.engine.utils", "get_engine_process_shutdown_timeout(request, process)"),
    Uses(
        "vllm.v1.engine.utils:CoreEngineProcManager",
        "__init__(vllm_config=, ...) shutdown(timeout)",
    ),
    Uses("vllm.config:MultiModalConfig", "enable_mm_embeds allow_missing_mm_embeddings"),
    Uses("vllm.lora.request:LoRARequest", "lora_name lora_int_id lora_path load_inplace"),
    Uses("vllm.multimodal.inputs:MultiModalFeatureSpec", "identifier mm_position"),
    Uses("vllm.multimodal.inputs:PlaceholderRange", "offset length is_embed"),
    Uses("vllm.envs", "compile_factors()"),
    Uses("vllm.platforms.interface:Platform", "device_type fp8_dtype()"),
    Uses("vllm.v1.metrics.cache_hit_source:CacheHitSource", "P2P"),
    Uses(
        "vllm.config:VllmConfig",
        """instance_id model_config cache_config parallel_config scheduler_config device_config
        load_config offload_config attention_config lora_config speculative_config
        compilation_config kv_transfer_config ec_transfer_config kv_events_config
        shutdown_timeout""",
    ),
    Uses(
        "vllm.config:ModelConfig",
        """model model_weights revision architecture dtype quantization trust_remote_code
        max_model_len hf_config hf_text_config multimodal_config model_arch_config
        is_prefix_caching_supported get_total_num_kv_heads()""",
    ),
    Uses("vllm.config.model_arch:ModelArchitectureConfig", "rswa_window"),
    Uses("vllm.config:MultiModalConfig", "mm_processor_cache_gb mm_hasher_algorithm"),
    Uses("vllm.config:CacheConfig", "cache_dtype enable_prefix_caching prefix_caching_hash_algo"),
    Uses(
        "vllm.config:ParallelConfig",
        "enable_eplb distributed_executor_backend world_size data_parallel_size",
    ),
    Uses("vllm.config:LoadConfig", "load_format download_dir"),
    Uses("vllm.config:SchedulerConfig", "scheduler_cls"),
    Uses("vllm.config:AttentionConfig", "use_non_causal"),
    Uses("vllm.config:CompilationConfig", "static_forward_context"),
    Uses(
        "vllm.config:SpeculativeConfig",
        "method draft_model_config target_model_config draft_load_config kv_cache_dtype",
    ),
]

_FIELD = r"(?m)^ {4}([a-z_]\w*): "
"""Matches an annotated class field, but not a docstring heading such as ``Args:``."""


def _fields(owner: str, *, named: str = "", kept_out: str = "", harmless: str = "") -> FitRule:
    """Returns a rule that fails if a vLLM request class has a field that is not listed here.

    ``named`` fields are hashed into the block keys. ``kept_out`` fields make a request bypass the
    store. ``harmless`` fields do not affect the KV cache. The first two kinds are handled in
    ``adapters.vllm.identity.block_names``.
    """
    return ContainsOnly(owner, _FIELD, f"{named} {kept_out} {harmless}", since=(0, 36))


# The fields of sampling_params act on the logits, so they affect the KV cache only through the
# generated tokens. The exception is mrope_position_delta in its kv_transfer_params, which makes a
# request bypass the store.
_REQUEST_FIELDS: list[FitRule] = [
    _fields(
        "vllm.v1.engine:EngineCoreRequest",
        named="prompt_token_ids prompt_embeds mm_features lora_request cache_salt block_hashes",
        kept_out="prompt_is_token_ids",
        harmless="""request_id external_req_id sampling_params pooling_params arrival_time priority
        data_parallel_rank client_index current_wave trace_headers resumable reasoning_ended
        reasoning_parser_kwargs abort_immediately session_id kv_hints""",
    ),
    _fields(
        "vllm.multimodal.inputs:MultiModalFeatureSpec",
        named="data modality mm_position",
        kept_out="is_metadata_only",
        harmless="""identifier mm_hash skip_mm_cache encoder_input_is_fallback
        shm_encoder_input_source""",
    ),
    _fields("vllm.multimodal.inputs:PlaceholderRange", named="offset length is_embed"),
    _fields(
        "vllm.lora.request:LoRARequest",
        named="lora_path is_3d_lora_weight",
        harmless="lora_name lora_int_id base_model_name load_inplace",
    ),
    _fields(
        "vllm.pooling_params:PoolingParams",
        kept_out="extra_kwargs",
        harmless="""use_activation dimensions step_tag_id returned_token_ids task output_kind
        requires_token_ids skip_reading_prefix_cache late_interaction_params
        late_chunking_params""",
    ),
]

_COUNT_BLOCKS = """block_size req_to_blocks max_admission_blocks_per_request
    get_num_skipped_tokens(num_computed_tokens)
    get_num_blocks_to_allocate(request_id, num_tokens, new_computed_blocks, total_computed_tokens,
        num_local_computed_tokens, num_tokens_main_model, apply_admission_cap=)"""

# ``patches.reserve_window_blocks`` uses these.
_WINDOWS: list[FitRule] = [
    Uses(f"{_CORE}.sched.scheduler:Scheduler", "kv_cache_manager"),
    Uses(f"{_CORE}.kv_cache_manager:KVCacheManager", "coordinator"),
    Uses(f"{_CORE}.kv_cache_coordinator:KVCacheCoordinator", "single_type_managers"),
    Uses(f"{_CORE}.single_type_kv_cache_manager:SlidingWindowManager", _COUNT_BLOCKS),
    Uses(f"{_CORE}.single_type_kv_cache_manager:ChunkedLocalAttentionManager", _COUNT_BLOCKS),
    Uses(f"{_CORE}.kv_cache_utils:KVCacheBlock", "is_null"),
]

_SCHEDULER: list[FitRule] = [
    Uses("vllm.renderers:BaseRenderer", "config"),
    Uses("vllm.renderers.online_renderer", "_OFFLOAD_ONLY_CONNECTORS", since=(0, 36)),
    Uses(
        "vllm.v1.request:Request",
        """num_tokens num_prompt_tokens num_computed_tokens num_preemptions all_token_ids
        cache_salt shared_prefix_boundary status max_tokens priority""",
    ),
    Uses("vllm.v1.request:Request", "skip_reading_prefix_cache", before=(0, 34)),
    Uses("vllm.v1.request:Request", "skip_reading_external_kv", since=(0, 34)),
    Uses(
        f"{_CORE}.sched.output:SchedulerOutput",
        "num_scheduled_tokens preempted_req_ids kv_connector_block_state",
    ),
    Uses(f"{_CORE}.sched.output:KVConnectorBlockState", "get_block_ids boundary_state_offloads"),
    Uses(
        "vllm.v1.outputs:KVConnectorOutput",
        "invalid_block_ids finished_recving failed_recving kv_connector_worker_meta",
    ),
    Uses(
        f"{_CORE}.sched.scheduler:Scheduler",
        """connector kv_cache_manager failed_recving_kv_req_ids defer_block_free deferred_frees
        waiting kv_holding_waiting _inflight_prefills _holds_kv_blocks(request)""",
    ),
    Uses(
        f"{_CORE}.sched.scheduler:Scheduler",
        "_parked_reservations _unreserve_parked(request)",
        since=(0, 34),
    ),
    Uses(
        f"{_CORE}.sched.request_queue:RequestQueue",
        "remove_request(request) prepend_request(request)",
    ),
    Uses("vllm.config:CacheConfig", "prefix_cache_retention_interval"),
    Uses("vllm.v1.request:RequestStatus", "RUNNING WAITING_FOR_REMOTE_KVS"),
    Uses("vllm.v1.worker.gpu_worker:Worker", "synchronize_device()"),
    Uses(f"{_CORE}.kv_cache_manager:KVCacheManager", "block_pool coordinator free(request)"),
    Uses(
        f"{_CORE}.kv_cache_manager:KVCacheManager",
        """allocate_slots(request=, new_computed_blocks=, ...) free(request)
        pop_blocks_for_free(request) get_block_ids(request_id)
        cache_blocks(request, num_computed_tokens)""",
    ),
    Uses(f"{_CORE}.kv_cache_manager:KVCacheBlocks", "blocks get_block_ids()"),
    Uses(f"{_CORE}.kv_cache_coordinator:KVCacheCoordinator", "single_type_managers"),
    Uses(
        f"{_CORE}.single_type_kv_cache_manager:FullAttentionManager",
        """block_size cache_hit_alignment_tokens max_admission_blocks_per_request
        get_num_skipped_tokens(num_computed_tokens)""",
    ),
    Uses(
        f"{_CORE}.single_type_kv_cache_manager:DFlashSlidingWindowManager",
        "req_to_blocks remove_skipped_blocks(request_id, processed_computed_tokens)",
        since=(0, 35),
    ),
    Uses(
        f"{_CORE}.block_pool:BlockPool",
        """blocks null_block kv_event_queue touch(blocks) free_blocks(ordered_blocks)
        free_block_queue get_num_free_blocks() get_new_blocks(num_blocks)""",
    ),
    Uses(f"{_CORE}.single_type_kv_cache_manager:FullAttentionManager", "block_pool"),
    Uses(f"{_CORE}.kv_cache_utils:FreeKVCacheBlockQueue", "_cached_head", since=(0, 36)),
    Uses("vllm.v1.engine.core:EngineCoreProc", "_handle_shutdown()"),
    Uses("vllm.v1.engine.core:EngineCore", "batch_queue"),
    Uses(f"{_CORE}.block_pool:BlockPool", "get_cached_block(block_hash, kv_cache_group_ids)"),
    Uses(f"{_CORE}.block_pool:BlockPool", "num_hash_lookahead_tokens", since=(0, 33)),
    Uses(
        f"{_CORE}.block_pool:BlockPool",
        "generate_event_extra_keys(request, start, end, start_mm_idx)",
        since=(0, 34),
    ),
    Uses(f"{_CORE}.single_type_kv_cache_manager:MambaManager", "_mid_block_states", since=(0, 35)),
    Uses(
        f"{_CORE}.single_type_kv_cache_manager:MambaManager",
        """keep_decode_resume_state req_to_blocks
        _decode_resume_block_idx(request_id, processed_tokens, num_prompt_tokens)""",
        since=(0, 36),
    ),
    Uses("vllm.v1.request:Request", "num_in_flight_tokens", since=(0, 36)),
    Uses(
        f"{_CORE}.kv_cache_utils:KVCacheBlock",
        "block_id ref_cnt block_hash block_hash_num_tokens prev_free_block next_free_block",
    ),
    Uses(
        f"{_CORE}.kv_cache_utils:FreeKVCacheBlockQueue",
        "fake_free_list_head num_free_blocks remove(block) iter_blocks_after(cursor)",
    ),
    Uses(
        f"{_CORE}.kv_cache_utils",
        """DEFAULT_NONE_HASH_SEED resolve_kv_cache_block_sizes(kv_cache_config, vllm_config)
        maybe_convert_block_hash(hash_bytes) to_event_extra_keys(extra_keys)
        generate_block_hash_extra_keys(request, start_token_idx, end_token_idx, start_mm_idx)""",
    ),
    Uses(
        "vllm.distributed.kv_events",
        """AllBlocksCleared() BlockRemoved(block_hashes, medium, group_idx=)
        BlockStored(block_hashes=, parent_block_hash=, token_ids=, block_size=, lora_id=, medium=,
            lora_name=, extra_keys=, group_idx=)""",
    ),
]

_WORKER: list[FitRule] = [
    Uses(_TRANSFER, "get_kv_transfer_group()"),
    Uses(
        "vllm.v1.kv_cache_interface:KVCacheConfig",
        """num_blocks kv_cache_groups prefix_cacheable_group_ids kv_cache_layout kv_tp_replicas
        needs_kv_cache_zeroing""",
    ),
    Uses(
        "vllm.v1.kv_cache_interface:KVCacheGroupSpec", "layer_names kv_cache_spec", before=(0, 35)
    ),
    Uses("vllm.v1.kv_cache_interface:KVCacheSpec", "prefix_cacheable", before=(0, 35)),
    Uses(
        "vllm.v1.kv_cache_interface:KVCacheGroup",
        "layer_names kv_cache_specs manager_cls prefix_cacheable",
        since=(0, 35),
    ),
    Uses(
        "vllm.v1.kv_cache_interface:AttentionSpec",
        """page_size_bytes unpadded_page_size_bytes num_kv_heads num_head_slots kv_quant_mode
        max_tp_shards dcp_sharded""",
    ),
    Uses("vllm.v1.kv_cache_interface:MambaSpec", "tp_replicated"),
    Uses("vllm.v1.worker.worker_base", "WorkerBase"),
    Uses("vllm.v1.worker.gpu_worker:Worker", "get_draft_model()"),
    Uses("vllm.model_executor.layers.attention.attention:Attention", "num_kv_heads head_size"),
    Uses(
        "vllm.model_executor.layers.linear:QKVParallelLinear",
        "num_kv_head_replicas num_kv_heads head_size tp_size",
    ),
    Uses("vllm.lora.layers.base_linear:BaseLinearLayerWithLoRA", "base_layer"),
    Uses(
        "vllm.model_executor.layers.attention_layer_base:AttentionLayerBase",
        "is_draft_layer",
        since=(0, 36),
    ),
    Uses(
        "vllm.config:ParallelConfig",
        """rank world_size tensor_parallel_size pipeline_parallel_size decode_context_parallel_size
        prefill_context_parallel_size""",
    ),
    Uses("vllm.config:ModelConfig", "enable_sleep_mode get_total_num_hidden_layers()"),
]

# ``unwritten_blocks.py`` uses these.
_PREEMPTIONS: list[FitRule] = [
    Uses(f"{_CORE}.sched.scheduler:Scheduler", "kv_cache_manager"),
    Uses(
        f"{_CORE}.kv_cache_manager:KVCacheManager",
        "coordinator free(request) pop_blocks_for_free(request) evict_blocks(block_ids)",
    ),
    Uses(f"{_CORE}.single_type_kv_cache_manager:FullAttentionManager", "block_size req_to_blocks"),
    Uses(f"{_CORE}.kv_cache_utils:KVCacheBlock", "block_id block_hash_num_tokens"),
    Uses("vllm.v1.request:Request", "num_computed_tokens status"),
]
_OF_BLOCKS = [*_PREEMPTIONS, *_IDENTITY, *_REQUEST_FIELDS]

_CONNECTOR: list[FitRule] = [
    Implements(
        f"{_CONNECTORS}.base:KVConnectorBase_V1",
        also=(f"{_CONNECTORS}.base:SupportsHMA",),
        by="p2pkv.adapters.vllm.connector:P2PKVConnector",
        hooks_since={
            "unregister_kv_caches": (0, 33),
            "restore_kv_caches": (0, 33),
            "may_load_async": (0, 34),
            "supports_transfer_polling": (0, 35),
        },
    ),
    Uses(
        f"{_CONNECTORS}.base:KVConnectorBase_V1",
        """__init__(vllm_config, role, kv_cache_config) _vllm_config _kv_cache_config
        _get_connector_metadata()""",
    ),
    Uses(
        f"{_CONNECTORS}.base",
        "SupportsHMA KVConnectorMetadata KVConnectorTransferResults(finished_recving=)",
    ),
    Uses(f"{_CONNECTORS}.base:KVConnectorRole", "SCHEDULER"),
    Uses(f"{_CONNECTORS}.base:KVConnectorTransferResults", "failed_recving"),
    Uses(f"{_CONNECTORS}.multi_connector:MultiConnector", "sub_connectors _requests_to_connector"),
    Uses(f"{_CONNECTORS}.multi_connector:MultiConnector", "_range_load _load_plans", since=(0, 36)),
    Uses(
        f"{_CONNECTORS}.offloading_connector:OffloadingConnector",
        "connector_scheduler",
        before=(0, 33),
    ),
    Uses(
        f"{_CONNECTORS}.offloading.scheduler:OffloadingConnectorScheduler",
        "_current_batch_allocated_block_ids",
        before=(0, 33),
    ),
    Uses(f"{_CONNECTORS}.multi_connector:RequestLoadPlan", "connector_indices", since=(0, 36)),
    Implements(f"{_CONNECTORS}.metrics:KVConnectorStats", by="p2pkv.adapters.vllm.metrics:Stats"),
    Implements(
        f"{_CONNECTORS}.metrics:KVConnectorPromMetrics",
        by="p2pkv.adapters.vllm.metrics:PromMetrics",
    ),
    Uses(
        f"{_CONNECTORS}.metrics:KVConnectorPromMetrics",
        """__init__(vllm_config, metric_types, labelnames, per_engine_labelvalues)
        per_engine_labelvalues""",
    ),
    Uses(
        f"{_TRANSFER}.kv_connector.factory:KVConnectorFactory",
        "register_connector(name, module_path, class_name)",
    ),
    Uses(
        "vllm.config:KVTransferConfig",
        """kv_connector kv_connector_extra_config kv_load_failure_policy is_kv_producer
        is_kv_consumer""",
    ),
]

_TIER: list[FitRule] = [
    Implements(f"{_TIERS}:SecondaryTierManager", by="p2pkv.adapters.vllm.tier.manager:P2PKVTier"),
    Uses(f"{_TIERS}:SecondaryTierManager", "_primary_kv_view _block_size_bytes"),
    Uses(
        f"{_TIERS}:SecondaryTierManager",
        "__init__(offloading_spec=, primary_kv_view=, tier_type=, backpressure_detector=)",
        before=(0, 36),
    ),
    Uses(
        f"{_TIERS}:SecondaryTierManager",
        "__init__(offloading_spec=, parent_ctx=, tier_type=, backpressure_detector=, access_mode=)",
        since=(0, 36),
    ),
    Uses(_TIERS, "JobResult(job_id, success, successful_keys, transfer_time, transfer_bytes)"),
    Uses(_TIERS, "SecondaryTierRequestContext()", since=(0, 35)),
    Uses(_TIERS, "ParentContext(lock=, kv_view=)", since=(0, 36)),
    Uses(f"{_TIERS}:TransferJob", "job_id req_context keys chunk_ids"),
    Uses(f"{_TIERS}:TransferJob", "materialize()", since=(0, 36)),
    Uses(f"{_OFFLOAD}.base", "RequestOffloadingContext OffloadingCounterMetadata(documentation=)"),
    Uses(
        f"{_CONNECTORS}.offloading.metrics:OffloadingConnectorStats",
        "increase_counter(counter_name, counter_increase_value)",
    ),
    Uses(f"{_OFFLOAD}.base:LookupResult", "HIT MISS RETRY"),
    Uses(f"{_OFFLOAD}.base:ScheduleEndContext", "new_req_ids preempted_req_ids"),
    Uses(f"{_OFFLOAD}.base:ReqContext", "req_id kv_hints get_offload_key_position(key)"),
    Uses(f"{_OFFLOAD}.base:OffloadingSpec", "config"),
    Uses(
        f"{_OFFLOAD}.config:OffloadingConfig",
        "groups model cache parallel replicated_layout canonical_layout kv_cache_layout",
    ),
    Uses(f"{_OFFLOAD}.config:OffloadingGroupConfig", "group_id tokens_per_block layer_names"),
    Uses(f"{_OFFLOAD}.config:OffloadingModelConfig", "name dtype"),
    Uses(f"{_OFFLOAD}.config:OffloadingCacheConfig", "tokens_per_hash blocks_per_chunk"),
    Uses(
        f"{_OFFLOAD}.config:OffloadingParallelConfig",
        "is_parallelism_agnostic tp_size pp_size dcp_size pcp_size",
    ),
    Uses("vllm.platforms", "current_platform"),
]

_ENCODER: list[FitRule] = [
    Implements(
        f"{_ENCODERS}.base:ECConnectorBase",
        by="p2pkv.adapters.vllm.encoder.connector:P2PKVEncoderConnector",
    ),
    Uses(
        f"{_ENCODERS}.base:ECConnectorBase",
        """__init__(vllm_config, role) _vllm_config is_producer is_consumer _connector_metadata
        _get_connector_metadata()""",
    ),
    Uses(f"{_ENCODERS}.base", "ECConnectorMetadata"),
    Uses(f"{_ENCODERS}.base:ECConnectorRole", "SCHEDULER"),
    Uses(
        f"{_ENCODERS}.factory:ECConnectorFactory",
        "register_connector(name, module_path, class_name)",
    ),
    Uses(f"{_ENCODERS}.metrics:ECConnectorStats", "data aggregate(other) reduce() is_empty()"),
    Uses(f"{_ENCODERS}.metrics:ECConnectorPromMetrics", "observe(transfer_stats_data, engine_idx)"),
    Uses("vllm.distributed.parallel_state", "get_tensor_model_parallel_rank()"),
    Uses(f"{_CORE}.sched.scheduler:Scheduler", "encoder_cache_manager"),
    Uses(f"{_CORE}.encoder_cache_manager:EncoderCacheManager", "cached"),
    Uses(
        f"{_CORE}.sched.output:SchedulerOutput", "scheduled_encoder_inputs free_encoder_mm_hashes"
    ),
    Uses("vllm.v1.request:Request", "cache_salt"),
    Uses("vllm.multimodal.inputs:PlaceholderRange", "get_num_embeds()"),
    Uses("vllm.config:ECTransferConfig", "ec_connector ec_connector_extra_config"),
    Uses("vllm.config:ModelConfig", "is_encoder_decoder get_inputs_embeds_size()"),
    Uses(
        "vllm.config:MultiModalConfig",
        """mm_processor_cache_type mm_encoder_only
        is_multimodal_pruning_enabled()""",
    ),
    Uses("vllm.config:LoRAConfig", "enable_tower_connector_lora"),
]

_MOONCAKE_PLAN = "req_id can_save token_len_chunk boundary_puts"
_THIRD_PARTY: list[FitRule] = [
    Uses(f"{_TRANSFER}.kv_connector.factory:KVConnectorFactory", "create_connector"),
    Uses(_TRANSFER, "has_kv_transfer_group()"),
    Uses(
        f"{_CONNECTORS}.base:KVConnectorBase_V1",
        """role _vllm_config _kv_cache_config on_new_request(request) build_connector_meta(step)
        get_num_new_matched_tokens(request, num_computed_tokens) update_state_after_alloc""",
    ),
    Uses(f"{_CONNECTORS}.multi_connector:MultiConnector", "sub_connectors _requests_to_connector"),
    Uses(f"{_CONNECTORS}.mooncake.store.data:ReqMeta", _MOONCAKE_PLAN, before=(0, 33)),
    Uses(f"{_CONNECTORS}.mooncake_store.data:ReqMeta", _MOONCAKE_PLAN, since=(0, 36)),
    Uses(f"{_CORE}.kv_cache_utils", "resolve_kv_cache_block_sizes(kv_cache_config, vllm_config)"),
    Uses(
        f"{_CORE}.sched.output:SchedulerOutput",
        "num_scheduled_tokens scheduled_new_reqs finished_req_ids",
    ),
    Uses(
        "vllm.v1.request:Request",
        "cache_salt prompt_embeds all_token_ids sampling_params is_finished()",
    ),
    Uses("vllm.config:ModelConfig", "is_hybrid use_mla"),
]

RELIED_ON = {
    "third-party connectors": [*_THIRD_PARTY, *_OF_BLOCKS],
    "P2PKVConnector": [*_CONNECTOR, *_SCHEDULER, *_WINDOWS, *_WORKER, *_OF_BLOCKS],
    "P2PKVEncoderConnector": [*_ENCODER, *_IDENTITY],
    "P2PKVTier": [*_TIER, *_WINDOWS, *_OF_BLOCKS],
}
