"""Determines which ranks have identical pages, so that they store them under one key. Does no I/O.

* Pipeline parallelism: the ranks have different layers.
* Tensor parallelism: with multi-head latent attention (MLA), all ranks normally have the same
  pages. Without MLA, they split the heads. If there are fewer heads than ranks, consecutive ranks
  have the same head. The sparse indexers of some such models have the same keys on all ranks.
* Context-parallel prefill: the ranks have the same pages, since each gathers the others' pages,
  unless ``enable_dsa_cache_layer_split`` or ``cp_kv_layout`` is set.
* Context-parallel decode: the ranks have different tokens. SGLang rejects the p2pkv backend in this
  mode.
* Data or expert parallelism: the ranks have the same pages for the same tokens, and keys do not
  contain these rank numbers.

Recurrent states always differ by rank. Ranks count as having the same heads only if they do in all
layers of all models, including the draft models of speculative decoding. Ranks with identical pages
all use the keys of the first such rank, so that rank's keys are the same as without deduplication.
Ranks that are not known to have identical pages keep separate keys.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import NamedTuple


class HeadShare(NamedTuple):
    """Describes how one layer's KV heads are distributed over the ranks."""

    ranks: int
    """Each group of this many consecutive ranks covers all heads."""
    copies: int
    """Each group of this many consecutive ranks has the same heads."""

    def first_equal(self, rank: int) -> int:
        return rank % self.ranks // self.copies * self.copies


class Parallelism(NamedTuple):
    """What an engine knows of its ranks, beyond what SGLang passes to a backend."""

    heads: HeadShare | None = None
    """The KV head distribution that is valid for all layers of all models, or None if unknown."""
    attention_ranks: int = 0
    """This many consecutive ranks have the same rank in context parallelism."""
    contexts_differ: bool = False
    """True if context-parallel ranks hold different parts of a page."""
    indexers_are_replicated: bool = False
    """True if the models have sparse indexers, and the ``attention_ranks`` are known to compute the
    same keys in each of them."""


def common_share(layers: Iterable[HeadShare | None]) -> HeadShare | None:
    """Combines the layers' head distributions, so that two ranks count as equal only if they are
    equal in every layer. Returns None if any distribution is unknown."""
    shares = set(layers)
    if not shares or None in shares:
        return None
    # A layer in which all ranks have the same heads distinguishes no ranks.
    sharded = [share for share in shares if share and share.copies < share.ranks]
    ranks = math.lcm(*(share.ranks for share in sharded))
    return HeadShare(ranks, math.gcd(ranks, *(share.copies for share in sharded)))
