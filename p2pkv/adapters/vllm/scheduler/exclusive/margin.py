"""Decides how far write-backs run ahead of vLLM's evictions. Does no I/O.

The *margin* is the number of blocks that vLLM can evict before it reaches one that awaits its
write-back. These blocks take memory in both caches. So does a request's load, until the request
runs. A full node evicts useful blocks whenever their sum reaches a new peak, and cannot get those
back afterwards. The peak, not the average, therefore determines the hit rate.

A waiting request is admitted only once the margin covers it, so the margin can be small otherwise.
"""

from __future__ import annotations

import sys
from collections.abc import Set
from typing import NamedTuple

HEADROOM_SHARE = 0.01
"""The least ``Demand.headroom``, as a fraction of vLLM's blocks."""
OVERLAP_SHARE = 0.1
"""The margin and the loads in flight may together take this fraction of vLLM's blocks. A longer
prompt's write-backs wait for those loads, which is slower than overlapping with them."""
BACKOFF_SHARE = 0.15
"""The margin while requests do not wait for write-backs. Caching is inclusive then, so it costs no
memory."""


class Demand(NamedTuple):
    """What vLLM is about to allocate, and the transfers in flight. All sizes are in blocks."""

    pool: int
    """The size of vLLM's cache."""
    outputs: int = 0
    """Running requests may allocate these while a write-back is in flight."""
    prefills: int = 0
    """They will also allocate these for their prompts, without waiting."""
    waiting: int = 0
    """The next request in the queue will allocate these."""
    reused: Set[int] = frozenset()
    """Its hit takes the blocks with these ids out of the free queue."""
    queued: int = 0
    """The number of requests in the queue."""
    writing: int = 0
    """Write-backs hold these, and will add them to the margin."""
    loading: int = 0
    """These are being loaded from a local node, and will then become redundant there."""
    may_wait: bool = True
    """False during a backoff."""

    @property
    def headroom(self) -> int:
        """Returns the margin that must remain after an admission."""
        return max(1, self.outputs, int(HEADROOM_SHARE * self.pool))

    @property
    def margin_max(self) -> int:
        """Returns the limit on the margin, apart from what running requests need."""
        return int(OVERLAP_SHARE * self.pool) - self.loading if self.loading else sys.maxsize

    @property
    def margin(self) -> int:
        """Returns the margin that a sweep aims at. The next is due when one ``headroom`` of it is
        used up."""
        headroom = self.headroom
        least = self.prefills + 2 * headroom
        # Assume that the queued requests are alike, so that one sweep serves several of them.
        alike = min(self.waiting * self.queued, int(OVERLAP_SHARE * self.pool))
        ahead = 3 * headroom if self.may_wait else int(BACKOFF_SHARE * self.pool)
        return max(least, min(max(least + self.waiting, alike, ahead), self.margin_max))
