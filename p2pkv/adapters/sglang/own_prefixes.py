"""Decides when SGLang offers the pages that it has itself to the store again. Pure.

SGLang saves a page once. A system prompt then stays in its own cache for good, and would never
return to a store that has lost it. So the pages that a request has matched there are offered again
now and then, and the backend saves those that are missing.

All ranks must save the same nodes of SGLang's tree in the same order, and must not wait for each
other because of us. So the decision follows from the requests alone, and not from the time or from
what a rank has found in the store.
"""

from __future__ import annotations

from collections.abc import Iterable

BATCH_PAGES = 128
"""SGLang gives the backend this many pages of a node at a time, each time for one lookup."""
BATCHES_PER_REQUEST = 2
"""On average, a request pays for this many such lookups."""
COPIED_PAGES_PER_REQUEST = 4
"""Without a host cache, SGLang copies each offered page from the GPU. On average, a request pays
for this many such copies."""


class OfferBudget:
    """Offers a short prefix with every request, and a long one with every so many."""

    def __init__(self) -> None:
        self._debt = 0

    def allows_offer(self) -> bool:
        """Counts a request, and returns True if its prefix may be offered."""
        self._debt = max(0, self._debt - BATCHES_PER_REQUEST)
        return self._debt == 0

    def offered(self, pages_of_nodes: Iterable[int], *, are_copied: bool = False) -> None:
        if are_copied:
            self._debt += sum(pages_of_nodes) * BATCHES_PER_REQUEST // COPIED_PAGES_PER_REQUEST
        else:
            self._debt += sum(-(-pages // BATCH_PAGES) for pages in pages_of_nodes)
