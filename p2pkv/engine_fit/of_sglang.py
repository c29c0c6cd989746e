"""The SGLang APIs that the adapter depends on. List every newly used SGLang name here."""

from __future__ import annotations

from p2pkv.engine_fit.of_sglang_linker import LINKER
from p2pkv.engine_fit.rules import Contains, ContainsOnly, FitRule, Implements, Uses

_SRT = "sglang.srt"
_STORAGE = f"{_SRT}.mem_cache.hicache_storage"
_POOLS = f"{_SRT}.mem_cache.pool_host"
_EXISTENCE_CACHE = f"{_SRT}.mem_cache.buffer_mode.storage_existence_cache"
_CONTROLLER = f"{_SRT}.mem_cache.hybrid_cache.hybrid_cache_controller:HybridCacheController"
_SCHEDULER = f"{_SRT}.managers.scheduler"
_PIPELINE = f"{_SRT}.mem_cache.buffer_mode.pipeline"
_TREES = (
    f"{_SRT}.mem_cache.rust_tree_core.adapter:RustUnifiedTreeCore",
    f"{_SRT}.mem_cache.unified_cache.unified_tree_core:UnifiedTreeCore",
)

REQUESTS_THAT_WRITE = """UpdateWeightFromDiskReqInput UpdateWeightsFromDistributedReqInput
    UpdateWeightsFromTensorReqInput UpdateWeightsFromIPCReqInput BeginWeightUpdateReqInput
    PluginWeightUpdateReqInput"""
"""These control requests reach SGLang's weight updater, and load new weights."""
REQUESTS_THAT_DO_NOT_WRITE = """InitWeightsUpdateGroupReqInput DestroyWeightsUpdateGroupReqInput
    EndWeightUpdateReqInput GetWeightsByNameReqInput CheckWeightsReqInput
    ReleaseMemoryOccupationReqInput ResumeMemoryOccupationReqInput"""
"""These control requests reach the weight updater too, but load no weights."""

FIELDS_THAT_KEEP_OUT = """input_embeds positional_embed_overrides multi_item_delimiter_indices
    decision_layout"""
