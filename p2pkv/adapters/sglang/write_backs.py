"""Implements exclusive caching for SGLang: saves pages again just before the GPU evicts them.

Under exclusive caching, the store first evicts the pages that the GPU also has. The engine must
therefore save them again before dropping them, which is a *write-back* or *late save*. This module
reports requests to the policy that turns the mode on and off (``adapters.exclusive``), and starts
write-backs when ``forecast.py`` predicts an eviction. Exclusive caching needs SGLang's
``buffer_only`` mode and LRU eviction, and is off for hybrid models and under pipeline parallelism.

A write-back cannot store a wrong page: SGLang itself copies the pages, from radix tree nodes that
it locks during the copy, and the backend treats them like any other save.

SGLang has host memory for only a few copies at a time, and may evict the pages that wait for one. A
lookup also misses evicted pages until the store has them. So no request is admitted while it would
evict pages whose write-back is unfinished. That wait ends, since it lasts only while a copy is in
flight, and since slow copies make the policy back off.

All ranks must copy the same tree nodes, but each has its own policy and its own view of the store.
So they vote, and all write back while any of them uses exclusive caching. This module wraps public
methods of the scheduler, the radix cache and its buffer pipeline.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from functools import partial
from importlib import import_module
from typing import Any, NamedTuple

from p2pkv import clock
from p2pkv.adapters import logs
from p2pkv.adapters.exclusive.policy import Hit, Policy, is_slow
from p2pkv.adapters.exclusive.reporting import StateReporter
from p2pkv.adapters.placement.toucher import Toucher
from p2pkv.adapters.sglang.draining import largest_of_ranks
from p2pkv.adapters.sglang.forecast import Due, EvictionForecast
from p2pkv.adapters.sglang.lookahead import MATCHES_MAX
from p2pkv.adapters.sglang.options import BATCH_PAGES
from p2pkv.adapters.sglang.recent_pages import RecentPages
from p2pkv.adapters.sglang.used_pages import UsedPages, UsedSpan
from p2pkv.adapters.sglang.wrapping import follow, precede

log = logs.logger("p2pkv.adapters.sglang")


NAME_TOKENS = 64
"""If pages are smaller than this, the caching policy gets only one page hash per this many
tokens."""


class Backend(NamedTuple):
    """The parts of a rank's storage backend that the policy needs."""

    toucher: Toucher
    foreign_pages: RecentPages
    reporter: StateReporter
    disk_pages: RecentPages
    count_dropped: Callable[[int], None]


