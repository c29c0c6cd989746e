"""Quorum read leases, which keep reads available if a node dies during an etcd outage. Does no I/O.

A replica that cannot reach another replica of its bucket does not know whether that node died, or
reached etcd, removed the first replica from the bucket's record and continued writing. So the nodes
prepare while they can still communicate. Each node promises not to change its buckets' records in
etcd. The promises of a bucket's replicas form a read lease that a majority renews, as in I. Moraru
et al., "Paxos quorum leases" (SoCC 2014):

Promise
    A node becomes *bound* when it cannot reach etcd and all registered nodes (its *witnesses*)
    report the same. This requires a replication factor above 1, and at least three witnesses,
    counting the node itself. A bound node proposes no change to a bucket's record, and does not
    start serving any bucket. It sends each bucket's in-sync replicas the revision of that bucket's
    record, with the exceptions listed in ``_lease_holders``.
Round
    Every lease message carries the highest round that its sender has seen. A promise is valid for
    one round. A bound node that regains contact with etcd starts the next round.
Lease (``covers``)
    A bound node that is in sync and not fenced may read its copy under two conditions. First, all
    of the bucket's *parties* (the nodes that have or are assigned a copy) have promised, with the
    same round, witnesses and revision as this node. Second, a majority of the witnesses is still in
    that round. A witness's response is valid for one *term* (the lease duration), measured from
    when the message it responds to was sent.
Release
    A node is released from its promise one term after it learns that half of its witnesses are in a
    later round or have restarted. If that is true of all witnesses, it is released immediately.
Term
    Above ``WITNESSES_PER_TERM`` witnesses, the term grows in proportion to their number, so that a
    node's message rate stays bounded. A promise is valid only among nodes with the same witnesses
    and the same term (``circle``).

*No node is released while a lease based on its promise is valid.* The half of the witnesses that
releases the node and the majority that renews the lease have a witness in common. That witness
responded in the old round before it left the round, and the lease holder measures the term from
before that response. So the holder's term has expired by the time of the release.

*No write is acknowledged or read without the lease holder.* Only a replica listed in a record
proposes changes to the record's members. So the current record is the one that the holder knows, or
is ahead of it by one proposal with an unknown outcome (invariant I12 in docs/design.md), and it
lists only parties. No party starts serving, so the serving primary is the one in the holder's
record. That primary waited for older leases to expire before it promised (I8), and it still needs
the holder's acknowledgement for every write (I3). A reset, which recreates the bucket empty,
requires all replicas to be fenced, that is, to have stopped serving for lack of etcd. A reset
decided before the promises fails its compare-and-swap. If a reset is decided later, the holder is
fenced until its next contact with etcd, which terminates the lease
(``cluster/membership/fencing.py``).

So a serving primary can read as if it held its ordinary read leases. Any other holder has every
committed write in its log (I5), so its value is current if the key has no write in flight. A miss
on such a holder does not prove that the key is absent.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping

import msgspec
from xxhash import xxh3_64_intdigest

from p2pkv.cluster.membership.fencing import COUNTS_PER_ROUND
from p2pkv.cluster.membership.read_leases import grace_ns
from p2pkv.cluster.metadata.records import BucketRecord, NodeRecord, View, copies, registered
from p2pkv.protocol.replica_messages import LeaseMessage
from p2pkv.replication import Replica
from p2pkv.server.replicas.local_replicas import Replicas
from p2pkv.types import Member, NodeId

log = logging.getLogger("p2pkv.replicas")

LEASE_MESSAGES_PER_TERM = 4
WITNESSES_PER_TERM = 250
"""With more witnesses than this, the term is longer in proportion."""
WITNESSES_MIN = 3
"""With fewer witnesses than this, no majority survives the death of one."""

Witnesses = Mapping[NodeId, Member]


class QuorumPromise(msgspec.Struct):
    """What a bound node has promised, and to which witnesses."""

    round: int
    witnesses: Witnesses
    circle: int
    term_ns: int
    contact_ns: int
    records: dict[Member, dict[int, int]]
    """The promised revision of each record, by lease holder and bucket."""
    free_ns: int | None = None
    warn_ns: int | None = None
    upheld_until_ns: int | None = None
    """When the majority's responses expire, or None if not counted since the last tick."""


