"""Makes SGLang save a prefix from its own cache again, in case the store has lost it.

By itself, SGLang does not save a page again that it believes to be stored. ``own_prefixes.py``
limits how often this module repeats a save. Sliding windows and recurrent states are saved again
only at the end of the prefix that the request has matched, since a hit reads only those.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib import import_module
from typing import Any, NamedTuple

from p2pkv.adapters.sglang import hit_length


class _Node(NamedTuple):
    id: Any
    pages: Sequence[str]
    is_at_end: bool
    """True if this tree node overlaps the sliding window at the end of the matched prefix."""


def offer(cache: Any, request: Any, *, from_gpu: bool) -> list[int]:
    """Makes SGLang save a request's cached prefix again, from host memory or from the GPU.

    Returns the page count of each radix tree node that it saves.

    Nothing is saved from host memory while a GPU-to-host copy is in flight, since SGLang treats a
    tree node as present from the start of its copy. Nothing is saved under pipeline parallelism,
    since a stage would block if the stages decided differently.
    """
    if not getattr(cache, "enable_storage", False) or not isinstance(request.last_host_node, int):
        return []
    if not hasattr(cache, "write_backup_storage") or cache.pp_size > 1:
        return []
    if not from_gpu and cache.ongoing_write_through:
        return []
    last = request.last_node if from_gpu else request.last_host_node
    if nodes := _nodes_up_to(cache, last):
        (_offer_from_gpu if from_gpu else _offer_from_host)(cache, nodes)
    return [len(node.pages) for node in nodes]


def _nodes_up_to(cache: Any, last: Any) -> list[_Node]:
    (path,) = cache.tree_core.collect_path_info([last])
    window = max(1, cache.sliding_window_size or 0)
    return [
        _Node(node.node_id, pages, path[-1].path_end - node.path_end < window)
        for node in path
        if (pages := cache.tree_core.get_hash_values(node.node_id))
    ]


def _offer_from_gpu(cache: Any, nodes: Sequence[_Node]) -> None:
    """Saves these tree nodes from the GPU, including the KV pool's companion pools.

    SGLang skips pages that it believes to be stored, so that record is invalidated first.
    """
    pools = import_module("sglang.srt.mem_cache.hicache_storage").PoolName
    for node in nodes:
        for pool in pools if node.is_at_end else [pools.KV]:
            cache.storage_existence_cache.pool(pool).invalidate_beyond(node.pages, 0)
    cache.request_buffer_backup(nodes[-1].id)


def _offer_from_host(cache: Any, nodes: Sequence[_Node]) -> None:
    with _without_windows(cache.cache_controller):
        for node in nodes:
            if not node.is_at_end:
                cache.write_backup_storage(node.id)
    for node in nodes:
        if node.is_at_end:
            cache.write_backup_storage(node.id)


@contextmanager
def _without_windows(controller: Any) -> Iterator[None]:
    write = controller.write_storage

    def write_the_rest(*arguments: Any, extra_pools: Any = None, **keywords: Any) -> Any:
        rest = [pool for pool in extra_pools or () if pool.hit_policy != hit_length.TRAILING_PAGES]
        return write(*arguments, extra_pools=rest or None, **keywords)

    controller.write_storage = write_the_rest
    try:
        yield
    finally:
        del controller.write_storage
