"""Decides which waiting requests SGLang may admit in a step. All ranks decide alike.

SGLang's own flow starts a load when a request arrives, so that a long queue evicts its own hits, or
within the forward pass, where a failed load aborts the request. Here a request loads once it is
next in line and fits into the GPU's pool. SGLang adds the pages to its tree when all ranks have
them, and the request then runs as if it had hit there. After a failed load it is computed.

A request also waits for the write-backs that free its room, since SGLang would evict other dirty
pages instead. Later requests may overtake one that waits for a lookup, a recall or a load. Those
that share a loaded prefix move up, since it would be evicted and loaded again before their turn.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from importlib import import_module
from itertools import chain
from typing import Any, NamedTuple

from p2pkv.adapters.blocks.layer_groups import LayerGroups, LayerKind
from p2pkv.adapters.sglang.linker.records import Tracked
from p2pkv.adapters.sglang.linker.tree import Lock, Tree

LOADS_MAX = 2
"""A request whose load has failed is looked up once more, since a shorter hit may remain."""
CANDIDATES_MAX = 64
AHEAD = 1
"""This many requests load while all of SGLang's slots for requests are taken."""
REQUEST_STATES = 4
"""A running request has up to three recurrent states, and leaves a checkpoint."""
OVERLAP_SHARE = 0.2
"""Write-backs and loads in flight take room in both caches, and so make a full node evict useful
pages. Together they are kept within this share of the GPU's pool."""
DECODED_TOKENS = 16
"""A running request decodes about this many tokens during a write-back."""
COMPARED_TOKENS = 64
"""Two prompts probably share a prefix if these, its last tokens, are equal."""
MARGIN_SHARE, RECENT = 0.1, 16
"""As much is kept free as the largest of the RECENT requests has needed, so that a new one need not
wait for a write-back, but at most this share of a pool."""


class Candidate(NamedTuple):
    """A request that is next in line."""

    tracked: Tracked
    fits: bool
    """False if running requests must first free memory for it."""
    total: list[int]
    """The memory that it needs, together with those before it."""


def tracked_of(request: Any) -> Tracked:
    tracked: Tracked | None = getattr(request, "p2pkv_linked", None)
    if tracked is None:
        tracked = request.p2pkv_linked = Tracked(request)
    return tracked


