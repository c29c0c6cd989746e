"""Read leases between pairs of nodes, which determine how long a primary may serve reads.

A read lease is a backup's promise not to take over for a while. To serve reads, a primary must hold
a lease from every replica that could be promoted (invariant I7 in docs/design.md), or else a quorum
read lease (``server/replicas/quorum_leases.py``). Hits on write-once values need no lease if the
client has ``read = any``.

A new primary serves only after all leases that it granted to earlier primaries (older epochs) have
expired, or its predecessor has reported stepping down (I8). Leases are tracked per pair of nodes,
not per bucket: a single *beacon* (the primary's heartbeat, which requests a lease) covers all
buckets that the two nodes share.

The primary measures a lease from when it *sent* the beacon, on its own clock. The granting node
measures it from when it *granted* the lease, on its own clock. So clocks need not be synchronized.
Their rates only have to differ by less than ``RATE_ERROR``.

Based on C. Gray, D. Cheriton, "Leases: an efficient fault-tolerant mechanism for distributed file
cache consistency", SOSP 1989. As in W. Lin et al., "PacificA", MSR-TR-2008-25, replicas grant the
leases instead of a lock service.

Does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from p2pkv.protocol.replica_messages import Beacon, Grant
from p2pkv.types import Member

RATE_ERROR = 0.01
"""The fraction by which the clock rates of two nodes may differ, each way (rho in I8)."""
BEACONS_MAX = 16
"""How many outstanding beacons are tracked. A response to an older beacon grants nothing."""

_NEVER = -(1 << 62)


def grace_ns(lease_ns: int) -> int:
    """Returns how long a granted lease may be in use, measured on the granting node's clock."""
    return int(lease_ns * (1 + RATE_ERROR) / (1 - RATE_ERROR)) + 1


class HeldLease:
    """The lease that one peer has granted this node."""

    __slots__ = ("claims", "refused", "sent", "until_ns")

    def __init__(self) -> None:
        self.until_ns = _NEVER
        self.claims: Mapping[int, int] = {}
        self.refused: frozenset[int] = frozenset()
        self.sent: dict[int, Mapping[int, int]] = {}
        """The claims (bucket to epoch) of each outstanding beacon, by its ``sent_ns``."""


class GrantedLease:
    """The lease that this node has granted one peer."""

    __slots__ = ("claims", "granted_ns")

    def __init__(self) -> None:
        self.claims: Mapping[int, int] = {}
        self.granted_ns = _NEVER


class ReadLeases:
    """The read leases of one node: those that it holds and those that it has granted."""

    def __init__(self, lease_ns: int) -> None:
        self.lease_ns = lease_ns
        self.grace_ns = grace_ns(lease_ns)
        self._held: dict[Member, HeldLease] = {}
        self._given: dict[Member, GrantedLease] = {}
        self._lapsing: dict[int, int] = {}
        """For each bucket, the time of the last grant that has since been replaced or forgotten.
        Its holder may still be using that lease.
        """

    # -- as primary

    def beacon(self, to: Member, claims: Mapping[int, int], now: int) -> Beacon:
        """Returns a beacon that claims these buckets. ``claims`` must not change afterwards."""
        held = self._held.get(to) or self._held.setdefault(to, HeldLease())
        while now in held.sent:
            now -= 1  # A coarse clock repeats its values. Counting from earlier is safe.
        held.sent[now] = claims
        while len(held.sent) > BEACONS_MAX:
            del held.sent[next(iter(held.sent))]
        return Beacon(now, dict(claims))

    def take_grant(self, sender: Member, grant: Grant) -> bool:
        """Takes the response to a beacon. Returns False if the beacon is unknown or superseded."""
        held = self._held.get(sender)
        claims = held.sent.pop(grant.sent_ns, None) if held else None
        if held is None or claims is None or grant.sent_ns + self.lease_ns <= held.until_ns:
            return False
        held.until_ns = grant.sent_ns + self.lease_ns
        held.claims = claims
        held.refused = frozenset(grant.refused)
        for sent_ns in [s for s in held.sent if s < grant.sent_ns]:
            del held.sent[sent_ns]
        return True

    def held_until(self, member: Member, bucket: int, epoch: int) -> int:
        """Returns until when ``member`` lets this node serve the bucket in ``epoch``."""
        held = self._held.get(member)
        if held is None or held.claims.get(bucket) != epoch or bucket in held.refused:
            return _NEVER
        return held.until_ns

    def all_held_until(self, member: Member, claims: Mapping[int, int]) -> int:
        """Returns the lease's expiry if ``member`` last granted all of ``claims``, or else 0.

        ``claims`` is compared by identity with the mapping that was passed to ``beacon``.
        """
        held = self._held.get(member)
        return held.until_ns if held and held.claims is claims and not held.refused else 0

    def last_seen_ns(self, member: Member) -> int:
        """Returns the send time of the last beacon to which ``member`` responded."""
        held = self._held.get(member)
        return _NEVER if held is None else held.until_ns - self.lease_ns

    @property
    def members(self) -> set[Member]:
        """The members that this node holds a lease from, or has granted one to."""
        return {*self._held, *self._given}

    def forget(self, member: Member) -> None:
        """Forgets a member that is gone, but remembers the leases that it may still be using."""
        self._held.pop(member, None)
        given = self._given.pop(member, None)
        if given is not None:
            self._note(given.claims, given.granted_ns)

    # -- as backup

    def take_beacon(
        self, sender: Member, beacon: Beacon, accept: Callable[[int, int], bool], now: int
    ) -> Grant:
        """Handles a beacon, granting each bucket for which ``accept(bucket, epoch)`` is True."""
        refused = [b for b, epoch in beacon.claims.items() if not accept(b, epoch)]
        given = self._given.setdefault(sender, GrantedLease())
        if given.claims.keys() != beacon.claims.keys() or refused:
            self._note(given.claims, given.granted_ns)
        barred = set(refused)
        given.claims = {b: e for b, e in beacon.claims.items() if b not in barred}
        given.granted_ns = now
        return Grant(beacon.sent_ns, refused)

    def extend(self, sender: Member, beacon: Beacon, now: int) -> Grant | None:
        """Renews the sender's last lease without checking each bucket again.

        Returns None if the beacon's claims differ from the granted ones. The caller must ensure
        that all previously granted claims are still acceptable.
        """
        given = self._given.get(sender)
        if given is None or given.claims != beacon.claims:
            return None
        given.granted_ns = now
        return Grant(beacon.sent_ns)

    def granted_to(self, member: Member, now: int) -> Mapping[int, int]:
        """Returns the buckets and epochs last granted to ``member``, or none if they expired."""
        given = self._given.get(member)
        return given.claims if given and now - given.granted_ns <= self.grace_ns else {}

    def _note(self, claims: Mapping[int, int], granted_ns: int) -> None:
        lapsing = self._lapsing
        for bucket in claims:
            lapsing[bucket] = max(lapsing.get(bucket, _NEVER), granted_ns)

    def granted_ns(self, bucket: int) -> int:
        """Returns when this node last granted any member a lease for the bucket."""
        latest = self._lapsing.get(bucket, _NEVER)
        for given in self._given.values():
            if bucket in given.claims:
                latest = max(latest, given.granted_ns)
        return latest

    def lapsed(self, bucket: int, now: int) -> bool:
        """Returns True if all leases that this node granted for the bucket are over (I8)."""
        return now - self.granted_ns(bucket) > self.grace_ns