"""Requests that set any of these fields bypass the store. The fields replace embeddings or change
the attention mask, so the token ids no longer determine the KV cache.
"""
REQUEST_FIELDS = {
    "kept out of the store": f"{FIELDS_THAT_KEEP_OUT} embed_overrides embed_override_token_id",
    "kept out if they say that a decode engine gets no real pages": "bootstrap_host",
    "in the name, by SGLang's hashes": "input_ids extra_key cache_salt bidir_prefix_len",
    "in the name, by the adapter's part of the key": "lora_id token_type_ids mrope_positions",
    "in the name, as the content of a medium": """mm_inputs mm_items modality format feature
        precomputed_embeddings model_specific_data shm_model_specific_data identity
        processor_fingerprint""",
    "replaced by that content; SGLang 1.0 only adds them to it": """mm_hashes mm_content_hashes hash
        pad_value pad_values padded_input_ids""",
    "turned into tokens, media or a LoRA's id before the model runs": """text input_text lora_path
        image_data video_data audio_data modalities use_audio_in_video video_config images_config
        mm_processor_kwargs max_dynamic_patch min_dynamic_patch image_max_dynamic_patch
        video_max_dynamic_patch is_cross_encoder_request embedding_truncate embedding_max_tokens
        embedding_add_special_tokens offsets session_params id offset replace
        drop_previous_output share_history""",
    "derived from the tokens, the media and the model": """im_token_id im_start_id im_end_id
        slice_start_id slice_end_id video_token_id audio_token_id audio_start_id audio_end_id
        mrope_position_delta vision_position_ids media_nums_per_sample visible_frame_counts
        has_causal_image_positions causal_media_prefix""",
    # custom_params affects the forward pass only for Unlimited-OCR v2, for which SGLang does no
    # prefix caching.
    "harmless: they choose the next token": """sampling_params watermark custom_logit_processor
        require_reasoning max_thinking_tokens filler_seed max_new_tokens min_new_tokens n beam_width
        temperature top_p top_k min_p frequency_penalty presence_penalty repetition_penalty
        logit_bias sampling_seed custom_params json_schema regex ebnf ebnf_full_assistant
        structural_tag ignore_eos stop stop_token_ids stop_regex stop_strs stop_regex_strs
        stop_str_max_len stop_regex_max_len is_normalized""",
    "harmless: they say what is returned": """stream stream_interval skip_special_tokens
        spaces_between_special_tokens no_stop_trim return_logprob logprob_start_len
        top_logprobs_num token_ids_logprob token_ids_logprob_rows sampling_logprobs_mode
        return_sampling_mask return_text_in_logprobs return_flat_raw_top_logprobs
        return_flat_raw_output_top_logprobs return_flat_raw_top_logprobs_b64
        return_flat_raw_sampling_mask return_flat_raw_sampling_mask_b64 return_hidden_states
        return_pooled_hidden_states return_routed_experts routed_experts_start_len
        return_indexer_topk return_bytes return_entropy return_prompt_token_ids
        token_indices_to_pool dimensions encoding_format""",
    "harmless: they say where and when it runs": """rid session_id conversation_id priority
        background routing_key routing_label mm_routing_labels routed_dp_rank data_parallel_rank
        disagg_prefill_dp_rank bootstrap_port bootstrap_room bootstrap_pair_key decode_tp_size
        need_wait_for_mm_inputs num_items_assigned encoder_urls encoder_handoff http_worker_ipc
        keep_device_embedding kv_hints pp_prefetch_ticketed external_cache_hit_length
        external_cache_store_start""",
    "harmless: they are only reported": """lora_name no_logs log_metrics custom_labels time_stats
        received_time external_trace_header""",
}
"""All fields of SGLang's request classes, grouped by their effect on the KV cache and its keys. An
unknown field might change the KV cache, so a release that adds one is rejected until it is listed.
"""
_REQUEST_CLASSES = (
    f"{_SRT}.managers.io_struct:BaseReq",
    f"{_SRT}.managers.io_struct:GenerateReqInput",
    f"{_SRT}.managers.io_struct:EmbeddingReqInput",
    f"{_SRT}.managers.io_struct:TokenizedGenerateReqInput",
    f"{_SRT}.managers.io_struct:TokenizedEmbeddingReqInput",
    f"{_SRT}.managers.io_struct:SessionParams",
    f"{_SRT}.sampling.sampling_params:SamplingParams",
    f"{_SRT}.multimodal.processors.base_processor:MultimodalProcessorOutput",
    f"{_SRT}.multimodal.processors.base_processor:MultimodalDataItem",
)
REQUESTS: list[FitRule] = [
    ContainsOnly(each, pattern=r"(?m)^    ([a-z]\w*): ", known=" ".join(REQUEST_FIELDS.values()))
    for each in _REQUEST_CLASSES
]

_INTERFACE: list[FitRule] = [
    Implements(
        f"{_STORAGE}:HiCacheStorage",
        by="p2pkv.adapters.sglang.storage:P2PKVStorage",
        own="figures why_miss close",
        hooks_since=dict.fromkeys(
            ("consumes_kv_hints", "rank_keyed_mha_drafts", "requires_rank_local_backup"), (1, 0)
        ),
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
        dsa_kv_cache_store_fp8 _layer_shard_enabled""",
    ),
    Uses(
        f"{_SRT}.mem_cache.memory_pool_host:DeepSeekV4PagedHostPool",
        "pool_name item_bytes kv_buffer",
    ),
    Uses(f"{_POOLS}.dsa:DSAIndexerPoolHost", "_layer_sharded", since=(1, 0)),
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
        _prefetch_kvcache(req=, ...) _record_kv_event_lora_name(req, name) disaggregation_mode
        pad_input_ids_func _try_apply_padded_mm_input_ids(recv_req, req, image_inputs)""",
    ),
    Contains(f"{_SCHEDULER}:Scheduler", ("self._try_apply_padded_mm_input_ids(",)),
    Contains(f"{_SRT}.mem_cache.common", ("req.skip_radix_cache_insert",)),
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
    # Reject unknown weight update requests. An undetected update would cause wrong hits.
    ContainsOnly(
        f"{_SCHEDULER}:Scheduler.init_request_dispatcher",
        pattern=r"(\w+),\s+self\.weight_updater\.",
        known=f"{REQUESTS_THAT_WRITE} {REQUESTS_THAT_DO_NOT_WRITE}",
    ),
    Uses(
        f"{_SRT}.mem_cache.unified_radix_cache:UnifiedRadixCache",
        """hicache_storage_pass_prefix_keys tree_core get_prefix_hash_values(node_id) enable_storage
        pp_size ongoing_write_through write_backup_storage(node_id) buffer_pipeline
        storage_existence_cache request_buffer_backup(node_id) cache_controller
        sliding_window_size reset()""",
    ),
    Uses(_CONTROLLER, "write_storage(extra_pools=, ...) mem_pool_host prefetch_capacity_limit"),
    Uses(_CONTROLLER, "parse_storage_backend_extra_config"),
    Uses(f"{_EXISTENCE_CACHE}:StorageExistenceCache", "pool(name) clear()"),
    Uses(f"{_EXISTENCE_CACHE}:PoolExistenceBeliefs", "invalidate_beyond(hashes, keep_pages)"),
    Uses(_STORAGE, "PoolName"),
    *(Uses(tree, "get_hash_values(node_id) collect_path_info(end_node_ids)") for tree in _TREES),
    Uses(
        f"{_SRT}.mem_cache.unified_cache.unified_tree_core_interface:TreePathNodeInfo",
        "node_id path_end",
    ),
    Contains(f"{_SCHEDULER}:Scheduler", ("tree_cache.get_prefix_hash_values(",)),
    Uses(f"{_SRT}.managers.io_struct", "PdRoleSwitchReqInput"),
    Contains(f"{_SRT}.constants:GPU_MEMORY_TYPE_WEIGHTS", ('"weights"',)),
]

