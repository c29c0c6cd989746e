"""Groups this node's buckets by the peer that shares them. Does no I/O.

One heartbeat (a *beacon*) renews the read leases of all buckets shared with a peer, so renewal
takes time in proportion to the number of peers, not of buckets.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct

from p2pkv.cluster.metadata.bucket_index import enter, strike
from p2pkv.replication import Replica
from p2pkv.types import Member


class _SharedBuckets(Struct, frozen=True, gc=False):
    """The keys under which one bucket is listed in the tables of ``BucketsByPeer``."""

    primary_epoch: int = 0
    claimed: frozenset[Member] = frozenset()
    backed: tuple[Member, ...] = ()
    served: tuple[frozenset[Member], ...] = ()

    @classmethod
    def of(cls, replica: Replica) -> _SharedBuckets:
        record = replica.record
        if record is None or not replica.synced:
            return cls()
        if not replica.primary_epoch:
            return cls(backed=(record.primary,))
        served = (frozenset(replica.grantors),) if replica.serving else ()
        return cls(
            replica.primary_epoch, frozenset((*replica.followers, *replica.eligible)), (), served
        )


class BucketsByPeer:
    """Tables of buckets by peer. The owner calls ``follow`` for each replica that has changed."""

    def __init__(self) -> None:
        self.claimed: dict[Member, dict[int, int]] = {}
        """For each peer, the buckets and epochs for which this primary requests its read lease."""
        self.backed: dict[Member, set[int]] = {}
        """For each primary, those of its buckets that this node has a copy of."""
        self.served: dict[frozenset[Member], set[int]] = {}
        """The buckets that this node serves, by the set of peers whose grants a read needs."""
        self._listed: dict[int, _SharedBuckets] = {}
        self._claims: dict[Member, Mapping[int, int]] = {}

    def claims(self, peer: Member) -> Mapping[int, int]:
        """Returns a cached copy of ``claimed[peer]``, so callers can detect changes by identity."""
        if peer not in self._claims:
            self._claims[peer] = dict(self.claimed[peer])
        return self._claims[peer]

    def follow(self, replica: Replica) -> None:
        bucket = replica.bucket
        old, new = self._listed.get(bucket, _SharedBuckets()), _SharedBuckets.of(replica)
        if old == new:
            return
        self._listed[bucket] = new
        strike(self.backed, old.backed, bucket)
        enter(self.backed, new.backed, bucket)
        strike(self.served, old.served, bucket)
        enter(self.served, new.served, bucket)
        kept = old.claimed & new.claimed if old.primary_epoch == new.primary_epoch else frozenset()
        for peer in old.claimed - kept:
            self._claims.pop(peer, None)
            del self.claimed[peer][bucket]
            if not self.claimed[peer]:
                del self.claimed[peer]
        for peer in sorted(new.claimed - kept):
            self._claims.pop(peer, None)
            self.claimed.setdefault(peer, {})[bucket] = new.primary_epoch

    def is_current(self, replica: Replica) -> bool:
        return self._listed.get(replica.bucket, _SharedBuckets()) == _SharedBuckets.of(replica)
