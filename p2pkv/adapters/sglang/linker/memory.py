"""Views the pools of an SGLang rank as the pages of ``adapters.worker``.

SGLang's radix tree has one *component* for each kind of layer, with its own slots: full attention,
sliding windows and recurrent states. Each becomes a layer group. A page of a group consists of all
buffers that those slots index, including an indexer's and a draft model's.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from importlib import import_module
from typing import Any, NamedTuple

from p2pkv.adapters import finite
from p2pkv.adapters.blocks.layer_groups import LayerGroup, LayerGroups, LayerKind
from p2pkv.adapters.sglang.page_checks import V4_KEYS
from p2pkv.adapters.sglang.ranks import Parallelism
from p2pkv.adapters.worker import shards
from p2pkv.adapters.worker.batches import GroupMemory
from p2pkv.adapters.worker.finite_check import FiniteCheck
from p2pkv.adapters.worker.pages import TorchPages, dense_bytes
from p2pkv.errors import ConfigError

KV, WINDOW, STATE = "kv", "swa", "mamba"
"""SGLang's names of the components' pools."""
KINDS = {KV: LayerKind.FULL, WINDOW: LayerKind.LOCAL, STATE: LayerKind.RECURRENT}
ASSEMBLER = "sglang.srt.mem_cache.hybrid_cache.linker_pool_assembler"
DSA_RECORD_BYTES = 656
"""DeepSeek V3.2's FP8 format has 512 float8, four scales, and a rotary part in bfloat16."""


class Buffer(NamedTuple):
    """One layer's keys, values or states."""

    pool: str
    """The pool whose slots index it."""
    pages: Any
    """Its bytes, with a row for each page."""
    dtype: Any
    """The format in which it is checked for NaNs, or None."""
    is_replicated: bool
    """True if it has no heads, so that all ranks hold the same bytes."""


class RankMemory(NamedTuple):
    pools: list[str]
    """The pool of each layer group, with full attention first."""
    groups: list[GroupMemory]
    layout: str
    """All that the bytes of a page depend on, apart from the model."""

    @property
    def held_shards(self) -> list[list[int]]:
        """Returns this rank's shards, by layer group."""
        held: list[list[int]] = [[] for _ in self.pools]
        for at, part in enumerate(self.groups):
            held[at if part.part_of is None else part.part_of].append(part.first_shard)
        return held

    @property
    def saved_page_bytes(self) -> int:
        """Returns how many bytes this rank saves of a page with full attention."""
        parts = [self.groups[0], *(part for part in self.groups if part.part_of == 0)]
        return sum(part.pages.block_bytes for part in parts if part.writer)


def window_of(cache: Any) -> int:
    """Returns the tokens of the sliding window in SGLang's radix cache, or 0."""
    return max((length for _, length in cache.window_lengths()), default=0)