class QuorumLeases:
    """Grants and holds one node's quorum read leases, by the rules in the module's docstring.

    etcd counts as unreachable once ``after_ns`` have passed since ``contact_ns()``. ``contact_ns``
    and ``may_serve`` mean the same as in ``fencing``. ``term_ns`` is the lease duration for up to
    ``WITNESSES_PER_TERM`` nodes.
    """

    def __init__(
        self,
        replicas: Replicas,
        contact_ns: Callable[[], int],
        may_serve: Callable[[int], bool],
        after_ns: int,
        term_ns: int,
    ) -> None:
        self._replicas = replicas
        self._me = replicas.me
        self._contact_ns = contact_ns
        self._may_serve = may_serve
        self._after_ns = after_ns
        self._term_min_ns = term_ns
        self._round = 0
        self._promise: QuorumPromise | None = None
        self._last_received: dict[Member, tuple[LeaseMessage, int]] = {}
        """The last lease message of each member, and when it arrived."""
        self._sent_state: object = None
        self._last_sent_ns = 0
        self._uncounted = 0
        """The number of messages that were taken since the last tick."""
        self._nodes: dict[NodeId, NodeRecord] = {}
        self._circle: tuple[Witnesses, int] = {}, 0
        """The members of ``_nodes``, and the hash that lease messages carry for them."""

    @property
    def bound(self) -> bool:
        return self._promise is not None

    # -- lease messages

    def tick(self, view: View, now: int) -> list[LeaseMessage]:
        """Returns the lease messages that are due. Call it several times per message interval."""
        self._uncounted = 0
        if self._promise is not None:
            self._promise.upheld_until_ns = None
            self._work_off(self._promise, view, now)
        if self._promise is None:
            term_ns = self._term_among(len(view.nodes))
            self._last_received = {
                m: h for m, h in self._last_received.items() if now - h[1] < term_ns
            }
            if not self._lacks_etcd(view, now):
                self._sent_state = None
                return []
            witnesses, circle = self._circle_of(view)
            if all(m == self._me or self._lease_message_of(m, circle) for m in witnesses.values()):
                self._bind(witnesses, circle)
        if self._promise is not None:
            witnesses, term_ns = self._promise.witnesses, self._promise.term_ns
            circle = self._promise.circle if self._promise.round == self._round else 0
        state = self._round, circle, self._promise is None
        if (
            state == self._sent_state
            and now - self._last_sent_ns < term_ns // LEASE_MESSAGES_PER_TERM
        ):
            return []
        self._sent_state, self._last_sent_ns = state, now
        records = self._promise.records if self._promise and circle else {}
        return [
            self._lease_message(to, now, asks=True, circle=circle, records=records.get(to, {}))
            for to in witnesses.values()
            if to != self._me
        ]

    def _term_among(self, witnesses: int) -> int:
        return max(self._term_min_ns, self._term_min_ns * witnesses // WITNESSES_PER_TERM)

    def _circle_of(self, view: View) -> tuple[Witnesses, int]:
        if view.nodes != self._nodes:
            members = sorted(registered(view))
            term_ns = self._term_among(len(members))
            circle = xxh3_64_intdigest(msgspec.msgpack.encode((term_ns, members)))
            self._nodes, self._circle = dict(view.nodes), ({m.node: m for m in members}, circle)
        return self._circle

    def take(self, lease_message: LeaseMessage, view: View, now: int) -> list[LeaseMessage]:
        """Handles another node's lease message, and returns the messages to send in response."""
        last = self._last_received.get(lease_message.sender)
        if lease_message.to != self._me or (last and lease_message.sent_ns < last[0].sent_ns):
            return []
        self._last_received[lease_message.sender] = lease_message, now
        self._round = max(self._round, lease_message.round)
        self._uncounted += 1
        # A tick looks at every witness, so a large cluster cannot afford one for each message.
        due = self.tick(view, now) if self._uncounted * COUNTS_PER_ROUND >= len(view.nodes) else []
        if lease_message.asks and self._sent_state is None:
            return [
                self._lease_message(lease_message.sender, now, asks=False, circle=0, records={})
            ]
        return due

    def _lease_message(
        self, to: Member, now: int, asks: bool, circle: int, records: dict[int, int]
    ) -> LeaseMessage:
        echo_ns = self._last_received[to][0].sent_ns if to in self._last_received else 0
        return LeaseMessage(self._me, to, now, echo_ns, self._round, asks, circle, records)

    def _lease_message_of(self, member: Member, circle: int) -> LeaseMessage | None:
        """Returns the member's last message if that is of this round and ``circle``, else None.

        ``circle`` is a hash of the witnesses and the lease duration. A member sends it only while
        it cannot reach etcd.
        """
        lease_message = self._last_received[member][0] if member in self._last_received else None
        return (
            lease_message
            if lease_message
            and (lease_message.round, lease_message.circle) == (self._round, circle)
            else None
        )

    # -- being bound

    def _lacks_etcd(self, view: View, now: int) -> bool:
        """Returns True if etcd is unreachable, and this node qualifies for quorum read leases."""
        return (
            now - self._contact_ns() > self._after_ns
            and self._may_serve(now)
            and view.replication_factor > 1
            and len(view.nodes) >= WITNESSES_MIN
            and self._circle_of(view)[0].get(self._me.node) == self._me
        )

    def _bind(self, witnesses: Witnesses, circle: int) -> None:
        records: dict[Member, dict[int, int]] = {}
        for bucket, replica in self._replicas.by_bucket.items():
            for member in _lease_holders(replica, witnesses):
                replica.quorum_leased = True
                records.setdefault(member, {})[bucket] = replica.revision
        term_ns = self._term_among(len(witnesses))
        self._promise = QuorumPromise(
            self._round, witnesses, circle, term_ns, self._contact_ns(), records
        )

    def _unbind(self) -> None:
        self._promise = None
        for replica in self._replicas.by_bucket.values():
            replica.quorum_leased = False

    def _work_off(self, promise: QuorumPromise, view: View, now: int) -> None:
        if self._contact_ns() > promise.contact_ns:
            self._round = max(self._round, promise.round + 1)
        if self._round == promise.round:
            return
        behind = [n for n, m in promise.witnesses.items() if not self._has_left(m, promise, view)]
        if promise.free_ns is None and not _is_majority(len(behind), promise):
            promise.free_ns = now + grace_ns(promise.term_ns)
        if not behind or (promise.free_ns is not None and now > promise.free_ns):
            self._unbind()
        elif promise.warn_ns is None:
            promise.warn_ns = now + promise.term_ns
        elif promise.free_ns is None and now > promise.warn_ns:
            promise.warn_ns = now + 30 * promise.term_ns
            log.warning(
                "failover and rebalancing are blocked on this node: %s may still serve reads under "
                "leases granted during an etcd outage; restart them or, if they are dead, run "
                "`p2pkv forget` for each",
                ", ".join(behind),
            )

    def _has_left(self, member: Member, promise: QuorumPromise, view: View) -> bool:
        """Returns True if the witness no longer responds in the bond's round."""
        if member == self._me or view.boots.get(member.node, 0) > member.boot:
            return True
        return (
            member in self._last_received and self._last_received[member][0].round > promise.round
        )

    # -- reading

    def covers(self, bucket: int, now: int) -> bool:
        """Returns True if a quorum read lease lets this node serve reads of the bucket.

        The node is then in sync, and no write can commit without it.
        """
        promise, replica = self._promise, self._replicas.get(bucket)
        if promise is None or replica is None or (record := replica.record) is None:
            return False
        parties = _parties(record, promise.witnesses)
        return (
            replica.synced == record.epoch
            and all(self._quorum_leased(m, bucket, promise) == replica.revision for m in parties)
            and self._is_upheld(promise, now)
        )

    def _quorum_leased(self, member: Member, bucket: int, promise: QuorumPromise) -> int | None:
        """Returns the revision of the record that ``member`` promised not to change, or None."""
        if member == self._me:
            return promise.records.get(member, {}).get(bucket)
        lease_message = self._lease_message_of(member, promise.circle)
        return lease_message.records.get(bucket) if lease_message else None

    def _is_upheld(self, promise: QuorumPromise, now: int) -> bool:
        if (self._round, self._contact_ns()) != (promise.round, promise.contact_ns):
            return False
        if promise.upheld_until_ns is None:
            messages = (
                self._lease_message_of(m, promise.circle) for m in promise.witnesses.values()
            )
            ends = sorted(m.echo_ns + promise.term_ns for m in messages if m and m.echo_ns)
            others = len(promise.witnesses) // 2  # With this node, they are a majority.
            promise.upheld_until_ns = ends[-others] if others <= len(ends) else now
        return now < promise.upheld_until_ns and self._may_serve(now)


def _parties(record: BucketRecord, witnesses: Witnesses) -> set[Member]:
    return copies(record).union(witnesses[node] for node in record.assigned if node in witnesses)


def _lease_holders(replica: Replica, witnesses: Witnesses) -> Collection[Member]:
    """Returns the members to which this node grants a quorum read lease for the bucket.

    They are the in-sync members, except one that this primary's unresolved proposal would remove.
    There are none if an older primary may still serve, if this node is not a party, or if an
    unresolved proposal names a member that is not a party.
    """
    record, change = replica.record, replica.proposing
    if record is None or (record.primary == replica.me and not replica.active):
        return ()
    parties, proposed = _parties(record, witnesses), change.record if change else record
    if replica.me not in parties or not parties.issuperset(copies(proposed)):
        return ()
    return [m for m in record.in_sync if m in proposed.in_sync or proposed.epoch > record.epoch]


def _is_majority(count: int, promise: QuorumPromise) -> bool:
    return 2 * count > len(promise.witnesses)
