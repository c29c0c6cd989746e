"""Tells a client which buckets a scan or a range deletion need not visit.

A cluster has thousands of buckets, and most have no key with a given prefix. So a client first asks
all nodes at once (``calls/operations/pruning.py``), and native code checks all of a node's buckets.

A scan may skip a bucket that was empty while its primary served it. A deletion must also reach the
copies, which may have values that the primary has lost. It may skip a bucket if the primary and
each member of its ack set have found nothing to delete. They look at different moments, so a value
that one copy passes to another and then loses could escape both. A node therefore never calls a
bucket empty that it has copied or repaired within twice ``PRUNING_NS``, and the client accepts only
responses that have all arrived within ``PRUNING_NS``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from p2pkv.protocol import wire
from p2pkv.protocol.responses import Deferred, Response
from p2pkv.protocol.wire import PRUNING_NS, Kind
from p2pkv.server.replicas.state_machine import Journal
from p2pkv.server.requests.ranges import check_prefix, in_steps
from p2pkv.server.requests.responses import Frames, Handler
from p2pkv.server.requests.sessions import Session
from p2pkv.store.replication_log import number_of
from p2pkv.types import Member

SEARCH_NS = PRUNING_NS // 4
"""The buckets that the node has not reached after this long are left to the client's requests."""


class Pruning:
    """Handles PRUNE_SCAN and PRUNE_DELETE."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._store = journal.store

    @property
    def handlers(self) -> Mapping[Kind, Handler]:
        return dict.fromkeys((Kind.PRUNE_SCAN, Kind.PRUNE_DELETE), self._prune)

    def _prune(
        self, session: Session, body: wire.PruneScan | wire.PruneDelete, frames: Frames, began: int
    ) -> Response | Deferred:
        check_prefix(session, body.prefix)
        for_deletion = isinstance(body, wire.PruneDelete)
        first = empty = served = 0
        backups: dict[Member, int] = {}

        def step(now: int) -> Response | None:
            nonlocal first, empty, served
            # The logs come first, so an entry that is applied in between is found in the store.
            idle, writable = self._idle(backups, now) if for_deletion else (-1, -1)
            first, more_empty, more_served = self._store.prune(
                first, body.prefix, now, for_deletion=for_deletion
            )
            empty |= more_empty & idle
            served |= more_served & idle & writable
            if first < self._store.bucket_count and now - began < SEARCH_NS:
                return None
            copies = [(member, wire.bitmap_of(buckets)) for member, buckets in backups.items()]
            found = wire.Pruned(wire.bitmap_of(served), wire.bitmap_of(empty), copies)
            return Kind.PRUNED, found, ()

        return in_steps(self._store, step, began)

    def _idle(self, backups: dict[Member, int], now: int) -> tuple[int, int]:
        """Returns the buckets whose copies are not about to change, and those that take writes.

        Adds each member's buckets, of which this node is the primary, to ``backups``.
        """
        replicas = self._journal.replicas
        idle, writable, followers = self._journal.logs.idle()
        for number, buckets in followers:
            members = replicas.by_bucket[buckets.bit_length() - 1].followers
            member = next(m for m in members if number_of(m) == number)
            backups[member] = backups.get(member, 0) | buckets
        busy = [*replicas.hot_leases.ends, *replicas.copied_since(now - 2 * PRUNING_NS)]
        return idle & ~_bits(busy), writable


def _bits(buckets: Iterable[int]) -> int:
    return sum(1 << bucket for bucket in set(buckets))
