"""Sets the order in which the store evicts the pages that an SGLang rank has saved or loaded.

After saves, this module sends recency updates (*touches*) to the nodes, which mark a prompt as
recently used. Under exclusive caching, where the store prefers pages that the GPU lacks, touches
instead mark the pages that requests have used as *redundant*, so that the store evicts them first.
A prefix that is shared with other prompts is exempt. The mark is cleared when the pages are written
back (see ``write_backs.py``).

Those marks are sent just before the next write-back, which needs the room. SGLang makes all saves
on one thread, so a mark cannot arrive late and undo a write-back.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial

from p2pkv.adapters.sglang.identity import KV
from p2pkv.adapters.sglang.locator import PageLocator, PageSpan
from p2pkv.adapters.sglang.pools import PoolView
from p2pkv.adapters.sglang.used_pages import UsedSpan
from p2pkv.adapters.sglang.write_backs import PageWriteBacks
from p2pkv.calls.operations.touch_requests import Prompts
from p2pkv.protocol.wire import Touching, TouchSpan


class PageEvictionOrder:
    """Sends recency updates around saves, on SGLang's thread for saves.

    ``saved_pools`` maps each pool that this rank saves to whether a hit needs all of its pages.
    """

    def __init__(
        self,
        locator: PageLocator,
        late: PageWriteBacks | None,
        saved_pools: Mapping[str, bool],
        by_host: Callable[[], bool],
    ) -> None:
        self._locator, self._late, self._saved_pools = locator, late, saved_pools
        self._by_host = by_host
        self._last_late: dict[str, str] = {}
        """The last page of each pool's latest write-back."""

    def before_save(self, view: PoolView, spans: Sequence[PageSpan]) -> None:
        """If the spans are a write-back, updates which pages are redundant before it evicts any.

        Its own stored pages must lose the mark first. They are the oldest redundant pages, so the
        put of its missing pages would evict them.
        """
        locator, late = self._locator, self._late
        if late is None:
            return
        prompts: list[Sequence[TouchSpan]] = [
            locator.spans_to_touch(span, locator.last_keys(span), Touching.SAVED_LATE)
            for span in spans
            if span.pages and late.is_late(span.pages, is_last_pool=False)
        ]
        if prompts:
            for used in late.take_used():
                prompts += self._redundant(view, used)
            locator.toucher.send(prompts, locator.toucher.engine)

    def saved(self, view: PoolView, pool: str, span: PageSpan, *, wrote: bool) -> None:
        """Updates the recency of a saved span's prompt. ``wrote`` is False if no page had to be
        put."""
        if not (span.is_anchored and span.pages):
            return
        if self._late and self._by_host():
            self._locator.toucher.cache_bytes = self._late.pool_tokens * self._token_bytes(view)
            if self._late.is_late(span.pages, is_last_pool=pool == KV):
                self._touch_late(pool, span)
                return
            if self._late.is_exclusive:
                self._late.note_used(span.ahead, span.pages)
                return
        to_touch = partial(self._prompts_to_touch, view)
        self._locator.touches.add(span.ahead, span.pages, to_touch, wrote=wrote)

    def _token_bytes(self, view: PoolView) -> int:
        pools = [view.pools[name].pages for name in self._saved_pools]
        return sum(sum(p.facts.page_bytes) * p.pieces // p.page_tokens for p in pools)

    def _touch_late(self, pool: str, span: PageSpan) -> None:
        """Orders a write-back's batch behind the previous batch, without debouncing."""
        locator, spans = self._locator, []
        if span.ahead and span.ahead[-1] == self._last_late.get(pool):
            before = span._replace(pages=span.ahead[-1:])
            spans += locator.spans_to_touch(before, locator.last_keys(before), Touching.BEFORE)
        self._last_late[pool] = span.pages[-1]
        spans += locator.spans_to_touch(span, locator.last_keys(span), Touching.SAVED_LATE)
        locator.toucher.send([spans], locator.toucher.engine)

    def _redundant(self, view: PoolView, used: UsedSpan) -> Prompts:
        """Builds the update that marks pages as redundant. Shared pages are instead marked as
        recently used, if they are on this host."""
        locator, own = self._locator, used.shared
        spans = (view.pools[name].span(used.pages, used.ahead) for name in self._saved_pools)
        return [
            locator.spans_to_touch(span, locator.last_keys(span), own=own, redundant_from=own)
            for span in spans
        ]

    def _prompts_to_touch(self, view: PoolView, pages: Sequence[str], start: int) -> Prompts:
        """Builds a prompt's recency update for each pool that this rank saves.

        Sliding windows and recurrent states before page ``start`` are omitted, since they belong to
        earlier requests.
        """
        prompts, locator = [], self._locator
        for name, pool in view.pools.items():
            if (needs_all := self._saved_pools.get(name)) is None:
                continue
            first = 0 if needs_all else start
            span = pool.span(pages[first:], pages[:first])._replace(has_gaps=not needs_all)
            own = start - first
            keys = locator.keys_to_touch(span, own) if self._by_host() else span.hashed_keys()
            prompts.append(locator.spans_to_touch(span, keys, own=own))
        return prompts
