"""Which models the connector serves: those whose whole state lies in blocks of full attention."""

from __future__ import annotations

from typing import Any

from p2pkv.adapters.vllm import versions
from p2pkv.errors import ConfigError

KEPT_WHOLE_ON_REQUEST = {"SlidingWindow", "ChunkedLocalAttention"}
"""Without its hybrid manager, vLLM keeps whole sequences in such layers, provided that the model
has layers of full attention too."""


def check_cacheable(caches: Any, engine: Any) -> None:
    """Raises ConfigError, with advice that works for this model.

    ``caches``: the KVCacheConfig. ``engine``: the VllmConfig.
    """
    groups = caches.kv_cache_groups
    kinds = [versions.other_kinds(group) for group in groups]
    others = set[str]().union(*kinds)
    if len(groups) == 1 and not others and tuple(caches.prefix_cacheable_group_ids) == (0,):
        return
    if not groups:
        raise ConfigError("the model has no KV cache: start vLLM without the connector")
    found = (
        f"layers of kind {', '.join(sorted(others))}"
        if others
        else f"{len(groups)} groups of layers with different caches"
    )
    flag_helps = (
        others
        and others <= KEPT_WHOLE_ON_REQUEST
        and not all(kinds)
        and not engine.scheduler_config.disable_hybrid_kv_cache_manager
    )
    way_out = (
        "start vLLM with --disable-hybrid-kv-cache-manager, or use P2PKVTier"
        if flag_helps
        else "use P2PKVTier, which takes what vLLM offloads"
    )
    raise ConfigError(
        f"the model has {found}, and P2PKVConnector saves only one group of full attention: "
        f"{way_out} (see docs/engines.md)"
    )