def layers_of(pools: Sequence[str], page_tokens: int, window_tokens: int) -> LayerGroups:
    """A hit needs the whole pages of its last window, and the state at its end."""
    kept = {WINDOW: -(-window_tokens // page_tokens) * page_tokens, STATE: page_tokens}

    def group(number: int, pool: str) -> LayerGroup:
        if pool == KV:
            return LayerGroup(number, LayerKind.FULL, page_tokens)
        return LayerGroup(number, KINDS[pool], page_tokens, lambda end: max(0, end - kept[pool]))

    return LayerGroups([group(*each) for each in enumerate(pools)], page_tokens)


def memory_of(
    params: Any,
    components: set[Any],
    parallelism: Parallelism,
    rank: int,
    ranks: int,
    *,
    checks_all_layers: bool = False,
) -> RankMemory:
    """``params`` is SGLang's CacheInitParams. Raises ConfigError."""
    try:
        buffers = [b for b in _buffers_of(params, components) if b is not None]
        pools = [pool for pool in KINDS if any(buffer.pool == pool for buffer in buffers)]
        if pools[:1] != [KV] or any(buffer.pool not in KINDS for buffer in buffers):
            raise ValueError("it needs layers with full attention, and at most one window size")
    except ValueError as error:
        raise ConfigError(
            f"P2PKVLinker cannot copy this engine's cache: {error}. Use p2pkv as HiCache's storage "
            "backend instead (docs/sglang-hicache.md)"
        ) from error
    first: list[GroupMemory] = []
    further: list[GroupMemory] = []
    layout = []
    for number, pool in enumerate(pools):
        parts: dict[int, list[Buffer]] = {}
        for buffer in (buffer for buffer in buffers if buffer.pool == pool):
            parts.setdefault(_replicas(buffer, parallelism, ranks), []).append(buffer)
        for at, (replicas, own) in enumerate(parts.items()):
            held = shards.by_rank(rank, replicas)
            if len(parts) > 1:
                held = shards.of_part(at, rank, replicas, ranks)
            pages = TorchPages([buffer.pages for buffer in own])
            check = _check_of(own, len(own) if checks_all_layers else 2)
            part = GroupMemory(pages, held.first, held.writes, replicas, check)
            (further if at else first).append(part._replace(part_of=number if at else None))
            sizes = [buffer.pages.shape[1] for buffer in own]
            layout.append(f"{pool}/{ranks // replicas}:{sizes}")
    return RankMemory(pools, first + further, " ".join(layout))


def _replicas(buffer: Buffer, parallelism: Parallelism, ranks: int) -> int:
    """Returns how many consecutive ranks hold the same bytes. See ``adapters.sglang.ranks``."""
    if buffer.pool == STATE or parallelism.contexts_differ:
        return 1
    if buffer.is_replicated:
        return ranks
    heads = parallelism.heads
    is_plain = buffer.dtype is not None and parallelism.attention_ranks == ranks
    return heads.copies if heads and is_plain and ranks % heads.copies == 0 else 1


def _check_of(buffers: Sequence[Buffer], last: int) -> FiniteCheck | None:
    """A NaN spreads to all later layers, including a draft model's."""
    seen = [buffer for buffer in buffers if buffer.dtype is not None][-last:]
    seen = [buffer for buffer in seen if buffer.dtype == seen[-1].dtype]
    if seen and isinstance(seen[-1].dtype, finite.PackedFloats):
        seen = seen[-1:]
    return FiniteCheck([buffer.pages for buffer in seen], seen[-1].dtype) if seen else None


def _buffers_of(params: Any, components: set[Any]) -> Iterator[Buffer | None]:
    """Yields all buffers, each layer's after those of the layers before it. Raises ValueError."""
    allocator, assembler = params.token_to_kv_pool_allocator, import_module(ASSEMBLER)
    cache, page = allocator.get_kvcache(), params.page_size
    drafts = (*params.mtp_draft_device_pools, *params.sidecar_draft_device_pools)
    pools = [each for pool in (cache, *drafts) for each in _token_pools(pool)]
    if not all(_is_plain(pool, page) for _, pool in pools):
        # SGLang describes the pools with indexers, scales or compression, but not the plain ones.
        group = assembler.resolve_hybrid_device_pool_group(
            kvcache=cache, page_size=page, params=params, components=components
        )
        for entry in group.entries:
            yield from _of_entry(entry, group.rank_replicated or entry.tp_replicated)
        return
    for name, pool in pools:
        is_latent = hasattr(pool, "kv_lora_rank")
        if is_latent:
            tensors = pool.kv_buffer
        else:
            tensors = [t for pair in zip(pool.k_buffer, pool.v_buffer, strict=True) for t in pair]
        rows = page if getattr(pool, "kv_cache_layout", "nhd") == "nhd" else 1
        dtype = pool.dtype if finite.can_see(pool.dtype) else None
        yield from (_buffer(name, tensor, rows, dtype, is_latent) for tensor in tensors)
    if any(component.name == "MAMBA" for component in components):
        state, of_drafts = allocator.state, params.mtp_draft_mamba_pools
        entry = assembler._mamba_device_pool_entry(state, cache.start_layer, of_drafts)
        yield from _of_entry(entry, is_replicated=False)


def _token_pools(pool: Any) -> list[tuple[str, Any]]:
    """Returns the pools of tokens within a model's pool, each with the name of its slots."""
    kind = type(pool).__name__
    if kind == "HybridLinearKVPool":
        return [(KV, pool.full_kv_pool)]
    if kind == "SWAKVPool":
        window = KV if pool.swa_uses_full_indices else WINDOW
        return [(KV, pool.full_kv_pool), (window, pool.swa_kv_pool)]
    return [(WINDOW if getattr(pool, "follows_target_swa_ids", False) else KV, pool)]


def _is_plain(pool: Any, page: int) -> bool:
    """Returns True if a pool has nothing but its keys and values, in pages of the tree's size."""
    extras = ("k_scale_buffer", "native_k_scale_buffer")
    return (
        type(pool).__name__ in ("MHATokenToKVPool", "MLATokenToKVPool")
        and pool.page_size == page
        and all(getattr(pool, name, None) is None for name in extras)
    )


def _of_entry(entry: Any, is_replicated: bool) -> Iterator[Buffer | None]:
    """``entry`` is a DevicePoolEntry of SGLang."""
    if entry.dcp_sharded or entry.placement is not None or entry._index_mapper is not None:
        raise ValueError("the ranks have different tokens")
    pool = str(entry.indices_from_pool)
    # A recurrent state comes last, so that it is checked instead of the short convolution's.
    for tensor in (t for component in reversed(entry.components) for t in component):
        dtype = _format_of(entry, tensor)
        yield _buffer(pool, tensor, entry._row_span, dtype, is_replicated)


def _format_of(entry: Any, tensor: Any) -> Any:
    """Returns the format in which a buffer's NaNs can be seen, or None."""
    import torch

    if finite.can_see(tensor.dtype):
        return tensor.dtype
    size, pool = tensor[: entry._row_span].nbytes, entry.device_pool
    if str(entry.name) == KV and size == entry.page_size * DSA_RECORD_BYTES:
        rotary = range(528, DSA_RECORD_BYTES)
        return finite.PackedFloats(torch.bfloat16, rotary, DSA_RECORD_BYTES, entry.page_size, size)
    if type(pool).__name__.startswith("DeepSeekV4"):
        return finite.deepseek_v4_of(size) if str(entry.name) in V4_KEYS else None
    is_plain = str(entry.name) in (KV, WINDOW) and _is_plain(pool, entry.page_size)
    return pool.dtype if is_plain and finite.can_see(pool.dtype) else None


def _buffer(pool: str, tensor: Any, rows: int, dtype: Any, is_replicated: bool) -> Buffer | None:
    """A page has this many ``rows`` of the tensor. Returns None for a layer's placeholder."""
    if not tensor.numel():
        return None
    count = len(tensor) // rows
    if (pages := dense_bytes(tensor[: count * rows], count)) is None:
        raise ValueError(f"the pages of a buffer with strides {tensor.stride()} have gaps")
    return Buffer(pool, pages, dtype, is_replicated)
