"""Detects the local nodes, which run on the engine's host."""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from operator import and_
from typing import Any

from p2pkv import ring
from p2pkv.adapters.nodes.circuit_breaker import CircuitBreakers
from p2pkv.client import Client
from p2pkv.client_access import Key
from p2pkv.protocol.wire import NodeHost, NodeStats
from p2pkv.transport.shared_memory import host_id, is_on_this_host
from p2pkv.types import Member


class ThisHost:
    """Determines which nodes and keys are local, without sending requests. Thread-safe.

    With a ``label``, the local nodes are those with that ``host`` setting. Otherwise they are the
    nodes on the same kernel. If this process can access the shared memory of some of these nodes,
    only that subset counts as local.
    """

    def __init__(self, client: Client, health: CircuitBreakers, label: str = "") -> None:
        self._router, self._breakers = client.router, health
        self.label = label
        self.name = label or str(host_id() or "")
        """The label, or else the id of the kernel. It is empty if neither is known."""
        self._labelled: frozenset[str] = frozenset()
        self._known: tuple[object, frozenset[Member], frozenset[int]] = (), frozenset(), frozenset()

    def may_be(self, host: NodeHost) -> bool:
        """Returns False if a node's record shows that it runs elsewhere."""
        return not self.name or (host.host if self.label else host.kernel) in ("", self.name)

    def learn(self, stats: Iterable[NodeStats]) -> None:
        labels = {node.member.node: node.labels.get("host") for node in stats}
        ours = {node for node, label in labels.items() if label == self.label}
        self._labelled = self._labelled.difference(labels) | ours

    def _look(self) -> tuple[frozenset[Member], frozenset[int]]:
        """Returns the local nodes, and the buckets of which they are primaries."""
        table, welcomes, labelled = self._router.table, self._router.welcomes.of, self._labelled
        since, nodes, buckets = self._known
        if table is None or since == (table, welcomes, labelled):
            return nodes, buckets
        if self.label:
            nodes = frozenset(member for member in table.members if member.node in labelled)
        else:
            here = [w for m, w in welcomes.items() if m in table.endpoints and is_on_this_host(w)]
            seen = [w for w in here if w.arena and os.path.exists(w.arena[0])]
            nodes = frozenset(welcome.member for welcome in seen or here)
        ours = {index for index, member in enumerate(table.members) if member in nodes}
        buckets = frozenset(bucket for bucket, owner in enumerate(table.owners) if owner in ours)
        self._known = (table, welcomes, labelled), nodes, buckets
        return nodes, buckets

    @property
    def nodes(self) -> frozenset[Member]:
        return self._look()[0]

    def has(self, keys: Sequence[Key]) -> list[bool]:
        """Returns for each key whether its primary is on this host."""
        table, buckets = self._router.table, self._look()[1]
        if table is None or len(buckets) in (0, table.bucket_count):
            return [bool(buckets)] * len(keys)
        of_keys = ring.buckets_of(self._stored(keys), table.bucket_count)
        return list(map(buckets.__contains__, of_keys))

    def has_in_memory(self, keys: Sequence[Key]) -> list[bool]:
        """Works like ``has``, but returns False for values that are on a disk or gone.

        Only a shared index has this information. Unless the client can read the index of every
        local node, their values are assumed to be in memory.
        """
        are_here, published = self.has(keys), self._router.published
        if not (published and any(are_here) and all(map(published.memory_of, self.nodes))):
            return are_here
        if self._breakers.failing & self.nodes:  # A node that may not serve closes its index.
            return are_here
        in_memory = published.in_memory(self._stored(keys))
        return in_memory if all(are_here) else list(map(and_, are_here, in_memory))

    def _stored(self, keys: Sequence[Any]) -> list[bytes]:
        tenant = self._router.tenant
        if not tenant and set(map(type, keys)) == {bytes}:
            return list(keys)
        return [tenant + (key.encode() if isinstance(key, str) else key) for key in keys]
