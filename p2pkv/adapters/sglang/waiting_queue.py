"""Patches SGLang to look a waiting request up in the store only when it nears the queue's head.

By itself, SGLang looks a request up on arrival, and in a long queue the result is stale before it
is used. ``lookahead.py`` decides when each lookup starts. Lookups are not deferred on a decode
engine, or under pipeline parallelism.

This module wraps three public methods of the radix cache, which SGLang calls at the same points on
all ranks: at the start of each step, to check whether a request's load has finished, and to flush.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from p2pkv.adapters import logs
from p2pkv.adapters.sglang import lookahead
from p2pkv.adapters.sglang.lookahead import MATCHES_MAX
from p2pkv.adapters.sglang.wrapping import follow

log = logs.logger("p2pkv.adapters.sglang")

T = TypeVar("T")


class _Request:
    """Adapts an SGLang request to the ``lookahead.QueuedRequest`` protocol."""

    def __init__(self, request: Any, scheduler: Any) -> None:
        self._request, self._scheduler = request, scheduler
        self.lacking = self._length = len(request.origin_input_ids) + len(request.output_ids)
        self.name, self.is_looked_up = request.rid, False
        self._matched_in: int | None = None
        """The number of the step in which it was matched last."""

    @property
    def urgency(self) -> int:
        sign = -1 if self._scheduler.schedule_low_priority_values_first else 1
        return int(sign * self._request.priority)

    @property
    def reserved(self) -> int:
        cache, handle = self._scheduler.tree_cache, self._request.cache_request_handle
        if span := cache.waiting_storage_span(handle):  # only in buffer_only mode
            return int(span[1] - span[0])
        if cache.has_ongoing_prefetch(handle):
            return self.lacking
        return int(cache.prefetch_loaded_tokens_by_reqid.get(handle, 0))

    def match_once(self) -> None:
        if self._matched_in is None:
            self._match()

    def needs_no_lookup(self) -> bool:
        """Returns True if so few tokens are missing from the radix cache that SGLang would skip the
        store lookup."""
        threshold = self._scheduler.tree_cache.prefetch_threshold
        # A short match stays valid within a step, since only steps add to the radix cache. A long
        # match is always repeated, since any admission may evict pages.
        if self.lacking < threshold or self._matched_in != self._scheduler.forward_ct:
            self._match()
        return bool(self.lacking < threshold)

    def _match(self) -> None:
        self._request.init_next_round_input(self._scheduler.tree_cache, cow_mamba=False)
        self.note_match()

    def look_up(self) -> None:
        self.is_looked_up = True
        self._scheduler._prefetch_kvcache(self._request)

    def note_match(self) -> None:
        self.lacking = self._length - self._request.prefix_len - self._request.host_hit_length
        self._matched_in = self._scheduler.forward_ct


class WaitingQueue:
    """Delays lookups, and keeps requests from being admitted before their lookup.

    Only the scheduler's thread uses it, and no method raises. After an error, SGLang reverts to
    looking requests up on arrival, and the requests still waiting for a lookup are recomputed. An
    incompatible SGLang causes the same error on all ranks. If only one rank fails, the ranks
    diverge and SGLang terminates the engine, as an uncaught exception would have done.
    """

    def __init__(self, scheduler: Any) -> None:
        self._scheduler = scheduler
        self.is_wanted = False
        """True while p2pkv is the engine's storage."""
        self._works = False
        self._withheld: dict[str, _Request] = {}
        """The waiting requests that are not looked up yet, by their ids."""
        self._tried: set[str] = set()
        """The requests that SGLang has tried to admit since lookups were last scheduled. A repeated
        id means that it has begun a new pass over the queue."""

    def install(self) -> None:
        self._works = True
        self._guarded(self._wrap)

    def _wrap(self) -> None:
        cache = self._scheduler.tree_cache
        has_loaded = cache.check_prefetch_progress

        def begin_step(_: Any) -> None:
            self._tried.clear()
            self._look_up_first()

        def may_admit(request: Any, *arguments: Any, **keywords: Any) -> Any:
            name = getattr(request, "rid", None)
            return not self._withholds(name) and has_loaded(request, *arguments, **keywords)

        follow(cache, "check_hicache_events", begin_step)
        follow(cache, "reset", lambda _: self._guarded(self._forget_lookups))
        cache.check_prefetch_progress = may_admit

    def _forget_lookups(self) -> None:
        """Resets the lookups of all waiting requests after a flush, which invalidates their
        results. A paused engine keeps its queue through a flush."""
        for request in self._scheduler.waiting_queue:
            self.forget_lookup(request)

    def forget_lookup(self, request: Any) -> None:
        """Marks a waiting request as needing a new lookup."""
        self.joins(request)
        self._guarded(lambda: self._prevent_lookup_in_pipeline(request))

    def _prevent_lookup_in_pipeline(self, request: Any) -> None:
        """Prevents a repeated lookup under pipeline parallelism in ``buffer_only`` mode.

        Only the first stage would repeat it, and its hit would crash the next stage.
        """
        cache = self._scheduler.tree_cache
        if self.is_wanted and cache.pp_size > 1 and cache.buffer_pipeline is not None:
            cache.bind_prefetch_ticket(request.rid, False)

    def joins(self, request: Any) -> None:
        """Notes that SGLang is about to queue a request, which it may have run before."""

        def join() -> None:
            request.p2pkv_waiting = None
            scheduler = self._scheduler
            # Two cases are not deferred. Decode engines have their own lookup. Under pipeline
            # parallelism, the first stage's result travels to the other stages with the arriving
            # request.
            does_prefill = scheduler.disaggregation_mode.name != "DECODE"
            if does_prefill and self.is_wanted and scheduler.tree_cache.pp_size == 1:
                waiting = _Request(request, scheduler)
                request.p2pkv_waiting = self._withheld[request.rid] = waiting

        if self._works:
            self._guarded(join)

    def defers(self, request: Any) -> bool:
        """Returns True if SGLang must not look the request up now."""
        waiting = getattr(request, "p2pkv_waiting", None)
        return self._works and waiting is not None and not waiting.is_looked_up

    def has_matched(self, request: Any) -> None:
        """Records the radix cache match with which SGLang has started a lookup. SGLang repeats the
        lookup if that match shrinks."""
        if self._works and (waiting := getattr(request, "p2pkv_waiting", None)):
            self._guarded(waiting.note_match)

    def _withholds(self, name: Any) -> bool:
        if name not in self._withheld:
            return False
        if not self._tried or name in self._tried:
            # The policy may have put other requests first since the step began.
            self._tried.clear()
            self._look_up_first()
        self._tried.add(name)
        if (request := self._withheld.get(name)) is None:
            return False
        return len(self._tried) > MATCHES_MAX or not self._guarded(request.needs_no_lookup)

    def _look_up_first(self) -> None:
        if self._works and self.is_wanted:
            self._guarded(self._follow_queue)

    def _follow_queue(self) -> None:
        scheduler = self._scheduler
        queued = (getattr(request, "p2pkv_waiting", None) for request in scheduler.waiting_queue)
        queue = [request for request in queued if request]
        room = scheduler.tree_cache.cache_controller.prefetch_capacity_limit
        if not all(request.is_looked_up for request in queue):
            if scheduler.enable_priority_scheduling:
                lookahead.look_up_by_priority(queue, room)
            else:
                lookahead.look_up_first(queue, room)
        self._withheld = {request.name: request for request in queue if not request.is_looked_up}

    def _guarded(self, call: Callable[[], T]) -> T | None:
        try:
            return call()
        except Exception as error:
            self._works, self._withheld = False, {}
            log.exception(
                "cannot track SGLang's queue; requests are looked up only on arrival, so a long "
                "queue will miss stored pages: %r",
                error,
            )
            return None
