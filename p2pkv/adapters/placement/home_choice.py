"""Chooses the homes of new blocks, from the current ring and the nodes' health."""

from __future__ import annotations

import threading

from p2pkv.adapters.cache import Cache
from p2pkv.adapters.keys import HASHED
from p2pkv.adapters.placement.chains import BlockLocations, Chain
from p2pkv.adapters.placement.directory import NOWHERE
from p2pkv.adapters.placement.homes import (
    HOMES,
    INTERIM_HOMES,
    OVERFLOW_HOMES,
    OwnHomes,
    Successors,
    bucket_of_home,
    home_in,
    home_on,
)
from p2pkv.client_access import RoutingTable
from p2pkv.types import Member


class HomeChooser:
    """Thread-safe, and never blocks. ``Placer`` describes the options."""

    def __init__(self, cache: Cache, *, by_host: bool, overflows: bool) -> None:
        self._cache, self._by_host, self._overflows = cache, by_host, overflows
        self._successors = Successors()
        self._lock = threading.Lock()

    def own_homes(self) -> OwnHomes:
        if not self._by_host or (table := self._cache.client.router.table) is None:
            return OwnHomes()
        survey, nodes = (
            self._cache.survey,
            self._cache.host.nodes - self._cache.calls.health.unavailable,
        )
        return OwnHomes(table, nodes & survey.primaries(table), survey.choice)

    def usable_nodes(self, table: RoutingTable) -> frozenset[Member]:
        """Returns the nodes that take saves."""
        survey, failing = self._cache.survey, self._cache.calls.health.failing
        return (survey.primaries(table) - failing).intersection(survey.choice.sizes)

    def staying_nodes(self) -> frozenset[Member]:
        """Returns the nodes of this host that respond, and neither drain nor stop."""
        cache, table = self._cache, self._cache.client.router.table
        return cache.host.nodes & self.usable_nodes(table) if table else frozenset()

    def is_usable(self, chain: Chain, known: BlockLocations, position: int) -> bool:
        """Returns False if the node that was chosen for a block has failed since."""
        table = self._cache.client.router.table
        return table is not None and self._node_of(chain, known, position) in self.usable_nodes(
            table
        )

    def comes_to_node(self, chain: Chain, known: BlockLocations, position: int) -> bool:
        before, here = (self._node_of(chain, known, at) for at in (position - 1, position))
        return here not in (before, None)

    def _node_of(self, chain: Chain, known: BlockLocations, position: int) -> Member | None:
        table, (home,) = self._cache.client.router.table, known.homes([position])
        if table is None or home in (NOWHERE, HASHED):
            return None
        return table.owner(bucket_of_home(chain.stem(position), home, table))

    def choose(
        self, chain: Chain, known: BlockLocations, position: int, has_gaps: bool = False
    ) -> int:
        cache, table = self._cache, self._cache.client.router.table
        if table is None or not self._overflows:
            return self.own_homes().first(chain, position)
        stem, local = chain.stem(position), cache.host.nodes
        (home_before,) = known.homes([position - 1])
        bucket, last = None, None
        if home_before not in (NOWHERE, HASHED):
            bucket = bucket_of_home(chain.stem(position - 1), home_before, table)
            last = table.owner(bucket)
        node = cache.survey.choice.node_for(
            chain.first(position), local, self.usable_nodes(table), last
        )
        if node is None:
            return HASHED
        cache.survey.written.add(node)
        homes = HOMES if node in local else self._homes_elsewhere()
        follows = node == last and not (has_gaps and position % chain.run == 0)
        if follows and bucket is not None and self._may_follow(chain.stem(position - 1), stem):
            return home_in(bucket, stem, table, homes)
        return home_on(node, stem, table, homes)

    def _homes_elsewhere(self) -> range:
        has_had_node = self._cache.survey.own_zone is not None
        return INTERIM_HOMES if has_had_node and not self.staying_nodes() else OVERFLOW_HOMES

    def _may_follow(self, previous: bytes, run: bytes) -> bool:
        with self._lock:
            return previous == run or self._successors.may_follow(previous, run)
