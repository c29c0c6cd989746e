"""Sets the order in which the store evicts the pages that an SGLang rank has saved or loaded.

After saves, this module sends recency updates (*touches*) to the nodes. Normally, these mark a
prompt as recently used. Under exclusive caching, where the store prefers pages that the GPU lacks,
touches are also sent after loads. They then mark the pages as *redundant*, so that the store evicts
them first. A prefix that is shared with other prompts is exempt. The mark is cleared when the pages
are written back (see ``write_backs.py``).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial

from p2pkv.adapters.sglang.identity import KV
from p2pkv.adapters.sglang.locator import PageLocator, PageSpan
from p2pkv.adapters.sglang.pools import PoolView
from p2pkv.adapters.sglang.recent_pages import RecentPages
from p2pkv.adapters.sglang.write_backs import PageWriteBacks
from p2pkv.operations.touches import Prompts
from p2pkv.protocol.wire import Touching


class PageEvictionOrder:
    """Sends recency updates after saves and loads. SGLang's storage threads call it.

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
        self._saved_late = RecentPages()
        """The last pages of recent write-backs. A delayed touch must not undo a write-back."""

    def saved(self, view: PoolView, pool: str, span: PageSpan, *, wrote: bool) -> None:
        """Updates the recency of a saved span's prompt. ``wrote`` is False if no page had to be
        put."""
        if not (span.is_anchored and span.pages):
            return
        if self._late and self._by_host():
            self._locator.toucher.cache_bytes = self._late.pool_tokens * self._token_bytes(view)
            if self._late.is_late(span.pages, is_last_pool=pool == KV):
                self._saved_late.add(span.pages[-1:])
                self._touch_late(pool, span)
                return
            self._saved_late.discard(span.pages[-1])
        to_touch = partial(self._prompts_to_touch, view)
        self._locator.touches.add(span.ahead, span.pages, to_touch, wrote=wrote)

    def loaded(self, view: PoolView, span: PageSpan) -> None:
        """Under exclusive caching, schedules marking loaded pages as redundant.

        This cannot be left to the request's next save, since it may never save another page.
        """
        if span.is_anchored and span.pages and self._drops_redundant:
            self._saved_late.discard(span.pages[-1])
            to_touch = partial(self._prompts_to_touch, view)
            self._locator.touches.add(span.ahead, span.pages, to_touch, wrote=True)

    @property
    def _drops_redundant(self) -> bool:
        return self._late is not None and self._late.is_exclusive

    def _token_bytes(self, view: PoolView) -> int:
        pools = [view.pools[name].pages for name in self._saved_pools]
        return sum(sum(p.facts.page_bytes) * p.pieces // p.page_tokens for p in pools)

    def _touch_late(self, pool: str, span: PageSpan) -> None:
        """Updates the recency of a write-back's batch immediately, without debouncing.

        Until then, pages that were already stored remain marked as redundant, and may be evicted.
        """
        locator, spans = self._locator, []
        if span.ahead and span.ahead[-1] == self._last_late.get(pool):
            before = span._replace(pages=span.ahead[-1:])
            spans += locator.spans_to_touch(before, locator.last_keys(before), Touching.BEFORE)
        self._last_late[pool] = span.pages[-1]
        spans += locator.spans_to_touch(span, locator.last_keys(span), Touching.SAVED_LATE)
        locator.toucher.send([spans], locator.toucher.engine)

    def _prompts_to_touch(self, view: PoolView, pages: Sequence[str], start: int) -> Prompts:
        """Builds a prompt's recency update for each pool that this rank saves.

        Sliding windows and recurrent states before page ``start`` are omitted, since they belong to
        earlier requests.
        """
        prompts, locator, used = [], self._locator, self._used_pages(pages)
        for name, pool in view.pools.items():
            if (needs_all := self._saved_pools.get(name)) is None:
                continue
            first = 0 if needs_all else start
            span = pool.span(pages[first:], pages[:first])._replace(has_gaps=not needs_all)
            own = start - first
            keys = locator.keys_to_touch(span, own) if self._by_host() else span.hashed_keys()
            prompts.append(locator.spans_to_touch(span, keys, own=own, redundant_from=used))
        return prompts

    def _used_pages(self, pages: Sequence[str]) -> int | None:
        """Returns the page index from which a prompt is marked as redundant, or None to mark
        none."""
        if self._late and self._drops_redundant and pages[-1] not in self._saved_late:
            return self._late.shared_pages(pages)
        return None
