"""The SGLang APIs that only the linker depends on. List every newly used SGLang name here."""

from __future__ import annotations

from dataclasses import replace

from p2pkv.engine_fit.rules import Contains, FitRule, Implements, Uses

_CACHES = "sglang.srt.mem_cache"
_LINKER = f"{_CACHES}.unified_cache.unified_cache_linker"
_INTERFACE = f"{_CACHES}.unified_cache.unified_tree_core_interface"
_ASSEMBLER = f"{_CACHES}.hybrid_cache.linker_pool_assembler"
_RADIX = f"{_CACHES}.unified_radix_cache:UnifiedRadixCache"
_SCHEDULER = "sglang.srt.managers.scheduler"
_PARTS = "sglang.srt.managers.scheduler_components"
_TREES = (
    f"{_CACHES}.rust_tree_core.adapter:RustUnifiedTreeCore",
    f"{_CACHES}.unified_cache.unified_tree_core:UnifiedTreeCore",
)

_LOADS: list[FitRule] = [
    Implements(
        f"{_LINKER}:UnifiedCacheLinker",
        by="p2pkv.adapters.sglang.linker.linker:P2PKVLinker",
        own="figures",
    ),
    Uses(_LINKER, "LayerWiseLoadCounter(num_layers)"),
    Uses(
        f"{_LINKER}:UnifiedCacheLinkerWrapper",
        "prefetches prefetch(req) check_prefetch_progress(request) check_prefetch_events()",
    ),
    Contains(f"{_SCHEDULER}:Scheduler._prefetch_kvcache", ("self.tree_cache.linker.prefetch(",)),
    Contains(f"{_RADIX}.check_prefetch_progress", ("self.linker.check_prefetch_progress(",)),
    Uses(f"{_CACHES}.hicache_storage:PoolTransfer", "name keys device_indices"),
    Uses(f"{_CACHES}.radix_cache:RadixKey", "from_req page_aligned(page_size)"),
    Uses(f"{_CACHES}.utils", "get_storage_hash_str(key, prior_hash, page_size=)"),
    Uses(
        f"{_SCHEDULER}:Req",
        """rid prefix_len last_node extend_end full_untruncated_fill_ids sampling_params output_ids
        cache_request_handle kv_hints finished() _compute_max_prefix_len(input_len)
        init_next_round_input(tree_cache, cow_mamba=)""",
    ),
]

_SCHEDULING: list[FitRule] = [
    Uses(
        f"{_SCHEDULER}:Scheduler",
        """waiting_queue running_batch last_batch chunked_req prefill_launched_reqs pause_state
        max_running_requests chunked_prefill_size new_token_ratio_tracker idle_sleeper model_config
        enable_priority_preemption device_module schedule_stream run_batch process_batch_result
        get_num_allocatable_reqs is_fully_idle(for_health_check) process_paused_linker_io()
        run_event_loop""",
    ),
    Contains(
        f"{_SCHEDULER}:Scheduler",
        ("self.tree_cache.check_hicache_events(", "self.tree_cache.check_prefetch_progress("),
    ),
    Uses(_SCHEDULER, "DynamicGradMode"),
    Uses(f"{_PARTS}.prefill_admission", "CLIP_MAX_NEW_TOKENS"),
    Uses(f"{_PARTS}.idle_sleeper:IdleSleeper", "poller maybe_sleep()"),
    Uses(f"{_PARTS}.idle_sleeper:RustServerIdleSleeper", "timeout_ms"),
    Uses(
        "sglang.srt.managers.io_struct",
        "FlushCacheReqInput ReleaseMemoryOccupationReqInput UpdateCacheLinkerReqInput",
    ),
]

_TREE: list[FitRule] = [
    Uses(
        _RADIX,
        """linker tree_core components tree_components write_through_threshold init_cache_linker
        insert checkpoint match_prefix(params) evict(params) evict_for_alloc(demand)
        inc_lock_ref(node_id) dec_lock_ref(node_id, params) path_device_indices(node)
        window_slots() window_lengths() window_sub_pool_of_slot(slot)
        _pool_available(component_type) _evict_device_leaf(node_id, tracker)""",
    ),
    # An eviction that bypassed this method would drop pages without their write-back.
    Contains(f"{_RADIX}._evict_device_leaf", ("self.tree_core.evict_device_leaf(",)),
    *(
        Uses(
            tree,
            """is_eagle get_hash_values(node_id) collect_path_info(end_node_ids) evict_device_leaf
            evict_device_end get_component_device_value(node_id, component_type)
            component_evictable_size(component_type)""",
        )
        for tree in _TREES
    ),
    Uses(_INTERFACE, "EvictDeviceLeafResult"),
    Uses(f"{_INTERFACE}:TreePathNodeInfo", "node_id path_start path_end num_children"),
    Uses(f"{_CACHES}.base_prefix_cache:EvictParams", "num_tokens window_num_tokens mamba_num"),
    Uses(
        f"{_CACHES}.base_prefix_cache:MatchResult",
        "device_prefix_len mamba_branching_seqlen swa_branching_seqlen",
    ),
    Uses(f"{_CACHES}.kv.alloc.demand:KVDemand", "full_tokens window_tokens state_slots"),
    Uses(f"{_CACHES}.unified_cache.components.mamba:MambaComponent", "mamba_checkpoint_grid"),
]

_POOLS: list[FitRule] = [
    Uses(
        f"{_CACHES}.cache_init_params:CacheInitParams",
        """token_to_kv_pool_allocator page_size enable_metrics tp_cache_group attn_tp_cache_group
        attn_cp_cache_group mtp_draft_device_pools sidecar_draft_device_pools
        mtp_draft_mamba_pools""",
    ),
    Uses(
        _ASSEMBLER,
        """resolve_hybrid_device_pool_group(kvcache=, page_size=, params=, components=)
        _mamba_device_pool_entry(state, start_layer, draft_mamba_pools)""",
    ),
    Uses(f"{_ASSEMBLER}:DevicePoolGroup", "entries rank_replicated"),
    Uses(
        f"{_ASSEMBLER}:DevicePoolEntry",
        """name indices_from_pool device_pool components page_size tp_replicated dcp_sharded
        placement _index_mapper _row_span""",
    ),
    Uses(
        f"{_CACHES}.memory_pool:MHATokenToKVPool",
        "k_buffer v_buffer kv_cache_layout k_scale_buffer native_k_scale_buffer",
    ),
    Uses(f"{_CACHES}.memory_pool:MLATokenToKVPool", "kv_buffer kv_lora_rank"),
    Uses(f"{_CACHES}.memory_pool:HybridLinearKVPool", "full_kv_pool"),
    Uses(f"{_CACHES}.swa_memory_pool:SWAKVPool", "full_kv_pool swa_kv_pool swa_uses_full_indices"),
]

LINKER = [replace(rule, since=(1, 0)) for rule in (*_LOADS, *_SCHEDULING, *_TREE, *_POOLS)]
