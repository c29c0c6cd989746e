"""Computes the usable prefix length when a hit needs pages from several pools. Does no I/O.

SGLang keeps a hybrid model's full-attention pages, sliding windows and recurrent states in separate
host memory pools. A prefix is usable only if the store has the pages that each pool needs for it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

ALL_PAGES = "all_pages"
TRAILING_PAGES = "trailing_pages"
BLOCK_GROUPS = "block_groups"


class WantedPool(NamedTuple):
    """An additional host pool, and SGLang's hit policy for it.

    With ``all_pages``, a hit needs every page of the pool. With ``trailing_pages``, it needs the
    last ``trailing`` pages. With ``block_groups``, it needs the last page of each block of
    ``block`` pages, and must end at a block boundary. Other policies do not limit the hit.
    """

    name: str
    policy: str
    trailing: int = 1
    block: int = 1


class Hits(NamedTuple):
    """The usable length of a prefix, in pages."""

    usable: int
    """The longest prefix that all pools can serve."""
    kv: int
    pools: dict[str, int]
    """By pool, the longest prefix that it could serve."""
    restorable: Sequence[int]
    """Every length that all pools can serve. With sliding windows, these may not be consecutive."""


NOTHING = Hits(0, 0, {}, ())


def fold(
    kv: Sequence[bool], there: Mapping[str, Sequence[bool]], wanted: Sequence[WantedPool]
) -> Hits:
    """Returns the prefix that all pools can serve, given which pages each has in the store."""
    pages = leading(kv)
    lengths = set(range(1, pages + 1))
    pools = {}
    for pool in wanted:
        found = there.get(pool.name, (False,) * len(kv))
        possible = served(found[:pages], pool)
        if possible is None:
            continue
        pools[pool.name] = max(possible, default=0)
        lengths &= possible
    return Hits(max(lengths, default=0), pages, pools, sorted(lengths))


def served(there: Sequence[bool], pool: WantedPool) -> set[int] | None:
    """Returns the prefix lengths that a pool can serve, or None if the pool does not matter."""
    if pool.policy == ALL_PAGES:
        return set(range(1, leading(there) + 1))
    if pool.policy == BLOCK_GROUPS:
        block = max(1, pool.block)
        return set(range(block, leading(there[block - 1 :: block]) * block + 1, block))
    if pool.policy != TRAILING_PAGES:
        return None
    need, run, lengths = max(1, pool.trailing), 0, set()
    for length, is_there in enumerate(there, 1):
        run = run + 1 if is_there else 0
        if run >= min(need, length):
            lengths.add(length)
    return lengths


def needed(pool: WantedPool, pages: int) -> range:
    """Returns the pages of a pool that a hit of this many pages loads."""
    if pool.policy == TRAILING_PAGES:
        return range(max(0, pages - max(1, pool.trailing)), pages)
    block = max(1, pool.block) if pool.policy == BLOCK_GROUPS else 1
    return range(block - 1, pages, block)


def whole(flags: Sequence[bool], each: int) -> list[bool]:
    """Returns whether each page is complete, given ``each`` consecutive flags per page."""
    return [all(flags[i : i + each]) for i in range(0, len(flags), each)]


def leading(there: Sequence[bool]) -> int:
    """Returns how many flags from the start are True."""
    return next((i for i, is_there in enumerate(there) if not is_there), len(there))