class QueueAdmission:
    def __init__(self, scheduler: Any, tree: Tree, layers: LayerGroups) -> None:
        self._scheduler, self._tree, self._layers = scheduler, tree, layers
        admission = import_module("sglang.srt.managers.scheduler_components.prefill_admission")
        self._output_max: int = admission.CLIP_MAX_NEW_TOKENS
        self._locks: list[Lock] = []
        self._recent: deque[list[int]] = deque(maxlen=RECENT)
        self._margin = [0] * len(layers.groups)
        self._candidates: set[str] = set()
        self._allowed: set[str] = set()
        self._asked: dict[str, None] = {}
        """The requests that SGLang has tried in the last step, in the order of its policy."""
        self.has_ended = False
        """True once SGLang has seen all requests that it may admit in this step."""

    # -- before SGLang's pass through its queue

    def advance_sharers(self, tracked: Tracked) -> None:
        """Moves up the requests that need half of what one has just loaded, behind those with
        loads. A request that has moved up brings no others along, so none waits forever."""
        scheduler, pages = self._scheduler, tracked.loading
        is_by_arrival = scheduler.schedule_policy == "fcfs"
        if tracked.has_advanced or scheduler.enable_priority_scheduling or not is_by_arrival:
            return
        end = (pages.start + pages.stop) * self._tree.page // 2
        compared = slice(max(0, end - COMPARED_TOKENS), end)

        if len(tracked.request.origin_input_ids) < end:  # It resumes within its own output.
            return

        def prefix_of(request: Any) -> object:
            return request.extra_key, request.cache_salt, request.origin_input_ids[compared]

        prefix, queue, places = prefix_of(tracked.request), scheduler.waiting_queue, {}
        for request in queue:
            if not (other := tracked_of(request)).loads:
                other.has_advanced |= prefix_of(request) == prefix
            places[request.rid] = 0 if other.loads else 1 if other.has_advanced else 2
        queue.reorder(sorted(queue, key=lambda request: places[request.rid]))
        self._asked = {}

    def candidates(self, locked: int) -> list[Candidate]:
        """Matches the next requests, and locks their hits until ``release``. The last of them may
        not fit. Saves will soon unlock ``locked`` tokens."""
        self._candidates, self._allowed = set(), set()
        if self.has_ended or locked:  # SGLang would wait until a request has finished.
            self._scheduler.running_batch.batch_is_full = self.has_ended = False
        if not self._scheduler.waiting_queue:
            return []
        running, found = self._running(), list[Candidate]()
        total = self._of_running(len(running))
        ratio = self._scheduler.new_token_ratio_tracker.current
        promised = sum(self._output_of(request) * ratio for request in running) + self._chunked()
        slots = self._scheduler.max_running_requests - len(running) + AHEAD
        for request in self._queue():
            tracked = self._matched(request)
            cached = max(request.prefix_len, tracked.loading.stop * self._tree.page)
            tokens = max(0, len(request.full_untruncated_fill_ids) - cached)
            promised += tokens + self._output_of(request)
            is_alone = not (running or found)
            fits = is_alone or (slots > 0 and promised <= self._tree.unlocked()[0] + locked)
            if fits:
                total = [a + b for a, b in zip(total, self._need(tokens), strict=True)]
            found.append(Candidate(tracked, fits, total))
            self._candidates.add(request.rid)
            slots -= 1
            if not fits or len(found) == CANDIDATES_MAX:
                break
        self._asked = {}
        return found

    def _queue(self) -> Iterator[Any]:
        queue, asked = self._scheduler.waiting_queue, self._asked
        first = [request for request in queue if request.rid in asked] if asked else []
        return chain(first, (request for request in queue if request.rid not in asked))

    def _running(self) -> list[Any]:
        scheduler = self._scheduler
        requests = chain(scheduler.running_batch.reqs, scheduler.prefill_launched_reqs)
        running = {id(request): request for request in requests if not request.finished()}
        return [*running.values(), *filter(None, [scheduler.chunked_req])]

    def _matched(self, request: Any) -> Tracked:
        tracked = tracked_of(request)
        if tracked.matched_at != self._tree.version:
            self._tree.match(request)
            tracked.matched_at = self._tree.version
        if isinstance(request.last_node, int):
            self._locks.append(self._tree.lock(request.last_node))
        if tracked.hashes is None:
            is_shared = isinstance(request.last_node, int) and not request.skip_radix_cache_insert
            tracked.hashes = self._tree.hashes_of(request) if is_shared else []
        return tracked

    def _output_of(self, request: Any) -> int:
        left: int = request.sampling_params.max_new_tokens - len(request.output_ids)
        return min(left, self._output_max)

    def _chunked(self) -> int:
        """Returns the tokens that a prefill in several chunks has yet to allocate."""
        if (request := self._scheduler.chunked_req) is None:
            return 0
        return int(len(request.full_untruncated_fill_ids) - request.extend_end)

    def _need(self, tokens: int) -> list[int]:
        """Returns the memory for a request that loads or computes this many tokens."""
        chunk = self._scheduler.chunked_prefill_size or tokens
        amounts, paged = [], tokens + 2 * self._tree.page
        for group in self._layers.groups:
            if group.kind is LayerKind.RECURRENT:
                amounts.append(REQUEST_STATES)
            else:
                amounts.append(paged - group.skipped(max(0, tokens - max(0, chunk))))
        return amounts

    def _of_running(self, count: int) -> list[int]:
        """Returns the memory that running requests may take before a write-back has ended."""
        page, chunked = self._tree.page, self._chunked()
        amounts = self._need(chunked) if chunked else [0] * len(self._layers.groups)
        for at, group in enumerate(self._layers.groups):
            each = 1 if group.kind is LayerKind.RECURRENT else max(page, DECODED_TOKENS)
            amounts[at] += min(count * each, int(MARGIN_SHARE * self._tree.sizes[at]))
        return amounts

    def wanted(self, candidates: Sequence[Candidate]) -> list[int]:
        """Returns the memory that should be free, which always covers the first request that
        lacks any."""
        scheduler, free = self._scheduler, self._tree.free()[0]
        count = len(scheduler.running_batch.reqs) + len(scheduler.prefill_launched_reqs)
        total = of_running = self._of_running(count)
        limit, is_first = free + OVERLAP_SHARE * self._tree.sizes[0], True
        for tracked, _, needed in candidates:
            limit -= len(tracked.loading) * self._tree.page
            if needed[0] > limit and not is_first:
                break
            total, is_first = needed, is_first and not tracked.loading and needed[0] <= free
        return [max(a, b + c) for a, b, c in zip(total, of_running, self._margin, strict=True)]

    def can_load(self, pages: int) -> bool:
        """Returns True if the slots of a hit leave the running requests their next tokens."""
        tokens, spare = pages * self._tree.page, self._of_running(len(self._running()))
        needs = (
            1 if group.kind is LayerKind.RECURRENT else tokens - group.skipped(tokens)
            for group in self._layers.groups
        )
        return all(a + b <= c for a, b, c in zip(needs, spare, self._tree.unlocked(), strict=True))

    @property
    def is_running(self) -> bool:
        return bool(self._running())

    def allow(self, request: Any) -> None:
        self._allowed.add(request.rid)

    @property
    def allows_any(self) -> bool:
        return bool(self._allowed)

    def release(self) -> None:
        locks, self._locks = self._locks, []
        self._tree.unlock(locks)

    # -- during and after that pass

    def may_admit(self, name: str) -> bool:
        if len(self._asked) < CANDIDATES_MAX:
            self._asked[name] = None
        is_allowed = name in self._allowed
        self._allowed.discard(name)
        # SGLang would try its whole queue. A full batch would make it preempt for a held request.
        if not (is_allowed or self._allowed or self._scheduler.enable_priority_preemption):
            self.has_ended = name not in self._candidates
        return is_allowed

    def started(self, tokens: int) -> None:
        """Notes that a request has loaded or will compute this many tokens."""
        self._recent.append(self._need(tokens))
        largest = (max(pool) for pool in zip(*self._recent, strict=True))
        limits = (int(MARGIN_SHARE * size) for size in self._tree.sizes)
        self._margin = list(map(min, largest, limits))