# The adapter chooses when the requests of the scheduler's queue are looked up.
_QUEUE: list[FitRule] = [
    Uses(
        f"{_SCHEDULER}:Scheduler",
        """waiting_queue enable_priority_scheduling schedule_low_priority_values_first
        max_total_num_tokens chunked_prefill_size model_config run_batch last_batch""",
    ),
    Uses(
        f"{_SCHEDULER}:Req",
        """rid priority output_ids prefix_len host_hit_length cache_request_handle
        init_next_round_input(tree_cache, cow_mamba=)""",
    ),
    Uses(
        f"{_SRT}.mem_cache.unified_radix_cache:UnifiedRadixCache",
        """check_hicache_events() check_prefetch_progress(request) prefetch_threshold
        waiting_storage_span(request) has_ongoing_prefetch(handle)
        prefetch_loaded_tokens_by_reqid bind_prefetch_ticket(req_id, decision)""",
    ),
    Uses(f"{_SRT}.mem_cache.base_prefix_cache:CacheRequestHandle", "rid"),
    Contains(
        f"{_SCHEDULER}:Scheduler",
        ("self.tree_cache.check_hicache_events(", "self.tree_cache.check_prefetch_progress("),
    ),
]

# The adapter verifies the token position of a separately saved recurrent state or sliding window.
_POSITIONS: list[FitRule] = [
    Uses(_CONTROLLER, "write_storage(hash_value=, prefix_keys=, ...)"),
    Uses(f"{_PIPELINE}:BufferModePipeline", "finish_backup_ack(ack_id) ongoing_write_through"),
    Contains(f"{_PIPELINE}:BufferModePipeline.finish_backup_ack", (".write_storage(",)),
    Uses(f"{_PIPELINE}:_UnifiedBufferBackupEntry", "intent"),
    Uses(f"{_PIPELINE}:_UnifiedBackupIntent", "snapshot"),
    Uses(f"{_PIPELINE}:BufferBackupSnapshot", "prefix_keys hash_values"),
]

# The adapter completes in-flight transfers before a flush.
_DRAINING: list[FitRule] = [
    Uses(f"{_SRT}.managers.io_struct", "FlushCacheReqInput ReleaseMemoryOccupationReqInput"),
    Contains(f"{_SCHEDULER}:SchedulerWeightUpdaterManager", ("recv_req.flush_cache",)),
    Uses(f"{_SCHEDULER}:Scheduler", "enable_hierarchical_cache is_fully_idle(ignore_waiting=)"),
    Contains(f"{_SCHEDULER}:Scheduler.is_fully_idle", ("if self.enable_hierarchical_cache:",)),
    Contains(f"{_SCHEDULER}:Scheduler.flush_cache", ("self._engine_paused",), before=(1, 0)),
    Contains(f"{_SCHEDULER}:Scheduler.flush_cache", ("self.pause_state.paused",), since=(1, 0)),
    Uses(
        f"{_SRT}.mem_cache.unified_radix_cache:UnifiedRadixCache",
        "ongoing_prefetch finish(handle, outcome) _all_reduce_attn_groups(tensor, op)",
    ),
    Uses(f"{_PIPELINE}:BufferModePipeline", "has_staged(request)"),
    Uses(f"{_SRT}.mem_cache.base_prefix_cache:CacheRequestOutcome", "ABORT"),
]

