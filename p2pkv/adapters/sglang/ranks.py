"""Which ranks of an engine have the same pages, and so store them under one key. Pure.

===========================  =======================================================================
ranks of                     have
===========================  =======================================================================
a pipeline                   different layers
tensor parallelism           the same pages under MLA. Otherwise they divide the heads, and where
                             those are too few, consecutive ranks have the same one
context-parallel prefill     the same pages, since each gathers those of the others, unless they
                             divide the layers or have a layout of a plugin
context-parallel decode      different tokens; SGLang refuses this backend there
data or expert parallelism   the same pages for the same tokens, and are not in any key
===========================  =======================================================================

Recurrent states are always a rank's own. Ranks count as having the same heads only if they do in
all layers of all models, drafts included. Equal ranks use the key of the first of them, which that
one has always had. Where it is not certain that two ranks are equal, each has its own key.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import NamedTuple


class HeadShare(NamedTuple):
    """Says how the ranks divide the heads of keys and values in one layer."""

    ranks: int
    """Each so many consecutive ranks have all heads among them."""
    copies: int
    """Each so many consecutive ranks have the same heads."""

    def first_equal(self, rank: int) -> int:
        return rank % self.ranks // self.copies * self.copies


class Parallelism(NamedTuple):
    """What an engine knows of its ranks, beyond what SGLang tells a backend."""

    heads: HeadShare | None = None
    """This holds for all layers of all models, or is None if that is not certain."""
    attention_ranks: int = 0
    """So many consecutive ranks have the same rank in context parallelism."""
    contexts_differ: bool = False
    """True if the ranks of context parallelism do not all keep whole pages."""


def common_share(layers: Iterable[HeadShare | None]) -> HeadShare | None:
    """Returns a share by which ranks are equal only if they are so in each of the layers."""
    shares = set(layers)
    if not shares or None in shares:
        return None
    # A layer in which all ranks have the same heads tells no two apart.
    telling = [share for share in shares if share and share.copies < share.ranks]
    ranks = math.lcm(*(share.ranks for share in telling))
    return HeadShare(ranks, math.gcd(ranks, *(share.copies for share in telling)))
