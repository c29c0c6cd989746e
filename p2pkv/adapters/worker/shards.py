"""Shards a layer group's blocks by KV head, for sharing across tensor-parallel sizes. Does no I/O.

Tensor parallelism gives each rank a range of a layer's KV heads, or a replica of one head if there
are more ranks than heads. A block is stored as *shards*, each a value with one range of heads.
Their number is the greatest common divisor of the head count and the option ``shards_per_block``,
so it does not depend on the tensor-parallel size. Engines of different sizes can share the shards
if each of their ranks holds whole shards. Otherwise each rank stores its part of a block as one
value (``by_rank``). MLA has one latent head, which is replicated on all ranks and stored once.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from p2pkv.adapters.placement.relay import SameRanks


class HeldShards(NamedTuple):
    """The shards of a group's blocks that one worker holds."""

    first: int
    number: int
    writes: bool
    """False if another worker has the same bytes, and saves them."""
    replicas: int = 1
    """This many consecutive ranks hold the same bytes."""


def total_heads(own: int, of_model: int, ranks: int, *, all_alike: bool) -> int | None:
    """Returns a layer's KV head count over all ranks, or None if it is uncertain.

    Each rank has ``own`` heads, and the model's configuration has ``of_model``. ``all_alike`` is
    True if the layer is known to have that many. Without it, a single head per rank is ambiguous:
    it may be unique to the rank, or replicated on the next rank.
    """
    copied = all_alike and own == 1 and ranks % of_model == 0
    return of_model if own * ranks == of_model or copied else None


def by_head(
    heads: Iterable[int | None], shards_max: int, rank: int, ranks: int
) -> HeldShards | None:
    """Returns a rank's shards of a group, given each layer's KV head count over all ranks.

    Returns None if the counts are unknown or differ, or if a rank would hold a fraction of a shard.
    """
    totals = set(heads)
    total = totals.pop() if len(totals) == 1 else None
    if total is None:
        return None
    shards = math.gcd(total, shards_max)
    if shards % ranks == 0:
        return HeldShards(rank * shards // ranks, shards // ranks, True)
    if shards == total and ranks % total == 0:
        return by_rank(rank, ranks // total)
    return None


def by_rank(rank: int, replicas: int) -> HeldShards:
    """Returns the one shard of a rank, where ``replicas`` consecutive ranks hold the same bytes."""
    return HeldShards(rank // replicas, 1, rank % replicas == 0, replicas)


def of_part(part: int, rank: int, replicas: int, ranks: int) -> HeldShards:
    """Works like ``by_rank`` for one *part* of a group: the layers replicated on ``replicas``
    ranks.

    Shard numbers are offset by ``ranks``, so that they cannot collide with those of a pipeline
    stage that uses ``by_rank``. The first shard keeps the number 0, since metrics count blocks by
    shard 0.
    """
    number = part * ranks + rank - rank % replicas
    return by_rank(rank, replicas)._replace(first=number and ranks + number)


def same_ranks(rank: int, replicas: int, hosts: Sequence[str]) -> SameRanks:
    """Returns a rank's index among the ranks of its host that hold the same data, and their count.
    ``hosts`` has each rank's host."""
    first = rank - rank % replicas
    same = [other for other in range(first, first + replicas) if hosts[other] == hosts[rank]]
    return SameRanks(same.index(rank), len(same))
