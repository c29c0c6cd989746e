"""What differs between the supported versions of vLLM.

Each function looks at the object that it is given and not at a version number, so a build between
two releases is served too.
"""

from __future__ import annotations

from typing import Any

FULL_ATTENTION = ("FullAttentionSpec", "FullAttentionManager")
"""The base class that stands for full attention: up to 0.34 a layer's spec tells its kind, and
since 0.35 the manager of its group does."""


def layer_specs(group: Any) -> dict[str, Any]:
    """Returns the KVCacheSpec of each layer in a group."""
    if hasattr(group, "kv_cache_specs"):  # since 0.35
        return dict(group.kv_cache_specs)
    by_layer = getattr(group.kv_cache_spec, "kv_cache_specs", {})
    return {name: by_layer.get(name, group.kv_cache_spec) for name in group.layer_names}


def kind_names(group: Any) -> set[str]:
    """Returns vLLM's names for the kinds of layers in a group. All full attention has one name."""
    manager = getattr(group, "manager_cls", None)
    if manager:
        kinds = {manager}
    else:  # not by its layers, of which a pipeline stage may have none
        whole = group.kv_cache_spec
        kinds = set(map(type, getattr(whole, "kv_cache_specs", {"": whole}).values()))
    return {
        "FullAttention"
        if any(base.__name__ in FULL_ATTENTION for base in kind.__mro__)
        else kind.__name__.removesuffix("Spec").removesuffix("Manager")
        for kind in kinds
    }


def misnames_states(manager: Any) -> bool:
    """Returns True if a group's manager can give a recurrent state the hash of a later token.

    Before 0.35 it does when a step begins at a hit within a block, and keeps a state on its way.
    """
    return bool(
        getattr(manager, "has_prefill_checkpoint_blocks", False)
        and manager.cache_hit_alignment_tokens < manager.block_size
        and not hasattr(manager, "_record_mid_block_states")
    )


def event_fields(pool: Any, request: Any, ends: range) -> dict[str, Any]:
    """Returns the fields that a BlockStored event has since 0.33, for blocks that end at these
    tokens. With EAGLE or MTP the tokens behind a block are then part of its hash."""
    if not getattr(pool, "num_hash_lookahead_tokens", 0):
        return {}
    return {"lookahead_token_ids": [pool.get_lookahead_token_ids(request, end) for end in ends]}


def extra_hash_keys(pool: Any, request: Any, start: int, end: int, medium: int) -> tuple[Any, int]:
    """Returns what a block's hash has beside its tokens, and the index of the next medium."""
    from vllm.v1.core.kv_cache_utils import generate_block_hash_extra_keys

    generate = getattr(pool, "generate_event_extra_keys", generate_block_hash_extra_keys)
    keys, medium = generate(request, start, end, medium)
    return keys, medium


def tier_request_context() -> Any:
    """Returns what a tier answers to a new request: that it has no wishes."""
    from vllm.v1.kv_offload import base
    from vllm.v1.kv_offload.tiering import base as tiering

    return getattr(tiering, "SecondaryTierRequestContext", base.RequestOffloadingContext)()


def tier_arguments(options: dict[str, Any]) -> dict[str, Any]:
    """Takes out of a tier's options those that are meant for its base class since 0.35."""
    from vllm.v1.kv_offload.tiering.base import SecondaryTierManager

    known = hasattr(SecondaryTierManager, "access_mode") and "access_mode" in options
    return {"access_mode": options.pop("access_mode")} if known else {}
