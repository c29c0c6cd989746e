"""Runs client calls through per-node circuit breakers, and records their successes and failures.

``Cache`` sends its reads and writes through this module. Keys on a node that keeps failing get an
error immediately, instead of waiting for another timeout. A ``write_once`` cache reads them from a
backup replica, if there is one.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from itertools import compress, repeat
from typing import Any

from p2pkv.adapters.cache.outcomes import TROUBLE, NotAsked, outcomes_of
from p2pkv.adapters.cache.probing import Prober
from p2pkv.adapters.nodes.circuit_breaker import NodeState, Peer
from p2pkv.client import Client
from p2pkv.client_access import CacheReads, ClientAccess, Key, Unconfirmed
from p2pkv.config import CacheConfig
from p2pkv.errors import DeadlineExceeded, Indeterminate, P2PKVError, Stalled, Unreachable
from p2pkv.types import Member

Call = Callable[[Sequence[int]], Sequence[Any]]
"""A client call for the keys at the given indices. Returns their outcomes, or raises BatchError."""
Read = Callable[[Client, Sequence[int]], Sequence[Any]]
"""Works like a ``Call``, and uses the client that it is given."""


class GuardedCalls:
    """Applies the circuit breakers to a cache's reads and writes. Thread-safe.

    With ``write_once``, failed writes only mark a node as read-only, so its blocks still hit.
    Otherwise they mark it as unavailable.
    """

    def __init__(
        self, client: Client, config: CacheConfig, recovered: Callable[[], None], write_once: bool
    ) -> None:
        self._client, self._access = client, ClientAccess(client)
        self._write_once = write_once
        self._after_failed_writes = NodeState.READ_ONLY if write_once else NodeState.UNAVAILABLE
        self.prober = Prober(client, config, CacheReads(hits_only=write_once), recovered)
        self.health = self.prober.health
        self.follow_ring: Callable[[], None] = lambda: None
        """A hook to keep the ring current, called before each read of write-once values, which even
        a fenced node serves. It must not block.
        """

    def write(self, keys: Sequence[Key], call: Call) -> list[Any]:
        """Runs a call that needs healthy primaries. Keys of other nodes get ``NotAsked``."""
        outcomes = _outcomes(len(keys), call, self.refused(keys, self.health.failing))
        self._learn(keys, outcomes, self._after_failed_writes)
        return outcomes

    def write_uncounted(self, keys: Sequence[Key], call: Call) -> list[Any]:
        """Works like ``write``, but timeouts do not count towards the circuit breakers.

        This is for writes that wait for a sync, since a node with a slow drive still serves others.
        """
        outcomes = _outcomes(len(keys), call, self.refused(keys, self.health.failing))
        counts = [not isinstance(o, DeadlineExceeded | Indeterminate) for o in outcomes]
        self._learn(
            [*compress(keys, counts)], [*compress(outcomes, counts)], self._after_failed_writes
        )
        return outcomes

    def read(
        self,
        keys: Sequence[Key],
        call: Read,
        left_on_disk: set[bytes] | None = None,
        *,
        is_hasty: bool = False,
        hit_percent: int = 0,
        spare_ms: int = 0,
    ) -> list[Any]:
        """Runs a lookup or get, and returns each key's outcome.

        Write-once keys of an unavailable node are read from its backups, if it has any. Set
        ``is_hasty`` if the call's timeout is so short that a timeout should not count against the
        node's circuit breaker. ``CacheReads`` explains the other options.
        """
        if self._write_once:
            self.follow_ring()
        unavailable = self.health.unavailable
        refused, bypassed = self.refused(keys, unavailable), set(filter(None, unavailable))
        of_backups = self._with_backups(keys, refused, bypassed) if refused else set()
        skipped = {i: error for i, error in refused.items() if i not in of_backups}
        reads = CacheReads(
            self._write_once, bypassed if of_backups else (), left_on_disk, hit_percent, spare_ms
        )
        outcomes = _outcomes(len(keys), partial(call, self._access.reading(reads)), skipped)
        for i in of_backups:
            if outcomes[i] is None or isinstance(outcomes[i], TROUBLE):
                outcomes[i] = refused[i]
        if not (is_hasty and DeadlineExceeded in map(type, outcomes)):
            self._learn(keys, outcomes, NodeState.UNAVAILABLE, is_hasty=is_hasty)
        if Unconfirmed in map(type, outcomes):
            # ``Unconfirmed`` is a miss on a stalled node. If that node has also failed a probe,
            # report the key as ``NotAsked``, as for an unavailable node, so that the block may be
            # saved elsewhere.
            for i, error in self.refused(keys, self.health.failing, probes_min=1).items():
                outcomes[i] = error if type(outcomes[i]) is Unconfirmed else outcomes[i]
        return outcomes

    def refused(
        self, keys: Sequence[Key], peers: Collection[Peer], probes_min: int = 0
    ) -> dict[int, NotAsked]:
        """Returns, by index, the error for each key whose primary is among these failing nodes."""
        if not peers:
            return {}
        errors = self.prober.refusals(peers, probes_min)
        primaries = (place and place.member for place in self._client.locate(keys))
        return {i: errors[peer] for i, peer in enumerate(primaries) if peer in errors}

    def note_silent(self, nodes: Collection[Member]) -> None:
        """Counts a circuit breaker failure for each primary that did not send its report."""
        table = self._client.router.table
        error = DeadlineExceeded("the node did not send its status report")
        if table and nodes:
            buckets = {table.owner(bucket): bucket for bucket in range(table.bucket_count)}
            for node in buckets.keys() & nodes:
                self.prober.failed(node, NodeState.UNAVAILABLE, buckets[node], error)

    def await_cluster(self, error: P2PKVError) -> None:
        """Marks the whole cluster as unavailable until a probe succeeds."""
        while None not in self.health.unavailable:
            self.prober.failed(None, NodeState.UNAVAILABLE, 0, error)

    def _with_backups(
        self, keys: Sequence[Key], items: Collection[int], unavailable: set[Member]
    ) -> set[int]:
        """Returns the indices in ``items`` whose keys have an available backup."""
        table = self._client.router.table
        if not (table and unavailable and self._write_once and self._access.asks_backups):
            return set()
        gone = {n for n, member in enumerate(table.members) if member in unavailable}
        buckets = self._access.buckets(keys)
        return {i for i in items if not gone.issuperset(table.backups[buckets[i]])}

    def _learn(
        self, keys: Sequence[Key], outcomes: Sequence[Any], state: NodeState, is_hasty: bool = False
    ) -> None:
        """Updates the circuit breakers from a call's outcomes. Failures count towards ``state``.

        A node's failures are ignored if any of its keys hit in the same lookup. A dead node's
        backups serve its hits, and only misses have to wait for the failover.
        """
        # Fast path, without a Python loop: no error in this call, and no node has recent failures.
        kinds = set(map(type, outcomes))
        if not self.health.records and not any(map(issubclass, kinds, repeat(TROUBLE))):
            return
        places = self._client.locate(keys)
        peers = [place and place.member for place in places]
        hit = {p for p, o in zip(peers, outcomes, strict=True) if o is True or type(o) is bytes}
        failed: dict[tuple[Peer, NodeState], int] = {}
        for i, outcome in enumerate(outcomes):
            if type(outcome) is Unconfirmed:
                failed[peers[i], NodeState.READ_ONLY] = i
            elif isinstance(outcome, TROUBLE) and peers[i] not in hit:
                failed[peers[i], state] = i
        self.prober.answered({peer for peer in peers if (peer, state) not in failed}, state)
        for (peer, leads_to), i in failed.items():
            if type(outcomes[i]) is not NotAsked:
                place = places[i]
                # A short timeout can also end while a connection to a healthy node is set up.
                may_connect = is_hasty and type(outcomes[i]) is Unreachable
                is_sure = not (may_connect or self._may_wait_for_disk(peer, outcomes[i]))
                bucket = place.bucket if place else 0
                self.prober.failed(peer, leads_to, bucket, outcomes[i], is_sure=is_sure)

    def _may_wait_for_disk(self, peer: Peer, error: P2PKVError) -> bool:
        welcome = self._client.router.welcomes.of.get(peer) if peer else None
        is_timeout = type(error) in (DeadlineExceeded, Indeterminate, Stalled)
        return bool(is_timeout and welcome and welcome.abilities.disk)


def _outcomes(keys: int, call: Call, refused: Mapping[int, NotAsked]) -> list[Any]:
    if not refused:
        return outcomes_of(call, range(keys))
    requested = [i for i in range(keys) if i not in refused]
    responses = iter(outcomes_of(call, requested) if requested else ())
    return [refused.get(i) or next(responses) for i in range(keys)]