class PageWriteBacks:
    """Starts write-backs for exclusive caching, on the scheduler's thread. No method raises, and
    queries are thread-safe.

    ``wanted`` returns how many tokens the next requests will need.
    """

    def __init__(self, scheduler: Any, wanted: Callable[[], int]) -> None:
        self._scheduler, self._wanted = scheduler, wanted
        self.backend: Backend | None = None
        self._is_wrapped = self._has_failed = self._is_vote_due = self._has_changed = False
        self._late = RecentPages()
        """The first page of each pending write-back batch, by which ``is_late`` recognizes it."""
        self._forks = RecentPages()
        """Prompts diverge after these pages."""
        self._stride, self._unheld = 1, 0
        self.end()

    def begin(self, disabled_by: str) -> None:
        """Starts the policy, unless the options or the kind of engine rule it out."""
        self._guarded(partial(self._begin, disabled_by))

    def end(self, why: str = "it needs --hicache-host-memory-mode buffer_only") -> None:
        self._forecast: EvictionForecast | None = None
        self._policy, self.pool_tokens = Policy(1, 1, why), 0
        self._used = UsedPages()
        self._writing: dict[Hashable, Due] = {}
        """The tree nodes whose write-back is unfinished, oldest first."""
        self._queued: set[Hashable] = set()
        """Those of them that wait for host memory."""
        self.host_tokens = 0
        """The room that a write-back needs in the host pool, judging by the latest ones."""
        self._delays_since: int | None = None
        self._is_trusted = True
        """False while the write-backs of any rank are too slow to wait for."""

    def _begin(self, disabled_by: str) -> None:
        cache = self._scheduler.tree_cache
        memory = import_module("sglang.srt.runtime_context").get_memory()
        if cache.buffer_pipeline is None:
            return
        blockers = {
            "the engine has pipeline stages": cache.pp_size > 1,
            "the model is hybrid": cache.supports_swa() or cache.supports_mamba(),
            "--radix-eviction-policy is not lru": memory.radix_eviction_policy != "lru",
        }
        if why := disabled_by or next(filter(blockers.get, blockers), ""):
            self.end(why)
            return
        if not self._is_wrapped:
            self._is_wrapped = True
            follow(cache, "checkpoint", partial(self._on_event, self._held))
            follow(cache, "on_release", partial(self._on_event, self._released))
            follow(cache, "reset", partial(self._on_event, self._forget))
            follow(cache, "check_hicache_events", lambda _: self._guarded(self._step))
            pipeline = cache.buffer_pipeline
            precede(pipeline, "flush_pending_writes", lambda _: self._guarded(self._count_unheld))
            precede(self._scheduler, "run_batch", lambda a: self._guarded(lambda: self._run(a[0])))
        self.pool_tokens = self._scheduler.max_total_num_tokens
        self._stride = max(1, NAME_TOKENS // cache.page_size)
        self._policy = Policy(self.pool_tokens, self._stride * cache.page_size)
        self._policy.capacity = lambda: self.backend.toucher.capacity if self.backend else 0
        self._forecast = EvictionForecast(self.pool_tokens)

    # -- for the backend

    @property
    def writes_back(self) -> bool:
        """Returns True if pages will be written back before their eviction. All ranks agree."""
        forecast = self._forecast
        return forecast is not None and forecast.is_exclusive

    @property
    def is_exclusive(self) -> bool:
        """Returns True if this rank may mark its pages as redundant."""
        return self.writes_back and self._policy.is_exclusive

    def is_late(self, pages: Sequence[str], *, is_last_pool: bool) -> bool:
        """Returns True if this batch of pages is part of a write-back."""
        is_late = pages[0] in self._late
        if is_last_pool:
            self._late.discard(pages[0])
        return is_late

    def note_used(self, ahead: Sequence[str], pages: Sequence[str]) -> None:
        """Notes pages that the GPU has, and that will be written back."""
        self._used.add(ahead, pages)

    def take_used(self) -> list[UsedSpan]:
        """Returns the noted pages that may be marked as redundant now, and forgets all."""
        spans = self._used.take(self._forks, self._late)
        return spans if self.is_exclusive else []

    # -- for the scheduler

    @property
    def delays_admissions(self) -> bool:
        """Returns True if no request may start in this step. All ranks agree."""
        return self._delays_since is not None

    def next_requests(self) -> Iterator[Any]:
        """Yields the first waiting requests that would fill the pool, if pages are written back."""
        room = self.pool_tokens
        for request in self._scheduler.waiting_queue[:MATCHES_MAX] if self.writes_back else ():
            if room <= 0:
                return
            room -= len(request.origin_input_ids)
            yield request

    def note_match(self) -> None:
        """Notes that a waiting request was matched against the radix cache."""
        self._has_changed = True

    def report_request(self) -> None:
        if self.backend is not None:
            self.backend.reporter.log_change(self._policy)
            self.backend.reporter.count_request(self._policy)

    def flush(self) -> bool:
        """Queues write-backs of the newest pages that fit the store. Returns True if it did."""
        return bool(self._guarded(self._flush))

    def _flush(self) -> bool:
        if self._forecast is None:
            return False
        toucher = self.backend and self.backend.toucher
        own = toucher.capacity * self.pool_tokens if toucher and toucher.cache_bytes else 0
        (tokens,) = largest_of_ranks(self._scheduler.tree_cache, int(own))
        self._write_back(nodes := self._forecast.take_newest(tokens))
        return bool(nodes)

    def _path_of(self, request: Any) -> Sequence[Any]:
        if not isinstance(request.last_node, int):  # A streaming session has no node of the tree.
            return ()
        (path,) = self._scheduler.tree_cache.tree_core.collect_path_info([request.last_node])
        return list(path)

    def _run(self, batch: Any) -> None:
        if self._forecast is not None and batch.forward_mode.is_extend():
            for request in batch.reqs:
                # With overlap scheduling, a batch may contain a request that was just released.
                if not (getattr(request, "p2pkv_is_running", False) or request.finished()):
                    self._started(self._forecast, request)

    def _started(self, forecast: EvictionForecast, request: Any) -> None:
        """Notes that a request has locked its cached prefix.

        Loaded pages must not become redundant earlier: another rank may still be reading them, and
        a request that never runs has no write-back.
        """
        request.p2pkv_is_running = True
        path = self._hold(forecast, request)
        if self.is_exclusive and (pages := self._pages_of(path)):
            for page in pages:  # Its write-back is obsolete, or SGLang has dropped it.
                self._late.discard(page)
            self._used.add((), pages)

    def _hold(self, forecast: EvictionForecast, request: Any) -> Sequence[Any]:
        path, tree = self._path_of(request), self._scheduler.tree_cache.tree_core
        if forecast.held(node.node_id for node in path):
            request.p2pkv_owes_save = True
        if forks := [node.node_id for node in path if node.num_children > 1]:
            self._forks.add(tree.get_hash_values(forks[-1])[-1:])
        return path

    def _held(self, forecast: EvictionForecast, request: Any) -> None:
        path = self._hold(forecast, request)
        # The tree has the prompt's pages only after the last chunk of its prefill.
        tokens = (path[-1].path_end if path else 0) + self._scheduler.tree_cache.page_size
        if tokens >= len(request.origin_input_ids) and not hasattr(request, "p2pkv_reported"):
            request.p2pkv_reported = True
            self._admitted(request, path)

    def _pages_of(self, path: Sequence[Any]) -> list[str]:
        tree, pages = self._scheduler.tree_cache.tree_core, list[str]()
        for node in path if self._policy.may_become_exclusive else ():
            pages += tree.get_hash_values(node.node_id)
        return pages

    def _names_of(self, pages: Sequence[str]) -> list[bytes]:
        return [page.encode() for page in pages[self._stride - 1 :: self._stride]]

    def _admitted(self, request: Any, path: Sequence[Any]) -> None:
        if self.backend is None:
            return
        self._policy.store, foreign = self.backend.toucher.store, self.backend.foreign_pages
        pages, size = self._pages_of(path), self._scheduler.tree_cache.page_size
        ends = range(len(pages), request.cached_tokens_device // size, -1)
        last = next((end for end in ends if pages[end - 1] in foreign), 0)
        from_disk = [
            (end - 1) * size for end in ends if self.backend.disk_pages.discard(pages[end - 1])
        ]
        hit = Hit(
            request.cached_tokens_device, min([request.cached_tokens, *from_disk]), last * size
        )
        usable = (len(request.origin_input_ids) - 1) // size  # The last token is always computed.
        self._policy.admitted(self._names_of(pages[:usable]), hit)

    def _released(self, forecast: EvictionForecast, request: Any) -> None:
        request.p2pkv_is_running = False  # A retracted request starts again.
        path = self._path_of(request)
        forecast.released(_sizes(path), is_owed=hasattr(request, "p2pkv_owes_save"))
        self._policy.finished(self._names_of(self._pages_of(path)), self.pool_tokens)

    def _forget(self, _: EvictionForecast) -> None:
        self._forecast = EvictionForecast(self.pool_tokens)
        self._policy.reset()
        self._used, self._queued, self._writing = UsedPages(), set(), {}

    def _count_unheld(self) -> None:
        """Counts the free and evictable tokens before SGLang starts this step's copies.

        A copy locks its tree node and all ancestors, usually until the next step. If those counted
        as held, each write-back would make further ones due.
        """
        cache = self._scheduler.tree_cache
        self._unheld = cache.token_to_kv_pool_allocator.available_size() + cache.evictable_size()

    def _step(self) -> None:
        if (forecast := self._forecast) is None:
            return
        delays_since, self._delays_since = self._delays_since, None
        if (self._is_vote_due or delays_since) and not self._vote(forecast):
            self.end("an error has occurred on some rank")
            return
        if self._has_changed and forecast.is_exclusive:
            self._has_changed = False
            for request in self.next_requests():
                self._matched(forecast, request)
        pipeline, wanted = self._scheduler.tree_cache.buffer_pipeline, self._wanted()
        if due := forecast.take_due(self._unheld, wanted):
            self.host_tokens = max(node.tokens for node in due.values())
            self._writing = {n: old for n, old in self._writing.items() if n not in due} | due
            self._queued.update(due)
            self._write_back(due)
            # Copy now, so that the tree nodes are unlocked again when the next step evicts.
            pipeline.flush_pending_writes()
        if self._writing:
            self._forget_finished()
        oldest = next(iter(self._writing.values()), None)
        is_at_risk = oldest and forecast.tokens_before(oldest, self._unheld) < max(1, wanted)
        if is_at_risk and pipeline.write_staged_tokens_ and self._is_trusted:
            self._delays_since = delays_since or clock.monotonic()
            if is_slow((clock.monotonic() - self._delays_since) / clock.SECOND_NS, 0):
                self._policy.write_back_failed()

    def _vote(self, forecast: EvictionForecast) -> bool:
        """Makes the ranks agree. Returns False if one of them has had an error."""
        self._is_vote_due, policy, cache = False, self._policy, self._scheduler.tree_cache
        is_wanted, is_any_slow, has_failed = largest_of_ranks(
            cache, policy.is_exclusive, not policy.trusts_write_backs, self._has_failed
        )
        forecast.is_exclusive, self._is_trusted = bool(is_wanted), not is_any_slow
        self.host_tokens *= forecast.is_exclusive
        return not has_failed

    def _matched(self, forecast: EvictionForecast, request: Any) -> None:
        """Notes that a waiting request will probably lock its cached prefix, which becomes
        redundant. If SGLang needs the room first, it is written back and then stays stored."""
        path = self._path_to(request.last_node) if isinstance(request.last_node, int) else ()
        is_writing = any(node.node_id in self._writing for node in path)
        if is_writing or hasattr(request, "p2pkv_was_matched"):
            forecast.matched(_sizes(path))
        elif path:
            request.p2pkv_was_matched = True
            forecast.released(_sizes(path), is_owed=True)
            if self.is_exclusive and (pages := self._pages_of(path)):
                self._used.add((), pages)

    def _forget_finished(self) -> None:
        """Forgets the write-backs that have ended, and counts the pages evicted before theirs."""
        cache = self._scheduler.tree_cache
        pipeline, dropped = cache.buffer_pipeline, 0
        waiting = {intent.snapshot.node_id for intent in pipeline.pending_write_queue}
        for node in self._queued - waiting:
            dropped += 0 if self._path_to(node) else self._writing[node].tokens
        if dropped and self.backend:
            self.backend.count_dropped(dropped // cache.page_size)
        self._queued &= waiting
        self._writing = {n: due for n, due in self._writing.items() if pipeline.backup_pending(n)}

    def _path_to(self, node: Hashable) -> Sequence[Any]:
        """Returns the tree nodes from the root to this one, or none if SGLang has evicted it."""
        try:
            (path,) = self._scheduler.tree_cache.tree_core.collect_path_info([node])
        except KeyError:
            return ()
        return list(path)

    def _write_back(self, nodes: Iterable[Hashable]) -> None:
        cache = self._scheduler.tree_cache
        parents: dict[Any, Any] = {}
        for node in nodes:
            if not (path := self._path_to(node)):
                continue
            parents[node], pages = path[-1].parent_id, cache.tree_core.get_hash_values(node)
            # SGLang skips the pages that it believes to be stored.
            cache.storage_existence_cache.pool("kv").invalidate_beyond(pages, 0)
            self._late.add(pages[::BATCH_PAGES])
        covered = set(parents.values())  # SGLang saves a node's ancestors with it.
        for node in parents:
            if node not in covered:
                cache.request_buffer_backup(node)

    def _on_event(self, act: Callable[..., None], arguments: Sequence[Any]) -> None:
        if (forecast := self._forecast) is not None:
            self._is_vote_due = self._has_changed = True
            self._guarded(lambda: act(forecast, *arguments[:1]))

    def _guarded(self, call: Callable[[], object]) -> object:
        """Runs ``call``, and records an exception instead of raising it.

        The next vote then disables exclusive caching on all ranks. A rank must not stop voting by
        itself, since the others would hang in the collective operation.
        """
        try:
            return call()
        except Exception as error:
            if not self._has_failed:
                log.exception(
                    "exclusive caching is disabled after an error, so the store duplicates the GPU "
                    "cache and the hit rate may fall: %r",
                    error,
                )
            self._has_failed = True
            return None


def _sizes(path: Sequence[Any]) -> list[tuple[Hashable, int]]:
    return [(node.node_id, node.path_end - node.path_start) for node in path]
