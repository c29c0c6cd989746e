"""Sets the order in which the store evicts the pages that an SGLang rank has saved or loaded.

After saves, this module sends recency updates (*touches*) to the nodes, which mark a prompt as
recently used.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial

from p2pkv.adapters.sglang.locator import PageLocator, PageSpan
from p2pkv.adapters.sglang.pools import PoolView
from p2pkv.client_access import Prompts


class PageEvictionOrder:
    """Sends recency updates after saves, on SGLang's thread for saves.

    ``saved_pools`` maps each pool that this rank saves to whether a hit needs all of its pages.
    """

    def __init__(
        self, locator: PageLocator, saved_pools: Mapping[str, bool], by_host: Callable[[], bool]
    ) -> None:
        self._locator, self._saved_pools, self._by_host = locator, saved_pools, by_host

    def saved(self, view: PoolView, span: PageSpan, *, wrote: bool) -> None:
        """Updates the recency of a saved span's prompt. ``wrote`` is False if no page had to be
        put."""
        if not (span.is_anchored and span.pages):
            return
        to_touch = partial(self._prompts_to_touch, view)
        self._locator.touches.add(span.ahead, span.pages, to_touch, wrote=wrote)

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
            prompts.append(locator.spans_to_touch(span, keys, own))
        return prompts
