"""Checks that the connector supports an engine and its model, and classifies the layer groups.

A layer group is one of vLLM's KV cache groups, such as full attention, a sliding window or
recurrent layers. An unsupported engine or model raises ``ConfigError``.
"""

from __future__ import annotations

import sys
from typing import Any

from p2pkv.adapters.blocks.layer_groups import LayerGroup, LayerGroups, LayerKind
from p2pkv.adapters.vllm import internals
from p2pkv.errors import ConfigError

KINDS = {
    "FullAttention": LayerKind.FULL,
    "SlidingWindow": LayerKind.LOCAL,
    "SlidingWindowMLA": LayerKind.LOCAL,
    "ChunkedLocalAttention": LayerKind.LOCAL,
    "DFlashSlidingWindow": LayerKind.DRAFT_WINDOW,
    "Mamba": LayerKind.RECURRENT,
}
"""The kinds of layers whose blocks the connector understands, by vLLM's names."""
WITHOUT = (
    "start vLLM without the connector, by leaving out --kv-transfer-config "
    "(docs/models.md lists the models it serves)"
)


def check_launcher(engine: Any) -> None:
    """Raises ConfigError if each rank has its own scheduler, as under ``external_launcher``.

    Those schedulers must make identical decisions, but their lookup results could differ.
    ``engine`` is the VllmConfig.
    """
    parallel = engine.parallel_config
    if parallel.distributed_executor_backend != "external_launcher":
        return
    ranks = parallel.world_size // parallel.data_parallel_size
    if ranks > 1:
        raise ConfigError(
            f"under external_launcher each of the {ranks} ranks has its own scheduler, and "
            "different lookup results would make them diverge: choose another "
            "--distributed-executor-backend, or start vLLM without p2pkv"
        )


def check_cacheable(caches: Any, engine: Any) -> None:
    """Raises ConfigError, naming a remedy, if the connector cannot store this model's KV cache.

    ``caches``: the KVCacheConfig. ``engine``: the VllmConfig.
    """
    groups = caches.kv_cache_groups
    if not groups:  # The connector then stays idle, so that one pod template fits all models.
        return
    names = {
        number: internals.kind_names(group)
        for number, group in enumerate(groups)
        if not internals.is_scratch(group)
    }
    if not names:
        raise ConfigError(f"vLLM excludes all of the model's layers from its cache: {WITHOUT}")
    if getattr(caches, "hisparse_host_num_blocks", None) is not None:
        raise ConfigError(f"P2PKVConnector cannot access HiSparse's blocks: {WITHOUT}")
    if unknown := sorted(set[str]().union(*names.values()) - KINDS.keys()):
        layers = [groups[n].layer_names for n in names if not names[n].isdisjoint(unknown)]
        example = next((f", such as {some[0]}" for some in layers if some), "")
        draft = "leave out --speculative-config if they are the draft model's, "
        raise ConfigError(
            f"the model has layers of kind {', '.join(unknown)}{example}, which this version of "
            f"P2PKVConnector does not know: upgrade p2pkv, "
            f"{draft if engine.speculative_config else ''}or {WITHOUT}"
        )
    if left_out := sorted(names.keys() - set(caches.prefix_cacheable_group_ids)):
        kinds = sorted(set[str]().union(*(names[number] for number in left_out)))
        raise ConfigError(
            f"vLLM does not let connectors store this model's layers of kind {', '.join(kinds)}: "
            f"{WITHOUT}"
        )
    is_recurrent = any("Mamba" in kinds for kinds in names.values())
    if is_recurrent and not engine.cache_config.enable_prefix_caching:
        raise ConfigError(
            "the model has layers of kind Mamba, whose states vLLM keeps only for its prefix "
            "cache: start vLLM with --enable-prefix-caching"
        )


def is_plain(caches: Any) -> bool:
    """Returns True if the model has a single layer group, with full attention.

    This equals ``LayerGroups.plain``, which is not available in a worker.
    """
    return [internals.kind_names(group) for group in caches.kv_cache_groups] == [{"FullAttention"}]


def layer_groups(caches: Any, manager: Any, hash_tokens: int, retention: int | None) -> LayerGroups:
    """Returns the layer groups of a model that has passed ``check_cacheable``.

    ``manager`` is vLLM's KVCacheManager. Raises ConfigError if this vLLM can cache a recurrent
    state under the wrong hash.
    """
    managers, groups = internals.group_managers(manager), []
    if any(map(internals.misnames_states, managers)):
        raise ConfigError(
            f"with hashes of {hash_tokens} tokens, which are finer than its blocks, this vLLM can "
            "mistake one state of this model's Mamba layers for another: leave out "
            "--prefix-match-unit, or use vLLM 0.35 or later"
        )
    for number, (group, own) in enumerate(zip(caches.kv_cache_groups, managers, strict=True)):
        if not internals.is_scratch(group):
            (kind,) = {KINDS[name] for name in internals.kind_names(group)}
            skipped, tracks = own.get_num_skipped_tokens, internals.tracks_mid_block_states(own)
            blocks_max = own.max_admission_blocks_per_request or sys.maxsize
            groups.append(LayerGroup(number, kind, own.block_size, skipped, tracks, blocks_max))
    hit_tokens = managers[groups[0].number].cache_hit_alignment_tokens
    has_scratch = len(groups) < len(managers)
    return LayerGroups(
        groups, hash_tokens, hit_tokens, has_scratch=has_scratch, retention=retention
    )
