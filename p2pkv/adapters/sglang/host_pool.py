"""Builds warnings for an SGLang host memory pool of unsuitable size or mode. Does no I/O.

Pages pass through this pool between the GPU and the store. A pool that is too small limits hits and
saves, and one that is too large takes memory that the local node could use. Unless its mode is
``buffer_only``, the pool also caches pages, and so duplicates the node's pages.
"""

from __future__ import annotations

import math
from typing import NamedTuple

ADVISED_RATIO = 0.25
"""The ratio of the host pool's size to the GPU pool's that the manual recommends."""
BUFFER_ONLY = "--hicache-host-memory-mode buffer_only"
ADVISED = f"{BUFFER_ONLY} --hicache-ratio {ADVISED_RATIO}"
LOAD_SHARE = 0.9
"""The share of a ``buffer_only`` pool that SGLang lets loads use."""
OVERSIZE = 1.25
"""A ``buffer_only`` pool causes a warning if it exceeds the needed size by this factor."""


class HostPoolSizes(NamedTuple):
    """The sizes of SGLang's host pool, GPU pool and context, in tokens."""

    size: int
    loads: int
    """The part of the pool that loads may use."""
    gpu_size: int
    context: int
    chunk: int
    """The maximum number of prompt tokens that one step computes."""
    is_buffer: bool
    """True in ``buffer_only`` mode, where the pool only stages pages and caches none."""
    has_attention_dp: bool = False
    """True if each data-parallel rank has its own pools, which a single prompt may well fill."""

    @property
    def hit_max(self) -> int | None:
        """Returns the longest hit that SGLang loads, or None if it cuts longer ones itself."""
        return self.loads if self.is_buffer else None


def warning(pool: HostPoolSizes) -> str:
    """Returns a warning with a remedy if the pool wastes memory or is too small, or else ""."""
    ratio = pool.size / pool.gpu_size
    has = f"SGLang's host pool has {pool.size} tokens, {ratio:.2f} times its GPU's pool"
    to_the_node = "and give the freed memory to the node"
    if not pool.is_buffer:
        twice = "It caches the same recent pages as the node, so they take memory twice"
        return f"{has}. {twice}. Start SGLang with {_advised_options(pool)}, {to_the_node}"
    if pool.size < (chunk := min(pool.chunk, pool.context, pool.gpu_size)):
        lost = f"SGLang computes up to {chunk} tokens per step, and saves them only if they all fit"
        return f"{has}. {lost}. Start it with --hicache-ratio {_ratio_for(chunk, pool)}"
    longest = min(pool.context, pool.gpu_size) * pool.size // pool.loads
    if ratio > OVERSIZE * (enough := max(ADVISED_RATIO, _ratio_for(longest, pool))):
        unused = "It is only a transfer buffer, and no prompt needs that much"
        return f"{has}. {unused}. Start SGLang with --hicache-ratio {enough}, {to_the_node}"
    return ""


def _advised_options(pool: HostPoolSizes) -> str:
    if not pool.has_attention_dp:
        return ADVISED
    for_whole_hits = _ratio_for(min(pool.context, pool.gpu_size) / LOAD_SHARE, pool)
    return f"{BUFFER_ONLY} --hicache-ratio {max(ADVISED_RATIO, for_whole_hits)}"


def _ratio_for(tokens: float, pool: HostPoolSizes) -> float:
    return math.ceil(100 * tokens / pool.gpu_size) / 100


def cut_hit(found: int, loaded: int) -> str:
    """Returns the warning for a hit of ``found`` tokens, of which only some fit into the pool."""
    return (
        f"only {loaded} of {found} stored tokens were loaded, since SGLang's host pool is too "
        "small: raise --hicache-ratio"
    )
