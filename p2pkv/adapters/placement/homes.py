"""Computes the *home*: the number in a block's key that makes it hash to a chosen node.

The keys of a *run* of consecutive blocks share a hash tag, which determines their bucket and
thereby their node. To store a run on a given node, a writer looks for a number that, as part of the
tag, yields one of that node's buckets.

Buckets move between nodes as a unit, for example when a node is drained. To keep a prompt together,
a run therefore normally goes into the previous run's bucket if that bucket is on the chosen node
(``home_in`` and ``Successors`` describe the exceptions). Other runs get the node's *first home*:
the lowest number that maps the run to one of the few buckets that rebalancing moves off the node
last (``ring.home_buckets``). Any engine can compute it from the ring and the hash of the run's
first block.

Does no I/O.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection
from functools import lru_cache
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from p2pkv import _native, ring
from p2pkv.adapters.cache.bounds import REMEMBERED_MAX
from p2pkv.adapters.keys import HASHED, HOME_MAX, INTERIM_HOME_MIN, OVERFLOW_HOME_MIN, placed_tag
from p2pkv.adapters.nodes.node_choice import NodeChoice
from p2pkv.adapters.placement.chains import Chain
from p2pkv.adapters.placement.directory import NOWHERE
from p2pkv.client_access import RoutingTable
from p2pkv.types import Member

HOMES = range(1, OVERFLOW_HOME_MIN)
OVERFLOW_HOMES = range(OVERFLOW_HOME_MIN, INTERIM_HOME_MIN)
INTERIM_HOMES = range(INTERIM_HOME_MIN, HOME_MAX + 1)
SUCCESSORS_MAX = 3
"""A run followed by more than this many different runs is treated as a shared prefix. Even a single
conversation has a few successors, since its next prompt may differ from the generated text.
"""
SEARCHES_MAX = 1 << 15
"""The size of the cache of home searches. Finding a home in a given bucket takes about as many hash
computations as there are buckets, and each conversation turn repeats the previous turn's searches.
"""

_search = lru_cache(SEARCHES_MAX)(_native.home_in)


def bucket_of_home(stem: bytes, home: int, table: RoutingTable) -> int:
    return xxh3_64_intdigest(placed_tag(stem, home)) & (table.bucket_count - 1)


@lru_cache(64)
def _interned(buckets: tuple[int, ...]) -> tuple[int, ...]:
    """Interns a bucket tuple, so that the search cache does not keep one copy per past ring."""
    return buckets


@lru_cache(32)
def _buckets_on(node: Member, table: RoutingTable) -> tuple[tuple[int, ...], list[int]]:
    """Returns the node's home buckets, and all its buckets."""
    index = table.members.index(node)
    led = [bucket for bucket, owner in enumerate(table.owners) if owner == index]
    return _interned(tuple(ring.home_buckets(node.node, led))), led


def home_on(node: Member | None, stem: bytes, table: RoutingTable, homes: range = HOMES) -> int:
    """Returns the node's first home among ``homes``, or HASHED if none of them maps to it."""
    if node is None or node not in table.endpoints:
        return HASHED
    (preferred, led), count = _buckets_on(node, table), table.bucket_count
    return _search(stem, homes, preferred, count) or _native.home_in(stem, homes, led, count)


def home_in(bucket: int, stem: bytes, table: RoutingTable, homes: range = HOMES) -> int:
    """Returns a home that maps a run into ``bucket``, where the preceding run is stored.

    With 4,096 buckets, no such home exists for one run in eleven. That run gets the first home on
    the same node, and the next run follows it into its bucket.
    """
    home = _search(stem, homes, (bucket,), table.bucket_count)
    return home or home_on(table.owner(bucket), stem, table, homes)


def homes_behind(bucket: int, home: int, stem: bytes, table: RoutingTable | None) -> list[int]:
    """Guesses a run's homes, assuming that it is on the same node as the preceding run.

    ``bucket`` and ``home`` are the preceding run's location.
    """
    if table is None:
        return []
    homes = next(each for each in (HOMES, OVERFLOW_HOMES, INTERIM_HOMES) if home < each.stop)
    both = home_in(bucket, stem, table, homes), home_on(table.owner(bucket), stem, table, homes)
    return [each for each in both if each != HASHED]


class OwnHomes(NamedTuple):
    """Computes homes on the local ``nodes``, from a snapshot of the ring and the memory reports."""

    table: RoutingTable | None = None
    nodes: Collection[Member] = ()
    choice: NodeChoice = NodeChoice()

    def first(self, chain: Chain, position: int) -> int:
        """Returns the first home of a block on this host, or HASHED if there is no node for it."""
        if self.table is None:
            return HASHED
        node = self.choice.own(chain.first(position), self.nodes)
        return home_on(node, chain.stem(position), self.table)

    def home_in(self, bucket: int, stem: bytes) -> int:
        """Returns a run's home in ``bucket`` or, failing that, elsewhere on the same node."""
        return home_in(bucket, stem, self.table) if self.table else HASHED

    def bucket_of(self, stem: bytes, home: int) -> int | None:
        """Returns the bucket of a home if that is on this host."""
        if self.table is None or home in (HASHED, NOWHERE):
            return None
        bucket = bucket_of_home(stem, home, self.table)
        return bucket if self.table.owner(bucket) in self.nodes else None

    def bucket_of_key(self, key: bytes) -> int | None:
        """Returns the bucket of a key if that is on this host."""
        if self.table is None:
            return None
        bucket = ring.bucket_of(key, self.table.bucket_count)
        return bucket if self.table.owner(bucket) in self.nodes else None


class Successors:
    """Distinguishes a continuing conversation from a new prompt after a shared prefix.

    A run of consecutive blocks is normally saved in the previous run's bucket. Without this
    distinction, all prompts that share a system prompt would be saved in a single bucket.
    Not thread-safe.
    """

    def __init__(self) -> None:
        self._of: OrderedDict[bytes, list[bytes]] = OrderedDict()

    def may_follow(self, previous: bytes, run: bytes) -> bool:
        """Returns True if ``run`` may use the bucket of ``previous``. Both are hash tag stems."""
        successors = self._of.setdefault(previous, [])
        self._of.move_to_end(previous)
        if len(self._of) > REMEMBERED_MAX:
            self._of.popitem(last=False)
        if run not in successors and len(successors) < SUCCESSORS_MAX:
            successors.append(run)
        return run in successors