# The adapter infers from these which ranks have the same pages.
_RANKS: list[FitRule] = [
    Uses(f"{_SRT}.runtime_context", "get_parallel()"),
    Contains(f"{_SRT}.runtime_context", ('"tp_rank"', '"attn_tp_size"'), since=(1, 0)),
    Uses(f"{_SRT}.layers.radix_attention:RadixAttention", "tp_k_head_num"),
    Uses(
        f"{_SRT}.layers.linear:QKVParallelLinear",
        "kv_tp_group num_kv_heads total_num_kv_heads num_kv_head_replicas use_presharded_weights",
    ),
    Uses(f"{_SRT}.layers.linear", "ReplicatedLinear"),
    Uses(f"{_SRT}.layers.linear:_ReplicatedGroup", "group replica_size"),
    Contains(
        f"{_SRT}.layers.linear:QKVParallelLinear", ("kv_tp_rank // self.num_kv_head_replicas",)
    ),
    # A new option of context parallelism may give different data to ranks that share stored pages.
    ContainsOnly(
        f"{_SRT}.arg_groups.fields.parallel",
        pattern=r"(?m)^    (\w*(?:cp_|_cp\b|shard|split)\w*): ",
        known="""attn_cp_size dcp_size dcp_comm_backend dcp_replicate_q_proj enable_prefill_cp
        cp_strategy cp_kv_layout enable_cp_tp_group_sharing enable_cp_decode_attn_tp
        enable_dsa_cache_layer_split enable_kv_cache_sharding""",
    ),
    Contains(f"{_SRT}.arg_groups.fields.parallel", ("enable_dsa_cache_layer_split: ",)),
]

_INSPECTED: list[FitRule] = [
    Uses(
        f"{_SCHEDULER}:Req",
        f"""extra_key lora_id multimodal_inputs token_type_ids origin_input_ids last_host_node
        last_node skip_radix_cache_insert {FIELDS_THAT_KEEP_OUT}""",
    ),
    Uses(f"{_SCHEDULER}:Req", "bind_multimodal_cache_namespace", since=(1, 0)),
    Uses(f"{_SCHEDULER}:MultimodalInputs", "mm_items padded_input_ids mrope_positions"),
    Uses(
        f"{_SRT}.multimodal.processors.base_processor:MultimodalDataItem",
        """modality format feature precomputed_embeddings model_specific_data pad_value identity
        set_identity(identity)""",
    ),
    Uses(f"{_SRT}.disaggregation.utils", "_is_fake_transfer(req)"),
    Uses(f"{_SCHEDULER}:SchedulerWeightUpdaterManager", "_session offload_tags flush_cache"),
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
        "offload_kv_cache(req)",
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

_THIRD_PARTY: list[FitRule] = [
    Contains(
        f"{_SRT}.mem_cache.storage.mooncake_store.mooncake_store:MooncakeStore",
        ("storage_config", '"sglang_mooncake_store_warmup_key"'),
    ),
    Uses(
        f"{_STORAGE}:HiCacheStorageConfig",
        "tp_size pp_size attn_cp_size tp_lcm_size should_split_heads extra_config",
    ),
    Uses(f"{_SRT}.mem_cache.storage.mooncake_store.mooncake_direct_linker", "MooncakeDirectLinker"),
    Contains(
        f"{_SRT}.mem_cache.storage.lmcache.lmcache_unified_radix_cache:LMCacheUnifiedRadixCache",
        ("self.lmcache_connector.submit_lookup(", "self.lmcache_connector.submit_store("),
    ),
]

RELIED_ON = {
    "third-party connectors": [*_THIRD_PARTY, *_WRAPPED, *_INSPECTED, *REQUESTS],
    "P2PKVLinker": [*LINKER, *_WRAPPED, *_RANKS, *_INSPECTED, *REQUESTS],
    "P2PKVStorage": [
        *_INTERFACE,
        *_WRAPPED,
        *_QUEUE,
        *_POSITIONS,
        *_DRAINING,
        *_RANKS,
        *_INSPECTED,
        *REQUESTS,
    ],
}
