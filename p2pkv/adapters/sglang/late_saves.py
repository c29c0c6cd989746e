"""Has SGLang save pages again shortly before its GPU evicts them. ``forecast`` says when.

A store that is not much larger than the GPUs' pools can then evict first what they have, so that
the two add up (``ageing``). SGLang itself copies the pages, from nodes of its tree that it locks
meanwhile, and the backend treats them like any save. So no wrong page can come of this.

This wraps four public methods of the radix cache. The ranks cannot agree on what the store has, so
each copies the pages to its host pool even if the store needs none of them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from importlib import import_module
from typing import Any

from p2pkv.adapters import logs
from p2pkv.adapters.sglang.forecast import EvictionForecast
from p2pkv.adapters.sglang.options import BATCH_PAGES
from p2pkv.adapters.sglang.recent_pages import RecentPages
from p2pkv.adapters.sglang.wrapping import follow

log = logs.logger("p2pkv.adapters.sglang")


class LateSaver:
    """The scheduler's thread drives it, and no method raises. Any thread may ask it of pages.

    ``wanted`` returns how many tokens the next requests will need.
    """

    def __init__(self, scheduler: Any, wanted: Callable[[], int]) -> None:
        self._scheduler, self._wanted = scheduler, wanted
        self._forecast: EvictionForecast | None = None
        """This is None while nothing is saved late."""
        self._is_wrapped = False
        self._late = RecentPages()
        """The batches of late saves begin with these pages."""
        self._forks = RecentPages()
        """Prompts part behind these pages."""
        self.pool_tokens = 0

    def begin(self) -> None:
        """Begins to save late, if the engine is of a kind whose evictions can be foreseen."""
        self._guarded(self._begin)

    def end(self) -> None:
        self._forecast, self.pool_tokens = None, 0

    def _begin(self) -> None:
        cache = self._scheduler.tree_cache
        memory = import_module("sglang.srt.runtime_context").get_memory()
        if cache.buffer_pipeline is None or cache.pp_size > 1:
            return
        if cache.supports_swa() or cache.supports_mamba() or memory.radix_eviction_policy != "lru":
            return
        if not self._is_wrapped:
            self._is_wrapped = True
            follow(cache, "checkpoint", partial(self._while_on, self._held))
            follow(cache, "on_release", partial(self._while_on, self._released))
            follow(cache, "check_hicache_events", partial(self._while_on, self._save_due))
            follow(cache, "reset", partial(self._while_on, self._forget))
        self.pool_tokens = self._scheduler.max_total_num_tokens
        self._forecast = EvictionForecast(self.pool_tokens)

    # -- for the backend

    @property
    def keeps_up(self) -> bool:
        """Returns True if pages that are saved now will be saved again before they are evicted."""
        forecast = self._forecast
        return forecast is not None and forecast.keeps_up

    def is_late(self, pages: Sequence[str], *, is_last_pool: bool) -> bool:
        """Returns True if this batch of pages is one of a late save."""
        is_late = pages[0] in self._late
        if is_last_pool:
            self._late.discard(pages[0])
        return is_late

    def shared_pages(self, pages: Sequence[str]) -> int:
        """Returns how many pages of a prompt others have too, such as those of a system prompt."""
        return next((at for at in range(len(pages), 0, -1) if pages[at - 1] in self._forks), 0)

    # -- for the scheduler

    def _path_of(self, request: Any) -> Sequence[Any]:
        if not isinstance(request.last_node, int):  # A streaming session has no node of the tree.
            return ()
        (path,) = self._scheduler.tree_cache.tree_core.collect_path_info([request.last_node])
        return list(path)

    def _held(self, forecast: EvictionForecast, request: Any) -> None:
        path, tree = self._path_of(request), self._scheduler.tree_cache.tree_core
        if forecast.held(node.node_id for node in path):
            request.p2pkv_owes_save = True
        if forks := [node.node_id for node in path if node.num_children > 1]:
            self._forks.add(tree.get_hash_values(forks[-1])[-1:])

    def _released(self, forecast: EvictionForecast, request: Any) -> None:
        path = [(node.node_id, node.path_end - node.path_start) for node in self._path_of(request)]
        forecast.released(path, is_owed=hasattr(request, "p2pkv_owes_save"))

    def _forget(self, _: EvictionForecast) -> None:
        self._forecast = EvictionForecast(self.pool_tokens)

    def _save_due(self, forecast: EvictionForecast) -> None:
        cache = self._scheduler.tree_cache
        unheld = cache.token_to_kv_pool_allocator.available_size() + cache.evictable_size()
        parents: dict[Any, Any] = {}
        for node in forecast.take_due(unheld, self._wanted()):
            try:
                (path,) = cache.tree_core.collect_path_info([node])
            except KeyError:  # SGLang has evicted it.
                continue
            parents[node], pages = path[-1].parent_id, cache.tree_core.get_hash_values(node)
            # SGLang skips the pages that it believes to be stored.
            cache.storage_existence_cache.pool("kv").invalidate_beyond(pages, 0)
            self._late.add(pages[::BATCH_PAGES])
        covered = set(parents.values())  # SGLang saves a node's ancestors with it.
        for node in parents:
            if node not in covered:
                cache.request_buffer_backup(node)

    def _while_on(self, act: Callable[..., None], arguments: Sequence[Any]) -> None:
        if (forecast := self._forecast) is not None:
            self._guarded(lambda: act(forecast, *arguments[:1]))

    def _guarded(self, call: Callable[[], None]) -> None:
        try:
            call()
        except Exception as error:
            self.end()
            log.exception("nothing is saved late, so a small node adds few hits: %r", error)
